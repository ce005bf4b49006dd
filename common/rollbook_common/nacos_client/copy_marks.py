"""Marks copied instances with their origin, and distinguishes copies from native instances.

An edit in the Nacos console saves all of an instance's metadata for its address, and Nacos applies it to any
instance that registers there later. The origin in the metadata can therefore outlive a copy. An edit does not
save the instance ID, so an exported copy also stores its origin in the ID and sets ``EXPORT_KEY`` in its
metadata. An instance that has this key but an ordinary ID has inherited an edit.

Imported copies and the copies of nacos-sync and of older bridges have only the origin in their metadata.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from rollbook.model.identifiers import MAX_ID_LENGTH
from rollbook_common.api.bridge_report import ORIGIN_KEY

if TYPE_CHECKING:
    from rollbook.model import Instance

NACOS_SYNC_KEYS: Final = frozenset({"destClusterId", "syncSource", "sync.instance.tag"})
EXPORT_KEY: Final = "rollbook.copy"
MARK_KEYS: Final = NACOS_SYNC_KEYS | {ORIGIN_KEY, EXPORT_KEY}

NACOS_METADATA_LIMIT: Final = 1024

_ID_SEPARATOR: Final = "#copy-from:"


def measure_metadata(instance: Instance) -> int:
    """Return the number of characters that count toward the metadata limit of Nacos."""
    return sum(len(key) + len(value) for key, value in instance.metadata.items())


def mark_export(copy: Instance) -> Instance:
    """Return the copy with its origin in the instance ID, and with ``EXPORT_KEY`` if the key fits."""
    instance_id = f"{copy.ip}#{copy.port}#{copy.cluster}{_ID_SEPARATOR}{copy.metadata[ORIGIN_KEY]}"
    metadata = copy.metadata | {EXPORT_KEY: "1"}
    if 0 <= NACOS_METADATA_LIMIT - measure_metadata(copy) <= len(EXPORT_KEY):
        metadata = copy.metadata  # the key must not cause Nacos to reject the copy
    return msgspec.structs.replace(copy, instance_id=instance_id[:MAX_ID_LENGTH], metadata=metadata)


def is_marked_export(instance: Instance) -> bool:
    return _ID_SEPARATOR in instance.instance_id


def has_leftover_edit(instance: Instance) -> bool:
    """Return whether an instance has inherited an edit that was made to a copy at its address."""
    return (
        EXPORT_KEY in instance.metadata
        and not is_marked_export(instance)
        # r-nacos replaces every ID with this form, so the ID cannot reveal an inherited edit.
        and instance.instance_id != f"{instance.ip}#{instance.port}"
    )


def find_bridge_origin(instance: Instance) -> str | None:
    """Return the origin of a copy that a bridge has made, or ``None`` for any other instance."""
    if is_marked_export(instance):
        if len(instance.instance_id) < MAX_ID_LENGTH:
            return instance.instance_id.partition(_ID_SEPARATOR)[2]
        return instance.metadata.get(ORIGIN_KEY, "")  # the ID was truncated
    origin = instance.metadata.get(ORIGIN_KEY)
    return None if origin is None or has_leftover_edit(instance) or is_nacos_sync_copy(instance) else origin


def is_nacos_sync_copy(instance: Instance) -> bool:
    return not NACOS_SYNC_KEYS.isdisjoint(instance.metadata) and not is_marked_export(instance)


def is_native(instance: Instance) -> bool:
    """Return whether an instance was registered directly instead of copied from another registry."""
    return find_bridge_origin(instance) is None and not is_nacos_sync_copy(instance)
