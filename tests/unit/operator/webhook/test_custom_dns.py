"""Tests for the host aliases that are added to pods that do not use cluster DNS."""

import asyncio
import socket

import pytest

from rollbook_operator.webhook.admission_review import lookup_timeout
from rollbook_operator.webhook.core.injection import Injection
from rollbook_operator.webhook.custom_dns import add_host_aliases

REGISTRY = "rollbooks://rollbook.infra.svc:7848,registry.example.com,10.0.0.9:7848"
INJECTED = Injection(patch=[{"op": "test"}], warnings=[], reason="injected")


async def resolve(host):
    assert host == "rollbook.infra.svc", "external names must be left to the pod's own DNS servers"
    return ["10.96.0.7", "fd00::7"]


@pytest.mark.parametrize("policy", ["None", "Default"])
async def test_pod_with_custom_dns_gets_a_host_alias(policy):
    found = await add_host_aliases({"spec": {"dnsPolicy": policy}}, INJECTED, REGISTRY, resolve)
    aliases = [{"ip": ip, "hostnames": ["rollbook.infra.svc"]} for ip in ("10.96.0.7", "fd00::7")]
    assert found.patch == [{"op": "test"}, {"op": "add", "path": "/spec/hostAliases", "value": aliases}]
    again = {"spec": {"dnsPolicy": policy, "hostAliases": aliases}}
    assert await add_host_aliases(again, INJECTED, REGISTRY, resolve) == INJECTED


async def test_existing_host_aliases_are_kept():
    pod = {"spec": {"dnsPolicy": "None", "hostAliases": [{"ip": "10.0.0.1", "hostnames": ["db"]}]}}
    found = await add_host_aliases(pod, INJECTED, REGISTRY, resolve)
    assert [op["path"] for op in found.patch[1:]] == ["/spec/hostAliases/-"] * 2


@pytest.mark.parametrize(
    "spec", [{}, {"dnsPolicy": "ClusterFirst"}, {"dnsPolicy": "ClusterFirstWithHostNet"}]
)
async def test_pod_with_cluster_dns_gets_no_host_alias(spec):
    assert await add_host_aliases({"spec": spec}, INJECTED, REGISTRY, resolve) is INJECTED


async def test_unresolved_registry_creates_a_warning():
    async def fail(host):
        raise socket.gaierror(socket.EAI_NONAME, "unknown")

    found = await add_host_aliases({"spec": {"dnsPolicy": "None"}}, INJECTED, REGISTRY, fail)
    assert found.patch == INJECTED.patch
    assert (
        "not be registered unless its DNS servers (dnsPolicy) can resolve rollbook.infra.svc"
        in found.warnings[0]
    )


async def test_names_are_resolved_concurrently():
    # Two slow sequential lookups would exceed the API server's timeout and leave the pod without a sidecar.
    together = asyncio.Barrier(2)

    async def resolve_after_barrier(host):
        await together.wait()
        return [{"a.infra.svc": "10.96.0.1", "b.infra.svc": "10.96.0.2"}[host]]

    pod = {"spec": {"dnsPolicy": "None"}}
    found = await add_host_aliases(pod, INJECTED, "a.infra.svc,b.infra.svc", resolve_after_barrier)
    assert [alias["ip"] for alias in found.patch[1]["value"]] == ["10.96.0.1", "10.96.0.2"]


async def test_slow_lookup_does_not_block_other_lookups():
    async def resolve_first_only(host):
        return ["10.96.0.1"] if host == "a.infra.svc" else await asyncio.Event().wait()

    pod = {"spec": {"dnsPolicy": "None"}}
    found = await add_host_aliases(pod, INJECTED, "a.infra.svc,b.infra.svc", resolve_first_only, timeout=0.01)
    assert found.patch[1]["value"] == [{"ip": "10.96.0.1", "hostnames": ["a.infra.svc"]}]
    assert "unless its DNS servers (dnsPolicy) can resolve b.infra.svc" in found.warnings[0]


@pytest.mark.parametrize(
    ("query", "seconds"), [({"timeout": "1s"}, 0.5), ({"timeout": "30s"}, 15), ({}, 1), ({"timeout": "?"}, 1)]
)
def test_lookup_timeout_is_half_of_the_api_server_timeout(query, seconds):
    assert lookup_timeout(query) == seconds
