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

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from rollbook.model import Entry
from rollbook_registry.naming.leases import EntryRecord, LeaseWrite
from rollbook_registry.replication.core.messages import ContentDigest, StreamDigest
from rollbook_registry.replication.core.outbox import ClusterEvent

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from rollbook_registry.naming.catalog import Catalog
    from rollbook_registry.replication.core.anti_entropy import AntiEntropy
    from rollbook_registry.replication.core.membership import ReplicaPeer
    from rollbook_registry.replication.core.outbox import Outbox

MAX_MISMATCH_ROUNDS: Final = 2

DIGESTED_FIELDS: Final[dict[type[msgspec.Struct], str]] = {
    Entry: "service ip port namespace group cluster weight enabled metadata instance_id owner ready probed "
    "alive beats_required ephemeral kubernetes",
    EntryRecord: "entry order since term epoch down proven silent",
    LeaseWrite: "id kind term n owner epoch synced attached whole put drop ended successor reason",
}
"""The fields that digests cover, which are those that every version knows.

Never add a field here. An older replica drops fields that it does not know, so it would compute a different
digest for the same record.
"""


def make_digest_encoder(
    digested_fields: Mapping[type[msgspec.Struct], str],
) -> Callable[[msgspec.Struct], bytes]:
    # Sort map keys so that the order of metadata does not affect the digest.
    encode = msgspec.msgpack.Encoder(order="deterministic").encode
    later = {
        type_: _default_values(type_, excluded=names.split()) for type_, names in digested_fields.items()
    }
    if not any(later.values()):
        return encode

    def encode_digested(record: msgspec.Struct) -> bytes:
        known = msgspec.structs.replace(record, **later[type(record)])
        if isinstance(known, EntryRecord):
            known = msgspec.structs.replace(known, entry=msgspec.structs.replace(known.entry, **later[Entry]))
        return encode(known)

    return encode_digested


def _default_values(type_: type[msgspec.Struct], *, excluded: Collection[str]) -> dict[str, Any]:
    return {
        field.name: field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        for field in msgspec.structs.fields(type_)
        if field.name not in excluded
    }


encode_for_digest: Final = make_digest_encoder(DIGESTED_FIELDS)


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
