"""Builds a pod's entries, choosing their address, instance cluster and instance ID."""

import contextlib
import dataclasses
import ipaddress
import re
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from rollbook.errors import Problem
from rollbook.model import Entry, check_entry, identifiers, limits
from rollbook.model.identifiers import PORT_NAME_KEY, ServiceKey
from rollbook_common.kubernetes.extra_services import (
    ExtraService,
    decode_extra_services,
    parse_extra_services,
)
from rollbook_common.kubernetes.pod_namespace import read_namespace_annotation, read_sidecar_environment
from rollbook_common.kubernetes.pods import FROM_ZONE_KEY, READY_AT_KEY
from rollbook_operator.core import pod_annotations
from rollbook_operator.core.pod_annotations import AnnotationProblem, PodConfig


class InvalidAnnotationsError(Exception):
    """The pod's annotations do not describe a valid registration."""

    def __init__(self, *problems: AnnotationProblem) -> None:
        super().__init__()
        self.problems = problems


def with_annotations(pod: Mapping[str, Any], given: Mapping[str, str]) -> dict[str, Any]:
    return {**pod, "metadata": {**pod["metadata"], "annotations": given}}


def pin_namespace(pod: Mapping[str, Any], namespace: str) -> Mapping[str, Any]:
    """Ignore edits to the namespace annotation, which would move a pod's registration but not its lookups."""
    # An invalid annotation stays, so that it is reported.
    if read_namespace_annotation(pod, pod_annotations.NAMESPACE) in {"", namespace}:
        return pod
    return with_annotations(pod, {**pod["metadata"]["annotations"], pod_annotations.NAMESPACE: namespace})


def sidecar_ports(pod: Mapping[str, Any]) -> frozenset[int]:
    """Return the ports for which the pod's sidecar sends heartbeats."""
    variables = read_sidecar_environment(pod) or {}
    if not variables.get("ROLLBOOK_SERVICE"):
        return frozenset()
    return frozenset(int(n) for n in re.findall(r"(?:^|[,=])\s*(\d+)", variables.get("ROLLBOOK_PORTS", "")))


def sidecar_services(pod: Mapping[str, Any]) -> list[ServiceKey]:
    """Return the services that the pod's sidecar registers, starting with the main service."""
    variables = {name: v.replace("$$", "$") for name, v in (read_sidecar_environment(pod) or {}).items()}
    if not variables.get("ROLLBOOK_SERVICE"):
        return []
    namespace = variables.get("ROLLBOOK_NAMESPACE") or identifiers.DEFAULT_NAMESPACE
    group = variables.get("ROLLBOOK_GROUP") or identifiers.DEFAULT_GROUP
    try:
        extras = decode_extra_services(variables.get("ROLLBOOK_EXTRA_SERVICES", ""))
    except ValueError:
        extras = ()  # the sidecar cannot start with this value
    main = ServiceKey(namespace, group, variables["ROLLBOOK_SERVICE"])
    return list(dict.fromkeys([main, *(extra.resolve_key(namespace, group) for extra in extras)]))


def find_extra_services(
    pod: Mapping[str, Any], config: PodConfig
) -> tuple[dict[str, ExtraService], list[AnnotationProblem]]:
    """Return the pod's valid extra services, keyed by annotation, and the problems of the invalid ones."""
    valid, invalid = parse_extra_services(pod)
    for annotation, extra in valid.items():
        if not extra.ports and not config.ports:
            invalid[annotation] = f"a port, because {pod_annotations.PORT} is invalid"
        elif problems := find_combined_problems(configure_extra_service(config, extra)):
            invalid[annotation] = f"a service whose metadata, with the pod's, is {problems[0].accepted}"
    return {name: extra for name, extra in valid.items() if name not in invalid}, [
        AnnotationProblem(name, pod["metadata"]["annotations"][name], accepted)
        for name, accepted in invalid.items()
    ]


def configure_extra_service(config: PodConfig, extra: ExtraService) -> PodConfig:
    """Return the configuration that the pod would have if this were its main service."""
    key = extra.resolve_key(config.namespace, config.group)
    return dataclasses.replace(
        config,
        service=key.name,
        namespace=key.namespace,
        group=key.group,
        ports=extra.ports or config.ports,
        metadata=extra.resolve_metadata(config.metadata),
    )


def find_combined_problems(config: PodConfig) -> list[AnnotationProblem]:
    """Find annotations that are valid individually but not in combination.

    The sidecar would fail to start with these settings, which would also block the application.
    """
    try:
        create_entries(
            config,
            ip="127.0.0.1",
            cluster=identifiers.DEFAULT_CLUSTER,
            pod="pod",
            node="node",
            owner="owner",
            ready=False,
            heartbeat_ports=frozenset(),
            probed=lambda _: False,
        )
    except InvalidAnnotationsError as invalid:
        return list(invalid.problems)
    return []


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
    ready_at: int = 0,
) -> tuple[Entry, ...]:
    """Create one entry for each port.

    Args:
        probed: Returns whether a port has a readiness probe.

    Raises:
        InvalidAnnotationsError: The annotations are valid individually, but not in combination.
    """
    result = []
    metadata = dict(config.metadata)
    if not config.cluster and cluster != identifiers.DEFAULT_CLUSTER:
        metadata[FROM_ZONE_KEY] = "true"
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
            metadata={**metadata, **({PORT_NAME_KEY: port.name} if port.name else {})},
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
        if ready and ready_at:
            timed = msgspec.structs.replace(entry, metadata=entry.metadata | {READY_AT_KEY: str(ready_at)})
            # If the extra key would exceed the metadata limit, register the pod without slow start.
            with contextlib.suppress(Problem):
                result[-1] = check_entry(timed)
    return tuple(result)


def has_readiness_probe(pod: Mapping[str, Any], port: int) -> bool:
    """Return whether the container that declares this port has a readiness probe.

    If no container declares the port, a readiness probe on any container is sufficient.
    """
    containers = (pod.get("spec") or {}).get("containers") or []
    declaring = [c for c in containers if any(p.get("containerPort") == port for p in c.get("ports") or [])]
    return any(c.get("readinessProbe") for c in declaring or containers)


def choose_pod_address(ips: tuple[str, ...], config: PodConfig, *, primary_only: bool) -> str:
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
