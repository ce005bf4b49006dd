"""Opens the store that a command's PLACE argument names.

A running registry locks its SQLite database. In that case, commands go through the registry's Unix socket
(see `storage.sqlite.local_socket`).
"""

import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Final

import click

from rollbook.errors import Problem
from rollbook_common.api.encryption import NO_KEY
from rollbook_registry.runtime.availability import OutOfService
from rollbook_registry.storage.core.interface import (
    KeyChange,
    KnownRecords,
    RecordStore,
    StoreOpenError,
    StoreOutcome,
    StoreState,
)
from rollbook_registry.storage.directory_lock import LOCK_FILE_NAME
from rollbook_registry.storage.encrypted_store import EncryptedStore, read_keys_file
from rollbook_registry.storage.etcd.core.copy_names import ETCD_COPY_FILE, ORIGIN_KEY
from rollbook_registry.storage.generated_records import IDENTITY_KEY, are_all_generated
from rollbook_registry.storage.move_state import describe_etcd, digest_value, read_marker, summarize_database
from rollbook_registry.storage.settings import StorageSettings
from rollbook_registry.storage.sqlite.local_socket import SocketStore, fetch_summary, store_socket_path
from rollbook_registry.storage.sqlite.store import RECORDS_FILE, SqliteStore
from rollbook_registry.storage.store_factory import make_etcd_store_without_copy
from rollbook_registry.storage.store_identity import (
    Evidence,
    StoreIdentity,
    find_mismatch,
    locate_store,
    read_directory_evidence,
    read_identity,
)
from rollbook_registry.tools.records.digests import IndexedStore

ETCD_PLACE: Final = "etcd"

CHECK_SETTINGS: Final = "pass the registry's --config file, or its --data-dir and --etcd-* options"


@contextlib.asynccontextmanager
async def open_place(
    place: str,
    settings: StorageSettings,
    *,
    sink: Callable[[Sequence[KeyChange]], None] | None = None,
    use_socket: bool = True,
    is_moving: bool = False,
    force: bool = False,
    needs_records: bool = False,
) -> AsyncIterator[EncryptedStore]:
    """Open a store, using the socket of a running registry if there is one.

    Unless ``force`` is set, the store and its data directory must belong to the same installation. With
    ``needs_records``, an empty store is also rejected if the data directory shows that there were records.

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
        if not force and (evidence := find_directory_evidence(place, settings)):
            identity = await read_identity(store)
            is_used = bool(identity.own_id) or not needs_records or await has_user_data(store)
            check_identity(place, settings, identity, evidence, has_user_data=is_used)
        yield store
    finally:
        await store.close()


@contextlib.asynccontextmanager
async def open_records(place: str, settings: StorageSettings, **options: bool) -> AsyncIterator[IndexedStore]:
    """Open a store and compute the digests of its records. The options are those of `open_place`."""
    digests: dict[str, bytes] = {}
    is_loading = True

    def sink(changes: Sequence[KeyChange]) -> None:
        for key, value in changes if is_loading else ():
            if value is None:
                digests.pop(key, None)
            elif key not in {ORIGIN_KEY, IDENTITY_KEY}:
                digests[sys.intern(key)] = digest_value(value)

    async with open_place(place, settings, sink=sink, **options) as store:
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
    check_place_is_intended(place, settings)
    if (file := find_missing_file(place, settings)) is not None:
        moved_to = read_marker(file)
        raise click.UsageError(
            f"{file} does not exist" + (f"; its records were moved to {moved_to}" if moved_to else "")
        )


@contextlib.asynccontextmanager
async def open_existing_records(
    place: str, settings: StorageSettings, **options: bool
) -> AsyncIterator[IndexedStore]:
    check_place_exists(place, settings)
    async with open_records(place, settings, **options) as opened:
        yield opened


async def find_known_records(data_dir: Path) -> KnownRecords:
    """Ask the registry in a data directory about its records or, if it is stopped, read its local copy."""
    if (known := await fetch_summary(data_dir)) is not None:
        return known
    copy = summarize_database(data_dir / ETCD_COPY_FILE)
    if not copy.origin:
        return KnownRecords()  # The copy is missing or incomplete.
    return KnownRecords(copy.origin.removeprefix("etcd "), copy.records, copy.is_unused)


def find_directory_evidence(place: str, settings: StorageSettings) -> Evidence | None:
    """Return the data directory's evidence for a place, or ``None`` for a database with a custom name."""
    if place in {"", ETCD_PLACE}:
        return read_directory_evidence(settings.data_dir)
    evidence = read_directory_evidence(Path(place).parent) if Path(place).name == RECORDS_FILE else None
    # Omit the location and the time, because a user who names the file explicitly may want the database from
    # before a move.
    return None if evidence is None else Evidence(evidence.installation, evidence.source)


def locate_place(place: str, settings: StorageSettings) -> str:
    return locate_store(settings, is_etcd=resolve_place(place, settings) == ETCD_PLACE)


def check_identity(
    place: str,
    settings: StorageSettings,
    identity: StoreIdentity,
    evidence: Evidence | None,
    *,
    has_user_data: bool,
) -> None:
    """Raise 409 ``conflict`` if the store at ``place`` is not the one that the evidence describes."""
    location, name = locate_place(place, settings), describe_place(place, settings)
    reason = find_mismatch(identity, evidence, location=location, has_user_data=has_user_data)
    if evidence is None or reason is None:
        return
    if reason is OutOfService.EMPTY_STORE:
        fault = f"{name} has no user data, but {evidence.source} shows that this installation had some"
    elif reason is OutOfService.FORMER_STORE:
        fault = f"the records were moved from {name} to {evidence.location}"
    else:
        fault = (
            f"{name} belongs to installation {identity.own_id}, but {evidence.source} belongs to "
            f"installation {evidence.installation}"
        )
    raise Problem(
        "conflict",
        f"{fault}; check the paths, and {CHECK_SETTINGS}. If they are correct, see "
        "docs/guides/repair-storage.md",
    )


async def has_user_data(store: RecordStore) -> bool:
    async with contextlib.aclosing(store.read_pages()) as pages:
        async for page in pages:
            if not are_all_generated(key for key, _ in page):
                return True
    return False


def is_default_place(place: str, settings: StorageSettings) -> bool:
    """Return whether the data directory or etcd prefix was left unspecified, so that its default applies."""
    if place not in {"", ETCD_PLACE} or (context := click.get_current_context(silent=True)) is None:
        return False
    name = "etcd_prefix" if resolve_place(place, settings) == ETCD_PLACE else "data_dir"
    return context.get_parameter_source(name) is click.core.ParameterSource.DEFAULT


def check_place_is_intended(place: str, settings: StorageSettings) -> None:
    """Reject the default data directory if no registry has used it, because it is a relative path."""
    is_default = resolve_place(place, settings) != ETCD_PLACE and is_default_place(place, settings)
    if is_default and not (settings.data_dir / LOCK_FILE_NAME).exists():
        raise click.UsageError(
            f"the default data directory, {settings.data_dir.absolute()}, does not exist or has never been "
            f"used by a registry; {CHECK_SETTINGS}"
        )
