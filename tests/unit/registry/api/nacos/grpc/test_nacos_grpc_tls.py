"""Tests for TLS on the Nacos gRPC port, including TLS and plaintext clients that share the port."""

import contextlib

import grpc
import pytest
from tests.support.nacos.grpc_client import RawGrpcClient, connected, ports
from tests.support.network.certificates import Authority
from tests.support.network.raw_clients import read_metric_value
from tests.support.timeouts import until

pytestmark = pytest.mark.timeout(300, method="thread")  # uvloop swallows exceptions from signal handlers
LOOPS = ("asyncio", "uvloop")


@pytest.fixture
def tls(tmp_path):
    return Authority(tmp_path)


async def get_error_code(raw):
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await raw.ask("ServerCheckRequest")
    await raw.close()
    return caught.value.code()


@pytest.mark.slow
async def test_client_registers_and_gets_pushes_over_tls(start, tls):
    registry = await start(nacos_grpc=True, grpc_port=0)
    port = registry.server.grpc_port
    async with connected(port, tls) as publisher, connected(port, tls) as subscriber:
        await subscriber.subscribe()
        await publisher.register(8080)
        assert ports(await subscriber.pushed()) == [8080]
    assert await get_error_code(RawGrpcClient(port)) is grpc.StatusCode.UNAVAILABLE


async def test_renewed_certificate_is_used_for_new_connections(start, tls, tmp_path):
    certificate_file, key_file = tls.issue()
    registry = await start(
        nacos_grpc=True, grpc_port=0, tls_certificate_file=certificate_file, tls_key_file=key_file
    )
    port = registry.server.grpc_port
    other = Authority(tmp_path, "other")
    async with connected(port, tls) as before:
        other.issue(into=certificate_file.parent)
        async with connected(port, other):
            assert await get_error_code(RawGrpcClient(port, authority=tls)) is grpc.StatusCode.UNAVAILABLE
            assert (await before.register(8080))[0] == "InstanceResponse"


async def test_tls_and_plaintext_share_a_port(start, tls):
    registry = await start(nacos_grpc=True, grpc_port=0, tls_required=False)
    port = registry.server.grpc_port
    async with contextlib.AsyncExitStack() as stack:
        secure = await stack.enter_async_context(connected(port, tls))
        plain = await stack.enter_async_context(connected(port))
        await secure.subscribe()
        await plain.register(8080)
        assert ports(await secure.pushed()) == [8080]
        assert read_metric_value(registry, "rollbook_connections_in_clear", port="grpc") == 1
    del secure, plain
    await until(lambda: read_metric_value(registry, "rollbook_connections_in_clear", port="grpc") == 0)


async def test_tls_can_be_required(start, tls):
    registry = await start(nacos_grpc=True, grpc_port=0, tls_required=True)
    async with connected(registry.server.grpc_port, tls):
        pass
    with pytest.raises(grpc.aio.AioRpcError, match="--tls-required"):
        await RawGrpcClient(registry.server.grpc_port).ask("ServerCheckRequest")
