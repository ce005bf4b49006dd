"""Tests for the exponential backoff that all retry loops share."""

from rollbook.backoff import compute_backoff


def test_the_delay_doubles_up_to_the_limit():
    assert [compute_backoff(retries, 0.5, 3) for retries in range(5)] == [0.5, 1, 2, 3, 3]


def test_a_long_outage_does_not_overflow_the_delay():
    assert compute_backoff(10**9, 0.001, 3600) == 3600
