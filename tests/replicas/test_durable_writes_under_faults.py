"""Writes of durable records while members of etcd and replicas die, stall and are cut off.

Three replicas and three members of etcd run on emulated hosts. Each acknowledged write takes effect at one
moment between its request and its response, whichever replicas got the requests (see :mod:`linearizability`).
"""

from __future__ import annotations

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

from durable_writes import KINDS, Writers
from fleet import PATIENCE, Fleet, until
from rollbook import Client, events
from rollbook.model import Entry
from rollbook_registry.storage.etcd.core import json_codec

pytestmark = pytest.mark.asyncio(loop_scope="module")

PREFIX = b"/rollbook/"

INSTANCES = 8
"""Instances with health checks."""

WRITES = 60
"""Writes that are acknowledged or refused during each fault."""


class Scene:
    """The replicas, their etcd, and the network."""

    def __init__(self, fleet: Fleet, etcd: Etcd) -> None:
        self.fleet = fleet
        self.network = fleet.network
        self.etcd = etcd
        self.replicas = [replica.name for replica in fleet]
        self.members = [member.host.name for member in etcd.members]

    def others(self, member) -> list[str]:
        """The hosts of the other members."""
        return [name for name in self.members if name != member.host.name]

    async def records(self) -> dict[str, bytes]:
        """Return the contents of etcd, read without the registries."""
        request = json.loads(json_codec.encode_range_request(PREFIX, json_codec.prefix_range_end(PREFIX)))
        found = json_codec.decode_range_response(
            json.dumps(await self.etcd.ask(json_codec.RANGE_PATH, request)).encode()
        )
        return {kv.key[len(PREFIX) :].decode(): kv.value for kv in found.kvs}

    async def states(self) -> set[str]:
        """Return how each replica's records compare with etcd's."""
        return {await state(replica) for replica in self.fleet}


async def state(replica) -> str:
    """Return how a replica's records compare with etcd's."""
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
            yield Scene(fleet, etcd)


@pytest_asyncio.fixture(loop_scope="module")
async def scene(running):
    """The running system, recovered from the previous test's faults."""
    running.network.heal()
    for member in running.etcd.members:
        if member.running:
            member.thaw()
        else:
            await running.etcd.start(member)
    for replica in running.fleet:
        if replica.running:
            replica.go_on()
        else:
            await running.fleet.start(replica)
    await until(lambda: _all_are(running, "current"))
    return running


# --- linearizability ---


async def _a_member_dies(scene, writers, rng):
    member = rng.choice(scene.etcd.members)
    await member.kill()
    await writers.acknowledges(WRITES)
    await scene.etcd.start(member)


async def _the_leader_dies(scene, writers, rng):
    leader = await scene.etcd.leader()
    await leader.kill()
    await writers.acknowledges(WRITES)
    await scene.etcd.start(leader)


async def _the_leader_stalls(scene, writers, rng):
    leader = await scene.etcd.leader()
    leader.freeze()
    await writers.acknowledges(WRITES)
    leader.thaw()


async def _the_leader_is_cut_off_from_members_but_not_replicas(scene, writers, rng):
    leader = await scene.etcd.leader()
    scene.network.cut(leader.host.name, *scene.others(leader))
    await writers.acknowledges(WRITES)
    scene.network.heal()


async def _a_member_receives_packets_but_sends_none(scene, writers, rng):
    member = rng.choice(scene.etcd.members)
    scene.network.cut(member.host.name, *scene.others(member), *scene.replicas, back=False)
    await writers.acknowledges(WRITES)
    scene.network.heal()


async def _most_members_stall(scene, writers, rng):
    still = rng.sample(scene.etcd.members, 2)
    for member in still:
        member.freeze()
    await writers.refuses(WRITES)
    for member in still:
        member.thaw()


async def _a_replica_loses_etcd(scene, writers, rng):
    scene.network.cut(rng.choice(scene.replicas), *scene.members)
    await writers.acknowledges(WRITES)
    scene.network.heal()


async def _packets_get_lost(scene, writers, rng):
    for replica in scene.replicas:
        scene.network.lose(0.1, replica, *scene.members)
    await writers.acknowledges(WRITES)
    scene.network.heal()


async def _a_replica_dies(scene, writers, rng):
    replica = rng.choice(scene.fleet.replicas)
    await replica.kill()
    await writers.acknowledges(WRITES)
    await scene.fleet.start(replica)


async def _a_replica_stalls(scene, writers, rng):
    replica = rng.choice(scene.fleet.replicas)
    replica.stop()
    await writers.acknowledges(WRITES)
    replica.go_on()


async def _replicas_lose_each_other(scene, writers, rng):
    for name in scene.replicas:
        scene.network.cut(name, *(other for other in scene.replicas if other != name))
    await writers.acknowledges(WRITES)
    scene.network.heal()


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


async def test_durable_writes_are_linearizable_under_faults(scene):
    seed = random.SystemRandom().randrange(2**32)
    print("seed of the faults and the writers:", seed)
    rng = random.Random(seed)
    async with Writers(scene.fleet, seed) as writers:
        await writers.acknowledge_everywhere()
        for fault in rng.sample(FAULTS, len(FAULTS)):
            began = time.monotonic()
            await fault(scene, writers, rng)
            await writers.acknowledge_everywhere()
            print(f"{fault.__name__[1:].replace('_', ' ')}: {time.monotonic() - began:.1f} s")
        await writers.stop()
        await _read_at_last(scene, writers)
        contradictions = writers.contradictions()
    operations = sum(map(len, writers.history.values()))
    print(f"{operations} operations on {len(writers.history)} records, {writers.refused} refused")
    assert not contradictions, "\n".join(f"{record}: {why}" for record, why in contradictions.items())


async def _read_at_last(scene, writers) -> None:
    """Read all records at each replica, after reading etcd."""
    called = time.monotonic()
    there = await scene.records()
    returned = time.monotonic()
    kinds = {kind.name: kind for kind in KINDS}
    for (name, number), history in writers.history.items():
        key = kinds[name].key(number)
        record = kinds[name].read(key, there[key]) if key in there else None
        history.append(
            Operation(
                name=f"etcd has {record}",
                called=called,
                returned=returned,
                effect=lambda known, record=record: record if known == record else IMPOSSIBLE,
            )
        )
        await asyncio.gather(
            *(writers.send(replica, kinds[name].look(number), (name, number)) for replica in scene.fleet)
        )


# --- without etcd ---

DURABLE = {"ip": "10.3.0.1", "port": 80, "ephemeral": False, "check": {"type": "none"}}
EPHEMERAL = Entry(service="beating", ip="10.3.0.2", port=80)


async def test_without_a_majority_of_etcd_only_durable_writes_fail(scene):
    fleet, members = scene.fleet, scene.etcd.members
    path = "/services/durable/instances"
    async with Client(*fleet.sessions) as client, client.register(EPHEMERAL):
        status, body = await fleet[0].ask("POST", path, DURABLE)
        assert status == 201, body
        await members[0].kill()
        for replica in fleet:
            # Without one member, a write is refused only until the replica has found another member.
            await until(lambda replica=replica: _is_written(replica, "/namespaces/one-lost"))
        await members[1].kill()
        await until(lambda: _all_are(scene, "last_known"))
        before = await _raw(scene, members[2])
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
                await until(lambda replica=replica: _lists(replica, "beating", 2))
                assert [i["healthy"] for i in await replica.list("durable")] == [True]
        # A replica that starts now uses its copy, and reports the copy's age.
        await fleet[2].kill()
        await fleet.start(fleet[2])
        assert await state(fleet[2]) == "last_known"
        assert [i["ip"] for i in await fleet[2].list("durable")] == ["10.3.0.1"]
        assert await _raw(scene, members[2]) == before
        await scene.etcd.start(members[0], members[1])
        await until(lambda: _all_are(scene, "current"))
        for replica in fleet:
            await until(lambda replica=replica: _is_written(replica, "/namespaces/back"))
        there = await scene.records()
        assert "namespace/back" in there
        assert "namespace/most-lost" not in there
        assert "service/public/DEFAULT_GROUP/durable" not in there
        durable = [key for key in there if "/durable/" in key]
        assert durable == ["instance/public/DEFAULT_GROUP/durable/10.3.0.1:80:DEFAULT"]


async def _raw(scene, member) -> object:
    """Return one member's own data."""
    request = json.loads(json_codec.encode_range_request(PREFIX, json_codec.prefix_range_end(PREFIX))) | {
        "serializable": True
    }
    return (await scene.etcd.ask(json_codec.RANGE_PATH, request, member=scene.etcd.members.index(member)))[
        "kvs"
    ]


async def _is_written(replica, path) -> bool:
    status, body = await replica.ask("PUT", path, {"title": "x"}, timeout=10.0)
    assert status in {200, 503}, body
    return status == 200


async def _all_are(scene, wanted) -> bool:
    return await scene.states() == {wanted}


async def _lists(replica, service, count) -> bool:
    return len(await replica.list(service)) == count


async def test_a_replica_reads_everything_again_if_etcd_compacted_while_it_was_cut_off(scene):
    cut, other, _ = scene.fleet
    for name in ("kept", "taken", "changed"):
        assert await _is_written(other, f"/namespaces/{name}")
    scene.network.cut(cut.name, *scene.members)
    await until(lambda: _is(cut, "last_known"))
    assert (await other.ask("DELETE", "/namespaces/taken"))[0] == 204
    assert (await other.ask("PUT", "/namespaces/changed", {"title": "anew"}))[0] == 200
    assert (await other.ask("PUT", "/namespaces/new", {"title": "new"}))[0] == 200
    now = await scene.etcd.ask(json_codec.RANGE_PATH, {"key": "AA=="})
    await scene.etcd.ask("/v3/kv/compaction", {"revision": now["header"]["revision"], "physical": True})
    assert {"kept": "x", "taken": "x", "changed": "x"}.items() <= (await _titles(cut)).items()
    scene.network.heal()
    await until(lambda: _is(cut, "current"))
    assert await _titles(cut) == await _titles(other)
    assert {"kept": "x", "changed": "anew", "new": "new"}.items() <= (await _titles(cut)).items()
    assert any(e["event"] == "store_reloaded" for e in cut.log())


async def test_a_backup_is_made_and_restored_while_all_replicas_run(scene):
    one, other, _ = scene.fleet
    for name in ("before", "altered"):
        assert await _is_written(one, f"/namespaces/{name}")
    exported = await _records(scene, "export", "etcd")
    assert (await one.ask("DELETE", "/namespaces/before"))[0] == 204
    assert (await one.ask("PUT", "/namespaces/altered", {"title": "by mistake"}))[0] == 200
    assert await _is_written(one, "/namespaces/after")
    await _records(scene, "import", "--replace", "etcd", given=exported)
    for replica in (one, other):

        async def as_it_was(replica=replica) -> bool:
            titles = await _titles(replica)
            return (titles.get("before"), titles.get("altered"), titles.get("after")) == ("x", "x", None)

        await until(as_it_was)


async def _records(scene, *arguments, given: bytes = b"") -> bytes:
    """Run ``rollbook-records`` as an administrator does."""
    process = await asyncio.create_subprocess_exec(
        *scene.network.host("clients").command(
            sys.executable, "-c", "from rollbook_registry.tools.records.cli import main; main()",
            *arguments, "--etcd-endpoints", ",".join(scene.etcd.urls),
        ),
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    printed, errors = await process.communicate(given)
    assert process.returncode == 0, errors.decode()
    return printed


async def _is(replica, wanted) -> bool:
    return await state(replica) == wanted


async def _titles(replica) -> dict[str, str]:
    _, body = await replica.ask("GET", "/namespaces")
    return {n["namespace"]: n["record"]["title"] for n in body["namespaces"] if n["record"]}


# --- delivery to all subscribers ---


async def test_an_administrators_change_reaches_subscribers_of_all_replicas(scene):
    fleet = scene.fleet
    path = "/services/seen/instances/10.4.0.1:80:DEFAULT"
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(address)) for address in fleet.sessions]
        await stack.enter_async_context(clients[0].register(Entry(service="seen", ip="10.4.0.1", port=80)))
        lists = [await client.subscribe("seen") for client in clients]

        async def show(condition) -> None:
            async with asyncio.timeout(PATIENCE):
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


# --- listeners of configurations ---

SESSIONS, LONG_POLLS = 300, 200


async def test_clients_of_a_killed_replica_keep_their_configuration_and_miss_no_change(scene):
    fleet = scene.fleet
    path = "/configs/heard.json"
    # The last text that each client has. None of them may lose it, or get an older one.
    held = [-1] * (SESSIONS + LONG_POLLS)

    def hold(client: int, text: str | None) -> None:
        assert text is not None, "a client was told that there is no configuration"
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


# --- checks of persistent instances ---


class Checked:
    """Instances that record which host checks them."""

    def __init__(self, host) -> None:
        self.ip = host.address
        self.sources: dict[int, list[str]] = {}

    async def listen(self, stack: contextlib.AsyncExitStack) -> int:
        """Add an instance. Returns its port."""

        async def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            callers.append(writer.get_extra_info("peername")[0])
            writer.close()

        server = await stack.enter_async_context(await asyncio.start_server(accept, self.ip, 0))
        port = server.sockets[0].getsockname()[1]
        callers = self.sources[port] = []
        return port

    async def by(self, count: int) -> dict[int, set[str]]:
        """Return the hosts that check each instance, over the given number of further checks."""
        began = {port: len(callers) for port, callers in self.sources.items()}

        async def enough() -> bool:
            return all(len(callers) >= began[port] + count for port, callers in self.sources.items())

        await until(enough)
        return {port: set(callers[began[port] :]) for port, callers in self.sources.items()}


async def test_each_persistent_instance_has_one_checker_while_replicas_leave_and_return(scene):
    fleet = scene.fleet
    async with contextlib.AsyncExitStack() as stack:
        checked = Checked(scene.network.host("clients"))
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

        async def one_each() -> dict[int, set[str]] | None:
            found = await checked.by(3)
            return found if all(len(sources) == 1 for sources in found.values()) else None

        before = await until(one_each)
        victim = next(r for r in fleet if {r.host.address} in before.values())
        await victim.kill()
        after = await until(one_each)
        assert {victim.host.address} not in after.values()
        # Instances that the lost replica did not check keep their checker.
        moved = {port for port in before if before[port] != after[port]}
        assert moved == {port for port in before if before[port] == {victim.host.address}}
        await fleet.start(victim)

        async def as_before() -> bool:
            return await one_each() == before

        await until(as_before)
        assert len(subscription.instances) == INSTANCES
        assert flaps == []


def _unhealthy(event: events.Event) -> list[str]:
    if not isinstance(event, events.ListChanged):
        return []
    return [*event.change.drop, *(i.key for i in event.change.put if not i.healthy)]
