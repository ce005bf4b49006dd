"""Counts the configurations that a client can read in each namespace.

Every list of namespaces depends on these counts, because a namespace that contains only configurations must
be shown to the clients that can read them, and to no one else.

Most grants cover a whole namespace, for which the catalog already keeps a count. Only grants that are limited
to certain groups or data IDs require a scan, so the results are cached until a configuration changes.
"""

from collections import Counter
from collections.abc import Collection
from typing import Final

from rollbook.patterns import WILDCARD, matches_wildcards
from rollbook_common.program.pacing import paced
from rollbook_registry.auth.core.config_access import READ, ConfigAccess
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.core.role_records import Grant
from rollbook_registry.configs.core.catalog import ConfigCatalog

MAX_CACHED_RESULTS: Final = 32
"""Each result can have an entry for every namespace, so the cache must stay small."""


class ReadableCounts:
    def __init__(self, catalog: ConfigCatalog, access: ConfigAccess) -> None:
        self._catalog = catalog
        self._access = access
        # Keyed by grants instead of by identity, so that a change to a role cannot leave a stale result.
        self._results: dict[frozenset[Grant], Counter[str]] = {}

    async def count(self, identity: ClientIdentity) -> Counter[str]:
        """Return the counts that are not zero. The result is shared, so do not modify it."""
        grants = frozenset(grant for grant, _ in self._access.list_grants(identity) if grant.allows(READ))
        if grants not in self._results and len(self._results) >= MAX_CACHED_RESULTS:
            self.invalidate()
        # Keep a reference to the current cache. If it is invalidated during the count, the stale result is
        # discarded along with it.
        results = self._results
        if grants not in results:
            results[grants] = await self._count_uncached(identity, grants)
        return results[grants]

    def invalidate(self) -> None:
        self._results = {}

    async def _count_uncached(self, identity: ClientIdentity, grants: Collection[Grant]) -> Counter[str]:
        catalog = self._catalog
        counts: Counter[str] = Counter()
        # The catalog's totals lack the configurations that are being reloaded.
        if not catalog.is_reloading and all(grant.group == grant.data_id == WILDCARD for grant in grants):
            async for namespace, count in paced(list(catalog.counts.items())):
                if any(matches_wildcards(grant.namespace, namespace) for grant in grants):
                    counts[namespace] = count
            return counts
        async for key in paced(catalog.list_keys()):
            if self._access.can_read(identity, key) and catalog.exists(key):
                counts[key.namespace] += 1
        return counts
