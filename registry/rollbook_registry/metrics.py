"""Prometheus metrics of the registry.

To keep cardinality bounded, no metric is labeled by instance or pod. Gauges that describe the catalog are
computed at scrape time, so they add no cost to writes. The help texts also appear in
``docs/reference/metrics.md``.
"""

from __future__ import annotations

import collections
import time
from typing import TYPE_CHECKING, Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook_common.api.store_failures import EtcdSpace
from rollbook_registry.api.rejections import SETTINGS, RejectionLog
from rollbook_registry.naming.events import EventReason

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from prometheus_client.core import Metric

    from rollbook_registry.discovery.registry import Registry
    from rollbook_registry.naming.services import ServiceIndex

MAX_NAMESPACES: Final = 100
"""Maximum number of namespaces with their own label value, because clients can create namespaces freely."""
OTHER_NAMESPACES: Final = "(others)"
_LATENCY_BUCKETS: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10)

HEARTBEAT_RESULTS: Final = (
    ("session", "heard"),
    ("session", "ended"),
    ("session", "refused"),
    ("http", "heard"),
    ("http", "registered"),
    ("http", "refused"),
    ("nacos", "heard"),
    ("nacos", "registered"),
    ("nacos", "unknown"),
    ("nacos", "late"),
)
PUSH_TRANSPORTS: Final = ("session", "grpc")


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


class ScrapedGauge(Collector):
    """A labeled gauge whose values are computed at scrape time."""

    def __init__(
        self,
        name: str,
        help_text: str,
        labels: tuple[str, ...],
        read_values: Callable[[], Mapping[tuple[str, ...], float]],
    ) -> None:
        self._name = name
        self._help_text = help_text
        self._labels = labels
        self._read_values = read_values

    def collect(self) -> Iterable[Metric]:
        family = GaugeMetricFamily(self._name, self._help_text, labels=self._labels)
        for values, value in self._read_values().items():
            family.add_metric(values, value)
        yield family


class CheckMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        self._checks = Counter(
            "rollbook_checks_total",
            "Number of health checks run by the registry, by check type and result",
            ("type", "result"),
            registry=registry,
        )
        self._seconds = Histogram(
            "rollbook_check_seconds",
            "Duration of health checks run by the registry, by check type",
            ("type",),
            buckets=_LATENCY_BUCKETS,
            registry=registry,
        )
        self._late = Histogram(
            "rollbook_check_late_seconds",
            "Delay between the scheduled and the actual start of a health check",
            buckets=_LATENCY_BUCKETS,
            registry=registry,
        )
        self._missed = Counter(
            "rollbook_checks_missed_total",
            "Number of health checks skipped because earlier checks were delayed",
            registry=registry,
        )
        self.in_flight = Gauge(
            "rollbook_checks_in_flight", "Number of health checks currently running", registry=registry
        )
        self.instances = Gauge(
            "rollbook_checked_instances",
            "Number of persistent instances that this replica checks",
            registry=registry,
        )
        self._by_result: dict[tuple[str, str], tuple[Counter, Histogram]] = {}

    def record_check_start(self, late: float) -> None:
        self._late.observe(late)

    def record_check_result(self, kind: str, finding: str, seconds: float) -> None:
        metrics = self._by_result.get((kind, finding))
        if metrics is None:
            # Cache the labeled children, because looking one up costs more than updating it.
            metrics = self._checks.labels(kind, finding), self._seconds.labels(kind)
            self._by_result[kind, finding] = metrics
        metrics[0].inc()
        metrics[1].observe(seconds)

    def record_missed_checks(self, count: int) -> None:
        self._missed.inc(count)


class UdpPushMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        self._pushes = Counter(
            "rollbook_udp_pushes_total",
            "Number of UDP pushes to Nacos 1.x clients, by outcome",
            ("outcome",),
            registry=registry,
        )
        self._seconds = Histogram(
            "rollbook_udp_push_seconds",
            "Time from an instance list change until a UDP subscriber acknowledges it",
            buckets=_LATENCY_BUCKETS,
            registry=registry,
        )
        self.subscriptions = Gauge(
            "rollbook_udp_subscriptions",
            "Number of UDP subscriptions held by Nacos 1.x clients",
            registry=registry,
        )
        self._by_outcome: dict[str, Counter] = {}

    def observe_push_time(self, seconds: float) -> None:
        self._seconds.observe(seconds)

    def count_push_outcome(self, outcome: str) -> None:
        counter = self._by_outcome.get(outcome)
        if counter is None:
            counter = self._by_outcome[outcome] = self._pushes.labels(outcome)
        counter.inc()


class RuntimeMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        pauses = Histogram(
            "rollbook_collector_pause_seconds",
            "Duration of Python garbage collection pauses, by generation",
            ("generation",),
            buckets=_LATENCY_BUCKETS,
            registry=registry,
        )
        self._pauses = [pauses.labels(str(generation)) for generation in range(3)]
        self._found = Counter(
            "rollbook_collector_found_total",
            "Number of unreachable objects freed by the Python garbage collector",
            registry=registry,
        )
        self._lateness = Histogram(
            "rollbook_loop_lateness_seconds",
            "Event loop lag, sampled 20 times per second",
            buckets=_LATENCY_BUCKETS,
            registry=registry,
        )
        self.slow_callbacks = Counter(
            "rollbook_loop_held_total",
            "Number of times that the event loop was blocked for longer than --slow-callback",
            registry=registry,
        )

    def record_collection(self, generation: int, seconds: float, objects: int) -> None:
        self._pauses[generation].observe(seconds)
        if objects:
            self._found.inc(objects)

    def record_loop_lag(self, seconds: float) -> None:
        self._lateness.observe(seconds)


class RegistryMetrics:
    def __init__(self) -> None:
        registry = self.registry = CollectorRegistry(auto_describe=False)

        def counter(name: str, help_text: str, *labels: str) -> Counter:
            return Counter(name, help_text, labels, registry=registry)

        self.heartbeats = StaticCounter(
            "rollbook_beats",
            "Number of heartbeats received, by transport and result",
            ("transport", "result"),
            HEARTBEAT_RESULTS,
        )
        registry.register(self.heartbeats)
        self.events = StaticCounter(
            "rollbook_entry_events",
            "Number of instance events, such as registrations and health changes, by reason",
            ("reason",),
            ((r.value,) for r in EventReason),
        )
        registry.register(self.events)
        self.expirations = counter(
            "rollbook_expirations_total",
            "Number of instances marked unhealthy or removed because their heartbeats stopped, by stage",
            "stage",
        )
        self.fenced = counter(
            "rollbook_fenced_total", "Number of pods fenced after Kubernetes confirmed that they are gone"
        )
        self.refusals = counter(
            "rollbook_refusals_total", "Number of rejected requests, by error code", "code"
        )
        rejections = StaticCounter(
            "rollbook_setting_rejections",
            "Number of requests rejected because of a setting, by the setting's flag",
            ("setting",),
            ((flag,) for flag in SETTINGS),
        )
        registry.register(rejections)
        self.rejections = RejectionLog(rejections.counts, time.monotonic)
        self.connections_refused = counter(
            "rollbook_connections_refused_total", "Number of rejected connections, by reason", "reason"
        )
        self.connections_closed = counter(
            "rollbook_connections_closed_total",
            "Number of connections closed because the client was too slow or sent too much data, by reason",
            "reason",
        )
        self.sessions_closed = counter(
            "rollbook_sessions_closed_total", "Number of sessions closed by the registry, by reason", "reason"
        )
        self.push_seconds = Histogram(
            "rollbook_push_seconds",
            "Time from an instance list change until a session or gRPC subscriber acknowledges it",
            buckets=_LATENCY_BUCKETS,
            registry=registry,
        )
        self.coalesced_changes = counter(
            "rollbook_push_conflated_total",
            "Number of changes merged into a later push because a subscriber was slow",
        )
        self.udp = UdpPushMetrics(registry)
        self.runtime = RuntimeMetrics(registry)
        self.checks = CheckMetrics(registry)
        self.store = counter(
            "rollbook_store_operations_total",
            "Number of reads and writes of durable records, by outcome",
            "outcome",
        )
        self.snapshots = counter(
            "rollbook_snapshots_total",
            "Number of snapshot loads, snapshot saves, and journal errors, by outcome",
            "outcome",
        )
        self.snapshot_time = Gauge(
            "rollbook_snapshot_timestamp_seconds",
            "Unix time of the latest snapshot, or 0 if there is none",
            registry=registry,
        )
        self.snapshot_size = Gauge(
            "rollbook_snapshot_bytes", "Size of the most recently saved snapshot", registry=registry
        )
        self.nacos_connections = Gauge(
            "rollbook_nacos_connections",
            "Number of open connections from Nacos gRPC clients",
            registry=registry,
        )
        self.loop_lag = Gauge(
            "rollbook_loop_lag_seconds", "Most recent measurement of event loop lag", registry=registry
        )
        self.uncounted_seconds = counter(
            "rollbook_loop_lag_forgiven_seconds_total",
            "Total duration of process stalls that were not counted toward heartbeat timeouts",
        )

    def add_gauge(self, name: str, help_text: str, read_value: Callable[[], float]) -> None:
        Gauge(name, help_text, registry=self.registry).set_function(read_value)

    def add_labelled_gauge(
        self, name: str, help_text: str, label: str, read_values: Callable[[], Mapping[str, float]]
    ) -> None:
        self.registry.register(
            ScrapedGauge(name, help_text, (label,), lambda: {(k,): v for k, v in read_values().items()})
        )


def add_etcd_space_metrics(metrics: RegistryMetrics, read_space: Callable[[], EtcdSpace | None]) -> None:
    """Register the gauges for etcd's space. They are 0 if the registry does not use etcd."""
    unknown = EtcdSpace()
    metrics.add_gauge(
        "rollbook_etcd_size_bytes",
        "Size of the database file of the etcd member that is closest to its quota",
        lambda: (read_space() or unknown).size,
    )
    metrics.add_gauge(
        "rollbook_etcd_in_use_bytes",
        "Part of rollbook_etcd_size_bytes that holds live data or old revisions",
        lambda: (read_space() or unknown).in_use,
    )
    metrics.add_gauge(
        "rollbook_etcd_quota_bytes",
        "Space quota of the etcd member that is closest to its quota, or 0 if it is unknown",
        lambda: (read_space() or unknown).quota,
    )
    metrics.add_gauge(
        "rollbook_etcd_space_alarm",
        "1 if etcd rejects writes because of a NOSPACE alarm, otherwise 0",
        lambda: (read_space() or unknown).alarm,
    )


def add_catalog_metrics(metrics: RegistryMetrics, registry: Registry) -> None:
    """Register the gauges that are computed from the catalog at scrape time."""
    catalog, subscriptions = registry.catalog, registry.subscriptions
    services, pods, self_preservation = catalog.services, catalog.pods, registry.expiry.self_preservation
    metrics.registry.register(
        ScrapedGauge(
            "rollbook_instances",
            "Number of registered instances, by namespace, persistence, and health",
            ("namespace", "ephemeral", "healthy"),
            lambda: _count_instances(services),
        )
    )
    for name, help_text, read_value in (
        (
            "rollbook_metadata_bytes",
            "Estimated memory used by the metadata of all instances and services",
            lambda: services.totals.metadata + catalog.durable_records.service_metadata_size,
        ),
        ("rollbook_services", "Number of services, including empty ones", lambda: len(services)),
        (
            "rollbook_leases",
            "Number of leases, including those owned by other replicas",
            lambda: catalog.lease_count,
        ),
        (
            "rollbook_patterns",
            "Number of subscriptions to service name patterns",
            lambda: subscriptions.pattern_count,
        ),
        ("rollbook_pods_closed", "Number of pods known to be terminating", lambda: pods.terminating_count),
        (
            "rollbook_pods_fenced",
            "Number of pods that were confirmed gone in the last 24 hours",
            lambda: pods.fenced_count,
        ),
        (
            "rollbook_protection_active",
            "1 if self-preservation is preventing overdue leases from expiring, otherwise 0",
            lambda: self_preservation.active,
        ),
        (
            "rollbook_protection_kept",
            "Number of overdue leases that self-preservation is preventing from expiring",
            lambda: self_preservation.kept_count,
        ),
        (
            "rollbook_settled",
            "1 if the initial sync after startup is complete, otherwise 0",
            lambda: subscriptions.initial_sync_complete,
        ),
    ):
        metrics.add_gauge(name, help_text, read_value)
    metrics.add_labelled_gauge(
        "rollbook_subscribers",
        "Number of service subscriptions, by transport",
        "transport",
        lambda: {transport: subscriptions.count_by_transport[transport] for transport in PUSH_TRANSPORTS},
    )
    metrics.add_labelled_gauge(
        "rollbook_services_down",
        "Number of services that lost their last instance unexpectedly, or that have subscribers but no "
        "healthy instance, by Rollbook namespace",
        "service_namespace",  # Prometheus reserves `namespace` for the registry's Kubernetes namespace
        lambda: _count_outages(registry),
    )
    metrics.add_labelled_gauge(
        "rollbook_disagreements",
        "Number of pods whose state in the registry disagrees with Kubernetes, by kind of drift",
        "kind",
        lambda: {kind.value: count for kind, count in registry.count_drift().items()},
    )


def _count_outages(registry: Registry) -> dict[str, float]:
    counts = collections.Counter(outage.namespace for outage in registry.outages.list_outages())
    largest = dict(counts.most_common(MAX_NAMESPACES))
    others = counts.total() - sum(largest.values())
    return {DEFAULT_NAMESPACE: 0, **largest, **({OTHER_NAMESPACES: others} if others else {})}


def _count_instances(services: ServiceIndex) -> dict[tuple[str, ...], float]:
    """Count instances by namespace, ``ephemeral``, and ``healthy``.

    Beyond ``MAX_NAMESPACES``, the smallest namespaces are combined under ``OTHER_NAMESPACES``.
    """
    counts: dict[str, collections.Counter[tuple[str, str]]] = {}
    for namespace in services.namespaces():
        healthy = persistent = persistent_healthy = 0
        for service in services.services_in(namespace):
            healthy += service.healthy
            persistent += service.persistent
            persistent_healthy += service.persistent_healthy
        unhealthy = services.namespace_usage(namespace).instances - healthy
        persistent_unhealthy = persistent - persistent_healthy
        count = counts[namespace] = collections.Counter()
        count["false", "true"] = persistent_healthy
        count["false", "false"] = persistent_unhealthy
        count["true", "true"] = healthy - persistent_healthy
        count["true", "false"] = unhealthy - persistent_unhealthy
    if len(counts) > MAX_NAMESPACES:
        order = sorted(counts, key=lambda name: (name != DEFAULT_NAMESPACE, -counts[name].total(), name))
        others = sum((counts[name] for name in order[MAX_NAMESPACES:]), collections.Counter())
        counts = {name: counts[name] for name in order[:MAX_NAMESPACES]} | {OTHER_NAMESPACES: others}
    return {(name, *labels): value for name, count in counts.items() for labels, value in count.items()}
