"""Tests for the chart's setup Job. `test_chart_upgrade_checks.py` runs its checks on real releases."""

import base64
import datetime as dt

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError
from kubernetes.aio.client import Configuration

from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError
from rollbook_operator import retry
from rollbook_operator.setup.__main__ import ATTEMPTS, run_job
from rollbook_operator.setup.core.release import Plan
from rollbook_operator.setup.job import SetupJob
from rollbook_registry.auth.core.password_rules import check_new_password

CORE = "/api/v1/namespaces/platform"
SECRETS = f"{CORE}/secrets"
TLS_SECRET = f"{SECRETS}/book-generated-tls"
ADMIN_SECRET = f"{SECRETS}/book-admin"
HELM_RECORD = "sh.helm.release.v1.book.v2"
STATEFUL_SETS = "/apis/apps/v1/namespaces/platform/statefulsets"
REGISTRY = f"{STATEFUL_SETS}/book-registry"
CLAIM = "data-book-registry-0"
CLAIMS = f"{CORE}/persistentvolumeclaims"
STORAGE_CLASSES = "/apis/storage.k8s.io/v1/storageclasses"
VOLUMES = "/api/v1/persistentvolumes"
DEFAULT_CLASS = "storageclass.kubernetes.io/is-default-class"


def make_registry(*, logins=True, volume=True, volumes=()):
    pod = {"containers": [{"args": [f"--nacos-auth={str(logins).lower()}"]}], "volumes": list(volumes)}
    claim = {"spec": {"accessModes": [], "resources": {"requests": {"storage": "1Gi"}}}}
    spec = {"replicas": 1, "template": {"spec": pod}, "volumeClaimTemplates": [claim] if volume else []}
    return {"spec": spec, "status": {"readyReplicas": 1}}


def make_plan(**changes):
    fields = {
        "namespace": "platform",
        "release": "book",
        "name": "book",
        "helm_record": HELM_RECORD,
        "stateful_set": make_registry(),
        "explicit": frozenset(),
        "etcd_members": 0,
        "classless_claims": {CLAIM: "registry.persistence.storageClass"},
        "tls_secret": "book-generated-tls",
        "admin_secret": "book-admin",
        "admin_key": "password",
        "labels": {"app.kubernetes.io/name": "rollbook"},
    }
    return Plan(**fields | changes)


def make_list(*items):
    return {"metadata": {}, "items": list(items)}


def make_secret(**data):
    return {"data": {key: base64.b64encode(value).decode() for key, value in data.items()}}


def read_secret(secret):
    return {key: base64.b64decode(value) for key, value in secret["data"].items()}


def list_writes(kube_server):
    return [(method, path) for method, path, _ in kube_server.requests if method != "GET"]


@pytest.fixture
def objects(kube_server):
    """The objects of an empty cluster that has a default StorageClass, by path."""
    kube_server.objects |= {
        CLAIMS: make_list(),
        VOLUMES: make_list(),
        STORAGE_CLASSES: make_list({"metadata": {"annotations": {DEFAULT_CLASS: "true"}}}),
    }
    return kube_server.objects


@pytest.fixture
def prepare(kube, objects):
    async def prepare_release(**changes):
        return await SetupJob(kube, make_plan(**changes)).prepare_release()

    return prepare_release


# --- Secrets ---


async def test_secrets_are_created_once_and_have_no_owner(prepare, objects):
    assert await prepare() == ""
    created = {path: objects[path] for path in (TLS_SECRET, ADMIN_SECRET)}
    for secret in created.values():
        assert secret["metadata"]["labels"] == make_plan().labels
        assert "ownerReferences" not in secret["metadata"]
    objects[REGISTRY] = make_registry()
    assert await prepare() == ""
    assert {path: objects[path] for path in created} == created


@pytest.mark.parametrize(("existing", "missing"), [(TLS_SECRET, ADMIN_SECRET), (ADMIN_SECRET, TLS_SECRET)])
async def test_an_existing_secret_is_not_overwritten(prepare, objects, existing, missing):
    objects[existing] = make_secret(mine=b"chosen by the user")
    assert await prepare() == ""
    assert read_secret(objects[existing]) == {"mine": b"chosen by the user"}
    assert missing in objects


async def test_no_secret_is_created_unless_the_plan_names_it(prepare, kube_server):
    assert await prepare(tls_secret="", admin_secret="") == ""
    assert list_writes(kube_server) == []


async def test_each_password_is_random_and_valid(prepare, objects):
    passwords = set()
    for _ in range(2):
        await prepare(admin_key="secret")
        password = read_secret(objects.pop(ADMIN_SECRET))["secret"].decode()
        check_new_password(password)
        passwords.add(password)
    assert len(passwords) == 2


async def test_the_certificate_is_valid_for_the_service_for_more_than_ten_years(prepare, objects):
    await prepare()
    files = read_secret(objects[TLS_SECRET])
    assert files.keys() == {"ca.crt", "tls.crt", "tls.key"}
    certificate = x509.load_pem_x509_certificate(files["tls.crt"])
    assert certificate.public_key() == load_pem_private_key(files["tls.key"], None).public_key()

    def verify(name, *, days):
        policy = PolicyBuilder().store(Store(x509.load_pem_x509_certificates(files["ca.crt"])))
        policy = policy.time(dt.datetime.now(dt.UTC) + dt.timedelta(days=days))
        policy.build_server_verifier(x509.DNSName(name)).verify(certificate, [])

    for name in (
        "book",
        "book.platform",
        "book.platform.svc",
        "book.platform.svc.cluster.local",
        "localhost",
    ):
        verify(name, days=0)
        verify(name, days=10 * 366)
    with pytest.raises(VerificationError):
        verify("book.other.svc", days=0)


# --- checks ---


async def test_nothing_changes_if_a_check_fails(prepare, objects, kube_server):
    objects[REGISTRY] = make_registry(logins=False)
    message = await prepare()
    assert message.startswith("Rollbook stopped before it changed anything")
    assert message.endswith("{registry: {nacos: {auth: false}, serviceRoles: false}}")
    assert list_writes(kube_server) == []


@pytest.mark.parametrize(
    ("path", "found", "expected"),
    [
        (f"{STATEFUL_SETS}/book-etcd", {"spec": {"replicas": 3}}, "the bundled etcd is still installed"),
        (
            "/apis/networking.k8s.io/v1/namespaces/platform/networkpolicies/book-registry",
            {"spec": {}},
            "networkPolicy.enabled is not set",
        ),
    ],
    ids=["etcd", "network policy"],
)
async def test_the_checks_see_the_other_objects_of_the_release(prepare, objects, path, found, expected):
    objects[REGISTRY] = registry = make_registry()
    assert await prepare(stateful_set=registry) == ""
    objects[path] = found
    assert expected in await prepare(stateful_set=registry)


async def test_the_keys_are_read_from_the_secret_of_the_running_registry(prepare, objects):
    source = {"secretName": "ours", "items": [{"key": "ring", "path": "keys"}]}
    objects[REGISTRY] = make_registry(volumes=[{"name": "encryption-keys", "secret": source}])
    objects[f"{SECRETS}/ours"] = make_secret(ring=b"secret-key\n")
    message = await prepare()
    assert "first disable encryption" in message
    assert "secret-key" not in message
    objects[f"{SECRETS}/ours"] = make_secret(ring=b"none\nsecret-key\n")
    assert await prepare() == ""


def make_volume(phase, **spec):
    return {"spec": spec, "status": {"phase": phase}}


@pytest.mark.parametrize(
    ("path", "item", "can_bind"),
    [
        (STORAGE_CLASSES, {"metadata": {}}, False),
        (STORAGE_CLASSES, {"metadata": {"annotations": {DEFAULT_CLASS: "false"}}}, False),
        (
            STORAGE_CLASSES,
            {"metadata": {"annotations": {"storageclass.beta.kubernetes.io/is-default-class": "true"}}},
            True,
        ),
        (VOLUMES, make_volume("Available"), True),
        (VOLUMES, make_volume("Available", storageClassName="fast"), False),
        (VOLUMES, make_volume("Released"), False),
        (CLAIMS, {"metadata": {"name": CLAIM}, "spec": {"volumeName": "pv-1"}}, True),
        (CLAIMS, {"metadata": {"name": CLAIM}, "spec": {}}, False),
    ],
)
async def test_an_installation_stops_if_its_claim_could_not_be_bound(prepare, objects, path, item, can_bind):
    objects[STORAGE_CLASSES] = make_list()
    objects[path] = make_list(item)
    message = await prepare()
    assert ("Set registry.persistence.storageClass" not in message) is can_bind
    assert (ADMIN_SECRET in objects) is can_bind


# --- rollbacks ---


def start_rollback(objects):
    name, labels = (
        "sh.helm.release.v1.book.v4",
        {"owner": "helm", "name": "book", "status": "pending-rollback"},
    )
    objects[f"{SECRETS}/{name}"] = {"metadata": {"name": name, "labels": labels}}


@pytest.mark.parametrize("status", ["deployed", "superseded"])
async def test_a_rollback_to_a_revision_that_has_worked_is_not_checked(prepare, objects, status):
    objects[REGISTRY] = make_registry(logins=False)
    objects[f"{SECRETS}/{HELM_RECORD}"] = {"metadata": {"labels": {"status": status}}}
    # Argo CD can render the number of a revision that Helm has left behind.
    assert "registry.nacos.auth is not set" in await prepare()
    start_rollback(objects)
    assert await prepare() == ""
    assert TLS_SECRET in objects


@pytest.mark.parametrize(
    ("status", "expected"),
    [("failed", "targets a revision that failed"), ("pending-upgrade", "registry.nacos.auth is not set")],
)
async def test_any_other_revision_is_checked(prepare, objects, kube_server, status, expected):
    objects[REGISTRY] = make_registry(logins=False)
    objects[f"{SECRETS}/{HELM_RECORD}"] = {"metadata": {"labels": {"status": status}}}
    start_rollback(objects)
    assert expected in await prepare()
    assert list_writes(kube_server) == []
    objects[REGISTRY] = make_registry()
    assert await prepare() == ""


# --- a registry without a volume ---


async def test_a_registry_without_a_volume_is_left_unchanged(prepare, objects, kube_server):
    objects[REGISTRY] = make_registry(volume=False)
    assert "First add its volume with commit 10b323bfc" in await prepare()
    assert list_writes(kube_server) == []


async def test_the_snapshot_secret_reveals_a_stateful_set_that_was_deleted_by_hand(prepare, objects):
    objects[f"{SECRETS}/book-snapshot"] = make_secret()
    assert "--namespace platform delete secret book-snapshot" in await prepare()
    del objects[f"{SECRETS}/book-snapshot"]
    assert await prepare() == ""


# --- API errors ---


@pytest.mark.parametrize("path", [REGISTRY, SECRETS])
async def test_a_denied_request_does_not_count_as_success(prepare, objects, kube_server, path):
    kube_server.forbidden.add(path)
    with pytest.raises(KubeError):
        await prepare()
    assert ADMIN_SECRET not in objects


@pytest.mark.parametrize(("failures", "succeeds"), [(ATTEMPTS - 1, True), (ATTEMPTS, False)])
async def test_the_job_retries_failed_requests(objects, kube_server, monkeypatch, failures, succeeds):
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.001)
    monkeypatch.setattr(KubeApi, "in_cluster", lambda **_: KubeApi(Configuration(host=kube_server.url)))
    kube_server.failures["GET", REGISTRY] = [403] * failures
    message = await run_job(make_plan())
    assert ("a request to the API server failed" not in message) is succeeds
    assert (ADMIN_SECRET in objects) is succeeds
