"""Fixtures for the operator and the webhook: emulated API server and registry."""

import asyncio
import base64
import copy
import json
import types

import pytest
from aiohttp import WSMsgType, web
from aiohttp.test_utils import TestServer
from kubernetes.aio.client import Configuration
from tests.support.kubernetes.fake_api_server import FakeKube, make_pod
from tests.support.timeouts import until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_operator import retry
from rollbook_operator.core.service_registrations import ServiceRegistrations
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.pods.controller import PodController
from rollbook_operator.pods.pod_reporter import NacosPodReporter


class OperatorSessionRegistry:
    """Serves the session protocol. ``register_errors`` maps service names to error codes."""

    def __init__(self):
        self.entries = {}
        self.closed = []
        self.fenced = {}
        self.synced = 0
        self.received_frames = []
        self.attached = []
        self.register_errors = {}
        self.attach_error = None
        self.boot = "boot-1"
        self.sockets = []

    def app(self):
        app = web.Application()
        app.router.add_get("/session", self._session)
        return app

    async def _session(self, request):
        ws = web.WebSocketResponse(protocols=protocol.SUBPROTOCOLS)
        await ws.prepare(request)
        self.sockets.append(ws)
        codec = protocol.FrameCodec(ws.ws_protocol)
        async for message in ws:
            if message.type is WSMsgType.BINARY:
                for answer in self._handle_frame(codec.decode_client_frame(message.data), request):
                    await ws.send_bytes(codec.encode_frame(answer))
        self.sockets.remove(ws)
        return ws

    async def disconnect(self):
        for ws in list(self.sockets):
            await ws.close()

    def _handle_frame(self, frame, request):
        self.received_frames.append(frame)
        match frame:
            case protocol.Attach():
                self.attached.append((frame, request.headers.get("Authorization")))
                if self.attach_error:
                    return [protocol.Refused(problem=self.attach_error.details())]
                return [
                    protocol.Attached(
                        boot=self.boot,
                        term=frame.term + 1,
                        resumed=False,
                        settled=True,
                        beat_interval=5,
                        unhealthy_after=15,
                        remove_after=30,
                    )
                ]
            case protocol.Register():
                for entry in frame.entries:
                    code = self.register_errors.get(entry.service)
                    if code:
                        return [
                            protocol.Refused(id=frame.id, problem=Problem(code, "not that one").details())
                        ]
                self.entries.update({e.ref: e for e in frame.entries})
            case protocol.Deregister():
                for ref in frame.entries:
                    self.entries.pop(ref, None)
            case protocol.Close():
                self.closed += frame.uids
            case protocol.Fence():
                self.fenced.update({p.uid: p.ips for p in frame.pods})
            case protocol.Synced():
                self.synced += 1
            case protocol.Ping():
                return [protocol.Pong(n=frame.n)]
            case _:
                return []
        return [protocol.Done(id=frame.id)]

    def services(self):
        return sorted(e.service for e in self.entries.values())


@pytest.fixture
def pod():
    return make_pod


@pytest.fixture
def eventually():
    return until


@pytest.fixture
async def kube_server():
    fake = FakeKube()
    server = TestServer(fake.app(), host="127.0.0.1")
    await server.start_server()
    fake.url = str(server.make_url("")).rstrip("/")
    yield fake
    fake.end_watches()
    fake.custom.end_watches()
    await server.close()


@pytest.fixture
async def kube(kube_server):
    async with KubeApi(Configuration(host=kube_server.url)) as api:
        yield api


@pytest.fixture
async def registry():
    fake = OperatorSessionRegistry()
    server = TestServer(fake.app(), host="127.0.0.1")
    await server.start_server()
    fake.address = f"127.0.0.1:{server.port}"
    yield fake
    await fake.disconnect()
    await server.close()


@pytest.fixture
def decode_patch():
    return lambda response: json.loads(base64.b64decode(response["patch"])) if "patch" in response else []


class FakeRegistryWriter:
    def __init__(self):
        self.calls = []
        self.health = {}

    def put(self, *entries):
        self.calls.append(("put", [(e.owner, e.port) for e in entries]))

    def remove(self, *refs):
        self.calls.append(("drop", [(r.owner, r.port) for r in refs]))

    def report_pod_health(self, pods):
        self.health.update(pods)

    def close_pods(self, *uids):
        self.calls.append(("close", list(uids)))

    def fence_pods(self, *pods):
        self.calls.append(("fence", [(p.uid, tuple(p.ips)) for p in pods]))

    def take(self):
        calls, self.calls = self.calls, []
        return calls


class FakeClusterReader:
    def __init__(self):
        self.pods = {}
        self.zones = {"node-1": "zone-a"}
        self.errors = []
        self.pod_requests = 0
        self.gate = asyncio.Event()
        self.gate.set()

    async def get_pod(self, namespace, name):
        self.pod_requests += 1
        await self.gate.wait()
        if self.errors:
            raise self.errors.pop(0)
        return copy.deepcopy(self.pods.get((namespace, name)))

    async def get_workload(self, path):
        return {"metadata": {}}

    def cached_zone(self, node):
        return self.zones.get(node) if node else ""

    def cached_region(self, node):
        return ""

    async def fetch_zone(self, node):
        await self.gate.wait()
        if self.errors:
            raise self.errors.pop(0)
        self.zones[node] = "asked"


class FakeEventRecorder:
    def __init__(self):
        self.notes = []

    def record_pod_warning(self, *, namespace, name, uid, reason, note, repetition=0):
        self.notes.append((uid, reason, note))

    def record_event(self, regarding, *, reason, note, is_warning):
        self.notes.append((regarding.uid, reason, note))


class FakeReadinessGates:
    def __init__(self):
        self.opened = []

    def mark_registered(self, *, namespace, name, uid, has_timed_out=False):
        self.opened.append((namespace, name, uid))


@pytest.fixture
async def rig(monkeypatch):
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.001)
    clock = types.SimpleNamespace(now=1000.0)
    registry, cluster, events = FakeRegistryWriter(), FakeClusterReader(), FakeEventRecorder()
    gates, metrics = FakeReadinessGates(), OperatorMetrics()
    controller = PodController(
        registry,
        cluster,
        events,
        gates,
        metrics,
        ServiceRegistrations(),
        nacos_pods=NacosPodReporter(registry, events, gates),
        clock=lambda: clock.now,
    )
    task = asyncio.create_task(controller.process_queue())
    yield types.SimpleNamespace(
        controller=controller,
        registry=registry,
        cluster=cluster,
        events=events,
        gates=gates,
        metrics=metrics,
        clock=clock,
    )
    assert not task.done()
    task.cancel()
