"""The soak test's clients: sessions that hold instances, and subscribers."""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec

from benchmarks.clients.web_socket import WebSocket, connect, masked
from benchmarks.soak.changes import ChangeLog
from rollbook import Entry, EntryRef, protocol
from rollbook.model.identifiers import ServiceKey
from rollbook.protocol import Frame
from rollbook.service_view import RevisionMismatchError, ServiceView

SLICE: Final = 25

_encode = msgspec.msgpack.Encoder().encode
_codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


def _encode_frame(frame: Frame) -> bytes:
    return masked(_encode(frame))


class Publisher:
    """A session that holds instances and sends their heartbeats."""

    def __init__(self, number: int, entries: list[Entry], failed: Callable[[str], None]) -> None:
        self.entries = entries
        # Indexes of deregistered entries.
        self.absent: set[int] = set()
        self.down: dict[int, EntryRef] = {}
        self._lease = f"soak-{number}"
        self._failed = failed
        self._term = 0
        self._pending_lists = 0
        self._socket: WebSocket | None = None
        self._attached = asyncio.Event()
        self._entered = asyncio.Event()
        self.last_heartbeat = time.monotonic()
        # The longest gap between heartbeats, which reveals stalls in this process.
        self.longest_silence = 0.0

    @property
    def ready(self) -> bool:
        return self._socket is not None and not self._socket.failure and self._attached.is_set()

    async def set_up(self, port: int) -> None:
        await self.connect(port)
        self.send_frame(protocol.Register(id=self._next(), entries=self.entries))
        await self._entered.wait()

    async def connect(self, port: int) -> None:
        self._attached.clear()
        self._socket = await connect(port, self._on_message)
        self.send_frame(protocol.Attach(lease=self._lease, term=self._term))
        await self._attached.wait()
        self.heartbeat()

    @property
    def connection_error(self) -> str:
        return self._socket.failure if self._socket is not None and self._attached.is_set() else ""

    def disconnect(self) -> None:
        assert self._socket is not None
        self._attached.clear()
        self._socket.close()

    def heartbeat(self) -> None:
        now = time.monotonic()
        self.longest_silence = max(self.longest_silence, now - self.last_heartbeat)
        self.last_heartbeat = now
        self.send_frame(protocol.Beat(term=self._term, down=list(self.down.values())))

    def register(self, index: int, entry: Entry) -> None:
        self.entries[index] = entry
        self.absent.discard(index)
        self.send_frame(protocol.Register(id=self._next(), entries=[entry]))

    def deregister(self, index: int) -> None:
        self.absent.add(index)
        self.down.pop(index, None)
        self.send_frame(protocol.Deregister(id=self._next(), entries=[self.entries[index].ref]))

    def toggle_health(self, index: int) -> None:
        if self.down.pop(index, None) is None:
            self.down[index] = self.entries[index].ref
        self.heartbeat()

    def send_frame(self, frame: Frame) -> None:
        assert self._socket is not None
        self._socket.write(_encode_frame(frame))

    def _next(self) -> int:
        self._pending_lists += 1
        return self._pending_lists

    def _on_message(self, socket: WebSocket, payload: bytes) -> None:
        match _codec.decode_registry_frame(payload):
            case protocol.Attached(term=term, resumed=resumed):
                if self._term and not resumed:
                    self._failed(f"{self._lease}: the lease expired despite a timely reconnect")
                self._term = term
                self._attached.set()
            case protocol.Done():
                self._entered.set()
            case protocol.Settled() | protocol.Pong():
                pass
            case other:
                if not socket.failure:
                    self._failed(f"{self._lease}: {other}")


class Arrivals:
    """Timestamps messages on arrival and defers their processing, so that it does not inflate latencies."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[float, Subscriber, WebSocket, bytes]] = deque()
        self._soon: asyncio.Handle | None = None

    def add(self, follower: Subscriber, socket: WebSocket, payload: bytes) -> None:
        self._waiting.append((time.perf_counter(), follower, socket, payload))
        if self._soon is None:
            self._soon = asyncio.get_running_loop().call_soon(self._read)

    def _read(self) -> None:
        self._soon = None
        for _ in range(min(SLICE, len(self._waiting))):
            at, follower, socket, payload = self._waiting.popleft()
            follower.read(at, socket, payload)
        if self._waiting:
            self._soon = asyncio.get_running_loop().call_soon(self._read)


class Subscriber:
    """A session that subscribes to several services."""

    def __init__(
        self,
        number: int,
        services: list[ServiceKey],
        *,
        arrivals: Arrivals,
        change_log: ChangeLog,
        followers: dict[str, set[int]],
        failed: Callable[[str], None],
    ) -> None:
        self.number = number
        self._views = {key.name: ServiceView(key) for key in services}
        self._arrivals = arrivals
        self._change_log = change_log
        self._followers = followers
        self._failed = failed
        self._socket: WebSocket | None = None
        # Services whose lists haven't arrived.
        self._pending_lists: set[str] = set()
        self._answered = asyncio.Event()
        self._gone = False
        self._lists = 0
        self.pushes = 0

    @property
    def ready(self) -> bool:
        return self._socket is not None and not self._socket.failure and not self._pending_lists

    async def connect(self, port: int) -> None:
        self._socket = await connect(port, self._on_message)
        self._gone = False
        await self.compare()

    async def compare(self) -> int:
        self._lists = 0
        self._answered.clear()
        for name, view in self._views.items():
            self._subscribe(name, view)
        await self._answered.wait()
        return self._lists

    @property
    def connection_error(self) -> str:
        return self._socket.failure if self._socket is not None and not self._gone else ""

    def disconnect(self) -> None:
        assert self._socket is not None
        self._gone = True
        self._socket.close()
        for name in self._views:
            self._followers[name].discard(self.number)
        self._change_log.remove_subscriber(self.number, list(self._views))

    def ping(self) -> None:
        assert self._socket is not None
        self._socket.write(_encode_frame(protocol.Ping()))

    def _subscribe(self, name: str, view: ServiceView) -> None:
        assert self._socket is not None
        self._pending_lists.add(name)
        digest = view.digest if view.known else ""
        self._socket.write(
            _encode_frame(protocol.Subscribe(id=1, service=name, revision=view.revision, digest=digest))
        )

    def _on_message(self, socket: WebSocket, payload: bytes) -> None:
        self._arrivals.add(self, socket, payload)

    def read(self, at: float, socket: WebSocket, payload: bytes) -> None:
        if socket is not self._socket or socket.failure:
            return
        match _codec.decode_registry_frame(payload):
            case protocol.Delta() as delta:
                self._delta(at, delta)
            case protocol.Snapshot() as snapshot:
                change = self._views[snapshot.service].apply_snapshot(snapshot)
                self._lists += 1
                keys = [*(i.key for i in change.put), *change.drop]
                self._change_log.record_received(self.number, snapshot.service, keys, at)
                self._ack(snapshot.service, snapshot.revision)
                self._mark_synced(snapshot.service)
            case protocol.Current() as current:
                try:
                    self._views[current.service].apply_current(current)
                except RevisionMismatchError:
                    # The registry pushed a change before it received the subscribe request.
                    self._subscribe(current.service, self._views[current.service])
                else:
                    self._mark_synced(current.service)
            case protocol.Settled():
                for view in self._views.values():
                    view.drop_retained()
            case protocol.Pong() | protocol.Done():
                pass
            case other:
                self._failed(f"subscriber {self.number}: {other}")

    def _delta(self, at: float, delta: protocol.Delta) -> None:
        self.pushes += 1
        view = self._views[delta.service]
        try:
            change = view.apply_delta(delta)
        except RevisionMismatchError as why:
            if delta.service not in self._pending_lists:
                self._failed(f"subscriber {self.number}: {delta.service}: {why}")
            self._subscribe(delta.service, view)
            return
        keys = [*(i.key for i in change.put), *change.drop]
        self._change_log.record_received(self.number, delta.service, keys, at)
        self._ack(delta.service, delta.revision)
        if delta.service in self._pending_lists:
            # The subscribe request carried an outdated revision.
            self._lists += 1
            self._mark_synced(delta.service)

    def _ack(self, service: str, revision: str) -> None:
        assert self._socket is not None
        self._socket.write(_encode_frame(protocol.Ack(service=service, revision=revision)))

    def _mark_synced(self, service: str) -> None:
        self._pending_lists.discard(service)
        self._followers[service].add(self.number)
        if not self._pending_lists:
            self._answered.set()
