"""Per-service proxy state: instance selection, load balancing feedback and the retry budget."""

from collections.abc import Collection

from rollbook.filters import InstanceFilter
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey
from rollbook.model.traffic_split import find_fallback, find_subset, list_names
from rollbook_sidecar.discovery.cache import CachedService
from rollbook_sidecar.proxy.core.retry_budget import RetryBudget
from rollbook_sidecar.proxy.metrics import ProxyServiceMetrics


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

    def is_canary(self, instance: Instance) -> bool:
        """Return whether the instance belongs to a subset of the traffic split other than the usual fallback.

        Status 500 is usually caused by the request, so it does not normally count toward ejection. A canary
        is an exception, because its version is unproven and the fallback can take over its share.
        """
        split = self.cached.current_snapshot.balancing.split or ()
        return find_subset(split, instance) != find_fallback(split, [True] * (len(split) + 1))

    def record_start(self, instance: Instance) -> None:
        self.cached.picker.feedback.begun(instance.key)

    def record_response(self, instance: Instance, status: int, seconds: float) -> None:
        self.cached.picker.feedback.answered(instance.key)
        self._count_attempt(instance, status, seconds)

    # ``seconds`` is the time until the response headers arrived, and ``answered`` is true if they did.
    def record_end(self, instance: Instance, seconds: float, *, failed: bool, answered: bool = False) -> None:
        before = self._ejection_version
        self.cached.picker.feedback.ended(instance.key, seconds, failed=failed, answered=answered)
        if not answered:
            self._count_attempt(instance)
        if failed and self._ejection_version != before:
            self.metrics.ejections.inc()

    # Records a request that ended without a result. ``waited`` is true if the request had been sent
    # completely and the proxy was waiting for the instance.
    def record_abandonment(self, instance: Instance, *, waited: bool) -> None:
        before = self._ejection_version
        if self.cached.picker.feedback.abandoned(instance.key, waited=waited):
            self._count_attempt(instance)
            if self._ejection_version != before:
                self.metrics.ejections.inc()

    def _count_attempt(self, instance: Instance, status: int | None = None, seconds: float = 0.0) -> None:
        snapshot = self.cached.snapshot
        if snapshot is not None and (split := snapshot.balancing.split):
            self.metrics.count_attempt(list_names(split)[find_subset(split, instance)], status, seconds)

    @property
    def _ejection_version(self) -> int:
        outliers = self.cached.picker.feedback.outliers
        return 0 if outliers is None else outliers.version
