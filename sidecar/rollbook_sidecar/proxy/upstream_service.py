"""Per-service proxy state: instance selection, load balancing feedback and the retry budget."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection

    from rollbook.filters import InstanceFilter
    from rollbook.model import Instance
    from rollbook.model.identifiers import InstanceKey
    from rollbook_sidecar.discovery.cache import CachedService
    from rollbook_sidecar.proxy.metrics import ProxyServiceMetrics


DECAY_TIME: Final = 10.0
"""Time constant, in seconds, for the exponential decay of the request and retry counts."""

RETRY_RESERVE: Final = 10.0
"""Number of retries allowed per :data:`DECAY_TIME` regardless of the request rate."""


class RetryBudget:
    """Limits retries to a fraction of recent requests, so that they cannot amplify an outage.

    The design and the default fraction come from Finagle's ``RetryBudget``.
    """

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


class UpstreamService:
    def __init__(self, cached: CachedService, metrics: ProxyServiceMetrics, *, retry_share: float) -> None:
        self.cached = cached
        self.metrics = metrics
        self.retry_budget = RetryBudget(retry_share)

    def choose_instance(
        self, instance_filter: InstanceFilter, key: str, tried: Collection[InstanceKey]
    ) -> Instance | None:
        return self.cached.picker.pick_instance(
            self.cached.current_snapshot, instance_filter=instance_filter, key=key, tried=tried
        )

    def record_start(self, instance: Instance) -> None:
        self.cached.picker.feedback.begun(instance.key)

    def record_response(self, instance: Instance) -> None:
        self.cached.picker.feedback.answered(instance.key)

    # ``seconds`` is the time until the response headers arrived, and ``answered`` is true if they did.
    def record_end(self, instance: Instance, seconds: float, *, failed: bool, answered: bool = False) -> None:
        before = self._ejection_version
        self.cached.picker.feedback.ended(instance.key, seconds, failed=failed, answered=answered)
        if failed and self._ejection_version != before:
            self.metrics.ejections.inc()

    # Records a request that ended without a result. ``waited`` is true if the request had been sent
    # completely and the proxy was waiting for the instance.
    def record_abandonment(self, instance: Instance, *, waited: bool) -> None:
        before = self._ejection_version
        if (
            self.cached.picker.feedback.abandoned(instance.key, waited=waited)
            and self._ejection_version != before
        ):
            self.metrics.ejections.inc()

    @property
    def _ejection_version(self) -> int:
        outliers = self.cached.picker.feedback.outliers
        return 0 if outliers is None else outliers.version
