"""Deploys applications and callers to a namespace, and reads the callers' logs."""

import contextlib
import dataclasses
import json
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from tests.support.timeouts import LONG_TIMEOUT

SCRIPTS = Path(__file__).with_name("pod_programs")
POD_SCRIPTS = (
    "configs.py",
    "fragile.py",
    "reads_once.py",
    "orders.py",
    "receiver.py",
    "recorder.py",
    "relay.py",
    "shop.py",
    "traffic.py",
)
IMAGE = "rollbook/sidecar:dev"

SECURITY = {
    "allowPrivilegeEscalation": False,
    "readOnlyRootFilesystem": True,
    "capabilities": {"drop": ["ALL"]},
}
POD_SECURITY = {
    "runAsNonRoot": True,
    "runAsUser": 65532,
    "seccompProfile": {"type": "RuntimeDefault"},
}


def wait_until(
    condition: Callable[[], Any], *, what: str, seconds: float = LONG_TIMEOUT, every: float = 0.2
) -> Any:
    """Poll a condition until it returns a truthy value, and return that value.

    Raises:
        AssertionError: the wait timed out.
    """
    end = time.monotonic() + seconds
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > end:
            raise AssertionError(f"not within {seconds:g} s: {what}; last: {value!r}")
        time.sleep(every)


@dataclasses.dataclass(frozen=True)
class ReceivedList:
    """A snapshot of a service's instances, as observed by a caller."""

    t: float
    stale: bool
    instances: dict[str, bool]


class Stage:
    """A namespace with an application and its callers."""

    def __init__(self, kubectl: Any, namespace: str, image: str = IMAGE) -> None:
        self.kubectl = kubectl
        self.namespace = namespace
        self.image = image
        scripts = {name: (SCRIPTS / name).read_text() for name in POD_SCRIPTS}
        self.apply(
            {
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "metadata": {"name": "scripts"},
                "data": scripts,
            }
        )

    # --- manifests -------------------------------------------------------------------------------------

    def apply(self, *objects: dict[str, Any]) -> None:
        """Apply manifests to the namespace."""
        document = {"apiVersion": "v1", "kind": "List", "items": list(objects)}
        self.kubectl("-n", self.namespace, "apply", "-f", "-", input=json.dumps(document))

    def _pod_spec(self, script: str, service: str, **more: Any) -> dict[str, Any]:
        container = {
            "name": "app",
            "image": self.image,
            "imagePullPolicy": "IfNotPresent",
            "command": ["python", f"/scripts/{script}"],
            "env": [
                {"name": "SERVICE", "value": service},
                {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
            ],
            "securityContext": SECURITY,
            "volumeMounts": [{"name": "scripts", "mountPath": "/scripts"}],
            **more,
        }
        return {
            "securityContext": POD_SECURITY,
            "automountServiceAccountToken": False,
            "containers": [container],
            "volumes": [{"name": "scripts", "configMap": {"name": "scripts"}}],
        }

    def orders(
        self,
        service: str,
        *,
        replicas: int = 3,
        labels: dict[str, str] | None = None,
        annotations: dict[str, str] | None = None,
        script: str = "orders.py",
        pod_fields: dict[str, Any] | None = None,
        **more: Any,
    ) -> None:
        """Create an annotated Deployment of an application.

        Args:
            service: the name of the Deployment and the service.
            replicas: the number of pods.
            labels: pod labels in addition to ``app``.
            annotations: pod annotations in addition to those that register the pods.
            script: the script that the pods run.
            pod_fields: additional fields of the pod spec.
            more: additional container fields.
        """
        spec = self._pod_spec(
            script,
            service,
            ports=[{"name": "http", "containerPort": 8080}],
            readinessProbe={
                "httpGet": {"path": "/", "port": "http"},
                "periodSeconds": 1,
                "timeoutSeconds": 10,
            },
            **more,
        )
        self.apply(
            {
                "apiVersion": "apps/v1",
                "kind": "Deployment",
                "metadata": {"name": service},
                "spec": {
                    "replicas": replicas,
                    "selector": {"matchLabels": {"app": service}},
                    "template": {
                        "metadata": {
                            "labels": {"app": service, **(labels or {})},
                            "annotations": {
                                "rollbook.io/register": "true",
                                "rollbook.io/port": "http",
                                **(annotations or {}),
                            },
                        },
                        "spec": spec | (pod_fields or {}),
                    },
                },
            }
        )

    def consumers(self, name: str, config: str, *, replicas: int) -> None:
        """Create a Deployment that mounts a configuration, and has neither instances nor probes."""
        template = {
            "metadata": {
                "labels": {"app": name},
                "annotations": {"rollbook.io/configs": f"{config}=app.yaml"},
            },
            "spec": self._pod_spec("fragile.py", name) | {"terminationGracePeriodSeconds": 5},
        }
        spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
        self.apply({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec})

    def caller(self, name: str, service: str, *, way: str = "") -> None:
        """Create a pod that watches a service through its sidecar and logs each change.

        Args:
            name: the name of the pod.
            service: the service that it calls.
            way: if ``pick`` or ``proxy``, the pod instead sends requests that way and logs the results.
        """
        script = "traffic.py" if way else "recorder.py"
        self.pod(name, script, {"rollbook.io/inject": "true"}, service, WAY=way)

    def pod(
        self, name: str, script: str, annotations: dict[str, str], service: str = "", **variables: str
    ) -> None:
        """Create a pod that runs a script, and wait until it is ready."""
        spec = self._pod_spec(script, service)
        spec["containers"][0]["env"] += [{"name": n, "value": value} for n, value in variables.items()]
        metadata = {"name": name, "annotations": annotations}
        self.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        self.kubectl(
            "-n", self.namespace, "wait", "--for=condition=Ready", f"pod/{name}", f"--timeout={LONG_TIMEOUT}s"
        )

    def job(self, name: str, program: str) -> None:
        """Run a Python program once, with a sidecar."""
        template = {
            "metadata": {"annotations": {"rollbook.io/inject": "true"}},
            "spec": self._pod_spec("", "", command=["python", "-c", program]) | {"restartPolicy": "Never"},
        }
        spec = {"backoffLimit": 0, "template": template}
        self.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec})

    def wait_for_webhook(self) -> None:
        """Wait until new pods receive a sidecar.

        When Helm reports a ready webhook, the API server may not have its CA or a route to it yet.
        """
        wait_until(self.is_injecting, what="the webhook injects a sidecar")

    def is_injecting(self) -> bool:
        metadata = {"name": "probe", "annotations": {"rollbook.io/inject": "true"}}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": self._pod_spec("", "")}
        command = ("-n", self.namespace, "create", "--dry-run=server", "-o", "json", "-f", "-")
        return '"rollbook-sidecar"' in self.kubectl(*command, input=json.dumps(pod))

    def wait_for_rollout(self, service: str, seconds: int = LONG_TIMEOUT) -> None:
        """Wait for a Deployment's rollout."""
        self.kubectl(
            "-n", self.namespace, "rollout", "status", f"deployment/{service}", f"--timeout={seconds}s"
        )

    # --- queries ---

    def pods(self, service: str) -> list[dict[str, Any]]:
        """Return the application's pods that are not terminating."""
        found = self.kubectl.json("-n", self.namespace, "get", "pods", "-l", f"app={service}")["items"]
        return [p for p in found if not p["metadata"].get("deletionTimestamp")]

    def ips(self, service: str) -> set[str]:
        """Return the addresses of the application's pods."""
        return {p["status"]["podIP"] for p in self.pods(service)}

    def lines(self, pod: str, container: str = "app") -> list[dict[str, Any]]:
        """Return a pod's log lines."""
        text = self.kubectl("-n", self.namespace, "logs", pod, "-c", container)
        return [json.loads(line) for line in text.splitlines() if line.startswith("{")]

    def seen(self, caller: str) -> list[ReceivedList]:
        """Return the snapshots that a caller has observed, oldest first."""
        return [
            ReceivedList(line["t"], line["stale"], line["instances"])
            for line in self.lines(caller)
            if "instances" in line
        ]

    def last(self, caller: str) -> dict[str, bool]:
        """Return a caller's latest snapshot as a mapping from IP address to health."""
        seen = self.seen(caller)
        return seen[-1].instances if seen else {}

    def wait_for_instances(
        self, caller: str, wanted: Callable[[dict[str, bool]], Any], what: str, seconds: float
    ) -> Any:
        """Wait until a caller's latest snapshot satisfies a condition."""
        return wait_until(lambda: wanted(self.last(caller)), what=f"{caller} sees {what}", seconds=seconds)

    def request(
        self, pod: str, url: str, *, method: str = "GET", body: Any = None, **headers: str
    ) -> tuple[int, Any]:
        """Send a request from inside a pod. Underscores in header names become dashes."""
        script = (
            "import json,sys,urllib.request,urllib.error\n"
            "a=json.load(sys.stdin)\n"
            "b=None if a['body'] is None else json.dumps(a['body']).encode()\n"
            "r=urllib.request.Request(a['url'],data=b,method=a['method'],headers=a['headers'])\n"
            "try:\n"
            "  f=urllib.request.urlopen(r,timeout=20)\n"
            "  print(json.dumps([f.status,f.read().decode()]))\n"
            "except urllib.error.HTTPError as e: print(json.dumps([e.code,e.read().decode()]))\n"
        )
        request = {
            "url": url,
            "method": method,
            "body": body,
            "headers": {k.replace("_", "-"): v for k, v in headers.items()},
        }
        out = self.kubectl(
            "-n",
            self.namespace,
            "exec",
            "-i",
            pod,
            "-c",
            "app",
            "--",
            "python",
            "-c",
            script,
            input=json.dumps(request),
        )
        status, text = json.loads(out)
        try:
            return status, json.loads(text)
        except ValueError:
            return status, text

    def config_digests(self, pod: str, *files: str) -> list[str]:
        """Return the MD5 digests of configuration files in a pod."""
        paths = [f"/etc/rollbook/configs/{file}" for file in files]
        return self.kubectl("-n", self.namespace, "exec", pod, "-c", "app", "--", "md5sum", *paths).split()[
            ::2
        ]

    def token(self, pod: str) -> str:
        """Create a token like the one that the kubelet projects into a pod."""
        return str(
            self.kubectl(
                "-n",
                self.namespace,
                "create",
                "token",
                "default",
                "--audience=rollbook",
                "--duration=1h",
                "--bound-object-kind=Pod",
                f"--bound-object-name={pod}",
            )
        ).strip()


@contextlib.contextmanager
def stream_logs(
    stage: Stage, pods: Iterable[str], container: str = "app"
) -> Iterator[dict[str, list[dict[str, Any]]]]:
    """Stream pod logs so that they remain available after the pods are deleted.

    Yields a mapping from pod name to the lines received so far.
    """
    sinks: dict[str, list[dict[str, Any]]] = {pod: [] for pod in pods}
    tails = [_tail(stage, pod, container, sink) for pod, sink in sinks.items()]
    try:
        wait_until(lambda: all(sinks.values()), what="log streaming starts")
        yield sinks
    finally:
        for process, thread in tails:
            process.terminate()
            process.wait()
            thread.join()


def _tail(
    stage: Stage, pod: str, container: str, sink: list[dict[str, Any]]
) -> tuple[subprocess.Popen[str], threading.Thread]:
    process = subprocess.Popen(
        [*stage.kubectl.command, "-n", stage.namespace, "logs", "-f", pod, "-c", container],
        stdout=subprocess.PIPE,
        text=True,
    )
    stdout = process.stdout
    assert stdout is not None

    def read() -> None:
        sink.extend(json.loads(line) for line in stdout if line.startswith("{"))

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    return process, thread
