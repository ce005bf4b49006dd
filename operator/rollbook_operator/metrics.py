"""Prometheus metrics exported by the operator."""

from functools import partial
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

LATENCY_BUCKETS: Final = (0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 30)


class OperatorMetrics:
    def __init__(self) -> None:
        self.collector = CollectorRegistry()
        gauge = partial(Gauge, registry=self.collector)
        counter = partial(Counter, registry=self.collector)
        histogram = partial(Histogram, registry=self.collector, buckets=LATENCY_BUCKETS)
        self.latency = histogram(
            "rollbook_operator_pod_event_to_registered_seconds",
            "Time from receiving a pod event until the registry acknowledges the registration",
        )
        self.decisions = counter(
            "rollbook_operator_decisions_total", "Pod evaluations, by outcome", ["reason"]
        )
        self.rejected = counter(
            "rollbook_operator_rejected_total", "Entries rejected by the registry, by error code", ["code"]
        )
        self.retries = counter(
            "rollbook_operator_api_retries_total",
            "Retried Kubernetes API requests, by request type",
            ["request"],
        )
        self.reconcile_diff = gauge(
            "rollbook_operator_reconcile_diff",
            "Differences found by the last reconciliation that no watch event had reported, by kind",
            ["kind"],
        )
        self.reconcile_seconds = histogram(
            "rollbook_operator_reconcile_seconds", "Duration of full pod reconciliations"
        )
        self.last_reconcile = gauge(
            "rollbook_operator_last_reconcile_timestamp_seconds",
            "Unix time at which the last full pod reconciliation finished",
        )
        self.pods = gauge("rollbook_operator_pods", "Number of pods that use Rollbook")
        self.pods_without_configs = gauge(
            "rollbook_operator_pods_without_configs",
            "Number of pending or running pods that lack configuration files that they requested",
        )
        self.entries = gauge("rollbook_operator_entries", "Number of entries registered by the operator")
        self.queue_length = gauge("rollbook_operator_queue", "Number of pods waiting to be evaluated")
        self.resources = gauge(
            "rollbook_operator_resources",
            "Number of custom resources, by kind and by whether they have been applied to the registry",
            ["kind", "ready"],
        )
        self.configs = gauge(
            "rollbook_operator_configs",
            "ConfigMap configurations that were published (ready=true) or failed to publish (ready=false)",
            ["ready"],
        )
        self.slice_services = gauge(
            "rollbook_operator_endpoint_slice_services",
            "Number of Services whose EndpointSlices the operator maintains",
        )
        self.slice_writes = counter(
            "rollbook_operator_endpoint_slice_writes_total",
            "Successful EndpointSlice writes, by operation (create, update, or delete)",
            ["operation"],
        )
        self.skipped_instances = gauge(
            "rollbook_operator_endpoint_slice_skipped_instances",
            "Number of instances that cannot be endpoints, summed over all Services",
        )
        self.forbidden_kinds = gauge(
            "rollbook_operator_resources_withheld",
            "1 if the operator lacks permission to read this kind of custom resource",
            ["kind"],
        )
        self.connected = gauge(
            "rollbook_operator_registry_connected",
            "1 if the operator has an active session with the registry",
        )
        self.ca_expiry = gauge(
            "rollbook_operator_ca_expiry_timestamp_seconds",
            "Unix time at which the CA of the registry's certificate expires, or 0 if the CA is unknown",
        )
        self.epoch = gauge(
            "rollbook_operator_epoch", "The operator's epoch, which is the transition count of its Lease"
        )
