"""Decides which instances can receive traffic.

At the protection threshold, so few instances are healthy that callers also use the unhealthy ones.
"""

from collections.abc import Iterable, Sequence

from rollbook.model.identifiers import NO_PORT
from rollbook.model.instances import Instance


def reaches_threshold(*, healthy: int, total: int, threshold: float) -> bool:
    """Return whether the fraction of healthy instances is at or below the protection threshold.

    This implements ``protectThreshold`` from Nacos. A service without instances never reaches it.
    """
    # Divide, because a product can be rounded to the wrong side of the boundary: 0.58 * 50 is less than 29.
    return total > 0 and healthy / total <= threshold


def is_protected(instances: Iterable[Instance], threshold: float | None) -> bool:
    """Return whether the fraction of enabled instances that are healthy is at or below the threshold.

    Pass only the instances that match the caller's filters. Instances with port 0 are ignored.
    """
    if threshold is None:
        return False
    healthy = [i.healthy for i in instances if i.enabled and i.port != NO_PORT]
    return reaches_threshold(healthy=sum(healthy), total=len(healthy), threshold=threshold)


def eligible(instances: Sequence[Instance], protect_threshold: float | None = None) -> tuple[Instance, ...]:
    """Return the instances that are healthy and enabled and have a nonzero weight and port.

    At the protection threshold, unhealthy instances are included too. They may still work, and sending all
    traffic to the few healthy instances would overload them.
    """
    protected = is_protected(instances, protect_threshold)
    return tuple(
        [
            i
            for i in instances
            if (i.healthy or protected) and i.enabled and i.weight > 0 and i.port != NO_PORT
        ]
    )
