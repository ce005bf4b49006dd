"""Caches the encoded forms of configurations, so that all readers of a version share one copy."""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Final

from rollbook_registry.configs.core.catalog import StoredConfig

LARGE_CONTENT_BYTES: Final = 64 * 1024
"""Reads of larger content are throttled."""

MAX_CACHED_BYTES: Final = 16 * 1024 * 1024

_ENTRY_OVERHEAD_BYTES: Final = 1024


class SharedEncodings:
    """Keeps the most recently used encodings, up to ``MAX_CACHED_BYTES``.

    The cache never selects a version. A caller must first check the reader's permission and find its version,
    and an entry is used only for the very object from which it was encoded. Names, hashes, and version
    numbers would not be enough, because they can recur with a different data key or after a deletion.
    """

    def __init__(self) -> None:
        # Each entry refers to its configuration, which keeps the ID in its key from being reused.
        self._entries: OrderedDict[tuple[int, Hashable], tuple[StoredConfig, bytes, int]] = OrderedDict()
        self.cached_bytes = 0

    def encode_once(self, config: StoredConfig, form: Hashable, encode: Callable[[], bytes]) -> bytes:
        """Return the result of ``encode``, which must depend only on ``config`` and ``form``."""
        key = id(config), form
        if key in self._entries:
            self._entries.move_to_end(key)
            return self._entries[key][1]
        data = encode()
        size = len(config.content) + len(data) + _ENTRY_OVERHEAD_BYTES
        self._entries[key] = config, data, size
        self.cached_bytes += size
        while self.cached_bytes > MAX_CACHED_BYTES:
            _, (_, _, evicted_size) = self._entries.popitem(last=False)
            self.cached_bytes -= evicted_size
        return data
