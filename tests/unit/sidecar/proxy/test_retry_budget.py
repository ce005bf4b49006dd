import pytest

from rollbook_sidecar.proxy.core.retry_budget import DECAY_TIME, RETRY_RESERVE, RetryBudget


def exhaust_budget(budget, now, most=1000):
    return next(n for n in range(most) if not budget.take_retry(now))


def test_rarely_used_service_has_a_reserve():
    budget = RetryBudget(0.2)
    assert exhaust_budget(budget, 0.0) == RETRY_RESERVE
    assert not budget.take_retry(1.0)
    assert budget.take_retry(DECAY_TIME)


def test_share_of_requests_may_be_retried():
    budget = RetryBudget(0.2, reserve=0)
    for _ in range(500):
        budget.count_request(0.0)
    assert exhaust_budget(budget, 0.0) == 100


def test_old_requests_lose_weight():
    budget = RetryBudget(0.2, reserve=0)
    for _ in range(500):
        budget.count_request(0.0)
    assert exhaust_budget(budget, 3 * DECAY_TIME) < 6


@pytest.mark.parametrize("rate", [1, 100])
def test_retries_stay_limited_during_an_outage(rate):
    budget = RetryBudget(0.2)
    again = 0
    for n in range(100 * rate):
        budget.count_request(n / rate)
        again += budget.take_retry(n / rate) + budget.take_retry(n / rate)
    assert again <= 0.2 * 100 * rate + 100 / DECAY_TIME * RETRY_RESERVE + RETRY_RESERVE


def test_zero_share_disables_retries():
    assert not RetryBudget(0.0).take_retry(0.0)
