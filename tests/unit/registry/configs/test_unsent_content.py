"""Readers that stall cannot exhaust the registry's memory, or keep other readers waiting for long."""

import asyncio
import contextlib
import json
import socket

import h2.connection
import pytest
from tests.support.nacos.grpc_client import connected, encode_nacos_message
from tests.support.network.raw_clients import connector, read_metric_value
from tests.support.network.websocket_frames import UPGRADE, encode_client_frame
from tests.support.timeouts import NEVER, until

from rollbook import protocol
from rollbook.model.configs import make_config_key
from rollbook_registry.configs import content_encoder
from rollbook_registry.configs.core.shared_encodings import MAX_CACHED_BYTES, MAX_UNSENT_CONFIG_BYTES
from rollbook_registry.configs.core.write_request import Author

pytestmark = pytest.mark.slow

LOOPS = ("uvloop",)

SIZE = 1_000_000
READERS = 30
HTTP_READ = b"GET /nacos/v2/cs/config?dataId=%d&group=G HTTP/1.1\r\nHost: localhost\r\n\r\n"


def make_content(number):
    return f"{number:04}" * (SIZE // 4)


def shrink_send_buffers(registry):
    """Prevent the kernel from buffering a whole response, which it would do on the loopback interface."""
    for connection in registry.server.connection_monitor.limiter:
        connection.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)


async def stall_over_http(registry, connect, number):
    raw = await connect(registry.server.http_port, limit=1024)
    await raw.say(b"GET /v1/ping HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await raw.answer()
    shrink_send_buffers(registry)
    await raw.say(HTTP_READ % number)


async def stall_over_grpc(registry, connect, number, **fields):
    """Send a query, and never enlarge the flow control window."""
    http2, raw = h2.connection.H2Connection(), await connect(registry.server.grpc_port)
    http2.initiate_connection()
    query = encode_nacos_message("ConfigQueryRequest", dataId=str(number), group="G", **fields)
    for stream, path, message in (
        (1, "/BiRequestStream/requestBiStream", encode_nacos_message("ConnectionSetupRequest")),
        (3, "/Request/request", query),
    ):
        http2.send_headers(
            stream,
            [
                (":method", "POST"),
                (":scheme", "http"),
                (":authority", "localhost"),
                (":path", path),
                ("content-type", "application/grpc"),
            ],
        )
        http2.send_data(stream, b"\0" + len(message).to_bytes(4) + message, end_stream=stream == 3)
    await raw.say(http2.data_to_send())


async def stall_with_request_id(registry, connect, number):
    await stall_over_grpc(registry, connect, 0, requestId=str(number))


async def stall_in_session(registry, connect, number):
    raw = await connect(registry.server.session_port, limit=1024)
    await raw.say(UPGRADE.replace(b"Host: x", b"Host: localhost"))
    await raw.reader.readuntil(b"\r\n\r\n")
    shrink_send_buffers(registry)
    codec = protocol.FrameCodec(protocol.JSON_SUBPROTOCOL)
    for frame in (
        protocol.Attach(lease=f"lease-{number}"),
        protocol.SubscribeConfig(id=1, namespace="public", group="G", data_id=str(number)),
    ):
        await raw.say(encode_client_frame(1, codec.encode_frame(frame)))


async def read_over_every_protocol(registry, data_id):
    async def read_over_http():
        text = await registry.text(f"/nacos/v3/client/cs/config?dataId={data_id}&group=G")
        return json.loads(text)["data"]["content"]

    async def read_over_grpc():
        async with connected(registry.server.grpc_port) as raw:
            _, response = await raw.ask("ConfigQueryRequest", dataId=data_id, group="G", requestId="mine")
            assert response["requestId"] == "mine"
            return response["content"]

    async def read_in_session():
        session = await registry.open_raw_session()
        await session.attach(lease="reader")
        await session.say(protocol.SubscribeConfig(id=1, namespace="public", group="G", data_id=data_id))
        return (await session.hear(protocol.Config)).text

    return await asyncio.gather(read_over_http(), read_over_grpc(), read_in_session())


async def publish_contents(registry):
    for number in range(READERS + 1):
        key = make_config_key(str(number), group="G")
        await registry.server.configs.writer.publish(key, make_content(number).encode(), author=Author("x"))


@pytest.mark.parametrize("stall", [stall_over_http, stall_over_grpc, stall_with_request_id, stall_in_session])
async def test_stalled_readers_are_disconnected_when_too_much_content_is_unsent(start, stall, monkeypatch):
    registry = await start(nacos_grpc=True, grpc_port=0, write_timeout=NEVER)
    encodings, monitor = registry.server.configs.encodings, registry.server.connection_monitor
    await publish_contents(registry)
    async with connector() as connect:
        # Stop the checks, so that the limit alone determines how much is encoded.
        with monkeypatch.context() as patch:
            patch.setattr(monitor, "has_too_much_unsent", lambda: False)
            patch.setattr(content_encoder, "RETRY_DELAY", NEVER)
            for number in range(READERS):
                await stall(registry, connect, number)
            await until(lambda: len(encodings._waiting) + len(monitor.limiter._not_reading) == READERS)
            assert MAX_UNSENT_CONFIG_BYTES < encodings.cached_bytes < MAX_UNSENT_CONFIG_BYTES + 2.1 * SIZE

            # Other readers are served even while the stalled readers stay connected.
            patch.setattr(content_encoder, "RETRY_DELAY", 0.01)
            encodings._check_for_room()
            assert await read_over_every_protocol(registry, str(READERS)) == [make_content(READERS)] * 3
        await until(lambda: not (encodings._waiting or encodings.release_sent()))
        assert read_metric_value(registry, "rollbook_connections_closed_total", reason="not_reading") > 0


async def test_sent_content_is_released_even_if_its_connection_stays_open(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    encodings = registry.server.configs.encodings
    await publish_contents(registry)
    async with connector() as connect, contextlib.AsyncExitStack() as stack:
        for number in range(READERS // 2):
            http = await connect(registry.server.http_port)
            await http.say(HTTP_READ % number)
            assert (await http.answer())[0] == 200
            grpc = await stack.enter_async_context(connected(registry.server.grpc_port))
            assert (await grpc.ask("ConfigQueryRequest", dataId=str(number), group="G"))[1]["content"]
            session = await registry.open_raw_session()
            await session.attach(lease=f"lease-{number}")
            frame = protocol.SubscribeConfig(id=1, namespace="public", group="G", data_id=str(number))
            await session.ask(frame, protocol.Config)
        await until(lambda: not encodings.release_sent() and encodings.cached_bytes <= MAX_CACHED_BYTES)


async def test_content_that_stalled_readers_share_counts_once_toward_the_limit(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    center, limiter = registry.server.configs, registry.server.connection_monitor.limiter
    await center.writer.publish(make_config_key("0", group="G"), b"a" * SIZE, author=Author("x"))
    async with connector() as connect:
        for _ in range(2 * READERS):
            await stall_over_grpc(registry, connect, 0)
        await until(lambda: len(limiter._not_reading) == 2 * READERS)
        assert center.encodings.cached_bytes < 2.1 * SIZE
