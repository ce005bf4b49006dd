"""A registry reports a failing record store, keeps serving discovery, and recovers without a restart."""

import asyncio
import base64
import json
import os

import pytest
import structlog.testing
from aiohttp.test_utils import TestServer
from click.testing import CliRunner
from tests.support.network.ports import free_port
from tests.support.programs.processes import RegistryProcess
from tests.support.registry.servers import starter
from tests.support.storage.fake_etcd import ScriptedEtcd
from tests.support.timeouts import until

from rollbook_cli.commands import main
from rollbook_registry.storage.core.interface import StoreOutcome
from rollbook_registry.tools.records.cli import main as records_main

pytestmark = pytest.mark.slow

PERSISTENT = {"ip": "10.0.0.1", "port": 8080, "ephemeral": False, "check": {"type": "none"}}
INSTANCES = "/services/orders/instances"


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    """The temporary directory of child processes. Its mtime stays 0 for as long as it is unused."""
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    # SQLite unlinks its temporary files immediately, but creating one still updates the directory's mtime.
    os.utime(temporary, (0, 0))
    for name in ("SQLITE_TMPDIR", "TMPDIR"):
        monkeypatch.setenv(name, str(temporary))
    return temporary


async def test_large_configurations_need_no_temporary_directory(tmp_path, temporary):
    async with RegistryProcess(tmp_path) as registry:
        for size in (150_000, 150_000, 1_000_000, 1_000_000):
            content = base64.b64encode(os.urandom(size)).decode()[:size]
            status, body = await registry.request("PUT", "/configs/large", content)
            assert status in {200, 201}, body
    assert temporary.stat().st_mtime == 0


@pytest.mark.thorough
async def test_the_copy_of_etcd_needs_no_temporary_directory(tmp_path, temporary):
    etcd = ScriptedEtcd()
    async with TestServer(etcd.application(), host="127.0.0.1") as server:
        for _ in range(2):
            value = json.dumps({"description": os.urandom(600).hex()}).encode()
            etcd.commit({b"/rollbook/namespace/n%d" % n: value for n in range(1500)})
            async with RegistryProcess(
                tmp_path, f"--etcd-endpoints=http://127.0.0.1:{server.port}"
            ) as registry:
                await registry.wait_for_log_event("store_loaded")
            assert registry.logged_errors() == []
        etcd.release()
    assert temporary.stat().st_mtime == 0


async def test_a_failed_write_does_not_leave_the_store_locked(tmp_path):
    async with starter(tmp_path) as start:
        registry = await start(data_dir=tmp_path / "book")
        database = tmp_path / "book" / "rulings.db"
        moved = database.rename(tmp_path / "moved")
        assert (await registry.request("POST", INSTANCES, json=PERSISTENT))[0] == 503
        moved.rename(database)
        status, body, _ = await registry.request("POST", INSTANCES, json=PERSISTENT)
        assert status == 201, body


async def test_a_running_registry_with_a_long_data_directory_can_be_backed_up(tmp_path):
    directory = tmp_path / ("d" * 150) / ("e" * 150)
    async with starter(tmp_path) as start:
        registry = await start(data_dir=directory / "book")
        assert (await registry.request("POST", INSTANCES, json=PERSISTENT))[0] == 201
        arguments = ["export", "--data-dir", str(directory / "book")]
        result = await asyncio.to_thread(CliRunner().invoke, records_main, arguments)
    assert result.exit_code == 0, result.output
    assert "10.0.0.1" in result.stdout


async def inspect(registry):
    """Return the metrics, the findings of ``rollbook doctor`` by subject, and the console's overview."""
    arguments = ["doctor", "-o", "json", "--at", registry.url]
    arguments += ["--session-port", str(registry.server.session_port), "--grpc-port", str(free_port())]
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
    findings = {finding["subject"]: finding for finding in json.loads(result.stdout)}
    assert result.exit_code == any(finding["level"] == "error" for finding in findings.values())
    return await registry.text("/metrics"), findings, await registry.text("/console")


@pytest.fixture
def quiet():
    """Keep the registry's log out of the output of ``rollbook doctor``."""
    with structlog.testing.capture_logs():
        yield


@pytest.mark.usefixtures("quiet")
async def test_a_failing_store_is_reported_until_it_recovers(registry, tmp_path):
    store = registry.server.record_store
    moved = store.path.rename(tmp_path / "moved")
    assert (await registry.request("POST", INSTANCES, json=PERSISTENT))[0] == 503

    metrics, findings, page = await inspect(registry)
    assert "\nrollbook_store_failing 1.0" in metrics
    assert findings["store"]["level"] == "error"
    assert "replaced" in findings["store"]["detail"]
    assert "The record store is failing (replaced)" in page
    assert await registry.text("/readyz") == "ok\n"
    assert (await registry.request("POST", INSTANCES, json={"ip": "10.0.0.2", "port": 80}))[0] == 201

    moved.rename(store.path)
    await until(lambda: store.failure is None)
    metrics, findings, page = await inspect(registry)
    assert "\nrollbook_store_failing 0.0" in metrics
    assert findings["store"]["level"] == "ok"
    assert "is failing" not in page


@pytest.mark.usefixtures("quiet")
async def test_a_failing_copy_of_etcd_is_reported_as_a_warning(registry, monkeypatch):
    monkeypatch.setattr(type(registry.server.record_store), "copy_failure", StoreOutcome.DISK_FULL)
    metrics, findings, page = await inspect(registry)
    assert "\nrollbook_store_copy_failing 1.0" in metrics
    assert (findings["store"]["level"], findings["local copy of etcd"]["level"]) == ("ok", "warning")
    assert "The local copy of etcd cannot be updated (disk_full)" in page
