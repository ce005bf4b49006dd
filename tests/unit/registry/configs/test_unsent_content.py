"""Readers that stall cannot exhaust the registry's memory, or keep other readers waiting for long."""

import asyncio
import contextlib
import gc
import json
import socket
import struct
import types

import h2.connection
import pytest
from aiohttp import web
from tests.support.nacos.grpc_client import connected, encode_nacos_message
from tests.support.network.raw_clients import GET, fill, read_metric_value
from tests.support.network.websocket_frames import UPGRADE, encode_client_frame
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook import protocol
from rollbook.model.configs import make_config_key
from rollbook_registry.configs.core.write_request import Author
from rollbook_registry.transport.core import unsent_responses

pytestmark = pytest.mark.slow

LOOPS = ("uvloop",)
TLS_TOO = True

SIZE = 1_000_000
READERS = 12
LIMIT = 8_000_000
HTTP_READ = b"GET /nacos/v2/cs/config?dataId=%d&group=G HTTP/1.1\r\nHost: localhost\r\n\r\n"
DRAFT = (
    b"POST /console/configs/public/G/a/edit HTTP/1.1\r\nHost: localhost\r\nAccept: text/html\r\n"
    b"Sec-Fetch-Site: same-origin\r\nContent-Type: application/x-www-form-urlencoded\r\n"
    b"Content-Length: %d\r\n\r\n"
)


def make_content(number):
    return f"{number:04}" * (SIZE // 4)


def shrink_send_buffers(registry):
    """Prevent the kernel from buffering a whole response, which it would do on the loopback interface."""
    for connection in registry.server.connection_monitor.limiter:
        connection.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)


async def stall_with(registry, connect, request):
    raw = await connect(registry.server.http_port, limit=1024)
    await raw.say(b"GET /v1/ping HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await raw.answer()
    shrink_send_buffers(registry)
    await raw.say(request)
    return raw


async def stall_over_http(registry, connect, number):
    await stall_with(registry, connect, HTTP_READ % number)


async def stall_over_native_api(registry, connect, number):
    await stall_with(registry, connect, b"GET /configs/%d?group=G HTTP/1.1\r\nHost: x\r\n\r\n" % number)


async def stall_in_console(registry, connect, number):
    request = b"GET /console/configs/public/G/%d/edit HTTP/1.1\r\nHost: x\r\n\r\n" % number
    await stall_with(registry, connect, request)


async def stall_over_grpc(registry, connect, *numbers, **fields):
    """Send queries, and never enlarge the flow control window."""
    http2, raw = h2.connection.H2Connection(), await connect(registry.server.grpc_port)
    http2.initiate_connection()
    queries = [
        encode_nacos_message("ConfigQueryRequest", dataId=str(n), group="G", **fields) for n in numbers
    ]
    for stream, path, message in (
        (1, "/BiRequestStream/requestBiStream", encode_nacos_message("ConnectionSetupRequest")),
        *((3 + 2 * n, "/Request/request", query) for n, query in enumerate(queries)),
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
        http2.send_data(stream, b"\0" + len(message).to_bytes(4) + message, end_stream=stream > 1)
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
        protocol.Attach(lease=f"lease-{raw.socket.getsockname()[1]}"),
        protocol.SubscribeConfig(id=1, namespace="public", group="G", data_id=str(number)),
    ):
        await raw.say(encode_client_frame(1, codec.encode_frame(frame)))


async def read_over_every_protocol(registry, tls, data_id):
    async def read_over_http():
        text = await registry.text(f"/nacos/v3/client/cs/config?dataId={data_id}&group=G")
        return json.loads(text)["data"]["content"]

    async def read_over_grpc():
        async with connected(registry.server.grpc_port, tls) as raw:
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


@pytest.fixture
async def registry(start, monkeypatch):
    """A registry with room for eight responses. It disconnects nobody before `allow_evictions`."""
    monkeypatch.setattr(unsent_responses, "MAX_UNSENT_BYTES", LIMIT)
    monkeypatch.setattr(unsent_responses, "MAX_BYTES_FOR_HOLDERS", LIMIT // 2)
    monkeypatch.setattr(unsent_responses, "MIN_TIME_TO_READ", NEVER)
    registry = await start(nacos_grpc=True, grpc_port=0, write_timeout=NEVER)
    await publish_contents(registry)
    return registry


async def wait_for_stalls(registry, count):
    """Wait until this many connections are either blocked or waiting, and return the accounting."""
    monitor = registry.server.connection_monitor
    await until(lambda: len(monitor.unsent._waiting.keys() | monitor.limiter._not_reading.keys()) == count)
    return monitor.unsent


def allow_evictions(registry, stalled, monkeypatch):
    """Let the monitor disconnect these connections, but not a reader that a busy machine slows down."""
    monitor = registry.server.connection_monitor
    is_blocked = monitor.limiter.is_writing_blocked
    monkeypatch.setattr(
        monitor.limiter, "is_writing_blocked", lambda each: each in stalled and is_blocked(each)
    )
    monkeypatch.setattr(unsent_responses, "MIN_TIME_TO_READ", 0)


@pytest.mark.parametrize(
    "stall",
    [
        stall_over_http,
        stall_over_native_api,
        stall_in_console,
        stall_over_grpc,
        stall_with_request_id,
        stall_in_session,
    ],
)
async def test_many_stalled_readers_stay_within_the_limit_and_are_disconnected(
    registry, connect, tls, stall, monkeypatch
):
    for number in range(READERS):
        await stall(registry, connect, number)
    unsent = await wait_for_stalls(registry, READERS)
    assert LIMIT < unsent.total_bytes < LIMIT + 2.1 * SIZE

    stalled = set(registry.server.connection_monitor.limiter)
    reading = asyncio.create_task(read_over_every_protocol(registry, tls, str(READERS)))
    await wait_for_stalls(registry, READERS + 3)
    allow_evictions(registry, stalled, monkeypatch)
    assert await reading == [make_content(READERS)] * 3
    assert read_metric_value(registry, "rollbook_connections_closed_total", reason="not_reading") > 0

    for connection in registry.server.connection_monitor.limiter:
        connection.transport.abort()
    await until(lambda: not (unsent.total_bytes or unsent._waiting or unsent._holds))


async def test_slow_readers_with_many_requests_wait_while_other_readers_do_not(registry, connect, tls):
    for first in range(0, READERS, 3):
        await stall_over_grpc(registry, connect, *range(first, first + 3))
        await wait_for_stalls(registry, first // 3 + 1)
    unsent = registry.server.connection_monitor.unsent
    await until(lambda: sum(map(len, [*unsent._holds.values(), *unsent._waiting.values()])) == READERS)
    holding, waiting = set(unsent._holds), set(unsent._waiting)
    assert len(holding) == 4
    assert waiting

    for number in range(READERS + 1):
        assert await read_over_every_protocol(registry, tls, str(number)) == [make_content(number)] * 3
    assert set(unsent._waiting) == waiting
    assert set(unsent._holds) >= holding


async def test_a_session_that_has_waited_receives_a_frame_above_the_limit_per_connection(
    registry, connect, tls, monkeypatch
):
    monkeypatch.setattr(unsent_responses, "MAX_BYTES_PER_CONNECTION", SIZE // 2)
    for number in range(8):
        await stall_over_grpc(registry, connect, number)
    await wait_for_stalls(registry, 8)
    stalled = set(registry.server.connection_monitor.limiter)
    reading = asyncio.create_task(read_over_every_protocol(registry, tls, str(READERS)))
    await wait_for_stalls(registry, 11)
    await registry.exchange("PUT", f"/configs/{READERS}?group=G", data=make_content(99))
    allow_evictions(registry, stalled, monkeypatch)
    # A read that has waited returns the content as of its turn.
    assert await reading == [make_content(99)] * 3


async def test_sent_content_is_released_even_if_its_connection_stays_open(registry, connect, tls):
    async with contextlib.AsyncExitStack() as stack:
        for number in range(READERS):
            http = await connect(registry.server.http_port)
            await http.say(HTTP_READ % number)
            assert (await http.answer())[0] == 200
            grpc = await stack.enter_async_context(connected(registry.server.grpc_port, tls))
            assert (await grpc.ask("ConfigQueryRequest", dataId=str(number), group="G"))[1]["content"]
            session = await registry.open_raw_session()
            await session.attach(lease=f"lease-{number}")
            frame = protocol.SubscribeConfig(id=1, namespace="public", group="G", data_id=str(number))
            await session.ask(frame, protocol.Config)
        await until(lambda: not registry.server.connection_monitor.unsent.total_bytes)


@pytest.mark.parametrize("stall", [stall_over_http, stall_over_grpc, stall_in_session])
async def test_content_that_stalled_readers_share_counts_once_toward_the_limit(registry, connect, stall):
    for _ in range(READERS):
        await stall(registry, connect, 0)
    unsent = await wait_for_stalls(registry, READERS)
    assert SIZE < unsent.total_bytes < 1.1 * SIZE


async def test_instance_lists_on_the_fast_path_count_toward_the_limit(registry, connect):
    fill(registry, 400)
    await registry.text("/services/orders")
    for _ in range(READERS + 4):
        await stall_with(registry, connect, GET)
    unsent = await wait_for_stalls(registry, READERS + 4)
    assert LIMIT // 2 < unsent.total_bytes < LIMIT + 2 * SIZE


async def test_unread_draft_pages_never_exceed_the_limit_or_delay_readers(registry, connect, tls):
    body = b"text=" + b"%22" * 300_000
    statuses = []
    for _ in range(READERS):
        raw = await stall_with(registry, connect, DRAFT % len(body) + body)
        statuses.append(int((await asyncio.wait_for(raw.reader.readline(), TIMEOUT)).split()[1]))
    # Each page has 1.5 MB, because a quote is escaped with five characters.
    assert statuses == [403] * 5 + [429] * (READERS - 5)
    assert 7_500_000 < registry.server.connection_monitor.unsent.total_bytes <= LIMIT
    assert await read_over_every_protocol(registry, tls, "0") == [make_content(0)] * 3

    raw = await connect(registry.server.http_port)
    await raw.say(DRAFT % 6 + b"text=a")
    assert (await raw.answer())[0] == 403


async def test_an_open_connection_keeps_neither_its_form_nor_the_page_that_it_has_read(registry, connect):
    raw, body = await connect(registry.server.http_port), b"text=" + b"%22" * 300_000
    await raw.say(DRAFT % len(body) + body)
    assert len((await raw.answer())[1]) > SIZE
    await until(lambda: not registry.server.connection_monitor.unsent.total_bytes)
    responses = [each for each in gc.get_objects() if type(each) is web.Response]
    assert not [each for each in responses if isinstance(each.body, bytes) and b"&#34;" * 1000 in each.body]
    requests = [each for each in gc.get_objects() if type(each) is web.Request and each.method == "POST"]
    assert requests
    assert not [each for each in requests if each._read_bytes or len(each)]


async def test_a_reset_frees_an_unread_page_without_the_garbage_collector(registry, connect):
    body = b"text=" + b"%22" * 300_000
    raw = await stall_with(registry, connect, DRAFT % len(body) + body)
    unsent = await wait_for_stalls(registry, 1)
    (holds,) = unsent._holds.values()
    (page,) = [hold.body for hold in holds.values()]
    gc.disable()
    try:
        raw.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        raw.writer.transport.abort()
        await until(lambda: not unsent.total_bytes)
        assert not [each for each in gc.get_referrers(page) if isinstance(each, types.FrameType)]
    finally:
        gc.enable()
