"""Decides a pod's Rollbook namespace, which applies to everything that the pod does.

The namespace is chosen when the pod is created, and never changes. Moving a running pod would separate it
from its callers, its configurations, and its sidecar, which all stay where they are.
"""

from collections.abc import Mapping
from typing import Any, Final

from rollbook.errors import Problem
from rollbook.model.identifiers import DEFAULT_NAMESPACE, check_namespace
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.kubernetes.pod_service_and_ports import NAMESPACE
from rollbook_common.kubernetes.pods import read_environment

STARTED_IN: Final = "status.rollbook.io/namespace"
"""The annotation in which the webhook records the namespace of a pod that has no sidecar to remember it."""


def choose_pod_namespace(pod: Mapping[str, Any], rules: NamespaceRules) -> str:
    """Return a pod's Rollbook namespace.

    The webhook records the namespace when the pod is created, either in the sidecar's environment or in the
    `STARTED_IN` annotation. If the pod has no such record, the namespace comes from the pod's own annotation
    or from the namespace rules.
    """
    variables = read_sidecar_environment(pod) or {}
    if variables.get("ROLLBOOK_SERVICE"):
        return variables.get("ROLLBOOK_NAMESPACE") or DEFAULT_NAMESPACE
    is_injected = "ROLLBOOK_DRAIN_SECRET" in variables
    if is_injected and variables.get("ROLLBOOK_HOME_NAMESPACE"):
        return variables["ROLLBOOK_HOME_NAMESPACE"]
    recorded = read_namespace_annotation(pod, STARTED_IN)
    annotated = read_namespace_annotation(pod, NAMESPACE)
    return recorded or annotated or rules.default_registry_namespace(pod["metadata"]["namespace"])


def read_namespace_annotation(pod: Mapping[str, Any], name: str) -> str:
    """Return the namespace in an annotation, or an empty string if it is missing or invalid."""
    try:
        return check_namespace((pod["metadata"].get("annotations") or {}).get(name, "").strip())
    except Problem:
        return ""


def read_sidecar_environment(pod: Mapping[str, Any]) -> dict[str, str] | None:
    for container in (pod.get("spec") or {}).get("initContainers") or []:
        if container.get("name") == SIDECAR_CONTAINER:
            return read_environment(container)
    return None
