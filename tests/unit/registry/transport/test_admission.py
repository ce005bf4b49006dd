"""New connections are admitted only as fast as they can be served."""

import asyncio
import collections
import contextlib
import socket
import time

import pytest
from structlog.testing import capture_logs
from tests.support.nacos.grpc_client import connected
from tests.support.network.certificates import Authority
from tests.support.network.raw_clients import read_metric_value
from tests.support.registry.catalog import ORDERS, an_entry
from tests.support.registry.servers import starter
from tests.support.timeouts import LONG_TIMEOUT, NEVER, until

from rollbook import Client
from rollbook_registry.naming.model import overloads
from rollbook_registry.naming.model.leases import LeaseKind
from rollbook_registry.transport.core import admission
from rollbook_registry.transport.core.admission import (
    ADMITTED_PER_TURN,
    MAX_LAG,
    MAX_OPENING,
    MAX_WAIT,
    OPENING_TIME,
    AdmissionQueue,
)
from rollbook_registry.transport.core.connection_limits import HttpPortKind
from rollbook_registry.transport.tls import TlsAcceptor

KUBELET_PROBE = (
    b"GET /readyz HTTP/1.1\r\nHost: 127.0.0.1\r\nUser-Agent: kube-probe/1.30\r\nAccept: */*\r\n"
    b"Connection: close\r\n\r\n"
)


def count_turned_away(registry):
    return read_metric_value(registry, "rollbook_connections_refused_total", reason="overloaded")


def test_each_port_admits_its_oldest_connections_in_every_turn():
    queue = AdmissionQueue(lambda: 100)
    for number in range(10):
        queue.add_connection(number, HttpPortKind.SESSION, 0.0)
    queue.add_connection("console", HttpPortKind.HTTP, 0.0)
    assert queue.take_turn(0.01, without_request=0) == (["console", *range(ADMITTED_PER_TURN)], [])
    assert len(queue) == 10 - ADMITTED_PER_TURN


def test_a_long_queue_admits_its_newest_connections_first():
    queue = AdmissionQueue(lambda: 100)
    for number in range(10):
        queue.add_connection(number, HttpPortKind.GRPC, number * MAX_WAIT / 10)
    queue.take_turn(MAX_WAIT, without_request=0)  # This turn follows a long iteration, so it admits nothing.
    assert queue.take_turn(MAX_WAIT, without_request=0).admitted == [9, 8]


def test_nothing_is_admitted_while_established_clients_need_all_of_the_time():
    queue = AdmissionQueue(lambda: 100)
    queue.add_connection("early", HttpPortKind.GRPC, 0.0)
    assert queue.take_turn(2 * MAX_LAG, without_request=0) == ([], [])
    queue.add_connection("late", HttpPortKind.GRPC, 1.0)
    assert queue.take_turn(MAX_WAIT + 0.01, without_request=0) == ([], ["early"])
    assert queue.take_turn(MAX_WAIT + 0.02, without_request=0) == (["late"], [])


def test_slow_handshakes_do_not_pile_up_and_silent_connections_do_not_block_the_queue():
    def admit_at(now, without_request):
        turns = [queue.take_turn(now, without_request=without_request) for _ in range(MAX_OPENING)]
        return sum(len(turn.admitted) for turn in turns)

    queue = AdmissionQueue(lambda: 1000)
    for number in range(1000):
        queue.add_connection(number, HttpPortKind.SESSION, 0.0)
    assert admit_at(0.0, without_request=5000) == MAX_OPENING
    assert admit_at(OPENING_TIME, without_request=5000) == 0
    assert admit_at(OPENING_TIME + 0.1, without_request=5000) == MAX_OPENING
    assert admit_at(OPENING_TIME + 0.1, without_request=0) > MAX_OPENING


def test_a_full_queue_leaves_room_for_the_other_ports():
    queue = AdmissionQueue(lambda: 5)
    assert [queue.add_connection(n, HttpPortKind.SESSION, 0.0) for n in range(6)] == [True] * 5 + [False]
    assert queue.add_connection("console", HttpPortKind.HTTP, 0.0)


@pytest.mark.parametrize("arrivals_per_second", [300, 1000, 10_000])
def test_useful_work_does_not_fall_as_the_offered_load_rises(arrivals_per_second):
    """Each connection costs 5 ms, so the capacity is 200 per second. Clients give up after 3 seconds."""
    queue, now, arrived, served = AdmissionQueue(lambda: 4096), 0.0, 0, 0
    while now < 20:
        while arrived <= now * arrivals_per_second:
            queue.add_connection(arrived / arrivals_per_second, HttpPortKind.GRPC, now)
            arrived += 1
        admitted = queue.take_turn(now, without_request=0).admitted
        now += 0.005 * len(admitted) or 0.001
        served += sum(now - started < 3 for started in admitted)
    assert served == pytest.approx(20 * 200, rel=0.01)


@pytest.fixture
async def tls_registry(tmp_path):
    async with starter(tmp_path / "data", Authority(tmp_path)) as start:
        yield await start(
            nacos_grpc=True, grpc_port=0, heartbeat_interval=1, unhealthy_after=7, remove_after=8
        )


def send_probe(registry, port, source="127.0.0.1"):
    """Return the status line of a readiness probe, or an empty string if the connection was closed."""
    with (
        socket.create_connection(("127.0.0.1", port), 30, (source, 0)) as plain,
        contextlib.suppress(ConnectionError, OSError),
        registry.tls.wrap_socket(plain, server_hostname="127.0.0.1") as connection,
    ):
        connection.sendall(KUBELET_PROBE)
        return connection.recv(12)
    return b""


@pytest.mark.slow
async def test_only_probes_peers_and_established_clients_are_served_without_capacity(
    tls_registry, monkeypatch
):
    registry, server = tls_registry, tls_registry.server
    session = await registry.open_raw_session()
    assert await asyncio.to_thread(send_probe, registry, server.http_port) == b"HTTP/1.1 200"
    monkeypatch.setattr(admission, "MAX_WAIT", -1)
    with capture_logs() as logs:
        registry.core._log = registry.core._log.bind()
        for port in (server.session_port, server.grpc_port):
            assert await asyncio.to_thread(send_probe, registry, port) == b""
    assert count_turned_away(registry) == 2
    assert read_metric_value(registry, "rollbook_overloaded") == 1
    assert [log["event"] for log in logs].count("overloaded") == 1
    assert await asyncio.to_thread(send_probe, registry, server.http_port) == b"HTTP/1.1 200"
    assert (await session.attach()).term == 1
    server.connection_monitor.limiter.unlimited_addresses = frozenset({"127.0.0.1"})
    assert (await (await registry.open_raw_session()).attach("peer")).term == 1
    assert count_turned_away(registry) == 2


@pytest.mark.slow
async def test_plaintext_grpc_clients_wait_for_admission_too(start, monkeypatch):
    registry = await start(nacos_grpc=True, grpc_port=0)
    async with connected(registry.server.grpc_port) as established:
        monkeypatch.setattr(admission, "MAX_WAIT", -1)
        reader, writer = await asyncio.open_connection("127.0.0.1", registry.server.grpc_port)
        assert await reader.read() == b""
        writer.close()
        assert (await established.ask("HealthCheckRequest"))[0] == "HealthCheckResponse"
    assert count_turned_away(registry) == 1


@pytest.mark.slow
@pytest.mark.parametrize("flooded", ["grpc_port", pytest.param("session_port", marks=pytest.mark.thorough)])
async def test_silent_connections_to_another_port_do_not_keep_a_dead_http_instance(
    start, flooded, monkeypatch
):
    monkeypatch.setattr(overloads, "MAX_PAUSE", NEVER)
    registry = await start(
        nacos_grpc=True, grpc_port=0, heartbeat_interval=0.5, unhealthy_after=2, remove_after=3
    )
    sockets = collections.deque()

    async def flood():
        while True:
            for _ in range(10):
                sockets.append(socket.create_connection(("127.0.0.1", getattr(registry.server, flooded))))
            while len(sockets) > 700:
                sockets.popleft().close()
            await asyncio.sleep(0.04)

    flooding = asyncio.create_task(flood())
    try:
        await until(lambda: registry.catalog.overloads.list_overloaded_ports(registry.core.now()))
        path = "/nacos/v1/ns/instance?serviceName=orders&ip=10.0.0.1&port=8080"
        assert (await registry.exchange("POST", path))[0] == 200
        assert registry.catalog.get_service(ORDERS).instances
        await until(lambda: not registry.catalog.get_service(ORDERS).instances)
        assert not flooding.done()
    finally:
        flooding.cancel()
        for each in sockets:
            each.close()


@pytest.mark.thorough
async def test_a_fleet_returns_to_an_overloaded_registry_without_losing_an_instance(
    tls_registry, monkeypatch
):
    """The handshakes of the fleet take longer than the clients wait and than their instances last.

    The registry is slowed down by sleeping, so the result does not depend on the speed of the machine.
    """
    registry, fleet, handshakes = tls_registry, range(1, 201), collections.Counter()
    start_connection = TlsAcceptor._start_connection

    async def start_slowly(acceptor, accepted, *arguments):
        handshakes[accepted.getsockname()[1]] += 1
        time.sleep(0.05)  # simulates a slow CPU
        await start_connection(acceptor, accepted, *arguments)

    async def run_fleet():
        async with contextlib.AsyncExitStack() as stack:
            for port in fleet:
                client = await stack.enter_async_context(Client(registry.address, ssl=registry.tls))
                client.put(an_entry(port))
            await until(lambda: is_finished, timeout=LONG_TIMEOUT)

    def restore_instances(catalog, now):
        for port in fleet:
            catalog.registrations.attach_lease(
                f"old-{port}", kind=LeaseKind.SESSION, term=0, holder=None, now=now
            )
            catalog.registrations.register_entries(f"old-{port}", [an_entry(port)], now)

    assert await asyncio.to_thread(send_probe, registry, registry.server.http_port) == b"HTTP/1.1 200"
    monkeypatch.setattr(TlsAcceptor, "_start_connection", start_slowly)
    registry.core.apply(restore_instances)
    is_finished, running = False, asyncio.create_task(asyncio.to_thread(asyncio.run, run_fleet()))
    try:
        async with asyncio.timeout(LONG_TIMEOUT):
            while any(lease.startswith("old-") for lease in registry.catalog.leases.by_id):
                assert (
                    await asyncio.to_thread(send_probe, registry, registry.server.http_port)
                    == b"HTTP/1.1 200"
                )
                assert registry.catalog.get_service(ORDERS).healthy == len(fleet)
                await asyncio.sleep(0.5)
        assert len(registry.server.sessions) == registry.catalog.get_service(ORDERS).healthy == len(fleet)
    finally:
        is_finished = True
        await running
    assert count_turned_away(registry) > 0
    assert handshakes[registry.server.session_port] <= 2 * len(fleet)
