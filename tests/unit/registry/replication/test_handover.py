"""A stopping replica hands its clients over as they arrive at the other replicas."""

import asyncio
import contextlib

import pytest
from tests.support.nacos.grpc_client import RawGrpcClient, connected
from tests.support.network.ports import free_port
from tests.support.registry.catalog import an_entry
from tests.support.registry.replicas import replicas
from tests.support.registry.servers import ignore_stalls
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook.client import Client
from rollbook_cli.diagnose.doctor.registry.installation import check_replicas
from rollbook_registry.api import rebalancing
from rollbook_registry.replication.core import client_balance

pytestmark = pytest.mark.slow

JAVA = "Nacos-Java-Client:v2.5.1"
CLIENTS = 6


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(client_balance, "MAX_IN_FLIGHT", 2)
    monkeypatch.setattr(client_balance, "HANDOVER_TIME", NEVER)
    monkeypatch.setattr(client_balance, "STALL_TIME", NEVER)
    monkeypatch.setattr(rebalancing, "CHECK_INTERVAL", 0.02)


@pytest.fixture
async def two(tmp_path):
    async with replicas(tmp_path, count=2, nacos_reconnection=NEVER) as cluster:
        started = [await cluster.start(n, nacos_grpc=True, grpc_port=free_port()) for n in range(2)]
        for replica, other in started, started[::-1]:
            peer = replica.replication.membership.peers[other.ordinal]
            await until(lambda peer=peer: peer.load is not None and peer.load.accepts_clients, TIMEOUT)
        yield started


@pytest.fixture
async def stack(two):
    async with contextlib.AsyncExitStack() as stack:
        yield stack


async def connect_java_client(replica, stack, port):
    client = await stack.enter_async_context(connected(replica.server.grpc_port, clientVersion=JAVA))
    assert (await client.register(port))[1]["success"]
    return client


def count_asked(replica):
    return sum(stream.reset_requested for stream in replica.server.nacos_grpc.list_streams())


async def test_nacos_clients_are_served_until_it_is_their_turn_to_move(two, stack):
    leaving, staying = two
    numbers = list(range(1, CLIENTS + 1))
    clients = [await connect_java_client(leaving, stack, port) for port in numbers]
    await until(lambda: staying.ports() == numbers, TIMEOUT)
    stopping = asyncio.create_task(leaving.stop())

    for port, client in zip(numbers, clients, strict=True):
        await client.hear("ConnectResetRequest")
        assert count_asked(leaving) <= client_balance.MAX_IN_FLIGHT
        assert (await clients[-1].ask("ServiceQueryRequest", serviceName="orders"))[1]["success"]
        await client.close()
        if port < CLIENTS:
            await until(lambda port=port: len(leaving.server.nacos_grpc) == CLIENTS - port, TIMEOUT)
        assert staying.ports() == numbers
        await connect_java_client(staying, stack, port)
    await stopping
    assert staying.ports() == numbers


async def test_sessions_keep_their_instances_and_do_not_come_back(two, stack):
    leaving, staying = two
    numbers = list(range(1, CLIENTS + 1))
    for port in numbers:
        client = Client(leaving.address, staying.address)
        client._connection._urls.sort(key=lambda url: leaving.address not in url)
        await stack.enter_async_context(client)
        await stack.enter_async_context(client.register(an_entry(port)))
    assert len(leaving.server.sessions) == CLIENTS

    await leaving.stop()
    # The replica hands over at most `MAX_IN_FLIGHT` clients at a time. Once it has stopped, all of the
    # earlier clients must therefore have arrived at the other replica.
    assert len(staying.server.sessions) >= CLIENTS - client_balance.MAX_IN_FLIGHT
    await until(lambda: len(staying.server.sessions) == CLIENTS, TIMEOUT)
    assert staying.ports() == numbers


async def test_new_clients_are_rejected_and_exited_clients_are_removed_during_the_handover(two, stack):
    leaving, staying = two
    clients = [await connect_java_client(leaving, stack, port) for port in range(1, CLIENTS + 1)]
    await until(lambda: len(staying.ports()) == CLIENTS, TIMEOUT)
    stopping = asyncio.create_task(leaving.stop())
    await clients[0].hear("ConnectResetRequest")

    newcomer = RawGrpcClient(leaving.server.grpc_port)
    stack.push_async_callback(newcomer.close)
    assert (await newcomer.ask("ServerCheckRequest"))[1]["message"] == "the registry is stopping"
    view = await leaving.view()
    assert (view["ready"], view["why"]) == (False, "leaving")
    await until(lambda: staying.replication.describe_cluster().members[0].why == "leaving", TIMEOUT)
    assert check_replicas(staying.replication.describe_cluster().members)[0] == "warning"
    ignore_stalls(leaving)
    await clients[-1].close()
    await until(lambda: staying.ports() == list(range(1, CLIENTS)))
    assert not stopping.done()

    # Without another replica, there is nothing to wait for.
    await staying.stop()
    await asyncio.wait_for(stopping, TIMEOUT)


@pytest.mark.parametrize("limit", ["HANDOVER_TIME", "STALL_TIME"])
async def test_a_replica_stops_in_time_even_if_no_client_arrives(two, stack, monkeypatch, limit):
    monkeypatch.setattr(client_balance, limit, 0.5)
    leaving, _ = two
    clients = [await connect_java_client(leaving, stack, port) for port in range(1, CLIENTS + 1)]
    stopping = asyncio.create_task(leaving.stop())
    for client in clients:
        await client.hear("ConnectResetRequest")
        await client.close()
    await asyncio.wait_for(stopping, TIMEOUT)
