"""Tests the calculation of a traffic split, and that every kind of caller arrives at the same shares."""

import random
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rollbook import balance
from rollbook.balance.subsets import admit_by_subset
from rollbook.errors import Problem
from rollbook.filters import InstanceFilter
from rollbook.model import Instance
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import ServiceKey
from rollbook.model.traffic_split import (
    MAX_SUBSETS,
    Subset,
    check_split,
    compute_shares,
    divide_traffic,
    find_subset,
    list_percentages,
)
from rollbook.service_view import ServiceView
from rollbook_registry.console.views.traffic_shares import compute_request_shares
from rollbook_registry.naming.state.durable_records import SubscriberSettings
from rollbook_sidecar.discovery.list_snapshot import ListSnapshot
from rollbook_sidecar.discovery.picker import InstancePicker
from rollbook_sidecar.xds.core.endpoints import TOTAL_WEIGHT, group_into_subsets

KEYS = [f"user-{n}" for n in range(2000)]


def instance(port, version, **fields):
    return Instance(key=str(port), ip="127.0.0.1", port=port, metadata={"version": version}, **fields)


def fleet(**counts):
    return tuple(instance(n, version) for n, version in enumerate(Counter(counts).elements(), 1))


def split_of(**percentages):
    return tuple(Subset(selector=f"version={name}", percent=value) for name, value in percentages.items())


def make_balancer(split, *, feedback=None, custom=None, **options):
    context = balance.Surroundings(random.Random(1), lambda: 0.0, feedback, zone=lambda: "a")
    balancer = balance.Balancer(context, strategy=custom)
    balancer.apply_service_settings(Balancing(split=split, **options))
    return balancer


def pick_versions(balancer, instances, keys=KEYS, **options):
    eligible = balance.eligible(instances)
    return [balancer.pick(eligible, instances, key, **options).metadata["version"] for key in keys]


@st.composite
def splits(draw):
    cuts = [
        0,
        *sorted(draw(st.lists(st.sampled_from([0, 1000]) | st.integers(0, 1000), min_size=1, max_size=4))),
    ]
    return split_of(**{f"v{n}": (cuts[n] - cuts[n - 1]) / 10 for n in range(1, len(cuts))})


@st.composite
def fleets(draw):
    row = st.tuples(
        st.integers(0, 4), st.just(0.0) | st.floats(0.01, 10000), st.booleans(), st.sampled_from("ab")
    )
    return tuple(
        instance(n, f"v{version}", weight=weight, healthy=healthy, cluster=zone)
        for n, (version, weight, healthy, zone) in enumerate(draw(st.lists(row, max_size=12)), 1)
    )


@pytest.mark.parametrize(
    ("split", "field"),
    [
        (split_of(**{f"v{n}": 1 for n in range(MAX_SUBSETS)}), None),
        (split_of(**{f"v{n}": 1 for n in range(MAX_SUBSETS + 1)}), "split"),
        (split_of(v2=0, v3=100), None),
        (split_of(v2=0.2, v3=83.9, v4=15.9), None),
        (split_of(v2=50, v3=50.1), "split"),
        (split_of(v2=-0.1), "split[0].percent"),
        (split_of(v2=100.1), "split[0].percent"),
        (split_of(v2=5) * 2, "split[1].selector"),
    ],
)
def test_split_is_accepted_exactly_up_to_its_limits(split, field):
    if field is None:
        check_split(split)
    else:
        with pytest.raises(Problem) as refused:
            check_split(split)
        assert refused.value.field == field


@pytest.mark.parametrize(
    ("percentages", "available", "expected"),
    [
        pytest.param((60, 30), "yny", [0.6, 0, 0.4], id="the remainder, although it is smaller"),
        pytest.param((60, 30), "yyn", [0.7, 0.3, 0], id="otherwise the largest subset"),
        pytest.param((40, 40), "yyn", [0.6, 0.4, 0], id="the first of two equal subsets"),
        pytest.param((60, 40), "nyy", [0, 1, 0], id="not a remainder at 0%"),
        pytest.param((0, 100), "yny", [0, 0, 1], id="the remainder as the last resort"),
        pytest.param((60, 30), "nnn", [0, 0, 0], id="nobody"),
    ],
)
def test_one_subset_takes_over_from_the_unavailable_ones(percentages, available, expected):
    split = split_of(v2=percentages[0], v3=percentages[1])
    assert compute_shares(split, [flag == "y" for flag in available]) == pytest.approx(expected)


def test_tiny_share_keeps_a_weight_of_at_least_one_in_xds():
    """gRPC clients ignore a cluster or a locality that has a weight of 0."""
    instances = (instance(1, "v1", weight=1e-9), instance(2, "v1", weight=10000), instance(3, "v2"))
    stable, canary = group_into_subsets(
        instances, protect_threshold=None, zone="", prefer_zone=0.0, split=split_of(v2=1e-9)
    )
    assert (canary.weight, [each.weight for each in stable.localities]) == (1, [1, TOTAL_WEIGHT])


@pytest.mark.slow
@given(splits(), st.lists(st.booleans(), min_size=5, max_size=5))
def test_only_one_available_subset_receives_more_than_its_percentage(split, flags):
    check_split(split)
    available = flags[: len(split) + 1]
    rows = list(zip(available, list_percentages(split), compute_shares(split, available), strict=True))
    assert sum(share for *_, share in rows) == pytest.approx(int(any(available)))
    assert all(share == 0 for is_up, _, share in rows if not is_up)
    changed = [
        n for n, (is_up, percent, share) in enumerate(rows) if is_up and abs(share - percent / 100) > 1e-9
    ]
    assert len(changed) <= 1
    if available[-1] and rows[-1][1]:
        assert changed in ([], [len(split)])


@pytest.mark.slow
@given(splits(), fleets(), st.sampled_from([0.0, 0.7]))
def test_picks_and_xds_match_the_shares_in_the_console(split, instances, prefer_zone):
    service = SubscriberSettings(balancing=Balancing(split=split, prefer_zone=prefer_zone))
    expected = compute_request_shares(instances, service, "a").of
    subsets = group_into_subsets(
        instances,
        protect_threshold=None,
        zone="a" if prefer_zone else "",
        prefer_zone=prefer_zone,
        split=split,
    )
    assert expected == pytest.approx(
        {
            str(port): subset.weight * each.weight / TOTAL_WEIGHT**2 / len(each.addresses)
            for subset in subsets
            for each in subset.localities
            for _, port in each.addresses
            if each.priority == 0
        },
        abs=1e-6,
    )
    if eligible := balance.eligible(instances):
        balancer = make_balancer(split, prefer_zone=prefer_zone)
        picks = Counter(balancer.pick(eligible, instances).key for _ in range(500))
        assert picks.keys() <= expected.keys()
        assert {key: picks[key] / 500 for key in expected} == pytest.approx(expected, abs=0.015)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [15, pytest.param(50, marks=pytest.mark.thorough)])
def test_no_failure_gives_a_canary_more_than_its_percentage(examples):
    """Send requests with retries through the sidecar's picker, to instances that fail or hang."""

    @settings(max_examples=examples, derandomize=True)
    @given(
        split=splits(),
        instances=fleets(),
        faults=st.lists(st.sampled_from(["none", "fails", "hangs"]), min_size=13, max_size=13),
        threshold=st.sampled_from([None, 0.5, 1.0]),
        clusters=st.sampled_from([None, frozenset("a")]),
        prefer_zone=st.sampled_from([0.0, 0.7]),
        strategy=st.sampled_from(sorted(balance.STRATEGIES)),
    )
    def check(split, instances, faults, threshold, clusters, prefer_zone, strategy):
        balancing = Balancing(split=split, prefer_zone=prefer_zone, strategy=strategy)
        view = ServiceView(ServiceKey("public", "DEFAULT_GROUP", "orders"))
        view.restore_from_cache(instances, "1", protect_threshold=threshold, balancing=balancing)
        snapshot, now = ListSnapshot(view, "1"), 0.0
        picker = InstancePicker(zone=lambda: "a", rng=random.Random(1), clock=lambda: now)
        requests, reached = 600, Counter()
        for key in KEYS[:requests]:
            now += 0.2
            tried = {}
            while len(tried) < 3 and (
                chosen := picker.pick_instance(
                    snapshot, instance_filter=InstanceFilter(clusters), key=key, tried=tried
                )
            ):
                tried[chosen.key], fault = find_subset(split, chosen), faults[chosen.port]
                picker.feedback.begun(chosen.key)
                if fault != "hangs":
                    picker.feedback.ended(chosen.key, 0.0, failed=fault == "fails")
                if fault == "none":
                    break
            reached.update(set(tried.values()))

        percentages = list_percentages(split)
        if any(percentages[find_subset(split, i)] for i in balance.eligible(instances)):
            assert all(percentages[n] for n in reached), "a subset at 0% received a request"
        local = balance.eligible(InstanceFilter(clusters).filter_instances(instances), threshold)
        serving = {n for i in local if percentages[n := find_subset(split, i)]}
        if serving:
            assert reached.total() >= requests, "a request found no instance"
            # Hash keys follow the percentages only statistically.
            tolerance = 7 if strategy == "consistent-hash" else 2
            exceeding = {
                n for n, count in reached.items() if count / requests * 100 > percentages[n] + tolerance
            }
            largest = {n for n in serving if percentages[n] == max(percentages[other] for other in serving)}
            assert len(exceeding) <= 1
            assert exceeding <= ({len(split)} if len(split) in serving else largest)

    check()


@pytest.mark.parametrize("strategy", balance.STRATEGIES)
def test_every_strategy_keeps_the_percentage_while_subsets_scale(strategy):
    balancer = make_balancer(split_of(v2=5), strategy=strategy, slow_start=30)
    keys = KEYS if strategy == "consistent-hash" else ["same"] * len(KEYS)
    assert pick_versions(balancer, fleet(v1=3), keys).count("v2") == 0
    for instances in (fleet(v1=3, v2=1), fleet(v1=1, v2=9)):
        assert 75 <= pick_versions(balancer, instances, keys).count("v2") <= 125
    assert balancer.pick((), (), "key") is None


def test_strategy_object_keeps_a_rotation_for_each_subset():
    custom = balance.Weighed(balance.SmoothWeightedRoundRobin(), lambda i: i.port)
    balancer, instances = make_balancer(split_of(v2=70), custom=custom), fleet(v1=2, v2=2)
    picks = Counter(balancer.pick(instances, instances).port for _ in range(1000))
    assert dict(picks) == pytest.approx({1: 100, 2: 200, 3: 300, 4: 400}, abs=4)


def test_hash_keys_move_only_to_a_growing_subset_or_from_a_failed_subset():
    def assign(instances, **percentages):
        return pick_versions(make_balancer(split_of(**percentages), strategy="consistent-hash"), instances)

    def moves(after):
        return {(old, new) for old, new in zip(before, after, strict=True) if old != new}

    instances = fleet(v1=3, v2=1, v3=1)
    before = assign(instances, v2=5, v3=10)
    assert moves(assign(fleet(v1=1, v2=4, v3=2), v2=5, v3=10)) == set()
    assert moves(assign(instances, v2=25, v3=10)) == {("v1", "v2")}
    assert moves(assign(instances, v2=5, v3=50)) == {("v1", "v3")}
    assert moves(assign(fleet(v1=3, v2=1), v2=5, v3=10)) == {("v3", "v1")}


def test_subset_at_zero_percent_is_only_a_last_resort():
    balancer, instances = make_balancer(split_of(v2=0, v3=5)), fleet(v1=1, v2=1, v3=1)
    assert set(pick_versions(balancer, instances)) == {"v1", "v3"}
    assert set(pick_versions(balancer, instances, tried={"3"})) == {"v1"}
    assert balancer.pick(instances, instances, tried={"1"}) is None
    assert balancer.pick(instances, instances, tried={"1", "3"}) is None
    assert set(pick_versions(balancer, fleet(v2=1))) == {"v2"}
    assert set(pick_versions(make_balancer(split_of(v2=0, v3=100)), fleet(v1=1, v2=1))) == {"v1"}


@pytest.mark.parametrize(("percent", "ejected"), [(50, "2"), (0, "1")])
def test_ejection_moves_traffic_only_to_subsets_with_a_share(percent, ejected):
    feedback = balance.Feedback(lambda: 0.0, balance.Outliers(balance.Rules(failures=1)))
    feedback.reported(ejected, 0.0, failed=True)
    balancer = make_balancer(split_of(v2=percent), feedback=feedback)
    assert set(pick_versions(balancer, fleet(v1=1, v2=1))) == {"v1"}


@pytest.mark.parametrize(("strategy", "versions"), [("consistent-hash", {"v1", "v2"}), ("random", {"v1"})])
def test_retry_goes_to_the_fallback_unless_a_hash_key_binds_it_to_a_subset(strategy, versions):
    balancer, instances = make_balancer(split_of(v2=50), strategy=strategy), fleet(v1=2, v2=2)
    retries = pick_versions(balancer, instances, KEYS[:50], tried={"1", "3"})
    assert set(retries) == versions
    if strategy == "consistent-hash":
        assert retries == pick_versions(balancer, instances, KEYS[:50])


@pytest.mark.parametrize(("ejected", "ports"), [("", [1, 2, 3]), ("3", [1, 2]), ("12", [2, 3])])
def test_canary_can_be_ejected_completely_but_the_fallback_cannot(ejected, ports):
    outliers = balance.Outliers(balance.Rules(failures=1, share=1.0))
    for key in ejected:
        outliers.ended(key, 0.0, failed=True)
    admitted = admit_by_subset(
        split_of(v2=5, v3=0), fleet(v1=2, v2=1, v3=1), lambda some: outliers.admitted(some, 0.0)
    )
    assert [i.port for i in admitted] == ports


def test_requests_without_a_hash_key_follow_the_percentages():
    balancer, instances = make_balancer(split_of(v2=90), strategy="consistent-hash"), fleet(v1=2, v2=2)
    assert pick_versions(balancer, instances, [""] * 100).count("v2") == pytest.approx(90, abs=2)
    assert set(pick_versions(balancer, instances, [""] * 10, tried={"3"})) == {"v1"}


@pytest.mark.parametrize(
    ("percent", "tried", "port"),
    [(5, "1", 2), (5, "134", 2), (5, "12", None), (5, "123", 4), (0, "123", None)],
)
def test_last_retry_goes_to_the_fallback_or_to_a_subset_that_the_request_has_reached(percent, tried, port):
    feedback = balance.Feedback(lambda: 0.0, balance.Outliers(balance.Rules(failures=1)))
    feedback.reported("2", 0.0, failed=True)
    balancer, instances = make_balancer(split_of(v2=percent), feedback=feedback), fleet(v1=2, v2=2)
    chosen = balancer.pick(instances, instances, tried=set(tried))
    assert (chosen and chosen.port) == port


def test_instance_belongs_to_the_first_subset_that_it_matches():
    split = (*split_of(v2=5), Subset(selector="version", percent=20))
    assert [len(each.instances) for each in divide_traffic(split, fleet(v1=3, v2=1))] == [1, 3, 0]
