"""Tests for operator failover and for recovery from API server, RBAC, and registry outages."""

import asyncio
import signal
import time

import pytest
import pytest_asyncio
import yaml
from tests.support.network.ports import free_port
from tests.support.programs.processes import RegistryProcess
from tests.support.timeouts import LONG_TIMEOUT

from rollbook.client import Client
from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_registry.discovery.snapshots.core import snapshot_format
from scenes.local_processes.api_server_proxy import ApiServerProxy
from scenes.local_processes.control_plane import LEASE_NAMESPACE, ControlPlane, Watcher, until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.thorough]

RBAC = "/apis/rbac.authorization.k8s.io/v1"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def plane(control_cluster, tmp_path_factory):
    """A registry without an operator. Each test starts its own operators."""
    async with ControlPlane(tmp_path_factory.mktemp("plane"), control_cluster.kubeconfig) as plane:
        yield plane


@pytest_asyncio.fixture(loop_scope="module")
async def api_proxy(control_cluster):
    """A proxy for simulating API server outages."""
    async with ApiServerProxy(control_cluster.kubeconfig) as api_proxy:
        yield api_proxy


def healthy(*addresses):
    return {f"{address}:8080": True for address in addresses}


async def wait_for_permission(kube, *, allowed, **resource):
    """Wait for an RBAC change to take effect, because the API server applies it asynchronously."""
    review = {"user": f"system:serviceaccount:{LEASE_NAMESPACE}:operator", "resourceAttributes": resource}
    async with asyncio.timeout(LONG_TIMEOUT):
        while True:
            answer = await kube.request(
                "POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", body={"spec": review}
            )
            if answer["status"]["allowed"] == allowed:
                return
            await asyncio.sleep(0.02)


async def test_a_second_operator_takes_over_and_the_first_one_is_ignored(plane, pods, seen):
    async with plane.operator(name="first") as first:
        await first.wait_until_reconciled()
        await pods.create("a", "10.78.0.1")
        await seen.wait_for_state(healthy("10.78.0.1"))
        # With such a long duration, the third operator can only take over if the Lease is released.
        async with plane.operator("--lease-duration=5m", name="second") as second:
            await second.wait_for_log_event("lease_seen")
            # Freeze the leader so that it appears dead but can resume later.
            first.process.send_signal(signal.SIGSTOP)
            await second.wait_until_reconciled()
            await pods.create("b", "10.78.0.2")
            await seen.wait_for_state(healthy("10.78.0.1", "10.78.0.2"))

            first.process.send_signal(signal.SIGCONT)
            await first.wait_for_log_event("superseded")
            async with asyncio.timeout(LONG_TIMEOUT):
                assert await first.process.wait() == 1
            await seen.wait_for_state(healthy("10.78.0.1", "10.78.0.2"))

            async with plane.operator(name="third") as third:
                await third.wait_for_log_event("lease_seen")
                await second.end()
                await third.wait_until_reconciled()
                await pods.delete("a", grace=0)
                await seen.wait_for_state(healthy("10.78.0.2"))
    assert all(state for _, state in seen.states[1:]), "the list was never empty"


async def test_restarted_operator_removes_deleted_pods_without_disturbing_others(plane, pods, seen):
    async with plane.operator() as operator:
        await operator.wait_until_reconciled()
        await pods.create("stays", "10.78.0.1")
        await pods.create("goes", "10.78.0.2")
        await seen.wait_for_state(healthy("10.78.0.1", "10.78.0.2"))
    await pods.delete("goes", grace=0)
    before = len(seen.states)
    async with plane.operator() as operator:
        await operator.wait_until_reconciled()
        await seen.wait_for_state(healthy("10.78.0.1"))
        assert [state for _, state in seen.states[before:]] == [healthy("10.78.0.1")]


async def test_the_operator_survives_a_restart_of_the_api_server(plane, pods, seen, api_proxy, tmp_path):
    config = api_proxy.kubeconfig(tmp_path / "kubeconfig")
    async with plane.operator("--kubeconfig", str(config)) as operator:
        await operator.wait_until_reconciled()
        await pods.create("goes", "10.78.0.1")
        await pods.create("stays", "10.78.0.2")
        await seen.wait_for_state(healthy("10.78.0.1", "10.78.0.2"))
        before = len(seen.states)
        await api_proxy.interrupt()
        await pods.delete("goes", grace=0)
        await pods.create("new", "10.78.0.3")
        await asyncio.sleep(5)
        assert seen.now == healthy("10.78.0.1", "10.78.0.2"), "an outage must not change the instances"
        await api_proxy.resume()
        await seen.wait_for_state(healthy("10.78.0.2", "10.78.0.3"))
        assert all("10.78.0.2:8080" in state for _, state in seen.states[before:])
        assert operator.process.returncode is None


async def test_the_operator_survives_a_temporary_loss_of_its_permissions(
    plane, pods, seen, api_proxy, helm, tmp_path
):
    """The operator runs with exactly the RBAC rules from the chart."""
    kube = plane.kube
    await kube.request(
        "POST",
        f"/api/v1/namespaces/{LEASE_NAMESPACE}/serviceaccounts",
        body={"metadata": {"name": "operator"}},
    )
    account = f"/api/v1/namespaces/{LEASE_NAMESPACE}/serviceaccounts/operator"
    token = await kube.request("POST", f"{account}/token", body={"spec": {"expirationSeconds": 3600}})
    rendered = helm(
        "template", "rollbook", "charts/rollbook", "--namespace", LEASE_NAMESPACE, "--kube-version", "1.34.0",
        "--set", "operator.serviceAccount.create=false,operator.serviceAccount.name=operator",
        "--show-only", "templates/operator-clusterrole.yaml",
        "--show-only", "templates/operator-role.yaml",
    )  # fmt: skip
    paths = {}
    for item in filter(None, yaml.safe_load_all(rendered)):
        kind = f"{item['kind'].lower()}s"
        where = RBAC if kind.startswith("cluster") else f"{RBAC}/namespaces/{LEASE_NAMESPACE}"
        await kube.request("POST", f"{where}/{kind}", body=item)
        paths[item["kind"]] = (f"{where}/{kind}", item)
    pods_everywhere = {"verb": "watch", "resource": "pods"}
    lease = {
        "verb": "create",
        "group": "coordination.k8s.io",
        "resource": "leases",
        "namespace": LEASE_NAMESPACE,
    }
    await wait_for_permission(kube, allowed=True, **pods_everywhere)
    await wait_for_permission(kube, allowed=True, **lease)
    config = api_proxy.kubeconfig(tmp_path / "kubeconfig", {"token": token["status"]["token"]})
    try:
        async with plane.operator("--kubeconfig", str(config), "--reconcile-interval", "5s") as operator:
            await operator.wait_until_reconciled()
            await pods.create("goes", "10.78.0.1")
            await pods.create(
                "stays", "10.78.0.2", readinessGates=[{"conditionType": "rollbook.io/registered"}]
            )
            await seen.wait_for_state(healthy("10.78.0.1", "10.78.0.2"))
            async with asyncio.timeout(LONG_TIMEOUT):
                while "rollbook.io/registered" not in {
                    condition["type"] for condition in (await pods.get("stays"))["status"]["conditions"]
                }:
                    await asyncio.sleep(0.02)
            where, binding = paths["ClusterRoleBinding"]
            await kube.request("DELETE", f"{where}/{binding['metadata']['name']}")
            await wait_for_permission(kube, allowed=False, **pods_everywhere)
            await api_proxy.interrupt()  # Force a reconnect, because open watches are not reauthorized.
            await api_proxy.resume()
            await operator.wait_for_log_event("reconcile_failed")
            await pods.delete("goes", grace=0)
            await pods.create("new", "10.78.0.3")
            await asyncio.sleep(5)
            assert seen.now == healthy("10.78.0.1", "10.78.0.2"), "a denial must not change the instances"
            await kube.request("POST", where, body=binding)
            await seen.wait_for_state(healthy("10.78.0.2", "10.78.0.3"))
            assert operator.process.returncode is None
    finally:
        for where, item in paths.values():
            try:
                await kube.request("DELETE", f"{where}/{item['metadata']['name']}")
            except KubeError as error:
                assert error.status == 404  # noqa: PT017


async def test_the_operator_registers_changes_after_a_registry_outage(plane, pods, seen):
    async with plane.operator() as operator:
        await operator.wait_until_reconciled()
        await pods.create("goes", "10.78.0.1")
        await pods.create("stays", "10.78.0.2")
        await seen.wait_for_state(healthy("10.78.0.1", "10.78.0.2"))
        before = len(seen.states)
        plane.registry.stop()
        try:
            await pods.delete("goes", grace=0)
            await pods.create("new", "10.78.0.3")
            for weight in range(5):
                await pods.edit("stays", annotations={"rollbook.io/weight": str(weight + 1)})
            await asyncio.sleep(12)  # longer than the session timeout
        finally:
            plane.registry.resume_process()
        await seen.wait_for_state(healthy("10.78.0.2", "10.78.0.3"))
        await until(
            lambda: {i.weight for i in seen.instances if i.ip == "10.78.0.2"} == {5.0},
            "the final weight is applied",
        )
        assert all("10.78.0.2:8080" in state for _, state in seen.states[before:])


async def test_pods_deleted_during_a_registry_crash_are_not_restored(plane, pods, tmp_path):
    flags = [f"--http-port={free_port()}", f"--session-port={free_port()}"]
    flags += ["--heartbeat-interval=1s", "--unhealthy-after=3s", "--remove-after=6s"]
    async with (
        RegistryProcess(tmp_path, *flags) as first,
        Client(first.address) as client,
        Watcher(client, pods.namespace) as seen,
        plane.operator(f"--registry={first.address}") as operator,
    ):
        await operator.wait_until_reconciled()
        uids = {await pods.create("goes", "10.78.0.1"), await pods.create("stays", "10.78.0.2")}
        await seen.wait_for_state(healthy("10.78.0.1", "10.78.0.2"))
        entered, before = time.time(), len(seen.states)
        async with asyncio.timeout(LONG_TIMEOUT):
            while await first.metric("rollbook_snapshot_timestamp_seconds") < entered:
                await asyncio.sleep(0.1)
        first.kill()
        await first.process.wait()
        saved = snapshot_format.decode_snapshot((first.directory / "book/snapshot").read_bytes())
        assert {record.entry.owner for _, write in saved.leases for record in write.put} == uids
        await pods.delete("goes", grace=0)
        await operator.wait_for_log_event("pod_gone")
        async with RegistryProcess(tmp_path, *flags) as second:
            assert second.find_log_events("snapshot_loaded")
            await seen.wait_for_state(healthy("10.78.0.2"))
            assert all("10.78.0.2:8080" in state for _, state in seen.states[before:])
