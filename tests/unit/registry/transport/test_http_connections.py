"""Tests for connection limits, malformed requests and per-client resource limits.

Long-running tests of slow and unresponsive clients are in ``tests/robustness``.
"""

import asyncio
import contextlib
import resource
import socket

import pytest
from aiohttp import web
from tests.support.network.raw_clients import GET, HEALTH, fill, read_metric_value
from tests.support.registry.catalog import ORDERS, an_entry, key_of
from tests.support.registry.tables import for_each
from tests.support.timeouts import NEVER, until

from rollbook import protocol
from rollbook.model.limits import MAX_SERVICES_PER_BARRIER
from rollbook_common.program.system_resources import raise_descriptor_limit
from rollbook_registry.transport import connection_monitor
from rollbook_registry.transport.http_connection import RegistryHttpConnection

pytestmark = pytest.mark.timeout(300, method="thread")  # uvloop swallows exceptions from signal handlers
TLS_TOO = True
LOOPS = ("uvloop",)


# --- Slow and incomplete requests ----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("begun", [b"G", GET[:-2], b"GET / HTTP/1.1\r\nHost: x\r\nX-A: "])
async def test_incomplete_head_gets_408(start, connect, begun):
    registry = await start(request_timeout=0.2)
    raw = await connect(registry.server.http_port)
    await raw.say(begun)
    problem, last = await raw.problem()
    assert (problem["code"], problem["status"], last) == ("too_slow", 408, True)
    assert "0.2 s (--request-timeout)" in problem["detail"]
    assert await raw.closed() == b""
    assert read_metric_value(registry, "rollbook_connections_closed_total", reason="slow_head") == 1


async def test_head_may_arrive_in_pieces(start, connect):
    registry = await start(request_timeout=NEVER)
    raw = await connect(registry.server.http_port)
    for n in range(0, len(GET), 7):
        await raw.say(GET[n : n + 7])
        await asyncio.sleep(0)
    assert (await raw.answer())[0] == 200


async def test_body_may_arrive_after_its_head(start, connect):
    registry = await start(request_timeout=NEVER)
    raw = await connect(registry.server.http_port)
    body = b'{"ip":"10.0.0.1","port":8080}'
    head = f"POST /services/orders/instances HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
    await raw.say(head.encode())
    await raw.say(body[:5])
    await asyncio.sleep(0.05)
    await raw.say(body[5:])
    assert (await raw.answer())[0] == 201


async def test_query_need_not_be_percent_encoded(start, connect):
    registry = await start(request_timeout=NEVER)
    raw = await connect(registry.server.http_port)
    body = '{"ip":"10.0.0.1","port":8080,"metadata":{"city":"上海"}}'.encode()
    head = f"POST /services/orders/instances HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
    await raw.say(head.encode() + body)
    assert (await raw.answer())[0] == 201
    for path, listed in (
        ("/services/orders?selector=city=上海", True),
        ("/services/orders?selector=city=北京", False),
        ("/nacos/v1/ns/instance/list?serviceName=orders&app=上海", True),
    ):
        await raw.say(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        status, found, _ = await raw.answer()
        assert (status, b"10.0.0.1" in found) == (200, listed)


async def test_trailer_does_not_become_a_header_of_the_next_request(start, connect):
    """aiohttp's parser leaks trailers into the next request, so a chunked request closes its connection."""
    registry = await start(request_timeout=NEVER)
    body = b'{"ip":"10.0.0.1","port":8080}'
    ask = (
        b"POST /services/orders/instances HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"%x\r\n%b\r\n0\r\nX-A: b\r\nOrigin: https://evil.example\r\n\r\n" % (len(body), body)
    )
    refused_upgrade = GET[:-2] + b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
    for before, behind in ((b"", GET), (b"", GET[:9]), (GET, GET), (refused_upgrade, GET), (b"", b"")):
        raw = await connect(registry.server.http_port)
        await raw.say(before + ask + behind)
        if before:
            assert (await raw.answer())[0] == 200
        status, _, last = await raw.answer()
        assert (status, last) == (201, True)
        assert await raw.closed() == b""


# --- Connection limits ---------------------------------------------------------------------------------


async def test_full_registry_serves_probes_and_accepts_sessions(start, connect):
    registry = await start(max_connections=5, max_sessions=3)
    held = [await connect(registry.server.http_port) for _ in range(2)]
    await until(lambda: registry.server.connection_monitor.limiter.counts["http"] == 2)
    refused = await connect(registry.server.http_port)
    await refused.say(GET)
    problem, last = await refused.problem()
    assert (problem["code"], problem["status"], last) == ("registry_full", 503, True)
    assert "(--max-connections minus --max-sessions)" in problem["detail"]
    assert await refused.closed() == b""
    probe = await connect(registry.server.http_port)
    await probe.say(HEALTH)
    assert await probe.answer() == (200, b"ok\n", True)
    assert read_metric_value(registry, "rollbook_connections_refused_total", reason="http_full") == 2
    speakers = [await registry.open_raw_session() for _ in range(3)]
    for speaker in speakers:
        await speaker.ask(protocol.Ping(), protocol.Pong)
    late = await connect(registry.server.session_port)
    await late.say(b"GET /session HTTP/1.1\r\nHost: x\r\n\r\n")
    problem, _ = await late.problem()
    assert problem["code"] == "registry_full"
    assert "limit of 5 connections (--max-connections)" in problem["detail"]
    # Closing a connection frees its slot.
    held[0].writer.close()
    await until(lambda: registry.server.connection_monitor.limiter.counts["http"] == 1)
    assert (await registry.request("GET", "/services"))[0] == 200


async def test_sessions_have_their_own_limit(start):
    registry = await start(max_sessions=1)
    speaker = await registry.open_raw_session()
    headers = {
        "Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Protocol": protocol.JSON_SUBPROTOCOL,
        "Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
    }  # fmt: skip
    problem = await registry.problem("GET", "/session", headers=headers)
    assert problem["code"] == "registry_full"
    assert "limit of 1 sessions (--max-sessions)" in problem["detail"]
    await speaker.ws.close()
    await until(lambda: len(registry.server.sessions) == 0)
    await registry.open_raw_session()


async def test_connections_can_be_limited_by_address(start, connect):
    registry = await start(max_connections_per_address=1)
    await connect(registry.server.http_port)
    await until(lambda: len(registry.server.connection_monitor.limiter) == 1)
    second = await connect(registry.server.session_port)
    await second.say(b"GET /session HTTP/1.1\r\nHost: x\r\n\r\n")
    problem, _ = await second.problem()
    assert "address 127.0.0.1 has reached its limit of 1 connections" in problem["detail"]


async def test_connections_beyond_all_limits_are_reset(start, connect):
    registry = await start(max_connections=2, max_sessions=1)
    spare = registry.server.connection_monitor.limiter.limits.max_refused
    await connect(registry.server.http_port)
    await until(lambda: len(registry.server.connection_monitor.limiter) == 1)
    for _ in range(spare + 20):
        with contextlib.suppress(ConnectionError):  # With TLS, the reset fails the handshake.
            await connect(registry.server.http_port)
    await until(
        lambda: (
            read_metric_value(registry, "rollbook_connections_refused_total", reason="http_full")
            == spare + 20
        )
    )
    assert len(registry.server.connection_monitor.limiter) <= spare + 1
    await (await registry.open_raw_session()).ask(protocol.Ping(), protocol.Pong)


async def test_session_on_the_http_port_counts_as_session(registry):
    await (await registry.open_raw_session(port=registry.server.http_port)).ask(protocol.Ping())
    counts = registry.server.connection_monitor.limiter.counts
    assert (counts["http"], counts["session"]) == (0, 1)
    assert read_metric_value(registry, "rollbook_connections", kind="session") == 1
    assert read_metric_value(registry, "rollbook_sessions") == 1


def test_descriptor_limit_is_raised_as_far_as_allowed(monkeypatch):
    limits, requested = [1024, 4096], []
    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(
        resource, "setrlimit", lambda _, new: requested.append(new) or limits.__setitem__(0, new[0])
    )
    assert raise_descriptor_limit(100) == 100
    assert requested == []
    assert raise_descriptor_limit(2000) == 2000
    assert requested == [(2128, 4096)]
    assert raise_descriptor_limit(10_000) == 4096 - 128
    limits[:] = [64, 64]
    assert raise_descriptor_limit(10_000) == 16


async def test_low_descriptor_limit_reduces_the_connection_limits(start, monkeypatch):
    monkeypatch.setattr(connection_monitor, "raise_descriptor_limit", lambda _: 16)
    limits = (await start()).server.connection_monitor.limiter.limits
    assert (limits.max_connections, limits.max_refused) == (16, 16)
    assert 0 < limits.reserved_for_sessions < 16


# --- Malformed and oversized requests ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("sent", "status", "code"),
    [
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 400, "bad_value"),
        (b"NONSENSE\r\n\r\n", 400, "bad_value"),
        (b"GET / HTTP/9.9\r\nHost: x\r\n\r\n", 400, "bad_value"),
        (b"GET / HTTP/1.1\r\nHost: x\r\nContent-Length: x\r\n\r\n", 400, "bad_value"),
        (b"GET / HTTP/1.1\r\nHost: x\r\nX-A: " + b"a" * 9000 + b"\r\n\r\n", 431, "head_too_large"),
        (b"GET /" + b"a" * 9000 + b" HTTP/1.1\r\nHost: x\r\n\r\n", 431, "head_too_large"),
        (b"GET / HTTP/1.1\r\nHost: x\r\n" + b"X-A: a\r\n" * 200 + b"\r\n", 431, "head_too_large"),
    ],
    ids=["tls", "nonsense", "version", "length", "long header", "long line", "many headers"],
)
async def test_malformed_request_gets_a_problem_and_is_not_logged(
    registry, connect, caplog, sent, status, code
):
    raw = await connect(registry.server.http_port)
    await raw.say(sent)
    problem, last = await raw.problem()
    assert (problem["status"], problem["code"], last) == (status, code, True)
    assert problem["field"] == "request"
    assert "8190 bytes per line" in problem["accepted"]
    assert read_metric_value(registry, "rollbook_refusals_total", code=code) == 1
    assert "aaaa" not in problem["detail"]
    assert caplog.records == []


@for_each(
    ("path", "status", "message"),
    [
        ("/services/orders/instances", 400, b"Content-Encoding"),
        ("/nacos/v1/ns/instance", 400, b"Content-Encoding"),
        ("/nothing", 404, b"/nothing"),
    ],
)
async def test_compressed_body_is_rejected(registry, connect, caplog, path, status, message):
    raw = await connect(registry.server.http_port)
    # A compressed body could expand to a thousand times its size.
    await raw.say(
        f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-www-form-urlencoded\r\n"
        "Content-Encoding: gzip\r\nContent-Length: 5\r\n\r\nabcde".encode()
    )
    answer = await raw.answer()
    assert answer[0] == status
    assert message in answer[1]
    await raw.say(GET)  # The connection is still usable.
    assert (await raw.answer())[0] == 200
    assert caplog.records == []


@for_each("target", ["OPTIONS *", "CONNECT x:80", "GET http://x", "GET http://x?a=b"])
async def test_target_without_a_path_is_not_found(registry, connect, caplog, target):
    raw = await connect(registry.server.http_port)
    await raw.say(f"{target} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    problem, _ = await raw.problem()
    assert problem["code"] in {"not_found", "method_not_allowed"}
    assert caplog.records == []


async def test_too_large_body_is_rejected(registry, connect):
    status, body, _ = await registry.request(
        "POST", "/services/orders/instances", data=b" " * (1024 * 1024 + 1)
    )
    assert (status, body["code"]) == (413, "too_large")


# --- Half-open connections -----------------------------------------------------------------------------


async def test_tcp_keepalive_is_enabled(start, connect):
    registry = await start(tcp_keepalive=6.0)
    for port in (registry.server.http_port, registry.server.session_port):
        raw = await connect(port)
        await until(lambda: len(registry.server.connection_monitor.limiter) == 1)
        (connection,) = registry.server.connection_monitor.limiter
        transport = await until(lambda made=connection: made.transport)
        taken = transport.get_extra_info("socket")
        assert taken.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) != 0
        for name, value in (
            ("TCP_KEEPIDLE", 6), ("TCP_KEEPINTVL", 2), ("TCP_KEEPCNT", 3), ("TCP_USER_TIMEOUT", 12_000),
        ):  # fmt: skip
            if hasattr(socket, name):
                assert taken.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) == value
        raw.writer.close()
        await until(lambda: len(registry.server.connection_monitor.limiter) == 0)


# --- Assumptions about aiohttp -------------------------------------------------------------------------


async def test_requests_outside_the_fast_path_are_handed_to_aiohttp(registry, connect):
    """If this test fails after an aiohttp upgrade, review the assumptions in ``aiohttp_internals.py``."""
    raw = await connect(registry.server.http_port)
    await raw.say(GET[:10])
    (connection,) = await until(lambda: list(registry.server.connection_monitor.limiter))
    assert isinstance(connection, RegistryHttpConnection)
    assert isinstance(await until(lambda: connection.aiohttp_protocol), web.RequestHandler)
    heads = registry.server.connection_monitor.limiter._incomplete_heads
    await until(lambda: connection in heads)
    await raw.say(GET[10:])
    await raw.answer()
    assert connection not in heads
    assert connection._is_idle
    assert not connection._writing_paused
    # Session frames pass through the same callback but must not be tracked as requests.
    await (await registry.open_raw_session()).ask(protocol.Ping())
    assert len(registry.server.connection_monitor.limiter) == 2
    assert not heads


# --- Per-client resource limits ------------------------------------------------------------------------


async def test_barriers_are_limited_and_validated(start):
    registry = await start(max_barriers=2)
    deaf, speaker = await registry.open_raw_session(), await registry.open_raw_session()
    fill(registry, 1)
    await deaf.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)
    await speaker.attach()
    orders = ("public", "DEFAULT_GROUP", "orders")
    for n in (1, 2):
        await speaker.say(protocol.Barrier(id=n, services=[orders], timeout=60.0))
    problem = await speaker.refused(protocol.Barrier(id=3, services=[orders]))
    assert problem.code == "limit_reached"
    assert "at most 2 pending barriers (--max-barriers)" in problem.detail
    await deaf.ws.close()
    assert {(await speaker.hear(protocol.Done)).id for _ in range(2)} == {1, 2}
    many = [("public", "DEFAULT_GROUP", f"s{n}") for n in range(MAX_SERVICES_PER_BARRIER + 1)]
    assert (await speaker.refused(protocol.Barrier(id=4, services=many))).code == "too_large"
    problem = await speaker.refused(protocol.Barrier(id=5, services=[("public", "DEFAULT_GROUP", "a b")]))
    assert (problem.code, problem.field) == ("bad_value", "service")
    problem = await speaker.refused(protocol.Barrier(id=6, services=[orders], timeout=61.0))
    assert problem.field == "timeout"
    assert not registry.core.subscriptions._barriers


async def test_heartbeats_with_entries_respect_the_entry_limit(start):
    registry = await start(max_entries=2)
    speaker = await registry.open_raw_session()
    attached = await speaker.attach()
    await speaker.register(an_entry(1), an_entry(2))
    for entries in ([an_entry(3)], [an_entry(n) for n in range(3, 9)]):
        problem = await speaker.refused(protocol.Beat(term=attached.term, entries=entries))
        assert (problem.code, "2 instances (--max-entries)" in problem.detail) == ("limit_reached", True)
    await speaker.say(protocol.Beat(term=attached.term, entries=[an_entry(1), an_entry(2)]))
    await speaker.ask(protocol.Ping(), protocol.Pong)
    assert len(registry.catalog.get_service(ORDERS).instances) == 2


async def test_unknown_revisions_get_the_full_list(registry):
    fill(registry, 3)
    speaker = await registry.open_raw_session()
    for made_up in (*range(1000, 1100), "9" * 5000, "\u0663", "-1", "1e3"):
        revision = f"{registry.core.boot}.{made_up}"
        snapshot = await speaker.ask(
            protocol.Subscribe(id=1, service="orders", revision=revision, digest="0" * 16), protocol.Snapshot
        )
        assert len(snapshot.instances) == 3
    assert len(registry.core.subscriptions._topics[ORDERS].encoded_frames) == 1


@pytest.mark.usefixtures("endless_long_polls")
async def test_long_polls_are_limited_and_end_with_their_client(start, connect):
    registry = await start(max_long_polls=2)
    etag = (await registry.request("GET", "/services/orders"))[1]["revision"]
    poll = f"GET /services/orders?wait=60s&revision={etag} HTTP/1.1\r\nHost: x\r\n\r\n".encode()
    waiting = [await connect(registry.server.http_port) for _ in range(2)]
    for raw in waiting:
        await raw.say(poll)
    await until(lambda: len(registry.core.subscriptions._watchers.get(ORDERS, ())) == 2)
    problem = await registry.problem("GET", f"/services/orders?wait=60s&revision={etag}")
    assert (problem["code"], "long polls: the limit is 2 " in problem["detail"]) == ("limit_reached", True)
    assert "--max-long-polls" in problem["detail"]
    waiting[0].socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")
    waiting[0].writer.transport.abort()
    await until(lambda: len(registry.core.subscriptions._watchers.get(ORDERS, ())) == 1)
    fill(registry, 1)
    assert (await waiting[1].answer())[0] == 200
    assert registry.core.subscriptions._watchers == {}
    assert registry.catalog.get_service(key_of("nobody")) is None
