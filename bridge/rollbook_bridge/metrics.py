"""Prometheus metrics exported by the bridge. No label contains the name of a service or configuration."""

from functools import partial
from typing import Final

from prometheus_client import CollectorRegistry, Gauge, Histogram

LAG_BUCKETS: Final = (0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 30)


class BridgeMetrics:
    def __init__(self) -> None:
        self.collector = CollectorRegistry()
        gauge = partial(Gauge, registry=self.collector)
        self.connected = gauge(
            "rollbook_bridge_connected",
            "Whether a link is connected: registry, remote, or remote-configs",
            ["link"],
        )
        self.ready = gauge(
            "rollbook_bridge_ready", "Whether this replica has completed its first synchronization"
        )
        self.copies = gauge(
            "rollbook_bridge_copies",
            "Number of copied instances or configurations, by direction",
            ["kind", "direction"],
        )
        self.skipped = gauge(
            "rollbook_bridge_skipped",
            "Number of instances or configurations that currently cannot be copied, by direction and reason",
            ["kind", "direction", "reason"],
        )
        self.lag = Histogram(
            "rollbook_bridge_lag_seconds",
            "Time from receiving a change until the other side accepts it",
            ["kind", "direction"],
            buckets=LAG_BUCKETS,
            registry=self.collector,
        )
        self.pending = gauge(
            "rollbook_bridge_pending_seconds",
            "Age of the oldest change that has not been copied yet, or 0 if there is none",
            ["kind"],
        )
