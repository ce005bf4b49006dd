"""Limits the memory of the large responses that clients have not read yet, across all connections."""

from collections import Counter
from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

LARGE_RESPONSE_BYTES: Final = 64 * 1024
"""Smaller responses are not counted and do not wait."""

MAX_UNSENT_BYTES: Final = 48 * 1024 * 1024
MAX_BYTES_FOR_HOLDERS: Final = MAX_UNSENT_BYTES // 2
"""Above this total, a connection can receive a large response only if it holds no other response."""
MAX_BYTES_PER_CONNECTION: Final = 4 * 1024 * 1024

MIN_TIME_TO_READ: Final = 1.0
"""Seconds that a client has to read a response before it can be disconnected to make room for others."""


class _Hold(NamedTuple):
    body: object  # This reference keeps the body's ID from being reused.
    size: int
    since: float


class UnsentResponses[ConnectionT: Hashable]:
    """Counts each large response from when it is written until its connection has drained it.

    A connection *holds* a response under a ticket, which is any value that tells its responses apart. A body
    that many connections share counts once. The unit is the connection rather than the address, because a
    slow client and a fast one can be behind the same NAT gateway.

    A response's size is known only once it has been built. If there is no room for it, the caller discards
    it, waits, and builds it again, so a waiting request takes no memory and never returns outdated data.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._holds: dict[ConnectionT, dict[Hashable, _Hold]] = {}
        self._waiting: dict[ConnectionT, dict[Hashable, tuple[int, Callable[[], object]]]] = {}
        self._holds_by_body: Counter[int] = Counter()
        self.total_bytes = 0

    def has_room(self, connection: ConnectionT, body: object, *, margin: int = 0) -> bool:
        """Return whether a body can be written now. The last body that is admitted may exceed the limits."""
        held = sum(hold.size for hold in self._holds.get(connection, {}).values())
        limit = MAX_BYTES_FOR_HOLDERS if held else MAX_UNSENT_BYTES
        fits = self.total_bytes + margin <= limit or id(body) in self._holds_by_body
        return fits and held <= MAX_BYTES_PER_CONNECTION

    def is_holding(self, connection: ConnectionT, ticket: Hashable) -> bool:
        return ticket in self._holds.get(connection, ())

    def wait(self, connection: ConnectionT, ticket: Hashable, size: int, wake: Callable[[], object]) -> None:
        """Call ``wake`` once ``size`` bytes are reserved for the ticket, or the connection has closed."""
        self._waiting.setdefault(connection, {})[ticket] = size, wake

    def hold(self, connection: ConnectionT, ticket: Hashable, body: object, size: int) -> None:
        """Count a body in place of the ticket's reservation or previous body."""
        self._add(connection, ticket, body, size)
        self._admit_waiting()

    def release(self, connection: ConnectionT, ticket: Hashable) -> None:
        """Forget a ticket, whether it holds a response or is waiting for room."""
        self._remove(connection, ticket)
        self._admit_waiting()

    def remove_connection(self, connection: ConnectionT) -> None:
        for _, wake in self._waiting.pop(connection, {}).values():
            wake()
        for ticket in list(self._holds.get(connection, ())):
            self.release(connection, ticket)

    def _add(self, connection: ConnectionT, ticket: Hashable, body: object, size: int) -> None:
        self._remove(connection, ticket)
        self._holds.setdefault(connection, {})[ticket] = _Hold(body, size, self._clock())
        if id(body) not in self._holds_by_body:
            self.total_bytes += size
        self._holds_by_body[id(body)] += 1

    def _remove(self, connection: ConnectionT, ticket: Hashable) -> None:
        _pop_ticket(self._waiting, connection, ticket)
        if hold := _pop_ticket(self._holds, connection, ticket):
            self._holds_by_body[id(hold.body)] -= 1
            if not self._holds_by_body[id(hold.body)]:
                del self._holds_by_body[id(hold.body)]
                self.total_bytes -= hold.size

    def _admit_waiting(self) -> None:
        """Serve connections in order of arrival. A connection with further requests rejoins the queue."""
        while self._waiting and self.total_bytes <= MAX_UNSENT_BYTES:
            connection = next((each for each in self._waiting if self.has_room(each, object())), None)
            if connection is None:
                return
            requests = self._waiting[connection] = self._waiting.pop(connection)
            ticket, (size, wake) = next(iter(requests.items()))
            self._add(connection, ticket, object(), size)
            wake()

    def choose_evictions(self, now: float, is_blocked: Callable[[ConnectionT], bool]) -> list[ConnectionT]:
        """If the limit is exceeded, return the slow connections to close, largest holders first.

        Even a client that is still reading can be chosen, because a few dozen could block all others. The
        smallest holders are spared, so that some clients finish even if all of them are on slow links.
        """
        if self.total_bytes <= MAX_UNSENT_BYTES:
            return []
        shares = {
            connection: sum(hold.size / self._holds_by_body[id(hold.body)] for hold in holds.values())
            for connection, holds in self._holds.items()
            if is_blocked(connection) and any(now - hold.since >= MIN_TIME_TO_READ for hold in holds.values())
        }
        chosen, remaining = [], float(self.total_bytes)
        for connection in sorted(shares, key=shares.__getitem__, reverse=True):
            if remaining > MAX_BYTES_FOR_HOLDERS:
                chosen.append(connection)
                remaining -= shares[connection]
        return chosen


def _pop_ticket[K, V](table: dict[K, dict[Hashable, V]], connection: K, ticket: Hashable) -> V | None:
    tickets = table.get(connection, {})
    value = tickets.pop(ticket, None)
    if not tickets:
        table.pop(connection, None)
    return value
