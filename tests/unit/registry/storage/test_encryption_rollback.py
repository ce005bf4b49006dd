"""Runs versions from before encryption against encrypted stores and exports, as a rollback would."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import os
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.programs.processes import LoggedProcess
from tests.support.registry.replicas import replicas
from tests.support.registry.servers import starter
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import until

from rollbook_registry.storage.core.downgrade_guard import GUARD_RECORDS
from rollbook_registry.storage.core.interface import StoreOpenError
from rollbook_registry.storage.directory_lock import keep_out_older_versions, lock_directory
from rollbook_registry.tools.records import cli as records_cli

pytestmark = pytest.mark.slow

KEY = base64.b64encode(bytes(32)).decode()
CONTENT = "password=marker"
CONFIG = "/configs/app?group=G"
CLAIM = "/nacos/v1/auth/users/admin?password=a-long-password"
PACKAGES = ("sdk", "common", "registry")


@pytest.fixture(autouse=True)
def capture_logs():
    with structlog.testing.capture_logs():
        yield


class OldVersion:
    def __init__(self, sources):
        self._sources = sources
        self._path = os.pathsep.join(str(sources / name) for name in PACKAGES)

    def _make_command(self, module, *arguments):
        check = f"assert m.__file__.startswith({str(self._sources)!r})"
        return [
            sys.executable,
            "-c",
            f"import rollbook_registry.{module} as m; {check}; m.main()",
            *arguments,
        ]

    def start_registry(self, directory, *flags):
        ports = ("--http-port=0", "--session-port=0", "--nacos-grpc=false")
        command = self._make_command("app.cli", "--auth=none", f"--data-dir={directory}", *ports, *flags)
        return LoggedProcess(*command, PYTHONPATH=self._path)

    def run_records(self, *arguments, text):
        command, variables = self._make_command("tools.records.cli", *arguments), {"PYTHONPATH": self._path}
        return subprocess.run(command, input=text, env=variables, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module", params=["7667ff6d", pytest.param("7a44cce8", marks=pytest.mark.thorough)])
def old(request, tmp_path_factory):
    sources = tmp_path_factory.mktemp("old")
    command = ["git", "archive", f"--output={sources / 'old.tar'}", request.param, *PACKAGES]
    if subprocess.run(command, cwd=Path(__file__).parents[4], check=False).returncode:
        pytest.skip(f"this checkout does not contain commit {request.param}")
    subprocess.run(["tar", "-xf", "old.tar"], cwd=sources, check=True)
    return OldVersion(sources)


async def send(registry, method, path, data=None):
    """Send a request to an old registry once it has opened its ports, and return the status and body."""
    port = (await registry.wait_for_log_event("serving"))["http"]
    async with aiohttp.request(method, f"http://127.0.0.1:{port}{path}", data=data) as response:
        return response.status, await response.text()


class Installation:
    """A registry of the current version, with one configuration that predates encryption."""

    def __init__(self, directory, url=""):
        self.data_dir, self.keys = directory / "data", directory / "keys"
        self.endpoints = (url,) if url else ()
        self.flags = [f"--etcd-endpoints={url}"] if url else []

    @contextlib.asynccontextmanager
    async def serve(self, **settings):
        async with starter(self.data_dir) as start:
            yield await start(etcd_endpoints=self.endpoints, **settings)

    async def run_records(self, *arguments):
        flags = (f"--data-dir={self.data_dir}", f"--encryption-keys-file={self.keys}", *self.flags)
        result = await asyncio.to_thread(CliRunner().invoke, records_cli.main, [*arguments, *flags])
        assert result.exit_code == 0, result.output
        return result.stdout

    async def rewrite(self, *keys):
        self.keys.write_text("\n".join(keys))
        async with self.serve(encryption_keys_file=self.keys):
            await self.run_records("reencrypt")
            await until(lambda: (self.data_dir / "lock").is_dir() == bool(self.endpoints and keys[0] == KEY))

    async def publish_and_encrypt(self):
        async with self.serve() as registry:
            assert (await registry.exchange("PUT", CONFIG, data=CONTENT))[0] < 300
        await self.rewrite(KEY)


async def test_sqlite_is_refused_until_encryption_is_disabled(old, tmp_path):
    site = Installation(tmp_path)
    await site.publish_and_encrypt()
    before = (site.data_dir / "rulings.db").read_bytes()
    async with old.start_registry(site.data_dir) as registry:
        assert "uses schema 2" in (await registry.wait_for_log_event("cannot_start"))["error"]
        assert await registry.process.wait() == 1
    assert (site.data_dir / "rulings.db").read_bytes() == before

    await site.rewrite("none", KEY)
    async with old.start_registry(site.data_dir) as registry:
        assert await send(registry, "GET", CONFIG) == (200, CONTENT)


async def test_etcd_is_refused_until_encryption_is_disabled(old, tmp_path):
    async with serve_scripted_etcd() as (_, url):
        site = Installation(tmp_path, url)
        await site.publish_and_encrypt()
        async with old.start_registry(site.data_dir, *site.flags) as registry:
            assert "lock: Is a directory" in (await registry.wait_for_log_event("cannot_start"))["error"]
            assert await registry.process.wait() == 1
        async with site.serve(encryption_keys_file=site.keys):
            with (
                pytest.raises(StoreOpenError, match="in use by another registry"),
                lock_directory(site.data_dir),
            ):
                pass

        await site.rewrite("none", KEY)
        async with old.start_registry(site.data_dir, *site.flags) as registry:
            assert await send(registry, "GET", CONFIG) == (200, CONTENT)


@pytest.mark.thorough
async def test_with_a_new_volume_etcd_is_neither_reported_as_empty_nor_claimed(old, tmp_path):
    async with serve_scripted_etcd() as (etcd, url):
        site = Installation(tmp_path, url)
        await site.publish_and_encrypt()
        directory, revision = tmp_path / "empty", etcd.revision
        flags = (*site.flags, "--nacos-auth=true", "--anonymous-configs=write")
        async with old.start_registry(directory, *flags) as registry:
            assert (await send(registry, "GET", CONFIG))[0] == 503
            assert (await send(registry, "PUT", CONFIG, "other"))[0] == 503
            assert "have admin user" in (await send(registry, "POST", CLAIM))[1]
            assert {event["key"] for event in registry.find_log_events("record_unreadable")} > {
                *GUARD_RECORDS
            }
        assert etcd.revision == revision

        await site.rewrite("none", KEY)
        async with old.start_registry(directory, *flags) as registry:
            assert await send(registry, "GET", CONFIG) == (200, CONTENT)
        assert not any(key.endswith(guard.encode()) for key in etcd.at() for guard in GUARD_RECORDS)


@pytest.mark.thorough
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_rolled_back_replica_never_becomes_ready(old, tmp_path, has_snapshot):
    keys = tmp_path / "keys"
    keys.write_text(KEY)
    async with (
        serve_scripted_etcd() as (_, url),
        replicas(tmp_path, 2, etcd_endpoints=(url,), encryption_keys_file=keys) as cluster,
    ):
        first, last = await cluster.ready()
        await until(lambda: all((tmp_path / f"replica-{n}/lock").is_dir() for n in range(2)))
        await last.server.snapshots.save_snapshot()
        await last.stop()
        keep_out_older_versions(tmp_path / "replica-1", is_wanted=False)
        flags = [f"--etcd-endpoints={url}", f"--peers={cluster.peers}", "--ordinal=1"]
        flags += [f"--peer-secret-file={cluster.secret}", f"--session-port={cluster.session_ports[1]}"]
        async with old.start_registry(
            tmp_path / ("replica-1" if has_snapshot else "new"), *flags
        ) as registry:
            await registry.wait_for_log_event("refused_by_peer")
            if has_snapshot:
                # It has given up on its peers and loaded its snapshot, which would normally make it ready.
                await registry.wait_for_log_event("ready")
            assert (await send(registry, "GET", "/readyz"))[0] == 503
            assert (await send(registry, "GET", "/services"))[0] == 503
        assert first.replication.readiness().ready
        await cluster.ready(1)


@pytest.mark.thorough
async def test_an_encrypted_export_is_rejected(old, tmp_path):
    site, target = Installation(tmp_path), tmp_path / "target.db"
    await site.publish_and_encrypt()
    encrypted, plain = await site.run_records("export"), await site.run_records("export", "--plaintext")
    done = await asyncio.to_thread(old.run_records, "import", str(target), text=encrypted)
    assert done.returncode != 0
    assert "config/public/G/app/formal: JSON is malformed" in done.stderr
    assert not target.exists()
    done = await asyncio.to_thread(old.run_records, "import", str(target), text=plain)
    assert done.returncode == 0, done.stderr
