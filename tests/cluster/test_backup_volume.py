"""Tests that the backup volume survives upgrades and rollbacks, and does not make them fail."""

import asyncio
import base64
import contextlib
import json
import shutil
import ssl
from unittest.mock import Mock

import pytest
import yaml
from tests.support.network.certificates import Authority

from clusters import Helm, until
from rollbook_common.program.health_server import serve_app
from rollbook_operator.webhook.admission_review import WebhookMetrics, create_webhook_app
from scenes.release import CHART

pytestmark = pytest.mark.thorough

CLAIM = "persistentvolumeclaim/rollbook-backups"
TEMPLATES = {"backups-persistentvolumeclaim.yaml", "backups-service.yaml"}


class ClaimRelease:
    """A release that contains only the backup claim and Service, with a storage class of its own."""

    def __init__(self, helm, kubectl, namespace, directory):
        self._helm, self._namespace = helm, namespace
        self.kubectl = kubectl.within(namespace)
        self.enabled = f"--set=backups.enabled=true,backups.persistence.storageClass={namespace}"
        self.chart = shutil.copytree(CHART, directory / "chart")
        for path in (self.chart / "templates").rglob("*.*"):
            if path.suffix != ".tpl" and path.name not in TEMPLATES:
                path.unlink()

    def helm(self, command, *arguments):
        return self._helm(command, "rollbook", *map(str, arguments), namespace=self._namespace)

    def upgrade(self, *options):
        self.helm("upgrade", self.chart, "--install", "--reset-values", *options)

    def install(self):
        self.upgrade(self.enabled, "--no-hooks")
        self.kubectl("wait", CLAIM, "--for=jsonpath={.status.phase}=Bound", "--timeout=120s")
        self._uid = self.kubectl.json("get", CLAIM)["metadata"]["uid"]

    @contextlib.contextmanager
    def webhook(self, client_config):
        """Register the chart's webhook entry for the claim, and wait until the API server calls it."""
        only = "--show-only=templates/webhook-mutatingwebhookconfiguration.yaml"
        rendered = self.helm("template", CHART, only)
        configuration = yaml.safe_load(rendered)
        configuration["webhooks"] = [configuration["webhooks"][-1] | {"clientConfig": client_config}]
        self.kubectl.apply(configuration)
        try:
            until(lambda: self.resize("1Gi", "--dry-run=server", check=False), 30, "the webhook is called")
            yield
        finally:
            self.kubectl("delete", configuration["kind"], configuration["metadata"]["name"])

    def resize(self, size, *options, check=True):
        patch = {"spec": {"resources": {"requests": {"storage": size}}}}
        return self.kubectl("patch", CLAIM, "-p", json.dumps(patch), *options, check=check)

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


@pytest.fixture
async def client_config(control_cluster, tmp_path):
    """Serve the webhook on this machine, and return the `clientConfig` that reaches it."""
    if control_cluster.name != "testbed":
        pytest.skip("the API server must run on this machine")
    authority = Authority(tmp_path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*authority.issue("127.0.0.1"))
    app = create_webhook_app(Mock(), WebhookMetrics(), Mock(), Mock())
    async with serve_app(app, port=0, host="127.0.0.1", ssl_context=context) as port:
        bundle = base64.b64encode(authority.pem.encode()).decode()
        yield {"url": f"https://127.0.0.1:{port}/mutate", "caBundle": bundle}


@pytest.fixture(params=["helm3", "helm"])
def release(request, control_cluster, kubectl, namespace, tmp_path):
    with expandable_volume(kubectl, namespace):
        yield ClaimRelease(Helm(control_cluster, request.param), kubectl, namespace, tmp_path)


async def test_an_expanded_claim_allows_rollbacks_and_a_larger_value(release, client_config):
    def scenario():
        release.install()
        with release.webhook(client_config):
            release.resize("12Gi")
            release.helm("rollback", 1)
            release.check_claim("12Gi")
            release.resize("32Gi")
            # The volume has not grown, so Kubernetes lets us retry with a lower request.
            release.resize("16Gi")
            release.helm("rollback", 1)
            release.check_claim("16Gi")
            release.resize("20Gi")
            release.upgrade(release.enabled, "--set=backups.persistence.size=24Gi")
            release.helm("rollback", 1)
            release.check_claim("24Gi")

    await asyncio.to_thread(scenario)


def test_disabling_backups_and_upgrading_an_expanded_claim_need_no_webhook(release):
    release.install()
    release.upgrade()
    release.helm("rollback", 1)
    release.resize("16Gi")
    release.upgrade(release.enabled)
    release.check_claim("16Gi")
