"""Tests that the HTTP fast path parses and caches simple requests and enforces the usual limits."""

import asyncio

import msgspec
import pytest
from tests.support.network.raw_clients import GET, HEALTH, fill, read_metric_value

from rollbook.errors import Problem
from rollbook_common.net.http_fast_path import HEAD_CACHE_SIZE, MAX_HEAD_BYTES, FastPathHead, FastPathParser
from rollbook_registry.naming.model.events import ServiceChanged

pytestmark = pytest.mark.timeout(300, method="thread")  # uvloop swallows exceptions from signal handlers
TLS_TOO = True
LOOPS = ("uvloop",)

LINE = b"GET /services/orders HTTP/1.1"


def parse_request(data, max_body=1000):
    return FastPathParser(max_body=max_body).parse_request(data)


def test_simple_request_is_parsed():
    request = parse_request(
        b'POST /x HTTP/1.1\r\nhOST: a\r\nContent-Length: 5\r\nIf-None-Match: "a"\r\n'
        b"Authorization: Bearer b\r\n\r\n{abc"
    )
    assert request.request_line == b"POST /x HTTP/1.1"
    assert request.head == FastPathHead(5, "Bearer b", '"a"')
    assert (request.body, request.missing_bytes) == (b"{abc", 1)


@pytest.mark.parametrize(
    "data",
    [
        LINE + b"\r\n\r\n",
        LINE + b"\r\nHost: a\r\n",
        LINE + b"\r\nHost: a\r\nHost: a\r\n\r\n",
        LINE + b"\r\nHost: a\r\n\r\nG",
        LINE + b"\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n",
        LINE + b"\r\nHost: a\r\nConnection: close\r\n\r\n",
        LINE + b"\r\nHost: a\r\nExpect: 100-continue\r\n\r\n",
        LINE + b"\r\nHost: a\r\nUpgrade: websocket\r\n\r\n",
        LINE + b"\r\nHost: a\r\nContent-Length: 1001\r\n\r\n",
        LINE + b"\r\nHost: a\r\nContent-Length: +1\r\n\r\na",
        LINE + b"\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\na",
        LINE + b"\r\nHost: a\r\nX-A: \xff\r\n\r\n",
        LINE + b"\r\nHost: a\r\nX-A: a\nb: c\r\n\r\n",
        LINE + b"\r\nHost : a\r\n\r\n",
        LINE + b"\r\nHost: a\r\n folded: b\r\n\r\n",
        LINE + b"\r\nHost: a\r\nX-A: " + b"a" * MAX_HEAD_BYTES + b"\r\n\r\n",
        LINE + b"\nHost: a\n\n",
        b"CONNECT /x HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\na",
        b"get /x HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET /x HTTP/1.0\r\nHost: a\r\n\r\n",
        b"GET /x\ny HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET /x\x7f HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET /\xc3\xa9 HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET  HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET\t/x HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET1 /x HTTP/1.1\r\nHost: a\r\n\r\n",
        b" /x HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET /x y HTTP/1.1\r\nHost: a\r\n\r\n",
        b"\r\n" + LINE + b"\r\nHost: a\r\n\r\n",
        b"",
        b"\r\n\r\n",
    ],
)
def test_ambiguous_requests_do_not_use_the_fast_path(data):
    assert parse_request(data) is None


@pytest.mark.parametrize(
    ("lines", "is_simple", "is_cached"),
    [
        (b"RequestId: 0a-1\r\nHost: a", True, True),
        (b"Host: a\r\nRequestId: 0a-1", True, True),
        (b"Host: a\r\nRequestId: " + b"a" * 64, True, True),
        (b"Host: a\r\nRequestId: " + b"a" * 65, True, False),
        (b"Host: a\r\nRequestId: --", True, False),
        (b"Host: a\r\nRequestId: a b", True, False),
        (b"Host: a\r\nRequestId:", False, False),
        (b"Host: a\r\nRequestId: \xe9", False, False),
        (b"Host: a\r\nRequestId: a\nb: c", False, False),
        (b"Host: a\r\nRequestId: 1\r\nRequestId: 2", False, False),
        (b"Host: a\r\nRequestId: a b\r\nRequestId: 2", False, False),
        (b"Host: a\r\nRequestId: 1\r\nrequestid: 2", False, False),
    ],
)
def test_head_is_cached_without_its_request_id(lines, is_simple, is_cached):
    reader = FastPathParser(max_body=0)
    request = reader.parse_request(LINE + b"\r\n" + lines + b"\r\n\r\n")
    assert (request is not None) is is_simple
    reader.parse_request(LINE + b"\r\nHost: a\r\n\r\n")
    assert (reader._cached_parse_head.cache_info().hits == 1) is (is_simple and is_cached)


def test_head_cache_is_bounded():
    reader = FastPathParser(max_body=0)
    for n in range(3 * HEAD_CACHE_SIZE):
        assert reader.parse_request(LINE + b"\r\nHost: a\r\nX-A: %d\r\n\r\n" % n) is not None
        assert reader._cached_parse_head.cache_info().currsize <= HEAD_CACHE_SIZE


@pytest.mark.slow
async def test_fast_responses_extend_the_idle_timeout(start, connect):
    registry = await start(keepalive_timeout=1.0)
    raw = await connect(registry.server.http_port)
    response_times = []
    for _ in range(3):
        await raw.say(GET)
        assert (await raw.answer())[0] == 200
        (connection,) = registry.server.connection_monitor.limiter
        response_times.append(connection._last_response_at)
        await asyncio.sleep(0.01)
    assert connection.aiohttp_protocol is None
    assert sorted(set(response_times)) == response_times, "each response should reset the idle timer"
    assert await raw.closed() == b""


@pytest.mark.slow
async def test_client_that_does_not_read_gets_no_more_responses(start, connect):
    registry = await start()
    fill(registry)
    raw = await connect(registry.server.http_port)
    raw.writer.transport.pause_reading()
    request_count, length = 0, 500 * 2000
    while not registry.server.connection_monitor.limiter._not_reading:
        await raw.say(GET)
        request_count += 1
        await asyncio.sleep(0.01)
        assert request_count < 100
    buffered = write_buffer_size(registry)
    for _ in range(5):
        await raw.say(GET)
        await asyncio.sleep(0.01)
    # Further requests wait: at most one response is added to a full buffer.
    assert write_buffer_size(registry) < buffered + 2 * length
    raw.writer.transport.resume_reading()
    for _ in range(request_count + 5):
        status, body, _ = await raw.answer()
        assert (status, len(msgspec.json.decode(body)["instances"])) == (200, 500)


def write_buffer_size(registry):
    (connection,) = registry.server.connection_monitor.limiter
    return connection.transport.get_write_buffer_size()


async def test_connection_over_the_limit_receives_an_error_response(start, connect):
    registry = await start(max_connections=2, max_sessions=1)
    first = await connect(registry.server.http_port)
    await first.say(GET)
    assert (await first.answer())[0] == 200
    second = await connect(registry.server.http_port)
    await second.say(GET)
    assert (await second.problem())[0]["code"] == "registry_full"


def make_register_request(port):
    return (
        b"POST /nacos/v1/ns/instance?serviceName=orders&ip=10.0.0.1&port=%d HTTP/1.1\r\nHost: x\r\n\r\n"
        % port
    )


async def open_connections(registry, connect, count):
    """Return clients and the registry's side of their connections, in the same order."""
    clients = []
    for _ in range(count):
        clients.append(await connect(registry.server.http_port))
        await clients[-1].say(GET)
        await clients[-1].answer()
    return clients, list(registry.server.connection_monitor.limiter)


async def test_responses_are_batched_per_loop_iteration_and_sent_before_pushes(registry, connect):
    clients, connections = await open_connections(registry, connect, 3)
    unsent_at_push = []
    registry.core.listeners[ServiceChanged].append(
        lambda _: asyncio.get_running_loop().call_soon(
            lambda: unsent_at_push.extend(c.unsent_response for c in connections)
        )
    )
    for port, connection in enumerate(connections, 1):
        connection.data_received(make_register_request(port))
    assert all(connection.unsent_response for connection in connections)
    assert [(await raw.answer())[:2] for raw in clients] == [(200, b"ok")] * 3
    assert unsent_at_push == [b""] * 9


async def test_responses_keep_their_order_if_requests_come_in_one_iteration(registry, connect):
    (raw,), (connection,) = await open_connections(registry, connect, 1)
    fill(registry, 20)  # makes the list response too large to be batched
    for request in (make_register_request(1), GET, make_register_request(2), HEALTH):
        connection.data_received(request)
    bodies = [(await raw.answer())[1] for _ in range(4)]
    assert (bodies[0], bodies[2]) == (b"ok", b"ok")
    assert len(msgspec.json.decode(bodies[1])["instances"]) == 21
    assert b"instances" not in bodies[3]


@pytest.mark.parametrize("end", ["by the client", "by the registry", "at the registry's end"])
async def test_response_is_sent_before_its_connection_ends(registry, connect, end):
    (raw,), (connection,) = await open_connections(registry, connect, 1)
    connection.data_received(make_register_request(1))
    if end == "by the client":
        connection.eof_received()
        connection.transport.close()
    elif end == "by the registry":
        connection.close_with_error(connection.transport, Problem("registry_full", "no room"))
    else:
        await connection.finish_and_close()
    assert (await raw.answer())[:2] == (200, b"ok")


async def test_rejections_are_counted_once(registry, connect):
    raw = await connect(registry.server.http_port)
    await raw.say(b"PUT /services/orders/instances/10.0.0.1:80/beat HTTP/1.1\r\nHost: a\r\n\r\n")
    assert (await raw.problem())[0]["code"] == "unknown_instance"
    assert read_metric_value(registry, "rollbook_refusals_total", code="unknown_instance") == 1
    assert read_metric_value(registry, "rollbook_beats_total", transport="http", result="refused") == 1


@pytest.mark.slow
async def test_internal_error_is_returned_and_logged_without_the_query(
    registry, connect, monkeypatch, capsys
):
    def fails(*_, **__):
        raise RuntimeError("broken")

    monkeypatch.setattr(registry.catalog.http_instances, "renew_http_instance", fails)
    raw = await connect(registry.server.http_port)
    await raw.say(b"PUT /services/orders/instances/10.0.0.1:80/beat?term=4711 HTTP/1.1\r\nHost: a\r\n\r\n")
    assert (await raw.problem())[0]["code"] == "internal"
    (logged,) = [line for line in capsys.readouterr().out.splitlines() if "fast_path_failed" in line]
    assert "/services/orders/instances/10.0.0.1:80/beat" in logged
    assert "4711" not in logged, "the query string can contain secrets"
