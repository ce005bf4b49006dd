"""Chooses the record store.

The registry uses etcd if it is configured, and SQLite otherwise. Several replicas cannot share a SQLite
database, so without etcd they get a store that rejects writes. Whichever store is chosen, it refuses
to open if the records are known to be in another (see `location_checks`).
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from rollbook.errors import Problem
from rollbook_registry.storage.core.interface import RecordStore, check_batch
from rollbook_registry.storage.location_checks import check_start_without_etcd
from rollbook_registry.storage.sqlite.store import RECORDS_FILE, SqliteStore, check_records_moved

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from rollbook_registry.app.settings import RegistrySettings
    from rollbook_registry.storage.core.interface import KeyChange, StoreOutcome


def make_store(
    settings: RegistrySettings, count_outcome: Callable[[StoreOutcome], None], *, replicas: int = 1
) -> RecordStore:
    if settings.etcd_endpoints:
        from rollbook_registry.storage.checked_etcd import CheckedEtcdStore  # noqa: PLC0415  # saves memory

        return CheckedEtcdStore(settings, count_outcome)
    if replicas > 1:
        return RefusingStore(
            settings,
            "cannot write durable records (persistent instances, overrides, settings, namespaces, users): "
            f"{replicas} replicas need etcd to share them; set --etcd-endpoints",
        )
    return CheckedSqliteStore(settings, count_outcome)


class CheckedSqliteStore(SqliteStore):
    """The SQLite store of a registry, which refuses to open while the records are in etcd."""

    def __init__(self, settings: RegistrySettings, count_outcome: Callable[[StoreOutcome], None]) -> None:
        super().__init__(
            settings.data_dir / RECORDS_FILE, timeout=settings.store_timeout, count_outcome=count_outcome
        )
        self._settings = settings

    async def open_store(self, sink: Callable[[Sequence[KeyChange]], None] | None) -> None:
        await asyncio.to_thread(check_start_without_etcd, self._settings)
        await super().open_store(sink)


class RefusingStore(RecordStore):
    """An empty store for several replicas without etcd. It rejects writes with the message ``reason``."""

    def __init__(self, settings: RegistrySettings, reason: str) -> None:
        super().__init__()
        self._settings = settings
        self._reason = reason

    async def open_store(self, sink: Callable[[Sequence[KeyChange]], None] | None) -> None:
        del sink
        await asyncio.to_thread(check_start_without_etcd, self._settings)
        await check_records_moved(
            self._settings.data_dir,
            remedy=(
                "several replicas cannot share this file, so set --etcd-endpoints and copy the records to "
                "etcd with rollbook-records"
            ),
        )

    async def read_value(self, _: str) -> bytes | None:
        return None

    async def write_batch(
        self, changes: Sequence[KeyChange], *, expect: Mapping[str, bytes | None] | None = None
    ) -> None:
        check_batch(changes, expect or {})
        if any(change.value is not None for change in changes):
            raise Problem("not_supported", self._reason)

    async def close(self) -> None:
        pass
