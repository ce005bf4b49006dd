"""Tests which CAs the operator trusts and delivers, with a fake API server and real TLS handshakes."""

import asyncio
import base64
import contextlib
import ssl
import types

import pytest
from structlog.testing import capture_logs
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.network.certificates import Authority
from tests.support.timeouts import until

from rollbook.errors import Problem
from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_common.kubernetes.trusted_cas import BUNDLE_ANNOTATION, MAX_BUNDLE_CHARS, SOURCE_ANNOTATION
from rollbook_operator import retry
from rollbook_operator.app import OperatorApp
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.settings import OperatorSettings
from rollbook_operator.trust import bundle
from rollbook_operator.trust.delivery import PATCH_WORKERS, BundleDelivery

pytestmark = pytest.mark.slow

CONFIG_MAP = "/api/v1/namespaces/rollbook/configmaps/cas"
REGISTRY_PODS = "/api/v1/namespaces/rollbook/pods"
FOLLOWER = {SOURCE_ANNOTATION: "rollbook/cas"}
NAMES = {"ca_secret": "tls", "ca_config_map": "cas", "registry_selector": "app=registry"}


class Release:
    """A TLS Secret, one replica that serves it, and a pod named ``caller`` that follows its CAs."""

    def __init__(self, kube, server, directory):
        self.kube, self.server = kube, server
        self.old, self.new = Authority(directory, "old"), Authority(directory, "new")
        self.directory = directory
        self.served = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.put_secret(self.old.secret_data())
        self.reload_replica()
        self.clear_config_map()
        server.put(make_pod("registry-0", namespace="rollbook", **self.replica("127.0.0.1")))
        server.put(make_pod("caller", annotations=FOLLOWER))

    @staticmethod
    def replica(ip):
        return {"labels": {"app": "registry"}, "annotations": {}, "status__podIP": ip}

    def put_secret(self, data):
        encoded = {
            k: base64.b64encode(v if isinstance(v, bytes) else v.encode()).decode() for k, v in data.items()
        }
        self.server.put_secret({"metadata": {"namespace": "rollbook", "name": "tls"}, "data": encoded})

    def reload_replica(self):
        """Serve the certificate that was issued last."""
        self.served.load_cert_chain(self.directory / "tls.crt", self.directory / "tls.key")

    def clear_config_map(self):
        self.server.version += 1
        self.server.objects[CONFIG_MAP] = {"metadata": {"resourceVersion": str(self.server.version)}}

    def settings(self):
        return OperatorSettings(
            registry=(f"rollbooks://127.0.0.1:{self.port}",),
            registry_ca=self.old.pem,
            pod_namespace="rollbook",
            health_port=0,
            **NAMES,
        )

    @contextlib.asynccontextmanager
    async def running(self):
        metrics = OperatorMetrics()
        delivery = BundleDelivery(self.kube, metrics, source="rollbook/cas")
        trusted = bundle.TrustedCas(self.kube, delivery, metrics, self.settings(), self.old.trusted)
        task = asyncio.create_task(trusted.keep_pods_updated())
        try:
            yield types.SimpleNamespace(trusted=trusted, delivery=delivery, metrics=metrics)
            assert not task.done()
        finally:
            task.cancel()
            await asyncio.wait([task])

    def delivered(self, name="caller"):
        return self.server.pods["shop", name]["metadata"]["annotations"].get(BUNDLE_ANNOTATION)

    async def wait_for(self, *authorities, name="caller"):
        await until(lambda: self.delivered(name) == "".join(each.pem for each in authorities))

    async def assert_stays(self, *authorities):
        await self.wait_for(*authorities)
        rounds = self.server.count("GET", CONFIG_MAP)
        await until(lambda: self.server.count("GET", CONFIG_MAP) > rounds + 2)
        assert self.delivered() == "".join(each.pem for each in authorities)


@pytest.fixture
async def release(kube, kube_server, tmp_path, monkeypatch):
    monkeypatch.setattr(bundle, "CHECK_INTERVAL", 0.02)
    monkeypatch.setattr(bundle, "CHECK_INTERVAL_DURING_CHANGE", 0.02)
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.001)
    made = Release(kube, kube_server, tmp_path)
    async with await asyncio.start_server(lambda _, w: w.close(), "127.0.0.1", 0, ssl=made.served) as replica:
        made.port = replica.sockets[0].getsockname()[1]
        yield made


@pytest.fixture
async def operator(release):
    async with release.running() as running:
        await release.wait_for(release.old)
        yield running


async def test_previous_ca_is_trusted_until_the_replica_serves_the_new_certificate(release, operator):
    release.put_secret(release.new.secret_data())
    await release.assert_stays(release.new, release.old)
    assert operator.trusted.get_tls_context().cert_store_stats()["x509"] == 2
    release.reload_replica()
    await release.wait_for(release.new)
    assert release.server.objects[CONFIG_MAP]["data"] == {"ca.crt": release.new.pem}
    assert operator.trusted.get_tls_context().cert_store_stats()["x509"] == 1


async def test_previous_ca_survives_a_change_while_no_operator_is_running(release):
    async with release.running():
        await release.wait_for(release.old)
    release.put_secret(release.new.secret_data())
    async with release.running():
        await release.assert_stays(release.new, release.old)


@pytest.mark.parametrize("gap", ["no replicas", "unreachable replica", "pods forbidden", "wrong CA"])
async def test_previous_ca_is_kept_without_evidence_that_it_is_unused(release, operator, gap):
    data = release.new.secret_data()
    if gap == "no replicas":
        release.server.delete("rollbook", "registry-0")
    elif gap == "unreachable replica":
        release.server.put(make_pod("registry-1", namespace="rollbook", **release.replica("::1")))
    elif gap == "pods forbidden":
        release.server.forbidden.add(REGISTRY_PODS)
    else:
        data = release.old.secret_data() | {"ca.crt": release.new.pem}
    release.reload_replica()
    release.put_secret(data)
    await release.assert_stays(release.new, release.old)


async def test_previous_ca_is_kept_if_its_replacement_has_expired(release, operator):
    expired = types.SimpleNamespace(pem=release.old.reissue(days=-1))
    data = release.old.secret_data() | {"ca.crt": expired.pem}
    release.reload_replica()
    release.put_secret(data)
    await release.assert_stays(expired, release.old)


async def test_clearing_the_config_map_removes_a_previous_ca_that_is_still_in_use(release, operator):
    release.put_secret(release.new.secret_data())
    await release.wait_for(release.new, release.old)
    release.clear_config_map()
    await release.assert_stays(release.new)


async def test_cas_are_delivered_while_the_config_map_is_missing(release, operator):
    del release.server.objects[CONFIG_MAP]
    release.put_secret(release.new.secret_data())
    await release.assert_stays(release.new, release.old)


@pytest.mark.parametrize("fault", ["empty", "damaged", "not ASCII", "too large"])
async def test_unusable_bundle_is_logged_and_not_delivered(release, operator, fault):
    pem = release.new.pem
    content = {
        "empty": "",
        "damaged": pem[:100] + pem[200:],
        "not ASCII": pem[:100] + "é" + pem[101:],
        "too large": pem * (MAX_BUNDLE_CHARS // len(pem) + 1),
    }[fault]
    with capture_logs() as logs:
        release.put_secret(release.new.secret_data() | {"ca.crt": content})
        await until(lambda: "ca_bundle_unusable" in [line["event"] for line in logs])
    await release.assert_stays(release.old)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_bundle_saved_on_windows_is_normalized_before_delivery(release, operator, encoding):
    content = f"# Café\n{release.new.pem}".replace("\n", "\r\n").encode(encoding)
    data = release.new.secret_data() | {"ca.crt": content}
    release.reload_replica()
    release.put_secret(data)
    await release.wait_for(release.new)


async def test_oldest_cas_are_dropped_when_the_bundle_is_full(release, operator):
    count = MAX_BUNDLE_CHARS // len(release.new.pem)
    release.put_secret(release.new.secret_data() | {"ca.crt": release.new.pem * count})
    await release.wait_for(*[release.new] * count)


async def test_only_outdated_followers_of_this_installation_are_patched(release):
    planted = FOLLOWER | {BUNDLE_ANNOTATION: release.new.pem}
    release.server.put(make_pod("planted", annotations=planted))
    release.server.put(make_pod("current", annotations=FOLLOWER | {BUNDLE_ANNOTATION: release.old.pem}))
    release.server.put(make_pod("foreign", annotations=planted | {SOURCE_ANNOTATION: "other/cas"}))
    release.server.put(make_pod("plain"))
    async with release.running():
        await release.wait_for(release.old, name="planted")
        await release.assert_stays(release.old)
    patched = [path.split("/")[-2] for method, path, _ in release.server.requests if method == "PATCH"]
    assert sorted(patched) == ["caller", "planted"]


async def test_expiry_metric_follows_the_ca_that_issued_the_certificate(release, operator):
    expiry = release.old.certificate.not_valid_after_utc.timestamp()
    others = release.old.reissue(days=-1) + release.new.reissue(days=90) + release.old.pem
    release.put_secret(release.old.secret_data() | {"ca.crt": others})
    await until(lambda: release.delivered() == others)
    assert (
        operator.metrics.collector.get_sample_value("rollbook_operator_ca_expiry_timestamp_seconds") == expiry
    )


async def test_rate_of_retries_does_not_grow_with_the_number_of_denied_pods(release, monkeypatch):
    monkeypatch.setattr("rollbook_operator.trust.delivery.RETRY_PAUSE", 3600)
    paths = [f"/api/v1/namespaces/shop/pods/denied-{number}/status" for number in range(20)]
    for path in paths:
        release.server.put(make_pod(path.split("/")[-2], annotations=FOLLOWER))
    release.server.forbidden.update(paths)
    async with release.running():
        await release.assert_stays(release.old)
        release.put_secret(release.new.secret_data())
        await release.assert_stays(release.new, release.old)
    assert sum(release.server.count("REFUSED", path) for path in paths) <= len(paths) + PATCH_WORKERS


def test_replaced_pod_is_not_mistaken_for_a_denial():
    message = 'Pod "a" is invalid: metadata.uid: Invalid value: "1": field is immutable'
    assert retry.is_pod_gone(KubeError(422, "Invalid", message))


@pytest.mark.parametrize("status", [403, 422])
async def test_failing_pod_is_retried_and_does_not_block_others(release, operator, monkeypatch, status):
    monkeypatch.setattr("rollbook_operator.trust.delivery.RETRY_PAUSE", 0)
    release.server.refusal = status
    path = "/api/v1/namespaces/shop/pods/stuck/status"
    release.server.put(make_pod("stuck", annotations=FOLLOWER))
    release.server.forbidden.add(path)
    release.server.failures["GET", "/api/v1/pods"] = [500, 410]
    release.put_secret(release.new.secret_data())
    await release.wait_for(release.new, release.old)
    await until(lambda: release.server.count("REFUSED", path) > 1)
    release.server.forbidden.clear()
    await release.wait_for(release.new, release.old, name="stuck")


async def test_bundle_that_changes_during_a_patch_is_delivered_too(release, operator):
    path = "/api/v1/namespaces/shop/pods/caller/status"
    response = release.server.slow["PATCH", path] = asyncio.Event()
    release.put_secret(release.new.secret_data())
    await release.wait_for(release.new, release.old)
    lists = release.server.count("GET", "/api/v1/pods")
    release.reload_replica()
    await until(lambda: release.server.count("GET", "/api/v1/pods") > lists)
    response.set()
    await release.wait_for(release.new)


async def test_new_pods_are_corrected_while_the_registry_is_unavailable(release, kube):
    app = OperatorApp(release.settings(), kube, health_host="127.0.0.1")
    task = asyncio.create_task(app.run_until_stopped())
    try:
        await release.wait_for(release.old)
        stale = FOLLOWER | {BUNDLE_ANNOTATION: release.new.pem}
        release.server.put(make_pod("managed", annotations=stale))
        release.server.put(make_pod("unmanaged", annotations=stale, labels={}))
        await release.wait_for(release.old, name="managed")
        await release.wait_for(release.old, name="unmanaged")
    finally:
        app.stop()
        await task


@pytest.mark.parametrize("missing", ["registry_ca", "ca_config_map", "registry_selector"])
def test_ca_secret_requires_the_related_settings(tmp_path, missing):
    given = NAMES | {"registry_ca": Authority(tmp_path).pem, missing: ""}
    with pytest.raises(Problem) as caught:
        OperatorSettings(registry=("rollbooks://registry",), **given)
    assert caught.value.field == f"--{missing.replace('_', '-')}"
