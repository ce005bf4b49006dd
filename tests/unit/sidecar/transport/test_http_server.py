"""Tests for the sidecar's HTTP server, including parity between the fast path and the aiohttp fallback."""

import asyncio
import contextlib

import pytest

from rollbook_sidecar.transport import http_server
from rollbook_sidecar.transport.http_server import SidecarConnection

pytestmark = pytest.mark.slow

PLAIN = "GET {} HTTP/1.1\r\nHost: localhost\r\n\r\n"
NON_ASCII = "GET {} HTTP/1.1\r\nHost: localhost\r\nX-Odd: \u00fc\r\n\r\n"
"""This request falls back to aiohttp, because the fast path accepts only visible ASCII."""


class RawConnection:
    """A raw TCP connection to the lookup port."""

    def __init__(self, reader, writer) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, text: str) -> None:
        self.writer.write(text.encode())

    async def read_response(self) -> tuple[int, dict[str, str], bytes]:
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode()
        status, *lines = head.rstrip().split("\r\n")
        headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        return (
            int(status.split()[1]),
            headers,
            await self.reader.readexactly(int(headers.get("content-length", 0))),
        )


@pytest.fixture
async def connect():
    async with contextlib.AsyncExitStack() as stack:

        async def open_connection(caller) -> RawConnection:
            raw = RawConnection(*await asyncio.open_connection("127.0.0.1", caller.sidecar.lookup_port))
            stack.callback(raw.writer.close)
            return raw

        yield open_connection


@pytest.mark.parametrize(
    "path",
    [
        "/services/orders",
        "/services/orders?healthy=true&cluster=DEFAULT",
        "/services/orders?selector=version%20in%20(1,2)",
        "/services/orders?selector=a+b",
        "/services/%6Frders",
        "/services/orders?healthy=yes",
        "/services/orders?healthy",
        "/services/a%2Fb",
        "/services/%ff",
        "/services/",
        "/services/orders/",
        "/services?size=0",
        "/services",
        "/",
        "//services/orders",
        "/services/orders?a=1&a=2",
        "/services/nobody/pick",
        "/services/orders/pick?strategy=best",
    ],
)
async def test_fast_path_and_aiohttp_respond_alike(registry, run, connect, service, instance, path):
    registry.lists[service("orders")] = [instance(80, metadata={"version": "2"})]
    async with run(registry.address) as caller:
        await caller.sidecar.client.wait_connected()
        answers = []
        for form in (PLAIN, NON_ASCII):
            raw = await connect(caller)
            raw.send(form.format(path))
            status, headers, body = await raw.read_response()
            headers = {n: v for n, v in headers.items() if n not in {"date", "server"}}
            answers.append((status, headers, body))
        assert answers[0] == answers[1]


async def test_requests_are_answered_in_order_however_they_arrive(registry, run, connect, service, instance):
    registry.lists[service("orders")] = [instance(80)]
    request = PLAIN.format("/services/orders/pick")
    async with run(registry.address) as caller:
        raw = await connect(caller)
        for _ in range(3):
            raw.send(request)
            assert (await raw.read_response())[0] == 200
        # Pipelined and fragmented requests fall back to aiohttp.
        raw.send(request + request)
        assert [(await raw.read_response())[0] for _ in range(2)] == [200, 200]
        for piece in (request[:7], request[7:30], request[30:]):
            raw.send(piece)
            await asyncio.sleep(0.01)
        assert (await raw.read_response())[0] == 200


async def test_aiohttp_is_loaded_again_after_a_failure(run, absent_registry, connect, monkeypatch):
    load = http_server._start_aiohttp_server

    async def no_descriptor(*_):
        raise OSError(24, "Too many open files")

    async with run(absent_registry) as caller:
        monkeypatch.setattr(http_server, "_start_aiohttp_server", no_descriptor)
        raw = await connect(caller)
        raw.send(NON_ASCII.format("/healthz"))
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await raw.read_response()
        monkeypatch.setattr(http_server, "_start_aiohttp_server", load)
        raw = await connect(caller)
        raw.send(NON_ASCII.format("/healthz"))
        assert (await raw.read_response())[0] == 200


async def test_malformed_chunked_report_gets_400(registry, run, connect):
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.send(
            "POST /services/orders/report HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        raw.send("2\r\n{}\r\n")
        # A round trip on another connection ensures that the server has read the bytes sent so far.
        await caller.get("/services/orders", method="HEAD")
        raw.send("zz\r\n")
        status, headers, body = await raw.read_response()
        assert (status, headers["connection"]) == (400, "close")
        assert b"malformed HTTP request body" in body


async def test_report_with_a_split_body_needs_no_aiohttp(
    registry, run, connect, service, instance, monkeypatch
):
    monkeypatch.setattr(http_server, "_start_aiohttp_server", None)
    registry.lists[service("orders")] = [instance(80)]
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.send(PLAIN.format("/services/orders/pick"))
        assert (await raw.read_response())[0] == 200
        body = '{"key": "10.0.0.1:80:DEFAULT", "seconds": 0.1}'
        head = (
            f"POST /services/orders/report HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        for piece in (head, body[:10], body[10:]):
            raw.send(piece)
            await asyncio.sleep(0.01)
        assert (await raw.read_response())[0] == 204


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({"Host": "127.0.0.1:8849"}, 200),
        ({"Host": "evil.example:8849"}, 403),
        ({"Host": "node-7.example:8849"}, 200),
        ({"Origin": "https://evil.example"}, 403),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
    ],
)
async def test_cross_site_browser_requests_are_rejected(registry, run, instance, service, fields, status):
    registry.lists[service("orders")] = [instance(80)]
    report = {"key": "10.0.0.1:80:DEFAULT", "seconds": 0.1, "failed": True}
    async with run(registry.address, service="orders", ports="80", proxy_hosts=("Node-7.example",)) as caller:
        await caller.get("/services/orders")
        for path in ("/services/orders", "/services/orders/pick", "/services", "/healthz", "/metrics"):
            response, body = await caller.get(path, headers=fields)
            assert response.status == status
            assert status == 200 or body["code"] == "forbidden"
        reported, _ = await caller.get("/services/orders/report", method="POST", json=report, headers=fields)
        assert reported.status == {200: 204}.get(status, status)
        # Without a drain secret, any local client can call the hooks, so they need the same protection.
        drained, _ = await caller.get("/drain/self", hooks=True, headers=fields)
        assert drained.status == status
        assert (caller.sidecar.registrar.state == "left") is (status == 200)


async def test_requests_wait_for_a_pending_response(registry, run, connect, service):
    registry.lists[service("orders")] = []
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.send(PLAIN.format("/services/orders"))
        revision = (await raw.read_response())[1]["etag"].strip('"')
        raw.send(PLAIN.format(f"/services/orders?wait=200ms&revision={revision}"))
        await asyncio.sleep(0.02)
        raw.send(PLAIN.format("/healthz"))
        await asyncio.sleep(0.02)
        raw.send(PLAIN.format("/healthz"))
        assert b"orders" in (await raw.read_response())[2]
        assert [b"status" in (await raw.read_response())[2] for _ in range(2)] == [True, True]


async def test_requests_after_connection_close_are_ignored(registry, run, connect, service, instance):
    registry.lists[service("orders")] = [instance(80)]
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.send(PLAIN.format("/services/orders"))
        revision = (await raw.read_response())[1]["etag"].strip('"')
        last = PLAIN.replace("\r\n\r\n", "\r\nConnection: close\r\n\r\n")
        raw.send(last.format(f"/services/orders?wait=100ms&revision={revision}"))
        await asyncio.sleep(0.02)
        raw.send(PLAIN.format("/services/orders/pick"))
        assert (await raw.read_response())[0] == 200
        assert await raw.reader.read() == b""
        assert (
            b'lookup_seconds_count{operation="pick"} 0.0'
            in caller.sidecar.metrics.respond_with_metrics().body
        )


async def test_long_poll_is_canceled_when_the_client_disconnects(registry, run, connect, eventually, service):
    registry.lists[service("orders")] = []
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.send(PLAIN.format("/services/orders"))
        revision = (await raw.read_response())[1]["etag"].strip('"')
        raw.send(PLAIN.format(f"/services/orders?wait=60s&revision={revision}"))
        cached = caller.sidecar.cache.get_cached_service(service("orders"))
        await eventually(lambda: cached.waiter_count == 1)
        raw.writer.close()
        await eventually(lambda: cached.waiter_count == 0)


async def test_connection_close_is_honored(registry, run, connect):
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.send("GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        status, headers, _ = await raw.read_response()
        assert (status, headers["connection"]) == (200, "close")
        assert await raw.reader.read() == b""


async def test_server_applies_backpressure_to_a_client_that_does_not_read(
    registry, run, connect, service, instance, monkeypatch
):
    registry.lists[service("orders")] = [instance(port) for port in range(1, 1000)]
    buffered = []
    pause = SidecarConnection.pause_writing

    def paused(front):
        buffered.append(front.transport.get_write_buffer_size())
        pause(front)

    monkeypatch.setattr(SidecarConnection, "pause_writing", paused)
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.send(PLAIN.format("/services/orders"))
        await raw.read_response()
        raw.writer.transport.pause_reading()
        for _ in range(200):
            raw.send(PLAIN.format("/services/orders"))
            await asyncio.sleep(0.001)
        # Each response is 200 KB. The sidecar pauses after the first one that fills the write buffer.
        assert len(buffered) == 1
        assert buffered[0] < 400_000
        raw.writer.transport.resume_reading()
        for _ in range(200):
            assert (await raw.read_response())[0] == 200


async def test_head_response_has_a_length_and_no_body(registry, run, connect):
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.send("HEAD /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        head = (await raw.reader.readuntil(b"\r\n\r\n")).decode()
        assert "Content-Length: " in head
        raw.send(PLAIN.format("/healthz"))
        assert (await raw.read_response())[0] == 200


async def test_connection_returns_from_aiohttp_and_is_not_closed_by_it(registry, run, connect, monkeypatch):
    connections = []
    monkeypatch.setattr(
        http_server.SidecarHttpServer, "add_connection", lambda _, connection: connections.append(connection)
    )
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.send("HEAD /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await raw.reader.readuntil(b"\r\n\r\n")
        raw.send(PLAIN.format("/healthz"))
        assert (await raw.read_response())[0] == 200
        aiohttp_protocol = connections[0].aiohttp_protocol
        assert aiohttp_protocol._request_count == 1
        # aiohttp does not see fast-path requests, so it would otherwise close the connection as idle.
        assert aiohttp_protocol.keepalive_timeout > 365 * 86400
