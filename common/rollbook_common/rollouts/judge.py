"""Decides from successive client lists whether a step of a rollout has passed.

A step passes only if every client that was working when it was selected applies the content and stays
healthy for one uninterrupted pause. If no client was working, the selected clients must recover first. Time
in which a client could not be observed does not count. This module performs no I/O, and receives the time as
an argument.
"""

import enum
import math
from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from rollbook.model.config_responses import TERMINATING, ConfigClients, ListeningClient
from rollbook.model.configs import POD_ID_PREFIX, is_client_id
from rollbook_common.program.wording import format_count
from rollbook_common.rollouts.client_failure_rules import (
    DISAPPEARED,
    NOT_RECOVERED,
    UNREPORTED,
    WatchedClient,
    is_working,
    rank_evidence,
)
from rollbook_common.rollouts.selection import (
    MUCH_LARGER,
    count_share,
    find_reached,
    get_target,
    group_by_target,
    list_candidates,
    select_targets,
)
from rollbook_common.rollouts.settings import RolloutOptions

TERMINATION_GRACE: Final = 3.0
"""Seconds before a failure is final. A deleted pod can turn unhealthy before the operator reports it."""

BRIEF_ABSENCE: Final = 3.0
"""Seconds for which a client can be missing if it has not disconnected, for example between long polls."""

MAX_GAP: Final = 6.0
"""Seconds by which a client list can be late before the clients count as unobserved."""

RECONNECT_TIME: Final = 30.0
"""Seconds that clients may need to reconnect after a registry replica has stopped or started."""

PATIENCE: Final = 10
"""The number of timeouts that a step waits for a pod to start or recover, or for Rollbook to recover.

With the default timeout, this is ten minutes, which covers the five-minute maximum of the kubelet's restart
backoff.
"""

MAX_AWAITED_NEWCOMERS: Final = 3
"""A step waits for at most this many new pods, so it cannot last forever. Later pods can still fail it."""


class RolloutError(Exception):
    """The reason why a rollout cannot continue, and the client that it concerns, if any."""

    def __init__(self, reason: str, client: str = "", ip: str = "") -> None:
        super().__init__(f"{' at '.join(filter(None, (client, ip)))}: {reason}" if client or ip else reason)
        self.reason, self.client, self.ip = reason, client, ip


class NothingToVerifyError(RolloutError):
    """The rollout cannot verify the content, because of a problem with the clients or the registry."""


class UnobservedError(NothingToVerifyError):
    """A fault in Rollbook's own components has interrupted the step, which can be repeated."""


class Progress(enum.Enum):
    WAITING = "waiting"  # a client does not have the content yet, or cannot be observed
    WATCHING = "watching"  # no client has a problem, but the pause has not ended
    PASSED = "passed"
    EMPTY = "empty"  # no selected client can verify anything, so the step must select others


class Step(NamedTuple):
    """The ``clients`` that a step's ``targets`` reach, and the number of clients that were ``wanted``."""

    clients: list[ListeningClient]
    wanted: int
    targets: set[str]

    @property
    def is_much_larger(self) -> bool:
        # Earlier steps may have selected more targets than this step needs. That is not an excess, so a step
        # is too large only if some of its targets reach several clients.
        used = self.targets.intersection(name for client in self.clients for name in (client.id, client.ip))
        return len(self.clients) > max(self.wanted * MUCH_LARGER, len(used))


class RolloutJudge:
    """Watches the clients that receive the content with the hash ``md5``.

    Clients are watched for the entire rollout, so that a delayed failure also stops a later step.
    """

    def __init__(self, md5: str, options: RolloutOptions) -> None:
        self._md5, self._pause, self._timeout = md5, options.pause, options.timeout
        self._required_evidence = options.evidence
        self.targets: dict[str, None] = {}
        self.watched: dict[str, WatchedClient] = {}
        self._draining: set[str] = set()
        """The targets whose remaining clients may belong to a terminating pod."""
        self._checked_at: float | None = None
        self._requested_at = -math.inf
        self._replicas: tuple[float, list[int]] | None = None
        self._moving_until = -math.inf
        self._is_fix = False
        """Whether a step has begun without any working client."""
        self._unobserved, self._newcomers = 0.0, 0

    def resume(
        self,
        targets: Iterable[str],
        missing: Iterable[str],
        found: ConfigClients,
        since: float,
        *,
        is_fix: bool,
    ) -> None:
        """Resume watching the targets that were selected at the time ``since``.

        Any failure after that time is attributed to the new content. The ``missing`` targets have no
        connected client, and the step waits for them to reconnect. If ``is_fix`` is true, the clients may
        still be recovering from an earlier failure.
        """
        self.targets, self._is_fix = dict.fromkeys(targets), is_fix
        for target in missing:
            name, ip = (target, "") if is_client_id(target) else ("the client", target)
            self.watched[target] = WatchedClient(name, ip, since, clients=1)
        for target, clients in group_by_target(find_reached(found.clients, self.targets)).items():
            watched = self._watch(target, clients, since)
            watched.must_recover = True
            if is_fix:
                watched.restarts = watched.restarts if watched.clients else None
                continue
            watched.troubled = Counter()
            # A new pod may still be starting, unless it has already failed.
            if not all(client.is_new and client.failed_ago is None for client in clients):
                watched.clients, watched.was_unhealthy = len(clients), False

    def select(self, found: ConfigClients, percent: float, selected: Iterable[str]) -> list[str]:
        """Extend ``selected`` to ``percent`` of the clients, including at least one working client if any."""
        candidates = list_candidates(found)
        if not candidates:
            raise NothingToVerifyError(
                "no connected client receives the regular version, so nothing can be verified"
            )
        self._check_evidence(candidates)
        targets = select_targets([(c.id, c.ip) for c in candidates], percent, selected)
        if is_working(candidates[0]) and not any(map(is_working, find_reached(candidates, targets))):
            targets.append(get_target(candidates[0]))
        return targets

    def begin_step(self, found: ConfigClients, targets: list[str], percent: float, now: float) -> Step:
        """Watch the clients that the targets reach, and start a new pause for all of them."""
        self.targets, self._unobserved, self._newcomers = dict.fromkeys(targets), 0.0, 0
        self._draining.clear()
        reached = find_reached(found.clients, targets)
        for target, clients in group_by_target(reached).items():
            known = self.watched.get(target)
            if known is not None and known.clients:
                # Keep the earlier expectations. New ones would excuse any damage that the content has done.
                known.note_evidence(clients)
            elif known is None or known.has_recovered(clients, self._md5):
                self._watch(target, clients, now)
        must_recover = not any(watched.clients for watched in self.watched.values())
        self._is_fix |= must_recover and bool(self.watched)
        for watched in self.watched.values():
            watched.well_since, watched.waited, watched.is_optional = None, 0.0, False
            if self._is_fix and not watched.clients and not watched.must_recover:
                # Stop counting restarts, because the application may have to restart to read the fix.
                watched.must_recover, watched.restarts = must_recover, None
        return Step(reached, count_share(len(list_candidates(found)), percent), set(targets))

    def _watch(self, target: str, clients: list[ListeningClient], now: float) -> WatchedClient:
        watched = self.watched.setdefault(target, WatchedClient(clients[0].name, clients[0].ip, now))
        watched.expect(clients, now)
        return watched

    def _check_evidence(self, clients: list[ListeningClient]) -> None:
        required = self._required_evidence
        lacking = [client for client in clients if rank_evidence(client.evidence) > rank_evidence(required)]
        if lacking:
            count = format_count(len(lacking), "client")
            reason = f"{required} evidence is required, but only weaker evidence is available for {count}"
            raise NothingToVerifyError(reason, lacking[0].name, lacking[0].ip)

    def check(self, found: ConfigClients, now: float, *, delay: float = 0.0) -> Progress:
        """Return the progress of the current step, or raise `RolloutError` if it has failed.

        ``delay`` is the time that the caller has deliberately waited since the previous list.
        """
        self._requested_at = now if self._checked_at is None else self._checked_at + delay
        elapsed, is_complete = self._note_coverage(found, now, MAX_GAP + delay)
        groups = group_by_target(found.clients)
        self._draining.intersection_update(groups)
        self._watch_newcomers(found, now)
        is_waiting = not is_complete
        for target, watched in list(self.watched.items()):
            clients = groups.get(target, [])
            # A restart is not part of a normal termination, so this failure needs no grace period.
            if watched.has_restarted(clients):
                raise RolloutError("a container in its pod restarted", watched.name, watched.ip)
            if self._release_if_terminated(target, clients, found, now):
                continue
            disconnects = (found.disconnects or {}).get(target, ())
            self._note_failure(watched, clients, disconnects, now)
            if watched.failure is not None:
                is_waiting = True  # The failure is not final yet, because the pod may be terminating.
                continue
            # A client that is missing from an incomplete list may just be connected to a silent replica.
            if is_complete and not self._is_well(watched, clients, now, elapsed) and not watched.is_optional:
                is_waiting = True
        if is_waiting:
            return Progress.WAITING
        # A client that was already failing proves nothing about the content, so it does not verify a step.
        verifying = [
            watched for watched in self.watched.values() if watched.clients and not watched.is_optional
        ]
        if not verifying:
            return Progress.EMPTY
        return Progress.PASSED if all(map(self._has_completed_pause, verifying)) else Progress.WATCHING

    @property
    def longest_pause(self) -> float:
        return max([self._pause, *(watched.check_time for watched in self.watched.values())])

    def _has_completed_pause(self, watched: WatchedClient) -> bool:
        """Count only the time until the client's last sign of life, and allow its health check to fail."""
        pause = max(self._pause, watched.check_time)
        return watched.well_since is not None and watched.heard_at - watched.well_since >= pause

    def _note_coverage(self, found: ConfigClients, now: float, max_gap: float) -> tuple[float, bool]:
        """Return the seconds that this list accounts for, and whether all clients were observed in them."""
        gap = 0.0 if self._checked_at is None else now - self._checked_at
        self._checked_at = now
        elapsed = min(gap, max_gap)
        # When a replica stops or restarts, its clients are missing until they have reconnected.
        before, self._replicas = self._replicas, (found.recorded_since, found.silent_replicas)
        if before != self._replicas and (before is not None or found.silent_replicas):
            self._moving_until = now + min(RECONNECT_TIME, self._timeout)
        are_moving = now <= self._moving_until
        if gap <= max_gap and not are_moving:
            return elapsed, True
        # Any client may have failed unnoticed, so every pause starts again.
        for watched in self.watched.values():
            watched.well_since = None
            if are_moving:
                watched.excused_disconnects, watched.was_moved = len(watched.disconnects), True
        # A single gap only restarts the pause, however long it was.
        self._unobserved += elapsed
        if self._unobserved > PATIENCE * self._timeout + max_gap:
            raise NothingToVerifyError("the registry was unavailable too often to watch the clients")
        return elapsed, False

    def _watch_newcomers(self, found: ConfigClients, now: float) -> None:
        """Watch new pods, and clients that have appeared at a selected address. They must become healthy."""
        for target, clients in group_by_target(find_reached(found.clients, self.targets)).items():
            if target not in self.watched and target not in self._draining:
                self._check_evidence(clients)
                watched = self._watch(target, clients, now)
                watched.troubled.clear()
                self._newcomers += 1
                watched.must_recover, watched.is_optional = True, self._newcomers > MAX_AWAITED_NEWCOMERS

    def _release_if_terminated(
        self, target: str, clients: list[ListeningClient], found: ConfigClients, now: float
    ) -> bool:
        """Stop watching a client whose pod is being deleted, unless it had failed before that."""
        watched = self.watched[target]
        # The pod of a client with a pod ID is known. For other clients, only the address can reveal it.
        name = target if target.startswith(POD_ID_PREFIX) else watched.ip
        terminated_ago = found.terminated_ago or {}
        terminated_at = now - terminated_ago.get(name, math.inf)
        is_leaving = all(client.health == TERMINATING for client in clients)  # also true if none is connected

        # A client that has crashed disappears too, so require a report of the termination. A termination
        # from before the selection may concern an earlier pod at the same address.
        is_listed_as_terminating = bool(clients) and is_leaving
        if terminated_at <= watched.since and not is_listed_as_terminating:
            return False
        if not is_leaving and name != target:
            return False  # Another pod at this client's address has terminated.

        # Deleting a pod must not hide an earlier crash, which may show only as the client's absence.
        if watched.failure is None and watched.absent_since is not None:
            watched.failure = watched.absent_since, DISAPPEARED
        if watched.failure is not None:
            failed_at, reason = watched.failure
            if failed_at + TERMINATION_GRACE <= terminated_at:
                raise RolloutError(reason, watched.name, watched.ip)

        del self.watched[target]
        self._draining.add(target)
        # An address stays selected while other clients remain there.
        if is_leaving:
            self.targets.pop(target, None)
        return True

    def _note_failure(
        self, watched: WatchedClient, clients: list[ListeningClient], disconnects: Iterable[float], now: float
    ) -> None:
        # A new disconnect interrupts the pause, even if the client has already reconnected.
        if not watched.disconnects.issuperset(disconnects):
            watched.disconnects.update(disconnects)
            watched.well_since = None
        # The first failure is never cleared, so a client that recovers still stops the rollout.
        if watched.failure is None:
            reason = watched.find_failure(clients, self._requested_at, now)
            if not reason:
                return
            watched.failure = now, reason
        failed_at, reason = watched.failure
        if now - failed_at >= TERMINATION_GRACE:
            raise RolloutError(reason, watched.name, watched.ip)

    def _is_well(
        self, watched: WatchedClient, clients: list[ListeningClient], now: float, elapsed: float
    ) -> bool:
        if not watched.clients and watched.has_recovered(clients, self._md5):
            # It has recovered or finished starting, so it must keep working from now on.
            watched.expect(clients, now)
            watched.waited, watched.excused_disconnects = 0.0, len(watched.disconnects)
        if len(clients) >= watched.clients:
            watched.absent_since = None
        elif watched.absent_since is None:
            watched.absent_since = now
        reason = watched.find_delay(clients, self._md5)
        if not reason:
            # A frozen process keeps its connection, and its instances stay healthy for a while.
            watched.heard_at = now - max((client.silent_for for client in clients), default=0.0)
            if watched.well_since is None and watched.clients:
                watched.well_since = now
            return True
        # Any delay restarts the pause, except for a brief absence such as the one between two long polls.
        is_briefly_absent = watched.absent_since is not None and now - watched.absent_since <= BRIEF_ABSENCE
        if not is_briefly_absent:
            watched.well_since = None
        watched.waited += elapsed
        if watched.waited <= self._timeout * (PATIENCE if reason in {NOT_RECOVERED, UNREPORTED} else 1):
            return False
        # The content is not to blame if the registry has lost a client or the reports about it.
        if reason == DISAPPEARED and (watched.was_moved or not watched.clients):
            raise UnobservedError(reason, watched.name, watched.ip)
        raise (NothingToVerifyError if reason == UNREPORTED else RolloutError)(
            reason, watched.name, watched.ip
        )
