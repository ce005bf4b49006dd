"""Tests for service names, persistence, ``lastRefTime``, and instance lists in the Nacos APIs."""

import contextlib
import json
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.registry.catalog import ORDERS, an_entry, key_of
from tests.support.registry.servers import make_api_context

from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import ServiceSettings
from rollbook_registry.api.nacos import service_names
from rollbook_registry.api.nacos.ephemeral_or_persistent import ServicePersistence
from rollbook_registry.api.nacos.instance_normalization import simple_instance_id
from rollbook_registry.api.nacos.last_ref_time import LastRefTimes
from rollbook_registry.api.nacos.service_info import (
    NacosTransport,
    ServiceInfoCache,
    ServiceInfoQuery,
    shown_instance_id,
)
from rollbook_registry.api.serving import list_cache
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.leases import LeaseKind, http_lease_id
from rollbook_registry.naming.model.record_kinds import ServiceSettingsChange

HTTP = ServiceInfoQuery(NacosTransport.HTTP)


def make_registry(**settings):
    return Registry(RegistrySettings(**settings), clock=time.monotonic, wall=time.time)


def register(registry, *entries):
    for entry in entries:
        registry.apply(
            lambda c, now, e=entry: c.http_instances.register_http_instance(
                http_lease_id(e.ref), e, term=0, now=now
            )
        )


def deregister(registry, entry):
    registry.apply(
        lambda c, now: c.registrations.deregister_entries(http_lease_id(entry.ref), [entry.ref], now)
    )


def apply_records(registry, *records):
    registry.apply(lambda c, now: c.record_changes.apply_durable_records(records, now))


# --- names -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given_", "key"),
    [
        (("a",), ("public", "DEFAULT_GROUP", "a")),
        (("a", "G"), ("public", "G", "a")),
        (("G@@a",), ("public", "G", "a")),
        (("G@@a", "other"), ("public", "G", "a")),
        (("G@@a", "", "dev"), ("dev", "G", "a")),
        (("a", "", "public"), ("public", "DEFAULT_GROUP", "a")),
    ],
)
def test_service_key_from_grouped_and_plain_names(given_, key):
    assert service_names.parse_service_key(*given_) == ServiceKey(*key)
    assert service_names.grouped_service_name(ServiceKey(*key)) == f"{key[1]}@@{key[2]}"


@pytest.mark.parametrize(
    ("given_", "field"),
    [
        (("",), "serviceName"),
        (("@@a",), "serviceName"),
        (("G@@",), "serviceName"),
        (("a b",), "serviceName"),
        (("G@@H@@a",), "serviceName"),
        (("a", "G H"), "groupName"),
        (("a", "", "d v"), "namespaceId"),
    ],
)
def test_invalid_service_name_error_names_the_nacos_parameter(given_, field):
    with pytest.raises(Problem) as caught:
        service_names.parse_service_key(*given_)
    assert caught.value.field == field


def test_cluster_filter_and_cluster_name():
    assert service_names.parse_cluster_filter("") == frozenset()
    assert service_names.parse_cluster_filter(" a, b,,") == {"a", "b"}
    assert service_names.parse_cluster_name("") == "DEFAULT"
    with pytest.raises(Problem):
        service_names.parse_cluster_name("a.b")
    made = simple_instance_id(ip="10.0.0.1", port=80, cluster="DEFAULT", key=ORDERS)
    assert made == "10.0.0.1#80#DEFAULT#DEFAULT_GROUP@@orders"


# --- persistence -------------------------------------------------------------------------------------------


def test_settings_determine_whether_an_empty_service_is_persistent():
    registry = make_registry()
    persistence = ServicePersistence(registry)
    apply_records(registry, ServiceSettingsChange(ORDERS, ServiceSettings(ephemeral=False)))
    assert persistence.is_ephemeral_service(ORDERS) is False
    apply_records(registry, ServiceSettingsChange(ORDERS, ServiceSettings()))
    assert persistence.is_ephemeral_service(ORDERS) is None


@pytest.mark.parametrize("ephemeral", [True, False])
def test_a_write_in_flight_blocks_the_other_kind_without_claiming_the_service(ephemeral):
    registry = make_registry()
    persistence = ServicePersistence(registry)
    with persistence.reserve_service(ORDERS, ephemeral=ephemeral):
        with (
            pytest.raises(Problem, match="can't register"),
            persistence.reserve_service(ORDERS, ephemeral=not ephemeral),
        ):
            pass
        assert persistence.is_ephemeral_service(ORDERS) is None


def test_a_persistent_write_in_flight_blocks_an_immediate_registration():
    registry = make_registry()
    persistence = ServicePersistence(registry)
    with (
        persistence.reserve_service(ORDERS, ephemeral=False),
        pytest.raises(Problem, match="is persistent service"),
    ):
        persistence.register_immediately(ORDERS, lambda: register(registry, an_entry()))
    assert registry.catalog.get_service(ORDERS) is None


@pytest.mark.parametrize("ephemeral", [True, False])
def test_a_write_claims_the_service_even_if_an_overlapping_write_fails(ephemeral):
    registry = make_registry()
    persistence = ServicePersistence(registry)
    apply_records(registry, ServiceSettingsChange(ORDERS, ServiceSettings()))
    with contextlib.suppress(Problem), persistence.reserve_service(ORDERS, ephemeral=ephemeral):
        with persistence.reserve_service(ORDERS, ephemeral=ephemeral):
            pass
        raise Problem("store_unavailable", "the disk is full")
    assert persistence.is_ephemeral_service(ORDERS) is ephemeral


# --- lastRefTime -------------------------------------------------------------------------------------------


@pytest.mark.slow
@given(
    asks=st.lists(st.tuples(st.sampled_from("ab"), st.booleans(), st.integers(-5, 5)), max_size=40),
    floor=st.integers(0, 20_000),
)
def test_last_ref_time_grows_with_each_change(asks, floor):
    wall = [10.0]
    times = LastRefTimes(lambda: int(wall[0] * 1000), floor=floor)
    numbers = {"a": 1, "b": 1}
    given_: dict = {}
    for name, changes, passed in asks:
        wall[0] += passed / 1000
        numbers[name] += changes
        at = times.last_ref_time(key_of(name), numbers[name])
        before = given_.get(name)
        assert at > floor
        if before is not None:
            assert at > before[1] if numbers[name] != before[0] else at == before[1]
        given_[name] = numbers[name], at
        assert times.highest_time >= at


def test_last_ref_time_of_a_new_service_is_later():
    times = LastRefTimes(lambda: 1000, floor=5000)
    absent = [times.last_ref_time(ORDERS, 0) for _ in range(3)]
    assert absent == [5001] * 3
    first = times.last_ref_time(ORDERS, 1)
    assert first == 5002
    assert times.last_ref_time(ORDERS, 2) == 5003
    times.forget_ref_time(ORDERS)
    assert times.last_ref_time(ORDERS, 1) == 5004


# --- lists -------------------------------------------------------------------------------------------------


def make_cache(registry):
    return ServiceInfoCache(make_api_context(registry), LastRefTimes(lambda: int(time.time() * 1000)))


def test_service_name_by_transport():
    registry = make_registry()
    register(registry, an_entry())
    shown = {
        d: json.loads(make_cache(registry).get_encoded_list(ORDERS, ServiceInfoQuery(d)))
        for d in NacosTransport
    }
    names = {d: (info["name"], info.get("groupName")) for d, info in shown.items()}
    assert names == {
        NacosTransport.GRPC: ("orders", "DEFAULT_GROUP"),
        NacosTransport.HTTP: ("DEFAULT_GROUP@@orders", "DEFAULT_GROUP"),
        NacosTransport.UDP: ("DEFAULT_GROUP@@orders", None),
    }
    for info in shown.values():
        assert info["hosts"][0]["serviceName"] == "DEFAULT_GROUP@@orders"
        assert info["hosts"][0]["instanceIdGenerator"] == "simple"


def test_list_is_encoded_once_until_it_changes(monkeypatch):
    registry = make_registry()
    register(registry, an_entry())
    lists = make_cache(registry)
    first = lists.get_encoded_list(ORDERS, HTTP)
    monkeypatch.setattr(lists, "build_service_info", lambda *_: 1 / 0)
    assert lists.get_encoded_list(ORDERS, HTTP) is first
    monkeypatch.undo()
    register(registry, an_entry(81))
    second = lists.get_encoded_list(ORDERS, HTTP)
    assert len(json.loads(second)["hosts"]) == 2
    assert json.loads(second)["lastRefTime"] > json.loads(first)["lastRefTime"]


def test_list_of_an_unknown_service_is_empty_and_not_cached():
    lists = make_cache(make_registry())
    info = json.loads(lists.get_encoded_list(ORDERS, ServiceInfoQuery(NacosTransport.HTTP, "eu")))
    assert (info["hosts"], info["clusters"], info["valid"]) == ([], "eu", True)
    assert not lists._cached


def test_cache_is_limited_by_queries_and_bytes(monkeypatch):
    monkeypatch.setattr(list_cache, "MAX_CACHED_QUERIES", 3)
    registry = make_registry(max_list_cache=6000)
    services = [f"s{n}" for n in range(20)]
    register(registry, *(an_entry(service=name) for name in services))
    lists = make_cache(registry)
    for number in range(10):
        lists.get_encoded_list(key_of("s0"), ServiceInfoQuery(NacosTransport.HTTP, f"c{number}"))
    assert len(lists._cached[key_of("s0")].by_query) == 3
    for name in services:
        lists.get_encoded_list(key_of(name), HTTP)
    assert 0 < lists.cached_bytes <= 6000
    assert key_of("s0") not in lists._cached
    assert key_of("s19") in lists._cached


def test_disabled_instances_are_hidden_but_not_those_with_weight_0():
    registry = make_registry()
    register(registry, an_entry(1, enabled=False), an_entry(2, weight=0.0), an_entry(3, cluster="eu"))
    hosts = make_cache(registry).build_service_info(ORDERS, HTTP).hosts
    assert [(h.port, h.weight, h.cluster_name) for h in hosts] == [(2, 0.0, "DEFAULT"), (3, 1.0, "eu")]


@pytest.mark.parametrize(
    ("threshold", "healthy_only", "expected"),
    [
        (None, False, ([True, False], False)),
        (0.0, False, ([True, False], False)),
        (0.5, False, ([True, True], True)),
        (0.49, False, ([True, False], False)),
        # Nacos applies the healthyOnly filter first, so the healthy ratio is then 100%.
        (0.5, True, ([True], False)),
        (1.0, True, ([True], True)),
    ],
)
def test_reaching_the_protect_threshold_reports_all_instances_as_healthy(threshold, healthy_only, expected):
    registry = make_registry()
    register(registry, an_entry(1), an_entry(2, alive=False))
    apply_records(registry, ServiceSettingsChange(ORDERS, ServiceSettings(protect_threshold=threshold)))
    info = make_cache(registry).build_service_info(
        ORDERS, ServiceInfoQuery(NacosTransport.HTTP, healthy_only=healthy_only)
    )
    assert ([h.healthy for h in info.hosts], info.reach_protection_threshold) == expected


def test_protect_threshold_0_is_reached_when_no_instance_is_healthy():
    registry = make_registry()
    register(registry, an_entry(1, alive=False))
    assert not make_cache(registry).build_service_info(ORDERS, HTTP).reach_protection_threshold
    apply_records(registry, ServiceSettingsChange(ORDERS, ServiceSettings(protect_threshold=0.0)))
    assert make_cache(registry).build_service_info(ORDERS, HTTP).reach_protection_threshold


def test_instance_id_defaults_to_the_nacos_format():
    registry = make_registry()
    register(registry, an_entry(1), an_entry(2, instance_id="mine"))

    def operator(catalog, now):
        catalog.registrations.attach_lease(
            "o", kind=LeaseKind.OPERATOR, term=0, holder=object(), now=now, epoch=1
        )
        catalog.registrations.register_entries(
            "o", [an_entry(3, owner="u", ready=True, instance_id="orders-0")], now
        )

    registry.apply(operator)
    instances = sorted(registry.catalog.get_service(ORDERS).instances.values(), key=lambda i: i.port)
    assert [shown_instance_id(ORDERS, i) for i in instances] == [
        "10.0.0.1#1#DEFAULT#DEFAULT_GROUP@@orders",
        "mine",
        "orders-0",
    ]


def test_timeouts_from_metadata_are_shown():
    timings = {"preserved.heart.beat.timeout": "6000", "preserved.ip.delete.timeout": "9000"}
    registry = make_registry()
    register(registry, an_entry(metadata=timings))
    host = make_cache(registry).build_service_info(ORDERS, HTTP).hosts[0]
    shown = host.instance_heart_beat_interval, host.instance_heart_beat_time_out, host.ip_delete_timeout
    assert shown == (5000, 6000, 9000)
    assert host.instance_id_generator is None
