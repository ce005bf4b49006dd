"""Enforces connection limits and timeouts, and creates the connections of the HTTP and session ports.

aiohttp only times out idle connections. A client that never finishes its request or never reads the response
could therefore hold a connection forever. The monitor closes such connections in one periodic check, which
avoids a timer per request.
"""

from __future__ import annotations

import asyncio
import functools
from typing import TYPE_CHECKING, Final

import msgspec
import structlog
from aiohttp import web

from rollbook.clock import StallAwareClock
from rollbook.errors import PROBLEM_CONTENT_TYPE, Problem
from rollbook.model.limits import MAX_BODY_BYTES
from rollbook_common.net.aiohttp_connection import shorten_parser_error
from rollbook_common.net.browser_origin import is_allowed_host
from rollbook_common.net.http_fast_path import FastPathParser
from rollbook_common.program.system_resources import raise_descriptor_limit
from rollbook_registry.transport.core.connection_limits import (
    ConnectionCloseReason,
    ConnectionLimiter,
    ConnectionLimits,
    ConnectionRefusal,
    HttpPortKind,
)
from rollbook_registry.transport.http_connection import RegistryAiohttpConnection, RegistryHttpConnection
from rollbook_registry.transport.long_urls import LINE_LIMITS, MAX_LINE_BYTES, UrlBudget
from rollbook_registry.transport.monitored_connection import LINGER_TIMEOUT

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from rollbook_common.net.http_fast_path import FastPathRequest
    from rollbook_registry.app.settings import RegistrySettings
    from rollbook_registry.metrics import RegistryMetrics
    from rollbook_registry.transport.monitored_connection import MonitoredConnection

log = structlog.get_logger("rollbook.connections")

MAX_HEADERS: Final = 128


class ConnectionMonitor:
    def __init__(
        self, settings: RegistrySettings, metrics: RegistryMetrics, *, clock: Callable[[], float]
    ) -> None:
        self._settings = settings
        self._metrics = metrics
        self.rejections = metrics.rejections
        self._clock = clock
        grpc_connections = settings.max_nacos_connections if settings.serves_nacos_grpc else 0
        descriptors = raise_descriptor_limit(settings.max_connections + grpc_connections)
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
            )
        )
        self.interval = min(1.0, settings.request_timeout / 4, settings.write_timeout / 4)
        # Exclude stalls of this process, so that they don't cause clients to time out.
        self._stall_free_clock = StallAwareClock(clock(), max_step=2 * self.interval)
        self.now = 0.0
        """The current time, rounded up to the next check so that no timeout fires early."""
        self._update_now()
        self.tcp_keepalive = settings.tcp_keepalive
        self.url_budget = UrlBudget()
        self.plaintext_counts = dict.fromkeys(HttpPortKind, 0)
        self.checks: list[Callable[[float], None]] = []
        """Additional timeout checks, each called periodically with the current time."""

    def make_connection_factory(
        self,
        server: web.Server,
        port_kind: HttpPortKind,
        try_handle_request: Callable[[FastPathRequest], bytes | Awaitable[bytes] | None] | None = None,
    ) -> Callable[[], RegistryHttpConnection]:
        settings, loop = self._settings, asyncio.get_running_loop()
        hosts = settings.known_host_names

        def accepts_headers(headers: dict[bytes, bytes]) -> bool:
            return (
                try_handle_request is not None
                and b"origin" not in headers
                and (hosts is None or is_allowed_host(headers.get(b"host"), hosts))
            )

        def create_aiohttp_protocol(connection: RegistryHttpConnection) -> RegistryAiohttpConnection:
            return RegistryAiohttpConnection(
                server,
                connection,
                loop=loop,
                lingering_time=LINGER_TIMEOUT,
                access_log=None,
                max_line_size=MAX_LINE_BYTES,
                max_field_size=MAX_LINE_BYTES,
                max_headers=MAX_HEADERS,
                # Never decompress request bodies. A small body could expand enormously, and a malformed one
                # would be reported as an internal error.
                auto_decompress=False,
            )

        return functools.partial(
            RegistryHttpConnection,
            FastPathParser(max_body=MAX_BODY_BYTES, accepts_headers=accepts_headers),
            try_handle_request or (lambda _: None),
            create_aiohttp_protocol,
            batch=[],
            monitor=self,
            port_kind=port_kind,
            # On the session port, quickly close idle connections that have not become sessions.
            idle_timeout=(
                settings.keepalive_timeout if port_kind is HttpPortKind.HTTP else 2 * settings.request_timeout
            ),
        )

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
            self.rejections.record_rejection(error, address)
        return may_stay, error

    def _make_refusal_error(self, refusal: ConnectionRefusal, address: str) -> Problem:
        limits = self.limiter.limits
        match refusal:
            case ConnectionRefusal.REGISTRY_FULL:
                detail = f"the registry has reached its limit of {limits.max_connections} connections"
                where = "--max-connections"
            case ConnectionRefusal.HTTP_FULL:
                count = self.limiter.counts[HttpPortKind.HTTP]
                detail = f"the registry has reached its limit of {count} non-session connections"
                where = "--max-connections minus --max-sessions"
            case ConnectionRefusal.GRPC_FULL:
                detail = (
                    f"the registry has reached its limit of {limits.max_grpc_connections} gRPC connections"
                )
                where = "--max-nacos-connections"
            case ConnectionRefusal.ADDRESS_FULL:
                detail = f"address {address} has reached its limit of {limits.max_per_address} connections"
                where = "--max-connections-per-address"
        return Problem("registry_full", f"{detail} ({where})")

    def make_parse_error_response(self, message: str) -> web.Response:
        first = shorten_parser_error(message)
        large = "more than" in first.lower() or "too many" in first.lower()
        code = "head_too_large" if large else "bad_value"
        self._metrics.refusals.labels(code).inc()
        accepted = f"valid HTTP/1.1 with at most {MAX_HEADERS} headers and {LINE_LIMITS}"
        problem = Problem(
            code, f"{first}; the request must be {accepted}", field="request", accepted=accepted
        )
        response = web.Response(
            status=problem.status,
            body=msgspec.json.encode(problem.details()),
            content_type=PROBLEM_CONTENT_TYPE,
        )
        response.force_close()
        return response

    def reject_request(self, connection: RegistryHttpConnection, problem: Problem) -> None:
        """Respond to a request whose headers are still incomplete, and close its connection."""
        self._metrics.refusals.labels(problem.code).inc()
        if connection.transport is not None:
            connection.close_with_error(connection.transport, problem)

    async def close_fast_connections(self) -> None:
        for connection in self.limiter:
            if isinstance(connection, RegistryHttpConnection):
                await connection.finish_and_close()

    def end_over_allowance(self, connection: RegistryHttpConnection) -> None:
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
        for connection, reason in self.limiter.pop_timed_out_connections(now):
            self._metrics.connections_closed.labels(reason.value).inc()
            error = None
            if reason is ConnectionCloseReason.SLOW_HEAD:
                within = f"{self.limiter.limits.request_timeout:g} s (--request-timeout)"
                error = Problem("too_slow", f"the request headers were not received within {within}")
            elif reason is ConnectionCloseReason.REFUSED:
                error = connection.refusal_error
            connection.terminate_connection(reason, error)
