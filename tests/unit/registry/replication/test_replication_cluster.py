"""Several registries in one process, connected over real sockets."""

import asyncio
import contextlib
import sys
import time

import aiohttp
import pytest
import structlog
from tests.support.platforms.markers import requires_loopback_range
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.registry.replicas import replicas
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook import protocol
from rollbook.client import Client
from rollbook_common.api.cluster_view import ClusterView
from rollbook_common.kubernetes.pod_report_format import ReportedState, make_pod_report
from rollbook_common.program import log_throttle
from rollbook_common.program.log_throttle import LogThrottle
from rollbook_registry.api.sessions.core.message_handlers import MAX_BARRIER_TIMEOUT
from rollbook_registry.naming.model.leases import PodRecord
from rollbook_registry.replication import peer_connections
from rollbook_registry.replication.core import peer_handshake
from rollbook_registry.replication.core.outbox import ClusterEvent
from rollbook_registry.replication.peer_connections import MAX_PENDING_HANDSHAKES

pytestmark = pytest.mark.slow

BODY = {"ip": "10.0.0.1", "port": 8080}
INSTANCES = "/services/orders/instances"


@pytest.fixture
async def cluster(tmp_path):
    async with replicas(tmp_path) as cluster:
        yield cluster


@pytest.fixture
async def nodes(cluster):
    return await cluster.ready()


async def fetch_ports(replica, service="orders"):
    status, body, _ = await replica.request("GET", f"/services/{service}")
    assert status == 200
    return sorted(i["port"] for i in body["instances"])


async def send_heartbeat(replica, key="10.0.0.1:8080:DEFAULT", **options):
    return (await replica.request("PUT", f"{INSTANCES}/{key}/beat", **options))[0]


# --- Replicated writes ---------------------------------------------------------------------------------


async def test_a_registration_is_pushed_to_subscribers_of_all_replicas(nodes):
    async with Client(nodes[1].address) as near, Client(nodes[2].address) as far:
        lists_ = [await client.subscribe("orders") for client in (near, far)]
        assert (await nodes[0].request("POST", INSTANCES, json=BODY))[0] == 201
        await until(lambda: all(len(shown.instances) == 1 for shown in lists_))
    assert [await fetch_ports(replica) for replica in nodes] == [[8080]] * 3


async def test_a_session_continues_at_another_replica(cluster, nodes):
    speaker = await nodes[0].open_raw_session()
    await speaker.attach("a")
    await speaker.register(an_entry(8080), an_entry(8081))
    await until(lambda: all(r.ports() == [8080, 8081] for r in nodes))
    await speaker.ws.close()
    speaker = await nodes[1].open_raw_session()
    attached = await speaker.attach("a", term=1)
    assert attached.resumed
    await speaker.ask(protocol.Deregister(id=1, entries=[a_ref(8081)]), protocol.Done)
    await until(lambda: all(r.ports() == [8080] for r in nodes))
    lease = {r.catalog.get_lease("a").origin for r in nodes}
    assert lease == {1}


async def test_a_terminating_pod_is_rejected_by_all_replicas(nodes):
    nodes[0].core.apply(lambda c, now: c.pod_removal.apply_pod_records([PodRecord(uid="u1")], now))
    await until(lambda: all(r.catalog.pods.pod_state("u1") == "closed" for r in nodes))
    problem = await nodes[2].problem("POST", INSTANCES, json={**BODY, "owner": "u1"})
    assert problem["code"] == "pod_terminating"


# --- Plain HTTP clients --------------------------------------------------------------------------------


async def test_http_clients_may_use_any_replica(cluster):
    nodes = await cluster.ready(unhealthy_after=NEVER, remove_after=NEVER)
    assert (await nodes[0].request("POST", INSTANCES, json=BODY))[0] == 201
    await until(lambda: all(r.ports() == [8080] for r in nodes))
    assert [await send_heartbeat(r) for r in nodes] == [202] * 3
    changed = await nodes[1].request("PATCH", f"{INSTANCES}/10.0.0.1:8080:DEFAULT", json={"weight": 3})
    assert changed[0] == 200
    await until(
        lambda: all(i.weight == 3 for r in nodes for i in r.catalog.get_service(ORDERS).instances.values())
    )
    assert (await nodes[2].request("DELETE", f"{INSTANCES}/10.0.0.1:8080:DEFAULT"))[0] == 204
    await until(lambda: all(r.ports() == [] for r in nodes))


@requires_loopback_range
async def test_a_registrant_loses_its_claim_when_a_pod_registers_at_another_replica(cluster, nodes):
    async def call(replica, source, method):
        url = f"{replica.url}/nacos/v1/ns/instance?serviceName=orders&ip=127.0.0.7&port=8080"
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(local_addr=(source, 0))) as http:
            return (await http.request(method, url)).status

    operator = await nodes[0].client(kind="operator", epoch=1)
    operator.put(make_pod_report("uid", "127.0.0.7", ReportedState.READY))
    await until(lambda: nodes[0].catalog.groups.nacos_pods.find_pod("uid"))
    for replica, source in ((nodes[0], "127.0.0.8"), (nodes[1], "127.0.0.7")):
        assert await call(replica, source, "POST") == 200
        await cluster.wait_for_convergence()
    assert [await call(nodes[0], "127.0.0.8", method) for method in ("POST", "DELETE")] == [403, 403]


async def test_nacos_clients_may_deregister_at_another_replica(cluster):
    nodes = await cluster.ready(unhealthy_after=NEVER, remove_after=NEVER)
    query = "serviceName=orders&ip=10.0.0.1&port=8080"

    async def nacos(replica, method, path):
        async with aiohttp.request(method, f"{replica.url}/nacos/v1/ns/{path}?{query}") as response:
            return response.status, await response.text()

    assert await nacos(nodes[0], "POST", "instance") == (200, "ok")
    await until(lambda: all(r.ports() == [8080] for r in nodes))
    assert (await nacos(nodes[1], "PUT", "instance/beat"))[0] == 200
    await cluster.wait_for_convergence()
    assert await nacos(nodes[2], "DELETE", "instance") == (200, "ok")
    await until(lambda: all(r.ports() == [] for r in nodes))


async def test_heartbeats_to_any_replica_keep_an_instance_alive(tmp_path):
    timers = {"unhealthy_after": 1.0, "remove_after": 2.0, "heartbeat_interval": 0.3, "expiry_tick": 0.1}
    async with replicas(tmp_path, **timers) as cluster:
        nodes = await cluster.ready()
        assert (await nodes[0].request("POST", INSTANCES, json=BODY))[0] == 201
        await until(lambda: all(r.ports() == [8080] for r in nodes))
        for n in range(10):
            # Rotate through the replicas, so that most heartbeats do not go to the owner.
            assert await send_heartbeat(nodes[n % 3]) == 202
            await asyncio.sleep(0.3)
        for replica in nodes:
            reasons = replica.core.metrics.events.counts
            assert reasons["silent",] == 0
            assert replica.ports() == [8080]
        # Without heartbeats it is removed everywhere.
        await until(lambda: all(r.ports() == [] for r in nodes))


# --- Starts and stops ----------------------------------------------------------------------------------


async def test_replica_without_a_catalog_reports_that_it_is_not_ready(cluster):
    alone = await cluster.start(0)
    problem = await alone.problem("GET", "/services/orders")
    assert (problem["status"], problem["code"]) == (503, "not_ready")
    assert await alone.text("/readyz") == "not ready: listening\n"
    assert await alone.text("/healthz") == "ok\n"
    assert "rollbook_cluster_ready 0.0" in await alone.text("/metrics")
    with pytest.raises(aiohttp.WSServerHandshakeError):
        await alone.open_raw_session()
    await until(lambda: alone.replication.readiness().reason.value == "no_majority")
    two = await cluster.ready(1)
    await alone.wait_until_started()
    assert await alone.text("/readyz") == "ok\n"
    assert {r.replication.readiness().reason.value for r in (alone, *two)} <= {"all_bookless", "from_peer"}


@pytest.mark.thorough
async def test_slow_imports_happen_before_a_replica_announces_itself(tmp_path):
    code = """
import asyncio, pathlib, sys
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings

async def main():
    settings = RegistrySettings(
        data_dir=pathlib.Path("data"), auth="none", http_port=0, session_port=0, grpc_port=0,
        peers="0=127.0.0.1:1,1=127.0.0.1:2", ordinal=1, peer_secret_file=pathlib.Path("secret"),
    )
    async with RegistryServer(settings) as server:
        loaded = set(sys.modules)
        server.replication.ready.set()
        while server.availability.reason:
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.01)
        print(server.grpc_port > 0, len(set(sys.modules) - loaded))

asyncio.run(main())
"""
    (tmp_path / "secret").write_text("what they all know\n")
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", code, cwd=tmp_path, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    served, later = output.splitlines()[-1].split()
    assert served == b"True"
    assert int(later) < 10


async def test_replicas_without_data_do_not_wait_for_a_ready_peer(tmp_path):
    async with replicas(tmp_path, snapshot_after=500.0) as cluster:
        async with asyncio.timeout(TIMEOUT):
            nodes = await cluster.ready()
        reasons = {r.replication.readiness().reason.value for r in nodes}
    assert reasons - {"from_peer"} == {"all_bookless"}


async def test_a_starting_replica_copies_the_catalog(cluster):
    first, second = await cluster.ready(0, 1)
    for port in range(1000, 2000):
        first.core.apply(
            lambda c, now, p=port: c.http_instances.register_http_instance(
                f"http/{p}", an_entry(p), term=0, now=now
            )
        )
    await until(lambda: len(second.ports()) == 1000)
    third = (await cluster.ready(2))[0]
    assert len(third.ports()) == 1000
    await cluster.wait_for_convergence()


async def test_instances_are_replicated_when_scaling_up_from_one_replica(cluster):
    """The first replica does not have the new peers in its configuration until it restarts."""
    (first,) = await cluster.ready(0, peers=f"0=127.0.0.1:{cluster.session_ports[0]}")
    speaker = await first.open_raw_session()
    await speaker.attach("a")
    await speaker.register(an_entry(8080), an_entry(8081))
    others = await cluster.ready(1, 2)
    await cluster.wait_for_convergence()
    assert [r.ports() for r in others] == [[8080, 8081]] * 2
    await first.stop()
    del cluster.running[0]
    (first,) = await cluster.ready(0)
    assert first.ports() == [8080, 8081]
    await cluster.wait_for_convergence()
    assert not any(
        r.distro.outbox.event_counts[turn]
        for r in (first, *others)
        for turn in (ClusterEvent.DIVERGED, ClusterEvent.LISTS_DIVERGED)
    )


async def test_subscribers_keep_instances_when_the_only_replica_loses_its_disk(cluster):
    alone = {"peers": f"0=127.0.0.1:{cluster.session_ports[0]}"}
    (only,) = await cluster.ready(0, **alone)
    async with Client(only.address) as client:
        followed = await client.subscribe("orders")
        assert (await only.request("POST", INSTANCES, json=BODY))[0] == 201
        await until(lambda: len(followed.instances) == 1)
        await only.stop()
        (only,) = await cluster.ready(0, **alone, data_dir=cluster.directory / "new")
        assert only.ports() == []
        # Once this call returns, the client has also received the response to its resubscription.
        await client.subscribe("carts")
        assert [i.port for i in followed.instances] == [8080]


async def test_stopping_replica_flushes_its_writes_to_peers(cluster, nodes):
    await asyncio.gather(
        *(nodes[0].request("POST", INSTANCES, json={"ip": "10.0.0.1", "port": 1000 + n}) for n in range(50))
    )
    await nodes[0].stop()
    ports = [r.ports() for r in nodes[1:]]
    assert ports == [list(range(1000, 1050))] * 2
    # The peers are notified of the shutdown, so they do not depend on a timeout.
    await until(lambda: {o.replication.describe_cluster().turns.get("peer_left") for o in nodes[1:]} == {1})
    assert {o.replication.describe_cluster().turns.get("peer_lost", 0) for o in nodes[1:]} <= {0, 1}


async def test_sessions_of_a_stopping_replica_continue_at_another(nodes):
    addresses = [nodes[0].address, nodes[1].address]
    async with Client(*addresses) as client, Client(nodes[2].address) as other:
        followed = await other.subscribe("orders")
        async with client.register(an_entry(8080)):
            await until(lambda: len(followed.instances) == 1)
            (lease,) = (lease for r in nodes for lease in r.catalog.leases.own_lease_ids())
            home = next(r for r in nodes if lease in set(r.catalog.leases.own_lease_ids()))
            shown = []

            async def note():
                shown.extend([len(instances) async for instances in followed])

            noting = asyncio.create_task(note())
            await home.stop()
            left = nodes[1] if home is nodes[0] else nodes[0]
            await until(
                lambda: left.catalog.get_lease(lease) is not None and left.catalog.get_lease(lease).holder
            )
            noting.cancel()
            assert len(followed.instances) == 1
            assert shown.count(0) == 0


async def test_instances_of_a_dead_replica_stay_until_the_orphan_ttl_expires(tmp_path):
    async with replicas(tmp_path, orphan_ttl=2.5) as cluster:
        nodes = await cluster.ready()
        speaker = await nodes[0].open_raw_session()
        await speaker.attach("a")
        await speaker.register(an_entry(8080))
        await until(lambda: all(r.ports() == [8080] for r in nodes))
        nodes[0].halt_replication()
        await until(
            lambda: all(r.replication.describe_cluster().streams[0].orphaned is not None for r in nodes[1:])
        )
        assert [r.ports() for r in nodes[1:]] == [[8080]] * 2
        await until(lambda: all(r.ports() == [] for r in nodes[1:]))


async def test_a_second_process_with_the_same_ordinal_is_rejected(cluster, nodes):
    duplicate = await cluster.start(2, session_port=0, data_dir=cluster.directory / "double")
    await until(lambda: duplicate.replication.readiness().reason.value == "replaced")
    assert await duplicate.text("/readyz") == "not ready: replaced\n"
    assert nodes[2].replication.readiness().ready
    await duplicate.stop()
    await cluster.wait_for_convergence(*nodes)


async def test_a_peer_with_another_secret_is_rejected(cluster):
    first, second = await cluster.ready(0, 1)
    other = cluster.directory / "other"
    other.write_text("what they do not know\n")
    stranger = await cluster.start(2, peer_secret_file=other)
    await until(lambda: stranger.server._peers._logged_failures.keys() == {0, 1})
    assert "secret" in stranger.server._peers._logged_failures[0]
    assert stranger.replication.describe_cluster().members[0].heard is False
    await until(
        lambda: all(r.replication.describe_cluster().streams.keys() == {0, 1} for r in (first, second))
    )


async def test_repeated_rejections_are_logged_once(cluster, monkeypatch):
    monkeypatch.setattr(log_throttle, "REPEAT_INTERVAL", 1e9)
    other = cluster.directory / "other"
    other.write_text("what they do not know\n")
    with structlog.testing.capture_logs() as logs:
        await cluster.ready(0, 1)
        stranger = await cluster.start(2, peer_secret_file=other)
        refused = asyncio.Event()
        should_log = LogThrottle.should_log

        def count(self, what, seen=[]):  # noqa: B006  # shared between calls
            seen.append(what)
            if len(seen) >= 8:
                refused.set()
            return should_log(self, what)

        monkeypatch.setattr(LogThrottle, "should_log", count)
        async with asyncio.timeout(TIMEOUT):
            await refused.wait()
        await stranger.stop()
        duplicate = await cluster.start(1, session_port=0, data_dir=cluster.directory / "double")
        turns = duplicate.replication._event_counter.counts
        await until(lambda: turns["refused_by_peer",] >= 3)
    events = [entry["event"] for entry in logs if entry["log_level"] == "warning"]
    assert events.count("refused_by_peer") == 1
    # Replicas 0 and 1 each logged the wrong secret, and replica 0 also logged the duplicate ordinal.
    assert events.count("peer_refused") == 3


async def test_secret_can_be_rotated_while_replicas_run(cluster):
    first, second = await cluster.ready(0, 1)
    new = cluster.directory / "new"
    new.write_text("what they all shall know\nwhat they all know\n")
    # Add the new secret below the old secret, so that the running replicas accept both.
    cluster.secret.write_text("what they all know\nwhat they all shall know\n")
    third = (await cluster.ready(2, peer_secret_file=new))[0]
    await until(lambda: all(m.linked for m in third.replication.describe_cluster().members))
    await cluster.wait_for_convergence(first, second, third)


@pytest.mark.parametrize(
    "sent", [b"", b"\x00", b"\xff" * 100, b"\x81\xa5nonce\xc4\x01a"], ids=["nothing", "null", "noise", "odd"]
)
async def test_invalid_handshakes_are_rejected(nodes, sent, monkeypatch):
    monkeypatch.setattr(peer_connections, "HANDSHAKE_TIMEOUT", NEVER)
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(f"http://{nodes[0].address}/peers") as ws,
    ):
        await ws.receive_bytes()
        await ws.send_bytes(sent)
        message = await ws.receive(timeout=TIMEOUT)
        assert message.type in {aiohttp.WSMsgType.CLOSE, aiohttp.WSMsgType.CLOSED}
    assert all(m.linked for m in nodes[0].replication.describe_cluster().members)


async def test_unauthenticated_clients_cannot_send_large_messages(nodes):
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(f"http://{nodes[0].address}/peers") as ws,
    ):
        await ws.receive_bytes()
        transport = ws.get_extra_info("socket")
        assert transport is not None
        with contextlib.suppress(ConnectionError, aiohttp.ClientError):
            await ws.send_bytes(b"x" * peer_handshake.MAX_HANDSHAKE_BYTES)
        message = await ws.receive(timeout=TIMEOUT)
        assert message.type in {aiohttp.WSMsgType.ERROR, aiohttp.WSMsgType.CLOSED}
    closed = nodes[0].server.connection_monitor._metrics.connections_closed.labels("too_much")
    assert closed._value.get() == 1


async def test_idle_handshakes_do_not_block_replicas(cluster, monkeypatch):
    # The idle handshakes never time out, so a replica can connect only by displacing one of them.
    monkeypatch.setattr(peer_connections, "HANDSHAKE_TIMEOUT", NEVER)
    first = await cluster.start(0)
    async with aiohttp.ClientSession() as http, contextlib.AsyncExitStack() as idle:
        for _ in range(2 * MAX_PENDING_HANDSHAKES):
            ws = await idle.enter_async_context(http.ws_connect(f"http://{first.address}/peers"))
            await ws.receive_bytes()
        assert len(first.server._peers._pending_handshakes) == MAX_PENDING_HANDSHAKES
        await cluster.start(1)
        await until(
            lambda: any(m.linked for m in first.replication.describe_cluster().members if m.ordinal == 1)
        )
        assert len(first.server._peers._pending_handshakes) == MAX_PENDING_HANDSHAKES - 1


async def test_peers_reconnect_after_a_corrupt_message(nodes):
    link = nodes[0].server._peers.find_peer_connection(1)
    link.queue_message(b"\xc1")
    await until(lambda: nodes[0].server._peers.find_peer_connection(1) not in {None, link})
    await until(lambda: all(m.linked for m in nodes[0].replication.describe_cluster().members))


async def test_a_peer_that_reads_nothing_is_disconnected_and_catches_up(tmp_path):
    async with replicas(tmp_path, max_peer_unsent=1024 * 1024) as cluster:
        nodes = await cluster.ready()
        link = nodes[0].server._peers.find_peer_connection(1)
        link.queue_message(b"\xc0" * 2 * 1024 * 1024)
        assert link.unsent_bytes == 0
        assert "--max-peer-unsent" in link.end_reason
        assert (await nodes[0].request("POST", INSTANCES, json=BODY))[0] == 201
        await until(lambda: nodes[1].ports() == [8080])


# --- Barriers ------------------------------------------------------------------------------------------


async def test_a_barrier_waits_for_subscribers_of_all_replicas(nodes):
    provider = await nodes[0].open_raw_session()
    await provider.attach("a")
    await provider.register(an_entry(8080))
    await until(lambda: nodes[2].ports() == [8080])
    reader = await nodes[2].open_raw_session()
    await reader.say(protocol.Subscribe(id=1, service="orders"))
    first = await reader.hear(protocol.Snapshot)
    await reader.say(protocol.Ack(service="orders", revision=first.revision))
    await provider.ask(protocol.Deregister(id=2, entries=[a_ref(8080)]), protocol.Done)
    await provider.say(
        protocol.Barrier(id=3, services=[ORDERS], timeout=MAX_BARRIER_TIMEOUT),
        protocol.Barrier(id=4, services=[ORDERS], timeout=0.3),
    )
    short = await provider.hear(protocol.Done)
    assert (short.id, short.complete) == (4, False)
    delta = await reader.hear(protocol.Delta)
    await reader.say(protocol.Ack(service="orders", revision=delta.revision))
    done = await provider.hear(protocol.Done)
    assert (done.id, done.complete) == (3, True)


async def test_a_barrier_does_not_wait_for_a_lost_replica(nodes):
    provider = await nodes[0].open_raw_session()
    await provider.attach("a")
    nodes[2].halt_replication()
    await provider.say(protocol.Barrier(id=1, services=[ORDERS], timeout=MAX_BARRIER_TIMEOUT))
    done = await provider.hear(protocol.Done)
    assert (done.id, done.complete) == (1, True)


# --- Status --------------------------------------------------------------------------------------------


async def test_each_replica_describes_the_cluster(cluster, nodes):
    assert (await nodes[1].request("POST", INSTANCES, json=BODY))[0] == 201
    await cluster.wait_for_convergence()
    views = [await r.view() for r in nodes]
    assert [v["ordinal"] for v in views] == [0, 1, 2]
    assert {v["visible"] for v in views} == {views[0]["visible"]} != {"0" * 16}
    assert {v["streams"]["1"]["digest"] for v in views} == {views[1]["streams"]["1"]["digest"]}
    assert {v["streams"]["1"]["leases"] for v in views} == {1}
    assert all(v["majority"] and v["ready"] and v["replicas"] == 3 for v in views)
    assert all(m["linked"] and m["address"] == "127.0.0.1" for v in views for m in v["members"])
    text = await nodes[1].text("/metrics")
    assert 'rollbook_cluster_peers{state="linked"} 2.0' in text
    assert 'rollbook_cluster_leases{owner="own"} 1.0' in text
    assert "rollbook_cluster_majority 1.0" in text
    assert 'rollbook_cluster_turns_total{turn="peer_found"} 2.0' in text


async def test_a_single_registry_describes_a_cluster_of_one(registry):
    _, view, _ = await registry.request("GET", "/cluster")
    assert (view["ready"], view["why"], view["replicas"], view["members"]) == (True, "alone", 1, [])
    assert view.keys() == set(ClusterView.__struct_fields__)


async def test_last_ref_times_grow_across_replicas_with_different_clocks(nodes):
    """The times may differ by the message latency, even though the wall clocks differ by years."""
    behind = nodes[1].server.time
    behind._wall = lambda: 1000.0
    await until(lambda: abs(behind.read_milliseconds() - nodes[0].server.time.read_milliseconds()) < 5000)
    assert (await nodes[0].request("POST", INSTANCES, json=BODY))[0] == 201
    await until(lambda: nodes[1].ports() == [8080])
    before = nodes[0].server.nacos_context.ref_times.last_ref_time(
        ORDERS, nodes[0].catalog.get_service(ORDERS).version
    )
    assert (await nodes[1].request("DELETE", f"{INSTANCES}/10.0.0.1:8080:DEFAULT"))[0] == 204
    after = nodes[1].server.nacos_context.ref_times.last_ref_time(
        ORDERS, nodes[1].catalog.get_service(ORDERS).version
    )
    assert after > before - 1000


async def test_durable_records_need_etcd_with_several_replicas(nodes):
    problem = await nodes[0].problem("POST", INSTANCES, json={**BODY, "ephemeral": False})
    assert problem["status"] == 501
    assert "--etcd-endpoints" in problem["detail"]


async def test_each_replica_checks_its_share_of_persistent_instances(nodes):
    refs = [a_ref(port) for port in range(1, 200)]
    await until(lambda: all(len(r.replication.serving_replicas()) == 3 for r in nodes))

    def checkers():
        return [[r.server.instance_checks.is_assigned(ref) for r in nodes].count(True) for ref in refs]

    await until(lambda: set(checkers()) == {1})
    assert all(any(r.server.instance_checks.is_assigned(ref) for ref in refs) for r in nodes)
    await nodes[2].stop()
    await until(
        lambda: (
            {[r.server.instance_checks.is_assigned(ref) for r in nodes[:2]].count(True) for ref in refs}
            == {1}
        )
    )


async def test_leases_of_other_replicas_are_in_every_snapshot(nodes):
    entered = time.time()
    await nodes[0].request("POST", INSTANCES, json=BODY)
    await until(lambda: all((r.server.snapshots.saved_at or 0.0) >= entered for r in nodes))


async def test_a_replica_that_stops_during_bootstrap_keeps_its_old_snapshot(tmp_path):
    async with replicas(tmp_path) as all_:
        started = await all_.ready()
        await started[0].request("POST", "/services/orders/instances", json={"ip": "10.0.0.1", "port": 80})
        await all_.wait_for_convergence()
        for replica in started:
            await replica.stop()
        # With no peer available, the replica has not applied its snapshot yet, so its catalog is incomplete.
        early = await all_.start(0, snapshot_after=60.0)
        assert (await early.text("/readyz")).startswith("not ready")
        early.server.snapshots.mark_changed()
        await early.stop()
        again = await all_.start(0)
        await again.wait_until_started()
        assert again.ports() == [80]
