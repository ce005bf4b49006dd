"""Drives a rollout from start to promotion, for both the CLI and the operator.

The CLI and the operator supply only the requests to the registry. The gray release holds the entire state of
a rollout, so any process can resume it. Several configurations can be rolled out together. They share one
selection of clients, but each has its own judge, because a client can watch any subset of them.
"""

import dataclasses
import enum
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from rollbook.model.config_responses import TERMINATING, ConfigClients, GrayVersion, ListeningClient
from rollbook.model.configs import MAX_GRAY_IPS, NEW_PODS, is_client_id
from rollbook_common.program.wording import format_count
from rollbook_common.rollouts import judge as judging
from rollbook_common.rollouts.change import Precedent, StagedChange
from rollbook_common.rollouts.client_failure_rules import is_failing, is_working
from rollbook_common.rollouts.findings import Findings, summarize
from rollbook_common.rollouts.judge import (
    NothingToVerifyError,
    Progress,
    RolloutError,
    RolloutJudge,
    UnobservedError,
)
from rollbook_common.rollouts.selection import count_share, find_reached, list_candidates
from rollbook_common.rollouts.settings import RolloutOptions

POLL_INTERVAL: Final = 0.5

CLIENTS_PER_SECOND: Final = 2000
"""The maximum rate at which clients are listed. Long lists are polled less often to limit the load."""
_CLIENTS_PER_REQUEST: Final = 100
"""The fixed cost of a request to the registry, expressed as an equivalent number of listed clients."""

MAX_REPETITIONS: Final = 3

CREATION_TIME: Final = 15.0
"""Seconds to wait for the tool that changed a ConfigMap to create any new pods."""

RETURN_TIME: Final = 120.0
"""Seconds to wait after a configuration has lost its last client, in case its pods are only restarting."""

ROLLBACK: Final = "not staged, because the change reverts to previously served content"
UNUSED: Final = "nothing was verified, because no client is using the content"
NO_NEW_POD: Final = "Warning: no pod started with the content, so its effect on startup is unknown"


class Report(enum.Enum):
    ROLLOUT = "rollout"  # a step has begun, or something affects the whole rollout
    STEP = "step"  # the progress of the current step


class Release(Protocol):
    """The gray releases of a rollout's configurations. ``is_fix`` is recorded in each version written."""

    is_fix: bool

    def has_starting_pod(self) -> bool:
        """Return whether a pod is still starting, and so may be about to read the content."""

    async def read_release(self) -> GrayVersion | None:
        """Return the release that an earlier attempt at this rollout left behind, if any."""

    async def poll_clients(self, delay: float) -> tuple[list[ConfigClients], float]:
        """Wait for ``delay`` seconds, and return each configuration's clients and the monotonic time."""

    async def extend(self, targets: list[str], percent: float, /) -> None: ...

    async def withdraw(self) -> object: ...

    async def promote(self, evidence: str, /) -> None: ...


@dataclasses.dataclass
class RolloutDriver:
    """Extends the release step by step, and raises `RolloutError` unless every step passes.

    Attributes:
        changes: The changes, in the order of the client lists.
        has_reached_clients: Whether this attempt or an earlier one has given the content to any client.
        steps: A record of each step that has started, in the format of the CLI's result.
    """

    release: Release
    changes: Sequence[StagedChange]
    options: RolloutOptions
    report: Callable[[Report, str], None]
    wall: Callable[[], float]
    has_reached_clients: bool = False
    steps: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    _is_invalid: bool = False

    def __post_init__(self) -> None:
        self._judges = [RolloutJudge(change.md5, self.options) for change in self.changes]
        self._lists: list[ConfigClients] = []
        self._now = self._percent = 0.0

    async def run(self) -> str:
        """Promote the content, and return a description of the evidence."""
        evidence = ROLLBACK if await self._is_rollback() else await self._verify()
        await self.release.promote(evidence)
        return evidence

    async def _is_rollback(self) -> bool:
        """Return whether the change is a rollback that can skip the steps.

        If the earlier content was abandoned or is invalid, the steps are skipped only while most clients are
        failing.
        """
        if any(change.precedent is Precedent.NONE for change in self.changes):
            return False
        if all(change.precedent is Precedent.SERVED and not change.syntax_error for change in self.changes):
            return True
        return _is_outage((await self.release.poll_clients(0))[0])

    async def _verify(self) -> str:
        for change in self.changes:
            if change.syntax_error:
                self._note_invalid_content(change.syntax_error)
        for _ in range(MAX_REPETITIONS):
            try:
                return await self._run_steps()
            except UnobservedError as error:
                await self._start_over(str(error))
        return await self._run_steps()

    async def _run_steps(self) -> str:
        options, beta = self.options, await self.release.read_release()
        percents = options.steps if beta is None else await self._resume(beta)
        await self._wait_for_clients()
        # Do not skip the steps once a client has received the content, because the lists may then be empty
        # only because the content crashed it.
        may_skip = options.is_unattended and not options.evidence and not self.has_reached_clients
        if may_skip and not any(map(list_candidates, self._lists)):
            return UNUSED
        if beta is None:
            self.release.is_fix = _is_outage(self._lists)
        for percent in percents:
            await self._run_step(percent)
        # Wait for pods that are still starting. Otherwise, the content would be promoted before they had
        # tested it.
        finished = self._now
        while self._awaits_pod(self._now - finished):
            await self._poll(self._choose_delay())
        if await self._poll_while(Progress.WAITING, Progress.WATCHING) is not Progress.PASSED:
            await self._run_step(percents[-1])
        has_new_pod = any(c.is_new and is_working(c) for found in self._lists for c in list_candidates(found))
        warnings = [NO_NEW_POD] if options.new_pods and not has_new_pod else []
        return "; ".join([*self._summarize().describe(), *warnings])

    def _summarize(self) -> Findings:
        return summarize(self._judges, may_be_ignored=self._is_invalid)

    def _note_invalid_content(self, reason: str) -> None:
        """Reject invalid content, unless the rollout is forced and requires no evidence.

        Many clients keep their previous values if they cannot parse the content, so they stay healthy.
        """
        if self.options.evidence:
            raise RolloutError(
                f"{reason}; correct the syntax, because a client that ignores invalid content cannot provide "
                "the required evidence"
            )
        self._fail_unless_forced(reason, "correct the syntax")
        self._is_invalid = True

    def _fail_unless_forced(self, reason: str, remedy: str) -> None:
        if not self.options.force:
            raise RolloutError(
                f"{reason}; {remedy}{'' if self.options.is_unattended else ', or use --force'}"
            )
        self.report(Report.ROLLOUT, f"Warning: {reason}")

    async def _resume(self, beta: GrayVersion) -> tuple[float, ...]:
        """Take over a release, and return the steps that remain."""
        self.report(Report.STEP, "Resuming the gray release")
        lists, now = await self.release.poll_clients(0)
        is_fix = self.release.is_fix = beta.version.is_fix
        since = now if is_fix else now - max(0, self.wall() - beta.version.changed_at)
        clients = [client for found in lists for client in found.clients]
        known = {NEW_PODS, *(name for client in clients for name in (client.id, client.ip))}
        for number, (judge, found) in enumerate(zip(self._judges, lists, strict=True)):
            # There is no record of which configuration a missing client was watching, so assign all missing
            # clients to the first judge.
            missing = [] if number else [target for target in beta.targets if target not in known]
            judge.resume(beta.targets, missing, found, since, is_fix=is_fix)

        # A restarted registry has lost its record of failures, and a restarted operator cannot tell when a
        # container restarted.
        has_restarted = any(found.recorded_since > beta.version.changed_at for found in lists)
        if has_restarted or any(
            c.restarts and c.failed_ago is None for c in find_reached(clients, beta.targets)
        ):
            if any(map(is_working, clients)):
                await self._poll_while(Progress.WAITING)  # A persistent failure still fails the rollout.
            raise UnobservedError("a restart may have hidden a failure")

        # Repeat the last step that was reached, because its pause may not have ended.
        candidates = _merge_clients([list_candidates(found) for found in lists])
        reached = len(find_reached(candidates, beta.targets))
        done = sum(count_share(len(candidates), percent) <= reached for percent in self.options.steps)
        remaining = self.options.steps[max(0, done - 1) :]
        self._percent = remaining[0]
        return remaining

    async def _start_over(self, reason: str) -> None:
        """Withdraw the content and start again, because some failures occur only on its first delivery."""
        self.report(Report.ROLLOUT, f"Repeating all steps: {reason}")
        await self.release.withdraw()
        self.__post_init__()
        await self._poll(0)
        deadline, md5s = self._now + self.options.timeout, {change.md5 for change in self.changes}
        while self._now < deadline and any(c.md5 in md5s for found in self._lists for c in found.clients):
            await self._poll(POLL_INTERVAL)

    async def _wait_for_clients(self) -> None:
        """Wait until the client lists can be assumed to be complete."""
        progress = await self._poll(0)
        started = self._now
        while progress is Progress.WAITING or self._may_gain_clients(self._now - started):
            if self.options.new_pods and not self._list_targets():
                await self._extend([NEW_PODS])  # Pods can start while the rollout is waiting.
            progress = await self._poll(self._choose_delay())

    def _may_gain_clients(self, waited: float) -> bool:
        if not self.options.is_unattended:
            return False
        uptime = self.wall() - max(found.recorded_since for found in self._lists)
        if max(uptime, waited) < judging.RECONNECT_TIME:
            return True
        is_draining = any(c.health == TERMINATING for found in self._lists for c in found.clients)
        has_just_left = self.wall() - max(found.last_left_at for found in self._lists) < RETURN_TIME
        may_start = waited < CREATION_TIME or self._awaits_pod(waited)
        return (is_draining or has_just_left or may_start) and not any(map(list_candidates, self._lists))

    def _awaits_pod(self, waited: float) -> bool:
        return waited < judging.PATIENCE * self.options.timeout and self.release.has_starting_pod()

    async def _run_step(self, percent: float) -> None:
        while True:
            await self._begin_step(percent)
            progress = await self._poll_while(Progress.WAITING)
            if progress is Progress.WATCHING:
                pause = max(judge.longest_pause for judge in self._judges)
                self.report(Report.STEP, f"Delivered; watching for {pause:g}s")
                progress = await self._poll_while(Progress.WAITING, Progress.WATCHING)
            if progress is Progress.PASSED:
                break
            self.report(Report.ROLLOUT, "The selected pods have terminated, so this step starts again")
            await self._wait_for_clients()
        findings = self._summarize()
        self.steps[-1] |= {"passed": True, "seen": dataclasses.asdict(findings)}
        for line in findings.describe():
            self.report(Report.STEP, line)

    async def _begin_step(self, percent: float) -> None:
        pairs = list(zip(self._judges, self._lists, strict=True))
        used = [(judge, found) for judge, found in pairs if list_candidates(found)]
        # Each judge extends the previous judge's selection, so that the same pods receive all configurations.
        targets = self._list_targets() + [NEW_PODS] * self.options.new_pods
        for judge, found in used or pairs:  # If no configuration has clients, `select` raises an error.
            targets = judge.select(found, percent, targets)
        steps = [judge.begin_step(found, targets, percent, self._now) for judge, found in pairs]
        for step in steps:
            if step.is_much_larger:
                self._fail_unless_forced(
                    f"step {percent:g}% reaches {len(step.clients):,} clients instead of {step.wanted:,}, "
                    "because some of them share an address or a pod and can only be selected together",
                    "choose larger steps",
                )
        reached = _merge_clients([step.clients for step in steps])
        addresses = [target for target in targets if not is_client_id(target)]
        self.steps.append(
            {
                "percent": percent,
                "clients": len(reached),
                "ips": list(dict.fromkeys([*addresses, *(client.ip for client in reached)])),
                "ids": [target for target in targets if is_client_id(target) and target != NEW_PODS],
                "passed": False,
                "seen": None,
            }
        )
        self._percent, self.has_reached_clients = percent, True
        await self._extend(targets)
        total = format_count(len(_merge_clients([found.clients for found in self._lists])), "client")
        self.report(Report.ROLLOUT, f"Step {percent:g}%: releasing to {len(reached):,} of {total}")
        if not any(map(is_working, reached)):
            self.report(Report.STEP, "No client is healthy, so the step waits until its clients recover")

    def _list_targets(self) -> list[str]:
        """Return the targets of the release, without those whose pods have terminated."""
        return [t for t in self._judges[0].targets if all(t in judge.targets for judge in self._judges)]

    async def _extend(self, targets: list[str]) -> None:
        for judge in self._judges:
            judge.targets = dict.fromkeys(targets)
        await self.release.extend(targets, self._percent)

    async def _poll_while(self, *states: Progress) -> Progress:
        progress = await self._poll(0)
        while progress in states:
            progress = await self._poll(self._choose_delay())
        return progress

    def _choose_delay(self) -> float:
        load = sum(found.total + _CLIENTS_PER_REQUEST for found in self._lists)
        return max(POLL_INTERVAL, load / CLIENTS_PER_SECOND)

    async def _poll(self, delay: float) -> Progress:
        were_silent = any(found.silent_replicas for found in self._lists)
        self._lists, self._now = await self.release.poll_clients(delay)
        states = set()
        for judge, found in zip(self._judges, self._lists, strict=True):
            if found.total > len(found.clients):
                limit = f"at most {MAX_GRAY_IPS:,} clients, not {found.total:,}"
                raise NothingToVerifyError(f"a rollout can watch {limit}")
            progress = judge.check(found, self._now, delay=delay)
            # A configuration that nobody uses cannot be verified, and must not hold up the others.
            if progress is not Progress.EMPTY or list_candidates(found):
                states.add(progress)
        if not were_silent and any(found.silent_replicas for found in self._lists):
            self.report(Report.STEP, "A replica is not responding; waiting for its clients to reconnect")

        # Add each new pod to the targets, so that the registry reports on it even after it disconnects.
        targets = self._list_targets()
        unnamed = {name for judge in self._judges for name in judge.watched if name not in judge.targets}
        if unnamed and NEW_PODS in targets:
            self._percent, self.has_reached_clients = self._percent or self.options.steps[0], True
            await self._extend([*targets, *sorted(unnamed)])
        order = (Progress.WAITING, Progress.EMPTY, Progress.WATCHING, Progress.PASSED)
        return next((state for state in order if state in states), Progress.EMPTY)


def _is_outage(lists: list[ConfigClients]) -> bool:
    """Return whether most of the clients are failing."""
    clients = _merge_clients([list_candidates(found) for found in lists])
    return 2 * sum(map(is_failing, clients)) > len(clients)


def _merge_clients(lists: list[list[ListeningClient]]) -> list[ListeningClient]:
    """Return the clients of several configurations, without repeating those that watch more than one."""
    merged: list[ListeningClient] = []
    for clients in lists:
        known = {client.id or client.ip for client in merged}
        merged += [client for client in clients if (client.id or client.ip) not in known]
    return merged
