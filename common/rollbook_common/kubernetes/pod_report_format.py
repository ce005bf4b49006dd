"""The entries that report the state of a pod whose application registers itself through a Nacos client.

The operator publishes a *pod report* for each address of such a pod, and the registry applies it to the
instances that are registered there. A draining sidecar can publish a report too, but only the operator's
reports determine which addresses belong to the pod.

A report is an entry in a reserved service, so leases replicate, save, and expire it like any other entry. An
older registry lists it as a disabled instance in a namespace that it hides. The pod's UID is stored as the
instance cluster instead of the owner, because the registry removes the entries that a terminating pod owns.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec

from rollbook.model import Entry, EntryRef
from rollbook.model.cluster_claim import CLAIM_NAMESPACE

REPORT_NAMESPACE: Final = CLAIM_NAMESPACE
REPORT_SERVICE: Final = "nacos-pods"

READINESS_TTL: Final = 7.0
"""Seconds after the operator's last heartbeat for which the readiness that it reported still applies.

Until then, a pod that has become ready stays hidden, so the drain of the pod that it replaces has to wait.
The value must therefore be less than the default drain timeout.
"""

STATE_KEY: Final = "state"
CREATED_KEY: Final = "created"
"""Metadata key for the pod's creation time, in whole Unix seconds."""
RELAY_KEY: Final = "relay"
"""Metadata key for the state of the sidecar, which is present only if it relays Nacos connections."""
RELAY_UP: Final = "up"
RELAY_DOWN: Final = "down"
SHORT_CACHE_KEY: Final = "short-cache"
"""Metadata key that is present if the pod's environment shortens the cache of Spring Cloud LoadBalancer."""
OTHER_SERVERS_KEY: Final = "other-servers"
"""Metadata key for the Nacos servers, other than Rollbook, that the sidecar has seen its pod connect to."""


class ReportedState(StrEnum):
    READY = "ready"
    STARTING = "starting"  # the pod has never been ready
    UNREADY = "unready"
    DEBUG_COPY = "debug_copy"
    DRAINING = "draining"
    STOPPED = "stopped"
    """The application is stopping or has stopped, so any later registration comes from a new process."""


class InstancesState(StrEnum):
    """The combined state of a pod's instances, which a barrier can require."""

    UNKNOWN = "unknown"  # the operator has not reported the pod
    NONE = "none"  # the application has not registered a port
    UNREADY = "unready"
    SERVING = "serving"
    DRAINED = "drained"


def make_pod_report(uid: str, ip: str, state: ReportedState) -> Entry:
    return Entry(
        service=REPORT_SERVICE,
        namespace=REPORT_NAMESPACE,
        ip=ip,
        port=1,
        cluster=uid,
        enabled=False,
        metadata={STATE_KEY: state.value},
    )


def make_servers_report(uid: str, ip: str, servers: str) -> Entry:
    """Build a sidecar's report that has no state. Its port keeps it apart from the report of a drain."""
    report = make_pod_report(uid, ip, ReportedState.READY)
    return msgspec.structs.replace(report, port=2, metadata={OTHER_SERVERS_KEY: servers})


def is_pod_report(entry: Entry | EntryRef) -> bool:
    return entry.service == REPORT_SERVICE and entry.namespace == REPORT_NAMESPACE


def get_reported_pod(report: Entry | EntryRef) -> str:
    """Return the UID of the pod that a report describes."""
    return report.cluster
