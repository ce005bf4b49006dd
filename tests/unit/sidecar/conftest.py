"""A fake registry that sends frames over a real WebSocket, and sidecars that connect to it."""

import asyncio
import contextlib

import aiohttp
import pytest
from aiohttp import web
from tests.support.network import ports
from tests.support.registry.fixtures import pytest_asyncio_loop_factories
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.model.balancing_settings import DEFAULT_BALANCING
from rollbook.model.digest import compute_list_digest, format_digest
from rollbook.model.identifiers import ServiceKey, format_instance_key
from rollbook.model.proxy_settings import DEFAULT_PROXY_SETTINGS
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings

__all__ = ["pytest_asyncio_loop_factories"]


def an_instance(port: int = 8080, **fields) -> Instance:
    cluster = fields.get("cluster", "DEFAULT")
    key = format_instance_key(ip="10.0.0.1", port=port, cluster=cluster)
    return Instance(**{"key": key, "ip": "10.0.0.1", "port": port, **fields})


def key_of(name: str) -> ServiceKey:
    return ServiceKey("public", "DEFAULT_GROUP", name)


class ScriptedRegistry:
    """Sends the frames that a test chooses, and records those that it receives."""

    def __init__(self) -> None:
        self.port = 0
        self.boot = "boot"
        self.settled = True
        self.heartbeat_interval = 5.0
        self.frames: list[protocol.ClientFrame] = []
        self.lists: dict[ServiceKey, list[Instance]] = {}
        self.revisions: dict[ServiceKey, int] = {}
        self.protect_threshold: float | None = None
        self.balancing = DEFAULT_BALANCING
        self.proxy = DEFAULT_PROXY_SETTINGS
        self.entries: dict = {}
        self.down: set = set()
        self.silent_lists = False
        self.refusals: dict[type, Problem] = {}
        self.barrier_opens = asyncio.Event()
        self.barrier_opens.set()
        self.complete = True
        self.frame_received = asyncio.Event()
        self.term = 0
        self._sockets: dict[web.WebSocketResponse, set[ServiceKey]] = {}
        self._runner: web.AppRunner | None = None
        self._codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def start(self) -> None:
        app = web.Application()
        app.router.add_get("/session", self._session)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", self.port).start()
        self.port = self._runner.addresses[0][1]

    async def stop(self) -> None:
        for ws in list(self._sockets):
            await ws.close()
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    async def push(self, name: str, *instances: Instance) -> None:
        """Change a list and push the delta to its subscribers."""
        service = key_of(name)
        before = {i.key: i for i in self.lists.get(service, [])}
        base = self.revision(service)
        self.lists[service] = list(instances)
        self.revisions[service] = self.revisions.get(service, 0) + 1
        after = {i.key: i for i in instances}
        delta = protocol.Delta(
            service=name,
            base=base,
            revision=self.revision(service),
            digest=format_digest(compute_list_digest(instances)),
            put=[i for k, i in after.items() if before.get(k) != i],
            drop=[k for k in before if k not in after],
            protect_threshold=self.protect_threshold,
            balancing=self.balancing,
            proxy=self.proxy,
        )
        for ws, wanted in self._sockets.items():
            if service in wanted:
                await self._send(ws, delta)

    async def broadcast(self, frame: protocol.RegistryFrame) -> None:
        for ws in self._sockets:
            await self._send(ws, frame)

    def revision(self, service: ServiceKey) -> str:
        return f"{self.boot}.{self.revisions.get(service, 0)}"

    def received(self, kind: type) -> list:
        return [f for f in self.frames if isinstance(f, kind)]

    async def until(self, condition) -> None:
        """Wait until the received frames satisfy a condition."""
        async with asyncio.timeout(TIMEOUT):
            while not condition():
                self.frame_received.clear()
                await self.frame_received.wait()

    async def _send(self, ws: web.WebSocketResponse, frame: protocol.RegistryFrame) -> None:
        await ws.send_bytes(self._codec.encode_frame(frame))

    async def _session(self, request: web.Request) -> web.WebSocketResponse:
        ws = web.WebSocketResponse(protocols=protocol.SUBPROTOCOLS, compress=False)
        await ws.prepare(request)
        self._sockets[ws] = set()
        waits = []
        try:
            async for message in ws:
                frame = self._codec.decode_client_frame(message.data)
                self.frames.append(frame)
                if isinstance(frame, protocol.Barrier):
                    waits.append(asyncio.create_task(self._barrier(ws, frame)))
                else:
                    await self._handle_frame(ws, frame)
                self.frame_received.set()
        finally:
            del self._sockets[ws]
            for wait in waits:
                wait.cancel()
            self.frame_received.set()
        return ws

    async def _barrier(self, ws: web.WebSocketResponse, frame: protocol.Barrier) -> None:
        await self.barrier_opens.wait()
        await self._send(ws, protocol.Done(id=frame.id, complete=self.complete))

    async def _handle_frame(self, ws: web.WebSocketResponse, frame: protocol.ClientFrame) -> None:
        problem = self.refusals.get(type(frame))
        if problem is not None:
            await self._send(ws, protocol.Refused(id=getattr(frame, "id", 0), problem=problem.details()))
            return
        match frame:
            case protocol.Attach():
                self.term = max(self.term, frame.term) + 1
                answer = protocol.Attached(
                    boot=self.boot,
                    term=self.term,
                    resumed=False,
                    settled=self.settled,
                    beat_interval=self.heartbeat_interval,
                    unhealthy_after=15.0,
                    remove_after=30.0,
                )
                await self._send(ws, answer)
            case protocol.Register():
                self.entries.update({e.ref: e for e in frame.entries})
                self.down -= {e.ref for e in frame.entries if e.alive}
                self.down |= {e.ref for e in frame.entries if not e.alive}
                await self._send(ws, protocol.Done(id=frame.id, term=self.term))
            case protocol.Beat():
                self.down = set(frame.down)
            case protocol.Deregister():
                for ref in frame.entries:
                    self.entries.pop(ref, None)
                await self._send(ws, protocol.Done(id=frame.id))
            case protocol.Release():
                self.entries.clear()
                await self._send(ws, protocol.Done(id=frame.id))
            case protocol.Subscribe():
                await self._subscribe(ws, frame)
            case protocol.Unsubscribe():
                self._sockets[ws].discard(ServiceKey(frame.namespace, frame.group, frame.service))
            case protocol.Ping():
                await self._send(ws, protocol.Pong(n=frame.n))

    async def _subscribe(self, ws: web.WebSocketResponse, frame: protocol.Subscribe) -> None:
        service = ServiceKey(frame.namespace, frame.group, frame.service)
        self._sockets[ws].add(service)
        if self.silent_lists:
            return
        where = {"namespace": frame.namespace, "group": frame.group, "service": frame.service}
        held = self.lists.get(service, [])
        revision = self.revision(service)
        if frame.revision and frame.digest == format_digest(compute_list_digest(held)):
            current = protocol.Current(
                **where,
                revision=revision,
                settled=self.settled,
                protect_threshold=self.protect_threshold,
                balancing=self.balancing,
                proxy=self.proxy,
            )
            await self._send(ws, current)
        else:
            snapshot = protocol.Snapshot(
                **where,
                revision=revision,
                digest=format_digest(compute_list_digest(held)),
                settled=self.settled,
                instances=held,
                protect_threshold=self.protect_threshold,
                balancing=self.balancing,
                proxy=self.proxy,
            )
            await self._send(ws, snapshot)


class SidecarCaller:
    """Sends requests to a running sidecar."""

    def __init__(self, sidecar: Sidecar, http: aiohttp.ClientSession) -> None:
        self.sidecar = sidecar
        self._http = http

    async def get(self, path: str, *, method: str = "GET", hooks: bool = False, **options):
        port = self.sidecar.hooks_port if hooks else self.sidecar.lookup_port
        async with self._http.request(method, f"http://127.0.0.1:{port}{path}", **options) as response:
            body = await response.read()
            is_json = response.content_type.endswith("json")
            return response, await response.json(content_type=None) if is_json and body else body.decode()


@pytest.fixture
async def registry():
    fake = ScriptedRegistry()
    await fake.start()
    yield fake
    await fake.stop()


@pytest.fixture
def absent_registry(free_port):
    return f"127.0.0.1:{free_port()}"


@pytest.fixture
def free_port():
    return ports.free_port


@pytest.fixture
def run(free_port):
    """Return a context manager factory that runs an in-process sidecar."""

    @contextlib.asynccontextmanager
    async def running(*registries: str, **fields):
        chosen = {
            "lookup_port": 0,
            "hooks_port": free_port(),
            "health_check": "none",
            "first_lookup_timeout": 60.0,  # This is the maximum.
            "linger": 0.0,
            **fields,
        }
        sidecar = Sidecar(SidecarSettings(registry=registries, **chosen))
        async with sidecar.running(), aiohttp.ClientSession() as http:
            yield SidecarCaller(sidecar, http)

    return running


@pytest.fixture
def proxy(run, registry, service):
    """Return a function that runs a sidecar with the given backends as the instances of ``orders``."""

    def running(*backends, **settings):
        registry.lists[service("orders")] = [getattr(b, "instance", b) for b in backends]
        return run(registry.address, **settings)

    return running


@pytest.fixture
def instance():
    return an_instance


@pytest.fixture
def service():
    return key_of


@pytest.fixture
def eventually():
    return until
