"""Keeps a pod out of all services, for example because it is a debug copy or has opted out.

Omitting a pod's entries is not enough to deregister it, because its sidecar or SDK client may register it
too. The operator therefore publishes exclusion entries, which carry ``NOT_LISTED_KEY`` and take precedence
over the pod's own registration.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from rollbook.errors import Problem
from rollbook.model import Entry, check_entry, identifiers
from rollbook.model.identifiers import ServiceKey
from rollbook_common.kubernetes.pod_namespace import read_sidecar_environment
from rollbook_common.kubernetes.pods import (
    NOT_LISTED_KEY,
)
from rollbook_common.program.shell_commands import format_command
from rollbook_operator.core import pod_annotations
from rollbook_operator.core.pod_entries import (
    cluster_from_zone,
    sidecar_ports,
    sidecar_services,
    with_annotations,
)
from rollbook_operator.core.pod_report_builder import is_nacos_pod

# Reasons for excluding a pod from all services. They are stored under NOT_LISTED_KEY and shown to users.
REASON_NOT_REQUESTED: Final = f'the pod does not have the annotation {pod_annotations.REGISTER}: "true"'
REASON_NO_SERVICE: Final = "the pod has no annotation or label that provides a service name"
REASON_DEBUG_COPY: Final = (
    "the pod is a copy made by kubectl debug and has no labels that a Service could select"
)


def create_exclusion_entries(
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
    variables = read_sidecar_environment(pod)
    if variables is None:
        given, labels = metadata.get("annotations") or {}, metadata.get("labels") or {}
        switched_off = (
            pod_annotations.REGISTER in given
            and labels.get(pod_annotations.MANAGED_LABEL) == "true"
            and not is_nacos_pod(pod)  # Nacos pods have the label even if they were never registered
        )
        if message != REASON_DEBUG_COPY and not switched_off:
            return ()
        config = pod_annotations.parse_annotations(
            with_annotations(pod, {**given, pod_annotations.REGISTER: "true"}), default_namespace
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
    # One entry excludes the whole pod, but the registry may deny any one of the sidecar's services.
    services = [ServiceKey(namespace, group, service), *sidecar_services(pod)[1:]]
    entries = [
        Entry(
            service=key.name,
            ip=ips[0],
            port=port,
            namespace=key.namespace,
            group=key.group,
            cluster=cluster or cluster_from_zone(zone),
            enabled=False,
            metadata={NOT_LISTED_KEY: message},
            instance_id=f"{key.name}:{port}:{metadata['name']}"[: identifiers.MAX_ID_LENGTH],
            owner=metadata["uid"],
            kubernetes=metadata["namespace"],
            ready=False,
            beats_required=True,
        )
        for key in services
        for port in sorted(ports)
    ]
    try:
        return tuple(check_entry(entry) for entry in entries)
    except Problem:
        return ()  # no exclusion is needed, because the sidecar's registration is just as invalid


def explain_incomplete_exclusion(pod: Mapping[str, Any], entries: Sequence[Entry], namespace: str) -> str:
    """Return a warning if ``register`` is turned off for a Nacos pod, or an empty string otherwise.

    The operator does not exclude the application's other instances, because "false" does not always mean that
    traffic should stop. It is also the default value, which some manifests state explicitly.
    """
    given = pod["metadata"].get("annotations") or {}
    excluded = ", ".join(
        f"port {entry.port} of service {entry.service}"
        for entry in entries
        if entry.metadata.get(NOT_LISTED_KEY) == REASON_NOT_REQUESTED
    )
    if not (excluded or given.get(pod_annotations.REGISTER, "").strip() == "false") or not is_nacos_pod(pod):
        return ""
    effect = "does not stop traffic to"
    if excluded:
        effect = f"stops all traffic to {excluded}, but not to other"
    command = format_command(
        t"rollbook offline --all-services {pod['metadata']['name']}", namespace=namespace
    )
    return (
        f"turning off {pod_annotations.REGISTER} {effect} instances that the application registers through "
        f"its Nacos client; to take those instances out of service, run `{command}`"
    )
