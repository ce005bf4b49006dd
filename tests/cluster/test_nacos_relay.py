"""With values-production.yaml, `rollbook.io/nacos-client` is all that a Spring or Dubbo application needs.

Each test runs two copies of its applications, in separate namespaces. One copy has no Nacos settings, and the
other has the address and credentials of a Nacos server that does not exist. Each copy has a single provider,
so calls fail if the registry removes its instance even briefly.
"""

import contextlib
import signal
import socket

import pytest
from tests.support.network.certificates import Authority
from tests.support.timeouts import TIMEOUT

from scenes.java_pods import (
    NACOS_CLIENT,
    PROVIDER,
    SIDECAR,
    deploy,
    dubbo_consumers,
    dubbo_provider,
    java_files,
    spring_gateway,
    spring_provider,
    under_load,
)
from scenes.production import HOST, manifest, production_release, published, tls_secret
from scenes.release import RELEASE_NAMESPACE
from scenes.stage import Stage, wait_until
from sdks.frameworks import INTERFACE_SERVICE

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]

OLD_PASSWORD = "password-of-the-old-server"
# These must be in a file, as in a real image, because system properties override the webhook's variables.
OLD_SETTINGS = f"""
spring.cloud.nacos.config.server-addr=nacos.invalid:8848
spring.cloud.nacos.discovery.server-addr=nacos.invalid:8848
spring.cloud.nacos.username=shop
spring.cloud.nacos.password={OLD_PASSWORD}
dubbo.registry.address=nacos://nacos.invalid:8848
dubbo.registry.username=shop
dubbo.registry.password={OLD_PASSWORD}
"""


def spring(files, settings_file):
    annotations = {NACOS_CLIENT: "spring"}
    properties = {"spring.config.import": "nacos:greeting.yaml"}
    if settings_file:
        properties["spring.config.additional-location"] = f"file:{settings_file}"
    provider = spring_provider(files, annotations, PROVIDER, replicas=1, properties=properties)
    return provider, spring_gateway(files, annotations, PROVIDER, properties=properties)


def dubbo(files, settings_file):
    annotations = {NACOS_CLIENT: "dubbo"}
    properties = {"dubbo.properties.file": settings_file} if settings_file else {}
    provider = dubbo_provider(files, annotations, replicas=1, properties=properties)
    return provider, *dubbo_consumers(files, annotations, properties=properties)


@pytest.fixture(scope="module")
def files(cluster, tmp_path_factory):
    with java_files(cluster, tmp_path_factory.mktemp("relay"), "spring-pod", "gateway", "dubbo-pod") as files:
        (files / "old.properties").write_text(OLD_SETTINGS)
        yield files


@pytest.fixture(scope="module")
def release(cluster, images, kubectl, helm, tmp_path_factory):
    """A kubectl wrapper for the namespace of a release with three replicas."""
    authority = Authority(tmp_path_factory.mktemp("tls"))
    with production_release(cluster, kubectl, helm, authority, replicated=True):
        yield kubectl.within(RELEASE_NAMESPACE)


@pytest.fixture
def stages(release, kubectl, namespace):
    """A namespace for each copy of the applications, keyed by the file that contains its Nacos settings."""
    names = {None: f"{namespace}-none", "/files/old.properties": f"{namespace}-old"}
    kubectl.apply(*(manifest("Namespace", name) for name in names.values()))
    yield {settings_file: Stage(kubectl, name) for settings_file, name in names.items()}
    kubectl("delete", "namespace", *names.values(), "--wait=false")
    for name in names.values():
        kubectl("delete", "pods", "--all", "--grace-period=1", "--timeout=60s", namespace=name)


def change_greeting(loads, greeting):
    for load in loads:
        load.stage.apply(published("greeting", f"greeting: {greeting}"))
    for load in loads:
        load.wait_for_greeting(greeting)
        load.wait_for_calls()


def replicas(release):
    return [release.json("get", "pod", f"rollbook-registry-{ordinal}") for ordinal in range(3)]


def replace_ca(release, authority):
    """Replace the CA and restart every replica, which forces every relay to connect with the new CA."""
    release.apply(tls_secret(authority))
    release("rollout", "restart", "statefulset/rollbook-registry")
    release("rollout", "status", "statefulset/rollbook-registry", "--timeout=300s", timeout=330)
    for replica in replicas(release):
        with socket.create_connection((replica["status"]["podIP"], 8848), timeout=TIMEOUT) as connection:
            authority.trusted().wrap_socket(connection, server_hostname=HOST).close()


def assert_password_is_not_logged(release, load):
    logs = [release("logs", pod["metadata"]["name"], "-c", "registry") for pod in replicas(release)]
    kubectl = load.stage.kubectl.within(load.stage.namespace)
    logs += [kubectl("logs", pod["metadata"]["name"], "-c", SIDECAR) for pod in load.pods()]
    assert [line for log in logs for line in log.splitlines() if OLD_PASSWORD in line] == []


def denials(stage):
    """Return the messages of the AccessDenied Events in a namespace, by pod name."""
    selector = "--field-selector=type=Warning,reason=AccessDenied"
    events = stage.kubectl.json("get", "events", selector, namespace=stage.namespace)["items"]
    return {event["involvedObject"]["name"]: event["message"] for event in events}


def assert_outsider_is_denied(stage, target, services):
    """Check that a relay grants access to its pod's own namespace, but not to the namespace `target`."""
    stage.apply(published("greeting", "greeting: private"))
    stage.pod("outsider", "orders.py", {NACOS_CLIENT: "other", "rollbook.io/readiness-gate": "false"})
    ip = stage.kubectl.json("get", "pod", "outsider", namespace=stage.namespace)["status"]["podIP"]

    def status(method, path):
        return stage.request("outsider", f"http://127.0.0.1:8848/nacos/v1/{path}", method=method)[0]

    for namespace, expected in ((stage.namespace, 200), (target, 403)):
        assert (
            status("GET", f"cs/configs?tenant={namespace}&group=DEFAULT_GROUP&dataId=greeting.yaml")
            == expected
        )
        for service in services:
            instance = f"namespaceId={namespace}&serviceName={service}&ip={ip}&port=8080"
            assert status("POST", f"ns/instance?{instance}") == expected


@pytest.mark.parametrize(
    ("framework", "services"),
    [(spring, [PROVIDER]), (dubbo, [PROVIDER, INTERFACE_SERVICE])],
    ids=["spring", "dubbo"],
)
def test_only_the_annotation_is_needed(
    framework, services, files, release, stages, cluster, kubectl, namespace, tmp_path
):
    # Start both copies before sending any calls, so that JVM startup cannot delay the calls.
    copies = [(stage, *framework(files, settings_file)) for settings_file, stage in stages.items()]
    for stage, *deployments in copies:
        stage.apply(published("greeting", "greeting: hello"))
        deploy(stage, *deployments)
    for stage, *deployments in copies:
        for deployment in deployments:
            stage.wait_for_rollout(deployment["metadata"]["name"])

    with contextlib.ExitStack() as stack:
        loads = plain, migrated = [stack.enter_context(under_load(*copy)) for copy in copies]
        for load in loads:
            load.wait_for_greeting("hello")
        change_greeting(loads, "good morning")
        outsider = Stage(kubectl, namespace)
        assert_outsider_is_denied(outsider, plain.stage.namespace, services)

        # Each restart discards logs, so check them before every disruption.
        assert_password_is_not_logged(release, migrated)
        for load in loads:
            for name in (PROVIDER, *load.callers):
                load.kill_sidecar(cluster, name)
        change_greeting(loads, "good afternoon")
        wait_until(lambda: "outsider" in denials(outsider), what="an AccessDenied Event", every=1)

        assert_password_is_not_logged(release, migrated)
        replace_ca(release, Authority(tmp_path, framework.__name__))
        change_greeting(loads, "good evening")

        # Calls could be succeeding from cached addresses. Finding a new provider proves that the
        # subscriptions still work.
        assert_password_is_not_logged(release, migrated)
        for load in loads:
            load.roll()
        assert_password_is_not_logged(release, migrated)

    for load in loads:
        assert not load.problems()
        assert denials(load.stage) == {}


def test_instance_of_an_http_client_stays_healthy_while_its_sidecar_crashes_repeatedly(
    release, cluster, kubectl, namespace
):
    """The test sends no heartbeats, and the kubelet's restart backoff adds up to more than --remove-after."""

    def call(method, path):
        query = f"namespaceId={namespace}&serviceName=orders&ip={ip}&port=8080"
        status, body = stage.request(
            "app", f"http://127.0.0.1:8848/nacos/v1/ns/{path}?{query}", method=method
        )
        assert status == 200
        return body

    def read_status():
        return kubectl.json("get", "pod", "app", namespace=namespace)["status"]

    def count_completed_restarts():
        (sidecar,) = (each for each in read_status()["initContainerStatuses"] if each["name"] == SIDECAR)
        return sidecar["restartCount"] if sidecar["ready"] else None

    stage = Stage(kubectl, namespace)
    stage.wait_for_webhook()
    stage.pod("app", "orders.py", {NACOS_CLIENT: "other", "rollbook.io/readiness-gate": "false"})
    ip = read_status()["podIP"]
    call("POST", "instance")
    for restarts in (1, 2, 3):
        cluster.host_signal(cluster.node_pid("app", SIDECAR, namespace), signal.SIGKILL)
        wait_until(lambda n=restarts: count_completed_restarts() == n, what="a restart")
        assert [host["healthy"] for host in call("GET", "instance/list")["hosts"]] == [True]
