"""Decides which restored instances of a service have probably stopped.

No single sign is reliable. A healthy Nacos client can take 30 seconds to register again, a NetworkPolicy can
block a probe, and another application can take over an address. During the initial sync, instances are
therefore removed only after a client of the stable version has reconnected and can take their calls.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Hashable, Sequence

    from rollbook.model import Instance

_PROCESS_KEYS: Final = frozenset({"pid", "timestamp"})
"""Metadata that Dubbo sets differently in each process."""


class Observation(NamedTuple):
    """What is known about an instance that receives calls.

    Attributes:
        is_stable: Whether it is in the fallback subset of the traffic split, or there is no split.
        is_confirmed: Whether its publisher has reconnected.
        is_reachable: The result of a TCP probe, or ``None`` if there is no conclusive result.
    """

    instance: Instance
    is_stable: bool
    is_confirmed: bool
    is_reachable: bool | None

    @property
    def routing_key(self) -> Hashable:
        """Instances with the same key are interchangeable, no matter how their callers select instances."""
        metadata = frozenset(pair for pair in self.instance.metadata.items() if pair[0] not in _PROCESS_KEYS)
        return self.instance.cluster, metadata


def find_departures(seen: Sequence[Observation], *, is_overdue: bool, is_settled: bool) -> list[Instance]:
    """Return the instances to remove.

    Args:
        is_overdue: Whether the first stable instance was confirmed long enough ago for most others to follow.
        is_settled: Whether the initial sync has ended. Even a canary can take over the calls after that.
    """
    has_reachable_substitute = any(
        o.is_reachable and o.is_confirmed and (o.is_stable or is_settled) for o in seen
    )
    confirmed = Counter(o.routing_key for o in seen if o.is_confirmed)
    unconfirmed = Counter(o.routing_key for o in seen if not o.is_confirmed)

    def has_departed(o: Observation) -> bool:
        if o.is_reachable:
            # It may only be slow, so keep it unless its peers can take its calls at no more than twice their
            # usual load.
            return is_overdue and confirmed[o.routing_key] >= unconfirmed[o.routing_key]
        return is_overdue or (o.is_reachable is False and has_reachable_substitute)

    return [o.instance for o in seen if not o.is_confirmed and has_departed(o)]
