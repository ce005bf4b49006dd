"""Official clients and frameworks receive long instance lists, compressed if they accept gzip."""

from __future__ import annotations

import asyncio

import pytest

from rollbook import Client, Entry
from sdks import GRPC
from sdks.frameworks import APPLICATION_LEVEL, INTERFACE_LEVEL, Applications, wait_for_providers

PADDING = "x" * 10_000


@pytest.mark.parametrize("size", [200, 1200])
@pytest.mark.parametrize("kind", GRPC)
async def test_client_receives_a_long_list_and_its_changes(
    registry, own_clients, start_proxy, service, kind, size
):
    proxy = await start_proxy(registry)
    caller = await own_clients.start_client(kind, server=proxy.server, request_timeout_ms=30_000)
    entries = [Entry(service=service, ip="127.0.0.1", port=port) for port in range(1, size + 2)]
    async with Client(registry.address, http_port=registry.http_port) as provider:
        provider.put(*entries[:-1])
        await registry.wait_for_native_instances(service, lambda found: len(found) == size)
        await caller.subscribe(service)
        assert len(await caller.select(service)) == size
        provider.put(entries[-1])
        await caller.sees_ports(service, *range(1, size + 2))
    # The client has received at least two lists, in which an instance takes over 300 bytes without gzip.
    bytes_per_instance = proxy.forwarded_bytes / size
    assert bytes_per_instance > 600 if kind == "go" else bytes_per_instance < 150


@pytest.mark.thorough
@pytest.mark.timeout(900)
@pytest.mark.parametrize("discovery", [APPLICATION_LEVEL, INTERFACE_LEVEL], ids=["application", "interface"])
async def test_dubbo_consumer_follows_compressed_lists(start_registry, start_proxy, tmp_path, discovery):
    registry, clients = await start_registry()
    clients.require("dubbo")
    proxy = await start_proxy(registry)
    long_metadata = {"dubbo.labels": f"padding={PADDING}"}
    async with (
        Applications(registry.server, tmp_path) as providers,
        Applications(proxy.server, tmp_path) as consumers,
    ):
        first, _ = await asyncio.gather(*(providers.provider(n, long_metadata) for n in ("a", "b")))
        consumer = await consumers.consumer(discovery)
        await wait_for_providers(consumer, "a", "b")
        before = proxy.forwarded_bytes
        await first.kill()
        await wait_for_providers(consumer, "b")
        await providers.provider("c", long_metadata)
        await wait_for_providers(consumer, "b", "c")
    # Without gzip, the two pushes would contain the padding at least three times.
    assert proxy.forwarded_bytes - before < 2 * len(PADDING)
