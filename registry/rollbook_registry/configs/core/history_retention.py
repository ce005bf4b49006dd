"""Decides how long earlier versions and deleted configurations are retained.

History entries expire by age and by size, oldest first. A deleted configuration keeps its history for
`DELETED_KEPT` seconds, unless its space is needed earlier to stay within ``--max-config-bytes``. The writer
applies these rules when it publishes a configuration and in a periodic cleanup.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from rollbook_registry.configs.core.records import ConfigRecord, HistoryKey, HistoryRecord, VersionKey
from rollbook_registry.configs.core.size_accounting import measure_entry

MIN_HISTORY_VERSIONS: Final = 30
MIN_HISTORY_AGE: Final = 30 * 86_400.0
"""Retention in seconds. The newest `MIN_HISTORY_VERSIONS` versions do not expire with age."""
MAX_HISTORY_BYTES: Final = 2 * 1024 * 1024
"""Limit on the stored size of one history. The oldest versions are dropped first, but three always remain."""
ALWAYS_KEPT_VERSIONS: Final = 3

DELETED_KEPT: Final = 30 * 86_400.0
"""Seconds for which the history of a deleted configuration is retained."""


def find_expired_entries(
    key: VersionKey, history: Mapping[int, HistoryRecord], *, size: int, now: float
) -> list[HistoryKey]:
    """Return the entries that exceed the retention limits, oldest first.

    Args:
        history: The entries by version number, oldest first.
        size: The total size of the entries, in bytes.
    """
    expired = []
    left = len(history)
    for number, entry in history.items():
        is_old = left > MIN_HISTORY_VERSIONS and now - entry.replaced_at > MIN_HISTORY_AGE
        if left <= ALWAYS_KEPT_VERSIONS or not (is_old or size > MAX_HISTORY_BYTES):
            break
        expired.append(HistoryKey(key.config, key.gray, number))
        left -= 1
        size -= measure_entry(key.config, entry)
    return expired


def find_expired_deletions(
    deleted: Iterable[tuple[VersionKey, ConfigRecord]], now: float
) -> list[tuple[VersionKey, ConfigRecord]]:
    return [(key, record) for key, record in deleted if record.changed_at < now - DELETED_KEPT]


def select_deleted_to_purge(
    deleted: Iterable[tuple[VersionKey, ConfigRecord]],
    size: int,
    *,
    measure: Callable[[VersionKey, ConfigRecord], int],
) -> list[tuple[VersionKey, ConfigRecord]]:
    """Choose deleted versions, oldest first, whose removal would free at least ``size`` bytes.

    Return an empty list if removing every deleted version would not free enough.
    """
    removable = []
    for key, record in sorted(deleted, key=lambda item: item[1].changed_at):
        removable.append((key, record))
        size -= measure(key, record)
        if size <= 0:
            return removable
    return []
