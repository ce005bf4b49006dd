"""The proxy, grpcio, and the Nacos Java SDK follow a ServicePolicy's traffic split throughout a release."""

import asyncio
import json
import shutil
from collections import Counter

import pytest
from tests.support.timeouts import LONG_TIMEOUT

from clusters import UnsupportedError
from clusters.tools import CommandError
from scenes.config_center import InstalledRegistry
from scenes.grpc_pods import GRPC_PORT, caller, grpc_files, pod_spec
from scenes.release import RELEASE_NAMESPACE, read_login
from scenes.stage import SCRIPTS, wait_until
from sdks import BUILDS, MissingError, Sdk

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]

SERVICE = "split-orders"
STABLE, CANARY = f"{SERVICE}-v1", f"{SERVICE}-v2"

# Random picks fall outside this range less than once in a million samples. If the weights were not
# recalculated when the canary scales, its share would be 13.6%. The proxy interleaves its picks evenly, so
# a smaller sample is enough.
SAMPLE_SIZES = {"proxy": 300, "grpcio": 1000, "java": 1000}
ABOUT_FIVE_PERCENT = pytest.approx(0.055, abs=0.036)


def policy(*percentages, service=SERVICE):
    split = [{"selector": f"version=v{n}", "percent": value} for n, value in enumerate(percentages, 2)]
    return {
        "apiVersion": "rollbook.io/v1alpha1",
        "kind": "ServicePolicy",
        "metadata": {"name": service},
        "spec": {"service": service, "balancing": {"split": split}},
    }


def deployment(version, *, replicas, files):
    """Return a Deployment whose pods respond with their address over both HTTP and gRPC."""
    name = f"{SERVICE}-{version}"
    annotations = {
        "rollbook.io/register": "true",
        "rollbook.io/service": SERVICE,
        "rollbook.io/port": "http",
        "rollbook.io/grpc-port": "grpc",
        "metadata.rollbook.io/version": version,
    }
    containers = [
        {
            "name": protocol,
            "command": ["python", *arguments],
            "env": [{"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
            "ports": [{"name": protocol, "containerPort": port}],
            "readinessProbe": {"tcpSocket": {"port": port}, "periodSeconds": 1, "timeoutSeconds": 10},
            "resources": {"requests": {"cpu": "20m"}},  # Twelve containers must fit on a small node.
        }
        for protocol, port, arguments in (
            ("http", 8080, ["/files/shop.py"]),
            ("grpc", GRPC_PORT, ["/files/server.py", "$(POD_IP)", "0.005", str(GRPC_PORT)]),
        )
    ]
    template = {
        "metadata": {"labels": {"app": name}, "annotations": annotations},
        "spec": pod_spec(files, *containers),
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template},
    }


class Callers:
    """Reads the results of the three callers, which run continuously."""

    def __init__(self, stage):
        self._stage = stage
        self._java_picks = []

    async def keep_picking(self, java):
        while True:
            picked = await java.do("select_one", service=SERVICE, group="DEFAULT_GROUP", clusters=[])
            self._java_picks.append(picked["ip"])
            await asyncio.sleep(0.005)

    def read_calls(self):
        """Return each caller's number of calls by pod IP, and check that no call has failed."""
        proxy = self._stage.lines("proxy")
        log = self._stage.kubectl("logs", "caller", "-c", "grpcio", namespace=self._stage.namespace)
        grpc = log.splitlines()
        assert [line for line in proxy if "failed" in line] == []
        assert [line for line in grpc if line.startswith("error ")] == []
        return {
            "proxy": sum((Counter(line["by"]) for line in proxy), Counter()),
            "grpcio": Counter(line[3:].rpartition(":")[0] for line in grpc if line.startswith("ok ")),
            "java": Counter(self._java_picks.copy()),
        }

    def collect(self, is_enough):
        """Return the calls made from now until every caller's counts satisfy a condition."""
        before = self.read_calls()

        def poll():
            new = {name: calls - before[name] for name, calls in self.read_calls().items()}
            print(new)
            return all(is_enough(name, calls) for name, calls in new.items()) and new

        return wait_until(poll, what="every caller makes the expected calls", seconds=LONG_TIMEOUT, every=1)

    def measure_canary_shares(self, sizes):
        canaries = self._stage.ips(CANARY)
        sample = self.collect(lambda name, calls: calls.total() >= sizes[name])
        return {name: sum(calls[ip] for ip in canaries) / calls.total() for name, calls in sample.items()}

    def check_five_percent(self):
        # A caller that reaches every pod has received the latest change, so one sample must suffice.
        pods = self._stage.ips(STABLE) | self._stage.ips(CANARY)
        self.collect(lambda _, calls: calls.keys() == pods)
        shares = self.measure_canary_shares(SAMPLE_SIZES)
        print("canary shares:", shares)
        assert shares == dict.fromkeys(shares, ABOUT_FIVE_PERCENT)


@pytest.fixture
def files(cluster, tmp_path):
    with grpc_files(cluster, tmp_path) as files:
        shutil.copy(SCRIPTS / "shop.py", files)
        yield files


@pytest.fixture
def java(rollbook, kubectl, namespace, tmp_path):
    """A Nacos Java client that has not been started yet."""
    try:
        BUILDS["java"].ready()
    except MissingError as error:
        raise UnsupportedError(str(error)) from None
    pod = kubectl.json("get", "pod", "rollbook-registry-0", namespace=RELEASE_NAMESPACE)
    return Sdk(
        "java",
        f"{pod['status']['podIP']}:8848",
        tmp_path / "java",
        namespace=namespace,
        **read_login(kubectl),
    )


async def test_every_caller_follows_a_canary_release(files, java, stage, kubectl):
    callers = Callers(stage)

    def is_split():
        path = f"/nacos/v1/ns/instance/list?serviceName={SERVICE}&namespaceId={stage.namespace}"
        listed = InstalledRegistry(kubectl).call("GET", path)
        weights = [host["weight"] for host in json.loads(listed)["hosts"] if host["healthy"]]
        return sorted(weights) == [3, 19, 19, 19]

    def deploy():
        stage.wait_for_webhook()
        stage.apply(
            policy(5), deployment("v1", replicas=3, files=files), deployment("v2", replicas=1, files=files)
        )
        for name in (STABLE, CANARY):
            stage.wait_for_rollout(name, LONG_TIMEOUT)
        wait_until(is_split, what="the split applies to four healthy pods", seconds=LONG_TIMEOUT, every=1)
        stage.apply(caller(SERVICE, files, {"grpcio": ["python", "/files/driver.py"]}))
        stage.caller("proxy", SERVICE, way="proxy")
        kubectl(
            "-n", stage.namespace, "wait", "--for=condition=Ready", "pod/caller", f"--timeout={LONG_TIMEOUT}s"
        )

    def release():
        callers.check_five_percent()

        stage.apply(deployment("v2", replicas=3, files=files))
        stage.wait_for_rollout(CANARY, LONG_TIMEOUT)
        callers.check_five_percent()

        stage.apply(policy(100))
        wait_until(
            lambda: set(callers.measure_canary_shares(dict.fromkeys(SAMPLE_SIZES, 100)).values()) == {1},
            what="the canary receives every call",
        )

        stage.apply(policy(5.01))
        callers.check_five_percent()

    await asyncio.to_thread(deploy)
    async with java, asyncio.TaskGroup() as tasks:
        picking = tasks.create_task(callers.keep_picking(java))
        await asyncio.to_thread(release)
        picking.cancel()

    # A restart would have discarded the log of any failed calls.
    for pod in kubectl.json("get", "pods", "caller", "proxy", namespace=stage.namespace)["items"]:
        assert not any(status["restartCount"] for status in pod["status"]["containerStatuses"])


def test_a_split_survives_the_loss_of_the_registry_while_the_operator_is_down(stage, kubectl):
    service = "split-stock"

    def call(method, path, **parameters):
        registry = InstalledRegistry(kubectl).replica(0)
        status, body = registry.nacos(
            method,
            path,
            serviceName=service,
            namespaceId=stage.namespace,
            **read_login(kubectl),
            **parameters,
        )
        assert status == 200, body
        return body

    def register(port):
        call("POST", "/ns/instance", ip="127.0.0.1", port=port, metadata=f"version=v{port}")

    release = kubectl.within(RELEASE_NAMESPACE)
    stage.apply(policy(0, service=service))
    kubectl("-n", stage.namespace, "wait", "--for=condition=Ready", f"svcpol/{service}", "--timeout=60s")
    release("scale", "deployment/rollbook-operator", "--replicas=0")
    try:
        release("wait", "--for=delete", "pod", "-l", "app.kubernetes.io/component=operator", "--timeout=120s")
        register(1)
        release("delete", "pod", "rollbook-registry-0")
        release("rollout", "status", "statefulset/rollbook-registry", f"--timeout={LONG_TIMEOUT}s")
        register(2)  # Only the canary registers with the new pod.
        listed = json.loads(call("GET", "/ns/instance/list"))
        assert [host["port"] for host in listed["hosts"]] == [1]
    finally:
        release("scale", "deployment/rollbook-operator", "--replicas=1")
        release("rollout", "status", "deployment/rollbook-operator", f"--timeout={LONG_TIMEOUT}s")


def test_api_server_rejects_more_than_100_percent(rollbook, kubectl, namespace):
    def submit(percentages):
        manifest = json.dumps(policy(*percentages))
        kubectl("create", "--dry-run=server", "-f", "-", input=manifest, namespace=namespace)

    for percentages in ([], [0], [100], [0.5], [60, 39.5], [33.3, 33.3, 33.4], [0.2, 83.9, 15.9], [12.5] * 8):
        submit(percentages)
    for percentages in ([60, 41], [60, 40.1], [50.5, 49.6]):
        with pytest.raises(CommandError, match="at most 100% in total"):
            submit(percentages)
