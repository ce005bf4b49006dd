"""Per-service proxy metrics. To bound cardinality, all services after the first 100 share one label."""

import functools
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Histogram

from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, ServiceKey

MAX_SERVICE_LABELS: Final = 100

MAX_SUBSET_LABELS: Final = 200
"""Every release can add a subset, so the series of the least recently used subsets are dropped."""

OTHER_SERVICES_LABEL: Final = "(others)"

_PROXY_SECONDS_BUCKETS: Final = (
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0,
)  # fmt: skip


class ProxyServiceMetrics:
    def __init__(self, label: str, metrics: ProxyMetrics) -> None:
        self._label = label
        self._requests = metrics.requests
        self._counter_by_class: dict[str, Counter] = {}
        self.retries = metrics.retries.labels(label)
        self.ejections = metrics.ejections.labels(label)
        self.seconds = metrics.seconds.labels(label)
        self.count_attempt = functools.partial(metrics.count_attempt, label)

    def count_response(self, status: int) -> None:
        self._count_response_class(f"{status // 100}xx")

    def count_failure(self) -> None:
        self._count_response_class("none")

    def _count_response_class(self, response_class: str) -> None:
        counter = self._counter_by_class.get(response_class)
        if counter is None:
            counter = self._counter_by_class[response_class] = self._requests.labels(
                self._label, response_class
            )
        counter.inc()


class ProxyMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        self.requests = Counter(
            "rollbook_sidecar_proxy_requests",
            "Proxied requests by response status class, or 'none' if no instance responded.",
            ["service", "answer"],
            registry=registry,
        )
        self.retries = Counter(
            "rollbook_sidecar_proxy_retries",
            "Number of times a proxied request was sent to an additional instance.",
            ["service"],
            registry=registry,
        )
        self.ejections = Counter(
            "rollbook_sidecar_proxy_ejections",
            "Number of times an instance was temporarily ejected because of failures.",
            ["service"],
            registry=registry,
        )
        self.seconds = Histogram(
            "rollbook_sidecar_proxy_seconds",
            "Time until the response headers arrived, including all attempts.",
            ["service"],
            registry=registry,
            buckets=_PROXY_SECONDS_BUCKETS,
        )
        self._subset_attempts = Counter(
            "rollbook_sidecar_proxy_subset_attempts",
            "Attempts sent to each subset of a traffic split, by response status class, or 'none' if the "
            "instance did not respond. Includes failures that were retried.",
            ["service", "subset", "answer"],
            registry=registry,
        )
        self._subset_seconds = Histogram(
            "rollbook_sidecar_proxy_subset_seconds",
            "Time until the response headers of an attempt arrived, for each subset of a traffic split.",
            ["service", "subset"],
            registry=registry,
            buckets=_PROXY_SECONDS_BUCKETS,
        )
        self._service_labels: set[str] = set()
        self._answers_by_subset: dict[tuple[str, str], set[str]] = {}

    def count_attempt(self, service: str, subset: str, status: int | None, seconds: float) -> None:
        known, answer = self._answers_by_subset, "none" if status is None else f"{status // 100}xx"
        if (service, subset) not in known:
            # Start the error series at zero, because rate() would otherwise miss the first errors.
            known[service, subset] = {"5xx", "none"}
            for each in known[service, subset]:
                self._subset_attempts.labels(service, subset, each)
        known[service, subset] = known.pop((service, subset)) | {answer}
        self._subset_attempts.labels(service, subset, answer).inc()
        histogram = self._subset_seconds.labels(service, subset)
        if status is not None:
            histogram.observe(seconds)
        if len(known) > MAX_SUBSET_LABELS:
            oldest = next(iter(known))
            self._subset_seconds.remove(*oldest)
            for each in known.pop(oldest):
                self._subset_attempts.remove(*oldest, each)

    def create_service_metrics(self, service: ServiceKey) -> ProxyServiceMetrics:
        name = format_service_label(service)
        if name not in self._service_labels:
            if len(self._service_labels) >= MAX_SERVICE_LABELS:
                name = OTHER_SERVICES_LABEL
            self._service_labels.add(name)
        return ProxyServiceMetrics(name, self)


def format_service_label(service: ServiceKey) -> str:
    namespace, group, name = service
    if namespace != DEFAULT_NAMESPACE:
        return str(service)
    return name if group == DEFAULT_GROUP else f"{group}@@{name}"
