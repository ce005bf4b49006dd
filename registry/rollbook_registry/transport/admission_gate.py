"""Runs the admission queue (see `core.admission`) on the event loop."""

import asyncio
import socket
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from rollbook.model.identifiers import unmap_ipv4
from rollbook_registry.transport.core.admission import AdmissionQueue
from rollbook_registry.transport.core.connection_limits import HttpPortKind

MAX_PROBE_ADDRESSES: Final = 16

FULL_PAUSE: Final = 0.005
"""Seconds between turns while nothing can be admitted, which keeps the event loop from spinning."""


class _Waiting(NamedTuple):
    accepted: socket.socket
    port_kind: HttpPortKind
    start: Callable[[], None]


class AdmissionGate:
    """Starts each new connection when its turn has come, or closes it without reading anything.

    Connections from other replicas and from health probes skip the queue. Before the TLS handshake, a probe
    can be recognized only by its source address. The gate learns the kubelet's address before any clients
    arrive, because a pod receives no traffic until it has passed a readiness probe.

    Args:
        is_peer: Returns whether an address belongs to another replica.
        count_free_slots: See `AdmissionQueue`.
        count_without_request: Returns the number of open connections that have not sent their first request.
        on_turned_away: Called for each connection that is closed because the registry is overloaded.
    """

    def __init__(
        self,
        *,
        is_peer: Callable[[str], bool],
        count_free_slots: Callable[[], int],
        count_without_request: Callable[[], int],
        on_turned_away: Callable[[HttpPortKind], None],
    ) -> None:
        self._is_peer = is_peer
        self._count_without_request = count_without_request
        self._on_turned_away = on_turned_away
        self._queue: AdmissionQueue[_Waiting] = AdmissionQueue(count_free_slots)
        self._probe_addresses: dict[str, None] = {}  # The latest one is last.

    def note_probe(self, address: str) -> None:
        self._probe_addresses.pop(address, None)
        self._probe_addresses[address] = None
        if len(self._probe_addresses) > MAX_PROBE_ADDRESSES:
            del self._probe_addresses[next(iter(self._probe_addresses))]

    def admit_connection(
        self, port_kind: HttpPortKind, accepted: socket.socket, address: str, start: Callable[[], None]
    ) -> None:
        """Take ownership of a socket, and pass it on by calling ``start`` unless it is turned away."""
        if self._has_priority(address, port_kind):
            start()
        elif not self._queue.add_connection(
            _Waiting(accepted, port_kind, start), port_kind, time.monotonic()
        ):
            self._turn_away(accepted, port_kind)
        elif len(self._queue) == 1:
            asyncio.get_running_loop().call_soon(self._take_turn)

    def _has_priority(self, address: str, port_kind: HttpPortKind) -> bool:
        if port_kind is HttpPortKind.HTTP:
            return address in self._probe_addresses
        return port_kind is HttpPortKind.SESSION and self._is_peer(unmap_ipv4(address))

    def _take_turn(self) -> None:
        turn = self._queue.take_turn(time.monotonic(), without_request=self._count_without_request())
        if self._queue and turn.admitted:
            asyncio.get_running_loop().call_soon(self._take_turn)
        elif self._queue:
            asyncio.get_running_loop().call_later(FULL_PAUSE, self._take_turn)
        for waiting in turn.turned_away:
            self._turn_away(waiting.accepted, waiting.port_kind)
        for waiting in turn.admitted:
            waiting.start()

    def _turn_away(self, accepted: socket.socket, port_kind: HttpPortKind) -> None:
        accepted.close()
        self._on_turned_away(port_kind)
