"""Decides when new connections are admitted, so that throughput does not collapse as more clients arrive.

After a restart, all clients connect at once. If the registry started every handshake immediately, it would
finish none of them before the clients gave up and tried again, and it would never recover.

New connections therefore wait in a queue, where they cost almost nothing. Each port admits a few of them per
event loop iteration. Established connections are served in every iteration, so the more work they cause, the
longer an iteration takes and the fewer connections are admitted per second. This adapts to any CPU and any
workload without a setting. A connection that has waited too long is turned away, and its client retries.

The number of unfinished handshakes is limited too. Otherwise, the loop would look idle while it waits for
slow clients, and the work of all the connections that it admitted meanwhile would arrive at the same time.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from rollbook_registry.transport.core.connection_limits import HttpPortKind

ADMITTED_PER_TURN: Final = 2

MAX_WAIT: Final = 2.0
"""Maximum seconds in the queue. Nacos clients time out after 3 seconds, which includes the handshakes."""

MAX_LAG: Final = 0.15
"""Nothing is admitted after an iteration that took longer than this many seconds.

A new client needs about six iterations to connect, so it would time out anyway.
"""

MAX_WAITING: Final = 4096

MAX_OPENING: Final = 100
"""Maximum number of connections that have been admitted but have not sent their first request."""

OPENING_TIME: Final = 1.0
"""Seconds for which a connection counts toward `MAX_OPENING`, so that silent ones cannot block the others."""


class Turn[T](NamedTuple):
    admitted: list[T]
    turned_away: list[T]


class AdmissionQueue[T]:
    """The connections that are waiting on each port, in order of arrival.

    Args:
        count_free_slots: Returns how many connections can wait without exhausting the file descriptors.
    """

    def __init__(self, count_free_slots: Callable[[], int]) -> None:
        self._admitted_at: deque[float] = deque()  # within the last OPENING_TIME
        self._count_free_slots = count_free_slots
        self._queues: dict[HttpPortKind, deque[tuple[float, T]]] = {kind: deque() for kind in HttpPortKind}
        self._length = 0
        self._iteration_started_at = 0.0

    def __len__(self) -> int:
        return self._length

    def add_connection(self, connection: T, port_kind: HttpPortKind, now: float) -> bool:
        """Queue a connection, or return false if it must be turned away because the queue is full."""
        queue = self._queues[port_kind]
        # Each port has a few slots of its own, so that a flood on one port cannot block the others.
        if len(queue) >= ADMITTED_PER_TURN and self._length >= min(MAX_WAITING, self._count_free_slots()):
            return False
        if not self._length:
            self._iteration_started_at = now
        queue.append((now, connection))
        self._length += 1
        return True

    def take_turn(self, now: float, *, without_request: int) -> Turn[T]:
        """Dequeue the connections to admit or turn away. Call this once per event loop iteration.

        Args:
            without_request: The number of open connections that have not sent their first request.
        """
        while self._admitted_at and now - self._admitted_at[0] > OPENING_TIME:
            self._admitted_at.popleft()
        opening = min(without_request, len(self._admitted_at))
        has_capacity = opening < MAX_OPENING and now - self._iteration_started_at <= MAX_LAG
        self._iteration_started_at = now
        turn: Turn[T] = Turn([], [])
        for queue in self._queues.values():
            while queue and now - queue[0][0] > MAX_WAIT:
                turn.turned_away.append(queue.popleft()[1])
            # The queue is too long for every client to be served. Admit the newest clients first, because
            # they have the most time left for their handshakes.
            take = queue.pop if queue and now - queue[0][0] > MAX_WAIT / 2 else queue.popleft
            for _ in range(min(ADMITTED_PER_TURN, len(queue)) if has_capacity else 0):
                turn.admitted.append(take()[1])
                self._admitted_at.append(now)
        self._length -= len(turn.admitted) + len(turn.turned_away)
        return turn
