"""Tests that an installation with the chart's default values keeps its data and rejects strangers."""

import asyncio
import contextlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.network.ports import free_port
from tests.support.programs.terminal import TerminalProcess

from clusters import UnsupportedError
from clusters.tools import run, tool_env
from scenes.config_center import InstalledRegistry
from scenes.held_instances import assert_only_stable_pod_was_called, hold_instances, read_held_records
from scenes.release import RELEASE_NAMESPACE, read_login, run_cli, upgrade
from scenes.stage import wait_until

pytestmark = pytest.mark.cluster

CAPTURE = """
import socket, sys
packets = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))  # 3 selects all protocols.
with open(sys.argv[1], "wb", buffering=0) as file:
    print("capturing", flush=True)
    while True:
        file.write(packets.recv(1 << 17))
"""


@pytest.fixture
def registry(rollbook, kubectl):
    registry = InstalledRegistry(kubectl)
    registry.wait_until_ready()
    return registry


def test_a_client_needs_a_username_and_a_password_and_nothing_else(registry, kubectl):
    instance = {"serviceName": "guarded", "ip": "127.0.0.1", "port": "9", "metadata": "owner=ledger"}
    assert registry.nacos("POST", "/ns/instance", **instance)[0] == 403

    token = json.loads(registry.nacos("POST", "/auth/login", **read_login(kubectl))[1])["accessToken"]
    assert registry.nacos("POST", "/ns/instance", **instance, accessToken=token) == (200, "ok")
    assert "ledger" in registry.nacos("GET", "/ns/instance/list", serviceName="guarded", accessToken=token)[1]

    assert registry.nacos("GET", "/ns/instance/list", serviceName="guarded")[0] == 403
    assert [registry.send("GET", path)[0] for path in ("/services", "/services/guarded")] == [401, 401]


@contextlib.contextmanager
def capture_packets(cluster, file):
    """Record all packets of the registry's pod."""
    if cluster.name != "testbed":
        raise UnsupportedError("only the testbed's pods share a kernel with this test")
    pid = cluster.node_pid("rollbook-registry-0", "registry", RELEASE_NAMESPACE)
    command = ["nsenter", f"--target={pid}", "--net", sys.executable, "-c", CAPTURE, str(file)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            yield
        finally:
            process.terminate()


def test_tokens_and_configurations_are_not_readable_on_the_network(registry, stage, cluster, tmp_path):
    content, capture = "password: not-for-eavesdroppers\n", tmp_path / "packets"
    stage.wait_for_webhook()
    with capture_packets(cluster, capture):
        run_cli(stage.kubectl, "config", "put", "captured.yaml", "-n", stage.namespace, given=content)
        annotations = {"rollbook.io/nacos-client": "other", "rollbook.io/readiness-gate": "false"}
        stage.pod("app", "orders.py", annotations)
        for url in (
            "http://localhost:8849/configs/captured.yaml",
            "http://localhost:8848/nacos/v1/cs/configs?dataId=captured.yaml&group=DEFAULT_GROUP",
        ):
            assert stage.request("app", url) == (200, content)
        # A request in plaintext shows that the capture works, and marks its end.
        registry.send("GET", "/end-of-capture")
        wait_until(lambda: b"/end-of-capture" in capture.read_bytes(), what="the capture is complete")
    packets = capture.read_bytes()
    assert b"not-for-eavesdroppers" not in packets
    assert b"eyJhbGciOi" not in packets, "this is how every token starts"


async def test_the_commands_in_helms_notes_work(registry, cluster, helm, tmp_path):
    environment = tool_env(cluster)
    environment |= {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}",
        "ROLLBOOKCONFIG": str(tmp_path / "contexts.json"),
        "no_proxy": "*",
    }
    notes = helm("get", "notes", "rollbook", namespace=RELEASE_NAMESPACE)
    port = free_port()  # Port 8848 may be in use on this machine.
    notes = notes.replace("localhost:8848", f"localhost:{port}").replace(" 8848\n", f" {port}:8848\n")
    forward, show_password, log_in = re.findall(r"^  (\S.*)$", notes, re.MULTILINE)

    def start(command):
        return TerminalProcess("bash", "-c", f"exec {command}", columns=200, **environment)

    password = (await asyncio.to_thread(run, ["bash", "-c", show_password], env=environment)).stdout
    async with start(forward) as forwarding:
        await forwarding.shows("Forwarding from")
        async with start(log_in) as terminal:
            await terminal.shows("assword")
            terminal.type(password)
            await terminal.shows("Logged in")
            assert await terminal.process.wait() == 0


@pytest.mark.thorough
def test_an_upgrade_keeps_an_offline_pod_a_held_canary_and_a_database(registry, stage, helm):
    def read_secrets():
        names = ("rollbook-admin", "rollbook-generated-tls")
        return stage.kubectl.json("get", "secrets", *names, namespace=RELEASE_NAMESPACE)["items"]

    held = hold_instances(stage, stage.namespace)
    records, secrets = read_held_records(stage), read_secrets()

    upgrade(helm, "--set=logLevel=warning")
    upgrade(helm)

    assert (read_held_records(stage), read_secrets()) == (records, secrets)
    assert_only_stable_pod_was_called(stage, held)
