"""Picks the files to import from a mount, which can be the folder that initialized a project's MySQL.

The CLI imports one source at a time, and does not run the SQL scripts in a directory. This module therefore
separates a mount into the sources that the CLI expects.
"""

import contextlib
import gzip
import re
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import click

from rollbook.errors import Problem
from rollbook.model.configs import DEFAULT_CONFIG_TYPE, compute_md5, guess_config_type
from rollbook.model.identifiers import DEFAULT_GROUP
from rollbook_common.configs.archive import ConfigArchive
from rollbook_common.configs.archive_files import ArchiveLimits, SourceFile
from rollbook_common.configs.archive_layout import METADATA_FILES, is_clutter, is_project_documentation
from rollbook_common.configs.sql_detection import POSTGRESQL_REASON, SCRIPT_NAME, is_postgresql_dump
from rollbook_common.configs.zip_reader import iter_zip_files
from rollbook_common.files.text_encoding import decode_text
from rollbook_registry.standalone.environment import PASSWORD_VARIABLE, USERNAME_VARIABLE

_NACOS_TABLE: Final = re.compile(rb"\b(?:config_info|tenant_info)\b", re.IGNORECASE)
_NACOS_ROW: Final = re.compile(
    rb"\b(?:(?:insert|replace)\b[^;(]{0,200}|copy \w+\.)\bconfig_info\b", re.IGNORECASE
)
_NACOS_SCHEMA: Final = re.compile(rb"\bcreate\s+table\b[^;(]{0,200}\bconfig_info\b", re.IGNORECASE)
_USER_ROWS: Final = re.compile(
    rb"(?i)\b(?:insert|replace)\b[\w\s`.-]{0,100}?\busers`?\s*+(?:\(([^()]*+)\)\s*+)?values?([^;]*)"
)
_COMMENT: Final = re.compile(rb"(?ms)^[ \t]*+(?:(?:--|#)[^\n]*|/\*(?!!).*?(?:\*/|\Z))")


class ImportSource(NamedTuple):
    """A file or directory to pass to the CLI, and the name to display for it in messages."""

    path: Path
    name: str


def find_sources(mount: Path, scratch: Path) -> list[ImportSource]:
    """Return a mount's plain files, its exports, and its dump. Derived files are written to ``scratch``."""
    files = [mount] if mount.is_file() else _list_files(mount)
    # An unpacked export is imported as a whole, because it can contain SQL files as configurations.
    folders = {path.parent for path in files if path.name in METADATA_FILES}
    exports = [ImportSource(path, str(path)) for path in sorted(folders) if folders.isdisjoint(path.parents)]
    files = [path for path in files if folders.isdisjoint(path.parents)]
    plain, zipped_dumps = [], []
    scripts: dict[str, bytes] = {}
    for path in files:
        # A single-file mount has no file extension, so detect its type from its content.
        if path.suffix.lower() == ".zip" or (path == mount and zipfile.is_zipfile(path)):
            if zipped := dict(_read_zipped_scripts(path)):
                scripts |= zipped
                zipped_dumps.append(str(path))
            else:
                exports.append(ImportSource(path, str(path)))
        elif SCRIPT_NAME.search(path.name) or path == mount:
            scripts[str(path)] = _keep_nacos_script(str(path), path.read_bytes())
        elif not is_project_documentation(path.relative_to(mount).as_posix(), DEFAULT_GROUP):
            plain.append(path)
    if scripts or exports:
        # Next to a dump or an export, a file of an unknown type is probably a script or a Dockerfile.
        plain = [path for path in plain if guess_config_type(path.name) != DEFAULT_CONFIG_TYPE]
    if len(exports) > 1:
        _check_exports_agree(exports)
    chosen = _choose_scripts(scripts)
    used = {*map(str, plain), *(export.name for export in exports), *zipped_dumps, *chosen}
    if skipped := sorted({*map(str, files), *scripts} - used):
        click.echo(f"Note: skipping documentation and other unused files: {', '.join(skipped)}")
    return [*_link_plain_files(mount, plain, scratch), *exports, *_join_scripts(chosen, scratch)]


def _check_exports_agree(exports: list[ImportSource]) -> None:
    """Raise a `Problem` if two exports contain different versions of a configuration."""
    seen: dict[str, tuple[str, str]] = {}
    for export in exports:
        try:
            digests = dict(_digest_export(export.path))
        except Problem as problem:
            raise Problem("bad_value", f"{export.name}: {problem.detail}") from None
        for name, digest in digests.items():
            first_export, first_digest = seen.setdefault(name, (export.name, digest))
            if digest != first_digest:
                raise Problem(
                    "bad_value",
                    f"{first_export} and {export.name} contain different versions of {name}. Keep only one "
                    "of them, or mount each at import-NAMESPACE if they belong to different namespaces.",
                )


def _digest_export(path: Path) -> Iterator[tuple[str, str]]:
    with contextlib.ExitStack() as stack:
        if path.is_dir():
            files = [
                SourceFile(file.relative_to(path).as_posix(), file.stat().st_size, file.read_bytes)
                for file in _list_files(path)
            ]
        else:
            files = list(iter_zip_files(stack.enter_context(path.open("rb")), ArchiveLimits()))
        archive = ConfigArchive(files, group=DEFAULT_GROUP, has_loose_files=path.is_dir(), is_project=True)
        for config in archive.configs:
            with contextlib.suppress(Problem):  # The import skips an unreadable file with a warning.
                yield config.name, compute_md5(archive.read_content(config))


def _list_files(directory: Path) -> list[Path]:
    files = []
    for path in sorted(directory.iterdir()):
        # Kubernetes keeps the targets of a volume's links in directories that start with "..".
        if path.name.startswith("..") or is_clutter(f"{path.name}/") or is_clutter(path.name):
            continue
        if path.is_dir():
            files += _list_files(path)
        elif path.is_file() and not path.name.startswith("._"):
            files.append(path)
    return files


def _read_zipped_scripts(path: Path) -> Iterator[tuple[str, bytes]]:
    with path.open("rb") as file:
        try:
            entries = list(iter_zip_files(file, ArchiveLimits()))
        except Problem as problem:
            raise Problem("bad_value", f"{path}: {problem.detail}") from None
        entries = [entry for entry in entries if not is_clutter(entry.name)]
        is_export = any(entry.name.rpartition("/")[2] in METADATA_FILES for entry in entries)
        if not is_export and any(SCRIPT_NAME.search(entry.name) for entry in entries):
            for entry in entries:
                name = f"{path}:{entry.name}"
                # Other files are included without content, so that they are reported as skipped.
                yield name, _keep_nacos_script(name, entry.read()) if SCRIPT_NAME.search(name) else b""


def _keep_nacos_script(name: str, data: bytes) -> bytes:
    """Return a script without compression or a byte order mark, or ``b""`` if it uses no Nacos table."""
    try:
        if data.startswith(b"\x1f\x8b"):
            data = gzip.decompress(data)
        data = decode_text(data, errors="surrogateescape").encode(errors="surrogateescape")
    except Exception as error:  # noqa: BLE001  # gzip raises errors of three unrelated types
        raise Problem("bad_value", f"cannot read {name}: {error}") from None
    if users := sorted(set(_find_users(data))):
        click.echo(
            f"Warning: The users in {name} are not imported: {', '.join(users):.500}. If logins are on, set "
            f"{USERNAME_VARIABLE} and {PASSWORD_VARIABLE} to the credentials that your applications use."
        )
    return data if _NACOS_TABLE.search(data) else b""


def _find_users(script: bytes) -> Iterator[str]:
    """Yield the names of the Nacos users in a SQL script.

    The CLI cannot report them, because it receives only the scripts that contain configurations.
    """
    for header, rows in _USER_ROWS.findall(_COMMENT.sub(b"", script)):
        columns = re.findall(rb"\w+", header.lower() or b"username, password, enabled")
        if not {b"username", b"enabled"} <= set(columns):
            continue  # An application can have its own table of this name.
        for row in re.findall(rb"\(([^()]*)\)", rows):
            if len(values := row.split(b",")) == len(columns):
                name = values[columns.index(b"username")].decode(errors="replace")
                yield from re.findall(r"""['"]([\w.@-]+)['"]""", name)


def _link_plain_files(mount: Path, files: list[Path], scratch: Path) -> list[ImportSource]:
    directory = scratch / "files"
    for path in files:
        link = directory / path.relative_to(mount)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(path.absolute())
    return [ImportSource(directory, str(mount))] if files else []


def _choose_scripts(scripts: dict[str, bytes]) -> dict[str, bytes]:
    """Return the scripts in the order in which MySQL runs them, because one can need another's schema."""
    with_rows = [name for name, data in scripts.items() if _NACOS_ROW.search(data)]
    if not with_rows:
        return {}
    # A project can provide the same data for several databases.
    scripts = {name: data for name, data in scripts.items() if not is_postgresql_dump(data)}
    if scripts.keys().isdisjoint(with_rows):
        raise Problem("bad_value", f"cannot import {with_rows[0]}: {POSTGRESQL_REASON}")
    # Like the MySQL image, skip deeper folders, where projects keep upgrades and scripts for other databases.
    depth = min(name.count("/") for name in with_rows if name in scripts)
    names = sorted(name for name, data in scripts.items() if data and name.count("/") <= depth)
    dumps = [name for name in names if name in with_rows and _NACOS_SCHEMA.search(scripts[name])]
    if len({scripts[name] for name in dumps}) > 1:
        raise Problem("bad_value", f"{' and '.join(dumps)} are different dumps of Nacos. Keep only one.")
    return {name: scripts[name] for name in names}


def _join_scripts(scripts: dict[str, bytes], scratch: Path) -> list[ImportSource]:
    path = scratch / "dump.sql"
    path.write_bytes(b"\n;\n".join(scripts.values()))
    return [ImportSource(path, " followed by ".join(scripts))] if scripts else []
