"""Every Nacos protocol claims a service as ephemeral or persistent, but only if the registration succeeds."""

import asyncio

import pytest
from tests.support.nacos.grpc_client import connected
from tests.support.nacos.http_client import Nacos
from tests.support.registry.catalog import ORDERS
from tests.support.timeouts import until

from rollbook.errors import over_limit
from rollbook_registry.api.nacos.grpc import client_state
from rollbook_registry.discovery.bulk_writes import MAX_ENTRIES_AT_ONCE

pytestmark = pytest.mark.slow

EPHEMERAL = ["http", "grpc", "grpc-large-batch"]
PERSISTENT = ["http-persistent", "grpc-persistent"]
LARGE_BATCH = range(1, MAX_ENTRIES_AT_ONCE + 2)


@pytest.fixture
async def registry(start):
    """A registry in which the service exists but is unclaimed."""
    registry = await start(nacos_grpc=True, grpc_port=0, check_type="none")
    assert (await registry.request("PUT", "/services/orders/settings", json={}))[0] == 200
    return registry


@pytest.fixture
async def send(registry):
    """A function that registers or deregisters through a protocol, and returns the status and the message."""
    async with connected(registry.server.grpc_port) as raw:

        async def send(protocol, *, register=True):
            is_persistent = protocol in PERSISTENT
            address = {"ip": "127.0.0.1", "port": 1}
            if protocol.startswith("http"):
                status, body, _ = await Nacos(registry).ask(
                    "POST" if register else "DELETE",
                    "/ns/instance",
                    serviceName="orders",
                    ephemeral="false" if is_persistent else "true",
                    **address,
                )
                return status, str(body)
            if protocol == "grpc-large-batch" and register:
                _, body = await raw.batch(*LARGE_BATCH)
            else:
                _, body = await raw.about(
                    "PersistentInstanceRequest" if is_persistent else "InstanceRequest",
                    type="registerInstance" if register else "deregisterInstance",
                    instance=address,
                )
            return body["errorCode"] or body["resultCode"], body.get("message", "")

        yield send


async def check_rejected(send, protocols, kind):
    for protocol in protocols:
        status, message = await send(protocol)
        assert status == 400
        assert f"is {kind} service, can't register" in message


@pytest.mark.parametrize("protocol", EPHEMERAL + PERSISTENT)
async def test_a_claim_outlasts_the_last_instance(registry, send, protocol):
    others, kind = (PERSISTENT, "ephemeral") if protocol in EPHEMERAL else (EPHEMERAL, "persistent")
    assert (await send(protocol))[0] == 200
    await check_rejected(send, others, kind)
    assert (await send(protocol, register=False))[0] == 200
    await check_rejected(send, others, kind)
    assert not registry.catalog.get_service(ORDERS).instances


@pytest.mark.parametrize("protocol", EPHEMERAL + PERSISTENT)
async def test_a_failed_registration_leaves_the_service_unclaimed(registry, send, protocol, monkeypatch):
    def reject(*_, **__):
        raise over_limit("the registry is full", "--max-instances", 1)

    with monkeypatch.context() as patch:
        patch.setattr(registry.catalog.quotas, "check_instance_limits", reject)
        patch.setattr(registry.catalog.quotas, "check_demand", reject)
        status, message = await send(protocol)
    assert status != 200
    assert "the registry is full" in message
    assert not registry.catalog.get_service(ORDERS).instances
    assert (await send("http-persistent" if protocol in EPHEMERAL else "http"))[0] == 200


async def test_a_batch_that_outlives_its_canceled_request_claims_the_service(registry, send, monkeypatch):
    started, proceed, requests = asyncio.Event(), asyncio.Event(), []
    run_paced, publish = client_state.run_paced, client_state.NacosConnection.publish_service_entries

    async def run_later(steps):
        started.set()
        await proceed.wait()
        await run_paced(steps)

    async def record_request(*arguments):
        requests.append(asyncio.current_task())
        await publish(*arguments)

    monkeypatch.setattr(client_state, "run_paced", run_later)
    monkeypatch.setattr(client_state.NacosConnection, "publish_service_entries", record_request)
    call = asyncio.create_task(send("grpc-large-batch"))
    await started.wait()
    call.cancel()
    await until(requests[0].done)
    await check_rejected(send, PERSISTENT, "ephemeral")
    proceed.set()
    await until(lambda: len(registry.catalog.get_service(ORDERS).instances) == len(LARGE_BATCH))
    assert (await send("grpc", register=False))[0] == 200
    await check_rejected(send, PERSISTENT, "ephemeral")
