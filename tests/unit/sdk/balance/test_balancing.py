"""Balancing strategies, slow start, zones and retries."""

import collections
import math
import random

import pytest
from benchmarks.sdk import queues
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.programs.manual_clock import ManualClock

from rollbook import balance
from rollbook.balance import consistent_hash as balance_ring
from rollbook.balance.balancer import ZONE_RETRY_SECONDS
from rollbook.balance.weights import SlowStart
from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.model.balancing_settings import DEFAULT_BALANCING, Balancing, check_balancing


def an_instance(name, **fields):
    return Instance(**{"key": name, "ip": name, "port": 80, **fields})


def make_context(seed=1, clock=None, rules=None, zone=""):
    clock = clock or ManualClock()
    outliers = balance.Outliers(rules) if rules else None
    return balance.Surroundings(
        random.Random(seed), clock, balance.Feedback(clock, outliers), zone=lambda: zone
    )


def test_only_healthy_enabled_instances_with_weight_and_port_are_eligible():
    good = an_instance("a")
    others = [
        an_instance("b", healthy=False),
        an_instance("c", enabled=False),
        an_instance("d", weight=0.0),
        an_instance("e", port=0),
    ]
    assert balance.eligible([*others, good]) == (good,)


@pytest.mark.parametrize(
    ("healthy", "threshold", "count"), [(5, 0.5, 10), (6, 0.5, 6), (5, 0.49, 5), (0, 0.0, 10), (0, None, 0)]
)
def test_unhealthy_instances_become_eligible_exactly_at_the_protection_threshold(healthy, threshold, count):
    assert len(balance.eligible(in_zones(a=healthy), threshold)) == count


def test_instance_without_port_does_not_count_for_protection():
    good, bad = an_instance("a"), an_instance("b", healthy=False)
    consumers = [an_instance(f"c{n}", port=0) for n in range(9)]
    assert balance.eligible([good, bad, *consumers], 0.5) == (good, bad)


@pytest.mark.parametrize("name", balance.STRATEGIES)
def test_strategies_handle_empty_and_single_instance_lists(name):
    strategy = balance.strategy(name, make_context())
    assert strategy.pick((), "") is None
    assert strategy.pick((an_instance("a"),), "").key == "a"
    assert strategy.pick((), "") is None
    assert strategy.pick((an_instance("b"),), "").key == "b"


def test_unknown_strategy_is_rejected_with_accepted_names():
    with pytest.raises(Problem) as refused:
        balance.strategy("best", make_context())
    assert refused.value.field == "strategy"
    assert "round-robin" in refused.value.accepted
    assert next(iter(balance.STRATEGIES)) == balance.DEFAULT_STRATEGY


# --- smooth weighted round robin ------------------------------------------------------------------------

WEIGHTS = st.dictionaries(st.sampled_from("abcdefgh"), st.integers(1, 9), min_size=1)


def weighted(weights):
    return tuple(an_instance(k, weight=float(w)) for k, w in weights.items())


def picks(strategy, instances, count):
    return "".join(strategy.pick(instances).key for _ in range(count))


def test_smooth_weighted_round_robin_spreads_weights_5_1_1():
    instances = weighted({"a": 5, "b": 1, "c": 1})
    assert picks(balance.SmoothWeightedRoundRobin(), instances, 14) == "aaabaac" * 2


@given(WEIGHTS)
def test_smooth_weighted_round_robin_is_exactly_proportional(weights):
    chosen = picks(balance.SmoothWeightedRoundRobin(), weighted(weights), 3 * sum(weights.values()))
    assert collections.Counter(chosen) == {k: 3 * w for k, w in weights.items()}


@given(WEIGHTS, st.integers())
def test_smooth_weighted_round_robin_deviates_by_less_than_one_pick(weights, seed):
    instances = weighted(weights)
    strategy = balance.SmoothWeightedRoundRobin(random.Random(seed))
    total = sum(weights.values())
    taken = collections.Counter()
    for n in range(1, 3 * total + 1):
        taken[strategy.pick(instances).key] += 1
        for key, weight in weights.items():
            # This is abs(taken - n * weight / total) < 1, multiplied by total to avoid rounding.
            assert abs(taken[key] * total - n * weight) < total, (key, n)


def test_the_first_picks_of_many_callers_follow_the_weights():
    """If an application uses more filters than the sidecar caches, every pick can be a first pick."""
    instances, rng = weighted({"a": 2, "b": 1, "c": 1}), random.Random(0)
    first = collections.Counter(
        balance.SmoothWeightedRoundRobin(rng).pick(instances).key for _ in range(2000)
    )
    assert first == pytest.approx({"a": 1000, "b": 500, "c": 500}, rel=0.15)


@given(st.dictionaries(st.sampled_from("abcdefgh"), st.floats(0.001, 10_000), min_size=1))
def test_smooth_weighted_round_robin_keeps_shares_for_any_weights(weights):
    instances = tuple(an_instance(k, weight=w) for k, w in weights.items())
    total = sum(weights.values())
    chosen = collections.Counter(picks(balance.SmoothWeightedRoundRobin(), instances, 200))
    for key, weight in weights.items():
        assert abs(chosen[key] - 200 * weight / total) < 1 + 1e-6


@pytest.mark.slow
@given(st.lists(st.tuples(WEIGHTS, st.integers(0, 12)), max_size=30), st.integers())
def test_smooth_weighted_round_robin_keeps_shares_when_the_list_changes(phases, seed):
    """An instance that is in every list receives the sum of its shares of those lists."""
    strategy = balance.SmoothWeightedRoundRobin(random.Random(seed))
    share = collections.Counter()
    taken = collections.Counter()
    for others, count in phases:
        instances = weighted({**others, "x": 3})
        for _ in range(count):
            taken[strategy.pick(instances).key] += 1
            share["x"] += 3 / (sum(others.values()) + 3)
    assert abs(taken["x"] - share["x"]) < 2


def test_list_that_changes_at_every_pick_does_not_favor_one_instance():
    strategy = balance.SmoothWeightedRoundRobin()
    lists = [weighted({"a": 1, "b": 1, "c": 1, "d": weight}) for weight in (1, 2)]
    chosen = collections.Counter(strategy.pick(lists[n % 2]).key for n in range(300))
    # The share of d alternates between 1/4 and 2/5.
    assert abs(chosen["d"] - 97.5) < 2
    assert all(abs(chosen[key] - 67.5) < 2 for key in "abc")


def test_callers_that_start_together_begin_with_different_instances():
    instances = weighted(dict.fromkeys("abcdefgh", 1))
    for name in balance.STRATEGIES:
        first = {balance.strategy(name, make_context(n)).pick(instances, "").key for n in range(100)}
        assert first == set("abcdefgh"), name


# --- other strategies -----------------------------------------------------------------------------------


def test_round_robin_continues_after_a_change():
    strategy = balance.RoundRobin()
    a, b, c, d = (an_instance(n) for n in "abcd")
    assert picks(strategy, (c, a, b), 2) == "ab"
    assert picks(strategy, (a, d, c), 3) == "cda"
    assert strategy.pick(()) is None
    assert picks(strategy, (d, b, a), 4) == "bdab"


def test_only_weighted_random_follows_weights():
    instances = weighted({"a": 9, "b": 1})
    chosen = collections.Counter(picks(balance.WeightedRandom(random.Random(7)), instances, 1000))
    assert 850 < chosen["a"] < 950
    chosen = collections.Counter(picks(balance.Random(random.Random(7)), instances, 1000))
    assert 430 < chosen["a"] < 570


def test_weighted_random_follows_changed_weights():
    strategy = balance.WeightedRandom(random.Random(7))
    picks(strategy, weighted({"a": 9, "b": 1}), 10)
    assert set(picks(strategy, weighted({"b": 1, "c": 0.001}), 20)) == {"b"}


class MaxRandom(random.Random):
    """A generator that always returns the largest float below 1."""

    def random(self):
        return 1 - 2**-53


@pytest.mark.parametrize("name", ["random", "weighted-random", "response-time"])
def test_draw_index_never_exceeds_the_last_index(name):
    instances = tuple(an_instance(str(n), weight=0.1) for n in range(10))
    clock = ManualClock()
    assert (
        balance.strategy(name, balance.Surroundings(MaxRandom(), clock)).pick(instances, "") is instances[-1]
    )


def test_power_of_two_choices_never_compares_an_instance_with_itself():
    instances = tuple(an_instance(str(n), weight=0.1) for n in range(10))
    context = balance.Surroundings(MaxRandom(), ManualClock())
    context.feedback.reported("9", 1.0)
    assert balance.strategy("power-of-two-choices", context).pick(instances, "").key == "8"


# --- properties of all strategies -----------------------------------------------------------------------

IGNORE_WEIGHTS = {"round-robin", "random"}


@pytest.mark.slow
@given(
    st.sampled_from(sorted(balance.STRATEGIES)),
    st.dictionaries(st.sampled_from("abcdef"), st.integers(1, 9), min_size=1),
    st.integers(),
)
@settings(max_examples=60, deadline=None)
def test_shares_converge_to_weights(name, weights, seed):
    """If all instances perform equally, the distribution depends only on the weights."""
    instances = weighted(weights)
    strategy = balance.strategy(name, make_context(seed))
    total = sum(weights.values())
    count = 4000
    chosen = collections.Counter(strategy.pick(instances, "").key for _ in range(count))
    for key, weight in weights.items():
        share = 1 / len(weights) if name in IGNORE_WEIGHTS else weight / total
        # Allow five standard deviations of sampling error, plus the uneven spacing of a hash ring.
        tolerance = 5 * math.sqrt(count * share * (1 - share)) + 1
        if name == "consistent-hash":
            tolerance += 5 * count * share / math.sqrt(balance_ring.count_ring_points(instances)[key])
        assert abs(chosen[key] - count * share) <= tolerance, (key, chosen)


@pytest.mark.slow
@given(st.sampled_from(sorted(balance.STRATEGIES)), WEIGHTS, st.integers())
@settings(max_examples=50, deadline=None)
def test_same_seed_gives_the_same_picks(name, weights, seed):
    instances = weighted(weights)
    runs = []
    for _ in range(2):
        context = make_context(seed)
        strategy = balance.strategy(name, context)
        run = []
        for n in range(30):
            key = strategy.pick(instances, str(n % 7)).key
            context.feedback.begun(key)
            if n % 3:
                context.feedback.ended(key, 0.01 * n)
            run.append(key)
        runs.append(run)
    assert runs[0] == runs[1]


ANY_INSTANCE = st.builds(
    an_instance,
    st.text("abcdefghijklmnop", min_size=1, max_size=1),
    healthy=st.booleans(),
    enabled=st.booleans(),
    weight=st.sampled_from([0.0, 0.5, 1.0, 7.0]),
    cluster=st.sampled_from(["zone-a", "zone-b"]),
)
LISTS = st.lists(ANY_INSTANCE, min_size=1, max_size=8, unique_by=lambda i: i.key).map(tuple)


@pytest.mark.slow
@given(
    st.sampled_from(sorted(balance.STRATEGIES)),
    st.lists(LISTS, min_size=1, max_size=4),
    st.sampled_from([0.0, 0.7, 1.0]),
    st.sampled_from([0.0, 30.0]),
    st.sets(st.sampled_from("abcdefghijklmnop")),
    st.integers(),
)
@settings(max_examples=100, deadline=None)
def test_unhealthy_instances_are_not_picked_while_there_is_a_healthy_one(
    name, lists, zone, slow, failing, seed
):
    """A pick succeeds if any instance is usable, and skips unhealthy, disabled, zero-weight, and ejected
    ones.
    """
    clock = ManualClock()
    context = make_context(seed, clock, balance.Rules(failures=2, share=1.0), zone="zone-a")
    balancer = balance.Balancer(context, Balancing(strategy=name, prefer_zone=zone, slow_start=slow))
    for listed in lists:
        eligible = balance.eligible(listed)
        for n in range(12):
            clock.now += 4.0
            admitted = context.feedback.outliers.admitted(eligible, clock.now)
            chosen = balancer.pick(eligible, listed, str(n))
            if not eligible:
                assert chosen is None
                continue
            assert any(chosen is i for i in listed), "the original instance must be returned"
            assert chosen in admitted
            context.feedback.begun(chosen.key)
            context.feedback.ended(chosen.key, 0.1, failed=chosen.key in failing)


# --- load-aware strategies ------------------------------------------------------------------------------


@pytest.mark.slow
@given(WEIGHTS, st.lists(st.booleans(), max_size=80), st.integers())
def test_least_connections_picks_the_least_busy(weights, steps, seed):
    instances = weighted(weights)
    context = make_context(seed)
    strategy = balance.strategy("least-connections", context)
    open_ = []
    rng = random.Random(seed)
    for begins in steps:
        if begins or not open_:
            load = {k: open_.count(k) / w for k, w in weights.items()}
            chosen = strategy.pick(instances, "").key
            assert load[chosen] == min(load.values())
            context.feedback.begun(chosen)
            open_.append(chosen)
        else:
            context.feedback.ended(open_.pop(rng.randrange(len(open_))), 0.1)


def test_least_connections_handles_more_changes_than_feedback_remembers():
    context = make_context()
    strategy = balance.strategy("least-connections", context)
    instances = weighted({"a": 1, "b": 1})
    strategy.pick(instances, "")
    for _ in range(1000):
        context.feedback.begun("a")
    assert picks(strategy, instances, 5) == "bbbbb"


def test_least_connections_does_not_let_a_busy_instance_catch_up():
    context = make_context()
    strategy = balance.strategy("least-connections", context)
    instances = weighted({"a": 1, "b": 1, "c": 1})
    context.feedback.begun("a")
    assert "a" not in picks(strategy, instances, 100)
    context.feedback.ended("a", 1.0)
    assert picks(strategy, instances, 30).count("a") <= 11


def test_response_time_gives_half_the_requests_for_twice_the_time():
    clock = ManualClock()
    context = make_context(3, clock)
    strategy = balance.strategy("response-time", context)
    instances = weighted({"a": 1, "b": 1, "new": 1})
    context.feedback.reported("a", 0.1)
    context.feedback.reported("b", 0.2)
    chosen = collections.Counter(strategy.pick(instances, "").key for _ in range(13_000))
    assert abs(chosen["a"] - 6000) < 300
    assert abs(chosen["b"] - 3000) < 300
    assert abs(chosen["new"] - 4000) < 300
    context.feedback.reported("b", 20.0)
    clock.now += 1.0
    assert picks(strategy, instances, 100).count("b") < 5


def test_power_of_two_choices_prefers_the_faster_instance():
    context = make_context(3)
    strategy = balance.strategy("power-of-two-choices", context)
    instances = weighted({"a": 1, "b": 1, "c": 1})
    for key, seconds in (("a", 0.01), ("b", 0.02), ("c", 1.0)):
        context.feedback.reported(key, seconds)
    chosen = collections.Counter(strategy.pick(instances, "").key for _ in range(3000))
    assert not chosen["c"], "the other candidate is always quicker"
    assert abs(chosen["a"] - 2000) < 200
    for _ in range(300):
        context.feedback.begun("a")
    assert "a" not in picks(strategy, instances, 50)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["least-connections", "response-time", "power-of-two-choices", "consistent-hash"]
)
def test_load_aware_strategies_spare_slow_instances(name):
    """Simulate ten instances, one of which is five times slower and cannot handle an equal share."""
    scene = queues.QUEUE_SCENARIOS["one takes 5 times as long"]
    even, ours, best = (
        queues.simulate_response_times(scene, strategy, seed=1, seconds=10.0)
        for strategy in ("round-robin", name, "")
    )
    p99 = int(0.99 * len(ours))
    assert ours[p99] < even[p99] / 10
    assert ours[p99] < 10 * best[p99]
    assert ours[p99 // 2] < 4 * best[p99 // 2]


# --- consistent hash ------------------------------------------------------------------------------------

KEYS = [f"user-{n}" for n in range(1000)]


def owners(instances, seed=0):
    strategy = balance.strategy("consistent-hash", make_context(seed))
    return {key: strategy.pick(instances, key).key for key in KEYS}


@pytest.mark.slow
@given(st.integers(2, 30), st.integers(0), st.integers())
@settings(max_examples=30, deadline=None)
def test_consistent_hash_moves_only_the_keys_of_a_removed_instance(count, which, seed):
    names = [f"10.0.0.{n}:80" for n in range(count)]
    instances = tuple(an_instance(name) for name in names)
    gone = names[which % count]
    others = tuple(i for i in instances if i.key != gone)
    before, after = owners(instances), owners(others, seed)
    moved = {key for key in KEYS if before[key] != after[key]}
    assert moved == {key for key, owner in before.items() if owner == gone}
    # Allow five standard deviations each for the placement of the ring points and of the keys.
    part = len(KEYS) / count
    assert len(moved) <= part * (1 + 5 / math.sqrt(balance_ring.POINTS_PER_INSTANCE)) + 5 * math.sqrt(part)


def test_consistent_hash_assigns_the_same_owners_in_every_version():
    """Callers with different versions of the SDK must agree on the owner of a key."""
    instances = weighted({"a": 0.001, "b": 2, "c": 5, "d": 9})
    assert balance_ring.count_ring_points(instances) == {"a": 1, "b": 16, "c": 40, "d": 72}
    assert balance_ring.count_ring_points(weighted({"a": 2})) == {"a": 128}
    strategy = balance.strategy("consistent-hash", make_context())
    assert "".join(strategy.pick(instances, f"user-{n}").key for n in range(20)) == "ddbcdddddddcdddddcdd"


def test_consistent_hash_spreads_requests_without_a_key():
    strategy = balance.strategy("consistent-hash", make_context())
    assert set(picks(strategy, weighted(dict.fromkeys("abc", 1)), 50)) == set("abc")


@pytest.mark.parametrize(
    ("name", "expected"), [("consistent-hash", [15, 25]), ("least-connections", [20, 20])]
)
def test_requests_in_flight_limit_the_load_of_an_instance(name, expected):
    context, instances = make_context(), weighted({"a": 1, "b": 1})
    strategy = balance.strategy(name, context)
    for _ in range(40):
        context.feedback.begun(strategy.pick(instances, "popular").key)
    assert sorted(map(context.feedback.in_flight, "ab")) == expected


def test_least_connections_follows_the_weights_while_nothing_is_in_flight():
    strategy = balance.strategy("least-connections", make_context())
    assert collections.Counter(picks(strategy, weighted({"a": 4, "b": 1}), 50)) == {"a": 40, "b": 10}


@pytest.mark.parametrize("name", balance.STRATEGIES)
def test_no_strategy_sends_the_first_requests_of_all_callers_to_one_instance(name):
    instances = weighted(dict.fromkeys("abc", 1))
    balancers = [balance.Balancer(make_context(seed), Balancing(strategy=name)) for seed in range(20)]
    assert {each.pick(instances, instances).key for each in balancers} == set("abc")
    assert {each.pick(instances, instances, tried={"a"}).key for each in balancers} == set("bc")


def test_consistent_hash_does_not_depend_on_earlier_lists():
    strategy = balance.strategy("consistent-hash", make_context())
    many = {f"i{n}": 1 for n in range(200)}
    for names in ("abc", "bcd", "dxyz", "a", "abcdefgh", many, [*many, "a"], list(many)[1:]):
        strategy.pick(weighted(dict.fromkeys(names, 1)), "x")
    instances = weighted({"c": 2, "h": 1, "z": 5})
    assert {key: strategy.pick(instances, key).key for key in KEYS} == owners(instances)


@pytest.mark.slow
def test_consistent_hash_survives_colliding_points(monkeypatch):
    """Accidental collisions are extremely rare, but instance keys can be chosen to collide."""
    hashed = balance_ring.hash_to_ring
    monkeypatch.setattr(balance_ring, "hash_to_ring", lambda text: hashed(text) % 10_007)
    strategy = balance.strategy("consistent-hash", make_context())
    rng = random.Random(5)
    for _ in range(200):
        instances = weighted({k: rng.randint(1, 3) for k in rng.sample("abcdefghij", rng.randint(1, 10))})
        for key in KEYS[:10]:
            assert strategy.pick(instances, key) in instances


@pytest.mark.slow
@given(WEIGHTS, st.lists(st.sampled_from("xyz"), min_size=1, max_size=60))
@settings(deadline=None)
def test_consistent_hash_bounds_the_load_of_an_instance(weights, keys):
    instances = weighted(weights)
    context = make_context()
    strategy = balance.strategy("consistent-hash", context)
    total = sum(weights.values())
    for count, key in enumerate(keys, 1):
        chosen = strategy.pick(instances, key).key
        context.feedback.begun(chosen)
        bound = math.ceil(balance_ring.MAX_LOAD_FACTOR * count * weights[chosen] / total)
        assert context.feedback.in_flight(chosen) <= bound


# --- zones, slow start, and ejection --------------------------------------------------------------------


def in_zones(**healthy):
    """Return ten instances per zone. Each keyword argument gives a zone's number of healthy instances."""
    return tuple(
        an_instance(f"{zone}{n}", cluster=zone, healthy=n < count)
        for zone, count in healthy.items()
        for n in range(10)
    )


def share_of(balancer, listed, wanted, count=1000):
    eligible = balance.eligible(listed)
    return sum(wanted(balancer.pick(eligible, listed)) for _ in range(count)) / count


@pytest.mark.parametrize(("healthy", "stays"), [(10, 1.0), (7, 1.0), (6, 6 / 7), (1, 1 / 7), (0, 0.0)])
def test_requests_stay_in_the_zone_while_enough_of_it_is_usable(healthy, stays):
    balancer = balance.Balancer(make_context(zone="a"), Balancing(prefer_zone=0.7))
    assert share_of(balancer, in_zones(a=healthy, b=10), lambda i: i.cluster == "a") == pytest.approx(
        stays, abs=0.01
    )


def test_only_populated_zone_receives_all_requests():
    balancer = balance.Balancer(make_context(zone="a"), Balancing(strategy="random", prefer_zone=1.0))
    assert share_of(balancer, in_zones(a=2), lambda i: i.cluster == "a") == 1.0
    assert share_of(balancer, in_zones(b=2), lambda i: i.cluster == "b") == 1.0


def test_slow_start_applies_to_new_instances_but_not_to_the_first_list():
    clock = ManualClock()
    balancer = balance.Balancer(make_context(clock=clock), Balancing(slow_start=100.0))
    three, four = weighted(dict.fromkeys("abc", 1)), weighted(dict.fromkeys("abcd", 1))
    assert share_of(balancer, three, lambda i: i.key == "a", 300) == pytest.approx(1 / 3, abs=0.01)
    eligible = balance.eligible(four)
    seen = []
    for _ in range(5):
        seen.append(sum(balancer.pick(eligible, four).key == "d" for _ in range(1000)) / 1000)
        clock.now += 25.0
    assert seen == pytest.approx([0.1 / 3.1, 0.25 / 3.25, 0.5 / 3.5, 0.75 / 3.75, 0.25], abs=0.005)


def test_disabled_instances_do_not_push_requests_out_of_the_zone():
    listed = (*in_zones(a=10, b=10), an_instance("off", cluster="a", enabled=False, weight=100.0))
    balancer = balance.Balancer(make_context(zone="a"), Balancing(prefer_zone=0.7))
    assert share_of(balancer, listed, lambda i: i.cluster == "a", 20) == 1


def test_zone_preference_starts_once_the_zone_is_known():
    clock, listed = ManualClock(), in_zones(a=10, b=10)
    context = make_context(clock=clock, zone=None)
    balancer = balance.Balancer(context, Balancing(prefer_zone=0.7))
    assert {balancer.pick(listed, listed).cluster for _ in range(20)} == {"a", "b"}
    context.zone = lambda: "a"
    clock.now += ZONE_RETRY_SECONDS
    assert {balancer.pick(listed, listed).cluster for _ in range(20)} == {"a"}


@pytest.mark.parametrize(("seconds", "count"), [(100.0, 10), (None, 55)])
def test_slow_start_follows_the_service_settings_and_returns_the_registered_weights(seconds, count):
    balancer, instances = balance.Balancer(make_context()), weighted({"old": 1, "new": 1})
    old = instances[:1]
    balancer.apply_service_settings(Balancing(slow_start=50.0))
    balancer.pick(old, old)
    balancer.apply_service_settings(Balancing(slow_start=seconds))
    balancer.pick(old, old)
    chosen = [balancer.pick(instances, instances) for _ in range(110)]
    assert chosen.count(instances[1]) == pytest.approx(count, abs=1)


def test_slow_start_never_exceeds_the_full_weight():
    slow_start = SlowStart(10.0)
    slow_start.update_instances(weighted({"a": 1}), 0.0)
    slow_start.update_instances(weighted({"a": 1, "b": 1}), 0.0)
    assert [slow_start.compute_slow_start_factors(now) for now in (0, 5, 20)] == [{"b": 0.1}, {"b": 0.5}, {}]


def test_failing_instance_is_ejected_and_then_probed():
    clock = ManualClock()
    context = make_context(clock=clock, rules=balance.Rules(failures=2, ejection=10.0))
    balancer = balance.Balancer(context, Balancing(strategy="round-robin"))
    instances = weighted(dict.fromkeys("abc", 1))
    for _ in range(2):
        context.feedback.reported("b", 0.1, failed=True)
    assert "b" not in {balancer.pick(instances, instances).key for _ in range(10)}
    clock.now += 10.0
    assert [balancer.pick(instances, instances).key for _ in range(10)].count("b") == 1
    context.feedback.reported("b", 0.1)
    assert [balancer.pick(instances, instances).key for _ in range(9)].count("b") == 3


def test_retry_goes_to_another_instance():
    context = make_context()
    instances = weighted({"a": 100, "b": 1, "c": 1})
    for name in balance.STRATEGIES:
        balancer = balance.Balancer(context, Balancing(strategy=name))
        for _ in range(20):
            assert balancer.pick(instances, instances, "k", tried={"a", "b"}).key == "c"
        assert balancer.pick(instances, instances, "k", tried="abc") is None


ROTATING_STRATEGIES = {"round-robin", "smooth-weighted-round-robin", "least-connections"}


@pytest.mark.slow
@pytest.mark.parametrize("examples", [30, pytest.param(150, marks=pytest.mark.thorough)])
def test_retries_respect_weights_and_do_not_skew_first_attempts(examples):
    @settings(max_examples=examples)
    @given(
        st.sampled_from(sorted(balance.STRATEGIES)),
        st.lists(st.integers(1, 9), min_size=2, max_size=12),
        st.floats(0, 1),
        st.integers(),
    )
    def check(name, weights, failing, seed):
        instances = weighted({f"i{n}": weight for n, weight in enumerate(weights)})
        good = {i.key: 1 if name in IGNORE_WEIGHTS else i.weight for i in instances}
        for i in instances[: round(failing * (len(instances) - 1))]:
            del good[i.key]
        undisturbed, balancer = (
            balance.Balancer(make_context(seed), Balancing(strategy=name)) for _ in range(2)
        )
        count = 1000
        first, again = collections.Counter(), collections.Counter()
        for _ in range(count):
            tried = []
            chosen = balancer.pick(instances, instances).key
            first[chosen] += 1
            if name in ROTATING_STRATEGIES:
                assert chosen == undisturbed.pick(instances, instances).key
            while chosen not in good:
                tried.append(chosen)
                chosen = balancer.pick(instances, instances, tried=tried).key
                assert chosen not in tried
                again[chosen] += 1
        if name in ROTATING_STRATEGIES:
            served = sum(again[key] for key in good)
            for key, weight in good.items():
                assert abs(again[key] - served * weight / sum(good.values())) < 2, again
            return
        for i in instances:
            share = 1 / len(weights) if name in IGNORE_WEIGHTS else i.weight / sum(weights)
            tolerance = 5 * math.sqrt(count * share * (1 - share)) + 1
            if name == "consistent-hash":
                tolerance += 5 * count * share / math.sqrt(balance_ring.count_ring_points(instances)[i.key])
            assert abs(first[i.key] - count * share) <= tolerance, first

    check()


def test_first_requests_stay_even_if_one_of_two_instances_fails():
    instances = weighted({"good": 1, "broken": 1})
    balancer = balance.Balancer(make_context(), DEFAULT_BALANCING)
    first = collections.Counter()
    for _ in range(40):
        chosen = balancer.pick(instances, instances).key
        first[chosen] += 1
        if chosen == "broken":
            assert balancer.pick(instances, instances, tried={chosen}).key == "good"
    assert first == {"good": 20, "broken": 20}


def test_retries_are_fair_whichever_instances_fail():
    """An instance that is excluded from every other retry still receives its share."""
    instances = weighted(dict.fromkeys("abc", 1))
    balancer = balance.Balancer(make_context(), DEFAULT_BALANCING)
    again = collections.Counter(
        balancer.pick(instances, instances, tried={"ab"[n % 2]}).key for n in range(300)
    )
    assert min(again.values()) >= 75, again


def test_instance_excluded_for_long_does_not_get_all_retries():
    instances = weighted(dict.fromkeys("abc", 1))
    balancer = balance.Balancer(make_context(), DEFAULT_BALANCING)
    for _ in range(300):
        balancer.pick(instances, instances, tried={"a"})
    again = collections.Counter(balancer.pick(instances, instances, tried={"b"}).key for _ in range(20))
    assert again["c"] >= 8, again


def test_retry_with_key_goes_to_the_next_instance_on_the_ring():
    """This limits a key's cached data to two instances instead of spreading it across all of them."""
    instances = weighted(dict.fromkeys("abcdefgh", 1))
    strategy = balance.strategy("consistent-hash", make_context())
    balancer = balance.Balancer(make_context(3), Balancing(strategy="consistent-hash"))
    for key in KEYS[:100]:
        owner = strategy.pick(instances, key)
        others = tuple(i for i in instances if i is not owner)
        for _ in range(3):
            assert balancer.pick(instances, instances, key, tried={owner.key}) in others
        again = {balancer.pick(instances, instances, key, tried={owner.key}).key for _ in range(5)}
        assert again == {balance.strategy("consistent-hash", make_context()).pick(others, key).key}


def test_retries_follow_the_current_strategy_and_list():
    balancer, instances = balance.Balancer(make_context()), weighted({"a": 1, "b": 4, "c": 1})

    def count_retries(listed):
        return collections.Counter(balancer.pick(listed, listed, tried={"a"}).key for _ in range(50))

    assert count_retries(instances)["b"] == pytest.approx(40, abs=1)
    assert balancer.pick(instances, instances, tried={"b", "c"}).key == "a"
    balancer.apply_service_settings(Balancing(strategy="round-robin"))
    assert count_retries(instances)["b"] == 25
    assert count_retries(instances[:2]) == {"b": 50}


def test_custom_weights_are_ignored_if_none_is_positive():
    strategy, instances = balance.Weighed(balance.RoundRobin(), lambda _: 0.0), weighted({"a": 1, "b": 1})
    assert picks(strategy, instances, 2) == "ab"
    assert strategy.pick(()) is strategy.pick_again(instances, "", {"a", "b"}) is None


def test_retries_use_custom_weights():
    idle = {"a": 3.0, "b": 1.0, "c": 0.0, "d": 9.0}
    own = balance.Weighed(balance.SmoothWeightedRoundRobin(), lambda i: idle[i.key])
    instances = weighted(dict.fromkeys("abcd", 1))
    balancer = balance.Balancer(make_context(), strategy=own)
    again = collections.Counter(balancer.pick(instances, instances, tried={"d"}).key for _ in range(40))
    assert again == {"a": 30, "b": 10}


def test_any_strategy_can_use_custom_weights():
    strategy = balance.Weighed(balance.SmoothWeightedRoundRobin(), lambda i: float(i.metadata["idle"]))
    instances = tuple(an_instance(k, metadata={"idle": v}) for k, v in {"a": "3", "b": "1", "c": "0"}.items())
    assert collections.Counter(picks(strategy, instances, 40)) == {"a": 30, "b": 10}
    assert strategy.pick(instances) in instances


# --- precedence of settings -----------------------------------------------------------------------------


def picks_evenly(balancer, instances):
    """Return whether the balancer picks all instances equally often, as round robin does."""
    eligible = balance.eligible(instances)
    chosen = collections.Counter(balancer.pick(eligible, instances).key for _ in range(20))
    return len(set(chosen.values())) == 1


def test_caller_settings_override_service_settings_and_defaults():
    uneven = weighted({"a": 4, "b": 1})
    fair, turns = Balancing(strategy="smooth-weighted-round-robin"), Balancing(strategy="round-robin")
    balancer = balance.Balancer(make_context(), defaults=turns)
    assert picks_evenly(balancer, uneven)
    balancer.apply_service_settings(fair)
    assert not picks_evenly(balancer, uneven)
    balancer.apply_service_settings(DEFAULT_BALANCING)
    assert picks_evenly(balancer, uneven)
    balancer = balance.Balancer(make_context(), turns, defaults=fair)
    balancer.apply_service_settings(Balancing(strategy="weighted-random"))
    assert picks_evenly(balancer, uneven)


def test_unknown_strategy_in_service_settings_falls_back_to_the_default(caplog):
    balancer = balance.Balancer(make_context(), defaults=Balancing(strategy="round-robin"))
    balancer.apply_service_settings(Balancing(strategy="by-the-moon"))
    assert picks_evenly(balancer, weighted({"a": 4, "b": 1}))
    assert "by-the-moon" in caplog.text


def test_balancing_settings_merge_by_field():
    assert Balancing(strategy="random").over(Balancing(strategy="x", slow_start=3.0)) == Balancing(
        strategy="random", slow_start=3.0
    )
    assert Balancing(prefer_zone=0.0).over(Balancing(prefer_zone=0.7)).prefer_zone == 0.0


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("strategy", "Best"),
        ("strategy", ""),
        ("strategy", "a" * 64),
        ("prefer_zone", 1.1),
        ("prefer_zone", math.nan),
        ("slow_start", -1.0),
        ("slow_start", math.inf),
    ],
)
def test_error_for_invalid_balancing_settings_names_the_field(field, value):
    with pytest.raises(Problem) as refused:
        check_balancing(Balancing(**{field: value}), "balancing.")
    assert refused.value.field == f"balancing.{field}"
