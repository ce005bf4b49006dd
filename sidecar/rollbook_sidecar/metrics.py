"""The sidecar's core Prometheus metrics. To bound cardinality, none has a per-instance or service label.

Most sidecars are never scraped, so this module records values in its own lightweight types and imports
prometheus_client only on the first scrape.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import accumulate
from typing import Protocol

lazy from prometheus_client import CollectorRegistry
lazy from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from rollbook_common.program.metrics_format import encode_metrics
from rollbook_sidecar.transport.http_responses import SidecarResponse

_LOOKUP_SECONDS_BUCKETS = (0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.05, 0.25, 1.0, 2.5)
_DRAIN_SECONDS_BUCKETS = (0.1, 0.5, 1.0, 2.0, 2.5, 3.0, 5.0, 7.5, 10.0, 15.0, 30.0)


class _CacheState(Protocol):
    @property
    def connected(self) -> bool: ...
    @property
    def cache_age(self) -> float: ...
    def __len__(self) -> int: ...


class _RegistrarState(Protocol):
    @property
    def state(self) -> str: ...


class StaticHistogram:
    def __init__(self, bounds: tuple[float, ...]) -> None:
        self._bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self._sum = 0.0

    def observe(self, seconds: float) -> None:
        self._counts[bisect_left(self._bounds, seconds)] += 1
        self._sum += seconds

    def get_cumulative_buckets(self) -> tuple[list[tuple[str, float]], float]:
        bounds = [*map(str, self._bounds), "+Inf"]
        return [*zip(bounds, map(float, accumulate(self._counts)), strict=True)], self._sum


class LabelledHistogram:
    def __init__(self, name: str, documentation: str, label: str, bounds: tuple[float, ...]) -> None:
        self.name = name
        self.documentation = documentation
        self.label = label
        self.histograms: dict[str, StaticHistogram] = {}
        self._bounds = bounds

    def labels(self, value: str) -> StaticHistogram:
        return self.histograms.setdefault(value, StaticHistogram(self._bounds))


class SidecarMetrics:
    def __init__(self) -> None:
        self._lookup_seconds = LabelledHistogram(
            "rollbook_sidecar_lookup_seconds",
            "Lookup latency. Includes first lookups, which wait for the registry, but excludes long polls.",
            "operation",
            _LOOKUP_SECONDS_BUCKETS,
        )
        self.list_seconds = self._lookup_seconds.labels("list")
        self.pick_seconds = self._lookup_seconds.labels("pick")
        self.drain_seconds = LabelledHistogram(
            "rollbook_sidecar_drain_seconds",
            "Drain duration, including the linger time, by the outcome of waiting for subscribers.",
            "outcome",
            _DRAIN_SECONDS_BUCKETS,
        )
        self._gauges: list[tuple[str, str, Callable[[], float]]] = []
        self._counters: list[tuple[str, str, Callable[[], float]]] = []
        self._collector_registry: CollectorRegistry | None = None

    def track_state(self, cache: _CacheState, registrar: _RegistrarState) -> None:
        self._gauges += [
            ("connected", "1 if the sidecar is connected to a registry.", lambda: float(cache.connected)),
            (
                "cache_age_seconds",
                "Seconds since the last contact with a registry, or 0 while connected.",
                lambda: cache.cache_age,
            ),
            ("services", "Number of services that the sidecar subscribes to.", lambda: float(len(cache))),
            (
                "registered",
                "1 if the sidecar is connected and the registry has confirmed its registration.",
                lambda: float(registrar.state == "registered"),
            ),
        ]

    def add_gauge(self, name: str, documentation: str, read: Callable[[], float]) -> None:
        self._gauges.append((name, documentation, read))

    def add_counter(self, name: str, documentation: str, read: Callable[[], float]) -> None:
        self._counters.append((name, documentation, read))

    @property
    def collector_registry(self) -> CollectorRegistry:
        if self._collector_registry is None:
            self._collector_registry = CollectorRegistry()
            self._collector_registry.register(self)
        return self._collector_registry

    # Called by prometheus_client on each scrape.
    def collect(self) -> Iterator[Metric]:
        for family in (self._lookup_seconds, self.drain_seconds):
            histogram = HistogramMetricFamily(family.name, family.documentation, labels=[family.label])
            for value, counts in family.histograms.items():
                buckets, total = counts.get_cumulative_buckets()
                histogram.add_metric([value], buckets, total)
            yield histogram
        for name, documentation, read in self._gauges:
            yield GaugeMetricFamily(f"rollbook_sidecar_{name}", documentation, value=read())
        for name, documentation, read in self._counters:
            yield CounterMetricFamily(f"rollbook_sidecar_{name}", documentation, value=read())

    def respond_with_metrics(self, accept: str = "") -> SidecarResponse:
        body, content_type = encode_metrics(self.collector_registry, accept)
        return SidecarResponse(200, f"Content-Type: {content_type}\r\n", body)
