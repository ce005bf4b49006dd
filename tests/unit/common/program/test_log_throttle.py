"""Limits of repeated log lines."""

from __future__ import annotations

from rollbook_common.program.log_throttle import MAX_MESSAGES_PER_INTERVAL, REPEAT_INTERVAL, LogThrottle


def test_equal_lines_are_logged_once_a_minute_and_others_are_limited():
    at = [0.0]
    seldom = LogThrottle(lambda: at[0])
    assert [seldom.should_log(what) for what in ("a", "a", "b", "a")] == [True, False, True, False]
    at[0] = REPEAT_INTERVAL - 1
    assert not seldom.should_log("a")
    at[0] = REPEAT_INTERVAL
    assert [seldom.should_log(what) for what in ("a", "a")] == [True, False]
    assert (
        sum(seldom.should_log(n) for n in range(10 * MAX_MESSAGES_PER_INTERVAL))
        == MAX_MESSAGES_PER_INTERVAL - 1
    )
    at[0] = 2 * REPEAT_INTERVAL
    assert seldom.should_log("a")
