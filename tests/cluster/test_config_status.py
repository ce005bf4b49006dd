"""A configuration that fails in its application is reported, and stops a staged rollout."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner

from rollbook_cli.commands import main
from scenes.callers import failed_requests, start_traffic
from scenes.config_center import config_center, md5
from scenes.release import RELEASE_NAMESPACE
from scenes.stage import IMAGE, POD_SECURITY, SECURITY, Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough]

APPLICATION = """
from http.server import BaseHTTPRequestHandler, HTTPServer

class Reload(BaseHTTPRequestHandler):
    def do_POST(self):
        self.send_response(500 if "broken" in open("/etc/rollbook/configs/app.yaml").read() else 204)
        self.end_headers()

HTTPServer(("127.0.0.1", 8080), Reload).serve_forever()
"""


@pytest.fixture(scope="module")
def registry(cluster, images, kubectl, helm):
    with config_center(cluster, kubectl, helm) as registry:
        yield registry


def test_a_failed_reload_is_reported_until_the_application_recovers(registry, kubectl, namespace):
    stage = Stage(kubectl, namespace)

    def publish(content):
        metadata = {"name": "published", "labels": {"rollbook.io/publish": "true"}}
        data = {f"{namespace}.yaml": content}
        stage.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})

    def read_status():
        found = json.loads(registry.call("GET", f"/configs/{namespace}.yaml/clients"))
        series = 'rollbook_config_delivery_problems{state="reload_failed"} '
        failed = float(registry.call("GET", "/metrics").partition(series)[2].split()[0])
        return found["delivered"], [(c["state"], c["reason"]) for c in found["clients"]], failed

    def read_events():
        events = kubectl.json(
            "get", "events", "--field-selector=involvedObject.kind=Pod", namespace=namespace
        )
        ours = [event for event in events["items"] if event["reason"].startswith("Config")]
        return [(e["type"], e["reason"], e["message"]) for e in sorted(ours, key=lambda e: e["eventTime"])]

    publish("pool: 1")
    annotations = {
        "rollbook.io/configs": f"{namespace}.yaml=app.yaml",
        "rollbook.io/configs-reload": "http://localhost:8080/reload",
    }
    container = {"name": "app", "image": IMAGE, "command": ["python", "-c", APPLICATION]}
    spec = {
        "securityContext": POD_SECURITY,
        "terminationGracePeriodSeconds": 1,
        "containers": [container | {"securityContext": SECURITY}],
    }
    stage.apply(
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "app", "annotations": annotations},
            "spec": spec,
        }
    )
    kubectl("wait", "--for=condition=Ready", "pod/app", "--timeout=120s", namespace=namespace)
    healthy = (1, [("delivered", "")], 0)
    wait_until(lambda: read_status() == healthy, what="the first delivery", seconds=60)

    publish("pool: broken")
    reason = "POST http://localhost:8080/reload returned status 500"
    wait_until(lambda: read_status() == (0, [("reload_failed", reason)], 1), what="the failure", seconds=60)
    wait_until(lambda: any(reason in event[2] for event in read_events()), what="a warning", seconds=60)
    assert read_events()[-1][:2] == ("Warning", "ConfigReloadFailed")

    publish("pool: 2")
    wait_until(lambda: read_status() == healthy, what="the recovery", seconds=60)
    wait_until(lambda: read_events()[-1][:2] == ("Normal", "ConfigDelivered"), what="an Event", seconds=60)
    print(*read_events(), sep="\n")
    assert sum(reason in event[2] for event in read_events()) == 1


@pytest.mark.timeout(900)
def test_a_rollout_stops_at_the_first_crash_and_a_good_one_reaches_all_pods(
    registry, kubectl, namespace, tmp_path
):
    stage, config, service = Stage(kubectl, namespace), f"{namespace}.yaml", "fragile"
    token = tmp_path / "token"
    token.write_text(
        kubectl("create", "token", "default", "--audience=rollbook", namespace=RELEASE_NAMESPACE)
    )

    def roll_out(content, *options):
        arguments = ["--at", registry.address, "--token-file", str(token), "config", "rollout", config]
        result = CliRunner().invoke(main, [*arguments, "-o", "json", *options], input=content)
        print(result.stderr)
        return result.exit_code, json.loads(result.stdout)

    def list_clients():
        return json.loads(registry.call("GET", f"/configs/{config}/clients"))["clients"]

    def wait_for_content(content):
        wanted = [(md5(content), "delivered", "healthy")] * 10
        wait_until(
            lambda: [(c["md5"], c["state"], c["health"]) for c in list_clients()] == wanted,
            what=f"ten healthy pods have {content!r}",
            seconds=180,
        )

    def list_restarted():
        statuses = [pod["status"] for pod in stage.pods(service)]
        return [status["podIP"] for status in statuses if status["containerStatuses"][0]["restartCount"]]

    registry.call("PUT", f"/configs/{config}", "pool: 1")
    annotations = {"rollbook.io/configs": f"{config}=app.yaml", "rollbook.io/health-check": "http:/"}
    stage.orders(
        service,
        replicas=10,
        script="fragile.py",
        annotations=annotations,
        pod_fields={"terminationGracePeriodSeconds": 5},
    )
    wait_for_content("pool: 1")
    callers = start_traffic(stage, service=service)
    confirmed = {(client["ip"], client["since"]) for client in list_clients()}

    code, result = roll_out("pool: 0")
    victim = result["failure"]["ip"]
    assert (code, result["failure"]["reason"]) == (1, "its instance turned unhealthy")
    assert [step["ips"] for step in result["steps"]] == [[victim]]
    (pod,) = (pod["metadata"]["name"] for pod in stage.pods(service) if pod["status"]["podIP"] == victim)
    assert pod in result["failure"]["client"]
    assert wait_until(list_restarted, what="the application crashes", seconds=60) == [victim]
    wait_for_content("pool: 1")
    assert {c["ip"] for c in list_clients() if (c["ip"], c["since"]) not in confirmed} == {victim}

    code, result = roll_out("pool: 2", "--pause", "2s")
    assert (code, [step["clients"] for step in result["steps"]]) == (0, [1, 2, 10])
    wait_for_content("pool: 2")
    assert list_restarted() == [victim]
    assert failed_requests(stage, callers) == []

    # A pod that is deleted during its step is replaced with another one.
    with ThreadPoolExecutor() as pool:
        running = pool.submit(roll_out, "pool: 3", "--steps", "5%,100%", "--pause", "8s")
        selected = wait_until(
            lambda: [c["name"] for c in list_clients() if c["gray"] == "beta"], what="a step", seconds=60
        )
        kubectl("delete", "pod", selected[0].partition("(")[2][:-1], "--wait=false", namespace=namespace)
        code, result = running.result()
    assert (code, [step["percent"] for step in result["steps"]]) == (0, [5, 5, 100])
