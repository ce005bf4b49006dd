"""Pods that do not use the cluster's name server."""

from __future__ import annotations

import asyncio
import socket

import pytest

from rollbook_operator.webhook.admission_review import lookup_timeout
from rollbook_operator.webhook.core.injection import Injection
from rollbook_operator.webhook.custom_dns import add_host_aliases

REGISTRY = "rollbooks://rollbook.infra.svc:7848,registry.example.com,10.0.0.9:7848"
INJECTED = Injection(patch=[{"op": "test"}], warnings=[], reason="injected")


async def find(host):
    assert host == "rollbook.infra.svc", "names outside of the cluster are for the pod's own name servers"
    return ["10.96.0.7", "fd00::7"]


@pytest.mark.parametrize("policy", ["None", "Default"])
async def test_pod_with_own_name_servers_gets_a_host_alias(policy):
    found = await add_host_aliases({"spec": {"dnsPolicy": policy}}, INJECTED, REGISTRY, find)
    aliases = [{"ip": ip, "hostnames": ["rollbook.infra.svc"]} for ip in ("10.96.0.7", "fd00::7")]
    assert found.patch == [{"op": "test"}, {"op": "add", "path": "/spec/hostAliases", "value": aliases}]
    again = {"spec": {"dnsPolicy": policy, "hostAliases": aliases}}
    assert await add_host_aliases(again, INJECTED, REGISTRY, find) == INJECTED


async def test_existing_host_aliases_are_kept():
    pod = {"spec": {"dnsPolicy": "None", "hostAliases": [{"ip": "10.0.0.1", "hostnames": ["db"]}]}}
    found = await add_host_aliases(pod, INJECTED, REGISTRY, find)
    assert [op["path"] for op in found.patch[1:]] == ["/spec/hostAliases/-"] * 2


@pytest.mark.parametrize(
    "spec", [{}, {"dnsPolicy": "ClusterFirst"}, {"dnsPolicy": "ClusterFirstWithHostNet"}]
)
async def test_pods_with_the_clusters_name_server_get_no_alias(spec):
    assert await add_host_aliases({"spec": spec}, INJECTED, REGISTRY, find) is INJECTED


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
    # One after the other, two slow lookups exceed the API server's timeout, and the pod gets no sidecar.
    together = asyncio.Barrier(2)

    async def answer_when_both_are_asked(host):
        await together.wait()
        return [{"a.infra.svc": "10.96.0.1", "b.infra.svc": "10.96.0.2"}[host]]

    pod = {"spec": {"dnsPolicy": "None"}}
    found = await add_host_aliases(pod, INJECTED, "a.infra.svc,b.infra.svc", answer_when_both_are_asked)
    assert [alias["ip"] for alias in found.patch[1]["value"]] == ["10.96.0.1", "10.96.0.2"]


async def test_slow_name_does_not_delay_others():
    async def find_one(host):
        return ["10.96.0.1"] if host == "a.infra.svc" else await asyncio.Event().wait()

    pod = {"spec": {"dnsPolicy": "None"}}
    found = await add_host_aliases(pod, INJECTED, "a.infra.svc,b.infra.svc", find_one, timeout=0.01)
    assert found.patch[1]["value"] == [{"ip": "10.96.0.1", "hostnames": ["a.infra.svc"]}]
    assert "unless its DNS servers (dnsPolicy) can resolve b.infra.svc" in found.warnings[0]


@pytest.mark.parametrize(
    ("query", "seconds"), [({"timeout": "1s"}, 0.5), ({"timeout": "30s"}, 15), ({}, 1), ({"timeout": "?"}, 1)]
)
def test_lookup_timeout_is_half_of_the_api_servers(query, seconds):
    assert lookup_timeout(query) == seconds
