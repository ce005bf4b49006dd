"""Tests how pod state changes on a real API server appear to subscribers."""

import asyncio

import pytest
import pytest_asyncio
from tests.support.timeouts import TIMEOUT

from scenes.local_processes.control_plane import NODE, ControlPlane, until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.thorough]

DISRUPTED = {"type": "DisruptionTarget", "status": "True"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def plane(control_cluster, tmp_path_factory):
    """A registry and a running operator."""
    directory = tmp_path_factory.mktemp("plane")
    async with ControlPlane(directory, control_cluster.kubeconfig) as plane, plane.operator() as operator:
        await operator.wait_until_reconciled()
        yield plane


async def fetch_instances(plane, service):
    subscription = await plane.client.subscribe(service)
    return subscription.instances


async def test_several_ports_are_registered_by_name_and_number(plane, pods, seen):
    ports = {"rollbook.io/port": "web=http,admin=9090"}
    await pods.create("a", "10.77.0.1", annotations=ports)
    await seen.wait_for_state({"10.77.0.1:8080": True, "10.77.0.1:9090": True})
    names = {i.port: i.metadata["port-name"] for i in await fetch_instances(plane, pods.namespace)}
    assert names == {8080: "web", 9090: "admin"}
    where = {(i.cluster, i.metadata["region"]) for i in await fetch_instances(plane, pods.namespace)}
    assert where == {("zone-a", "region-1")}


async def test_dual_stack_pods_are_registered_with_the_preferred_address(pods, seen):
    await pods.create("first-v4", "fd00:77::1", "10.77.0.1")
    await pods.create(
        "wants-v6", "10.77.0.2", "fd00:77::2", annotations={"rollbook.io/preferred-networks": "fd00::/8"}
    )
    await seen.wait_for_state({"10.77.0.1:8080": True, "fd00:77::2:8080": True})


async def test_pods_on_the_host_network_share_an_address_and_are_removed_separately(pods, seen):
    host = {"hostNetwork": True}
    for name, port in (("a", "8080"), ("b", "8081")):
        await pods.create(name, "192.0.2.7", annotations={"rollbook.io/port": port}, **host)
    await seen.wait_for_state({"192.0.2.7:8080": True, "192.0.2.7:8081": True})
    await pods.delete("a", grace=0)
    await seen.wait_for_state({"192.0.2.7:8081": True})


async def test_health_follows_readiness_through_a_crash_loop(pods, seen):
    await pods.create("a", "10.77.0.1", ready=False)
    await seen.wait_for_state({"10.77.0.1:8080": False})
    for restarts in (1, 2):
        await pods.run("a", "10.77.0.1")
        await seen.wait_for_state({"10.77.0.1:8080": True})
        waiting = {"waiting": {"reason": "CrashLoopBackOff"}}
        container = {"name": "app", "image": "none", "imageID": "", "ready": False, "state": waiting}
        await pods.run(
            "a", "10.77.0.1", ready=False, containerStatuses=[container | {"restartCount": restarts}]
        )
        await seen.wait_for_state({"10.77.0.1:8080": False})


@pytest.mark.parametrize("phase", ["Succeeded", "Failed"])
async def test_finished_pod_is_deregistered_while_its_object_still_exists(plane, pods, seen, phase):
    uid = await pods.create("job", "10.77.0.1", restartPolicy="Never")
    await seen.wait_for_state({"10.77.0.1:8080": True})
    await pods.patch_status("job", {"phase": phase})
    await seen.wait_for_state({})
    status, body = await plane.registry.request(
        "POST",
        f"/services/{pods.namespace}/instances",
        {"ip": "10.77.0.1", "port": 8080, "owner": uid},
    )
    assert (status, b"pod_gone" in body) == (410, True)


async def test_evicted_pod_is_removed_immediately(pods, seen):
    await pods.create("a", "10.77.0.1")
    await seen.wait_for_state({"10.77.0.1:8080": True})
    await pods.patch_status("a", {"phase": "Failed", "reason": "Evicted", "conditions": [DISRUPTED]})
    await seen.wait_for_state({})


async def test_a_preempted_pod_is_removed_before_it_terminates(pods, seen):
    await pods.create("a", "10.77.0.1")
    await seen.wait_for_state({"10.77.0.1:8080": True})
    await pods.patch_status("a", {"conditions": [DISRUPTED]})
    await pods.delete("a")
    await seen.wait_for_state({})
    assert (await pods.get("a"))["metadata"]["deletionTimestamp"], "its containers still run"


async def test_pods_of_an_unready_node_are_unhealthy_until_it_is_ready(pods, seen):
    await pods.create("a", "10.77.0.1")
    await seen.wait_for_state({"10.77.0.1:8080": True})
    # The node lifecycle controller writes this. The containers' own state is unknown.
    await pods.patch_status(
        "a", {"conditions": [{"type": "Ready", "status": "False", "reason": "NodeNotReady"}]}
    )
    await seen.wait_for_state({"10.77.0.1:8080": False})
    await pods.run("a", "10.77.0.1")
    await seen.wait_for_state({"10.77.0.1:8080": True})


async def test_pods_of_a_deleted_node_stay_registered_until_they_are_deleted(plane, pods, seen):
    node = f"node-{pods.namespace}"
    await plane.kube.request("POST", "/api/v1/nodes", body={"metadata": {"name": node}})
    await pods.create("a", "10.77.0.1", nodeName=node)
    await seen.wait_for_state({"10.77.0.1:8080": True})
    await plane.kube.request("DELETE", f"/api/v1/nodes/{node}")
    await pods.edit("a", annotations={"rollbook.io/weight": "2"})
    await until(lambda: [i.weight for i in seen.instances] == [2.0], "the new weight is applied")
    await pods.delete("a", grace=0)  # like the pod garbage collector
    await seen.wait_for_state({})


async def test_a_forced_deletion_removes_the_pod(pods, seen):
    await pods.create("a", "10.77.0.1")
    await seen.wait_for_state({"10.77.0.1:8080": True})
    await pods.delete("a", grace=0)
    await seen.wait_for_state({})


async def test_a_reused_address_belongs_to_the_new_pod(plane, pods, seen):
    for n in range(5):
        await pods.create(f"a-{n}", "10.77.0.1")
        await seen.wait_for_state({"10.77.0.1:8080": True})
        await pods.delete(f"a-{n}", grace=0)
    last = await pods.create("b", "10.77.0.1")
    await until(lambda: [i.owner for i in seen.instances] == [last], "only the new pod is registered")


async def test_a_recreated_statefulset_pod_is_registered_as_a_new_one(pods, seen):
    first = await pods.create("db-0", "10.77.0.1")
    await seen.wait_for_state({"10.77.0.1:8080": True})
    await pods.delete("db-0", grace=0)
    second = await pods.create("db-0", "10.77.0.2")
    assert first != second
    await seen.wait_for_state({"10.77.0.2:8080": True})


async def test_changing_a_running_pods_service_name_moves_it_without_a_gap(plane, pods, seen):
    await pods.create("a", "10.77.0.1")
    await seen.wait_for_state({"10.77.0.1:8080": True})
    async with plane.watch(f"{pods.namespace}-new") as new:
        await pods.edit("a", annotations={"rollbook.io/service": f"{pods.namespace}-new"})
        await new.wait_for_state({"10.77.0.1:8080": True})
        await seen.wait_for_state({})
        appeared = next(at for at, state in new.states if state)
        assert appeared <= seen.states[-1][0], "the pod must join the new service before leaving the old one"


async def test_a_pod_can_opt_out_and_in_again(pods, seen):
    await pods.create("a", "10.77.0.1")
    await seen.wait_for_state({"10.77.0.1:8080": True})
    await pods.edit("a", annotations={"rollbook.io/register": "false"})
    await seen.wait_for_state({})
    await pods.edit("a", annotations={"rollbook.io/register": "true"})
    await seen.wait_for_state({"10.77.0.1:8080": True})
    await pods.edit("a", annotations={"rollbook.io/register": None, "rollbook.io/service": None})
    await seen.wait_for_state({})


async def test_pod_stays_registered_when_the_managed_label_is_removed(pods, seen):
    await pods.create("a", "10.77.0.1")
    await seen.wait_for_state({"10.77.0.1:8080": True})
    await pods.edit("a", labels={"rollbook.io/managed": None})
    await pods.edit("a", annotations={"rollbook.io/weight": "3"})
    await until(lambda: [i.weight for i in seen.instances] == [3.0], "the new weight is applied")
    assert [state for _, state in seen.states][-1:] == [{"10.77.0.1:8080": True}]
    assert {} not in [state for _, state in seen.states[1:]], "the instance must never be removed"
    await pods.delete("a", grace=0)
    await seen.wait_for_state({})


async def test_operator_writes_only_the_readiness_gate_condition(pods, seen):
    gates = [{"conditionType": "rollbook.io/registered"}]
    await pods.create("gated", readinessGates=gates)
    await pods.create("plain", "10.77.0.2")
    await seen.wait_for_state({"10.77.0.2:8080": True})
    containers = {"type": "ContainersReady", "status": "True"}
    waiting = {"type": "Ready", "status": "False", "reason": "ReadinessGatesNotReady"}
    at = {"podIP": "10.77.0.1", "podIPs": [{"ip": "10.77.0.1"}], "hostIP": "192.0.2.1"}
    await pods.patch_status("gated", {"phase": "Running", "conditions": [containers, waiting], **at})
    await seen.wait_for_state({"10.77.0.1:8080": True, "10.77.0.2:8080": True})

    conditions = {}
    async with asyncio.timeout(TIMEOUT):
        while "rollbook.io/registered" not in conditions:
            conditions = {c["type"]: c["status"] for c in (await pods.get("gated"))["status"]["conditions"]}
    assert conditions == {"ContainersReady": "True", "Ready": "False", "rollbook.io/registered": "True"}
    await pods.run("gated", "10.77.0.1")
    await pods.run("gated", "10.77.0.1", ready=False)
    await seen.wait_for_state({"10.77.0.1:8080": False, "10.77.0.2:8080": True})
    managers = {
        name: {f["manager"] for f in (await pods.get(name))["metadata"]["managedFields"]}
        for name in ("gated", "plain")
    }
    assert managers == {"gated": {"the-test", "rollbook-operator"}, "plain": {"the-test"}}
    assert (await pods.get("plain"))["spec"]["nodeName"] == NODE
