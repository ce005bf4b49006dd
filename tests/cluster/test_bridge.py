"""The chart's bridge, with its default limits, connects the release to a second registry in a pod."""

import contextlib
import json
import signal
import time
import urllib.error
import urllib.request

import pytest
from tests.support.network.certificates import Authority
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT

from scenes.config_center import InstalledRegistry
from scenes.release import RELEASE_NAMESPACE, SHARED, installed, upgrade
from scenes.stage import POD_SECURITY, SECURITY, Stage, stream_logs, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

PROMPTLY = 30
"""This timeout is below the kubelet's sync interval, so only the operator can cause an update in time."""

PASSWORD = "password-of-the-remote-side"
BRIDGE = "deployment/rollbook-bridge"
CONFIGS = "--set=bridge.configs.public=import"


def make_secret(name, data):
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data}


class RemoteRegistry:
    """A registry whose Nacos APIs require a login. Tests use its native API, which is open."""

    def __init__(self, stage, image, authority):
        stage.kubectl.require_routes()
        self.host = f"nacos.{stage.namespace}.svc"
        files = {"password": PASSWORD} | authority.secret_data(self.host)
        container = {
            "name": "registry",
            "image": image,
            "args": [
                *("--host=0.0.0.0", "--data-dir=/data", "--auth=none", "--anonymous-configs=write"),
                *("--nacos-auth=true", "--nacos-admin-password-file=/files/password"),
                *("--tls-certificate-file=/files/tls.crt", "--tls-key-file=/files/tls.key"),
                "--tls-required=false",
            ],
            "readinessProbe": {
                "httpGet": {"path": "/readyz", "port": 8848},
                "periodSeconds": 1,
                "failureThreshold": 30,
            },
            "securityContext": SECURITY,
            "volumeMounts": [{"name": name, "mountPath": f"/{name}"} for name in ("data", "files")],
        }
        mounted = [{"name": "data", "emptyDir": {}}, {"name": "files", "secret": {"secretName": "nacos"}}]
        pod = {"securityContext": POD_SECURITY, "containers": [container], "volumes": mounted}
        service = {
            "selector": {"app": "nacos"},
            "ports": [{"name": f"p{n}", "port": n} for n in (8848, 9848)],
        }
        metadata = {"name": "nacos", "labels": {"app": "nacos"}}
        stage.apply(
            make_secret("nacos", files),
            {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod},
            {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service},
        )
        stage.kubectl(
            "wait",
            "--for=condition=Ready",
            "pod/nacos",
            f"--timeout={LONG_TIMEOUT}s",
            namespace=stage.namespace,
        )
        (self.ip,) = stage.ips("nacos")

    def call(self, method, path, body=None):
        request = urllib.request.Request(
            f"http://{self.ip}:8848{path}", body and body.encode(), method=method
        )
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            return response.read().decode()

    def register(self, service):
        """Register this pod's own address as an instance of a service."""
        instance = {"ip": self.ip, "port": 8848, "ephemeral": False}
        self.call("POST", f"/services/{service}/instances", json.dumps(instance))

    def read_config(self, name):
        with contextlib.suppress(urllib.error.HTTPError):
            return self.call("GET", f"/configs/{name}")
        return None

    def wait_for(self, service, ips):
        def healthy():
            instances = json.loads(self.call("GET", f"/services/{service}"))["instances"]
            return sorted(instance["ip"] for instance in instances if instance["healthy"])

        wait_until(lambda: healthy() == sorted(ips), what=f"the remote side lists {ips}")


@pytest.fixture
def stage(images, kubectl, namespace):
    return Stage(kubectl, namespace)


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


@pytest.fixture
def remote(stage, images, authority):
    remote = RemoteRegistry(stage, images["registry"], authority)
    remote.register("legacy")
    remote.call("PUT", "/configs/app.yaml", "pool: 10\n")
    return remote


@pytest.fixture
def release(kubectl):
    return kubectl.within(RELEASE_NAMESPACE)


@pytest.fixture
def install(cluster, kubectl, helm, release, remote, authority):
    """Return a function that installs the chart with a bridge to `remote`."""
    secrets = {
        "nacos-login": {"credentials": f"nacos:{PASSWORD}"},
        "nacos-ca": {"ca.crt": authority.pem},
        "registry-tls": authority.secret_data(f"rollbook.{RELEASE_NAMESPACE}.svc"),
    }
    kubectl.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": RELEASE_NAMESPACE}})
    kubectl.apply(*(make_secret(*item) for item in secrets.items()), namespace=RELEASE_NAMESPACE)
    values = (
        SHARED,
        f"--set=bridge.enabled=true,bridge.name=east,bridge.remote.addresses={{{remote.host}:8848}}",
        "--set=bridge.remote.credentials.existingSecret=nacos-login",
    )
    with contextlib.ExitStack() as stack:
        stack.callback(release, "delete", "secrets", *secrets)
        yield lambda *more: stack.enter_context(installed(helm, *values, *more))


def start_applications(stage, remote, *, replicas=1):
    """Start the service `orders` and a caller of `legacy`, and wait until each has crossed the bridge."""
    stage.wait_for_webhook()
    stage.orders("orders", replicas=replicas, script="shop.py")
    stage.caller("caller", "legacy")
    stage.wait_for_rollout("orders")
    remote.wait_for("orders", stage.ips("orders"))
    stage.wait_for_instances(
        "caller", lambda seen: seen == {remote.ip: True}, "the remote instance", LONG_TIMEOUT
    )


def wait_for_config(stage, content):
    wait_until(
        lambda: stage.request("caller", "http://localhost:8849/configs/app.yaml") == (200, content),
        what=f"the sidecar serves {content!r}",
    )


def list_bridges(release):
    return release.json("get", "pods", "-l", "app.kubernetes.io/component=bridge")["items"]


def read_status(release):
    name = list_bridges(release)[0]["metadata"]["name"]
    return release("get", "--raw", f"/api/v1/namespaces/{RELEASE_NAMESPACE}/pods/{name}:8080/proxy/status")


@pytest.mark.thorough
def test_bridge_exports_pods_and_imports_services_and_configurations(install, stage, remote, release):
    install(CONFIGS)
    start_applications(stage, remote)
    wait_for_config(stage, "pool: 10\n")
    remote.call("PUT", "/configs/app.yaml", "pool: 20\n")
    wait_for_config(stage, "pool: 20\n")
    assert [pod["status"]["containerStatuses"][0]["restartCount"] for pod in list_bridges(release)] == [0, 0]


@pytest.mark.thorough
def test_terminating_pod_is_deregistered_remotely_before_sigterm(cluster, install, stage, remote):
    install()
    start_applications(stage, remote, replicas=3)
    stage.pod("remote-caller", "recorder.py", {}, "orders", ADDRESS=f"{remote.ip}:8848")
    stage.wait_for_instances("remote-caller", lambda seen: len(seen) == 3, "all pods", LONG_TIMEOUT)
    remote_pid = cluster.node_pid("nacos", "registry", stage.namespace)
    # The pause outlasts a normal drain, which proves that the drain waits for the bridge.
    for pod, pause in zip(stage.pods("orders"), (0, 5), strict=False):
        name, ip = pod["metadata"]["name"], pod["status"]["podIP"]
        with stream_logs(stage, [name]) as logs:
            cluster.host_signal(remote_pid, signal.SIGSTOP if pause else signal.SIGCONT)
            try:
                stage.kubectl("delete", "pod", name, "--wait=false", namespace=stage.namespace)
                time.sleep(pause)
            finally:
                cluster.host_signal(remote_pid, signal.SIGCONT)
            (signaled,) = wait_until(
                lambda lines=logs[name]: [line["t"] for line in lines if line["event"] == "term"],
                what="the application receives SIGTERM",
            )
        stage.wait_for_instances(
            "remote-caller", lambda seen, ip=ip: ip not in seen, "the removal", LONG_TIMEOUT
        )
        history = stage.seen("remote-caller")
        last_healthy = max(n for n, seen in enumerate(history) if seen.instances.get(ip))
        print(f"left the remote side {signaled - history[last_healthy + 1].t:.2f} s before SIGTERM")
        assert history[last_healthy + 1].t < signaled


@pytest.mark.thorough
def test_instances_survive_a_bridge_rollout_and_a_killed_replica(cluster, install, stage, remote, release):
    # Short timeouts make the killed replica's registrations expire during the test.
    install("--set=registry.beatInterval=2s,registry.unhealthyAfter=6s,registry.removeAfter=12s")
    start_applications(stage, remote, replicas=2)
    stage.pod("remote-caller", "recorder.py", {}, "orders", ADDRESS=f"{remote.ip}:8848")
    stage.wait_for_instances("remote-caller", lambda seen: len(seen) == 2, "both pods", LONG_TIMEOUT)
    before = [stage.seen(caller) for caller in ("caller", "remote-caller")]

    release("rollout", "restart", BRIDGE)
    release("rollout", "status", BRIDGE, f"--timeout={LONG_TIMEOUT}s")
    wait_until(lambda: len(list_bridges(release)) == 2, what="the old replicas are gone")
    victim = list_bridges(release)[0]["metadata"]["name"]
    # A frozen replica keeps its connections open, as one on a failed node does.
    pid = cluster.node_pid(victim, "bridge", RELEASE_NAMESPACE)
    cluster.host_signal(pid, signal.SIGSTOP)
    time.sleep(15)
    cluster.host_signal(pid, signal.SIGKILL)
    for condition in ("jsonpath={.status.containerStatuses[0].restartCount}=1", "condition=Ready"):
        release("wait", f"--for={condition}", f"pod/{victim}", f"--timeout={LONG_TIMEOUT}s")
    cluster.host_signal(cluster.node_pid(victim, "bridge", RELEASE_NAMESPACE), signal.SIGKILL)
    time.sleep(15)

    assert [stage.seen(caller) for caller in ("caller", "remote-caller")] == before
    release("scale", BRIDGE, "--replicas=0")
    remote.wait_for("orders", [])
    stage.wait_for_instances("caller", lambda seen: not seen, "that the copy is gone", LONG_TIMEOUT)


@pytest.mark.thorough
def test_the_bridge_works_with_tls_logins_and_roles_and_skips_reserved_services(
    install, stage, remote, release
):
    remote.register("payments")
    install(
        CONFIGS,
        "--set=tls.existingSecret=registry-tls",
        f"--set=bridge.remote.addresses={{https://{remote.host}:8848}}",
        "--set=bridge.remote.tls.existingSecret=nacos-ca",
        f"--set=kubernetesNamespaces={{{stage.namespace}=public/orders,pay=public/payments}}",
    )
    start_applications(stage, remote)
    wait_for_config(stage, "pool: 10\n")
    assert "--kubernetes-namespaces reserves it" in read_status(release)
    assert stage.request("caller", "http://localhost:8849/services/payments")[1]["instances"] == []


@pytest.mark.thorough
def test_each_stage_of_a_migration_can_be_undone(install, stage, remote, release, kubectl, helm):
    def change(values):
        upgrade(helm, "--reset-then-reuse-values", f"--set={values}")
        wait_until(lambda: len(list_bridges(release)) <= 2, what="old replicas are gone")

    def publish(content):
        return InstalledRegistry(kubectl).request("PUT", "/configs/app.yaml", content)[0]

    administrator = f"--set=registry.extraArgs={{--administrator-accounts={RELEASE_NAMESPACE}/default}}"
    install(CONFIGS, administrator, "--set=bridge.direction=import")
    stage.orders("orders", replicas=1)
    stage.caller("caller", "legacy")
    stage.wait_for_rollout("orders")
    stage.wait_for_instances(
        "caller", lambda seen: seen == {remote.ip: True}, "the remote instance", LONG_TIMEOUT
    )
    wait_for_config(stage, "pool: 10\n")
    assert publish("pool: 11\n") >= 400, "an imported configuration is read-only"
    remote.wait_for("orders", [])

    change("bridge.direction=both")
    remote.wait_for("orders", stage.ips("orders"))

    change("bridge.configs.public=export")
    wait_until(lambda: publish("pool: 20\n") == 200, what="the copy is writable")
    wait_until(lambda: remote.read_config("app.yaml") == "pool: 20\n", what="the export")

    change("bridge.configs.public=import,bridge.direction=import")
    remote.wait_for("orders", [])
    remote.call("PUT", "/configs/app.yaml", "pool: 30\n")
    wait_for_config(stage, "pool: 30\n")

    change("bridge.enabled=false")
    stage.wait_for_instances("caller", lambda seen: not seen, "that the copy is gone", LONG_TIMEOUT)
    wait_for_config(stage, "pool: 30\n")
    assert remote.read_config("app.yaml") == "pool: 30\n"


@pytest.mark.thorough
def test_bridge_follows_a_change_of_ca(install, stage, remote, release, authority, tmp_path):
    install(CONFIGS, "--set=tls.existingSecret=registry-tls")
    start_applications(stage, remote)
    successor = Authority(tmp_path, "successor")
    secret = make_secret("registry-tls", successor.secret_data(f"rollbook.{RELEASE_NAMESPACE}.svc"))
    stage.kubectl.apply(secret, namespace=RELEASE_NAMESPACE)

    # The registry still serves the old certificate, so new bridge pods need the previous CA.
    file = ("exec", BRIDGE, "--", "cat", "/etc/rollbook/tls/ca.crt")
    wait_until(
        lambda: successor.pem.strip() in release(*file), what="the bridge has the new CA", seconds=PROMPTLY
    )
    release("rollout", "restart", BRIDGE)
    release("rollout", "status", BRIDGE, f"--timeout={LONG_TIMEOUT}s")
    remote.call("PUT", "/configs/app.yaml", "pool: 20\n")
    wait_for_config(stage, "pool: 20\n")

    release("delete", "pod", "rollbook-registry-0")
    remote.call("PUT", "/configs/app.yaml", "pool: 30\n")
    wait_for_config(stage, "pool: 30\n")
    stage.kubectl("scale", "deployment/orders", "--replicas=2", namespace=stage.namespace)
    stage.wait_for_rollout("orders")
    remote.wait_for("orders", stage.ips("orders"))
    wait_until(lambda: authority.pem.strip() not in release(*file), what="the old CA is gone")
