"""Tests for pods in several services, following the guide's recipe for renaming a service."""

import json

import pytest
from tests.support.timeouts import LONG_TIMEOUT

from scenes.callers import count_successes, failed_requests
from scenes.stage import wait_until

pytestmark = pytest.mark.cluster

NEW_NAME = "services.rollbook.io/checkout"
ADMIN = "services.rollbook.io/orders-admin"


@pytest.mark.timeout(900)
@pytest.mark.thorough
def test_no_requests_fail_while_a_service_is_renamed(stage, kubectl):
    def start_caller(name, service, way):
        stage.caller(name, service, way=way)
        wait_until(lambda: count_successes(stage, name), what=f"{name} reaches {service}")

    def roll_out(annotations):
        old = {pod["metadata"]["name"] for pod in stage.pods("orders")}
        patch = {"spec": {"template": {"metadata": {"annotations": annotations}}}}
        kubectl("-n", stage.namespace, "patch", "deployment/orders", "--type=merge", "-p", json.dumps(patch))
        stage.wait_for_rollout("orders")
        kubectl(
            "-n",
            stage.namespace,
            "wait",
            "--for=delete",
            *(f"pod/{n}" for n in old),
            f"--timeout={LONG_TIMEOUT}s",
        )

    def health(service):
        _, found = stage.request("new", f"http://127.0.0.1:8849/services/{service}")
        return [instance["healthy"] for instance in found["instances"]]

    stage.orders("orders", replicas=2, script="shop.py")
    stage.wait_for_rollout("orders")
    start_caller("old", "orders", "proxy")

    # These sidecars do not know about the new name, but the rollout must drain it as well.
    kubectl("-n", stage.namespace, "annotate", "pods", "-l", "app=orders", f"{NEW_NAME}=")
    start_caller("new", "checkout", "pick")
    roll_out({NEW_NAME: "", ADMIN: "9090"})
    assert failed_requests(stage, ["old", "new"]) == []
    # Nothing listens on the admin port, and that affects only its own service.
    wait_until(lambda: health("orders-admin") == [False, False], what="the port is checked")

    kubectl("-n", stage.namespace, "delete", "pod/old", "--now", "--wait=false")
    before = count_successes(stage, "new")
    roll_out({"rollbook.io/service": "checkout", NEW_NAME: None, ADMIN: None})
    assert failed_requests(stage, ["new"]) == []
    assert count_successes(stage, "new") > before
    assert (health("checkout"), health("orders")) == ([True, True], [])

    registration = {
        "apiVersion": "rollbook.io/v1alpha1",
        "kind": "ServiceRegistration",
        "metadata": {"name": "caller"},
        "spec": {
            "selector": {"matchLabels": {"role": "caller"}},
            "service": "caller",
            "ports": [{"port": 80}],
            "extraServices": [{"service": "caller-admin", "port": 81}],
        },
    }
    stage.apply(registration)
    kubectl("-n", stage.namespace, "label", "pod/new", "role=caller")
    wait_until(lambda: health("caller") == health("caller-admin") == [True], what="both register")
