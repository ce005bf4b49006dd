"""The socket and timer for UDP pushes to Nacos 1.x clients.

This module only performs I/O. :mod:`~rollbook_registry.discovery.subscriptions.udp_push` decides what to send
and when.
"""

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable
from typing import Any, Final, Protocol, Self, cast

import structlog

from rollbook.model.identifiers import ServiceKey
from rollbook_registry.discovery.metrics import UdpPushMetrics
from rollbook_registry.discovery.subscriptions.udp_push import (
    MAX_DATAGRAM_BYTES,
    UdpPushLimits,
    UdpPushOutcome,
    UdpSubscriptions,
)

log = structlog.get_logger("rollbook.registry")

DATAGRAMS_PER_SLICE: Final = 25
"""Maximum number of datagrams sent per event loop iteration.

uvloop reads at most 32 datagrams per iteration. Sending more than that would make acknowledgments arrive
faster than they are read and overflow the receive buffer. Each lost acknowledgment delays the client's next
push by ``--udp-retry``.
"""

RECEIVE_BUFFER_BYTES: Final = 4 * 1024 * 1024


class UdpPushCodec(Protocol):
    def encode_udp_push(self, service: ServiceKey, query: Any, token: int) -> bytes | None:
        """Return the datagram, or ``None`` if the list is obviously too large for one."""

    def digest_udp_list(self, service: ServiceKey, query: Any) -> int | None:
        """Return a number that identifies what subscribers see, or ``None`` if the list is too large."""

    def decode_udp_ack(self, data: bytes) -> int | None:
        """Return the acknowledged token, or ``None`` if the datagram is not an acknowledgment."""


class UdpPushSocket(asyncio.DatagramProtocol):
    def __init__(
        self,
        codec: UdpPushCodec,
        *,
        limits: UdpPushLimits,
        meter: UdpPushMetrics,
        clock: Callable[[], float] = time.monotonic,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._codec = codec
        self._meter = meter
        self._clock = clock
        self._transport: asyncio.DatagramTransport
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_at = 0.0
        self._send_handle: asyncio.Handle | None = None
        self._paused = False
        self.port = 0
        self.subscriptions = UdpSubscriptions(
            codec.encode_udp_push,
            digest_list=codec.digest_udp_list,
            clock=clock,
            schedule_send=self._schedule_send,
            meter=meter,
            on_oversized=_log_oversized_push,
            limits=limits,
            first_token=int(wall() * 1_000_000),
        )

    @classmethod
    async def open_udp_socket(
        cls, codec: UdpPushCodec, *, host: str, port: int, limits: UdpPushLimits, meter: UdpPushMetrics
    ) -> Self:
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
            # Prefer IPv4, because only old clients use UDP.
            family, *_, address = min(found, key=lambda info: info[0] != socket.AF_INET)
            limits = limits._replace(ip_version=6 if family == socket.AF_INET6 else 4)
            _, protocol = await loop.create_datagram_endpoint(
                lambda: cls(codec, limits=limits, meter=meter),
                local_addr=(str(address[0]), port),
                family=family,
            )
        except OSError as error:
            raise OSError(
                f"cannot listen on {host} UDP port {port} (--udp-port): {error.strerror or error}"
            ) from None
        return protocol

    def close(self) -> None:
        for handle in (self._timer, self._send_handle):
            if handle is not None:
                handle.cancel()
        self._paused = True
        self._transport.close()

    # --- asyncio callbacks -----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop transports do not inherit from the asyncio classes.
        self._transport = cast("asyncio.DatagramTransport", transport)
        self.port = int(transport.get_extra_info("sockname")[1])
        udp = transport.get_extra_info("socket")
        # macOS rejects datagrams that are larger than the send buffer, which defaults to 9,216 bytes.
        if udp.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) < MAX_DATAGRAM_BYTES:
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MAX_DATAGRAM_BYTES)
        with contextlib.suppress(OSError):  # Linux caps a size above its limit, but macOS can reject it.
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        self._meter.subscriptions.set_function(lambda: len(self.subscriptions))

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        token = self._codec.decode_udp_ack(data)
        if token is None:
            self._meter.count_push_outcome(UdpPushOutcome.UNKNOWN)
        else:
            self.subscriptions.handle_udp_ack(addr[0], addr[1], token)

    def error_received(self, exc: Exception) -> None:  # noqa: ARG002  # signature defined by asyncio
        self._meter.count_push_outcome(UdpPushOutcome.ERROR)

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self._schedule_send()

    # --- sending ---------------------------------------------------------------------------------------

    def _schedule_send(self) -> None:
        if self._send_handle is None and not self._paused:
            self._send_handle = asyncio.get_running_loop().call_soon(self._send_due_datagrams)

    def _send_due_datagrams(self) -> None:
        self._send_handle = None
        if self._paused:
            return
        for sent, datagram in enumerate(self.subscriptions.take_due_datagrams(), 1):
            self._transport.sendto(datagram.data, (datagram.address, datagram.port))
            if sent == DATAGRAMS_PER_SLICE or self._paused:
                break
        due = self.subscriptions.next_send_at()
        if due is not None and due <= self._clock():
            self._schedule_send()
        elif due is not None:
            self._start_send_timer(due)

    def _start_send_timer(self, due: float) -> None:
        if self._timer is not None:
            if self._timer_due_at <= due:
                return
            self._timer.cancel()
        self._timer_due_at = due
        self._timer = asyncio.get_running_loop().call_later(due - self._clock(), self._on_send_timer)

    def _on_send_timer(self) -> None:
        self._timer = None
        self._schedule_send()


def _log_oversized_push(service: ServiceKey) -> None:
    log.warning(
        "too_large_for_udp",
        service=str(service),
        effect="UDP subscribers of this service will see changes only when they poll",
    )
