"""Computes the entries that the registry should hold for a pod.

The functions here perform no I/O. The pod controller calls them for each pod and sends the registry the
difference from what it has already registered.
"""

import dataclasses
import enum
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from rollbook.model import Entry, EntryRef, identifiers
from rollbook_common.kubernetes.debug_pods import is_debug_copy
from rollbook_common.kubernetes.extra_services import SERVICES_PREFIX
from rollbook_common.kubernetes.pods import (
    NOT_LISTED_KEY,
    awaits_readiness_gate,
    has_finished,
    is_pod_ready,
    is_terminating,
    pod_addresses,
    read_ready_time,
)
from rollbook_operator.core import pod_annotations
from rollbook_operator.core.excluded_pods import (
    REASON_DEBUG_COPY,
    REASON_NO_SERVICE,
    REASON_NOT_REQUESTED,
    create_exclusion_entries,
)
from rollbook_operator.core.pod_annotations import AnnotationProblem, PodConfig
from rollbook_operator.core.pod_entries import (
    InvalidAnnotationsError,
    choose_pod_address,
    cluster_from_zone,
    configure_extra_service,
    create_entries,
    find_extra_services,
    has_readiness_probe,
    sidecar_ports,
    with_annotations,
)
from rollbook_operator.core.pod_report_builder import is_nacos_pod
from rollbook_operator.core.resource_kinds import ResourceName

REGION_KEY: Final = "region"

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
        entries: One entry for each port of each service. These are exclusion entries if the pod must stay out
            of all services even though its sidecar registers it.
        services: The entries of each service, keyed by the annotation that names it. An invalid service has
            no entries here, and the controller keeps those that it has already registered.
        ips: Addresses that belong exclusively to this pod while it runs. Empty if it uses the host network.
        uses_rollbook: Whether the pod has Rollbook annotations or a sidecar, or is selected by a
            ServiceRegistration.
        has_invalid_annotations: Whether ``entries`` was computed without some invalid annotations. If so, the
            controller prefers any entries that it has already registered.
        reason: One of ``registered``, ``not_asked_for``, ``bad_annotation``, ``debug_copy``, ``no_address``,
            ``terminating``, or ``finished``.
        awaits_gate: Whether the pod has Rollbook's readiness gate, its condition has not been set yet, and
            none of its services is invalid.
    """

    uid: str
    namespace: str
    name: str
    state: PodState
    reason: str
    entries: tuple[Entry, ...] = ()
    services: Mapping[str, tuple[EntryRef, ...]] = dataclasses.field(default_factory=dict)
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
        selection: The ServiceRegistrations that select the pod. They supply defaults for any annotations that
            the pod lacks.
    """
    own = pod["metadata"].get("annotations") or {}
    if selection is not None and selection.annotations:
        pod = with_annotations(pod, {**selection.annotations, **own})
    metadata, spec, status = pod["metadata"], pod.get("spec") or {}, pod.get("status") or {}
    given: Mapping[str, str] = metadata.get("annotations") or {}
    ips = pod_addresses(status)
    registers_itself = bool(sidecar_ports(pod)) or is_nacos_pod(pod)

    def result(
        state: PodState, reason: str, problems: Sequence[AnnotationProblem] = (), **more: Any
    ) -> DesiredState:
        return DesiredState(
            uid=metadata["uid"],
            namespace=metadata["namespace"],
            name=metadata["name"],
            state=state,
            reason=reason,
            ips=() if spec.get("hostNetwork") else ips,
            uses_rollbook=pod_annotations.has_rollbook_annotations(given) or registers_itself,
            awaits_gate=reason in {"registered", "not_asked_for"}
            and not problems
            and awaits_readiness_gate(pod),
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
    if registers_itself or given.get(pod_annotations.REGISTER, "").strip() == "true":
        if has_finished(pod):
            return result(PodState.GONE, "finished")
        if is_terminating(pod):
            return result(PodState.TERMINATING, "terminating")
    try:
        reason, services, problems = _compute_entries(pod, zone, region, default_namespace, ips)
    except InvalidAnnotationsError as invalid:
        entries = _compute_valid_entries(pod, invalid.problems, zone, region, default_namespace)
        return result(
            PodState.ACTIVE, "bad_annotation", invalid.problems, entries=entries, has_invalid_annotations=True
        )
    except _PodExcluded as excluded:
        entries = create_exclusion_entries(pod, zone, default_namespace, ips, excluded.message)
        return result(PodState.ACTIVE, excluded.reason, excluded.problems, entries=entries)
    by_ref: dict[EntryRef, Entry] = {}
    for entry in (entry for of_service in services.values() for entry in of_service):
        by_ref.setdefault(entry.ref, entry)  # an extra service can repeat the main service during a rename
    refs = {name: tuple(entry.ref for entry in of_service) for name, of_service in services.items()}
    return result(PodState.ACTIVE, reason, problems, entries=tuple(by_ref.values()), services=refs)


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
    return compute_desired_state(with_annotations(pod, valid), zone, region, default_namespace).entries


def refresh_readiness(entries: Iterable[Entry], pod: Mapping[str, Any]) -> tuple[Entry, ...]:
    """Update the readiness of existing entries, and drop entries for addresses that the pod no longer has."""
    ips = pod_addresses(pod.get("status") or {})
    return tuple(
        entry if NOT_LISTED_KEY in entry.metadata else msgspec.structs.replace(entry, ready=is_pod_ready(pod))
        for entry in entries
        if entry.ip in ips
    )


class _Services(NamedTuple):
    reason: str
    entries: dict[str, tuple[Entry, ...]]
    problems: list[AnnotationProblem]


def _parse_without_main_service(
    pod: Mapping[str, Any], problems: list[AnnotationProblem], default_namespace: str
) -> PodConfig:
    """Parse the settings that extra services inherit, if only the main service's name or port is invalid."""
    given = pod["metadata"]["annotations"]
    invalid = {problem.annotation for problem in problems}
    if invalid <= {pod_annotations.SERVICE, pod_annotations.PORT} and any(
        name.startswith(SERVICES_PREFIX) for name in given
    ):
        placeholders = dict.fromkeys(invalid, "1")  # valid both as a name and as a port
        config = pod_annotations.parse_annotations(
            with_annotations(pod, {**given, **placeholders}), default_namespace
        )
        if not isinstance(config, list):
            return dataclasses.replace(config, ports=()) if pod_annotations.PORT in invalid else config
    raise InvalidAnnotationsError(*problems)


def _compute_entries(
    pod: Mapping[str, Any], zone: str, region: str, default_namespace: str, ips: tuple[str, ...]
) -> _Services:
    if is_debug_copy(pod):
        raise _PodExcluded("debug_copy", REASON_DEBUG_COPY)
    config = pod_annotations.parse_annotations(pod, default_namespace)
    given = pod["metadata"].get("annotations") or {}
    main_problems = []
    if isinstance(config, list):
        if given.get(pod_annotations.REGISTER, "").strip() in {"", "false"}:
            raise _PodExcluded("bad_annotation", REASON_NOT_REQUESTED, *config)
        if pod_annotations.SERVICE not in given and any(
            problem.annotation == pod_annotations.SERVICE for problem in config
        ):
            raise _PodExcluded("bad_annotation", REASON_NO_SERVICE, *config)
        main_problems, config = config, _parse_without_main_service(pod, config, default_namespace)
    if not config.register:
        raise _PodExcluded("not_asked_for", REASON_NOT_REQUESTED)
    if region and REGION_KEY not in config.metadata:
        config = dataclasses.replace(config, metadata={**config.metadata, REGION_KEY: region})
    extras, extra_problems = find_extra_services(pod, config)
    problems = main_problems + extra_problems
    if not ips or not node_name(pod):
        return _Services("no_address", {}, problems)
    metadata = pod["metadata"]
    heartbeat_ports = sidecar_ports(pod)
    create = functools.partial(
        create_entries,
        ip=choose_pod_address(ips, config, primary_only=bool(heartbeat_ports)),
        cluster=cluster_from_zone(zone),
        pod=metadata["name"],
        node=node_name(pod),
        owner=metadata["uid"],
        kubernetes_namespace=metadata["namespace"],
        ready=is_pod_ready(pod),
        ready_at=read_ready_time(pod, includes_own_gate=False),
        probed=lambda port: has_readiness_probe(pod, port),
    )
    entries = {
        pod_annotations.SERVICE: () if main_problems else create(config, heartbeat_ports=heartbeat_ports)
    }
    entries |= {name: () for name in given if name.startswith(SERVICES_PREFIX)}
    for name, extra in extras.items():
        # Require heartbeats even on a port that the sidecar does not check, so that a drain covers it.
        service = configure_extra_service(config, extra)
        ports = frozenset(port.number for port in service.ports if heartbeat_ports)
        entries[name] = create(service, heartbeat_ports=ports)
    return _Services("registered", entries, problems)
