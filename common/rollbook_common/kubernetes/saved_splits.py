"""The format in which the operator saves the ServicePolicies that declare a traffic split.

The registry mounts the ConfigMap that holds them, so it knows the splits even if it starts without its
records. Otherwise, a canary would receive a full share until the operator had applied its policy again.
"""

from typing import Final

import msgspec

from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import RESOURCE_METADATA_KEY, ServiceSettings

SPLITS_KEY: Final = "splits.json"


def encode_splits(records: dict[ServiceKey, ServiceSettings]) -> str:
    """Encode the policies that declare a split. Their own metadata is omitted, because it can be large."""
    splits = [
        (key, msgspec.structs.replace(s, metadata={RESOURCE_METADATA_KEY: s.metadata[RESOURCE_METADATA_KEY]}))
        for key, s in sorted(records.items())
        if RESOURCE_METADATA_KEY in s.metadata and s.balancing and s.balancing.split
    ]
    return msgspec.json.encode(splits).decode()


def decode_splits(data: bytes) -> dict[ServiceKey, ServiceSettings]:
    return dict(msgspec.json.decode(data, type=list[tuple[ServiceKey, ServiceSettings]]))
