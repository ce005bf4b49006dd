"""Runs the commands of the Kubernetes tutorial and the high availability guide exactly as written."""

import json
import os
import re
import shutil
import sys

import pytest
from tests.support.programs.doc_examples import ROOT, blocks, commands

from clusters.tools import run, tool_env
from rollbook_operator.core.resource_kinds import API_GROUP, ResourceKind
from scenes import etcd
from scenes.stage import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

TUTORIAL = "docs/getting-started/kubernetes.md"
HIGH_AVAILABILITY = "docs/guides/high-availability.md"
CHANGE_TOPOLOGY = "docs/guides/change-topology.md"
CLEAN_UP = "kubectl delete namespace shop"
"""The first command of the tutorial's last section."""

CLI = "kubectl -n rollbook exec deployment/rollbook-operator -- rollbook"
STATS = "kubectl -n shop exec deployment/caller -c caller -- curl -s localhost:8080/stats"


def commands_of(page):
    return [command for block in blocks(page) if block.language == "console" for command in commands(block)]


@pytest.fixture(scope="module")
def shell(cluster, images, tmp_path_factory):
    """Run a command in a directory that looks like a checkout, and return its output."""
    checkout = tmp_path_factory.mktemp("checkout")
    for name in ("Makefile", "Dockerfile", "examples", "scripts", "sdk", "tests"):
        (checkout / name).symlink_to(ROOT / name)
    shutil.copytree(ROOT / "charts", checkout / "charts")  # `make images` writes to the chart.
    env = tool_env(cluster) | {
        "CONTAINER_TOOL": f"{sys.executable} -m scenes.container_tool",
        "PYTHONPATH": os.pathsep.join(sys.path),
    }
    return lambda text: run(["bash", "-ec", text], cwd=checkout, env=env, timeout=600).stdout


@pytest.fixture(scope="module")
def tutorial(shell, cluster, kubectl):
    """Follow the tutorial and yield its commands with their output. Its last section is the teardown."""
    steps = commands_of(TUTORIAL)
    end = [step.text for step in steps].index(CLEAN_UP)
    # The tutorial starts from an empty cluster, and uninstalled releases leave their definitions behind.
    kubectl("delete", "crd", *(f"{kind.value}.{API_GROUP}" for kind in ResourceKind), "--ignore-not-found")
    try:
        yield [(step, shell(step.text)) for step in steps[:end]]
    finally:
        shell("\n".join(step.text for step in steps[end:]))


@pytest.mark.thorough
def test_the_tutorial_ends_with_a_rolling_update_without_failed_requests(tutorial, shell):
    for step, output in tutorial:
        assert set(re.findall(r'"\w+":', step.output)) <= set(re.findall(r'"\w+":', output)), step.text
    before, after = (json.loads(output) for step, output in tutorial if step.text == STATS)
    assert after["succeeded"] > before["succeeded"]
    # `rollout status` returns while the last old pod is still draining.
    wait_until(lambda: "Terminating" not in shell("kubectl -n shop get pods"), what="the old pods stop")
    assert json.loads(shell(STATS))["failed"] == 0


@pytest.mark.thorough
def test_the_high_availability_guide_keeps_the_values_the_records_and_the_traffic(tutorial, shell, cluster):
    etcd.load_etcd_image(cluster, "registry.example.com")
    shell(f"{CLI} namespace set retail --title 'Set before scaling'")
    replicas = []
    for step in commands_of(HIGH_AVAILABILITY) + commands_of(CHANGE_TOPOLOGY):
        shell(step.text)
        if step.text.startswith("helm upgrade"):
            registry = json.loads(shell("kubectl -n rollbook get statefulset/rollbook-registry -o json"))
            replicas.append(registry["status"]["readyReplicas"])
            image = registry["spec"]["template"]["spec"]["containers"][0]["image"]
            assert image.startswith("registry.example.com/")
    assert replicas == [1, 3, 3, 1, 1, 1, 1]
    assert "Set before scaling" in shell(f"{CLI} namespace get")
    assert json.loads(shell(STATS))["failed"] == 0
