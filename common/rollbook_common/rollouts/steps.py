"""Runs the steps of a rollout for the CLI and the operator, which supply the requests to the registry.

Several configurations can be rolled out together. They share one selection of clients, but each has its own
judge, because a client can watch any subset of them.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any, Final, Protocol

from rollbook.model.configs import MAX_GRAY_IPS, is_client_id
from rollbook_common.program.wording import format_count
from rollbook_common.rollouts.judge import (
    NothingToVerifyError,
    Progress,
    RolloutError,
    StepTooLargeError,
    list_candidates,
    summarize,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from rollbook.model.config_responses import ConfigClients, ListeningClient
    from rollbook_common.rollouts.judge import RolloutJudge

POLL_INTERVAL: Final = 0.5

CLIENTS_PER_SECOND: Final = 2000
"""Slows down the polling of long client lists, to limit the load on the registry."""
_CLIENTS_PER_REQUEST: Final = 100
"""A request costs the registry about as much as this many listed clients."""


class Release(Protocol):
    """The gray releases of the configurations."""

    async def poll_clients(self, delay: float) -> tuple[list[ConfigClients], float]:
        """Wait for ``delay`` seconds, and return each configuration's clients and the monotonic time."""

    async def extend(self, targets: list[str], percent: float, /) -> None: ...


def check_client_list(found: ConfigClients) -> None:
    """Raise `RolloutError` unless a judge can rely on the list."""
    if found.disconnects is None:
        raise RolloutError("the registry is too old to report the health of clients; upgrade all replicas")
    if found.total > len(found.clients):
        raise RolloutError(f"a rollout can watch at most {MAX_GRAY_IPS:,} clients, not {found.total:,}")


@dataclasses.dataclass
class StepRunner:
    """Extends the release step by step, and raises `RolloutError` unless every step passes.

    Attributes:
        judges: One judge for each configuration, in the order of the client lists.
        report: Receives a line about the progress. Lines that describe the current step are indented.
        force: Whether a step can be much larger than requested.
        patience: The seconds that a step waits for a working client, for example while pods are replaced.
        steps: A record of each step that has started, in the format of the CLI's result.
    """

    release: Release
    judges: Sequence[RolloutJudge]
    report: Callable[[str], None]
    force: bool = False
    patience: float = 0.0
    steps: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    _lists: list[ConfigClients] = dataclasses.field(default_factory=list)
    _now: float = 0.0

    async def resume(self, targets: Sequence[str], age: float, now: float) -> list[ConfigClients]:
        """Take over a release that last changed ``age`` seconds before the monotonic time ``now``.

        Returns the client list of each configuration.
        """
        # The time of a slow poll would make the change seem more recent, and excuse failures just after it.
        since = now - max(0, age)
        lists, _ = await self.release.poll_clients(0)
        connected = {name for found in lists for client in found.clients for name in (client.id, client.ip)}
        for number, (judge, found) in enumerate(zip(self.judges, lists, strict=True)):
            # It is unknown which configuration a missing client was watching, so the first judge expects it.
            missing = [] if number else [target for target in targets if target not in connected]
            judge.resume(targets, missing, found, since)
        return lists

    async def run(self, percents: Sequence[float]) -> None:
        await self._poll_while(Progress.WAITING)
        for percent in percents:
            while True:
                await self._extend_patiently(percent)
                progress = await self._poll_while(Progress.WAITING)
                if progress is Progress.WATCHING:
                    pause = max(judge.longest_pause for judge in self.judges)
                    self.report(f"  Delivered; watching for {pause:g}s")
                    progress = await self._poll_while(Progress.WAITING, Progress.WATCHING)
                if progress is Progress.PASSED:
                    break
                self.report("The selected pods have terminated, so this step starts again")
            findings = summarize(self.judges)
            self.steps[-1] |= {"passed": True, "seen": dataclasses.asdict(findings)}
            for line in findings.describe():
                self.report(f"  {line}")

    async def _extend_patiently(self, percent: float) -> None:
        deadline = self._now + self.patience
        while True:
            try:
                return await self._extend(percent)
            except NothingToVerifyError:
                if self._now >= deadline:
                    raise
            await self._poll_while(Progress.WAITING, delay=POLL_INTERVAL)

    async def _extend(self, percent: float) -> None:
        pairs = list(zip(self.judges, self._lists, strict=True))
        used = [(judge, found) for judge, found in pairs if list_candidates(found)]
        if not used:
            raise NothingToVerifyError(
                "no connected client receives the regular version, so nothing can be verified"
            )
        # Each judge builds on the previous selection, so that the same pods receive all the configurations.
        targets = [t for t in self.judges[0].targets if all(t in judge.targets for judge in self.judges)]
        for judge, found in used:
            targets = judge.select(found, percent, targets)
        steps = [judge.begin_step(found, targets, percent, self._now) for judge, found in pairs]
        for step in steps:
            if step.is_much_larger:
                self._allow_excess(percent, len(step.clients), step.wanted)
        reached = _merge_clients([step.clients for step in steps])
        addresses = [target for target in targets if not is_client_id(target)]
        self.steps.append(
            {
                "percent": percent,
                "clients": len(reached),
                "ips": list(dict.fromkeys([*addresses, *(client.ip for client in reached)])),
                "ids": [target for target in targets if is_client_id(target)],
                "passed": False,
                "seen": None,
            }
        )
        await self.release.extend(targets, percent)
        total = format_count(len(_merge_clients([found.clients for found in self._lists])), "client")
        self.report(f"Step {percent:g}%: releasing to {len(reached):,} of {total}")

    def _allow_excess(self, percent: float, reached: int, wanted: int) -> None:
        excess = (
            f"step {percent:g}% reaches {reached:,} clients instead of {wanted:,}, because some of them "
            "share an address or a pod and can only be selected together"
        )
        if not self.force:
            raise StepTooLargeError(f"{excess}; choose larger steps")
        self.report(f"Warning: {excess}")

    async def _poll_while(self, *states: Progress, delay: float = 0.0) -> Progress:
        while True:
            self._lists, self._now = await self.release.poll_clients(delay)
            found = set()
            for judge, clients in zip(self.judges, self._lists, strict=True):
                progress = judge.check(clients, self._now, delay=delay)
                # A configuration that nobody uses cannot be verified, and must not hold up the others.
                if progress is not Progress.EMPTY or list_candidates(clients):
                    found.add(progress)
            order = (Progress.WAITING, Progress.EMPTY, Progress.WATCHING, Progress.PASSED)
            progress = next((state for state in order if state in found), Progress.EMPTY)
            if progress not in states:
                return progress
            load = sum(clients.total + _CLIENTS_PER_REQUEST for clients in self._lists)
            delay = max(POLL_INTERVAL, load / CLIENTS_PER_SECOND)


def _merge_clients(lists: list[list[ListeningClient]]) -> list[ListeningClient]:
    """Return the clients of several configurations, without repeating those that watch more than one."""
    merged: list[ListeningClient] = []
    for clients in lists:
        known = {client.id or client.ip for client in merged}
        merged += [client for client in clients if (client.id or client.ip) not in known]
    return merged
