"""Expresses a traffic split as weights, which is the only form that Nacos clients understand.

Clients often edit an instance by sending back what they looked up. A derived weight therefore comes with a
metadata entry from which the registered weight can be restored, even after the split has changed.
"""

from __future__ import annotations

import contextlib
import functools
from typing import TYPE_CHECKING, Final

import msgspec

from rollbook.model.identifiers import NO_PORT
from rollbook.model.limits import MAX_WEIGHT
from rollbook.model.traffic_split import compute_shares, find_subset

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from rollbook.model import Instance
    from rollbook.model.traffic_split import Subset

SPLIT_WEIGHT_KEY: Final = "rollbook.split.weight"
"""The metadata key whose value is ``REGISTERED:DERIVED``."""

_MIN_WEIGHT: Final = 0.01
"""The smallest positive weight in Nacos."""


class SplitWeights:
    """Derives the weights of one list. Pass all instances to `count` before you call `apply`.

    Both methods accept a list in parts, so that a large list does not block the event loop.
    """

    def __init__(self, split: Sequence[Subset], *, protected: bool) -> None:
        self._split = split
        self._protected = protected
        self._weights: list[list[float]] = [[] for _ in range(len(split) + 1)]
        self._subset_of: dict[str, int] = {}

    def count(self, instances: Iterable[Instance]) -> None:
        for i in instances:
            if (i.healthy or self._protected) and i.weight > 0 and i.port != NO_PORT:
                n = self._subset_of[i.key] = find_subset(self._split, i)
                self._weights[n].append(i.weight)

    def apply(self, instances: Iterable[Instance]) -> list[Instance]:
        return [self._derive(i) if i.key in self._subset_of else i for i in instances]

    @functools.cached_property
    def _totals(self) -> list[tuple[float, float]]:
        """The registered and the derived total weight of each subset.

        Derived weights are as large as possible, because the Go client truncates them to integers.
        """
        shares = compute_shares(self._split, list(map(bool, self._weights)))
        subsets = list(zip(self._weights, shares, strict=True))
        largest = max(max(weights) / sum(weights) * share for weights, share in subsets if weights)
        return [(sum(weights), share / largest * MAX_WEIGHT) for weights, share in subsets]

    def _derive(self, instance: Instance) -> Instance:
        registered, derived = self._totals[self._subset_of[instance.key]]
        weight = derived and max(round(instance.weight / registered * derived, 2), _MIN_WEIGHT)
        metadata = instance.metadata | {SPLIT_WEIGHT_KEY: f"{instance.weight}:{weight}"}
        return msgspec.structs.replace(instance, weight=weight, metadata=metadata)


def restore_weight(weight: float, metadata: dict[str, str]) -> tuple[float, dict[str, str]]:
    """Undo `SplitWeights` for an instance that a client has sent back. A weight that it changed is kept."""
    if SPLIT_WEIGHT_KEY in metadata:
        metadata = metadata.copy()
        with contextlib.suppress(ValueError):
            registered, derived = map(float, metadata.pop(SPLIT_WEIGHT_KEY).split(":"))
            if weight == derived and 0 < registered <= MAX_WEIGHT:
                weight = registered
    return weight, metadata
