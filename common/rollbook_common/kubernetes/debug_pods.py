"""Recognizes the pods that ``kubectl debug --copy-to`` creates, which must not receive traffic."""

import re
from collections.abc import Mapping
from typing import Any

_CLUSTER_LABEL_PREFIXES = ("topology.kubernetes.io/", "security.istio.io/", "service.istio.io/")
_KUBECTL_MANAGER = re.compile(r"(?:kubectl|oc)(?:[.-]?\d[\d.]*)?(?:\.exe)?")


def is_debug_copy(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod was created by ``kubectl debug --copy-to`` and no Service can select it.

    A debug copy can inherit the original's annotations, but it has no labels and no owner. Its field manager
    is plain ``kubectl``, whereas other commands use longer names such as ``kubectl-create``.
    """
    metadata = pod["metadata"]
    writes = metadata.get("managedFields") or []
    fields = [write.get("fieldsV1") or {} for write in writes]
    return (
        not metadata.get("ownerReferences")
        and any(
            _KUBECTL_MANAGER.fullmatch(write.get("manager") or "")
            and write.get("operation") == "Update"
            and not write.get("subresource")
            and "f:spec" in written
            for write, written in zip(writes, fields, strict=True)
        )
        and not any("f:labels" in (written.get("f:metadata") or {}) for written in fields)
    )


def has_no_owner_or_labels(metadata: Mapping[str, Any]) -> bool:
    """Return whether a pod might be a ``kubectl debug`` copy, ignoring automatically added labels."""
    labels: Mapping[str, str] = metadata.get("labels") or {}
    return not metadata.get("ownerReferences") and all(
        label.startswith(_CLUSTER_LABEL_PREFIXES) for label in labels
    )
