"""Prometheus metrics for configurations.

To keep cardinality bounded, no metric is labeled by configuration or by client.
"""

import dataclasses
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from prometheus_client import CollectorRegistry, Histogram, Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from rollbook.model.config_responses import ROLLOUT_FAILED, ROLLOUT_RUNNING
from rollbook_common.api.config_delivery import UNDELIVERED_STATES
from rollbook_registry.configs.broken_content import BrokenContent
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.delivery_status import Deliveries
from rollbook_registry.configs.core.subscriptions import ConfigSubscriptions

PROTOCOLS: Final = ("session", "grpc", "http")
_ROLLOUT_BUCKETS: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 30, 60)


def make_rollout_histogram(registry: CollectorRegistry) -> Histogram:
    return Histogram(
        "rollbook_config_rollout_seconds",
        "Time from a configuration change until all listeners on this replica have confirmed it",
        buckets=_ROLLOUT_BUCKETS,
        registry=registry,
    )


@dataclasses.dataclass(eq=False, repr=False)
class ConfigCollector(Collector):
    """Collects the configuration center's counters at scrape time."""

    _catalog: ConfigCatalog
    _subscriptions: ConfigSubscriptions
    _deliveries: Deliveries
    _change_counts: Mapping[str, int]
    _broken: BrokenContent

    def collect(self) -> Iterable[Metric]:
        catalog, subscriptions = self._catalog, self._subscriptions
        yield GaugeMetricFamily("rollbook_configs", "Number of configurations", value=len(catalog))
        yield GaugeMetricFamily(
            "rollbook_config_bytes",
            "Approximate size of all configurations, including their history, in bytes",
            value=catalog.stored_bytes,
        )
        yield GaugeMetricFamily(
            "rollbook_configs_broken",
            "Number of configurations that do not parse, although an earlier version did",
            value=len({config.key for config in self._broken.list_broken()}),
        )
        listeners = GaugeMetricFamily(
            "rollbook_config_listeners", "Number of active configuration subscriptions", labels=("protocol",)
        )
        _add_counts(listeners, subscriptions.counts, PROTOCOLS)
        yield listeners
        problems = GaugeMetricFamily(
            "rollbook_config_delivery_problems",
            "Number of connected sidecars with a failed or late file update or reload, by most urgent state",
            labels=("state",),
        )
        _add_counts(problems, self._deliveries.count_problems(), UNDELIVERED_STATES)
        yield problems
        rollouts = GaugeMetricFamily(
            "rollbook_config_rollouts",
            "Number of configurations that differ from their ConfigMaps because of a rollout, by state",
            labels=("state",),
        )
        states = Counter(record.rollout.state for record in catalog.rollouts.values() if record.rollout)
        _add_counts(rollouts, states, (ROLLOUT_RUNNING, ROLLOUT_FAILED))
        yield rollouts
        pushes = CounterMetricFamily(
            "rollbook_config_pushes",
            "Number of configuration change notifications sent to listeners",
            labels=("protocol",),
        )
        _add_counts(pushes, subscriptions.push_counts, PROTOCOLS)
        yield pushes
        changes = CounterMetricFamily(
            "rollbook_config_changes",
            "Number of configuration versions published or deleted through this replica",
            labels=("change",),
        )
        _add_counts(changes, self._change_counts, ("published", "deleted"))
        yield changes


def _add_counts(
    family: GaugeMetricFamily | CounterMetricFamily, counts: Mapping[str, int], labels: Iterable[str]
) -> None:
    for label in labels:
        family.add_metric((label,), counts.get(label, 0))
