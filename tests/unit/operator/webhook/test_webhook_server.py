"""Tests for the webhook server over real TLS, with its Secret and configuration in a fake API server."""

import asyncio
import base64
import contextlib
import dataclasses
import datetime as dt
import ssl

import aiohttp
import pytest
from kubernetes.aio.client import Configuration
from tests.support.kubernetes.fake_token_api import Key
from tests.support.network.certificates import Authority, strict_client_context
from tests.support.programs.manual_clock import ManualClock

from rollbook.errors import Problem
from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_operator.core.certificates import CertificateBundle
from rollbook_operator.webhook import app as webhook_app
from rollbook_operator.webhook import certificate_manager, certificate_rules
from rollbook_operator.webhook.app import WebhookApp
from rollbook_operator.webhook.core.sidecar_resources import ResourcePolicies
from rollbook_operator.webhook.quota_watch import NamespacePolicies
from rollbook_operator.webhook.settings import WebhookSettings

pytestmark = pytest.mark.slow

SECRET = "/api/v1/namespaces/rollbook/secrets/rollbook-webhook-tls"
CONFIGURATION = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/rollbook-webhook"
NAME = "rollbook-webhook.rollbook.svc"
START = dt.datetime.now(dt.UTC)


@pytest.fixture
def clock():
    return ManualClock(START)


@pytest.fixture
def configuration(kube_server):
    kube_server.objects[CONFIGURATION] = {
        "metadata": {"name": "rollbook-webhook", "resourceVersion": "1"},
        "webhooks": [
            {"name": "inject.rollbook.io", "clientConfig": {"service": {"name": "rollbook-webhook"}}}
        ],
    }


def bundle_of(kube_server):
    config = kube_server.objects[CONFIGURATION]["webhooks"][0]["clientConfig"]
    assert config["service"] == {"name": "rollbook-webhook"}
    return base64.b64decode(config["caBundle"])


@contextlib.asynccontextmanager
async def running(kube, clock, **settings):
    given = {"sidecar_registry": "rollbook:7848", **settings}
    chosen = WebhookSettings(
        sidecar_image="sidecar:dev", pod_namespace="rollbook", https_port=0, health_port=0, **given
    )
    webhook = WebhookApp(chosen, kube, host="127.0.0.1", now=clock)
    task = asyncio.create_task(webhook.run_until_stopped())
    await webhook.started.wait()
    try:
        yield webhook
    finally:
        webhook.stop()
        await task


async def post_review(webhook, kube_server, body):
    """Call the webhook like the API server does, verifying the Service name against the CA bundle."""
    context = strict_client_context(bundle_of(kube_server).decode())
    async with (
        aiohttp.ClientSession() as http,
        http.post(
            f"https://127.0.0.1:{webhook.port}/mutate", json=body, ssl=context, server_hostname=NAME
        ) as response,
    ):
        # Otherwise, the API server would keep calling a terminating pod that has the previous settings.
        assert response.status != 200 or response.headers["Connection"] == "close"
        return response.status, await response.json(content_type=None)


async def probe(webhook, path):
    async with (
        aiohttp.ClientSession() as http,
        http.get(f"http://127.0.0.1:{webhook.health_port}{path}") as response,
    ):
        return response.status, await response.text()


def review(pod, **more):
    request = {
        "uid": "r-1",
        "kind": {"group": "", "version": "v1", "kind": "Pod"},
        "operation": "CREATE",
        "namespace": "shop",
        "object": pod,
        **more,
    }
    return {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": request}


async def test_review_is_served_with_a_trusted_certificate(
    kube, kube_server, configuration, clock, pod, eventually, decode_patch
):
    async with running(kube, clock) as webhook:
        await eventually(lambda: webhook.certificate_manager.trusted)
        status, answer = await post_review(webhook, kube_server, review(pod()))
        assert status == 200
        assert answer["apiVersion"] == "admission.k8s.io/v1"
        assert (answer["response"]["uid"], answer["response"]["allowed"]) == ("r-1", True)
        patch = decode_patch(answer["response"])
        assert any(op["path"] == "/spec/initContainers" for op in patch)
        secrets = set()
        for _ in range(2):
            _, answer = await post_review(webhook, kube_server, review(pod(), dryRun=True))
            (op,) = [o for o in decode_patch(answer["response"]) if o["path"] == "/spec/initContainers"]
            secrets |= {e["value"] for e in op["value"][0]["env"] if e["name"] == "ROLLBOOK_DRAIN_SECRET"}
        assert len(secrets) == 2
        assert all(len(s) == 32 for s in secrets)
        _, metrics = await probe(webhook, "/metrics")
        assert 'rollbook_webhook_reviews_total{reason="injected"} 3.0' in metrics


async def test_each_pod_receives_the_current_registry_ca(
    kube, kube_server, configuration, clock, pod, eventually, decode_patch, tmp_path
):
    file = tmp_path / "ca.crt"
    settings = {"sidecar_registry": "rollbooks://rollbook:7848", "sidecar_registry_ca": file}
    with pytest.raises(Problem, match=r"--sidecar-registry-ca: .*No such file"):
        WebhookSettings(sidecar_image="x", **settings)
    async with contextlib.AsyncExitStack() as stack:
        webhook = None
        for name in ("first", "second"):
            authority = Authority(tmp_path, name)
            file.write_text(f"# {name}\n{authority.pem}")
            webhook = webhook or await stack.enter_async_context(running(kube, clock, **settings))
            await eventually(lambda made=webhook: made.certificate_manager.trusted)
            _, answer = await post_review(webhook, kube_server, review(pod()))
            (op,) = [o for o in decode_patch(answer["response"]) if o["path"] == "/spec/initContainers"]
            variables = {e["name"]: e.get("value") for e in op["value"][0]["env"]}
            assert variables["ROLLBOOK_REGISTRY"] == "rollbooks://rollbook:7848"
            assert variables["ROLLBOOK_REGISTRY_CA"] == authority.pem


async def test_a_rejection_is_in_the_response(kube, kube_server, configuration, clock, pod, eventually):
    bad = pod()
    bad["metadata"]["annotations"]["rollbook.io/linger"] = "long"
    async with running(kube, clock) as webhook:
        await eventually(lambda: webhook.certificate_manager.trusted)
        _, answer = await post_review(webhook, kube_server, review(bad))
        bad["metadata"]["annotations"] = {"rollbook.io/linger": "long", "rollbook.io/namespace": "a " * 90}
        _, unaffected = await post_review(webhook, kube_server, review(bad))
    assert answer["response"]["allowed"] is False
    assert "patch" not in answer["response"]
    assert "invalid annotation rollbook.io/linger 'long'" in answer["response"]["status"]["message"]
    assert unaffected["response"]["allowed"] is True
    assert [len(w) <= 256 for w in unaffected["response"]["warnings"]] == [True, True]


async def test_other_operations_and_invalid_pods_are_allowed(
    kube, kube_server, configuration, clock, pod, eventually
):
    odd = pod(spec__containers="not a list")
    async with running(kube, clock) as webhook:
        await eventually(lambda: webhook.certificate_manager.trusted)
        for body in (review(pod(), operation="UPDATE"), review(None), review(odd)):
            status, answer = await post_review(webhook, kube_server, body)
            assert (status, answer["response"]["allowed"]) == (200, True)
            assert "patch" not in answer["response"]


async def test_oversized_pod_gets_no_sidecar(kube, kube_server, configuration, clock, pod, eventually):
    large = pod()
    large["spec"]["containers"][0]["args"] = ["x" * 1_400_000]
    async with running(kube, clock) as webhook:
        await eventually(lambda: webhook.certificate_manager.trusted)
        _, answer = await post_review(webhook, kube_server, review(large))
    assert (answer["response"]["allowed"], "patch" in answer["response"]) == (True, False)
    assert "object size limit" in answer["response"]["warnings"][0]


async def test_review_applies_namespace_policies(
    kube, kube_server, configuration, clock, pod, eventually, decode_patch, monkeypatch
):
    limits = [{"type": "Container", "max": {"memory": "1Mi"}}]
    known = {"shop": ResourcePolicies(limit_ranges=({"spec": {"limits": limits}},))}
    monkeypatch.setattr(NamespacePolicies, "get_policies", lambda _, namespace: known[namespace])
    async with running(kube, clock) as webhook:
        await eventually(lambda: webhook.certificate_manager.trusted)
        _, answer = await post_review(webhook, kube_server, review(pod()))
    (why,) = [op for op in decode_patch(answer["response"]) if "no-sidecar" in op["path"]]
    assert "a LimitRange leaves only 1Mi; the operator will register the pod" in why["value"]
    assert answer["response"]["warnings"] == [f"rollbook: {why['value']}"]


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ([], "apiVersion"),
        ({"apiVersion": "admission.k8s.io/v1beta1"}, "apiVersion"),
        ({"apiVersion": "admission.k8s.io/v1"}, "request"),
        ({"apiVersion": "admission.k8s.io/v1", "request": {}}, "request.uid"),
    ],
)
async def test_invalid_review_names_the_field(
    kube, kube_server, configuration, clock, eventually, body, field
):
    async with running(kube, clock) as webhook:
        await eventually(lambda: webhook.certificate_manager.trusted)
        status, problem = await post_review(webhook, kube_server, body)
    assert (status, problem["code"], problem["field"]) == (400, "bad_value", field)


async def test_webhook_is_ready_when_the_configuration_has_its_ca(
    kube, kube_server, clock, eventually, monkeypatch
):
    monkeypatch.setattr(certificate_manager.retry, "FIRST_DELAY", 0.01)
    async with running(kube, clock) as webhook:
        await eventually(lambda: kube_server.count("GET", CONFIGURATION) >= 2)
        assert (await probe(webhook, "/readyz"))[0] == 503
        assert (await probe(webhook, "/healthz"))[0] == 200
        kube_server.objects[CONFIGURATION] = {
            "metadata": {"name": "rollbook-webhook", "resourceVersion": "1"},
            "webhooks": [{"name": "x", "clientConfig": {"service": {"name": "rollbook-webhook"}}}],
        }
        await eventually(lambda: webhook.certificate_manager.trusted)
        assert (await probe(webhook, "/readyz"))[0] == 200


async def test_replicas_share_one_certificate(kube, kube_server, configuration, clock, eventually):
    async with running(kube, clock) as manager, running(kube, clock) as other:
        await eventually(
            lambda: (
                manager.certificate_manager.served
                and manager.certificate_manager.served == other.certificate_manager.served
            )
        )
        assert bundle_of(kube_server) == manager.certificate_manager.served.ca_certificate


async def test_replica_that_loses_the_creation_race_uses_the_existing_secret(
    kube, kube_server, configuration, clock
):
    winner = certificate_rules.create_bundle(name=NAME, now=START, previous=None)
    manager = make_manager(kube, clock)
    write = manager._write_secret

    async def write_after_winner(path, secret, bundle):
        if SECRET not in kube_server.objects:
            kube_server.objects[SECRET] = {
                "metadata": {"name": "rollbook-webhook-tls", "resourceVersion": "5"},
                "data": winner.to_secret(),
            }
        await write(path, secret, bundle)

    manager._write_secret = write_after_winner
    await manager.update_certificate()
    assert manager.served == winner
    assert kube_server.count("POST", SECRET.rsplit("/", 1)[0]) == 1


def make_manager(kube, clock, **more):
    return certificate_manager.CertificateManager(
        kube,
        namespace="rollbook",
        service="rollbook-webhook",
        secret="rollbook-webhook-tls",
        configuration="rollbook-webhook",
        now=clock,
        **more,
    )


async def test_renewed_certificate_is_served_after_its_ca_is_trusted(kube, kube_server, configuration, clock):
    manager = make_manager(kube, clock)
    await manager.update_certificate()
    first = manager.served
    clock.now = certificate_rules.renewal_time(first)
    await manager.update_certificate()
    assert (manager.served, manager.is_changing) == (first, True)
    renewed = CertificateBundle.from_secret(kube_server.objects[SECRET]["data"])
    assert renewed != first
    assert bundle_of(kube_server) == renewed.ca_certificate + first.ca_certificate
    await manager.update_certificate()
    assert (manager.served, manager.is_changing) == (renewed, False)


async def test_certificate_is_rotated_without_a_restart(
    kube, kube_server, configuration, clock, pod, eventually, monkeypatch
):
    monkeypatch.setattr(certificate_manager, "CERTIFICATE_CHECK_INTERVAL", 0.02)
    monkeypatch.setattr(certificate_manager, "CA_PROPAGATION_TIME", 0.02)

    async def fetch_certificate(webhook):
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        _, writer = await asyncio.open_connection("127.0.0.1", webhook.port, ssl=context)
        der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.close()
        return der

    async with running(kube, clock) as webhook:
        await eventually(lambda: webhook.certificate_manager.trusted)
        first, before = webhook.certificate_manager.served, await fetch_certificate(webhook)
        del kube_server.objects[SECRET]
        await eventually(lambda: webhook.certificate_manager.served != first)
        assert await fetch_certificate(webhook) != before
        assert (await post_review(webhook, kube_server, review(pod())))[0] == 200


async def test_removed_ca_bundle_is_restored(kube, kube_server, configuration, clock):
    manager = make_manager(kube, clock)
    await manager.update_certificate()
    kube_server.objects[CONFIGURATION]["webhooks"][0]["clientConfig"]["caBundle"] = ""
    await manager.update_certificate()
    assert bundle_of(kube_server) == manager.served.ca_certificate
    patches = kube_server.count("PATCH", CONFIGURATION)
    await manager.update_certificate()
    assert kube_server.count("PATCH", CONFIGURATION) == patches


def put_secret(kube_server, bundle, **metadata):
    kube_server.version += 1
    version = {"name": "rollbook-webhook-tls", "resourceVersion": str(kube_server.version)}
    kube_server.objects[SECRET] = {"metadata": {**version, **metadata}, "data": bundle.to_secret()}


async def test_provided_certificate_is_served_and_not_written(
    kube, kube_server, configuration, clock, pod, eventually
):
    given = certificate_rules.create_bundle(name=NAME, now=START, previous=None)
    put_secret(kube_server, given)
    async with running(kube, clock, certificate="provided") as webhook:
        await eventually(lambda: webhook.certificate_manager.trusted)
        assert (await post_review(webhook, kube_server, review(pod())))[0] == 200
    assert kube_server.count("PUT", SECRET) == kube_server.count("POST", SECRET.rsplit("/", 1)[0]) == 0


async def test_old_ca_stays_trusted_for_other_replicas(kube, kube_server, configuration, clock):
    old, new = (certificate_rules.create_bundle(name=NAME, now=START, previous=None) for _ in range(2))
    put_secret(kube_server, old)
    manager, other = (make_manager(kube, clock, provided=True) for _ in range(2))
    await manager.update_certificate()
    await other.update_certificate()
    put_secret(kube_server, new)
    await manager.update_certificate()
    assert (manager.served.certificate, manager.is_changing) == (old.certificate, True)
    await manager.update_certificate()
    assert manager.served.certificate == new.certificate
    assert other.served.certificate == old.certificate
    assert bundle_of(kube_server) == new.ca_certificate + old.ca_certificate
    patches = kube_server.count("PATCH", CONFIGURATION)
    await other.update_certificate()
    assert other.served.certificate == new.certificate
    # The old CA stays in the bundle, so replicas do not undo each other's patches.
    assert kube_server.count("PATCH", CONFIGURATION) == patches


@pytest.mark.parametrize(
    ("spoiled", "reason"),
    [
        ({"certificate": b"no certificate"}, "unreadable"),
        ({"key": certificate_rules.create_bundle(name=NAME, now=START, previous=None).key}, "key_mismatch"),
        ({"ca_certificate": b""}, "must contain ca.crt"),
    ],
)
async def test_invalid_provided_certificate_is_reported(
    kube, kube_server, configuration, clock, spoiled, reason
):
    put_secret(
        kube_server,
        dataclasses.replace(certificate_rules.create_bundle(name=NAME, now=START, previous=None), **spoiled),
    )
    manager = make_manager(kube, clock, provided=True)
    with pytest.raises(ValueError, match=reason):
        await manager.update_certificate()
    assert (manager.served, manager.trusted) == (None, False)


async def test_provided_certificate_is_not_replaced_by_a_future_one(kube, kube_server, configuration, clock):
    put_secret(kube_server, certificate_rules.create_bundle(name=NAME, now=START, previous=None))
    manager = make_manager(kube, clock, provided=True)
    await manager.update_certificate()
    put_secret(
        kube_server,
        certificate_rules.create_bundle(name=NAME, now=START + dt.timedelta(days=1), previous=None),
    )
    with pytest.raises(ValueError, match="not valid yet"):
        await manager.update_certificate()


async def test_secret_is_owned_by_the_service_account(kube_server, configuration, clock):
    token = Key("a").token(account="rollbook/rollbook-webhook")
    owner = {"apiVersion": "v1", "kind": "ServiceAccount", "name": "rollbook-webhook", "uid": "account-uid"}
    async with KubeApi(
        Configuration(host=kube_server.url, api_key={"BearerToken": f"Bearer {token}"})
    ) as kube:
        await make_manager(kube, clock).update_certificate()
        assert kube_server.objects[SECRET]["metadata"]["ownerReferences"] == [owner]
        # Earlier versions created the Secret without an owner. Adding the owner must preserve the data.
        put_secret(kube_server, certificate_rules.create_bundle(name=NAME, now=START, previous=None))
        before = kube_server.objects[SECRET]["data"]
        await make_manager(kube, clock).update_certificate()
        assert kube_server.objects[SECRET]["metadata"]["ownerReferences"] == [owner]
        assert kube_server.objects[SECRET]["data"] == before


def test_invalid_setting_names_the_flag():
    good = {"sidecar_image": "i", "sidecar_registry": "r"}
    for flag, change in {
        "--sidecar-registry": {"sidecar_registry": "http://x/y"},
        "--sidecar-resources": {"sidecar_resources": '{"requests": 1}'},
        "--secret-name": {"secret_name": "Not_A_Name"},
    }.items():
        with pytest.raises(webhook_app.admission_review.Problem, match=flag):
            WebhookSettings(**(good | change))


@pytest.mark.parametrize(
    "resources",
    [
        '{"limits": {"memory": "lots"}}',
        '{"limits": {"memory": "256MiB"}}',
        '{"requests": {"cpus": "10m"}}',
        '{"requests": {"memory": "512Mi"}, "limits": {"memory": "256Mi"}}',
    ],
)
def test_invalid_sidecar_resources_are_rejected_at_startup(resources):
    with pytest.raises(webhook_app.admission_review.Problem, match=r"\(cpu, memory, .*\) to quantities"):
        WebhookSettings(sidecar_image="i", sidecar_registry="r", sidecar_resources=resources)
