"""The time and memory limits of connections to a gRPC port."""

import asyncio

import grpc
import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import PingAckReceived, ResponseReceived
from h2.settings import SettingCodes
from tests.support.nacos.grpc_client import (
    TIMEOUT,
    an_instance,
    connected,
    decode_nacos_message,
    encode_nacos_message,
)
from tests.support.network.raw_clients import read_metric_value
from tests.support.timeouts import until

from rollbook_common.grpc.http2 import DEFAULT_WINDOW
from rollbook_registry.transport.core import incomplete_grpc_messages
from rollbook_registry.transport.core.incomplete_grpc_messages import IncompleteMessages
from rollbook_registry.transport.core.unsent_responses import MAX_BYTES_PER_CONNECTION
from rollbook_registry.transport.grpc import backpressure, connection

pytestmark = pytest.mark.slow

MIB = 1024 * 1024


class Sender:
    def __init__(self):
        self.refused = []

    def refuse_message(self, call, _):
        self.refused.append(call)


class Call:
    is_finished = False
    client_ip = ""


def make_client(**settings):
    client = H2Connection(H2Configuration(header_encoding="utf-8"))
    client.initiate_connection()
    client.update_settings({SettingCodes[name]: value for name, value in settings.items()})
    return client


def start_call(client, stream_id, path):
    headers = {
        ":method": "POST",
        ":scheme": "http",
        ":path": path,
        ":authority": "x",
        "content-type": "application/grpc",
    }
    client.send_headers(stream_id, headers.items())


def send_call(client, stream_id, path, data, *, end=False):
    start_call(client, stream_id, path)
    client.send_data(stream_id, b"\0" + len(data).to_bytes(4) + data, end_stream=end)


async def receive_error(raw, client):
    """Return the gRPC status and error message of the first call that ends without a response body."""
    await raw.say(client.data_to_send())
    while True:
        for event in client.receive_data(await asyncio.wait_for(raw.reader.read(65536), TIMEOUT)):
            if isinstance(event, ResponseReceived) and "grpc-status" in (headers := dict(event.headers)):
                return headers["grpc-status"], headers["grpc-message"]


def test_incomplete_messages_have_a_time_limit():
    messages, sender = IncompleteMessages(10.0), Sender()
    first, second, finished = Call(), Call(), Call()
    messages.add_message(first, sender, 0.0)
    messages.add_message(finished, sender, 0.0)
    messages.add_message(second, sender, 5.0)
    messages.add_message(first, sender, 9.0)  # More data does not extend the deadline.
    messages.remove_message(finished)
    assert messages.refuse_slow_messages(9.9) == 0
    assert messages.refuse_slow_messages(10.0) == 1
    assert (sender.refused, len(messages)) == ([first], 1)


def test_incomplete_messages_have_a_memory_limit(monkeypatch):
    monkeypatch.setattr(incomplete_grpc_messages, "MAX_BYTES_PER_ADDRESS", 10)
    monkeypatch.setattr(incomplete_grpc_messages, "MAX_BYTES", 15)
    messages, calls = IncompleteMessages(10.0), [Call() for _ in range(4)]
    room = []
    for call, address, size in zip(calls, "aabb", (10, 1, 5, 1), strict=True):
        call.client_ip = address
        messages.add_message(call, Sender(), 0.0)
        room.append(messages.update_size(call, size))
        if not room[-1]:
            messages.remove_message(call)
    assert room == [True, False, True, False]
    for call in calls:
        messages.remove_message(call)
    assert (messages._bytes, dict(messages._address_bytes)) == (0, {})


async def test_complete_message_in_an_unfinished_request_uses_the_memory_limit(start, connect, monkeypatch):
    monkeypatch.setattr(incomplete_grpc_messages, "MAX_BYTES_PER_ADDRESS", 1000)
    registry = await start(nacos_grpc=True, grpc_port=0)
    raw = await connect(registry.server.grpc_port)
    client = make_client()
    send_call(client, 1, "/Request/request", bytes(1001))
    assert await receive_error(raw, client) == (
        "8",
        "the memory limit for incomplete messages has been reached",
    )


def large_config(n):
    return {"dataId": f"large-{n}", "group": "DEFAULT_GROUP", "content": f"{n:08}" * (MIB // 8)}


@pytest.mark.parametrize("count", [10, pytest.param(100, marks=pytest.mark.thorough)])
async def test_parallel_large_reads_and_writes_all_succeed(start, count):
    registry = await start(nacos_grpc=True, grpc_port=0)
    async with connected(registry.server.grpc_port) as raw:
        request = raw.channel.unary_unary("/Request/request")
        writes = [
            request(encode_nacos_message("ConfigPublishRequest", **large_config(n))) for n in range(count)
        ]
        assert {decode_nacos_message(await write)[1]["resultCode"] for write in writes} == {200}
        query = {"group": "DEFAULT_GROUP"}
        reads = [
            request(encode_nacos_message("ConfigQueryRequest", dataId=f"large-{n}", **query))
            for n in range(count)
        ]
        for n, read in enumerate(reads):
            assert decode_nacos_message(await read)[1]["content"] == large_config(n)["content"]


@pytest.mark.parametrize("size", [MIB, 60_000])
@pytest.mark.parametrize("is_store_slow", [False, True])
async def test_responses_are_not_queued_until_the_client_reads(
    start, connect, monkeypatch, is_store_slow, size
):
    registry = await start(nacos_grpc=True, grpc_port=0)
    await registry.exchange("PUT", "/configs/large-0", data="a" * size)
    center, calls = registry.server.configs, 200
    if is_store_slow:
        # All handlers start while there is room, and then resume in the same event loop iteration.
        all_started, read_config = asyncio.Barrier(calls), center.read_config

        async def read_slowly(*arguments, **options):
            await all_started.wait()
            monkeypatch.setattr(center, "read_config", read_config)
            return await read_config(*arguments, **options)

        monkeypatch.setattr(center, "read_config", read_slowly)
    raw = await connect(registry.server.grpc_port)
    client = make_client(INITIAL_WINDOW_SIZE=0)
    send_call(client, 1, "/BiRequestStream/requestBiStream", encode_nacos_message("ConnectionSetupRequest"))
    query = encode_nacos_message("ConfigQueryRequest", dataId="large-0", group="DEFAULT_GROUP")
    for n in range(calls):
        send_call(client, 3 + 2 * n, "/Request/request", query, end=True)
    await raw.say(client.data_to_send())
    (server,) = await until(lambda: registry.server.nacos_grpc._port.connections)
    queues = registry.server.connection_monitor.unsent._waiting
    await until(lambda: len(queues.get(server, ())) + len(server._framing._blocked) >= calls)
    assert server._framing.count_unsent_responses() <= MAX_BYTES_PER_CONNECTION + 2 * MIB

    # Canceling the calls whose responses are queued makes room for the next ones.
    waiting = len(queues[server])
    for stream_id in list(server._framing._blocked):
        if stream_id != 1:
            client.reset_stream(stream_id)
    await raw.say(client.data_to_send())
    await until(lambda: len(queues[server]) < waiting)


async def make_round_trip(raw, client):
    """Send the client's output, and return the events with which the server reacts to all of it."""
    events = []
    # The server can acknowledge the first ping before it has reacted to data from the same read.
    for _ in range(2):
        client.ping(bytes(8))
        await raw.say(client.data_to_send())
        received = []
        while not any(isinstance(event, PingAckReceived) for event in received):
            data = await asyncio.wait_for(raw.reader.read(65536), TIMEOUT)
            assert data, "the server closed the connection"
            received += client.receive_data(data)
        events += received
    return events


def send_what_fits(client, stream_id, data):
    """Send as much as flow control allows, and return the rest."""
    while data and (room := min(client.local_flow_control_window(stream_id), 16_384)):
        client.send_data(stream_id, data[:room])
        data = data[room:]
    return data


LARGE_MESSAGE = b"\0" + (900_000).to_bytes(4) + bytes(900_000)


@pytest.mark.parametrize("path", ["/Request/request", "/BiRequestStream/requestBiStream"])
async def test_large_upload_takes_two_round_trips(start, connect, path):
    registry = await start(nacos_grpc=True, grpc_port=0)
    raw, client = await connect(registry.server.grpc_port), make_client()
    start_call(client, 1, path)
    unsent, round_trips = send_what_fits(client, 1, LARGE_MESSAGE), 1
    while unsent:
        await make_round_trip(raw, client)
        unsent, round_trips = send_what_fits(client, 1, unsent), round_trips + 1
    assert round_trips == 2


async def test_queued_upload_receives_its_window_only_when_it_is_admitted(start, connect, monkeypatch):
    monkeypatch.setattr(backpressure, "MAX_UPLOAD_BYTES", MIB)
    registry = await start(nacos_grpc=True, grpc_port=0)
    raw, client = await connect(registry.server.grpc_port), make_client()
    for stream_id in (1, 3):
        start_call(client, stream_id, "/Request/request")
        client.send_data(stream_id, LARGE_MESSAGE[:1000])
    await make_round_trip(raw, client)
    assert client.local_flow_control_window(3) == DEFAULT_WINDOW - 1000
    client.reset_stream(1)
    await make_round_trip(raw, client)
    assert client.local_flow_control_window(3) == len(LARGE_MESSAGE) - 1000


async def test_memory_limit_applies_within_an_enlarged_window(start, connect, monkeypatch):
    monkeypatch.setattr(incomplete_grpc_messages, "MAX_BYTES_PER_ADDRESS", 200_000)
    registry = await start(nacos_grpc=True, grpc_port=0)
    raw, client = await connect(registry.server.grpc_port), make_client()
    start_call(client, 1, "/Request/request")
    unsent = send_what_fits(client, 1, LARGE_MESSAGE[:-1])
    await make_round_trip(raw, client)
    assert not send_what_fits(client, 1, unsent)
    assert "memory limit" in (await receive_error(raw, client))[1]
    assert len(registry.server.nacos_grpc._port.incomplete_messages) == 0


def test_large_requests_are_admitted_in_order():
    queue, limit = backpressure.UploadQueue(), backpressure.MAX_UPLOAD_BYTES
    first, second, third, fourth = (Call() for _ in range(4))
    assert queue.admit(first, limit + 1)
    assert not any(queue.admit(call, limit // 2) for call in (second, third, fourth))
    assert queue.release(second) == []
    assert queue.release(first) == [third, fourth]
    assert queue.admit(fourth, limit // 2)


MESSAGE = (
    b"\0"
    + len(encode_nacos_message("ServerCheckRequest")).to_bytes(4)
    + encode_nacos_message("ServerCheckRequest")
)


@pytest.mark.parametrize(
    ("path", "data", "error"),
    [
        ("/Request/request", b"", "a unary call must have one message, but has none"),
        ("/Request/request", MESSAGE * 2, "a unary call must have one message, but has several"),
        ("/Request/request", MESSAGE[:3], "the request ended in the middle of a message"),
        ("/Request/request", MESSAGE[:-1], "the request ended in the middle of a message"),
        ("/Request/request", MESSAGE + MESSAGE[:-1], "the request ended in the middle of a message"),
        ("/BiRequestStream/requestBiStream", MESSAGE[:-1], "the request ended in the middle of a message"),
    ],
)
async def test_malformed_request_fails(start, connect, path, data, error):
    registry = await start(nacos_grpc=True, grpc_port=0)
    raw = await connect(registry.server.grpc_port)
    client = make_client()
    start_call(client, 1, path)
    client.send_data(1, data, end_stream=True)
    assert await receive_error(raw, client) == ("13", error)
    assert len(registry.server.nacos_grpc._port.incomplete_messages) == 0


async def test_request_that_never_arrives_is_rejected(start):
    registry = await start(nacos_grpc=True, grpc_port=0, request_timeout=0.2)
    async with connected(registry.server.grpc_port) as raw:
        call = raw.channel.stream_unary("/Request/request")()
        with pytest.raises(grpc.aio.AioRpcError, match="timed out waiting for the rest") as ended:
            await call
        assert ended.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert (await raw.ask("HealthCheckRequest"))[0] == "HealthCheckResponse"


async def test_error_for_an_unknown_method_names_it(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    async with connected(registry.server.grpc_port) as raw:
        with pytest.raises(grpc.aio.AioRpcError, match="/Request/other") as ended:
            await raw.channel.unary_unary("/Request/other")(b"", timeout=TIMEOUT)
        assert ended.value.code() is grpc.StatusCode.UNIMPLEMENTED


async def test_client_with_a_zero_flow_control_window_is_disconnected(start, connect):
    registry = await start(nacos_grpc=True, grpc_port=0, write_timeout=0.4)
    raw = await connect(registry.server.grpc_port)
    setup = encode_nacos_message("ConnectionSetupRequest", abilityTable={})
    client = make_client(INITIAL_WINDOW_SIZE=0)
    send_call(client, 1, "/BiRequestStream/requestBiStream", setup)
    await raw.say(client.data_to_send())
    await raw.closed()
    assert read_metric_value(registry, "rollbook_connections_closed_total", reason="not_reading") == 1


async def test_connection_without_calls_is_closed(start, monkeypatch):
    registry = await start(nacos_grpc=True, grpc_port=0)
    port = registry.server.nacos_grpc._port
    async with connected(registry.server.grpc_port) as raw:
        raw.call.cancel()
        await until(lambda: not len(registry.server.nacos_grpc))
        (idle,) = port.connections
        port.check_connections(idle.idle_since + connection.IDLE_TIMEOUT + 1)
        await until(lambda: not port.connections)
        assert (await raw.ask("ServerCheckRequest"))[0] == "ServerCheckResponse", (
            "the client should reconnect"
        )


async def test_large_list_reaches_its_subscriber(start):
    """The list is larger than the client's HTTP/2 flow control windows."""
    registry = await start(nacos_grpc=True, grpc_port=0)
    async with connected(registry.server.grpc_port) as raw, connected(registry.server.grpc_port) as other:
        await raw.subscribe()
        instances = [an_instance(port, metadata={"x": "y" * 4000}) for port in range(1, 301)]
        await other.about("BatchInstanceRequest", type="batchRegisterInstance", instances=instances)
        assert len((await raw.pushed())["hosts"]) == 300
