"""The sidecar's HTTP server: the same responses on the fast path and behind aiohttp."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys

import pytest

from rollbook_sidecar.transport import http_server
from rollbook_sidecar.transport.http_server import SidecarConnection

PLAIN = "GET {} HTTP/1.1\r\nHost: localhost\r\n\r\n"
ODD = "GET {} HTTP/1.1\r\nHost: localhost\r\nX-Odd: \u00fc\r\n\r\n"
"""aiohttp handles it: the fast path accepts only visible ASCII."""


class Raw:
    """A connection to the lookups' port."""

    def __init__(self, reader, writer) -> None:
        self.reader = reader
        self.writer = writer

    def say(self, text: str) -> None:
        self.writer.write(text.encode())

    async def answer(self) -> tuple[int, dict[str, str], bytes]:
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

        async def to(caller) -> Raw:
            raw = Raw(*await asyncio.open_connection("127.0.0.1", caller.sidecar.lookup_port))
            stack.callback(raw.writer.close)
            return raw

        yield to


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
        for form in (PLAIN, ODD):
            raw = await connect(caller)
            raw.say(form.format(path))
            status, headers, body = await raw.answer()
            headers = {n: v for n, v in headers.items() if n not in {"date", "server"}}
            answers.append((status, headers, body))
        assert answers[0] == answers[1]


async def test_requests_are_answered_in_order_however_they_arrive(registry, run, connect, service, instance):
    registry.lists[service("orders")] = [instance(80)]
    request = PLAIN.format("/services/orders/pick")
    async with run(registry.address) as caller:
        raw = await connect(caller)
        for _ in range(3):
            raw.say(request)
            assert (await raw.answer())[0] == 200
        # Two at once, then one in pieces: aiohttp handles the connection from now on.
        raw.say(request + request)
        assert [(await raw.answer())[0] for _ in range(2)] == [200, 200]
        for piece in (request[:7], request[7:30], request[30:]):
            raw.say(piece)
            await asyncio.sleep(0.01)
        assert (await raw.answer())[0] == 200


async def test_aiohttp_is_loaded_again_after_a_failure(run, absent_registry, connect, monkeypatch):
    load = http_server._start_aiohttp_server

    async def no_descriptor(*_):
        raise OSError(24, "Too many open files")

    async with run(absent_registry) as caller:
        monkeypatch.setattr(http_server, "_start_aiohttp_server", no_descriptor)
        raw = await connect(caller)
        raw.say(ODD.format("/healthz"))
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await raw.answer()
        monkeypatch.setattr(http_server, "_start_aiohttp_server", load)
        raw = await connect(caller)
        raw.say(ODD.format("/healthz"))
        assert (await raw.answer())[0] == 200


async def test_malformed_chunked_report_gets_400(registry, run, connect):
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.say(
            "POST /services/orders/report HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        raw.say("2\r\n{}\r\n")
        # The bytes after it have been read by now.
        await caller.get("/services/orders", method="HEAD")
        raw.say("zz\r\n")
        status, headers, body = await raw.answer()
        assert (status, headers["connection"]) == (400, "close")
        assert b"malformed HTTP request body" in body


async def test_report_with_a_split_body_needs_no_aiohttp(
    registry, run, connect, service, instance, monkeypatch
):
    monkeypatch.setattr(http_server, "_start_aiohttp_server", None)
    registry.lists[service("orders")] = [instance(80)]
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.say(PLAIN.format("/services/orders/pick"))
        assert (await raw.answer())[0] == 200
        body = '{"key": "10.0.0.1:80:DEFAULT", "seconds": 0.1}'
        head = (
            f"POST /services/orders/report HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        for piece in (head, body[:10], body[10:]):
            raw.say(piece)
            await asyncio.sleep(0.01)
        assert (await raw.answer())[0] == 204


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
async def test_foreign_pages_are_refused(registry, run, instance, service, fields, status):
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
        # Without a drain secret, this machine has access, and so would foreign pages in its browsers.
        drained, _ = await caller.get("/drain/self", hooks=True, headers=fields)
        assert drained.status == status
        assert (caller.sidecar.registrar.state == "left") is (status == 200)


async def test_requests_wait_for_a_pending_response(registry, run, connect, service):
    registry.lists[service("orders")] = []
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.say(PLAIN.format("/services/orders"))
        revision = (await raw.answer())[1]["etag"].strip('"')
        raw.say(PLAIN.format(f"/services/orders?wait=200ms&revision={revision}"))
        await asyncio.sleep(0.02)
        raw.say(PLAIN.format("/healthz"))
        await asyncio.sleep(0.02)
        raw.say(PLAIN.format("/healthz"))
        assert b"orders" in (await raw.answer())[2]
        assert [b"status" in (await raw.answer())[2] for _ in range(2)] == [True, True]


async def test_requests_after_connection_close_are_ignored(registry, run, connect, service, instance):
    registry.lists[service("orders")] = [instance(80)]
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.say(PLAIN.format("/services/orders"))
        revision = (await raw.answer())[1]["etag"].strip('"')
        last = PLAIN.replace("\r\n\r\n", "\r\nConnection: close\r\n\r\n")
        raw.say(last.format(f"/services/orders?wait=100ms&revision={revision}"))
        await asyncio.sleep(0.02)
        raw.say(PLAIN.format("/services/orders/pick"))
        assert (await raw.answer())[0] == 200
        assert await raw.reader.read() == b""
        assert (
            b'lookup_seconds_count{operation="pick"} 0.0'
            in caller.sidecar.metrics.respond_with_metrics().body
        )


async def test_long_poll_ends_with_its_client(registry, run, connect, eventually, service):
    registry.lists[service("orders")] = []
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.say(PLAIN.format("/services/orders"))
        revision = (await raw.answer())[1]["etag"].strip('"')
        raw.say(PLAIN.format(f"/services/orders?wait=60s&revision={revision}"))
        cached = caller.sidecar.cache.get_cached_service(service("orders"))
        await eventually(lambda: cached.waiter_count == 1)
        raw.writer.close()
        await eventually(lambda: cached.waiter_count == 0)


async def test_connection_close_is_honored(registry, run, connect):
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.say("GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        status, headers, _ = await raw.answer()
        assert (status, headers["connection"]) == (200, "close")
        assert await raw.reader.read() == b""


async def test_client_that_does_not_read_is_not_read(registry, run, connect, service, instance, monkeypatch):
    registry.lists[service("orders")] = [instance(port) for port in range(1, 1000)]
    buffered = []
    pause = SidecarConnection.pause_writing

    def paused(front):
        buffered.append(front.transport.get_write_buffer_size())
        pause(front)

    monkeypatch.setattr(SidecarConnection, "pause_writing", paused)
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.say(PLAIN.format("/services/orders"))
        await raw.answer()
        raw.writer.transport.pause_reading()
        for _ in range(200):
            raw.say(PLAIN.format("/services/orders"))
            await asyncio.sleep(0.001)
        # A response has 200 KB: the sidecar stops after the first one that does not fit.
        assert len(buffered) == 1
        assert buffered[0] < 400_000
        raw.writer.transport.resume_reading()
        for _ in range(200):
            assert (await raw.answer())[0] == 200


async def test_head_response_has_a_length_and_no_body(registry, run, connect):
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.say("HEAD /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        head = (await raw.reader.readuntil(b"\r\n\r\n")).decode()
        assert "Content-Length: " in head
        raw.say(PLAIN.format("/healthz"))
        assert (await raw.answer())[0] == 200


def test_optional_libraries_are_not_loaded_at_startup():
    """aiohttp alone would take a third of the sidecar's memory."""
    libraries = {"aiohttp", "h11", "prometheus_client", "yaml"}
    code = f"import sys, rollbook_sidecar.cli, rollbook_sidecar.app; print(*{libraries} & {{*sys.modules}})"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == []


async def test_connection_returns_from_aiohttp_and_is_not_closed_by_it(registry, run, connect, monkeypatch):
    connections = []
    monkeypatch.setattr(
        http_server.SidecarHttpServer, "add_connection", lambda _, connection: connections.append(connection)
    )
    async with run(registry.address) as caller:
        raw = await connect(caller)
        raw.say("HEAD /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await raw.reader.readuntil(b"\r\n\r\n")
        raw.say(PLAIN.format("/healthz"))
        assert (await raw.answer())[0] == 200
        aiohttp_protocol = connections[0].aiohttp_protocol
        assert aiohttp_protocol._request_count == 1
        # aiohttp doesn't see the requests of the fast path, and would take the connection for idle.
        assert aiohttp_protocol.keepalive_timeout > 365 * 86400
