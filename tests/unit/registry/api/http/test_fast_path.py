"""The HTTP fast path: simple requests, caches, and the same limits as behind aiohttp."""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from tests.support.network.raw_clients import GET, HEALTH, counted, fill

from rollbook.errors import Problem
from rollbook_common.net.http_fast_path import HEAD_CACHE_SIZE, MAX_HEAD_BYTES, FastPathHead, FastPathParser
from rollbook_registry.naming.events import ServiceChanged

pytestmark = pytest.mark.timeout(60, method="thread")  # uvloop swallows what a signal raises
TLS_TOO = True
LOOPS = ("uvloop",)

LINE = b"GET /services/orders HTTP/1.1"


def read(data, max_body=1000):
    return FastPathParser(max_body=max_body).parse_request(data)


def test_simple_request_is_parsed():
    request = read(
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
def test_ambiguous_requests_are_not_simple(data):
    assert read(data) is None


@pytest.mark.parametrize(
    ("lines", "plain", "remembered"),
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
def test_head_is_cached_without_its_request_id(lines, plain, remembered):
    reader = FastPathParser(max_body=0)
    request = reader.parse_request(LINE + b"\r\n" + lines + b"\r\n\r\n")
    assert (request is not None) is plain
    reader.parse_request(LINE + b"\r\nHost: a\r\n\r\n")
    assert (reader._cached_parse_head.cache_info().hits == 1) is (plain and remembered)


def test_head_cache_is_bounded():
    reader = FastPathParser(max_body=0)
    for n in range(3 * HEAD_CACHE_SIZE):
        assert reader.parse_request(LINE + b"\r\nHost: a\r\nX-A: %d\r\n\r\n" % n) is not None
        assert reader._cached_parse_head.cache_info().currsize <= HEAD_CACHE_SIZE


async def test_fast_responses_extend_the_idle_timeout(start, connect):
    registry = await start(keepalive_timeout=1.0)
    raw = await connect(registry.server.http_port)
    ends = []
    for _ in range(3):
        await raw.say(GET)
        assert (await raw.answer())[0] == 200
        (connection,) = registry.server.connection_monitor.limiter
        ends.append(connection._last_response_at)
        await asyncio.sleep(0.01)
    assert connection.aiohttp_protocol is None
    assert sorted(set(ends)) == ends, "each answer is a new beginning"
    assert await raw.closed() == b""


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
    piled = raw_buffer(registry)
    for _ in range(5):
        await raw.say(GET)
        await asyncio.sleep(0.01)
    # Further requests wait: at most one response is added to a full buffer.
    assert raw_buffer(registry) < piled + 2 * length
    raw.writer.transport.resume_reading()
    for _ in range(request_count + 5):
        status, body, _ = await raw.answer()
        assert (status, len(msgspec.json.decode(body)["instances"])) == (200, 500)


def raw_buffer(registry):
    (connection,) = registry.server.connection_monitor.limiter
    return connection.transport.get_write_buffer_size()


async def test_refused_connection_gets_the_reason(start, connect):
    registry = await start(max_connections=2, max_sessions=1)
    first = await connect(registry.server.http_port)
    await first.say(GET)
    assert (await first.answer())[0] == 200
    second = await connect(registry.server.http_port)
    await second.say(GET)
    assert (await second.problem())[0]["code"] == "registry_full"


def register(port):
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


async def test_responses_follow_all_requests_of_an_iteration_and_precede_their_pushes(registry, connect):
    clients, connections = await open_connections(registry, connect, 3)
    unsent_at_push = []
    registry.core.listeners[ServiceChanged].append(
        lambda _: asyncio.get_running_loop().call_soon(
            lambda: unsent_at_push.extend(c.unsent_response for c in connections)
        )
    )
    for port, connection in enumerate(connections, 1):
        connection.data_received(register(port))
    assert all(connection.unsent_response for connection in connections)
    assert [(await raw.answer())[:2] for raw in clients] == [(200, b"ok")] * 3
    assert unsent_at_push == [b""] * 9


async def test_responses_keep_their_order_if_requests_come_in_one_iteration(registry, connect):
    (raw,), (connection,) = await open_connections(registry, connect, 1)
    fill(registry, 20)  # its list is too large to wait
    for request in (register(1), GET, register(2), HEALTH):
        connection.data_received(request)
    bodies = [(await raw.answer())[1] for _ in range(4)]
    assert (bodies[0], bodies[2]) == (b"ok", b"ok")
    assert len(msgspec.json.decode(bodies[1])["instances"]) == 21
    assert b"instances" not in bodies[3]


@pytest.mark.parametrize("end", ["by the client", "by the registry", "at the registry's end"])
async def test_response_is_sent_before_its_connection_ends(registry, connect, end):
    (raw,), (connection,) = await open_connections(registry, connect, 1)
    connection.data_received(register(1))
    if end == "by the client":
        connection.eof_received()
        connection.transport.close()
    elif end == "by the registry":
        connection.close_with_error(connection.transport, Problem("registry_full", "no room"))
    else:
        await connection.finish_and_close()
    assert (await raw.answer())[:2] == (200, b"ok")


async def test_refusals_are_counted_once(registry, connect):
    raw = await connect(registry.server.http_port)
    await raw.say(b"PUT /services/orders/instances/10.0.0.1:80/beat HTTP/1.1\r\nHost: a\r\n\r\n")
    assert (await raw.problem())[0]["code"] == "unknown_instance"
    assert counted(registry, "rollbook_refusals_total", code="unknown_instance") == 1
    assert counted(registry, "rollbook_beats_total", transport="http", result="refused") == 1


async def test_failure_is_answered_and_logged(registry, connect, monkeypatch, capsys):
    def fails(*_):
        raise RuntimeError("broken")

    monkeypatch.setattr(registry.core, "apply", fails)
    raw = await connect(registry.server.http_port)
    await raw.say(b"PUT /services/orders/instances/10.0.0.1:80/beat?term=4711 HTTP/1.1\r\nHost: a\r\n\r\n")
    assert (await raw.problem())[0]["code"] == "internal"
    (logged,) = [line for line in capsys.readouterr().out.splitlines() if "fast_path_failed" in line]
    assert "/services/orders/instances/10.0.0.1:80/beat" in logged
    assert "4711" not in logged, "a query may hold a secret"
