"""Ambiguous framing: no request or response may be smuggled through the proxy."""

import asyncio
import random

import pytest
from tests.support.sidecar.proxy_peers import GET, OK, Backend, answer, connected, port_of

pytestmark = pytest.mark.slow

UNUSUAL_HEADERS = r"""
Content-Length: %d
Content-Length:%d
content-length: 0%d
Content-Length: %d\t
Content-Length : %d
Content-Length: %d, %d
Content-Length: %d\x0b
Content-Length: 0
Content-Length: -1
Content-Length: 0x1f
Content_Length: %d
X: y\nContent-Length: %d
X: y\r\n Content-Length: %d
Transfer-Encoding: chunked
transfer-encoding: Chunked
Transfer-Encoding:\tchunked
Transfer-Encoding: chunked\x20
Transfer-Encoding: chunked\x0b
Transfer-Encoding: \x00chunked
Transfer-Encoding: identity
Transfer-Encoding: chunked, chunked
Transfer-Encoding: "chunked"
Transfer-Encoding\r\n: chunked
X: y\rTransfer-Encoding: chunked
Connection: Content-Length
Connection: Transfer-Encoding, Host
Connection: close
Connection: Upgrade
Upgrade: websocket
Expect: 100-continue
Trailer: Content-Length
X-Rollbook-Idempotent: true
"""
BODIES = r"""
%b
0\r\n\r\n%b
%x\r\n%b\r\n0\r\n\r\n
0%x\r\n%b\r\n0\r\n\r\n
0x%x\r\n%b\r\n0\r\n\r\n
%x \r\n%b\r\n0\r\n\r\n
%x;a=b\r\n%b\r\n0\r\nContent-Length: 5\r\n\r\n
%x;\n%b\r\n0\r\n\r\n
%x\n%b\n0\n\n
ffffffffffffffff%x\r\n%b
"""
HIDDEN = b"GET /hidden HTTP/1.1\r\nHost: x\r\n\r\n"


def unescaped(text):
    return [line.encode().decode("unicode_escape").encode("latin-1") for line in text.strip().split("\n")]


def framing(head):
    """Return the headers that determine the end of a request's body."""
    fields = [line.partition(b": ") for line in head.split(b"\r\n")[1:-2]]
    return [
        (name.lower(), value)
        for name, _, value in fields
        if name.strip().lower() in {b"content-length", b"transfer-encoding"}
    ]


async def consume_body(head, reader, writer):
    """Read exactly the declared body, so that any remaining bytes are parsed as the next request."""
    match framing(head):
        case [(b"transfer-encoding", b"chunked")]:
            while size := int(await reader.readline(), 16):
                await reader.readexactly(size + 2)
            await reader.readexactly(2)
        case [(b"content-length", length)]:
            await reader.readexactly(int(length))
    return OK


@pytest.mark.parametrize("seed", range(4))
async def test_body_never_becomes_a_request(proxy, seed):
    rng = random.Random(seed)
    odd, bodies = unescaped(UNUSUAL_HEADERS), unescaped(BODIES)
    async with Backend(consume_body) as backend, proxy(backend, proxy_idle_timeout=0.1) as caller:

        async def attack():
            body = rng.choice(bodies)
            body %= (len(HIDDEN), HIDDEN) if b"%x" in body else (HIDDEN,)
            size = rng.choice([len(body), len(HIDDEN), 5, 0])
            fields = b"\r\n".join(rng.sample(odd, rng.randint(1, 3))).replace(b"%d", b"%d" % size)
            ask = b"POST /proxy/orders/ HTTP/1.1\r\nHost: localhost\r\n%b\r\n\r\n%b" % (fields, body)
            cut = rng.randrange(len(ask))
            async with connected(port_of(caller)) as client:
                client.writer.write(ask[:cut])
                await asyncio.sleep(0)
                client.writer.write(ask[cut:])
                await client.head()

        for _ in range(20):
            await asyncio.gather(*[attack() for _ in range(10)])
        assert backend.heads, "some of these requests are valid"
        for head in backend.heads:
            assert head.startswith(b"POST / HTTP/1.1\r\n")
            assert len(framing(head)) <= 1
            assert not any(value.startswith(b"0") and value != b"0" for _, value in framing(head))


@pytest.mark.parametrize(
    "headers",
    [
        b"Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"Content-Length: 3\r\nContent-Length: 4\r\n\r\nabcd",
        b"Content-Length: 3, 4\r\n\r\nabcd",
        b"Content-Length: +3\r\n\r\nabc",
        b"Transfer-Encoding: xchunked\r\n\r\n0\r\n\r\n",
        b"Transfer-Encoding: chunked, identity\r\n\r\n0\r\n\r\n",
        b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        b"Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n",
        b"Transfer-Encoding:\x0bchunked\r\n\r\n0\r\n\r\n",
        b"X: a\r\n Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"X: a\nContent-Length: 40\r\n\r\n",
        b"X: a\rContent-Length: 40\r\n\r\n",
        b"X: a\0b\r\n\r\n",
        b"Host: other\r\n\r\n",
        b"X: " + b"a" * 100_000 + b"\r\n\r\n",
        b"".join(b"X%d: 1\r\n" % n for n in range(1000)) + b"\r\n",
    ],
)
async def test_ambiguous_request_reaches_no_instance(proxy, headers):
    async with Backend() as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        client.writer.write(b"POST /proxy/orders/ HTTP/1.1\r\nHost: localhost\r\n" + headers + GET)
        head = await client.head()
        assert int(head.split()[1]) in {400, 431, 501}
        assert b"application/problem+json" in head
        assert not any(b"POST" in head for head in backend.heads)


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nok!",
        b"HTTP/1.1 200 OK\r\nX: a\rSet-Cookie: b\r\nContent-Length: 2\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nX: a\0b\r\nContent-Length: 2\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nX: " + b"a" * 100_000 + b"\r\n\r\n",
        b"SSH-2.0-OpenSSH_9.6\r\n\r\n",
        b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
        b"HTTP/1.1 103 Early Hints\r\n\r\n" * 1000,
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n2\r\nzz\r\n0\r\n\r\n",
    ],
)
async def test_ambiguous_response_reaches_no_client(proxy, response):
    async with Backend(response) as backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        head, body = await client.ask(GET)
        assert head.startswith(b"HTTP/1.1 502")
        assert b'"code":"instance_failed"' in body


@pytest.mark.parametrize("more", [answer(b"poison"), b"HTTP/1.1 200 OK\r\nSet-Cookie: poison\r\nX: "])
async def test_unrequested_response_does_not_answer_the_next_request(proxy, more):
    backend = Backend(OK + more, OK)
    async with backend, proxy(backend) as caller, connected(port_of(caller)) as client:
        for _ in range(3):
            head, body = await client.ask(GET)
            assert (b"poison" in head, body) == (False, b"ok")


TRAILERS = b"0\r\nX-A: b\r\nSet-Cookie: of-another-caller\r\n\r\n"


async def test_response_trailer_does_not_become_a_header(proxy):
    """aiohttp's parser carries trailers into the next response, which would leak cookies between callers."""
    chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n" + TRAILERS
    async with Backend(chunked, OK) as backend, proxy(backend) as caller:
        async with connected(port_of(caller)) as client:
            client.writer.write(GET)
            assert b"Transfer-Encoding: chunked" in await client.head()
            assert await client.reader.readuntil(b"0\r\n\r\n") == b"2\r\nhi\r\n0\r\n\r\n"
        async with connected(port_of(caller)) as client:
            head, body = await client.ask(GET)
        assert (b"Set-Cookie" in head, body) == (False, b"ok")
        assert backend.connections == 1, "the connection is reused after a chunked response"


@pytest.mark.parametrize(
    "before", [b"", GET, GET[:-2] + b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"]
)
@pytest.mark.parametrize("behind", [b"", GET, GET[:9], GET * 3])
@pytest.mark.parametrize("path", [b"/proxy/orders/", b"/services/orders"])
async def test_request_trailer_does_not_become_a_header(proxy, before, behind, path):
    """The proxy reads nothing after a chunked request, even if further requests are pipelined."""
    async with (
        Backend(consume_body) as backend,
        proxy(backend) as caller,
        connected(port_of(caller)) as client,
    ):
        ask = b"PUT %b HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n" % path
        client.writer.write(before + ask + TRAILERS + behind)
        answers = await client.rest()
        assert answers.count(b"HTTP/1.1 ") == 1 + bool(before)
        assert answers.count(b"Connection: close") == 1
        assert not any(b"Set-Cookie" in head for head in backend.heads)
