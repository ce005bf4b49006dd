"""Tests that the backup volume survives upgrades and rollbacks, and does not make them fail."""

from __future__ import annotations

import contextlib
import json
import shutil

import pytest

from clusters import Helm
from scenes.release import CHART

CLAIM = "persistentvolumeclaim/rollbook-backups"
TEMPLATE = "templates/backups-persistentvolumeclaim.yaml"


class ClaimRelease:
    """A release of the chart that contains only the backup claim, with a storage class of its own."""

    def __init__(self, helm, kubectl, namespace, directory):
        self._helm, self._namespace = helm, namespace
        self.kubectl = kubectl.within(namespace)
        self.enabled = f"--set=backups.enabled=true,backups.persistence.storageClass={namespace}"
        self.chart = shutil.copytree(CHART, directory / "chart")
        for path in (self.chart / "templates").rglob("*.*"):
            if path.suffix != ".tpl" and path != self.chart / TEMPLATE:
                path.unlink()

    def helm(self, command, *arguments):
        return self._helm(command, "rollbook", *map(str, arguments), namespace=self._namespace)

    def upgrade(self, *options):
        self.helm("upgrade", self.chart, "--install", "--reset-values", *options)

    def install(self):
        self.upgrade(self.enabled)
        self.kubectl("wait", CLAIM, "--for=jsonpath={.status.phase}=Bound", "--timeout=120s")
        self._uid = self.kubectl.json("get", CLAIM)["metadata"]["uid"]

    def expand(self, size):
        self.kubectl(
            "patch", CLAIM, "-p", json.dumps({"spec": {"resources": {"requests": {"storage": size}}}})
        )

    def check_claim(self, size):
        claim = self.kubectl.json("get", CLAIM)
        assert (claim["metadata"]["uid"], claim["metadata"].get("deletionTimestamp")) == (self._uid, None)
        assert claim["spec"]["resources"]["requests"]["storage"] == size


@contextlib.contextmanager
def expandable_volume(kubectl, name):
    driver = "test.rollbook.io"
    storage_class = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name}}
    spec = {
        "storageClassName": name,
        "capacity": {"storage": "8Gi"},
        "accessModes": ["ReadWriteOnce"],
        "csi": {"driver": driver, "volumeHandle": name},
    }
    kubectl.apply(
        storage_class | {"provisioner": driver, "allowVolumeExpansion": True},
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec},
    )
    try:
        yield
    finally:
        kubectl("delete", "storageclass,persistentvolume", name, "--wait=false")


@pytest.fixture(params=["helm3", "helm"])
def release(request, control_cluster, kubectl, namespace, tmp_path):
    with expandable_volume(kubectl, namespace):
        yield ClaimRelease(Helm(control_cluster, request.param), kubectl, namespace, tmp_path)


def test_an_expanded_claim_allows_rollbacks_upgrades_and_a_new_installation(release):
    release.install()
    release.upgrade(release.enabled)
    release.expand("16Gi")
    release.helm("rollback", 1)
    release.upgrade(release.enabled)
    release.helm("uninstall")
    release.upgrade(release.enabled)
    release.check_claim("16Gi")


def test_an_upgrade_that_expands_the_claim_can_be_rolled_back(release):
    release.install()
    release.upgrade(release.enabled, "--set=backups.persistence.size=16Gi")
    release.helm("rollback", 1)
    release.check_claim("16Gi")


def test_an_upgrade_that_disables_backups_can_be_rolled_back(release):
    release.install()
    release.upgrade()
    release.helm("rollback", 1)
    release.check_claim("8Gi")


def test_the_hook_does_not_wait_for_a_claim_that_binds_only_once_it_has_a_pod(release):
    release.upgrade(
        "--set=backups.enabled=true,backups.persistence.storageClass=late", "--wait", "--timeout=60s"
    )
    assert release.kubectl.json("get", CLAIM)["status"]["phase"] == "Pending"


def test_a_claim_in_the_manifest_of_an_older_chart_can_be_disabled_and_expanded(release):
    template = release.chart / TEMPLATE
    template.write_text(release.helm("template", release.chart, release.enabled))
    assert "helm.sh/hook" not in template.read_text()
    release.install()
    shutil.copy(CHART / TEMPLATE, template)
    release.upgrade()
    release.helm("rollback", 1)
    release.expand("16Gi")
    release.upgrade(release.enabled)
    release.check_claim("16Gi")
