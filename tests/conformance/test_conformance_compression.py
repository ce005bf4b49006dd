"""Official clients and frameworks receive long lists and configurations, compressed if they accept gzip."""

import asyncio
import itertools

import pytest
from tests.support.nacos.grpc_client import connected

from rollbook import Client, Entry
from rollbook.model.limits import MAX_CONFIG_BYTES
from sdks import GRPC, KINDS
from sdks.frameworks import APPLICATION_LEVEL, INTERFACE_LEVEL, Applications, wait_for_providers
from sdks.registry_process import GRPC_PORT_OFFSET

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


def make_largest_content(version):
    lines = (f'key-{number}: "杭州 😀 {version}"\r\n' for number in itertools.count())
    text = "".join(itertools.islice(lines, 30_000))
    return text + "#" * (MAX_CONFIG_BYTES - len(text.encode()))


@pytest.mark.parametrize("kind", KINDS)
async def test_client_receives_the_largest_configuration_and_its_change(
    registry, own_clients, start_proxy, service, kind
):
    proxy = await start_proxy(registry)
    reader = await own_clients.start_client(kind, server=proxy.server, request_timeout_ms=30_000)
    # Only a configuration that has several listeners is compressed.
    async with connected(registry.http_port + GRPC_PORT_OFFSET) as other:
        keep_alive = asyncio.create_task(other.keep_alive())
        key = {"dataId": service, "group": "DEFAULT_GROUP"}
        await other.ask("ConfigBatchListenRequest", listen=True, configListenContexts=[key])
        await other.ask("ConfigPublishRequest", content="small", **key)
        await reader.listen_config(service)
        await reader.sees_text(service, "small")
        for version in range(2):
            text = make_largest_content(version)
            assert len(text.encode()) == MAX_CONFIG_BYTES
            await other.ask("ConfigPublishRequest", content=text, **key)
            await reader.sees_text(service, text)
            if version == 0:
                is_compressed = proxy.forwarded_bytes < MAX_CONFIG_BYTES
                assert is_compressed == (kind in {"python", "java", "java3"})
        assert await reader.get_config(service) == text
        keep_alive.cancel()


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
