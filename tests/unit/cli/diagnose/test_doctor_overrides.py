"""The CLI reports overrides that can start or stop applying to a pod, and its advice resolves them."""

import asyncio
import json
import re
import shlex
import time

import msgspec
import pytest
from click.testing import CliRunner
from tests.support.timeouts import until

from rollbook.model import Entry, EntryRef
from rollbook.model.records import NACOS_OVERRIDE_REASON, Override
from rollbook_cli.commands import main
from rollbook_common.kubernetes.pod_report_format import ReportedState, make_pod_report
from rollbook_registry.naming.model.record_kinds import OverrideChange

pytestmark = pytest.mark.slow

PORT = {"namespace": "shop", "group": "eu", "service": "orders", "ip": "127.0.0.1", "port": 80}
SCOPE = ("--namespace", "shop", "--group", "eu")


class Pod:
    """A Nacos pod whose application has registered one port."""

    def __init__(self, registry, operator):
        self.registry, self.operator = registry, operator

    def list_instances(self):
        service = self.registry.catalog.get_service(EntryRef(**PORT).service_key)
        return list(service.instances.values()) if service else []

    async def add_register_annotation(self, **key):
        self.operator.put(Entry(**PORT | key, owner="uid", ready=True))
        await until(lambda: [each.owner for each in self.list_instances()] == ["uid"])

    async def store_override(self, reason="leak", **key):
        override = Override(enabled=False, reason=reason, at=time.time())
        change = OverrideChange(EntryRef(**PORT | key), override)
        await self.registry.server.record_service.write_records(change)

    async def run(self, *arguments, text=None):
        return await asyncio.to_thread(
            CliRunner().invoke, main, ["--at", self.registry.url, *arguments], text
        )

    async def run_with_manifest(self, *command, **values):
        spec = {"namespace": "shop", "group": "eu", "service": "orders", **values}
        header = {"apiVersion": "rollbook.io/v1alpha1", "kind": "InstanceOverride", "metadata": {"name": "a"}}
        return await self.run(*command, "-f", "-", text=json.dumps(header | {"spec": spec}))

    async def diagnose(self):
        port = str(self.registry.server.session_port)
        findings = json.loads((await self.run("doctor", "--session-port", port, "-o", "json")).stdout)
        (finding,) = (each for each in findings if "override" in json.dumps(each))
        return finding

    async def follow(self, advice, *, position=-1):
        result = await self.run(*shlex.split(re.findall(r"`rollbook (.*?)`", advice)[position]))
        assert result.exit_code == 0, result.output


@pytest.fixture
async def pod(start):
    registry = await start()
    registry.core.complete_initial_sync()
    pod = Pod(registry, await registry.client(kind="operator", epoch=1))
    for ip in (PORT["ip"], "::1"):
        report = make_pod_report("uid", ip, ReportedState.READY)
        pod.operator.put(msgspec.structs.replace(report, instance_id="orders-1"))
    (await registry.client()).put(Entry(**PORT))
    await until(lambda: pod.list_instances() and len(registry.catalog.groups.nacos_pods.by_address) == 2)
    return pod


async def test_advice_moves_an_override_to_the_current_key_of_its_pod(pod):
    await pod.store_override()
    await pod.add_register_annotation()
    advice = (await pod.diagnose())["advice"]
    await pod.follow(advice, position=0)
    await pod.follow(advice)
    assert (await pod.diagnose())["level"] == "ok"
    assert [each.enabled for each in pod.list_instances()] == [False]


async def test_doctor_accepts_an_override_that_follows_its_pod_to_another_key(pod):
    await pod.run("offline", "orders", "orders-1", *SCOPE)
    await pod.add_register_annotation()
    assert (await pod.diagnose())["level"] == "ok"
    assert [each.enabled for each in pod.list_instances()] == [False]


async def test_exact_delete_keeps_an_override_that_has_moved_to_a_longer_key(pod):
    await pod.run("offline", "orders", "orders-1", *SCOPE)
    await pod.add_register_annotation()
    await pod.run("override", "set", "orders", "uid", "--disabled", *SCOPE)
    result = await pod.run("override", "delete", "--exact", "orders", "127.0.0.1:80:DEFAULT", *SCOPE)
    assert result.exit_code == 1
    assert [each.enabled for each in pod.list_instances()] == [False]


async def test_advice_ties_an_override_to_its_pod(pod):
    await pod.store_override()
    finding = await pod.diagnose()
    assert "not tied to pod orders-1" in finding["detail"]
    await pod.follow(finding["advice"])
    assert (await pod.diagnose())["level"] == "ok"
    await pod.add_register_annotation()
    assert [each.enabled for each in pod.list_instances()] == [False]
    assert "leak" in (await pod.run("override", "get")).stdout


async def test_doctor_advises_repeating_a_nacos_update_through_the_nacos_api(pod):
    await pod.store_override(NACOS_OVERRIDE_REASON)
    assert "through the Nacos API" in (await pod.diagnose())["advice"]


@pytest.mark.parametrize("command", [("online",), ("override", "delete", "--online")])
async def test_online_and_delete_warn_of_a_remaining_override_without_a_pod_uid(pod, command):
    await pod.store_override()
    await pod.add_register_annotation()
    assert "not tied to the pod" in (await pod.diagnose())["detail"]
    await pod.run("offline", "orders", "uid", *SCOPE)
    await pod.follow((await pod.run(*command, "orders", "uid", *SCOPE)).stderr)
    assert not pod.registry.catalog.durable_records.overrides
    assert not (await pod.run("online", "orders", "uid", *SCOPE)).stderr


async def test_doctor_reports_an_untied_nacos_update_only_if_it_stops_traffic(pod):
    await pod.add_register_annotation()
    for weight, level in ((2, "ok"), (0, "warning")):
        update = Override(weight=weight, reason=NACOS_OVERRIDE_REASON)
        await pod.registry.server.record_service.write_records(OverrideChange(EntryRef(**PORT), update))
        assert (await pod.diagnose())["level"] == level


async def test_doctor_accepts_the_overrides_of_virtual_machines_and_absent_instances(pod):
    (await pod.registry.client()).put(Entry(**PORT | {"ip": "127.0.0.8"}))
    await until(lambda: len(pod.list_instances()) == 2)
    for key in ({"ip": "127.0.0.8"}, {"ip": "127.0.0.9"}, {"owner": "other"}, {"service": "absent"}):
        await pod.store_override(**key)
    finding = await pod.diagnose()
    assert (finding["level"], "4 overrides" in finding["detail"]) == ("ok", True)


async def test_apply_reports_a_competing_override_at_the_other_address_of_a_dual_stack_pod(pod):
    await pod.store_override(ip="::1", owner="uid")
    result = await pod.run_with_manifest("apply", instance="127.0.0.1:80", weight=2)
    assert "also has an override under [::1]:80" in result.stderr


@pytest.mark.parametrize("limit", [1, 50], ids=["bulk request", "single requests"])
async def test_doctor_and_apply_warn_that_the_initial_sync_is_in_progress(start, monkeypatch, limit):
    monkeypatch.setattr("rollbook_cli.services.fetching.MAX_SINGLE_REQUESTS", limit)
    pod = Pod(await start(remove_after=600), None)
    for service in ("orders", "stock"):
        result = await pod.run_with_manifest("apply", service=service, instance="127.0.0.1:80", weight=2)
        assert "initial sync" in result.stderr
    finding = await pod.diagnose()
    assert (finding["level"], "initial sync" in finding["detail"]) == ("warning", True)


async def test_apply_fails_if_competing_overrides_use_the_unlisted_address_of_a_dual_stack_pod(pod):
    for cluster, weight, status in (("east", 2, 0), ("west", 3, 0), ("east", 2, 1)):
        result = await pod.run_with_manifest("apply", instance=f"[::1]:80:{cluster}:uid", weight=weight)
        assert (result.exit_code, pod.list_instances()[0].weight != weight) == (status, bool(status))


async def test_editing_through_an_earlier_key_keeps_an_instance_in_a_second_cluster_offline(pod):
    (await pod.registry.client()).put(Entry(**PORT, cluster="west"))
    await until(lambda: len(pod.list_instances()) == 2)
    await pod.run("offline", "orders", "127.0.0.1:80:west", *SCOPE)
    for key in ("127.0.0.1:80:DEFAULT", "127.0.0.1:80:east:uid"):
        await pod.run("override", "set", "--absent", "orders", key, "--weight", "3", *SCOPE)
    assert [(i.enabled, i.weight) for i in pod.list_instances() if i.cluster == "west"] == [(False, 3)]
