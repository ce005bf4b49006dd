"""The ``rollbook-records`` command, which backs up, restores, moves, and encrypts durable records.

The command accesses the store directly instead of using the HTTP API, so it works whether or not a registry
is running.
"""

import asyncio
import dataclasses
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import Any, Final

import click

from rollbook import __version__
from rollbook.errors import Problem
from rollbook.model.identifiers import MAX_PORT
from rollbook_common.program import logs
from rollbook_common.program.wording import format_count
from rollbook_common.settings.command_group import CommandGroup
from rollbook_common.settings.declarations import (
    SettingDefinition,
    foreign_config_option,
    list_settings,
    option_type,
)
from rollbook_common.settings.password_input import read_password
from rollbook_registry.auth.core.password_rules import check_new_password
from rollbook_registry.auth.core.user_records import check_username
from rollbook_registry.backups.files import is_backup_name
from rollbook_registry.backups.rotation import create_backup
from rollbook_registry.backups.settings import BackupSettings
from rollbook_registry.storage.core.encryption import KEYS_FLAG
from rollbook_registry.storage.encrypted_store import find_leftover_files, read_keys_file
from rollbook_registry.storage.etcd.core.copy_names import ETCD_COPY_FILE
from rollbook_registry.storage.move_state import moved_path
from rollbook_registry.storage.settings import StorageSettings
from rollbook_registry.storage.sqlite.store import MOVED_SUFFIX, RECORDS_FILE
from rollbook_registry.storage.wrong_store_guard import find_other_place
from rollbook_registry.tools.records.accept_store import accept_store
from rollbook_registry.tools.records.exporter import Exporter
from rollbook_registry.tools.records.file_owner import keep_service_owner
from rollbook_registry.tools.records.importer import Importer, open_input
from rollbook_registry.tools.records.move import Mover, check_copy_complete
from rollbook_registry.tools.records.move_plan import Side
from rollbook_registry.tools.records.password_reset import replace_password
from rollbook_registry.tools.records.places import (
    ETCD_PLACE,
    check_place_exists,
    check_place_is_intended,
    describe_place,
    find_data_directory,
    find_missing_file,
    open_existing_records,
    open_place,
    open_records,
    resolve_place,
)
from rollbook_registry.tools.records.reencrypt import reencrypt_records
lazy from rollbook_registry.backups.standalone import serve_schedule

NO_PLACE: Final = "none"

_DATABASE_NAMES: Final = (RECORDS_FILE, ETCD_COPY_FILE)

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


_BACKUP_SETTINGS: Final = {item.field: item for item in list_settings(BackupSettings)}


def _make_option(item: SettingDefinition, **overrides: Any) -> Callable[..., Any]:
    """Return an option that accepts the same flag and variable as one of the registry's settings."""
    attributes = {"default": item.default, "help": item.meta.help} | overrides
    return click.option(
        item.flag, item.field, type=item.click_type, envvar=item.variable, show_envvar=True, **attributes
    )


def _add_store_options(function: Callable[..., Any]) -> Callable[..., Any]:
    for item in reversed(list_settings(StorageSettings)):
        if item.field != "store_moved":
            function = _make_option(item)(function)
    add_config = foreign_config_option(
        [*list_settings(StorageSettings), *_BACKUP_SETTINGS.values()],
        "The registry's settings file. Flags and environment variables take precedence over it.",
    )
    return add_config(function)


def _report(text: str) -> None:
    click.echo(text, err=True)


def _run_records_command(
    work: Callable[[StorageSettings], Coroutine[Any, Any, str]], values: Mapping[str, Any]
) -> str:
    given = click.get_current_context().params
    databases = [Path(given[name]) for name in ("place", "file") if given.get(name)]
    directories = [path.parent for path in databases if path.name in _DATABASE_NAMES]
    directories += filter(None, [given.get("backup_dir")])
    try:
        settings = StorageSettings(**values)
        with keep_service_owner(settings.data_dir, directories):
            return asyncio.run(work(settings))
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

    To work on the right store, pass the registry's settings file to --config.
    """
    logs.configure_logging("warning", "console")


@main.command(epilog=_PLACE_HELP)
@click.argument("place", default="")
@click.option(
    "--output",
    "-o",
    type=option_type(Path),
    help="Write to this file instead of standard output. An existing file is replaced only after the new "
    "export has been validated. Without --force, the command fails if the store appears to have lost "
    "the records in that file.",
)
@click.option("--plaintext", is_flag=True, help="Do not encrypt the output, for example to edit it.")
@click.option(
    "--force", is_flag=True, help="Export the records even if they appear to be incomplete or damaged."
)
@_add_store_options
def export(place: str, *, output: Path | None, plaintext: bool, force: bool, **values: Any) -> None:
    """Write all records in PLACE to standard output or a file, one per line.

    The command fails if the export would not restore a working registry, for example because etcd has lost
    its data, an import has not finished, or the content of a configuration is missing.

    With --encryption-keys-file, the values are encrypted with the first key, and importing them requires that
    key. Otherwise, keep the output secret: it contains password hashes and the key that signs tokens.
    """

    async def work(settings: StorageSettings) -> str:
        exporter = Exporter(
            place, settings, report=_report, plaintext=plaintext, accepts_loss=force, accepts_damage=force
        )
        if output is None or str(output) == "-":
            return f"{format_count(await exporter.export_to_stdout(), 'record')} exported"
        return f"{format_count(await exporter.replace_file(output), 'record')} exported to {output}"

    _report(_run_records_command(work, values))


@main.command(epilog=_PLACE_HELP)
@click.argument("place", default="")
@_make_option(_BACKUP_SETTINGS["backup_dir"], help="Directory that contains the backups. Required.")
@_make_option(
    _BACKUP_SETTINGS["backup_keep"],
    default=None,
    help="Number of backups to keep. By default, the command deletes none.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Back up the store even if it is empty, or is not the store that the previous backup came from.",
)
@_add_store_options
def backup(
    place: str, *, backup_dir: Path | None, backup_keep: int | None, force: bool, **values: Any
) -> None:
    """Add a backup of PLACE to the directory of scheduled backups now.

    The backup is read back and validated before it is added. Older backups are deleted only after that.
    """
    if backup_dir is None:
        raise click.UsageError(
            "--backup-dir is required (with Helm, set backups.enabled=true, and run the command in the pod "
            "that has the backup volume)"
        )

    async def work(settings: StorageSettings) -> str:
        exporter = Exporter(
            place, settings, report=_report, uses_store_key=True, keeps_earlier=True, accepts_loss=force
        )
        return await create_backup(exporter, backup_dir, keep=backup_keep)

    _report(_run_records_command(work, values))


@main.command("accept-store", epilog=_PLACE_HELP)
@click.argument("place", default="")
@_make_option(_BACKUP_SETTINGS["backup_dir"], help="Directory that contains the registry's backups, if any.")
@_add_store_options
def accept_store_(place: str, *, backup_dir: Path | None, **values: Any) -> None:
    """Let the registry serve PLACE even though it is empty or belongs to another installation.

    The registry returns to service without a restart. Clients then delete their copies of any configurations
    that are not in PLACE, so restore a backup instead if you have one.
    """
    _report(_run_records_command(lambda settings: accept_store(place, settings, backup_dir), values))


@main.command("schedule-backups", hidden=True)
@_make_option(_BACKUP_SETTINGS["backup_dir"])
@_make_option(_BACKUP_SETTINGS["backup_interval"])
@_make_option(_BACKUP_SETTINGS["backup_keep"])
@click.option("--host", default="127.0.0.1", help="Address on which to serve the status.")
@click.option("--port", type=option_type(int, minimum=1, maximum=MAX_PORT), required=True)
@click.option("--log-format", type=click.Choice(logs.LOG_FORMATS), default=logs.AUTO)
@_add_store_options
def schedule_backups(*, host: str, port: int, log_format: str, **values: Any) -> None:
    """Run the registry's backup schedule without a registry. The Helm chart uses this for replicas."""
    logs.configure_logging("info", log_format)
    schedule = {name: values.pop(name) for name in _BACKUP_SETTINGS if name in values}

    async def work(storage: StorageSettings) -> str:
        await serve_schedule(BackupSettings(**schedule), storage, host=host or None, port=port)
        return ""

    _run_records_command(work, values)


@main.command("import", epilog=_PLACE_HELP)
@click.argument("place", default="")
@click.option(
    "--input",
    "-i",
    "source",
    type=option_type(Path),
    default="-",
    help="Read this file instead of standard input. For a directory of scheduled backups, read the newest "
    "complete one.",
)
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
        "version, and configurations whose content is missing or does not match its MD5 hash."
    ),
)
@click.option(
    "--force",
    is_flag=True,
    help="Import even if the input appears to be an empty or incomplete backup, or if PLACE appears to be "
    "the wrong store.",
)
@_add_store_options
def import_(place: str, *, source: Path, dry_run: bool, **values: Any) -> None:
    """Import records from standard input or a file into PLACE.

    The whole input is validated before anything is written. By default, the import fails without making
    changes if any record already exists with a different value.

    If an import is interrupted, each configuration has either its old content or its new content. Until you
    repeat the import, `rollbook doctor` reports an error and exports fail.

    If the input is a pipe, new and changed records are buffered in the data directory until they are written.
    """
    options = {name: values.pop(name) for name in ("overwrite", "replace", "keep_unreadable", "force")}

    options["is_restore"] = source.is_dir() or is_backup_name(source.name)

    async def work(settings: StorageSettings) -> str:
        with open_input(source, _report) as stream:
            return await Importer(place, settings, report=_report, **options).run(stream, dry_run=dry_run)

    _report(_run_records_command(work, values))


@main.command(epilog=_PLACE_HELP)
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.argument("place", default="")
@_PREFER_OPTION
@click.option("--if-empty", is_flag=True, help="Do nothing if PLACE already contains records.")
@_add_store_options
def move(file: Path, place: str, *, prefer: Side | None, if_empty: bool, **values: Any) -> None:
    """Move the records in the SQLite database FILE into PLACE.

    FILE must not be in use by a registry, and is renamed to FILE.moved afterward. If the data directory has
    no such file, the command does nothing, so you can run it before every start of the registry.

    If the records have been moved before, the changes and deletions that either side has made since then are
    merged. It is safe to repeat a move that was interrupted.
    """
    if not file.exists():
        if not file.parent.is_dir() or not (file.name in _DATABASE_NAMES or moved_path(file).exists()):
            raise click.UsageError(
                f"{file} does not exist: FILE must be {RECORDS_FILE} in the data directory"
            )
        click.echo(f"{file} does not exist; nothing to move", err=True)
        return

    async def work(settings: StorageSettings) -> str:
        mover = _make_mover(file, place, settings, prefer=prefer)
        check_place_is_intended(place, settings)
        # The move compares the target with FILE, which need not be in the data directory.
        target = open_records(place, settings, is_moving=True, force=True)
        plan = await mover.move_out(target, if_empty=if_empty)
        if plan is None:
            return f"{mover.place} already contains records; nothing to move"
        return f"{plan.summarize()}; renamed {file} to {file.name}{MOVED_SUFFIX}"

    _report(_run_records_command(work, values))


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
        if place != NO_PLACE and find_missing_file(place, settings) and not find_other_place(file):
            return f"{place} does not exist, and the records have not left {file}; nothing to move"
        check_copy_complete(Path(place))
        in_directory = dataclasses.replace(settings, data_dir=file.parent)
        source = None if place == NO_PLACE else open_existing_records(place, in_directory, force=bool(prefer))
        count = await mover.move_back(source)
        if count is None:
            return f"the records are already in {file}; nothing to move"
        return f"{file} now contains {format_count(count, 'record')}"

    _report(_run_records_command(work, values))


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
        async with open_existing_records(place, settings, needs_records=True) as records:
            await replace_password(records, username=username, password=checked)
        return f"The password of user {username} has been reset"

    _report(_run_records_command(work, values))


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
        check_place_exists(place, settings)
        summary = await reencrypt_records(
            lambda: open_place(place, settings, sink=lambda _: None, needs_records=True), _report
        )
        directory = find_data_directory(place, settings)
        rewritten = resolve_place(place, settings)
        leftovers = find_leftover_files(directory, is_etcd=rewritten == ETCD_PLACE)
        for name in (name for name in leftovers if name != Path(rewritten).name):
            text = "was not rewritten and may contain plaintext; delete it if you no longer need it"
            click.echo(f"warning: {directory / name} {text}", err=True)
        if rewritten == ETCD_PLACE:
            text = "each replica keeps old values until it replaces its local copy of etcd"
            click.echo(f"note: {text}; run `rollbook doctor` to confirm that this has happened", err=True)
        return summary

    _report(_run_records_command(work, values))


def _make_mover(file: Path, place: str, settings: StorageSettings, *, prefer: Side | None) -> Mover:
    place = resolve_place(place, settings)
    if place != ETCD_PLACE and Path(place).resolve() == file.resolve():
        raise click.UsageError(f"FILE and PLACE are both {file}; set --etcd-endpoints or name another PLACE")
    return Mover(
        file=file,
        place=describe_place(place, settings),
        prefer=prefer,
        open_file=lambda path: open_records(str(path.absolute()), settings, use_socket=False, force=True),
        report=_report,
        keys=read_keys_file(settings.encryption_keys_file),
    )
