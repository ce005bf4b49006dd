from __future__ import annotations

import asyncio
from types import SimpleNamespace

import aiohttp
import pytest

from rollbook.errors import Problem
from rollbook.events import Connected, Disconnected
from rollbook.model.identifiers import ServiceKey
from rollbook_sidecar.api import listeners
from rollbook_sidecar.api.kubelet_hooks import HookApi
from rollbook_sidecar.lifecycle.drain import RECONNECT_WINDOW, Drain
from rollbook_sidecar.metrics import SidecarMetrics

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")


class FakeRegistrar:
    def __init__(self, order):
        self.order = order
        self.has_entries = True

    def remove_application(self):
        self.order.append("left")


class FakeSession:
    attached = True


class FakeClient:
    def __init__(self, order):
        self.order = order
        self.back = asyncio.Event()
        self.back.set()
        self.hurried = 0
        self.session = FakeSession()
        self.answers = True
        self.opens = asyncio.Event()
        self.opens.set()
        self.timeouts = []

    @property
    def connected(self):
        return self.back.is_set()

    async def wait_connected(self):
        await self.back.wait()

    def hurry(self):
        self.hurried += 1

    async def barrier(self, *services, timeout):
        self.order.append("barrier")
        self.timeouts.append(timeout)
        await self.opens.wait()
        if isinstance(self.answers, Problem):
            raise self.answers
        return self.answers


class Bench:
    def __init__(self, *, services=(ORDERS,), timeout=10.0):
        self.order = []
        self.registrar = FakeRegistrar(self.order)
        self.client = FakeClient(self.order)
        self.metrics = SidecarMetrics()
        self.now = 0.0
        self.drain = Drain(
            self.client,
            self.registrar,
            services=services,
            timeout=timeout,
            linger=2.0,
            metrics=self.metrics,
            sleep=self._sleep,
            clock=lambda: self.now,
        )
        self.drain.on_drain_start = lambda: self.order.append("down")

    async def _sleep(self, seconds):
        self.order.append("linger" if seconds == 2.0 else "sleep")
        self.now += seconds
        await asyncio.sleep(0)


@pytest.fixture
async def bench():
    return Bench()


async def test_drain_marks_unhealthy_waits_for_subscribers_and_lingers(bench):
    drained = await bench.drain.wait_until_drained()
    assert bench.order == ["down", "barrier", "linger"]
    assert (drained.outcome, drained.lingered) == ("acknowledged", 2.0)
    assert bench.client.timeouts == [10.0]


async def test_containers_ending_together_share_one_drain(bench):
    bench.client.opens.clear()
    waiting = [asyncio.create_task(bench.drain.wait_until_drained()) for _ in range(3)]
    await asyncio.sleep(0.01)
    bench.client.opens.set()
    first, *others = await asyncio.gather(*waiting)
    assert all(other is first for other in others)
    assert bench.order == ["down", "barrier", "linger"]


async def test_restarted_container_is_drained_again(bench):
    first = await bench.drain.wait_until_drained()
    assert await bench.drain.wait_until_drained() is not first
    assert bench.order == ["down", "barrier", "linger"] * 2


async def test_ending_pod_is_drained_once(bench):
    bench.drain.deregister_application()
    first = await bench.drain.wait_until_drained()
    assert await bench.drain.wait_until_drained() is first
    assert bench.order == ["left", "down", "barrier", "linger"]


async def test_pod_ending_after_a_container_restart_is_drained_again(bench):
    first = await bench.drain.wait_until_drained()
    bench.drain.deregister_application()
    assert await bench.drain.wait_until_drained() is not first
    assert bench.order == ["down", "barrier", "linger", "left", "down", "barrier", "linger"]


async def test_pod_end_during_a_drain_is_acknowledged_too(bench):
    bench.client.opens.clear()
    waiting = asyncio.create_task(bench.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    bench.drain.deregister_application()
    bench.client.opens.set()
    await waiting
    assert bench.order == ["down", "barrier", "left", "barrier", "linger"]


async def test_disconnected_caller_does_not_stop_the_drain(bench):
    bench.client.opens.clear()
    caller = asyncio.create_task(bench.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    caller.cancel()
    await asyncio.gather(caller, return_exceptions=True)
    await asyncio.sleep(0.01)
    again = asyncio.create_task(bench.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    bench.client.opens.set()
    assert (await again).outcome == "acknowledged"
    assert bench.order.count("barrier") == 1


async def test_drain_ends_without_a_registry():
    bench = Bench(timeout=0.02)
    bench.client.back.clear()
    assert (await bench.drain.wait_until_drained()).outcome == "unreachable"
    assert bench.order == ["down", "linger"]


async def test_drain_waits_for_a_restarting_registry_and_its_subscribers(bench):
    bench.drain.handle_client_event(Disconnected("url", "gone"))
    bench.client.back.clear()
    waiting = asyncio.create_task(bench.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    assert bench.order == ["down"]
    assert bench.client.hurried
    bench.drain.handle_client_event(Connected("url"))
    bench.client.back.set()
    assert (await waiting).outcome == "acknowledged"
    assert bench.order == ["down", "barrier", "sleep", "barrier", "linger"]
    assert bench.now == RECONNECT_WINDOW + 2.0


async def test_drain_survives_a_reconnect_during_the_barrier(bench):
    bench.client.answers = Problem("registry_unreachable", "lost")
    bench.client.opens.clear()
    waiting = asyncio.create_task(bench.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    bench.client.back.clear()
    bench.client.opens.set()
    await asyncio.sleep(0.01)
    bench.client.answers = True
    bench.client.back.set()
    assert (await waiting).outcome == "acknowledged"


async def test_pod_ending_during_a_registry_restart_stays_unhealthy_until_acknowledged(bench):
    """Otherwise they keep an instance that a registry without its data does not list at all."""
    bench.drain.handle_client_event(Disconnected("url", "gone"))
    bench.client.back.clear()
    bench.drain.deregister_application()
    waiting = asyncio.create_task(bench.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    assert bench.order == ["down"]
    bench.drain.handle_client_event(Connected("url"))
    bench.client.back.set()
    await waiting
    assert bench.order == ["down", "barrier", "sleep", "barrier", "left", "barrier", "linger"]


async def test_pod_end_while_lingering_deregisters_afterwards(bench):
    bench.drain.handle_client_event(Disconnected("url", "gone"))
    sleep = bench.drain._sleep

    async def linger(seconds):
        if seconds == 2.0:
            bench.drain.handle_client_event(Connected("url"))
            bench.drain.deregister_application()
        await sleep(seconds)

    bench.drain._sleep = linger
    await bench.drain.wait_until_drained()
    assert bench.order == ["down", "barrier", "linger", "left"]


@pytest.mark.parametrize(
    ("answer", "outcome"),
    [
        (False, "timeout"),
        (Problem("forbidden", "no"), "refused"),
    ],
)
async def test_drain_lingers_after_any_outcome(bench, answer, outcome):
    bench.client.answers = answer
    assert (await bench.drain.wait_until_drained()).outcome == outcome
    assert bench.order[-1] == "linger"


async def test_drain_timeout_is_kept():
    bench = Bench(timeout=0.02)
    bench.client.opens.clear()
    assert (await bench.drain.wait_until_drained()).outcome == "timeout"


async def test_long_timeout_is_split_into_barrier_requests():
    bench = Bench(timeout=70.0)
    bench.client.answers = False

    async def barrier(*_, timeout):
        bench.client.timeouts.append(timeout)
        bench.now += timeout
        return False

    bench.client.barrier = barrier
    assert (await bench.drain.wait_until_drained()).outcome == "timeout"
    assert bench.client.timeouts == [30.0, 30.0, 10.0]


async def test_drain_without_a_service_requests_no_barrier():
    bench = Bench(services=())
    assert (await bench.drain.wait_until_drained()).outcome == "nothing"
    assert bench.order == ["down", "linger"]


async def test_barrier_waits_for_the_deregistration(bench):
    bench.client.session.attached = False
    waiting = asyncio.create_task(bench.drain.wait_until_drained())
    await asyncio.sleep(0.05)
    assert bench.order == ["down"]
    bench.client.session.attached = True
    await waiting
    assert bench.order == ["down", "barrier", "linger"]


async def test_drain_duration_is_measured(bench):
    await bench.drain.wait_until_drained()
    assert (
        b'rollbook_sidecar_drain_seconds_sum{outcome="acknowledged"} 2.0'
        in bench.metrics.respond_with_metrics().body
    )


@pytest.fixture
async def hooks(bench):
    serving = [True]
    hooks = HookApi(bench.drain, is_serving=lambda: serving[0], secret="0123abcd")
    server = await listeners.serve_hooks(hooks, host="127.0.0.1", port=0)
    async with aiohttp.ClientSession(f"http://127.0.0.1:{server.port}") as client:
        yield SimpleNamespace(request=client.request, get=client.get, bench=bench, serving=serving)
    await server.aclose()


KEY = {"X-Rollbook-Drain": "0123abcd"}


async def test_startup_probe_needs_no_secret(hooks):
    assert (await hooks.get("/startup")).status == 200
    hooks.serving[0] = False
    assert (await hooks.get("/startup")).status == 503


async def test_metrics_on_the_hooks_port_are_optional(hooks, bench):
    assert (await hooks.get("/metrics")).status == 404
    shown = HookApi(
        bench.drain, is_serving=lambda: True, secret="x", render_metrics=bench.metrics.respond_with_metrics
    )
    server = await listeners.serve_hooks(shown, host="127.0.0.1", port=0)
    async with aiohttp.ClientSession(f"http://127.0.0.1:{server.port}") as client:
        response = await client.get("/metrics")
        assert response.status == 200
        assert "rollbook_sidecar_lookup_seconds" in await response.text()
    await server.aclose()


@pytest.mark.parametrize("path", ["/drain/self", "/drain/wait"])
@pytest.mark.parametrize("headers", [{}, {"X-Rollbook-Drain": ""}, {"X-Rollbook-Drain": "0123abce"}])
async def test_drain_needs_the_pods_secret(hooks, path, headers):
    response = await hooks.get(path, headers=headers)
    assert response.status == 403
    assert response.content_type == "application/problem+json"
    assert (await response.json())["code"] == "forbidden"
    assert hooks.bench.order == []


async def test_own_hook_deregisters_and_responds_at_once(hooks):
    for _ in range(2):
        response = await hooks.get("/drain/self", headers=KEY)
        assert (response.status, await response.json()) == (200, {"deregistered": True})
    assert set(hooks.bench.order) == {"left"}


async def test_application_hook_responds_after_the_drain(hooks):
    hooks.bench.client.opens.clear()
    waiting = asyncio.create_task(hooks.get("/drain/wait", headers=KEY))
    await asyncio.sleep(0.02)
    assert not waiting.done()
    hooks.bench.client.opens.set()
    response = await waiting
    assert response.status == 200
    assert (await response.json())["outcome"] == "acknowledged"


async def test_idle_connections_do_not_block_the_hooks(bench, monkeypatch):
    monkeypatch.setattr(listeners, "MAX_HOOKS_CONNECTIONS", 5)
    bench.client.opens.clear()
    server = await listeners.serve_hooks(
        HookApi(bench.drain, is_serving=lambda: True, secret="0123abcd"), host="127.0.0.1", port=0
    )
    async with aiohttp.ClientSession(f"http://127.0.0.1:{server.port}") as client:
        waiting = asyncio.create_task(client.get("/drain/wait", headers=KEY))
        async with asyncio.timeout(5):
            while not bench.order:
                await asyncio.sleep(0.01)
        held = []
        for n in range(20):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            # aiohttp handles every second connection.
            writer.write(b"GET /sta" if n % 2 else b"")
            held.append((reader, writer))
        assert (await client.get("/startup")).status == 200
        ends = [asyncio.create_task(reader.read()) for reader, _ in held]
        await asyncio.wait(ends[:16], timeout=5)
        assert sum(end.done() for end in ends) >= 16
        bench.client.opens.set()
        assert (await waiting).status == 200
    for end, (_, writer) in zip(ends, held, strict=True):
        end.cancel()
        writer.close()
    await asyncio.gather(*ends, return_exceptions=True)
    await server.aclose()


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("HEAD", "/drain/wait", 404),
        ("POST", "/drain/wait", 405),
        ("GET", "/services/a", 404),
        ("GET", "/", 404),
    ],
)
async def test_hooks_port_serves_nothing_else(hooks, method, path, status):
    response = await hooks.request(method, path, headers=KEY)
    assert response.status == status
    assert hooks.bench.order == []
