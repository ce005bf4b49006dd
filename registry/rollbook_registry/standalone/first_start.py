"""Stops a first start that would lose edits or would run without the project's configurations.

An installation that already has a store must keep starting, so it only receives warnings.
"""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from rollbook.errors import Problem
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.standalone import first_import
from rollbook_registry.standalone.environment import NacosEnvironment
from rollbook_registry.storage.directory_lock import make_data_directory
from rollbook_registry.storage.sqlite.store import RECORDS_FILE
from rollbook_registry.storage.volume_detection import is_on_temporary_volume

_NACOS_CONFIGS: Final = ("derby-data", "config-data", "tenant-config-data", "rocksdata")
_IMPORT_NAME: Final = re.compile(r"import(?!.*\.done$)|.*\.(zip|sql|sql\.gz)$", re.IGNORECASE)
_UNFINISHED_MARKER: Final = "first-start.pending"
"""An import creates the store even if it fails. While this file exists, the next start is still the first."""


@contextlib.contextmanager
def guard_import(nacos: NacosEnvironment, settings: RegistrySettings) -> Iterator[None]:
    """Check the mounts and create the data directory, then check the result of the import in the block."""
    check_mounts(nacos, settings)
    make_data_directory(settings.data_dir)
    marker = settings.data_dir / _UNFINISHED_MARKER
    if _is_first_start(settings):
        marker.touch()
    yield
    mounts = first_import.list_mounts(nacos.home)
    if mounts and not any(first_import.is_imported(mount, settings.data_dir) for mount in mounts):
        _report(list(_find_nacos_configs(nacos.home)), settings)
    marker.unlink(missing_ok=True)


def check_mounts(nacos: NacosEnvironment, settings: RegistrySettings) -> None:
    """Raise one `Problem` that lists everything that is wrong with the mounts of a first start."""
    home, faults = nacos.home, []
    database = nacos.find_database()
    if database and not settings.etcd_endpoints and is_on_temporary_volume(settings.data_dir):
        faults.append(
            f"{database} configures a database, but Rollbook stores its data in {home}/data, which is "
            'discarded by "docker compose down" or with the pod. Add these lines to your Compose file:\n\n'
            f"services:\n  nacos:\n    volumes:\n      - nacos-data:{home}/data\nvolumes:\n  nacos-data:\n\n"
            f'With "docker run", add "-v nacos-data:{home}/data". In Kubernetes, mount a '
            "PersistentVolumeClaim there. If the data is disposable, remove the database settings instead."
        )
    mounts = first_import.list_mounts(home)
    faults += [
        f"{path} is not imported. Mount it at {home}/import, or at {home}/import-NAMESPACE."
        for path in sorted([*home.glob("*"), *home.glob("data/*")])
        if _IMPORT_NAME.match(path.name) and path not in mounts
    ]
    if not mounts:
        faults += _find_nacos_configs(home)
    _report(faults, settings)


def _find_nacos_configs(home: Path) -> Iterator[str]:
    if found := [name for name in _NACOS_CONFIGS if any((home / "data" / name).glob("*"))]:
        yield (
            f"{home}/data contains data from Nacos ({', '.join(found)}), which Rollbook cannot read. Export "
            f"the configurations from Nacos, and mount the zip file or a SQL dump at {home}/import. To start "
            f"without them, mount another volume at {home}/data."
        )


def _is_first_start(settings: RegistrySettings) -> bool:
    has_store = bool(settings.etcd_endpoints) or (settings.data_dir / RECORDS_FILE).exists()
    return not has_store or (settings.data_dir / _UNFINISHED_MARKER).exists()


def _report(faults: list[str], settings: RegistrySettings) -> None:
    if faults and _is_first_start(settings):
        raise Problem("bad_value", "\n".join(faults))
    for fault in faults:
        click.echo(f"Warning: {fault}")
