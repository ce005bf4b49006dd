"""The ``rollbook config export`` and ``rollbook config import`` commands.

Both use the zip format of Nacos exports, and treat a directory as an unpacked archive. They hold the content
of only one configuration in memory at a time, so they can transfer an installation of any size. An import
therefore reads a file again for each step: to plan the changes, to check its syntax, and to publish it.
"""

import contextlib
import importlib.util
import io
import os
import re
import shutil
import tempfile
import zipfile
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple
from urllib.parse import quote

import click

from rollbook.errors import Problem
from rollbook.model.config_content_validation import check_no_mask
from rollbook.model.config_responses import ConfigHistory, ConfigInfo
from rollbook.model.configs import DEFAULT_CONFIG_TYPE, ConfigKey, compute_md5, guess_config_type
from rollbook.net.http_client import config_url_path, make_scope_query
from rollbook_cli.configs.content import (
    change_after_question,
    check_text,
    fetch_config_pages,
    fetch_formal_text,
    note_option,
    warn_of_syntax_error,
    write_config,
)
from rollbook_cli.configs.directories import DirectoryWriter, iter_directory_files, read_export_origins
from rollbook_cli.configs.import_targets import choose_targets
from rollbook_cli.configs.kept_clients import warn_of_all_kept_clients
from rollbook_cli.connection.api_client import ApiClient, suppress_refusal
from rollbook_cli.connection.conditional_writes import require_unchanged
from rollbook_cli.connection.namespace_titles import describe_namespace, format_namespace
from rollbook_cli.connection.write_target import check_write_target, fetch_pod_access, find_unread_namespaces
from rollbook_cli.output.formats import format_time, no_headers_option
from rollbook_cli.subcommand_base import api_command, is_option_given
from rollbook_common.api.responses import Namespaces
from rollbook_common.configs.archive import (
    DETAIL_FIELDS,
    ArchivedConfig,
    ArchiveWriter,
    ConfigArchive,
    format_origin,
)
from rollbook_common.configs.archive_files import ArchiveLimits, SourceFile
from rollbook_common.configs.archive_layout import move_into_group
from rollbook_common.configs.sql_detection import (
    POSTGRESQL_REASON,
    SAMPLE_BYTES,
    is_postgresql_dump,
    is_sql_dump,
)
from rollbook_common.configs.zip_reader import iter_zip_files
from rollbook_common.files.durable_files import AtomicFile
from rollbook_common.program.extras import format_install_hint
from rollbook_common.program.progress import track_progress
from rollbook_common.program.tables import format_table
from rollbook_common.program.wording import format_count
from rollbook_common.settings.declarations import option_type
lazy from rollbook_cli.configs.sql.dump import SqlDump

type _Source = ConfigArchive | SqlDump

ALL_GROUPS: Final = "*"

MAX_PLAN_ROWS: Final = 20

_SERVER_ADDRESS: Final = re.compile(
    rb"""(?i)(?:server-?addr["']?[ \t]{0,8}[:=][ \t"']{0,8}|nacos://)(?:http://)?+"""
    rb"(?!127\.|localhost\b)([\w.-]{1,253}(?::\d{1,5})?)"
)
"""An address in a configuration overrides the one that the webhook gives to a pod."""


class _PlannedImport(NamedTuple):
    config: ArchivedConfig
    md5: str
    size: int
    present_md5: str = ""
    present_type: str = ""


@api_command("export")
@click.argument("target", type=option_type(Path))
@click.option(
    "--groups",
    default=ALL_GROUPS,
    show_default=True,
    help="Export only configurations whose group matches this pattern. Use '*' as a wildcard.",
)
@click.option(
    "--search",
    default="",
    help="Export only configurations whose data ID contains this string. Use '*' as a wildcard.",
)
async def export_configs(api: ApiClient, target: Path, groups: str, search: str) -> None:
    """Export configurations to a directory or zip file.

    Writes each configuration in the namespace to TARGET as GROUP/DATAID. If TARGET ends in .zip, creates a
    zip file in the Nacos export format. The files are readable only by you.

    Gray releases and history are not exported. To include them, use `rollbook-records export`.

    Exits with 1 if a configuration is corrupted or the file system cannot store a name, for example because
    it differs from another name only in case. A zip file can store such names.
    """
    listed = await fetch_config_pages(api, group=groups, search=search)
    count = 0
    with _report_file_errors(target), _open_writer(target) as writer:
        for info in track_progress(listed, "Exporting"):
            present = await fetch_formal_text(api, info.data_id, group=info.group)
            if present.text:  # It may have been deleted since it was listed.
                details: dict[str, Any] = {name: getattr(info, name, "") for name in DETAIL_FIELDS}
                details["encrypted_data_key"] = present.encrypted_data_key
                details["origin"] = format_origin(info.namespace, info.created_at, present.version)
                writer.add(ArchivedConfig(info.group, info.data_id, **details), present.text)
                count += 1
    await _warn_of_gray_releases(api, group=groups, search=search)
    losses = []
    if isinstance(writer, DirectoryWriter):
        losses = writer.losses
        if others := writer.list_other_files():
            _warn(f"{target} contains files that are not part of this export: {', '.join(others)}")
    for name, reason in losses:
        _warn(f"skipping {name}: {reason}")
    click.echo(f"{format_count(count - len(losses), 'configuration')} exported to {target}")
    if losses:
        raise click.ClickException("the export is incomplete; export to a .zip file instead")


@contextlib.contextmanager
def _open_writer(target: Path) -> Iterator[ArchiveWriter | DirectoryWriter]:
    """Write an export that only the current user can read. A zip file is replaced atomically."""
    with contextlib.ExitStack() as stack:
        stack.callback(os.umask, os.umask(0o077))
        if target.suffix.lower() != ".zip":
            yield stack.enter_context(DirectoryWriter(target))
            return
        with (
            AtomicFile(target, sync=False) as file,
            io.BufferedWriter(file.stream) as stream,
            ArchiveWriter(stream) as writer,
        ):
            yield writer


async def _warn_of_gray_releases(api: ApiClient, **filters: str) -> None:
    for info in await fetch_config_pages(api, gray="true", **filters):
        _warn(f"the gray releases of {info.group}/{info.data_id} are not exported")


@api_command("import")
@click.argument("source", type=click.Path(exists=True, path_type=Path))
@click.option(
    "--map-namespace",
    "mappings",
    multiple=True,
    metavar="FROM=TO",
    help="Import the namespace FROM into the namespace TO. FROM is an ID or a title in SOURCE, or public for "
    "its default namespace. Can be repeated.",
)
@click.option(
    "--skip-existing", is_flag=True, help="Import only configurations that do not exist in the registry yet."
)
@click.option(
    "--if-changed",
    type=click.Choice(["fail", "skip", "overwrite"]),
    default="fail",
    show_default=True,
    help="What to do if a configuration has been changed or deleted since it was exported.",
)
@click.option(
    "--skip-unreadable",
    is_flag=True,
    help="Skip files that are too large or corrupt instead of aborting the import.",
)
@click.option("--yes", "-y", is_flag=True, help="Import without asking for confirmation.")
@click.option("--verbose", "-v", is_flag=True, help="List every change, even in a large import.")
# For the standalone image: tolerate skipped items, and exit with this status if all items were skipped.
@click.option("--empty-status", type=click.IntRange(0, 255), hidden=True)
@note_option
@no_headers_option
async def import_configs(
    api: ApiClient,
    source: Path,
    *,
    mappings: tuple[str, ...],
    skip_existing: bool,
    if_changed: str,
    skip_unreadable: bool,
    yes: bool,
    verbose: bool,
    empty_status: int | None,
    note: str | None,
) -> None:
    """Import configurations from a directory or file.

    SOURCE is a directory, a zip file exported by `rollbook config export` or by Nacos, or one file such as
    app.yaml. Files in folders are read as GROUP/DATAID, and other files are imported into --group. If all
    files are in folders that are not named like groups, such as orders/orders.yaml, --group applies to them.

    SOURCE can also be a MySQL script or dump of a Nacos database, optionally compressed with gzip. If it
    uses only the default namespace, it is imported into --namespace like any other source. Otherwise, its
    namespaces keep their IDs unless you pass --map-namespace, and they must match --namespace if you pass it.

    Summarizes the changes, warns about syntax errors, and asks for confirmation. Exits with 1 if any file or
    metadata cannot be imported, unless an option asks to skip it.

    An existing configuration is overwritten unless you pass --skip-existing. A type in the metadata replaces
    the stored type, but a type inferred from the file's extension does not.

    If importing into the original namespace would undo a change made after the export, nothing is published.
    Use --if-changed to skip or overwrite the affected configurations.

    A file that is corrupt or larger than 1 MiB aborts the import, unless you pass --skip-unreadable. Files
    such as README.md, .DS_Store and .git are ignored. Other documentation and SQL dumps are skipped with a
    warning, unless they are part of an export or are in a group's folder. A group's folder has the name given
    in --group, or a name that ends in GROUP.
    """
    with contextlib.ExitStack() as stack:
        with _report_file_errors(source):
            archive = _open_archive(source, api.scope["group"], stack)
            api = await choose_targets(api, archive, mappings)
            readable = _examine_files(archive, skip_unreadable=skip_unreadable)
        if not archive.configs and not archive.losses:
            _warn(f"{source} contains no configurations")
        other_groups = {config.group for config in archive.configs} - {api.scope["group"]}
        if other_groups and is_option_given("group"):
            _warn(f"--group does not apply to the groups in {source}: {', '.join(sorted(other_groups))}")
        for warning in sorted(archive.notes):
            _warn(warning)
        for name, reason in archive.losses + archive.documents:
            _warn(f"skipping {name}: {reason}")
        if readable and isinstance(archive, ConfigArchive):
            await check_write_target(api)
        planned = await _plan_imports(api, readable, skip_existing=skip_existing)
        if if_changed != "overwrite" and not skip_existing:
            planned = await _exclude_outdated(
                api, planned, read_export_origins(source), skips=if_changed == "skip"
            )
        if planned:
            _print_plan(planned, len(readable), verbose=verbose)
        namespaces = {} if isinstance(archive, ConfigArchive) else await _plan_namespaces(api, archive)
        if planned or namespaces:
            await _publish_all(api, archive, planned, namespaces, yes=yes, note=note)
        elif readable or not archive.losses:
            click.echo("No changes to publish.")
    _exit_after_import(archive, readable, empty_status)


def _exit_after_import(archive: _Source, readable: list[_PlannedImport], empty_status: int | None) -> None:
    if empty_status is not None:
        raise click.exceptions.Exit(0 if readable else empty_status)
    if archive.losses:
        raise click.ClickException(
            f"{format_count(len(archive.losses), 'item')} could not be imported; see the warnings above"
        )


def _open_archive(source: Path, group: str, stack: contextlib.ExitStack) -> _Source:
    def open_files(files: Iterable[SourceFile]) -> ConfigArchive:
        if is_option_given("group"):
            files = move_into_group(list(files), group)
        # If the source is `export/DEFAULT_GROUP`, the export's metadata is in the parent directory. Look for
        # it there, so that the source is not mistaken for a project's repository.
        is_project = not read_export_origins(source)
        return ConfigArchive(files, group=group, has_loose_files=source.is_dir(), is_project=is_project)

    if source.is_dir():
        return open_files(iter_directory_files(source))
    file: BinaryIO = stack.enter_context(source.open("rb"))
    if not file.seekable():
        # The directory of a zip file is at its end, so a pipe has to be copied first.
        pipe, file = file, stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115  # closed by the stack
        shutil.copyfileobj(pipe, file)
    file.seek(0)
    if file.read(2) == b"PK" or source.suffix.lower() == ".zip" or zipfile.is_zipfile(file):
        return open_files(iter_zip_files(file, ArchiveLimits()))
    if guess_config_type(source.name) != DEFAULT_CONFIG_TYPE:
        return open_files([SourceFile(source.name, source.stat().st_size, source.read_bytes)])
    return _open_script(source, file)


def _open_script(source: Path, file: BinaryIO) -> SqlDump:
    file.seek(0)
    sample = file.read(SAMPLE_BYTES)
    # Some PostgreSQL dumps are also valid MySQL scripts, in which backslashes have a different meaning.
    if is_postgresql_dump(sample):
        raise Problem("bad_value", POSTGRESQL_REASON)
    if importlib.util.find_spec("sqlglot") is None:
        raise click.ClickException(
            f"{source} is not a zip file, and SQL files require sqlglot.\n{format_install_hint('sql')}"
        )
    try:
        return SqlDump(file)
    except Problem as problem:
        if ".sql" in source.name.lower():
            raise
        reason = f"\nReading it as SQL failed: {problem.detail}" if is_sql_dump(sample) else ""
        raise click.ClickException(
            f"{source} is not a zip file or a readable SQL script. To publish it as one configuration, use "
            "`rollbook config put`. If it is another kind of archive, unpack it and import the directory."
            f"{reason}"
        ) from None


async def _plan_namespaces(api: ApiClient, dump: SqlDump) -> dict[str, Callable[[], Awaitable[object]]]:
    """Print the missing namespaces, and return the requests that create them. Existing titles are kept."""
    if not dump.namespaces:
        return {}
    listed = (await api.fetch_json("/namespaces", Namespaces, scoped=False)).namespaces
    existing = {each.namespace: each.record for each in listed if each.record}
    requests: dict[str, Callable[[], Awaitable[object]]] = {}
    for name, (title, description) in dump.namespaces.items():
        if name not in existing:
            click.echo(f"New namespace: {format_namespace(name, {name: title})}")
            path, record = f"/namespaces/{quote(name, safe='')}", {"title": title, "description": description}
            requests[f"namespace {name}"] = partial(
                api.write, "PUT", path, record, {}, require_unchanged(None)
            )
        elif existing[name].title != title:
            _warn(f"namespace {name} already exists, so its title is not changed to {title!r}")
    return requests


def _locate(api: ApiClient, config: ArchivedConfig) -> ConfigKey:
    return ConfigKey(config.namespace or api.scope["namespace"], config.group, config.data_id)


def _read_text(archive: _Source, config: ArchivedConfig) -> bytes:
    try:
        return check_no_mask(archive.read_text(config), config.name)
    except ValueError as error:
        raise Problem("bad_value", f"{config.name}: {error}") from None


def _examine_files(archive: _Source, *, skip_unreadable: bool) -> list[_PlannedImport]:
    readable, faults = [], []
    for config in track_progress(archive.configs, "Reading"):
        try:
            text = _read_text(archive, config)
        except Problem as problem:
            faults.append(problem.detail)
        else:
            readable.append(_PlannedImport(config, compute_md5(text), len(text)))
    if faults and not skip_unreadable:
        faults.append("nothing was published; use --skip-unreadable to import the remaining files")
        raise Problem("bad_value", "\n".join(faults))
    for fault in faults:
        _warn(fault)
    return readable


async def _plan_imports(
    api: ApiClient, readable: list[_PlannedImport], *, skip_existing: bool
) -> list[_PlannedImport]:
    present = {
        (namespace, info.group, info.data_id): info
        for namespace in {item.config.namespace for item in readable} or {""}
        for info in await fetch_config_pages(api, namespace=namespace, group=ALL_GROUPS)
    }
    planned = []
    for item in track_progress(readable, "Comparing"):
        info = present.get((item.config.namespace, item.config.group, item.config.data_id))
        if info is None:
            planned.append(item)
        elif skip_existing:
            if item.md5 != info.md5:
                _warn(f"skipping {item.config.name}: it already exists with different content")
        elif await _differs(api, item, info):
            planned.append(item._replace(present_md5=info.md5, present_type=info.type))
    return planned


async def _exclude_outdated(
    api: ApiClient, planned: list[_PlannedImport], origins: dict[str, str], *, skips: bool
) -> list[_PlannedImport]:
    """Skip imports that would undo a change made after the export. Abort instead if ``skips`` is false."""
    current, outdated = [], []
    for item in track_progress(planned, "Checking for later changes"):
        key = _locate(api, item.config)
        config = item.config._replace(origin=item.config.origin or origins.get(item.config.name, ""))
        versions = await _fetch_history(api, key) if config.origin.startswith(f"{key.namespace}/") else []
        if config.is_outdated(key.namespace, versions):
            newest = versions[0]
            facts = [
                f"version {newest.version}",
                f"{format_time(newest.changed_at)} UTC",
                newest.changed_by,
                newest.note,
            ]
            verb = "changed" if newest.md5 else "deleted"
            outdated.append(f"{config.name} was {verb} after the export ({', '.join(filter(None, facts))})")
        else:
            current.append(item)
    if outdated and not skips:
        advice = (
            "nothing was published. An earlier import of this export also counts as a change. Export again, "
            "or pass --if-changed skip or --if-changed overwrite"
        )
        raise click.ClickException("\n".join([*outdated, advice]))
    for reason in outdated:
        _warn(f"{reason}, so it is skipped")
    return current


async def _fetch_history(api: ApiClient, key: ConfigKey) -> list[ConfigInfo]:
    with suppress_refusal("not_found"):
        path = f"{config_url_path(key.data_id)}/history"
        return (await api.get(path, ConfigHistory, make_scope_query(key))).versions
    return []


async def _differs(api: ApiClient, item: _PlannedImport, info: ConfigInfo) -> bool:
    config = item.config
    if not config.is_unchanged(item.md5, info):
        return True
    if not config.encrypted_data_key:
        return False
    # Lists do not include data keys.
    present = await fetch_formal_text(api, config.data_id, namespace=info.namespace, group=config.group)
    return present.encrypted_data_key != config.encrypted_data_key


def _print_plan(planned: list[_PlannedImport], total: int, *, verbose: bool) -> None:
    is_long = len(planned) > MAX_PLAN_ROWS
    shown = planned
    if is_long and not verbose:
        # Overwritten configurations come first, because they need the closest review.
        shown = sorted(planned, key=lambda item: not item.present_md5)[:MAX_PLAN_ROWS]
    rows = [("CHANGE", "NAMESPACE", "GROUP", "NAME", "BYTES")]
    rows += [
        ("changed" if present_md5 else "new", config.namespace, config.group, config.data_id, str(size))
        for config, _, size, present_md5, _ in shown
    ]
    click.echo(format_table(rows if planned[0].config.namespace else [(row[0], *row[2:]) for row in rows]))
    if hidden := len(planned) - len(shown):
        click.echo(f"... and {hidden:,} more. Use --verbose to list them all.")
    if is_long:
        changed = sum(bool(item.present_md5) for item in planned)
        click.echo(
            f"Plan: {len(planned) - changed:,} new, {changed:,} changed, {total - len(planned):,} unchanged"
        )


async def _publish_all(
    api: ApiClient,
    archive: _Source,
    planned: list[_PlannedImport],
    namespaces: dict[str, Callable[[], Awaitable[object]]],
    *,
    yes: bool,
    note: str | None,
) -> None:
    for item in track_progress(planned, "Checking syntax"):
        _check_content(archive, item)
    await warn_of_all_kept_clients(api, {_locate(api, item.config) for item in planned})
    for name in await find_unread_namespaces(api, {_locate(api, item.config).namespace for item in planned}):
        advice = (
            f"To use your pods' namespace, add --map-namespace {name}=NAMESPACE. To give pods access to "
            f"{name} instead, add a kubernetesNamespaces rule such as KUBERNETES_NAMESPACE={name}/*"
        )
        if not isinstance(archive, ConfigArchive) and name in archive.namespaces:
            title = archive.namespaces[name][0].strip().lower()
            if title != name and (await fetch_pod_access(api, title)).is_preferred:
                advice = f"Pods read namespace {title}. To import into it, add --map-namespace {name}={title}"
        _warn(
            f"no running pod appears to use namespace {name}, so applications may start without these "
            f"configurations. {advice}"
        )
    question = "Apply these changes?"
    if isinstance(archive, ConfigArchive) and not yes:
        question = f"Publish these configurations to namespace {await describe_namespace(api)}?"
    await change_after_question(
        {item.config.name: partial(_publish, api, archive, item, note) for item in planned},
        question="" if yes else question,
        preparations=namespaces,
        activity="Publishing",
        result="published",
    )


def _read_again(archive: _Source, item: _PlannedImport) -> bytes:
    try:
        return _read_text(archive, item.config)
    except Problem as problem:
        raise click.ClickException(problem.detail) from None


def _check_content(archive: _Source, item: _PlannedImport) -> None:
    config = item.config
    if not config.encrypted_data_key:
        stored_type = config.details.get("type") or item.present_type or config.type
        text = _read_again(archive, item)
        with contextlib.suppress(UnicodeDecodeError):  # Publishing reports invalid UTF-8.
            warn_of_syntax_error(config.name, text, stored_type)
        if servers := sorted({found.decode() for found in _SERVER_ADDRESS.findall(text)}):
            _warn(
                f"{config.name} names the server {', '.join(servers)}. If that is a Nacos server, remove the "
                "setting, or add its host name to the chart value replacedNacosServers"
            )


async def _publish(api: ApiClient, archive: _Source, item: _PlannedImport, note: str | None) -> None:
    config, text = item.config, _read_again(archive, item)
    if compute_md5(text) != item.md5:
        raise click.ClickException("the file has changed since the import started")
    await write_config(
        api,
        config.data_id,
        check_text(text, "the content"),
        expected_md5=item.present_md5,
        details={"namespace": _locate(api, config).namespace, "group": config.group, **config.details},
        note=note,
        is_import=True,  # Imports are exempt from --reject-broken-configs.
    )


@contextlib.contextmanager
def _report_file_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise click.ClickException(f"{error.filename or path}: {error.strerror}") from None
    except Problem as problem:
        raise click.ClickException(f"{path}: {problem.detail}") from None


def _warn(message: str) -> None:
    click.echo(f"Warning: {message}", err=True)
