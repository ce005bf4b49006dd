"""Tests that updating a record preserves unknown fields written by a newer version."""

import json

import pytest
from aiohttp import web
from tests.support.network.ports import free_port
from tests.support.storage.fake_etcd import ScriptedEtcd

from rollbook_registry.storage.core.interface import KeyChange

INSTANCE = "/services/orders/instances/10.0.0.1:8080:DEFAULT"
DEFINED = "instance/public/DEFAULT_GROUP/orders/10.0.0.1:8080:DEFAULT"
OVERRIDDEN = "override/public/DEFAULT_GROUP/orders/10.0.0.1:8080:DEFAULT"


@pytest.fixture(params=["sqlite", "etcd"])
async def registry(request, start):
    """A registry that stores its records in SQLite or etcd."""
    if request.param == "sqlite":
        yield await start()
        return
    etcd, port = ScriptedEtcd(), free_port()
    runner = web.AppRunner(etcd.application(), shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    yield await start(etcd_endpoints=(f"http://127.0.0.1:{port}",))
    etcd.release()
    await runner.cleanup()


@pytest.mark.slow
async def test_a_patch_keeps_unknown_fields(registry):
    entry = {"service": "orders", "ip": "10.0.0.1", "port": 8080, "ephemeral": False, "shard": 7}
    check = {"type": "none", "grpc": {"service": "up"}}
    later = {"entry": entry, "check": check, "maintenance": "sunday"}
    await registry.server.record_store.write_batch([KeyChange(DEFINED, json.dumps(later).encode())])
    status, body, _ = await registry.request("PATCH", INSTANCE, json={"weight": 2.0})
    assert status == 200, body
    assert json.loads(await registry.server.record_store.read_value(DEFINED)) == {
        **later,
        "entry": {**entry, "weight": 2.0},
    }


async def test_taking_an_instance_offline_keeps_unknown_fields(registry):
    later = {"weight": 0.5, "until": "2030-01-01", "at": 1.0}
    await registry.server.record_store.write_batch([KeyChange(OVERRIDDEN, json.dumps(later).encode())])
    status, body, _ = await registry.request("POST", f"{INSTANCE}/offline")
    assert status == 200, body
    found = json.loads(await registry.server.record_store.read_value(OVERRIDDEN))
    assert (found["enabled"], found["weight"], found["until"]) == (False, 0.5, "2030-01-01")
