"""A replica that alone has lost etcd stops serving, while an outage of etcd as a whole stops no replica."""

import asyncio
import contextlib
import itertools
import random

import pytest
import structlog.testing
from aiohttp import web
from tests.support.nacos.grpc_client import connected
from tests.support.network.ports import free_port
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.registry.replicas import replicas
from tests.support.storage.backup_sites import BackupSite, publish, run_doctor
from tests.support.storage.fake_etcd import ScriptedEtcd
from tests.support.timeouts import TIMEOUT, until

from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook_registry.replication.core import store_lag
from rollbook_registry.replication.core.membership import Membership
from rollbook_registry.replication.core.store_lag import ASK_AFTER, CATCH_UP_TIME, StoreLag
from rollbook_registry.runtime.availability import OutOfService
from rollbook_registry.storage.core.interface import StorePosition, StoreState

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def capture_logs():
    with structlog.testing.capture_logs():
        yield


# --- the decision ----------------------------------------------------------------------------------------


class Trio:
    """Three replicas that exchange their reports in virtual time."""

    def __init__(self, *positions):
        self.positions = list(positions)
        self.reaches_etcd = [True, True, True]
        self.probes = 0
        self.now = 0.0
        self.members = [
            Membership(ordinal=n, expected_replicas=frozenset(range(3)), peer_timeout=2) for n in range(3)
        ]
        self.lags = [StoreLag(members, random.Random(n)) for n, members in enumerate(self.members)]
        for n, lag in enumerate(self.lags):
            lag.read_position = lambda n=n: self.positions[n]

    def run(self, seconds, on_tick=lambda: None):
        """Advance the time, and return the replicas that must not serve."""
        for _ in range(int(seconds / 0.25)):
            self.now += 0.25
            on_tick()
            for n, lag in enumerate(self.lags):
                for other, peer in self.members[n].peers.items():
                    peer.store, peer.last_ping_at = self.lags[other].make_report(), self.now
                lag.update_lag(self.now)
                if lag.needs_probe(self.now):
                    self.probes += 1
                    if self.reaches_etcd[n]:
                        self.positions[n] = max(itertools.compress(self.positions, self.reaches_etcd))
                        lag.record_success(lag.list_requests(self.now))
        return [n for n, lag in enumerate(self.lags) if lag.find_reason_not_to_serve(self.now)]


def position(revision, *, cluster="c", **fields):
    return StorePosition(cluster, revision, revision, **fields)


def at(*revisions):
    return Trio(*(position(revision) for revision in revisions))


def test_a_replica_is_outdated_from_a_missed_write_until_it_has_caught_up():
    trio = at(5, 5, 5)
    trio.reaches_etcd[0] = False
    assert (trio.run(60), trio.probes) == ([], 0)
    trio.positions[1:] = [position(6)] * 2
    assert trio.run(CATCH_UP_TIME) == []
    assert trio.run(ASK_AFTER + 1) == [0]
    trio.reaches_etcd = [False, False, False]
    assert trio.run(60) == [0]
    trio.reaches_etcd = [True, True, True]
    assert trio.run(0.25) == []


def test_an_outage_at_different_revisions_stops_no_replica_even_when_it_ends_unevenly():
    trio = at(5, 6, 7)
    trio.reaches_etcd = [False, False, False]
    assert trio.run(600) == []
    trio.reaches_etcd[2] = True
    assert trio.run(CATCH_UP_TIME - 0.5) == []
    trio.reaches_etcd = [True, True, True]
    assert trio.run(60) == []


def test_a_replica_that_trails_a_stream_of_writes_keeps_serving():
    trio = at(1, 9, 9)
    trio.reaches_etcd[0] = False

    def write():
        trio.positions = [position(own.revision + 1) for own in trio.positions]

    assert all(trio.run(0.25, write) == [] for _ in range(400))


@pytest.mark.parametrize(
    ("own", "others"),
    [
        (position(9, failure="timeout"), position(4)),
        (position(9, failure="timeout"), position(4, cluster="new")),
        (position(9, cluster="", failure="timeout", is_lost=True), position(4, cluster="new")),
    ],
    ids=["rolled back", "replaced", "seen empty"],
)
def test_a_replica_that_is_cut_off_during_a_restore_is_outdated(own, others):
    trio = Trio(own, others, others)
    trio.reaches_etcd[0] = False
    assert trio.run(10) == [0]


def test_writes_by_other_applications_make_no_replica_outdated():
    trio = Trio(position(5, failure="timeout"), *[position(5)._replace(revision=99)] * 2)
    trio.reaches_etcd[0] = False
    assert trio.run(60) == []


def test_an_empty_replica_yields_to_those_that_have_the_records_that_etcd_lost():
    lost = position(0, cluster="", failure="not_loaded", is_lost=True)
    trio = Trio(lost, lost, position(3, cluster="new", has_records=False))
    trio.reaches_etcd = [False, False, True]
    assert trio.run(0.25) == trio.run(60) == [2]
    trio.positions, trio.reaches_etcd = [position(8, cluster="new")] * 3, [True] * 3
    assert trio.run(0.5) == []


def test_an_outdated_replica_stays_outdated_if_it_restarts_during_an_outage():
    trio = at(5, 6, 6)
    trio.reaches_etcd[0] = False
    assert trio.run(10) == [0]
    trio.reaches_etcd = [False] * 3
    trio.positions[0] = position(0, cluster="", failure="timeout")
    trio.lags[0] = StoreLag(trio.members[0], random.Random(9))
    trio.lags[0].read_position = lambda: trio.positions[0]
    assert trio.run(60) == [0]
    trio.reaches_etcd = [True] * 3
    assert trio.run(1) == []
    assert trio.lags[1].make_report().outdated_peers == []


@pytest.mark.parametrize(("is_outage", "stopped"), [(False, [0]), (True, [])])
def test_a_replica_that_starts_from_its_copy_serves_only_in_an_outage(is_outage, stopped):
    trio = Trio(position(0, cluster=""), position(9), position(9))
    trio.reaches_etcd = [False, not is_outage, not is_outage]
    assert all(trio.run(0.25) == [0] for _ in range(8))
    assert trio.run(60) == stopped


# --- running replicas ------------------------------------------------------------------------------------


class EtcdLink:
    """One replica's connection to a shared fake etcd."""

    def __init__(self, etcd):
        self.etcd = etcd
        self._port = free_port()
        self._runner = None
        self.url = f"http://127.0.0.1:{self._port}"

    async def connect(self):
        self._runner = web.AppRunner(self.etcd.application(), shutdown_timeout=0.01)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", self._port).start()

    async def cut(self):
        runner, self._runner = self._runner, None
        if runner is not None:
            await runner.cleanup()


@pytest.fixture
async def links(monkeypatch):
    monkeypatch.setattr(store_lag, "CATCH_UP_TIME", 2.0)
    etcd = ScriptedEtcd()
    links = [EtcdLink(etcd) for _ in range(3)]
    for link in links:
        await link.connect()
    yield links
    etcd.release()
    for link in links:
        await link.cut()


@contextlib.asynccontextmanager
async def start_replicas(directory, links, **settings):
    async with replicas(directory, **settings) as cluster:
        started = [
            await cluster.start(n, etcd_endpoints=(link.url,), nacos_grpc=True, grpc_port=free_port())
            for n, link in enumerate(links)
        ]
        await until(lambda: all(replica.server.grpc_port for replica in started), TIMEOUT)
        yield started


async def get_status(replica, path):
    return (await replica.exchange("GET", path))[0]


def is_outdated(replica):
    return bool(replica.server.availability.reason)


async def test_a_replica_without_etcd_sends_its_clients_away_and_returns(tmp_path, links):
    async with start_replicas(tmp_path, links) as (cut, healthy, _), contextlib.AsyncExitStack() as stack:
        await publish(healthy, "a", "old")
        client = await stack.enter_async_context(Client(cut.address))
        await client.wait_connected()
        nacos = await stack.enter_async_context(connected(cut.server.grpc_port))
        await stack.enter_async_context(client.register(Entry(service="orders", ip="10.0.0.1", port=80)))
        watched = await stack.enter_async_context(client.config("a"))

        await links[0].cut()
        await until(lambda: cut.server.record_store.state is StoreState.LAST_KNOWN, TIMEOUT)
        assert (await cut.problem("PUT", "/configs/a", data="mine"))["detail"].startswith(
            "nothing was written"
        )
        failed = await cut.problem("PUT", "/services/orders/settings", json={"protect_threshold": 0.5})
        assert failed["detail"].startswith("nothing was written")
        await until(lambda: healthy.replication.describe_cluster().members[0].store_failure, TIMEOUT)
        assert (await run_doctor(healthy))[1]["replicas"][0] == "warning"
        assert await cut.text("/configs/a") == "old"

        await publish(healthy, "a", "new")
        await until(lambda: not cut.replication.readiness().ready, TIMEOUT)
        assert is_outdated(cut)
        with pytest.raises(Problem, match="no etcd member is available"):
            await cut.server.configs.confirm_current()  # This is where requests that are in flight wait.
        assert [await get_status(cut, path) for path in ("/readyz", "/configs/a", "/healthz")] == [
            503,
            503,
            200,
        ]
        assert (await cut.exchange("GET", "/configs/a"))[2]["Connection"] == "close"
        assert (await cut.view())["why"] == "behind_store"
        await until(lambda: not watched.confirmed and not len(cut.server.sessions), TIMEOUT)
        await nacos.over()
        assert (
            "cannot get the records"
            in (await nacos.ask("ConfigQueryRequest", dataId="a", group="DEFAULT_GROUP"))[1]["message"]
        )
        await until(lambda: healthy.replication.describe_cluster().members[0].is_outdated, TIMEOUT)
        status, found = await run_doctor(healthy)
        assert (status, found["replicas"]) == (
            1,
            ("error", "these replicas lack current records and are rejecting clients: 0 (behind_store)"),
        )
        status, found = await run_doctor(cut)
        assert (status, "cannot get the records" in found[cut.url][1], found["store"][0]) == (
            1,
            True,
            "error",
        )

        await links[0].connect()
        await asyncio.wait_for(watched.wait_for(lambda version: version.text == "new"), TIMEOUT)
        assert (await get_status(cut, "/readyz"), await cut.text("/configs/a")) == (200, "new")
        async with connected(cut.server.grpc_port) as again:
            assert (await again.ask("ConfigQueryRequest", dataId="a", group="DEFAULT_GROUP"))[1][
                "content"
            ] == "new"
        await until(lambda: healthy.ports() == [80], TIMEOUT)


async def test_a_replica_that_starts_on_an_emptied_etcd_waits_for_the_restore(tmp_path, links):
    etcd, site = links[0].etcd, BackupSite(tmp_path / "tool", url=links[0].url)
    async with replicas(tmp_path, etcd_endpoints=(links[0].url,)) as cluster:
        first, second, third = await cluster.ready()
        await publish(first, "a", "content")
        await second.server.record_service.require_current()
        backup = await site.export()
        await third.stop()
        etcd.cluster, etcd.revision, etcd.history = "78", 1, []
        etcd.cut_watches()
        await until(
            lambda: all(one.server.record_store.read_position().is_lost for one in (first, second)), TIMEOUT
        )
        failed = await first.problem("PUT", "/configs/b", data="new")
        assert failed["detail"].startswith("nothing was written (not_loaded): etcd has no records")

        empty = await cluster.start(2, data_dir=tmp_path / "new")
        await until(lambda: OutOfService.BEHIND_STORE in empty.server.availability, TIMEOUT)
        assert not empty.replication.ready.is_set()
        assert [await get_status(one, "/configs/a") for one in (first, second, empty)] == [200, 200, 503]
        await site.run("import", "--replace", given=backup)
        await until(lambda: not is_outdated(empty), TIMEOUT)
        assert await empty.text("/configs/a") == "content"


async def test_a_deleted_user_cannot_log_in_through_a_replica_without_etcd(tmp_path, links):
    async with start_replicas(tmp_path, links, auth="users") as (cut, healthy, _):
        await start_with_users(lambda **_: asyncio.sleep(0, healthy))
        root = (await healthy.server.logins.log_in("root", SECRET, peer="127.0.0.1")).access_token
        await cut.server.record_service.require_current()
        login = f"/nacos/v1/auth/login?username=ann&password={SECRET}"
        assert (await cut.exchange("POST", login))[0] == 200
        await links[0].cut()
        assert (await healthy.request("DELETE", "/users/ann", token=root))[0] < 300
        await until(lambda: is_outdated(cut), TIMEOUT)
        assert (await cut.exchange("POST", login))[0] == 503
        await links[0].connect()
        await until(lambda: not is_outdated(cut), TIMEOUT)
        assert (await cut.exchange("POST", login))[0] == 403


@pytest.mark.parametrize(
    "last", ["third", pytest.param(None, marks=pytest.mark.thorough)], ids=["published", "deleted"]
)
async def test_a_client_never_rolls_back_when_it_moves_to_a_replica_that_lags(
    tmp_path, links, last, monkeypatch
):
    monkeypatch.setattr(store_lag, "CATCH_UP_TIME", 3600.0)
    async with start_replicas(tmp_path, links) as (lagging, ahead, _), contextlib.AsyncExitStack() as stack:
        await publish(ahead, "a", "first")
        await lagging.server.record_service.require_current()
        await links[0].cut()
        # The large version makes the replica pause while it catches up, which lets it push in between.
        await publish(ahead, "a", "second")
        for number in range(20):
            await publish(ahead, "padding", f"{number}" * 400_000)
        await (publish(ahead, "a", last) if last else ahead.exchange("DELETE", "/configs/a"))

        lagging.server.availability.set_reason(OutOfService.STARTING)  # so that it is not chosen first
        client = await stack.enter_async_context(Client(lagging.address, ahead.address))
        watched = await stack.enter_async_context(client.config("a"))
        assert watched.text == last
        seen = []

        async def record():
            async for _ in watched.changes():
                seen.append(watched.text)  # noqa: PERF401  # the loop never ends

        stack.callback(asyncio.create_task(record()).cancel)
        for link in links[1:]:
            await link.cut()
        lagging.server.availability.set_reason(OutOfService.STARTING, applies=False)
        await ahead.stop()
        await until(
            lambda: (
                lagging.server.configs.subscriptions.count and lagging.server.record_service.is_unconfirmed
            ),
            TIMEOUT,
        )
        assert (await get_status(lagging, "/readyz"), await lagging.text("/configs/a")) == (200, "first")
        await links[0].connect()
        await until(lambda: watched.confirmed and not lagging.server.record_service.is_unconfirmed, TIMEOUT)
        await publish(lagging, "a", "fourth")
        await until(lambda: "fourth" in seen, TIMEOUT)
        assert set(seen) <= {last, "fourth"}
