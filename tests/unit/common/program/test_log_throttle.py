"""Tests the throttling of log messages."""

from tests.support.programs.retained_memory import measure_retained_mib

from rollbook_common.program.log_throttle import MAX_MESSAGES_PER_INTERVAL, REPEAT_INTERVAL, LogThrottle


def test_repeated_and_distinct_messages_are_limited_per_interval():
    now = [0.0]
    throttle = LogThrottle(lambda: now[0])
    assert [throttle.should_log(message) for message in ("a", "a", "b", "a")] == [True, False, True, False]
    now[0] = REPEAT_INTERVAL - 1
    assert not throttle.should_log("a")
    now[0] = REPEAT_INTERVAL
    assert [throttle.should_log(message) for message in ("a", "a")] == [True, False]
    assert (
        sum(throttle.should_log(n) for n in range(10 * MAX_MESSAGES_PER_INTERVAL))
        == MAX_MESSAGES_PER_INTERVAL - 1
    )
    now[0] = 2 * REPEAT_INTERVAL
    assert throttle.should_log("a")


def test_long_keys_are_not_kept():
    throttle = LogThrottle(lambda: 0.0)
    assert measure_retained_mib(lambda n: throttle.should_log(f"{n:100000}"), 50) < 0.1
