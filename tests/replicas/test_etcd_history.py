"""Old values are erased from every file of a real etcd that is started the way the chart starts it."""

import asyncio
import base64
import contextlib
import itertools
import os
import random
import sys
import time

import aiohttp
import pytest
from tests.support.network.ports import free_port
from tests.support.programs.processes import RegistryProcess
from tests.support.storage.chart_etcd import Members, write_with_retries
from tests.support.storage.etcd_cluster import install_etcdctl
from tests.support.timeouts import until

from rollbook.errors import Problem
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.etcd import history_eraser
from rollbook_registry.storage.etcd.client import EtcdClient
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess, EtcdEndpoints
from rollbook_registry.storage.etcd.history_eraser import LOG_CAVEAT, MANUAL_STEPS, erase_etcd_history
from rollbook_registry.storage.etcd.maintenance_api import EtcdMaintenanceApi

MARKER = b"marker-of-a-database-password"


def find_marker(*directories):
    """Return the files that contain the marker."""
    found = []
    for path in (path for directory in directories for path in directory.rglob("*")):
        with contextlib.suppress(FileNotFoundError):
            if path.is_file() and MARKER in path.read_bytes():
                found.append(path)
    return found


@contextlib.asynccontextmanager
async def start_members(directory, count, **settings):
    async with Members(directory, count, settings={"election-timeout": 2000} | settings) as members:
        await members.start(*range(count))
        await members.ready(*range(count))
        yield members


async def overwrite_marker(members):
    async with members.store() as (store, _):
        for value in (MARKER * 1000, b"new"):
            await write_with_retries(store, KeyChange("key", value))


async def erase(access, urls=None):
    endpoints = EtcdEndpoints(access.endpoints, clock=time.monotonic, rng=random.random)
    async with EtcdClient(access, endpoints, timeout=10) as client:
        return await erase_etcd_history(client, urls or access.endpoints, prefix=b"/rollbook/")


async def run_program(*argv, **variables):
    process = await asyncio.create_subprocess_exec(
        *argv, env=os.environ | variables, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    output = (await process.communicate())[0].decode()
    assert process.returncode == 0, output
    return output


@contextlib.asynccontextmanager
async def start_registries(directory, *flags):
    ports = [free_port() for _ in range(3)]
    peers = ",".join(f"{ordinal}=127.0.0.1:{port}" for ordinal, port in enumerate(ports))
    flags += (f"--peers={peers}", f"--peer-secret-file={directory / 'secret'}")
    async with contextlib.AsyncExitStack() as stack:
        registries = [
            RegistryProcess(directory / f"registry-{n}", *flags, f"--ordinal={n}", f"--session-port={port}")
            for n, port in enumerate(ports)
        ]
        async with asyncio.TaskGroup() as tasks:
            for registry in registries:
                tasks.create_task(stack.enter_async_context(registry))
        for registry in registries:
            await registry.wait_for_log_event("store_loaded")
            while (await registry.get("/readyz"))[0] != 200:
                await asyncio.sleep(0.1)
        yield registries


async def publish(registry, name, content):
    async with aiohttp.ClientSession() as http, http.put(f"{registry.url}/configs/{name}", data=content) as r:
        assert r.ok, await r.text()


async def test_reencrypt_leaves_no_plaintext_in_any_file_and_fails_no_request(tmp_path):
    keys = tmp_path / "keys"
    keys.write_bytes(base64.b64encode(os.urandom(32)))
    async with start_members(tmp_path, 3) as members:
        access = await members.issue_access()
        flags = [
            f"--etcd-endpoints={','.join(members.urls)}",
            f"--etcd-ca-file={access.ca_file}",
            f"--etcd-certificate-file={access.certificate_file}",
            f"--etcd-key-file={access.key_file}",
            "--etcd-maintenance=true",
        ]
        async with start_registries(tmp_path, *flags) as registries:
            for name, content in (("kept", MARKER), ("replaced", MARKER * 1000), ("replaced", b"new")):
                await publish(registries[0], name, content)
        found = find_marker(tmp_path)
        assert {path.suffix or path.name for path in found} >= {".wal", "db", ".db"}

        flags.append(f"--encryption-keys-file={keys}")
        async with start_registries(tmp_path, *flags) as registries:
            command = asyncio.create_task(
                run_program(
                    *(sys.executable, "-c", "from rollbook_registry.tools.records.cli import main; main()"),
                    *("reencrypt", f"--data-dir={tmp_path / 'registry-0' / 'book'}", *flags),
                )
            )
            try:
                for number, (writer, reader) in enumerate(itertools.pairwise(itertools.cycle(registries))):
                    await publish(writer, "busy", content := b"%s %d" % (MARKER, number))
                    assert await reader.get("/configs/busy") == (200, content)
                    if (await asyncio.wait([command], timeout=0.05))[0]:
                        break
            finally:
                output = await command
            assert "write-ahead log" not in output
            assert find_marker(*map(members.data, range(3))) == []
            # The replicas rebuild their copies of etcd in the background.
            await until(lambda: not find_marker(*(r.directory for r in registries)))
            assert await registries[2].get("/configs/kept") == (200, MARKER)
            assert [entry for registry in registries for entry in registry.logged_errors()] == []

        # The single remaining segment is enough for a restart.
        for ordinal in range(3):
            await members.kill(ordinal)
        await asyncio.gather(*map(members.run, range(3)))
        await members.ready(0, 1, 2)


async def test_a_member_that_is_unlisted_or_goes_down_is_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(history_eraser, "RETRY_DELAY", 0)
    async with start_members(tmp_path, 3, **{"max-wals": 5}) as members:
        access = await members.issue_access()
        with pytest.raises(Problem, match=r"these members: 127\.0\.1\.2.*--etcd-endpoints"):
            await erase(access, [*members.urls[:2], members.urls[0]])

        defragment = EtcdMaintenanceApi.defragment_member

        async def defragment_and_crash(api, url):
            await defragment(api, url)
            await members.kill(members.urls.index(url))

        monkeypatch.setattr(EtcdMaintenanceApi, "defragment_member", defragment_and_crash)
        with pytest.raises(Problem, match="old values may remain") as raised:
            await erase(access)
        assert raised.value.code == "store_unavailable"


@pytest.mark.parametrize("settings", [{"max-wals": 0}, {"snapshot-count": 10_000}], ids=str)
async def test_settings_that_keep_the_log_are_reported(tmp_path, settings):
    async with start_members(tmp_path, 1, **settings) as members:
        await overwrite_marker(members)
        assert await erase(await members.issue_access()) == LOG_CAVEAT
        assert [path.suffix for path in find_marker(tmp_path)] == [".wal"]


@pytest.mark.parametrize("is_maintained", [True, False])
async def test_only_the_log_of_an_external_etcd_keeps_old_values(start_etcd, tmp_path, is_maintained):
    etcd = await start_etcd()
    for value in (MARKER * 1000, b"new"):
        await etcd.ask("/v3/kv/put", {"key": "AQ==", "value": base64.b64encode(value).decode()})
    path = f"{await asyncio.to_thread(install_etcdctl)}:{os.environ['PATH']}"
    script = f"etcdctl snapshot save {tmp_path}/snapshot"
    if is_maintained:
        assert await erase(EtcdAccess(endpoints=etcd.urls)) == LOG_CAVEAT
    else:
        script = "\n".join([*(line for line in MANUAL_STEPS.splitlines() if line.startswith("  ")), script])
    await run_program("sh", "-ec", script, PATH=path, ETCDCTL_ENDPOINTS=etcd.urls[0])
    assert [path.suffix for path in find_marker(tmp_path)] == [".wal"]


async def test_preparing_a_member_deletes_the_leftovers_of_a_crash(tmp_path):
    async with start_members(tmp_path, 1) as members:
        await members.kill(0)
        for name in ("wal/0000000000000000-0000000000000000.wal.broken", "snap/tmp123"):
            (members.data(0) / "member" / name).write_bytes(MARKER)
        await members.start(0)
        await members.ready(0)
        assert find_marker(tmp_path) == []
