"""The rule that decides whether an application was interrupted before it registered."""

import random

from rollbook_common.kubernetes.interrupted_starts import (
    MAX_PERIODS,
    MAX_PERIODS_LENGTH,
    MAX_STARTUP_TIME,
    add_interruption,
    find_interrupted_start,
    format_periods,
)

EPOCH = 1_800_000_000


def test_periods_identify_exactly_the_starts_that_were_interrupted_before_a_registration():
    rng = random.Random(1)
    for _ in range(300):
        now = started_at = EPOCH
        periods, registered_at, expected = [], 0, None
        for event in rng.choices(["restart", "register", "interrupt"], k=2 * MAX_PERIODS - 2):
            now += rng.choice([1, 20, 200, 5000])
            if event == "restart":
                started_at, expected = now, None
            elif event == "register":
                registered_at = now
            elif len(periods) < MAX_PERIODS:
                periods = add_interruption(periods, registered_at=registered_at, now=now)
                if registered_at < started_at and now - started_at < MAX_STARTUP_TIME:
                    expected = started_at
            assert find_interrupted_start(format_periods(periods), str(started_at)) == expected


def test_an_application_that_registers_in_the_second_of_its_start_is_not_reported():
    periods = add_interruption([], registered_at=EPOCH, now=EPOCH + 5)
    assert find_interrupted_start(format_periods(periods), str(EPOCH)) is None


def test_an_interrupted_start_is_still_reported_after_many_later_outages():
    periods = add_interruption([], registered_at=0, now=EPOCH + 5)
    for day in range(1, 100):
        periods = add_interruption(periods, registered_at=EPOCH + 10, now=EPOCH + day * 86_400)
    assert len(format_periods(periods)) <= MAX_PERIODS_LENGTH
    assert find_interrupted_start(format_periods(periods), f"1,{EPOCH}") == EPOCH


def test_malformed_text_identifies_no_start():
    assert find_interrupted_start("x,-,9-1," + "9" * 5000, "5,x") is None
