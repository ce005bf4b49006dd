"""The entries that report the state of a pod whose application registers itself through a Nacos client.

The operator publishes a *pod report* for each address of such a pod, and the registry applies it to the
instances that are registered there. A draining sidecar can publish a report too, but only the operator's
reports determine which addresses belong to the pod.

A report is stored as an entry in a reserved service, so it is replicated, saved, and expired with its lease
like any other entry. The pod's UID is stored in ``cluster`` rather than ``owner``, because the registry
removes all entries that a terminating pod owns, and the report must survive the termination.
"""

from enum import StrEnum
from typing import Final

import msgspec

from rollbook.model import Entry, EntryRef
from rollbook.model.cluster_claim import CLAIM_NAMESPACE

REPORT_NAMESPACE: Final = CLAIM_NAMESPACE
REPORT_SERVICE: Final = "nacos-pods"

READINESS_TTL: Final = 7.0
"""Seconds for which a pod's reported readiness remains in effect after the operator's last heartbeat.

If the operator fails, a replacement pod stays hidden for this long even if it is ready, and the drain of the
old pod has to wait for it. The value must therefore be less than the default drain timeout.
"""

STATE_KEY: Final = "state"
CREATED_KEY: Final = "created"
"""Metadata key for the pod's creation time, in whole Unix seconds."""
STARTED_KEY: Final = "started"
"""Metadata key for the start times of the application's containers (see ``interrupted_starts``)."""
RELAY_KEY: Final = "relay"
"""Metadata key for whether the sidecar is up. It is present only if the sidecar relays Nacos connections."""
RELAY_UP: Final = "up"
RELAY_DOWN: Final = "down"
WORKLOAD_KEY: Final = "workload"
"""Metadata key for the pod's workload, such as ``deployment/orders``."""
ZONE_KEY: Final = "zone"
"""Metadata key for the pod's zone, if it has one."""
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
    """The combined state of a pod's instances. A barrier request can specify the state that it requires."""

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
    """Build the report in which a sidecar lists the other Nacos servers that its pod connects to.

    This report contains no state. It uses a different port so that it does not replace a drain report.
    """
    report = make_pod_report(uid, ip, ReportedState.READY)
    return msgspec.structs.replace(report, port=2, metadata={OTHER_SERVERS_KEY: servers})


def is_pod_report(entry: Entry | EntryRef) -> bool:
    return entry.service == REPORT_SERVICE and entry.namespace == REPORT_NAMESPACE


def get_reported_pod(report: Entry | EntryRef) -> str:
    """Return the UID of the pod that a report describes."""
    return report.cluster
