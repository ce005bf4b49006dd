"""The SQLite store: durability, conditional writes, and disks and files that fail."""

import asyncio
import errno
import os
import random
import shutil
import sqlite3
import threading
import time
from pathlib import Path

import pytest
from tests.support.programs.killed_writers import (
    check_batches,
    run_and_kill_repeatedly,
    run_in_subprocess,
    write_batches,
    write_on_a_small_disk,
)
from tests.support.storage.record_sink import read_all_values
from tests.support.timeouts import TIMEOUT, until

from rollbook.errors import Problem
from rollbook_registry.storage import failure_recovery
from rollbook_registry.storage.core.interface import (
    MAX_BATCH_BYTES,
    MAX_CHANGES,
    KeyChange,
    StoreOpenError,
    StoreOutcome,
)
from rollbook_registry.storage.directory_lock import lock_directory
from rollbook_registry.storage.sqlite import database as sqlite_database
from rollbook_registry.storage.sqlite import store as module
from rollbook_registry.storage.sqlite.store import SqliteStore

pytestmark = pytest.mark.slow


class RecordingSink(dict):
    """A sink that applies changes to a dictionary and records them in order."""

    def __init__(self) -> None:
        self.changes: list[KeyChange] = []

    def __call__(self, changes) -> None:
        for change in changes:
            self.changes.append(change)
            if change.value is None:
                self.pop(change.key, None)
            else:
                self[change.key] = change.value


@pytest.fixture
def path(tmp_path):
    return tmp_path / "rollbook.db"


@pytest.fixture
async def open_store(path):
    """Open stores on one file that are closed after the test."""
    opened = []

    async def open_store(**options):
        store = SqliteStore(path, **options)
        opened.append(store)
        memory = RecordingSink()
        await store.open_store(memory)
        return store, memory

    yield open_store
    for store in opened:
        await store.close()


async def expect_error(awaitable, code):
    with pytest.raises(Problem) as caught:
        await awaitable
    assert caught.value.code == code, caught.value.detail
    return caught.value.detail


async def test_acknowledged_writes_survive_a_restart(open_store):
    store, memory = await open_store()
    await store.write_batch([KeyChange("a", b"1"), KeyChange("b", b"2")])
    await store.write_batch([KeyChange("a", None), KeyChange("c", b"")])
    assert memory == {"b": b"2", "c": b""}
    await store.close()
    again, reloaded = await open_store()
    assert reloaded == memory
    assert await again.read_value("b") == b"2"
    assert await again.read_value("a") is None


async def test_checkpointed_writes_survive_a_corrupt_wal(open_store, path, tmp_path, monkeypatch):
    monkeypatch.setattr(module, "CHECKPOINT_DELAY", 0.01)
    store, memory = await open_store()
    await store.write_batch([KeyChange("a", b"1"), KeyChange("b", b"2")])
    log = path.with_name(path.name + "-wal")
    await until(lambda: not log.stat().st_size)
    # Simulate a SIGKILL that leaves the write-ahead log unreadable.
    left = tmp_path / "left.db"
    shutil.copy(path, left)
    left.with_name(left.name + "-wal").write_bytes(os.urandom(5000))
    found = RecordingSink()
    again = SqliteStore(left)
    await again.open_store(found)
    await again.close()
    assert found == memory
    await store.write_batch([KeyChange("a", None)])
    await until(lambda: not log.stat().st_size)
    assert await store.read_value("a") is None


async def test_records_spanning_several_chunks_are_all_loaded(open_store, monkeypatch):
    monkeypatch.setattr(module, "LOAD_CHUNK_SIZE", 10)
    store, memory = await open_store()
    await store.write_batch([KeyChange(f"k{n}", b"v") for n in range(25)])
    await store.close()
    _, reloaded = await open_store()
    assert reloaded == memory


async def test_the_sink_gets_writes_in_commit_order_before_they_are_acknowledged(
    open_store,
):
    store, memory = await open_store()

    async def write(n):
        await store.write_batch([KeyChange("last", str(n).encode()), KeyChange(str(n), b"x")])
        assert str(n) in memory

    await asyncio.gather(*(write(n) for n in range(100)))
    order = [change.value for change in memory.changes if change.key == "last"]
    assert sorted(order, key=int) == [str(n).encode() for n in range(100)]
    assert await store.read_value("last") == order[-1]


async def test_waiting_writes_are_committed_together(open_store):
    store, memory = await open_store()
    keys = [f"k{n}" for n in range(300)]
    await asyncio.gather(*(store.write_batch([KeyChange(k, b"1")], expect={k: None}) for k in keys))
    changes = [KeyChange(k, b"2" if n % 2 else None) for n, k in enumerate(keys)]
    await asyncio.gather(*(store.write_batch([c], expect={c.key: b"1"}) for c in changes))
    assert store._database.commits < 30
    assert await read_all_values(store) == memory == dict.fromkeys(keys[1::2], b"2")


async def test_writes_in_consecutive_loop_iterations_share_a_commit(open_store):
    store, _ = await open_store()

    async def write_after(iterations):
        for _ in range(iterations):
            await asyncio.sleep(0)
        await store.write_batch([KeyChange(str(iterations), b"1")])

    await asyncio.gather(*(write_after(n) for n in range(8)))
    assert store._database.commits == 1


async def test_writes_that_race_with_the_thread_are_neither_lost_nor_left_waiting(open_store, monkeypatch):
    monkeypatch.setattr(module, "CHECKPOINT_DELAY", 600)  # A checkpoint would hide a missed wake-up.
    store, memory = await open_store()

    async def write(key):
        for number in range(50):
            canceled = asyncio.create_task(store.write_batch([KeyChange(f"{key}/{number}", b"")]))
            for _ in range(random.randrange(30)):
                await asyncio.sleep(0)
            canceled.cancel()
            await store.write_batch([KeyChange(key, b"%d" % number)])
            assert memory[key] == b"%d" % number

    await asyncio.gather(*map(write, "abc"))
    assert await read_all_values(store) == memory


async def test_a_failed_expectation_changes_nothing(open_store):
    counted = []
    store, memory = await open_store(count_outcome=counted.append)
    await store.write_batch([KeyChange("a", b"1")], expect={"a": None})
    detail = await expect_error(
        store.write_batch([KeyChange("a", b"2"), KeyChange("b", b"2")], expect={"a": None}), "conflict"
    )
    assert detail.startswith("a ")
    await expect_error(store.write_batch([KeyChange("b", b"2")], expect={"a": b"1", "c": b"9"}), "conflict")
    assert memory == {"a": b"1"}
    await store.write_batch([KeyChange("a", None)], expect={"a": b"1", "c": None})
    assert memory == {}
    assert await store.read_value("a") is None
    assert counted == [
        StoreOutcome.COMMITTED, StoreOutcome.CONFLICT, StoreOutcome.CONFLICT,
        StoreOutcome.COMMITTED, StoreOutcome.COMMITTED,
    ]  # fmt: skip


async def test_one_of_two_writes_with_the_same_expectation_succeeds(open_store):
    store, memory = await open_store()
    results = await asyncio.gather(
        *(store.write_batch([KeyChange("a", str(n).encode())], expect={"a": None}) for n in range(20)),
        return_exceptions=True,
    )
    assert results.count(None) == 1
    assert memory["a"] == str(results.index(None)).encode()
    assert {r.code for r in results if r is not None} == {"conflict"}


async def test_oversized_or_invalid_batch_is_rejected(open_store):
    store, memory = await open_store()
    many = [KeyChange(str(n), b"") for n in range(MAX_CHANGES + 1)]
    assert str(MAX_CHANGES) in await expect_error(store.write_batch(many), "too_large")
    assert str(MAX_BATCH_BYTES) in await expect_error(
        store.write_batch([KeyChange("a", b"x" * MAX_BATCH_BYTES)]), "too_large"
    )
    await expect_error(store.write_batch([KeyChange("a", b"1"), KeyChange("a", b"2")]), "bad_value")
    await expect_error(store.write_batch([KeyChange("\ud800", b"1")]), "bad_value")
    assert memory == {}


async def test_sink_exception_does_not_lose_writes(open_store):
    store, memory = await open_store()
    batches = []

    def sink(changes):
        batches.append(changes)
        raise RuntimeError("a mistake")

    store._sink = sink
    await store.write_batch([KeyChange("a", b"1")])
    await store.write_batch([KeyChange("b", b"1")])
    assert len(batches) == 2
    await store.close()
    _, reloaded = await open_store()
    assert set(reloaded) == {"a", "b"}
    assert memory == {}


async def test_closing_completes_accepted_writes_and_rejects_later_ones(open_store):
    store, memory = await open_store()
    writes = [asyncio.create_task(store.write_batch([KeyChange(f"k{n}", b"v")])) for n in range(50)]
    await asyncio.sleep(0)
    await store.close()
    await asyncio.gather(*writes)
    assert len(memory) == 50
    assert "closed" in await expect_error(store.write_batch([KeyChange("z", b"")]), "store_unavailable")
    await store.close()


async def test_cancellation_that_races_with_the_result_is_not_lost(open_store):
    store, _ = await open_store()
    writing = asyncio.create_task(store.write_batch([KeyChange("a", b"1")]))
    await asyncio.sleep(0)
    time.sleep(0.3)  # the event loop is blocked, so the result is delivered later
    asyncio.get_running_loop().call_soon(writing.cancel)
    with pytest.raises(asyncio.CancelledError):
        await writing


async def test_nothing_is_written_before_everything_is_loaded(open_store, path, monkeypatch):
    await populate_database(path)
    monkeypatch.setattr(module, "LOAD_CHUNK_SIZE", 10)
    store = SqliteStore(path)
    memory = RecordingSink()
    early = []

    def sink(changes):
        memory(changes)
        early.append(asyncio.create_task(store.write_batch([KeyChange("key0", b"newer")])))

    await store.open_store(sink)
    results = await asyncio.gather(*early[:5], return_exceptions=True)
    assert {result.code for result in results} == {"store_unavailable"}
    await asyncio.gather(*early, return_exceptions=True)
    assert memory["key0"] == await store.read_value("key0")
    await store.close()


async def test_every_commit_is_flushed(open_store):
    store, _ = await open_store()
    connection = store._database._connection
    seen = {}

    def record_pragmas(jobs):
        seen.update(
            {
                name: sqlite_database._run_pragma(connection, name)
                for name in ("synchronous", "journal_mode", "locking_mode")
            }
        )
        return work(jobs)

    work, store._database.run_jobs = store._database.run_jobs, record_pragmas
    await store.write_batch([KeyChange("a", b"")])
    assert seen == {"synchronous": 2, "journal_mode": "wal", "locking_mode": "exclusive"}


# --- Killing a real process ----------------------------------------------------------------------------


async def test_kill_loses_no_acknowledged_write_and_leaves_no_partial_batch(tmp_path, open_store):
    batches: list[tuple[int, int, int]] = []
    run_and_kill_repeatedly(
        tmp_path, write_batches, count=30, seed=random.randrange(10**6), after=batches.extend
    )
    assert len(batches) > 300
    _, records = await open_store()
    check_batches(records, batches)


# --- Disk failures -------------------------------------------------------------------------------------


async def test_a_full_disk_rejects_whole_writes_until_there_is_room(tmp_path, open_store):
    outcomes, memory = run_in_subprocess(write_on_a_small_disk, tmp_path)
    assert outcomes[0] == "committed"
    assert outcomes[149] == "store_unavailable"
    assert set(outcomes[150:]) == {"committed"}
    _, records = await open_store()
    assert records == memory
    assert set(records) == {f"{part}{n}" for n, o in enumerate(outcomes) if o == "committed" for part in "kl"}


def run_on_database_thread(store, function):
    """Call ``function`` with the connection on the database thread before the next jobs run."""
    work = store._database.run_jobs

    entered = threading.Event()

    def changed(jobs):
        store._database.run_jobs = work
        entered.set()
        function(store._database._connection)
        work(jobs)

    store._database.run_jobs = changed
    return entered


async def test_one_write_that_does_not_fit_does_not_fail_the_others(open_store):
    counted = []
    store, memory = await open_store(count_outcome=counted.append)
    await store.write_batch([KeyChange("a", b"1")])
    run_on_database_thread(
        store,
        lambda c: c.execute(f"PRAGMA max_page_count = {sqlite_database._run_pragma(c, 'page_count') + 2}"),
    )
    results = await asyncio.gather(
        store.write_batch([KeyChange("b", b"1")]),
        store.write_batch([KeyChange("large", b"x" * 100_000)]),
        store.write_batch([KeyChange("c", b"1")]),
        return_exceptions=True,
    )
    assert [getattr(r, "code", r) for r in results] == [None, "store_unavailable", None]
    assert "disk_full" in results[1].detail
    assert StoreOutcome.DISK_FULL in counted
    assert set(memory) == {"a", "b", "c"}
    assert await store.read_value("large") is None


class FailingConnection(sqlite3.Connection):
    """A connection whose disk fails on request."""

    failing = False

    def execute(self, sql, *arguments):
        if FailingConnection.failing and sql in {"COMMIT", "ROLLBACK"}:
            raise sqlite3.OperationalError("disk I/O error")
        return super().execute(sql, *arguments)


async def test_disk_failure_is_logged_once_and_the_store_recovers(open_store, monkeypatch):
    connect = sqlite3.connect
    monkeypatch.setattr(sqlite3, "connect", lambda *a, **k: connect(*a, **k, factory=FailingConnection))
    monkeypatch.setattr(FailingConnection, "failing", False)
    lines = []
    monkeypatch.setattr(
        failure_recovery.log,
        "error",
        lambda event, **fields: lines.append((event, fields["reason"])),
        raising=False,
    )
    store, memory = await open_store()
    await store.write_batch([KeyChange("a", b"1")])
    FailingConnection.failing = True
    for n in range(3):
        detail = await expect_error(store.write_batch([KeyChange(f"k{n}", b"")]), "store_unavailable")
        assert "disk I/O error" in detail
        assert "rollbook.db" in detail
    assert lines == [("store_unavailable", "io_error")]
    assert memory == {"a": b"1"}
    FailingConnection.failing = False
    await store.write_batch([KeyChange("b", b"1")])
    await store.close()
    _, reloaded = await open_store()
    assert reloaded == memory == {"a": b"1", "b": b"1"}


@pytest.fixture
def faults(monkeypatch):
    """Map the start of an SQL statement to when it fails with an I/O error: "before" or "after" it runs."""
    faults = {}

    class Faulty(sqlite3.Connection):
        def execute(self, sql, *arguments):
            when = next((when for start, when in faults.copy().items() if sql.startswith(start)), None)
            if when is None:
                return super().execute(sql, *arguments)
            if when == "after":
                super().execute(sql, *arguments)
            raise sqlite3.OperationalError("disk I/O error")

    connect = sqlite3.connect
    monkeypatch.setattr(sqlite3, "connect", lambda *a, **k: connect(*a, **k, factory=Faulty))
    monkeypatch.setattr(failure_recovery, "MIN_PROBE_INTERVAL", 0.01)
    monkeypatch.setattr(failure_recovery, "MAX_PROBE_INTERVAL", 0.01)
    return faults


@pytest.mark.parametrize(("when", "expected"), [("before", {"a": b"1"}), ("after", {"b": b"2"})])
async def test_a_failed_commit_is_resolved_from_the_file(open_store, faults, when, expected):
    store, memory = await open_store()
    await store.write_batch([KeyChange("a", b"1")])
    faults["COMMIT"] = when
    detail = await expect_error(
        store.write_batch([KeyChange("a", None), KeyChange("b", b"2")]), "store_unavailable"
    )
    faults.clear()
    await store.write_batch([KeyChange("c", b"3")])
    assert detail.startswith("not acknowledged")
    await store.close()
    _, reloaded = await open_store()
    assert reloaded == memory == expected | {"c": b"3"}


@pytest.mark.parametrize("statement", ["PRAGMA quick_check", "SELECT key", "PRAGMA wal_checkpoint"])
async def test_a_failed_reopen_is_retried_without_client_requests(open_store, faults, statement):
    store, memory = await open_store()
    faults.update({"COMMIT": "after", statement: "before"})
    await expect_error(store.write_batch([KeyChange("a", b"1")]), "store_unavailable")
    detail = await expect_error(store.write_batch([KeyChange("b", b"2")]), "store_unavailable")
    assert detail.startswith("nothing was written (io_error)")
    assert (store.failure, memory) == (StoreOutcome.IO_ERROR, {})
    faults.clear()
    await until(lambda: store.failure is None)
    assert await read_all_values(store) == memory == {"a": b"1"}


async def test_reads_succeed_while_writes_fail_and_do_not_clear_the_failure(open_store, faults):
    store, _ = await open_store()
    await store.write_batch([KeyChange("a", b"1")])
    faults.update({"COMMIT": "before", "PRAGMA user_version =": "before"})
    _, value = await asyncio.gather(
        expect_error(store.write_batch([KeyChange("a", b"2")]), "store_unavailable"), store.read_value("a")
    )
    assert (value, store.failure) == (b"1", StoreOutcome.IO_ERROR)


async def test_a_failed_checkpoint_is_reported_and_retried(open_store, faults, path, monkeypatch):
    monkeypatch.setattr(module, "CHECKPOINT_DELAY", 0.01)
    faults["PRAGMA wal_checkpoint"] = "before"
    store, _ = await open_store()
    await store.write_batch([KeyChange("a", b"1")])
    await until(lambda: store.failure is StoreOutcome.IO_ERROR)
    faults.clear()
    await until(lambda: store.failure is None and not Path(f"{path}-wal").stat().st_size)
    assert await read_all_values(store) == {"a": b"1"}


async def test_the_failure_lasts_until_the_failed_write_would_fit(open_store, faults, monkeypatch):
    sizes = []

    def write_to_a_full_disk(_, size):
        sizes.append(size)
        raise OSError(errno.ENOSPC, "No space left on device")

    store, _ = await open_store()
    with monkeypatch.context() as patch:
        patch.setattr(sqlite_database, "_write_scratch_file", write_to_a_full_disk)
        faults["INSERT"] = "before"
        await expect_error(store.write_batch([KeyChange("a", bytes(100_000))]), "store_unavailable")
        faults.clear()
        await until(lambda: store.failure is StoreOutcome.DISK_FULL)
        await store.write_batch([KeyChange("small", b"1")])
        assert (store.failure, set(sizes)) == (StoreOutcome.DISK_FULL, {100_000})
    await until(lambda: store.failure is None)


async def test_a_removed_file_is_noticed_and_used_again_when_it_is_back(open_store, path):
    store, memory = await open_store()
    await store.write_batch([KeyChange("a", b"1")])
    moved = path.with_name("moved")
    path.rename(moved)
    assert "restore the file" in await expect_error(
        store.write_batch([KeyChange("b", b"1")]), "store_unavailable"
    )
    await expect_error(store.read_value("a"), "store_unavailable")
    assert not path.exists(), "the store must not create an empty replacement"
    moved.rename(path)
    await store.write_batch([KeyChange("b", b"1")])
    assert await store.read_value("a") == b"1"
    assert set(memory) == {"a", "b"}


async def test_writes_are_rejected_if_the_database_file_is_replaced(open_store, path, tmp_path):
    (tmp_path / "older copy").write_bytes(await populate_database(path))
    store, _ = await open_store()
    await store.write_batch([KeyChange("key399", b"changed since")])
    await store.close()
    store, memory = await open_store()
    await store.write_batch([KeyChange("key1", b"changed since")])
    (tmp_path / "older copy").replace(path)
    before = dict(memory)
    for _ in range(2):
        await expect_error(store.write_batch([KeyChange("b", b"1")]), "store_unavailable")
    assert memory == before


async def test_a_hanging_disk_delays_writers_only_until_the_timeout(open_store):
    counted = []
    store, memory = await open_store(timeout=0.05, count_outcome=counted.append)
    release = threading.Event()
    entered = run_on_database_thread(store, lambda _: release.wait(TIMEOUT))
    first = asyncio.create_task(store.write_batch([KeyChange("a", b"1")]))
    assert await asyncio.to_thread(entered.wait, TIMEOUT)
    second = asyncio.create_task(store.write_batch([KeyChange("b", b"1")]))
    assert "may still be committed" in await expect_error(first, "store_unavailable")
    # Waiting writes were withdrawn, and will never be committed.
    assert "may still be committed" not in await expect_error(second, "store_unavailable")
    assert counted == [StoreOutcome.TIMEOUT, StoreOutcome.TIMEOUT]
    assert store.failure is StoreOutcome.TIMEOUT
    store._timeout = TIMEOUT
    release.set()
    assert await store.read_value("a") == b"1"
    assert await store.read_value("b") is None
    assert memory == {"a": b"1"}


async def test_too_many_waiting_writes_are_rejected_immediately(open_store, monkeypatch):
    monkeypatch.setattr(module, "MAX_WAITING_JOBS", 3)
    store, memory = await open_store()
    release = threading.Event()
    entered = run_on_database_thread(store, lambda _: release.wait(TIMEOUT))
    first = asyncio.create_task(store.write_batch([KeyChange("a", b"1")]))
    assert await asyncio.to_thread(entered.wait, TIMEOUT)
    waiting = [asyncio.create_task(store.write_batch([KeyChange(f"k{n}", b"")])) for n in range(3)]
    await asyncio.sleep(0)
    assert "overloaded" in await expect_error(store.write_batch([KeyChange("z", b"")]), "store_unavailable")
    release.set()
    await asyncio.gather(first, *waiting)
    assert len(memory) == 4


# --- Opening -------------------------------------------------------------------------------------------


async def expect_open_error(path):
    store = SqliteStore(path)
    with pytest.raises(StoreOpenError) as caught:
        await store.open_store(lambda changes: None)
    await store.close()
    assert str(path) in str(caught.value)
    return caught.value


async def test_error_for_a_locked_database_names_the_flag(open_store, path):
    await open_store()
    error = await expect_open_error(path)
    assert error.outcome is StoreOutcome.LOCKED
    assert "--data-dir" in str(error)


async def test_only_the_owner_can_read_the_file(open_store, tmp_path):
    store, _ = await open_store()
    await store.write_batch([KeyChange("a", b"1")])
    assert {path.name: path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {
        "rollbook.db": 0o600,
        "rollbook.db-wal": 0o600,
    }


def test_data_directory_lock_is_exclusive(tmp_path):
    with lock_directory(tmp_path):
        with pytest.raises(StoreOpenError, match=rf"process {os.getpid()}.*--data-dir") as caught:
            lock_directory(tmp_path).__enter__()
        assert caught.value.outcome is StoreOutcome.LOCKED
    with lock_directory(tmp_path):
        pass


async def populate_database(path):
    store = SqliteStore(path)
    await store.open_store(lambda changes: None)
    for n in range(0, 400, 100):
        await store.write_batch([KeyChange(f"key{n + m}", b"value" * 10) for m in range(100)])
    await store.close()
    return path.read_bytes()


@pytest.mark.parametrize(
    "damage",
    [b"", b"not a database at all", lambda whole: whole[: len(whole) // 2]],
    ids=["empty", "text", "half"],
)
async def test_damaged_file_prevents_startup_and_is_not_modified(path, damage):
    whole = await populate_database(path)
    bad = damage(whole) if callable(damage) else damage
    path.write_bytes(bad)
    error = await expect_open_error(path)
    assert error.outcome is StoreOutcome.DAMAGED
    assert "restore" in str(error)
    assert path.read_bytes() == bad


async def test_flipped_bit_is_detected_or_harmless(path):
    whole = await populate_database(path)
    expected = RecordingSink()
    store = SqliteStore(path)
    await store.open_store(expected)
    await store.close()
    rng = random.Random(7)
    found = 0
    for _ in range(60):
        place = rng.randrange(len(whole))
        bad = bytearray(whole)
        bad[place] ^= 1 << rng.randrange(8)
        path.write_bytes(bad)
        memory = RecordingSink()
        store = SqliteStore(path)
        try:
            await store.open_store(memory)
        except StoreOpenError:
            found += 1
        else:
            assert memory == expected, f"at byte {place}"
        await store.close()
    assert found > 40


async def test_a_file_of_a_newer_version_is_not_changed(path):
    await populate_database(path)
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA user_version = 7")
    connection.close()
    error = await expect_open_error(path)
    assert error.outcome is StoreOutcome.NEWER
    assert "schema 7" in str(error)


async def test_a_foreign_database_is_not_changed(path):
    connection = sqlite3.connect(path)
    connection.execute("CREATE TABLE mine (x)")
    connection.close()
    assert (await expect_open_error(path)).outcome is StoreOutcome.DAMAGED


async def test_wal_without_a_database_file_prevents_startup(path):
    Path(f"{path}-wal").write_bytes(b"what was promised last")
    assert "-wal" in str(await expect_open_error(path))
    assert not path.exists()


async def test_error_for_an_unusable_directory_names_the_flag(tmp_path):
    (tmp_path / "file").write_bytes(b"")
    error = await expect_open_error(tmp_path / "file" / "rollbook.db")
    assert "--data-dir" in str(error)


async def test_a_path_that_is_too_long_for_sqlite_is_explained(tmp_path):
    directory = tmp_path.joinpath(*["d" * 200] * 3)
    directory.mkdir(parents=True)
    assert "choose a shorter --data-dir" in str(await expect_open_error(directory / "rollbook.db"))


async def test_error_names_the_file_that_cannot_be_opened(path):
    await populate_database(path)
    Path(f"{path}-wal").mkdir()
    assert f"{path}-wal is a directory" in str(await expect_open_error(path))


async def test_interrupted_database_creation_is_retried(path, open_store):
    Path(f"{path}.new").write_bytes(b"half a file")
    store, _ = await open_store()
    await store.write_batch([KeyChange("a", b"1")])
