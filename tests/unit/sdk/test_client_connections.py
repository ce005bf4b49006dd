"""How the SDK connects and reconnects: addresses, names, TLS, tokens, jitter."""

import asyncio
import contextlib
import logging
import random
import socket
import ssl

import msgspec
import pytest
from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port
from tests.support.platforms.markers import OTHER_LOOPBACK
from tests.support.registry.catalog import a_ref, an_entry
from tests.support.timeouts import TIMEOUT, until

from rollbook import Client, events, protocol, timeouts
from rollbook._session import connection
from rollbook._session.connection import draw_backoff
from rollbook.net import dns, websocket
from rollbook.timeouts import MAX_BACKOFF, MIN_BACKOFF
from rollbook_registry.api.sessions import connections

pytestmark = pytest.mark.slow


class InOrder(random.Random):
    """Tries addresses in the given order, without pauses."""

    def shuffle(self, x):
        pass

    def uniform(self, a, b):
        return 0.0


@contextlib.asynccontextmanager
async def listening(handler, host="127.0.0.1", port=0, **options):
    """Run a TCP server with the given connection handler, and yield its port."""
    tasks = set()

    async def handle(reader, writer):
        tasks.add(asyncio.current_task())
        with contextlib.suppress(ConnectionError):
            await handler(reader, writer)
        writer.close()

    server = await asyncio.start_server(handle, host, port, **options)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def silent(reader, writer):
    """Accept a connection, and never send anything."""
    await reader.read()
    await asyncio.Event().wait()


def forwarding(port):
    """Return a connection handler that proxies to a local port."""

    async def handler(reader, writer):
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)

        async def pump(source, sink):
            with contextlib.suppress(ConnectionError):
                while data := await source.read(65536):
                    sink.write(data)
                    await sink.drain()
            sink.close()

        await asyncio.gather(pump(reader, far_writer), pump(far_reader, writer))

    return handler


def with_timeout(work):
    return asyncio.wait_for(work, TIMEOUT)


# --- several addresses ----------------------------------------------------------------------------------


async def test_dead_and_silent_addresses_are_skipped(registry, monkeypatch):
    monkeypatch.setattr(timeouts, "CONNECT_TIMEOUT", 0.3)
    dead = f"127.0.0.1:{free_port()}"
    async with listening(silent) as port:
        received = []
        client = Client(dead, f"127.0.0.1:{port}", registry.address, rng=InOrder())
        client.listen(received.append)
        async with client:
            await with_timeout(client.wait_connected())
            assert registry.address in client.peer
            assert client.last_error == ""
        unreachable = [e for e in received if isinstance(e, events.Unreachable)]
        assert [dead in unreachable[0].url, str(port) in unreachable[1].url] == [True, True]
        assert "no response within" in unreachable[1].reason


async def test_silent_registry_is_replaced_by_another(registry, monkeypatch):
    """The registry accepts the session and then stops, like a process under SIGSTOP."""
    monkeypatch.setattr(timeouts, "PING_IDLE_SECONDS", 0.3)
    # The timeout exceeds the clock's maximum step, so a stall of the machine cannot trigger it.
    monkeypatch.setattr(timeouts, "PING_TIMEOUT", 2.5)
    # The client must not wait for a close handshake with an unresponsive registry.
    monkeypatch.setattr(timeouts, "WEBSOCKET_CLOSE_TIMEOUT", 3600.0)
    stop = asyncio.Event()

    async def stopping(reader, writer):
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", registry.server.session_port)

        async def pump(source, sink):
            while data := await source.read(65536):
                if stop.is_set():
                    await asyncio.Event().wait()
                sink.write(data)

        await asyncio.gather(pump(reader, far_writer), pump(far_reader, writer))

    async with listening(stopping) as port:
        received = []
        client = Client(f"127.0.0.1:{port}", registry.address, rng=InOrder())
        client.listen(received.append)
        async with client, client.register(an_entry()):
            orders = await with_timeout(client.subscribe("orders"))
            assert str(port) in client.peer
            stop.set()
            await with_timeout(client.wait_disconnected())
            # Picks continue to use the cached instances.
            assert orders.pick().port == 8080
            await with_timeout(client.wait_connected())
            assert registry.address in client.peer
            await until(lambda: client.session.is_confirmed(a_ref()))
        (left,) = [e for e in received if isinstance(e, events.Disconnected)][:1]
        assert left.reason == "no response to a ping within 2.5 s"


async def test_client_returns_to_the_only_registry_after_a_goodbye(registry, monkeypatch):
    """The client retries after a delay, because a Service may route it back to the same replica."""
    monkeypatch.setattr(connections, "REDIRECT_DURATION", 1.0)
    received = []
    client = await registry.client()
    await with_timeout(client.wait_connected())
    client.listen(received.append)
    registry.server.sessions.redirect_sessions("look for another one")
    await until(lambda: any(isinstance(e, events.Unreachable) for e in received))
    await with_timeout(client.wait_connected())
    kinds = [type(e) for e in received]
    assert kinds[0] is events.Disconnected
    assert kinds.index(events.Unreachable) < kinds.index(events.Connected)


async def test_unavailable_replica_behind_a_service_is_retried_without_pause(registry, monkeypatch):
    monkeypatch.setattr(connection, "draw_backoff", lambda attempt, rng: 3600.0)
    behind = [forwarding(registry.server.session_port)]

    async def respond_unavailable(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    behind.append(respond_unavailable)

    async def service(reader, writer):
        await behind.pop()(reader, writer)

    async with listening(service) as port, Client(f"127.0.0.1:{port}") as client:
        await with_timeout(client.wait_connected())


async def test_client_finds_the_responsive_address_of_a_hostname(registry, monkeypatch):
    """One address of a headless Service accepts connections but never responds."""
    monkeypatch.setattr(timeouts, "CONNECT_TIMEOUT", 0.3)
    port = registry.server.session_port
    looked_up = []

    async def resolve(host, *_, **__):
        looked_up.append(host)
        addresses = OTHER_LOOPBACK, "127.0.0.1"
        return [found for ip in addresses for found in socket.getaddrinfo(ip, port, type=socket.SOCK_STREAM)]

    async with listening(silent, OTHER_LOOPBACK, port):
        monkeypatch.setattr(dns, "lookup_host", resolve)
        client = Client(f"rollbook.example:{port}", rng=random.Random(3))
        async with client:
            await with_timeout(client.wait_connected())
        assert set(looked_up) == {"rollbook.example"}


async def test_addresses_of_a_name_are_tried_in_random_order(monkeypatch):
    there = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (f"127.0.0.{n}", 1)) for n in (1, 2, 3)]
    first = set()

    async def resolve(*_, **__):
        return there

    async def start_connection(found, **_):
        first.add(found[0][4][0])
        raise ConnectionRefusedError

    monkeypatch.setattr(dns, "lookup_host", resolve)
    monkeypatch.setattr(websocket.aiohappyeyeballs, "start_connection", start_connection)
    for seed in range(60):
        with pytest.raises(ConnectionRefusedError):
            await Client("rollbook.example", rng=random.Random(seed))._connection._open_websocket("ws://x:1/")
    assert first == {"127.0.0.1", "127.0.0.2", "127.0.0.3"}


def test_clients_begin_at_random_addresses():
    first = {Client("a", "b", "c", rng=random.Random(n))._connection._urls[0] for n in range(60)}
    assert len(first) == 3


# --- jitter ---------------------------------------------------------------------------------------------


def test_backoff_grows_up_to_a_limit():
    for attempt in (0, 1, 2, 3, 5, 6, 10_000):
        most = min(MAX_BACKOFF, MIN_BACKOFF * 2**attempt) if attempt < 100 else MAX_BACKOFF
        pauses = [draw_backoff(attempt, random.Random(n)) for n in range(1000)]
        assert 0 <= min(pauses) < 0.1 * most
        assert 0.9 * most < max(pauses) <= most
        # The delays are spread roughly evenly over the range.
        tenths = [sum(int(10 * p / most) == n for p in pauses) for n in range(10)]
        assert min(tenths) > 60


# --- logs and events ------------------------------------------------------------------------------------


async def test_outage_is_logged_once(registry, caplog):
    caplog.set_level(logging.INFO, "rollbook")
    dead = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    failed = []
    client = Client(*dead, rng=InOrder())
    client.listen(failed.append)
    async with client:
        await until(lambda: len(failed) >= 8)
    records = [r for r in caplog.records if r.name.startswith("rollbook")]
    assert [(r.levelname, r.getMessage().partition(":")[0]) for r in records] == [
        ("WARNING", "cannot connect to ws")
    ]
    assert dead[1] in records[0].getMessage()
    assert client.last_error


async def test_idle_client_logs_nothing(registry, caplog, monkeypatch):
    monkeypatch.setattr(timeouts, "PING_IDLE_SECONDS", 0.0)
    caplog.set_level(logging.DEBUG, "rollbook")
    client = await registry.client()
    await with_timeout(client.wait_connected())
    caplog.clear()
    pings = []
    received = client.session.on_frame_received
    monkeypatch.setattr(
        client.session, "on_frame_received", lambda f, now: (pings.append(f), received(f, now))
    )
    await until(lambda: len(pings) > 3)
    assert [r for r in caplog.records if r.name.startswith("rollbook.client")] == []


# --- tokens ---------------------------------------------------------------------------------------------


class BackloggedWebSocket:
    """A WebSocket with many unread messages."""

    close_code = websocket.CLOSE_ABNORMAL

    def __init__(self, waiting):
        self.waiting, self.response_headers = waiting, {}

    async def receive_websocket_message(self):
        if not self.waiting:
            await asyncio.Event().wait()
        self.waiting -= 1
        return msgspec.msgpack.encode(protocol.Pong())

    async def send_websocket_message(self, message, *, text=False):
        pass

    async def aclose(self, timeout):
        pass


async def test_waiting_messages_do_not_block_the_event_loop(monkeypatch):
    """A sidecar must keep serving lookups during the burst of snapshots that follows a reconnection."""
    there = BackloggedWebSocket(100)

    async def connect(*args, **kwargs):
        return there

    monkeypatch.setattr(websocket, "connect_websocket", connect)
    seen = []
    async with Client("127.0.0.1"), asyncio.timeout(TIMEOUT):
        while there.waiting:
            seen.append(there.waiting)
            await asyncio.sleep(0)
    assert set(seen) == set(range(1, 101))


async def read_authorization(reader):
    head = await reader.readuntil(b"\r\n\r\n")
    found = [line for line in head.decode().split("\r\n") if line.lower().startswith("authorization:")]
    return found[0].partition(": ")[2] if found else None


@pytest.mark.parametrize("kind", ["function", "async", "none", "empty"])
async def test_token_is_requested_for_each_connection(kind):
    shown = []
    numbers = iter(range(10))

    async def later():
        await asyncio.sleep(0)
        return f"t{next(numbers)}"

    token = {
        "function": lambda: f"t{next(numbers)}",
        "async": later,
        "none": lambda: None,
        "empty": lambda: "",
    }[kind]

    async def handler(reader, writer):
        shown.append(await read_authorization(reader))

    async with listening(handler) as port, Client(f"127.0.0.1:{port}", token=token, rng=InOrder()):
        expected = ["Bearer t0", "Bearer t1"] if kind in {"function", "async"} else [None]
        # aiohttp may resend a request if the connection breaks.
        await until(lambda: len(shown) >= 3 and list(dict.fromkeys(shown))[:2] == expected)


@pytest.mark.parametrize(
    ("token", "reason"),
    [
        (lambda: 1 / 0, "cannot obtain a token: ZeroDivisionError"),
        (lambda: "a\nX-Admin: 1", "the token contains invalid characters"),
        (lambda: "schlüssel", "the token contains invalid characters"),
        (lambda: asyncio.sleep(3600), "no response within 0.2 s"),
    ],
)
async def test_token_failure_is_reported_as_a_connection_failure(token, reason, monkeypatch):
    monkeypatch.setattr(timeouts, "CONNECT_TIMEOUT", 0.2)
    failed = []
    client = Client("127.0.0.1:1", token=token, rng=InOrder())
    client.listen(failed.append)
    async with client:
        await until(lambda: len(failed) >= 2)
    assert all(e.reason.startswith(reason) for e in failed)


# --- TLS ------------------------------------------------------------------------------------------------


async def test_tls_session_is_verified(registry, tmp_path):
    authority = Authority(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue())
    trusting = authority.trusted()
    async with (
        listening(forwarding(registry.server.session_port), ssl=context) as port,
        listening(forwarding(registry.server.http_port), ssl=context) as http_port,
    ):
        address = f"rollbooks://127.0.0.1:{port}"
        async with Client(address, ssl=trusting, http_port=http_port) as client:
            async with client.register(an_entry()):
                orders = await with_timeout(client.subscribe("orders"))
                assert orders.pick().port == 8080
                assert [s.service for s in await with_timeout(client.services())] == ["orders"]
            assert client.peer.startswith("wss://")
        # The default trust store does not contain the CA.
        failed = []
        stranger = Client(address, rng=InOrder())
        stranger.listen(failed.append)
        async with stranger:
            await until(lambda: failed)
        assert "certificate" in failed[0].reason.lower()
        assert not stranger.connected
