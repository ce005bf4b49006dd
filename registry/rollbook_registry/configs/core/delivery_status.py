"""Tracks whether configurations have reached the applications behind this replica's sidecars.

A sidecar acknowledges content on receipt, and reports a status after it writes the file and after it reloads
the application. Until a status names the acknowledged content, that content is treated as unwritten, so a
client never appears up to date too early.

A status lasts as long as the session that reported it. Nothing is stored or replicated, because a sidecar
repeats its status on each new connection, before it subscribes, and queries collect it from all replicas.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from rollbook.model.config_responses import DeliveryProblem, PodDeliveries
from rollbook.model.configs import ConfigKey
from rollbook_common.api import config_delivery
from rollbook_registry.configs.core.listener import ConfigListener, FileStatus, ListenerState

LATE_AFTER: Final = 30.0
"""Seconds after which a pending write or reload counts as a problem."""

MAX_LISTED_PROBLEMS: Final = 1000


class _SessionStatus(NamedTuple):
    """The status of a session's files. The ``worst`` state is reported as a problem after ``late_at``."""

    files: Mapping[tuple[ConfigKey, str], FileStatus]
    worst: DeliveryProblem
    late_at: float
    get_listener: Callable[[str], ConfigListener] | None


class Deliveries:
    """Keeps the latest status of each session, and decides when it counts as a problem.

    A session is represented by its most urgent file. A failure counts immediately, but a pending write or
    reload counts only after ``LATE_AFTER``, because every normal delivery passes through those states.
    Reporting the same state again does not restart that delay, so frequent changes cannot hide a stuck
    reload.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._sessions: dict[object, _SessionStatus] = {}

    def set_status(
        self,
        session: object,
        pod: str,
        files: Mapping[tuple[ConfigKey, str], FileStatus],
        get_listener: Callable[[str], ConfigListener] | None = None,
    ) -> None:
        """Replace a session's status.

        ``files`` is keyed by configuration and tag, and ``get_listener`` returns the session's listener for a
        tag.
        """
        before = self._sessions.pop(session, None)
        if not files:
            return
        (key, _), (_, state, reason) = min(
            files.items(), key=lambda item: config_delivery.REPORTED_STATES.index(item[1].state)
        )
        if before is not None and before.worst.state == state:
            late_at = before.late_at
        else:
            is_pending = state in {config_delivery.WRITE_PENDING, config_delivery.RELOAD_PENDING}
            late_at = self._clock() + (LATE_AFTER if is_pending else 0.0)
        worst = DeliveryProblem(pod=pod, config=str(key), state=state, reason=reason)
        self._sessions[session] = _SessionStatus(files, worst, late_at, get_listener)

    def remove_session(self, session: object) -> None:
        self._sessions.pop(session, None)

    def find_status(self, session: object, key: ConfigKey, tag: str) -> FileStatus | None:
        status = self._sessions.get(session)
        return status.files.get((key, tag)) if status is not None else None

    def find_rejected_clients(self, key: ConfigKey) -> Iterator[tuple[ConfigListener, ListenerState]]:
        """Yield the sidecars that mount a configuration but have no subscription, because it was rejected."""
        for files, worst, _, get_listener in self._sessions.values():
            if worst.state != config_delivery.WRITE_FAILED or get_listener is None:
                continue
            for (mounted, tag), status in files.items():
                if mounted == key and key not in (listener := get_listener(tag)).configs:
                    yield listener, ListenerState(status.md5, status.md5, 0.0)

    def count_problems(self) -> Counter[str]:
        """Count the sessions with a problem by their most urgent state, including those without a pod."""
        return Counter(problem.state for problem in self._find_problems())

    def _find_problems(self) -> Iterator[DeliveryProblem]:
        now = self._clock()
        for _, worst, late_at, _ in self._sessions.values():
            if worst.state != config_delivery.DELIVERED and now >= late_at:
                yield worst

    def describe_pods(self) -> PodDeliveries:
        others = [problem for problem in self._find_problems() if not problem.pod]
        now, report = self._clock(), PodDeliveries(other_problems=others[:MAX_LISTED_PROBLEMS])
        # One session per pod, so that a pod cannot crowd out the others by opening many sessions.
        latest = {status.worst.pod: status for status in self._sessions.values() if status.worst.pod}
        for pod, (_, worst, late_at, _) in latest.items():
            if worst.state == config_delivery.DELIVERED:
                report.delivered.append(pod)
            elif now >= late_at and len(report.problems) < MAX_LISTED_PROBLEMS:
                report.problems.append(worst)
            else:
                report.pending.append(pod)
        return report
