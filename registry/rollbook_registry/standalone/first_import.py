"""Imports a project's configurations once, before the registry opens its ports.

The CLI publishes them to a temporary registry that listens on a random loopback port, so no other container
can see a partial import. A marker in the data directory records each completed mount. An import that was
interrupted has no marker, so the next start repeats it.
"""

import asyncio
import dataclasses
import os
import re
import sys
import tempfile
from pathlib import Path
from typing import Final

import click

from rollbook.errors import Problem
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, check_namespace
from rollbook_common.files.durable_files import ReplaceableFile
from rollbook_common.program.wording import format_count
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.standalone.import_sources import ImportSource, find_sources

_MAX_WARNINGS: Final = 10
_RELEVANT_WARNING: Final = re.compile(r"Warning: (?!--group|.*chart value)")
"""Matches the CLI's warnings, except for those about its own options and the Helm chart."""
_EMPTY_STATUS: Final = 3


def list_mounts(home: Path) -> list[Path]:
    """Return each ``import-NAMESPACE`` that exists, and then ``import``.

    If several mounts contain the same configuration, the first mount takes precedence. A project's dump in
    ``import`` can contain placeholders that its users are meant to replace with files in one namespace, so
    the ``import-NAMESPACE`` mounts that contain those files come first.
    """
    # In a name such as import-dev.zip, the extension is not meant to be part of the namespace.
    named = [path for path in home.glob("import-*") if path.suffix.lower() not in {".zip", ".sql", ".gz"}]
    return [*sorted(named), *home.glob("import")]


def is_imported(mount: Path, data_dir: Path) -> bool:
    return _locate_marker(mount, data_dir).exists()


def _locate_marker(mount: Path, data_dir: Path) -> Path:
    return data_dir / f"{mount.name}.done"


async def import_mounts(mounts: list[Path], settings: RegistrySettings) -> None:
    """Import each mount and print the outcome. Raise a `Problem` if a source is unusable."""
    private = dataclasses.replace(
        settings,
        host="127.0.0.1",
        http_port=0,
        session_port=0,
        nacos=False,
        auth="none",
        nacos_auth=False,
        service_roles=False,
        nacos_admin_password_file=None,
        tls_certificate_file=None,
        tls_key_file=None,
    )
    async with RegistryServer(private) as server:
        for mount in mounts:
            await _import_mount(mount, server)


async def _import_mount(mount: Path, server: RegistryServer) -> None:
    namespace = check_namespace(mount.name.partition("-")[2] or DEFAULT_NAMESPACE, str(mount))
    data_dir, catalog = server.settings.data_dir, server.configs.catalog
    existing = set(catalog.list_keys())
    click.echo(f"Importing {mount} ...")
    with tempfile.TemporaryDirectory(dir=_choose_scratch_parent(data_dir)) as scratch:
        sources = find_sources(mount, Path(scratch))
        sources = [source for source in sources if await _run_cli(source, server.http_port, namespace)]
    if not sources:
        click.echo(
            f"Warning: {mount} contains no configurations. Mount an export zip, a directory of configuration "
            "files, or a MySQL script that inserts rows into config_info. To import a single configuration "
            f"file, mount it at {mount}/DATA_ID."
        )
        return
    ReplaceableFile(_locate_marker(mount, data_dir)).save_bytes(b"")
    added = set(catalog.list_keys()) - existing
    # Print the groups, because an application that reads from a different group silently uses its defaults.
    groups = ", ".join(sorted({f"{key.namespace}/{key.group}" for key in added}))
    names = ", ".join(source.name for source in sources)
    destination = f" into {groups}" if added else ""
    click.echo(f"Imported {format_count(len(added), 'configuration')} from {names}{destination}.")
    if len(sources) > 1:
        click.echo("Note: if several of these sources contain a configuration, the first takes precedence.")


def _choose_scratch_parent(data_dir: Path) -> Path | None:
    return None if os.access("/tmp", os.W_OK) else data_dir  # noqa: S108  # the root filesystem can be read-only


async def _run_cli(source: ImportSource, port: int, namespace: str) -> bool:
    """Import a source, and return whether it contains any readable configuration."""
    # The registry's variables, such as its CA or a proxy, must not apply to the CLI.
    inherited = {
        name: text for name, text in os.environ.items() if name.startswith(("PYTHON", "LANG", "LC_"))
    }
    options = [f"--at=127.0.0.1:{port}", "--skip-existing", "--skip-unreadable"]
    if namespace != DEFAULT_NAMESPACE:
        options.append(f"--map-namespace={DEFAULT_NAMESPACE}={namespace}")
    options.append(f"--empty-status={_EMPTY_STATUS}")
    if source.path.is_dir():
        # Each subfolder normally becomes a group, but some projects have one subfolder for each service. If
        # the CLI detects that layout, this option makes it import all files into the default group.
        options.append(f"--group={DEFAULT_GROUP}")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "rollbook_cli", "config", "import", "--yes", *options, str(source.path)),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        env=inherited,
    )
    _, errors = await process.communicate()
    output = errors.decode(errors="replace").replace(str(source.path), source.name).strip()
    if process.returncode not in {0, _EMPTY_STATUS}:
        raise Problem("bad_value", f"cannot import {source.name}:\n{output or 'the importer was killed'}")
    warnings = list(filter(_RELEVANT_WARNING.match, output.splitlines()))
    for line in warnings[:_MAX_WARNINGS]:
        click.echo(line)
    if len(warnings) > _MAX_WARNINGS:
        click.echo(f"Warning: the import printed {len(warnings) - _MAX_WARNINGS} more warnings.")
    return process.returncode == 0
