"""UDP pushes reach Nacos 1 clients immediately, and lost datagrams are retransmitted."""

import secrets

import pytest

from sdks import HTTP, entry, until


@pytest.fixture(params=HTTP)
def http_kind(request):
    return request.param


async def wait_for_poll(proxy, polls):
    """Wait for the client's next poll, after which it will not poll again for 10 seconds."""

    async def seen():
        return proxy.polls

    return await until(seen, lambda n: n > polls)


async def test_a_change_is_pushed_without_a_poll(
    registry, client_pool, own_clients, start_proxy, service, http_kind
):
    proxy = await start_proxy(registry)
    client = await own_clients.start_client(http_kind, server=proxy.server)
    publisher = await client_pool.client("go", "publishes")
    await client.subscribe(service)
    await publisher.register(service, entry(1))
    await client.sees_ports(service, 1)
    polls = await wait_for_poll(proxy, proxy.polls)
    for port in (2, 3):
        await publisher.register(service, entry(port))
        await client.sees_ports(service, port)
        assert proxy.polls == polls, "the client polled instead of receiving a push"
    assert proxy.pushes >= 2
    await publisher.deregister(service, entry(3))


async def test_a_long_list_is_pushed_compressed(
    registry, client_pool, own_clients, start_proxy, service, http_kind
):
    proxy = await start_proxy(registry)
    client = await own_clients.start_client(http_kind, server=proxy.server)
    publisher = await client_pool.client("go", "publishes")
    await client.subscribe(service)
    await publisher.register(service, entry(1))
    await client.sees_ports(service, 1)
    polls = await wait_for_poll(proxy, proxy.polls)
    many = [entry(port, metadata={"filler": "x" * 50}) for port in range(1, 21)]
    await publisher.batch(service, *many)
    await client.sees_ports(service, *range(1, 21))
    assert proxy.polls == polls, "the client polled instead of receiving a push"
    await publisher.deregister(service, entry(1))


async def test_lost_datagram_is_retransmitted(start_registry, start_proxy, service, http_kind):
    registry, client_pool = await start_registry("--udp-retry", "1s")
    proxy = await start_proxy(registry)
    client, publisher = (
        await client_pool.start_client(http_kind, server=proxy.server),
        await client_pool.start_client("go"),
    )
    await client.subscribe(service)
    await publisher.register(service, entry(1))
    await client.sees_ports(service, 1)
    polls = await wait_for_poll(proxy, proxy.polls)
    proxy.lose = 1
    await publisher.register(service, entry(2))
    await client.sees_ports(service, 2)
    assert proxy.lose == 0
    assert proxy.polls == polls, "the client polled instead of receiving a push"
    # A retransmission always contains the latest instance list.
    received = [s.addresses for s in client.seen(service)]
    assert received[-2:] == [["10.20.30.40:1"], ["10.20.30.40:2"]]


async def test_acknowledged_push_is_not_retransmitted(start_registry, start_proxy, service, http_kind):
    registry, client_pool = await start_registry("--udp-retry", "1s")
    proxy = await start_proxy(registry)
    client, publisher = (
        await client_pool.start_client(http_kind, server=proxy.server),
        await client_pool.start_client("go"),
    )
    await client.subscribe(service)
    await publisher.register(service, entry(1))
    await client.sees_ports(service, 1)
    await wait_for_poll(proxy, proxy.polls)
    pushes = proxy.pushes
    await publisher.register(service, entry(2))
    await client.sees_ports(service, 2)
    # Any retransmission would arrive before the next poll.
    await wait_for_poll(proxy, proxy.polls)
    assert proxy.pushes == pushes + 1


async def test_a_list_that_exceeds_a_datagram_is_polled(start_registry, service, http_kind):
    registry, client_pool = await start_registry()
    client, publisher = await client_pool.start_client(http_kind), await client_pool.start_client("go")
    await client.subscribe(service)
    await publisher.register(service, entry(1))
    await client.sees_ports(service, 1)
    # Random data can't be compressed.
    many = [entry(port, metadata={"filler": secrets.token_hex(64)}) for port in range(1, 1501)]
    await publisher.batch(service, *many)
    await client.sees(service, lambda seen: len(seen.hosts) == len(many))
    assert len(await registry.native_instances(service)) == len(many)
