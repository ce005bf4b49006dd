"""Gives a sidecar its trusted CAs in a form that the operator can update while the pod is running."""

from collections.abc import Mapping
from typing import Any, Final

from rollbook_common.kubernetes.trusted_cas import BUNDLE_ANNOTATION, BUNDLE_KEY, SOURCE_ANNOTATION

_FIELD_PATH: Final = f"metadata.annotations['{BUNDLE_ANNOTATION}']"

PROJECTION: Final = {"downwardAPI": {"items": [{"path": BUNDLE_KEY, "fieldRef": {"fieldPath": _FIELD_PATH}}]}}
"""The source of a projected volume that exposes the annotation as a file."""


def has_projection(spec: Mapping[str, Any]) -> bool:
    for volume in spec.get("volumes") or []:
        for source in (volume.get("projected") or {}).get("sources") or []:
            for item in (source.get("downwardAPI") or {}).get("items") or []:
                if (item.get("fieldRef") or {}).get("fieldPath") == _FIELD_PATH:
                    return True
    return False


def create_annotation_patch(metadata: Mapping[str, Any], *, source: str, bundle: str) -> list[dict[str, Any]]:
    wanted = {SOURCE_ANNOTATION: source, BUNDLE_ANNOTATION: bundle}
    existing = metadata.get("annotations")
    if not existing:
        return [{"op": "add", "path": "/metadata/annotations", "value": wanted}]
    return [
        {"op": "add", "path": f"/metadata/annotations/{name.replace('/', '~1')}", "value": value}
        for name, value in wanted.items()
        if existing.get(name) != value
    ]
