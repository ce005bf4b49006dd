"""Tests for the sidecar's instance picker: balancing settings, outcome reports, and zone preference."""

import collections

import msgspec
import pytest

from rollbook import protocol
from rollbook.balance import STRATEGIES, Feedback
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import format_instance_key
from rollbook.service_view import ServiceView
from rollbook_sidecar.discovery import picker as picker_module
from rollbook_sidecar.discovery.list_snapshot import ListSnapshot
from rollbook_sidecar.discovery.picker import InstancePicker, PendingReports

pytestmark = pytest.mark.slow


@pytest.fixture
def count_picks(registry, run):
    """Pick from a running sidecar, and count the picks of each port."""

    async def picked(caller, query="", times=20):
        chosen = collections.Counter()
        for _ in range(times):
            response, body = await caller.get(f"/services/orders/pick{query}")
            assert response.status == 200, body
            chosen[body["port"]] += 1
        return dict(chosen)

    return picked


async def report_outcome(caller, key, seconds=0.1, *, service="orders", **more):
    body = msgspec.json.encode({"key": key, "seconds": seconds, **more})
    return await caller.get(f"/services/{service}/report", method="POST", data=body)


async def test_every_strategy_can_be_requested(registry, run, count_picks, instance, service):
    registry.lists[service("orders")] = [instance(80), instance(81)]
    async with run(registry.address) as caller:
        for name in STRATEGIES:
            assert set(await count_picks(caller, f"?strategy={name}", times=40)) == {80, 81}, name


async def test_query_overrides_service_settings_which_override_sidecar_defaults(
    registry, run, count_picks, instance, service, eventually
):
    held = registry.lists[service("orders")] = [instance(80, weight=9.0), instance(81)]
    async with run(registry.address, strategy="round-robin") as caller:
        assert await count_picks(caller) == {80: 10, 81: 10}
        registry.balancing = Balancing(strategy="smooth-weighted-round-robin")
        await registry.push("orders", *held)

        async def by_weight():
            return await count_picks(caller) == {80: 18, 81: 2}

        await eventually(by_weight)
        assert await count_picks(caller, "?strategy=round-robin") == {80: 10, 81: 10}
        registry.balancing = Balancing(strategy="of-somebody-else")
        await registry.push("orders", *held)

        async def uses_sidecar_default():
            return await count_picks(caller) == {80: 10, 81: 10}

        await eventually(uses_sidecar_default)


async def test_retries_do_not_change_the_rotation(registry, run, count_picks, instance, service):
    """If retries advanced the rotation, every first attempt would go to the broken instance."""
    registry.lists[service("orders")] = [instance(80), instance(81)]
    async with run(registry.address) as caller:
        first = collections.Counter()
        for _ in range(40):
            (port,) = await count_picks(caller, times=1)
            first[port] += 1
            if port == 81:
                assert await count_picks(caller, f"?tried={instance(81).key}", times=1) == {80: 1}
        assert first == {80: 20, 81: 20}


async def test_key_maps_to_the_same_instance_except_on_retries(registry, run, count_picks, instance, service):
    registry.lists[service("orders")] = [instance(port) for port in range(80, 90)]
    async with run(registry.address) as caller:
        owners = {}
        for key in "abcdefghij":
            (owners[key],) = await count_picks(caller, f"?strategy=consistent-hash&key={key}", times=3)
        assert len(set(owners.values())) > 2
        tried = ",".join(instance(port).key for port in range(80, 89))
        assert await count_picks(caller, f"?strategy=consistent-hash&key=a&tried={tried}") == {89: 20}


async def test_picks_can_be_limited_to_a_cluster(registry, run, count_picks, instance, service):
    registry.lists[service("orders")] = [instance(80, cluster="a"), instance(81, cluster="b")]
    async with run(registry.address) as caller:
        assert await count_picks(caller, "?cluster=b") == {81: 20}


async def test_slow_instances_are_avoided_and_failing_instances_are_ejected(
    registry, run, count_picks, instance, service
):
    registry.lists[service("orders")] = [instance(80), instance(81), instance(82)]
    async with run(registry.address) as caller:
        await count_picks(caller)
        for port, seconds in ((80, 0.01), (81, 0.01), (82, 10)):
            response, _ = await report_outcome(caller, instance(port).key, seconds)
            assert response.status == 204
        assert set(await count_picks(caller, "?strategy=power-of-two-choices")) == {80, 81}
        for _ in range(5):
            await report_outcome(caller, instance(80).key, failed=True)
        assert set(await count_picks(caller)) == {81, 82}, "ejection applies to every strategy"


async def test_recovered_instance_is_picked_immediately(
    registry, run, count_picks, instance, service, eventually
):
    both = registry.lists[service("orders")] = [instance(80), instance(81)]
    async with run(registry.address) as caller:
        await count_picks(caller)
        for _ in range(5):
            await report_outcome(caller, instance(80).key, failed=True)
        await registry.push("orders", instance(80, healthy=False), instance(81))
        await eventually(
            lambda: (
                not caller.sidecar.cache.get_cached_service(service("orders"))
                .current_snapshot.instances[0]
                .healthy
            )
        )
        assert set(await count_picks(caller)) == {81}
        await registry.push("orders", *both)

        async def is_picked_again():
            return 80 in await count_picks(caller, times=2)

        await eventually(is_picked_again)


async def test_announced_requests_are_in_flight_until_reported(registry, run, count_picks, instance, service):
    registry.lists[service("orders")] = [instance(80), instance(81)]
    async with run(registry.address) as caller:
        query = "?strategy=least-connections&report=true"
        assert await count_picks(caller, query, times=6) == {80: 3, 81: 3}
        for _ in range(3):
            await report_outcome(caller, instance(80).key)
        assert await count_picks(caller, query, times=3) == {80: 3}


def test_requests_in_flight_count_without_new_reports(instance, service):
    now = 0.0
    view = ServiceView(service("orders"))
    view.restore_from_cache([instance(80), instance(81)], "r")
    listing = ListSnapshot(view, "r")
    picks = InstancePicker(Balancing(strategy="least-connections"), clock=lambda: now)
    for _ in range(3):
        picks.pending_reports.expect_report(instance(80).key)
    assert {picks.pick_instance(listing).port for _ in range(4)} == {81}
    now = picker_module.REPORT_TIMEOUT + 1
    assert {picks.pick_instance(listing).port for _ in range(4)} == {80, 81}


def test_missing_report_expires(monkeypatch):
    monkeypatch.setattr(picker_module, "MAX_PENDING_REPORTS", 3)
    now = 0.0
    feedback = Feedback(lambda: now)
    pending_reports = PendingReports(feedback)
    for _ in range(5):
        pending_reports.expect_report("a")
    assert feedback.in_flight("a") == 3
    now = 30.0
    pending_reports.record_report("a", 0.1, failed=False)
    pending_reports.record_report("b", 0.1, failed=False)
    assert (feedback.in_flight("a"), feedback.in_flight("b")) == (2, 0)
    now = picker_module.REPORT_TIMEOUT
    pending_reports.expire_reports()
    pending_reports.expect_report("b")
    assert (feedback.in_flight("a"), feedback.in_flight("b")) == (0, 1)
    assert feedback.response_time("b") > 0


def test_missing_reports_expire_without_new_ones(instance, service):
    now = 0.0
    picks = InstancePicker(clock=lambda: now)
    listing = ListSnapshot(ServiceView(service("orders")), "1")
    listing.instances = (instance(80), instance(81))
    for _ in range(10):
        picks.pending_reports.expect_report(instance(80).key)
    now = picker_module.REPORT_TIMEOUT
    least = Balancing(strategy="least-connections")
    assert {picks.pick_instance(listing, least).port for _ in range(4)} == {80, 81}


@pytest.mark.parametrize(
    ("body", "status", "code", "field"),
    [
        (b'{"key":"10.0.0.1:80","seconds":-1}', 400, "bad_value", "seconds"),
        (b'{"key":"10.0.0.1:80","seconds":1e9}', 400, "bad_value", "seconds"),
        (b'{"key":"10.0.0.1:80"}', 400, "bad_value", "seconds"),
        (b'{"key":"10.0.0.1:80","seconds":1,"fialed":true}', 400, "bad_value", "fialed"),
        (b"", 400, "bad_value", "body"),
        (b'{"key":"\xff","seconds":1}', 400, "bad_value", "body"),
        (b'{"key":"10.9.9.9:80","seconds":1}', 404, "unknown_instance", ""),
        (b" " * 5000, 413, "too_large", ""),
    ],
)
async def test_invalid_report_is_rejected(
    registry, run, count_picks, instance, service, body, status, code, field
):
    registry.lists[service("orders")] = [instance(80)]
    async with run(registry.address) as caller:
        await count_picks(caller, times=1)
        response, problem = await caller.get("/services/orders/report", method="POST", data=body)
        assert (response.status, problem["code"], problem.get("field", "")) == (status, code, field)


async def test_report_on_an_unknown_service_is_rejected(registry, run):
    async with run(registry.address) as caller:
        response, problem = await report_outcome(caller, "10.0.0.1:80")
        assert (response.status, problem["code"]) == (404, "not_found")
        response, _ = await caller.get("/services/orders/report")
        assert response.status == 404


async def test_picks_prefer_the_configured_cluster(registry, run, count_picks, instance, service):
    registry.lists[service("orders")] = [instance(80, cluster="zone-a"), instance(81, cluster="zone-b")]
    async with run(registry.address, cluster="zone-b", prefer_zone=0.7) as caller:
        assert await count_picks(caller) == {81: 20}
        assert await count_picks(caller, "?prefer_zone=0") == {80: 10, 81: 10}


async def test_pod_finds_its_zone_in_the_registry(registry, run, count_picks, instance, service, eventually):
    """The operator derives the zone from the pod's node, so the sidecar has to look it up."""
    mine = instance(8080, cluster="zone-b")
    mine = msgspec.structs.replace(
        mine,
        owner="uid-1",
        key=format_instance_key(ip=mine.ip, port=mine.port, cluster="zone-b", owner="uid-1"),
    )
    registry.lists[service("carts")] = [instance(8081, cluster="zone-a"), mine]
    registry.lists[service("orders")] = [instance(80, cluster="zone-a"), instance(81, cluster="zone-b")]
    async with run(registry.address, service="carts", ports="8080", ip="10.0.0.1", owner="uid-1") as caller:
        assert await count_picks(caller) == {80: 10, 81: 10}
        assert [f.service for f in registry.received(protocol.Subscribe)] == ["orders"]

        async def stays_in_zone():
            return await count_picks(caller, "?prefer_zone=0.7") == {81: 20}

        await eventually(stays_in_zone)


async def test_pod_finds_its_zone_when_the_operator_reports_it_later(
    registry, run, count_picks, instance, service, eventually
):
    def mine(cluster):
        key = format_instance_key(ip="10.0.0.1", port=8080, cluster=cluster, owner="uid-1")
        return msgspec.structs.replace(instance(8080, cluster=cluster), owner="uid-1", key=key)

    registry.lists[service("carts")] = [mine("DEFAULT")]
    registry.lists[service("orders")] = [instance(80, cluster="zone-a"), instance(81, cluster="zone-b")]
    async with run(registry.address, service="carts", ports="8080", ip="10.0.0.1", owner="uid-1") as caller:
        await caller.get("/services/carts")
        assert await count_picks(caller, "?prefer_zone=0.7") == {80: 10, 81: 10}
        await registry.push("carts", mine("zone-b"))

        async def stays_in_zone():
            return await count_picks(caller, "?prefer_zone=0.7") == {81: 20}

        await eventually(stays_in_zone)
