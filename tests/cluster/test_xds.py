"""gRPC clients in annotated pods dial xds:/// targets, and none of their calls fails during a rolling update.

The node has no images with gRPC, so the pods mount this machine's libraries and JDK.
"""

import json
import shutil
from pathlib import Path

import pytest
from tests.support.timeouts import LONG_TIMEOUT

from clusters import UnsupportedError
from scenes.config_center import InstalledRegistry
from scenes.grpc_pods import GRPC_PORT, caller, grpc_files, servers
from scenes.java_pods import JAVA, copy_jdk
from scenes.stage import wait_until
from sdks import GRPC_BUILDS, MissingError

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]


@pytest.fixture
def files(cluster, tmp_path):
    with grpc_files(cluster, tmp_path) as files:
        yield files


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
        copy_jdk(files)
        program = JAVA
    return [program, *arguments]


def test_no_grpc_calls_fail_during_rolling_updates(files, stage, kubectl, namespace):
    service, libraries = "grpc-orders", ["grpcio", "grpc-go", "grpc-java"]
    commands = {library: install_client(library, files) for library in libraries}

    def is_registered():
        path = f"/services/{service}?namespace={namespace}"
        instances = json.loads(InstalledRegistry(kubectl).call("GET", path))["instances"]
        return any(instance["healthy"] and instance["ip"] in stage.ips(service) for instance in instances)

    def results(library):
        return kubectl("logs", "caller", "-c", library, namespace=namespace).splitlines()

    def wait_until_only_current_pods_are_called():
        expected = {f"ok {ip}:{GRPC_PORT}" for ip in stage.ips(service)}
        for library in libraries:
            wait_until(
                lambda library=library: set(results(library)[-20:]) == expected,
                what=f"{library} calls the current pods",
                seconds=LONG_TIMEOUT,
                every=0.5,
            )

    stage.apply(servers(service, files))
    stage.wait_for_rollout(service, LONG_TIMEOUT)
    wait_until(is_registered, what="a server is registered and healthy")
    stage.apply(caller(service, files, commands))
    kubectl("wait", "--for=condition=Ready", "pod/caller", f"--timeout={LONG_TIMEOUT}s", namespace=namespace)
    wait_until_only_current_pods_are_called()

    for _ in range(3):
        old = [f"pod/{pod['metadata']['name']}" for pod in stage.pods(service)]
        kubectl("rollout", "restart", f"deployment/{service}", namespace=namespace)
        stage.wait_for_rollout(service, LONG_TIMEOUT)
        kubectl("wait", "--for=delete", *old, f"--timeout={LONG_TIMEOUT}s", namespace=namespace)
        wait_until_only_current_pods_are_called()

    for library in libraries:
        lines = results(library)
        print(f"{library}: {len(lines)} calls")
        assert [line for line in lines if line.startswith("error ")] == [], library
    statuses = kubectl.json("get", "pod", "caller", namespace=namespace)["status"]
    restarts = [s["restartCount"] for s in statuses["containerStatuses"] + statuses["initContainerStatuses"]]
    assert not any(restarts)
