"""Tests how `rollbook doctor --cluster` finds the pods that would not trust the registry."""

from __future__ import annotations

import base64
import types

import pytest
from tests.support.network.certificates import Authority

from rollbook_cli.diagnose.doctor_trust import check_trust
from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_common.kubernetes.trusted_cas import BUNDLE_ANNOTATION, SOURCE_ANNOTATION

REGISTRY = "rollbooks://rollbook.rollbook.svc:7848"


def container(name, *args, **env):
    return {
        "name": name,
        "args": args,
        "env": [{"name": f"ROLLBOOK_{n}", "value": v} for n, v in env.items()],
    }


OPERATOR = container(
    "operator", f"--registry={REGISTRY}", CA_SECRET="tls", CA_SECRET_KEY="ca.crt", CA_CONFIG_MAP="cas"
)


def older(name, cas, registry=REGISTRY):
    spec = {"initContainers": [container("rollbook-sidecar", REGISTRY=registry, REGISTRY_CA=cas)]}
    return {"metadata": {"namespace": "shop", "name": name}, "spec": spec}


def follower(name, cas):
    pod = older(name, "/var/run/secrets/rollbook/ca.crt")
    pod["metadata"]["annotations"] = {SOURCE_ANNOTATION: "rollbook/cas", BUNDLE_ANNOTATION: cas}
    return pod


def nacos_client(name):
    java = container("app", "-Dnacos.remote.client.rpc.tls.trustCollectionChainPath=/ca.crt")
    return {"metadata": {"namespace": "shop", "name": name}, "spec": {"containers": [java]}}


async def check(secret, *pods, stored=None, annotations=None, operator=OPERATOR):
    async def get(path):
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
    return await check_trust(types.SimpleNamespace(get=get, list_pages=list_pages), workload)


@pytest.fixture
def old(tmp_path):
    return Authority(tmp_path)


@pytest.fixture
def new(tmp_path):
    return Authority(tmp_path)  # It has the same subject, as a renewed CA does.


async def test_pods_with_the_current_cas_are_counted_and_unrelated_pods_are_ignored(old, new):
    finished = older("finished", old.pem) | {"status": {"phase": "Succeeded"}}
    foreign = older("foreign", old.pem, registry="rollbooks://rollbook.other.svc:7848")
    ((level, _, detail, _),) = await check(new.secret_data(), follower("a", new.pem), finished, foreign)
    assert (level, "trusted by 1 pod" in detail) == ("ok", True)


async def test_pods_that_do_not_trust_the_certificate_are_errors(old, new):
    pods = older("a", old.pem), follower("b", old.pem), follower("c", ""), follower("fine", new.pem)
    ((level, _, detail, advice),) = await check(new.secret_data(), *pods)
    assert (level, detail.endswith("not trusted by 3 pods: shop/a, shop/b, shop/c")) == ("error", True)
    assert "cannot be updated in 1 pod: shop/a. Recreate" in advice
    assert "operator" in advice


async def test_pods_that_would_not_trust_the_next_ca_are_named(old, new):
    both = old.pem + new.pem
    pods = older("behind", old.pem), older("ready", both), follower("fine", both), nacos_client("java")
    findings = await check(old.secret_data() | {"ca.crt": both}, *pods)
    assert [(level, detail) for level, _, detail, _ in findings] == [
        ("warning", "a CA in the registry's Secret is missing from 1 pod: shop/behind"),
        ("warning", "the CAs cannot be updated in 1 pod: shop/ready"),
        ("warning", "Rollbook cannot check or update the CA file of 1 pod: shop/java"),
    ]


async def test_cas_that_were_removed_from_the_secret_are_reported(old, new):
    both = new.pem + old.pem
    ((_, _, detail, advice),) = await check(new.secret_data(), follower("a", both), stored=both)
    assert (detail, "-n rollbook patch configmap cas" in advice) == ("pods still trust 1 previous CA", True)
    findings = await check(new.secret_data(), older("a", both), follower("b", both))
    assert [each[2] for each in findings] == [
        "a CA that has been removed is still trusted by 2 pods: shop/a, shop/b"
    ]


async def test_secret_with_the_wrong_ca_is_an_error(old, new):
    ((level, _, detail, _),) = await check(old.secret_data() | {"ca.crt": new.pem})
    assert (level, detail) == ("error", "the registry's certificate was not issued by any CA in its Secret")


async def test_advice_says_that_a_self_signed_issuer_changes_the_ca_at_renewal(old):
    secret, issued = {"ca.crt": old.pem, "tls.crt": old.pem}, {"cert-manager.io/issuer-name": "own"}
    ((*_, advice),) = await check(secret, nacos_client("java"), annotations=issued)
    assert "after the next renewal. Switch" in advice


async def test_unreadable_secret_is_not_reported_as_ok():
    assert [each[0] for each in await check(None)] == ["unchecked"]
    assert await check(None, operator=container("operator")) == []
