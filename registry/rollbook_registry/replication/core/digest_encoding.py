"""Encodes lease records for digests, so that replicas of all versions compute the same digest."""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import msgspec

from rollbook.model import Entry
from rollbook_registry.naming.model.leases import EntryRecord, LeaseWrite

DIGESTED_FIELDS: Final[dict[type[msgspec.Struct], str]] = {
    Entry: "service ip port namespace group cluster weight enabled metadata instance_id owner ready probed "
    "alive beats_required ephemeral kubernetes",
    EntryRecord: "entry order since term epoch down proven silent",
    LeaseWrite: "id kind term n owner epoch synced attached whole put drop ended successor reason",
}
"""The fields that digests cover, which are those that every version knows.

Never add a field here. During a rolling upgrade, some replicas drop the fields that they do not know, so they
would compute a different digest for the same record.
"""


def make_digest_encoder(
    digested_fields: Mapping[type[msgspec.Struct], str],
) -> Callable[[msgspec.Struct], bytes]:
    # Sort map keys so that the order of metadata does not affect the digest.
    encode = msgspec.msgpack.Encoder(order="deterministic").encode
    later = {
        type_: _default_values(type_, excluded=names.split()) for type_, names in digested_fields.items()
    }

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
