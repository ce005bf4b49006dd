"""Tests for the clock that excludes time during which the process was stalled."""

from hypothesis import given
from hypothesis import strategies as st

from rollbook.clock import StallAwareClock


def test_clock_tracks_real_time_without_stalls():
    clock = StallAwareClock(100.0)
    assert [clock.advance_clock(100.0 + n / 4) for n in (1, 2, 3, 4)] == [100.25, 100.5, 100.75, 101.0]
    assert clock.stalled_seconds == 0


def test_stall_advances_the_clock_by_at_most_one_step():
    clock = StallAwareClock(0.0, max_step=1.0)
    assert clock.advance_clock(0.5) == 0.5
    assert clock.advance_clock(40.5) == 1.5
    assert clock.stalled_seconds == 39.0
    assert clock.advance_clock(40.75) == 1.75


def test_reading_does_not_advance_the_clock():
    clock = StallAwareClock(0.0)
    assert clock.read_clock(0.5) == 0.5
    assert clock.read_clock(10.0) == clock.read_clock(20.0) == 1.0
    assert clock.advance_clock(10.0) == 1.0
    assert clock.stalled_seconds == 9.0


def test_clock_ignores_backward_jumps():
    clock = StallAwareClock(10.0)
    assert clock.advance_clock(11.0) == 11.0
    assert clock.advance_clock(5.0) == 11.0
    assert clock.read_clock(5.0) == 11.0
    assert clock.advance_clock(11.5) == 11.5


@given(st.lists(st.floats(0, 20), max_size=50), st.floats(0.1, 5))
def test_clock_is_monotonic_never_fast_and_accounts_for_stalls(gaps, max_step):
    clock = StallAwareClock(0.0, max_step=max_step)
    real = before = 0.0
    for gap in gaps:
        real += gap
        assert clock.read_clock(real) == clock.advance_clock(real)
        time = clock.read_clock(real)
        assert before <= time <= before + min(gap, max_step) + 1e-9
        before = time
    assert abs(real - before - clock.stalled_seconds) < 1e-6
