"""The etcd store of a registry, which checks where the records are before it opens."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

import structlog

from rollbook_registry.storage.core.interface import StoreState
from rollbook_registry.storage.etcd.local_copy import ETCD_COPY_FILE
from rollbook_registry.storage.etcd.space_monitor import MonitoredEtcdStore
from rollbook_registry.storage.etcd.store import EtcdStore
from rollbook_registry.storage.generated_records import is_generated
from rollbook_registry.storage.location_checks import check_start_with_etcd
from rollbook_registry.storage.move_state import (
    describe_etcd,
    digest_value,
    summarize_database,
    write_marker,
)
from rollbook_registry.storage.sqlite.store import RECORDS_FILE, SqliteStore

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from rollbook_registry.app.settings import RegistrySettings
    from rollbook_registry.storage.core.interface import KeyChange, RecordStore, StoreOutcome

log = structlog.get_logger("rollbook.registry")


class CheckedEtcdStore(MonitoredEtcdStore):
    def __init__(self, settings: RegistrySettings, count_outcome: Callable[[StoreOutcome], None]) -> None:
        super().__init__(
            settings.etcd_access,
            maintains=settings.etcd_maintenance,
            ordinal=settings.replica_ordinal,
            prefix=settings.etcd_prefix,
            directory=settings.data_dir,
            timeout=settings.store_timeout,
            answer_timeout=settings.etcd_timeout,
            check_interval=settings.etcd_look_interval,
            start_wait=settings.etcd_start_wait,
            count_outcome=count_outcome,
        )
        self._settings = settings

    async def open_store(self, sink: Callable[[Sequence[KeyChange]], None] | None) -> None:
        settings = self._settings
        copy = await asyncio.to_thread(summarize_database, settings.data_dir / ETCD_COPY_FILE)
        await check_start_with_etcd(
            settings, copy=copy, count_etcd_records=self._count_records, etcd_contains=self._contains
        )
        self._watcher.expects_records = copy.has_lasting_records
        await super().open_store(sink)
        file = settings.data_dir / RECORDS_FILE
        if self.state is StoreState.CURRENT and not file.exists():
            place = describe_etcd(settings.etcd_endpoints, settings.etcd_prefix)
            try:
                await asyncio.to_thread(write_marker, file, place)
            except OSError as error:
                # The records are safe in etcd, so a full disk is no reason to stop.
                log.warning("records_marker_not_written", detail=str(error))

    async def _count_records(self) -> int | None:
        found = await _read_digests(make_etcd_store_without_copy(self._settings))
        return None if found is None else sum(not is_generated(key) for key in found)

    async def _contains(self, file: Path) -> bool:
        wanted = await _read_digests(SqliteStore(file)) or {}
        found = await _read_digests(make_etcd_store_without_copy(self._settings))
        return found is not None and wanted.items() <= found.items()


def make_etcd_store_without_copy(settings: RegistrySettings) -> EtcdStore:
    return EtcdStore(
        settings.etcd_access,
        prefix=settings.etcd_prefix,
        directory=None,
        timeout=settings.store_timeout,
        answer_timeout=settings.etcd_timeout,
        start_wait=settings.etcd_start_wait,
    )


async def _read_digests(store: RecordStore) -> dict[str, bytes] | None:
    found: dict[str, bytes] = {}
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(store.close)
        await store.open_store(lambda changes: found.update((c.key, digest_value(c.value)) for c in changes))
        return found if store.state is StoreState.CURRENT else None
