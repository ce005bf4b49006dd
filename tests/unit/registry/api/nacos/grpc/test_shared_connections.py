"""A second client on one gRPC connection is rejected, unless it can belong to the same process."""

import asyncio

import grpc
import pytest
from tests.support.nacos.grpc_client import RawGrpcClient, an_instance, connected, encode_nacos_message, ports
from tests.support.timeouts import TIMEOUT

from rollbook_registry.transport.grpc.connection import GrpcServerConnection

pytestmark = pytest.mark.slow

JAVA, GO = "Nacos-Java-Client:v2.5.1", "Nacos-Go-Client:v2.3.2"
PYTHON_2, PYTHON_3 = "Nacos-Python-Client:v2.0.0", "Nacos-Python-Client:v3.2.0"


@pytest.fixture
async def registry(start):
    return await start(nacos_grpc=True, grpc_port=0, check_type="none")


@pytest.fixture
def proxied(monkeypatch):
    """Hide the HTTP/2 setting that identifies the test's gRPC library, as a proxy does."""
    monkeypatch.setattr(GrpcServerConnection, "is_from_grpc_core", False)


@pytest.mark.usefixtures("proxied")
@pytest.mark.parametrize(
    ("first", "second", "second_ip"),
    [
        (PYTHON_2, PYTHON_2, "10.0.0.2"),
        (PYTHON_2, GO, ""),
        (JAVA, JAVA, "10.0.0.1"),
        (GO, GO, ""),
        (PYTHON_3, PYTHON_3, "10.0.0.1"),
    ],
)
async def test_a_second_clients_stream_is_rejected(registry, first, second, second_ip):
    async with connected(registry.server.grpc_port, client_ip="10.0.0.1", clientVersion=first) as raw:
        await raw.register(1)
        stream = raw.call
        with pytest.raises(grpc.aio.AioRpcError, match=r"9848 .* needs TCP forwarding"):
            await raw.set_up(client_ip=second_ip, clientVersion=second)
        raw.call = stream
        assert ports((await raw.subscribe())[1]["serviceInfo"]) == [1]
    assert [r.setting for r in registry.server.api.metrics.rejections.list_rejections()] == ["--grpc-port"]


async def test_requests_from_another_host_are_rejected(registry):
    async with connected(registry.server.grpc_port, client_ip="10.0.0.1") as raw:
        await raw.register(1)
        with pytest.raises(grpc.aio.AioRpcError, match="needs TCP forwarding"):
            await raw.send(encode_nacos_message("ServerCheckRequest", "10.0.0.2"))
        for action in ("registerInstance", "deregisterInstance"):
            kind, body = await raw.about(
                "InstanceRequest", client_ip="10.0.0.2", type=action, instance=an_instance(2)
            )
            assert kind == "ErrorResponse"
            assert "needs TCP forwarding" in body["message"]
        assert ports((await raw.subscribe())[1]["serviceInfo"]) == [1]


@pytest.mark.usefixtures("proxied")
async def test_only_one_of_two_clients_that_start_together_is_admitted(registry, monkeypatch):
    monkeypatch.setattr("rollbook_registry.api.nacos.grpc.unary_calls.SETUP_REQUEST_WAIT", 3600.0)
    sleep, is_waiting, wait_is_over = asyncio.sleep, asyncio.Event(), asyncio.Event()

    async def sleep_under_control(seconds):
        if not 3000 < seconds < 3600:
            return await sleep(seconds)
        is_waiting.set()
        return await wait_is_over.wait()

    monkeypatch.setattr(asyncio, "sleep", sleep_under_control)
    raw = RawGrpcClient(registry.server.grpc_port)
    assert (await raw.ask("ServerCheckRequest"))[0] == "ServerCheckResponse"
    second = asyncio.create_task(raw.ask("ServerCheckRequest"))
    await asyncio.wait_for(is_waiting.wait(), TIMEOUT)
    await raw.set_up(clientVersion=JAVA)
    wait_is_over.set()
    with pytest.raises(grpc.aio.AioRpcError, match="needs TCP forwarding"):
        await second
    await raw.close()


@pytest.mark.parametrize("version", [PYTHON_2, PYTHON_3])
async def test_python_clients_in_one_process_can_share_a_connection(registry, version):
    client = {"client_ip": "10.0.0.1", "clientVersion": version}
    async with connected(registry.server.grpc_port, **client, labels={"module": "naming"}) as raw:
        streams = [raw.call]
        for module in ("config", "naming"):
            assert (await raw.send(encode_nacos_message("ServerCheckRequest", "10.0.0.1")))[
                0
            ] == "ServerCheckResponse"
            assert (await raw.set_up(**client, labels={"module": module}))[0] == "SetupAckRequest"
            streams.append(raw.call)
    assert registry.server.api.metrics.rejections.list_rejections() == []


@pytest.mark.usefixtures("proxied")
async def test_a_request_that_a_proxy_separates_from_its_stream_receives_the_advice(registry):
    async with connected(registry.server.grpc_port, clientVersion=JAVA):
        separate = RawGrpcClient(registry.server.grpc_port)
        kind, body = await separate.register(1)
        await separate.close()
    assert (kind, body["errorCode"]) == ("ErrorResponse", 301)
    assert body["message"].startswith("Connection is unregistered.")
    assert "needs TCP forwarding" in body["message"]
    assert registry.server.api.metrics.rejections.list_rejections() == []
