"""Reconstructs earlier versions of a configuration without stalling the event loop.

Each history entry is a diff against the next version, so restoring an old version rebuilds every version
after it. Small edits of a 1 MiB file leave thousands of entries, which take seconds to replay.
"""

from typing import Final

from rollbook_common.program.pacing import run_paced
from rollbook_registry.configs.core.catalog import ConfigCatalog, StoredConfig
from rollbook_registry.configs.core.records import HistoryKey
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue

MAX_UNQUEUED_BYTES: Final = 2 * 1024 * 1024
"""A request that rebuilds at most this much content takes a few milliseconds, so it skips the queue."""
_ENTRY_OVERHEAD: Final = 4096
"""The fixed cost of replaying an entry, expressed in bytes of content."""


class HistoryReader:
    """Restores earlier versions. Each reader has its own queue, so history reads cannot delay a rollback."""

    def __init__(self, catalog: ConfigCatalog) -> None:
        self._catalog = catalog
        self._queue = RequestQueue("requests for old versions")

    async def restore_version(self, key: HistoryKey) -> StoredConfig | None:
        """Return the same result as `ConfigCatalog.restore_version`, working in short steps.

        Raises:
            Problem: 429 ``limit_reached``, or the errors of `ConfigCatalog.restore_version`.
        """
        entries = self._catalog.list_entries_to_replay(key)
        if sum(entry.size + _ENTRY_OVERHEAD for entry in entries) <= MAX_UNQUEUED_BYTES:
            return self._catalog.restore_version(key)
        async with self._queue.take_turn():
            return await run_paced(self._catalog.restore_in_steps(key))
