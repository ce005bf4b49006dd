import asyncio

import msgspec
import pytest
from tests.support.programs.retained_memory import measure_retained_mib
from tests.support.timeouts import NEVER, TIMEOUT

from rollbook import events, protocol, selector
from rollbook.errors import Problem
from rollbook.filters import InstanceFilter
from rollbook.model import ServiceList
from rollbook.model.digest import compute_list_digest, format_digest
from rollbook.service_view import InstanceChanges, ServiceView
from rollbook_sidecar.discovery.cache import ServiceCache
from rollbook_sidecar.discovery.list_snapshot import MAX_CACHED_FILTERS


class FakeSubscription:
    def __init__(self, view):
        self.view = view


class FakeDiscoveryClient:
    """A client with real service views, to which tests apply frames directly."""

    def __init__(self):
        self.connected = True
        self.last_heard = 0.0
        self.followed = {}
        self.unfollowed = []
        self.refreshed = []
        self.cache = None

    def follow(self, service):
        return FakeSubscription(self.followed.setdefault(service, ServiceView(service)))

    def unfollow(self, service):
        del self.followed[service]
        self.unfollowed.append(service.name)

    def refresh(self, service):
        self.refreshed.append(service.name)

    def snapshot(self, service, *instances, revision="r.1", settled=True):
        frame = protocol.Snapshot(
            service=service.name,
            revision=revision,
            digest=format_digest(compute_list_digest(instances)),
            settled=settled,
            instances=list(instances),
        )
        change = self.followed[service].apply_snapshot(frame)
        self.cache.handle_client_event(events.ListChanged(service, change, 0.0))


class CacheHarness:
    def __init__(self, *, max_services=1000, timeout=NEVER):
        self.client = FakeDiscoveryClient()
        self.now = 100.0
        self.cache = ServiceCache(
            self.client,
            run_id="side",
            max_services=max_services,
            first_list_timeout=timeout,
            clock=lambda: self.now,
        )
        self.client.cache = self.cache

    async def load_service(self, service, *instances, **options):
        """Look a service up, and deliver its first list."""
        lookup = asyncio.create_task(self.cache.wait_for_initial_list(service))
        await asyncio.sleep(0)
        self.client.snapshot(service, *instances, **options)
        return await lookup


@pytest.fixture
async def harness():
    return CacheHarness()


async def test_concurrent_first_lookups_share_one_subscription(harness, service, instance):
    orders = service("orders")
    lookup = [asyncio.create_task(harness.cache.wait_for_initial_list(orders)) for _ in range(5)]
    await asyncio.sleep(0)
    assert list(harness.client.followed) == [orders]
    harness.client.snapshot(orders, instance())
    found = await asyncio.gather(*lookup)
    assert len({id(cached) for cached in found}) == 1
    assert found[0].current_snapshot.instances == (instance(),)


async def test_lookup_timeout_raises_instead_of_returning_an_empty_list(service):
    harness = CacheHarness(timeout=0.01)
    with pytest.raises(Problem) as refused:
        await harness.cache.wait_for_initial_list(service("orders"))
    assert refused.value.code == "registry_unreachable"
    assert harness.cache.get_cached_service(service("orders")) is None


async def test_without_a_connection_only_the_first_lookup_waits(service, instance):
    harness = CacheHarness(timeout=0.01)
    harness.client.connected = False
    with pytest.raises(Problem):
        await harness.cache.wait_for_initial_list(service("orders"))
    harness.cache._first_list_timeout = NEVER
    with pytest.raises(Problem) as refused:
        await asyncio.wait_for(harness.cache.wait_for_initial_list(service("orders")), TIMEOUT)
    assert refused.value.code == "registry_unreachable"
    # With a connection, lookups wait again.
    harness.client.connected = True
    cached = await harness.load_service(service("orders"), instance())
    assert cached.current_snapshot.instances == (instance(),)


async def test_empty_list_from_the_registry_is_valid(harness, service):
    cached = await harness.load_service(service("orders"))
    assert cached.current_snapshot.instances == ()


async def test_least_recently_used_service_is_evicted(service):
    harness = CacheHarness(max_services=2)
    a, b, c = service("a"), service("b"), service("c")
    await harness.load_service(a)
    await harness.load_service(b)
    assert harness.cache.get_cached_service(a) is not None
    await harness.load_service(c)
    assert harness.client.unfollowed == ["b"]
    assert harness.cache.get_cached_service(b) is None
    assert harness.cache.get_cached_service(a) is not None
    assert len(harness.cache) == 2


async def test_pinned_and_awaited_services_are_not_evicted(service):
    harness = CacheHarness(max_services=2)
    harness.cache.pin_services([service("pinned")])
    waiting = asyncio.create_task(harness.cache.wait_for_initial_list(service("awaited")))
    await asyncio.sleep(0)
    with pytest.raises(Problem) as refused:
        await harness.cache.wait_for_initial_list(service("more"))
    assert refused.value.code == "limit_reached"
    assert "--max-services" in refused.value.accepted
    harness.client.snapshot(service("awaited"))
    await waiting
    await harness.load_service(service("more"))
    assert harness.client.unfollowed == ["awaited"]


async def test_revision_changes_only_when_the_instances_change(harness, service, instance):
    orders = service("orders")
    cached = await harness.load_service(orders, instance(), revision="r.1")
    first = cached.current_snapshot
    # The registry's revision changes, but the instances do not.
    harness.client.snapshot(orders, instance(), revision="other.9")
    assert cached.current_snapshot is first
    harness.client.snapshot(orders, instance(), instance(81), revision="other.9")
    assert cached.current_snapshot.revision != first.revision
    assert first.instances == (instance(),)


async def test_revision_changes_when_kept_instances_are_removed(harness, service, instance):
    orders = service("orders")
    cached = await harness.load_service(orders, instance())
    harness.client.snapshot(orders, revision="young.1", settled=False)
    held = cached.current_snapshot
    assert held.instances == (instance(),)
    assert held.settled is False
    change = cached.view.drop_retained()
    harness.cache.handle_client_event(events.ListChanged(orders, change, 0.0))
    assert cached.current_snapshot.instances == ()
    assert cached.current_snapshot.revision != held.revision


async def test_end_of_initial_sync_is_noticed_at_the_next_lookup(harness, service, instance):
    cached = await harness.load_service(service("orders"), instance(), settled=False)
    before = cached.current_snapshot
    assert not cached.view.drop_retained()
    assert harness.cache.get_cached_service(service("orders")) is cached
    assert cached.current_snapshot.settled is True
    assert cached.current_snapshot.revision != before.revision


async def test_revisions_are_not_reused_after_eviction(service, instance):
    harness = CacheHarness(max_services=1)
    revisions = set()
    for _ in range(3):
        revisions.add((await harness.load_service(service("a"), instance())).current_snapshot.revision)
        revisions.add((await harness.load_service(service("b"))).current_snapshot.revision)
    assert len(revisions) == 6


async def test_list_is_encoded_once_per_change(harness, service, instance):
    orders = service("orders")
    cached = await harness.load_service(orders, instance())
    body = cached.current_snapshot.list_json()
    assert cached.current_snapshot.list_json() is body
    harness.client.snapshot(orders, instance(81), revision="r.2")
    assert cached.current_snapshot.list_json() != body


async def test_filters(harness, service, instance):
    cached = await harness.load_service(
        service("orders"),
        instance(1, cluster="a"),
        instance(2, cluster="b", healthy=False),
        instance(3, cluster="c", metadata={"version": "2"}),
    )

    def ports(**wanted):
        decoded = msgspec.json.decode(
            cached.current_snapshot.list_json(InstanceFilter(**wanted)), type=ServiceList
        )
        assert decoded.revision == cached.current_snapshot.revision
        return [i.port for i in decoded.instances]

    assert ports() == [1, 2, 3]
    assert ports(clusters=frozenset("a")) == [1]
    assert ports(clusters=frozenset("ab")) == [1, 2]
    assert ports(healthy=True) == [1, 3]
    assert ports(healthy=False) == [2]
    assert ports(clusters=frozenset("b"), healthy=True) == []
    assert ports(selector=selector.parse_selector("version=2")) == [3]


async def test_cached_filters_are_bounded(harness, service, instance):
    cached = await harness.load_service(service("orders"), instance())
    for n in range(MAX_CACHED_FILTERS + 10):
        wanted = InstanceFilter(selector=selector.parse_selector(f"k={n}"))
        cached.current_snapshot.list_json(wanted)
        cached.picker.pick_instance(cached.current_snapshot, instance_filter=wanted)
    assert len(cached.current_snapshot._json_by_filter) == MAX_CACHED_FILTERS
    assert len(cached.current_snapshot._candidates_by_filter) == MAX_CACHED_FILTERS
    assert len(cached.picker._balancers) == MAX_CACHED_FILTERS
    assert cached.current_snapshot.select_candidates(wanted) is cached.current_snapshot.select_candidates(
        wanted
    )


@pytest.mark.slow
@pytest.mark.parametrize(("metadata_length", "selector_length"), [(30_000, 1), (1, 1000)])
async def test_the_variants_of_all_services_share_a_memory_limit(
    harness, service, instance, monkeypatch, metadata_length, selector_length
):
    monkeypatch.setattr("rollbook_sidecar.discovery.cache.MAX_VARIANT_BYTES", 512 * 1024)
    listed = instance(metadata={"k": "x" * metadata_length})
    services = [await harness.load_service(service(f"s{n}"), listed) for n in range(20)]

    def look_up(n):
        cached = services[n // MAX_CACHED_FILTERS]
        term = selector.SelectorTerm(f"{n:{selector_length}}", selector.SelectorOperator.ABSENT)
        wanted = InstanceFilter(selector=selector.Selector(frozenset([term])))
        assert listed.key.encode() in cached.current_snapshot.list_json(wanted)
        assert cached.picker.pick_instance(cached.current_snapshot, instance_filter=wanted) == listed

    assert measure_retained_mib(look_up, 20 * MAX_CACHED_FILTERS) < 1.5


async def test_cache_age_is_the_time_since_the_last_contact(harness):
    harness.client.last_heard = 40.0
    assert harness.cache.cache_age == 0.0
    harness.client.connected = False
    assert harness.cache.cache_age == 60.0
    harness.client.last_heard = 0.0
    assert harness.cache.cache_age == 0.0


async def test_poll_with_an_outdated_revision_returns_immediately(harness, service):
    cached = await harness.load_service(service("orders"))
    assert await harness.cache.poll_snapshot(cached, "older", NEVER) is cached.current_snapshot


async def test_poll_waits_for_a_change(harness, service, instance):
    orders = service("orders")
    cached = await harness.load_service(orders)
    waiting = asyncio.create_task(
        harness.cache.poll_snapshot(cached, cached.current_snapshot.revision, NEVER)
    )
    await asyncio.sleep(0)
    assert not waiting.done()
    harness.client.snapshot(orders, instance(), revision="r.2")
    assert (await asyncio.wait_for(waiting, TIMEOUT)).instances == (instance(),)


async def test_poll_times_out_with_the_same_list(harness, service):
    cached = await harness.load_service(service("orders"))
    assert (
        await harness.cache.poll_snapshot(cached, cached.current_snapshot.revision, 0.01)
        is cached.current_snapshot
    )


async def test_closing_ends_all_waits(harness, service):
    cached = await harness.load_service(service("orders"))
    polling = asyncio.create_task(
        harness.cache.poll_snapshot(cached, cached.current_snapshot.revision, NEVER)
    )
    lookup = asyncio.create_task(harness.cache.wait_for_initial_list(service("other")))
    await asyncio.sleep(0)
    harness.cache.close()
    assert await asyncio.wait_for(polling, TIMEOUT) is cached.current_snapshot
    with pytest.raises(Problem):
        await asyncio.wait_for(lookup, TIMEOUT)


async def test_refresh_compares_every_list(harness, service):
    await harness.load_service(service("a"))
    await harness.load_service(service("b"))
    harness.cache.refresh_lists()
    assert harness.client.refreshed == ["a", "b"]


async def test_events_of_other_services_are_ignored(harness, service):
    harness.cache.handle_client_event(events.ListChanged(service("gone"), InstanceChanges([], []), 0.0))
    assert len(harness.cache) == 0


async def test_restart_restores_lists_and_their_age(harness, service, instance):
    await harness.load_service(service("a"), instance(80))
    await harness.load_service(service("b"), instance(81))
    saved = harness.cache.export_lists(5000.0)
    later = CacheHarness(max_services=1)
    later.client.connected = False
    later.cache.restore_lists(
        [msgspec.structs.replace(each, heard=5000.0) for each in saved], last_contact=5000.0, now=5060.0
    )
    # The most recently used service is kept.
    assert later.cache.get_cached_service(service("a")) is None
    assert later.cache.get_cached_service(service("b")).current_snapshot.instances == (instance(81),)
    assert later.cache.cache_age == 60.0
    assert later.cache.list_staleness(service("b")) == 60.0
    # The registry has to confirm each list after a reconnect.
    later.client.connected = True
    later.now += 5.0
    assert later.cache.cache_age == 0.0
    assert later.cache.list_staleness(service("b")) == 65.0
    later.client.snapshot(service("b"), instance(82))
    assert later.cache.list_staleness(service("b")) is None
    assert later.cache.get_cached_service(service("b")).current_snapshot.instances == (instance(82),)


async def test_restored_instances_are_kept_during_initial_registry_sync(harness, service, instance):
    await harness.load_service(service("a"), instance(80))
    later = CacheHarness()
    later.cache.restore_lists(harness.cache.export_lists(0.0), last_contact=0.0, now=0.0)
    later.client.snapshot(service("a"), settled=False)
    assert later.cache.get_cached_service(service("a")).current_snapshot.instances == (instance(80),)


async def test_staleness_survives_connections_without_confirmation(harness, service, instance):
    orders = service("orders")
    await harness.load_service(orders, instance())
    harness.client.last_heard, harness.client.connected = 100.0, False
    harness.cache.handle_client_event(events.Disconnected("ws://registry", "gone"))
    harness.now = 130.0
    assert harness.cache.list_staleness(orders) == 30.0
    harness.client.followed[orders].reset_confirmation()
    harness.client.last_heard, harness.client.connected = 130.0, True
    harness.now = 140.0
    assert harness.cache.list_staleness(orders) == 40.0
    (saved,) = harness.cache.export_lists(1000.0)
    assert saved.heard == 960.0


async def test_empty_list_before_the_initial_sync_is_ignored(service, instance):
    harness = CacheHarness(timeout=0.05)
    orders = service("orders")
    lookup = asyncio.create_task(harness.cache.wait_for_initial_list(orders))
    await asyncio.sleep(0)
    harness.client.snapshot(orders, settled=False)
    with pytest.raises(Problem) as refused:
        await lookup
    assert refused.value.code == "not_ready"
    # A non-empty list is accepted during the initial sync, and an empty list is accepted after it.
    harness.client.snapshot(orders, instance(), settled=False)
    assert (await harness.cache.wait_for_initial_list(orders)).current_snapshot.instances == (instance(),)
    await harness.load_service(service("nobody"))


async def test_rejected_subscription_fails_immediately(harness, service, instance):
    orders = service("orders")
    lookup = asyncio.create_task(harness.cache.wait_for_initial_list(orders))
    await asyncio.sleep(0)
    harness.cache.handle_client_event(events.NotListed(orders, Problem("limit_reached", "too many")))
    for waiting in (lookup, harness.cache.wait_for_initial_list(orders)):
        with pytest.raises(Problem) as refused:
            await asyncio.wait_for(waiting, TIMEOUT)
        assert refused.value.code == "limit_reached"
    harness.client.snapshot(orders, instance())
    assert (await harness.cache.wait_for_initial_list(orders)).current_snapshot.instances == (instance(),)
