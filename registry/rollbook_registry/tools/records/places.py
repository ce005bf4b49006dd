"""Opens the store that a command's PLACE argument names.

A running registry locks its SQLite database. In that case, commands go through the registry's Unix socket
(see `storage.sqlite.local_socket`).
"""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from rollbook_common.api.encryption import NO_KEY
from rollbook_registry.storage.core.interface import StoreOpenError, StoreOutcome, StoreState
from rollbook_registry.storage.encrypted_store import EncryptedStore, read_keys_file
from rollbook_registry.storage.etcd.core.copy_names import ORIGIN_KEY
from rollbook_registry.storage.move_state import describe_etcd, digest_value, read_marker
from rollbook_registry.storage.sqlite.local_socket import SocketStore, store_socket_path
from rollbook_registry.storage.sqlite.store import RECORDS_FILE, SqliteStore
from rollbook_registry.storage.store_factory import make_etcd_store_without_copy
from rollbook_registry.tools.records.digests import IndexedStore

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence

    from rollbook_registry.storage.core.interface import KeyChange, RecordStore
    from rollbook_registry.storage.settings import StorageSettings

ETCD_PLACE: Final = "etcd"


@contextlib.asynccontextmanager
async def open_place(
    place: str,
    settings: StorageSettings,
    *,
    sink: Callable[[Sequence[KeyChange]], None] | None = None,
    use_socket: bool = True,
    is_moving: bool = False,
) -> AsyncIterator[EncryptedStore]:
    """Open a store, using the socket of a running registry if there is one.

    Registries decide which key is used for writing. The command decides only if no registry can be using
    the store: it has locked the file, or it is moving the records that the registries will start with. A move
    keeps the key of an etcd that is already encrypted, because other replicas may still be running.
    """
    keys = read_keys_file(settings.encryption_keys_file)
    inner = _make_store_for_place(resolve_place(place, settings), settings)
    store = EncryptedStore(inner, keys)
    if use_socket and isinstance(inner, SqliteStore) and store_socket_path(inner.path).exists():
        running = EncryptedStore(SocketStore(inner.path), keys)
        # A registry that was killed leaves a stale socket behind. Fall back to opening the file.
        with contextlib.suppress(StoreOpenError):
            await running.open_store(sink)
            store = running
    if store.inner is not inner:
        store.use_peers(lambda: [running.write_key])
    elif inner.is_etcd:
        store.use_peers(lambda: [] if is_moving and store.write_key == NO_KEY else [None])
    try:
        if store.inner is inner:
            await store.open_store(sink)
        if store.state is not StoreState.CURRENT:
            raise StoreOpenError(StoreOutcome.NOT_LOADED, "etcd did not respond; check --etcd-endpoints")
        yield store
    finally:
        await store.close()


@contextlib.asynccontextmanager
async def open_records(
    place: str, settings: StorageSettings, *, use_socket: bool = True, is_moving: bool = False
) -> AsyncIterator[IndexedStore]:
    """Open a store and compute the digests of its records."""
    digests: dict[str, bytes] = {}
    is_loading = True

    def sink(changes: Sequence[KeyChange]) -> None:
        for key, value in changes if is_loading else ():
            if value is None:
                digests.pop(key, None)
            elif key != ORIGIN_KEY:
                digests[sys.intern(key)] = digest_value(value)

    async with open_place(place, settings, sink=sink, use_socket=use_socket, is_moving=is_moving) as store:
        is_loading = False
        yield IndexedStore(store, digests)


def resolve_place(place: str, settings: StorageSettings) -> str:
    return place or (ETCD_PLACE if settings.etcd_endpoints else str(settings.data_dir / RECORDS_FILE))


def describe_place(place: str, settings: StorageSettings) -> str:
    place = resolve_place(place, settings)
    return describe_etcd(settings.etcd_endpoints, settings.etcd_prefix) if place == ETCD_PLACE else place


def _make_store_for_place(place: str, settings: StorageSettings) -> RecordStore:
    if place != ETCD_PLACE:
        return SqliteStore(Path(place), setting="PLACE", timeout=settings.store_timeout)
    if not settings.etcd_endpoints:
        raise click.UsageError("--etcd-endpoints is required when PLACE is etcd")
    return make_etcd_store_without_copy(settings)


def find_missing_file(place: str, settings: StorageSettings) -> Path | None:
    """Return the path of the database if it does not exist. Opening the store would create it."""
    if place == ETCD_PLACE or (not place and settings.etcd_endpoints):
        return None
    file = Path(place or settings.data_dir / RECORDS_FILE)
    return None if file.exists() else file


def find_data_directory(place: str, settings: StorageSettings) -> Path:
    place = resolve_place(place, settings)
    return settings.data_dir if place == ETCD_PLACE else Path(place).parent


def check_place_exists(place: str, settings: StorageSettings) -> None:
    if (file := find_missing_file(place, settings)) is not None:
        moved_to = read_marker(file)
        raise click.UsageError(
            f"{file} does not exist" + (f"; its records were moved to {moved_to}" if moved_to else "")
        )


@contextlib.asynccontextmanager
async def open_existing_records(place: str, settings: StorageSettings) -> AsyncIterator[IndexedStore]:
    check_place_exists(place, settings)
    async with open_records(place, settings) as opened:
        yield opened
