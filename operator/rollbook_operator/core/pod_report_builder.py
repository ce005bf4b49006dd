"""Builds the reports for a pod whose application registers itself through a Nacos client."""

import datetime as dt
import math
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from rollbook.model import Entry
from rollbook.model.identifiers import DEFAULT_CLUSTER
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER
from rollbook_common.kubernetes.debug_pods import is_debug_copy
from rollbook_common.kubernetes.pod_namespace import read_sidecar_environment
from rollbook_common.kubernetes.pod_owners import find_workload
from rollbook_common.kubernetes.pod_report_format import (
    CREATED_KEY,
    RELAY_DOWN,
    RELAY_KEY,
    RELAY_UP,
    SHORT_CACHE_KEY,
    STARTED_KEY,
    WORKLOAD_KEY,
    ZONE_KEY,
    ReportedState,
    make_pod_report,
)
from rollbook_common.kubernetes.pods import (
    READY_AT_KEY,
    are_other_gates_open,
    awaits_readiness_gate,
    count_restarts,
    is_pod_ready,
    is_terminating,
    pod_addresses,
    read_ready_time,
)
from rollbook_operator.core.application_containers import list_application_candidates
from rollbook_operator.core.pod_annotations import (
    CLUSTER,
    LINGER,
    NACOS_CLIENT,
    parse_annotations,
    parse_nacos_clients,
)
from rollbook_operator.core.pod_entries import cluster_from_zone
from rollbook_operator.core.spring_cache_detection import has_short_cache

RELAY_PORT_VARIABLE: Final = "ROLLBOOK_NACOS_PORT"


def is_nacos_pod(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod needs reports.

    The sidecar's environment is checked first, because a sidecar that was injected for a Nacos client still
    depends on the reports after someone removes the annotation.
    """
    if "ROLLBOOK_NACOS_CLIENT" in (read_sidecar_environment(pod) or {}):
        return True
    try:
        return bool(parse_nacos_clients((pod["metadata"].get("annotations") or {})[NACOS_CLIENT]))
    except KeyError, ValueError:
        return False


def read_timestamp(pod: Mapping[str, Any], field: str) -> float:
    """Return a timestamp from the pod's metadata in Unix seconds, or 0 if it is not set."""
    text = pod["metadata"].get(field)
    return dt.datetime.fromisoformat(text).timestamp() if text else 0.0


def read_pod_state(pod: Mapping[str, Any]) -> ReportedState:
    if is_terminating(pod):
        return ReportedState.DRAINING
    if is_debug_copy(pod):
        return ReportedState.DEBUG_COPY
    return ReportedState.READY if is_pod_ready(pod) or _is_application_ready(pod) else ReportedState.UNREADY


def _is_application_ready(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod is ready, ignoring Rollbook's own containers.

    A restart of the sidecar makes the pod unready, but it must not hide a working application.
    """
    spec, status = pod["spec"], pod.get("status") or {}
    sidecars = [c for c in spec.get("initContainers") or [] if c.get("restartPolicy") == "Always"]
    required = {container["name"] for container in (*spec["containers"], *sidecars)} - {SIDECAR_CONTAINER}
    statuses = [*(status.get("containerStatuses") or ()), *(status.get("initContainerStatuses") or ())]
    return are_other_gates_open(pod) and required <= {each["name"] for each in statuses if each.get("ready")}


def find_setup_problems(pod: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield an Event reason and note for each setting that can cause calls to fail during a rollout."""
    spec = pod["spec"]
    candidates = list_application_candidates(pod["metadata"], spec)
    if not spec.get("readinessGates") and not any(each.get("readinessProbe") for each in candidates):
        yield (
            "NoReadinessProbe",
            "without a readiness probe, the application can receive calls while it starts",
        )
    config = parse_annotations(pod)
    if isinstance(config, list) or read_sidecar_environment(pod) is None:
        return
    for container in spec["containers"]:
        hook = (container.get("lifecycle") or {}).get("preStop")
        if hook and not (hook.get("httpGet") or {}).get("path", "").startswith("/drain/wait"):
            note = f"container {container['name']} does not wait for the drain, because it has a preStop hook"
            yield "IncompleteDrain", note
    if config.linger and config.linger >= spec.get("terminationGracePeriodSeconds", math.inf):
        yield "IncompleteDrain", f"{LINGER} leaves no time to shut down; raise terminationGracePeriodSeconds"


def _list_start_times(pod: Mapping[str, Any]) -> Iterator[int]:
    """Yield the start times of the running containers that could be the application.

    A pod's containers start together, so a container other than the main one is included only if it has
    restarted.
    """
    statuses = {each["name"]: each for each in (pod.get("status") or {}).get("containerStatuses") or ()}
    for position, container in enumerate(list_application_candidates(pod["metadata"], pod["spec"])):
        status = statuses.get(container["name"], {})
        started_at = ((status.get("state") or {}).get("running") or {}).get("startedAt")
        if started_at and (position == 0 or status.get("restartCount")):
            yield int(dt.datetime.fromisoformat(started_at).timestamp())


def create_pod_reports(pod: Mapping[str, Any], state: ReportedState, node_zone: str = "") -> list[Entry]:
    metadata = pod["metadata"]
    details = {CREATED_KEY: str(int(read_timestamp(pod, "creationTimestamp")))}
    # After a container restart, the registry keeps the pod drained until the operator publishes a newer
    # report. Including the restart count ensures that every restart produces one.
    details["restarts"] = str(count_restarts(pod))
    details[WORKLOAD_KEY] = find_workload(metadata)[0]
    # When the operator registers a pod, it converts the zone to a valid instance cluster name, so "eu_1"
    # becomes "eu-1". Apply the same conversion here, so that a zone has the same name for every pod.
    cluster = (metadata.get("annotations") or {}).get(CLUSTER, DEFAULT_CLUSTER).strip()
    zone = cluster_from_zone(node_zone if cluster == DEFAULT_CLUSTER else cluster)
    if zone != DEFAULT_CLUSTER:
        details[ZONE_KEY] = zone
    if state is ReportedState.READY and (ready_at := read_ready_time(pod, includes_own_gate=True)):
        # Without a readiness probe, the containers are ready long before the application registers. Slow
        # start therefore begins only when the readiness gate opens.
        details[READY_AT_KEY] = "pending" if awaits_readiness_gate(pod) else str(ready_at)
    if has_short_cache(pod["spec"]):
        details[SHORT_CACHE_KEY] = "true"
    if RELAY_PORT_VARIABLE in (read_sidecar_environment(pod) or {}):
        statuses = (pod.get("status") or {}).get("initContainerStatuses") or ()
        is_down = any(each["name"] == SIDECAR_CONTAINER and not each.get("ready") for each in statuses)
        details[RELAY_KEY] = RELAY_DOWN if is_down else RELAY_UP
        details[STARTED_KEY] = ",".join(map(str, _list_start_times(pod)))
    reports = (make_pod_report(metadata["uid"], ip, state) for ip in pod_addresses(pod.get("status") or {}))
    return [
        msgspec.structs.replace(
            report,
            instance_id=metadata["name"],
            kubernetes=metadata["namespace"],
            metadata=report.metadata | details,
            # Without this flag, the registry would probe the report's port while the operator is down.
            beats_required=True,
        )
        for report in reports
    ]
