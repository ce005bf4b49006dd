"""Counts the configurations that a client can read in each namespace.

Every list of namespaces depends on these counts, because a namespace that contains only configurations must
be shown to the clients that can read them, and to no one else.

Most grants cover a whole namespace, for which the catalog already keeps a count. Only grants that are limited
to certain groups or data IDs require a scan, so the results are cached until a configuration changes.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from rollbook.patterns import WILDCARD, matches_wildcards
from rollbook_registry.auth.config_access import READ

if TYPE_CHECKING:
    from collections.abc import Collection

    from rollbook_registry.auth.config_access import ConfigAccess
    from rollbook_registry.auth.identity import ClientIdentity
    from rollbook_registry.configs.catalog import ConfigCatalog
    from rollbook_registry.records.roles import Grant

MAX_CACHED_RESULTS: Final = 32
"""Each result can have an entry for every namespace, so the cache must stay small."""


class ReadableCounts:
    def __init__(self, catalog: ConfigCatalog, access: ConfigAccess) -> None:
        self._catalog = catalog
        self._access = access
        # Keyed by grants instead of by identity, so that a change to a role cannot leave a stale result.
        self._results: dict[frozenset[Grant], Counter[str]] = {}

    def count(self, identity: ClientIdentity) -> Counter[str]:
        """Return the counts that are not zero. The result is shared, so do not modify it."""
        grants = frozenset(grant for grant, _ in self._access.list_grants(identity) if grant.allows(READ))
        if grants not in self._results:
            if len(self._results) >= MAX_CACHED_RESULTS:
                self.invalidate()
            self._results[grants] = self._count_uncached(identity, grants)
        return self._results[grants]

    def invalidate(self) -> None:
        self._results.clear()

    def _count_uncached(self, identity: ClientIdentity, grants: Collection[Grant]) -> Counter[str]:
        catalog = self._catalog
        whole = self._match_namespaces({g.namespace for g in grants if g.group == g.data_id == WILDCARD})
        counts = Counter({namespace: catalog.counts[namespace] for namespace in whole})
        if partial := self._match_namespaces({grant.namespace for grant in grants}) - whole:
            keys = {key.config for key in catalog.iter_version_keys() if key.config.namespace in partial}
            counts.update(
                key.namespace
                for key in keys
                if self._access.can_read(identity, key) and catalog.has_config(key)
            )
        return counts

    def _match_namespaces(self, patterns: set[str]) -> set[str]:
        wild = [pattern for pattern in patterns if WILDCARD in pattern]
        return {
            namespace
            for namespace, count in self._catalog.counts.items()
            if count and (namespace in patterns or any(matches_wildcards(each, namespace) for each in wild))
        }
