"""Rolls out one change to a ConfigMap in stages.

The registry stores the state of the rollout with each configuration, and changes it in the same commit as the
gray release. Any operator can therefore continue where another one stopped, and knows which change has
failed.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from rollbook.errors import Problem
from rollbook.model.config_responses import ROLLOUT_FAILED, ROLLOUT_RUNNING, TERMINATING, RolloutStatus
from rollbook.model.configs import BETA, compute_md5
from rollbook_common.api.rollout_updates import MAX_DETAIL_LENGTH, RolloutState, RolloutUpdate
from rollbook_common.rollouts import steps
from rollbook_common.rollouts.judge import (
    NothingToVerifyError,
    RolloutError,
    RolloutJudge,
    list_candidates,
    summarize,
)
from rollbook_common.rollouts.settings import DEFAULT_TIMEOUT
from rollbook_common.rollouts.steps import StepRunner, check_client_list
from rollbook_operator import retry
from rollbook_operator.configs.core.config_map_parser import ROLLOUT_STEPS
from rollbook_operator.core.registry_errors import TRANSIENT_CODES

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from rollbook.model.config_responses import ConfigClients
    from rollbook.model.configs import ConfigKey
    from rollbook_operator.configs.core.config_map_parser import RolloutSettings
    from rollbook_operator.registry_client import RegistryClient

T = TypeVar("T")

STEP_STARTED: Final = "ConfigRolloutStep"
CANCELED: Final = "ConfigRolloutCanceled"
FAILED: Final = "ConfigRolloutFailed"

MAX_KEYS: Final = 100
"""The clients of every changed key are polled, so a larger rollout would overload the registry."""

RECONNECT_TIME: Final = 30.0
"""Seconds after a registry replica has started during which its clients may still be missing."""
RETURN_TIME: Final = 120.0
"""Seconds after a configuration has lost its last client during which its pods may merely be restarting."""
RETRY_INTERVAL: Final = 10.0
"""Seconds between attempts to begin a rollout that has not reached any client."""
REPEAT_AFTER: Final = 1800.0
"""Seconds after which a failure is reported again, because Events expire after an hour."""

_MAX_FAILURES_FOR_DELAY: Final = 3
_STOPPED: Final = "someone stopped the gray release"


class StagedChange(NamedTuple):
    """The content that a configuration has in the registry, and the content that its ConfigMap asks for."""

    previous: bytes
    content: bytes
    type: str

    def __repr__(self) -> str:
        return "StagedChange()"  # the content may contain passwords

    def find_syntax_error(self) -> str:
        """Return the position of a new error. A message could quote the content, which Events must not do."""
        from rollbook_common.configs.syntax import check_syntax  # noqa: PLC0415  # most operators parse nothing

        findings = check_syntax(self.content.decode(), self.type)
        # Content that has never been valid, such as a template, must not be blocked forever.
        if not findings or check_syntax(self.previous.decode(), self.type):
            return ""
        return f"line {findings[0].line}, column {findings[0].column}"


class RegistryChangedError(Exception):
    """The registry no longer has what the rollout began with, so the operator must compare again."""


def _is_final(status: RolloutStatus | None) -> bool:
    """Return whether a change has failed for good. Content that has reached no client cannot be at fault."""
    return status is not None and status.state == ROLLOUT_FAILED and status.percent > 0


def _may_regain_clients(found: ConfigClients) -> bool:
    is_draining = any(client.health == TERMINATING for client in found.clients)
    return is_draining or time.time() - found.last_left_at < RETURN_TIME


class MapRollout:
    """Runs a rollout until it is promoted. After a failure, it keeps running in order to report it.

    Args:
        earlier: A previous attempt at the same change. What it knows outlives a registry that loses its data.
    """

    def __init__(
        self,
        registry: RegistryClient,
        source: str,
        settings: RolloutSettings,
        changes: Mapping[ConfigKey, StagedChange],
        record_event: Callable[[str, str], None],
        earlier: MapRollout | None = None,
    ) -> None:
        self._registry, self._source, self._record_event = registry, source, record_event
        self.settings, self.changes = settings, changes
        self.status: RolloutStatus | None = earlier.status if earlier and _is_final(earlier.status) else None
        self.has_reached_clients: bool = earlier is not None and earlier.has_reached_clients
        self._previous_md5s = [compute_md5(change.previous) for change in changes.values()]
        self._syntax_error: str | None = None
        self._reported = "", 0.0

    @property
    def _percent(self) -> float:
        return self.status.percent if self.status is not None else 0

    async def run(self) -> str:
        """Return a description of the evidence on which the change was promoted."""
        await self._load_status()
        while True:
            if not _is_final(self.status):
                try:
                    return await self._roll_out()
                except NothingToVerifyError as error:
                    self._set_status(ROLLOUT_FAILED, 0, str(error))  # Start again when there are clients.
                except RolloutError as error:
                    self._set_status(ROLLOUT_FAILED, self._percent, str(error))
            await self._report_failure()
            await asyncio.sleep(REPEAT_AFTER if _is_final(self.status) else RETRY_INTERVAL)

    async def _load_status(self) -> None:
        """Adopt the stored state of this change, or clear the state of another one."""
        stored = await self._call(self._registry.read_rollouts)
        statuses = [stored[key].rollout if key in stored else None for key in self.changes]
        own = [status for status in statuses if status and status.revision == self.settings.revision]
        self.has_reached_clients |= any(status.percent for status in own)
        self.status = next(filter(_is_final, [*own, self.status]), None)
        if self.status is not None:
            return
        # The keys can be at different steps if they needed several commits. They then start again.
        if len(own) == len(statuses) and len({status.percent for status in own}) == 1:
            self.status = own[0]
        elif any(statuses):
            await self._send("canceled")

    async def _roll_out(self) -> str:
        settings = self.settings
        if settings.problem:
            raise RolloutError(settings.problem)
        if len(self.changes) > MAX_KEYS:
            raise RolloutError(f"a rollout can change at most {MAX_KEYS} keys, not {len(self.changes):,}")
        # Many clients keep their previous values if they cannot parse the content, and so they stay healthy.
        if self._syntax_error is None:
            self._syntax_error = await asyncio.to_thread(self._find_syntax_error)
        if self._syntax_error:
            raise RolloutError(self._syntax_error)
        judges = [
            RolloutJudge(compute_md5(change.content), pause=settings.pause, timeout=DEFAULT_TIMEOUT)
            for change in self.changes.values()
        ]
        runner = StepRunner(self, judges, self._report_progress, patience=DEFAULT_TIMEOUT)
        if self.status is None:
            self._set_status(ROLLOUT_RUNNING, 0, "")
            await self._send(ROLLOUT_RUNNING)
        has_clients = await self._wait_for_clients()
        if self._percent:
            beta = await self._call(lambda: self._registry.read_beta_release(next(iter(self.changes))))
            if beta is None:
                raise RolloutError(_STOPPED)
            await runner.resume(beta.targets, time.time() - beta.version.changed_at, time.monotonic())
        elif not has_clients and not self.has_reached_clients:
            # If a client had received the content, the list might be empty because the content crashed it.
            await self._send("promoted")
            return "nothing was verified, because no client is using the content"
        # Repeat the step that was reached, because its pause may not have ended.
        await runner.run([percent for percent in settings.steps if percent >= self._percent])
        await self._send("promoted")
        return "; ".join(summarize(judges).describe())

    def _find_syntax_error(self) -> str:
        for key, change in self.changes.items():
            if position := change.find_syntax_error():
                return f"{key.data_id} is not valid {change.type} at {position}"
        return ""

    async def _wait_for_clients(self) -> bool:
        """Wait until the lists can be trusted to be complete, and return whether they contain any client."""
        lists, _ = await self.poll_clients(0)
        started_at = max(found.recorded_since for found in lists)
        if (delay := min(RECONNECT_TIME, started_at + RECONNECT_TIME - time.time())) > 0:
            lists, _ = await self.poll_clients(delay)
        while not any(map(list_candidates, lists)) and any(map(_may_regain_clients, lists)):
            lists, _ = await self.poll_clients(steps.POLL_INTERVAL)
        if max(found.recorded_since for found in lists) != started_at:
            return await self._wait_for_clients()
        return any(found.silent_replicas or list_candidates(found) for found in lists)

    async def poll_clients(self, delay: float) -> tuple[list[ConfigClients], float]:
        await asyncio.sleep(delay)
        lists = await self._call(lambda: asyncio.gather(*map(self._registry.read_clients, self.changes)))
        if [found.md5 for found in lists] != self._previous_md5s:
            raise RegistryChangedError
        for found in lists:
            check_client_list(found)
            if self._percent and all(version.gray != BETA for version in found.versions):
                raise RolloutError(_STOPPED)
        return lists, time.monotonic()

    async def extend(self, targets: list[str], percent: float) -> None:
        before, self.has_reached_clients = self.status, True
        self._set_status(ROLLOUT_RUNNING, percent, "")
        try:
            await self._send(ROLLOUT_RUNNING, targets)
        except RolloutError:
            self.status = before
            raise

    def _set_status(self, state: str, percent: float, detail: str) -> None:
        detail = detail[:MAX_DETAIL_LENGTH]
        self.status = RolloutStatus(
            state=state, revision=self.settings.revision, percent=percent, detail=detail
        )

    def _report_progress(self, line: str) -> None:
        if not line.startswith(" "):
            self._record_event(STEP_STARTED, line)

    async def _report_failure(self) -> None:
        assert self.status is not None  # noqa: S101  # a failure has been recorded
        percent, detail = self.status.percent, self.status.detail
        try:
            await self._send(ROLLOUT_FAILED)
        except RolloutError as error:
            detail += f" (the registry has not stored this result: {error})"
        if percent:
            note = (
                f"the rollout stopped at step {percent:g}%: {detail}; the changed keys keep their previous "
                "content until the ConfigMap changes again"
            )
        else:
            note = f"the rollout cannot begin yet: {detail}; to publish immediately, remove {ROLLOUT_STEPS}"
        if note != self._reported[0] or time.monotonic() - self._reported[1] >= REPEAT_AFTER:
            self._reported = note, time.monotonic()
            self._record_event(FAILED, note)

    async def _send(self, state: RolloutState, targets: list[str] | None = None) -> None:
        status = self.status if self.status and state in {ROLLOUT_RUNNING, ROLLOUT_FAILED} else None
        update = RolloutUpdate(
            state=state,
            configs=[],
            revision=self.settings.revision,
            percent=status.percent if status else 0,
            detail=status.detail if status else "",
            targets=targets or [],
        )
        needs_content = bool(targets) or state == "promoted"
        contents = [(key, change.content if needs_content else b"") for key, change in self.changes.items()]
        await self._call(lambda: self._registry.update_rollout(self._source, update, contents))

    async def _call(self, request: Callable[[], Awaitable[T]]) -> T:
        """Retry a request for as long as the registry is unavailable. The judges notice the gap."""
        failures = 0
        while True:
            try:
                return await request()
            except Problem as problem:
                if (problem.code, problem.field) == ("precondition_failed", "dataId"):
                    raise RegistryChangedError from None
                if problem.code not in TRANSIENT_CODES:
                    raise RolloutError(problem.detail) from None
            await retry.wait_before_retry(min(failures, _MAX_FAILURES_FOR_DELAY))
            failures += 1
