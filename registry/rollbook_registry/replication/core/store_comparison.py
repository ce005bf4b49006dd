"""Detects a replica that uses a different store from its peers, and decides which side leaves service.

Replicas compare both the installation ID and the location (the etcd cluster ID and prefix). The installation
ID alone is not enough, because the old store keeps it after a move. The location alone is not enough either,
because separate etcd servers with the same settings have the same cluster ID.
"""

from collections import Counter
from collections.abc import Collection
from typing import Final

from rollbook_registry.replication.core.messages import StoreReport
from rollbook_registry.storage.core.interface import StorePosition

GRACE_PERIOD: Final = 10.0
"""Seconds for which a mismatch is tolerated, because running replicas notice a restore at different times."""


class StoreComparison:
    """Decides whether this replica must leave service because its peers use a different store.

    The side that has records stays in service. Ties go to the larger side, and then to the side that has
    previously seen a peer with the same store. If two new replicas are still tied, both stay out of service.
    """

    def __init__(self) -> None:
        self.has_agreed = False
        self._differs_since: float | None = None

    def must_yield(self, own: StorePosition | None, reports: Collection[StoreReport], now: float) -> bool:
        if own is None:
            return any(report.has_records for report in reports)  # This replica does not use etcd at all.
        reports = [report for report in reports if report.cluster or report.prefix or report.has_records]
        others = [report for report in reports if self._uses_other_store(own, report)]
        same = [report for report in reports if report not in others]
        # Two replicas with the same misconfiguration also match each other. Record the agreement only if no
        # peer uses another store, or if this store has records.
        if own.cluster and (not others or own.has_records) and any(r.cluster == own.cluster for r in same):
            self.has_agreed = True

        own_rank = own.has_records, 1 + len(same), self.has_agreed
        sizes = Counter(map(_locate_store, others))
        ranks = [(report.has_records, sizes[_locate_store(report)], report.has_agreed) for report in others]
        if not any(rank > own_rank or (rank == own_rank and not self.has_agreed) for rank in ranks):
            self._differs_since = None
            return False
        if self._differs_since is None:
            self._differs_since = now
        return not self.has_agreed or now - self._differs_since >= GRACE_PERIOD

    def _uses_other_store(self, own: StorePosition, peer: StoreReport) -> bool:
        if peer.prefix and peer.prefix != own.prefix:
            return True
        if not _is_current(own) or peer.is_lost:
            return False  # `StoreLag` handles a replica that cannot compare its records with etcd.
        if not _is_current(peer):
            # The peer's records may have been deleted from etcd since it last synced, but a new, empty
            # replica cannot assume so.
            return peer.has_records and not own.has_records and not self.has_agreed
        if peer.cluster != own.cluster or peer.has_records != own.has_records:
            return True
        has_identities = bool(own.installations and peer.installations)
        return has_identities and set(own.installations).isdisjoint(peer.installations)


def _is_current(store: StorePosition | StoreReport) -> bool:
    return bool(store.cluster) and not store.failure


def _locate_store(report: StoreReport) -> tuple[object, ...]:
    return report.prefix, report.cluster, report.installations[:1]
