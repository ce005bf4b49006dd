"""Tests for the cache of encoded instance lists."""

import msgspec
import pytest
from tests.support.programs.retained_memory import measure_retained_mib
from tests.support.registry.catalog import ORDERS, an_entry, key_of
from tests.support.registry.servers import make_api_context

from rollbook import selector
from rollbook.filters import InstanceFilter
from rollbook.model.identifiers import LeaseId
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.api.serving import list_cache as module
from rollbook_registry.api.serving.list_cache import ListQuery, ServiceListCache
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.registry import Registry


def make_registry(**settings):
    return Registry(RegistrySettings(auth="none", **settings), clock=lambda: 0.0, wall=lambda: 0.0)


@pytest.fixture
def registry():
    return make_registry()


@pytest.fixture
def lists(registry):
    return ServiceListCache(make_api_context(registry))


def register(registry, port, *, service="orders", **metadata):
    entry = an_entry(port, service=service, metadata=metadata)
    registry.apply(
        lambda c, now: c.http_instances.register_http_instance(
            LeaseId(f"http/10.0.0.1:{port}"), entry, term=0, now=now
        )
    )


def make_filter(text):
    return ListQuery(InstanceFilter(selector=selector.parse_selector(text)))


def ports(data):
    return [i["port"] for i in msgspec.json.decode(data)["instances"]]


def test_equal_filters_share_one_encoding(registry, lists):
    register(registry, 1, v="1")
    assert lists.get_encoded_list(ORDERS, make_filter("v=1,!x")) is lists.get_encoded_list(
        ORDERS, make_filter("!x, v in (1)")
    )


def test_all_queries_are_encoded_again_after_a_change(registry, lists):
    register(registry, 1, v="1")
    assert (
        ports(lists.get_encoded_list(ORDERS, ListQuery())),
        ports(lists.get_encoded_list(ORDERS, make_filter("v=1"))),
    ) == ([1], [1])
    register(registry, 2, v="1")
    assert (
        ports(lists.get_encoded_list(ORDERS, ListQuery())),
        ports(lists.get_encoded_list(ORDERS, make_filter("v=1"))),
    ) == ([1, 2], [1, 2])
    register(registry, 1, v="2")
    assert (
        ports(lists.get_encoded_list(ORDERS, ListQuery())),
        ports(lists.get_encoded_list(ORDERS, make_filter("v=1"))),
    ) == ([1, 2], [2])
    assert ports(lists.get_encoded_list(ORDERS, make_filter("v=2"))) == [1]


def test_list_changes_when_the_initial_sync_completes(registry, lists):
    register(registry, 1)
    assert msgspec.json.decode(lists.get_encoded_list(ORDERS, ListQuery()))["settled"] is False
    before = lists.get_list_revision(ORDERS, ListQuery())
    registry.subscriptions.end_initial_sync()
    assert msgspec.json.decode(lists.get_encoded_list(ORDERS, ListQuery()))["settled"] is True
    assert lists.get_list_revision(ORDERS, ListQuery()) != before


def test_cached_queries_are_limited_and_the_unfiltered_list_stays(registry, lists):
    register(registry, 1, v="1")
    for n in range(module.MAX_CACHED_QUERIES * 3):
        assert ports(lists.get_encoded_list(ORDERS, make_filter(f"v!=x{n}"))) == [1]
    assert lists.get_encoded_list(ORDERS, ListQuery()) is lists.get_encoded_list(ORDERS, ListQuery())
    assert len(lists._cached[ORDERS].by_query) == module.MAX_CACHED_QUERIES + 1


def test_lists_of_a_removed_service_are_evicted(registry, lists):
    register(registry, 1)
    lists.get_encoded_list(ORDERS, ListQuery())
    register(registry, 2, service="stock")
    size_of_orders = lists.cached_bytes
    lists.get_encoded_list(key_of("stock"), ListQuery())

    registry.apply(lambda c, now: c.registrations.release_lease(LeaseId("http/10.0.0.1:2"), now=now))
    registry.apply(
        lambda c, now: finish_steps(c.clean_up_in_steps(now + registry.settings.empty_service_after))
    )

    assert registry.catalog.get_service(key_of("stock")) is None
    assert lists.cached_bytes == size_of_orders


def test_cached_bytes_are_limited():
    registry = make_registry(max_list_cache=20_000)
    lists = ServiceListCache(make_api_context(registry))
    for n in range(100):
        lists.get_encoded_list(key_of(f"nobody-{n}"), ListQuery())
        assert lists.cached_bytes <= 20_000
    register(registry, 1, v="x" * 8000)
    for n in range(5):
        assert ports(lists.get_encoded_list(ORDERS, make_filter(f"v!={n}"))) == [1]
        assert lists.cached_bytes <= 20_000
    kept = sum(
        len(d) + module.ENTRY_OVERHEAD_BYTES for v in lists._cached.values() for d in v.by_query.values()
    )
    assert kept < lists.cached_bytes == sum(cached.size for cached in lists._cached.values())


@pytest.mark.slow
def test_filters_count_toward_the_size_of_the_cache():
    registry = make_registry(max_list_cache=2**20)
    lists = ServiceListCache(make_api_context(registry))
    for n in range(5):
        register(registry, n + 1, service=f"s{n}")

    def look_up(n):
        values = frozenset(f"{n}-{value}" for value in range(250))
        terms = frozenset([selector.SelectorTerm("k", selector.SelectorOperator.IN, values)])
        lists.get_encoded_list(
            key_of(f"s{n % 5}"), ListQuery(InstanceFilter(selector=selector.Selector(terms)))
        )

    assert measure_retained_mib(look_up, 300) < 1.5


def test_list_larger_than_the_cache_is_returned_uncached():
    registry = make_registry(max_list_cache=100)
    lists = ServiceListCache(make_api_context(registry))
    register(registry, 1)
    assert ports(lists.get_encoded_list(ORDERS, ListQuery())) == [1]
    assert (lists.cached_bytes, len(lists._cached)) == (0, 0)
