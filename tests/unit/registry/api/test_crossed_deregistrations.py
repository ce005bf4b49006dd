"""A heartbeat that registers an instance loses to a deregistration that another replica has accepted."""

import json

import pytest
from tests.support.nacos.http_client import Nacos
from tests.support.registry.catalog import an_entry
from tests.support.timeouts import until

from rollbook_registry.naming.model.leases import LeaseKind, LeaseWrite, http_lease_id

pytestmark = pytest.mark.slow

ENDPOINT = {"ip": "10.0.0.1", "port": 8080}


@pytest.mark.parametrize("api", ["native", "nacos"])
async def test_a_deregistration_removes_what_a_heartbeat_registered_on_another_replica(start, api):
    registry = await start(check_type="none")
    # Another registration advances the clock, so the heartbeat's entry looks newer than the client's own.
    other = an_entry(service="users")
    registry.core.register_http_instance(http_lease_id(other), other)
    if api == "native":
        await registry.request("PUT", "/services/orders/instances/10.0.0.1:8080/beat", json=ENDPOINT)
    else:
        await Nacos(registry).ok("PUT", "/ns/instance/beat", serviceName="orders", beat=json.dumps(ENDPOINT))
    leases = registry.catalog.leases.by_id
    (lease,) = await until(lambda: leases.keys() - {http_lease_id(other), "definitions"})

    end = LeaseWrite(
        id=lease, kind=LeaseKind.HTTP, term=1, n=2, ended=True, reason="deregistered", deregistered_order=1
    )
    registry.core.apply(lambda c, now: c.replicated_writes.apply_lease_writes([end], origin=1, now=now))
    assert lease not in leases
