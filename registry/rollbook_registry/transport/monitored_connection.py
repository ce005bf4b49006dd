"""The base class that makes HTTP and gRPC connections subject to the same limits and timeouts."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import structlog

from rollbook_registry.transport import sockets

if TYPE_CHECKING:
    from collections.abc import Callable

    from rollbook.errors import Problem
    from rollbook_registry.transport.connection_monitor import ConnectionMonitor
    from rollbook_registry.transport.core.connection_limits import ConnectionCloseReason, HttpPortKind

log = structlog.get_logger("rollbook.connections")

MAX_UNSENT_TLS_BYTES: Final = 64 * 1024
"""Write buffer limit for TLS. It matches the plaintext limit, whereas the default is eight times larger."""

LINGER_TIMEOUT: Final = 1.0
"""Seconds to keep reading and discarding input after the last response.

Closing a socket with unread data sends a TCP reset, which can make the client lose the response.
"""


class MonitoredConnection(asyncio.Protocol):
    """A connection that counts toward the connection limits and is subject to timeouts.

    Attributes:
        refusal_error: If the connection was rejected, the error that is returned for its requests.
    """

    monitor: ConnectionMonitor
    peer: str
    transport: asyncio.Transport | None
    refusal_error: Problem | None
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
        """Count the connection and set its socket options. Return false if it was dropped instead."""
        if self._cancel_handshake is None:
            peer = transport.get_extra_info("peername")
            if not self._admit_address(str(peer[0]) if peer else ""):
                transport.abort()
                return False
        elif transport.get_extra_info("sslcontext") is None:
            self._is_plaintext = True
            self.monitor.plaintext_counts[self._port_kind] += 1
        else:
            transport.set_write_buffer_limits(MAX_UNSENT_TLS_BYTES)
        sockets.enable_tcp_keepalive(transport.get_extra_info("socket"), self.monitor.tcp_keepalive)
        return True

    def end_connection(self) -> None:
        self.monitor.limiter.remove_connection(self)
        self.monitor.plaintext_counts[self._port_kind] -= self._is_plaintext

    def admit_before_handshake(self, address: str, cancel_handshake: Callable[[], object]) -> bool:
        """Count the connection before its TLS handshake. Return false if it must be dropped."""
        self._cancel_handshake = cancel_handshake
        return self._admit_address(address)

    def finish_handshake(self) -> None:
        self._cancel_handshake = None
        if self.transport is None:
            self.monitor.limiter.remove_connection(self)

    def refuse_requests(self, error: Problem) -> None:
        self.refusal_error = error

    def _admit_address(self, address: str) -> bool:
        self.peer = address
        admitted, self.refusal_error = self.monitor.admit_client(self, self._port_kind, address)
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
