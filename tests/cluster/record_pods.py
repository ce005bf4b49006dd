"""Records the pods in `tests/support/registry/recorded_pods`, from which the unit tests build their pods.

To record them again, start a cluster by hand, build the images, and run ``python -m record_pods``.
"""

import json

from clusters import Helm, Kubectl
from clusters.testbed import Testbed
from scenes.release import RELEASE_NAMESPACE, ROOT, SHARED, installed
from scenes.stage import Stage, wait_until

DIRECTORY = ROOT / "tests/support/registry/recorded_pods"
NAMESPACE = "shop"
READY = '"status": "True", "type": "Ready"'
SLEEP = "import time; time.sleep(9999)"


def run_python(program):
    return {"command": ["python", "-c", program]}


# Each pod's fields, its container's fields, and the text that its status contains when it is recorded.
PODS = {
    "ready": ({}, {}, READY),
    "starting": ({}, run_python(SLEEP), '"phase": "Running"'),
    "crashing": ({}, run_python("raise SystemExit(1)"), "CrashLoopBackOff"),
    "bad-image": ({}, {"image": "shop/missing:1", "imagePullPolicy": "Always"}, "ImagePullBackOff"),
    "bad-command": ({}, {"command": ["missing"]}, "CrashLoopBackOff"),
    "pending": ({"nodeSelector": {"disk": "missing"}}, {}, "Unschedulable"),
    "out-of-memory": (
        {},
        run_python("b'x' * 2**29") | {"resources": {"limits": {"memory": "32Mi"}}},
        "CrashLoopBackOff",
    ),
    "evicted": (
        {"volumes": [{"name": "scripts", "emptyDir": {"sizeLimit": "1Mi"}}]},
        run_python(f"open('/scripts/full', 'wb').write(b'x' * 2**22); {SLEEP}"),
        "Evicted",
    ),
    "restarted": ({}, {}, READY),
    "failed-job": ({"restartPolicy": "Never"}, run_python("raise SystemExit(1)"), '"phase": "Failed"'),
    "missing-config": ({}, {}, '"running"'),
}


def record(stage, name, is_due):
    def find():
        pods = stage.kubectl.json("get", "pods", "-l", f"app={name}", namespace=NAMESPACE)["items"]
        return next((pod for pod in pods if is_due(pod["status"])), None)

    pod = wait_until(find, what=f"the pod {name} reaches its state", seconds=300, every=1)
    (DIRECTORY / f"{name}.json").write_text(json.dumps(pod, sort_keys=True) + "\n")
    return pod


def create_workload(stage, name, pod_fields, container_fields):
    probe = {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 1}
    spec = stage._pod_spec("reads_once.py", name, readinessProbe=probe, **container_fields) | pod_fields
    spec |= {"automountServiceAccountToken": True, "terminationGracePeriodSeconds": 3}
    config = "missing.yaml" if name == "missing-config" else "app.yaml"
    metadata = {"labels": {"app": name}, "annotations": {"rollbook.io/configs": f"{config}=app.yaml"}}
    workload = {"template": {"metadata": metadata, "spec": spec}}
    if name == "failed-job":
        kind = {"apiVersion": "batch/v1", "kind": "Job", "spec": workload | {"backoffLimit": 0}}
    else:
        selector = {"selector": {"matchLabels": {"app": name}}}
        kind = {"apiVersion": "apps/v1", "kind": "Deployment", "spec": workload | selector}
    stage.apply(kind | {"metadata": {"name": name}})


def main():
    cluster = Testbed()
    kubectl = Kubectl(cluster)
    DIRECTORY.mkdir(exist_ok=True)
    with installed(Helm(cluster), SHARED):
        kubectl("create", "namespace", NAMESPACE)
        try:
            stage = Stage(kubectl, NAMESPACE)
            stage.wait_for_webhook()
            publish = ("exec", "-i", "deployment/rollbook-operator", "--", "rollbook", "config", "put")
            kubectl(*publish, "app.yaml", "-", namespace=RELEASE_NAMESPACE, input="pool: 1")
            for name, (pod_fields, container_fields, _) in PODS.items():
                create_workload(stage, name, pod_fields, container_fields)
            for name, (*_, text) in PODS.items():
                record(stage, name, lambda status, t=text: t in json.dumps(status))

            (pod,) = stage.pods("restarted")
            kubectl(
                "set",
                "image",
                f"pod/{pod['metadata']['name']}",
                "app=rollbook/registry:dev",
                namespace=NAMESPACE,
            )
            record(
                stage,
                "restarted",
                lambda s: s["containerStatuses"][0]["restartCount"] and READY in json.dumps(s),
            )
        finally:
            kubectl("delete", "namespace", NAMESPACE)


if __name__ == "__main__":
    main()
