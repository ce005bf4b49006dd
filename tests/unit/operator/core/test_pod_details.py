"""The workload of a pod, and when the pod counts as failing."""

import msgspec
import pytest
from tests.support.kubernetes.injected_pods import SETTINGS, apply
from tests.support.registry.workloads import format_age, load_pod, make_pod, read_health

from rollbook_operator.core.pod_details import (
    MAX_START_TIME,
    MAX_WARM_UP,
    RECOVERY_TIME,
    read_pod_details,
    read_pod_health,
)
from rollbook_operator.trust.delivery import BUNDLE_ANNOTATION
from rollbook_operator.webhook.core.injection import inject_sidecar


def read(pod):
    return read_pod_details(pod, "prod")


@pytest.mark.parametrize(
    ("name", "kind", "detail", "never_ran"),
    [
        ("starting", "not_ready", "", False),
        ("crashing", "crashed", "exit code 1", False),
        ("out-of-memory", "crashed", "OOMKilled", False),
        ("missing-config", "not_ready", "", False),
        ("pending", "cannot_start", "Unschedulable", True),
        ("bad-image", "cannot_start", "ImagePullBackOff", True),
        ("bad-command", "crashed", "StartError", True),
    ],
)
def test_the_problem_of_a_recorded_pod(name, kind, detail, never_ran):
    details = read(load_pod(name))
    assert (details.problem.kind, details.problem.detail, details.never_ran) == (kind, detail, never_ran)
    assert (details.workload, details.ready_at) == (f"deployment/{name}", 0)


@pytest.mark.parametrize("name", ["evicted", "failed-job"])
def test_a_finished_pod_is_not_part_of_a_workload_but_still_fails_a_staged_rollout(name):
    health = read_health(load_pod(name))
    assert (health.details, health.ready, health.terminating) == (None, False, False)


def test_a_restart_in_place_is_a_new_start_of_the_same_pod():
    details = read(load_pod("restarted"))
    assert details.ready_at >= details.started_at > details.created_at
    assert details.problem.kind == "crashed"


def test_an_update_in_place_is_a_new_pod_rather_than_a_crash():
    pod = load_pod("restarted")
    original = read(pod)
    previous = msgspec.structs.replace(original, revision="old", started_at=original.created_at)
    updated = read_pod_health(pod, "prod", previous, original.started_at).details
    assert updated.started_at >= updated.created_at > original.created_at
    assert updated.problem is None
    assert read_pod_health(pod, "prod", updated, original.started_at + 999).details == updated


@pytest.mark.parametrize(
    ("name", "is_change"),
    [
        ("rollbook.io/reload", True),
        ("checksum/config", True),
        ("cni.projectcalico.org/podIP", False),
        ("status.rollbook.io/warnings", False),
        (BUNDLE_ANNOTATION, False),
    ],
)
def test_an_annotation_changes_the_template_unless_it_is_added_to_each_pod(name, is_change):
    annotated = make_pod("orders", "bbb")
    annotated["metadata"]["annotations"][name] = "1"
    assert (read(annotated).template != read(make_pod("orders")).template) == is_change


def test_recorded_pods_with_the_same_template_have_the_same_hashes():
    ready, other = (set(read(load_pod(name)).template.split(",")) for name in ("ready", "pending"))
    assert {each.partition("=")[0] for each in ready ^ other} == {"env", "label app", "nodeSelector"}


def test_the_webhook_does_not_make_a_restart_look_like_a_change():
    def read_template(revision, drain_secret):
        pod = make_pod("orders", revision)
        pod["metadata"]["annotations"] = {"rollbook.io/nacos-client": "spring"}
        pod["spec"] = {"containers": [{"name": "app", "image": "app:1"}]}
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
    pod = make_pod("orders", state="missing-config" if state == "PodInitializing" else state)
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
    for condition in pod["status"]["conditions"]:
        condition["lastTransitionTime"] = format_age(0)
    assert read(pod).problem.kind == "not_ready"


def test_a_completed_init_container_and_a_restarted_sidecar_are_not_crashes():
    pod, ended = make_pod("orders"), {"terminated": {"exitCode": 0, "finishedAt": format_age(0)}}
    pod["spec"]["initContainers"] = [{"name": "migrate"}, {"name": "rollbook-sidecar"}]
    pod["status"]["initContainerStatuses"] = [
        {"name": "migrate", "ready": True, "state": ended},
        {"name": "rollbook-sidecar", "lastState": ended},
    ]
    assert read(pod).problem is None


@pytest.mark.parametrize("has_start_time", [True, False])
def test_a_loss_of_readiness_is_not_dated_to_the_start_of_the_container(has_start_time):
    pod = make_pod("orders", state="starting", age=900)
    if not has_start_time:
        del pod["status"]["startTime"]
    for condition in pod["status"]["conditions"]:
        condition["lastTransitionTime"] = format_age(0)
    details = read(pod)
    assert details.problem.at >= details.started_at + 900
