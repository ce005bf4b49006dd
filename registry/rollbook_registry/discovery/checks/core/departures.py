"""Decides which restored instances of a service have probably stopped.

No single sign is reliable. A healthy Nacos client can take 30 seconds to register again, a NetworkPolicy can
block a probe, and another application can take over an address. During the initial sync, instances are
therefore removed only if there is evidence that another provider can take their calls.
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
        has_failed_twice: Whether it has failed the last two probes.
        was_reachable: Whether it is known to have passed a probe before the restart.
        is_expected: Whether the client is still expected to register the instance again. A client that
            reconnects without doing so probably tried to deregister the instance during the outage. Nacos
            clients do not repeat that request after reconnecting.
    """

    instance: Instance
    is_stable: bool
    is_confirmed: bool
    is_reachable: bool | None
    has_failed_twice: bool = False
    was_reachable: bool = False
    is_expected: bool = True

    @property
    def routing_key(self) -> Hashable:
        """Instances with the same key are interchangeable, no matter how their callers select instances."""
        metadata = frozenset(pair for pair in self.instance.metadata.items() if pair[0] not in _PROCESS_KEYS)
        return self.instance.cluster, self.instance.weight, metadata


def find_departures(seen: Sequence[Observation], *, is_overdue: bool, is_settled: bool) -> list[Instance]:
    """Return the instances to remove.

    Args:
        is_overdue: Whether the first stable instance was confirmed long enough ago for most others to follow.
        is_settled: Whether the initial sync has ended. Even a canary can take over the calls after that.
    """
    returned = [o for o in seen if o.is_confirmed]
    substitutes = [o for o in returned if o.is_stable or is_settled]
    has_reachable_peer = any(o.is_reachable for o in returned)
    has_reachable_stable = any(o.is_reachable and o.is_stable for o in seen)
    has_reachable_substitute = any(o.is_reachable for o in substitutes)
    confirmed = Counter(o.routing_key for o in returned)
    unconfirmed = Counter(o.routing_key for o in seen if not o.is_confirmed)

    def has_departed(o: Observation) -> bool:
        # An open port does not prove that calls succeed, so remove even a reachable instance if identical
        # peers can serve its calls at no more than twice their usual load.
        if confirmed[o.routing_key] >= unconfirmed[o.routing_key]:
            return True
        if not o.is_expected and (substitutes or is_settled):
            return True
        if o.is_reachable:
            return False
        # Fail over to a canary immediately only if this instance used to be reachable.
        if o.has_failed_twice and o.was_reachable and has_reachable_peer:
            return True
        # A NetworkPolicy usually blocks all of a service's stable providers or none of them.
        if o.has_failed_twice and has_reachable_stable:
            return True
        return is_overdue or (o.is_reachable is False and has_reachable_substitute)

    return [o.instance for o in seen if not o.is_confirmed and has_departed(o)]
