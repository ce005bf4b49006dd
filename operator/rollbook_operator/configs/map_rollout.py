"""Sends the registry requests for the rollout of one ConfigMap change, and reports its progress in Events.

The registry stores the state of the rollout with each configuration, and changes it in the same commit as the
gray release. Any operator can therefore continue where another one stopped, and knows which change has
failed.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple

from rollbook.errors import Problem
from rollbook.model.config_responses import (
    ROLLOUT_FAILED,
    ROLLOUT_RUNNING,
    ConfigClients,
    GrayVersion,
    RolloutStatus,
)
from rollbook.model.configs import BETA, ConfigKey, compute_md5
from rollbook_common.api.rollout_updates import MAX_DETAIL_LENGTH, RolloutState, RolloutUpdate
from rollbook_common.rollouts.change import Precedent, StagedChange
from rollbook_common.rollouts.driver import Report, RolloutDriver
from rollbook_common.rollouts.judge import NothingToVerifyError, RolloutError
from rollbook_common.rollouts.settings import ROLLOUT_STEPS
from rollbook_operator import retry
from rollbook_operator.configs.core.config_map_parser import RolloutSettings
from rollbook_operator.core.config_source_field import parse_source
from rollbook_operator.core.registry_errors import TRANSIENT_CODES
from rollbook_operator.registry_client import RegistryClient

STEP_STARTED: Final = "ConfigRolloutStep"
CANCELED: Final = "ConfigRolloutCanceled"
FAILED: Final = "ConfigRolloutFailed"

MAX_KEYS: Final = 100
"""The clients of every changed key are polled, so a larger rollout would overload the registry."""

RETRY_INTERVAL: Final = 10.0
"""Seconds between attempts to begin a rollout that has not reached any client."""
REPEAT_AFTER: Final = 1800.0
"""Seconds after which a failure is reported again, because Events expire after an hour."""

_MAX_FAILURES_FOR_DELAY: Final = 3
_STOPPED: Final = "someone stopped the gray release, or restored a backup"


class PodKnowledge(NamedTuple):
    """What a rollout needs to know about pods. ``listed`` is set once all pods' health has been reported."""

    listed: asyncio.Event
    has_starting_pod: Callable[[str], bool]


class RegistryChangedError(Exception):
    """The registry no longer has what the rollout began with, so the operator must compare again."""


def _is_final(status: RolloutStatus | None) -> bool:
    """Return whether a change has failed for good. Content that has reached no client cannot be at fault."""
    return status is not None and status.state == ROLLOUT_FAILED and status.percent > 0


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
        *,
        record_event: Callable[[str, str], None],
        pods: PodKnowledge,
        earlier: MapRollout | None = None,
    ) -> None:
        self._registry, self._source, self._record_event = registry, source, record_event
        self.settings, self.changes, self._pods = settings, changes, pods
        self.status: RolloutStatus | None = earlier.status if earlier and _is_final(earlier.status) else None
        self.has_reached_clients: bool = earlier is not None and earlier.has_reached_clients
        self._previous_md5s = [compute_md5(c.previous) if c.previous else "" for c in changes.values()]
        self._reported = "", 0.0
        self.is_fix = False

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
                except RolloutError as error:
                    percent = 0 if isinstance(error, NothingToVerifyError) else self._percent
                    self._set_status(ROLLOUT_FAILED, percent, str(error))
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
        if self.status is None:
            await self.withdraw()  # This records that the rollout has begun.
        changes = list(self.changes.values())
        if any(change.precedent is not Precedent.SERVED for change in changes):
            if self.settings.problem:
                raise RolloutError(self.settings.problem)
            if len(changes) > MAX_KEYS:
                raise RolloutError(f"a rollout can change at most {MAX_KEYS} keys, not {len(changes):,}")
        options = self.settings.options
        return await RolloutDriver(
            self, changes, options, self._report, time.time, self.has_reached_clients
        ).run()

    def has_starting_pod(self) -> bool:
        # There is no way to tell which configurations a starting Nacos client will read. Assume that any pod
        # in the ConfigMap's Kubernetes namespace may read them, because a chart installs both in one
        # namespace.
        return self._pods.has_starting_pod(parse_source(self._source).namespace)

    async def read_release(self) -> GrayVersion | None:
        beta = await self._call(lambda: self._registry.read_beta_release(next(iter(self.changes))))
        return beta if beta is not None and beta.version.source == self._source else None

    async def poll_clients(self, delay: float) -> tuple[list[ConfigClients], float]:
        await asyncio.sleep(delay)
        await self._pods.listed.wait()
        lists = await self._call(lambda: asyncio.gather(*map(self._registry.read_clients, self.changes)))
        if [found.md5 for found in lists] != self._previous_md5s:
            raise RegistryChangedError
        if self._percent and not all(any(v.gray == BETA for v in found.versions) for found in lists):
            raise RolloutError(_STOPPED)
        return lists, time.monotonic()

    async def extend(self, targets: list[str], percent: float) -> None:
        before = self.status
        self.has_reached_clients |= percent > 0
        self._set_status(ROLLOUT_RUNNING, percent)
        try:
            await self._send(ROLLOUT_RUNNING, targets)
        except RolloutError:
            self.status = before
            raise

    async def withdraw(self) -> None:
        self._set_status(ROLLOUT_RUNNING, 0)
        await self._send(ROLLOUT_RUNNING)

    async def promote(self, evidence: str) -> None:
        self._set_status(ROLLOUT_RUNNING, self._percent, evidence)
        await self._send("promoted")

    def _set_status(self, state: str, percent: float, detail: str = "") -> None:
        revision, detail = self.settings.revision, detail[:MAX_DETAIL_LENGTH]
        self.status = RolloutStatus(state=state, revision=revision, percent=percent, detail=detail)

    def _report(self, kind: Report, message: str) -> None:
        if kind is Report.ROLLOUT:
            self._record_event(STEP_STARTED, message)

    async def _report_failure(self) -> None:
        status = self.status
        assert status is not None  # noqa: S101  # a failure has been recorded
        detail = status.detail
        try:
            await self._send(ROLLOUT_FAILED)
        except RolloutError as error:
            detail += f" (the registry has not stored this result: {error})"
        if status.percent:
            note = (
                f"the rollout stopped at step {status.percent:g}%: {detail}; the changed keys keep their "
                "previous content until the ConfigMap changes again"
            )
        else:
            note = f"the rollout cannot begin yet: {detail}; to publish immediately, remove {ROLLOUT_STEPS}"
        if note != self._reported[0] or time.monotonic() - self._reported[1] >= REPEAT_AFTER:
            self._reported = note, time.monotonic()
            self._record_event(FAILED, note)

    async def _send(self, state: RolloutState, targets: Sequence[str] = ()) -> None:
        update = RolloutUpdate(
            state=state,
            configs=[],
            revision=self.settings.revision,
            percent=self._percent,
            detail=self.status.detail if self.status else "",
            targets=list(targets),
        )
        # The registry records the rollout of a new key only if the request includes its content.
        needs_content, is_running = bool(targets) or state == "promoted", state == ROLLOUT_RUNNING
        contents = [
            (key, change.content if needs_content or (is_running and not change.previous) else b"")
            for key, change in self.changes.items()
        ]
        await self._call(
            lambda: self._registry.update_rollout(self._source, update, contents, is_fix=self.is_fix)
        )

    async def _call[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Retry a request for as long as the registry is unavailable. The judges notice the gap."""
        failures = 0
        while True:
            try:
                return await request()
            except Problem as problem:
                if problem.code == "precondition_failed":
                    is_replaced = problem.field == "dataId"
                    raise (RegistryChangedError if is_replaced else RolloutError)(problem.detail) from None
                if problem.code not in {*TRANSIENT_CODES, "unauthenticated"}:
                    raise NothingToVerifyError(problem.detail) from None
            await retry.wait_before_retry(min(failures, _MAX_FAILURES_FOR_DELAY))
            failures += 1
