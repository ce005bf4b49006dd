"""Tests that the registry's CA can change without recreating pods or causing calls to fail."""

import base64
import contextlib
import json
import os
import ssl
import subprocess
import sys
import time

import pytest
from tests.support.network.certificates import Authority
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT

from rollbook_common.kubernetes.trusted_cas import BUNDLE_ANNOTATION, SOURCE_ANNOTATION, is_issued_by
from scenes import etcd
from scenes.callers import failed_requests, start_traffic
from scenes.cert_manager import cert_manager
from scenes.config_center import PASSWORD
from scenes.release import CHART, RELEASE_NAMESPACE, installed, upgrade
from scenes.stage import Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]

HOST = f"rollbook.{RELEASE_NAMESPACE}.svc"
OWN_SECRET = "--set=tls.existingSecret=rollbook-tls"
REGISTRY = "statefulset/rollbook-registry"
OPERATOR = "deployment/rollbook-operator"
SIDECAR_CA = "/var/run/secrets/rollbook/ca.crt"

PROMPTLY = 30
"""Less than a kubelet's periodic sync, so a wait this short shows that the operator caused the update."""


class Shop:
    """A release with TLS, and a namespace in which two pods call the service `orders` continuously."""

    def __init__(self, cluster, kubectl, helm, namespace, stack):
        self.cluster, self.kubectl, self.helm, self.stack = cluster, kubectl, helm, stack
        self.release, self.here = kubectl.within(RELEASE_NAMESPACE), kubectl.within(namespace)
        self.stage = Stage(kubectl, namespace)
        self.secrets = set()
        kubectl.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": RELEASE_NAMESPACE}})

    def put_secret(self, name, data):
        if name not in self.secrets:
            self.secrets.add(name)
            self.stack.callback(self.release, "delete", "secret", name)
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data}
        self.kubectl.apply(secret, namespace=RELEASE_NAMESPACE)

    def start(self, *options):
        self.stack.enter_context(installed(self.helm, *options))
        self.stack.callback(self.here, "delete", "deployments,pods", "--all", "--grace-period=1")
        self.stage.wait_for_webhook()
        self.stage.orders("orders", replicas=1, script="shop.py")
        self.stage.wait_for_rollout("orders")
        self.callers = start_traffic(self.stage)
        self.first_pods = [*self.callers, self.stage.pods("orders")[0]["metadata"]["name"]]

    def stored_cas(self):
        return self.release.json("get", "configmap", "rollbook-trusted-cas").get("data", {}).get("ca.crt", "")

    def wait_for_cas(self, *pems, seconds=PROMPTLY):
        """Wait until the sidecars' files contain exactly these CAs."""
        for pod in self.first_pods:
            read = ("exec", pod, "-c", "rollbook-sidecar", "--", "cat", SIDECAR_CA)
            wait_until(
                lambda read=read: self.here(*read).split() == "".join(pems).split(),
                what=f"{pod} trusts {len(pems)} CAs",
                seconds=seconds,
            )

    def health(self, pod):
        return self.stage.request(pod, "http://localhost:8849/healthz")[1]

    def restart(self, workload):
        self.release("rollout", "restart", workload)
        self.release("rollout", "status", workload, "--timeout=300s", timeout=330)

    def assert_working(self):
        """Check that a new pod can register, and that the original sidecars are notified of it."""
        replicas = len(self.stage.pods("orders")) + 1
        self.here("scale", "deployment/orders", f"--replicas={replicas}")
        self.stage.wait_for_rollout("orders")
        ips = self.stage.ips("orders")

        def sees_all_instances(pod):
            _, found = self.stage.request(pod, "http://localhost:8849/services/orders")
            return {each["ip"] for each in found.get("instances", ()) if each["healthy"]} == ips

        for pod in {*self.first_pods, *(pod["metadata"]["name"] for pod in self.stage.pods("orders"))}:
            wait_until(lambda pod=pod: sees_all_instances(pod), what=f"{pod} sees {ips}", seconds=PROMPTLY)
            assert self.health(pod)["connected"]
        self.release("exec", OPERATOR, "--", "rollbook", "get")
        assert failed_requests(self.stage, self.callers) == []
        for name in self.first_pods:
            statuses = self.here.json("get", "pod", name)["status"]["initContainerStatuses"]
            assert [status["restartCount"] for status in statuses] == [0]

    def doctor(self):
        """Return the findings of `rollbook doctor --cluster` about the trusted CAs."""
        ip = self.release.json("get", "service", "rollbook")["spec"]["clusterIP"]
        command = [sys.executable, "-m", "rollbook_cli", "doctor", f"--at=https://{ip}:8848", "-o", "json"]
        command += ["--cluster", f"--kubeconfig={self.cluster.kubeconfig}"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return [each for each in json.loads(done.stdout) if each["subject"] == "trusted CAs"]


@pytest.fixture
def shop(cluster, images, kubectl, helm, namespace):
    kubectl.require_routes()
    with contextlib.ExitStack() as stack:
        yield Shop(cluster, kubectl, helm, namespace, stack)


@pytest.fixture
def authorities(tmp_path):
    return [Authority(tmp_path, name) for name in ("first", "second", "third")]


@pytest.mark.thorough
def test_running_pods_follow_a_change_of_ca(shop, authorities):
    first, second, third = authorities
    shop.put_secret("rollbook-tls", first.secret_data(HOST))
    shop.start(OWN_SECRET)
    assert [finding["level"] for finding in shop.doctor()] == ["ok"]

    # Replace the certificate and its CA together, and restart the registry without a pause.
    shop.put_secret("rollbook-tls", second.secret_data(HOST))
    shop.restart(REGISTRY)
    shop.assert_working()
    shop.wait_for_cas(second.pem)

    # The registry cannot load a certificate with the wrong key, so it still depends on the previous CA.
    wrong_key = first.secret_data(HOST)["tls.key"]
    shop.put_secret("rollbook-tls", third.secret_data(HOST) | {"tls.key": wrong_key})
    shop.wait_for_cas(third.pem, second.pem)
    shop.restart(OPERATOR)
    shop.assert_working()
    (finding,) = shop.doctor()
    assert (finding["level"], finding["detail"].endswith("does not match tls.key")) == ("error", True)

    # The command from the guide removes the previous CA anyway.
    shop.release("patch", "configmap", "rollbook-trusted-cas", "-p", '{"data":null}')
    shop.wait_for_cas(third.pem)


@pytest.mark.thorough
def test_pods_cannot_choose_cas_and_debug_copies_receive_them(shop, authorities):
    first, planted, _ = authorities
    shop.put_secret("rollbook-tls", first.secret_data(HOST))
    shop.start(OWN_SECRET)
    caller = shop.callers[0]

    def annotations(pod):
        return shop.here.json("get", "pod", pod)["metadata"]["annotations"]

    shop.here("annotate", "--overwrite", "pod", caller, f"{BUNDLE_ANNOTATION}={planted.pem}")
    wait_until(lambda: annotations(caller)[BUNDLE_ANNOTATION] == first.pem, what="a revert", seconds=PROMPTLY)
    assert shop.stored_cas() == first.pem

    shop.here("debug", caller, "--copy-to=copy", f"--set-image=app={shop.stage.image}")
    shop.here("wait", "--for=condition=Ready", "pod/copy", "--timeout=120s")
    assert annotations("copy")[SOURCE_ANNOTATION] == f"{RELEASE_NAMESPACE}/rollbook-trusted-cas"
    wait_until(lambda: shop.health("copy")["connected"], what="the copy connects", seconds=PROMPTLY)


@pytest.mark.thorough
def test_production_values_with_three_replicas_follow_a_change_of_ca(shop, authorities):
    first, second, third = authorities
    etcd.load_etcd_image(shop.cluster)
    shop.put_secret("rollbook-admin", {"password": PASSWORD})
    shop.put_secret("rollbook-keys", {"keys": base64.b64encode(os.urandom(32)).decode()})
    shop.put_secret("rollbook-tls", first.secret_data(HOST))
    shop.put_secret("other-tls", third.secret_data(HOST))
    values = [*(f"--values={CHART}/values-{name}.yaml" for name in ("production", "ha")), *etcd.SLOW_DISK]
    shop.start(*values, OWN_SECRET)

    # One replica restarts with the new certificate, while the others reload it when their kubelet gets to it.
    shop.put_secret("rollbook-tls", second.secret_data(HOST))
    shop.release("delete", "pod", "rollbook-registry-1")
    shop.assert_working()
    shop.wait_for_cas(second.pem, seconds=LONG_TIMEOUT)

    # Switching to another Secret replaces the operator and every replica.
    upgrade(shop.helm, *values, "--set=tls.existingSecret=other-tls")
    shop.release("rollout", "status", REGISTRY, "--timeout=300s", timeout=330)
    shop.assert_working()
    shop.wait_for_cas(third.pem)
    assert [finding["level"] for finding in shop.doctor()] == ["ok"]
    shop.helm("test", "rollbook", namespace=RELEASE_NAMESPACE)


@pytest.mark.thorough
@pytest.mark.parametrize("issuer", ["self-signed", "ca"])
def test_cert_manager_renews_both_certificates_and_their_ca(shop, issuer):
    manager = shop.stack.enter_context(cert_manager(shop.cluster, RELEASE_NAMESPACE))
    (manager.ca_issuer if issuer == "ca" else manager.self_signed_issuer)(issuer)
    shop.start(f"--set=tls.certManager.issuer={issuer},webhook.tls.certManager.issuer={issuer}")
    assert [finding["level"] for finding in shop.doctor()] == ["ok"]
    before = manager.secret("rollbook-registry")["ca.crt"]
    if issuer == "ca":
        manager.renew(issuer)
    renewed, webhook = manager.renew("rollbook-registry"), manager.renew("rollbook-webhook")
    assert not is_issued_by([renewed["tls.crt"]], [before], time.time())

    # The kubelet updates Secret volumes with a delay, so the new pod usually sees the old certificate.
    shop.assert_working()
    shop.restart(REGISTRY)
    shop.assert_working()
    shop.wait_for_cas(renewed["ca.crt"])

    ip = shop.release.json("get", "service", "rollbook-webhook")["spec"]["clusterIP"]

    def injects_with_the_new_certificate():
        served = ssl.get_server_certificate((ip, 443), timeout=TIMEOUT)
        assert shop.stage.is_injecting()
        return served.split() == webhook["tls.crt"].split()

    wait_until(injects_with_the_new_certificate, what="the webhook serves its new certificate")
    shop.assert_working()
    assert [finding["level"] for finding in shop.doctor()] == ["ok"]
