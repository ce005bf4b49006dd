"""Explains why a pod lacks the configuration files that it requests.

The pod's annotations are compared with its spec, because the webhook may never have seen the pod.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from rollbook_common.kubernetes.config_mounts import NOT_INJECTED, find_missing_configs
from rollbook_operator.core.injection_obstacles import find_obstacle
from rollbook_operator.core.pod_annotations import (
    CONFIGS,
    INJECT,
    MANAGED_LABEL,
    NO_CONFIGS,
    NO_SIDECAR,
    AnnotationProblem,
)
from rollbook_operator.pods.missing_sidecar import WEBHOOK_BYPASSED


def explain_missing_configs(pod: Mapping[str, Any], problems: Iterable[AnnotationProblem]) -> str:
    """Return the cause and the remedy, or an empty string if the pod has all its files."""
    cause = find_missing_configs(pod)
    if cause == NOT_INJECTED:
        cause = _explain_skipped_injection(pod, problems)
    return cause and (
        f"the pod is missing configuration files: {cause}. Fix the cause and recreate the pod, because files "
        "cannot be added to an existing pod"
    )


def _explain_skipped_injection(pod: Mapping[str, Any], problems: Iterable[AnnotationProblem]) -> str:
    metadata = pod["metadata"]
    annotations: Mapping[str, str] = metadata["annotations"]
    if note := annotations.get(NO_CONFIGS) or annotations.get(NO_SIDECAR):
        return note
    if annotations.get(INJECT, "").strip() == "false":
        return f'{INJECT} is "false", but only the sidecar can deliver the files'
    if invalid := [problem.annotation for problem in problems if not problem.registration]:
        return f"{invalid[0]} is invalid (see the BadAnnotation Event)"
    if obstacle := find_obstacle(metadata, pod.get("spec") or {}):
        return f"sidecar not injected: {obstacle.text}"
    if MANAGED_LABEL in (metadata.get("labels") or {}):
        return f"{CONFIGS} was added after the webhook had processed the pod"
    return WEBHOOK_BYPASSED.format(annotation=CONFIGS)
