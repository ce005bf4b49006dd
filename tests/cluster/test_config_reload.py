"""Reloading by signal while a pod's containers start and restart."""

import json

import pytest

from scenes.config_center import config_center
from scenes.stage import IMAGE, POD_SECURITY, SCRIPTS, SECURITY, Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough]

APPLICATION = (SCRIPTS / "reloading.py").read_text()
SIDECAR = "rollbook-sidecar"


@pytest.fixture(scope="module")
def registry(cluster, images, kubectl, helm):
    with config_center(cluster, kubectl, helm) as registry:
        yield registry


def make_container(name, script):
    return {
        "name": name,
        "image": IMAGE,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-c", script],
        "env": [{"name": "APPLICATION", "value": APPLICATION}],
        "securityContext": SECURITY,
        "volumeMounts": [{"name": "gates", "mountPath": "/gates"}],
    }


def make_pod(name, config):
    """Return a pod that pauses in its init container, in its wrapper, and before it installs its handler."""
    wait = "until [ -e /gates/{} ]; do sleep 0.2; done".format
    annotations = {
        "rollbook.io/configs": f"{config}=app.yaml",
        "rollbook.io/configs-reload": "signal:HUP",
        "rollbook.io/configs-containers": "setup,app",
    }
    spec = {
        "shareProcessNamespace": True,
        "terminationGracePeriodSeconds": 1,
        "securityContext": POD_SECURITY,
        "initContainers": [make_container("setup", wait("setup"))],
        "containers": [make_container("app", f'{wait("prepare")}; python -c "$APPLICATION"; exit 1')],
        "volumes": [{"name": "gates", "emptyDir": {}}],
    }
    metadata = {"name": name, "annotations": annotations}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def test_config_change_during_startup_reaches_all_pods_without_killing_them(registry, kubectl, namespace):
    stage, pods, config = Stage(kubectl, namespace), ("first", "second"), f"{namespace}.yaml"

    def run(pod, container, *command):
        return kubectl("exec", pod, "-c", container, "--", *command, namespace=namespace)

    def get_statuses(pod):
        status = kubectl.json("get", "pod", pod, namespace=namespace)["status"]
        found = status.get("initContainerStatuses", []) + status.get("containerStatuses", [])
        return {container["name"]: container for container in found}

    def get_reload(pod):
        program = (
            "import urllib.request as r; print(r.urlopen('http://localhost:8849/healthz').read().decode())"
        )
        return json.loads(run(pod, SIDECAR, "python", "-c", program))["config_reload"]

    def count_logs(pod, event):
        return sum(line.get("event") == event for line in stage.lines(pod, SIDECAR))

    def get_history(pod):
        return [(line["event"], line["content"]) for line in stage.lines(pod)]

    def wait_for_all(what, condition):
        for pod in pods:
            wait_until(lambda pod=pod: condition(pod), what=f"{pod}: {what}")

    def wait_for_container(name):
        wait_for_all(
            f"{name} runs", lambda pod: "running" in get_statuses(pod).get(name, {}).get("state", {})
        )

    def publish(version):
        registry.call("PUT", f"/configs/{config}", str(version))
        wait_for_all("the file is written", lambda pod: count_logs(pod, "config_files_written") == version)

    def open_gate(container, gate):
        for pod in pods:
            run(pod, container, "sh", "-c", f": > /gates/{gate}")

    registry.call("PUT", f"/configs/{config}", "1")
    stage.apply(*(make_pod(pod, config) for pod in pods))
    wait_for_container("setup")
    publish(2)
    open_gate("setup", "setup")
    wait_for_container("app")
    wait_for_all("no reload is needed", lambda pod: get_reload(pod) == {"state": "done", "error": ""})

    publish(3)
    open_gate("app", "prepare")
    wait_for_all("the application starts", lambda pod: get_history(pod) == [("start", "3")])

    publish(4)
    for pod in pods:
        assert get_reload(pod)["state"] == "due"
        assert count_logs(pod, "application_reloaded") == 0

    # The first pod's sidecar is killed between writing the file and sending the signal.
    found = run("first", "app", "sh", "-c", 'grep -las "bin/rollbook-[s]idecar" /proc/[0-9]*/cmdline; :')
    (pid,) = (path.split("/")[2] for path in found.split())
    run("first", "app", "sh", "-c", f"kill -9 {pid}")
    wait_until(lambda: get_statuses("first")[SIDECAR]["restartCount"], what="a new sidecar")
    open_gate("app", "handler")
    history = [("start", "3"), ("reload", "4")]
    wait_for_all("the application reloads", lambda pod: get_history(pod) == history)

    registry.call("PUT", f"/configs/{config}", "5")
    wait_for_all("it reloads again", lambda pod: get_history(pod) == [*history, ("reload", "5")])
    for pod in pods:
        assert [get_statuses(pod)[name]["restartCount"] for name in ("setup", "app")] == [0, 0]
