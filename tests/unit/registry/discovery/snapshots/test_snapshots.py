"""A restart restores the catalog without removed instances, even if the disk fails."""

import asyncio
import contextlib
import errno
import os
import random
import shutil
import threading

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.programs.killed_writers import (
    check_recovered_snapshot,
    make_snapshot_manager,
    run_and_kill_repeatedly,
    save_and_remove,
)
from tests.support.registry.catalog import a_ref, an_entry
from tests.support.registry.events import take_events
from tests.support.timeouts import NEVER, TIMEOUT

from rollbook.model.identifiers import LeaseId
from rollbook_common.files import durable_files
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP
from rollbook_registry.discovery.snapshots import save_and_load
from rollbook_registry.discovery.snapshots.core.snapshot_format import SnapshotHeader
from rollbook_registry.discovery.snapshots.save_and_load import SnapshotDirectory, SnapshotEvent
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import LeaseKind, PodRecord

pytestmark = pytest.mark.slow

WALL = 1_000_000.0


def address_of(lease):
    """Return entry fields that give each lease its own IP address."""
    return {"ip": f"10.0.0.{ord(lease)}"}


class SnapshotHarness:
    """A catalog and a snapshot manager, wired together as they are in the registry."""

    def __init__(self, directory, **options):
        self.directory = directory
        self.catalog = Catalog(ExpiryTimings())
        self.recorded_events = []
        self.wall = WALL
        self.snapshots = make_snapshot_manager(
            self.catalog,
            directory,
            **{"wall": lambda: self.wall, "count_event": self.recorded_events.append, **options},
        )

    async def start(self):
        self.saved = await self.snapshots.load_state()
        self.do(lambda c: c.restoration.restore_leases(self.saved.writes, self.saved.pods, 0.0))
        return self

    def do(self, command):
        command(self.catalog)
        for event in take_events(self.catalog):
            self.snapshots.record_catalog_event(event)
        self.snapshots.flush_journal()

    def register(self, lease, *ports, **fields):
        def command(catalog):
            if catalog.get_lease(LeaseId(lease)) is None:
                catalog.registrations.attach_lease(
                    LeaseId(lease), kind=LeaseKind.SESSION, term=0, holder=lease, now=0.0
                )
            catalog.registrations.register_entries(
                LeaseId(lease), [an_entry(port, **address_of(lease), **fields) for port in ports], 0.0
            )

        self.do(command)

    def deregister(self, lease, *ports, **fields):
        self.do(
            lambda c: c.registrations.deregister_entries(
                LeaseId(lease), [a_ref(port, **address_of(lease), **fields) for port in ports], 0.0
            )
        )

    @property
    def registered(self):
        return registered_instances(self.catalog)


def registered_instances(catalog):
    """Return the registered instances as sorted (lease, port)."""
    return sorted(
        (id_, ref.port) for id_ in catalog.leases.own_lease_ids() for ref in catalog.get_lease(id_).entries
    )


def on_disk(directory, wall=WALL):
    """Return the (lease, port) pairs that a registry would restore if it started now."""
    found = SnapshotDirectory(directory).load_files(wall)
    assert not found.problems
    return sorted((w.id, r.entry.port) for _, w in found.state.writes for r in w.put)


@pytest.fixture
async def start_harness(tmp_path):
    """Provide a function that starts a harness. Call it again to simulate a restart."""
    harnesses = []

    async def start_harness(**options):
        harness = SnapshotHarness(tmp_path, **options)
        harnesses.append(harness)
        return await harness.start()

    yield start_harness
    for harness in harnesses:
        harness.snapshots._changed = False
        await harness.snapshots.close()


async def test_without_files_the_catalog_is_empty_and_nothing_is_logged(start_harness, tmp_path):
    harness = await start_harness()
    assert harness.saved[:3] == ([], [], None)
    assert harness.recorded_events == [SnapshotEvent.NO_SNAPSHOT]
    assert list(tmp_path.iterdir()) == []


async def test_a_restart_restores_the_saved_catalog(start_harness):
    harness = await start_harness()
    harness.register("a", 1, 2)
    harness.register("b", 3, owner="pod-b")
    harness.do(lambda c: c.pod_removal.mark_pods_terminating(["pod-c"], 0.0))
    await harness.snapshots.close()
    again = await start_harness()
    assert again.registered == [("a", 1), ("a", 2), ("b", 3)]
    assert "pod-c" in again.catalog.pods
    assert again.recorded_events == [SnapshotEvent.LOADED]
    assert all(write.whole for _, write in again.saved.writes)
    assert again.saved.header == SnapshotHeader(
        saved=WALL, boot="boot", ordinal=0, generation=again.saved.header.generation
    )


async def test_instances_removed_after_the_snapshot_do_not_come_back(start_harness):
    harness = await start_harness()
    for lease in "abcd":
        harness.register(lease, 1, 2)
    harness.register("e", 3, 4, owner="pod-e")
    harness.register("f", 5, owner="pod-f")
    assert await harness.snapshots.save_snapshot()
    harness.deregister("a", 1)
    harness.do(lambda c: c.registrations.release_lease(LeaseId("b"), 0.0))
    harness.do(lambda c: c.pod_removal.mark_pods_terminating(["pod-e"], 0.0))
    harness.wall += 100
    # Restart without closing the first harness, as after a crash.
    again = await start_harness(wall=lambda: WALL + 160)
    assert (
        again.registered == harness.registered == [("a", 2), ("c", 1), ("c", 2), ("d", 1), ("d", 2), ("f", 5)]
    )
    assert again.saved.pods == [PodRecord(uid="pod-e", age=160.0)]


async def test_instances_removed_during_an_attach_do_not_come_back(start_harness):
    harness = await start_harness()
    harness.register("a", 1, 2)
    assert await harness.snapshots.save_snapshot()

    def attach_without(catalog):
        # Both calls produce a single full lease write, which would not otherwise list the dropped entry.
        catalog.leases.acquire_lease(LeaseId("a"), kind=LeaseKind.SESSION, term=1, epoch=0, now=0.0)
        catalog.registrations.deregister_entries(LeaseId("a"), [a_ref(1, **address_of("a"))], 0.0)

    harness.do(attach_without)
    assert (await start_harness()).registered == [("a", 2)]


async def test_instances_registered_again_after_a_removal_are_saved(start_harness):
    harness = await start_harness()
    harness.register("a", 1)
    assert await harness.snapshots.save_snapshot()
    harness.deregister("a", 1)
    harness.register("a", 1)
    assert on_disk(harness.directory) == []
    assert await harness.snapshots.save_snapshot()
    assert on_disk(harness.directory) == [("a", 1)]


async def test_fences_outlive_a_snapshot_that_cannot_be_used(start_harness, tmp_path):
    harness = await start_harness()
    harness.register("a", 1)
    assert await harness.snapshots.save_snapshot()
    harness.do(lambda c: c.pod_removal.mark_pods_terminating(["pod-e"], 0.0))
    (tmp_path / "snapshot").write_bytes(b"RLBKSNAP something else")
    again = await start_harness()
    assert again.registered == []
    assert "pod-e" in again.catalog.pods


async def test_ages_continue_during_downtime_and_never_decrease(start_harness):
    harness = await start_harness()
    harness.do(lambda c: c.pod_removal.apply_pod_records([PodRecord(uid="p", fenced=True, age=50.0)], 0.0))
    await harness.snapshots.close()
    assert (await start_harness(wall=lambda: WALL + 1000)).saved.pods == [
        PodRecord(uid="p", fenced=True, age=1050.0)
    ]
    assert (await start_harness(wall=lambda: WALL - 1000)).saved.pods == [
        PodRecord(uid="p", fenced=True, age=1050.0)
    ]


async def test_a_large_lease_is_saved_in_pieces_and_restored_whole(start_harness):
    harness = await start_harness()
    ports = range(1, 4 * ITEMS_PER_STEP)
    harness.register("a", *ports)
    assert all(len(write.put) <= ITEMS_PER_STEP for _, write in harness.catalog.leases.split_lease_writes())
    assert await harness.snapshots.save_snapshot()
    again = await start_harness()
    assert len(again.saved.writes) == 1
    assert again.registered == [("a", port) for port in ports]


async def test_without_changes_nothing_is_saved(start_harness, monkeypatch):
    harness = await start_harness(interval=0.01)
    saves = asyncio.Queue()
    save = harness.snapshots.save_snapshot

    async def counted():
        saves.put_nowait(await save())

    monkeypatch.setattr(harness.snapshots, "save_snapshot", counted)
    running = asyncio.create_task(harness.snapshots.save_snapshots_periodically())
    harness.register("a", 1)
    await asyncio.wait_for(saves.get(), TIMEOUT)
    await asyncio.sleep(0.1)
    assert saves.empty()
    harness.deregister("a", 1)
    await asyncio.wait_for(saves.get(), TIMEOUT)
    running.cancel()


@pytest.mark.parametrize(
    ("took", "interval", "seconds"),
    [(0.0, 30.0, 1.0), (0.01, 30.0, 1.0), (0.1, 30.0, 5.0), (2.0, 30.0, 30.0), (0.0, 0.5, 0.5)],
)
def test_pause_between_snapshots_scales_with_save_time_within_bounds(took, interval, seconds):
    assert save_and_load.snapshot_pause(took, interval) == pytest.approx(seconds)


async def test_a_change_is_saved_long_before_the_interval_is_over(start_harness, monkeypatch):
    monkeypatch.setattr(save_and_load, "MIN_PAUSE", 0.01)
    harness = await start_harness(interval=NEVER)
    running = asyncio.create_task(harness.snapshots.save_snapshots_periodically())
    harness.register("a", 1)
    async with asyncio.timeout(TIMEOUT):
        while SnapshotEvent.SAVED not in harness.recorded_events:
            await asyncio.sleep(0.01)
    running.cancel()


async def test_removals_are_written_to_the_journal_at_the_end_of_the_loop_iteration(start_harness, tmp_path):
    harness = await start_harness()
    harness.register("a", 1, 2)
    assert await harness.snapshots.save_snapshot()
    # The test does not call flush_journal.
    harness.catalog.registrations.deregister_entries(LeaseId("a"), [a_ref(1, **address_of("a"))], 0.0)
    for event in take_events(harness.catalog):
        harness.snapshots.record_catalog_event(event)
    await asyncio.sleep(0)
    assert on_disk(tmp_path) == [("a", 2)]


async def test_a_removal_is_in_the_journal_before_its_response(start, tmp_path):
    server = (await start()).server
    server.registry.apply(
        lambda c, now: c.registrations.attach_lease(
            LeaseId("a"), kind=LeaseKind.SESSION, term=0, holder="a", now=now
        )
    )
    server.registry.apply(
        lambda c, now: c.registrations.register_entries(LeaseId("a"), [an_entry(1), an_entry(2)], now)
    )
    assert await server.snapshots.save_snapshot()
    # There is no await between the command and the assertion, so no background task can flush.
    server.registry.apply(lambda c, now: c.registrations.deregister_entries(LeaseId("a"), [a_ref(1)], now))
    assert on_disk(tmp_path) == [("a", 2)]


async def test_removals_are_batched_into_one_write(start_harness, monkeypatch):
    harness = await start_harness()
    harness.register("a", *range(1, 100))
    writes = []
    write = os.write
    monkeypatch.setattr(os, "write", lambda fd, data: writes.append(len(data)) or write(fd, data))
    harness.do(lambda c: c.pod_removal.mark_pods_terminating([f"pod-{n}" for n in range(100)], 0.0))
    assert len(writes) == 1


# --- Unusable files ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "truncated"),
        (b"ELF or so", "foreign"),
        (b"RLBKSNAP\xff\xff and more", "future_version"),
        (b"RLBKSNAP\x00\x01" + bytes(50), "damaged"),
    ],
)
async def test_an_unusable_snapshot_is_renamed_and_logged_once(
    start_harness, tmp_path, monkeypatch, data, reason
):
    lines = []
    monkeypatch.setattr(
        save_and_load.log, "warning", lambda event, **fields: lines.append((event, fields)), raising=False
    )
    (tmp_path / "snapshot").write_bytes(data)
    harness = await start_harness()
    assert harness.registered == []
    assert harness.recorded_events == [SnapshotEvent.SET_ASIDE, SnapshotEvent.NO_SNAPSHOT]
    ((event, fields),) = lines
    assert event == "set_aside"
    assert fields["file"] == str(tmp_path / "snapshot")
    assert fields["reason"] == reason
    assert "snapshot.damaged-1" in fields["detail"]
    assert (tmp_path / "snapshot.damaged-1").read_bytes() == data
    harness.register("a", 1)
    assert await harness.snapshots.save_snapshot()
    assert on_disk(tmp_path) == [("a", 1)]


async def test_snapshot_with_any_corrupted_byte_is_discarded_entirely(start_harness, tmp_path):
    harness = await start_harness()
    harness.register("a", 1, 2)
    harness.register("b", 3)
    assert await harness.snapshots.save_snapshot()
    good = (tmp_path / "snapshot").read_bytes()
    for place in range(len(good)):
        bad = bytearray(good)
        bad[place] ^= 1 << place % 8
        (tmp_path / "snapshot").write_bytes(bad)
        loaded = SnapshotDirectory(tmp_path).load_files(WALL)
        assert loaded.state.writes == []
        assert [note.event for note in loaded.problems] == [SnapshotEvent.SET_ASIDE]
    assert len(list(tmp_path.glob("snapshot.damaged-*"))) == durable_files.MAX_DAMAGED_FILES
    assert (tmp_path / f"snapshot.damaged-{len(good)}").exists()


async def test_torn_journal_is_applied_up_to_the_torn_entry(start_harness, tmp_path):
    harness = await start_harness()
    harness.register("a", 1, 2, 3)
    assert await harness.snapshots.save_snapshot()
    harness.deregister("a", 1)
    harness.deregister("a", 2)
    (path,) = tmp_path.glob("journal-*")
    path.write_bytes(path.read_bytes()[:-5])
    again = await start_harness()
    assert again.registered == [("a", 2), ("a", 3)]
    assert again.recorded_events == [SnapshotEvent.JOURNAL_TORN, SnapshotEvent.LOADED]
    # New removals must not be appended after the torn entry, where they would be unreadable.
    again.deregister("a", 3)
    assert (await start_harness()).registered == [("a", 2)]


async def test_a_foreign_journal_is_set_aside(start_harness, tmp_path):
    (tmp_path / "journal-3").write_bytes(b"not one of ours")
    harness = await start_harness()
    assert harness.recorded_events == [SnapshotEvent.SET_ASIDE, SnapshotEvent.NO_SNAPSHOT]
    assert (tmp_path / "journal.damaged-1").exists()


async def test_half_written_files_are_cleaned_up(start_harness, tmp_path):
    (tmp_path / "snapshot.tmp").write_bytes(b"half")
    await start_harness()
    assert not (tmp_path / "snapshot.tmp").exists()


async def test_unreadable_snapshot_is_set_aside_and_next_save_succeeds(start_harness, tmp_path):
    (tmp_path / "snapshot").mkdir()
    harness = await start_harness()
    assert harness.recorded_events == [SnapshotEvent.UNREADABLE, SnapshotEvent.NO_SNAPSHOT]
    assert (tmp_path / "snapshot.damaged-1").is_dir()
    harness.register("a", 1)
    assert await harness.snapshots.save_snapshot()


# --- Disk failures -------------------------------------------------------------------------------------


def fail_syscall(monkeypatch, name, error=errno.ENOSPC):
    """Make a system call fail until the ``failing`` key of the returned dictionary is set to False."""
    real = getattr(os, name)
    state = {"failing": True}

    def call(*arguments, **options):
        if state["failing"]:
            raise OSError(error, os.strerror(error))
        return real(*arguments, **options)

    monkeypatch.setattr(os, name, call)
    return state


@pytest.mark.parametrize("name", ["open", "write", "fsync"])
async def test_a_failing_disk_is_logged_once_counted_and_tried_again(
    start_harness, tmp_path, monkeypatch, name
):
    lines = []
    monkeypatch.setattr(
        save_and_load.log, "error", lambda event, **fields: lines.append(event), raising=False
    )
    harness = await start_harness()
    harness.register("a", 1, 2)
    assert await harness.snapshots.save_snapshot()
    disk = fail_syscall(monkeypatch, name)
    for _ in range(3):
        assert not await harness.snapshots.save_snapshot()
    assert lines == ["save_failed"]
    assert harness.recorded_events.count(SnapshotEvent.SAVE_FAILED) == 3
    disk["failing"] = False
    # The previous snapshot and its journals remain valid until a save succeeds.
    harness.deregister("a", 1)
    assert on_disk(tmp_path) == [("a", 2)]
    assert not list(tmp_path.glob("*.tmp"))
    assert await harness.snapshots.save_snapshot()
    assert on_disk(tmp_path) == [("a", 2)]
    assert len(list(tmp_path.glob("journal-*"))) <= 1


async def test_a_hanging_disk_does_not_stop_the_registry(start_harness, tmp_path, monkeypatch):
    """Writes hang, for example, while the file system is frozen for a volume snapshot."""
    harness = await start_harness()
    harness.register("a", 1, 2, 3)
    assert await harness.snapshots.save_snapshot()
    disk_responds, write = threading.Event(), os.write
    monkeypatch.setattr(os, "write", lambda *arguments: disk_responds.wait(TIMEOUT) and write(*arguments))
    harness.deregister("a", 1)
    harness.deregister("a", 2)
    assert harness.recorded_events.count(SnapshotEvent.JOURNAL_FAILED) == 2
    disk_responds.set()
    assert await harness.snapshots.save_snapshot()
    assert on_disk(tmp_path) == [("a", 3)]


async def test_failed_journal_write_triggers_an_immediate_snapshot(start_harness, tmp_path, monkeypatch):
    monkeypatch.setattr(save_and_load, "MIN_PAUSE", 0.01)
    harness = await start_harness(interval=NEVER)
    harness.register("a", 1, 2)
    assert await harness.snapshots.save_snapshot()
    disk = fail_syscall(monkeypatch, "write")
    harness.deregister("a", 1)
    assert SnapshotEvent.JOURNAL_FAILED in harness.recorded_events
    disk["failing"] = False
    assert on_disk(tmp_path) == [("a", 1), ("a", 2)]
    running = asyncio.create_task(harness.snapshots.save_snapshots_periodically())
    async with asyncio.timeout(TIMEOUT):
        while harness.recorded_events.count(SnapshotEvent.SAVED) < 2:
            await asyncio.sleep(0.01)
    running.cancel()
    assert on_disk(tmp_path) == [("a", 2)]


async def test_partial_journal_append_is_rolled_back(start_harness, tmp_path, monkeypatch):
    harness = await start_harness()
    harness.register("a", 1, 2, 3)
    assert await harness.snapshots.save_snapshot()
    harness.deregister("a", 1)
    write = os.write
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda fd, data: write(fd, data[:10]))
        harness.deregister("a", 2)
    assert SnapshotEvent.JOURNAL_FAILED in harness.recorded_events
    harness.deregister("a", 3)
    assert on_disk(tmp_path) == [("a", 2)]


async def test_long_journal_triggers_a_snapshot_and_is_limited_in_size(start_harness, tmp_path, monkeypatch):
    monkeypatch.setattr(save_and_load, "LONG_JOURNAL", 2_000)
    monkeypatch.setattr(save_and_load, "MAX_JOURNALS", 5_000)
    harness = await start_harness()
    await harness.snapshots.save_snapshot()
    disk = fail_syscall(monkeypatch, "fsync")
    for n in range(1000):
        harness.do(lambda c, n=n: c.pod_removal.mark_pods_terminating([f"pod-{n}"], 0.0))
        if n % 20 == 0:
            assert not await harness.snapshots.save_snapshot()
    assert sum(path.stat().st_size for path in tmp_path.glob("journal-*")) <= 5_000
    assert harness.snapshots._save_requested.is_set() is False, (
        "no early snapshot should be requested while the disk is failing"
    )
    disk["failing"] = False
    assert await harness.snapshots.save_snapshot()
    for n in range(100):
        harness.do(lambda c, n=n: c.pod_removal.mark_pods_terminating([f"other-{n}"], 0.0))
    assert harness.snapshots._save_requested.is_set()
    harness.snapshots.flush_journal()
    assert len(SnapshotDirectory(tmp_path).load_files(WALL).state.pods) == 1100


async def test_periodic_saving_survives_an_unexpected_exception(start_harness, monkeypatch):
    monkeypatch.setattr(save_and_load, "MIN_PAUSE", 0.01)
    harness = await start_harness(interval=0.01)
    leases = harness.snapshots.leases
    calls = []

    def wrong():
        calls.append(1)
        if len(calls) == 1:
            raise KeyError("a mistake")
        return leases()

    harness.snapshots.leases = wrong
    running = asyncio.create_task(harness.snapshots.save_snapshots_periodically())
    harness.register("a", 1)
    async with asyncio.timeout(TIMEOUT):
        while SnapshotEvent.SAVED not in harness.recorded_events:
            await asyncio.sleep(0.01)
    running.cancel()
    assert SnapshotEvent.SAVE_FAILED in harness.recorded_events


async def test_canceled_save_keeps_the_previous_snapshot_and_is_redone_on_close(start_harness, tmp_path):
    harness = await start_harness()
    harness.register("a", 1)
    assert await harness.snapshots.save_snapshot()
    harness.register("b", 2)
    reached = asyncio.Event()
    leases = harness.snapshots.leases

    def slow():
        reached.set()
        yield from leases()

    harness.snapshots.leases = slow
    saving = asyncio.create_task(harness.snapshots.save_snapshot())
    await reached.wait()
    saving.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await saving
    assert saving.cancelled()
    assert on_disk(tmp_path) == [("a", 1)]
    await harness.snapshots.close()
    assert on_disk(tmp_path) == [("a", 1), ("b", 2)]
    assert not list(tmp_path.glob("*.tmp"))


async def test_files_are_readable_by_their_owner_only(start_harness, tmp_path):
    harness = await start_harness()
    harness.register("a", 1, 2)
    await harness.snapshots.save_snapshot()
    harness.deregister("a", 1)
    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o600}


# --- Random sequences of events ------------------------------------------------------------------------

keys = st.tuples(st.sampled_from("abc"), st.integers(1, 6))
steps = st.one_of(
    st.tuples(st.just("register"), keys),
    st.tuples(st.just("deregister"), keys),
    st.tuples(st.just("release"), keys),
    st.tuples(st.just("attach"), keys),
    st.tuples(st.just("close"), st.integers(1, 6)),
    st.tuples(st.sampled_from(["save", "fail", "kill", "kill before cleaning up"]), st.none()),
)


class RestartModel:
    """Run steps, some in the middle of a snapshot, and track the instances that a restart must restore."""

    def __init__(self, directory):
        self.directory = directory
        self.closed = set()
        self.since = {}
        """For each instance, the number of snapshots started before its current registration."""
        self.count = 0
        self.kept = 0

    async def run(self, steps):
        self.steps = iter(steps)
        self.harness = await SnapshotHarness(self.directory, leases=self.leases).start()
        for step in self.steps:
            await self.step(step)
        await self.kill()

    def leases(self):
        for piece in self.harness.catalog.leases.split_lease_writes(2):
            yield piece
            step = next(self.steps, None)
            if step is not None and step[1] is not None:
                self.change(step)
            elif step is not None and step[0] == "fail":
                raise OSError(errno.EIO, "disk")

    async def step(self, step):
        if step[1] is not None:
            self.change(step)
        elif step[0].startswith("kill"):
            if step[0] != "kill":
                # Crash after the snapshot is written but before the old journals are deleted.
                self.harness.snapshots._disk.remove_old_journals = lambda before: None
                await self.save()
            await self.kill()
        else:
            await self.save()

    async def save(self):
        self.count += 1
        if await self.harness.snapshots.save_snapshot():
            self.kept = self.count

    def change(self, step):
        what, about = step
        harness = self.harness
        if what == "close":
            uid = f"pod-{about}"
            self.closed.add(uid)
            harness.do(lambda c: c.pod_removal.mark_pods_terminating([uid], 0.0))
        else:
            lease, port = about
            id_, owner = LeaseId(lease), f"pod-{port}" if port % 2 else ""
            if what == "register" and owner not in self.closed:
                harness.register(lease, port, owner=owner)
            elif what == "attach":
                harness.do(
                    lambda c: c.registrations.attach_lease(
                        id_, kind=LeaseKind.SESSION, term=0, holder=object(), now=0.0
                    )
                )
            elif (
                harness.catalog.get_lease(id_) is not None
                and harness.catalog.get_lease(id_).holder is not None
            ):
                if what == "deregister":
                    harness.deregister(lease, port, owner=owner)
                elif what == "release":
                    harness.do(lambda c: c.registrations.release_lease(id_, 0.0))
        there = set(harness.registered)
        self.since = {key: self.since.get(key, self.count) for key in there}

    async def kill(self):
        """Simulate a crash, restart from disk, and verify the restored state."""
        before = set(self.harness.registered)
        self.harness.snapshots._worker.shutdown()
        self.harness = await SnapshotHarness(self.directory, leases=self.leases).start()
        after = set(self.harness.registered)
        assert after <= before, "a removed instance was restored"
        # Every instance that has stayed registered since before the last successful snapshot began must be
        # restored.
        assert {key for key, since in self.since.items() if since < self.kept} <= after
        assert self.closed == {uid for uid in self.closed if uid in self.harness.catalog.pods}
        assert not {SnapshotEvent.SET_ASIDE, SnapshotEvent.JOURNAL_TORN, SnapshotEvent.UNREADABLE} & set(
            self.harness.recorded_events
        )
        self.since = {key: self.since[key] for key in after}


@pytest.mark.parametrize("examples", [40, pytest.param(150, marks=pytest.mark.thorough)])
def test_restart_restores_saved_instances_but_never_removed_instances(tmp_path_factory, examples):
    @settings(max_examples=examples)
    @given(steps=st.lists(steps, max_size=60))
    def check(steps):
        directory = tmp_path_factory.mktemp("life")
        asyncio.run(RestartModel(directory).run(steps))
        shutil.rmtree(directory)

    check()


# --- Killing a real process ----------------------------------------------------------------------------


@pytest.mark.thorough
def test_after_a_kill_at_any_moment_removed_instances_stay_removed(tmp_path):
    events: list[tuple[str, str, list[tuple[str, int]]]] = []

    def after(new_events):
        events.extend(new_events)
        check_recovered_snapshot(tmp_path, events)

    run_and_kill_repeatedly(tmp_path, save_and_remove, count=25, seed=random.randrange(10**6), after=after)
    assert {what for what, _, _ in events} == {"saved", "entries", "lease", "pod"}
