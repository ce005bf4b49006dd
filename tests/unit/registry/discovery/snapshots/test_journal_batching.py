"""Concurrent gRPC deregistrations share a journal write, which precedes their responses and pushes."""

import asyncio
import contextlib
import select

import pytest
from benchmarks.clients.grpc_client import GrpcClient
from tests.support.nacos.grpc_client import (
    an_instance,
    connected,
    decode_nacos_message,
    encode_nacos_message,
)

from rollbook_common.files.durable_files import AppendOnlyFile
from rollbook_registry.discovery.snapshots.save_and_load import SnapshotDirectory, SnapshotManager

LOOPS = ("asyncio", "uvloop")


@pytest.fixture
async def registry(start, monkeypatch):
    """A registry that saves no periodic snapshots, so that only the journal can record a removal."""
    monkeypatch.setattr(SnapshotManager, "save_snapshots_periodically", lambda _: asyncio.Event().wait())
    return await start(nacos_grpc=True, grpc_port=0)


@pytest.fixture
async def connect_client(registry):
    """A function that connects a client which, unlike grpcio, sends its requests from the event loop."""
    with contextlib.ExitStack() as stack:

        async def connect_client():
            client = await GrpcClient.connect(registry.server.grpc_port)
            stack.callback(client.close)
            client.write(encode_nacos_message("ConnectionSetupRequest", abilityTable={}))
            await client.read()
            return client

        yield connect_client


async def send(client, kind, **body):
    _, response = decode_nacos_message(
        await client.request(encode_nacos_message(kind, serviceName="orders", **body))
    )
    assert response["resultCode"] == 200, response


async def register(client, port):
    await send(client, "InstanceRequest", type="registerInstance", instance=an_instance(port))


async def deregister(client, port):
    await send(client, "InstanceRequest", type="deregisterInstance", instance=an_instance(port))


def list_restored_ports(directory):
    """Return the ports of the instances that a registry would restore if it started now."""
    state = SnapshotDirectory(directory).load_files(0.0).state
    return sorted(record.entry.port for _, write in state.writes for record in write.put)


@contextlib.contextmanager
def observe_journal_writes(observe):
    """Yield a list that receives the result of ``observe`` just before each journal write."""
    observations, append_record = [], AppendOnlyFile.append_record

    def observe_and_append(file, data):
        observations.append(observe())
        append_record(file, data)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AppendOnlyFile, "append_record", observe_and_append)
        yield observations


async def test_concurrent_deregistrations_share_journal_writes(registry, connect_client, tmp_path):
    clients = {port: await connect_client() for port in range(1, 41)}
    leaving = range(1, 41, 2)
    for port in leaving:
        await register(clients[port], port)
    assert await registry.server.snapshots.save_snapshot()
    assert list_restored_ports(tmp_path) == list(leaving)

    # A registration between two deregistrations must not end the batch.
    with observe_journal_writes(lambda: None) as writes:
        await asyncio.gather(
            *((deregister if port in leaving else register)(client, port) for port, client in clients.items())
        )

    assert list_restored_ports(tmp_path) == []
    # There is normally one write, but the requests may not all arrive in the same event loop iteration.
    assert len(writes) < len(leaving) / 2


@pytest.mark.parametrize("replace", [False, True], ids=["deregistered", "replaced"])
async def test_removal_is_journaled_before_a_response_that_shares_an_earlier_flush(connect_client, replace):
    client = await connect_client()
    await register(client, 1)
    socket = client._transport.get_extra_info("socket")

    # The lookup comes first, so the connection's flush is scheduled before the journal's. That flush also
    # carries the response to the removal, so it must not send anything until the journal is written.
    with observe_journal_writes(lambda: bool(select.select([socket], [], [], 0)[0])) as had_response:
        await asyncio.gather(
            send(client, "ServiceQueryRequest"), register(client, 2) if replace else deregister(client, 1)
        )

    assert had_response == [False]


async def test_removal_is_journaled_before_it_is_pushed(registry, connect_client, monkeypatch, tmp_path):
    publisher = await connect_client()
    await register(publisher, 1)
    assert await registry.server.snapshots.save_snapshot()
    subscriptions, restored = registry.core.subscriptions, []
    send_pending = subscriptions.send_pending

    def check_and_send(limit):
        if not registry.catalog.services.instance_count:
            restored.append(list_restored_ports(tmp_path))
        send_pending(limit)

    monkeypatch.setattr(subscriptions, "send_pending", check_and_send)
    async with connected(registry.server.grpc_port) as subscriber:
        await subscriber.subscribe()
        await deregister(publisher, 1)
        assert (await subscriber.pushed())["hosts"] == []
    assert restored[0] == []
