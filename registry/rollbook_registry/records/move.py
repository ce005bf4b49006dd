"""Moves the durable records from a SQLite database to etcd and back.

Both directions can be interrupted at any point and repeated. Until the final rename, the source still holds
every record and a registry can start on it. Nothing is discarded: a database that is no longer used is
renamed, and the records in etcd are exported before a conflict is resolved against them.
"""

from __future__ import annotations

import contextlib
import itertools
import shutil
from typing import TYPE_CHECKING, NamedTuple

from rollbook._shared.program.wording import format_count
from rollbook.errors import Problem
from rollbook_registry.records.export import ImportPlan, encode_export
from rollbook_registry.records.move_plan import (
    Ancestry,
    infer_ancestry,
    make_digests,
    make_pending_digests,
    name_conflicts,
    plan_move,
)
from rollbook_registry.records.stores.etcd.local_copy import ETCD_COPY_FILE
from rollbook_registry.records.stores.interface import KeyChange, StoreOpenError, StoreOutcome
from rollbook_registry.records.stores.move_state import (
    GENERATED_KEYS,
    Baseline,
    log_path,
    moved_path,
    read_baseline,
    read_marker,
    remove_marker,
    summarize_database,
    write_baseline,
    write_marker,
)
from rollbook_registry.records.stores.sqlite import RECORDS_FILE
from rollbook_registry.snapshots.files import AtomicFile, lock_directory, sync_directory

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping
    from contextlib import AbstractAsyncContextManager
    from pathlib import Path

    from rollbook_registry.records.move_plan import MovePlan, Side
    from rollbook_registry.records.stores.interface import RecordStore

    OpenedRecords = AbstractAsyncContextManager[tuple[RecordStore, dict[str, bytes]]]


class Mover(NamedTuple):
    """Moves records between ``file`` and another place, which is normally etcd."""

    file: Path
    place: str
    """The name of the other place in messages."""
    prefer: Side | None
    open_file: Callable[[Path], OpenedRecords]
    apply_plan: Callable[[RecordStore, ImportPlan, Mapping[str, bytes]], Awaitable[None]]
    report: Callable[[str], None]

    async def move_out(self, target: OpenedRecords, *, if_empty: bool = False) -> ImportPlan | None:
        """Move the records out of the file. Return ``None`` if ``if_empty`` prevented the move."""
        file = self.file
        with self._lock_out_registries():
            records = await self._read_file(file)
            baseline = read_baseline(file)
            async with target as (store, existing):
                # With a baseline, the records in the target may come from an interrupted attempt.
                if if_empty and baseline is None and not GENERATED_KEYS.issuperset(existing):
                    return None
                check_copy_complete(file)
                if baseline is None:
                    self._check_not_lost(existing, records)
                plan = await self._plan(records, existing, baseline)
                pending = make_pending_digests(file=records, etcd=existing, plan=plan)
                write_baseline(file, Baseline(pending, is_in_use=baseline is not None and baseline.is_in_use))
                written = sum(change.value is not None for change in plan.changes)
                done = ImportPlan(plan.changes, len(records) - written)
                await self.apply_plan(store, done, existing)
            write_baseline(file, Baseline(make_digests(records), is_in_use=False))
            if log_path(file).exists():
                raise StoreOpenError(
                    StoreOutcome.IO_ERROR, f"cannot apply {log_path(file)}; check the free disk space"
                )
            if file.name == RECORDS_FILE:
                write_marker(file, self.place)
            file.rename(_free_moved_path(file))
            sync_directory(file.parent)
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
            records = await self._read_file(file) if exists else {}
            baseline = read_baseline(file) if exists else None
            if baseline and baseline.is_in_use:
                return None
            existing: dict[str, bytes] = {}
            if source is not None:
                async with source as (_, found):
                    existing = dict(found)
                self._check_not_lost(existing, records)
            changes = (await self._plan(records, existing, baseline)).changes if exists else []
            merged = {k: value for k, value in (existing | dict(changes)).items() if value is not None}
            new = await self._write_new_file(merged, Baseline(make_digests(existing), is_in_use=True))
            if records:
                shutil.copy2(file, _free_moved_path(file))
            new.replace(file)
            sync_directory(file.parent)
            remove_marker(file)
            if file.name == RECORDS_FILE:
                # The copy would be stale by the time that a registry uses etcd again.
                copy = file.with_name(ETCD_COPY_FILE)
                if source is None and copy.exists():
                    summarize_database(copy)  # This applies its log, so the renamed file is complete.
                    copy.rename(_free_moved_path(copy))
                _remove_database(copy)
        return len(merged)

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

    async def _read_file(self, file: Path) -> dict[str, bytes]:
        async with self.open_file(file) as (_, records):
            return records

    async def _plan(
        self, records: Mapping[str, bytes], existing: Mapping[str, bytes], baseline: Baseline | None
    ) -> MovePlan:
        file = self.file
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
        plan = plan_move(file=records, etcd=existing, ancestry=ancestry, prefer=self.prefer)
        if lost := [unit for unit, side in plan.conflicts.items() if side == "etcd"]:
            self.report(
                f"keeping the version in {self.place} of {name_conflicts(lost)}; the other version remains "
                f"in {moved_path(file)}"
            )
        if won := [unit for unit, side in plan.conflicts.items() if side == "sqlite"]:
            saved = _export_next_to(file, existing, plan)
            self.report(
                f"keeping the version in {file} of {name_conflicts(won)}; the replaced records are exported "
                f"to {saved}"
            )
        return plan

    def _check_not_lost(self, existing: Mapping[str, bytes], records: Mapping[str, bytes]) -> None:
        """Reject an empty etcd if it had more records than the file has, because those would be lost."""
        if self.file.name != RECORDS_FILE or not GENERATED_KEYS.issuperset(existing):
            return
        copy = self.file.with_name(ETCD_COPY_FILE)
        last = copy if copy.exists() else moved_path(self.file)
        known = summarize_database(last)
        if not known.is_unused and known.records > len(records):
            raise Problem(
                "conflict",
                f"{self.place} has no records, but {last} has {format_count(known.records, 'record')}; check "
                f"--etcd-endpoints and --etcd-prefix. If etcd has lost its data, restore it with "
                f"`rollbook-records move {last}` (with Helm, set store.etcd.moved=true)",
            )

    async def _write_new_file(self, records: Mapping[str, bytes], baseline: Baseline) -> Path:
        new = self.file.with_name(self.file.name + ".incoming")
        _remove_database(new)
        try:
            async with self.open_file(new) as (store, _):
                await self.apply_plan(store, ImportPlan([*map(KeyChange._make, records.items())], 0), {})
            write_baseline(new, baseline)
            if log_path(new).exists():
                raise StoreOpenError(  # noqa: TRY301  # needs the same cleanup
                    StoreOutcome.IO_ERROR, f"cannot apply {log_path(new)}; check the free disk space"
                )
        except BaseException:
            _remove_database(new)
            raise
        return new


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
    """Return the path ``FILE.moved``, after giving any earlier file of that name a number."""
    moved = moved_path(file)
    if moved.exists():
        moved.rename(_find_unused_path(moved))
    return moved


def _export_next_to(file: Path, existing: Mapping[str, bytes], plan: MovePlan) -> Path:
    path = _find_unused_path(file.with_name(file.name + ".replaced"))
    export = AtomicFile(path)
    try:
        for line in encode_export({key: existing[key] for key, _ in plan.changes if key in existing}):
            export.write_chunk(line)
        export.commit_file()
    finally:
        export.discard_file()
    return path
