"""Prometheus metrics for the catalog, pushes, and snapshots.

Gauges that describe the catalog are computed at scrape time, so they add no cost to writes.
"""

import collections
from collections.abc import Callable, Mapping
from typing import Final

from prometheus_client import Counter, Gauge

from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook_registry.discovery.outage_detection import OutageTracker
from rollbook_registry.discovery.subscriptions.subscriptions import Subscriptions
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.services import ServiceIndex
from rollbook_registry.naming.reports.drift import DriftKind
from rollbook_registry.naming.self_preservation import SelfPreservation
from rollbook_registry.runtime.metrics import MetricsRegistry, ScrapedGauge, StaticCounter

MAX_NAMESPACES: Final = 100
"""Maximum number of namespaces with their own label value, because clients can create namespaces freely."""
OTHER_NAMESPACES: Final = "(others)"
PUSH_TRANSPORTS: Final = ("session", "grpc")


class DiscoveryMetrics:
    def __init__(self, registry: MetricsRegistry) -> None:
        self.events = StaticCounter(
            "rollbook_entry_events",
            "Number of instance events, such as registrations and health changes, by reason",
            ("reason",),
            ((r.value,) for r in EventReason),
        )
        registry.register(self.events)
        self.expirations = registry.add_counter(
            "rollbook_expirations_total",
            "Number of instances marked unhealthy or removed because their heartbeats stopped, by stage",
            "stage",
        )
        self.push_seconds = registry.add_latency_histogram(
            "rollbook_push_seconds",
            "Time from an instance list change until a session or gRPC subscriber acknowledges it",
        )
        self.coalesced_changes = registry.add_counter(
            "rollbook_push_conflated_total",
            "Number of changes merged into a later push because a subscriber was slow",
        )
        self.snapshots = registry.add_counter(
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
        self.loop_lag = Gauge(
            "rollbook_loop_lag_seconds", "Most recent measurement of event loop lag", registry=registry
        )
        self.uncounted_seconds = registry.add_counter(
            "rollbook_loop_lag_forgiven_seconds_total",
            "Total duration of process stalls that were not counted toward heartbeat timeouts",
        )


class UdpPushMetrics:
    def __init__(self, registry: MetricsRegistry) -> None:
        self._pushes = registry.add_counter(
            "rollbook_udp_pushes_total", "Number of UDP pushes to Nacos 1.x clients, by outcome", "outcome"
        )
        self._seconds = registry.add_latency_histogram(
            "rollbook_udp_push_seconds",
            "Time from an instance list change until a UDP subscriber acknowledges it",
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


def add_catalog_metrics(
    metrics: MetricsRegistry,
    catalog: Catalog,
    *,
    subscriptions: Subscriptions,
    self_preservation: SelfPreservation,
    outages: OutageTracker,
    count_drift: Callable[[], Mapping[DriftKind, int]],
) -> None:
    """Register the gauges that are computed from the catalog at scrape time."""
    services, pods = catalog.services, catalog.pods
    metrics.register(
        ScrapedGauge(
            "rollbook_instances",
            "Number of registered instances, by namespace, persistence, and health",
            ("namespace", "ephemeral", "healthy"),
            lambda: _count_instances(services),
        )
    )
    metrics.register(
        ScrapedGauge(
            "rollbook_private_instances",
            "Number of instances that are private because they are outside --shared-networks, by namespace",
            ("namespace",),
            lambda: {
                (name,): counts.private if (counts := services.namespace_counts.get(name)) else 0
                for name in catalog.shared_networks.by_namespace
            },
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
        lambda: _count_outages(outages),
    )
    metrics.add_labelled_gauge(
        "rollbook_disagreements",
        "Number of pods whose state in the registry disagrees with Kubernetes, by kind of drift",
        "kind",
        lambda: {kind.value: count for kind, count in count_drift().items()},
    )


def _count_outages(outages: OutageTracker) -> dict[str, float]:
    counts = collections.Counter(outage.namespace for outage in outages.list_outages())
    largest = dict(counts.most_common(MAX_NAMESPACES))
    others = counts.total() - sum(largest.values())
    return {DEFAULT_NAMESPACE: 0, **largest, **({OTHER_NAMESPACES: others} if others else {})}


def _count_instances(services: ServiceIndex) -> dict[tuple[str, ...], float]:
    """Count instances by namespace, ``ephemeral``, and ``healthy``.

    Beyond ``MAX_NAMESPACES``, the smallest namespaces are combined under ``OTHER_NAMESPACES``.
    """
    counts: dict[str, collections.Counter[tuple[str, str]]] = {}
    for namespace, known in services.namespace_counts.items():
        count = counts[namespace] = collections.Counter()
        count["false", "true"] = known.persistent_healthy
        count["false", "false"] = known.persistent - known.persistent_healthy
        count["true", "true"] = known.healthy - known.persistent_healthy
        count["true", "false"] = known.instances - count.total()
    if len(counts) > MAX_NAMESPACES:
        order = sorted(counts, key=lambda name: (name != DEFAULT_NAMESPACE, -counts[name].total(), name))
        others = sum((counts[name] for name in order[MAX_NAMESPACES:]), collections.Counter())
        counts = {name: counts[name] for name in order[:MAX_NAMESPACES]} | {OTHER_NAMESPACES: others}
    return {(name, *labels): value for name, count in counts.items() for labels, value in count.items()}
