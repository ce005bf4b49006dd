"""Tests for the data on service pages: traffic shares, filters, missing instances, and health summaries."""

import pytest
from tests.support.console.chromium import fill_with_pods, register
from tests.support.registry.catalog import ORDERS, key_of

from rollbook.model import EntryRef, Instance
from rollbook.model.balancing_settings import Balancing
from rollbook.protocol import GonePod
from rollbook_common.api.cluster_view import ClusterView, MemberView
from rollbook_common.api.event_wording import EVENT_TEXTS
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.console.views.instance import build_instance_view
from rollbook_registry.console.views.overview import build_overview
from rollbook_registry.console.views.search import Findings
from rollbook_registry.console.views.service import build_service_view
from rollbook_registry.console.views.service_list import ServiceQuery, list_services, paginate
from rollbook_registry.console.views.traffic_shares import compute_request_shares
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.state.durable_records import SubscriberSettings

pytestmark = pytest.mark.slow


def an_instance(name, **fields):
    return Instance(**{"key": name, "ip": name, "port": 8080, **fields})


def shares(*instances, zone="", threshold=None, **balancing):
    settings = SubscriberSettings(threshold, Balancing(**balancing))
    return compute_request_shares(instances, settings, zone).of


def test_traffic_is_shared_by_weight_among_eligible_instances():
    instances = [
        an_instance("a", weight=3),
        an_instance("b"),
        an_instance("ill", healthy=False),
        an_instance("off", enabled=False),
        an_instance("light", weight=0),
    ]
    assert shares(*instances) == {"a": 0.75, "b": 0.25}
    assert shares(*instances, strategy="round-robin") == {"a": 0.5, "b": 0.5}


def test_protected_service_also_sends_traffic_to_unhealthy_instances():
    instances = [an_instance("a"), an_instance("ill", healthy=False)]
    assert shares(*instances, threshold=0.5) == {"a": 0.5, "ill": 0.5}


def test_zone_preference_keeps_traffic_in_the_callers_zone():
    instances = [an_instance("a", cluster="zone-a"), an_instance("b", cluster="zone-b")]
    assert shares(*instances, zone="zone-a", prefer_zone=0.7) == {"a": 1.0}
    assert shares(*instances, prefer_zone=0.7) == {"a": 0.5, "b": 0.5}


def test_every_event_reason_has_a_description():
    assert set(EVENT_TEXTS) == set(EventReason)


def test_page_number_is_clamped_to_the_last_page():
    pages = paginate(101, page=9, size=50)
    assert (pages.page, pages.first, pages.last) == (3, 101, 101)
    assert paginate(0, page=1, size=50).slice() == slice(0, 0)


async def test_services_are_filtered_and_sorted(registry):
    for service, alive in (("orders", True), ("orders-db", False), ("mail", True)):
        await register(registry, service, alive=alive)
    catalog = registry.server.registry.catalog

    def names(**query):
        return [row.key.name for row in list_services(catalog, ServiceQuery(**query)).rows]

    assert names() == ["mail", "orders", "orders-db"]
    assert names(text="ORD") == ["orders", "orders-db"]
    assert names(text="*db") == ["orders-db"]
    assert names(health="down") == ["orders-db"]
    assert names(sort="changed") == ["mail", "orders-db", "orders"]
    assert names(namespace="other") == []
    assert names(group="default") == ["mail", "orders", "orders-db"]
    assert (names(kind="clients"), names(kind="pods")) == (["mail", "orders", "orders-db"], [])
    settings = {"protect_threshold": 0.5}
    await registry.request("PUT", "/services/mail/settings", json=settings)
    assert not list_services(catalog, ServiceQuery(text="mail")).rows[0].protected
    await register(registry, "mail", ip="10.0.0.8", alive=False)
    assert list_services(catalog, ServiceQuery(text="mail")).rows[0].protected


async def test_service_view_explains_unhealthy_and_missing_instances(registry):
    await register(registry, "orders", ip="10.0.0.1")
    await register(registry, "orders", ip="10.0.0.2", alive=False)
    await register(registry, "orders", ip="10.0.0.3")
    await registry.request("DELETE", "/services/orders/instances/10.0.0.3:8080")
    core = registry.server.registry

    view = build_service_view(core, ORDERS, core.now())
    assert view.verdict == "1 of 2 instances is unhealthy and receives no traffic."
    assert view.rows[0].why == "its heartbeats are arriving, but its health check is failing"
    assert [(m.key, m.why) for m in view.missing] == [("10.0.0.3:8080:DEFAULT", "deregistered")]
    assert view.rows[0].publisher.text == "an HTTP client"


async def test_pod_instances_show_the_pod_and_why_it_is_unhealthy(registry):
    fill_with_pods(registry)
    core = registry.server.registry

    view = build_service_view(core, key_of("checkout"), core.now())
    assert [(row.publisher.pod, row.why) for row in view.rows if not row.instance.healthy] == [
        (
            "checkout-6d8f9c7b5-7wbrs",
            "its pod is not ready; its heartbeats and health check are passing",
        )
    ]
    assert {row.publisher.kubernetes_namespace for row in view.rows} == {"shop"}
    assert [row.publisher.node for row in view.rows] == ["worker-0", "worker-0", "worker-1"]
    assert {row.publisher.text for row in view.rows} == {"the operator and its sidecar or SDK"}
    assert {m.key: m.why for m in view.missing} == {
        "10.244.1.21:8080:zone-b:uid-4": "its sidecar is not sending heartbeats",
        "10.244.2.19:8080:zone-c:uid-2": "its pod is terminating, so its registrations are rejected",
    }


async def test_unknown_service_suggests_services_with_the_same_name(registry):
    await register(registry, "Orders", namespace="test")
    core = registry.server.registry

    view = build_service_view(core, ORDERS, core.now())
    assert view.verdict == "Service not found."
    assert [str(key) for key in view.elsewhere] == ["test/DEFAULT_GROUP@@Orders"]


async def test_unregistered_instance_is_explained(registry):
    core = registry.server.registry
    view = build_instance_view(core, EntryRef(service="orders", ip="10.0.0.9", port=1), core.now())
    assert view.verdict.startswith("This instance is not discoverable: it is not registered now")


@pytest.mark.parametrize(
    ("text", "where"),
    [("0.7:80", "address"), ("canary", "track=canary"), ("track=canary", "track=canary"), ("nothing", None)],
)
async def test_search_reports_which_field_matched(registry, text, where):
    await register(registry, "orders", metadata={"track": "canary"})
    found = Findings(text)
    for _ in found.search_steps(registry.server.registry.catalog):
        pass
    assert [one.where for one in found.instances] == ([where] if where else [])


async def test_a_search_finds_the_instances_on_a_node(registry):
    fill_with_pods(registry)
    found = Findings("Worker-0")
    for _ in found.search_steps(registry.server.registry.catalog):
        pass
    assert {one.where for one in found.instances} == {"node worker-0"}


def make_cluster_view(**member):
    other = MemberView(
        **{
            "ordinal": 1,
            "boot": "b",
            "address": "10.0.0.2:7848",
            "heard": True,
            "linked": True,
            "rank": "ready",
            "behind": 0,
            "unsent": 0,
            **member,
        }
    )
    return ClusterView(
        ordinal=0, boot="a", ready=True, why="", rank="ready", replicas=3, majority=True, members=[other],
        streams={}, visible="", turns={},
    )  # fmt: skip


@pytest.mark.parametrize(
    ("member", "why"),
    [
        ({}, "up to date with this replica"),
        ({"behind": 3}, "behind this replica by 3 writes"),
        ({"linked": False}, "not receiving updates from this replica"),
        ({"heard": False}, "unreachable because of an outage or a network failure"),
    ],
)
async def test_overview_explains_why_a_replica_is_out_of_sync(registry, member, why):
    core = registry.server.registry
    view = finish_steps(build_overview(core, make_cluster_view(**member), core.now()))
    assert view.replicas[1].why == why
    assert view.fault_tolerance.startswith(
        "2 of 3 replicas are connected. Quorum will be lost if any of them fails"
        if member.get("heard", True) and member.get("linked", True)
        else "1 of 3 replicas is connected. This replica has lost quorum"
    )
    assert (view.verdict == "Replicas are out of sync.") is bool(member)


async def test_overview_pauses_after_each_service_and_tolerates_changes_meanwhile(registry):
    names = [f"service-{n}" for n in range(5)]
    keys = {name: await register(registry, name, alive=False) for name in names}
    core = registry.server.registry
    steps = build_overview(core, None, core.now())
    for _ in names:
        next(steps)
    for name in names[1:]:
        status, *_ = await registry.request("DELETE", f"/services/{name}/instances/{keys[name]}")
        assert status < 300
    assert [row.key.name for row in finish_steps(steps).unhealthy_services] == names[:1]


async def test_overview_lists_pods_that_have_drifted_from_kubernetes(registry):
    fill_with_pods(registry)
    core = registry.server.registry
    core.apply(lambda c, now: c.pod_removal.fence_pods([GonePod(uid="uid-0", ips=["10.244.0.17"])], now))
    view = finish_steps(build_overview(core, None, core.now() + 600))
    assert {pod.because for pod in view.drift} == {
        "the pod has been terminating for too long",
        "the pod is ready but is not sending heartbeats",
    }
