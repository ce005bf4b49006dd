"""Tests how `rollbook doctor --cluster` finds the pods that would not trust the registry."""

import base64
import types

import pytest
from tests.support.network.certificates import Authority

from rollbook_cli.diagnose.doctor.trust import check_trust
from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_common.kubernetes.trusted_cas import BUNDLE_ANNOTATION, SOURCE_ANNOTATION

HOST = "rollbook.rollbook.svc"
REGISTRY = f"rollbooks://{HOST}:7848"


def container(name, *args, **env):
    return {
        "name": name,
        "args": args,
        "env": [{"name": f"ROLLBOOK_{n}", "value": v} for n, v in env.items()],
    }


OPERATOR = container(
    "operator", f"--registry={REGISTRY}", CA_SECRET="tls", CA_SECRET_KEY="ca.crt", CA_CONFIG_MAP="cas"
)


def follower(name, cas, registry=REGISTRY, source="rollbook/cas"):
    sidecar = container("rollbook-sidecar", REGISTRY=registry, REGISTRY_CA="/var/run/secrets/rollbook/ca.crt")
    annotations = {SOURCE_ANNOTATION: source, BUNDLE_ANNOTATION: cas}
    metadata = {"namespace": "shop", "name": name, "annotations": annotations}
    return {"metadata": metadata, "spec": {"initContainers": [sidecar]}}


def fixed(name, cas, registry=REGISTRY):
    """Return a pod whose CAs come from a ConfigMap that this installation's operator does not manage."""
    return follower(name, cas, registry, source="other/cas")


def nacos_client(name):
    java = container("app", "-Dnacos.remote.client.rpc.tls.trustCollectionChainPath=/ca.crt")
    return {"metadata": {"namespace": "shop", "name": name}, "spec": {"containers": [java]}}


def replica(name):
    spec = {"containers": [{"ports": [{"name": "http", "containerPort": 8848}]}]}
    return {"metadata": {"namespace": "rollbook", "name": name}, "spec": spec, "status": {"phase": "Running"}}


async def check(secret, *pods, stored=None, annotations=None, operator=OPERATOR, view=None):
    """Check an installation with two replicas. ``view`` replaces the response of the second one."""

    async def request(_, path, **__):
        if view is None or path.endswith("/pods/https:registry-0:8848/proxy/cluster"):
            return {"certificates": [secret["tls.crt"]]}
        if isinstance(view, Exception):
            raise view
        return view

    async def get(path, **_):
        if path.endswith("/pods"):
            return {"items": [replica("registry-0"), replica("registry-1")]}
        if secret is None:
            raise KubeError(403, "Forbidden", path)
        if path.endswith("/configmaps/cas"):
            return {"data": {"ca.crt": stored or secret["ca.crt"]}}
        data = {key: base64.b64encode(value.encode()) for key, value in secret.items()}
        return {"metadata": {"annotations": annotations or {}}, "data": data}

    async def list_pages(_):
        yield {"items": pods}

    workload = {
        "metadata": {"namespace": "rollbook"},
        "spec": {"template": {"spec": {"containers": [operator]}}},
    }
    return await check_trust(types.SimpleNamespace(get=get, request=request, list_pages=list_pages), workload)


@pytest.fixture
def old(tmp_path):
    return Authority(tmp_path)


@pytest.fixture
def new(tmp_path):
    return Authority(tmp_path)  # It has the same subject, as a renewed CA does.


async def test_pods_with_the_current_cas_are_counted_and_unrelated_pods_are_ignored(old, new):
    finished = fixed("finished", old.pem) | {"status": {"phase": "Succeeded"}}
    foreign = fixed("foreign", old.pem, registry="rollbooks://rollbook.other.svc:7848")
    ((level, _, detail, _),) = await check(new.secret_data(HOST), follower("a", new.pem), finished, foreign)
    assert (level, detail.startswith("delivered to 1 pod: 'CN=authority' (SHA-256 ")) == ("ok", True)


async def test_pods_that_do_not_trust_the_certificate_are_errors(old, new):
    pods = fixed("a", old.pem), follower("b", old.pem), follower("c", ""), follower("fine", new.pem)
    ((level, _, detail, advice),) = await check(new.secret_data(HOST), *pods)
    assert (level, detail.endswith("not trusted by 3 pods: shop/a, shop/b, shop/c")) == ("error", True)
    assert "cannot be updated in 1 pod: shop/a. Recreate" in advice
    assert "operator" in advice


async def test_pods_that_would_not_trust_the_next_ca_are_named(old, new):
    both = old.pem + new.pem
    pods = fixed("behind", old.pem), fixed("ready", both), follower("fine", both), nacos_client("java")
    findings = await check(old.secret_data(HOST) | {"ca.crt": both}, *pods)
    assert [(level, detail) for level, _, detail, _ in findings] == [
        ("warning", "a CA in the registry's Secret is missing from 1 pod: shop/behind"),
        ("warning", "the CAs cannot be updated in 1 pod: shop/ready"),
        ("warning", "Rollbook cannot check or update the CA file of 1 pod: shop/java"),
    ]


async def test_cas_that_were_removed_from_the_secret_are_reported(old, new):
    both = new.pem + old.pem
    ((_, _, detail, advice),) = await check(new.secret_data(HOST), follower("a", both), stored=both)
    assert (detail, "-n rollbook patch configmap cas" in advice) == ("pods still trust 1 previous CA", True)
    findings = await check(new.secret_data(HOST), fixed("a", both), follower("b", both))
    assert [each[2] for each in findings] == [
        "a CA that has been removed is still trusted by 2 pods: shop/a, shop/b"
    ]


async def test_secret_that_would_fail_after_a_restart_is_an_error(old, new):
    good = old.secret_data(HOST)
    expired = {file.name: file.read_text() for file in old.issue(HOST, days=-1)}
    for change, message in (
        ({"ca.crt": new.pem}, "not issued by a currently valid CA in ca.crt, which contains 'CN=authority'"),
        ({"ca.crt": old.reissue(days=-1)}, "not issued by a currently valid CA"),
        ({"ca.crt": "junk"}, "contains no PEM certificates"),
        ({"ca.crt": old.pem * 100}, "the limit is 32768"),
        ({"tls.key": new.secret_data(HOST)["tls.key"]}, "does not match tls.key"),
        ({"tls.crt": ""}, "cannot be loaded"),
        ({"tls.crt": good["tls.crt"] + old.pem[:200]}, "cannot be loaded"),
        ({file.name: file.read_text() for file in old.issue(HOST, age=-1)}, "not valid yet"),
        (expired, "has expired"),
        (old.secret_data("localhost"), f"is not valid for the host name {HOST}"),
    ):
        ((level, _, detail, _),) = await check(good | change, follower("a", old.pem), stored=old.pem)
        assert (level, message in detail) == ("error", True), detail
    assert [each[0] for each in await check(old.secret_data("*.Rollbook.svc"))] == ["ok"]


async def test_ca_that_expires_soon_is_a_warning(old):
    ((level, _, detail, _),) = await check(old.secret_data(HOST) | {"ca.crt": old.reissue(days=1)})
    assert (level, "expires within 14 days" in detail) == ("warning", True)


async def test_sidecars_that_were_added_by_hand_are_named(old):
    def manual(name, address, **labels):
        own = container("discovery", f"--registry=rollbooks://{address}", "--registry-ca=/ca/ca.crt")
        metadata = {"namespace": "shop", "name": name, "labels": labels}
        return {"metadata": metadata, "spec": {"containers": [own]}}

    pods = [manual("a", HOST), manual("b", "rollbook.rollbook:7848"), manual("c", "rollbook")]
    pods += [
        manual("foreign", "rollbook.other"),
        manual("own", HOST, **{"app.kubernetes.io/part-of": "rollbook"}),
    ]
    ((*_, detail, _),) = await check(old.secret_data(HOST), *pods)
    assert detail.endswith("the CA file of 3 pods: shop/a, shop/b, shop/c")


async def test_advice_says_that_a_self_signed_issuer_changes_the_ca_at_renewal(old):
    secret, issued = old.secret_data(HOST), {"cert-manager.io/issuer-name": "own"}
    secret["ca.crt"] += secret["tls.crt"]
    ((*_, advice),) = await check(secret, nacos_client("java"), annotations=issued)
    assert "after the next renewal. Switch" in advice


async def test_unreadable_secret_is_not_reported_as_ok():
    assert [each[0] for each in await check(None)] == ["unchecked"]
    assert await check(None, operator=container("operator")) == []


async def test_pods_are_compared_with_the_certificate_of_each_replica(old, new):
    view = {"certificates": [old.secret_data(HOST)["tls.crt"]]}
    ((level, _, detail, _),) = await check(new.secret_data(HOST), follower("a", new.pem), view=view)
    assert level == "error"
    assert detail == "registry-1 still serves a previous certificate, and it is not trusted by 1 pod: shop/a"
    assert [each[0] for each in await check(new.secret_data(HOST), view=view)] == ["error"]
    assert [each[0] for each in await check(old.secret_data(HOST), follower("a", old.pem), view=view)] == [
        "ok"
    ]


@pytest.mark.parametrize("view", [TimeoutError(), KubeError(403, "Forbidden", "pods/proxy")])
async def test_replica_with_an_unknown_certificate_is_not_reported_as_ok(old, view):
    assert [each[0] for each in await check(old.secret_data(HOST), view=view)] == ["unchecked"]
