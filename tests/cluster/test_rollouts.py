"""Staged rollouts to pods that fail when they receive harmful content."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest
from click.testing import CliRunner
from tests.support.programs.terminal import TerminalProcess
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT

from clusters.tools import run, tool_env
from rollbook_cli.commands import main
from scenes.callers import failed_requests, start_traffic
from scenes.config_center import config_center, md5
from scenes.release import RELEASE_NAMESPACE
from scenes.stage import Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

SERVICE = "fragile"
GUIDE = Path(__file__).parents[2] / "docs/guides/safe-rollouts.md"


class Fleet:
    """The pods that mount one configuration, which is named after their namespace."""

    def __init__(self, registry, stage, token):
        self.registry, self.stage, self.token = registry, stage, token
        self.config, self.size = f"{stage.namespace}.yaml", 0

    def publish(self, content):
        self.registry.call("PUT", f"/configs/{self.config}", content)

    def deploy(self, size, *, registers=True, **pod_fields):
        self.size = size
        if registers:
            self.stage.orders(
                SERVICE,
                replicas=size,
                script="fragile.py",
                annotations={
                    "rollbook.io/configs": f"{self.config}=app.yaml",
                    "rollbook.io/health-check": "http:/",
                },
                pod_fields={"terminationGracePeriodSeconds": 5} | pod_fields,
            )
        else:
            self.stage.consumers(SERVICE, self.config, replicas=size)
        self.wait_for_content("pool: 1")

    def run_cli(self, *arguments, content=None):
        options = ["--at", self.registry.address, "--token-file", str(self.token)]
        result = CliRunner().invoke(main, [*options, *arguments], input=content)
        print(result.stderr)
        return result

    def roll_out(self, content, *options):
        result = self.run_cli("config", "rollout", self.config, "-o", "json", *options, content=content)
        return result.exit_code, json.loads(result.stdout)

    def list_clients(self):
        return json.loads(self.registry.call("GET", f"/configs/{self.config}/clients"))["clients"]

    def wait_for_content(self, content):
        wanted = [(md5(content), "delivered", "healthy")] * self.size
        wait_until(
            lambda: [(c["md5"], c["state"], c["health"]) for c in self.list_clients()] == wanted,
            what=f"{self.size} healthy pods have {content!r}",
        )

    def list_restarted(self):
        statuses = [pod["status"] for pod in self.stage.pods(SERVICE)]
        return [status["podIP"] for status in statuses if status["containerStatuses"][0]["restartCount"]]


@pytest.fixture(scope="module")
def registry(cluster, images, kubectl, helm):
    with config_center(cluster, kubectl, helm) as registry:
        yield registry


@pytest.fixture
def stage(registry, kubectl, namespace):
    stage = Stage(kubectl, namespace)
    stage.wait_for_webhook()
    return stage


@pytest.fixture
def fleet(registry, stage, kubectl, tmp_path):
    token = tmp_path / "token"
    token.write_text(
        kubectl("create", "token", "default", "--audience=rollbook", namespace=RELEASE_NAMESPACE)
    )
    return Fleet(registry, stage, token)


@pytest.mark.thorough
def test_a_rollout_stops_at_the_first_crash_and_a_good_one_reaches_all_pods(fleet, stage, kubectl, namespace):
    fleet.publish("pool: 1")
    fleet.deploy(10)
    callers = start_traffic(stage, service=SERVICE)
    confirmed = {(client["ip"], client["since"]) for client in fleet.list_clients()}

    code, result = fleet.roll_out("pool: 0")
    victim = result["failure"]["ip"]
    assert (code, result["failure"]["reason"]) == (1, "its instance turned unhealthy")
    assert [step["ips"] for step in result["steps"]] == [[victim]]
    (pod,) = (pod["metadata"]["name"] for pod in stage.pods(SERVICE) if pod["status"]["podIP"] == victim)
    assert pod in result["failure"]["client"]
    assert wait_until(fleet.list_restarted, what="the application crashes") == [victim]
    fleet.wait_for_content("pool: 1")
    assert {c["ip"] for c in fleet.list_clients() if (c["ip"], c["since"]) not in confirmed} == {victim}

    code, result = fleet.roll_out("pool: 2", "--pause", "2s")
    assert (code, [step["clients"] for step in result["steps"]]) == (0, [1, 2, 10])
    fleet.wait_for_content("pool: 2")
    assert fleet.list_restarted() == [victim]
    assert failed_requests(stage, callers) == []

    # A pod that is deleted during its step is replaced with another one.
    with ThreadPoolExecutor() as pool:
        running = pool.submit(fleet.roll_out, "pool: 3", "--steps", "5%,100%", "--pause", "8s")
        selected = wait_until(
            lambda: [c["name"] for c in fleet.list_clients() if c["gray"] == "beta"],
            what="a step",
        )
        kubectl("delete", "pod", selected[0].partition("(")[2][:-1], "--wait=false", namespace=namespace)
        code, result = running.result()
    assert (code, [step["percent"] for step in result["steps"]]) == (0, [5, 5, 100])


@pytest.mark.thorough
def test_pods_that_connect_from_one_address_are_selected_and_judged_separately(fleet, stage, kubectl):
    """A relay hides the addresses of the sidecars, as NAT or a mesh proxy beside the registry does."""
    webhook = kubectl.json("get", "deployment", "rollbook-webhook", namespace=RELEASE_NAMESPACE)
    arguments = webhook["spec"]["template"]["spec"]["containers"][0]["args"]
    (address,) = (each.partition("=")[2] for each in arguments if each.startswith("--sidecar-registry="))
    host, _, port = address.rpartition("/")[2].partition(":")
    stage.pod("relay", "relay.py", {}, HOST=host, PORT=port)
    relay = kubectl.json("get", "pod", "relay", namespace=stage.namespace)["status"]["podIP"]
    fleet.publish("pool: 1")
    fleet.deploy(3, hostAliases=[{"ip": relay, "hostnames": [host.rstrip(".")]}])
    assert {client["ip"] for client in fleet.list_clients()} == {relay}

    code, result = fleet.roll_out("pool: 0")
    assert (code, [step["clients"] for step in result["steps"]]) == (1, [1])
    assert result["failure"]["reason"] == "its instance turned unhealthy"
    assert len(wait_until(fleet.list_restarted, what="the application crashes")) == 1


@pytest.mark.thorough
async def test_pods_without_instances_are_judged_by_kubernetes_and_ctrl_c_reaches_the_command(fleet, cluster):
    fleet.publish("pool: 1")
    fleet.deploy(3, registers=False)
    code, result = await asyncio.to_thread(fleet.roll_out, "pool: 0", "--require-evidence=address")
    assert (code, [step["clients"] for step in result["steps"]]) == (1, [1])
    assert result["failure"]["reason"] in {"a container in its pod restarted", "its pod became unready"}
    fleet.wait_for_content("pool: 1")
    assert fleet.list_restarted() == [result["failure"]["ip"]]

    guide = (
        GUIDE.read_text().replace("-n rollbook ", f"-n {RELEASE_NAMESPACE} ").replace("-n shop", "-n public")
    )
    commands = [line[2:] for line in guide.splitlines() if line.startswith("$ kubectl")]
    propose, roll_out = (
        c.replace("< orders.yaml", "").replace("orders.yaml", fleet.config) for c in commands
    )
    environment = tool_env(cluster)
    run(["bash", "-c", propose], input="pool: 2", env=environment, timeout=LONG_TIMEOUT)
    async with TerminalProcess("bash", "-c", f"exec {roll_out}", columns=200, **environment) as terminal:
        await terminal.shows("[y/N]")
        terminal.type("y\n")
        await terminal.shows("To stop this rollout", "watching for")
        terminal.type("\x03")
        await terminal.shows("may still be active")
        assert await terminal.process.wait() == 130

    # A pod without probes looks healthy between crashes. The pod that crashed may therefore have passed the
    # check after the rollback and then crashed again. Wait for it to recover before the next rollout.
    wait_until(
        lambda: {c["health"] for c in fleet.list_clients()} == {"healthy"}, what="every pod is healthy"
    )
    code, result = await asyncio.to_thread(
        fleet.roll_out, "pool: 2", "--require-evidence=address", "--pause", "2s"
    )
    assert (code, result["evidence"], result["steps"][-1]["seen"]["may_be_unread"]) == (0, "health", 3)


@pytest.mark.thorough
def test_the_operator_stops_a_harmful_config_map_and_finishes_a_good_one_after_a_restart(
    fleet, stage, kubectl
):
    def apply(content):
        annotations = {"rollbook.io/rollout-steps": "5%,25%,100%", "rollbook.io/rollout-pause": "15s"}
        metadata = {"name": "app", "namespace": stage.namespace, "labels": {"rollbook.io/publish": "true"}}
        manifest = {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": metadata | {"annotations": annotations},
        }
        stage.apply(manifest | {"data": {fleet.config: content}})
        return kubectl("get", "configmap", "app", "-o", "yaml", namespace=stage.namespace)

    def wait(manifest):
        result = fleet.run_cli("config", "wait", "-f", "-", "--timeout", "5m", content=manifest)
        print(result.stdout)
        return result.exit_code

    def list_events(reason):
        found = kubectl.json("get", "events", namespace=stage.namespace)["items"]
        return [event["message"] for event in found if event["reason"] == reason]

    assert wait(apply("pool: 1")) == 0
    fleet.deploy(10)
    callers = start_traffic(stage, service=SERVICE)
    confirmed = {(client["ip"], client["since"]) for client in fleet.list_clients()}

    harmful = apply("pool: 0")
    assert wait(harmful) == 1
    (victim,) = wait_until(fleet.list_restarted, what="the application crashes")
    fleet.wait_for_content("pool: 1")
    assert {c["ip"] for c in fleet.list_clients() if (c["ip"], c["since"]) not in confirmed} == {victim}
    (pod,) = (pod["metadata"]["name"] for pod in stage.pods(SERVICE) if pod["status"]["podIP"] == victim)
    (failure,) = wait_until(lambda: list_events("ConfigRolloutFailed"), what="an Event")
    assert f"({pod}) at {victim}: its instance turned unhealthy" in failure
    assert kubectl("get", "configmap", "app", "-o", "yaml", namespace=stage.namespace) == harmful

    good = apply("pool: 2")
    wait_until(
        lambda: sum(c["gray"] == "beta" for c in fleet.list_clients()) == 2,
        what="the second step",
    )
    kubectl("delete", "pod", "-l", "app.kubernetes.io/component=operator", namespace=RELEASE_NAMESPACE)
    assert wait(good) == 0
    fleet.wait_for_content("pool: 2")
    assert sum(step.startswith("Step 25%") for step in list_events("ConfigRolloutStep")) == 2
    assert json.loads(fleet.registry.call("GET", f"/configs/{fleet.config}/gray")) == {"gray": []}
    assert (fleet.list_restarted(), failed_requests(stage, callers)) == ([victim], [])


def write_chart(directory, fleet):
    """Write a chart that restarts its pods when its ConfigMap changes, as most charts do."""
    annotations = {"rollbook.io/rollout-steps": "5%,100%", "rollbook.io/rollout-pause": "10s"}
    metadata = {"name": "app", "namespace": fleet.stage.namespace, "labels": {"rollbook.io/publish": "true"}}
    config_map = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata | {"annotations": annotations},
        "data": {fleet.config: "pool: {{ .Values.pool }}"},
    }
    probe = {"httpGet": {"port": 8080}, "periodSeconds": 1, "failureThreshold": 2}
    template = {
        "metadata": {
            "labels": {"app": SERVICE},
            "annotations": {
                "rollbook.io/configs": f"{fleet.config}=app.yaml",
                "checksum/config": "{{ .Values.pool }}",
            },
        },
        "spec": fleet.stage._pod_spec("reads_once.py", SERVICE, readinessProbe=probe)
        | {"terminationGracePeriodSeconds": 1},
    }
    spec = {"replicas": 2, "selector": {"matchLabels": {"app": SERVICE}}, "template": template}
    deployment = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": SERVICE}, "spec": spec}
    (directory / "templates").mkdir(parents=True)
    (directory / "Chart.yaml").write_text("{apiVersion: v2, name: app, version: 1.0.0}")
    for manifest in (config_map, deployment):
        (directory / f"templates/{manifest['kind']}.yaml").write_text(json.dumps(manifest))


@pytest.mark.thorough
def test_helm_upgrades_are_verified_at_startup_and_neither_a_restore_nor_an_outage_blocks_a_rollback(
    fleet, stage, helm, tmp_path
):
    def change(*command):
        helm(*command, namespace=stage.namespace)

    def upgrade(pool):
        change("upgrade", "--install", "app", str(tmp_path / "chart"), f"--set=pool={pool}")

    def wait():
        manifest = helm("get", "manifest", "app", namespace=stage.namespace)
        result = fleet.run_cli("config", "wait", "-f", "-", "--timeout", "5m", content=manifest)
        print(result.stdout)
        return result.exit_code, result.output

    def call_pods(method):
        stage.wait_for_rollout(SERVICE)
        pods = [pod for pod in stage.pods(SERVICE) if "deletionTimestamp" not in pod["metadata"]]
        requests = [Request(f"http://{pod['status']['podIP']}:8080", method=method) for pod in pods]
        return [
            build_opener(ProxyHandler({})).open(request, timeout=TIMEOUT).read().decode()
            for request in requests
        ]

    def break_pods():
        call_pods("POST")
        wait_until(
            lambda: {client["health"] for client in fleet.list_clients()} == {"unhealthy"},
            what="all pods are unready",
        )

    def read_served():
        releases = json.loads(fleet.registry.call("GET", f"/configs/{fleet.config}/gray"))["gray"]
        return fleet.registry.call("GET", f"/configs/{fleet.config}/gray/formal"), releases

    write_chart(tmp_path / "chart", fleet)
    upgrade(1)
    assert (wait()[0], call_pods("GET")) == (0, ["pool: 1"] * 2)

    # The running pods ignore the harmful content, but the first new pod crashes.
    upgrade(0)
    wait_until(lambda: read_served()[1], what="a gray release")
    backup = fleet.registry.records("export")
    code, output = wait()
    assert (code, "a container in its pod restarted" in output) == (1, True)
    assert read_served() == ("pool: 1", [])

    upgrade(2)
    code, output = wait()
    assert (code, "no evidence" in output, call_pods("GET")) == (0, False, ["pool: 2"] * 2)

    fleet.registry.records("import", "--replace", given=backup)
    assert read_served() == ("pool: 2", [])

    break_pods()
    change("rollback", "app", "1")
    code, output = wait()
    assert (code, "reverts to" in output, call_pods("GET")) == (0, True, ["pool: 1"] * 2)

    break_pods()
    upgrade(3)
    assert (wait()[0], call_pods("GET")) == (0, ["pool: 3"] * 2)
