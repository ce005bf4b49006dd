"""No matter when the registry restarts, a Spring application either loads its configuration or is reported.

The application reads the setting `database` once. The default in its jar is `packaged`, and the value in the
registry is `real`.
"""

import json
import signal
import time

import pytest

from scenes.java_pods import (
    NACOS_CLIENT,
    PROVIDER,
    SIDECAR,
    deployment,
    java_command,
    java_files,
    post,
    spring_gateway,
    spring_provider,
    under_load,
)
from scenes.production import published
from scenes.release import RELEASE_NAMESPACE, SHARED, installed, stopped
from scenes.stage import IMAGE, Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]

SPRING = {NACOS_CLIENT: "spring"}
REGISTRY = "statefulset/rollbook-registry"
OUTAGE_SECONDS = 60
STEP_PORT = 8081
OLD_BUILD = "actuator-2.2"
"""This build has Nacos client 1.4, which uses HTTP and does not read the variable JM_SNAPSHOT_PATH."""


@pytest.fixture(scope="module")
def release(cluster, images, kubectl, helm):
    with installed(helm, SHARED, "--set=replacedNacosServers={nacos.infra.svc}"):
        yield kubectl.within(RELEASE_NAMESPACE)


@pytest.fixture
def shop(release, kubectl, namespace):
    stage = Stage(kubectl, namespace)
    stage.wait_for_webhook()
    return stage


def list_events(stage, reason):
    selector = f"--field-selector=reason={reason}"
    events = stage.kubectl.json("get", "events", selector, namespace=stage.namespace)["items"]
    return [(event["involvedObject"]["name"], event["message"]) for event in events]


def publish_real_setting(stage):
    stage.apply(published(stage.namespace, "database: real"))
    wait_until(lambda: list_events(stage, "ConfigPublished"), what="the ConfigMap is published")


def run_doctor(release):

    output = release("exec", "deployment/rollbook-operator", "--", "rollbook", "doctor", check=False)
    assert "ok " in output, output
    return " ".join(output.split())


class Application:
    """The only pod of a Deployment. If it has no probes, the test controls each step of its startup."""

    def __init__(self, stage, files, name, build, mode, *, is_probed=False):
        self.stage, self._name = stage, name
        properties = {"spring.application.name": stage.namespace}
        if mode == "import":
            properties["spring.config.import"] = f"nacos:{stage.namespace}.yaml"
        else:
            properties["spring.cloud.bootstrap.enabled"] = "true"
            properties["spring.cloud.nacos.config.file-extension"] = "yaml"
        # An application does not start if a health group names an indicator that is disabled.
        properties["management.endpoint.health.group.all.include"] = (
            "ping,nacosConfig,nacosDiscovery,discoveryComposite"
        )
        command = java_command(build, properties, *([] if is_probed else ["stepwise"]))
        fields = {"cpu": "50m"}
        if is_probed:
            probe = {"httpGet": {"path": "/actuator/health", "port": 8080}, "periodSeconds": 3}
            fields = {"cpu": "500m", "livenessProbe": probe, "readinessProbe": probe}
            fields["startupProbe"] = probe | {"failureThreshold": 100}
        if build == OLD_BUILD:
            command.remove("-Duser.home=/tmp")
            fields["securityContext"] = {"runAsUser": 0, "runAsNonRoot": False}
        manifest = deployment(name, files, SPRING, command=command, **fields)
        neighbor = {"name": "neighbor", "image": IMAGE, "command": ["sleep", "infinity"]}
        manifest["spec"]["template"]["spec"]["containers"].append(neighbor)
        stage.apply(manifest)
        (pod,) = wait_until(lambda: stage.pods(name), what=f"the pod of {name} exists")
        self.pod = pod["metadata"]["name"]

    @property
    def status(self):
        return self.stage.pods(self._name)[0]["status"]

    def find_container(self, name="app"):
        statuses = [*self.status.get("containerStatuses", ()), *self.status.get("initContainerStatuses", ())]
        return next(each for each in statuses if each["name"] == name)

    def wait_for_step(self, step):
        def has_arrived():
            ip = self.status.get("podIP")
            return ip and post(ip, STEP_PORT, "/step") == (200, step)

        wait_until(has_arrived, what=f"{self.pod} is about to {step}", every=1)

    def take_step(self, step):
        self.wait_for_step(step)
        assert post(self.status["podIP"], STEP_PORT, "/continue")[0] == 200

    def read_database(self):
        self.stage.wait_for_rollout(self._name)

        def read():
            status, text = post(self.status["podIP"], 8080, "/database")
            return status == 200 and text

        return wait_until(read, what=f"{self.pod} serves calls", every=1)

    def kill(self, cluster, container="app"):
        restarts = self.find_container(container)["restartCount"]
        cluster.host_signal(cluster.node_pid(self.pod, container, self.stage.namespace), signal.SIGKILL)

        def has_restarted():
            status = self.find_container(container)
            return status["restartCount"] > restarts and status["started"]

        wait_until(has_restarted, what=f"{container} restarts in {self.pod}", every=1)

    def find_files_with(self, text, container):
        search = f"grep -rls '{text}' /dev/shm /rollbook /root /run /tmp; true"
        command = ("exec", self.pod, "-c", container, "--", "sh", "-c", search)
        return self.stage.kubectl(*command, namespace=self.stage.namespace).split()


@pytest.mark.parametrize(
    ("build", "mode"),
    [
        ("actuator-2023", "import"),
        ("actuator-2021", "bootstrap"),
        (OLD_BUILD, "bootstrap"),
    ],
)
def test_application_serves_its_real_setting_or_is_reported(build, mode, shop, release, cluster, tmp_path):
    def is_reported(application):
        return f"{application.pod}: the application could not reach the registry" in run_doctor(release)

    def list_warned_pods():
        return {pod for pod, _ in list_events(shop, "StartedWithoutRegistry")}

    publish_real_setting(shop)
    with java_files(cluster, tmp_path, build) as files:
        running = Application(shop, files, "running", build, mode, is_probed=True)
        restarted, across = (Application(shop, files, name, build, mode) for name in ("restarted", "across"))
        restarted.take_step("read")
        restarted.take_step("register")
        assert [running.read_database(), restarted.read_database()] == ["real", "real"]
        assert restarted.find_files_with("database: real", "app")
        assert not restarted.find_files_with("database: real", "neighbor")
        across.wait_for_step("read")
        conditions = running.status["conditions"]

        with stopped(release, REGISTRY):
            outage_end = time.monotonic() + OUTAGE_SECONDS
            during = Application(shop, files, "during", build, mode, is_probed=True)
            across.take_step("read")
            restarted.kill(cluster)
            restarted.take_step("read")
            across.wait_for_step("register")
            restarted.wait_for_step("register")
            # A restarted sidecar neither waits for the registry nor forgets the interruption.
            across.kill(cluster, SIDECAR)
            time.sleep(max(0, outage_end - time.monotonic()))
            assert "waiting" in during.find_container()["state"]
            description = shop.kubectl("describe", "pod", during.pod, namespace=shop.namespace)
            assert "Startup probe failed: waiting for the Rollbook registry" in description

        assert during.read_database() == "real"
        across.take_step("register")
        restarted.take_step("register")
        assert [restarted.read_database(), across.read_database()] == ["real", "packaged"]
        assert running.status["conditions"] == conditions
        assert running.find_container()["restartCount"] == 0
        wait_until(lambda: across.pod in list_warned_pods(), what="a Warning Event", every=1)
        assert list_warned_pods().isdisjoint({running.pod, during.pod})
        assert [is_reported(each) for each in (across, running, during)] == [True, False, False]

        across.kill(cluster)
        across.take_step("read")
        across.take_step("register")
        assert across.read_database() == "real"
        assert not is_reported(across)


def test_probes_pass_while_the_registry_does_not_respond(shop, release, cluster, tmp_path):
    publish_real_setting(shop)
    with java_files(cluster, tmp_path, "actuator-2023") as files:
        running = Application(shop, files, "running", "actuator-2023", "import", is_probed=True)
        assert running.read_database() == "real"
        conditions = running.status["conditions"]
        registry = cluster.node_pid("rollbook-registry-0", "registry", RELEASE_NAMESPACE)
        cluster.host_signal(registry, signal.SIGSTOP)
        time.sleep(OUTAGE_SECONDS)
        release("delete", "pod", "rollbook-registry-0", "--grace-period=1")
        release("rollout", "status", REGISTRY, "--timeout=180s")
        print(list_events(shop, "Unhealthy"))
        assert running.status["conditions"] == conditions
        assert running.find_container()["restartCount"] == 0


def test_a_rollout_fails_no_call_if_only_an_exporter_has_a_probe(shop, cluster, tmp_path):
    exporter = {
        "name": "exporter",
        "image": IMAGE,
        "command": ["python", "-m", "http.server", "9404"],
        "ports": [{"containerPort": 9404}],
        "readinessProbe": {"tcpSocket": {"port": 9404}, "periodSeconds": 1},
    }
    with java_files(cluster, tmp_path, "spring-pod", "gateway") as files:
        provider = spring_provider(files, SPRING, shop.namespace, replicas=1, slow_start=False)
        provider["spec"]["template"]["spec"]["containers"].append(exporter)
        with under_load(shop, provider, spring_gateway(files, SPRING, shop.namespace)) as load:
            load.roll()
    assert not load.problems()


def test_the_shutdown_wait_of_spring_fits_in_the_default_grace_period(shop, release, cluster, tmp_path):
    """Spring Cloud Alibaba 2025 waits ten seconds after the drain, even if the drain has timed out."""

    def measure_shutdown(pod):
        # The finalizer keeps the pod's last status, which shows whether the kubelet had to kill it.
        kubectl("patch", "pod", pod, "--patch", '{"metadata": {"finalizers": ["example.com/keep"]}}')
        deleted_at = time.monotonic()
        kubectl("delete", "pod", pod, "--wait=false")

        def read_exit():
            return kubectl.json("get", "pod", pod)["status"]["containerStatuses"][0]["state"].get(
                "terminated"
            )

        terminated = wait_until(read_exit, what=f"{pod} exits")
        print(f"{pod} exited after {time.monotonic() - deleted_at:.1f} s")
        kubectl("patch", "pod", pod, "--patch", '{"metadata": {"finalizers": null}}')
        return terminated["exitCode"]

    kubectl = shop.kubectl.within(shop.namespace)
    with java_files(cluster, tmp_path, "spring-pod") as files:
        shop.apply(spring_provider(files, SPRING, shop.namespace, replicas=2))
        shop.wait_for_rollout(PROVIDER)
        first, second = (pod["metadata"]["name"] for pod in shop.pods(PROVIDER))
        kubectl("delete", f"deployment/{PROVIDER}", "--cascade=orphan")
        kubectl("delete", "replicaset", f"--selector=app={PROVIDER}", "--cascade=orphan")
        assert measure_shutdown(first) == 128 + signal.SIGTERM
        with stopped(release, REGISTRY):
            assert measure_shutdown(second) == 128 + signal.SIGTERM


def test_a_pod_with_its_own_loopback_alias_can_be_applied_twice(shop):
    app = {"name": "app", "image": IMAGE, "command": ["sleep", "infinity"]}
    annotations = {NACOS_CLIENT: "other", "rollbook.io/readiness-gate": "false"}
    spec = {"containers": [app], "hostAliases": [{"ip": "127.0.0.1", "hostnames": ["cache"]}]}
    metadata = {"name": "app", "annotations": annotations}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
    kubectl = shop.kubectl.within(shop.namespace)
    for _ in range(2):
        kubectl("apply", "--server-side", "-f", "-", input=json.dumps(pod))
    kubectl("wait", "--for=condition=Ready", "pod/app", "--timeout=120s")
    for host in ("cache", "nacos.infra"):
        assert shop.request("app", f"http://{host}:8848/nacos/v1/ns/instance/list?serviceName=a")[0] == 200
