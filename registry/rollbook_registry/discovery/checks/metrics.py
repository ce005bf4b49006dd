"""Prometheus metrics for the health checks that the registry runs."""

from prometheus_client import Counter, Gauge, Histogram

from rollbook_registry.runtime.metrics import MetricsRegistry


class CheckMetrics:
    def __init__(self, registry: MetricsRegistry) -> None:
        self._checks = registry.add_counter(
            "rollbook_checks_total",
            "Number of health checks run by the registry, by check type and result",
            "type",
            "result",
        )
        self._seconds = registry.add_latency_histogram(
            "rollbook_check_seconds", "Duration of health checks run by the registry, by check type", "type"
        )
        self._late = registry.add_latency_histogram(
            "rollbook_check_late_seconds",
            "Delay between the scheduled and the actual start of a health check",
        )
        self._missed = registry.add_counter(
            "rollbook_checks_missed_total",
            "Number of health checks skipped because earlier checks were delayed",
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
