"""Prometheus metrics for the record store."""

from collections.abc import Callable

from rollbook_common.api.store_failures import EtcdSpace
from rollbook_registry.runtime.metrics import MetricsRegistry
from rollbook_registry.storage.core.interface import RecordStore, StoreOutcome, StoreState


def make_outcome_counter(registry: MetricsRegistry) -> Callable[[StoreOutcome], None]:
    operations = registry.add_counter(
        "rollbook_store_operations_total",
        "Number of reads and writes of durable records, by outcome",
        "outcome",
    )
    # Export every outcome as 0 up front, so that Prometheus sees the first failure as an increase.
    counters = {outcome: operations.labels(outcome.value) for outcome in StoreOutcome}
    return lambda outcome: counters[outcome].inc()


def add_store_gauges(metrics: MetricsRegistry, store: RecordStore) -> None:
    """Register the gauges for the state of the store. The etcd gauges are 0 for other stores."""
    metrics.add_labelled_gauge(
        "rollbook_store_state",
        "1 for the current state of the durable record store, and 0 for the other states",
        "state",
        lambda: {state.value: float(state is store.state) for state in StoreState},
    )
    metrics.add_gauge(
        "rollbook_store_failing",
        "1 if the durable record store is failing, otherwise 0",
        lambda: store.failure is not None,
    )
    metrics.add_gauge(
        "rollbook_store_copy_failing",
        "1 if the local copy of the records in etcd cannot be updated, otherwise 0",
        lambda: store.copy_failure is not None,
    )
    unknown = EtcdSpace()
    metrics.add_gauge(
        "rollbook_etcd_size_bytes",
        "Size of the database file of the etcd member that is closest to its quota",
        lambda: (store.etcd_space or unknown).size,
    )
    metrics.add_gauge(
        "rollbook_etcd_in_use_bytes",
        "Part of rollbook_etcd_size_bytes that holds live data or old revisions",
        lambda: (store.etcd_space or unknown).in_use,
    )
    metrics.add_gauge(
        "rollbook_etcd_quota_bytes",
        "Space quota of the etcd member that is closest to its quota, or 0 if it is unknown",
        lambda: (store.etcd_space or unknown).quota,
    )
    metrics.add_gauge(
        "rollbook_etcd_space_alarm",
        "1 if etcd rejects writes because of a NOSPACE alarm, otherwise 0",
        lambda: (store.etcd_space or unknown).alarm,
    )
