"""Explains why a pod lacks the sidecar that it requests.

The pod's annotations are compared with its spec, because the webhook may never have seen the pod.
"""

from collections.abc import Mapping
from typing import Any, Final

from rollbook_common.kubernetes.pods import is_active
from rollbook_operator.core.injection_obstacles import find_obstacle, find_sidecar
from rollbook_operator.core.pod_annotations import INJECT, MANAGED_LABEL, NO_SIDECAR, parse_annotations

WEBHOOK_BYPASSED: Final = (
    "the webhook did not inject a sidecar. It was unavailable, disabled, or failed (check its logs), it does "
    f"not select this pod (check the namespace's {INJECT} label and the chart values "
    "webhook.excludedNamespaces, namespaceSelector, and objectSelector), or {annotation} was added after the "
    "pod was created"
)


def explain_missing_sidecar(pod: Mapping[str, Any], *, expect_sidecars: bool) -> str:
    """Return the cause and the remedy, or an empty string if there is nothing to report.

    Args:
        expect_sidecars: Whether registering a pod implies a sidecar. It does not without a webhook.
    """
    metadata, spec = pod["metadata"], pod.get("spec") or {}
    if note := (metadata.get("annotations") or {}).get(NO_SIDECAR):
        return str(note)
    if find_sidecar(spec) is not None or not is_active(pod):
        return ""
    config = parse_annotations(pod)
    # Invalid annotations and missing configuration files have their own Events.
    if isinstance(config, list) or not config.has_sidecar or config.configs:
        return ""
    is_explicit = config.inject or config.xds or config.nacos_clients
    if obstacle := find_obstacle(metadata, spec):
        return f"sidecar not injected: {obstacle.text}" if is_explicit else ""
    # The label shows that the webhook saw the pod and had a reason to add no sidecar.
    if not is_explicit and (not expect_sidecars or MANAGED_LABEL in (metadata.get("labels") or {})):
        return ""
    return (
        f"{WEBHOOK_BYPASSED.format(annotation='the annotation that requests one')}. Fix the cause and "
        f'recreate the pod, or set the annotation {INJECT}: "false" if it needs no sidecar'
    )
