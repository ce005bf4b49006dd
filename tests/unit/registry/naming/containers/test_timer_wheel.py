"""Timers are never early and at most one tick late."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rollbook_registry.naming.containers.timer_wheel import TimerWheel

TICK = 0.25
durations = st.integers(0, 4000).map(lambda n: n / 100)


def test_key_is_due_exactly_once_at_its_deadline():
    timer_wheel = TimerWheel(0.0, tick=TICK)
    timer_wheel.schedule_key("a", 1.0)
    assert timer_wheel.pop_due_keys(0.99) == []
    assert timer_wheel.pop_due_keys(1.0) == ["a"]
    assert timer_wheel.pop_due_keys(5.0) == []
    assert len(timer_wheel) == 0


def test_a_past_deadline_is_due_at_the_next_tick():
    timer_wheel = TimerWheel(10.0, tick=TICK)
    assert timer_wheel.pop_due_keys(10.0) == []
    timer_wheel.schedule_key("a", 3.0)
    assert timer_wheel.pop_due_keys(10.0) == []
    assert timer_wheel.pop_due_keys(10.25) == ["a"]


def test_earliest_deadline_of_a_key_takes_precedence():
    timer_wheel = TimerWheel(0.0, tick=TICK)
    timer_wheel.schedule_key("a", 9.0)
    timer_wheel.schedule_key("a", 2.0)
    timer_wheel.schedule_key("a", 5.0)
    assert len(timer_wheel) == 1
    assert timer_wheel.pop_due_keys(2.0) == ["a"]
    # The superseded deadlines do not fire.
    timer_wheel.schedule_key("a", 20.0)
    assert timer_wheel.pop_due_keys(19.0) == []
    assert timer_wheel.pop_due_keys(20.0) == ["a"]


def test_a_deadline_within_a_tick_is_due_at_its_end():
    timer_wheel = TimerWheel(0.0, tick=TICK)
    timer_wheel.schedule_key("a", 0.3)
    assert timer_wheel.pop_due_keys(0.25) == []
    assert timer_wheel.pop_due_keys(0.49) == []
    assert timer_wheel.pop_due_keys(0.5) == ["a"]


class CountingDict(dict):
    """A dictionary that counts membership tests."""

    lookups = 0

    def __contains__(self, key):
        CountingDict.lookups += 1
        return super().__contains__(key)


def test_empty_slots_are_not_scanned_after_a_long_pause():
    timer_wheel = TimerWheel(0.0, tick=TICK)
    timer_wheel._slots = CountingDict()
    timer_wheel.schedule_key("a", 1.0)
    timer_wheel.schedule_key("b", 1e9)
    CountingDict.lookups = 0
    assert timer_wheel.pop_due_keys(1e8) == ["a"]
    assert CountingDict.lookups < 10
    # An idle tick takes at most one lookup, regardless of the number of keys.
    for n in range(1000):
        timer_wheel.schedule_key(n, 2e8 + n)
    CountingDict.lookups = 0
    assert timer_wheel.pop_due_keys(1e8 + TICK) == []
    assert CountingDict.lookups <= 1


@pytest.mark.slow
@settings(max_examples=200)
@given(
    start=durations,
    steps=st.lists(st.tuples(st.lists(st.tuples(st.sampled_from("abcd"), durations), max_size=4), durations)),
)
def test_timer_wheel_matches_the_reference_model(start, steps):
    """Each key fires no sooner than its earliest deadline and at most one tick after it."""
    timer_wheel = TimerWheel(start, tick=TICK)
    naive: dict[str, float] = {}
    now = start
    for additions, pause in steps:
        for key, ahead in additions:
            timer_wheel.schedule_key(key, now + ahead)
            naive[key] = min(naive.get(key, float("inf")), now + ahead)
        assert len(timer_wheel) == len(naive)
        before, now = now, now + pause
        due = timer_wheel.pop_due_keys(now)
        assert len(set(due)) == len(due)
        for key in due:
            assert naive.pop(key) <= now, "early"
        # A key scheduled during the current tick does not fire until the next tick.
        for key, at in naive.items():
            assert max(at, before) > now - TICK, f"{key} is late"
    assert sorted(timer_wheel.pop_due_keys(now + 100.0)) == sorted(naive)
    assert timer_wheel._slots == {}
    assert len(timer_wheel) == 0


def test_moving_deadlines_earlier_does_not_leak_slots():
    timer_wheel = TimerWheel(0.0, tick=0.25)
    for n in range(10_000):
        timer_wheel.schedule_key("a", 86_400.0)
        timer_wheel.schedule_key("a", n * 0.25)
        assert timer_wheel.pop_due_keys(n * 0.25) == ["a"]
    assert len(timer_wheel) == 0
    assert timer_wheel._slots == {}


def test_a_canceled_key_is_never_due_and_leaves_nothing_behind():
    timer_wheel = TimerWheel(0.0, tick=1.0)
    for key, at in (("a", 2.0), ("b", 2.0), ("c", 3.0)):
        timer_wheel.schedule_key(key, at)
    for key in ("a", "c", "a", "unknown"):
        timer_wheel.cancel_key(key)
    assert timer_wheel.pop_due_keys(10.0) == ["b"]
    timer_wheel.cancel_key("b")
    assert (len(timer_wheel), timer_wheel._slots) == (0, {})
