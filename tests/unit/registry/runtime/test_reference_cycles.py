"""Commands and requests leave no reference cycles, so garbage collection can be rare.

These tests report only Rollbook's own objects, because their clients create cycles in the same process.
"""

import asyncio
import contextlib
import gc

import pytest
from benchmarks.clients.grpc_client import GrpcClient
from tests.support.nacos.grpc_client import an_instance, encode_nacos_message
from tests.support.nacos.http_client import JAVA, Nacos
from tests.support.registry.catalog import an_entry, key_of
from tests.support.registry.logins import SECRET, LoginHarness
from tests.support.timeouts import until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook_common.net import nacos_relay
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.discovery.subscriptions.udp_push import UdpSubscriptions
from rollbook_registry.transport.core.connection_limits import HttpPortKind

pytestmark = pytest.mark.slow

CANCEL = bytes((0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 8))  # RST_STREAM of the first stream


def describe_registry_garbage(found):
    """Describe Rollbook's objects and frames, and all generators and coroutines in ``found``."""
    kinds = set()
    for thing in found:
        module = type(thing).__module__
        if module.startswith("rollbook"):
            kinds.add(f"{module}.{type(thing).__qualname__}")
        elif hasattr(thing, "gi_frame") or hasattr(thing, "cr_frame"):
            kinds.add(f"suspended {thing.__qualname__}")
        elif hasattr(thing, "f_code") and thing.f_globals.get("__name__", "").startswith("rollbook"):
            kinds.add(f"frame of {thing.f_code.co_qualname}")
    return kinds


@pytest.fixture(scope="module", autouse=True)
def _freeze_older_objects():
    """Exclude the objects of earlier tests from collections, which would otherwise take seconds each."""
    gc.collect()
    gc.freeze()


@pytest.fixture
async def registry(start):
    return await start(nacos_grpc=True, grpc_port=0)


@pytest.fixture
async def find_cycles(registry):
    """Return a function that runs a workload twice and reports the cyclic garbage from the second run.

    The first run is a warm-up that triggers any one-time initialization.
    """

    async def find_cycles(workload):
        gc.disable()
        try:
            await workload(0)
            await until(lambda: len(registry.server.sessions) == 0)
            await until(lambda: not registry.server.connection_monitor.limiter.counts[HttpPortKind.SESSION])
            gc.collect()
            await workload(1)
            await until(lambda: len(registry.server.sessions) == 0)
            await until(lambda: not registry.server.connection_monitor.limiter.counts[HttpPortKind.SESSION])
            # Closed connections are released only after a few more event loop iterations.
            for _ in range(5):
                await asyncio.sleep(0)
            gc.set_debug(gc.DEBUG_SAVEALL)
            gc.collect()
            return describe_registry_garbage(gc.garbage)
        finally:
            gc.set_debug(0)
            gc.garbage.clear()
            gc.enable()

    return find_cycles


async def exercise_sessions(registry, run, *, end):
    one, two = await registry.open_raw_session(), await registry.open_raw_session()
    await one.attach(f"a{run}")
    await one.register(*(an_entry(port=8080 + n) for n in range(20)))
    await one.say(protocol.Beat(term=1), protocol.Beat(term=1, down=[an_entry(port=8080).ref]))
    snapshot = await two.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)
    await two.say(protocol.Ack(service="orders", revision=snapshot.revision))
    await two.ask(protocol.Follow(id=2, pattern="or*"), protocol.Followed)
    await one.say(protocol.Register(id=3, entries=[an_entry(port=8090, weight=2.0)]))
    delta = await two.hear(protocol.Delta)
    await two.say(protocol.Ack(service="orders", revision=delta.revision))
    await one.hear(protocol.Done)
    await one.say(protocol.Barrier(id=4, services=[key_of("orders")]))
    await one.hear(protocol.Done)
    await one.refused(protocol.Register(id=5, entries=[an_entry(port=99999)]))
    if end == "released":
        await one.ask(protocol.Release(id=6), protocol.Done)
    for speaker in (one, two):
        if end == "broken":
            speaker.ws._response.connection.transport.abort()
        await speaker.ws.close()


@pytest.mark.parametrize("end", ["released", "closed", "broken"])
async def test_sessions_leave_no_cycles(registry, find_cycles, end):
    assert await find_cycles(lambda run: exercise_sessions(registry, run, end=end)) == set()


async def test_requests_leave_no_cycles(registry, find_cycles):
    async def requests(run):
        path = "/services/orders/instances"
        for n in range(10):
            body = {"ip": f"10.0.{run}.{n}", "port": 8080}
            status, made, _ = await registry.request("POST", path, json=body)
            assert status == 201
            key = f"10.0.{run}.{n}:8080:DEFAULT"
            assert (await registry.request("PUT", f"{path}/{key}/beat?term={made['term']}"))[0] == 202
            await registry.request("GET", f"{path}/{key}/explain")
            await registry.request("DELETE", f"{path}/{key}")
            await registry.problem("POST", path, json={"ip": "x y", "port": 8080})
            await registry.problem("PUT", f"{path}/{key}/beat?term=1")
        await registry.request("GET", "/services/orders?wait=1ms")
        for other in ("/services", "/services/orders/events", "/drift"):
            await registry.request("GET", other)
        await registry.text("/metrics")

    assert await find_cycles(requests) == set()


async def test_nacos_requests_leave_no_cycles(registry, find_cycles):
    nacos, v2 = Nacos(registry), Nacos(registry, "v2")

    async def requests(run):
        here = {"serviceName": "orders", "ip": f"10.0.{run}.1", "port": 80}
        for method, path in (
            ("PUT", "/ns/instance/beat"),
            ("POST", "/ns/instance"),
            ("PUT", "/ns/instance/beat"),
            ("GET", "/ns/instance/list"),
            ("PUT", "/ns/instance"),
            ("GET", "/ns/service"),
            ("DELETE", "/ns/instance"),
        ):
            assert (
                await nacos.ask(method, path, **here, udpPort=50_000, headers={"User-Agent": JAVA})
            ).status == 200
        for method, path in (("POST", "/ns/instance"), ("GET", "/ns/nosuch"), ("GET", "/ns/instance")):
            assert (await nacos.ask(method, path, serviceName="orders")).status >= 400
            assert (await v2.ask(method, path, serviceName="a b", ip="x", port="y")).status >= 400
        await v2.ok("GET", "/ns/client/list")
        await nacos.ask("POST", "/ns/instance", form={"metadata": "x" * 2_000_000})

    assert await find_cycles(requests) == set()


async def test_grpc_connections_leave_no_cycles(registry, find_cycles):
    async def connections(run):
        for end in ("closed", "cancelled", "broken"):
            client = await GrpcClient.connect(registry.server.grpc_port)
            client.write(encode_nacos_message("ConnectionSetupRequest", abilityTable={}))
            await client.read()
            instance = an_instance(run + 1)
            await client.request(
                encode_nacos_message(
                    "InstanceRequest", serviceName="a", type="registerInstance", instance=instance
                )
            )
            await client.request(
                encode_nacos_message("SubscribeServiceRequest", serviceName="a", subscribe=True)
            )
            await client.read()
            if end == "cancelled":
                client._transport.write(CANCEL)
            elif end == "broken":
                client._transport.write(b"no frame of HTTP/2")
            client.close()
        await until(lambda: not registry.server.connection_monitor.limiter.counts[HttpPortKind.GRPC])

    assert await find_cycles(connections) == set()


async def test_relayed_connections_leave_no_cycles(registry, find_cycles):
    async def relay(_):
        url = f"http://{registry.address}{nacos_relay.RELAY_PATH}"
        async with registry._http.ws_connect(url, protocols=[nacos_relay.HTTP_SUBPROTOCOL]) as socket:
            await socket.send_bytes(b"GET /nacos/v1/ns/service/list HTTP/1.1\r\nHost: x\r\n\r\n")
            assert (await socket.receive_bytes()).startswith(b"HTTP/1.1")
        await until(lambda: not len(registry.server.connection_monitor.limiter))

    assert await find_cycles(relay) == set()


async def test_expiry_leaves_no_cycles(start):
    registry = await start(
        heartbeat_interval=0.05, unhealthy_after=0.1, remove_after=0.2, self_preservation_share=1.0
    )
    gc.disable()
    try:
        for run in range(2):
            await registry.request(
                "POST", "/services/orders/instances", json={"ip": f"10.0.0.{run}", "port": 8080}
            )
            gc.collect()
            await until(lambda: not registry.catalog.services.instance_count)
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        assert describe_registry_garbage(gc.garbage) == set()
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


def test_cycles_are_detected():
    one = UdpSubscriptions.__new__(UdpSubscriptions)
    one.itself = one
    assert describe_registry_garbage([one]) == {
        "rollbook_registry.discovery.subscriptions.udp_push.UdpSubscriptions"
    }


async def exercise_logins(rig, run):
    for username, password in (("root", SECRET), ("root", "wrong"), (f"nobody{run}", "wrong")):
        with contextlib.suppress(Problem):
            rig.logins.verify_token((await rig.login(username, password)).access_token)
    for token in ("", "x", "a.b.c"):
        with contextlib.suppress(Problem):
            rig.logins.verify_token(token)
    for work in (
        lambda: rig.enroll(f"u{run}"),
        lambda: rig.enroll("root"),
        lambda: rig.logins.users.update_user(f"u{run}", password=SECRET, by=UNRESTRICTED_CLIENT),
        lambda: rig.logins.users.update_user("nobody", password=SECRET, by=UNRESTRICTED_CLIENT),
        lambda: rig.logins.users.update_user("root", admin=False, by=UNRESTRICTED_CLIENT),
        lambda: rig.logins.users.delete_user(f"u{run}", by=UNRESTRICTED_CLIENT),
        lambda: rig.logins.users.delete_user("root", by=UNRESTRICTED_CLIENT),
        lambda: rig.logins.users.first_administrator.claim(SECRET, peer="10.0.0.1"),
    ):
        with contextlib.suppress(Problem):
            await work()


async def test_logins_leave_no_cycles(tmp_path):
    rig = LoginHarness(tmp_path)
    await rig.open()
    gc.disable()
    try:
        await rig.enroll("root", admin=True)
        await exercise_logins(rig, 0)
        gc.collect()
        await exercise_logins(rig, 1)
        for _ in range(5):
            await asyncio.sleep(0)
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        assert describe_registry_garbage(gc.garbage) == set()
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
        await rig.close()
