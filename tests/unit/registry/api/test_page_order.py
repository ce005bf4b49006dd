"""Paged lists have the same order on every replica, whatever the order in which it received the items."""

import pytest
from tests.support.configs.config_center import ALICE, open_config_center
from tests.support.nacos.http_client import Nacos
from tests.support.registry.catalog import ORDERS, an_entry

from rollbook.model.configs import make_config_key
from rollbook_registry.api.nacos.context import NacosContext, NacosSubscription
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.configs.core.search import ConfigFilter
from rollbook_registry.console.views.service import build_service_view
from rollbook_registry.naming.model.leases import http_lease_id

pytestmark = pytest.mark.slow

ENTRIES = [
    *(
        an_entry(service=f"service-{n}", group=group)
        for n in range(4)
        for group in ("DEFAULT_GROUP", "other")
    ),
    *(an_entry(port, cluster=cluster) for port in range(1, 5) for cluster in ("east", "west")),
]
SUBSCRIPTIONS = [NacosSubscription(ORDERS, "", f"client-{n}", f"10.0.1.{n}", 0) for n in range(5)]


async def start_replica(start, directory, *, step):
    registry = await start(check_type="none", data_dir=directory)
    for entry in ENTRIES[::step]:
        registry.core.register_http_instance(http_lease_id(entry), entry)
    return registry


@pytest.fixture
async def replicas(start, tmp_path):
    """Two registries that have received the same instances in opposite orders."""
    return [await start_replica(start, tmp_path / f"replica{step}", step=step) for step in (1, -1)]


async def test_nacos_pages_do_not_depend_on_the_order_of_arrival(replicas, monkeypatch):
    def iter_subscriptions(context):
        return iter(SUBSCRIPTIONS[:: 1 if context.registry is replicas[0].core else -1])

    monkeypatch.setattr(NacosContext, "iter_subscriptions", iter_subscriptions)
    different = []
    for version, path, query in [
        ("v1", "/ns/service/list", {}),
        ("v2", "/ns/service/list", {}),
        ("v1", "/ns/catalog/services", {}),
        ("v1", "/ns/catalog/services", {"withInstances": "true"}),
        ("v3", "/admin/ns/service/list", {}),
        ("v1", "/ns/catalog/instances", {"clusterName": "east"}),
        ("v2", "/ns/catalog/instances", {}),
        ("v1", "/ns/service/subscribers", {}),
        ("v3", "/admin/ns/service/subscribers", {}),
    ]:
        first, second = [
            await Nacos(replica, version).ok("GET", path, serviceName="orders", pageNo=2, pageSize=1, **query)
            for replica in replicas
        ]
        if first != second:
            different.append((version, path))
    assert not different


async def test_the_console_orders_instances_that_differ_only_in_their_cluster(replicas):
    first, second = (
        [row.instance.key for row in build_service_view(r.core, ORDERS, r.core.now()).rows] for r in replicas
    )
    assert first == second


async def test_configurations_that_were_deleted_together_are_ordered_by_name(tmp_path):
    async with open_config_center(tmp_path, wall=lambda: 1_800_000_000.0) as center:
        for name in ("b", "c", "a"):
            await center.writer.publish(make_config_key(name), b"content", author=ALICE)
            await center.writer.delete(make_config_key(name), author=ALICE)
        found = await center.search_deleted(ConfigFilter(), UNRESTRICTED_CLIENT)
    assert [config.key.config.data_id for config in found] == ["a", "b", "c"]
