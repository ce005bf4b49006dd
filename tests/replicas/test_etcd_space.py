"""Real etcd with a small quota: the registry reports its space, and reclaims it only if it is allowed to."""

import asyncio
import base64
import contextlib
import datetime as dt
import itertools
import json
import os

import aiohttp
import pytest
from click.testing import CliRunner
from tests.support.network.ports import free_port
from tests.support.programs.processes import RegistryProcess
from tests.support.storage import etcd_cluster
from tests.support.storage.chart_etcd import Members
from tests.support.storage.etcd_cluster import install_etcdctl
from tests.support.timeouts import LONG_TIMEOUT, until

from rollbook.errors import Problem
from rollbook_cli.commands import main
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.etcd.client import EtcdClient
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess, EtcdEndpoints
from rollbook_registry.storage.etcd.maintenance_api import EtcdMaintenanceApi
from rollbook_registry.storage.etcd.space_monitor import SpacePolicy
from rollbook_registry.storage.etcd.store import EtcdStore
from rollbook_registry.storage.move_state import digest_value
from rollbook_registry.tools.records.digests import IndexedStore

MIB = 1024 * 1024
QUOTA = 20 * MIB
QUOTA_FLAG = f"--quota-backend-bytes={QUOTA}"

MANUAL_RECOVERY = r"""
revision=$(etcdctl endpoint status --write-out=fields | awk '/"Revision"/ { print $3; exit }')
etcdctl compact --physical --command-timeout=2m "$revision"
etcdctl defrag --cluster --command-timeout=2m
etcdctl alarm disarm
"""
"""The procedure for an external etcd in docs/troubleshooting/registry.md."""


async def fill_with_revisions(store):
    """Rewrite one record until etcd rejects it."""
    async with asyncio.timeout(LONG_TIMEOUT):
        while store.failure != "disk_full":
            with contextlib.suppress(Problem):
                await store.write_batch([KeyChange("large", os.urandom(MIB))])


async def publish(registry, name):
    content = base64.b64encode(os.urandom(MIB))[:1_000_000]
    async with aiohttp.ClientSession() as http, http.put(f"{registry.url}/configs/{name}", data=content) as r:
        return r.status, await r.text()


async def wait_for_cluster_view(registry, condition):
    async with asyncio.timeout(LONG_TIMEOUT):
        while True:
            view = json.loads((await registry.get("/cluster"))[1])
            if view["etcd_space"] and condition(view):
                return view
            await asyncio.sleep(0.1)


async def run_doctor(registry):
    arguments = ["doctor", "-o", "json", "--at", registry.url]
    arguments += ["--session-port", str(registry.session_port), "--grpc-port", str(free_port())]
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
    return {finding["subject"]: finding for finding in json.loads(result.stdout)}


def find_defragmentations(members):
    """Return the start, the end, and the member of every defragmentation, according to etcd's own logs."""
    found = []
    for ordinal in range(members.count):
        starts, ends = (
            [dt.datetime.fromisoformat(e["ts"]) for e in members.read_log(ordinal) if e["msg"] == message]
            for message in ("starting defragment", "finished defragment")
        )
        found += [(start, end, ordinal) for start, end in zip(starts, ends, strict=True)]
    return sorted(found)


@pytest.fixture
async def members(tmp_path):
    settings = {"quota-backend-bytes": QUOTA, "election-timeout": 2000}
    async with Members(tmp_path, settings=settings) as members:
        await members.start(0, 1, 2)
        await members.ready(0, 1, 2)
        yield members


async def test_republishing_one_large_file_never_raises_the_alarm(start_etcd, tmp_path):
    etcd = await start_etcd(flags=[QUOTA_FLAG])
    flags = f"--etcd-endpoints={etcd.urls[0]}", "--etcd-maintenance=true"
    async with RegistryProcess(tmp_path, *flags, f"--max-config-bytes={QUOTA // 2}") as registry:
        # The content barely changes, so that the revisions in etcd grow much faster than the history.
        content = base64.b64encode(os.urandom(MIB))[:1_000_000]
        async with aiohttp.ClientSession() as http:
            for number in range(4 * QUOTA // MIB):
                async with http.put(
                    f"{registry.url}/configs/large", data=b"%d" % number + content
                ) as response:
                    assert response.status in {200, 201}, await response.text()
        assert registry.logged_errors() == []


async def test_three_replicas_recover_three_members_one_at_a_time(members):
    async with members.store() as (store, _), contextlib.AsyncExitStack() as stack:
        await store.write_batch([KeyChange("kept", b"1")])
        await fill_with_revisions(store)
        replicas = [
            await stack.enter_async_context(
                members.store(space_policy=SpacePolicy(maintains=True, ordinal=ordinal))
            )
            for ordinal in (2, 1, 0)
        ]
        await until(lambda: store.failure is None, timeout=LONG_TIMEOUT)
        await store.write_batch([KeyChange("after", b"1")])
        await until(
            lambda: all(found.keys() == {"kept", "large", "after"} for _, found in replicas),
            timeout=LONG_TIMEOUT,
        )
        await until(lambda: all(replica.failure is None for replica, _ in replicas), timeout=LONG_TIMEOUT)
    done = find_defragmentations(members)
    assert sorted(ordinal for _, _, ordinal in done) == [0, 1, 2]
    assert all(earlier[1] <= later[0] for earlier, later in itertools.pairwise(done))


async def test_recovery_needs_neither_the_first_replica_nor_every_member(members):
    async with members.store() as (store, _):
        await fill_with_revisions(store)
        await members.kill(2)
        async with members.store(space_policy=SpacePolicy(maintains=True, ordinal=1)) as (replica, _):
            await until(lambda: replica.etcd_space and replica.etcd_space.alarm, timeout=LONG_TIMEOUT)
            await until(lambda: replica.etcd_space and not replica.etcd_space.alarm, timeout=LONG_TIMEOUT)
            await replica.write_batch([KeyChange("after", b"1")])
            # The member returns with a database that is still too large.
            await members.start(2)
            await members.ready(2)
            await until(
                lambda: any(e["msg"] == "finished defragment" for e in members.read_log(2)),
                timeout=LONG_TIMEOUT,
            )


async def test_live_data_at_the_quota_can_be_deleted_and_causes_no_loop(start_etcd, tmp_path):
    etcd = await start_etcd(flags=[QUOTA_FLAG])
    flags = f"--etcd-endpoints={etcd.urls[0]}", "--etcd-maintenance=true"
    async with RegistryProcess(tmp_path, *flags) as registry:
        count = 0
        async with asyncio.timeout(LONG_TIMEOUT):
            while "live data fills" not in (response := await publish(registry, f"c{count}"))[1]:
                count += response[0] < 300
                await asyncio.sleep(0.2 * (response[0] >= 300))
        assert "delete configurations" in (await run_doctor(registry))["store"]["advice"]

        def count_actions():
            return sum(entry["event"].startswith("etcd_") for entry in registry.log)

        before = count_actions()
        await asyncio.sleep(5)  # several surveys, none of which may lead to an action
        assert count_actions() == before

        status, body = await registry.request("DELETE", "/configs/c0")
        assert status < 300, body
        for number in range(8):
            async with asyncio.timeout(LONG_TIMEOUT):
                while (await registry.request("DELETE", f"/configs/c{number}"))[0] == 503:
                    await asyncio.sleep(0.2)
            assert (await registry.get(f"/configs/c{number}"))[0] == 404
        async with asyncio.timeout(LONG_TIMEOUT):
            while (status := (await publish(registry, "c0"))[0]) == 503:
                await asyncio.sleep(0.2)
        assert status == 201
        assert (await registry.get(f"/configs/c{count - 1}"))[0] == 200


async def test_deleted_configurations_are_purged_when_they_fill_the_quota(start_etcd, tmp_path):
    etcd = await start_etcd(flags=[f"--quota-backend-bytes={12 * MIB}"])
    flags = f"--etcd-endpoints={etcd.urls[0]}", "--etcd-maintenance=true"
    async with RegistryProcess(tmp_path, *flags) as registry, asyncio.timeout(2 * LONG_TIMEOUT):
        for number in itertools.count():
            while (status := (await publish(registry, f"c{number}"))[0]) == 503:
                await asyncio.sleep(0.2)
            assert status < 300
            if any(entry["event"] == "deleted_configs_removed" for entry in registry.log):
                break
            while (await registry.request("DELETE", f"/configs/c{number}"))[0] == 503:
                await asyncio.sleep(0.2)


async def test_an_external_etcd_is_reported_but_never_changed(start_etcd, tmp_path):
    etcd = await start_etcd(flags=[QUOTA_FLAG])

    async def put(value):
        body = {"key": base64.b64encode(b"/other").decode(), "value": base64.b64encode(value).decode()}
        async with etcd.http.post(f"{etcd.urls[0]}/v3/kv/put", json=body) as response:
            return response.ok

    async with RegistryProcess(tmp_path, f"--etcd-endpoints={etcd.urls[0]}") as registry:
        await wait_for_cluster_view(registry, lambda view: view["etcd_space"]["quota"] == QUOTA)
        assert (await run_doctor(registry))["etcd space"]["level"] == "ok"

        while int((await etcd.ask("/v3/maintenance/status", {}))["dbSize"]) < 0.8 * QUOTA:
            assert await put(os.urandom(MIB // 4))
            await etcd.ask("/v3/maintenance/hash", {})  # forces a commit, which updates the size
        await wait_for_cluster_view(registry, lambda view: view["etcd_space"]["size"] >= 0.8 * QUOTA)
        findings = await run_doctor(registry)
        assert (findings["store"]["level"], findings["etcd space"]["level"]) == ("ok", "warning")
        assert b"etcd is close to its space quota" in (await registry.get("/console"))[1]
        assert await registry.metric("rollbook_etcd_size_bytes") >= 0.8 * QUOTA
        assert await registry.metric("rollbook_etcd_quota_bytes") == QUOTA

        # Another application raises the alarm, so no write of the registry has failed.
        while await put(os.urandom(MIB)):
            pass
        await wait_for_cluster_view(registry, lambda view: view["store_failure"] == "disk_full")
        findings = await run_doctor(registry)
        assert findings["store"]["level"] == "error"
        assert "etcdctl alarm disarm" in findings["store"]["advice"]
        assert b"etcdctl alarm disarm" in (await registry.get("/console"))[1]
        assert await registry.metric("rollbook_etcd_space_alarm") == 1
        assert await registry.metric("rollbook_store_failing") == 1

    assert (await etcd.ask("/v3/maintenance/alarm", {"action": "GET"}))["alarms"]
    oldest = {"key": base64.b64encode(b"/other").decode(), "revision": "2", "keys_only": True}
    assert (await etcd.ask("/v3/kv/range", oldest))["kvs"]


async def test_a_write_that_a_full_etcd_applied_is_not_reported_as_unwritten(start_etcd):
    etcd = await start_etcd(flags=[f"--quota-backend-bytes={8 * MIB}"])
    store = EtcdStore(EtcdAccess(endpoints=etcd.urls), prefix="/rollbook/", directory=None)
    await store.open_store(lambda _: None)
    try:
        for start in itertools.count(step=8):
            keys = [f"k{number}" for number in range(start, start + 8)]
            writes = [store.write_batch([KeyChange(key, os.urandom(MIB))]) for key in keys]
            results = dict(zip(keys, await asyncio.gather(*writes, return_exceptions=True), strict=True))
            unwritten = [key for key, result in results.items() if "nothing was written" in str(result)]
            assert [key for key in unwritten if await store.read_value(key) is not None] == []
            if len(unwritten) == len(keys):
                break
    finally:
        await store.close()


async def test_disarming_leaves_a_corruption_alarm_active(start_etcd):
    etcd = await start_etcd()
    member = (await etcd.ask("/v3/maintenance/status", {}))["header"]["member_id"]
    for alarm in ("CORRUPT", "NOSPACE"):
        await etcd.ask("/v3/maintenance/alarm", {"action": "ACTIVATE", "memberID": member, "alarm": alarm})
    endpoints = EtcdEndpoints(etcd.urls, clock=lambda: 0.0, rng=lambda: 0.0)
    async with EtcdClient(EtcdAccess(endpoints=etcd.urls), endpoints, timeout=30) as client:
        await EtcdMaintenanceApi(client, etcd.urls).disarm_space_alarms(etcd.urls[0])
    alarms = (await etcd.ask("/v3/maintenance/alarm", {"action": "GET"}))["alarms"]
    assert [alarm["alarm"] for alarm in alarms] == ["CORRUPT"]


async def test_the_quota_of_an_older_etcd_is_read_from_its_metrics(start_etcd, monkeypatch):
    older = etcd_cluster.program().with_name("etcd")
    if not older.exists():
        pytest.skip("the test cluster's own etcd is not installed")
    monkeypatch.setattr(etcd_cluster, "program", lambda: older)
    etcd = await start_etcd(flags=[QUOTA_FLAG])
    store = EtcdStore(
        EtcdAccess(endpoints=etcd.urls),
        prefix="/r/",
        directory=None,
        space_policy=SpacePolicy(maintains=False),
    )
    await store.open_store(lambda _: None)
    try:
        await until(lambda: store.etcd_space and store.etcd_space.quota == QUOTA, timeout=LONG_TIMEOUT)
    finally:
        await store.close()


async def test_an_import_into_a_full_etcd_keeps_the_large_record_that_it_cannot_replace(start_etcd):
    etcd = await start_etcd(flags=[f"--quota-backend-bytes={8 * MIB}"])
    store = EtcdStore(EtcdAccess(endpoints=etcd.urls), prefix="/rollbook/", directory=None)
    await store.open_store(None)
    try:
        old = os.urandom(MIB)
        await store.write_batch([KeyChange("kept", old)])
        await fill_with_revisions(store)

        async def read_new(_):
            return os.urandom(MIB)

        with pytest.raises(Problem, match="disk_full"):
            await IndexedStore(store, {"kept": digest_value(old)}).write_records(["kept"], read_new)
        assert await store.read_value("kept") == old
    finally:
        await store.close()


async def test_the_manual_procedure_recovers_an_external_etcd(start_etcd):
    path = f"{await asyncio.to_thread(install_etcdctl)}{os.pathsep}{os.environ['PATH']}"
    etcd = await start_etcd(3, flags=[QUOTA_FLAG, "--election-timeout=2000"])
    store = EtcdStore(
        EtcdAccess(endpoints=etcd.urls),
        prefix="/r/",
        directory=None,
        space_policy=SpacePolicy(maintains=False),
    )
    await store.open_store(lambda _: None)
    try:
        await fill_with_revisions(store)
        shell = await asyncio.create_subprocess_exec(
            "sh", "-ec", MANUAL_RECOVERY, env=os.environ | {"ETCDCTL_ENDPOINTS": etcd.urls[0], "PATH": path}
        )
        assert await shell.wait() == 0
        await until(lambda: store.failure is None, timeout=LONG_TIMEOUT)
        await store.write_batch([KeyChange("after", os.urandom(MIB))])
        await until(lambda: store.etcd_space and store.etcd_space.size < QUOTA // 2, timeout=LONG_TIMEOUT)
    finally:
        await store.close()
