"""Traffic splits as xDS routes and clusters, and the order in which a client receives their changes."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from tests.support.sidecar.xds_client import LDS, AdsStream

from rollbook import protocol
from rollbook.balance import eligible
from rollbook.model import Instance
from rollbook.model.balancing_settings import Balancing
from rollbook.model.traffic_split import Subset, divide_traffic, find_fallback
from rollbook_registry.api.sessions.core.message_handlers import MAX_BARRIER_TIMEOUT
from rollbook_sidecar.xds import watches
from rollbook_sidecar.xds.core.endpoints import TOTAL_WEIGHT, group_into_subsets
from rollbook_sidecar.xds.core.routing import Routing, find_target, name_cluster

CANARY = name_cluster("orders", "version=v2")
FIVE_PERCENT = {"orders": 0.95, CANARY: 0.05}
ON_STANDBY = {"orders": 1, CANARY: 0}


def split_of(*percentages):
    return tuple(Subset(selector=f"version=v{n}", percent=value) for n, value in enumerate(percentages, 2))


def versioned(port, version, ip="10.0.0.1", **fields):
    return Instance(key=f"{ip}:{port}", ip=ip, port=port, metadata={"version": f"v{version}"}, **fields)


V1, V2 = versioned(1, 1), versioned(2, 2)


@pytest.fixture
def port(free_port):
    return free_port()


@pytest.fixture
def push(registry):
    def push(percent, *instances):
        registry.balancing = Balancing(split=() if percent is None else split_of(percent))
        return registry.push("orders", *instances)

    return push


@settings(deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(
    split=st.sampled_from(
        [split_of(*each) for each in ([0], [5], [100], [0, 0], [0, 30], [40, 60], [1e-9, 5])]
    ),
    instances=st.lists(
        st.builds(
            versioned,
            port=st.integers(1, 100),
            version=st.integers(1, 3),
            healthy=st.booleans(),
            weight=st.sampled_from([0.0, 1.0, 3.0]),
            cluster=st.sampled_from(["east", "west"]),
        ),
        max_size=8,
        unique_by=lambda i: i.port,
    ),
    threshold=st.sampled_from([None, 0.5]),
)
def test_cluster_contains_only_its_subset_and_then_the_fallback(split, instances, threshold):
    subsets = divide_traffic(split, eligible(instances, threshold))
    fallback = subsets[find_fallback(split, [bool(each.instances) for each in subsets])]
    routing = Routing(
        "orders",
        group_into_subsets(instances, protect_threshold=threshold, zone="east", prefer_zone=0.5, split=split),
    )
    weights = routing.weights or {"orders": TOTAL_WEIGHT}
    assert all(weights.values())
    for subset in subsets:
        name = name_cluster("orders", "" if subset is fallback else subset.name)
        if fallback.share:
            assert weights.get(name, 0) / TOTAL_WEIGHT == pytest.approx(subset.share, abs=1e-8)
        localities = routing.get_localities(name)
        assert len({(each.zone, each.sub_zone) for each in localities}) == len(localities)
        priorities = {port: each.priority for each in localities for _, port in each.addresses}
        assert set(priorities.values()) == set(range(len(set(priorities.values()))))
        own = {i.port for i in subset.instances if subset.share and subset is not fallback}
        backup = {i.port for i in fallback.instances}
        assert priorities.keys() == own | backup
        assert all(priorities[first] < priorities[second] for first in own for second in backup)


@pytest.mark.parametrize("target", ["orders", "", "a/b", CANARY, f"a\n{CANARY}"])
def test_cluster_belongs_to_its_own_target(target):
    assert find_target(name_cluster(target)) == find_target(name_cluster(target, "version=v2")) == target


@pytest.mark.parametrize(("healthy", "ports"), [(True, []), (False, [2])])
async def test_skipped_instance_keeps_calls_from_a_subset_at_zero(run, registry, port, push, healthy, ports):
    await push(0, versioned(1, 1, ip="db.example", healthy=healthy), V2)
    async with run(registry.address, xds_port=port):
        with AdsStream(port) as stream:
            stream.request("orders")
            assert await stream.receive_endpoints() == ("orders", ports)


async def test_route_precedes_the_first_endpoints(run, registry, port, push):
    registry.settled = False
    async with run(registry.address, xds_port=port):
        with AdsStream(port) as stream:
            stream.request("orders")
            stream.request("orders", type_url=LDS)
            assert await stream.receive_routes() == {"orders": {"orders": 1}}
            await push(5, V1, V2)
            assert await stream.receive_routes() == {"orders": FIVE_PERCENT}
            assert await stream.receive_endpoints() == ("orders", [1])


@pytest.mark.parametrize("reason", ["instances arrive", "new target"])
async def test_reconnected_client_keeps_its_split_while_the_instances_are_unknown(
    run, registry, port, push, reason
):
    await push(5, V1, V2)
    async with run(registry.address, xds_port=port, subscribe=("orders",)):
        with AdsStream(port) as stream:
            stream.request("orders", type_url=LDS)
            while await stream.receive_routes() != {"orders": FIVE_PERCENT}:
                pass
    version, registry.settled = stream.version, False
    await push(5)
    async with run(registry.address, xds_port=port):
        with AdsStream(port) as stream:
            stream.request("orders", type_url=LDS, version_info=version)
            stream.request("orders", CANARY)
            await stream.synchronize()
            if reason == "instances arrive":
                await push(5, V1, V2)
                assert await stream.receive_routes() == {"orders": ON_STANDBY}
                stream.acknowledge("orders", type_url=LDS)
                assert await stream.receive_endpoints() == ("orders", [1])
                assert await stream.receive_endpoints() == (CANARY, [1, 2])
                stream.acknowledge("orders", CANARY)
                assert await stream.receive_routes() == {"orders": FIVE_PERCENT}
            else:
                stream.request("orders", "users", type_url=LDS, version_info=version)
                assert await stream.receive_routes() == {"orders": {"orders": 1}, "users": {"users": 1}}


@pytest.mark.parametrize("rejects", [False, True])
async def test_registry_is_acknowledged_once_the_client_can_use_the_new_route(
    run, registry, port, push, service, eventually, monkeypatch, rejects
):
    monkeypatch.setattr(watches, "ACK_TIMEOUT", 3600.0)

    def is_acknowledged():
        revision = registry.revision(service("orders"))
        return any(ack.revision == revision for ack in registry.received(protocol.Ack))

    async def check_still_waiting():
        await stream.synchronize()
        await caller.sidecar.client.barrier(timeout=MAX_BARRIER_TIMEOUT)
        assert not is_acknowledged()

    await push(5, V1)
    async with run(registry.address, xds_port=port) as caller:
        with AdsStream(port) as stream:
            stream.request("orders", type_url=LDS)
            await stream.receive()
            stream.request("orders")
            await stream.receive()
            stream.acknowledge("orders")

            await push(5, V1, V2)
            assert await stream.receive_routes() == {"orders": ON_STANDBY}
            await check_still_waiting()
            if rejects:
                stream.acknowledge("orders", type_url=LDS, error_detail={"message": "bad route"})
                await eventually(is_acknowledged)
                return
            stream.acknowledge("orders", type_url=LDS)
            await check_still_waiting()
            stream.request("orders", CANARY)
            assert await stream.receive_endpoints() == (CANARY, [1, 2])
            await check_still_waiting()
            stream.acknowledge("orders", CANARY)
            assert await stream.receive_routes() == {"orders": FIVE_PERCENT}
            await check_still_waiting()
            stream.acknowledge("orders", type_url=LDS)
            await eventually(is_acknowledged)

            # When the canary drains, its cluster still serves the calls that use the previous route.
            await push(5, V1)
            assert await stream.receive_routes() == {"orders": {"orders": 1}}
            stream.acknowledge("orders", type_url=LDS)
            assert await stream.receive_endpoints() == (CANARY, [1])
            await check_still_waiting()
            stream.request("orders")
            await eventually(is_acknowledged)
