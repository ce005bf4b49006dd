"""Tests the weights that express a traffic split for Nacos clients and Dubbo consumers."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rollbook import balance
from rollbook.model import Instance
from rollbook.model.traffic_split import Subset, divide_traffic, exclude_idle_subsets
from rollbook_common.nacos.split_weights import ABSOLUTE_ERROR, RELATIVE_ERROR, SplitWeights, restore_weight

INTERFACE_LEVEL = {"interface": "shop.Greeter", "protocol": "dubbo", "path": "shop.Greeter"}
APPLICATION_LEVEL = {"dubbo.metadata.revision": "1f"}


def instance(port, version, metadata=None, **fields):
    metadata = {"version": version} | (metadata or {})
    return Instance(key=str(port), ip="127.0.0.1", port=port, metadata=metadata, **fields)


def fleet(stable, canary, metadata=None):
    return [instance(n, v, metadata) for n, v in enumerate(["v1"] * stable + ["v2"] * canary, 1)]


def canary_at(percent):
    return [Subset(selector="version=v2", percent=percent)]


def derive(split, instances, *, service=(), protected=False):
    weights = SplitWeights(split, protected=protected)
    weights.count_service(service, protected=protected)
    weights.count(instances)
    return weights.apply(instances)


@st.composite
def splits(draw):
    cut = st.sampled_from([0, 1, 100_000]) | st.integers(0, 100_000)
    cuts = [0, *sorted(draw(st.lists(cut, min_size=1, max_size=8)))]
    return [
        Subset(selector=f"version=v{n}", percent=(cuts[n] - cuts[n - 1]) / 1000) for n in range(1, len(cuts))
    ]


@st.composite
def fleets(draw, metadata):
    weight = st.sampled_from([0.0, 1.0, 1.0, 2.0]) | st.floats(0, 10000)
    rows = draw(
        st.lists(st.tuples(st.integers(0, 8), metadata, weight, st.booleans(), st.sampled_from("ab")))
    )
    return [
        instance(n, f"v{version}", extra, weight=weight, healthy=healthy, cluster=cluster)
        for n, (version, extra, weight, healthy, cluster) in enumerate(rows, 1)
    ]


def check_shares(subsets, weights):
    total = sum(weights[i.key] for subset in subsets for i in subset.instances)
    for subset in subsets:
        weight = sum(weights[i.key] for i in subset.instances)
        assert bool(weight) == bool(subset.share)
        assert abs(weight / (total or 1) - subset.share) <= RELATIVE_ERROR * subset.share + ABSOLUTE_ERROR


@pytest.mark.parametrize(
    ("percent", "expected"),
    [(0, [1, 1, 1, 0]), (1, [33, 33, 33, 1]), (5, [19, 19, 19, 3]), (25, [1, 1, 1, 1]), (100, [0, 0, 0, 1])],
)
def test_weights_are_small_whole_numbers(percent, expected):
    assert [i.weight for i in derive(canary_at(percent), fleet(3, 1))] == expected


def test_tiny_share_keeps_a_weight_of_at_least_one():
    shown = derive(canary_at(1e-6), fleet(1, 1, APPLICATION_LEVEL))
    assert [(i.weight, i.metadata["weight"]) for i in shown] == [(10000, "10000"), (1, "1")]


@pytest.mark.parametrize(("percent", "registered", "expected"), [(5, 3.0, 1), (5, 0.0, 0), (0, 3.0, 0)])
def test_unhealthy_instance_has_the_smallest_weight_that_keeps_it_listed(percent, registered, expected):
    instances = [instance(1, "v1"), instance(2, "v2", healthy=False, weight=registered)]
    assert derive(canary_at(percent), instances)[1].weight == expected


def test_many_instances_do_not_inflate_a_small_share():
    stable, *canaries = derive(canary_at(0.1), fleet(1, 100))
    assert (stable.weight, sum(i.weight for i in canaries)) == (10000, 11)


@pytest.mark.slow
@given(splits(), fleets(st.none()), st.sampled_from(["a", "ab"]), st.booleans())
def test_weights_express_the_split_within_the_stated_error(split, service, clusters, protected):
    listed = [i for i in service if i.cluster in clusters]
    weights = {i.key: i.weight for i in derive(split, listed, service=service, protected=protected)}
    assert all(weight == int(weight) and 0 <= weight <= 10000 for weight in weights.values())
    threshold = 1.0 if protected else None
    eligible = balance.eligible(listed, threshold)
    allowed = exclude_idle_subsets(split, eligible, balance.eligible(service, threshold))
    assert not any(weights[i.key] for i in eligible if i not in allowed)
    check_shares(divide_traffic(split, allowed), weights)


@pytest.mark.slow
@given(splits(), fleets(st.integers(1, 1000).map(lambda n: APPLICATION_LEVEL | {"weight": str(n)})))
def test_dubbo_weights_express_the_split_within_the_stated_error(split, instances):
    shown, eligible = derive(split, instances), balance.eligible(instances)
    weights = {i.key: int(i.metadata["weight"]) for i in shown}
    assert not any(weights[i.key] for i in instances if i not in eligible)
    assert not any(weights[i.key] for i in shown if "dubbo.tag" in i.metadata)
    check_shares(divide_traffic(split, eligible), weights)


DUBBO_SETTINGS = st.fixed_dictionaries(
    {},
    optional={
        "weight": st.sampled_from(["0", "70", "-1", "a:b"]),
        "dubbo.tag": st.just("gray"),
        "timestamp": st.sampled_from(["1790000000000", "0", "12:00"]),
    },
)


@pytest.mark.slow
@given(splits(), fleets(DUBBO_SETTINGS | DUBBO_SETTINGS.map(INTERFACE_LEVEL.__or__)))
def test_registered_values_can_be_restored(split, instances):
    restored = [restore_weight(i.weight, i.metadata) for i in derive(split, instances)]
    assert restored == [(i.weight, i.metadata) for i in instances]


def test_fractional_weight_from_an_older_version_is_restored():
    assert restore_weight(1578.95, {"rollbook.split.weight": "2.0:1578.95", "a": "b"}) == (2, {"a": "b"})


def test_end_of_a_split_changes_a_registered_value_so_that_dubbo_notices_it():
    for shown in derive(canary_at(0), fleet(1, 1, APPLICATION_LEVEL | {"timestamp": "1790000000000"})):
        assert shown.metadata["timestamp"] != "1790000000000"
        assert int(shown.metadata["timestamp"]) == 1790000000000


def test_changed_dubbo_weight_is_kept():
    _, canary = derive(canary_at(0), fleet(1, 1, APPLICATION_LEVEL))
    _, metadata = restore_weight(canary.weight, canary.metadata | {"weight": "70"})
    assert metadata == APPLICATION_LEVEL | {"version": "v2", "weight": "70"}


@pytest.mark.parametrize("dubbo", [INTERFACE_LEVEL, APPLICATION_LEVEL])
def test_dubbo_weights_are_large_and_respect_the_registered_ones(dubbo):
    instances = [
        instance(1, "v1", dubbo),
        instance(2, "v1", dubbo | {"weight": "50"}),
        instance(3, "v1", dubbo | {"weight": "0"}),
        instance(4, "v2", dubbo),
        instance(5, "v1"),
        instance(0, "v1", dubbo),  # a consumer
    ]
    weights = [i.metadata.get("weight") for i in derive(canary_at(5), instances)]
    assert weights == ["10000", "5000", "0", "790", None, None]


@pytest.mark.parametrize(
    "change", [{"healthy": False}, {"weight": 0.0}, {"metadata": APPLICATION_LEVEL | {"disabled": "true"}}]
)
def test_dubbo_provider_at_zero_percent_is_tagged_unless_it_is_the_last_resort(change):
    stable, canary = fleet(1, 1, APPLICATION_LEVEL)
    tags = [i.metadata.get("dubbo.tag") for i in derive(canary_at(0), [stable, canary])]
    assert tags == [None, "rollbook-idle"]
    _, shown = derive(canary_at(0), [msgspec.structs.replace(stable, **change), canary])
    assert (shown.metadata["weight"], shown.metadata.get("dubbo.tag")) == ("10000", None)
