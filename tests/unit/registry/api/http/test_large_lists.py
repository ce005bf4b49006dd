"""Tests that encoding an instance list incrementally produces the same bytes as encoding it whole."""

import asyncio
import json
from types import SimpleNamespace

import pytest
from tests.support.nacos.grpc_client import connected

from rollbook.model import Entry
from rollbook.model.identifiers import make_service_key
from rollbook.model.records import ServiceSettings
from rollbook_registry.api.nacos import udp
from rollbook_registry.api.nacos.service_info import NacosTransport, ServiceInfoCache, ServiceInfoQuery
from rollbook_registry.api.serving import list_cache
from rollbook_registry.naming.model import services
from rollbook_registry.naming.model.leases import http_lease_id
from rollbook_registry.naming.model.record_kinds import ServiceSettingsChange

pytestmark = pytest.mark.slow

ORDERS = make_service_key("orders")
NACOS_QUERY = "ns/instance/list?serviceName=orders"


def register(registry, port):
    entry = Entry(service="orders", ip="10.0.0.1", port=port, cluster=f"c{port % 2}", alive=port % 3 == 0)
    registry.core.register_http_instance(http_lease_id(entry.ref), entry)


@pytest.fixture
async def registry(start, monkeypatch):
    """A registry with a protected service that exceeds the threshold for large lists."""
    monkeypatch.setattr(list_cache, "LARGE_LIST_INSTANCES", 300)
    monkeypatch.setattr(services, "LARGE_SERVICE_INSTANCES", 300)
    registry = await start(nacos_grpc=True, grpc_port=0, max_list_cache=1024 * 1024)
    for port in range(1, 601):
        register(registry, port)
    settings = ServiceSettings(protect_threshold=0.5)
    registry.core.apply(
        lambda c, now: c.record_changes.apply_durable_records([ServiceSettingsChange(ORDERS, settings)], now)
    )
    return registry


@pytest.mark.parametrize(
    "path",
    [
        "/services/orders",
        "/services/orders?healthy=true&cluster=c1",
        "/services/orders?selector=missing",
        f"/nacos/v1/{NACOS_QUERY}&clusters=c1",
        f"/nacos/v2/{NACOS_QUERY}&healthyOnly=true",
        f"/nacos/v3/client/{NACOS_QUERY}",
    ],
)
async def test_a_large_list_matches_the_ordinary_encoding(registry, monkeypatch, path):
    monkeypatch.setattr(list_cache, "MAX_CACHED_QUERIES", 0)
    joined = await registry.text(path)
    with monkeypatch.context() as patch:
        patch.setattr(list_cache, "MAX_CACHED_LARGE_BYTES", 0)
        streamed = await registry.text(path)
    monkeypatch.setattr(list_cache, "LARGE_LIST_INSTANCES", 1000)
    assert joined == streamed == await registry.text(path)


async def test_a_grpc_query_returns_a_large_list(registry):
    async with connected(registry.server.grpc_port) as client:
        _, body = await client.about("ServiceQueryRequest")
    assert len(body["serviceInfo"]["hosts"]) == 600


async def test_a_grpc_subscriber_never_makes_the_registry_encode_a_large_list_at_once(registry, monkeypatch):
    monkeypatch.setattr(ServiceInfoCache, "encode_list", None)
    async with connected(registry.server.grpc_port) as client:
        _, body = await client.subscribe()
        assert len(body["serviceInfo"]["hosts"]) == 600
        register(registry, 601)
        assert len((await client.pushed())["hosts"]) == 601


async def test_a_change_during_a_subscription_request_is_pushed_after_the_response(registry, monkeypatch):
    load_large_list, is_loaded, may_respond = (
        ServiceInfoCache.load_large_list,
        asyncio.Event(),
        asyncio.Event(),
    )

    async def load_slowly(*arguments):
        data = await load_large_list(*arguments)
        is_loaded.set()
        await may_respond.wait()
        return data

    monkeypatch.setattr(ServiceInfoCache, "load_large_list", load_slowly)
    async with connected(registry.server.grpc_port) as client:
        subscribing = asyncio.create_task(client.subscribe(first=False))
        await is_loaded.wait()
        register(registry, 601)
        assert registry.core.subscriptions.subscription_count == 0
        may_respond.set()
        assert len((await subscribing)[1]["serviceInfo"]["hosts"]) == 600
        assert len((await client.pushed())["hosts"]) == 601


async def test_a_large_list_is_not_encoded_for_udp_unless_a_filter_makes_it_small(registry, monkeypatch):
    monkeypatch.setattr(udp, "LARGE_LIST_INSTANCES", 300)
    lists = ServiceInfoCache(registry.server.api, SimpleNamespace(last_ref_time=lambda *_: 1))
    codec = udp.NacosUdpCodec(SimpleNamespace(service_info_cache=lists))
    assert codec.encode_udp_push(ORDERS, udp.UdpQuery(ServiceInfoQuery(NacosTransport.UDP)), 1) is None
    assert codec.encode_udp_push(ORDERS, udp.UdpQuery(ServiceInfoQuery(NacosTransport.UDP, "c1")), 1)


async def test_a_large_list_is_consistent_and_cached_only_while_it_is_current(registry):
    lists = list_cache.ServiceListCache(registry.server.api)
    loading = asyncio.create_task(lists.load_large_list(ORDERS, list_cache.ListQuery()))
    await asyncio.sleep(0)
    register(registry, 601)
    assert len(json.loads(await loading)["instances"]) == 600
    assert lists.find_encoded_list(ORDERS, list_cache.ListQuery()) is None
    first, second = await asyncio.gather(
        *(lists.load_large_list(ORDERS, list_cache.ListQuery()) for _ in range(2))
    )
    assert first is second is lists.find_encoded_list(ORDERS, list_cache.ListQuery())
