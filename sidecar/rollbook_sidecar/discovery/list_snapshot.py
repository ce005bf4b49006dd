"""An instance list at one point in time, with its filtered variants.

A snapshot's instances never change, so it can memoize its JSON encoding, which makes repeated lookups cheap.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

import msgspec

from rollbook import balance
from rollbook.filters import NO_FILTER, InstanceFilter
from rollbook.model import ServiceCount, ServiceList

if TYPE_CHECKING:
    from rollbook.model import Instance
    from rollbook.service_view import ServiceView

MAX_CACHED_FILTERS: Final = 64
"""Maximum number of filtered variants to cache per instance list."""

K = TypeVar("K")
V = TypeVar("V")


class InstanceCandidates(NamedTuple):
    """The instances that match a filter, and the subset of them that is eligible for traffic."""

    eligible: tuple[Instance, ...]
    matching: tuple[Instance, ...]


class ListSnapshot:
    """An instance list at one point in time. Its revision is assigned by the sidecar, not the registry."""

    def __init__(self, view: ServiceView, revision: str) -> None:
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
            _store_bounded(self._json_by_filter, instance_filter, body)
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
            _store_bounded(self._candidates_by_filter, instance_filter, candidates)
        return candidates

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


def _store_bounded(entries: dict[K, V], key: K, value: V) -> None:
    if len(entries) >= MAX_CACHED_FILTERS:
        del entries[next(iter(entries))]
    entries[key] = value
