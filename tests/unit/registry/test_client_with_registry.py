"""Tests for the SDK against a running registry, over real sockets."""

import asyncio
import contextlib

import pytest
from tests.support.registry.catalog import ORDERS, a_ref, an_entry, key_of
from tests.support.registry.servers import Registry
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook import protocol
from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.patterns import Pattern
from rollbook_registry.api.sessions.core.message_handlers import MAX_BARRIER_TIMEOUT
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings

TLS_TOO = True
LOOPS = ("uvloop",)


pytestmark = pytest.mark.timeout(300, method="thread")  # uvloop swallows exceptions from signal handlers


def is_connected_to(client, registry):
    return f":{registry.server.session_port}/" in client.peer


def break_connections(registry):
    for connection in list(registry.server.sessions._connections):
        connection._socket._transport.abort()


@pytest.mark.parametrize("subprotocol", protocol.SUBPROTOCOLS)
async def test_registered_instance_is_found_and_picked(registry, subprotocol):
    provider, caller = await registry.client(subprotocol=subprotocol), await registry.client()
    orders = await caller.subscribe("orders")
    assert orders.instances == ()
    with pytest.raises(Problem, match="no eligible instance"):
        orders.pick()
    async with provider.register(an_entry(weight=3.0), an_entry(81, alive=False)):
        await orders.wait_for(lambda instances: len(instances) == 2)
        assert orders.pick().port == 8080
        provider.set_down(a_ref(), a_ref(81))
        await orders.wait_for(lambda instances: not any(i.healthy for i in instances))
        provider.set_down()
        await orders.wait_for(lambda instances: all(i.healthy for i in instances))
    await orders.wait_for(lambda instances: not instances)


async def test_rejected_registration_raises_an_error(registry):
    client = await registry.client()
    registry.core.apply(lambda c, now: c.pod_removal.mark_pods_terminating(["gone"], now))
    with pytest.raises(Problem) as refused:
        async with client.register(an_entry(), an_entry(81, owner="gone")):
            pytest.fail("the registration should have been rejected")
    assert refused.value.code == "pod_terminating"
    await until(lambda: not client.session.entries)


async def test_changes_arrive_in_order(registry):
    provider, caller = await registry.client(), await registry.client()
    seen = []

    async def follow():
        async for instances in await caller.subscribe("orders"):
            seen.append(len(instances))  # noqa: PERF401  # the test reads the list while it grows

    following = asyncio.create_task(follow())
    await until(lambda: seen == [0])
    for n in range(1, 4):
        provider.put(an_entry(n))
        await provider.confirmed(a_ref(n))
        await until(lambda n=n: seen[-1] == n)
    following.cancel()
    assert seen == [0, 1, 2, 3]


async def test_close_removes_instances_only_if_it_releases_the_lease(registry):
    for release, left in ((False, 1), (True, 0)):
        client = await registry.client(lease="same")
        client.put(an_entry())
        await client.confirmed(a_ref())
        await client.aclose(release=release)
        await until(lambda: len(registry.server.sessions) == 0)
        assert len(registry.catalog.get_service(ORDERS).instances) == left


async def test_barrier_returns_when_subscribers_have_acknowledged(registry):
    provider, caller = await registry.client(), await registry.client()
    orders = await caller.subscribe("orders")
    provider.put(an_entry())
    await provider.confirmed(a_ref())
    assert await provider.barrier(ORDERS, timeout=MAX_BARRIER_TIMEOUT)
    assert len(orders.instances) == 1
    # A subscriber that never acknowledges makes the barrier time out.
    unresponsive = await registry.open_raw_session()
    await unresponsive.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)
    assert not await provider.barrier(ORDERS, timeout=0.05)


@pytest.mark.slow
async def test_reconnecting_does_not_change_instance_lists(registry):
    provider, caller = await registry.client(), await registry.client()
    orders = await caller.subscribe("orders")
    provider.put(an_entry())
    await orders.wait_for(lambda instances: len(instances) == 1)
    changes = []
    caller.listen(lambda event: changes.append(event) if getattr(event, "change", None) else None)
    term = provider.session.term
    for n in range(1, 4):
        break_connections(registry)
        await provider.wait_disconnected()
        assert orders.pick().port == 8080
        await until(lambda n=n: provider.session.term == term + n and caller.connected)
        await provider.confirmed(a_ref())
    assert changes == []
    assert len(registry.catalog.get_service(ORDERS).instances) == 1
    # The subscription has been restored.
    provider.put(an_entry(81))
    await orders.wait_for(lambda instances: len(instances) == 2)


@pytest.mark.slow
async def test_subscribers_keep_instances_when_the_registry_restarts_without_data(start, tmp_path):
    first = await start()
    ports = {"http_port": first.server.http_port, "session_port": first.server.session_port}
    providers = [await first.client() for _ in range(3)]
    caller = await first.client()
    orders = await caller.subscribe("orders")
    for n, provider in enumerate(providers):
        provider.put(an_entry(n + 1))
    await orders.wait_for(lambda instances: len(instances) == 3)
    lists = []
    caller.listen(lambda event: lists.append(sorted(i.port for i in orders.instances if i.healthy)))
    await first.server.__aexit__(None, None, None)
    await until(lambda: not caller.connected)
    assert orders.pick()
    # One provider exits during the outage. The subscriber drops it only after the initial sync completes.
    await providers[0].aclose()
    second = await start(**ports, data_dir=tmp_path / "another", unhealthy_after=NEVER, remove_after=NEVER)
    assert second.core.boot != first.core.boot
    await until(lambda: caller.connected)
    await until(lambda: (service := second.catalog.get_service(ORDERS)) and len(service.instances) == 2)
    # The remaining providers are back, so let the initial sync complete.
    second.core.initial_sync._started -= 2 * NEVER
    await until(lambda: orders.view.settled and caller.connected)
    await orders.wait_for(lambda instances: sorted(i.port for i in instances) == [2, 3])
    assert {tuple(ports) for ports in lists} == {(1, 2, 3), (2, 3)}
    assert sorted(i.port for i in second.catalog.get_service(ORDERS).instances.values()) == [2, 3]


@pytest.mark.parametrize("late", [False, True])
async def test_retained_instance_is_dropped_when_its_pod_terminates(start, late, tmp_path):
    first = await start()
    ports = {"http_port": first.server.http_port, "session_port": first.server.session_port}
    pod = await first.client()
    caller = await first.client()
    orders = await caller.subscribe("orders")
    pod.put(an_entry(owner="u"), an_entry(81, owner="v"))
    await orders.wait_for(lambda instances: len(instances) == 2)
    await first.server.__aexit__(None, None, None)
    await pod.aclose()
    await until(lambda: not caller.connected)
    if late:
        second = await start(**ports, data_dir=tmp_path / "another")
        (await second.client(kind="operator")).close_pods("u")
        await until(lambda: second.catalog.pods.terminating_count)
    else:
        second = await start(**ports, data_dir=tmp_path / "another")
        operator = await second.client(kind="operator")
        await until(lambda: caller.connected and not orders.view.settled)
        operator.close_pods("u")
    await orders.wait_for(lambda instances: [i.owner for i in instances] == ["v"])


@pytest.mark.slow
async def test_client_fails_over_to_the_next_address(start, tmp_path):
    first, second = await start(), await start(data_dir=tmp_path / "second")
    client = await first.client()
    await client.wait_connected()
    async with Client(first.address, second.address, ssl=first.tls) as both:
        both.put(an_entry())
        await both.confirmed(a_ref())
        used, other = (first, second) if is_connected_to(both, first) else (second, first)
        await used.server.__aexit__(None, None, None)
        await until(lambda: other.catalog.get_service(ORDERS) is not None)
        await both.confirmed(a_ref())
        assert is_connected_to(both, other)


async def test_operator_failover_removes_only_stale_instances(registry):
    caller = await registry.client()
    orders = await caller.subscribe("orders")
    pods = [an_entry(n, owner=f"u{n}") for n in range(1, 4)]
    old = await registry.client(kind="operator", epoch=1)
    old.put(*pods)
    old.synced()
    await orders.wait_for(lambda instances: len(instances) == 3)
    changes = []
    caller.listen(lambda event: changes.append(event.change) if hasattr(event, "change") else None)
    new = await registry.client(kind="operator", epoch=2)
    new.put(*pods[:2])
    new.synced()
    await orders.wait_for(lambda instances: len(instances) == 2)
    assert [change.drop for change in changes] == [["10.0.0.1:3:DEFAULT:u3"]]
    old.close_pods("u1")
    await until(lambda: not old._connection._has_frames.is_set())
    await asyncio.wait_for(new.barrier(ORDERS, timeout=MAX_BARRIER_TIMEOUT), TIMEOUT)
    assert registry.catalog.pods.terminating_count == 0


@pytest.mark.slow
async def test_silent_session_expires_and_recovers(start):
    """The client stops sending heartbeats without disconnecting, as under SIGSTOP, and then resumes."""
    registry = await start(unhealthy_after=0.3, remove_after=0.6, heartbeat_interval=0.1, expiry_tick=0.02)
    stopped, caller = await registry.client(), await registry.client()
    orders = await caller.subscribe("orders")
    stopped.put(an_entry())
    await orders.wait_for(lambda instances: len(instances) == 1)
    seen = []
    caller.listen(lambda event: seen.append([i.healthy for i in orders.instances]) if event.change else None)
    send_heartbeat = stopped.session._send_heartbeat
    stopped.session._send_heartbeat = lambda now: None
    await orders.wait_for(lambda instances: not instances)
    assert seen == [[False], []]
    term = stopped.session.term
    # The next heartbeat is rejected, so the client registers again with a higher term.
    stopped.session._send_heartbeat = send_heartbeat
    await orders.wait_for(bool)
    assert seen[-1] == [True]
    assert len(orders.instances) == 1
    assert stopped.session.term > term


async def test_startup_error_names_the_port_that_is_in_use(start, tmp_path):
    registry = await start()
    settings = RegistrySettings(
        data_dir=tmp_path / "another",
        http_port=registry.server.http_port,
        session_port=0,
        auth="none",
        nacos_grpc=False,
    )
    with pytest.raises(OSError, match=rf"port {registry.server.http_port} \(--http-port\).*in use"):
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(RegistryServer(settings))
    assert isinstance(registry, Registry)


@pytest.mark.slow
async def test_pattern_subscription_tracks_added_and_removed_services(start):
    registry = await start(empty_service_after=0.0)
    reader, writer = await registry.client(), await registry.client()
    await writer.wait_connected()
    async with writer.register(an_entry(1, service="shop-a"), an_entry(2, service="stock")):
        shops = await reader.subscribe_matching("shop-*")
        assert [key.name for key in shops.services] == ["shop-a"]
        (shop,) = shops.services.values()
        assert shop.pick().port == 1
        async with writer.register(an_entry(3, service="shop-b")):
            services = await asyncio.wait_for(shops.wait_for(lambda s: len(s) == 2), TIMEOUT)
            await services[key_of("shop-b")].wait_for(lambda instances: [i.port for i in instances] == [3])
            # Subscribing by name returns the same subscription object.
            assert await reader.subscribe("shop-b") is services[key_of("shop-b")]
            reader.unfollow(key_of("shop-b"))
            assert key_of("shop-b") in shops.services
            break_connections(registry)
            writer.put(an_entry(4, service="shop-b"))
            await services[key_of("shop-b")].wait_for(lambda instances: len(instances) == 2)
        writer.drop(an_entry(4, service="shop-b").ref)
        await asyncio.wait_for(services[key_of("shop-b")].wait_for(lambda instances: not instances), TIMEOUT)
        registry.core.subscriptions.end_initial_sync()
        registry.core._cleaned_up_at = float("-inf")
        await asyncio.wait_for(shops.wait_for(lambda s: len(s) == 1), TIMEOUT)
        reader.unfollow_matching(shops.pattern)
        assert not reader.session.views
        await until(lambda: registry.core.subscriptions.subscription_count == 0)
    assert registry.core.subscriptions.pattern_count == 0


async def test_rejected_pattern_subscription_raises_an_error(start):
    registry = await start(max_patterns=1, max_subscriptions=1)
    client = await registry.client()
    async with client.register(an_entry(1, service="a"), an_entry(2, service="b")):
        with pytest.raises(Problem, match="--max-subscriptions"):
            await client.subscribe_matching("*")
        assert not client.session.patterns
        some = client.follow_matching(Pattern(service="*"))
        await asyncio.wait_for(some.wait_for(lambda s: len(s) == 1 and some.problem is not None), TIMEOUT)
        with pytest.raises(Problem, match="--max-patterns"):
            await client.subscribe_matching("b*")
        with pytest.raises(Problem, match="invalid pattern"):
            await client.subscribe_matching("a b")
    with pytest.raises(Problem, match="invalid namespace"):
        await client.subscribe_matching("a", namespace="*")


async def test_pattern_subscription_supports_async_iteration(registry):
    reader, writer = await registry.client(), await registry.client()
    matching = await reader.subscribe_matching("*", group="*")
    seen = []
    async with asyncio.timeout(TIMEOUT):
        async for services in matching:
            seen.append({str(key) for key in services})
            if len(services) == 2:
                break
            port = len(services) + 1
            writer.put(an_entry(port, service=f"s{port}", group=f"g{port}"))
    assert seen[0] == set()
    assert seen[-1] == {"public/g1@@s1", "public/g2@@s2"}
