"""The previous release of Rollbook, and the data that must survive an upgrade from it."""

import json
import re

import yaml

from clusters.api import ClusterError
from clusters.recipe import BASE_IMAGE
from clusters.session import build_project_images
from clusters.tools import CommandError, run
from scenes.config_center import yaml_of_size
from scenes.release import ROOT

ALICE = {"username": "alice", "password": "correct-horse"}
ORDERS = "/configs/orders.yaml"
STORED = (
    *(ORDERS, f"{ORDERS}?tag=blue", f"{ORDERS}/history/1"),
    *("/configs/large.yaml", "/configs/deleted.yaml/history/1", "/users"),
)
"""Requests whose responses must be the same before and after the upgrade."""


def build_revision(cluster, revision, directory):
    """Load the images of a Git revision into the node, tagged with that revision, and return its chart."""
    archive = directory / "sources.tar"
    try:
        # With the file modes of a checkout, image builds can reuse the layers that install dependencies.
        run(["git", "-c", "tar.umask=user", "archive", f"--output={archive}", revision], cwd=ROOT)
    except CommandError as error:
        raise ClusterError(f"{error}\nIn a shallow clone, run `git fetch --unshallow` first.") from None
    run(["tar", "--extract", f"--file={archive}"], cwd=directory)
    if cluster.name == "testbed":
        _use_current_base(directory / "Dockerfile")
    build_project_images(cluster, directory, revision)
    return directory / "charts/rollbook"


def _use_current_base(dockerfile):
    """Make a Dockerfile use the only base image that the testbed has."""
    dockerfile.write_text(re.sub(r"python:3\S+", BASE_IMAGE, dockerfile.read_text()))


def read_advice(rejection):
    """Return the output of a rejected upgrade, in which Helm 4 has escaped the line breaks."""
    return str(rejection).replace("\\n", "\n")


def save_advised_values(rejection, directory):
    """Save the values that a rejected upgrade has printed, and return the option that passes them to Helm."""
    (values,) = re.findall(r"^  (\{.*\})$", read_advice(rejection), re.MULTILINE)
    (directory / "advised.yaml").write_text(values)
    return f"--values={directory / 'advised.yaml'}"


def read_advised_rules(advice):
    """Return the Helm option that sets the namespace rules which the setup Job or `doctor` has printed."""
    (rules,) = re.findall(
        r"(?:use the rules|Set kubernetesNamespaces to) (\[.*?\])", " ".join(advice.split())
    )
    return f"--set-json=kubernetesNamespaces={json.dumps(yaml.safe_load(rules))}"


def store_data(registry):
    registry.call("PUT", "/users/alice", json.dumps({"password": ALICE["password"]}))
    role = {"users": ["alice"], "grants": [{"access": "write", "data_id": "orders*"}]}
    registry.call("PUT", "/roles/orders-team", json.dumps(role))
    for content in ("pool: 10\n", "pool: 20\ngreeting: 你好\n"):
        registry.call("PUT", ORDERS, content)
    registry.call("PUT", f"{ORDERS}/gray/tag_blue", "pool: 30\n")
    registry.call("PUT", "/configs/large.yaml", yaml_of_size(150_000, 1))
    registry.call("PUT", "/configs/deleted.yaml", "obsolete: true\n")
    registry.call("DELETE", "/configs/deleted.yaml")
    instance = {"ip": "127.0.0.1", "port": 9100, "ephemeral": False}
    registry.call("POST", "/services/printers/instances", json.dumps(instance))


def image_tags(pods, prefix="rollbook"):
    """Return the image tags of the running pods' containers whose names start with `prefix`."""
    return {
        container["image"].rpartition(":")[2]
        for pod in pods
        if "deletionTimestamp" not in pod["metadata"]
        for container in (*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"])
        if container["name"].startswith(prefix)
    }
