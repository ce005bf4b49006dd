"""Space beyond ``--max-config-bytes`` that is reserved for restoring earlier content.

A rollback adds a version, so it needs space like any other publish. It is recognized by its content, because
Nacos clients, ConfigMaps, and rollouts roll back by publishing the earlier content again.
"""

from collections.abc import Iterable
from typing import Final

from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.records import PROPOSAL, ConfigChange, ConfigRecord, VersionKey
from rollbook_registry.storage.core.record_kind import RecordChange

RESERVE_SHARE: Final = 0.1
MIN_RESERVE_BYTES: Final = 8 * 1024 * 1024
"""Enough for a staged rollout of the largest ConfigMap, including its gray releases and history."""


def find_rollback_reserve(catalog: ConfigCatalog, changes: Iterable[RecordChange], max_bytes: int) -> int:
    """Return the number of bytes by which the changes can exceed the limit.

    If a batch restores at least one configuration, the whole batch can use the reserve. Reverting a ConfigMap
    can also bring back a deleted key, and that change may not be recognizable as a rollback, because a full
    registry purges the history of deleted keys first.
    """
    for change in changes:
        if isinstance(change, ConfigChange) and _is_rollback(catalog, change.key, change.record):
            return max(MIN_RESERVE_BYTES, int(max_bytes * RESERVE_SHARE))
    return 0


def _is_rollback(catalog: ConfigCatalog, key: VersionKey, record: ConfigRecord | None) -> bool:
    current = catalog.find_record(key)
    # A change to the state of a rollout rewrites the record without creating a version.
    if record is None or record.is_deleted or (current is not None and current.version == record.version):
        return False
    if key.gray == PROPOSAL:
        return False
    if record.restored_version:
        return True
    served: list[ConfigRecord | None] = []
    if current is None or current.md5 != record.md5:
        served += catalog.history(key)
    regular = VersionKey(key.config)
    if key != regular:
        # A rollout that restores a regular version can use the reserve at every step, not only the first.
        served += [catalog.find_record(regular), *catalog.history(regular)]
    return any(earlier is not None and earlier.md5 == record.md5 for earlier in served)
