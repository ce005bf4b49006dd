"""How much the metadata of instances, overrides, and services counts toward the metadata quotas."""

from typing import Final

from rollbook.model.records import ServiceSettings
from rollbook_registry.naming.model.record_kinds import Override

METADATA_PAIR_BYTES: Final = 128
"""Memory overhead of a metadata pair, in addition to its key and value."""

WIDE_CHARACTER_BYTES: Final = 5
"""Memory per character of a string that is not ASCII.

A single emoji makes Python store every character in four bytes, and serializing the string adds a UTF-8 copy.
"""


def metadata_size(metadata: dict[str, str]) -> int:
    """Estimate the memory used by the metadata, in bytes."""
    size = METADATA_PAIR_BYTES * len(metadata)
    for name, value in metadata.items():  # a loop is faster than sum() for a few pairs
        size += len(name) if name.isascii() else WIDE_CHARACTER_BYTES * len(name)
        size += len(value) if value.isascii() else WIDE_CHARACTER_BYTES * len(value)
    return size


def override_size(override: Override | None) -> int:
    return 0 if override is None else metadata_size(override.metadata)


def settings_size(settings: ServiceSettings | None) -> int:
    if settings is None:
        return 0
    clusters = settings.clusters.values()
    return metadata_size(settings.metadata) + sum(metadata_size(one.metadata) for one in clusters)
