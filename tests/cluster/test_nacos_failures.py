"""Checks the contract in `docs/concepts/failures.md` with Spring and Dubbo applications under load.

Run these tests with ``-s`` to see how long calls can fail when two events overlap.
"""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.timeouts import TIMEOUT
from websockets.sync.client import connect

from rollbook.protocol import CLIENT_HEADER
from rollbook_common.net import nacos_relay
from scenes.java_pods import (
    CALLER_PORT,
    NACOS_CLIENT,
    PROVIDER,
    Call,
    dubbo_consumers,
    dubbo_provider,
    java_files,
    post,
    spring_gateway,
    spring_provider,
    under_load,
)
from scenes.release import OPEN, RELEASE_NAMESPACE, SHARED, installed, stopped
from scenes.stage import Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]

REGISTRY, OPERATOR = "statefulset/rollbook-registry", "deployment/rollbook-operator"

RESTORED_INSTANCE_TIMEOUT = 45
"""Seconds for which a restored instance stays healthy without its client, with the default settings."""


def spring(files, replicas):
    annotations = {NACOS_CLIENT: "spring"}
    provider = spring_provider(files, annotations, PROVIDER, replicas=replicas)
    return provider, spring_gateway(files, annotations, PROVIDER)


def dubbo(files, replicas):
    annotations = {NACOS_CLIENT: "dubbo"}
    return dubbo_provider(files, annotations, replicas=replicas), *dubbo_consumers(files, annotations)


@pytest.fixture(scope="module")
def files(cluster, tmp_path_factory):
    with java_files(cluster, tmp_path_factory.mktemp("java"), "spring-pod", "gateway", "dubbo-pod") as files:
        yield files


@pytest.fixture
def install(cluster, images, kubectl, helm):
    with contextlib.ExitStack() as stack:
        yield lambda *more, **options: stack.enter_context(installed(helm, SHARED, *more, **options))


def keep_calling_until(load, timestamp):
    wait_until(lambda: load.calls[-1].sent > timestamp, what="calls continue")
    load.wait_for_calls()


def measure_stale_calls(load, since):
    """Return the seconds from a timestamp to the last call that went to a stopping pod, or 0 if none did.

    A call to an address that has disappeared hangs, so further calls are sent without waiting for it.
    """

    def call(caller, ip):
        sent = time.time()
        load.calls.append(Call(caller, sent, *post(ip, CALLER_PORT, "/who")))

    addresses = {caller: min(load.stage.ips(caller)) for caller in load.callers}
    with ThreadPoolExecutor(200) as threads:
        for _ in range(100):
            for caller, ip in addresses.items():
                threads.submit(call, caller, ip)
            time.sleep(0.1)
    keep_calling_until(load, since + RESTORED_INSTANCE_TIMEOUT + 10)
    return max([since, *(call.sent for call in load.calls if call.problem)]) - since


@pytest.mark.parametrize("framework", [spring, dubbo])
def test_no_call_fails_when_one_component_fails(framework, files, install, cluster, kubectl, namespace):
    """There is only one provider, so calls fail if the registry removes its instance even briefly."""
    install()
    with under_load(Stage(kubectl, namespace), *framework(files, 1)) as load:
        kubectl("delete", "pod", "rollbook-registry-0", namespace=RELEASE_NAMESPACE)
        kubectl("rollout", "status", REGISTRY, "--timeout=180s", namespace=RELEASE_NAMESPACE)
        replaced_at = time.time()
        keep_calling_until(load, replaced_at + 15)
        with stopped(kubectl, OPERATOR):
            keep_calling_until(load, replaced_at + RESTORED_INSTANCE_TIMEOUT + 5)
        load.kill_sidecar(cluster, PROVIDER)
        # The callers could be relying on their caches, but only a working subscription finds a new provider.
        load.roll()
    assert not load.problems()


@pytest.mark.parametrize("framework", [spring, dubbo])
def test_calls_recover_when_a_pod_stops_while_its_sidecar_or_the_registry_is_down(
    framework, files, install, cluster, kubectl, namespace
):
    install()
    with under_load(Stage(kubectl, namespace), *framework(files, 3)) as load:
        first, second, _ = load.providers()
        # Without its ReplicaSet, a deleted pod is not replaced by a JVM that competes for the CPU.
        kubectl("delete", f"deployment/{PROVIDER}", "--cascade=orphan", namespace=namespace)
        kubectl("delete", "replicaset", f"--selector=app={PROVIDER}", "--cascade=orphan", namespace=namespace)

        load.stop_sidecar(cluster, first)
        assert not load.problems()
        deleted_at = time.time()
        kubectl("delete", "pod", first, namespace=namespace)
        load.wait_for_calls()
        without_sidecar = max([deleted_at, *(call.sent for call in load.calls if call.problem)]) - deleted_at

        with stopped(kubectl, REGISTRY):
            kubectl("delete", "pod", second, namespace=namespace)
        without_registry = measure_stale_calls(load, since=time.time())
    print(f"Without the sidecar, the pod was called until {without_sidecar:.1f} s after the deletion.")
    print(
        f"Without the registry, the pod was called until {without_registry:.1f} s after it was ready again."
    )
    assert without_sidecar < 15
    assert without_registry < RESTORED_INSTANCE_TIMEOUT + 5


def test_pod_behind_a_proxy_registers_and_is_protected_while_the_operator_is_down(
    install, kubectl, namespace
):
    """The test acts as the sidecar's proxy, so the registry sees the pod's token but not its address."""

    def make_path(ip):
        return f"/nacos/v1/ns/instance?serviceName=orders&ip={ip}&port=8080"

    def register(ip):
        headers = {"Authorization": f"Bearer {stage.token('app')}", CLIENT_HEADER: f"ip={ip}"}
        url, subprotocols = f"ws://{registry}:7848{nacos_relay.RELAY_PATH}", [nacos_relay.HTTP_SUBPROTOCOL]
        with connect(url, additional_headers=headers, subprotocols=subprotocols, proxy=None) as relay:
            relay.send(f"POST {make_path(ip)} HTTP/1.1\r\nHost: 127.0.0.1:8848\r\n\r\n".encode())
            return int(relay.recv(timeout=TIMEOUT).split()[1])

    def find_address(name, namespace=namespace):
        return kubectl.json("get", "pod", name, namespace=namespace)["status"]["podIP"]

    install(OPEN)
    stage, registry = Stage(kubectl, namespace), find_address("rollbook-registry-0", RELEASE_NAMESPACE)
    stage.wait_for_webhook()
    with stopped(kubectl, OPERATOR):
        stage.pod("app", "orders.py", {NACOS_CLIENT: "other", "rollbook.io/readiness-gate": "false"})
        stage.pod("outsider", "orders.py", {})
        assert [register(find_address(name)) for name in ("outsider", "app")] == [403, 200]
        url = f"http://{registry}:8848{make_path(find_address('app'))}&enabled=false"
        assert [stage.request(name, url, method="PUT")[0] for name in ("outsider", "app")] == [403, 200]
