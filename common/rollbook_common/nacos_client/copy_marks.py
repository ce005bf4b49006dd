"""Marks copied instances with their origin, and distinguishes copies from native instances.

An edit of an instance usually saves all of its metadata for its address, and both Nacos and Rollbook apply it
to any instance that registers there later. The origin in the metadata can therefore outlive a copy. An edit
never saves the instance ID, so **the ID decides whether an instance is a copy**, in both directions. A copy
also has a metadata key that announces such an ID. An instance that has this key but an ordinary ID has
inherited an edit.

A copy can also have only the origin in its metadata. This is true of the copies of nacos-sync, and of a copy
that has no room for the key on a server that replaces IDs.
"""

from typing import Final, NamedTuple

import msgspec

from rollbook.model import Instance
from rollbook.model.identifiers import MAX_HOST_LENGTH, MAX_ID_LENGTH
from rollbook.model.limits import MAX_METADATA_BYTES, MAX_METADATA_PAIRS
from rollbook_common.api.bridge_report import ORIGIN_KEY


class _Mark(NamedTuple):
    key: str
    id_separator: str


# The marks differ because bridges on both sides of a pair must tell their copies from each other's.
_EXPORT: Final = _Mark("rollbook.copy", "#copy-from:")
_IMPORT: Final = _Mark("rollbook.import", "#import-from:")

EXPORT_KEY: Final = _EXPORT.key
IMPORT_KEY: Final = _IMPORT.key
NACOS_SYNC_KEYS: Final = frozenset({"destClusterId", "syncSource", "sync.instance.tag"})
MARK_KEYS: Final = NACOS_SYNC_KEYS | {ORIGIN_KEY, EXPORT_KEY, IMPORT_KEY}

NACOS_METADATA_LIMIT: Final = 1024


def measure_metadata(instance: Instance) -> int:
    """Return the number of characters that count toward the metadata limit of Nacos."""
    return sum(len(key) + len(value) for key, value in instance.metadata.items())


def mark_export(copy: Instance) -> Instance:
    return _mark(copy, _EXPORT, room=NACOS_METADATA_LIMIT - measure_metadata(copy))


def mark_import(copy: Instance) -> Instance:
    size = sum(len(key.encode()) + len(value.encode()) for key, value in copy.metadata.items())
    is_full = len(copy.metadata) == MAX_METADATA_PAIRS
    return _mark(copy, _IMPORT, room=0 if is_full else MAX_METADATA_BYTES - size)


def _mark(copy: Instance, mark: _Mark, *, room: int) -> Instance:
    """Put the origin into the ID, and add the key unless that would cause the copy to be rejected."""
    instance_id = f"{copy.ip}#{copy.port}#{copy.cluster}{mark.id_separator}{copy.metadata[ORIGIN_KEY]}"
    metadata = copy.metadata if 0 <= room <= len(mark.key) else copy.metadata | {mark.key: "1"}
    return msgspec.structs.replace(copy, instance_id=instance_id[:MAX_ID_LENGTH], metadata=metadata)


def is_marked_export(instance: Instance) -> bool:
    return _EXPORT.id_separator in instance.instance_id


def _read_origin_from_id(instance: Instance) -> str | None:
    for mark in _EXPORT, _IMPORT:
        if mark.id_separator in instance.instance_id:
            if len(instance.instance_id) < MAX_ID_LENGTH:
                return instance.instance_id.partition(mark.id_separator)[2]
            return instance.metadata.get(ORIGIN_KEY, "")  # the ID was truncated
    return None


def has_leftover_edit(instance: Instance) -> bool:
    """Return whether an instance has inherited an edit that was made to a copy at its address."""
    return (
        (EXPORT_KEY in instance.metadata or IMPORT_KEY in instance.metadata)
        and _read_origin_from_id(instance) is None
        # r-nacos replaces every ID with this form, so the ID cannot reveal an inherited edit.
        and instance.instance_id != f"{instance.ip}#{instance.port}"
    )


def find_bridge_origin(instance: Instance) -> str | None:
    """Return the origin of a copy that a bridge has made, or ``None`` for any other instance."""
    origin = _read_origin_from_id(instance)
    if origin is not None:
        return origin
    origin = instance.metadata.get(ORIGIN_KEY)
    return None if origin is None or has_leftover_edit(instance) or is_nacos_sync_copy(instance) else origin


def get_origin(instance: Instance) -> str:
    """Return the registry that an instance was copied from, for display, or an empty string."""
    return "" if has_leftover_edit(instance) else instance.metadata.get(ORIGIN_KEY, "")[:MAX_HOST_LENGTH]


def is_nacos_sync_copy(instance: Instance) -> bool:
    return not NACOS_SYNC_KEYS.isdisjoint(instance.metadata) and _read_origin_from_id(instance) is None


def is_native(instance: Instance) -> bool:
    """Return whether an instance was registered directly instead of copied from another registry."""
    return find_bridge_origin(instance) is None and not is_nacos_sync_copy(instance)
