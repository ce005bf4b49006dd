"""An instance list at one point in time, with its filtered variants.

A snapshot's instances never change, so it can memoize its JSON encoding, which makes repeated lookups cheap.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from rollbook import balance
from rollbook.filters import NO_FILTER, InstanceFilter, estimate_filter_size
from rollbook.model import Instance, ServiceCount, ServiceList
from rollbook.service_view import ServiceView

MAX_CACHED_FILTERS: Final = 64
"""Maximum number of filtered variants to cache per instance list."""

UNCOUNTED_VARIANTS: Final = 4
"""The number of variants per list that are exempt from the memory limit that all services share.

Without the exemption, ordinary lookups of a large list would keep clearing the caches. These variants are
proportional in size to the list itself, and their filters still count toward the limit.
"""

_REFERENCES_BYTES: Final = 16  # per instance, which can be in both the eligible and the matching tuple


class InstanceCandidates(NamedTuple):
    """The instances that match a filter, and the subset of them that is eligible for traffic."""

    eligible: tuple[Instance, ...]
    matching: tuple[Instance, ...]


class ListSnapshot:
    """An instance list at one point in time. Its revision is assigned by the sidecar, not the registry.

    A variant is a value that is derived from the list and a filter, such as encoded JSON or a balancer.
    ``reserve`` is called with the approximate size in bytes of each variant before it is cached.
    """

    def __init__(
        self, view: ServiceView, revision: str, reserve: Callable[[int], None] = lambda _: None
    ) -> None:
        self._reserve = reserve
        self.service = view.service
        self.revision = revision
        self.settled = view.settled
        self.instances = view.instances
        self.protect_threshold = view.protect_threshold
        self.balancing = view.balancing
        self.proxy = view.proxy
        self._json_by_filter: dict[InstanceFilter, bytes] = {}
        self._candidates_by_filter: dict[InstanceFilter, InstanceCandidates] = {}

    def list_json(self, instance_filter: InstanceFilter = NO_FILTER) -> bytes:
        body = self._json_by_filter.get(instance_filter)
        if body is None:
            body = self._encode_service_list(instance_filter)
            self.cache_variant(
                self._json_by_filter, instance_filter, body, instance_filter=instance_filter, size=len(body)
            )
        return body

    def select_candidates(self, instance_filter: InstanceFilter = NO_FILTER) -> InstanceCandidates:
        candidates = self._candidates_by_filter.get(instance_filter)
        if candidates is None:
            matching = (
                self.instances
                if instance_filter == NO_FILTER
                else tuple(instance_filter.filter_instances(self.instances))
            )
            threshold = self.protect_threshold
            eligible = instance_filter.exclude_idle_subsets(
                balance.eligible(matching, threshold), self.instances, threshold, self.balancing.split
            )
            candidates = InstanceCandidates(eligible, matching)
            self.cache_variant(
                self._candidates_by_filter,
                instance_filter,
                candidates,
                instance_filter=instance_filter,
                size=_REFERENCES_BYTES * len(matching),
            )
        return candidates

    def cache_variant[K, V](
        self, entries: dict[K, V], key: K, value: V, *, instance_filter: InstanceFilter, size: int
    ) -> None:
        """Store a variant of ``size`` bytes in ``entries``, and count it toward the shared memory limit."""
        if len(entries) >= UNCOUNTED_VARIANTS:
            self._reserve(estimate_filter_size(instance_filter) + size)
        elif instance_filter != NO_FILTER:
            self._reserve(estimate_filter_size(instance_filter))
        if len(entries) >= MAX_CACHED_FILTERS:
            del entries[next(iter(entries))]
        entries[key] = value

    def clear_variants(self) -> None:
        self._json_by_filter.clear()
        self._candidates_by_filter.clear()

    def eligible_instances(self) -> tuple[Instance, ...]:
        return self.select_candidates().eligible

    def count_instances(self) -> ServiceCount:
        return ServiceCount.from_instances(self.service, self.instances)

    def _encode_service_list(self, instance_filter: InstanceFilter) -> bytes:
        namespace, group, name = self.service
        return msgspec.json.encode(
            ServiceList(
                namespace=namespace,
                group=group,
                service=name,
                revision=self.revision,
                settled=self.settled,
                instances=instance_filter.filter_instances(self.instances),
                protect_threshold=self.protect_threshold,
                protected=instance_filter.is_protection_reached(self.instances, self.protect_threshold),
            )
        )
