"""Detects and repairs divergence between replicas.

Replicas compare their state at three levels:

1. Positions. Every ping contains the sender's position in each stream, and a replica that is behind pulls the
   missing writes (see :mod:`~rollbook_registry.replication.core.anti_entropy`).
2. Leases. Replicas periodically exchange a digest of each origin's leases. If the digests differ at the same
   position, the copy is pulled again from its origin.
3. Instance lists. If all leases match and no transfer is in progress, the lists must match too. If they
   differ in two consecutive comparisons, the catalog is rebuilt from the leases.

The digest of a set of leases is the XOR of the xxh64 hashes of its records, so it can be updated
incrementally.
"""

from typing import Final

from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.replication.core.anti_entropy import AntiEntropy
from rollbook_registry.replication.core.membership import ReplicaPeer
from rollbook_registry.replication.core.messages import ContentDigest, StreamDigest
from rollbook_registry.replication.core.outbox import ClusterEvent, Outbox

MAX_MISMATCH_ROUNDS: Final = 2


class ContentComparison:
    def __init__(self, anti_entropy: AntiEntropy, *, boot: str, catalog: Catalog, outbox: Outbox) -> None:
        self._anti_entropy = anti_entropy
        self._boot = boot
        self._catalog = catalog
        self._record_event = outbox.record_cluster_event

    def make_digest(self) -> ContentDigest:
        return ContentDigest(
            boot=self._boot,
            streams=self._stream_digests(),
            visible=self._catalog.catalog_digest,
            calm=self._anti_entropy.is_quiescent,
        )

    def handle_digest(self, peer: ReplicaPeer, digest: ContentDigest, now: float) -> None:
        own = self._stream_digests()
        for origin, reported in digest.streams.items():
            known = own.get(origin)
            if known is None or known[:2] != reported[:2] or known.digest == reported.digest:
                continue
            self._record_event(ClusterEvent.DIVERGED, origin)
            if origin == peer.ordinal:
                self._anti_entropy.streams[origin].suspect = True
        comparable = (
            self._anti_entropy.is_quiescent
            and digest.calm
            and own == digest.streams
            and peer.pods_digest == self._catalog.pods.digest
        )
        if not comparable or digest.visible == self._catalog.catalog_digest:
            peer.mismatch_rounds = 0
        else:
            peer.mismatch_rounds += 1
            if peer.mismatch_rounds >= MAX_MISMATCH_ROUNDS:
                peer.mismatch_rounds = 0
                self._record_event(ClusterEvent.LISTS_DIVERGED, peer.ordinal)
                self._anti_entropy.rebuild_catalog(now)
        self._anti_entropy.pull_missing_writes(now)

    def _stream_digests(self) -> dict[int, StreamDigest]:
        return {s.origin: s.position_digest for s in self._anti_entropy.available_streams() if s.complete}
