"""Tests that a publisher and the registry converge on the same instances after they diverge."""

import asyncio

import pytest
from tests.support.nacos.grpc_client import connected
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.registry.replicas import replicas
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook import protocol
from rollbook.model.instances import REMOVE_AFTER_KEY
from rollbook_cli.services import register_and_run_app
from rollbook_registry.api.sessions.core import message_handlers
from rollbook_registry.api.sessions.core.message_handlers import BARRIER_RESPONSE_TIME, MAX_BARRIER_TIMEOUT
from rollbook_registry.discovery.subscriptions import subscriptions
from rollbook_registry.discovery.subscriptions.subscriptions import PROXY_DELAY
from rollbook_registry.replication import replicator
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings

pytestmark = pytest.mark.slow

INSTANCE = "/services/orders/instances/10.0.0.1:8080:DEFAULT"


def ports(registry):
    service = registry.catalog.get_service(ORDERS)
    return sorted(i.port for i in service.instances.values()) if service else []


def record_reasons(registry, port=8080):
    """Return a list that receives the reason of every later event of the instance."""
    found = []
    for kind, listeners in registry.core.listeners.items():
        if kind.__name__ == "EntryEvent":
            listeners.append(lambda event: event.ref.port == port and found.append(event.reason))
    return found


@pytest.fixture
async def registry(start):
    return await start(heartbeat_interval=0.05, unhealthy_after=NEVER, remove_after=NEVER)


@pytest.fixture
async def three(tmp_path):
    async with replicas(tmp_path, heartbeat_interval=0.05) as cluster:
        yield await cluster.ready()


async def test_a_sidecar_registers_a_removed_instance_again(registry):
    settings = {"service": "orders", "ports": "8080", "ip": "10.0.0.1", "health_check": "none", "linger": 0.0}
    sidecar = Sidecar(SidecarSettings(registry=(registry.address,), lookup_port=0, hooks_port=0, **settings))
    async with sidecar.running():
        await until(lambda: ports(registry))
        seen = record_reasons(registry)
        assert (await registry.request("DELETE", INSTANCE))[0] == 204
        await until(lambda: seen == ["deregistered", "registered"])
        await until(lambda: sidecar.registrar.state == "registered")


@pytest.mark.parametrize("query", ["", "?force=true"])
@pytest.mark.parametrize("kind", ["session", "operator"])
async def test_a_removed_instance_returns_with_its_health_and_others_are_untouched(registry, kind, query):
    client = await registry.client(kind=kind)
    async with client.register(an_entry(), an_entry(81)):
        client.set_down(a_ref())
        await until(lambda: registry.catalog.get_service(ORDERS).healthy == 1)
        seen, others = record_reasons(registry), record_reasons(registry, 81)
        assert (await registry.request("DELETE", INSTANCE + query))[0] == 204
        await until(lambda: "registered" in seen)
        assert (ports(registry), registry.catalog.get_service(ORDERS).healthy, others) == ([81, 8080], 1, [])


async def test_an_instance_returns_after_its_address_was_fenced(registry):
    client = await registry.client()
    async with client.register(an_entry()):
        seen, gone = record_reasons(registry), protocol.GonePod(uid="u", ips=["10.0.0.1"])
        registry.core.apply(lambda c, now: c.pod_removal.fence_pods([gone], now))
        await until(lambda: seen == ["address_fenced", "registered"])


async def test_an_instance_returns_after_it_expired_before_the_rest_of_its_lease(registry):
    client = await registry.client()
    async with client.register(an_entry(metadata={REMOVE_AFTER_KEY: "5000"}), an_entry(81)):
        seen = record_reasons(registry)
        registry.core.apply(lambda c, now: c.expiry.expire_leases([client.session.lease], now + 6))
        await until(lambda: seen == ["expired", "registered"])


async def test_a_publisher_learns_that_one_of_its_pods_has_ended(registry):
    client = await registry.client()
    async with client.register(an_entry(81, owner="first"), an_entry(owner="second")):
        registry.core.apply(lambda c, now: c.pod_removal.mark_pods_terminating(["second"], now))
        problem = await until(lambda: client.session.get_rejection(a_ref(owner="second")))
        assert (problem.code, ports(registry)) == ("pod_terminating", [81])


async def test_removals_that_the_publisher_requested_do_not_interrupt_its_lease(registry):
    operator = await registry.open_raw_session()
    term = (await operator.attach(kind="operator")).term
    await operator.register(an_entry(owner="u"), an_entry(81), an_entry(82))
    await operator.ask(protocol.Close(id=2, uids=["u"]), protocol.Done)
    await operator.ask(protocol.Deregister(id=3, entries=[a_ref(81)]), protocol.Done)
    await operator.say(protocol.Beat(term=term))
    await operator.ask(protocol.Ping(), protocol.Pong)


async def test_a_lease_that_lost_an_instance_is_not_reported_as_resumed(registry):
    speaker = await registry.open_raw_session()
    await speaker.attach()
    await speaker.register(an_entry(), an_entry(81))
    await speaker.ws.close()
    await registry.request("DELETE", INSTANCE)
    assert not (await (await registry.open_raw_session()).attach()).resumed


async def test_a_nacos_client_gets_a_removed_instance_back_without_duplicates(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    async with connected(registry.server.grpc_port) as client:
        await client.batch(8080, 81)
        assert (await registry.request("DELETE", INSTANCE))[0] == 204
        (connection,) = registry.server.nacos_grpc
        connection._last_renewed_at -= 5
        await client.ask("HealthCheckRequest")
        assert (ports(registry), registry.catalog.lease_count) == ([81, 8080], 1)


@pytest.mark.parametrize(("query", "reason"), [("", "deregistered"), ("?force=true", "forced")])
async def test_any_replica_can_remove_an_instance_and_it_returns(three, query, reason):
    client = await three[0].client()
    async with client.register(an_entry(), an_entry(81)):
        await until(lambda: all(ports(replica) == [81, 8080] for replica in three))
        seen, others = [record_reasons(replica) for replica in three], record_reasons(three[2], 81)
        assert (await three[1].request("DELETE", INSTANCE + query))[0] == 204
        assert seen[1][0] == reason
        await until(lambda: seen == [[reason, "registered"]] * 3)
        assert others == []


async def test_a_removal_that_the_other_replica_ignores_is_reported(three, monkeypatch):
    monkeypatch.setattr(replicator, "REMOVAL_TIMEOUT", 0.2)
    monkeypatch.setattr(three[0].distro, "_handle_routed_message", lambda *_: None)
    async with (await three[0].client()).register(an_entry()):
        await until(lambda: ports(three[1]))
        problem = await three[1].problem("DELETE", f"{INSTANCE}?force=true")
        assert (problem["status"], "replica 0" in problem["detail"]) == (503, True)


async def test_a_deregistration_survives_the_loss_of_the_replica_that_confirmed_it(three, monkeypatch):
    client = await three[0].client()
    client._connection._urls.append(f"ws://{three[1].address}/session")
    client.put(an_entry(), an_entry(81), an_entry(82))
    await until(lambda: ports(three[1]) == [81, 82, 8080])
    monkeypatch.setattr(three[0].replication, "_send_to_peer", lambda *_: None)
    await client.deregister(a_ref(), a_ref(82))
    client.put(an_entry(82))
    for connection in list(three[0].server.sessions._connections):
        connection._socket._transport.abort()
    await until(lambda: ports(three[1]) == ports(three[2]) == [81, 82])


async def test_a_deregistration_is_repeated_if_the_lease_had_moved(registry):
    client = await registry.client()
    async with client.register(an_entry(), an_entry(81)), asyncio.timeout(TIMEOUT):
        lease = registry.catalog.get_lease(client.session.lease)
        registry.core.apply(
            lambda c, now: c.registrations.attach_lease(lease.id, kind=lease.kind, term=0, holder="", now=now)
        )
        await client.deregister(a_ref())
        await until(lambda: ports(registry) == [81])


async def test_repeated_removals_spare_instances_that_were_registered_since(registry):
    client, other = await registry.client(), await registry.client()
    # The registry treats both spellings of the host name as one address.
    old = [an_entry(81, ip="Orders.Example"), an_entry(82), an_entry(83)]
    async with client.register(an_entry()):
        async with client.register(*old):
            pass
        async with client.register(an_entry(81, ip="orders.example"), old[1]), other.register(old[2]):
            seen = record_reasons(registry)
            assert (await registry.request("DELETE", INSTANCE))[0] == 204
            await until(lambda: "registered" in seen)
            await client.barrier(ORDERS, timeout=MAX_BARRIER_TIMEOUT)
            assert ports(registry) == [81, 82, 83, 8080]


async def test_a_drain_takes_effect_before_the_publisher_has_registered_again(registry):
    speaker = await registry.open_raw_session()
    term = (await speaker.attach()).term
    await speaker.register(an_entry(), an_entry(81))
    await registry.request("DELETE", INSTANCE)
    await speaker.ask(protocol.Beat(term=term, down=[a_ref(), a_ref(81)]), protocol.LeaseEnded)
    assert registry.catalog.get_service(ORDERS).healthy == 0


@pytest.mark.parametrize("replica", [0, 1])
async def test_the_wait_for_proxies_fits_into_a_short_barrier(three, replica, monkeypatch):
    # The wait for proxies is endless, so only the barrier can cut it short. Reserve all but one second of the
    # barrier's timeout for the response, so that the wait ends after that second.
    monkeypatch.setattr(subscriptions, "PROXY_DELAY", NEVER)
    monkeypatch.setattr(message_handlers, "BARRIER_RESPONSE_TIME", MAX_BARRIER_TIMEOUT - 1)
    operator, client = await three[replica].client(kind="operator"), await three[0].client()
    await until(lambda: operator.session.attached)
    await operator.subscribe("orders")
    async with client.register(an_entry()):
        started = asyncio.get_running_loop().time()
        assert await client.barrier(ORDERS, timeout=MAX_BARRIER_TIMEOUT)
        assert asyncio.get_running_loop().time() - started > 0.3


def test_the_register_command_allows_the_whole_wait_for_proxies():
    assert register_and_run_app.DRAIN_TIMEOUT >= PROXY_DELAY + BARRIER_RESPONSE_TIME
