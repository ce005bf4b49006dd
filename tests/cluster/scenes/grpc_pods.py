"""Manifests of gRPC servers and clients, which mount this machine's gRPC libraries."""

import contextlib
import shutil
import sys
from importlib.metadata import version

from clusters import UnsupportedError
from clusters.recipe import BASE_PYTHON
from clusters.tools import run
from scenes.stage import IMAGE, POD_SECURITY
from sdks.grpc_clients import PYTHON_SOURCES

GRPC_PORT = 9090


@contextlib.contextmanager
def grpc_files(cluster, tmp_path):
    """Yield a directory for the pods to mount, with grpcio and the Python client and server."""
    if cluster.name != "testbed":
        raise UnsupportedError("only the testbed's pods can mount this machine's gRPC libraries")
    files = shutil.copytree(PYTHON_SOURCES, tmp_path / "files")
    # grpcio is compiled, and the images may run another version of Python than the tests do.
    packages = [f"{name}=={version(name)}" for name in ("grpcio", "typing_extensions")]
    options = [f"--python-version={BASE_PYTHON}", "--only-binary=:all:", "--no-compile", f"--target={files}"]
    run([sys.executable, "-m", "pip", "install", *options, *packages], timeout=300)
    yield files
    shutil.rmtree(files)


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
