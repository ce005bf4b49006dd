"""Decides which connections to admit and which have timed out, without performing any I/O.

Each kind of timeout has the same duration for all connections, so it can be tracked in a queue ordered by
start time. A check only visits the connections that are due, and no per-connection timers are needed.
"""

import dataclasses
import enum
from collections.abc import Hashable, Iterator

from rollbook_registry.transport.core.trusted_proxies import TrustedProxies


class HttpPortKind(enum.StrEnum):
    HTTP = "http"
    SESSION = "session"
    GRPC = "grpc"


class ConnectionRefusal(enum.StrEnum):
    REGISTRY_FULL = "registry_full"
    HTTP_FULL = "http_full"
    GRPC_FULL = "grpc_full"
    ADDRESS_FULL = "address_full"


class ConnectionCloseReason(enum.StrEnum):
    NO_REQUEST = "never_asked"
    SLOW_HEAD = "slow_head"
    NOT_READING = "not_reading"
    TOO_MUCH_DATA = "too_much"  # sent too much data before authenticating
    REFUSED = "refused"  # was kept open only to receive an error, but sent no request


@dataclasses.dataclass(frozen=True, kw_only=True)
class ConnectionLimits:
    """Connection limits and timeouts. Timeouts are in seconds.

    Attributes:
        max_connections: The combined limit for the HTTP and session ports.
        reserved_for_sessions: How many of ``max_connections`` are unavailable to plain HTTP connections.
        max_grpc_connections: The limit for the gRPC port.
        max_per_address: The limit per client IP address, or 0 for no limit.
        max_refused: How many rejected connections can stay open to receive an error or to send a health
            probe.
        request_timeout: How long a client has to start a request, and then again to finish its headers.
        write_timeout: How long a client may leave responses unread.
        refused_timeout: How long a rejected client has to send a request.
    """

    max_connections: int
    reserved_for_sessions: int
    max_per_address: int
    max_grpc_connections: int = 10_000
    max_refused: int = 64
    request_timeout: float = 10.0
    write_timeout: float = 30.0
    refused_timeout: float = 1.0


@dataclasses.dataclass(slots=True)
class _CountedConnection:
    port_kind: HttpPortKind
    address: str | None  # None while no client is using a proxy's connection
    refused: bool


class ConnectionLimiter[ConnectionT: Hashable]:
    """Counts connections and tracks their timeouts.

    Args:
        proxies: Addresses that have no limit of their own. Their connections count toward the limits of their
            clients instead (see :meth:`assign_client`).
    """

    def __init__(self, limits: ConnectionLimits, proxies: TrustedProxies | tuple[()] = ()) -> None:
        self.limits = limits
        self._proxies = proxies
        self._connections: dict[ConnectionT, _CountedConnection] = {}
        self._by_address: dict[str, int] = {}
        self.counts = dict.fromkeys(HttpPortKind, 0)
        self.unlimited_addresses: frozenset[str] = frozenset()  # the addresses of other replicas
        self.refused_count = 0
        # Each queue maps a connection to the time when it entered that state, oldest first.
        self._without_request: dict[ConnectionT, float] = {}
        self._incomplete_heads: dict[ConnectionT, float] = {}
        self._not_reading: dict[ConnectionT, float] = {}
        self._refused_clients: dict[ConnectionT, float] = {}

    def admit_connection(
        self, connection: ConnectionT, *, port_kind: HttpPortKind, address: str, now: float
    ) -> tuple[bool, ConnectionRefusal | None]:
        """Count a new connection.

        Returns whether to keep it open and, if it is over a limit, the reason for rejecting it. A rejected
        connection is kept open when possible, so that the client can receive an error.
        """
        refusal = self._find_refusal(port_kind, address)
        if refusal is not None and self.refused_count >= self.limits.max_refused:
            return False, refusal
        counted = self._connections[connection] = _CountedConnection(port_kind, None, refusal is not None)
        if refusal is None:
            self.counts[port_kind] += 1
            self._count_address(counted, address)
            self._without_request[connection] = now
        else:
            self.refused_count += 1
            self._refused_clients[connection] = now
        return True, refusal

    def _find_refusal(self, port_kind: HttpPortKind, address: str) -> ConnectionRefusal | None:
        limits = self.limits
        if port_kind is HttpPortKind.SESSION and address in self.unlimited_addresses:
            return None
        if port_kind is HttpPortKind.GRPC:
            if self.counts[port_kind] >= limits.max_grpc_connections:
                return ConnectionRefusal.GRPC_FULL
        elif self.counts[HttpPortKind.HTTP] + self.counts[HttpPortKind.SESSION] >= limits.max_connections:
            return ConnectionRefusal.REGISTRY_FULL
        if (
            port_kind is HttpPortKind.HTTP
            and self.counts[HttpPortKind.HTTP] >= limits.max_connections - limits.reserved_for_sessions
        ):
            return ConnectionRefusal.HTTP_FULL
        return ConnectionRefusal.ADDRESS_FULL if self._is_address_full(address) else None

    def _is_address_full(self, address: str) -> bool:
        return 0 < self.limits.max_per_address <= self._by_address.get(address, 0)

    def _count_address(self, counted: _CountedConnection, address: str | None) -> None:
        """Move a connection from the count of its current address to the count of ``address``."""
        if counted.address is not None:
            self._by_address[counted.address] -= 1
            if not self._by_address[counted.address]:
                del self._by_address[counted.address]
        if address is None or address in self._proxies:
            counted.address = None
        else:
            counted.address = address
            self._by_address[address] = self._by_address.get(address, 0) + 1

    def assign_client(self, connection: ConnectionT, address: str) -> bool:
        """Count a proxy's connection for the client that is using it. Return false if it is at its limit."""
        counted = self._connections.get(connection)
        if counted is None or counted.refused or counted.address == address:
            return True
        if self._is_address_full(address):
            return False
        self._count_address(counted, address)
        return True

    def release_client(self, connection: ConnectionT) -> None:
        """Stop counting a proxy's connection for its client."""
        if (counted := self._connections.get(connection)) is not None:
            self._count_address(counted, None)

    def count_as_session(self, connection: ConnectionT) -> None:
        counted = self._connections.get(connection)
        if counted is not None and not counted.refused and counted.port_kind is HttpPortKind.HTTP:
            counted.port_kind = HttpPortKind.SESSION
            self.counts[HttpPortKind.HTTP] -= 1
            self.counts[HttpPortKind.SESSION] += 1

    def remove_connection(self, connection: ConnectionT) -> None:
        counted = self._connections.pop(connection, None)
        if counted is None:
            return
        for waiting in (
            self._without_request,
            self._incomplete_heads,
            self._not_reading,
            self._refused_clients,
        ):
            waiting.pop(connection, None)
        if counted.refused:
            self.refused_count -= 1
            return
        self.counts[counted.port_kind] -= 1
        self._count_address(counted, None)

    def count_without_request(self) -> int:
        return len(self._without_request)

    def note_request_started(self, connection: ConnectionT, now: float) -> None:
        self._without_request.pop(connection, None)
        self._incomplete_heads[connection] = now

    def note_request_received(self, connection: ConnectionT) -> None:
        self._without_request.pop(connection, None)
        self._incomplete_heads.pop(connection, None)
        self._refused_clients.pop(connection, None)

    def note_writing_blocked(self, connection: ConnectionT, now: float) -> None:
        self._not_reading[connection] = now

    def note_writing_resumed(self, connection: ConnectionT) -> None:
        self._not_reading.pop(connection, None)

    def is_writing_blocked(self, connection: ConnectionT) -> bool:
        return connection in self._not_reading

    def pop_timed_out_connections(self, now: float) -> Iterator[tuple[ConnectionT, ConnectionCloseReason]]:
        limits = self.limits
        for waiting, timeout, reason in (
            (self._without_request, limits.request_timeout, ConnectionCloseReason.NO_REQUEST),
            (self._incomplete_heads, limits.request_timeout, ConnectionCloseReason.SLOW_HEAD),
            (self._not_reading, limits.write_timeout, ConnectionCloseReason.NOT_READING),
            (self._refused_clients, limits.refused_timeout, ConnectionCloseReason.REFUSED),
        ):
            while waiting:
                connection = next(iter(waiting))
                if now - waiting[connection] < timeout:
                    break
                del waiting[connection]
                yield connection, reason

    def __iter__(self) -> Iterator[ConnectionT]:
        return iter(list(self._connections))

    def __len__(self) -> int:
        return len(self._connections)
