"""Limits retries to a fraction of recent requests, so that they cannot amplify an outage.

The design and the default fraction come from Finagle's ``RetryBudget``.
"""

import math
from typing import Final

DECAY_TIME: Final = 10.0
"""Time constant, in seconds, for the exponential decay of the request and retry counts."""

RETRY_RESERVE: Final = 10.0
"""Number of retries allowed per :data:`DECAY_TIME` regardless of the request rate."""


class RetryBudget:
    def __init__(self, share: float, reserve: float = RETRY_RESERVE) -> None:
        self._share = share
        self._reserve = reserve if share else 0.0
        self._request_count = 0.0
        self._retry_count = 0.0
        self._updated_at = -math.inf

    def count_request(self, now: float) -> None:
        self._decay_counts(now)
        self._request_count += 1

    def take_retry(self, now: float) -> bool:
        self._decay_counts(now)
        if self._retry_count + 1 > self._share * self._request_count + self._reserve:
            return False
        self._retry_count += 1
        return True

    def _decay_counts(self, now: float) -> None:
        kept = math.exp((self._updated_at - now) / DECAY_TIME)
        self._request_count *= kept
        self._retry_count *= kept
        self._updated_at = now
