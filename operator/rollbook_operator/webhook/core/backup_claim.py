"""Lets Helm upgrade and roll back a release whose backup volume has been expanded."""

from collections.abc import Mapping
from typing import Any

from rollbook_operator.core.quantities import parse_quantity
from rollbook_operator.webhook.core.injection import Injection


def review_claim_update(old: Mapping[str, Any], new: Mapping[str, Any]) -> Injection:
    """Undo an attempt to shrink the claim, and ensure that no field manager owns the size field."""
    result = Injection(patch=[], warnings=[], reason="backup_claim")
    size = _dig(old, "spec", "resources", "requests", "storage")
    current = parse_quantity(size)
    wanted = parse_quantity(_dig(new, "spec", "resources", "requests", "storage"))
    capacity = parse_quantity(_dig(old, "status", "capacity", "storage"))
    # Allow a smaller request that still exceeds the capacity, because that is how a failed expansion is
    # retried.
    if wanted and current and capacity and wanted < current and wanted <= capacity:
        result.patch.append({"op": "replace", "path": "/spec/resources/requests/storage", "value": size})
        result.warnings.append(f"rollbook: the backup volume cannot shrink, so its size remains {size}")

    # Server-side apply checks for conflicts before it calls the webhook. Removing the ownership now prevents
    # a conflict in the next update.
    field = ("fieldsV1", "f:spec", "f:resources", "f:requests", "f:storage")
    for index, manager in enumerate(_dig(new, "metadata", "managedFields") or []):
        if _dig(manager, *field) is not None:
            path = f"/metadata/managedFields/{index}/{'/'.join(field)}"
            result.patch.append({"op": "remove", "path": path})
    return result


def _dig(value: Any, *keys: str) -> Any:
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value
