"""Durable writes while etcd members and replicas crash, stall, and are partitioned.

Three replicas and three etcd members run on emulated hosts. Every acknowledged write must take effect
atomically between its request and its response, regardless of which replica handled it (see
:mod:`linearizability`).
"""

import asyncio
import contextlib
import itertools
import json
import random
import re
import sys
import time

import aiohttp
import pytest
import pytest_asyncio
from tests.support.storage.etcd_cluster import Etcd, program
from tests.support.storage.linearizability import IMPOSSIBLE, Operation
from tests.support.timeouts import LONG_TIMEOUT

from durable_writes import KINDS, Writers
from fleet import Fleet, until
from rollbook import Client, events
from rollbook.model import Entry
from rollbook_registry.storage.etcd.core import json_codec

pytestmark = pytest.mark.asyncio(loop_scope="module")

PREFIX = b"/rollbook/"

INSTANCES = 8
"""The number of persistent instances in the health check test."""

WRITES = 60
"""Each fault lasts until this many writes have been acknowledged or rejected."""


class System:
    """The replicas, their etcd, and the network."""

    def __init__(self, fleet: Fleet, etcd: Etcd) -> None:
        self.fleet = fleet
        self.network = fleet.network
        self.etcd = etcd
        self.replicas = [replica.name for replica in fleet]
        self.members = [member.host.name for member in etcd.members]

    def others(self, member) -> list[str]:
        """Return the host names of the other etcd members."""
        return [name for name in self.members if name != member.host.name]

    async def records(self) -> dict[str, bytes]:
        """Read all records directly from etcd."""
        request = json.loads(json_codec.encode_range_request(PREFIX, json_codec.prefix_range_end(PREFIX)))
        found = json_codec.decode_range_response(
            json.dumps(await self.etcd.ask(json_codec.RANGE_PATH, request)).encode()
        )
        return {kv.key[len(PREFIX) :].decode(): kv.value for kv in found.kvs}

    async def states(self) -> set[str]:
        """Return the distinct store states that the replicas report."""
        return {await state(replica) for replica in self.fleet}


async def state(replica) -> str:
    """Return a replica's store state, such as ``current`` or ``last_known``."""
    _, metrics = await replica.ask("GET", "/metrics")
    return re.search(r'^rollbook_store_state{state="(\w+)"} 1.0$', metrics, re.MULTILINE)[1]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def running(network, tmp_path_factory):
    directory = tmp_path_factory.mktemp("durable")
    program()
    async with Etcd(directory / "etcd", hosts=[network.host(f"etcd-{n}") for n in range(3)]) as etcd:
        flags = ("--etcd-endpoints", ",".join(etcd.urls), "--etcd-timeout", "1s", "--store-timeout", "8s")
        async with Fleet(network, directory, *flags, "--etcd-look-interval", "1s") as fleet:
            await fleet.start()
            yield System(fleet, etcd)


@pytest_asyncio.fixture(loop_scope="module")
async def system(running):
    """The running system, recovered from the previous test's faults."""
    running.network.heal()
    for member in running.etcd.members:
        if member.running:
            member.thaw()
        else:
            await running.etcd.start(member)
    for replica in running.fleet:
        if replica.running:
            replica.resume_process()
        else:
            await running.fleet.start(replica)
    await until(lambda: _all_have_state(running, "current"))
    return running


# --- linearizability ---


async def _a_member_dies(system, writers, rng):
    member = rng.choice(system.etcd.members)
    await member.kill()
    await writers.wait_for_acks(WRITES)
    await system.etcd.start(member)


async def _the_leader_dies(system, writers, rng):
    leader = await system.etcd.leader()
    await leader.kill()
    await writers.wait_for_acks(WRITES)
    await system.etcd.start(leader)


async def _the_leader_stalls(system, writers, rng):
    leader = await system.etcd.leader()
    leader.freeze()
    await writers.wait_for_acks(WRITES)
    leader.thaw()


async def _the_leader_is_cut_off_from_members_but_not_replicas(system, writers, rng):
    leader = await system.etcd.leader()
    system.network.cut(leader.host.name, *system.others(leader))
    await writers.wait_for_acks(WRITES)
    system.network.heal()


async def _a_member_receives_packets_but_sends_none(system, writers, rng):
    member = rng.choice(system.etcd.members)
    system.network.cut(member.host.name, *system.others(member), *system.replicas, back=False)
    await writers.wait_for_acks(WRITES)
    system.network.heal()


async def _most_members_stall(system, writers, rng):
    frozen = rng.sample(system.etcd.members, 2)
    for member in frozen:
        member.freeze()
    await writers.wait_for_rejections(WRITES)
    for member in frozen:
        member.thaw()


async def _a_replica_loses_etcd(system, writers, rng):
    system.network.cut(rng.choice(system.replicas), *system.members)
    await writers.wait_for_acks(WRITES)
    system.network.heal()


async def _packets_get_lost(system, writers, rng):
    for replica in system.replicas:
        system.network.lose(0.1, replica, *system.members)
    await writers.wait_for_acks(WRITES)
    system.network.heal()


async def _a_replica_dies(system, writers, rng):
    replica = rng.choice(system.fleet.replicas)
    await replica.kill()
    await writers.wait_for_acks(WRITES)
    await system.fleet.start(replica)


async def _a_replica_stalls(system, writers, rng):
    replica = rng.choice(system.fleet.replicas)
    replica.stop()
    await writers.wait_for_acks(WRITES)
    replica.resume_process()


async def _replicas_lose_each_other(system, writers, rng):
    for name in system.replicas:
        system.network.cut(name, *(other for other in system.replicas if other != name))
    await writers.wait_for_acks(WRITES)
    system.network.heal()


FAULTS = (
    _a_member_dies,
    _the_leader_dies,
    _the_leader_stalls,
    _the_leader_is_cut_off_from_members_but_not_replicas,
    _a_member_receives_packets_but_sends_none,
    _most_members_stall,
    _a_replica_loses_etcd,
    _packets_get_lost,
    _a_replica_dies,
    _a_replica_stalls,
    _replicas_lose_each_other,
)


async def test_durable_writes_are_linearizable_under_faults(system):
    seed = random.SystemRandom().randrange(2**32)
    print("random seed:", seed)
    rng = random.Random(seed)
    async with Writers(system.fleet, seed) as writers:
        await writers.wait_for_acks_from_all_replicas()
        for fault in rng.sample(FAULTS, len(FAULTS)):
            began = time.monotonic()
            await fault(system, writers, rng)
            await writers.wait_for_acks_from_all_replicas()
            print(f"{fault.__name__[1:].replace('_', ' ')}: {time.monotonic() - began:.1f} s")
        await writers.stop()
        await _record_final_reads(system, writers)
        contradictions = writers.contradictions()
    operations = sum(map(len, writers.history.values()))
    print(f"{operations} operations on {len(writers.history)} records, {writers.refused} rejected")
    assert not contradictions, "\n".join(f"{record}: {why}" for record, why in contradictions.items())


async def _record_final_reads(system, writers) -> None:
    """Add a final read of every record to the history, first from etcd and then from each replica."""
    called = time.monotonic()
    stored = await system.records()
    returned = time.monotonic()
    kinds = {kind.name: kind for kind in KINDS}
    for (name, number), history in writers.history.items():
        key = kinds[name].key(number)
        record = kinds[name].read(key, stored[key]) if key in stored else None
        history.append(
            Operation(
                name=f"etcd has {record}",
                called=called,
                returned=returned,
                effect=lambda known, record=record: record if known == record else IMPOSSIBLE,
            )
        )
        await asyncio.gather(
            *(writers.send(replica, kinds[name].fetch(number), (name, number)) for replica in system.fleet)
        )


# --- without etcd ---

DURABLE = {"ip": "10.3.0.1", "port": 80, "ephemeral": False, "check": {"type": "none"}}
EPHEMERAL = Entry(service="beating", ip="10.3.0.2", port=80)


async def test_only_durable_writes_fail_when_etcd_loses_quorum(system):
    fleet, members = system.fleet, system.etcd.members
    path = "/services/durable/instances"
    async with Client(*fleet.sessions) as client, client.register(EPHEMERAL):
        status, body = await fleet[0].ask("POST", path, DURABLE)
        assert status == 201, body
        await members[0].kill()
        for replica in fleet:
            # With one member down, writes are rejected only until the replica fails over to another member.
            await until(lambda replica=replica: _try_write(replica, "/namespaces/one-lost"))
        await members[1].kill()
        await until(lambda: _all_have_state(system, "last_known"))
        before = await _read_member_data(system, members[2])
        for replica in fleet:
            for method, where, what in (
                ("POST", path, DURABLE | {"port": 81}),
                ("DELETE", f"{path}/10.3.0.1:80:DEFAULT?force=true", None),
                ("POST", f"{path}/10.3.0.1:80:DEFAULT/offline", None),
                ("PUT", "/services/durable/settings", {"protect_threshold": 0.5}),
                ("PUT", "/namespaces/most-lost", {"title": "never"}),
            ):
                status, body = await replica.ask(method, where, what)
                assert (status, body["code"]) == (503, "store_unavailable"), body
                assert "nothing was" in body["detail"]
        # Ephemeral instances are unaffected, and durable records stay visible.
        late = Entry(service="beating", ip="10.3.0.3", port=80)
        async with client.register(late):
            for replica in fleet:
                await until(lambda replica=replica: _has_instance_count(replica, "beating", 2))
                assert [i["healthy"] for i in await replica.list("durable")] == [True]
        # A replica that starts during the outage serves its local copy, and reports it as last known.
        await fleet[2].kill()
        await fleet.start(fleet[2])
        assert await state(fleet[2]) == "last_known"
        assert [i["ip"] for i in await fleet[2].list("durable")] == ["10.3.0.1"]
        assert await _read_member_data(system, members[2]) == before
        await system.etcd.start(members[0], members[1])
        await until(lambda: _all_have_state(system, "current"))
        for replica in fleet:
            await until(lambda replica=replica: _try_write(replica, "/namespaces/back"))
        stored = await system.records()
        assert "namespace/back" in stored
        assert "namespace/most-lost" not in stored
        assert "service/public/DEFAULT_GROUP/durable" not in stored
        durable = [key for key in stored if "/durable/" in key]
        assert durable == ["instance/public/DEFAULT_GROUP/durable/10.3.0.1:80:DEFAULT"]


async def _read_member_data(system, member) -> object:
    """Read a member's local data with a serializable request, which does not need a quorum."""
    request = json.loads(json_codec.encode_range_request(PREFIX, json_codec.prefix_range_end(PREFIX))) | {
        "serializable": True
    }
    return (await system.etcd.ask(json_codec.RANGE_PATH, request, member=system.etcd.members.index(member)))[
        "kvs"
    ]


async def _try_write(replica, path) -> bool:
    status, body = await replica.ask("PUT", path, {"title": "x"}, timeout=10.0)
    assert status in {200, 503}, body
    return status == 200


async def _all_have_state(system, wanted) -> bool:
    return await system.states() == {wanted}


async def _has_instance_count(replica, service, count) -> bool:
    return len(await replica.list(service)) == count


async def test_partitioned_replica_reloads_all_records_after_etcd_compaction(system):
    cut, other, _ = system.fleet
    for name in ("kept", "taken", "changed"):
        assert await _try_write(other, f"/namespaces/{name}")
    system.network.cut(cut.name, *system.members)
    await until(lambda: _has_state(cut, "last_known"))
    assert (await other.ask("DELETE", "/namespaces/taken"))[0] == 204
    assert (await other.ask("PUT", "/namespaces/changed", {"title": "anew"}))[0] == 200
    assert (await other.ask("PUT", "/namespaces/new", {"title": "new"}))[0] == 200
    now = await system.etcd.ask(json_codec.RANGE_PATH, {"key": "AA=="})
    await system.etcd.ask("/v3/kv/compaction", {"revision": now["header"]["revision"], "physical": True})
    assert {"kept": "x", "taken": "x", "changed": "x"}.items() <= (await _titles(cut)).items()
    system.network.heal()
    await until(lambda: _has_state(cut, "current"))
    assert await _titles(cut) == await _titles(other)
    assert {"kept": "x", "changed": "anew", "new": "new"}.items() <= (await _titles(cut)).items()
    assert any(e["event"] == "store_reloaded" for e in cut.log())


async def test_a_backup_is_made_and_restored_while_all_replicas_run(system):
    one, other, _ = system.fleet
    for name in ("before", "altered"):
        assert await _try_write(one, f"/namespaces/{name}")
    exported = await _run_records_cli(system, "export", "etcd")
    assert (await one.ask("DELETE", "/namespaces/before"))[0] == 204
    assert (await one.ask("PUT", "/namespaces/altered", {"title": "by mistake"}))[0] == 200
    assert await _try_write(one, "/namespaces/after")
    await _run_records_cli(system, "import", "--replace", "etcd", given=exported)
    for replica in (one, other):

        async def is_restored(replica=replica) -> bool:
            titles = await _titles(replica)
            return (titles.get("before"), titles.get("altered"), titles.get("after")) == ("x", "x", None)

        await until(is_restored)


async def _run_records_cli(system, *arguments, given: bytes = b"") -> bytes:
    """Run ``rollbook-records`` in a subprocess, and return its output."""
    process = await asyncio.create_subprocess_exec(
        *system.network.host("clients").command(
            sys.executable, "-c", "from rollbook_registry.tools.records.cli import main; main()",
            *arguments, "--etcd-endpoints", ",".join(system.etcd.urls),
        ),
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    printed, errors = await process.communicate(given)
    assert process.returncode == 0, errors.decode()
    return printed


async def _has_state(replica, wanted) -> bool:
    return await state(replica) == wanted


async def _titles(replica) -> dict[str, str]:
    _, body = await replica.ask("GET", "/namespaces")
    return {n["namespace"]: n["record"]["title"] for n in body["namespaces"] if n["record"]}


# --- delivery to all subscribers ---


async def test_an_administrators_change_reaches_subscribers_of_all_replicas(system):
    fleet = system.fleet
    path = "/services/seen/instances/10.4.0.1:80:DEFAULT"
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(address)) for address in fleet.sessions]
        await stack.enter_async_context(clients[0].register(Entry(service="seen", ip="10.4.0.1", port=80)))
        lists = [await client.subscribe("seen") for client in clients]

        async def show(condition) -> None:
            async with asyncio.timeout(LONG_TIMEOUT):
                for subscription in lists:
                    await subscription.wait_for(condition)

        await show(lambda shown: [i.enabled for i in shown] == [True])
        for replica in fleet:
            assert (await replica.ask("POST", f"{path}/offline"))[0] == 200
            await show(lambda shown: [i.enabled for i in shown] == [False])
            assert (await replica.ask("POST", f"{path}/online"))[0] == 204
            await show(lambda shown: [i.enabled for i in shown] == [True])
            status, _ = await replica.ask("PUT", "/services/seen/settings", {"protect_threshold": 0.5})
            assert status == 200
            for other in fleet:
                await until(lambda other=other: _has_threshold(other, 0.5))
            assert (await replica.ask("DELETE", "/services/seen/settings"))[0] == 204
            for other in fleet:
                await until(lambda other=other: _has_threshold(other, None))


async def _has_threshold(replica, wanted) -> bool:
    status, body = await replica.ask("GET", "/services/seen/settings")
    return (body["protect_threshold"] if status == 200 else None) == wanted


# --- configuration listeners ---

SESSIONS, LONG_POLLS = 300, 200


async def test_clients_of_a_killed_replica_keep_their_configuration_and_miss_no_change(system):
    fleet = system.fleet
    path = "/configs/heard.json"
    # The latest version seen by each client. It must never disappear or go backward.
    held = [-1] * (SESSIONS + LONG_POLLS)

    def hold(client: int, text: str | None) -> None:
        assert text is not None, "a client saw the configuration as deleted"
        assert int(text) >= held[client]
        held[client] = int(text)

    async def listen_by_session(client: int) -> None:
        order = fleet.sessions[client % 3 :] + fleet.sessions[: client % 3]
        async with Client(*order) as sdk, sdk.config("heard.json") as config:
            hold(client, config.text)
            async for change in config.changes():
                hold(client, change.new.text)

    async def listen_by_long_polls(client: int, http: aiohttp.ClientSession) -> None:
        md5 = ""
        for attempt in itertools.count(client):
            url = f"{fleet.urls[attempt % 3]}{path}?wait=20s&md5={md5}"
            with contextlib.suppress(aiohttp.ClientError):
                while True:
                    async with http.get(url) as response:
                        if response.status == 503:
                            break
                        assert response.status in {200, 304}, await response.text()
                        if response.status == 200:
                            hold(client, await response.text())
                            md5 = response.headers["ETag"].strip('"')
                            url = f"{fleet.urls[attempt % 3]}{path}?wait=20s&md5={md5}"
            await asyncio.sleep(0.2)

    async def publish(replica, number: int) -> None:
        status, body = await replica.ask("PUT", path, number)
        assert status in {200, 201}, body

    await publish(fleet[0], 0)
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(connector=connector) as http, asyncio.TaskGroup() as group:
        clients = [group.create_task(listen_by_session(n)) for n in range(SESSIONS)]
        clients += [group.create_task(listen_by_long_polls(SESSIONS + n, http)) for n in range(LONG_POLLS)]

        async def all_hold(number: int) -> bool:
            return set(held) == {number}

        await until(lambda: all_hold(0))
        await fleet[1].kill()
        for number in range(1, 5):
            await publish(fleet[number % 2 * 2], number)
        await until(lambda: all_hold(4))
        await fleet.start(fleet[1])
        await publish(fleet[1], 5)
        await until(lambda: all_hold(5))
        for client in clients:
            client.cancel()


# --- health checks of persistent instances ---


class HealthCheckTargets:
    """TCP servers that record the source address of every health check."""

    def __init__(self, host) -> None:
        self.ip = host.address
        self.sources: dict[int, list[str]] = {}

    async def listen(self, stack: contextlib.AsyncExitStack) -> int:
        """Start another server, and return its port."""

        async def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            callers.append(writer.get_extra_info("peername")[0])
            writer.close()

        server = await stack.enter_async_context(await asyncio.start_server(accept, self.ip, 0))
        port = server.sockets[0].getsockname()[1]
        callers = self.sources[port] = []
        return port

    async def collect_sources(self, count: int) -> dict[int, set[str]]:
        """Wait for ``count`` more checks on each port, and return their source addresses by port."""
        began = {port: len(callers) for port, callers in self.sources.items()}

        async def enough() -> bool:
            return all(len(callers) >= began[port] + count for port, callers in self.sources.items())

        await until(enough)
        return {port: set(callers[began[port] :]) for port, callers in self.sources.items()}


async def test_each_persistent_instance_has_one_health_checker_across_failover(system):
    fleet = system.fleet
    async with contextlib.AsyncExitStack() as stack:
        checked = HealthCheckTargets(system.network.host("clients"))
        check = {"type": "tcp", "interval": 0.5, "timeout": 0.5}
        for _ in range(INSTANCES):
            port = await checked.listen(stack)
            durable = {"ip": checked.ip, "port": port, "ephemeral": False, "check": check}
            status, body = await fleet[0].ask("POST", "/services/checked/instances", durable)
            assert status == 201, body
        client = await stack.enter_async_context(Client(*fleet.sessions))
        subscription = await client.subscribe("checked")
        flaps = []
        client.listen(lambda event: flaps.extend(_unhealthy(event)))

        async def unique_checkers() -> dict[int, set[str]] | None:
            found = await checked.collect_sources(3)
            return found if all(len(sources) == 1 for sources in found.values()) else None

        before = await until(unique_checkers)
        victim = next(r for r in fleet if {r.host.address} in before.values())
        await victim.kill()
        after = await until(unique_checkers)
        assert {victim.host.address} not in after.values()
        # Only the instances that the killed replica was checking are reassigned.
        moved = {port for port in before if before[port] != after[port]}
        assert moved == {port for port in before if before[port] == {victim.host.address}}
        await fleet.start(victim)

        async def as_before() -> bool:
            return await unique_checkers() == before

        await until(as_before)
        assert len(subscription.instances) == INSTANCES
        assert flaps == []


def _unhealthy(event: events.Event) -> list[str]:
    if not isinstance(event, events.ListChanged):
        return []
    return [*event.change.drop, *(i.key for i in event.change.put if not i.healthy)]
