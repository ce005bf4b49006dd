"""Tests for pods that pass their readiness probe although the sidecar cannot connect to their port."""

import pytest

from scenes.release import run_cli
from scenes.stage import wait_until

pytestmark = pytest.mark.cluster

# The readiness probe uses port 8080. Nothing listens on port 9000.
APPLICATION = """
import os, runpy, socket
own_address = socket.create_server((os.environ["POD_IP"], 9001))
behind_mesh_proxy = socket.create_server(("127.0.0.1", 9002))
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("", 9003))
runpy.run_path("/scripts/orders.py")
"""


@pytest.mark.timeout(900)
@pytest.mark.thorough
def test_only_the_port_on_which_nothing_listens_becomes_unhealthy(stage, kubectl):
    def health():
        _, found = stage.request("caller", "http://127.0.0.1:8849/services/orders")
        return {instance["port"]: instance["healthy"] for instance in found.get("instances", [])}

    stage.wait_for_webhook()
    ports = {"rollbook.io/port": "wrong=9000,own=9001,mesh=9002,udp=9003"}
    stage.orders("orders", replicas=1, annotations=ports, command=["python", "-c", APPLICATION])
    stage.caller("caller", "orders")
    stage.wait_for_rollout("orders")

    def explain():
        return " ".join(run_cli(kubectl, "explain", "orders", "-n", stage.namespace).split())

    expected = {9000: False, 9001: True, 9002: True, 9003: True}
    wait_until(lambda: health() == expected, what="only the wrong port is unhealthy")
    assert "health check is failing (nothing is listening on port 9000)" in explain()
    assert health() == expected
