"""Compares Kubernetes pods with registered instances for ``rollbook diff``. This module performs no I/O.

Instances are matched to pods through their ``owner`` field, which holds the pod UID. Instances without an
owner do not belong to a pod and are ignored.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Literal

import msgspec

from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE
from rollbook_common.kubernetes import debug_pods, pod_service_and_ports
from rollbook_common.kubernetes import pods as kubernetes
from rollbook_common.kubernetes.extra_services import parse_extra_services
from rollbook_common.kubernetes.namespace_registration_rules import NO_NAMESPACE_RULES
from rollbook_common.kubernetes.pod_namespace import choose_pod_namespace
from rollbook_common.kubernetes.pods import has_finished, is_terminating
from rollbook_common.program.tables import format_table

DifferenceKind = Literal["missing", "left over", "address", "place", "readiness"]

_TABLE_LABELS: Final = {"left over": "stale", "place": "service/port"}

SD_LABEL_PREFIX: Final = "__meta_rollbook_"


class ExpectedService(msgspec.Struct, frozen=True):
    """One service of a pod. The fields have the same meaning as in :class:`PodSummary`."""

    place: dict[str, str]
    ports: tuple[int, ...]

    def is_served_by(self, instance: CatalogInstance, port: int) -> bool:
        return instance.port == port and all(getattr(instance, f) == name for f, name in self.place.items())


class PodSummary(msgspec.Struct, kw_only=True, frozen=True):
    """The properties of a pod that are relevant to the comparison.

    Attributes:
        state: ``starting`` (no IP address yet), ``ready``, ``not ready``, ``terminating`` or ``finished``.
        place: the expected service and group, plus the Rollbook namespace if it is annotated. The keys are
            field names of ``CatalogInstance``.
        ports: the expected ports, or an empty tuple if the port annotation is invalid.
        rollbook_namespace: the Rollbook namespace that the pod started with.
    """

    uid: str
    namespace: str
    name: str
    requests_registration: bool
    state: str
    addresses: tuple[str, ...] = ()
    place: dict[str, str] = {}
    ports: tuple[int, ...] = ()
    extra_services: tuple[ExpectedService, ...] = ()
    rollbook_namespace: str = DEFAULT_NAMESPACE

    @property
    def services(self) -> tuple[ExpectedService, ...]:
        return (ExpectedService(self.place, self.ports), *self.extra_services)


class CatalogInstance(msgspec.Struct, kw_only=True, frozen=True):
    namespace: str
    group: str
    service: str
    address: str
    ready: bool
    healthy: bool
    owner: str = msgspec.field(default="", name="uid")

    @property
    def ip(self) -> str:
        return self.address.rpartition(":")[0].strip("[]")

    @property
    def port(self) -> int:
        return int(self.address.rpartition(":")[2])


class PodDrift(msgspec.Struct, kw_only=True, frozen=True):
    """A difference between a pod and its instances.

    Attributes:
        kind: ``missing`` if the pod should be registered but is not, or ``left over`` if it is still
            registered although it is gone, finished or terminating. ``address``, ``place`` (service or ports)
            and ``readiness`` name the property that differs.
        pod: the pod, or ``None`` if it no longer exists.
        because: the reason that the pod is not registered, if known.
    """

    kind: DifferenceKind
    uid: str
    pod: PodSummary | None
    instances: tuple[CatalogInstance, ...] = msgspec.field(name="book")
    because: str = ""


def summarize_pod(item: Mapping[str, Any]) -> PodSummary:
    metadata = item["metadata"]
    annotations = metadata.get("annotations") or {}
    ips = kubernetes.pod_addresses(item.get("status") or {})
    place = _expected_service(annotations, metadata.get("labels") or {})
    rollbook_namespace = choose_pod_namespace(item, NO_NAMESPACE_RULES)
    if "namespace" in place:
        place["namespace"] = rollbook_namespace  # An edit of the annotation does not move a running pod.
    ports = _expected_ports(item, annotations)
    return PodSummary(
        uid=metadata["uid"],
        namespace=metadata["namespace"],
        name=metadata["name"],
        requests_registration=(annotations.get(pod_service_and_ports.REGISTER) or "").strip() == "true"
        and not debug_pods.is_debug_copy(item),
        state=_summarize_state(item, ips),
        addresses=ips,
        place=place,
        rollbook_namespace=rollbook_namespace,
        ports=ports,
        extra_services=tuple(
            ExpectedService(
                place | {f: name for f in ("namespace", "group", "service") if (name := getattr(extra, f))},
                tuple(port.number for port in extra.ports) or ports,
            )
            for extra in parse_extra_services(item)[0].values()
        ),
    )


def _expected_service(annotations: Mapping[str, str], labels: Mapping[str, str]) -> dict[str, str]:
    place = {
        "service": annotations.get(pod_service_and_ports.SERVICE)
        or pod_service_and_ports.service_from_labels(labels),
        "group": annotations.get(pod_service_and_ports.GROUP) or DEFAULT_GROUP,
    }
    if pod_service_and_ports.NAMESPACE in annotations:
        place["namespace"] = annotations[pod_service_and_ports.NAMESPACE]
    return {field: name.strip() for field, name in place.items()}


def _expected_ports(item: Mapping[str, Any], annotations: Mapping[str, str]) -> tuple[int, ...]:
    try:
        ports = pod_service_and_ports.parse_pod_ports(
            annotations.get(pod_service_and_ports.PORT), item.get("spec") or {}
        )
    except ValueError:
        return ()
    return tuple(port.number for port in ports)


def _summarize_state(item: Mapping[str, Any], ips: tuple[str, ...]) -> str:
    if has_finished(item):
        return "finished"
    if is_terminating(item):
        return "terminating"
    if not ips:
        return "starting"
    return "ready" if kubernetes.is_pod_ready(item) else "not ready"


def parse_sd_target(target: Mapping[str, Any]) -> CatalogInstance:
    """Parse a target from ``GET /prometheus/sd``, which returns a whole namespace in a single request."""
    labels = target["labels"]
    return CatalogInstance(
        namespace=labels[f"{SD_LABEL_PREFIX}namespace"],
        group=labels[f"{SD_LABEL_PREFIX}group"],
        service=labels[f"{SD_LABEL_PREFIX}service"],
        address=target["targets"][0],
        ready=labels[f"{SD_LABEL_PREFIX}ready"] == "true",
        healthy=labels[f"{SD_LABEL_PREFIX}healthy"] == "true",
        owner=labels[f"{SD_LABEL_PREFIX}owner"],
    )


def find_drift(pods: Iterable[PodSummary], registered: Iterable[CatalogInstance]) -> list[PodDrift]:
    pods_by_uid = {pod.uid: pod for pod in pods}
    instances_by_uid: dict[str, list[CatalogInstance]] = {}
    for instance in registered:
        if instance.owner:
            instances_by_uid.setdefault(instance.owner, []).append(instance)
    found = []
    for uid in pods_by_uid.keys() | instances_by_uid.keys():
        pod, instances = pods_by_uid.get(uid), tuple(instances_by_uid.get(uid, ()))
        kind = _classify_drift(pod, instances)
        if kind is not None:
            found.append(PodDrift(kind=kind, uid=uid, pod=pod, instances=instances))
    return sorted(found, key=lambda d: (d.kind, _drift_pod_name(d), d.uid))


def _classify_drift(pod: PodSummary | None, instances: Sequence[CatalogInstance]) -> DifferenceKind | None:
    if pod is None or pod.state in {"terminating", "finished"}:
        return "left over" if instances else None
    if not instances:
        return "missing" if pod.requests_registration and pod.state != "starting" else None
    if any(instance.ip not in pod.addresses for instance in instances):
        return "address"
    if pod.requests_registration and not _matches_request(pod, instances):
        return "place"
    if any(instance.ready != (pod.state == "ready") for instance in instances):
        return "readiness"
    return None


def _matches_request(pod: PodSummary, instances: Sequence[CatalogInstance]) -> bool:
    expected = [(service, port) for service in pod.services for port in service.ports]
    return (
        bool(pod.ports)
        and all(any(service.is_served_by(i, port) for i in instances) for service, port in expected)
        and all(any(service.is_served_by(i, port) for service, port in expected) for i in instances)
    )


def _drift_pod_name(difference: PodDrift) -> str:
    pod = difference.pod
    return f"{pod.namespace}/{pod.name}" if pod is not None else difference.uid


def format_drift_table(drift: Sequence[PodDrift], *, width: int = 0) -> str:
    """Format the differences as a table at most ``width`` characters wide. A width of 0 means no limit."""
    rows = [("DIFFERENCE", "POD", "KUBERNETES", "REGISTRY")]
    for difference in drift:
        pod = difference.pod
        state = "deleted" if pod is None else " ".join((pod.state, *pod.addresses[:1]))
        if pod is not None and difference.kind == "place":
            expected = (f"{each.place['service']}:{','.join(map(str, each.ports))}" for each in pod.services)
            state += f", expects {' '.join(expected)}"
        lines = [
            f"{instance.service} {instance.address} {'ready' if instance.ready else 'not ready'}"
            for instance in difference.instances
        ]
        reason = difference.because.removeprefix("it is not listed: ")
        absent = f"not registered: {reason}" if reason else "not registered"
        label = _TABLE_LABELS.get(difference.kind, difference.kind)
        rows.append((label, _drift_pod_name(difference), state, lines[0] if lines else absent))
        rows += [("", "", "", line) for line in lines[1:]]
    return format_table(rows, width=width)
