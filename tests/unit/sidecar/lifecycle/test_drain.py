import asyncio
from types import SimpleNamespace

import aiohttp
import pytest
from tests.support.timeouts import TIMEOUT, until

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


class FakeBarrierClient:
    """A client whose connection state and barrier results the test controls."""

    def __init__(self, order):
        self.order = order
        self.online = asyncio.Event()
        self.online.set()
        self.hurried = 0
        self.session = FakeSession()
        self.barrier_result = True
        self.barrier_opens = asyncio.Event()
        self.barrier_opens.set()
        self.timeouts = []

    @property
    def connected(self):
        return self.online.is_set()

    async def wait_connected(self):
        await self.online.wait()

    def hurry(self):
        self.hurried += 1

    async def barrier(self, *services, timeout):
        self.order.append("barrier")
        self.timeouts.append(timeout)
        await self.barrier_opens.wait()
        if isinstance(self.barrier_result, Problem):
            raise self.barrier_result
        return self.barrier_result


class DrainHarness:
    def __init__(self, *, services=(ORDERS,), timeout=10.0):
        self.order = []
        self.registrar = FakeRegistrar(self.order)
        self.client = FakeBarrierClient(self.order)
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
async def harness():
    return DrainHarness()


async def test_drain_marks_unhealthy_waits_for_subscribers_and_lingers(harness):
    drained = await harness.drain.wait_until_drained()
    assert harness.order == ["down", "barrier", "linger"]
    assert (drained.outcome, drained.lingered) == ("acknowledged", 2.0)
    assert harness.client.timeouts == [10.0]


async def test_containers_stopping_together_share_one_drain(harness):
    harness.client.barrier_opens.clear()
    waiting = [asyncio.create_task(harness.drain.wait_until_drained()) for _ in range(3)]
    await asyncio.sleep(0.01)
    harness.client.barrier_opens.set()
    first, *others = await asyncio.gather(*waiting)
    assert all(other is first for other in others)
    assert harness.order == ["down", "barrier", "linger"]


async def test_restarted_container_is_drained_again(harness):
    first = await harness.drain.wait_until_drained()
    assert await harness.drain.wait_until_drained() is not first
    assert harness.order == ["down", "barrier", "linger"] * 2


async def test_terminating_pod_is_drained_once(harness):
    harness.drain.deregister_application()
    first = await harness.drain.wait_until_drained()
    assert await harness.drain.wait_until_drained() is first
    assert harness.order == ["left", "down", "barrier", "linger"]


async def test_pod_terminating_after_a_container_restart_is_drained_again(harness):
    first = await harness.drain.wait_until_drained()
    harness.drain.deregister_application()
    assert await harness.drain.wait_until_drained() is not first
    assert harness.order == ["down", "barrier", "linger", "left", "down", "barrier", "linger"]


async def test_pod_termination_during_a_drain_requests_another_barrier(harness):
    harness.client.barrier_opens.clear()
    waiting = asyncio.create_task(harness.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    harness.drain.deregister_application()
    harness.client.barrier_opens.set()
    await waiting
    assert harness.order == ["down", "barrier", "left", "barrier", "linger"]


async def test_disconnected_caller_does_not_stop_the_drain(harness):
    harness.client.barrier_opens.clear()
    caller = asyncio.create_task(harness.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    caller.cancel()
    await asyncio.gather(caller, return_exceptions=True)
    await asyncio.sleep(0.01)
    again = asyncio.create_task(harness.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    harness.client.barrier_opens.set()
    assert (await again).outcome == "acknowledged"
    assert harness.order.count("barrier") == 1


async def test_drain_ends_without_a_registry():
    harness = DrainHarness(timeout=0.02)
    harness.client.online.clear()
    assert (await harness.drain.wait_until_drained()).outcome == "unreachable"
    assert harness.order == ["down", "linger"]


async def test_drain_waits_for_a_restarting_registry_and_its_subscribers(harness):
    harness.drain.handle_client_event(Disconnected("url", "gone"))
    harness.client.online.clear()
    waiting = asyncio.create_task(harness.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    assert harness.order == ["down"]
    assert harness.client.hurried
    harness.drain.handle_client_event(Connected("url"))
    harness.client.online.set()
    assert (await waiting).outcome == "acknowledged"
    assert harness.order == ["down", "barrier", "sleep", "barrier", "linger"]
    assert harness.now == RECONNECT_WINDOW + 2.0


async def test_drain_survives_a_reconnect_during_the_barrier(harness):
    harness.client.barrier_result = Problem("registry_unreachable", "lost")
    harness.client.barrier_opens.clear()
    waiting = asyncio.create_task(harness.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    harness.client.online.clear()
    harness.client.barrier_opens.set()
    await asyncio.sleep(0.01)
    harness.client.barrier_result = True
    harness.client.online.set()
    assert (await waiting).outcome == "acknowledged"


async def test_drain_during_a_registry_restart_marks_unhealthy_before_deregistering(harness):
    """Subscribers would retain an instance that is merely absent from a registry that lost its data."""
    harness.drain.handle_client_event(Disconnected("url", "gone"))
    harness.client.online.clear()
    harness.drain.deregister_application()
    waiting = asyncio.create_task(harness.drain.wait_until_drained())
    await asyncio.sleep(0.01)
    assert harness.order == ["down"]
    harness.drain.handle_client_event(Connected("url"))
    harness.client.online.set()
    await waiting
    assert harness.order == ["down", "barrier", "sleep", "barrier", "left", "barrier", "linger"]


async def test_pod_termination_during_the_linger_period_deregisters_afterward(harness):
    harness.drain.handle_client_event(Disconnected("url", "gone"))
    sleep = harness.drain._sleep

    async def linger(seconds):
        if seconds == 2.0:
            harness.drain.handle_client_event(Connected("url"))
            harness.drain.deregister_application()
        await sleep(seconds)

    harness.drain._sleep = linger
    await harness.drain.wait_until_drained()
    assert harness.order == ["down", "barrier", "linger", "left"]


@pytest.mark.parametrize(
    ("answer", "outcome"),
    [
        (False, "timeout"),
        (Problem("forbidden", "no"), "refused"),
    ],
)
async def test_drain_lingers_after_any_outcome(harness, answer, outcome):
    harness.client.barrier_result = answer
    assert (await harness.drain.wait_until_drained()).outcome == outcome
    assert harness.order[-1] == "linger"


async def test_drain_timeout_is_enforced():
    harness = DrainHarness(timeout=0.02)
    harness.client.barrier_opens.clear()
    assert (await harness.drain.wait_until_drained()).outcome == "timeout"


async def test_long_timeout_is_split_into_barrier_requests():
    harness = DrainHarness(timeout=70.0)
    harness.client.barrier_result = False

    async def barrier(*_, timeout):
        harness.client.timeouts.append(timeout)
        harness.now += timeout
        return False

    harness.client.barrier = barrier
    assert (await harness.drain.wait_until_drained()).outcome == "timeout"
    assert harness.client.timeouts == [30.0, 30.0, 10.0]


async def test_drain_without_a_service_requests_no_barrier():
    harness = DrainHarness(services=())
    assert (await harness.drain.wait_until_drained()).outcome == "nothing"
    assert harness.order == ["down", "linger"]


async def test_barrier_waits_for_the_deregistration(harness):
    harness.client.session.attached = False
    waiting = asyncio.create_task(harness.drain.wait_until_drained())
    await asyncio.sleep(0.05)
    assert harness.order == ["down"]
    harness.client.session.attached = True
    await waiting
    assert harness.order == ["down", "barrier", "linger"]


async def test_drain_duration_is_measured(harness):
    await harness.drain.wait_until_drained()
    assert (
        b'rollbook_sidecar_drain_seconds_sum{outcome="acknowledged"} 2.0'
        in harness.metrics.respond_with_metrics().body
    )


@pytest.fixture
async def hooks(harness):
    serving = [True]
    hooks = HookApi(harness.drain, is_serving=lambda: serving[0], secret="0123abcd")
    server = await listeners.serve_hooks(hooks, host="127.0.0.1", port=0)
    async with aiohttp.ClientSession(f"http://127.0.0.1:{server.port}") as client:
        yield SimpleNamespace(request=client.request, get=client.get, harness=harness, serving=serving)
    await server.aclose()


KEY = {"X-Rollbook-Drain": "0123abcd"}


async def test_startup_probe_needs_no_secret(hooks):
    assert (await hooks.get("/startup")).status == 200
    hooks.serving[0] = False
    assert (await hooks.get("/startup")).status == 503


async def test_metrics_on_the_hooks_port_are_optional(hooks, harness):
    assert (await hooks.get("/metrics")).status == 404
    shown = HookApi(
        harness.drain,
        is_serving=lambda: True,
        secret="x",
        render_metrics=harness.metrics.respond_with_metrics,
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
    assert hooks.harness.order == []


async def test_sidecar_hook_deregisters_and_responds_immediately(hooks):
    for _ in range(2):
        response = await hooks.get("/drain/self", headers=KEY)
        assert (response.status, await response.json()) == (200, {"deregistered": True})
    assert set(hooks.harness.order) == {"left"}


async def test_application_hook_responds_after_the_drain(hooks):
    hooks.harness.client.barrier_opens.clear()
    waiting = asyncio.create_task(hooks.get("/drain/wait", headers=KEY))
    await asyncio.sleep(0.02)
    assert not waiting.done()
    hooks.harness.client.barrier_opens.set()
    response = await waiting
    assert response.status == 200
    assert (await response.json())["outcome"] == "acknowledged"


async def test_idle_connections_do_not_block_the_hooks(harness, monkeypatch):
    monkeypatch.setattr(listeners, "MAX_HOOKS_CONNECTIONS", 5)
    harness.client.barrier_opens.clear()
    server = await listeners.serve_hooks(
        HookApi(harness.drain, is_serving=lambda: True, secret="0123abcd"), host="127.0.0.1", port=0
    )
    async with aiohttp.ClientSession(f"http://127.0.0.1:{server.port}") as client:
        waiting = asyncio.create_task(client.get("/drain/wait", headers=KEY))
        async with asyncio.timeout(TIMEOUT):
            while not harness.order:
                await asyncio.sleep(0.01)
        held = []
        for n in range(20):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            # A partial request hands every other connection over to aiohttp.
            writer.write(b"GET /sta" if n % 2 else b"")
            held.append((reader, writer))
        assert (await client.get("/startup")).status == 200
        ends = [asyncio.create_task(reader.read()) for reader, _ in held]
        await until(lambda: sum(end.done() for end in ends) >= 16)
        harness.client.barrier_opens.set()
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
    assert hooks.harness.order == []
