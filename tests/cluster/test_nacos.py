"""Tests that official Nacos clients and annotated pods can share a registry on Kubernetes.

The clients run directly on the node, like applications that have not been migrated yet. They are configured
with only the registry's address, a namespace, a username, and a password.
"""

import asyncio
import time

import pytest
from tests.support.timeouts import LONG_TIMEOUT

from scenes.release import RELEASE_NAMESPACE, read_login
from scenes.stage import stream_logs, wait_until
from sdks import Sdk, entry

pytestmark = [pytest.mark.cluster, pytest.mark.thorough]

GRPC, HTTP = "python", "node"


@pytest.fixture
def connect(rollbook, kubectl, namespace, tmp_path):
    """Connect clients to the registry in the cluster."""
    kubectl.require_routes()
    pod = kubectl.json("-n", RELEASE_NAMESPACE, "get", "pod", "rollbook-registry-0")
    server = f"{pod['status']['podIP']}:8848"
    return lambda kind, **options: Sdk(
        kind, server, tmp_path / kind, namespace=namespace, **read_login(kubectl), **options
    )


@pytest.fixture
async def orders(stage):
    """Two ready, annotated pods."""
    await asyncio.to_thread(stage.orders, "orders", replicas=2)
    await asyncio.to_thread(stage.wait_for_rollout, "orders")
    return await asyncio.to_thread(stage.pods, "orders")


async def test_nacos_clients_list_pods_and_drop_a_pod_before_sigterm(stage, kubectl, connect, orders):
    ips = {pod["status"]["podIP"] for pod in orders}
    victim = orders[0]
    name, ip = victim["metadata"]["name"], victim["status"]["podIP"]
    async with connect(GRPC) as one, connect(HTTP) as other:
        for client in (one, other):
            await client.subscribe("orders")
            seen = await client.sees("orders", lambda seen: sum(h["healthy"] for h in seen.hosts) == 2)
            listed = {h["ip"]: (h["port"], h["weight"], h["enabled"], h["ephemeral"]) for h in seen.hosts}
            assert listed == dict.fromkeys(ips, (8080, 1.0, True, True))
            assert {host["ip"] for host in await client.select("orders")} == ips
        wall = time.time() - time.monotonic()
        with stream_logs(stage, [name]) as sinks:
            await asyncio.to_thread(
                kubectl,
                "-n",
                stage.namespace,
                "delete",
                "pod",
                name,
                "--wait=true",
                f"--timeout={LONG_TIMEOUT}s",
            )
            term = await asyncio.to_thread(
                wait_until,
                lambda: next((line["t"] for line in sinks[name] if line.get("event") == "term"), None),
                what="its application got TERM",
                seconds=60,
            )
        for client in (one, other):
            await client.sees("orders", lambda seen: ip not in {h["ip"] for h in seen.hosts})
            before = [seen for seen in client.seen("orders") if seen.at + wall <= term]
            assert ip not in {host["ip"] for host in before[-1].hosts}, client.name


@pytest.mark.parametrize("kind", [GRPC, HTTP])
async def test_a_pods_sidecar_sees_a_nacos_clients_registration_and_removal(stage, connect, kind):
    service = f"carts-{kind}"
    # Nacos 1.x clients can shorten their timeouts through instance metadata.
    soon = {"preserved.heart.beat.timeout": "6000", "preserved.ip.delete.timeout": "9000"}
    await asyncio.to_thread(stage.caller, "caller", service)
    async with connect(kind, **({"first_beat": 1000} if kind == HTTP else {})) as client:
        await client.register(service, entry(9000, metadata={"version": "7", **soon}))
        await asyncio.to_thread(
            stage.wait_for_instances,
            "caller",
            lambda seen: seen == {"10.20.30.40": True},
            "a healthy instance",
            10,
        )
        status, answer = await asyncio.to_thread(
            stage.request, "caller", f"http://localhost:8849/services/{service}/pick"
        )
        assert status == 200
        assert answer["port"] == 9000
        assert answer["metadata"]["version"] == "7"
        await client.kill()
        await asyncio.to_thread(
            stage.wait_for_instances,
            "caller",
            lambda seen: seen == {},
            "an empty list",
            10 if kind == GRPC else 30,
        )
