"""The ``rollbook-records`` command, which exports, imports, moves, and encrypts durable records.

The command accesses the store directly instead of using the HTTP API, so it works whether or not a registry
is running. A running registry locks its SQLite database; in that case, the command goes through the
registry's Unix socket (see `storage.sqlite.local_socket`).
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from rollbook import __version__
from rollbook.errors import Problem
from rollbook_common.api.encryption import NO_KEY
from rollbook_common.program import logs
from rollbook_common.program.progress import Progress
from rollbook_common.program.terminal_output import STATUS_LINE
from rollbook_common.program.wording import format_count
from rollbook_common.settings.command_group import CommandGroup
from rollbook_common.settings.declarations import list_settings
from rollbook_common.settings.password_input import read_password
from rollbook_registry.auth.core.password_rules import check_new_password
from rollbook_registry.auth.core.user_records import check_username
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.codec import UnreadableRecord
from rollbook_registry.storage.core.encryption import KEYS_FLAG, NO_KEYS
from rollbook_registry.storage.core.interface import (
    KeyChange,
    StoreOpenError,
    StoreOutcome,
    StoreState,
)
from rollbook_registry.storage.encrypted_store import EncryptedStore, find_leftover_files, read_keys_file
from rollbook_registry.storage.etcd.core.copy_names import ORIGIN_KEY
from rollbook_registry.storage.move_state import (
    describe_etcd,
    digest_value,
    read_marker,
    remove_marker,
)
from rollbook_registry.storage.settings import StorageSettings
from rollbook_registry.storage.sqlite.local_socket import SocketStore, store_socket_path
from rollbook_registry.storage.sqlite.store import MOVED_SUFFIX, RECORDS_FILE, SqliteStore
from rollbook_registry.storage.store_factory import make_etcd_store_without_copy
from rollbook_registry.storage.wrong_store_guard import find_other_place
from rollbook_registry.tools.records.digests import IndexedStore, find_equivalent_keys, list_differing_keys
from rollbook_registry.tools.records.export_format import ExportEncoder
from rollbook_registry.tools.records.import_input import ImportInput
from rollbook_registry.tools.records.import_plan import plan_import
from rollbook_registry.tools.records.move import Mover, check_copy_complete
from rollbook_registry.tools.records.password_reset import replace_password
from rollbook_registry.tools.records.reencrypt import reencrypt_records

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence

    from rollbook_registry.storage.core.interface import RecordStore
    from rollbook_registry.tools.records.import_plan import ImportPlan
    from rollbook_registry.tools.records.move_plan import Side

ETCD_PLACE: Final = "etcd"
NO_PLACE: Final = "none"

_PREFER_OPTION: Final = click.option(
    "--prefer",
    type=click.Choice(["sqlite", "etcd"], case_sensitive=False),
    help="The side to keep for records that both sides have changed. By default, the command lists such "
    "records and fails without making changes.",
)

_PLACE_HELP: Final = (
    "PLACE is either 'etcd', which uses the --etcd-* options, or the path of a registry's SQLite database, "
    "such as /data/rulings.db. It defaults to etcd if --etcd-endpoints is set, and to the database in "
    "--data-dir otherwise."
)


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
    inner = _make_store_for_place(_resolve_place(place, settings), settings)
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


def _resolve_place(place: str, settings: StorageSettings) -> str:
    return place or (ETCD_PLACE if settings.etcd_endpoints else str(settings.data_dir / RECORDS_FILE))


def _make_store_for_place(place: str, settings: StorageSettings) -> RecordStore:
    if place != ETCD_PLACE:
        return SqliteStore(Path(place), setting="PLACE", timeout=settings.store_timeout)
    if not settings.etcd_endpoints:
        raise click.UsageError("--etcd-endpoints is required when PLACE is etcd")
    return make_etcd_store_without_copy(settings)


def _find_missing_file(place: str, settings: StorageSettings) -> Path | None:
    """Return the path of the database if it does not exist. Opening the store would create it."""
    if place == ETCD_PLACE or (not place and settings.etcd_endpoints):
        return None
    file = Path(place or settings.data_dir / RECORDS_FILE)
    return None if file.exists() else file


def _add_store_options(function: Callable[..., Any]) -> Callable[..., Any]:
    for item in reversed(list_settings(StorageSettings)):
        if item.field != "records_moved_notice":
            function = click.option(
                item.flag,
                item.field,
                type=item.click_type,
                envvar=item.variable,
                show_envvar=True,
                default=item.default,
                help=item.meta.help,
            )(function)
    return function


def _run_records_command(
    work: Callable[[StorageSettings], Coroutine[Any, Any, str]], values: Mapping[str, Any]
) -> str:
    try:
        return asyncio.run(work(StorageSettings(**values)))
    except Problem as problem:
        raise click.ClickException(problem.detail) from None
    except OSError as error:
        raise click.ClickException(str(error)) from None


@click.group("rollbook-records", cls=CommandGroup, context_settings={"max_content_width": 110})
@click.version_option(__version__, prog_name="rollbook-records")
def main() -> None:
    """Back up, restore, move, and encrypt the registry's durable records.

    Durable records include configurations, persistent instances, overrides, service settings, namespaces,
    roles, users, and signing keys. You can export and import them while registries are running, and imported
    records take effect immediately.
    """
    logs.configure_logging("warning", "console")


@main.command(epilog=_PLACE_HELP)
@click.argument("place", default="")
@click.option("--plaintext", is_flag=True, help="Do not encrypt the output, for example to edit it.")
@_add_store_options
def export(place: str, *, plaintext: bool, **values: Any) -> None:
    """Write all records in PLACE to standard output, one per line.

    With --encryption-keys-file, the values are encrypted with the first key, and importing them requires that
    key. Otherwise, keep the output secret: it contains password hashes and the key that signs tokens.
    """

    async def work(settings: StorageSettings) -> str:
        _check_place_exists(place, settings)
        async with open_place(place, settings) as store, contextlib.aclosing(store.read_pages()) as pages:
            # While encryption is being disabled, the first key is `none`, so the export is plaintext too.
            encoder = ExportEncoder(NO_KEYS if plaintext else store.keys)
            with Progress("Exporting records") as progress:
                async for page in pages:
                    # A slow reader must not block the event loop, or requests to etcd would time out.
                    await asyncio.to_thread(_export_page, page, encoder)
                    if not sys.stdout.isatty():
                        progress.advance(len(page))
        sys.stdout.buffer.write(encoder.encode_closing_line())
        sys.stdout.buffer.flush()
        return f"{format_count(encoder.count, 'record')} exported"

    click.echo(_run_records_command(work, values), err=True)


def _export_page(page: Sequence[KeyChange], encoder: ExportEncoder) -> None:
    for record in page:
        if record.key == ORIGIN_KEY:
            continue
        sys.stdout.buffer.write(encoder.encode_record(record.key, record.value or b""))
        # Decode one record at a time, because a page of compressed content can expand a hundredfold.
        if isinstance(found := RECORD_CODEC.decode_record(record), UnreadableRecord):
            STATUS_LINE.show("")
            click.echo(
                f"{found.key} was exported, but this version cannot parse it: {found.detail}", err=True
            )


@main.command("import", epilog=_PLACE_HELP)
@click.argument("place", default="")
@click.option("--overwrite", is_flag=True, help="Overwrite existing records that have the same key.")
@click.option(
    "--replace",
    is_flag=True,
    help="Overwrite existing records, and delete all records that are not in the input.",
)
@click.option(
    "--dry-run", is_flag=True, help="Validate the input and print the planned changes without applying them."
)
@click.option(
    "--keep-unreadable",
    is_flag=True,
    help=(
        "Also import records that this version cannot parse or would reject, such as those from a newer "
        "version."
    ),
)
@_add_store_options
def import_(
    place: str, *, overwrite: bool, replace: bool, dry_run: bool, keep_unreadable: bool, **values: Any
) -> None:
    """Import records from standard input into PLACE.

    The whole input is validated before anything is written. By default, the import fails without making
    changes if any record already exists with a different value. An import is not atomic, but it is safe
    to repeat, so run it again if it is interrupted.

    If the input is a pipe, new and changed records are buffered in the data directory until they are written.
    """

    async def work(settings: StorageSettings) -> str:
        directory = _choose_spool_directory(place, settings)
        keys_in_file = read_keys_file(settings.encryption_keys_file)
        wanted = ImportInput(
            sys.stdin.buffer, spool_directory=directory, keep_unreadable=keep_unreadable, keys=keys_in_file
        )
        with contextlib.closing(wanted):
            await wanted.validate(lambda: _peek_at_digests(place, settings))
            for note in wanted.notes:
                click.echo(note, err=True)
            if (file := _find_missing_file(place, settings)) is not None:
                if dry_run:
                    return _print_import_plan(plan_import(wanted.digests, {}), {})
                # An explicit import puts this database back in use, even if its records were moved earlier.
                remove_marker(file)
            async with open_records(place, settings) as target:
                plan = await _plan_import(wanted, target, overwrite=overwrite, replace=replace)
                if dry_run:
                    return _print_import_plan(plan, target.digests)
                keys = [change.key for change in plan.changes]
                for key in keys:
                    wanted.check_available(key)
                await target.write_records(keys, wanted.take_value)
                return _summarize_import(plan)

    click.echo(_run_records_command(work, values), err=True)


def _find_data_directory(place: str, settings: StorageSettings) -> Path:
    place = _resolve_place(place, settings)
    return settings.data_dir if place == ETCD_PLACE else Path(place).parent


def _choose_spool_directory(place: str, settings: StorageSettings) -> Path:
    """Prefer the data directory, which is the only writable directory in the registry's pod."""
    directory = _find_data_directory(place, settings)
    if not directory.is_dir():
        with contextlib.suppress(OSError):
            return Path(tempfile.gettempdir())
    return directory


async def _peek_at_digests(place: str, settings: StorageSettings) -> Mapping[str, bytes]:
    """Return the store's digests, or an empty mapping if its database is missing or locked.

    The lock may be held by the command whose output is piped into this import.
    """
    if _find_missing_file(place, settings) is None:
        try:
            async with open_records(place, settings) as opened:
                return opened.digests
        except StoreOpenError as error:
            if error.outcome is not StoreOutcome.LOCKED:
                raise
    return {}


async def _plan_import(
    wanted: ImportInput, target: IndexedStore, *, overwrite: bool, replace: bool
) -> ImportPlan:
    differing = [] if overwrite or replace else list_differing_keys(wanted.digests, target.digests)
    equivalent = await find_equivalent_keys(
        differing, read_one=target.read_value, read_other=wanted.read_value
    )
    return plan_import(
        wanted.digests,
        target.digests,
        overwrite=overwrite,
        replace=replace,
        is_same=lambda key, *_: key in equivalent,
    )


@main.command(epilog=_PLACE_HELP)
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.argument("place", default="")
@_PREFER_OPTION
@click.option("--if-empty", is_flag=True, help="Do nothing if PLACE already contains records.")
@_add_store_options
def move(file: Path, place: str, *, prefer: Side | None, if_empty: bool, **values: Any) -> None:
    """Move the records in the SQLite database FILE into PLACE.

    FILE must not be in use by a registry, and is renamed to FILE.moved afterward. If FILE does not exist, the
    command does nothing, so you can run it before every start of the registry.

    If the records have been moved before, the changes and deletions that either side has made since then are
    merged. It is safe to repeat a move that was interrupted.
    """
    if not file.exists():
        click.echo(f"{file} does not exist; nothing to move", err=True)
        return

    async def work(settings: StorageSettings) -> str:
        mover = _make_mover(file, place, settings, prefer=prefer)
        plan = await mover.move_out(open_records(place, settings, is_moving=True), if_empty=if_empty)
        if plan is None:
            return f"{mover.place} already contains records; nothing to move"
        return f"{_summarize_import(plan)}; renamed {file} to {file.name}{MOVED_SUFFIX}"

    click.echo(_run_records_command(work, values), err=True)


@main.command("move-back")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.argument("place", default=ETCD_PLACE)
@_PREFER_OPTION
@_add_store_options
def move_back(file: Path, place: str, *, prefer: Side | None, **values: Any) -> None:
    """Move the records from etcd back into the SQLite database FILE.

    Stop all registries first. The records also remain in etcd, where a later `move` brings them up to date.
    If they have already been moved back, the command does nothing, so you can run it before every start of
    the registry.

    PLACE defaults to 'etcd', which uses the --etcd-* options. If etcd is gone, pass the path of the
    registry's local copy (etcd-copy.db) instead, or 'none' to let the registry start without the records.
    """

    async def work(settings: StorageSettings) -> str:
        mover = _make_mover(file, place, settings, prefer=prefer)
        if place != NO_PLACE and _find_missing_file(place, settings) and not find_other_place(file):
            return f"{place} does not exist, and the records have not left {file}; nothing to move"
        check_copy_complete(Path(place))
        count = await mover.move_back(None if place == NO_PLACE else _open_existing_records(place, settings))
        if count is None:
            return f"the records are already in {file}; nothing to move"
        return f"{file} now contains {format_count(count, 'record')}"

    click.echo(_run_records_command(work, values), err=True)


@main.command("reset-password", epilog=_PLACE_HELP)
@click.argument("place", default="")
@click.option("--username", "-u", default="nacos", show_default=True, help="User whose password to reset.")
@click.option(
    "--password-file",
    type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path),
    help="File that contains the new password, or `-` to read it from standard input. Without this option, "
    "the command prompts for the password.",
)
@_add_store_options
def reset_password(place: str, *, username: str, password_file: Path | None, **values: Any) -> None:
    """Reset a lost password without logging in.

    Running registries accept the new password immediately and revoke the user's tokens. The user's
    permissions do not change. The registry logs an audit event, either immediately or when it next starts.
    """
    password = read_password(f"New password for {username}", password_file, confirm=True)

    async def work(settings: StorageSettings) -> str:
        check_username(username, "--username")
        checked = check_new_password(password)
        async with _open_existing_records(place, settings) as records:
            await replace_password(records, username=username, password=checked)
        return f"The password of user {username} has been reset"

    click.echo(_run_records_command(work, values), err=True)


@main.command(epilog=_PLACE_HELP)
@click.argument("place", default="")
@_add_store_options
def reencrypt(place: str, **values: Any) -> None:
    """Rewrite all records in PLACE with the first key in --encryption-keys-file.

    Run this command after you have restarted the registry with a new first key, to encrypt existing records
    or to finish a rotation. If the first line of the file is 'none', it decrypts the records instead.

    The registry keeps running. The command also erases the old values from the store's files, and it is safe
    to repeat if it is interrupted.
    """

    async def work(settings: StorageSettings) -> str:
        if settings.encryption_keys_file is None:
            raise click.UsageError(
                f"{KEYS_FLAG} is required (with Helm, set store.encryption.existingSecret)"
            )
        _check_place_exists(place, settings)
        summary = await reencrypt_records(
            lambda: open_place(place, settings, sink=lambda _: None), lambda text: click.echo(text, err=True)
        )
        directory = _find_data_directory(place, settings)
        rewritten = _resolve_place(place, settings)
        leftovers = find_leftover_files(directory, is_etcd=rewritten == ETCD_PLACE)
        for name in (name for name in leftovers if name != Path(rewritten).name):
            text = "was not rewritten and may contain plaintext; delete it if you no longer need it"
            click.echo(f"warning: {directory / name} {text}", err=True)
        if rewritten == ETCD_PLACE:
            text = "each replica keeps old values until it replaces its local copy of etcd"
            click.echo(f"note: {text}; run `rollbook doctor` to confirm that this has happened", err=True)
        return summary

    click.echo(_run_records_command(work, values), err=True)


def _make_mover(file: Path, place: str, settings: StorageSettings, *, prefer: Side | None) -> Mover:
    place = _resolve_place(place, settings)
    if place == ETCD_PLACE:
        place = describe_etcd(settings.etcd_endpoints, settings.etcd_prefix)
    elif Path(place).resolve() == file.resolve():
        raise click.UsageError(f"FILE and PLACE are both {file}; set --etcd-endpoints or name another PLACE")
    return Mover(
        file=file,
        place=place,
        prefer=prefer,
        open_file=lambda path: open_records(str(path.absolute()), settings, use_socket=False),
        report=lambda text: click.echo(text, err=True),
        keys=read_keys_file(settings.encryption_keys_file),
    )


def _check_place_exists(place: str, settings: StorageSettings) -> None:
    if (file := _find_missing_file(place, settings)) is not None:
        moved_to = read_marker(file)
        raise click.UsageError(
            f"{file} does not exist" + (f"; its records were moved to {moved_to}" if moved_to else "")
        )


@contextlib.asynccontextmanager
async def _open_existing_records(place: str, settings: StorageSettings) -> AsyncIterator[IndexedStore]:
    _check_place_exists(place, settings)
    async with open_records(place, settings) as opened:
        yield opened


def _print_import_plan(plan: ImportPlan, existing: Mapping[str, bytes]) -> str:
    for change in plan.changes:
        done = "delete" if change.value is None else "overwrite" if change.key in existing else "add"
        click.echo(f"{done} {change.key}")
    text = f"dry run: {format_count(len(plan.changes), 'change')} planned"
    return f"{text}, {format_count(plan.unchanged, 'record')} unchanged"


def _summarize_import(plan: ImportPlan) -> str:
    gone = sum(change.value is None for change in plan.changes)
    text = f"{format_count(len(plan.changes) - gone, 'record')} written, {plan.unchanged} unchanged"
    return f"{text}, {gone} deleted" if gone else text
