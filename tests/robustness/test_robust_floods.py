"""Many slow, idle or oversized connections to a registry process."""

import asyncio
import contextlib
import resource
import socket
import statistics
import struct
import time

import pytest
from tests.support.network.raw_clients import GET, HEALTH
from tests.support.registry.catalog import a_ref, an_entry
from tests.support.timeouts import TIMEOUT

from rollbook.client import Client
from rollbook.model.limits import MAX_FRAME_BYTES

IDLE = 10_000
POST = b"POST /services/orders/instances HTTP/1.1\r\nHost: x\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
UPGRADE = (
    b"GET /session HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
    b"Sec-WebSocket-Protocol: rollbook.v1.msgpack\r\n\r\n"
)


@pytest.fixture(autouse=True)
def descriptors():
    """Raise the open file limit of this process to the maximum."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield hard
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def poll_until(condition, timeout=TIMEOUT):
    """Wait until a coroutine function returns a true value."""
    async with asyncio.timeout(timeout):
        while not (value := await condition()):
            await asyncio.sleep(0.05)
    return value


async def connections(registry):
    """Return the number of open connections, excluding the connection that fetches the metrics."""
    kinds = [await registry.metric("rollbook_connections", kind=kind) for kind in ("http", "session")]
    return sum(kinds) - 1


async def lookup_seconds(registry, count=200):
    """Return the median latency of sequential lookups."""
    taken = []
    for _ in range(count):
        began = time.perf_counter()
        assert (await registry.get("/services/orders"))[0] == 200
        taken.append(time.perf_counter() - began)
    return statistics.median(taken)


async def test_slow_loris_does_not_slow_other_clients(launch, connect):
    """Hundreds of clients send headers and bodies one byte at a time."""
    registry = await launch("--request-timeout", "8s")
    assert (await registry.request("POST", "/services/orders/instances", {"ip": "10.0.0.1", "port": 80}))[
        0
    ] == 201
    before = await lookup_seconds(registry)
    slow = [await connect(registry.http_port if n % 2 else registry.session_port) for n in range(300)]
    slow += [await connect(registry.http_port) for _ in range(100)]
    for n, raw in enumerate(slow):
        if n < 300:
            await raw.say(GET[:-2] + b"X-Slow: ")
        else:
            await raw.say(
                b"POST /services/orders/instances HTTP/1.1\r\nHost: x\r\nContent-Length: 9999\r\n\r\n{"
            )

    async def trickle():
        while True:
            for raw in slow:
                with contextlib.suppress(ConnectionError, RuntimeError):
                    raw.writer.write(b"a")
            await asyncio.sleep(0.3)

    trickling = asyncio.create_task(trickle())
    assert await poll_until(lambda: _has_connections(registry, 400))
    during = await lookup_seconds(registry)
    async with Client(registry.address) as client:
        client.put(an_entry())
        await client.confirmed(a_ref())
    assert during < 10 * before + 0.01
    answers = await asyncio.gather(*(raw.closed(TIMEOUT) for raw in slow))
    trickling.cancel()
    # Every connection is closed, but a client that keeps sending may be reset before it reads the 408.
    assert any(b" 408 " in a for a in answers)
    # Slow headers are counted as closed connections, and slow bodies as requests rejected by the handler.
    assert await registry.metric("rollbook_connections_closed_total") == 300
    assert await registry.metric("rollbook_refusals_total", code="too_slow") == 100
    assert await poll_until(lambda: _has_no_connections(registry))
    assert registry.logged_errors() == []


async def _has_connections(registry, count):
    return await connections(registry) == count


async def _has_no_connections(registry):
    return await _has_connections(registry, 0)


async def test_a_thousand_reset_connections_leak_nothing(launch):
    registry = await launch()
    loop = asyncio.get_running_loop()
    rss = []
    for _ in range(3):
        for n in range(1000):
            raw = socket.socket()
            raw.setblocking(False)
            await loop.sock_connect(
                raw, ("127.0.0.1", registry.session_port if n % 2 else registry.http_port)
            )
            payload = (b"", GET[: n % len(GET)], GET, UPGRADE, UPGRADE + b"\x82\xfe\xff\xff")[n % 5]
            await loop.sock_sendall(raw, payload)
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            raw.close()
        assert await poll_until(lambda: _has_no_connections(registry))
        rss.append(registry.rss())
    assert await registry.metric("rollbook_sessions") == 0
    assert await registry.metric("rollbook_leases") == 0
    # The first round may grow the heap, but later rounds must reuse that memory.
    assert rss[2] < rss[0] + 5
    assert registry.logged_errors() == []


async def test_oversized_requests_are_rejected_with_bounded_memory(launch, connect):
    registry = await launch()
    before = registry.rss()
    large = b"x" * (64 * 1024)

    async def flood(head, port, chunk):
        raw = await connect(port)
        await raw.say(head)
        with contextlib.suppress(ConnectionError, RuntimeError):
            for _ in range(400):  # 25 MiB
                await raw.say(chunk)
        return await raw.closed(TIMEOUT)

    length = f"Content-Length: {400 * len(large)}\r\n\r\n".encode()
    chunked = b"%x\r\n%b\r\n" % (len(large), large)
    frame = UPGRADE + struct.pack("!BBQ", 0x82, 0x80 | 127, MAX_FRAME_BYTES * 10) + b"\0\0\0\0"
    answers = await asyncio.gather(
        *(flood(POST + length, registry.http_port, large) for _ in range(10)),
        *(flood(POST + CHUNKED, registry.http_port, chunked) for _ in range(10)),
        *(flood(b"GET / HTTP/1.1\r\nHost: x\r\nX-Large: ", registry.http_port, large) for _ in range(10)),
        *(flood(frame, registry.session_port, large) for _ in range(10)),
    )
    # Unread data may reset the connection before the client reads the response.
    assert all(not a or a.startswith((b"HTTP/1.1 413", b"HTTP/1.0 431", b"HTTP/1.1 101")) for a in answers)
    # The clients sent up to 1 GB. The registry may buffer 1 MiB for each of the 20 bodies, and twice that
    # while it joins the chunks.
    assert registry.rss() < before + 80
    assert (await registry.get("/healthz")) == (200, b"ok\n")
    assert await poll_until(lambda: _has_no_connections(registry))
    assert registry.logged_errors() == []


async def open_idle_connections(registry, count):
    """Open connections that have made one request each."""
    loop = asyncio.get_running_loop()
    held = []

    async def open_connection():
        raw = socket.socket()
        raw.setblocking(False)
        await loop.sock_connect(raw, ("127.0.0.1", registry.http_port))
        await loop.sock_sendall(raw, HEALTH)
        assert (await loop.sock_recv(raw, 1000)).startswith(b"HTTP/1.1 200")
        held.append(raw)

    for n in range(0, count, 200):
        await asyncio.gather(*(open_connection() for _ in range(min(200, count - n))))
    return held


async def test_10000_idle_connections_do_not_slow_lookups_or_leak_memory(launch, descriptors):
    count = min(IDLE, descriptors - 1000)
    registry = await launch("--max-connections", str(count + 600), "--max-sessions", "100")
    async with Client(registry.address) as client:
        client.put(an_entry())
        await client.confirmed(a_ref())
        before = await lookup_seconds(registry)
        empty = registry.rss()
        sizes = []
        for _ in range(2):
            held = await open_idle_connections(registry, count)
            assert await connections(registry) >= count
            full = registry.rss()
            during = await lookup_seconds(registry)
            # Neither the timeout sweeper nor the kernel touches idle connections.
            assert during < 3 * before + 0.005
            subscription = await client.subscribe("orders")
            assert len(subscription.instances) == 1
            for raw in held:
                raw.close()
            assert await poll_until(lambda: _has_one_connection(registry))
            sizes.append((full, registry.rss()))
        assert client.connected
    print(f"\nRSS in MiB: empty {empty:.1f}, then (full, after) {sizes}, {count} connections")
    per_connection = (sizes[0][0] - empty) * 1024 / count
    assert per_connection < 20, "KiB"
    # The amount that the allocator returns to the system varies, so compare the peaks of the two floods.
    # Leaking each connection's object would raise the second peak by about 0.6 KiB per connection.
    leaked_per_connection = (sizes[1][0] - sizes[0][0]) * 1024 / count
    assert leaked_per_connection < 0.3, "KiB"
    assert registry.logged_errors() == []


async def _has_one_connection(registry):
    return await connections(registry) == 1


async def test_a_full_registry_serves_existing_connections_and_sessions(launch, connect):
    registry = await launch("--max-connections", "300", "--max-sessions", "100")
    held = await open_idle_connections(registry, 200)
    async with Client(registry.address) as client:
        client.put(an_entry())
        await client.confirmed(a_ref())
        for _ in range(50):
            refused = await connect(registry.http_port)
            await refused.say(GET)
            status, _, last = await refused.answer()
            assert (status, last) == (503, True)
            probe = await connect(registry.http_port)
            await probe.say(HEALTH)
            assert (await probe.answer())[0] == 200
    for raw in held:
        raw.close()
    assert await poll_until(lambda: _has_no_connections(registry))
    assert await registry.metric("rollbook_connections_refused_total", reason="http_full") >= 100
