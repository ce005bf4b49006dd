"""gRPC clients in annotated pods dial xds:/// targets, and none of their calls fails during a rolling update.

The node has no images with gRPC, so the pods mount this machine's libraries and JDK.
"""

from __future__ import annotations

import importlib.util
import json
import shutil
from pathlib import Path

import pytest

from clusters import UnsupportedError
from scenes.release import RELEASE_NAMESPACE
from scenes.stage import IMAGE, POD_SECURITY, wait_until
from sdks import GRPC_BUILDS, MissingError
from sdks.grpc_clients import PYTHON_SOURCES

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]

REGISTRY = f"/api/v1/namespaces/{RELEASE_NAMESPACE}/pods/rollbook-registry-0:8848/proxy"
TIMEOUT = 300
GRPC_PORT = 9090


@pytest.fixture
def files(cluster, tmp_path):
    """A directory for the pods to mount, with grpcio and the Python client and server."""
    if cluster.name != "testbed":
        raise UnsupportedError("only the testbed's pods can mount this machine's gRPC libraries")
    files = shutil.copytree(PYTHON_SOURCES, tmp_path / "files")
    shutil.copytree(Path(importlib.util.find_spec("grpc").origin).parent, files / "grpc")
    shutil.copy(importlib.util.find_spec("typing_extensions").origin, files)
    yield files
    shutil.rmtree(files)


def install_client(library, files):
    """Copy a client to the mounted directory, and return its command in a pod."""
    if library == "grpcio":
        return ["python", "/files/driver.py"]
    try:
        shutil.copytree(GRPC_BUILDS[library].ready(), files / library)
    except MissingError as error:
        raise UnsupportedError(str(error)) from None
    program, *arguments = GRPC_BUILDS[library].command(Path("/files", library), Path("/tmp"))
    if program == "java":
        jdk = Path(shutil.which("java")).resolve().parents[1]
        unused = shutil.ignore_patterns("jmods", "src.zip", "docs", "man", "legal")
        shutil.copytree(jdk, files / "jdk", ignore=unused)
        program = "/files/jdk/bin/java"
    return [program, *arguments]


def pod_spec(files, *containers):
    common = {
        "image": IMAGE,
        # Without a request, a busy node could starve a call for longer than the drain lasts.
        "resources": {"requests": {"cpu": "100m"}},
        "volumeMounts": [{"name": "files", "mountPath": "/files", "readOnly": True}],
    }
    return {
        "securityContext": POD_SECURITY,
        "containers": [common | container for container in containers],
        "volumes": [{"name": "files", "hostPath": {"path": str(files)}}],
    }


def servers(service, files):
    """Return a Deployment that registers one port and names another one for gRPC."""
    annotations = {
        "rollbook.io/register": "true",
        "rollbook.io/port": "admin",
        "rollbook.io/grpc-port": "grpc",
    }
    container = {
        "name": "app",
        # The delay keeps a call in flight nearly all the time.
        "command": ["python", "/files/server.py", "$(POD_IP)", "0.05", str(GRPC_PORT), "8080"],
        "env": [{"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
        "ports": [{"name": "admin", "containerPort": 8080}, {"name": "grpc", "containerPort": GRPC_PORT}],
        "readinessProbe": {"tcpSocket": {"port": "admin"}, "periodSeconds": 1, "timeoutSeconds": 10},
    }
    template = {
        "metadata": {"labels": {"app": service}, "annotations": annotations},
        "spec": pod_spec(files, container),
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": service},
        "spec": {"replicas": 2, "selector": {"matchLabels": {"app": service}}, "template": template},
    }


def caller(service, files, commands):
    """Return a pod that registers nothing, and has one continuously calling container for each client."""
    containers = [
        {"name": library, "command": ["sh", "-c", f'yes xds:///{service} | "$@"', "sh", *command]}
        for library, command in commands.items()
    ]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "caller", "annotations": {"rollbook.io/xds": "true"}},
        "spec": pod_spec(files, *containers),
    }


@pytest.mark.parametrize(
    ("libraries", "updates"),
    [
        pytest.param(["grpcio"], 1, id="grpcio"),
        pytest.param(["grpcio", "grpc-go", "grpc-java"], 3, id="all", marks=pytest.mark.thorough),
    ],
)
def test_no_grpc_calls_fail_during_rolling_updates(files, stage, kubectl, namespace, libraries, updates):
    service = "grpc-orders"
    commands = {library: install_client(library, files) for library in libraries}

    def is_registered():
        instances = json.loads(kubectl("get", "--raw", f"{REGISTRY}/services/{service}"))["instances"]
        return any(instance["healthy"] and instance["ip"] in stage.ips(service) for instance in instances)

    def results(library):
        return kubectl("logs", "caller", "-c", library, namespace=namespace).splitlines()

    def wait_until_only_current_pods_are_called():
        expected = {f"ok {ip}:{GRPC_PORT}" for ip in stage.ips(service)}
        for library in libraries:
            wait_until(
                lambda library=library: set(results(library)[-20:]) == expected,
                what=f"{library} calls the current pods",
                seconds=TIMEOUT,
                every=0.5,
            )

    stage.apply(servers(service, files))
    stage.wait_for_rollout(service, TIMEOUT)
    wait_until(is_registered, what="a server is registered and healthy", seconds=TIMEOUT)
    stage.apply(caller(service, files, commands))
    kubectl("wait", "--for=condition=Ready", "pod/caller", f"--timeout={TIMEOUT}s", namespace=namespace)
    wait_until_only_current_pods_are_called()

    for _ in range(updates):
        old = [f"pod/{pod['metadata']['name']}" for pod in stage.pods(service)]
        kubectl("rollout", "restart", f"deployment/{service}", namespace=namespace)
        stage.wait_for_rollout(service, TIMEOUT)
        kubectl("wait", "--for=delete", *old, f"--timeout={TIMEOUT}s", namespace=namespace)
        wait_until_only_current_pods_are_called()

    for library in libraries:
        lines = results(library)
        print(f"{library}: {len(lines)} calls")
        assert [line for line in lines if line.startswith("error ")] == [], library
    statuses = kubectl.json("get", "pod", "caller", namespace=namespace)["status"]
    restarts = [s["restartCount"] for s in statuses["containerStatuses"] + statuses["initContainerStatuses"]]
    assert not any(restarts)
