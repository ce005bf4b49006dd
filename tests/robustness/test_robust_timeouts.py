"""The configurable timeouts for clients that are slow, idle, or not reading."""

import asyncio
import contextlib
import time

import pytest
from tests.support.network.raw_clients import GET, fill, read_metric_value
from tests.support.registry.catalog import ORDERS, an_entry
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook import protocol
from rollbook_registry.api.sessions.connections import SESSION_ENCODINGS
from rollbook_registry.discovery.subscriptions.list_frames import NO_VERSION, EncodedList

pytestmark = pytest.mark.timeout(600, method="thread")  # uvloop swallows exceptions from signal handlers
TLS_TOO = True
LOOPS = ("uvloop",)


async def test_a_connection_without_a_request_is_closed(start, connect):
    registry = await start(request_timeout=0.2)
    for port in (registry.server.http_port, registry.server.session_port):
        raw = await connect(port)
        assert await raw.closed() == b""
    # On the session port, aiohttp's own timer may close the connection first, which is not counted.
    assert read_metric_value(registry, "rollbook_connections_closed_total", reason="never_asked") >= 1
    await until(lambda: len(registry.server.connection_monitor.limiter) == 0)


async def test_trickled_bytes_do_not_extend_the_request_timeout(start, connect):
    registry = await start(request_timeout=0.4)
    raw = await connect(registry.server.http_port)

    async def trickle():
        await raw.say(GET[:-2] + b"X-A: ")
        with contextlib.suppress(ConnectionError):
            while True:
                await raw.say(b"a")
                await asyncio.sleep(0.01)

    # If each byte extended the timeout, the connection would never close.
    trickling = asyncio.create_task(trickle())
    assert b" 408 " in await raw.closed()
    trickling.cancel()


async def test_idle_time_between_requests_may_exceed_the_request_timeout(start, connect):
    registry = await start(request_timeout=0.1, keepalive_timeout=0.8)
    raw = await connect(registry.server.http_port)
    for _ in range(2):
        await raw.say(GET)
        assert (await raw.answer())[0] == 200
        await asyncio.sleep(0.3)
    # The next request has the same timeout as the first.
    await raw.say(GET[:10])
    assert (await raw.problem())[0]["code"] == "too_slow"


async def test_an_idle_connection_is_closed(start, connect):
    registry = await start(keepalive_timeout=0.2)
    raw = await connect(registry.server.http_port)
    await raw.say(GET)
    assert (await raw.answer())[0] == 200
    assert await raw.closed() == b""


async def test_the_session_port_closes_connections_without_a_session(start, connect):
    registry = await start(request_timeout=0.2)
    raw = await connect(registry.server.session_port)
    await raw.say(b"GET /session HTTP/1.1\r\nHost: x\r\n\r\n")
    assert (await raw.problem())[0]["code"] == "bad_value"
    assert await raw.closed() == b""


async def test_slow_body_is_rejected_with_408(start, connect):
    registry = await start(request_timeout=0.2)
    raw = await connect(registry.server.http_port)
    await raw.say(b"POST /services/orders/instances HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{")
    problem, last = await raw.problem()
    assert (problem["code"], last) == ("too_slow", True)
    assert "body" in problem["detail"]
    await raw.closed()


async def test_registry_stall_does_not_count_toward_the_request_timeout(start, connect):
    registry = await start(request_timeout=0.4)
    raw = await connect(registry.server.http_port)
    await raw.say(GET[:10])
    await until(lambda: registry.server.connection_monitor.limiter._incomplete_heads)
    time.sleep(1.0)  # the event loop is blocked, as in a stopped process
    await raw.say(GET[10:])
    assert (await raw.answer())[0] == 200


async def test_a_client_that_does_not_read_responses_is_disconnected(start, connect):
    registry = await start(write_timeout=0.3)
    fill(registry)
    raw = await connect(registry.server.http_port, limit=1)
    raw.writer.transport.pause_reading()
    await raw.say(GET * 20)
    await until(
        lambda: read_metric_value(registry, "rollbook_connections_closed_total", reason="not_reading") == 1
    )
    await until(lambda: len(registry.server.connection_monitor.limiter) == 0)


async def test_a_client_that_reads_slowly_stays_connected(start, connect):
    registry = await start(write_timeout=2.0)
    fill(registry)
    raw = await connect(registry.server.http_port)
    await raw.say(GET * 10)
    for _ in range(10):
        await asyncio.sleep(0.05)
        assert (await raw.answer())[0] == 200
    assert read_metric_value(registry, "rollbook_connections_closed_total", reason="not_reading") is None


async def test_idle_connection_over_the_limit_receives_an_error_and_is_closed(start, connect):
    registry = await start(max_connections=2, max_sessions=1, request_timeout=0.4)
    await connect(registry.server.http_port)
    await until(lambda: len(registry.server.connection_monitor.limiter) == 1)
    raw = await connect(registry.server.http_port)
    assert (await raw.problem())[0]["code"] == "registry_full"
    assert await raw.closed() == b""


async def test_subscriber_that_never_acks_is_closed_and_does_not_block_barriers(start):
    registry = await start(ack_timeout=0.2)
    unresponsive, provider = await registry.open_raw_session(), await registry.open_raw_session()
    await unresponsive.attach("deaf")
    await unresponsive.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)
    await provider.attach("provider")
    await provider.register(an_entry())
    done = await provider.ask(
        protocol.Barrier(id=2, services=[("public", "DEFAULT_GROUP", "orders")], timeout=10.0), protocol.Done
    )
    assert done.complete
    message = await unresponsive.ws.receive(timeout=TIMEOUT)
    reason = "update to orders not acknowledged within 0.2 s (--ack-timeout)"
    assert (message.data, message.extra) == (4003, reason)
    assert read_metric_value(registry, "rollbook_sessions_closed_total", reason="not_acknowledging") == 1
    await until(lambda: len(registry.server.sessions) == 1)
    assert registry.core.subscriptions.subscription_count == 0
    assert list(registry.core.subscriptions.overdue_acknowledgements(0.0)) == []


async def test_subscriber_that_resubscribes_without_acking_is_closed(start):
    # Each subscription restarts the acknowledgement timeout. Unread data soon fills all buffers.
    registry = await start(ack_timeout=0.3, write_timeout=0.3, idle_timeout=NEVER)
    fill(registry, 300)
    unresponsive = await registry.open_raw_session()
    with contextlib.suppress(ConnectionError):
        while not unresponsive.ws.closed:
            await unresponsive.say(protocol.Subscribe(id=1, service="orders"))
            await asyncio.sleep(0.02)
            if read_metric_value(registry, "rollbook_sessions_closed_total", reason="not_acknowledging"):
                break
    await until(lambda: not registry.core.subscriptions.subscription_count)


async def test_a_subscriber_that_acknowledges_stays_connected(start):
    registry = await start(ack_timeout=0.2)
    speaker = await registry.open_raw_session()
    snapshot = await speaker.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)
    await speaker.say(protocol.Ack(service="orders", revision=snapshot.revision))
    fill(registry, 1)
    delta = await speaker.hear(protocol.Delta)
    await speaker.say(protocol.Ack(service="orders", revision=delta.revision))
    current = await speaker.ask(
        protocol.Subscribe(id=2, service="orders", revision=delta.revision, digest=delta.digest),
        protocol.Current,
    )
    assert current.revision == delta.revision
    await asyncio.sleep(0.6)
    await speaker.ask(protocol.Ping(), protocol.Pong)


async def test_ack_received_during_a_stall_keeps_the_session_open(start):
    registry = await start(ack_timeout=0.4)
    speaker = await registry.open_raw_session()
    snapshot = await speaker.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)
    await speaker.say(protocol.Ack(service="orders", revision=snapshot.revision))
    time.sleep(0.6)
    await asyncio.sleep(0.25)
    await speaker.ask(protocol.Ping(), protocol.Pong)


async def test_a_frame_received_during_a_stall_keeps_its_session_open(start):
    registry = await start(idle_timeout=0.5)
    speaker = await registry.open_raw_session()
    await speaker.ask(protocol.Ping())
    await speaker.say(protocol.Ping(n=7))
    time.sleep(0.7)
    assert (await speaker.hear(protocol.Pong)).n == 7
    await asyncio.sleep(0.2)
    await speaker.ask(protocol.Ping(), protocol.Pong)


async def test_a_session_that_does_not_read_is_closed_and_its_memory_is_bounded(start):
    registry = await start(write_timeout=0.5, ack_timeout=NEVER, idle_timeout=NEVER)
    fill(registry)
    speaker = await registry.open_raw_session()
    await speaker.attach()
    await speaker.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)
    speaker.ws._response.connection.transport.pause_reading()

    async def flood():
        with contextlib.suppress(ConnectionError):
            while True:
                await speaker.say(protocol.Subscribe(id=1, service="orders"))
                await asyncio.sleep(0.005)

    flooding = asyncio.create_task(flood())
    (line,) = registry.server.sessions._connections
    transport = line._socket._transport
    most = 0
    while not read_metric_value(registry, "rollbook_connections_closed_total", reason="not_reading"):
        most = max(most, transport.get_write_buffer_size())
        await asyncio.sleep(0.01)
    flooding.cancel()
    await asyncio.gather(flooding, return_exceptions=True)
    # The write buffer stays smaller than two instance lists, no matter how many were requested.
    assert most < 2 * len(
        registry.core.subscriptions._frames.encode_list(
            EncodedList(),
            ORDERS,
            registry.catalog.get_service(ORDERS),
            NO_VERSION,
            SESSION_ENCODINGS[protocol.MSGPACK_SUBPROTOCOL],
        )
    )
    await until(lambda: len(registry.server.sessions) == 0)
    assert registry.catalog.get_lease("a") is None
    speaker.ws._response.close()


async def test_client_that_keeps_sending_can_still_read_the_timeout_response(start, connect):
    registry = await start(request_timeout=0.2)
    raw = await connect(registry.server.http_port)
    raw.writer.transport.pause_reading()
    await raw.say(GET[:10])
    await until(
        lambda: read_metric_value(registry, "rollbook_connections_closed_total", reason="slow_head") == 1
    )
    # If the registry had closed its socket, the first write would cause a reset and the second would fail.
    for _ in range(3):
        await raw.say(b"a")
        await asyncio.sleep(0.05)
    raw.writer.transport.resume_reading()
    assert (await raw.problem())[0]["code"] == "too_slow"
    assert await raw.closed() == b""
