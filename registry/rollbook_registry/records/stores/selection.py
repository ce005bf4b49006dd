"""Chooses the record store.

The registry uses etcd if it is configured, and SQLite otherwise. Several replicas cannot share a SQLite
database, so without etcd they get a store that rejects writes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rollbook.errors import Problem
from rollbook_registry.records.stores.interface import RecordStore, check_batch
from rollbook_registry.records.stores.sqlite import RECORDS_FILE, SqliteStore, check_records_moved

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from rollbook_registry.records.stores.interface import KeyChange, StoreOutcome
    from rollbook_registry.settings import RegistrySettings


def make_store(
    settings: RegistrySettings, count_outcome: Callable[[StoreOutcome], None], *, replicas: int = 1
) -> RecordStore:
    if settings.etcd_endpoints:
        from rollbook_registry.records.stores.etcd.monitored_store import MonitoredEtcdStore  # noqa: PLC0415  # saves memory

        return MonitoredEtcdStore(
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
    if replicas > 1:
        return RefusingStore(
            settings.data_dir,
            "cannot write durable records (persistent instances, overrides, settings, namespaces, users): "
            f"{replicas} replicas need etcd to share them; set --etcd-endpoints",
        )
    return SqliteStore(
        settings.data_dir / RECORDS_FILE, timeout=settings.store_timeout, count_outcome=count_outcome
    )


class RefusingStore(RecordStore):
    """An empty store for several replicas without etcd. It rejects writes with the message ``reason``."""

    def __init__(self, directory: Path, reason: str) -> None:
        super().__init__()
        self._directory = directory
        self._reason = reason

    async def open_store(self, sink: Callable[[Sequence[KeyChange]], None] | None) -> None:
        del sink
        await check_records_moved(
            self._directory,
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
