"""Moving records between SQLite and etcd, and the checks that keep a registry from starting without them."""

import asyncio
import contextlib
import itertools
import os
import shutil
import types
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from tests.support.network.ports import free_port
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.storage.record_exports import parse_export
from tests.support.timeouts import until

from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.storage.core.interface import KeyChange, StoreOpenError, StoreState
from rollbook_registry.storage.etcd.store import EtcdStore
from rollbook_registry.storage.move_state import summarize_database
from rollbook_registry.storage.sqlite.store import SqliteStore
from rollbook_registry.storage.store_factory import make_store
from rollbook_registry.tools.records import move
from rollbook_registry.tools.records.cli import main

pytestmark = pytest.mark.slow

RECORDS = {"a": b"1", "b": b"1", "c": b"1", "d": b"1"}
LOGOUT = "logout/" + "0" * 32
CLAIM = {"namespace/_kubernetes-cluster": b"one"}
META, TEXT = "config/public/G/app/formal", "config-text/public/G/app/formal"


class Installation:
    """A data directory and an etcd."""

    def __init__(self, directory, etcd, url):
        self.directory, self.etcd, self.url = directory, etcd, url
        self.file = directory / "rulings.db"
        self.copy = directory / "etcd-copy.db"

    @contextlib.asynccontextmanager
    async def registry(self, *, etcd=False, replicas=1, **more):
        """Open the store as a registry does, and yield it with the records that it serves."""
        defaults = {"etcd_endpoints": (self.url,) if etcd else ()}
        settings = RegistrySettings(data_dir=self.directory, auth="none", **defaults | more)
        store, served = make_store(settings, lambda _: None, replicas=replicas), {}

        def sink(changes):
            for key, value in changes:
                served.pop(key, None) if value is None else served.update({key: value})

        await store.open_store(sink)
        try:
            yield store, served
        finally:
            await store.close()

    async def serve(self, changes=None, **settings):
        """Start a registry, write some changes, and return the records that it serves."""
        async with self.registry(**settings) as (store, served):
            if changes:
                await store.write_batch([KeyChange(*item) for item in changes.items()])
        return served

    async def run(self, command, *arguments, status=0, file=None):
        words = [command, file or self.file, *arguments, "--etcd-endpoints", self.url]
        result = await asyncio.to_thread(CliRunner().invoke, main, list(map(str, words)))
        assert status is None or result.exit_code == status, result.output or result.exception
        return result.output

    def in_etcd(self):
        return {key.decode().removeprefix("/rollbook/"): one.value for key, one in self.etcd.at().items()}

    def write_in_etcd(self, changes):
        self.etcd.commit({f"/rollbook/{key}".encode(): value for key, value in changes.items()})

    def wipe_etcd(self):
        self.etcd.history, self.etcd.revision = [], 1
        self.etcd.cut_watches()

    async def move_there_and_back(self, records=RECORDS):
        await self.serve(records)
        await self.run("move")
        await self.serve(etcd=True)
        await self.run("move-back")

    async def move_like_an_earlier_version(self, records=RECORDS):
        """Leave only the renamed database and the local copy behind, without a marker or a baseline."""
        await write_file(self.directory / "rulings.db.moved", records)
        self.write_in_etcd(records)
        await self.serve(etcd=True)
        (self.directory / "rulings.db-wal").unlink()
        os.utime(self.copy, (1000, 1000))


async def write_file(path, changes):
    store = SqliteStore(path)
    await store.open_store(lambda _: None)
    if changes:
        await store.write_batch([KeyChange(*item) for item in changes.items()])
    await store.close()


@pytest.fixture
async def site(tmp_path):
    (tmp_path / "data").mkdir()
    async with serve_scripted_etcd() as (etcd, url):
        yield Installation(tmp_path / "data", etcd, url)


# --- starting without etcd -------------------------------------------------------------------------------


@pytest.mark.parametrize("replicas", [1, 3])
async def test_a_registry_without_etcd_refuses_to_start_after_a_move(site, replicas):
    await site.serve(RECORDS)
    await site.run("move")
    for _ in range(2):
        with pytest.raises(StoreOpenError, match=rf"moved from .* to etcd at {site.url}.*move-back"):
            await site.serve(replicas=replicas)
    assert await site.serve(etcd=True) == RECORDS


async def test_a_directory_that_has_only_ever_used_etcd_is_protected_too(site):
    await site.serve(RECORDS, etcd=True)
    with pytest.raises(StoreOpenError, match="move-back"):
        await site.serve()


async def test_a_move_that_cannot_reach_etcd_leaves_the_database_usable(site):
    await site.serve(RECORDS)
    site.url = f"http://127.0.0.1:{free_port()}"
    assert "did not respond" in await site.run("move", "--etcd-start-wait", "100ms", status=1)
    assert await site.serve() == RECORDS


# --- round trips -----------------------------------------------------------------------------------------


async def test_writes_and_deletions_survive_repeated_moves(site):
    expected = await site.serve(RECORDS)
    for number, (command, deleted) in enumerate(zip(["move", "move-back"] * 2, "abcd", strict=True)):
        for _ in range(2):
            await site.run(command)
        assert await site.serve(etcd=command == "move") == expected
        changes = {deleted: None, "counter": b"%d" % number, f"new-{number}": b"1"}
        expected = await site.serve(changes, etcd=command == "move")
    await site.run("move")
    assert site.in_etcd() == expected


async def test_changes_to_different_records_on_both_sides_are_merged(site):
    await site.move_there_and_back()
    await site.serve({"a": b"sqlite", "b": None})
    site.write_in_etcd({"c": b"etcd", "d": None, "e": b"etcd"})
    await site.run("move")
    assert site.in_etcd() == {"a": b"sqlite", "c": b"etcd", "e": b"etcd"}


@pytest.mark.parametrize(("in_file", "in_etcd"), [(b"2", b"3"), (None, b"3"), (b"2", None)])
@pytest.mark.parametrize("prefer", ["sqlite", "etcd"])
async def test_a_conflict_changes_nothing_until_a_side_is_chosen(site, in_file, in_etcd, prefer):
    await site.move_there_and_back()
    served = await site.serve({"a": in_file, "new": b"1"})
    site.write_in_etcd({"a": in_etcd})
    before = site.in_etcd()
    assert "--prefer sqlite or --prefer etcd" in await site.run("move", status=1)
    assert (await site.serve(), site.in_etcd()) == (served, before)

    await site.run("move", "--prefer", prefer)
    assert site.in_etcd().get("a") == (in_file if prefer == "sqlite" else in_etcd)
    assert "new" in site.in_etcd()
    if prefer == "sqlite":
        saved = (site.directory / "rulings.db.replaced-1").read_bytes()
        assert parse_export(saved, keep_unreadable=True).records.get("a") == in_etcd


async def test_the_records_of_one_configuration_are_not_mixed(site):
    await site.move_there_and_back(RECORDS | {META: b"1", TEXT: b"1"})
    await site.serve({META: None, TEXT: None})
    site.write_in_etcd({"config/public/G/app/beta": b"1"})
    assert "config/public/G/app" in await site.run("move", status=1)


async def test_restoring_the_renamed_database_does_not_undo_changes_in_etcd(site):
    await site.serve(RECORDS)
    await site.run("move")
    expected = await site.serve({"a": None, "b": b"2"}, etcd=True)
    (site.directory / "rulings.db.moved").rename(site.file)
    await site.run("move")
    assert site.in_etcd() == expected


@pytest.mark.parametrize("generated", [{}, {"user/nacos": b"generated"}])
async def test_a_second_move_fills_an_etcd_that_was_recreated(site, generated):
    records = RECORDS | {"user/nacos": b"mine"}
    await site.move_there_and_back(records)
    site.wipe_etcd()
    site.write_in_etcd(generated)
    await site.run("move")
    assert site.in_etcd() == records


async def test_a_different_etcd_is_not_mistaken_for_a_deletion_of_all_records(site):
    await site.move_there_and_back()
    site.wipe_etcd()
    site.write_in_etcd({"other": b"1"})
    assert "unknown which side is newer" in await site.run("move", status=1)


async def test_an_empty_etcd_is_not_moved_back_but_the_local_copy_can_be(site):
    await site.serve(RECORDS, etcd=True)
    site.wipe_etcd()
    assert "has no records" in await site.run("move-back", status=1)
    await site.run("move-back", site.copy)
    assert "nothing to move" in await site.run("move-back", site.copy)
    assert await site.serve() == RECORDS


async def test_an_incomplete_local_copy_is_not_moved(site):
    await write_file(site.copy, RECORDS)
    assert "incomplete copy" in await site.run("move-back", site.copy, status=1)
    assert "incomplete copy" in await site.run("move", file=site.copy, status=1)


async def test_move_back_none_lets_a_registry_start_without_the_records(site):
    await site.serve(RECORDS, etcd=True)
    await site.run("move-back", "none")
    assert await site.serve() == await site.serve(replicas=3) == {}
    await site.run("move")
    assert site.in_etcd() == RECORDS


async def test_a_database_is_not_moved_onto_itself(site):
    await site.serve(RECORDS)
    assert "are both" in await site.run("move", site.file, status=2)


# --- interruptions ---------------------------------------------------------------------------------------


@contextlib.contextmanager
def interrupted_at(step):
    """Make the given durable step of a move fail, and yield a list that is non-empty if it was reached."""
    steps, reached = itertools.count(), []

    def interrupt(function):
        def interrupted(*arguments, **keywords):
            if next(steps) == step:
                reached.append(step)
                raise OSError("interrupted")
            return function(*arguments, **keywords)

        return interrupted

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("rollbook_registry.storage.core.interface.MAX_CHANGES", 2)
        for owner, names in (
            (move, ("write_baseline", "write_marker", "remove_marker", "_remove_database")),
            (Path, ("rename", "replace")),
            (EtcdStore, ("write_batch",)),
            (SqliteStore, ("write_batch",)),
        ):
            for name in names:
                patch.setattr(owner, name, interrupt(getattr(owner, name)))
        yield reached


@pytest.mark.parametrize("step", range(8))
async def test_an_interrupted_move_can_be_repeated_after_further_writes(site, step):
    await site.move_there_and_back()
    await site.serve({"a": b"2", "b": None, "e": b"2", "f": b"2"})
    with interrupted_at(step) as reached:
        await site.run("move", status=None)
    assert reached
    expected = await site.serve({"a": b"1", "e": None, "f": b"3", "c": None})
    await site.run("move")
    assert site.in_etcd() == expected


@pytest.mark.parametrize("step", range(8))
async def test_an_interrupted_move_back_never_serves_a_part_of_the_records(site, step):
    await site.serve(RECORDS, etcd=True)
    with interrupted_at(step) as reached:
        await site.run("move-back", status=None)
    assert reached
    with contextlib.suppress(StoreOpenError):
        assert await site.serve() == RECORDS
    await site.run("move-back")
    assert await site.serve() == RECORDS


# --- directories that an earlier version has moved -------------------------------------------------------


@pytest.mark.parametrize("beside", [None, {}, {"user/nacos": b"generated"}], ids=["no", "empty", "generated"])
@pytest.mark.parametrize("command", ["move", "move-back"])
async def test_an_unused_database_after_an_earlier_move_is_ignored(site, beside, command):
    await site.move_like_an_earlier_version(RECORDS | {"user/nacos": b"mine"})
    site.write_in_etcd({"a": None, "b": b"2"})
    expected = site.in_etcd()
    if beside is not None:
        await write_file(site.file, beside)
    with pytest.raises(StoreOpenError, match="move-back"):
        await site.serve()
    await site.run(command)
    assert await site.serve(etcd=command == "move") == expected


@pytest.mark.parametrize("command", ["move", "move-back"])
async def test_records_written_after_an_earlier_rollback_are_added(site, command):
    original = RECORDS | {"user/nacos": b"mine", META: b"first", TEXT: b"same"}
    await site.move_like_an_earlier_version(original)
    later = {"user/nacos": b"generated", META: b"republished", TEXT: b"same", "new": b"1"}
    await write_file(site.file, later)
    assert await site.serve() == later
    assert "config/public/G/app, user/nacos" in await site.run(command)
    assert await site.serve(etcd=command == "move") == original | {"new": b"1"}
    assert (site.directory / "rulings.db.moved-1").exists()


async def test_an_interrupted_move_does_not_make_an_empty_database_usable(site):
    await site.move_like_an_earlier_version()
    await write_file(site.file, {})
    with interrupted_at(1):
        await site.run("move", status=1)
    with pytest.raises(StoreOpenError, match="move-back"):
        await site.serve()
    await site.run("move-back")
    assert await site.serve() == RECORDS


async def test_a_copy_without_a_baseline_needs_a_choice(site):
    await site.move_like_an_earlier_version()
    remaining = {key: value for key, value in RECORDS.items() if key != "a"}
    await write_file(site.file, remaining)
    assert "unknown which side is newer for 1 record: a" in await site.run("move", status=1)
    await site.run("move", "--prefer", "sqlite")
    assert site.in_etcd() == remaining


async def test_a_database_that_is_older_than_the_local_copy_is_not_served(site):
    await site.move_like_an_earlier_version()
    shutil.copy(site.directory / "rulings.db.moved", site.file)
    os.utime(site.file, (500, 500))
    site.write_in_etcd({"a": None})
    with pytest.raises(StoreOpenError, match="move-back"):
        await site.serve()
    assert await site.serve(etcd=True) == site.in_etcd()
    await site.run("move-back")
    assert await site.serve() == site.in_etcd()


# --- starting with etcd ----------------------------------------------------------------------------------


@pytest.mark.parametrize("was_moved_back", [False, True])
async def test_a_registry_with_etcd_refuses_to_ignore_a_database_in_use(site, was_moved_back):
    await (site.move_there_and_back() if was_moved_back else site.serve(RECORDS))
    site.write_in_etcd({"other": b"1"})
    for _ in range(2):
        with pytest.raises(StoreOpenError, match="4 records that have not been moved to etcd"):
            await site.serve(etcd=True)
    await site.run("move")
    assert await site.serve(etcd=True) == RECORDS | {"other": b"1"}


async def test_a_database_that_was_copied_to_etcd_does_not_stop_the_registry(site):
    await site.serve(RECORDS)
    site.write_in_etcd(RECORDS)
    expected = await site.serve({"a": None}, etcd=True)
    assert await site.serve(etcd=True) == expected


async def test_a_new_prefix_is_rejected_until_it_has_the_records(site):
    await site.serve(RECORDS, etcd=True)
    with pytest.raises(StoreOpenError, match=r"\(prefix /rollbook/\).*has none under the prefix /new/"):
        await site.serve(etcd=True, etcd_prefix="/new/")
    assert "already contains records" in await site.run("move", "--if-empty", file=site.copy)
    await site.run("move", "--if-empty", "--etcd-prefix", "/new/", file=site.copy)
    assert await site.serve(etcd=True, etcd_prefix="/new/") == RECORDS


async def test_a_different_etcd_without_records_is_rejected(site):
    await site.serve(RECORDS, etcd=True)
    async with serve_scripted_etcd() as (other, url):
        other.commit({b"/another-application": b"1"})
        with pytest.raises(StoreOpenError, match="has none"):
            await site.serve(etcd_endpoints=(url,))
    assert await site.serve(etcd=True) == RECORDS


@pytest.mark.parametrize("is_used", [False, True])
async def test_the_local_copy_is_served_until_an_emptied_etcd_is_restored(site, is_used):
    records = await site.serve(RECORDS | ({META: b"1"} if is_used else {}), etcd=True)
    site.wipe_etcd()
    if is_used:
        site.etcd.commit({b"/another-application": b"1"})
    async with site.registry(etcd=True, etcd_start_wait=0.3) as (store, served):
        assert (store.state, served) == (StoreState.LAST_KNOWN, records)
        site.write_in_etcd({"restored": b"1"})
        await until(lambda: served == {"restored": b"1"})


async def test_a_running_registry_keeps_its_records_when_etcd_loses_them(site):
    site.write_in_etcd(RECORDS)
    async with site.registry(etcd=True, etcd_look_interval=0.1) as (store, served):
        site.wipe_etcd()
        await until(lambda: store.state is StoreState.LAST_KNOWN)
        assert served == RECORDS


async def test_deleting_the_last_record_while_a_replica_is_down_is_not_a_loss(site):
    await site.serve({"a": b"1"}, etcd=True)
    site.write_in_etcd({"a": None})
    assert await site.serve(etcd=True) == {}


@pytest.mark.parametrize("is_running", [False, True])
async def test_records_that_a_new_replica_generates_do_not_hide_that_etcd_was_emptied(site, is_running):
    records = await site.serve(RECORDS | {"key/nacos-token": b"first"}, etcd=True)

    def replace_etcd():
        site.wipe_etcd()
        site.write_in_etcd({"key/nacos-token": b"second", "user/nacos": b"generated", LOGOUT: b"{}"})

    if not is_running:
        replace_etcd()
    async with site.registry(etcd=True, etcd_start_wait=0.5, etcd_look_interval=0.1) as (store, served):
        if is_running:
            await store.wait_until_current()
            await store.write_batch([KeyChange("a", b"1")])
            replace_etcd()
        await until(lambda: store.state is StoreState.LAST_KNOWN and store.failure == "not_loaded")
        assert served == records


async def test_the_operators_claim_does_not_hide_that_etcd_was_emptied(site):
    records = await site.serve(RECORDS | CLAIM | {META: b"1"}, etcd=True)
    site.wipe_etcd()
    site.write_in_etcd(CLAIM)
    async with site.registry(etcd=True, etcd_start_wait=0.3) as (store, served):
        assert (store.state, served) == (StoreState.LAST_KNOWN, records)


async def test_losing_only_the_operators_claim_needs_no_restore(site):
    await site.serve(CLAIM, etcd=True)
    site.wipe_etcd()
    async with site.registry(etcd=True) as (store, served):
        assert (store.state, served) == (StoreState.CURRENT, {})


async def test_the_operators_claim_does_not_make_a_store_count_as_used(site):
    await site.serve(RECORDS | CLAIM, etcd=True)
    site.wipe_etcd()
    site.write_in_etcd(CLAIM)
    await site.run("move", "--if-empty", file=site.copy)
    assert site.in_etcd() == RECORDS | CLAIM


async def test_deleting_everything_but_the_signing_key_is_not_a_loss(site):
    await site.serve(RECORDS | {"key/nacos-token": b"first"}, etcd=True)
    site.write_in_etcd(dict.fromkeys(RECORDS))
    assert await site.serve(etcd=True) == {"key/nacos-token": b"first"}


async def test_a_logout_does_not_make_a_store_count_as_used(site):
    await site.move_like_an_earlier_version()
    await write_file(site.file, {"user/nacos": b"generated", LOGOUT: b"{}"})
    with pytest.raises(StoreOpenError, match="move-back"):
        await site.serve()
    site.wipe_etcd()
    site.write_in_etcd({LOGOUT: b"{}"})
    assert "has no records" in await site.run("move-back", status=1)
    await site.run("move", "--if-empty", file=site.copy)
    assert site.in_etcd() == RECORDS | {LOGOUT: b"{}"}


# --- small volumes ---------------------------------------------------------------------------------------

LARGE_RECORDS = {f"large/{number}": bytes([number]) * 500_000 for number in range(12)}


@pytest.fixture
def small_volume(site, monkeypatch):
    """Report a volume that holds `LARGE_RECORDS` once, but not twice. Return a function for its usage."""
    total = 10_000_000

    def disk_usage(_):
        used = 0
        for path in site.directory.glob("*.db*"):
            with contextlib.suppress(FileNotFoundError):
                used += 0 if path.name.endswith("-wal") else path.stat().st_size
        return types.SimpleNamespace(total=total, free=total - used)

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    monkeypatch.setattr("rollbook_registry.storage.etcd.local_copy.COPY_RETRY_INTERVAL", 0.1)
    return disk_usage


async def write_large_records(store):
    for item in LARGE_RECORDS.items():
        await store.write_batch([KeyChange(*item)])


async def test_a_copy_that_does_not_fit_next_to_the_moved_database_is_given_up(site, small_volume):
    async with site.registry() as (store, _):
        await write_large_records(store)
    moved = site.directory / "rulings.db.moved"
    assert f"left behind: {moved} (" in await site.run("move")
    (site.directory / "ballast.db").write_bytes(bytes(small_volume(None).free - 700_000))
    async with site.registry(etcd=True) as (store, served):
        await until(lambda: store.copy_failure == "disk_full")
        assert served == LARGE_RECORDS
        await store.write_batch([KeyChange("a", b"1")])
        moved.unlink()
        (site.directory / "ballast.db").unlink()
        await until(lambda: store.copy_failure is None)
    assert summarize_database(site.copy).records == len(LARGE_RECORDS) + 1


@pytest.mark.usefixtures("small_volume")
async def test_a_move_back_deletes_the_copy_first_if_both_do_not_fit(site):
    async with site.registry(etcd=True) as (store, _):
        await write_large_records(store)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(move, "write_baseline", Mock(side_effect=OSError("interrupted")))
        await site.run("move-back", status=1)
    assert not site.copy.exists()
    with pytest.raises(StoreOpenError, match="move-back"):
        await site.serve()
    await site.run("move-back")
    assert await site.serve() == LARGE_RECORDS
