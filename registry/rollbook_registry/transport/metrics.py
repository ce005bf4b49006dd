"""Prometheus metrics for client connections."""

from rollbook_registry.runtime.metrics import MetricsRegistry


class TransportMetrics:
    def __init__(self, registry: MetricsRegistry) -> None:
        self.connections_refused = registry.add_counter(
            "rollbook_connections_refused_total", "Number of rejected connections, by reason", "reason"
        )
        self.connections_closed = registry.add_counter(
            "rollbook_connections_closed_total",
            "Number of connections closed because the client was too slow or sent too much data, by reason",
            "reason",
        )
