"""Pods that request configurations while the webhook is down, and pods that run without their files."""

import contextlib
import json

import pytest
from tests.support.timeouts import LONG_TIMEOUT

from clusters.tools import CommandError
from scenes.config_center import config_center
from scenes.release import RELEASE_NAMESPACE, upgrade
from scenes.stage import IMAGE, Stage, wait_until

pytestmark = pytest.mark.cluster

SMALL = ("--set", "webhook.replicas=1,webhook.drainSeconds=0,registry.drainSeconds=0")
STRICT_ENTRY = "configs-require-webhook.rollbook.io"
CONFIGS = {"rollbook.io/configs": "admission.yaml"}
REGISTER = {"rollbook.io/register": "true", "rollbook.io/service": "orders", "rollbook.io/port": "8080"}
APP = {"name": "app", "image": IMAGE, "command": ["sleep", "600"]}
SIDECAR = {"name": "rollbook-sidecar", "image": IMAGE}


@pytest.fixture(scope="module")
def release(cluster, images, kubectl, helm):
    with config_center(cluster, kubectl, helm, *SMALL) as registry:
        registry.call("PUT", "/configs/admission.yaml", "v: 1\n")
        yield kubectl.within(RELEASE_NAMESPACE)


@pytest.fixture
def stage(release, kubectl, namespace):
    stage = Stage(kubectl, namespace)
    stage.wait_for_webhook()
    return stage


@contextlib.contextmanager
def webhook_down(release):
    release("scale", "deployment/rollbook-webhook", "--replicas=0")
    try:
        release(
            "wait",
            "--for=delete",
            "pods",
            "-l",
            "app.kubernetes.io/component=webhook",
            f"--timeout={LONG_TIMEOUT}s",
        )
        yield
    finally:
        release("scale", "deployment/rollbook-webhook", "--replicas=1")
        release("rollout", "status", "deployment/rollbook-webhook", f"--timeout={LONG_TIMEOUT}s")


def make_pod(annotations, name="probe", labels=None, **spec):
    metadata = {"name": name, "annotations": annotations, "labels": labels}
    spec = {"containers": [APP], "terminationGracePeriodSeconds": 1, **spec}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def rejection(kubectl, namespace, pod):
    """Return the API server's error for a dry run, or an empty string if it admits the pod."""
    try:
        kubectl("create", "--dry-run=server", "-f", "-", namespace=namespace, input=json.dumps(pod))
    except CommandError as error:
        return str(error)
    return ""


def wait_for_event(stage, reason, name):
    def find():
        found = stage.kubectl.json(
            "get", "events", f"--field-selector=reason={reason}", namespace=stage.namespace
        )
        return [e for e in found["items"] if e["involvedObject"]["name"].startswith(name)]

    event = wait_until(find, what=f"a {reason} Event for {name}")[0]
    assert event["type"] == "Warning"
    print(f"{name}: {event['message']}")
    return event["message"]


def wait_for_gauge(release, expected):
    def matches():
        pods = release.json("get", "pods", "-l", "app.kubernetes.io/component=operator")["items"]
        path = f"/api/v1/namespaces/{RELEASE_NAMESPACE}/pods/{{}}:8080/proxy/metrics"
        with contextlib.suppress(CommandError):
            lines = "".join(release("get", "--raw", path.format(p["metadata"]["name"])) for p in pods)
            return f"\nrollbook_operator_pods_without_configs {expected}.0\n" in lines

    wait_until(matches, what=f"the gauge is {expected}", every=1)


@pytest.mark.thorough
def test_only_pods_that_need_files_or_the_relay_wait_for_the_webhook(release, stage, kubectl, namespace):
    stage.apply(make_pod(CONFIGS, "existing", schedulingGates=[{"name": "example.com/test"}]))
    template = {
        "metadata": {"labels": {"app": "reader"}, "annotations": CONFIGS},
        "spec": make_pod({})["spec"],
    }
    spec = {"selector": {"matchLabels": {"app": "reader"}}, "template": template}
    admitted = {
        "no annotations": make_pod(None),
        "registration": make_pod(REGISTER),
        "sidecar only": make_pod({"rollbook.io/inject": "true"}),
        "empty list": make_pod({"rollbook.io/configs": ""}),
        "blank list": make_pod({"rollbook.io/configs": " ,\n"}),
        "opt-out": make_pod(CONFIGS | {"rollbook.io/inject": "false"}),
        "host network": make_pod(CONFIGS, hostNetwork=True),
        "static": make_pod(CONFIGS | {"kubernetes.io/config.mirror": "x"}, nodeName="elsewhere"),
        "own native sidecar": make_pod(CONFIGS, initContainers=[SIDECAR]),
        "own sidecar": make_pod(CONFIGS, containers=[APP, SIDECAR]),
        "part of Rollbook": make_pod(CONFIGS, labels={"app.kubernetes.io/part-of": "rollbook"}),
    }
    with webhook_down(release):
        for wanted in (CONFIGS, CONFIGS | REGISTER):
            assert STRICT_ENTRY in rejection(kubectl, namespace, make_pod(wanted))
        nacos_client = make_pod({"rollbook.io/nacos-client": "spring"})
        assert "nacos-clients-require-webhook.rollbook.io" in rejection(kubectl, namespace, nacos_client)
        errors = {case: rejection(kubectl, namespace, pod) for case, pod in admitted.items()}
        assert errors == dict.fromkeys(admitted, "")
        for excluded in ("kube-system", RELEASE_NAMESPACE):
            assert rejection(kubectl, excluded, make_pod(CONFIGS)) == ""
        kubectl("label", "pod/existing", "changed=true", namespace=namespace)
        kubectl("delete", "pod/existing", namespace=namespace)
        stage.apply(
            {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "reader"}, "spec": spec}
        )
        assert STRICT_ENTRY in wait_for_event(stage, "FailedCreate", "reader")
        assert stage.pods("reader") == []
    stage.wait_for_rollout("reader")
    read = ("exec", "deployment/reader", "-c", "app", "--", "cat", "/etc/rollbook/configs/admission.yaml")
    assert kubectl(*read, namespace=namespace).strip() == "v: 1"
    wait_for_gauge(release, 0)


@pytest.mark.thorough
def test_the_lenient_policy_admits_the_pod_and_the_operator_reports_it(
    release, stage, kubectl, helm, namespace
):
    # Helm has to remove an entry whose CA bundle the webhook has set.
    upgrade(helm, "--reuse-values", "--set", "webhook.configsFailurePolicy=Ignore")
    with webhook_down(release):
        stage.apply(make_pod(CONFIGS, "bypassed"), make_pod(REGISTER, "registered"))
    assert "It was unavailable" in wait_for_event(stage, "NoConfigurations", "bypassed")
    stage.apply(make_pod(CONFIGS | {"rollbook.io/configs-containers": "app,absent"}, "incomplete"))
    assert "no such container" in wait_for_event(stage, "NoConfigurations", "incomplete")
    wait_for_gauge(release, 2)
    release("delete", "pods", "-l", "app.kubernetes.io/component=operator")
    kubectl("delete", "pod/incomplete", namespace=namespace)
    wait_for_gauge(release, 1)

    helm("rollback", "rollbook", "--namespace", RELEASE_NAMESPACE, "--wait")
    # The restored entry has no CA bundle at first, which must not affect pods that receive a sidecar.
    assert rejection(kubectl, namespace, make_pod(CONFIGS)) == ""
    windows = make_pod(CONFIGS, nodeSelector={"kubernetes.io/os": "windows"})
    wait_until(lambda: not rejection(kubectl, namespace, windows), what="the CA is set", every=1)
    with webhook_down(release):
        assert STRICT_ENTRY in rejection(kubectl, namespace, make_pod(CONFIGS))
