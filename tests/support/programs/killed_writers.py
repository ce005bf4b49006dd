"""Kills processes while they write to a directory, and collects what they reported through a pipe.

They are forked from a server that has imported everything once, so a hundred of them take seconds.
"""

import asyncio
import itertools
import multiprocessing
import random
import resource
import time
from pathlib import Path

from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook.model.identifiers import LeaseId
from rollbook_registry.discovery.snapshots.save_and_load import (
    SnapshotDirectory,
    SnapshotEvent,
    SnapshotManager,
)
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import LeaseKind
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.sqlite.store import SqliteStore

CONTEXT = multiprocessing.get_context("forkserver")
# Preload only installed modules, because the test directories are not on the fork server's path.
CONTEXT.set_forkserver_preload(
    [
        "rollbook_registry.storage.sqlite.store",
        "rollbook_registry.discovery.snapshots.save_and_load",
        "rollbook_registry.naming",
    ]
)


def run_and_kill_repeatedly(directory, doing, *, count, seed, after=lambda told: None):
    """Repeatedly run a function in a subprocess and kill it at a random time.

    Args:
        directory: The directory that the function writes to.
        doing: The function. It receives the directory, the run number, and a callback to report progress.
        count: The number of runs.
        seed: The random seed for the timing of the kills.
        after: Called after each kill with the reports from that run.
    """
    print("kill timing seed:", seed)
    rng = random.Random(seed)
    for life in range(count):
        ours, theirs = CONTEXT.Pipe(duplex=False)
        process = CONTEXT.Process(target=_run_writer, args=(doing, directory, life, theirs), daemon=True)
        process.start()
        theirs.close()
        told = [ours.recv() for _ in range(rng.randrange(1, 40))]
        # Usually wait a little, so that the kill does not always directly follow a report.
        if rng.random() < 0.7:
            process.join(rng.random() * 0.01)
        process.kill()
        process.join()
        assert process.exitcode == -9, f"seed {seed}: the writer exited before it was killed"
        # Collect the reports that are still in the pipe.
        while True:
            try:
                told.append(ours.recv())
            except EOFError:
                break
        after(told)


def _run_writer(doing, directory, life, pipe):
    doing(Path(directory), life, pipe.send)


def write_batches(directory, life, tell):
    """Write from three concurrent tasks. Each batch adds two records and moves a marker."""

    async def write(store, writer):
        for n in range(1_000_000):
            name = f"{life}/{writer}"
            marks = [KeyChange(f"{name}/mark{n}", b"")] + (
                [KeyChange(f"{name}/mark{n - 1}", None)] if n else []
            )
            await store.write_batch(
                [KeyChange(f"{name}/a{n}", b"v" * 50), KeyChange(f"{name}/b{n}", b"v" * 50), *marks]
            )
            tell((life, writer, n))

    async def main():
        store = SqliteStore(directory / "rollbook.db")
        await store.open_store(lambda changes: None)
        await asyncio.gather(*(write(store, writer) for writer in range(3)))

    asyncio.run(main())


def run_in_subprocess(doing, *arguments):
    """Run a function in a separate process, and return its result."""
    ours, theirs = CONTEXT.Pipe(duplex=False)
    process = CONTEXT.Process(target=_report, args=(doing, arguments, theirs), daemon=True)
    process.start()
    theirs.close()
    result = ours.recv()
    process.join()
    return result


def _report(doing, arguments, pipe):
    pipe.send(doing(*arguments))


def write_on_a_small_disk(directory):
    """Write past a file size limit, then lift it. Return each write's outcome and the committed records."""
    limit = 300_000

    async def main():
        memory = {}
        store = SqliteStore(directory / "rollbook.db")
        await store.open_store(memory.update)
        outcomes = []
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
        for n in range(200):
            if n == 150:
                resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
            try:
                await store.write_batch([KeyChange(f"k{n}", b"v" * 4000), KeyChange(f"l{n}", b"v" * 4000)])
                outcomes.append("committed")
            except Problem as problem:
                outcomes.append(problem.code)
        await store.close()
        return outcomes, memory

    return asyncio.run(main())


def make_snapshot_manager(catalog, directory, **options):
    defaults = {
        "interval": 3600.0,
        "boot": "boot",
        "ordinal": 0,
        "leases": catalog.leases.split_lease_writes,
        "pods": lambda: catalog.pods.iterate_pod_records(0.0),
        "wall": time.time,
    }
    return SnapshotManager(directory, **{**defaults, **options})


def save_and_remove(directory, life, tell):
    """Register and remove instances while saving snapshots. Report each completed save and removal."""
    rng = random.Random(life)
    catalog = Catalog(ExpiryTimings())
    manager = make_snapshot_manager(catalog, directory)

    def done():
        for event in catalog.take_combined_events():
            manager.record_catalog_event(event)
        manager.flush_journal()

    def fill(lease):
        id_ = LeaseId(lease)
        catalog.registrations.attach_lease(id_, kind=LeaseKind.SESSION, term=0, holder=lease, now=0.0)
        pod = f"pod-{lease}"
        for n in range(20):
            owner = pod if n < 3 else ""
            catalog.registrations.register_entries(
                id_, [Entry(service=lease, ip="10.0.0.1", port=n + 1, owner=owner)], 0.0
            )
        done()

    async def save():
        for n in itertools.count():
            assert await manager.save_snapshot()
            tell(("saved", n, []))

    async def remove():
        for n in itertools.count():
            lease = f"{life}-{n}"
            fill(lease)
            await asyncio.sleep(0)
            old = f"{life}-{n - rng.randrange(1, 4)}"
            held = catalog.get_lease(LeaseId(old))
            if held is None:
                continue
            refs = list(held.entries)
            what = rng.choice(["entries", "lease", "pod"])
            if what == "entries":
                gone = rng.sample(refs, len(refs) // 2)
                catalog.registrations.deregister_entries(held.id, gone, 0.0)
            elif what == "lease":
                gone = refs
                catalog.registrations.release_lease(held.id, 0.0)
            else:
                gone = [ref for ref in refs if ref.owner]
                catalog.pod_removal.mark_pods_terminating([f"pod-{old}"], 0.0)
            done()
            tell((what, old, [(ref.service, ref.port) for ref in gone]))
            await asyncio.sleep(0)

    async def main():
        saved = await manager.load_state()
        catalog.restoration.restore_leases(saved.writes, saved.pods, 0.0)
        done()
        await asyncio.gather(save(), remove())

    asyncio.run(main())


def check_batches(records, told):
    """Check that no acknowledged batch was lost and that no batch was partially applied."""
    found: dict[str, dict[str, set[int]]] = {}
    for key in records:
        life, writer, name = key.split("/")
        kind = name.rstrip("0123456789")
        found.setdefault(f"{life}/{writer}", {"a": set(), "b": set(), "mark": set()})[kind].add(
            int(name.removeprefix(kind))
        )
    for parts in found.values():
        last = max(parts["a"])
        assert parts["a"] == parts["b"] == set(range(last + 1))
        assert parts["mark"] == {last}
    for life, writer, n in told:
        assert n in found[f"{life}/{writer}"]["a"], f"lost {life}/{writer} {n}"


def check_recovered_snapshot(directory, told):
    """Check that the saved state is readable and contains none of the removed instances."""
    found = SnapshotDirectory(directory).load_files(time.time())
    assert {note.event for note in found.problems} <= {SnapshotEvent.JOURNAL_TORN}
    there = {(r.entry.service, r.entry.port) for _, w in found.state.writes for r in w.put}
    marked = {pod.uid for pod in found.state.pods}
    for what, name, gone in told:
        if what == "saved":
            assert found.state.header is not None
        else:
            assert not there & set(gone)
            if what == "pod":
                assert f"pod-{name}" in marked
