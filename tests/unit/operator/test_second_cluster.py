"""Tests for the operators of two Kubernetes clusters that connect to the same registry."""

import asyncio
import contextlib
import copy
import re

import aiohttp
import pytest
from aiohttp.test_utils import TestServer
from kubernetes.aio.client import Configuration
from tests.support.kubernetes.fake_api_server import PUBLISH, FakeKube, make_pod
from tests.support.registry.servers import starter
from tests.support.timeouts import TIMEOUT, until

from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.model.cluster_claim import CLAIM_NAMESPACE, CLUSTER_HEADER
from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_operator import cluster_claim
from rollbook_operator.app import OperatorApp
from rollbook_operator.configs import config_map_sync
from rollbook_operator.kube_clients.leader_election import CLAIM_ANNOTATION, OperatorSuperseded
from rollbook_operator.registry_client import RegistryClient
from rollbook_operator.settings import OperatorSettings

pytestmark = pytest.mark.slow

LEASE = "/apis/coordination.k8s.io/v1/namespaces/rollbook/leases/rollbook-operator"
KUBE_SYSTEM = "/api/v1/namespaces/kube-system"
EXTERNAL, POLICY = "externalinstances", "servicepolicies"


def everything_from(name, number):
    return {f"10.0.0.{number}", f"10.1.0.{number}", f"policy shop/{name}", f"configmap shop/{name}"}


FIRST, SECOND = everything_from("first", 1), everything_from("second", 2)


class PopulatedKube(FakeKube):
    """A cluster with a pod, an ExternalInstance, a ServicePolicy and a published ConfigMap."""

    def __init__(self, uid, name, number):
        super().__init__()
        self.objects[KUBE_SYSTEM] = {"metadata": {"uid": uid}}
        self.custom.install("serviceregistrations", EXTERNAL, POLICY)
        spec = {"service": "orders", "ip": f"10.0.0.{number}", "port": 80, "check": {"type": "none"}}
        self.custom.put(EXTERNAL, name, spec, uid=f"{uid}-instance")
        self.custom.put(POLICY, name, {"service": "orders", "protectThreshold": 0.5}, uid=f"{uid}-policy")
        metadata = {"name": name, "namespace": "shop", "uid": f"{uid}-map", "labels": {PUBLISH: "true"}}
        self.put_config_map({"metadata": metadata, "data": {"app.txt": name}})
        ip = f"10.1.0.{number}"
        self.put(make_pod(name, uid=f"{uid}-pod", status__podIP=ip, status__podIPs=[{"ip": ip}]))

    def annotate_lease(self, value):
        lease = copy.deepcopy(self.objects[LEASE])
        lease["metadata"]["annotations"][CLAIM_ANNOTATION] = value
        self._store(LEASE, lease, 200)

    def lease_annotation(self):
        return self.objects[LEASE]["metadata"]["annotations"].get(CLAIM_ANNOTATION)

    def find_notes(self, kind):
        notes = [event["note"] for event in self.events if event["regarding"]["kind"] == kind]
        return [note for note in notes if "another Kubernetes cluster" in note]

    async def wait_for_refusal(self):
        return (await until(lambda: self.find_notes("Lease")))[-1]


class SharedRegistryHarness:
    """One registry, and the fake Kubernetes clusters and operators that connect to it."""

    def __init__(self, stack, registry):
        self._stack, self.registry = stack, registry

    async def cluster(self, uid, name="first", number=1):
        cluster = PopulatedKube(uid, name, number)
        server = await self._stack.enter_async_context(TestServer(cluster.app(), host="127.0.0.1"))
        self._stack.callback(cluster.end_watches)
        self._stack.callback(cluster.custom.end_watches)
        configuration = Configuration(host=f"http://127.0.0.1:{server.port}")
        cluster.api = await self._stack.enter_async_context(KubeApi(configuration))
        return cluster

    @contextlib.asynccontextmanager
    async def operator(self, cluster, **more):
        settings = OperatorSettings(
            registry=(self.registry.address,),
            pod_namespace="rollbook",
            health_port=0,
            reconcile_interval=1,
            lease_duration=2,
            configs=True,
            **{"registry_http_port": self.registry.server.http_port, **more},
        )
        app = OperatorApp(settings, cluster.api, health_host="127.0.0.1")
        task = asyncio.create_task(app.run_until_stopped())
        try:
            yield task
        finally:
            app.stop()
            await asyncio.wait_for(task, TIMEOUT)

    async def request(self, method, path, **options):
        status, body, _ = await self.registry.request(method, path, **options)
        return body if status == 200 else {}

    async def contents(self):
        instances = (await self.request("GET", "/services/orders")).get("instances", [])
        settings = (await self.request("GET", "/settings"))["services"]
        return {
            *(each["ip"] for each in instances),
            *(f"policy {each['settings']['metadata']['rollbook.io/resource']}" for each in settings),
            *(each["source"] for each in (await self.request("GET", "/configs"))["configs"]),
        }

    async def wait_for(self, expected):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT):
                while await self.contents() != expected:
                    await asyncio.sleep(0.05)
        assert await self.contents() == expected

    async def claim(self):
        found = await self.request("GET", "/namespaces", headers={CLUSTER_HEADER: "test"})
        (record,) = (n.get("record") for n in found["namespaces"] if n["namespace"] == CLAIM_NAMESPACE)
        return record and record["description"]

    async def remove_claim(self):
        await self.request("DELETE", f"/namespaces/{CLAIM_NAMESPACE}")

    async def populate(self):
        """Run the first cluster's operator until it has written everything, and then stop it."""
        first = await self.cluster("one")
        async with self.operator(first):
            await self.wait_for(FIRST)
        return first


@pytest.fixture
async def harness(tmp_path, monkeypatch):
    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 0.0)
    monkeypatch.setattr(cluster_claim, "MAX_POLL_INTERVAL", 0.1)
    async with starter(tmp_path) as start, contextlib.AsyncExitStack() as stack:
        yield SharedRegistryHarness(stack, await start(configs=True))


async def test_second_cluster_changes_nothing_and_says_why(harness):
    first, second = await harness.cluster("one"), await harness.cluster("two", "second", 2)
    second.objects[LEASE] = {"metadata": {"resourceVersion": "1"}, "spec": {"leaseTransitions": 50}}
    async with harness.operator(first) as running:
        await harness.wait_for(FIRST)
        async with harness.operator(second):
            for kind in ("Lease", "ExternalInstance", "ServicePolicy", "ConfigMap"):
                notes = await until(lambda kind=kind: second.find_notes(kind))
                assert "annotate lease rollbook-operator --overwrite rollbook.io/cluster=one" in notes[0]
            ready = second.custom.objects[POLICY]["second"]["status"]["conditions"][0]
            assert (ready["status"], ready["reason"]) == ("False", "OtherCluster")
            assert await harness.contents() == FIRST
            first.delete("shop", "first")
            await harness.wait_for(FIRST - {"10.1.0.1"})
            assert not running.done()
    listed = await harness.request("GET", "/namespaces")
    assert [each["namespace"] for each in listed["namespaces"]] == ["public"]


async def test_cluster_with_the_same_resource_names_is_refused_while_the_first_is_down(harness):
    await harness.populate()
    twin = await harness.cluster("two", "first", 2)
    async with harness.operator(twin, local_registry=("rollbook.rollbook.svc:7848",)):
        await twin.wait_for_refusal()
        await until(lambda: twin.find_notes("ConfigMap"))
        assert await harness.contents() == FIRST


async def test_command_in_the_message_moves_the_registry(harness):
    first, second = await harness.populate(), await harness.cluster("two", "second", 2)
    second.put_config_map({**second.config_maps["shop", "second"], "data": {"other.txt": "1"}})
    async with harness.operator(second):
        second.annotate_lease(re.search(r"rollbook.io/cluster=(\w+)", await second.wait_for_refusal())[1])
        await harness.wait_for(SECOND)
    async with harness.operator(first):
        assert "(two)" in await first.wait_for_refusal()
        assert await harness.contents() == SECOND


@pytest.mark.parametrize("case", ["reinstalled", "restored with its Lease", "restored with its registry"])
async def test_same_cluster_keeps_working(harness, case):
    first = await harness.populate()
    uid = "one" if case == "reinstalled" else "new"
    again = await harness.cluster(uid)
    again.custom.delete(POLICY, "first")
    if case == "restored with its Lease":
        again.objects[LEASE] = first.objects[LEASE]
    local = (harness.registry.address,) if case == "restored with its registry" else ()
    if case != "restored with its Lease":
        # A new Lease restarts the epochs, which the operator resolves by exiting once.
        again.objects[LEASE] = {
            "metadata": {"resourceVersion": "1", "annotations": {CLAIM_ANNOTATION: ""}},
            "spec": {"leaseTransitions": 1},
        }
    async with harness.operator(again, local_registry=local):
        await harness.wait_for(FIRST - {"policy shop/first"})
    assert await harness.claim() == again.lease_annotation() == uid


async def test_copy_of_a_running_cluster_gives_up_its_right_to_take_over(harness, monkeypatch):
    monkeypatch.setattr(cluster_claim, "PREDECESSOR_PATIENCE", 0.0)
    first, clone = await harness.populate(), await harness.cluster("copy", "second", 2)
    clone.objects[LEASE] = copy.deepcopy(first.objects[LEASE])
    first.delete("shop", "first")
    async with harness.operator(first):
        await harness.wait_for(FIRST - {"10.1.0.1"})
        async with harness.operator(clone):
            assert "its operator is connected" in await clone.wait_for_refusal()
    clone.events.clear()
    async with harness.operator(clone):
        assert "(one)" in await clone.wait_for_refusal()
    assert await harness.claim() == "one"


@pytest.mark.parametrize("missing", ["ExternalInstance", "ServicePolicy", "ConfigMap"])
async def test_records_without_a_claim_are_left_to_the_cluster_that_has_their_resources(harness, missing):
    await harness.populate()
    await harness.remove_claim()
    other = await harness.cluster("two")
    if missing == "ConfigMap":
        other.delete_config_map("shop", "first")
    else:
        other.custom.delete(EXTERNAL if missing == "ExternalInstance" else POLICY, "first")
    async with harness.operator(other):
        assert f"the {missing} shop/first, which does not exist here" in await other.wait_for_refusal()
    assert (await harness.contents(), await harness.claim()) == (FIRST, None)
    async with harness.operator(await harness.cluster("one")):
        async with asyncio.timeout(TIMEOUT):
            while await harness.claim() != "one":
                await asyncio.sleep(0.05)


async def test_upgraded_operator_claims_its_registry(harness):
    first = await harness.populate()
    await harness.remove_claim()
    del first.objects[LEASE]["metadata"]["annotations"][CLAIM_ANNOTATION]
    first.custom.delete(POLICY, "first")
    async with harness.operator(first):
        await harness.wait_for(FIRST - {"policy shop/first"})
    assert await harness.claim() == "one"


async def test_registry_that_stores_no_records_needs_no_claim(harness, monkeypatch):
    async def reject(*_):
        raise Problem("not_supported", "3 replicas need etcd")

    monkeypatch.setattr(RegistryClient, "write_claim", reject)
    async with harness.operator(await harness.cluster("one")):
        await harness.wait_for(FIRST)


async def test_operator_that_makes_no_claim_is_not_displaced(harness):
    second = await harness.cluster("two", "second", 2)
    async with Client(harness.registry.address, kind="operator", epoch=1) as older:
        await until(lambda: older.session.attached)
        async with harness.operator(second):
            assert "its operator is connected" in await second.wait_for_refusal()
            assert (await harness.contents(), await harness.claim()) == (set(), None)


async def test_clusters_are_told_apart_without_permission_to_read_namespaces(harness):
    first, second = await harness.cluster("one"), await harness.cluster("two", "second", 2)
    first.forbidden = second.forbidden = {KUBE_SYSTEM}
    async with harness.operator(first):
        await harness.wait_for(FIRST)
    async with harness.operator(second):
        assert first.api.compute_fingerprint() in await second.wait_for_refusal()
    first.forbidden = set()
    first.delete("shop", "first")
    async with harness.operator(first):
        await harness.wait_for(FIRST - {"10.1.0.1"})
    assert await harness.claim() == "one"


async def test_registry_rejects_a_second_cluster_that_reaches_only_the_session_port(harness):
    await harness.populate()
    second = await harness.cluster("two", "second", 2)
    second.objects[LEASE] = {"metadata": {"resourceVersion": "1"}, "spec": {"leaseTransitions": 50}}
    async with TestServer(aiohttp.web.Application(), host="127.0.0.1") as not_a_registry:
        with pytest.raises(OperatorSuperseded, match=r"serves another Kubernetes cluster \(one\)"):
            async with harness.operator(second, registry_http_port=not_a_registry.port) as running:
                await asyncio.wait([running], timeout=TIMEOUT)
    assert await harness.contents() == FIRST


async def test_running_operator_renews_a_lost_claim_and_stops_for_another_clusters_claim(harness):
    first = await harness.cluster("one")

    async def lose_the_claim():
        async with harness.operator(first) as running, asyncio.timeout(TIMEOUT):
            await harness.wait_for(FIRST)
            await harness.remove_claim()
            while await harness.claim() != "one":
                await asyncio.sleep(0.05)
            await harness.request("PUT", f"/namespaces/{CLAIM_NAMESPACE}", json={"description": "two"})
            settings = {"metadata": {"rollbook.io/resource": "shop/second"}}
            await harness.request("PUT", "/services/carts/settings", json=settings)
            await asyncio.wait([running])

    with pytest.raises(OperatorSuperseded, match=r"another Kubernetes cluster \(two\)"):
        await lose_the_claim()
    assert await harness.contents() == FIRST | {"policy shop/second"}
