"""Pushes over UDP with real sockets on loopback and a lossy network."""

import asyncio
import gzip
import json
import random
import socket

import pytest
from structlog.testing import capture_logs
from tests.support.registry.catalog import ORDERS, an_entry, key_of
from tests.support.timeouts import until

from rollbook.errors import Problem
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.subscriptions.udp_push import MAX_DATAGRAM_BYTES, UdpPushLimits
from rollbook_registry.discovery.udp_socket import UdpPushSocket
from rollbook_registry.naming.model.events import ServiceChanged
from rollbook_registry.naming.model.leases import http_lease_id

pytestmark = pytest.mark.slow

COMPRESSED_FROM = 1024


class JsonCodec:
    """A codec that, like Nacos 1.x, sends JSON and compresses large payloads."""

    def __init__(self, registry):
        self._registry = registry
        self.made: list[bytes] = []

    def digest_udp_list(self, service, clusters):
        return None

    def encode_udp_push(self, service, clusters, token):
        found = self._registry.catalog.get_service(service)
        hosts = [
            {"ip": i.ip, "port": i.port, "metadata": i.metadata}
            for i in (found.instances.values() if found else ())
            if not clusters or i.cluster in clusters.split(",")
        ]
        data = json.dumps({"name": service.name, "hosts": hosts, "token": token}).encode()
        self.made.append(gzip.compress(data) if len(data) >= COMPRESSED_FROM else data)
        return self.made[-1]

    @staticmethod
    def decode_udp_ack(data):
        try:
            token = json.loads(data)["token"]
        except ValueError, KeyError, TypeError:
            return None
        return token if isinstance(token, int) else None


class LossyUdpClient(asyncio.DatagramProtocol):
    """A UDP client that can drop, delay, reorder and duplicate pushes, and drop its acknowledgments.

    Faults are injected only if ``rng`` is given.
    """

    def __init__(self, rng=None):
        self._rng = rng
        self.raw: list[bytes] = []
        self.ports: dict[str, set[int]] = {}
        """The most recently received instance ports of each service."""
        self._token: dict[str, int] = {}

    def connection_made(self, transport):
        self.transport = transport
        self.address = transport.get_extra_info("sockname")[:2]

    def datagram_received(self, data, addr):
        if self._rng is None:
            self._take(data, addr)
            return
        if self._rng.random() < 0.4:
            return
        for _ in range(self._rng.choice([1, 1, 2])):
            asyncio.get_running_loop().call_later(self._rng.uniform(0, 0.06), self._take, data, addr)

    def _take(self, data, addr):
        if self.transport.is_closing():
            return
        self.raw.append(data)
        push = json.loads(gzip.decompress(data) if data[:2] == b"\x1f\x8b" else data)
        if push["token"] >= self._token.get(push["name"], 0):
            self._token[push["name"]] = push["token"]
            self.ports[push["name"]] = {h["port"] for h in push["hosts"]}
        if self._rng is None or self._rng.random() > 0.4:
            self.transport.sendto(json.dumps({"token": push["token"]}).encode(), addr)


class SilentClient(asyncio.DatagramProtocol):
    """A client that never acknowledges a push."""

    def __init__(self):
        self.received: list[bytes] = []

    def datagram_received(self, data, addr):
        self.received.append(data)


@pytest.fixture
async def listen():
    transports = []

    async def listen(rng=None):
        transport, listener = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: LossyUdpClient(rng), local_addr=("127.0.0.1", 0)
        )
        transports.append(transport)
        return listener

    yield listen
    for transport in transports:
        transport.close()


@pytest.fixture
async def open_udp(registry):
    opened = []

    async def open_udp(codec=None, **settings):
        # Long default timeouts prevent unintended retries and expirations on a slow machine.
        long_timeouts = {"udp_retry": 60.0, "udp_time_to_live": 3600.0}
        chosen = RegistrySettings(**long_timeouts | settings)
        udp = await UdpPushSocket.open_udp_socket(
            codec or JsonCodec(registry.core),
            host=chosen.host,
            port=chosen.udp_port,
            limits=chosen.udp_limits,
            meter=registry.server.udp_metrics,
        )

        def on_change(event):
            udp.subscriptions.schedule_service_pushes(event.service)

        registry.core.listeners[ServiceChanged].append(on_change)
        opened.append((udp, on_change))
        return udp

    yield open_udp
    for udp, on_change in opened:
        registry.core.listeners[ServiceChanged].remove(on_change)
        udp.close()


def register(registry, *ports, **fields):
    for port in ports:
        entry = an_entry(port=port, **fields)
        registry.core.apply(
            lambda c, now, e=entry: c.http_instances.register_http_instance(
                http_lease_id(e.ref), e, term=0, now=now
            )
        )


def deregister(registry, port):
    ref = an_entry(port=port).ref
    registry.core.apply(
        lambda c, now: c.registrations.deregister_from_all(ref, include_operators=True, now=now)
    )


def push_count(registry, outcome):
    return registry.server.metrics.get_sample_value("rollbook_udp_pushes_total", {"outcome": outcome})


async def test_push_is_received_and_acknowledged(registry, open_udp, listen):
    udp, client = await open_udp(), await listen()
    udp.subscriptions.add_udp_subscription(ORDERS, *client.address)
    register(registry, 8080)
    await until(lambda: client.ports.get("orders") == {8080})
    await until(lambda: push_count(registry, "acknowledged"))
    value = registry.server.metrics.get_sample_value
    assert value("rollbook_udp_push_seconds_count") == 1
    assert value("rollbook_udp_subscriptions") == 1
    assert 'rollbook_udp_pushes_total{outcome="sent"} 1.0' in await registry.text("/metrics")


async def test_changes_in_one_loop_iteration_are_sent_in_one_datagram(registry, open_udp, listen):
    udp, client = await open_udp(), await listen()
    udp.subscriptions.add_udp_subscription(ORDERS, *client.address)
    register(registry, *range(8080, 8180))
    await until(lambda: client.ports.get("orders") == set(range(8080, 8180)))
    assert len(client.raw) == 1


async def test_compressed_push_arrives_unchanged(registry, open_udp, listen):
    codec = JsonCodec(registry.core)
    udp, client = await open_udp(codec), await listen()
    udp.subscriptions.add_udp_subscription(ORDERS, *client.address)
    register(registry, *range(8080, 8180))
    await until(lambda: client.raw)
    assert client.raw == codec.made
    assert client.raw[0][:2] == b"\x1f\x8b"


@pytest.mark.parametrize("seed", range(3))
async def test_clients_converge_in_a_lossy_network(registry, open_udp, listen, seed):
    rng = random.Random(seed)
    udp = await open_udp(udp_retry=0.05, udp_tries=100)
    clients = [await listen(random.Random(rng.random())) for _ in range(8)]
    for client in clients:
        for name in ("orders", "carts"):
            udp.subscriptions.add_udp_subscription(key_of(name), *client.address)
    alive = set()
    for _ in range(40):
        port = rng.randrange(8080, 8100)
        if port in alive:
            deregister(registry, port)
            alive.remove(port)
        else:
            register(registry, port)
            alive.add(port)
        register(registry, 9000 + len(alive), service="carts")
        await asyncio.sleep(0)
        if rng.random() < 0.3:
            await asyncio.sleep(0.01)
    carts = {i.port for i in registry.catalog.get_service(key_of("carts")).instances.values()}
    for client in clients:
        await until(lambda c=client: c.ports.get("orders") == alive and c.ports.get("carts") == carts)
    await until(lambda: not udp.subscriptions._in_flight_since)
    assert push_count(registry, "repeated")


async def test_silent_client_gets_max_attempts_pushes(registry, open_udp):
    transport, quiet = await asyncio.get_running_loop().create_datagram_endpoint(
        SilentClient, local_addr=("127.0.0.1", 0)
    )
    udp = await open_udp(udp_retry=0.01, udp_tries=2)
    udp.subscriptions.add_udp_subscription(ORDERS, *transport.get_extra_info("sockname"))
    register(registry, 8080)
    await until(lambda: push_count(registry, "forgotten"))
    assert len(udp.subscriptions) == 0
    register(registry, 8081)
    await until(lambda: len(quiet.received) == 2)
    assert push_count(registry, "sent") == 1
    assert push_count(registry, "repeated") == 1
    transport.close()


async def test_subscription_expires_without_other_events(open_udp, listen):
    udp, client = await open_udp(udp_time_to_live=1.0), await listen()
    udp.subscriptions.add_udp_subscription(ORDERS, *client.address)
    await until(lambda: len(udp.subscriptions) == 0)


async def test_closed_client_port_is_harmless(registry, open_udp, listen):
    udp, client, gone = await open_udp(udp_retry=0.01), await listen(), await listen()
    gone.transport.close()
    udp.subscriptions.add_udp_subscription(ORDERS, *gone.address)
    udp.subscriptions.add_udp_subscription(ORDERS, *client.address)
    register(registry, 8080)
    await until(lambda: client.ports.get("orders") == {8080})
    await until(lambda: len(udp.subscriptions) == 1)
    register(registry, 8081)
    await until(lambda: client.ports.get("orders") == {8080, 8081})


async def test_invalid_acknowledgement_is_counted_and_ignored(registry, open_udp, listen):
    udp, client, stranger = await open_udp(), await listen(), await listen()
    udp.subscriptions.add_udp_subscription(ORDERS, *client.address)
    datagrams = [b"\xff" * 2000, b"{}", b'{"token": "x"}', b'{"token": 1}', b"[]", b"null"]
    for data in datagrams:
        stranger.transport.sendto(data, ("127.0.0.1", udp.port))
    await until(lambda: push_count(registry, "unknown") == len(datagrams))
    register(registry, 8080)
    await until(lambda: client.ports.get("orders") == {8080})


async def test_a_small_send_buffer_is_enlarged_to_fit_the_largest_datagram(open_udp):
    udp = await open_udp()
    sender = udp._transport.get_extra_info("socket")
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 9216)  # the default on macOS
    udp.connection_made(udp._transport)
    assert sender.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) >= MAX_DATAGRAM_BYTES


async def test_oversized_list_is_logged_once(registry, open_udp, listen):
    class OversizedCodec(JsonCodec):
        def encode_udp_push(self, *arguments):
            return super().encode_udp_push(*arguments).ljust(65_508)

    udp, client = await open_udp(OversizedCodec(registry.core)), await listen()
    udp.subscriptions.add_udp_subscription(ORDERS, *client.address)
    with capture_logs() as logs:
        for port in (8080, 8081):
            register(registry, port)
            await until(lambda p=port: push_count(registry, "too_large") == p - 8079)
    entries = [e for e in logs if e["event"] == "too_large_for_udp"]
    assert [e["service"] for e in entries] == [str(ORDERS)]
    assert client.raw == []


async def test_changes_are_coalesced_while_the_socket_is_blocked(registry, open_udp, listen):
    udp, client = await open_udp(), await listen()
    udp.subscriptions.add_udp_subscription(ORDERS, *client.address)
    udp.pause_writing()
    for port in range(8080, 8090):
        register(registry, port)
        await asyncio.sleep(0)
    assert push_count(registry, "sent") is None
    udp.resume_writing()
    await until(lambda: client.ports.get("orders") == set(range(8080, 8090)))
    assert len(client.raw) == 1


async def test_pushes_to_many_subscribers_are_sent_in_batches(registry, open_udp, listen):
    udp, client = await open_udp(max_udp_per_address=10_000), await listen()
    written = []
    udp._transport, real = _RecordingTransport(written), udp._transport
    for n in range(10_000):
        udp.subscriptions.add_udp_subscription(key_of(f"s{n}"), *client.address)
    for n in range(10_000):
        udp.subscriptions.schedule_service_pushes(key_of(f"s{n}"))
    turns = 0
    while len(written) < 10_000:
        before = len(written)
        await asyncio.sleep(0)
        assert len(written) - before <= 100
        turns += 1
    assert turns >= 100
    udp._transport = real


class _RecordingTransport:
    def __init__(self, written):
        self._written = written

    def sendto(self, data, addr):
        self._written.append((data, addr))


async def test_port_in_use_is_reported(registry, open_udp):
    taken = await open_udp()
    with pytest.raises(OSError, match=rf"127\.0\.0\.1 UDP port {taken.port} \(--udp-port\): "):
        await open_udp(udp_port=taken.port)


async def test_loopback_may_subscribe_only_on_a_local_registry(open_udp):
    wide = RegistrySettings(host="0.0.0.0", auth="none").udp_limits
    assert not wide.allows_loopback
    udp = await open_udp()
    with pytest.raises(Problem, match="must be a unicast IPv4 address"):
        udp.subscriptions.add_udp_subscription(ORDERS, "224.0.0.1", 30000)
    assert RegistrySettings(udp_retry=2.0, udp_tries=5, max_udp_per_address=7).udp_limits == UdpPushLimits(
        retry_interval=2.0, max_attempts=5, max_per_address=7, allows_loopback=True
    )
