"""Enforces connection limits and timeouts.

aiohttp only times out idle connections. A client that never finishes its request or never reads the response
could therefore hold a connection forever. The monitor closes such connections in one periodic check, which
avoids a timer per request.
"""

import asyncio
from collections.abc import Callable, Hashable
from typing import Final

import msgspec
import structlog
from aiohttp import web

from rollbook.clock import StallAwareClock
from rollbook.errors import PROBLEM_CONTENT_TYPE, Problem
from rollbook_common.net.aiohttp_internals import ParserError
from rollbook_common.program.system_resources import raise_descriptor_limit
from rollbook_registry.transport.admission_gate import AdmissionGate
from rollbook_registry.transport.core.admission import MAX_WAITING
from rollbook_registry.transport.core.connection_limits import (
    ConnectionCloseReason,
    ConnectionLimiter,
    ConnectionLimits,
    ConnectionRefusal,
    HttpPortKind,
)
from rollbook_registry.transport.core.trusted_proxies import TrustedProxies
from rollbook_registry.transport.core.unsent_responses import UnsentResponses
from rollbook_registry.transport.long_urls import LINE_LIMITS, UrlBudget
from rollbook_registry.transport.metrics import TransportMetrics
from rollbook_registry.transport.protected_mode import ProtectedMode
from rollbook_registry.transport.settings import TransportSettings
from rollbook_registry.transport.wrong_protocols import WrongProtocolLog

log = structlog.get_logger("rollbook.connections")

MAX_HEADERS: Final = 128

OVERLOADED: Final = "overloaded"

MIN_WAITING: Final = 16
"""The number of connections that can always wait for admission, even if they use spare file descriptors."""

PROBE_PATHS: Final = frozenset({"/healthz", "/readyz", "/metrics"})
"""Paths that are served even at the connection limit, so that Kubernetes does not restart a busy registry."""

LINGER_TIMEOUT: Final = 1.0
"""Seconds to keep reading and discarding input after the last response.

Closing a socket with unread data sends a TCP reset, which can make the client lose the response.
"""


class ConnectionMonitor:
    def __init__(
        self,
        settings: TransportSettings,
        metrics: TransportMetrics,
        *,
        clock: Callable[[], float],
        serves_grpc: bool,
        nacos_subtrees: tuple[str, ...],
        nacos_metrics_paths: frozenset[str],
        count_refusal: Callable[[str], None],
        record_rejection: Callable[[Problem, str], None],
        note_overload: Callable[[str], None],
    ) -> None:
        self._metrics = metrics
        self._count_refusal = count_refusal
        self.record_rejection = record_rejection
        self._clock = clock
        self.proxies = TrustedProxies(settings.trusted_proxies)
        self.has_proxies = bool(self.proxies)  # saves a method call for each request
        grpc_connections = settings.max_nacos_connections if serves_grpc else 0
        descriptors = raise_descriptor_limit(settings.max_connections + grpc_connections + MAX_WAITING)
        max_connections = min(settings.max_connections, descriptors)
        self.limiter: ConnectionLimiter[MonitoredConnection] = ConnectionLimiter(
            ConnectionLimits(
                max_connections=max_connections,
                # If file descriptors are scarce, shrink the sessions' reservation proportionally.
                reserved_for_sessions=settings.max_sessions * max_connections // settings.max_connections,
                max_grpc_connections=settings.max_nacos_connections,
                max_per_address=settings.max_connections_per_address,
                # Rejected connections also use file descriptors, and the record store needs some.
                max_refused=min(ConnectionLimits.max_refused, max_connections),
                request_timeout=settings.request_timeout,
                write_timeout=settings.write_timeout,
            ),
            self.proxies,
        )
        count_overloaded = metrics.connections_refused.labels(OVERLOADED).inc

        def note_turned_away(port_kind: HttpPortKind) -> None:
            count_overloaded()
            note_overload(port_kind.value)

        self.gate = AdmissionGate(
            is_peer=lambda address: address in self.limiter.unlimited_addresses,
            count_free_slots=lambda: max(MIN_WAITING, descriptors - len(self.limiter)),
            count_without_request=self.limiter.count_without_request,
            on_turned_away=note_turned_away,
        )
        self.interval = min(1.0, settings.request_timeout / 4, settings.write_timeout / 4)
        # Exclude stalls of this process, so that they don't cause clients to time out.
        self._stall_free_clock = StallAwareClock(clock(), max_step=2 * self.interval)
        self.now = 0.0
        """The current time, rounded up to the next check so that no timeout fires early."""
        self._update_now()
        self.url_budget = UrlBudget()
        self.nacos_subtrees = nacos_subtrees
        self.probe_paths = PROBE_PATHS | nacos_metrics_paths
        self.probe_lines = frozenset(b"GET %b HTTP/1.1" % path.encode() for path in self.probe_paths)
        self.wrong_protocols = WrongProtocolLog(metrics, clock)
        self.protected_mode: ProtectedMode | None = None
        self.plaintext_counts = dict.fromkeys(HttpPortKind, 0)
        self.checks: list[Callable[[float], None]] = []
        """Additional timeout checks, each called periodically with the current time."""
        self.unsent: UnsentResponses[MonitoredConnection] = UnsentResponses(lambda: self.now)

    def admit_client(
        self, connection: MonitoredConnection, port_kind: HttpPortKind, address: str
    ) -> tuple[bool, Problem | None]:
        may_stay, refusal = self.limiter.admit_connection(
            connection, port_kind=port_kind, address=address, now=self.now
        )
        if refusal is None:
            return may_stay, None
        self._metrics.connections_refused.labels(refusal.value).inc()
        error = self._make_refusal_error(refusal, address)
        if not may_stay:  # otherwise the rejection is recorded when a request arrives
            self.record_rejection(error, address)
        return may_stay, error

    def check_source(self, address: str) -> Problem | None:
        """Return the error for a direct or forwarded client that protected mode rejects."""
        return self.protected_mode.find_refusal(address) if self.protected_mode else None

    def admit_forwarded_client(self, connection: MonitoredConnection, address: str) -> Problem | None:
        """Count a proxy's connection for its current client, or return the error if it is at its limit."""
        if self.limiter.assign_client(connection, address):
            return None
        self._metrics.connections_refused.labels(ConnectionRefusal.ADDRESS_FULL.value).inc()
        return self._make_refusal_error(ConnectionRefusal.ADDRESS_FULL, address)

    def _make_refusal_error(self, refusal: ConnectionRefusal, address: str) -> Problem:
        limits = self.limiter.limits
        who, note = "the registry", ""
        match refusal:
            case ConnectionRefusal.REGISTRY_FULL:
                limit, noun, setting = limits.max_connections, "connections", "--max-connections"
            case ConnectionRefusal.HTTP_FULL:
                limit, noun = self.limiter.counts[HttpPortKind.HTTP], "non-session connections"
                setting, note = "--max-connections", " minus --max-sessions"
            case ConnectionRefusal.GRPC_FULL:
                limit, noun = limits.max_grpc_connections, "gRPC connections"
                setting = "--max-nacos-connections"
            case ConnectionRefusal.ADDRESS_FULL:
                who, limit, noun = f"address {address}", limits.max_per_address, "connections"
                setting = "--max-connections-per-address"
        detail = f"{who} has reached its limit of {limit} {noun} ({setting}{note})"
        return Problem("registry_full", detail, setting=setting, limit=limit)

    def make_parse_error_response(self, error: ParserError) -> web.Response:
        code = "head_too_large" if error.is_too_large else "bad_value"
        self._count_refusal(code)
        accepted = f"valid HTTP/1.1 with at most {MAX_HEADERS} headers and {LINE_LIMITS}"
        problem = Problem(
            code, f"{error.reason}; the request must be {accepted}", field="request", accepted=accepted
        )
        response = web.Response(
            status=problem.status,
            body=msgspec.json.encode(problem.details()),
            content_type=PROBLEM_CONTENT_TYPE,
        )
        response.force_close()
        return response

    def reject_request(self, connection: MonitoredConnection, problem: Problem) -> None:
        """Respond to a request whose headers are still incomplete, and close its connection."""
        self._count_refusal(problem.code)
        if connection.transport is not None:
            connection.close_with_error(connection.transport, problem)

    def end_over_allowance(self, connection: MonitoredConnection) -> None:
        self._metrics.connections_closed.labels(ConnectionCloseReason.TOO_MUCH_DATA.value).inc()
        connection.terminate_connection(ConnectionCloseReason.TOO_MUCH_DATA)

    def _update_now(self) -> float:
        now = self._stall_free_clock.advance_clock(self._clock())
        self.now = now + self.interval
        return now

    async def run_timeouts(self) -> None:
        while True:
            await asyncio.sleep(self.interval)
            self.end_timed_out_connections()

    def end_timed_out_connections(self) -> None:
        now = self._update_now()
        for check in self.checks:
            check(now)
        timed_out = dict(self.limiter.pop_timed_out_connections(now))
        for connection in self.unsent.choose_evictions(now, self.limiter.is_writing_blocked):
            timed_out[connection] = ConnectionCloseReason.NOT_READING
        for connection, reason in timed_out.items():
            self._metrics.connections_closed.labels(reason.value).inc()
            error = None
            if reason is ConnectionCloseReason.SLOW_HEAD:
                within = f"{self.limiter.limits.request_timeout:g} s (--request-timeout)"
                error = Problem("too_slow", f"the request headers were not received within {within}")
            elif reason is ConnectionCloseReason.REFUSED:
                error = connection.refusal_error
            connection.terminate_connection(reason, error)


class MonitoredConnection(asyncio.Protocol):
    """A connection that counts toward the connection limits and is subject to timeouts.

    Attributes:
        refusal_error: If the connection was rejected, the error that is returned for its requests.
        relayed_pod: The API's description of the pod whose sidecar relays this connection, if there is one.
    """

    monitor: ConnectionMonitor
    peer: str
    transport: asyncio.Transport | None
    refusal_error: Problem | None
    relayed_pod: object = None
    _port_kind: HttpPortKind
    _cancel_handshake: Callable[[], object] | None
    _is_plaintext: bool

    def monitor_connection(self, monitor: ConnectionMonitor, port_kind: HttpPortKind) -> None:
        """Initialize the monitoring state. Subclasses call this from their constructor."""
        self.monitor = monitor
        self.refusal_error = None
        self._port_kind = port_kind
        self._cancel_handshake = None
        self._is_plaintext = False

    def begin_connection(self, transport: asyncio.Transport) -> bool:
        """Count the connection. Return false if it was dropped instead."""
        if self._cancel_handshake is None:
            peer = transport.get_extra_info("peername")
            if not self._admit_address(str(peer[0]) if peer else ""):
                transport.abort()
                return False
        elif transport.get_extra_info("sslcontext") is None:
            self._is_plaintext = True
            self.monitor.plaintext_counts[self._port_kind] += 1
        return True

    def end_connection(self) -> None:
        self.monitor.limiter.remove_connection(self)
        self.monitor.unsent.remove_connection(self)
        self.monitor.plaintext_counts[self._port_kind] -= self._is_plaintext
        self._is_plaintext = False

    def admit_before_handshake(self, address: str, cancel_handshake: Callable[[], object]) -> bool:
        """Count the connection before its TLS handshake. Return false if it must be dropped."""
        self._cancel_handshake = cancel_handshake
        return self._admit_address(address)

    def finish_handshake(self) -> None:
        self._cancel_handshake = None
        if self.transport is None:
            # No transport reports the end of a connection that was never established, yet the protocol must
            # still free its slot and break its reference cycles. A second call has no effect.
            self.connection_lost(None)

    async def wait_for_room(self, ticket: Hashable, size: int) -> None:
        has_room = asyncio.Event()
        self.monitor.unsent.wait(self, ticket, size, has_room.set)
        await has_room.wait()

    def hold_response(self, ticket: Hashable, body: object, size: int) -> None:
        """Count a large response that is about to be written. The caller must release the ticket."""
        if self.transport is not None and not self.transport.is_closing():
            self.monitor.unsent.hold(self, ticket, body, size)
            # Even one buffered byte keeps the whole body in memory, so pause until the buffer is empty.
            self.transport.set_write_buffer_limits(0)

    def refuse_requests(self, error: Problem) -> None:
        self.refusal_error = error

    def _admit_address(self, address: str) -> bool:
        self.peer = address
        admitted, self.refusal_error = self.monitor.admit_client(self, self._port_kind, address)
        if error := self.monitor.check_source(address):
            self.refuse_requests(error)
        return admitted

    def terminate_connection(self, reason: ConnectionCloseReason, error: Problem | None = None) -> None:
        """Close the connection, first sending ``error`` if the client is waiting for a response."""
        log.debug("connection_ended", why=reason.value, peer=self.peer)
        if self.transport is not None:
            self.close_with_error(self.transport, error)
        elif self._cancel_handshake is not None:
            self._cancel_handshake()

    def close_with_error(self, transport: asyncio.Transport, error: Problem | None) -> None:
        raise NotImplementedError
