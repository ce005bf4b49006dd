"""The SDK and the Nacos API agree on when a service reaches its protection threshold."""

import pytest
from tests.support.nacos.http_client import Nacos
from tests.support.registry.catalog import ORDERS, an_entry

from rollbook.model import is_protected
from rollbook.model.protect_threshold import reaches_threshold
from rollbook_registry.naming.model.leases import http_lease_id


def test_every_whole_percentage_is_reached_exactly_at_its_boundary():
    for percent in range(101):
        reached = [n for n in range(101) if reaches_threshold(healthy=n, total=100, threshold=percent / 100)]
        assert reached == list(range(percent + 1))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("healthy", "total", "threshold", "expected"),
    [
        (1, 2, 0.5, True),
        (1, 2, 0.49, False),
        (29, 50, 0.58, True),
        (30, 50, 0.58, False),
        (0, 2, 0.0, True),
        (1, 2, 0.0, False),
        (2, 2, 1.0, True),
        (0, 0, 1.0, False),
    ],
)
async def test_the_boundary_is_the_same_for_all_clients(start, healthy, total, threshold, expected):
    registry = await start()
    nacos = Nacos(registry)
    await nacos.ok("POST", "/ns/service", serviceName="orders", protectThreshold=threshold, ephemeral="true")
    for n in range(total):
        entry = an_entry(n + 1, alive=n < healthy)
        registry.server.registry.register_http_instance(http_lease_id(entry), entry)

    assert is_protected(registry.catalog.get_service(ORDERS).instances.values(), threshold) is expected
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert listed["reachProtectionThreshold"] is expected
    (summary,) = (await nacos.ok("GET", "/ns/catalog/services", pageNo=1, pageSize=10))["serviceList"]
    assert summary["triggerFlag"] == str(expected).lower()
