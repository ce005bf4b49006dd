"""Filters an instance list by the ``cluster``, ``healthy`` and ``selector`` query parameters."""

import sys
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from rollbook.errors import Problem
from rollbook.model import Instance, is_protected
from rollbook.model.identifiers import MAX_CLUSTER_LENGTH, check_cluster
from rollbook.model.protect_threshold import eligible
from rollbook.model.traffic_split import Subset, exclude_idle_subsets
from rollbook.selector import MATCH_ALL, Selector

MAX_FILTER_CLUSTERS: Final = 32


class InstanceFilter(NamedTuple):
    """Conditions that an instance must all meet. A condition of ``None`` matches every instance.

    Filters are hashable so that they can be used as cache keys.
    """

    clusters: frozenset[str] | None = None
    healthy: bool | None = None
    selector: Selector = MATCH_ALL

    def filter_instances(self, instances: Iterable[Instance]) -> list[Instance]:
        clusters, healthy, selector = self
        return [
            i
            for i in instances
            if (clusters is None or i.cluster in clusters)
            and (healthy is None or i.healthy is healthy)
            and (not selector.terms or selector.matches_metadata(i.metadata))
        ]

    def exclude_idle_subsets(
        self,
        candidates: tuple[Instance, ...],
        instances: Sequence[Instance],
        threshold: float | None,
        split: Sequence[Subset] | None,
    ) -> tuple[Instance, ...]:
        """Remove the candidates in subsets at 0% if another subset can serve in any instance cluster.

        The selector still applies, so a caller can use it to test a subset at 0%.
        """
        if not split:
            return candidates
        selected = self._replace(clusters=None).filter_instances(instances)
        return exclude_idle_subsets(split, candidates, (*candidates, *eligible(selected, threshold)))

    def is_protection_reached(self, instances: Iterable[Instance], threshold: float | None) -> bool:
        """Return whether the instances that match this filter have reached the protection threshold.

        The filter's ``healthy`` condition is ignored, because it would distort that fraction.
        """
        if threshold is None:
            return False
        return is_protected(self._replace(healthy=None).filter_instances(instances), threshold)


NO_FILTER: Final = InstanceFilter()


def estimate_filter_size(instance_filter: InstanceFilter) -> int:
    """Return the approximate memory, in bytes, that a cache needs to keep a filter as a key."""
    sets = [instance_filter.clusters or frozenset()]
    size = 0
    for term in instance_filter.selector.terms:
        sets.append(term.values)
        size += sys.getsizeof(term) + sys.getsizeof(term.key)
    for names in sets:
        size += sys.getsizeof(names) + sum(map(sys.getsizeof, names))
    return size


def parse_cluster_names(text: str, field: str = "cluster") -> frozenset[str]:
    """Parse a comma-separated list of instance cluster names."""
    # Skip splitting if the input is too long to be a valid list.
    parts = (
        text.split(",", MAX_FILTER_CLUSTERS)
        if len(text) <= MAX_FILTER_CLUSTERS * (MAX_CLUSTER_LENGTH + 1)
        else []
    )
    if not 1 <= len(parts) <= MAX_FILTER_CLUSTERS:
        accepted = f"a comma-separated list of up to {MAX_FILTER_CLUSTERS} clusters"
        raise Problem("bad_value", f"{field} is too long: must be {accepted}", field=field, accepted=accepted)
    return frozenset(check_cluster(part, field) for part in parts)
