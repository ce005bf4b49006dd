"""Reads what a Service requests with the ``rollbook.io/endpoints-from`` annotation.

While the annotations are malformed, the Service keeps its last valid source. Ignoring only a misspelled
namespace or group would send traffic to a different service, and frozen endpoints would go stale.
"""

import difflib
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from rollbook.errors import Problem
from rollbook.filters import InstanceFilter, parse_cluster_names
from rollbook.model import identifiers
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_operator.core.pod_annotations import CLUSTER, GROUP, KNOWN_ANNOTATIONS, NAMESPACE, PREFIX

ENDPOINTS_FROM: Final = f"{PREFIX}endpoints-from"
SERVICE_ANNOTATIONS: Final = (NAMESPACE, GROUP, ENDPOINTS_FROM, CLUSTER)


class ServicePort(NamedTuple):
    name: str
    target: int | str
    protocol: str
    app_protocol: str


class ExposedService(NamedTuple):
    """A Kubernetes Service, and the registry service that provides its endpoints."""

    uid: str
    source: identifiers.ServiceKey
    instance_filter: InstanceFilter
    labels: Mapping[str, str]
    ports: tuple[ServicePort, ...]
    families: tuple[str, ...]
    cluster_ips: tuple[str, ...]
    publishes_not_ready: bool
    warning: str

    @property
    def source_path(self) -> str:
        """The values of ``SERVICE_ANNOTATIONS``, joined by slashes, which none of them can contain."""
        clusters = ",".join(sorted(self.instance_filter.clusters or ()))
        return "/".join((*self.source, clusters)).rstrip("/")

    @property
    def is_headless(self) -> bool:
        return "None" in self.cluster_ips

    def describe_empty_source(self) -> str:
        clusters = ", ".join(sorted(self.instance_filter.clusters or ()))
        return (
            f"{self.source} has no instances{clusters and f' in cluster {clusters}'}; if it should, check "
            f"the spelling of the annotations {', '.join(sorted(SERVICE_ANNOTATIONS))}"
        )


class RejectedService(NamedTuple):
    """A Service that asks for endpoints but cannot have them, with the reason and note for an Event."""

    uid: str
    reason: str
    note: str


def parse_service(
    service: Mapping[str, Any],
    *,
    rules: NamespaceRules,
    allowed_namespaces: Collection[str],
    last_path: str = "",
) -> ExposedService | RejectedService | None:
    """Interpret a Service. Return ``None`` if it does not ask for endpoints or is being deleted.

    ``last_path`` is the Service's last valid ``source_path``. The same rules apply to it as to annotations.
    """
    metadata, spec = service["metadata"], service.get("spec") or {}
    uid, namespace, annotations = metadata["uid"], metadata["namespace"], metadata.get("annotations") or {}
    # Pod annotations are tolerated, because charts often put the same annotations on all their objects.
    unknown = [
        a for a in annotations if a.startswith(PREFIX) and a not in {ENDPOINTS_FROM, *KNOWN_ANNOTATIONS}
    ]
    is_misspelled = difflib.get_close_matches(ENDPOINTS_FROM, unknown, cutoff=0.85)
    if metadata.get("deletionTimestamp") or not (ENDPOINTS_FROM in annotations or is_misspelled):
        return None
    if allowed_namespaces and namespace not in allowed_namespaces:
        note = f"Kubernetes namespace {namespace} is not allowed to use {ENDPOINTS_FROM}"
        return RejectedService(uid, "EndpointsNotAllowed", f"{note} (--endpoint-slices-namespaces)")
    if note := _find_spec_conflict(spec):
        return RejectedService(uid, "BadAnnotation", note)
    defaults = {NAMESPACE: rules.default_registry_namespace(namespace), GROUP: identifiers.DEFAULT_GROUP}
    warning = ""
    try:
        source, instance_filter = _parse_source(defaults | annotations, unknown)
    except Problem as problem:
        last_values = dict(zip(SERVICE_ANNOTATIONS, last_path.split("/"), strict=False))
        try:
            source, instance_filter = _parse_source(last_values, [])
        except Problem:
            return RejectedService(uid, "BadAnnotation", problem.detail)
        warning = f"{problem.detail}; the endpoints still come from {source}"
    if not rules.allows_registration(namespace, source):
        note = f"Kubernetes namespace {namespace} is not allowed to expose {source} (--kubernetes-namespaces)"
        return RejectedService(uid, "EndpointsNotAllowed", note)
    ports = [
        ServicePort(
            p.get("name", ""),
            p.get("targetPort") or p["port"],
            p.get("protocol", "TCP"),
            p.get("appProtocol", ""),
        )
        for p in spec.get("ports") or ()
    ]
    return ExposedService(
        uid=uid,
        source=source,
        instance_filter=instance_filter,
        labels=metadata.get("labels") or {},
        ports=tuple(ports),
        families=tuple(spec.get("ipFamilies") or ("IPv4", "IPv6")),
        cluster_ips=tuple(spec.get("clusterIPs") or (spec.get("clusterIP", ""),)),
        publishes_not_ready=bool(spec.get("publishNotReadyAddresses")),
        warning=warning,
    )


def _find_spec_conflict(spec: Mapping[str, Any]) -> str:
    if spec.get("type") == "ExternalName":
        return f"{ENDPOINTS_FROM} cannot be used on a Service of type ExternalName, which has no endpoints"
    if spec.get("selector"):
        return f"{ENDPOINTS_FROM} requires a Service without a selector: remove spec.selector"
    return ""


def _parse_source(given: dict[str, str], unknown: list[str]) -> tuple[identifiers.ServiceKey, InstanceFilter]:
    if unknown:
        supported = ", ".join(sorted(SERVICE_ANNOTATIONS))
        raise Problem("bad_value", f"unknown annotation {unknown[0]}: Services support {supported}")
    source = identifiers.ServiceKey(
        identifiers.check_namespace(given[NAMESPACE].strip(), f"annotation {NAMESPACE}"),
        identifiers.check_group(given.get(GROUP, "").strip(), f"annotation {GROUP}"),
        identifiers.check_service(given.get(ENDPOINTS_FROM, "").strip(), f"annotation {ENDPOINTS_FROM}"),
    )
    if CLUSTER not in given:
        return source, InstanceFilter()
    clusters = ",".join(part.strip() for part in given[CLUSTER].split(","))
    return source, InstanceFilter(parse_cluster_names(clusters, f"annotation {CLUSTER}"))
