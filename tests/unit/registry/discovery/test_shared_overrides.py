"""Tests for changing an override that another replica stored under a different key for the same port."""

from __future__ import annotations

import asyncio

import pytest
from tests.support.registry.servers import until
from tests.support.storage.fake_etcd import serve_scripted_etcd

from rollbook.model import EntryRef
from rollbook.model.records import Override
from rollbook_registry.naming.model.record_kinds import OverrideChange
from rollbook_registry.record_kinds import RECORD_CODEC

pytestmark = pytest.mark.slow

EARLIER = EntryRef(service="orders", ip="127.0.0.7", port=80, cluster="east", owner="pod")
INSTANCE = "/services/orders/instances/127.0.0.7:80:west:pod"


@pytest.fixture
async def etcd():
    async with serve_scripted_etcd() as served:
        yield served


@pytest.fixture
async def registry(etcd, start):
    return await start(etcd_endpoints=(etcd[1],))


def take_offline_elsewhere(etcd):
    key, value = RECORD_CODEC.encode_record(OverrideChange(EARLIER, Override(enabled=False)))
    etcd[0].commit({f"/rollbook/{key}".encode(): value})


def list_stored_overrides(etcd):
    return [stored.value for key, stored in etcd[0].at().items() if b"127.0.0.7" in key]


@pytest.mark.parametrize(
    ("method", "route", "body"),
    [
        ("POST", "/online", None),
        ("PUT", "/override", b'{"enabled": true}'),
        ("DELETE", "/override", None),
        ("DELETE", "?force=true", None),
    ],
)
async def test_lagging_replica_replaces_or_deletes_the_override(etcd, registry, method, route, body):
    etcd[0].watches_stalled = True
    take_offline_elsewhere(etcd)
    requests = len(etcd[0].asked)
    response = asyncio.create_task(registry.request(method, INSTANCE + route, data=body))
    await until(lambda: len(etcd[0].asked) > requests or response.done())
    etcd[0].watches_stalled = False
    etcd[0].wake_watches()
    assert (await response)[0] < 300
    assert [b'"enabled":true' in each for each in list_stored_overrides(etcd)] == ([True] if body else [])


async def test_only_one_conditional_write_replaces_the_override(etcd, registry):
    async def write(etag):
        headers = {"If-Match": etag}
        return (await registry.request("PUT", path, data=b'{"weight": 2}', headers=headers))[0]

    path = f"{INSTANCE}/override"
    take_offline_elsewhere(etcd)
    await until(lambda: registry.catalog.durable_records.overrides)
    etag = (await registry.request("GET", path))[2]["ETag"]
    assert await write('"outdated"') == 412
    assert sorted(await asyncio.gather(write(etag), write(etag))) == [200, 412]
    assert len(list_stored_overrides(etcd)) == 1
