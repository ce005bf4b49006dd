"""Chooses the record store.

The registry uses etcd if it is configured, and SQLite otherwise. Several replicas cannot share a SQLite
database, so without etcd they get a store that rejects writes. Whichever store is chosen, it refuses
to open if the records are known to be in another (see `wrong_store_guard`).

The etcd store is imported only when it is needed, which saves memory.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence

from rollbook.errors import Problem
from rollbook_registry.storage.core.interface import KeyChange, RecordStore, StoreOutcome, check_batch
from rollbook_registry.storage.settings import StorageSettings
from rollbook_registry.storage.sqlite.store import RECORDS_FILE, SqliteStore, check_records_moved
from rollbook_registry.storage.wrong_store_guard import EtcdLocationCheck, check_start_without_etcd
lazy from rollbook_registry.storage.etcd.space_monitor import SpacePolicy
lazy from rollbook_registry.storage.etcd.store import EtcdStore


def make_store(
    settings: StorageSettings,
    count_outcome: Callable[[StoreOutcome], None],
    *,
    replicas: int = 1,
    ordinal: int = 0,
) -> RecordStore:
    """Return the store for the registry that has the given ``ordinal`` among ``replicas`` replicas."""
    if settings.etcd_endpoints:
        return EtcdStore(
            settings.etcd_access,
            prefix=settings.etcd_prefix,
            directory=settings.data_dir,
            timeout=settings.store_timeout,
            answer_timeout=settings.etcd_timeout,
            check_interval=settings.etcd_look_interval,
            start_wait=settings.etcd_start_wait,
            count_outcome=count_outcome,
            space_policy=SpacePolicy(maintains=settings.etcd_maintenance, ordinal=ordinal),
            location_check=EtcdLocationCheck(settings, lambda: make_etcd_store_without_copy(settings)),
        )
    if replicas > 1:
        return RefusingStore(
            settings,
            "cannot write durable records (persistent instances, overrides, settings, namespaces, users): "
            f"{replicas} replicas need etcd to share them; set --etcd-endpoints",
        )
    return CheckedSqliteStore(settings, count_outcome)


def make_etcd_store_without_copy(settings: StorageSettings) -> RecordStore:
    """Return an etcd store that only reads and writes records, and does not use the data directory."""
    return EtcdStore(
        settings.etcd_access,
        prefix=settings.etcd_prefix,
        directory=None,
        timeout=settings.store_timeout,
        answer_timeout=settings.etcd_timeout,
        start_wait=settings.etcd_start_wait,
        may_compact=settings.etcd_maintenance,
    )


class CheckedSqliteStore(SqliteStore):
    """The SQLite store of a registry, which refuses to open while the records are in etcd."""

    def __init__(self, settings: StorageSettings, count_outcome: Callable[[StoreOutcome], None]) -> None:
        super().__init__(
            settings.data_dir / RECORDS_FILE, timeout=settings.store_timeout, count_outcome=count_outcome
        )
        self._settings = settings

    async def open_store(self, sink: Callable[[Sequence[KeyChange]], None] | None) -> None:
        await asyncio.to_thread(check_start_without_etcd, self._settings)
        await super().open_store(sink)


class RefusingStore(RecordStore):
    """An empty store for several replicas without etcd. It rejects writes with the message ``reason``."""

    def __init__(self, settings: StorageSettings, reason: str) -> None:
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
