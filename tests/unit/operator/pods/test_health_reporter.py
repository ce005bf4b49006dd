"""How the operator finds the tool that deploys a workload."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from structlog.testing import capture_logs
from tests.support.registry.workloads import make_pod
from tests.support.timeouts import until

from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_operator.core.pod_workloads import find_manager
from rollbook_operator.pods import health_reporter
from rollbook_operator.pods.health_reporter import HealthReporter
from rollbook_operator.pods.pod_and_node_reader import ClusterReader


def make_metadata(*writers):
    """Return a workload's metadata. The writers of its template are listed from the oldest to the newest."""
    fields = [
        {
            "manager": name,
            "operation": operation,
            "time": f"2027-01-0{day}",
            "fieldsV1": {"f:spec": {"f:template": {}}},
        }
        for day, (name, operation) in enumerate(writers, 1)
    ]
    scaler = {
        "manager": "autoscaler",
        "operation": "Apply",
        "time": "2028",
        "fieldsV1": {"f:spec": {"f:replicas": {}}},
    }
    return {"namespace": "shop", "managedFields": [scaler, *fields]}


def make_cluster(get_metadata):
    async def get_workload(path):
        return {"metadata": await get_metadata(path)}

    return SimpleNamespace(get_workload=get_workload, list_revisions=AsyncMock(return_value=[]))


def add_writer(name, fields):
    """Return the metadata of a workload that kubectl created, and that ``name`` has changed since."""
    metadata = make_metadata(("kubectl-create", "Update"))
    metadata["managedFields"].append({"manager": name, "operation": "Update", "fieldsV1": fields})
    return metadata


@pytest.mark.parametrize(
    ("metadata", "expected"),
    [
        (make_metadata(("kubectl-client-side-apply", "Update"), ("kubectl-set", "Update")), ("", True)),
        (make_metadata(("kubectl-set", "Update"), ("helm", "Apply")), ("helm", False)),
        (make_metadata(("helm", "Apply"), ("kubectl-set", "Update")), ("helm", False)),
        (make_metadata(("helm", "Update"), ("kubectl-set", "Update")), ("helm", False)),
        (make_metadata(("helm", "Apply"), ("argocd-controller", "Update")), ("argocd-controller", False)),
        (
            make_metadata(("helm", "Apply"), ("kustomize-controller", "Apply")),
            ("kustomize-controller", False),
        ),
        (make_metadata(("HashiCorp", "Update")), ("HashiCorp", False)),
        (make_metadata(("kubectl", "Apply")), ("kubectl", False)),
        (make_metadata(), ("", False)),
        (add_writer("argocd-controller", {"f:metadata": {}}), ("argocd-controller", False)),
        (add_writer("kubectl-rollout", {"f:spec": {"f:paused": {}}}), ("", False)),
        (
            {"ownerReferences": [{"kind": "Revision", "name": "v1", "controller": True}]},
            ("Revision v1", False),
        ),
    ],
)
def test_the_manager_of_a_workload(metadata, expected):
    assert find_manager(metadata)[:2] == expected


@pytest.mark.parametrize("is_permitted", [True, False])
async def test_the_starting_pods_of_a_revision_share_a_lookup_that_delays_no_report(is_permitted):
    paths, sent = [], {}

    async def get_metadata(path):
        paths.append(path)
        if not is_permitted:
            raise KubeError(403, "Forbidden", "no")
        return make_metadata(("helm", "Apply"))

    reporter = HealthReporter(make_cluster(get_metadata), sent.update)
    pods = [make_pod("orders", "bbb", state="starting", number=n) for n in range(3)]
    for pod in (make_pod("orders"), *pods):
        assert reporter.describe_pod(pod, "prod").details.managed_by == "unknown"
    reporter.forget_pod(pods[2]["metadata"]["uid"])
    await asyncio.gather(*(task for task, _ in reporter._lookups.values()))
    assert paths == ["/apis/apps/v1/namespaces/shop/deployments/orders"]
    assert [each.details.managed_by for each in sent.values()] == ["helm"] * 2 * is_permitted
    assert reporter.describe_pod(pods[0], "prod").details.managed_by == (
        "helm" if is_permitted else "unknown"
    )
    reporter.describe_pod(make_pod("orders", "bbb"), "prod")
    crashed = reporter.describe_pod(make_pod("orders", "bbb", state="crashing"), "prod")
    assert crashed.details.managed_by == "unknown", "another tool may have taken over since the pod started"
    reporter.cancel_lookups()


@pytest.mark.parametrize(("status", "warnings"), [(403, 1), (404, 0)])
async def test_a_missing_permission_is_logged_once_and_a_deleted_workload_is_not(status, warnings):
    async def get_metadata(_):
        raise KubeError(status, "Failure", "no")

    reporter = HealthReporter(make_cluster(get_metadata), dict)
    with capture_logs() as logs:
        for name in ("orders", "mail"):
            reporter.describe_pod(make_pod(name, state="starting"), "prod")
        await asyncio.gather(*(task for task, _ in reporter._lookups.values()))
    assert [each["event"] for each in logs] == ["workload_not_read"] * warnings


async def test_only_a_failing_workload_is_looked_up_again(monkeypatch):
    monkeypatch.setattr(health_reporter, "LOOKUP_INTERVAL", 0.01)
    paths, sent, metadata = [], {}, make_metadata(("kubectl-create", "Update"))

    async def get_metadata(path):
        paths.append(path.rpartition("/")[2])
        return metadata

    reporter = HealthReporter(make_cluster(get_metadata), sent.update)
    reporter.describe_pod(make_pod("mail", state="starting"), "prod")
    uid = reporter.describe_pod(make_pod("orders", state="crashing"), "prod").uid
    await until(lambda: uid in sent and sent[uid].details.can_undo)
    metadata = add_writer("argocd-controller", {"f:metadata": {}})
    await until(lambda: not sent[uid].details.can_undo)
    reporter.cancel_lookups()
    assert (sent[uid].details.managed_by, paths.count("mail")) == ("argocd-controller", 1)


@pytest.mark.parametrize(
    ("kind", "resource"),
    [
        ("Deployment", "replicasets"),
        ("StatefulSet", "controllerrevisions"),
        ("DaemonSet", "controllerrevisions"),
    ],
)
async def test_the_stored_revisions_are_reported_until_they_are_deleted(
    kube_server, kube, monkeypatch, kind, resource
):
    monkeypatch.setattr(health_reporter, "LOOKUP_INTERVAL", 0.01)
    monkeypatch.setattr(health_reporter, "MAX_REVISIONS", 2)
    apps, labels, sent = "/apis/apps/v1/namespaces/shop", {"app": "orders", "tier": "web"}, {}
    kube_server.objects[f"{apps}/{kind.lower()}s/orders"] = {
        "kind": kind,
        "metadata": make_metadata(("kubectl-create", "Update")) | {"name": "orders"},
        "spec": {"selector": {"matchLabels": labels}},
    }
    for name, version in {
        "orders-aaa": 10,
        "orders-bbb": 11,
        "orders-canary-ccc": 12,
        "orders-old": 9,
    }.items():
        metadata = {"name": name, "labels": labels, "resourceVersion": str(version)}
        kube_server.objects[f"{apps}/{resource}/{name}"] = {"metadata": metadata}
    pod = make_pod("orders", "bbb", state="crashing", stateful=kind != "Deployment")
    if kind == "DaemonSet":
        pod["metadata"]["ownerReferences"][0]["kind"] = kind
    reporter = HealthReporter(ClusterReader(kube), sent.update)
    uid = reporter.describe_pod(pod, "prod").uid
    await until(lambda: uid in sent)
    assert reporter.describe_pod(pod, "prod").details.stored_revisions == "aaa bbb"
    for name in ("orders-aaa", "orders-old"):
        del kube_server.objects[f"{apps}/{resource}/{name}"]
    await until(lambda: sent[uid].details.stored_revisions == "bbb")
    reporter.cancel_lookups()
