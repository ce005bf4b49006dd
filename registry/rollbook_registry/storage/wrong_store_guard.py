"""Stops a registry from starting on one store while its records are in another.

An empty registry is worse than one that is down. Clients keep their cached data during an outage, but they
take a 404 as proof that a configuration has been deleted.

These checks run before the store opens, so they also protect the local copy of etcd. Once it is open, its
identity is compared as well (see `store_identity`).

An existing directory can lack the marker and the baseline of its move (see `move_state`). In that case, the
checks rely on the renamed database, the local copy of etcd, and on which of the files was written last.
"""

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog

from rollbook_common.program.shell_commands import format_command
from rollbook_registry.storage.core.encryption import RESERVED_KEYS
from rollbook_registry.storage.core.interface import RecordStore, StoreOpenError, StoreOutcome, StoreState
from rollbook_registry.storage.etcd.core.copy_names import ETCD_COPY_FILE
from rollbook_registry.storage.generated_records import IDENTITY_KEY, is_generated
from rollbook_registry.storage.move_state import (
    DatabaseSummary,
    describe_etcd,
    digest_value,
    moved_path,
    read_marker,
    summarize_database,
    write_marker,
)
from rollbook_registry.storage.settings import StorageSettings
from rollbook_registry.storage.sqlite.store import RECORDS_FILE, SqliteStore

log = structlog.get_logger("rollbook.registry")

GUIDE: Final = "docs/guides/change-topology.md"


def check_start_without_etcd(settings: StorageSettings) -> None:
    """Raise `StoreOpenError` if the records are known to be in etcd."""
    file = settings.data_dir / RECORDS_FILE
    place = find_other_place(file)
    if place:
        move_back = format_command(t"rollbook-records move-back {file}")
        raise StoreOpenError(
            StoreOutcome.REFUSED,
            f"the durable records were moved from {file} to {place}, so this registry would start without "
            "them; set --etcd-endpoints again (with Helm, roll back to the last revision that used etcd). To "
            f"return to SQLite, run `{move_back}` (with Helm, set "
            f"store.etcd.moveBack=true), as described in {GUIDE}",
        )


def find_other_place(file: Path) -> str:
    """Return the location that a database's records were moved to, or an empty string if it is usable."""
    if not file.exists() and (place := read_marker(file)):
        return place
    moved_file, copy_file = moved_path(file), file.with_name(ETCD_COPY_FILE)
    if not moved_file.exists() and not copy_file.exists():
        return ""
    own, copy = summarize_database(file), summarize_database(copy_file)
    if not file.exists():
        is_elsewhere = copy.records > 0 or moved_file.exists()
    elif own.is_in_use or not own.modified_at:  # If the file is unreadable, the store explains why.
        is_elsewhere = False
    elif own.is_unused:
        is_elsewhere = not (copy.is_unused and summarize_database(moved_file).is_unused)
    else:
        is_elsewhere = not copy.is_unused and copy.modified_at > own.modified_at
        if not is_elsewhere:
            # The file has been written since the move, perhaps by a deliberate import, so it stays usable.
            move_back = format_command(t"rollbook-records move-back {file}")
            log.warning(
                "records_may_be_in_etcd",
                file=str(file),
                effect="this registry has used etcd before, and records that exist only there are not "
                f"served; to merge them, run `{move_back}`",
            )
    return _describe_origin(copy) if is_elsewhere else ""


def _describe_origin(copy: DatabaseSummary) -> str:
    return f"etcd (prefix {copy.origin.removeprefix('etcd ')})" if copy.origin else "etcd"


class EtcdLocationCheck:
    """The check for a registry that uses etcd. ``make_etcd_store`` must return a store without a copy."""

    def __init__(self, settings: StorageSettings, make_etcd_store: Callable[[], RecordStore]) -> None:
        self._settings = settings
        self._make_etcd_store = make_etcd_store

    async def check_before_opening(self) -> bool:
        """Raise `StoreOpenError` if the records are in the SQLite database or in a different etcd.

        Returns:
            Whether the local copy shows that etcd should have records.
        """
        copy = await asyncio.to_thread(summarize_database, self._settings.data_dir / ETCD_COPY_FILE)
        await self._check_location(copy)
        return copy.has_lasting_records

    async def mark_records_in_etcd(self) -> None:
        """Write the marker that stops a later start on an empty SQLite database."""
        settings = self._settings
        file = settings.data_dir / RECORDS_FILE
        if not file.exists():
            place = describe_etcd(settings.etcd_endpoints, settings.etcd_prefix)
            try:
                await asyncio.to_thread(write_marker, file, place)
            except OSError as error:
                # The records are safe in etcd, so a full disk is no reason to stop.
                log.warning("records_marker_not_written", detail=str(error))

    async def _check_location(self, copy: DatabaseSummary) -> None:
        settings = self._settings
        file, copy_file = settings.data_dir / RECORDS_FILE, settings.data_dir / ETCD_COPY_FILE
        own = await asyncio.to_thread(summarize_database, file)
        move = format_command(t"rollbook-records move {file}")
        was_used_last = not own.is_unused and (not copy.records or own.modified_at > copy.modified_at)
        if own.is_in_use or (was_used_last and not await self._etcd_contains(file)):
            raise StoreOpenError(
                StoreOutcome.REFUSED,
                f"{file} contains {own.records} records that have not been moved to etcd; run "
                f"`{move}`, or move the file away to start without them",
            )
        if not own.is_unused:
            log.warning(
                "records_file_ignored",
                file=str(file),
                effect="only the records in etcd are served",
                remedy=f"to merge the records in the file into etcd, run `{move}`",
            )
        if copy.is_unused or not copy.origin:  # A copy without an origin is incomplete.
            return
        previous = await asyncio.to_thread(read_marker, file)
        has_new_prefix = copy.origin != f"etcd {settings.etcd_prefix}"
        has_new_address = previous and not any(url in previous for url in settings.etcd_endpoints)
        if not has_new_prefix and not has_new_address:
            return
        count = await self._count_etcd_records()
        # While etcd is down, the registry can serve its local copy only if the prefix is unchanged. With a
        # new prefix, it would discard the copy.
        if count == 0 or (count is None and has_new_prefix):
            previous = previous or _describe_origin(copy)
            move = format_command(t"rollbook-records move {copy_file}")
            raise StoreOpenError(
                StoreOutcome.REFUSED,
                f"this registry last stored {copy.records} records in {previous}, but the configured etcd "
                f"{'has none' if count == 0 else 'did not respond'} under the prefix {settings.etcd_prefix}; "
                "check --etcd-endpoints and --etcd-prefix. To take the records along, run "
                f"`{move}` with the registry's settings (with Helm, set "
                "store.etcd.moved=true). To start without them, delete that file, and run "
                "`rollbook-records accept-store`",
            )

    async def _count_etcd_records(self) -> int | None:
        """Count the records in etcd, excluding generated ones. Return ``None`` if etcd does not respond."""
        found = await _read_digests(self._make_etcd_store())
        return None if found is None else sum(not is_generated(key) for key in found)

    async def _etcd_contains(self, file: Path) -> bool:
        """Return whether etcd responds and contains every record of a database."""
        wanted = await _read_digests(SqliteStore(file)) or {}
        found = await _read_digests(self._make_etcd_store())
        return found is not None and wanted.items() <= found.items()


async def _read_digests(store: RecordStore) -> dict[str, bytes] | None:
    found: dict[str, bytes] = {}
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(store.close)
        await store.open_store(lambda changes: found.update((c.key, digest_value(c.value)) for c in changes))
        for key in (IDENTITY_KEY, *RESERVED_KEYS):
            found.pop(key, None)
        return found if store.state is StoreState.CURRENT else None
