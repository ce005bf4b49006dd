"""A configuration that does not reach its application shows up in an Event, a metric and the client list."""

import json

import pytest
from tests.support.timeouts import LONG_TIMEOUT

from scenes.config_center import config_center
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
    kubectl("wait", "--for=condition=Ready", "pod/app", f"--timeout={LONG_TIMEOUT}s", namespace=namespace)
    healthy = (1, [("delivered", "")], 0)
    wait_until(lambda: read_status() == healthy, what="the first delivery")

    publish("pool: broken")
    reason = "POST http://localhost:8080/reload returned status 500"
    wait_until(lambda: read_status() == (0, [("reload_failed", reason)], 1), what="the failure")
    wait_until(lambda: any(reason in event[2] for event in read_events()), what="a warning")
    assert read_events()[-1][:2] == ("Warning", "ConfigReloadFailed")

    publish("pool: 2")
    wait_until(lambda: read_status() == healthy, what="the recovery")
    wait_until(lambda: read_events()[-1][:2] == ("Normal", "ConfigDelivered"), what="an Event")
    print(*read_events(), sep="\n")
    assert sum(reason in event[2] for event in read_events()) == 1
