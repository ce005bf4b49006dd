"""A bridge's copies do not keep Nacos clients from recreating persistent instances and service settings."""

import pytest
from tests.support.nacos.http_client import Nacos

from rollbook import Client, Entry

COPY = {"service": "db", "ip": "127.0.0.1", "port": 1, "metadata": {"sourceClusterId": "nacos"}}
INSTANCE = {"serviceName": "db", "ip": "127.0.0.1", "port": 1}


@pytest.fixture(params=["v1", "v2", "v3/admin"])
async def api(request, start):
    registry = await start()
    async with Client(registry.address) as bridge, bridge.register(Entry(**COPY)):
        yield Nacos(registry, request.param), bridge


async def test_a_persistent_instance_replaces_a_copy_that_is_still_registered(api):
    nacos, bridge = api
    await nacos.ok("POST", "/ns/service", serviceName="db", protectThreshold=0.5)
    await nacos.ok("POST", "/ns/instance", **INSTANCE, ephemeral="false")
    (instance,) = (await bridge.subscribe("db")).view.instances
    assert (instance.ephemeral, instance.metadata) == (False, {})
    assert (await nacos.ok("GET", "/ns/service", serviceName="db"))["protectThreshold"] == 0.5
    assert (await nacos.ask("POST", "/ns/service", serviceName="db")).status == 400


@pytest.mark.slow
@pytest.mark.parametrize("method", ["POST", "PUT"])
@pytest.mark.parametrize(("first", "second"), [("true", "false"), ("false", "true")])
async def test_first_migrated_instance_determines_service_persistence(api, method, first, second):
    nacos, _ = api
    await nacos.ok(method, "/ns/service", serviceName="db", protectThreshold=0.5)
    await nacos.ok("POST", "/ns/instance", **INSTANCE, ephemeral=first)
    assert (await nacos.ask("POST", "/ns/instance", **INSTANCE, ephemeral=second)).status == 400
