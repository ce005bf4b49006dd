"""Tests for restarting a registry from its snapshot, using real sockets."""

import asyncio
from unittest.mock import Mock

import pytest
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.timeouts import until

from rollbook import timeouts
from rollbook.errors import Problem
from rollbook.protocol import GonePod
from rollbook_registry.discovery.snapshots.core.journal_format import decode_journal
from rollbook_registry.naming.model.events import LeaseWritten, PodsEnded
from rollbook_registry.naming.model.leases import http_lease_id
from rollbook_registry.transport.core.connection_limits import HttpPortKind

pytestmark = pytest.mark.slow

SHORT_TIMEOUTS = {"unhealthy_after": 1.0, "remove_after": 1.5, "heartbeat_interval": 0.2, "expiry_tick": 0.05}


async def stop(registry):
    await registry.server.__aexit__(None, None, None)


def ports(registry):
    service = registry.catalog.get_service(ORDERS)
    return sorted(i.port for i in service.instances.values()) if service else []


async def test_restarted_registry_has_its_data_before_clients_return(start):
    first = await start()
    await first.request("POST", "/services/orders/instances", json={"ip": "10.0.0.1", "port": 1})
    speaker = await first.open_raw_session()
    await speaker.attach("a")
    await speaker.register(an_entry(2, alive=False), an_entry(3, owner="u"))
    before = first.catalog.get_service(ORDERS)
    await stop(first)
    second = await start()
    assert second.core.boot != first.core.boot
    assert second.catalog.get_service(ORDERS).instances == before.instances
    _, listed, _ = await second.request("GET", "/services/orders")
    # The restored instances are served, but the list is not settled because more may still register.
    assert (len(listed["instances"]), listed["settled"]) == (3, False)
    # The HTTP client keeps its term, and the session resumes its lease under the next term.
    heartbeat_path = "/services/orders/instances/10.0.0.1:1/beat?term=1"
    assert (await second.request("PUT", heartbeat_path))[0] == 202
    attached = await (await second.open_raw_session()).attach("a", term=1)
    assert (attached.term, attached.resumed) == (2, True)


async def test_every_client_has_a_full_grace_period(start):
    first = await start()
    speaker = await first.open_raw_session()
    await speaker.attach("a")
    await speaker.register(an_entry(1), an_entry(2))
    # Heartbeats that the client missed before the restart must not shorten its grace period.
    first.core.apply(lambda c, now: c.expiry.expire_leases(["a"], now + 16.0))
    assert not any(i.healthy for i in first.catalog.get_service(ORDERS).instances.values())
    await stop(first)
    began = asyncio.get_running_loop().time()
    second = await start(**SHORT_TIMEOUTS)
    assert ports(second) == [1, 2]
    await until(lambda: ports(second) == [])
    assert asyncio.get_running_loop().time() - began >= SHORT_TIMEOUTS["remove_after"] - 0.1


async def test_removed_instance_does_not_return(start):
    first = await start()
    speaker = await first.open_raw_session()
    await speaker.attach("a")
    await speaker.register(an_entry(1), an_entry(2), an_entry(3, owner="p"), an_entry(4, owner="q"))
    await first.server.snapshots.save_snapshot()
    operator = await first.client(kind="operator")
    operator.close_pods("p")
    operator.fence_pods(GonePod(uid="q", ips=["10.0.0.9"]))
    await until(lambda: first.catalog.pods.fenced_count)
    await first.request("DELETE", "/services/orders/instances/10.0.0.1:1")
    # Simulate a crash by skipping the final snapshot, so that the removals are only in the journal.
    snapshots = first.server.snapshots
    snapshots.flush_journal()
    snapshots._changed = False
    for kind in (LeaseWritten, PodsEnded):
        first.core.listeners[kind].remove(snapshots.record_catalog_event)
    await stop(first)
    second = await start()
    assert ports(second) == [2]
    with pytest.raises(Problem) as refused:
        second.core.apply(
            lambda c, now: c.http_instances.register_http_instance(
                "http/x", an_entry(owner="p"), term=0, now=now
            )
        )
    assert refused.value.code == "pod_terminating"
    with pytest.raises(Problem) as refused:
        second.core.apply(
            lambda c, now: c.http_instances.register_http_instance(
                "http/x", an_entry(owner="q"), term=0, now=now
            )
        )
    assert refused.value.code == "pod_gone"


async def test_concurrent_deregistrations_are_journaled_before_their_responses(start, tmp_path):
    registry = await start()
    for port in range(1, 41):
        await registry.request("POST", "/services/orders/instances", json={"ip": "10.0.0.1", "port": port})
    registry.server.snapshots.is_catalog_complete = lambda: False  # no snapshot replaces the journal

    async def deregister(port):
        if port % 2:
            target = f"/nacos/v1/ns/instance?serviceName=orders&ip=10.0.0.1&port={port}"
        else:
            target = f"/services/orders/instances/10.0.0.1:{port}"
        connection = registry.server.connections[HttpPortKind.HTTP]()
        connection.peer = "127.0.0.1"  # only the client that registered an instance takes the fast path
        answered = asyncio.get_running_loop().create_future()
        connection.transport = Mock(
            write=lambda data: answered.set_result((data, read_removed_leases(tmp_path)))
        )
        connection.data_received(f"DELETE {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        response, removed = await answered
        assert connection.aiohttp_protocol is None
        assert response.split()[1] == (b"200" if port % 2 else b"204")
        assert http_lease_id(a_ref(port)) in removed

    await asyncio.gather(*map(deregister, range(1, 41)))
    assert ports(registry) == []
    assert len(read_journal_entries(tmp_path)) == 1


def read_journal_entries(directory):
    return [e for path in directory.glob("journal-*") for e in decode_journal(path.read_bytes()).entries]


def read_removed_leases(directory):
    return {removal.id for entry in read_journal_entries(directory) for removal in entry.leases}


async def test_damaged_snapshot_is_set_aside_and_the_registry_serves(start, tmp_path):
    first = await start()
    speaker = await first.open_raw_session()
    await speaker.attach("a")
    await speaker.register(an_entry())
    await stop(first)
    snapshot = tmp_path / "snapshot"
    data = bytearray(snapshot.read_bytes())
    data[len(data) // 2] ^= 0xFF
    snapshot.write_bytes(data)
    second = await start()
    assert ports(second) == []
    assert [path.name for path in tmp_path.glob("snapshot.damaged*")]
    text = (await second.text("/metrics")).splitlines()
    assert 'rollbook_snapshots_total{outcome="set_aside"} 1.0' in text
    client = await second.client()
    client.put(an_entry())
    await client.confirmed(a_ref())


async def test_subscribers_see_no_changes_during_a_restart(start, monkeypatch):
    # The providers must reconnect before their restored instances expire.
    monkeypatch.setattr(timeouts, "MAX_BACKOFF", 0.1)
    first = await start()
    where = {"http_port": first.server.http_port, "session_port": first.server.session_port}
    providers = [await first.client() for _ in range(3)]
    for n, provider in enumerate(providers):
        provider.put(an_entry(n + 1))
    caller = await first.client()
    orders = await caller.subscribe("orders")
    await orders.wait_for(lambda instances: len(instances) == 3)
    changes = []
    caller.listen(lambda event: changes.append(event) if getattr(event, "change", None) else None)
    await stop(first)
    await until(lambda: not caller.connected)
    second = await start(**where, **SHORT_TIMEOUTS)
    await until(lambda: orders.view.settled and caller.connected)
    assert ports(second) == [1, 2, 3]
    assert changes == []
