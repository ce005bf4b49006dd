"""A data directory with either store, on which tests run registries and `rollbook-records`."""

import asyncio
import base64
import contextlib
import json
import random

import pytest
from click.testing import CliRunner
from tests.support.registry.servers import starter
from tests.support.storage.fake_etcd import serve_scripted_etcd

from rollbook_cli.commands import main as rollbook
from rollbook_registry.storage.core.interface import KeyChange, split_into_batches
from rollbook_registry.storage.settings import StorageSettings
from rollbook_registry.tools.records.cli import main
from rollbook_registry.tools.records.places import open_place


class BackupSite:
    """The settings that a registry and its commands share. ``etcd`` is ``None`` with SQLite."""

    def __init__(self, directory, etcd=None, url=""):
        self.etcd = etcd
        self.backups = directory / "backups"
        self.settings = {"data_dir": directory / "data"}
        self.settings["data_dir"].mkdir(parents=True)
        if url:
            self.settings["etcd_endpoints"] = (url,)

    @property
    def flags(self):
        values = {name: v[0] if isinstance(v, tuple) else v for name, v in self.settings.items()}
        return [f"--{name.replace('_', '-')}={value}" for name, value in values.items()]

    @contextlib.asynccontextmanager
    async def registry(self, **settings):
        async with starter(self.settings["data_dir"]) as start:
            yield await start(**self.settings, **settings)

    async def run(self, command, *arguments, given=b"", status=0):
        words = [command, *self.flags, *map(str, arguments)]
        result = await asyncio.to_thread(CliRunner().invoke, main, words, input=given)
        assert result.exit_code == status, result.stderr or result.exception
        return result

    async def export(self, *arguments):
        return (await self.run("export", *arguments)).stdout_bytes

    async def back_up(self, *arguments, status=0):
        return (await self.run("backup", f"--backup-dir={self.backups}", *arguments, status=status)).stderr

    def list_backups(self):
        return sorted(path.name for path in self.backups.glob("records-*"))

    async def write(self, records):
        """Change the store directly, which bypasses all validation."""
        async with open_place("", StorageSettings(**self.settings)) as store:
            for batch in split_into_batches(map(KeyChange._make, records.items())):
                await store.write_batch(batch)


@pytest.fixture(params=["sqlite", "etcd"])
async def site(request, tmp_path):
    if request.param == "sqlite":
        yield BackupSite(tmp_path)
    else:
        async with serve_scripted_etcd() as (etcd, url):
            yield BackupSite(tmp_path, etcd, url)


def alternate_stores(name, cases):
    """Parametrize a test that uses ``site``, so that its cases alternate between SQLite and etcd.

    Each case also has a variant for the other store, which is marked ``thorough``.
    """
    stores, parameters = ["sqlite", "etcd"], []
    for label, case in cases.items() if isinstance(cases, dict) else zip(cases, cases, strict=True):
        regular, other = stores
        parameters.append(pytest.param(regular, case, id=f"{regular}-{label}"))
        parameters.append(pytest.param(other, case, id=f"{other}-{label}", marks=pytest.mark.thorough))
        stores.reverse()
    return pytest.mark.parametrize(("site", name), parameters, indirect=["site"])


async def publish(registry, name, content):
    data = content.encode() if isinstance(content, str) else content
    status, body, _ = await registry.exchange("PUT", f"/configs/{name}", data=data)
    assert status < 300, body


def make_content(seed, size):
    """Return content that compresses poorly."""
    return base64.b64encode(random.Random(seed).randbytes(size))[:size]


async def run_doctor(registry, *options):
    """Return the exit status of `rollbook doctor`, and the level and detail of each finding by subject."""
    server = registry.server
    command = ["doctor", "-o", "json", "--at", registry.url, *options]
    command += ["--session-port", str(server.session_port), "--grpc-port", str(server.http_port)]
    result = await asyncio.to_thread(CliRunner().invoke, rollbook, command)
    return result.exit_code, {f["subject"]: (f["level"], f["detail"]) for f in json.loads(result.stdout)}
