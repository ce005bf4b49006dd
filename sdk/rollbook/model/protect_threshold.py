"""The protect threshold, at which so few instances are healthy that callers also use the unhealthy ones."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rollbook.model.identifiers import NO_PORT

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook.model.instances import Instance


def is_protected(instances: Iterable[Instance], threshold: float | None) -> bool:
    """Return whether the fraction of enabled instances that are healthy is at or below the threshold.

    This implements ``protectThreshold`` from Nacos. Pass only the instances that match the caller's filters.
    Instances with port 0 are ignored.
    """
    if threshold is None:
        return False
    healthy = [i.healthy for i in instances if i.enabled and i.port != NO_PORT]
    return bool(healthy) and sum(healthy) <= threshold * len(healthy)
