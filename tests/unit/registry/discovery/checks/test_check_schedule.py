"""Tests for health check scheduling."""

import itertools
import random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from rollbook_registry.discovery.checks.core import schedule as module
from rollbook_registry.discovery.checks.core.schedule import CheckSchedule, DueCheck


def make_schedule(*random_values, first_rate=1000.0):
    """Return a schedule whose random number generator cycles through the given values."""
    rng = itertools.cycle(random_values or (0.0,))
    return CheckSchedule(rng=lambda: next(rng), first_rate=first_rate)


def take_due_keys(plan, now, limit=1000):
    return [due.key for due in plan.take_due_checks(now=now, limit=limit)]


def test_first_check_is_due_immediately():
    plan = make_schedule()
    assert plan.next_due_at() is None
    plan.schedule_check("a", 5.0, now=7.0)
    assert plan.next_due_at() == 7.0
    assert plan.take_due_checks(now=7.0, limit=1) == [DueCheck("a", 7.0)]
    assert plan.next_due_at() is None, "a running check must not be due again"


def test_first_checks_are_rate_limited_and_run_in_order():
    plan = make_schedule(first_rate=10.0)
    for n in range(30):
        plan.schedule_check(n, 60.0, now=0.0)
    begun = [take_due_keys(plan, tick / 10 + 0.001) for tick in range(30)]
    assert begun == [[n] for n in range(30)]
    # A later key is not delayed.
    plan.schedule_check("late", 60.0, now=50.0)
    assert take_due_keys(plan, 50.0) == ["late"]


def test_the_phase_is_random_and_within_the_interval():
    plan = make_schedule(0.0, 0.75)
    for key in "ab":
        plan.schedule_check(key, 4.0, now=0.0)
    assert take_due_keys(plan, 0.1) == ["a", "b"]
    for key in "ab":
        plan.reschedule_check(key, now=0.1)
    assert plan.take_due_checks(now=1.0, limit=9) == []
    assert plan.take_due_checks(now=1.1, limit=9) == [DueCheck("b", 1.1)]
    assert plan.take_due_checks(now=4.1, limit=9) == [DueCheck("a", 4.1)]


def test_instances_registered_together_are_not_checked_together():
    rng = random.Random(1)
    plan = CheckSchedule(rng=rng.random, first_rate=1e9)
    for n in range(1000):
        plan.schedule_check(n, 10.0, now=0.0)
    for key in take_due_keys(plan, 0.001, limit=10_000):
        plan.reschedule_check(key, now=0.001)
    tenths = [len(take_due_keys(plan, 0.001 + tick / 10, limit=10_000)) for tick in range(1, 101)]
    assert sum(tenths) == 1000
    assert max(tenths) < 30, "checks should be spread evenly, about 10 per 100 ms"


def test_slow_checks_do_not_shift_the_phase():
    plan = make_schedule(0.0)
    plan.schedule_check("a", 5.0, now=0.0)
    take_due_keys(plan, 0.0)
    assert plan.reschedule_check("a", now=1.0) == 0
    due_times = []
    for late in (0.0, 0.3, 4.9, 0.1):
        [due] = plan.take_due_checks(now=plan.next_due_at() + late, limit=1)
        due_times.append(due.due_at)
        assert plan.reschedule_check("a", now=due.due_at + late + 0.05) == 0
    assert due_times == [6.0, 11.0, 16.0, 21.0]


def test_missed_checks_are_counted_and_skipped():
    plan = make_schedule(0.0)
    plan.schedule_check("a", 5.0, now=0.0)
    take_due_keys(plan, 0.0)
    plan.reschedule_check("a", now=0.0)
    assert take_due_keys(plan, 17.0) == ["a"]
    assert plan.reschedule_check("a", now=17.5) == 2
    assert plan.next_due_at() == 20.0


def test_the_longest_waiting_keys_come_first_up_to_the_limit():
    plan = make_schedule(0.9, 0.1, 0.5)
    for key in "abc":
        plan.schedule_check(key, 10.0, now=0.0)
    for key in take_due_keys(plan, 1.0):
        plan.reschedule_check(key, now=1.0)
    assert plan.take_due_checks(now=100.0, limit=0) == []
    assert take_due_keys(plan, 100.0, limit=2) == ["a", "c"]
    assert take_due_keys(plan, 100.0, limit=2) == ["b"]


def test_removed_keys_are_never_due_even_during_a_check():
    plan = make_schedule()
    for key in "ab":
        plan.schedule_check(key, 5.0, now=0.0)
    plan.unschedule_check("a")
    plan.unschedule_check("unknown")
    assert take_due_keys(plan, 1.0) == ["b"]
    plan.unschedule_check("b")
    with pytest.raises(KeyError):
        plan.reschedule_check("b", now=1.0)
    assert plan.next_due_at() is None
    assert len(plan) == 0


def test_shorter_interval_applies_immediately_and_longer_after_next_check():
    plan = make_schedule(0.0)
    plan.schedule_check("a", 100.0, now=0.0)
    take_due_keys(plan, 0.0)
    plan.reschedule_check("a", now=0.0)
    assert plan.next_due_at() == 100.0
    plan.change_interval("a", 2.0, now=10.0)
    assert plan.next_due_at() == 12.0
    plan.change_interval("a", 50.0, now=11.0)
    assert take_due_keys(plan, 12.0) == ["a"]
    plan.change_interval("a", 8.0, now=12.5)
    plan.reschedule_check("a", now=13.0)
    assert plan.next_due_at() == 20.0


def test_a_key_waiting_for_its_first_check_keeps_its_place():
    """Otherwise, a frequently updated instance would delay the first check of every other instance."""
    plan = make_schedule(first_rate=1.0)
    for key in "ab":
        plan.schedule_check(key, 5.0, now=0.0)
    for _ in range(50):
        plan.schedule_check("b", 5.0, now=0.0)
    plan.schedule_check("c", 5.0, now=0.0)
    assert [take_due_keys(plan, float(now)) for now in range(3)] == [["a"], ["b"], ["c"]]


def test_key_scheduled_again_after_its_first_check_is_due_immediately():
    plan = make_schedule()
    plan.schedule_check("a", 60.0, now=0.0)
    take_due_keys(plan, 0.0)
    plan.reschedule_check("a", now=0.0)
    plan.schedule_check("a", 60.0, now=3.0)
    assert take_due_keys(plan, 3.0) == ["a"]
    assert take_due_keys(plan, 60.0) == [], "the previous due time must be discarded"


def test_the_cost_depends_on_the_number_of_due_keys(monkeypatch):
    plan = make_schedule(*(n / 1000 for n in range(1000)))
    for n in range(5000):
        plan.schedule_check(n, 3600.0, now=0.0)
    for key in take_due_keys(plan, 10.0, limit=10_000):
        plan.reschedule_check(key, now=10.0)
    pops = []
    monkeypatch.setattr(
        module.heapq, "heappop", lambda heap, pop=module.heapq.heappop: pops.append(1) or pop(heap)
    )
    assert take_due_keys(plan, 10.0) == []
    assert not pops
    # The five keys that drew the largest random number, 0.999, are due after 3.6 seconds.
    assert len(take_due_keys(plan, 14.0)) == 5 == len(pops)


def test_outdated_heap_items_do_not_accumulate():
    plan = make_schedule()
    for n in range(10):
        plan.schedule_check(n, 60.0, now=0.0)
    for key in take_due_keys(plan, 10.0):
        plan.reschedule_check(key, now=10.0)
    for n in range(2000):
        plan.change_interval(n % 10, 50.0 - n / 50, now=10.0)
    assert len(plan._heap) <= 2 * len(plan) + 64


class CheckScheduleMachine(RuleBasedStateMachine):
    """Compare the schedule with a simple model to verify that no check is early, lost or duplicated."""

    keys = st.sampled_from("abcd")
    intervals = st.sampled_from([0.5, 1.0, 3.0, 7.0])

    def __init__(self):
        super().__init__()
        self.now = 0.0
        self.rng = random.Random(7)
        self.plan = CheckSchedule(rng=self.rng.random, first_rate=4.0)
        self.interval: dict[str, float] = {}
        self.latest: dict[str, float] = {}
        self.earliest: dict[str, float] = {}
        self.taken: set[str] = set()
        self.fresh: set[str] = set()
        self.first_check_count = 0

    @rule(key=keys, interval=intervals)
    def begin(self, key, interval):
        waits = key in self.fresh and key not in self.taken
        self.plan.schedule_check(key, interval, now=self.now)
        self.interval[key] = interval
        if not waits:
            self.first_check_count += 1
            self.taken.discard(key)
            self.fresh.add(key)
            self.earliest[key] = self.now
            # At worst it comes after all other first checks.
            self.latest[key] = self.now + self.first_check_count / 4.0

    @rule(key=keys)
    def end(self, key):
        self.plan.unschedule_check(key)
        for known in (self.interval, self.latest, self.earliest):
            known.pop(key, None)
        self.taken.discard(key)
        self.fresh.discard(key)

    @precondition(lambda self: self.interval)
    @rule(data=st.data(), interval=intervals)
    def change_interval(self, data, interval):
        key = data.draw(st.sampled_from(sorted(self.interval)))
        self.plan.change_interval(key, interval, now=self.now)
        self.interval[key] = interval
        if key not in self.taken:
            self.latest[key] = min(self.latest[key], self.now + interval)
            self.earliest[key] = min(self.earliest[key], self.now)

    @rule(limit=st.integers(0, 4))
    def take(self, limit):
        due = self.plan.take_due_checks(now=self.now, limit=limit)
        assert len(due) <= limit
        assert [d.due_at for d in due] == sorted(d.due_at for d in due)
        for key, at in due:
            assert key not in self.taken
            assert self.earliest[key] <= at <= self.now
            self.taken.add(key)
        if len(due) < limit:
            left = {key for key in self.interval if key not in self.taken}
            assert all(self.latest[key] > self.now or key in self.fresh for key in left)

    @precondition(lambda self: self.taken)
    @rule(data=st.data())
    def done(self, data):
        key = data.draw(st.sampled_from(sorted(self.taken)))
        assert self.plan.reschedule_check(key, now=self.now) >= 0
        self.taken.discard(key)
        self.fresh.discard(key)
        self.earliest[key] = self.now
        self.latest[key] = self.now + self.interval[key] * (1 + 1e-9)

    @rule(step=st.sampled_from([0.1, 0.5, 2.0, 30.0]))
    def time(self, step):
        self.now += step

    @invariant()
    def next_due_time_matches_model(self):
        waiting = self.interval.keys() - self.taken
        at = self.plan.next_due_at()
        assert (at is None) == (not waiting)
        if at is not None:
            assert at <= min(self.latest[key] for key in waiting)
        assert len(self.plan) == len(self.interval)


@pytest.mark.parametrize("examples", [15, pytest.param(60, marks=pytest.mark.thorough)])
def test_the_schedule_matches_its_model(examples):
    run_state_machine_as_test(
        CheckScheduleMachine, settings=settings(max_examples=examples, stateful_step_count=40)
    )
