"""Tests for the proxy, using an in-process sidecar and real sockets."""

import asyncio
import contextlib
import time
from urllib.parse import quote

import aiohttp
import grpc.aio
import pytest
from aiohttp import web
from tests.support.programs.file_descriptors import no_descriptors
from tests.support.sidecar import proxy_peers
from tests.support.sidecar.proxy_peers import GET, OK, Backend, answer, at, connected, port_of
from tests.support.timeouts import TIMEOUT

from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook_common.net.address_filter import AddressFilter
from rollbook_sidecar.proxy import connection_pool, retries_and_hedging
from rollbook_sidecar.proxy.connection_pool import UpstreamPool
from rollbook_sidecar.proxy.core.request_target import parse_request_target
from rollbook_sidecar.proxy.upstream_connection import UpstreamError

LOOPS = ("uvloop",)
"""The sidecar runs on uvloop. The framing tests cover the default asyncio loop."""


def read_metric(caller, name, **labels):
    return (
        caller.sidecar.metrics.collector_registry.get_sample_value(f"rollbook_sidecar_proxy_{name}", labels)
        or 0
    )


def lines(head):
    return head.decode("latin-1").split("\r\n")[:-2]


# --- paths and hosts -----------------------------------------------------------------------------------


async def test_path_reaches_an_instance_unchanged(proxy):
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        head, body = await client.ask(
            b"GET /proxy/orders/a%2Fb/../c;d?x=%20&y HTTP/1.1\r\nHost: localhost:1\r\nX-One: 1\r\n\r\n"
        )
        assert (lines(head)[0], body) == ("HTTP/1.1 200 OK", b"ok")
        assert lines(backend.heads[0]) == [
            "GET /a%2Fb/../c;d?x=%20&y HTTP/1.1",
            f"Host: 127.0.0.1:{backend.port}",
            "X-One: 1",
            "Via: 1.1 rollbook",
        ]


@pytest.mark.parametrize(
    ("path", "target"),
    [
        ("/proxy/orders", "/"),
        ("/proxy/orders?a=/b", "/?a=/b"),
        ("/proxy/orders/", "/"),
        ("/proxy/orders//", "//"),
    ],
)
async def test_root_paths(proxy, path, target):
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        await client.ask(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        assert lines(backend.heads[0])[0] == f"GET {target} HTTP/1.1"


@pytest.mark.parametrize("coding", ["utf-8", "gbk"])
async def test_non_ascii_target_is_percent_encoded_byte_for_byte(proxy, coding):
    """``curl 'localhost:8849/proxy/orders/x?q=中'`` sends its target unencoded."""
    encoded = quote("中", encoding=coding)
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        for place in ("/proxy/orders", "http://orders.rollbook"):
            for size in (1000, 10):
                ask = f"GET {place}/中/x?q=中&r=%20 HTTP/1.1\r\nHost: localhost\r\nX-A: 中\r\n\r\n".encode(
                    coding
                )
                for begin in range(0, len(ask), size):
                    client.writer.write(ask[begin : begin + size])
                    await asyncio.sleep(0.001)
                assert (await client.head()).startswith(b"HTTP/1.1 200")
                assert await client.reader.readexactly(2) == b"ok"
                head = backend.heads.pop()
                assert head.startswith(f"GET /{encoded}/x?q={encoded}&r=%20 HTTP/1.1\r\n".encode())
                assert b"X-A: " + "中".encode(coding) in head


async def test_only_targets_are_percent_encoded(proxy):
    body = "POST /中 HTTP/1.1\r\n".encode() * 2

    async def echo(head, reader, writer):
        return answer(await reader.readexactly(len(body)))

    async with Backend(echo) as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        client.writer.write(
            b"POST /proxy/orders/ HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(body)
        )
        await backend.until(lambda: backend.heads)
        client.writer.write(body[:20])
        await asyncio.sleep(0.01)
        _, echoed = await client.ask(body[20:])
        assert echoed == body


@pytest.mark.parametrize("path", ["/services/orders", "/metrics", "/proxy/x/y"])
async def test_http_proxy_clients_reach_services_by_host(proxy, path):
    async with Backend() as backend, proxy(backend) as caller, aiohttp.ClientSession() as http:
        url = f"http://orders.rollbook{path}"
        async with http.get(url, proxy=f"http://127.0.0.1:{port_of(caller)}") as response:
            assert (response.status, await response.text()) == (200, "ok")
        assert lines(backend.heads[0])[:2] == [f"GET {path} HTTP/1.1", "Host: orders.rollbook"]


async def test_namespace_and_group_in_path_and_host(proxy, registry):
    async with Backend() as backend, proxy() as caller, connected(port_of(caller)) as client:
        registry.lists[ServiceKey("test", "shop", "a.b")] = [backend.instance]
        for target in ("/proxy/test%2Fshop@@a.b/x", "http://a.b.shop.group.test.ns.rollbook/x"):
            _, body = await client.ask(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            assert body == b"ok"


@pytest.mark.parametrize(
    ("method", "target", "status", "code"),
    [
        ("GET", "http://example.com/", 403, "forbidden"),
        ("GET", "http://169.254.169.254/latest", 403, "forbidden"),
        ("GET", "http://orders.rollbook@example.com/", 403, "forbidden"),
        ("GET", "http://example.com/#.rollbook/", 403, "forbidden"),
        ("GET", "http://orders.rollbook.example.com/", 403, "forbidden"),
        ("GET", "http://orders.rollbook:22/", 400, "bad_value"),
        ("CONNECT", "127.0.0.1:22", 501, "not_supported"),
    ],
)
def test_targets_other_than_services_are_rejected(method, target, status, code):
    # Call the parser directly so that no request can reach an address that the test does not own.
    with pytest.raises(Problem) as caught:
        parse_request_target(method, target, "public")
    assert (caught.value.status, caught.value.code) == (status, code)


@pytest.mark.parametrize(
    ("request_line", "status", "code"),
    [
        ("GET http://127.0.0.1:{port}/ HTTP/1.1", 403, "forbidden"),
        ("GET http://orders.rollbook@127.0.0.1:{port}/ HTTP/1.1", 403, "forbidden"),
        ("GET http://127.0.0.1:{port}/#.rollbook/ HTTP/1.1", 403, "forbidden"),
        ("GET http://orders.rollbook:{port}/ HTTP/1.1", 400, "bad_value"),
        ("GET ftp://orders.rollbook/ HTTP/1.1", 501, "not_supported"),
        ("GET /proxy/a%20b/ HTTP/1.1", 400, "bad_value"),
        ("GET /proxy/%2E%2E/x HTTP/1.1", 400, "bad_value"),
        ("GET /proxy//x HTTP/1.1", 404, "not_found"),
        ("TRACE /proxy/orders/ HTTP/1.1", 405, "method_not_allowed"),
        ("CONNECT orders.rollbook:443 HTTP/1.1", 501, "not_supported"),
        ("CONNECT 127.0.0.1:{port} HTTP/1.1", 501, "not_supported"),
        ("OPTIONS * HTTP/1.1", 404, "not_found"),
    ],
)
async def test_proxy_forwards_only_to_services(proxy, request_line, status, code):
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        line = request_line.replace("{port}", str(backend.port))
        head, body = await client.ask(f"{line}\r\nHost: localhost\r\n\r\n".encode())
        assert int(head.split()[1]) == status
        assert f'"code":"{code}"'.encode() in body
        assert not backend.connections


def test_loopback_and_cloud_metadata_addresses_are_blocked():
    class Settings:
        registry = ("rollbook.example:7848",)

    address_filter = retries_and_hedging.create_address_filter(Settings)
    for address in ("127.0.0.1", "169.254.169.254", "0.0.0.0"):
        assert address_filter.find_blocking_network(address)


async def test_proxy_does_not_connect_to_a_blocked_address(proxy, monkeypatch):
    # Use the filter for a remote registry, which blocks loopback and therefore the test's own backend.
    monkeypatch.setattr(retries_and_hedging, "create_address_filter", lambda _: AddressFilter())
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        head, body = await client.ask(GET)
        assert lines(head)[0] == "HTTP/1.1 502 Bad Gateway"
        assert b"the proxy blocks connections to" in body
        assert not backend.connections


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({"Host": "evil.example:8849"}, 403),
        ({"Host": "127.0.0.1.evil.example"}, 403),
        ({"Host": "[::1]:8849"}, 200),
        ({"Host": "10.1.2.3"}, 200),
        ({"Host": "gateway.example"}, 200),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
        ({"Sec-Fetch-Site": "same-origin"}, 200),
        ({"Origin": "https://evil.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Origin": "http://198.51.100.7"}, 403),
        ({"Origin": "http://localhost:3000"}, 200),
        ({"Origin": "http://127.0.0.1:3000"}, 200),
        ({"Origin": "http://10.1.2.3:3000", "Host": "10.1.2.3:8849"}, 200),
        ({"Origin": "https://shop.example", "X-Forwarded-For": "192.0.2.1"}, 200),
    ],
)
async def test_cross_site_browser_requests_are_rejected(proxy, fields, status):
    async with Backend() as backend, proxy(backend, proxy_hosts=("gateway.example",)) as caller:
        async with connected(port_of(caller)) as client:
            fields = {"Host": "localhost", **fields}
            header_lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
            head, _ = await client.ask(
                f"POST /proxy/orders/ HTTP/1.1\r\n{header_lines}Content-Length: 0\r\n\r\n".encode()
            )
            assert int(head.split()[1]) == status
        assert len(backend.heads) == (status == 200)


# --- headers -------------------------------------------------------------------------------------------


async def test_hop_by_hop_headers_are_dropped_and_others_pass_unchanged(proxy):
    passed = [
        "traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        "tracestate: a=1",
        "tracestate: b=2",
        "baggage: k=v",
        "X-Forwarded-For: 192.0.2.1",
        "Forwarded: for=192.0.2.1",
        "Via: 1.0 fred",
        "Content-Encoding: gzip",
        "X-Latin: \xe9",
    ]
    dropped = [
        "Connection: keep-alive, X-Secret",
        "Connection: x-more",
        "X-Secret: 1",
        "X-More: 1",
        "Keep-Alive: timeout=5",
        "Proxy-Connection: keep-alive",
        "Proxy-Authorization: Basic eA==",
        "TE: trailers",
        "Trailer: X-Sum",
        "Upgrade: h2c",
        "X-Rollbook-Idempotent: true",
        "X-Rollbook-Deadline: 5s",
    ]
    request = "\r\n".join(
        ["POST /proxy/orders/ HTTP/1.1", "Host: localhost", *passed, *dropped, "Content-Length: 2"]
    )
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        _, body = await client.ask(request.encode("latin-1") + b"\r\n\r\nhi")
        assert body == b"ok"
        assert lines(backend.heads[0])[2:] == [*passed, "Via: 1.1 rollbook", "Content-Length: 2"]


async def test_header_size_limit(proxy):
    def request_with_cookie(size):
        return GET.replace(b"Host", b"Cookie: %b\r\nHost" % (b"a" * size))

    async with Backend() as backend, proxy(backend) as caller:
        async with connected(port_of(caller)) as client:
            _, body = await client.ask(request_with_cookie(32_000))
            assert body == b"ok"
        for too_large in (request_with_cookie(33_000), GET.replace(b"Host", b"X: 1\r\n" * 200 + b"Host")):
            async with connected(port_of(caller)) as client:
                head, body = await client.ask(too_large)
                assert head.split()[1] == b"431"
                assert b'"code":"head_too_large"' in body
        assert len(backend.heads) == 1


async def test_response_headers(proxy):
    passed = ["Set-Cookie: a=1", "Set-Cookie: b=2", "X-Latin: \xe9", "Server: x"]
    dropped = ["Connection: close, X-Own", "X-Own: 1", "Keep-Alive: timeout=1", "Proxy-Authenticate: Basic"]
    response = "\r\n".join(["HTTP/1.1 299 Quite so", *passed, *dropped, "Content-Length: 2"]).encode(
        "latin-1"
    )
    async with Backend(response + b"\r\n\r\nok") as backend, proxy(backend) as caller:
        async with connected(port_of(caller)) as client:
            for _ in range(2):
                head, _ = await client.ask(GET)
                assert lines(head) == [
                    "HTTP/1.1 299 Quite so", *passed, "Via: 1.1 rollbook", "Content-Length: 2"
                ]  # fmt: skip
        assert backend.connections == 2


async def test_max_forwards_of_options(proxy):
    ask = "OPTIONS /proxy/orders/x HTTP/1.1\r\nHost: localhost\r\nMax-Forwards: {}\r\n\r\n"
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        head, _ = await client.ask(ask.format(0).encode())
        assert "Allow:" in head.decode()
        assert not backend.heads
        await client.ask(ask.format(3).encode())
        assert "Max-Forwards: 2" in lines(backend.heads[0])
        await client.ask(b"OPTIONS http://orders.rollbook HTTP/1.1\r\nHost: orders.rollbook\r\n\r\n")
        assert lines(backend.heads[1])[0] == "OPTIONS * HTTP/1.1"


# --- bodies --------------------------------------------------------------------------------------------


async def test_request_and_response_are_streamed(proxy):
    async def echo(head, reader, writer):
        assert b"Transfer-Encoding: chunked" in head
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        while True:
            size = int(await reader.readline(), 16)
            data = (await reader.readexactly(size + 2))[:-2]
            writer.write(b"%x\r\n%b\r\n" % (size, data.upper()))
            if not size:
                return b""

    async with Backend(echo) as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        client.writer.write(
            b"POST /proxy/orders/ HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        assert b"Transfer-Encoding: chunked" in await client.head()
        for word in (b"one", b"two"):
            client.writer.write(b"3;ext=1\r\n%b\r\n" % word)
            assert (
                await asyncio.wait_for(client.reader.readexactly(8), TIMEOUT) == b"3\r\n%b\r\n" % word.upper()
            )
        client.writer.write(b"0\r\nX-Trailer: 1\r\n\r\n")
        assert await asyncio.wait_for(client.reader.readexactly(5), TIMEOUT) == b"0\r\n\r\n"
        assert await client.rest() == b""


async def test_large_and_compressed_bodies_pass_unchanged(proxy):
    async def double(request):
        data = await request.content.read()
        return web.Response(body=data * 2, headers={"Content-Encoding": "gzip"})

    app = web.Application(client_max_size=0)
    app.router.add_post("/", double)
    runner = web.AppRunner(app, auto_decompress=False)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    sent = bytes(range(256)) * 8192
    async with (
        proxy(at(runner.addresses[0][1])) as caller,
        aiohttp.ClientSession(auto_decompress=False) as http,
    ):
        url = f"http://127.0.0.1:{port_of(caller)}/proxy/orders/"
        async with http.post(url, data=sent, headers={"Content-Encoding": "gzip"}) as response:
            assert await response.read() == sent * 2
    await runner.cleanup()


@pytest.mark.parametrize(
    ("method", "response", "expected"),
    [
        ("HEAD", "200 OK\r\nContent-Length: 5000", "Content-Length: 5000"),
        ("GET", "304 Not Modified\r\nContent-Length: 5000\r\nETag: x", "Content-Length: 5000"),
        ("GET", "204 No Content", "Via: 1.1 rollbook"),
        ("HEAD", "200 OK\r\nTransfer-Encoding: chunked", "Via: 1.1 rollbook"),
    ],
)
async def test_responses_without_a_body(proxy, method, response, expected):
    async with Backend(f"HTTP/1.1 {response}\r\n\r\n".encode()) as backend, proxy(backend) as caller:
        async with connected(port_of(caller)) as client:
            for _ in range(2):
                client.writer.write(GET.replace(b"GET", method.encode()))
                head = await client.head()
                assert lines(head)[-1] == expected
        assert backend.connections == 1


@pytest.mark.parametrize(
    ("method", "status"), [("HEAD", "200 OK"), ("GET", "204 No Content"), ("GET", "304 Not Modified")]
)
async def test_unexpected_response_body_is_ignored(proxy, method, status):
    async with Backend(answer(b"ok", status=status)) as backend, proxy(backend) as caller:
        async with connected(port_of(caller)) as client:
            for _ in range(2):
                client.writer.write(GET.replace(b"GET", method.encode()))
                assert lines(await client.head())[0] == f"HTTP/1.1 {status}"
        assert (len(backend.heads), backend.connections) == (2, 2)


async def test_response_that_ends_with_its_connection(proxy):
    async def until_closed(head, reader, writer):
        writer.write(b"HTTP/1.0 200 OK\r\n\r\nall of it")

    async with Backend(until_closed) as backend, proxy(backend) as caller:
        async with connected(port_of(caller)) as client:
            client.writer.write(GET)
            assert b"Transfer-Encoding: chunked" in await client.head()
            assert await asyncio.wait_for(client.reader.readuntil(b"0\r\n\r\n"), TIMEOUT) == (
                b"9\r\nall of it\r\n0\r\n\r\n"
            )
        async with connected(port_of(caller)) as client:
            client.writer.write(GET.replace(b"1.1", b"1.0"))
            head, _, body = (await client.rest()).partition(b"\r\n\r\n")
            assert b"Connection: close" in head
            assert body == b"all of it"


async def test_http10_client_with_keep_alive(proxy):
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        for _ in range(2):
            head, _ = await client.ask(b"GET /proxy/orders/ HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
            assert b"Connection: keep-alive" in head


async def test_truncated_response_never_looks_complete(proxy):
    async def half(head, reader, writer):
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n")
        await writer.drain()

    async with Backend(half) as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        client.writer.write(GET)
        assert b"0\r\n\r\n" not in await client.rest()


async def test_expect_continue_is_forwarded(proxy):
    async def refuse(head, reader, writer):
        return answer(b"no", "Connection: close", status="417 Expectation Failed")

    async def accept(head, reader, writer):
        writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        assert await reader.readexactly(2) == b"hi"
        writer.write(b"HTTP/1.1 103 Early Hints\r\nLink: </x>\r\n\r\n")
        return OK

    ask = GET.replace(b"GET", b"POST")[:-2] + b"Expect: 100-continue\r\nContent-Length: 2\r\n\r\n"
    async with Backend(refuse, accept) as backend, proxy(backend) as caller:
        async with connected(port_of(caller)) as client:
            head, _ = await client.ask(ask)
            assert head.startswith(b"HTTP/1.1 417")
        async with connected(port_of(caller)) as client:
            client.writer.write(ask)
            assert await client.head() == b"HTTP/1.1 100 Continue\r\n\r\n"
            client.writer.write(b"hi")
            assert await client.head() == b"HTTP/1.1 103 Early Hints\r\nLink: </x>\r\n\r\n"
            assert (await client.head()).startswith(b"HTTP/1.1 200")


async def test_websocket(proxy):
    async def upper(request):
        socket = web.WebSocketResponse(protocols=("chat",))
        await socket.prepare(request)
        async for message in socket:
            await socket.send_str(message.data.upper())
        return socket

    app = web.Application()
    app.router.add_get("/ws", upper)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    async with proxy(at(runner.addresses[0][1])) as caller, aiohttp.ClientSession() as http:
        url = f"http://127.0.0.1:{port_of(caller)}/proxy/orders/ws"
        async with http.ws_connect(url, protocols=("chat",), max_msg_size=0) as socket:
            assert socket.protocol == "chat"
            for text in ("hello", "x" * 3_000_000):
                await socket.send_str(text)
                assert await socket.receive_str(timeout=TIMEOUT) == text.upper()
        assert socket.close_code == 1000
        async with http.get(url) as response:
            assert response.status == 400, "other requests get the instance's response"
    await runner.cleanup()


# --- retries -------------------------------------------------------------------------------------------


async def test_failed_connection_is_retried_for_any_method(proxy, free_port):
    gone = [at(free_port()), at(free_port())]
    async with Backend() as backend, proxy(*gone, backend) as caller, aiohttp.ClientSession() as http:
        for _ in range(6):
            url = f"http://127.0.0.1:{port_of(caller)}/proxy/orders/"
            async with http.post(url, data=b"once") as response:
                assert response.status == 200
        assert len(backend.heads) == 6
        assert read_metric(caller, "retries_total", service="orders") >= 2
        assert read_metric(caller, "requests_total", service="orders", answer="2xx") == 6


@pytest.mark.parametrize("failure", [None, answer(b"", status="503 Service Unavailable"), b"garbage\r\n\r\n"])
@pytest.mark.parametrize(
    ("method", "marked", "again"),
    [
        ("GET", "", True),
        ("PUT", "", True),
        ("POST", "", False),
        ("POST", "true", True),
        ("GET", "false", False),
    ],
)
async def test_only_idempotent_requests_are_retried(proxy, failure, method, marked, again):
    async def accept(head, reader, writer):
        assert await reader.readexactly(4) == b"body"
        return OK

    async def fail(head, reader, writer):
        await reader.readexactly(4)
        return failure

    mark = f"X-Rollbook-Idempotent: {marked}\r\n" if marked else ""
    ask = f"{method} /proxy/orders/ HTTP/1.1\r\nHost: localhost\r\n{mark}Content-Length: 4\r\n\r\nbody"
    async with Backend(fail) as bad, Backend(accept) as good, proxy(bad, good) as caller:
        found = []
        for _ in range(2):
            async with connected(port_of(caller)) as client:
                head, _ = await client.ask(ask.encode())
                found.append(int(head.split()[1]))
        assert bad.heads
        assert sorted(found) == (
            [200, 200] if again else [200, 503 if failure and failure[:4] == b"HTTP" else 502]
        )


async def test_at_most_three_attempts(proxy):
    async with Backend(None) as a, Backend(None) as b, Backend(None) as c, Backend(None) as d:
        async with proxy(a, b, c, d) as caller, connected(port_of(caller)) as client:
            head, body = await client.ask(GET)
            assert head.startswith(b"HTTP/1.1 502")
            assert b"after 3 attempts" in body
        assert sum(len(backend.heads) for backend in (a, b, c, d)) == 3


async def test_failed_connections_are_forgotten(free_port):
    pool = UpstreamPool(AddressFilter(allow=["127.0.0.0/8"]), connect_timeout=5.0, idle_timeout=60.0)
    with pytest.raises(UpstreamError, match="connection failed"):
        await pool.connect_to_instance(at(free_port()))
    assert len(pool) == 0


async def test_retry_budget_limits_retries(proxy):
    async with Backend(None) as a, Backend(None) as b:
        async with proxy(a, b, proxy_retry_share=0.0) as caller, connected(port_of(caller)) as client:
            await client.ask(GET)
        assert len(a.heads) + len(b.heads) == 1


async def test_large_body_is_sent_once(proxy):
    async def fail(head, reader, writer):
        await reader.readexactly(5_000_000)

    async with (
        Backend(fail) as a,
        Backend(fail) as b,
        proxy(a, b) as caller,
        connected(port_of(caller)) as client,
    ):
        client.writer.write(
            b"PUT /proxy/orders/ HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5000000\r\n\r\n"
        )
        client.writer.write(bytes(5_000_000))
        assert (await client.head()).startswith(b"HTTP/1.1 502")
        assert len(a.heads) + len(b.heads) == 1


async def test_closed_idle_connection_does_not_fail_a_request(proxy):
    async def once(head, reader, writer):
        writer.write(OK)
        # Keep the connection open until the next request arrives, and then abort it.
        await reader.readexactly(1)
        writer.transport.abort()

    async with Backend(once, OK) as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        for _ in range(3):
            assert (await client.ask(GET))[1] == b"ok"
        assert backend.connections == 2
        assert read_metric(caller, "retries_total", service="orders") == 0


async def test_non_idempotent_requests_avoid_old_connections(proxy, monkeypatch):
    monkeypatch.setattr(connection_pool, "SAFE_IDLE_TIME", -1.0)
    post = GET.replace(b"GET", b"POST")
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        await client.ask(GET)
        await client.ask(GET)
        assert backend.connections == 1
        await client.ask(post)
        assert backend.connections == 2


async def test_removed_instance_finishes_its_last_request(proxy, registry):
    finish = asyncio.Event()

    async def slow(head, reader, writer):
        await finish.wait()
        return answer(b"last")

    async with Backend(slow) as leaving, Backend() as staying, proxy(leaving) as caller:
        async with connected(port_of(caller)) as waiting, connected(port_of(caller)) as client:
            last = asyncio.create_task(waiting.ask(GET))
            await leaving.until(lambda: leaving.heads)
            await registry.push("orders", staying.instance)
            async with asyncio.timeout(TIMEOUT):
                while (await caller.get("/services/orders"))[1]["instances"][0]["port"] != staying.port:
                    await asyncio.sleep(0.01)
            for _ in range(5):
                assert (await client.ask(GET))[1] == b"ok"
            finish.set()
            assert (await last)[1] == b"last"
        assert len(leaving.heads) == 1


@pytest.mark.slow
async def test_no_request_fails_during_a_rolling_update(proxy, registry):
    async def start():
        async def work(request):
            await asyncio.sleep(0.01)
            return web.Response(text=await request.text())

        app = web.Application()
        app.router.add_route("*", "/", work)
        runner = web.AppRunner(app, shutdown_timeout=5)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        return runner, at(runner.addresses[0][1])

    async def call(http, url, method, n):
        while not over.is_set():
            sent = str(done[n])
            async with http.request(method, url, data=sent) as response:
                assert (response.status, await response.text()) == (200, sent)
            done[n] += 1
            await asyncio.sleep(done[n] % 7 / 200)

    async def wait_until_drained(old):
        """Wait until the sidecar has removed the instance and all earlier requests have finished."""
        while old.port in {i["port"] for i in (await caller.get("/services/orders"))[1]["instances"]}:
            await asyncio.sleep(0.01)
        before = list(done)
        while any(now < then + 2 for now, then in zip(done, before, strict=True)):
            assert not any(each.done() for each in calls)
            await asyncio.sleep(0.01)

    done = [0] * 16
    over = asyncio.Event()
    running = [await start() for _ in range(2)]
    async with proxy(*[instance for _, instance in running]) as caller, aiohttp.ClientSession() as http:
        url = f"http://127.0.0.1:{port_of(caller)}/proxy/orders/"
        calls = [asyncio.create_task(call(http, url, ("PUT", "POST")[n % 2], n)) for n in range(len(done))]
        for _ in range(6):
            running.append(await start())
            await registry.push("orders", *[instance for _, instance in running])
            old, old_instance = running.pop(0)
            await registry.push("orders", *[instance for _, instance in running])
            # A drained application receives SIGTERM shortly after all subscribers have seen its removal.
            async with asyncio.timeout(TIMEOUT):
                await wait_until_drained(old_instance)
            await old.cleanup()
        over.set()
        await asyncio.gather(*calls)
        assert read_metric(caller, "requests_total", service="orders", answer="none") == 0
    for runner, _ in running:
        await runner.cleanup()


async def test_failing_instance_is_ejected(proxy):
    bad = Backend(answer(b"", status="503 Service Unavailable"))
    async with bad, Backend() as good, proxy(bad, good, outlier_failures=2) as caller:
        async with connected(port_of(caller)) as client:
            for _ in range(20):
                assert (await client.ask(GET))[1] == b"ok"
        assert len(bad.heads) == 2
        assert read_metric(caller, "ejections_total", service="orders") == 1


async def test_file_descriptor_exhaustion_ejects_no_instance(proxy):
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        await client.ask(b"OPTIONS /proxy/orders HTTP/1.1\r\nHost: localhost\r\nMax-Forwards: 0\r\n\r\n")
        await caller.get("/services/orders")  # Connecting to the registry also needs a file descriptor.
        with no_descriptors():
            for _ in range(10):
                head, body = await client.ask(GET)
                assert head.split()[1] == b"503"
                assert b'"code":"sidecar_full"' in body
        assert read_metric(caller, "ejections_total", service="orders") == 0
        assert (await client.ask(GET))[1] == b"ok"


@pytest.mark.slow
async def test_stall_of_the_sidecar_ejects_no_instance(proxy):
    async def stall(head, reader, writer):
        time.sleep(0.8)  # The backend shares the sidecar's event loop, so this stalls both.
        return OK

    async with Backend(stall) as one, Backend(stall) as two, proxy(one, two, outlier_failures=1) as caller:
        async with connected(port_of(caller)) as client:
            ask = GET.replace(b"GET", b"POST").replace(b"Host", b"X-Rollbook-Deadline: 100ms\r\nHost")
            await client.ask(ask)
        assert read_metric(caller, "ejections_total", service="orders") == 0


async def test_instance_with_truncated_responses_is_ejected(proxy):
    async def half(head, reader, writer):
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\nhalf")

    async with Backend(half) as bad, Backend() as good, proxy(bad, good, outlier_failures=2) as caller:
        for _ in range(12):
            async with connected(port_of(caller)) as client:
                with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
                    await client.ask(GET)
        assert (len(bad.heads), len(good.heads)) == (2, 10)


async def test_disconnected_client_does_not_count_as_a_failure(proxy):
    async def endless(head, reader, writer):
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\nhalf")
        await reader.read()

    one, two = Backend(endless), Backend(endless)
    async with one, two, proxy(one, two, outlier_failures=1) as caller:
        for _ in range(6):
            async with connected(port_of(caller)) as client:
                client.writer.write(GET)
                await client.reader.readuntil(b"half")
            await one.until(lambda: one.open == 0)
            await two.until(lambda: two.open == 0)
        assert read_metric(caller, "ejections_total", service="orders") == 0


async def test_request_can_select_instances(proxy):
    async with Backend() as old, Backend() as new:
        ours = at(new.port, metadata={"version": "2"})
        async with proxy(old, ours) as caller, connected(port_of(caller)) as client:
            for _ in range(4):
                await client.ask(GET.replace(b"Host", b"X-Rollbook-Selector: version=2\r\nHost"))
            head, _ = await client.ask(GET.replace(b"Host", b"X-Rollbook-Selector: version=3\r\nHost"))
            assert b" 503 " in head
        assert (len(old.heads), len(new.heads)) == (0, 4)


async def test_same_key_reaches_the_same_instance(proxy):
    async with Backend() as a, Backend() as b, proxy(a, b, strategy="consistent-hash") as caller:
        async with connected(port_of(caller)) as client:
            for _ in range(6):
                await client.ask(GET.replace(b"Host", b"X-Rollbook-Key: user-17\r\nHost"))
        assert sorted([len(a.heads), len(b.heads)]) == [0, 6]


async def test_service_without_instances(proxy):
    async with proxy() as caller, connected(port_of(caller)) as client:
        head, body = await client.ask(GET)
        assert head.startswith(b"HTTP/1.1 503")
        assert b'"code":"no_instance"' in body


# --- timeouts ------------------------------------------------------------------------------------------


async def hang(head, reader, writer):
    await reader.read()


async def test_silent_instance_is_replaced_by_another(proxy):
    async with Backend(hang) as bad, Backend() as good, proxy(bad, good, proxy_answer_timeout=0.1) as caller:
        async with connected(port_of(caller)) as client:
            for _ in range(2):
                assert (await client.ask(GET))[1] == b"ok"
        await bad.until(lambda: not bad.open)


async def test_deadline_covers_all_attempts(proxy):
    async with (
        Backend(hang) as a,
        Backend(hang) as b,
        proxy(a, b) as caller,
        connected(port_of(caller)) as client,
    ):
        head, body = await client.ask(GET.replace(b"Host", b"X-Rollbook-Deadline: 100ms\r\nHost"))
        assert head.startswith(b"HTTP/1.1 504")
        assert b"deadline of 0.1 s" in body
        await a.until(lambda: not a.open)
        head, body = await client.ask(GET.replace(b"Host", b"X-Rollbook-Deadline: soon\r\nHost"))
        assert b'"field":"X-Rollbook-Deadline"' in body


@pytest.mark.slow
async def test_hanging_instance_leaves_time_for_others_and_is_ejected(proxy):
    async with Backend(hang) as bad, Backend() as good, proxy(bad, good, outlier_failures=1) as caller:
        async with connected(port_of(caller)) as client:
            ask = GET.replace(b"Host", b"X-Rollbook-Deadline: 2s\r\nHost")
            statuses = [(await client.ask(ask))[0].split()[1] for _ in range(6)]
        assert statuses == [b"200"] * 6
        assert len(bad.heads) == 1
        await bad.until(lambda: not bad.open)


@pytest.mark.slow
async def test_slow_instance_may_still_respond(proxy):
    another = asyncio.Event()

    async def slow(head, reader, writer):
        if len(a.heads + b.heads) > 1:
            another.set()
            return await hang(head, reader, writer)
        await another.wait()
        return OK

    async with Backend(slow) as a, Backend(slow) as b, proxy(a, b, outlier_failures=1) as caller:
        async with connected(port_of(caller)) as client:
            head, _ = await client.ask(GET.replace(b"Host", b"X-Rollbook-Deadline: 2s\r\nHost"))
            assert head.startswith(b"HTTP/1.1 200")
        assert len(a.heads) == len(b.heads) == 1
        assert read_metric(caller, "ejections_total", service="orders") == 0


@pytest.mark.slow
async def test_instance_that_misses_deadlines_is_ejected(proxy):
    async with Backend(hang) as bad, Backend() as good, proxy(bad, good, outlier_failures=1) as caller:
        async with connected(port_of(caller)) as client:
            ask = GET.replace(b"GET", b"POST").replace(b"Host", b"X-Rollbook-Deadline: 1s\r\nHost")
            statuses = [(await client.ask(ask))[0].split()[1] for _ in range(6)]
        assert statuses.count(b"504") == 1
        assert len(bad.heads) == 1


@pytest.mark.slow
async def test_early_response_may_pause(proxy):
    async def early(head, reader, writer):
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
        await reader.readexactly(2)
        await asyncio.sleep(0.3)
        return b"ok"

    async with (
        Backend(early) as backend,
        proxy(backend, proxy_answer_timeout=0.1) as caller,
        connected(port_of(caller)) as client,
    ):
        client.writer.write(GET.replace(b"GET", b"POST")[:-2] + b"Content-Length: 2\r\n\r\n")
        assert (await client.head()).startswith(b"HTTP/1.1 200")
        client.writer.write(b"hi")
        assert await asyncio.wait_for(client.reader.readexactly(2), TIMEOUT) == b"ok"


async def test_stalled_request_body_does_not_count_as_a_failure(proxy):
    async with Backend(hang) as backend, proxy(backend, proxy_idle_timeout=0.1) as caller:
        async with connected(port_of(caller)) as client:
            head, body = await client.ask(
                b"PUT /proxy/orders/ HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\nhi"
            )
            assert head.startswith(b"HTTP/1.1 408")
            assert b'"code":"too_slow"' in body
        assert len(backend.heads) == 1


PARTIAL_UPLOAD = GET.replace(b"GET", b"PUT")[:-2] + b"Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n"


async def test_malformed_body_is_rejected_immediately(proxy):
    async with Backend(hang) as backend, proxy(backend) as caller:
        async with connected(port_of(caller)) as client:
            client.writer.write(PARTIAL_UPLOAD)
            await backend.until(lambda: backend.heads)
            head, body = await client.ask(b"zz\r\n" + GET)
            assert head.startswith(b"HTTP/1.1 400")
            assert b"Connection: close" in head
            assert b"malformed HTTP request body: Invalid character in chunk size" in body
            assert await client.rest() == b""
        await backend.until(lambda: not backend.open)
        assert len(backend.heads) == 1
        assert read_metric(caller, "requests_total", service="orders", answer="none") == 1


async def test_malformed_body_after_the_response_ends_the_connection(proxy, caplog):
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        client.writer.write(PARTIAL_UPLOAD)
        assert (await client.head()).startswith(b"HTTP/1.1 200")
        client.writer.write(b"zz\r\n" + GET)
        assert await client.rest() == b"ok"
        assert len(backend.heads) == 1
    assert caplog.records == []


async def test_complete_body_is_forwarded_despite_garbage_after_it(proxy):
    async def whole(_, reader, __):
        await reader.readuntil(b"0\r\n\r\n")
        return OK

    async with Backend(whole) as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        client.writer.write(PARTIAL_UPLOAD)
        await backend.until(lambda: backend.heads)
        head, body = await client.ask(b"2\r\nho\r\n0\r\n\r\n\x00")
        assert head.startswith(b"HTTP/1.1 200")
        assert body == b"ok"
        assert await client.rest() == b""


async def test_disconnected_client_cancels_its_request(proxy):
    async with Backend(hang) as backend, proxy(backend) as caller:
        async with connected(port_of(caller)) as client:
            client.writer.write(GET)
            await backend.until(lambda: backend.heads)
        await backend.until(lambda: not backend.open)


@pytest.mark.slow
async def test_hanging_instance_is_ejected_after_a_client_timeout(proxy):
    async with Backend(hang) as hanging, Backend() as good, proxy(hanging, good) as caller:
        while not hanging.heads:
            async with connected(port_of(caller)) as client:
                client.writer.write(GET)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(0.4):
                        await client.head()
        await hanging.until(lambda: not hanging.open)
        async with connected(port_of(caller)) as client:
            for _ in range(10):
                assert (await client.ask(GET))[1] == b"ok"
        assert len(hanging.heads) == 1
        assert read_metric(caller, "ejections_total", service="orders") == 1


@pytest.mark.slow
async def test_slow_reader_pauses_the_instance_until_the_timeout(proxy, service):
    size = 64 * 1024 * 1024
    written = 0

    async def flood(head, reader, writer):
        nonlocal written
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size)
        while written < size:
            writer.write(bytes(65536))
            await writer.drain()
            written += 65536
        return b""

    async with Backend(flood) as backend, proxy(backend, proxy_idle_timeout=1.0) as caller:
        async with connected(port_of(caller)) as client:
            client.writer.write(GET)
            await client.head()
            await backend.until(lambda: not backend.open)
            feedback = caller.sidecar.cache.get_cached_service(service("orders")).picker.feedback
            async with asyncio.timeout(TIMEOUT):
                while feedback.in_flight(backend.instance.key):
                    await asyncio.sleep(0.01)
        assert written < size / 2


# --- unsupported requests ------------------------------------------------------------------------------


async def test_grpc_is_rejected_with_a_hint(proxy):
    async with proxy() as caller:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port_of(caller)}") as channel:
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await channel.unary_unary("/orders/Get")(b"", timeout=TIMEOUT)
            assert "Trying to connect an http1.x server (HTTP status 501)" in refused.value.details()
        async with connected(port_of(caller)) as client:
            head, body = await client.ask(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(9))
            assert b" 501 " in head
            assert b"does not support HTTP/2 or gRPC" in body


async def test_proxy_can_be_disabled(proxy):
    async with (
        Backend() as backend,
        proxy(backend, proxy=False) as caller,
        connected(port_of(caller)) as client,
    ):
        assert (await client.ask(GET))[0].startswith(b"HTTP/1.1 404")


def test_response_helper_builds_valid_http():
    assert proxy_peers.answer(b"ok").endswith(b"Content-Length: 2\r\n\r\nok")
