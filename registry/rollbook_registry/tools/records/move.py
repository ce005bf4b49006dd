"""Moves the durable records from a SQLite database to etcd and back.

Both directions can be interrupted at any point and repeated. Until the final rename, the source still holds
every record and a registry can start on it. Nothing is discarded: a database that is no longer used is
renamed, and the records in etcd are exported before a conflict is resolved against them.

Plans are made from the digests of the records, and values are copied a batch at a time (see `digests`).
"""

import contextlib
import itertools
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import NamedTuple

from rollbook.errors import Problem
from rollbook_common.files.durable_files import AtomicFile, sync_directory
from rollbook_common.program.shell_commands import format_command
from rollbook_common.program.wording import format_count
from rollbook_registry.storage.core.encryption import KeyRing
from rollbook_registry.storage.core.interface import KeyChange, RecordStore, StoreOpenError, StoreOutcome
from rollbook_registry.storage.directory_lock import lock_directory
from rollbook_registry.storage.disk_space import advise_on_space, format_mib, measure_room
from rollbook_registry.storage.etcd.core.copy_names import ETCD_COPY_FILE
from rollbook_registry.storage.generated_records import are_all_generated
from rollbook_registry.storage.move_state import (
    Baseline,
    digest_value,
    log_path,
    moved_path,
    read_baseline,
    read_marker,
    remove_marker,
    summarize_database,
    write_baseline,
    write_marker,
)
from rollbook_registry.storage.sqlite.store import RECORDS_FILE
from rollbook_registry.storage.store_identity import (
    add_installations,
    read_directory_evidence,
    read_identity,
)
from rollbook_registry.tools.records.digests import (
    IndexedStore,
    find_equivalent_keys,
    list_differing_keys,
    make_changed_problem,
)
from rollbook_registry.tools.records.export_format import ExportEncoder
from rollbook_registry.tools.records.import_plan import ImportPlan
from rollbook_registry.tools.records.move_plan import (
    Ancestry,
    MovePlan,
    Side,
    infer_ancestry,
    make_digests,
    make_pending_digests,
    name_conflicts,
    plan_move,
)

type OpenedRecords = AbstractAsyncContextManager[IndexedStore]


class Mover(NamedTuple):
    """Moves records between ``file`` and another place, which is normally etcd."""

    file: Path
    place: str
    """The name of the other place in messages."""
    prefer: Side | None
    open_file: Callable[[Path], OpenedRecords]
    report: Callable[[str], None]
    keys: KeyRing

    async def move_out(self, target: OpenedRecords, *, if_empty: bool = False) -> ImportPlan | None:
        """Move the records out of the file. Return ``None`` if ``if_empty`` prevented the move."""
        file = self.file
        with self._lock_out_registries():
            records, installations = await self._read_file_and_identity(file)
            baseline = read_baseline(file)
            async with target as other:
                existing = other.digests
                # With a baseline, the records in the target may come from an interrupted attempt.
                if if_empty and baseline is None and not are_all_generated(existing):
                    return None
                check_copy_complete(file)
                if baseline is None:
                    self._check_not_lost(existing, records)
                await self._check_same_installation(installations, other)
                plan = await self._plan(records, other, baseline)
                pending = make_pending_digests(file=records, etcd=existing, plan=plan)
                write_baseline(file, Baseline(pending, is_in_use=baseline is not None and baseline.is_in_use))
                written = sum(change.value is not None for change in plan.changes)
                done = ImportPlan(plan.changes, len(records) - written)
                if plan.changes:
                    keys = [key for key, _ in plan.changes]
                    async with self.open_file(file) as own:
                        await other.write_records(keys, own.read_value, deleted=done.deleted_keys)
                if installations:
                    await add_installations(other.store, installations)
            write_baseline(file, Baseline(make_digests(records), is_in_use=False))
            if log_path(file).exists():
                raise StoreOpenError(
                    StoreOutcome.IO_ERROR, f"cannot apply {log_path(file)}; check the free disk space"
                )
            if file.name == RECORDS_FILE:
                write_marker(file, self.place)
            file.rename(_free_moved_path(file))
            sync_directory(file.parent)
            self._warn_if_copy_cannot_fit()
        return done

    async def move_back(self, source: OpenedRecords | None) -> int | None:
        """Move the records into the file and return their number, or ``None`` if they are already there."""
        file = self.file
        with self._lock_out_registries():
            exists = file.exists()
            if not exists and log_path(file).exists() and not read_marker(file):
                raise StoreOpenError(
                    StoreOutcome.DAMAGED, f"{file} is missing, but its write-ahead log exists; move it away"
                )
            records, installations = await self._read_file_and_identity(file) if exists else ({}, ())
            baseline = read_baseline(file) if exists else None
            if baseline and baseline.is_in_use:
                return None
            async with source or contextlib.nullcontext() as other:
                if other is not None:
                    self._check_not_lost(other.digests, records)
                    await self._check_same_installation(installations, other)
                    installations = (*(await read_identity(other.store)).installations, *installations)
                elif evidence := read_directory_evidence(file.parent):
                    # There is no source store, so the loss of its records is intended. Accept the existing
                    # ID.
                    installations = (*installations, evidence.installation)
                changes = (await self._plan(records, other, baseline)).changes if exists else []
                if other is not None:
                    self._make_room_for_database()
                new, count = await self._write_new_file(other, changes, installations)
            previous = _keep_database(file) if records else None
            new.replace(file)
            if previous is not None:
                previous.rename(_free_moved_path(file))
            sync_directory(file.parent)
            remove_marker(file)
            if file.name == RECORDS_FILE:
                # The copy would be stale by the time that a registry uses etcd again.
                copy = file.with_name(ETCD_COPY_FILE)
                if source is None and copy.exists():
                    summarize_database(copy)  # This applies its log, so the renamed file is complete.
                    copy.rename(_free_moved_path(copy))
                _remove_database(copy)
        return count

    @contextlib.contextmanager
    def _lock_out_registries(self) -> Iterator[None]:
        """Keep registries from starting between the steps of a move, when the file itself is not locked."""
        with contextlib.ExitStack() as stack:
            if self.file.name in {RECORDS_FILE, ETCD_COPY_FILE}:
                try:
                    stack.enter_context(lock_directory(self.file.parent))
                except StoreOpenError as error:
                    if error.outcome is not StoreOutcome.LOCKED:
                        raise
                    text = f"{self.file} is in use by another process; stop the registry first"
                    raise StoreOpenError(error.outcome, text) from None
            yield

    async def _read_file(self, file: Path) -> Mapping[str, bytes]:
        async with self.open_file(file) as opened:
            return opened.digests

    async def _read_file_and_identity(self, file: Path) -> tuple[Mapping[str, bytes], tuple[str, ...]]:
        async with self.open_file(file) as opened:
            return opened.digests, (await read_identity(opened.store)).installations

    async def _check_same_installation(self, installations: Sequence[str], other: IndexedStore) -> None:
        stored = (await read_identity(other.store)).installations
        if installations and stored and set(stored).isdisjoint(installations) and self.prefer is None:
            raise Problem(
                "conflict",
                f"nothing was moved, because {self.file} belongs to installation {installations[0]}, but "
                f"{self.place} belongs to {stored[0]}; check --etcd-endpoints and --etcd-prefix. To merge "
                "the two, use --prefer sqlite or --prefer etcd (with Helm, set store.etcd.prefer)",
            )

    async def _plan(
        self, records: Mapping[str, bytes], other: IndexedStore | None, baseline: Baseline | None
    ) -> MovePlan:
        file = self.file
        existing = other.digests if other is not None else {}
        if baseline is not None:
            ancestry = Ancestry(baseline.digests)
        else:
            ancestry = infer_ancestry(
                file=records,
                etcd=existing,
                moved=await self._read_file(moved_path(file)) if moved_path(file).exists() else None,
                used_etcd=file.name == ETCD_COPY_FILE
                or (
                    file.name == RECORDS_FILE
                    and summarize_database(file.with_name(ETCD_COPY_FILE)).records > 0
                ),
            )
        equivalent: set[str] = set()
        if other is not None and (differing := list_differing_keys(records, existing)):
            async with self.open_file(file) as own:
                equivalent = await find_equivalent_keys(
                    differing, read_one=own.read_value, read_other=other.read_value
                )
        plan = plan_move(
            file=records, etcd=existing, ancestry=ancestry, equivalent=equivalent, prefer=self.prefer
        )
        if lost := [unit for unit, side in plan.conflicts.items() if side == "etcd"]:
            self.report(
                f"keeping the version in {self.place} of {name_conflicts(lost)}; the other version remains "
                f"in {moved_path(file)}"
            )
        if won := [unit for unit, side in plan.conflicts.items() if side == "sqlite"]:
            saved = await _export_next_to(file, other, plan, self.keys)
            self.report(
                f"keeping the version in {file} of {name_conflicts(won)}; the replaced records are exported "
                f"to {saved}"
            )
        return plan

    def _check_not_lost(self, existing: Mapping[str, bytes], records: Mapping[str, bytes]) -> None:
        """Reject the move if etcd is empty but previously held more records than the file contains."""
        if self.file.name != RECORDS_FILE or not are_all_generated(existing):
            return
        copy = self.file.with_name(ETCD_COPY_FILE)
        last = copy if copy.exists() else moved_path(self.file)
        known = summarize_database(last)
        if not known.is_unused and known.records > len(records):
            command = format_command(t"rollbook-records move {last}")
            raise Problem(
                "conflict",
                f"{self.place} has no records, but {last} has {format_count(known.records, 'record')}; check "
                f"--etcd-endpoints and --etcd-prefix. If etcd has lost its data, restore it with "
                f"`{command}` (with Helm, set store.etcd.moved=true)",
            )

    def _warn_if_copy_cannot_fit(self) -> None:
        directory, size = self.file.parent, moved_path(self.file).stat().st_size
        copy = directory / ETCD_COPY_FILE
        needed = size - (copy.stat().st_size if copy.exists() else 0)
        if self.file.name in {RECORDS_FILE, ETCD_COPY_FILE} and measure_room(directory) < needed:
            self.report(
                f"warning: {directory} has no room for the local copy of etcd (about {format_mib(size)}). "
                "The registry works without it, but has no records if it starts while etcd is down; "
                f"{advise_on_space(directory)}"
            )

    def _make_room_for_database(self) -> None:
        """Delete the local copy of etcd early if the new database would not fit next to it.

        The move would delete the copy anyway. This is safe only if the records come from elsewhere, and if
        the marker can take over the job of stopping a registry that starts after an interruption.
        """
        file, copy = self.file, self.file.with_name(ETCD_COPY_FILE)
        is_source = Path(self.place).resolve() == copy.resolve()
        if file.name != RECORDS_FILE or file.exists() or is_source or not copy.exists():
            return
        if measure_room(file.parent) < copy.stat().st_size:
            if not read_marker(file):
                write_marker(file, self.place)
            _remove_database(copy)

    async def _write_new_file(
        self, other: IndexedStore | None, changes: Sequence[KeyChange], installations: Sequence[str]
    ) -> tuple[Path, int]:
        """Merge the other place's records with the file's ``changes``. Return the result and its count."""
        new = self.file.with_name(self.file.name + ".incoming")
        _remove_database(new)
        existing = other.digests if other is not None else {}
        wanted = dict(existing)
        for key, _ in changes:
            wanted.pop(key, None)
        kept = [key for key, digest in changes if digest is not None]
        count = len(wanted) + len(kept)
        try:
            async with self.open_file(new) as target:
                if other is not None:
                    await _copy_records(source=other.store, target=target.store, wanted=wanted)
                if kept:
                    async with self.open_file(self.file) as own:
                        await target.write_records(kept, own.read_value)
                if installations:
                    await add_installations(target.store, installations)
            write_baseline(new, Baseline(make_digests(existing), is_in_use=True))
            if log_path(new).exists():
                raise StoreOpenError(  # noqa: TRY301  # needs the same cleanup
                    StoreOutcome.IO_ERROR, f"cannot apply {log_path(new)}; check the free disk space"
                )
        except BaseException as error:
            is_full = isinstance(error, Problem | OSError) and not measure_room(new.parent)
            _remove_database(new)
            if is_full:
                raise StoreOpenError(
                    StoreOutcome.DISK_FULL,
                    f"nothing was moved, because {new.parent} has no room for the new database ({error}); "
                    f"{advise_on_space(new.parent)}",
                ) from error
            raise
        return new, count


async def _copy_records(*, source: RecordStore, target: RecordStore, wanted: dict[str, bytes]) -> None:
    """Copy the records that have the digests in ``wanted``, which this function empties."""
    async with contextlib.aclosing(source.read_pages()) as pages:
        async for page in pages:
            batch = [record for record in page if wanted.get(record.key) == digest_value(record.value)]
            for record in batch:
                del wanted[record.key]
            if batch:
                await target.write_batch(batch)
    if wanted:
        raise make_changed_problem(next(iter(wanted)))


def _keep_database(file: Path) -> Path:
    """Back up a database that is about to be replaced, using a hard link if possible to save space.

    The backup cannot be named ``FILE.moved`` yet. After an interruption, the link would reflect all later
    writes to the database, so the next move would compare the two files and find no changes.
    """
    path = _find_unused_path(file.with_name(f"{moved_path(file).name}.previous"))
    try:
        path.hardlink_to(file)
    except OSError:
        shutil.copy2(file, path)
    return path


def check_copy_complete(file: Path) -> None:
    """Reject a local copy of etcd that a registry has not finished filling."""
    if file.name == ETCD_COPY_FILE and (copy := summarize_database(file)).records and not copy.origin:
        raise Problem(
            "conflict", f"{file} is an incomplete copy of etcd; use the copy of another replica, or a backup"
        )


def _remove_database(file: Path) -> None:
    for path in (log_path(file), file):
        path.unlink(missing_ok=True)


def _find_unused_path(path: Path) -> Path:
    numbered = (path.with_name(f"{path.name}-{number}") for number in itertools.count(1))
    return next(one for one in numbered if not one.exists())


def _free_moved_path(file: Path) -> Path:
    """Return the path ``FILE.moved``. If that file already exists, rename it with a numeric suffix first."""
    moved = moved_path(file)
    if moved.exists():
        moved.rename(_find_unused_path(moved))
    return moved


async def _export_next_to(file: Path, other: IndexedStore | None, plan: MovePlan, keys: KeyRing) -> Path:
    path = _find_unused_path(file.with_name(file.name + ".replaced"))
    encoder = ExportEncoder(keys)
    with AtomicFile(path) as export:
        if other is not None:
            async for key, value in other.read_values(sorted(key for key, _ in plan.changes)):
                if value is not None:
                    export.write_chunk(encoder.encode_record(key, value))
        export.write_chunk(encoder.encode_closing_line())
    return path
