"""Decides which ConfigMap can publish each configuration. This module performs no I/O.

A configuration belongs to the Kubernetes namespace of the ConfigMap that last published it, even after that
ConfigMap or the configuration has been deleted. The registry's history is the durable record of this. Within
that namespace, the configuration passes to another ConfigMap as soon as the current one no longer defines it.

A configuration moves to another namespace only through the transfer annotation. The annotation takes effect
only in the owner's namespace and in the operator's own, so Kubernetes RBAC determines who can use it, and a
copy of the ConfigMap in another namespace gains nothing from it.

Kustomize creates a new ConfigMap for each change, and leaves the earlier ones in place unless it prunes them.
Such ConfigMaps form a family, in which a new generation has the same effect as an edit of the previous one.
"""

import functools
import re
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from rollbook.model.configs import ConfigKey
from rollbook_operator.configs.core.config_map_parser import (
    TRANSFER_TO,
    MapSummary,
    ProblemList,
    compute_digest,
)
from rollbook_operator.core.config_source_field import PublishedConfig, parse_source
from rollbook_operator.core.resource_kinds import ResourceName

_GENERATED_SUFFIX: Final = re.compile(r"-[2456789bcdfghkmt]{10}$")
"""The hash that Kustomize appends to a name. It is hexadecimal, with five characters replaced."""


def find_family(name: ResourceName) -> ResourceName:
    """Return a name that all generations of a ConfigMap share. Any other ConfigMap keeps its own name."""
    return name._replace(name=_GENERATED_SUFFIX.sub("-*", name.name))


class ConfigOwners:
    """The labeled ConfigMaps, the configurations that they have published, and the owner of each.

    Attributes:
        admin_namespace: The Kubernetes namespace whose ConfigMaps can transfer any configuration.
        published: The configurations in the registry that were published from ConfigMaps.
        released: The published configurations that their ConfigMaps no longer define.
    """

    def __init__(self, admin_namespace: str) -> None:
        self.admin_namespace = admin_namespace
        self.maps: dict[ResourceName, MapSummary] = {}
        self.published: dict[ConfigKey, PublishedConfig] = {}
        self.released: set[ConfigKey] = set()
        self._transfers: dict[ResourceName, MapSummary] = {}
        self._last_sources: dict[ConfigKey, str] = {}
        """The owners of configurations that are no longer published.

        An entry is kept for as long as a ConfigMap defines the configuration. A waiting copy therefore does
        not take over when the registry purges the history or loses its data.
        """

    def set_map(self, name: ResourceName, summary: MapSummary | None) -> None:
        vars(self).pop("successors", None)
        self._transfers.pop(name, None)
        if summary is None:
            self.maps.pop(name, None)
            return
        self.maps[name] = summary
        if summary.transfer_to:
            self._transfers[name] = summary

    @functools.cached_property
    def successors(self) -> dict[ResourceName, MapSummary]:
        """For each superseded ConfigMap, the generation that has taken its place.

        Unrelated applications can generate ConfigMaps with the same name, such as ``config``. A ConfigMap is
        therefore superseded only by one that also defines at least one of its configurations.
        """
        successors = {}
        for family in _group_by_family(self.maps.values()).values():
            if len(family) == 1:
                continue
            family.sort(key=lambda each: (each.order[0], each.resource_version.zfill(20)), reverse=True)
            newest: dict[ConfigKey, MapSummary] = {}
            for summary in family:
                keys = summary.list_all_keys()
                # The keys of an unreadable ConfigMap are unknown, so any newer generation supersedes it.
                default = summary if summary.is_readable else family[0]
                successor = next((newest[key] for key in keys if key in newest), default)
                newest = dict.fromkeys(keys, successor) | newest
                if successor is not summary:
                    successors[summary.name] = successor
        return successors

    def list_current_maps(self) -> list[MapSummary]:
        return [summary for name, summary in self.maps.items() if name not in self.successors]

    def replace_published(self, published: dict[ConfigKey, PublishedConfig]) -> None:
        sources = self._last_sources | {key: config.source for key, config in self.published.items()}
        missing = sources.keys() - published.keys()
        self._last_sources = {key: sources[key] for key in _find_defined(missing, self.maps.values())}
        self.published = published

    def record_publication(self, key: ConfigKey, config: PublishedConfig) -> None:
        self.published[key] = config
        self.released.discard(key)
        self._last_sources.pop(key, None)

    def record_deletion(self, key: ConfigKey) -> None:
        self.remember_owner(key, self.published.pop(key).source)

    def remember_owner(self, key: ConfigKey, source: str) -> None:
        self._last_sources[key] = source

    def find_owner(self, key: ConfigKey) -> str:
        """Return the owner's source, or an empty string if only the registry's history can tell."""
        config = self.published.get(key)
        return config.source if config is not None else self._last_sources.get(key, "")

    def list_preconditions(self, key: ConfigKey, md5: str, *, overwrite: bool) -> tuple[str, ...]:
        """Return the MD5 digests that a write may replace, or an empty tuple if it may replace anything.

        Without the overwrite annotation, a ConfigMap takes over a configuration that no ConfigMap manages
        only if it does not exist (an empty digest) or already has the same content.
        """
        return () if overwrite or key in self.published else ("", md5)

    def digest_published(self, keys: Iterable[ConfigKey]) -> bytes:
        return compute_digest((key, self.published.get(key)) for key in keys)

    def update_released(self) -> bool:
        """Recompute ``released``, and return whether it has gained any configurations."""
        before, self.released = self.released, self._find_released()
        return not self.released <= before

    def _find_released(self) -> set[ConfigKey]:
        by_source: defaultdict[str, set[ConfigKey]] = defaultdict(set)
        for key, config in self.published.items():
            by_source[config.source].add(key)
        released: set[ConfigKey] = set()
        families = _group_by_family(self.list_current_maps())
        for source, keys in by_source.items():
            family = families.get(find_family(parse_source(source)), [])
            if all(summary.is_readable for summary in family):
                released |= keys - _find_defined(keys, family)
        return released

    def find_surplus(self) -> dict[ConfigKey, str]:
        """Return the source of each configuration that no ConfigMap in its owner's namespace defines."""
        by_namespace: defaultdict[str, set[ConfigKey]] = defaultdict(set)
        for key in self._find_released():
            by_namespace[parse_source(self.published[key].source).namespace].add(key)
        for summary in self.list_current_maps():
            if keys := by_namespace.get(summary.name.namespace):
                keys.difference_update(summary.list_valid_keys())
        return {key: self.published[key].source for keys in by_namespace.values() for key in keys}

    def find_claims(self, summary: MapSummary) -> MapClaims:
        current = (each for name, each in self._transfers.items() if name not in self.successors)
        transfers = (each for each in current if each.scope == summary.scope)
        return MapClaims(summary, self, sorted(transfers, key=lambda each: each.order))


def _group_by_family(maps: Iterable[MapSummary]) -> dict[ResourceName, list[MapSummary]]:
    families = defaultdict(list)
    for summary in maps:
        families[find_family(summary.name)].append(summary)
    return families


def _find_defined(keys: set[ConfigKey], maps: Iterable[MapSummary]) -> set[ConfigKey]:
    undefined = set(keys)
    for summary in maps:
        if not undefined:
            break
        undefined.difference_update(summary.list_all_keys())
    return keys - undefined


class MapClaims:
    """Checks the keys of one ConfigMap against their current owners.

    Args:
        transfers: The ConfigMaps that have the transfer annotation, oldest first.
    """

    def __init__(self, summary: MapSummary, owners: ConfigOwners, transfers: Iterable[MapSummary]) -> None:
        self._summary = summary
        self._owners = owners
        self._keys = summary.list_valid_keys()
        self._assigned: dict[ConfigKey, MapSummary] = {}
        """Transfers from the operator's namespace, which take precedence over all others."""
        self._given_away: dict[ConfigKey, MapSummary] = {}
        """Transfers out of this ConfigMap's namespace."""
        self._offers: defaultdict[str, set[ConfigKey]] = defaultdict(set)
        """Transfers into this ConfigMap's namespace, by the namespace that offers them."""
        own_namespace, wanted = summary.name.namespace, set(self._keys)
        for transfer in transfers:
            origin, is_incoming = transfer.name.namespace, transfer.transfer_to == own_namespace
            if origin == owners.admin_namespace:
                found = wanted.intersection(transfer.list_all_keys())
                self._assigned = dict.fromkeys(found, transfer) | self._assigned
            elif origin == own_namespace and not is_incoming:
                self._given_away |= dict.fromkeys(wanted.intersection(transfer.list_all_keys()), transfer)
            elif origin != own_namespace and is_incoming:
                self._offers[origin] |= wanted.intersection(transfer.list_all_keys())

    def resolve(self) -> tuple[list[ConfigKey], ProblemList]:
        """Return the keys that the ConfigMap can publish, and the conflicts of its other keys."""
        allowed, conflicts = [], ProblemList()
        for key in self._keys:
            if conflict := self.find_conflict(key):
                conflicts.add(f"{key.data_id}: {key} {conflict}")
            else:
                allowed.append(key)
        return allowed, conflicts

    def find_conflict(self, key: ConfigKey) -> str:
        """Explain why the ConfigMap cannot publish a configuration. Return an empty string if it can."""
        owners, own_namespace = self._owners, self._summary.name.namespace
        if successor := owners.successors.get(self._summary.name):
            return f"has passed to {successor.source}"
        source = owners.find_owner(key)
        if source == self._summary.source or find_family(parse_source(source)) == find_family(
            self._summary.name
        ):
            return ""
        if parse_source(source).namespace == own_namespace:
            is_taken = key in owners.published and key not in owners.released
            return f"is already published by {source}" if is_taken else ""
        if assignment := self._assigned.get(key):
            if assignment.transfer_to == own_namespace:
                return ""
            return f"is assigned to the Kubernetes namespace {assignment.transfer_to} by {assignment.source}"
        return self._check_transfer(key, source) if source else ""

    def _check_transfer(self, key: ConfigKey, source: str) -> str:
        owner_namespace = parse_source(source).namespace
        if key not in self._offers.get(owner_namespace, ()):
            return (
                f"is owned by {source} in another Kubernetes namespace; to transfer it, add the annotation "
                f"{TRANSFER_TO}={self._summary.name.namespace} to that ConfigMap, or to a labeled ConfigMap "
                f"with the same key in the namespace {owner_namespace} or {self._owners.admin_namespace}"
            )
        # Two namespaces that offer a configuration to each other would otherwise take turns forever.
        if transfer := self._given_away.get(key):
            return f"is owned by {source}; to take it over, remove {TRANSFER_TO} from {transfer.source}"
        return ""
