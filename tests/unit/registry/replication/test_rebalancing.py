"""Running replicas hand clients over without losing an instance, a push, or a drain."""

import asyncio
import contextlib

import pytest
import structlog.testing
from aiohttp import web
from tests.support.kubernetes.rollbook_processes import Sidecar
from tests.support.nacos.grpc_client import connected, ports
from tests.support.network.ports import free_port
from tests.support.registry.catalog import an_entry, key_of
from tests.support.registry.replicas import replicas
from tests.support.registry.servers import ignore_stalls
from tests.support.storage.fake_etcd import ScriptedEtcd
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook import protocol
from rollbook.client import Client
from rollbook_registry.api import rebalancing
from rollbook_registry.api.nacos.grpc.stream import NacosStream
from rollbook_registry.api.sessions import connections
from rollbook_registry.api.sessions.core.message_handlers import MAX_BARRIER_TIMEOUT
from rollbook_registry.naming.model.events import ServiceChanged
from rollbook_registry.replication.core import client_balance

pytestmark = pytest.mark.slow

JAVA = "Nacos-Java-Client:v2.5.1"
GO = "Nacos-Go-Client:v2.2.7"
RELOAD = "/nacos/v2/core/loader/reloadCurrent"


@pytest.fixture(autouse=True)
def logged(monkeypatch):
    """Shorten the waits, and capture the log."""
    monkeypatch.setattr(client_balance, "PATIENCE", 0.0)
    monkeypatch.setattr(client_balance, "MIN_PAUSE", 0.01)
    monkeypatch.setattr(rebalancing, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(rebalancing, "ARRIVAL_TIMEOUT", NEVER)
    monkeypatch.setattr(connections, "MIN_AGE_TO_MOVE", 0.0)
    monkeypatch.setattr(connections.SessionConnection, "resubscribe_time", 0.5)
    monkeypatch.setattr(NacosStream, "resubscribe_time", 0.5)
    monkeypatch.setattr(client_balance, "MIN_SHARE", 1000)
    with structlog.testing.capture_logs() as logged:
        yield logged


@pytest.fixture
def allow_moves(monkeypatch):
    return lambda: monkeypatch.setattr(client_balance, "MIN_SHARE", 0.1)


@pytest.fixture
async def etcd():
    """A server for a fake etcd that all replicas share."""
    fake = ScriptedEtcd()
    runner = web.AppRunner(fake.application(), shutdown_timeout=0.01)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", free_port()).start()
    yield runner
    fake.release()
    await runner.cleanup()


@pytest.fixture
async def three(tmp_path, etcd):
    endpoint = f"http://127.0.0.1:{etcd.addresses[0][1]}"
    async with replicas(tmp_path, etcd_endpoints=(endpoint,), nacos_reconnection=NEVER) as cluster:
        started = [await cluster.start(n, nacos_grpc=True, grpc_port=free_port()) for n in range(3)]
        await until(lambda: all(replica.server.grpc_port for replica in started), TIMEOUT)
        for replica in started:
            # No clients from an earlier run can come back, so do not wait for them.
            replica.distro.bootstrap._ready_since -= 60
        await until(lambda: all(r.core.subscriptions.initial_sync_complete for r in started), TIMEOUT)
        yield started


@pytest.fixture
async def stack():
    async with contextlib.AsyncExitStack() as stack:
        yield stack


def count_moves(replica):
    return sum(replica.replication.moved_clients.counts.values())


def watch_health(three, expected):
    """Return a list that receives every state of the service that lacks one of the healthy instances."""
    faults = []

    def check(replica):
        instances = replica.catalog.get_service(key_of("orders")).instances.values()
        healthy = {instance.port for instance in instances if instance.healthy}
        if not healthy >= set(expected):
            faults.append((replica.ordinal, healthy))

    for replica in three:
        replica.core.listeners[ServiceChanged].append(lambda _, replica=replica: check(replica))
    return faults


async def add_idle_clients(replica, stack, count=2):
    """Add load that cannot be moved."""
    for _ in range(count):
        await stack.enter_async_context(connected(replica.server.grpc_port))


async def test_sdk_clients_spread_out_and_miss_nothing(three, stack, allow_moves, logged):
    clients, subscriptions, numbers = [], [], list(range(1, 19))
    for port in numbers:
        client = Client(*(replica.address for replica in three))
        client._connection._urls.sort(key=lambda url: three[2].address not in url)
        clients.append(await stack.enter_async_context(client))
        await stack.enter_async_context(client.register(an_entry(port)))
        subscriptions.append(await client.subscribe("orders"))
    await until(lambda: all(replica.ports() == numbers for replica in three), TIMEOUT)
    faults = watch_health(three, numbers)
    publisher = await stack.enter_async_context(Client(three[0].address, follows_splits=False))

    allow_moves()
    async with asyncio.timeout(TIMEOUT):
        port = 100
        while min(len(replica.server.sessions) for replica in three) < 4:
            # Whenever a drain completes, every caller must already have the change.
            port += 1
            async with publisher.register(an_entry(port)):
                assert await publisher.barrier(key_of("orders"), timeout=MAX_BARRIER_TIMEOUT)
                assert all(sorted(i.port for i in s.instances) == [*numbers, port] for s in subscriptions)
            await asyncio.gather(*(s.wait_for(lambda found: len(found) == 18) for s in subscriptions))
            await asyncio.sleep(0.02)
    assert faults == []
    assert 'rollbook_cluster_moved_clients_total{transport="session"} 0' not in await three[2].text(
        "/metrics"
    )
    assert "clients_rebalanced" in {event["event"] for event in logged}


@pytest.mark.parametrize(
    "drained_on",
    [0, pytest.param(2, marks=pytest.mark.thorough)],
    ids=["another replica", "the same replica"],
)
async def test_a_drain_waits_until_a_moved_subscriber_has_arrived(three, stack, allow_moves, drained_on):
    pod = await stack.enter_async_context(Client(three[drained_on].address, follows_splits=False))
    await stack.enter_async_context(pod.register(an_entry(1)))
    await until(three[2].ports, TIMEOUT)
    await add_idle_clients(three[2], stack)
    caller = await three[2].open_raw_session()
    subscribe = protocol.Subscribe(id=1, namespace="public", group="DEFAULT_GROUP", service="orders")
    snapshot = await caller.ask(subscribe, protocol.Snapshot)
    await caller.say(
        protocol.Ack(namespace="public", group="DEFAULT_GROUP", service="orders", revision=snapshot.revision)
    )

    allow_moves()
    await caller.hear(protocol.Goodbye)
    await caller.ws.close()
    pod.set_down(an_entry(1).ref)
    assert not await pod.barrier(key_of("orders"), timeout=1.5)
    assert await pod.barrier(key_of("unrelated"), timeout=MAX_BARRIER_TIMEOUT)
    drain = asyncio.create_task(pod.barrier(key_of("orders"), timeout=MAX_BARRIER_TIMEOUT))
    await (await three[1].open_raw_session()).ask(subscribe, protocol.Snapshot)
    three[1].server.sessions.redirect_sessions("the test has no further use for this caller")
    assert await drain


async def test_a_nacos_client_keeps_its_instance_and_holds_up_drains(three, stack, allow_moves):
    pod = await stack.enter_async_context(Client(three[0].address, follows_splits=False))
    await add_idle_clients(three[2], stack)
    old = await stack.enter_async_context(connected(three[2].server.grpc_port, clientVersion=JAVA))
    await old.register(1)
    await old.subscribe()
    await until(lambda: all(replica.ports() == [1] for replica in three), TIMEOUT)
    faults = watch_health(three, [1])

    allow_moves()
    await old.hear("ConnectResetRequest")
    await old.close()
    await stack.enter_async_context(pod.register(an_entry(2)))
    assert not await pod.barrier(key_of("orders"), timeout=1)
    await until(lambda: three[1].ports() == [1, 2], TIMEOUT)
    new = await stack.enter_async_context(connected(three[1].server.grpc_port, clientVersion=JAVA))
    await new.register(1)
    assert ports((await new.subscribe())[1]["serviceInfo"]) == [1, 2]
    await new.close()
    assert faults == []
    assert await pod.barrier(key_of("orders"), timeout=MAX_BARRIER_TIMEOUT)


@pytest.mark.parametrize("agent", [JAVA, pytest.param(GO, marks=pytest.mark.thorough)], ids=["java", "go"])
async def test_a_relayed_nacos_client_keeps_its_instance(three, stack, allow_moves, agent):
    async def connect_through_relay(replica):
        """Each relay knows only one replica, so that the test chooses where the client arrives."""
        port = free_port(1000)
        sidecar = Sidecar(replica.address, None, NACOS_PORT=str(port), OWNER="pod", IP="10.0.0.1")
        await (await stack.enter_async_context(sidecar)).wait_for_log_event("serving")
        client = await stack.enter_async_context(connected(port + 1000, clientVersion=agent))
        assert (await client.register(1))[1]["success"]
        return client

    await add_idle_clients(three[2], stack)
    old = await connect_through_relay(three[2])
    await until(lambda: all(replica.ports() == [1] for replica in three), TIMEOUT)
    faults = watch_health(three, [1])

    allow_moves()
    await (old.hear("ConnectResetRequest") if agent == JAVA else old.over())
    await old.close()
    await until(lambda: len(three[2].server.nacos_grpc) == 2, TIMEOUT)
    new = await connect_through_relay(three[1])
    (connection,) = three[1].server.nacos_grpc
    assert connection.peer.pod is not None
    await until(lambda: all(replica.catalog.get_lease(connection.lease_id) for replica in three), TIMEOUT)
    assert faults == []
    ignore_stalls(three[1])
    await new.close()
    await until(lambda: not any(replica.ports() for replica in three))


async def test_risky_clients_stay_and_a_pinned_client_is_left_alone(three, stack, allow_moves):
    busy = three[2]
    assert (await busy.exchange("PUT", "/configs/a", data="old"))[0] < 300
    assert (await busy.exchange("PUT", "/configs/a/gray/beta?ips=127.0.0.1", data="new"))[0] < 300
    operator = await stack.enter_async_context(Client(busy.address, kind="operator"))
    bridge = await stack.enter_async_context(Client(busy.address, follows_splits=False))
    draining, judged, pinned = [await stack.enter_async_context(Client(busy.address)) for _ in range(3)]
    await asyncio.gather(*(client.wait_connected() for client in (operator, bridge, draining)))
    await until(lambda: operator.session.attached, TIMEOUT)
    await draining.barrier(key_of("orders"), timeout=MAX_BARRIER_TIMEOUT)
    await stack.enter_async_context(judged.config("a"))
    await stack.enter_async_context(pinned.register(an_entry(1)))
    behind = await busy.open_raw_session()
    await behind.ask(protocol.Subscribe(id=1, namespace="public", group="DEFAULT_GROUP", service="other"))
    await stack.enter_async_context(
        connected(busy.server.grpc_port, clientVersion="Nacos-Python-Client:v3.0")
    )
    staying = {c for c in busy.server.sessions.list_connections() if c.session.lease != pinned.session.lease}

    allow_moves()
    await until(lambda: count_moves(busy) == client_balance.MAX_RETURNS, TIMEOUT)
    await until(lambda: not busy.distro.describe_load().is_moving, TIMEOUT)
    await asyncio.sleep(1)  # enough for several more rounds
    assert count_moves(busy) == client_balance.MAX_RETURNS
    assert staying < set(busy.server.sessions.list_connections())


async def test_a_replica_whose_store_fails_tells_its_peers_that_it_is_unfit(three, etcd):
    peer = three[0].replication.membership.peers[1]
    await until(lambda: peer.load.is_fit and peer.load.accepts_clients, TIMEOUT)
    await etcd.cleanup()
    await until(lambda: not peer.load.is_fit, TIMEOUT)


async def test_reload_current_keeps_the_given_number_of_connections(start, stack):
    registry = await start(nacos_grpc=True, grpc_port=free_port())
    _, leaves = [await stack.enter_async_context(connected(registry.server.grpc_port)) for _ in range(2)]
    await leaves.register(1)
    assert [(await registry.exchange("GET", RELOAD + query))[0] for query in ("", "?count=x")] == [400, 400]
    assert await registry.text(f"{RELOAD}?count=-1") == "success"
    assert not any(stream.reset_requested for stream in registry.server.nacos_grpc.list_streams())
    assert await registry.text(f"{RELOAD}?count=1") == "success"
    await leaves.over()
    await until(lambda: len(registry.server.nacos_grpc) == 1, TIMEOUT)
    assert len(registry.catalog.get_service(key_of("orders")).instances) == 1
