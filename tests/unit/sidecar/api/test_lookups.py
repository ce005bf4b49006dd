"""Tests for the lookup API, using an in-process sidecar and a fake registry."""

import asyncio

import aiohttp
import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families
from tests.support.programs.retained_memory import measure_retained_mib
from tests.support.sidecar.proxy_peers import connected, port_of
from tests.support.timeouts import NEVER, TIMEOUT

from rollbook import protocol
from rollbook.model.identifiers import ServiceKey
from rollbook_sidecar.api.service_lookups import LookupApi
from rollbook_sidecar.discovery.cache import ServiceCache


async def test_first_lookup_subscribes_to_the_service(registry, run, instance, service):
    registry.lists[service("orders")] = [instance(80), instance(81)]
    async with run(registry.address) as caller:
        for _ in range(3):
            response, found = await caller.get("/services/orders")
            assert response.status == 200
            assert [i["port"] for i in found["instances"]] == [80, 81]
        assert len(registry.received(protocol.Subscribe)) == 1


async def test_query_may_be_unencoded(registry, run, instance, service):
    registry.lists[service("orders")] = [instance(80), instance(81, metadata={"city": "上海"})]
    async with run(registry.address) as caller, connected(port_of(caller)) as client:
        for path in (
            "/services/orders?selector=city=上海",
            "/services/orders/pick?key=中&selector=city=上海",
        ):
            head, body = await client.ask(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            assert head.startswith(b"HTTP/1.1 200"), body
            assert b'"port":81' in body
            assert b'"port":80' not in body


async def test_default_namespace_is_that_of_the_sidecar(registry, run, instance):
    registry.lists[ServiceKey("shop", "DEFAULT_GROUP", "orders")] = [instance(80)]
    registry.lists[ServiceKey("public", "DEFAULT_GROUP", "orders")] = [instance(81), instance(82)]
    async with run(registry.address, namespace="shop", subscribe=("stock",)) as caller:
        assert len((await caller.get("/services/orders"))[1]["instances"]) == 1
        assert (await caller.get("/services/orders/pick"))[1]["port"] == 80
        assert len((await caller.get("/services/orders?namespace=public"))[1]["instances"]) == 2
        assert [s["service"] for s in (await caller.get("/services"))[1]["services"]] == ["orders", "stock"]


async def test_lookup_returns_a_pushed_change_immediately(registry, run, instance, eventually):
    async with run(registry.address) as caller:
        _, found = await caller.get("/services/orders")
        assert found["instances"] == []
        await registry.push("orders", instance())

        async def changed():
            _, now = await caller.get("/services/orders")
            return now["instances"] and now["revision"] != found["revision"]

        assert await eventually(changed)


async def test_list_has_etag_age_and_staleness_headers(registry, run):
    async with run(registry.address) as caller:
        response, found = await caller.get("/services/orders")
        assert response.headers["ETag"] == f'"{found["revision"]}"'
        assert response.headers["Age"] == "0"
        assert response.headers["X-Rollbook-Stale"] == "false"
        assert response.content_type == "application/json"


@pytest.mark.parametrize("form", ['"{}"', 'W/"{}"', '"x", "{}"', "*"])
async def test_known_revision_gets_304(registry, run, form):
    async with run(registry.address) as caller:
        _, found = await caller.get("/services/orders")
        condition = {"If-None-Match": form.format(found["revision"])}
        response, body = await caller.get("/services/orders", headers=condition)
        assert (response.status, body) == (304, "")
        assert response.headers["ETag"] == f'"{found["revision"]}"'


async def test_other_revision_gets_the_full_list(registry, run):
    async with run(registry.address) as caller:
        response, _ = await caller.get("/services/orders", headers={"If-None-Match": '"other"'})
        assert response.status == 200


@pytest.fixture
def poll_started(monkeypatch):
    """Keep long polls from timing out, and return an event that is set once a poll is waiting."""
    started, poll_snapshot = asyncio.Event(), ServiceCache.poll_snapshot

    async def poll_without_timeout(cache, cached, revision, _timeout):
        started.set()
        return await poll_snapshot(cache, cached, revision, NEVER)

    monkeypatch.setattr(ServiceCache, "poll_snapshot", poll_without_timeout)
    return started


async def test_long_poll_returns_when_the_list_changes(registry, run, instance, poll_started):
    async with run(registry.address) as caller:
        _, found = await caller.get("/services/orders")
        polling = asyncio.create_task(caller.get(f"/services/orders?wait=30s&revision={found['revision']}"))
        await asyncio.wait_for(poll_started.wait(), TIMEOUT)
        await asyncio.sleep(0.05)
        assert not polling.done()
        await registry.push("orders", instance())
        response, changed = await asyncio.wait_for(polling, TIMEOUT)
        assert response.status == 200
        assert len(changed["instances"]) == 1
        assert response.headers["ETag"] == f'"{changed["revision"]}"'


async def test_long_poll_times_out_with_the_same_list(registry, run):
    async with run(registry.address) as caller:
        _, found = await caller.get("/services/orders")
        url = f"/services/orders?wait=50ms&revision={found['revision']}"
        response, same = await caller.get(url)
        assert (response.status, same) == (200, found)
        response, _ = await caller.get(url, headers={"If-None-Match": response.headers["ETag"]})
        assert response.status == 304


async def test_long_poll_does_not_delay_the_shutdown(registry, run, poll_started):
    async with aiohttp.ClientSession() as http:

        async def poll(port, revision):
            url = f"http://127.0.0.1:{port}/services/orders?wait=60s&revision={revision}"
            async with http.get(url) as response:
                return await response.json()

        async with run(registry.address) as caller:
            _, found = await caller.get("/services/orders")
            polling = asyncio.create_task(poll(caller.sidecar.lookup_port, found["revision"]))
            await asyncio.wait_for(poll_started.wait(), TIMEOUT)
            await asyncio.sleep(0.05)
            assert not polling.done()
        assert await asyncio.wait_for(polling, TIMEOUT) == found


async def test_filters_by_cluster_health_and_metadata(registry, run, instance, service):
    registry.lists[service("orders")] = [
        instance(80, cluster="a", metadata={"version": "2"}),
        instance(81, cluster="b"),
        instance(82, cluster="b", healthy=False, alive=False),
    ]
    async with run(registry.address) as caller:
        for query, ports in [
            ("cluster=a", [80]),
            ("cluster=b", [81, 82]),
            ("cluster=a,b&healthy=true", [80, 81]),
            ("healthy=false", [82]),
            ("healthy=No", [82]),
            ("selector=version%20in%20(1,2)", [80]),
            ("selector=!version", [81, 82]),
            ("selector=!version&healthy=true", [81]),
        ]:
            _, found = await caller.get(f"/services/orders?{query}")
            assert [i["port"] for i in found["instances"]] == ports


async def test_namespace_and_group_distinguish_services(registry, run):
    async with run(registry.address) as caller:
        _, found = await caller.get("/services/orders?namespace=prod&group=blue")
        assert (found["namespace"], found["group"]) == ("prod", "blue")
        (subscription,) = registry.received(protocol.Subscribe)
        assert (subscription.namespace, subscription.group, subscription.service) == (
            "prod",
            "blue",
            "orders",
        )


@pytest.mark.parametrize(
    ("path", "field"),
    [
        ("/services/orders?helthy=true", "query"),
        ("/services/orders?healthy=perhaps", "healthy"),
        ("/services/orders?healthy=true&healthy=false", "healthy"),
        ("/services/orders?cluster=a_b", "cluster"),
        ("/services/orders?cluster=", "cluster"),
        ("/services/orders?namespace=a/b", "namespace"),
        ("/services/orders?group=", "group"),
        ("/services/a%20b", "service"),
        ("/services/a@@b", "service"),
        ("/services/orders?wait=soon&revision=x", "wait"),
        ("/services/orders?wait=2h&revision=x", "wait"),
        ("/services/orders?wait=30s", "revision"),
        ("/services/orders/pick?strategy=best", "strategy"),
        ("/services/orders/pick?healthy=true", "query"),
        ("/services/orders/pick?cluster=a_b", "cluster"),
        ("/services/orders/pick?prefer_zone=most", "prefer_zone"),
        ("/services/orders/pick?prefer_zone=nan", "prefer_zone"),
        ("/services/orders/pick?slow_start=2h", "slow_start"),
        ("/services/orders/pick?selector=a%20in", "selector"),
        ("/services/orders?selector=a=1,", "selector"),
        ("/services?page=0", "page"),
        ("/services?size=1001", "size"),
        ("/services?page=x", "page"),
    ],
)
async def test_error_for_invalid_queries_shows_the_expected_format(registry, run, path, field):
    async with run(registry.address) as caller:
        response, problem = await caller.get(path)
        assert response.status == 400
        assert response.content_type == "application/problem+json"
        assert (problem["code"], problem["field"]) == ("bad_value", field)
        assert problem["accepted"]


@pytest.mark.parametrize(
    ("method", "path", "status", "code"),
    [
        ("GET", "/nowhere", 404, "not_found"),
        ("GET", "/services/orders/instances", 404, "not_found"),
        ("POST", "/services/orders/instances", 405, "method_not_allowed"),
        ("DELETE", "/services/orders", 405, "method_not_allowed"),
    ],
)
async def test_unknown_routes_return_problem_details(registry, run, method, path, status, code):
    async with run(registry.address) as caller:
        response, problem = await caller.get(path, method=method)
        assert (response.status, problem["code"]) == (status, code)


async def test_pick_chooses_an_eligible_instance(registry, run, instance, service):
    registry.lists[service("orders")] = [
        instance(80),
        instance(81),
        instance(82, healthy=False, alive=False),
        instance(83, enabled=False),
        instance(84, weight=0.0),
    ]
    async with run(registry.address) as caller:
        for query in (
            "",
            "?strategy=round-robin",
            "?strategy=random",
            "?namespace=public&group=DEFAULT_GROUP",
        ):
            found = set()
            for _ in range(20):
                response, chosen = await caller.get(f"/services/orders/pick{query}")
                assert response.status == 200
                assert response.headers["X-Rollbook-Stale"] == "false"
                found.add(chosen["port"])
            assert found == {80, 81}


async def test_pick_rotates_within_the_selector(registry, run, instance, service):
    registry.lists[service("orders")] = [
        instance(80, metadata={"version": "1"}),
        instance(81, metadata={"version": "2"}),
        instance(82, metadata={"version": "2"}),
    ]
    async with run(registry.address) as caller:
        all_chosen, some_chosen = [], []
        for _ in range(6):
            _, one = await caller.get("/services/orders/pick?strategy=round-robin")
            _, some = await caller.get("/services/orders/pick?strategy=round-robin&selector=version=2")
            all_chosen.append(one["port"])
            some_chosen.append(some["port"])
        # Each rotation starts at a random position.
        assert sorted(all_chosen[:3]) == [80, 81, 82]
        assert all_chosen[3:] == all_chosen[:3]
        assert sorted(some_chosen[:2]) == [81, 82]
        assert some_chosen == some_chosen[:2] * 3
        response, problem = await caller.get("/services/orders/pick?selector=version=3")
        assert (response.status, problem["code"]) == (503, "no_instance")
        assert "that matches the request" in problem["detail"]


async def test_self_preservation_picks_unhealthy_instances_too(registry, run, instance, service, eventually):
    unhealthy = [instance(n, healthy=False, alive=False, metadata={"v": "1"}) for n in (80, 81)]
    held = registry.lists[service("orders")] = [*unhealthy, instance(82, metadata={"v": "2"})]

    async def picked(query=""):
        found = [await caller.get(f"/services/orders/pick{query}") for _ in range(6)]
        return {body["port"] for response, body in found if response.status == 200}

    async def protected():
        return (await caller.get("/services/orders"))[1]["protected"]

    async with run(registry.address) as caller:
        assert await picked() == {82}
        registry.protect_threshold = 0.4
        await registry.push("orders", *held)
        await eventually(protected)
        assert await picked() == {80, 81, 82}
        _, found = await caller.get("/services/orders?healthy=false")
        assert [i["healthy"] for i in found["instances"]] == [False, False], "health is never rewritten"
        # The threshold is evaluated against the instances that match the selector.
        assert await picked("?selector=v=1") == {80, 81}
        assert await picked("?selector=v=2") == {82}
        assert (await caller.get("/services/orders?selector=v=2"))[1]["protected"] is False

        # Change only the threshold while the registry is down.
        await registry.stop()
        registry.protect_threshold = None
        await registry.start()

        async def healthy_only():
            return await picked() == {82}

        await eventually(healthy_only)
        assert await protected() is False


async def test_pick_without_an_eligible_instance_returns_503(registry, run, instance, service):
    registry.lists[service("orders")] = [instance(healthy=False, alive=False)]
    async with run(registry.address) as caller:
        response, problem = await caller.get("/services/orders/pick")
        assert (response.status, problem["code"]) == (503, "no_instance")
        assert response.content_type == "application/problem+json"
        assert "ETag" not in response.headers


async def test_services_endpoint_lists_subscribed_services(registry, run, instance, service):
    registry.lists[service("b")] = [instance(80), instance(81, healthy=False, alive=False)]
    async with run(registry.address) as caller:
        for path in ("/services/b", "/services/a", "/services/a?group=blue", "/services/a?namespace=prod"):
            await caller.get(path)
        response, page = await caller.get("/services")
        assert response.headers["X-Rollbook-Stale"] == "false"
        assert (page["total"], page["page"], page["size"]) == (3, 1, 100)
        shown = [(s["group"], s["service"], s["instances"], s["healthy"]) for s in page["services"]]
        assert shown == [("DEFAULT_GROUP", "a", 0, 0), ("DEFAULT_GROUP", "b", 2, 1), ("blue", "a", 0, 0)]
        _, page = await caller.get("/services?group=DEFAULT_GROUP&page=2&size=1")
        assert (page["total"], [s["service"] for s in page["services"]]) == (2, ["b"])
        _, page = await caller.get("/services?namespace=prod")
        assert page["total"] == 1


async def test_configured_subscriptions_need_no_lookup(registry, run):
    async with run(registry.address, subscribe=("orders", "blue@@stock")):
        await registry.until(lambda: len(registry.received(protocol.Subscribe)) == 2)
        assert {(f.group, f.service) for f in registry.received(protocol.Subscribe)} == {
            ("DEFAULT_GROUP", "orders"),
            ("blue", "stock"),
        }


async def test_lists_are_refreshed_regularly(registry, run):
    async with run(registry.address, reread_interval=0.1) as caller:
        await caller.get("/services/orders")
        await registry.until(lambda: len(registry.received(protocol.Subscribe)) >= 2)


async def test_starts_without_a_registry(absent_registry, run):
    async with run(absent_registry, first_lookup_timeout=0.05, subscribe=("stock",)) as caller:
        for path in ("/services/orders", "/services/orders/pick", "/services/stock"):
            response, problem = await caller.get(path)
            assert (response.status, problem["code"]) == (503, "registry_unreachable")
            assert response.headers["Retry-After"] == "1"
        response, health = await caller.get("/healthz")
        assert (response.status, health["connected"]) == (200, False)
        response, page = await caller.get("/services")
        assert page["total"] == 0
        assert response.headers["X-Rollbook-Stale"] == "true"
        response, _ = await caller.get("/startup", hooks=True)
        assert response.status == 200


async def test_unanswered_subscription_is_not_an_empty_list(registry, run):
    registry.silent_lists = True
    async with run(registry.address, first_lookup_timeout=0.1) as caller:
        response, problem = await caller.get("/services/orders")
        assert (response.status, problem["code"]) == (503, "registry_unreachable")


async def test_lookup_waits_for_the_registry(registry, run, instance, service):
    address = registry.address
    registry.lists[service("orders")] = [instance()]
    await registry.stop()
    async with run(address) as caller:
        asking = asyncio.create_task(caller.get("/services/orders"))
        await asyncio.sleep(0.05)
        assert not asking.done()
        await registry.start()
        response, found = await asking
        assert response.status == 200
        assert len(found["instances"]) == 1


async def test_lists_are_served_with_their_age_during_an_outage(registry, run, instance, service, eventually):
    registry.lists[service("orders")] = [instance()]
    async with run(registry.address) as caller:
        _, before = await caller.get("/services/orders")
        await registry.stop()
        await eventually(lambda: not caller.sidecar.client.connected)
        caller.sidecar.client._connection.last_heard -= 42
        response, after = await caller.get("/services/orders")
        assert (response.status, after) == (200, before)
        assert response.headers["X-Rollbook-Stale"] == "true"
        assert 42 <= int(response.headers["Age"]) < 60
        response, chosen = await caller.get("/services/orders/pick")
        assert (response.status, chosen["port"]) == (200, 8080)
        assert response.headers["X-Rollbook-Stale"] == "true"
        _, metrics = await caller.get("/metrics")
        assert "rollbook_sidecar_connected 0.0" in metrics

        await registry.start()
        # The registry has to confirm the list after a reconnect.
        await eventually(lambda: caller.sidecar.cache.list_staleness(service("orders")) is None)
        response, _ = await caller.get("/services/orders")
        assert (response.headers["X-Rollbook-Stale"], response.headers["Age"]) == ("false", "0")


async def test_cached_instances_are_kept_during_initial_registry_sync(
    registry, run, instance, service, eventually
):
    registry.lists[service("orders")] = [instance()]
    async with run(registry.address) as caller:
        await caller.get("/services/orders")
        await registry.stop()
        registry.boot, registry.lists, registry.settled = "second", {}, False
        registry.frames.clear()
        await registry.start()
        await registry.until(lambda: registry.received(protocol.Ack))
        _, found = await caller.get("/services/orders")
        assert (len(found["instances"]), found["settled"]) == (1, False)
        await registry.broadcast(protocol.Settled())

        async def retained_instances_dropped():
            _, now = await caller.get("/services/orders")
            return now["settled"] and not now["instances"] and now["revision"] != found["revision"]

        assert await eventually(retained_instances_dropped)


async def test_metrics_have_stable_names(registry, run):
    async with run(registry.address) as caller:
        await caller.get("/services/orders")
        response, text = await caller.get("/metrics")
        assert response.headers["Content-Type"].startswith("text/plain; version=0.0.4")
        assert 'rollbook_sidecar_lookup_seconds_count{operation="list"} 1.0' in text
        assert "rollbook_sidecar_connected 1.0" in text
        assert "rollbook_sidecar_cache_age_seconds 0.0" in text
        assert "rollbook_sidecar_services 1.0" in text


async def test_metrics_support_openmetrics(registry, run):
    async with run(registry.address) as caller:
        headers = {"Accept": "application/openmetrics-text;version=1.0.0,text/plain;q=0.5"}
        response, text = await caller.get("/metrics", headers=headers)
        assert response.headers["Content-Type"].startswith("application/openmetrics-text")
        assert "rollbook_sidecar_connected" in {f.name for f in text_string_to_metric_families(text)}


async def test_cached_list_urls_are_bounded(registry, run, monkeypatch):
    monkeypatch.setattr("rollbook_sidecar.api.service_lookups.MAX_CACHED_URLS", 3)
    async with run(registry.address) as caller:
        for n in range(8):
            response, _ = await caller.get(f"/services/orders?cluster=c{n}")
            assert response.status == 200
        response, _ = await caller.get("/services/orders?cluster=c0&wait=1ms&revision=x")
        assert response.status == 200


@pytest.mark.slow
def test_cached_urls_are_limited_in_size():
    lookups = LookupApi(
        None, None, None, default_namespace="public", open_configs=None, describe_configs=None
    )
    lookups._respond_to_query = lambda *_: None

    def look_up(n):
        assert lookups.handle_lookup("GET", f"/services/orders?revision={n:08000}&wait=1s") is None

    assert measure_retained_mib(look_up, 1000) < 6


async def test_cached_pick_urls_are_bounded(registry, run, instance, service, monkeypatch):
    monkeypatch.setattr("rollbook_sidecar.api.service_lookups.MAX_CACHED_URLS", 3)
    registry.lists[service("orders")] = [instance(n, metadata={"v": str(n)}) for n in range(80, 88)]
    async with run(registry.address) as caller:
        for _ in range(2):
            for n in range(80, 88):
                _, chosen = await caller.get(f"/services/orders/pick?selector=v={n}")
                assert chosen["port"] == n
            for strategy in ("random", "best"):
                response, _ = await caller.get(f"/services/orders/pick?strategy={strategy}")
                assert response.status == (200 if strategy == "random" else 400)


async def test_picks_work_when_the_cache_has_no_room_for_the_local_service(registry, run, service, instance):
    registry.lists[service("billing")] = [instance(80)]
    settings = {"service": "orders", "ports": "80", "owner": "uid-1", "prefer_zone": 0.5}
    async with run(registry.address, subscribe=("billing",), max_services=1, **settings) as caller:
        assert [(await caller.get("/services/billing/pick"))[0].status for _ in range(2)] == [200, 200]
