"""The workload of a pod, and when the pod counts as failing."""

from __future__ import annotations

import pytest
from tests.support.kubernetes.injected_pods import SETTINGS, apply
from tests.support.registry.workloads import format_age, make_pod

from rollbook_operator.core.pod_details import MAX_START_TIME, MAX_WARM_UP, RECOVERY_TIME, read_pod_details
from rollbook_operator.trust.delivery import BUNDLE_ANNOTATION
from rollbook_operator.webhook.core.injection import inject_sidecar


def read(pod):
    return read_pod_details(pod, "prod")


def test_only_a_changed_spec_changes_the_template():
    restarted, changed = make_pod("orders", "bbb"), make_pod("orders", "ccc")
    restarted["spec"] |= {"nodeName": "other", "initContainers": [{"name": "rollbook-sidecar"}]}
    changed["spec"]["containers"][0]["env"] = [{"name": "JAVA_OPTS", "value": "-Xmx1m"}]
    assert read(make_pod("orders")).template == read(restarted).template != read(changed).template


@pytest.mark.parametrize(
    ("name", "is_change"),
    [
        ("rollbook.io/configs", True),
        ("services.rollbook.io/admin", True),
        ("kubectl.kubernetes.io/restartedAt", False),
        ("status.rollbook.io/warnings", False),
        (BUNDLE_ANNOTATION, False),
    ],
)
def test_an_annotation_changes_the_template_only_if_it_configures_rollbook(name, is_change):
    annotated = make_pod("orders", "bbb")
    annotated["metadata"]["annotations"] = {name: "1"}
    assert (read(annotated).template != read(make_pod("orders")).template) == is_change


def test_the_webhook_does_not_make_a_restart_look_like_a_change():
    def read_template(revision, drain_secret):
        pod = make_pod("orders", revision)
        pod["metadata"]["annotations"] = {"rollbook.io/nacos-client": "spring"}
        injected = apply(pod, inject_sidecar(pod, SETTINGS, drain_secret).patch)
        assert drain_secret in str(injected["spec"]["containers"])
        return read(injected).template

    assert read_template("aaa", "first") == read_template("bbb", "second")


@pytest.mark.parametrize(("kind", "label"), [("StatefulSet", "my-db-5f7"), ("DaemonSet", "5f7")])
def test_other_controllers_have_revisions(kind, label):
    pod = make_pod("orders")
    pod["metadata"]["ownerReferences"] = [{"kind": kind, "name": "my-db", "controller": True}]
    pod["metadata"]["labels"] = {"controller-revision-hash": label}
    assert (read(pod).workload, read(pod).revision) == (f"{kind.lower()}/my-db", "5f7")


def test_a_job_is_not_reported():
    pod = make_pod("migration", state="CrashLoopBackOff")
    pod["spec"]["restartPolicy"] = "OnFailure"
    assert read(pod) is None


@pytest.mark.parametrize(
    ("state", "running", "limit"),
    [
        ("PodInitializing", "migrate", MAX_START_TIME),
        ("PodInitializing", "rollbook-sidecar", MAX_WARM_UP),
        ("starting", "rollbook-sidecar", MAX_WARM_UP),
    ],
)
def test_a_pod_has_more_time_to_start_while_its_own_init_container_runs(state, running, limit):
    pod = make_pod("orders", state=state)
    pod["spec"]["initContainers"] = [{"name": running}]
    pod["status"]["initContainerStatuses"] = [
        {"name": running, "state": {"running": {"startedAt": format_age(0)}}}
    ]
    details = read(pod)
    assert details.problem.fails_from == details.created_at + limit


@pytest.mark.parametrize("state", ["ready", "starting"])
def test_a_crash_ends_only_after_the_container_has_been_ready_for_some_time(state):
    pod = make_pod("orders", state=state)
    ended = {"exitCode": 137, "reason": "OOMKilled", "finishedAt": format_age(5)}
    pod["status"]["containerStatuses"][0]["lastState"] = {"terminated": ended}
    details = read(pod)
    assert details.problem.detail == "OOMKilled"
    assert details.problem.fails_until == (details.created_at + RECOVERY_TIME if state == "ready" else 0)


def test_an_old_crash_does_not_explain_a_loss_of_readiness():
    pod = make_pod("orders", state="starting", age=9000)
    pod["status"]["containerStatuses"][0]["lastState"] = {"terminated": {"finishedAt": format_age(9001)}}
    pod["status"]["conditions"][0]["lastTransitionTime"] = format_age(0)
    assert read(pod).problem.kind == "not_ready"


def test_a_completed_init_container_and_a_restarted_sidecar_are_not_crashes():
    pod, ended = make_pod("orders"), {"terminated": {"exitCode": 0, "finishedAt": format_age(0)}}
    pod["spec"]["initContainers"] = [{"name": "migrate"}, {"name": "rollbook-sidecar"}]
    pod["status"]["initContainerStatuses"] = [
        {"name": "migrate", "ready": True, "state": ended},
        {"name": "rollbook-sidecar", "lastState": ended},
    ]
    assert read(pod).problem is None
