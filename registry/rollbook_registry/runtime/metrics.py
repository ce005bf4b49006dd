"""Building blocks for the Prometheus metrics that each layer declares, and the metrics of the runtime.

To keep cardinality bounded, no metric is labeled by instance or pod. The help texts also appear in
``docs/reference/metrics.md``.
"""

import dataclasses
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

LATENCY_BUCKETS: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10)


class StaticCounter(Collector):
    """A counter for hot paths whose label values are known in advance.

    Incrementing a plain dictionary is ten times faster than incrementing a ``prometheus_client`` counter.
    """

    def __init__(
        self, name: str, help_text: str, labels: tuple[str, ...], values: Iterable[tuple[str, ...]]
    ) -> None:
        self._name = name
        self._help_text = help_text
        self._labels = labels
        self._created = time.time()
        self.counts = dict.fromkeys(values, 0)

    def collect(self) -> Iterable[Metric]:
        family = CounterMetricFamily(self._name, self._help_text, labels=self._labels)
        for values, count in self.counts.items():
            family.add_metric(values, count, created=self._created)
        yield family


@dataclasses.dataclass(eq=False, repr=False)
class ScrapedGauge(Collector):
    """A labeled gauge whose values are computed at scrape time."""

    _name: str
    _help_text: str
    _labels: tuple[str, ...]
    _read_values: Callable[[], Mapping[tuple[str, ...], float]]

    def collect(self) -> Iterable[Metric]:
        family = GaugeMetricFamily(self._name, self._help_text, labels=self._labels)
        for values, value in self._read_values().items():
            family.add_metric(values, value)
        yield family


class MetricsRegistry(CollectorRegistry):
    def add_counter(self, name: str, help_text: str, *labels: str) -> Counter:
        return Counter(name, help_text, labels, registry=self)

    def add_latency_histogram(self, name: str, help_text: str, *labels: str) -> Histogram:
        return Histogram(name, help_text, labels, buckets=LATENCY_BUCKETS, registry=self)

    def add_gauge(self, name: str, help_text: str, read_value: Callable[[], float]) -> None:
        Gauge(name, help_text, registry=self).set_function(read_value)

    def add_labelled_gauge(
        self, name: str, help_text: str, label: str, read_values: Callable[[], Mapping[str, float]]
    ) -> None:
        self.register(
            ScrapedGauge(name, help_text, (label,), lambda: {(k,): v for k, v in read_values().items()})
        )


class RuntimeMetrics:
    def __init__(self, registry: MetricsRegistry) -> None:
        pauses = registry.add_latency_histogram(
            "rollbook_collector_pause_seconds",
            "Duration of Python garbage collection pauses, by generation",
            "generation",
        )
        self._pauses = [pauses.labels(str(generation)) for generation in range(3)]
        self._found = registry.add_counter(
            "rollbook_collector_found_total",
            "Number of unreachable objects freed by the Python garbage collector",
        )
        self.lateness = registry.add_latency_histogram(
            "rollbook_loop_lateness_seconds", "Event loop lag, sampled 20 times per second"
        )
        self.slow_callbacks = registry.add_counter(
            "rollbook_loop_held_total",
            "Number of times that the event loop was blocked for longer than --slow-callback",
        )

    def record_collection(self, generation: int, seconds: float, objects: int) -> None:
        self._pauses[generation].observe(seconds)
        if objects:
            self._found.inc(objects)
