"""Reconstructs earlier versions of a configuration without stalling the event loop.

Each history entry is a diff against the next version, so restoring an old version rebuilds every version
after it. Small edits of a 1 MiB file leave thousands of entries, which take seconds to replay.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

from rollbook.errors import Problem
from rollbook.model.configs import compute_md5
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import VersionKey, restore_content
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue

if TYPE_CHECKING:
    from rollbook_registry.configs.core.catalog import ConfigCatalog
    from rollbook_registry.configs.core.records import HistoryKey, HistoryRecord

BYTES_PER_STEP: Final = 2 * 1024 * 1024
"""How much content to rebuild before other tasks can run. This takes a few milliseconds."""
_ENTRY_OVERHEAD: Final = 4096
"""The fixed cost of replaying an entry, expressed in bytes of content."""


class HistoryReader:
    """Each reader has its own queue, so clients that read old versions cannot delay a rollback."""

    def __init__(self, catalog: ConfigCatalog) -> None:
        self._catalog = catalog
        self._queue = RequestQueue("requests for old versions")

    async def restore_version(self, key: HistoryKey) -> StoredConfig | None:
        """Return the same result as `ConfigCatalog.restore_version`, working in short steps.

        Raises:
            Problem: 429 ``limit_reached``, or the errors of `ConfigCatalog.restore_version`.
        """
        if sum(entry.size + _ENTRY_OVERHEAD for entry in self._list_entries(key)) <= BYTES_PER_STEP:
            return self._catalog.restore_version(key)
        async with self._queue.take_turn():
            return await self._replay(key)

    def _list_entries(self, key: HistoryKey) -> list[HistoryRecord]:
        history = self._catalog.history(VersionKey(key.config, key.gray))
        return [entry for entry in history if entry.version >= key.version]

    async def _replay(self, key: HistoryKey) -> StoredConfig | None:
        # Read the entries and the current content together. They are immutable, so writes during the replay
        # do not affect the result.
        entries = self._list_entries(key)
        if not entries or entries[-1].version != key.version or entries[-1].is_deleted:
            return None
        version_key = VersionKey(key.config, key.gray)
        content, work = b"", 0
        # A rollback must remain possible if the current content is unreadable.
        with contextlib.suppress(Problem):
            if (current := self._catalog.find_version(version_key)) is not None:
                content = current.content
        for entry in entries:
            try:
                content = b"" if entry.is_deleted else restore_content(entry, content)
            except Problem:
                content = b""  # keep going: older versions may not depend on this content
            work += entry.size + _ENTRY_OVERHEAD
            if work >= BYTES_PER_STEP:
                work = 0
                await asyncio.sleep(0)
        if compute_md5(content) != entries[-1].md5:
            raise Problem("internal", f"the stored content of version {key.version} is corrupted")
        return StoredConfig(version_key, entries[-1], content)
