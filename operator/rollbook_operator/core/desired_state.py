"""Computes the entries that the registry should hold for a pod.

The functions here perform no I/O. The pod controller calls them for each pod and sends the registry the
difference from what it has already registered.

Omitting a pod's entries is not enough to deregister it, because its sidecar or SDK client may register it
too. To keep such a pod out of all services, the operator publishes exclusion entries, which carry
``NOT_LISTED_KEY`` and take precedence over the pod's own registration.
"""

from __future__ import annotations

import dataclasses
import enum
import ipaddress
import re
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from rollbook.errors import Problem
from rollbook.model import Entry, check_entry, identifiers, limits
from rollbook.model.identifiers import PORT_NAME_KEY
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER
from rollbook_common.kubernetes.pods import (
    NOT_LISTED_KEY,
    awaits_readiness_gate,
    is_debug_copy,
    is_pod_ready,
    pod_addresses,
)
from rollbook_operator.core import pod_annotations
from rollbook_operator.core.pod_annotations import AnnotationProblem, PodConfig

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from rollbook.model import EntryRef
    from rollbook_operator.core.resource_kinds import ResourceName

REGION_KEY: Final = "region"

# Reasons for excluding a pod from all services. They are stored under NOT_LISTED_KEY and shown to users.
REASON_NOT_REQUESTED: Final = f'the pod does not have the annotation {pod_annotations.REGISTER}: "true"'
REASON_NO_SERVICE: Final = "the pod has no annotation or label that provides a service name"
REASON_DEBUG_COPY: Final = (
    "the pod is a copy made by kubectl debug and has no labels that a Service could select"
)

LOCATION_ANNOTATIONS: Final = {
    pod_annotations.REGISTER,
    pod_annotations.SERVICE,
    pod_annotations.PORT,
    pod_annotations.NAMESPACE,
    pod_annotations.GROUP,
    pod_annotations.PREFERRED_NETWORKS,
}
"""Annotations that determine where a pod is registered.

Ignoring an invalid value could register the pod in the wrong service or at the wrong address.
"""


class PodState(enum.Enum):
    """The lifecycle stage of a pod, which determines how the registry treats its entries."""

    ACTIVE = "active"  # the entries are registered
    TERMINATING = "terminating"  # the entries are removed, and new entries are rejected
    GONE = "gone"  # the pod will never run again, so its addresses are fenced as well


@dataclasses.dataclass(frozen=True, kw_only=True)
class DesiredState:
    """The state that the registry should hold for a pod.

    Attributes:
        entries: One entry for each port. These are exclusion entries if the pod must stay out of all services
            even though its sidecar registers it.
        ips: Addresses that belong exclusively to this pod while it runs. Empty if it uses the host network.
        uses_rollbook: Whether the pod has Rollbook annotations or a sidecar, or is selected by a
            ServiceRegistration.
        has_invalid_annotations: Whether ``entries`` was computed without some invalid annotations. If so, the
            controller prefers any entries that it has already registered.
        reason: One of ``registered``, ``not_asked_for``, ``bad_annotation``, ``debug_copy``, ``no_address``,
            ``terminating``, or ``finished``.
        awaits_gate: Whether the pod has Rollbook's readiness gate and its condition has not been set yet.
    """

    uid: str
    namespace: str
    name: str
    state: PodState
    reason: str
    entries: tuple[Entry, ...] = ()
    ips: tuple[str, ...] = ()
    uses_rollbook: bool = True
    problems: tuple[AnnotationProblem, ...] = ()
    has_invalid_annotations: bool = False
    awaits_gate: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True)
class EntryDiff:
    missing: tuple[Entry, ...]
    changed: tuple[Entry, ...]
    surplus: tuple[EntryRef, ...]

    @property
    def upserts(self) -> tuple[Entry, ...]:
        return self.missing + self.changed

    def __bool__(self) -> bool:
        return bool(self.missing or self.changed or self.surplus)


def diff_entries(desired: Iterable[Entry], registered: Mapping[EntryRef, Entry]) -> EntryDiff:
    by_ref = {entry.ref: entry for entry in desired}
    return EntryDiff(
        missing=tuple(entry for ref, entry in by_ref.items() if ref not in registered),
        changed=tuple(e for ref, e in by_ref.items() if ref in registered and registered[ref] != e),
        surplus=tuple(ref for ref in registered if ref not in by_ref),
    )


class InvalidAnnotationsError(Exception):
    """The pod's annotations do not describe a valid registration."""

    def __init__(self, *problems: AnnotationProblem) -> None:
        super().__init__()
        self.problems = problems


class _PodExcluded(Exception):  # noqa: N818  # internal control flow, not an error
    """The pod must be excluded from all services."""

    def __init__(self, reason: str, message: str, *problems: AnnotationProblem) -> None:
        super().__init__()
        self.reason = reason
        self.message = message
        self.problems = problems


def node_name(pod: Mapping[str, Any]) -> str:
    """Return the name of the pod's node, or an empty string if the pod has not been scheduled."""
    return str((pod.get("spec") or {}).get("nodeName") or "")


class RegistrationDefaults(Protocol):
    """The ServiceRegistrations that select a pod, oldest first, and the annotations that they supply."""

    @property
    def registrations(self) -> tuple[ResourceName, ...]: ...
    @property
    def annotations(self) -> Mapping[str, str]: ...


def compute_desired_state(
    pod: Mapping[str, Any],
    zone: str,
    region: str = "",
    default_namespace: str = identifiers.DEFAULT_NAMESPACE,
    selection: RegistrationDefaults | None = None,
) -> DesiredState:
    """Compute the state that the registry should hold for a pod.

    Args:
        zone: Zone of the pod's node, or empty if it has none.
        region: Region of the pod's node, or empty if it has none.
        default_namespace: Rollbook namespace to use if the pod does not specify one.
        selection: The ServiceRegistrations that select the pod. They supply defaults for any annotations that
            the pod lacks.
    """
    own = pod["metadata"].get("annotations") or {}
    if selection is not None and selection.annotations:
        pod = _with_annotations(pod, {**selection.annotations, **own})
    metadata, spec, status = pod["metadata"], pod.get("spec") or {}, pod.get("status") or {}
    given: Mapping[str, str] = metadata.get("annotations") or {}
    ips = pod_addresses(status)
    has_sidecar_ports = bool(sidecar_ports(pod))

    def result(
        state: PodState, reason: str, problems: Iterable[AnnotationProblem] = (), **more: Any
    ) -> DesiredState:
        return DesiredState(
            uid=metadata["uid"],
            namespace=metadata["namespace"],
            name=metadata["name"],
            state=state,
            reason=reason,
            ips=() if spec.get("hostNetwork") else ips,
            uses_rollbook=pod_annotations.has_rollbook_annotations(given) or has_sidecar_ports,
            awaits_gate=reason in {"registered", "not_asked_for"} and awaits_readiness_gate(pod),
            problems=tuple(
                dataclasses.replace(problem, registration=str(selection.registrations[0]))
                if selection is not None and selection.annotations and problem.annotation not in own
                else problem
                for problem in problems
            ),
            **more,
        )

    # Check for termination before validating the annotations, because a sidecar or SDK client may have
    # registered the pod even if they are invalid.
    if has_sidecar_ports or given.get(pod_annotations.REGISTER, "").strip() == "true":
        if status.get("phase") in {"Succeeded", "Failed"}:
            return result(PodState.GONE, "finished")
        if metadata.get("deletionTimestamp"):
            return result(PodState.TERMINATING, "terminating")
    try:
        reason, entries = _compute_entries(pod, zone, region, default_namespace, ips)
    except InvalidAnnotationsError as invalid:
        entries = _compute_valid_entries(pod, invalid.problems, zone, region, default_namespace)
        return result(
            PodState.ACTIVE, "bad_annotation", invalid.problems, entries=entries, has_invalid_annotations=True
        )
    except _PodExcluded as excluded:
        entries = _create_exclusion_entries(pod, zone, default_namespace, ips, excluded.message)
        return result(PodState.ACTIVE, excluded.reason, excluded.problems, entries=entries)
    return result(PodState.ACTIVE, reason, entries=entries)


def _compute_valid_entries(
    pod: Mapping[str, Any],
    problems: Iterable[AnnotationProblem],
    zone: str,
    region: str,
    default_namespace: str,
) -> tuple[Entry, ...]:
    """Compute the entries while ignoring annotations that became invalid after the pod was created.

    The webhook adds the managed label only if all annotations are valid, so the label shows that the error
    came from a later edit. Return no entries if the label is missing or if an invalid annotation is one of
    the ``LOCATION_ANNOTATIONS``.
    """
    metadata = pod["metadata"]
    given, labels = metadata.get("annotations") or {}, metadata.get("labels") or {}
    invalid = {problem.annotation for problem in problems}
    if (
        not invalid <= given.keys() - LOCATION_ANNOTATIONS
        or labels.get(pod_annotations.MANAGED_LABEL) != "true"
    ):
        return ()
    valid = {key: value for key, value in given.items() if key not in invalid}
    return compute_desired_state(_with_annotations(pod, valid), zone, region, default_namespace).entries


def _with_annotations(pod: Mapping[str, Any], given: Mapping[str, str]) -> dict[str, Any]:
    return {**pod, "metadata": {**pod["metadata"], "annotations": given}}


def refresh_readiness(entries: Iterable[Entry], pod: Mapping[str, Any]) -> tuple[Entry, ...]:
    """Update the readiness of existing entries, and drop entries for addresses that the pod no longer has."""
    ips = pod_addresses(pod.get("status") or {})
    return tuple(
        entry if NOT_LISTED_KEY in entry.metadata else msgspec.structs.replace(entry, ready=is_pod_ready(pod))
        for entry in entries
        if entry.ip in ips
    )


def _compute_entries(
    pod: Mapping[str, Any], zone: str, region: str, default_namespace: str, ips: tuple[str, ...]
) -> tuple[str, tuple[Entry, ...]]:
    if is_debug_copy(pod):
        raise _PodExcluded("debug_copy", REASON_DEBUG_COPY)
    config = pod_annotations.parse_annotations(pod, default_namespace)
    if isinstance(config, list):
        given = pod["metadata"].get("annotations") or {}
        if given.get(pod_annotations.REGISTER, "").strip() in {"", "false"}:
            raise _PodExcluded("bad_annotation", REASON_NOT_REQUESTED, *config)
        if pod_annotations.SERVICE not in given and any(
            problem.annotation == pod_annotations.SERVICE for problem in config
        ):
            raise _PodExcluded("bad_annotation", REASON_NO_SERVICE, *config)
        raise InvalidAnnotationsError(*config)
    if not config.register:
        raise _PodExcluded("not_asked_for", REASON_NOT_REQUESTED)
    if region and REGION_KEY not in config.metadata:
        config = dataclasses.replace(config, metadata={**config.metadata, REGION_KEY: region})
    if not ips or not node_name(pod):
        return "no_address", ()
    metadata = pod["metadata"]
    heartbeat_ports = sidecar_ports(pod)
    return "registered", create_entries(
        config,
        ip=_choose_pod_address(ips, config, primary_only=bool(heartbeat_ports)),
        cluster=cluster_from_zone(zone),
        pod=metadata["name"],
        node=node_name(pod),
        owner=metadata["uid"],
        kubernetes_namespace=metadata["namespace"],
        ready=is_pod_ready(pod),
        heartbeat_ports=heartbeat_ports,
        probed=lambda port: has_readiness_probe(pod, port),
    )


def _create_exclusion_entries(
    pod: Mapping[str, Any], zone: str, default_namespace: str, ips: tuple[str, ...], message: str
) -> tuple[Entry, ...]:
    """Create entries that keep a pod out of all services even if its sidecar or SDK client registers it.

    If the pod has a sidecar, the entries mirror the sidecar's registration. Otherwise, they are based on the
    annotations, and are created only for a debug copy or a pod whose ``register`` annotation was turned off
    after creation.
    """
    metadata = pod["metadata"]
    if not ips:
        return ()
    variables = _read_sidecar_environment(pod)
    if variables is None:
        given, labels = metadata.get("annotations") or {}, metadata.get("labels") or {}
        switched_off = (
            pod_annotations.REGISTER in given and labels.get(pod_annotations.MANAGED_LABEL) == "true"
        )
        if message != REASON_DEBUG_COPY and not switched_off:
            return ()
        config = pod_annotations.parse_annotations(
            _with_annotations(pod, {**given, pod_annotations.REGISTER: "true"}), default_namespace
        )
        if isinstance(config, list):
            return ()
        service, namespace, group, cluster = config.service, config.namespace, config.group, config.cluster
        ports = {port.number for port in config.ports}
    else:
        service = variables.get("ROLLBOOK_SERVICE", "")
        namespace = variables.get("ROLLBOOK_NAMESPACE") or default_namespace
        group = variables.get("ROLLBOOK_GROUP") or identifiers.DEFAULT_GROUP
        cluster = variables.get("ROLLBOOK_CLUSTER", "")
        ports = set(sidecar_ports(pod))
    entries = [
        Entry(
            service=service,
            ip=ips[0],
            port=port,
            namespace=namespace,
            group=group,
            cluster=cluster or cluster_from_zone(zone),
            enabled=False,
            metadata={NOT_LISTED_KEY: message},
            instance_id=f"{service}:{port}:{metadata['name']}"[: identifiers.MAX_ID_LENGTH],
            owner=metadata["uid"],
            kubernetes=metadata["namespace"],
            ready=False,
            beats_required=True,
        )
        for port in sorted(ports)
    ]
    try:
        return tuple(check_entry(entry) for entry in entries)
    except Problem:
        return ()  # no exclusion is needed, because the sidecar's registration is just as invalid


def _read_sidecar_environment(pod: Mapping[str, Any]) -> dict[str, str] | None:
    for container in (pod.get("spec") or {}).get("initContainers") or []:
        if container.get("name") == SIDECAR_CONTAINER:
            return {item["name"]: item.get("value") or "" for item in container.get("env") or []}
    return None


def sidecar_ports(pod: Mapping[str, Any]) -> frozenset[int]:
    """Return the ports for which the pod's sidecar sends heartbeats."""
    variables = _read_sidecar_environment(pod) or {}
    if not variables.get("ROLLBOOK_SERVICE"):
        return frozenset()
    return frozenset(int(n) for n in re.findall(r"(?:^|[,=])\s*(\d+)", variables.get("ROLLBOOK_PORTS", "")))


def cluster_from_zone(zone: str) -> str:
    """Convert a zone name to a valid instance cluster name by replacing unsupported characters."""
    return (
        re.sub(r"[^0-9A-Za-z-]", "-", zone)[: identifiers.MAX_CLUSTER_LENGTH] or identifiers.DEFAULT_CLUSTER
    )


def create_entries(
    config: PodConfig,
    *,
    ip: str,
    cluster: str,
    pod: str,
    node: str,
    owner: str,
    ready: bool,
    heartbeat_ports: frozenset[int],
    probed: Callable[[int], bool],
    kubernetes_namespace: str = "",
) -> tuple[Entry, ...]:
    """Create one entry for each port.

    Args:
        cluster: Instance cluster to use if the annotations do not specify one.
        probed: Returns whether a port has a readiness probe.

    Raises:
        InvalidAnnotationsError: The annotations are valid individually, but not in combination.
    """
    result = []
    for port in config.ports:
        instance_id = config.instance_id.format(
            service=config.service,
            port=port.number,
            pod=pod,
            host=pod,
            node=node,
            namespace=config.namespace,
        )
        entry = Entry(
            service=config.service,
            ip=ip,
            port=port.number,
            namespace=config.namespace,
            group=config.group,
            cluster=config.cluster or cluster,
            weight=config.weight,
            metadata={**config.metadata, **({PORT_NAME_KEY: port.name} if port.name else {})},
            instance_id=instance_id[: identifiers.MAX_ID_LENGTH],  # only a label, so truncating is safe
            owner=owner,
            kubernetes=f"{kubernetes_namespace}/{node}",
            ready=ready,
            probed=probed(port.number),
            beats_required=port.number in heartbeat_ports,
        )
        try:
            result.append(check_entry(entry))
        except Problem as problem:
            raise InvalidAnnotationsError(_to_annotation_problem(problem, entry)) from None
    return tuple(result)


def has_readiness_probe(pod: Mapping[str, Any], port: int) -> bool:
    """Return whether the container that declares this port has a readiness probe.

    If no container declares the port, a readiness probe on any container is sufficient.
    """
    containers = (pod.get("spec") or {}).get("containers") or []
    declaring = [c for c in containers if any(p.get("containerPort") == port for p in c.get("ports") or [])]
    return any(c.get("readinessProbe") for c in declaring or containers)


def _choose_pod_address(ips: tuple[str, ...], config: PodConfig, *, primary_only: bool) -> str:
    """Choose the address to register: one in a preferred network, or by default the first IPv4 address.

    ``primary_only`` is set for pods with a sidecar, because the sidecar always registers the primary address.
    """
    candidates = [(ip, ipaddress.ip_address(ip)) for ip in (ips[:1] if primary_only else ips)]
    for network in config.preferred_networks:
        for ip, address in candidates:
            if address in network:
                return ip
    if config.preferred_networks:
        value = ",".join(str(network) for network in config.preferred_networks)
        which = (
            "the pod's primary address, which its sidecar registers"
            if primary_only
            else "one of the pod's addresses"
        )
        accepted = f"a list of networks that includes {which} ({', '.join(ip for ip, _ in candidates)})"
        raise InvalidAnnotationsError(AnnotationProblem(pod_annotations.PREFERRED_NETWORKS, value, accepted))
    return next((ip for ip, address in candidates if address.version == 4), candidates[0][0])  # noqa: PLR2004


def _to_annotation_problem(problem: Problem, entry: Entry) -> AnnotationProblem:
    """Attribute an entry's validation error to the annotation that supplied the invalid field."""
    by_field = {
        "service": pod_annotations.SERVICE,
        "instance_id": pod_annotations.INSTANCE_ID,
        "cluster": pod_annotations.CLUSTER,
        "port": pod_annotations.PORT,
        "weight": pod_annotations.WEIGHT,
        "namespace": pod_annotations.NAMESPACE,
        "group": pod_annotations.GROUP,
    }
    annotation = by_field.get(problem.field, f"{pod_annotations.METADATA_PREFIX}*")
    return AnnotationProblem(annotation, _describe_field_value(entry, problem.field), problem.accepted)


def _describe_field_value(entry: Entry, field: str) -> str:
    """Return the value to show for an invalid field. Oversized metadata is described by its size."""
    if field.startswith("metadata."):
        return entry.metadata.get(field.removeprefix("metadata."), "")
    if field != "metadata":
        return str(getattr(entry, field, ""))
    if len(entry.metadata) > limits.MAX_METADATA_PAIRS:
        return f"{len(entry.metadata)} pairs"
    return f"{sum(len(key.encode()) + len(value.encode()) for key, value in entry.metadata.items())} bytes"
