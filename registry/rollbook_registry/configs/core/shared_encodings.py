"""Caches the encoded forms of configurations, so that all readers of a version share one copy."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from rollbook_registry.configs.core.catalog import StoredConfig

MAX_CACHED_BYTES: Final = 16 * 1024 * 1024

_ENTRY_OVERHEAD_BYTES: Final = 1024


class SharedEncodings:
    """Keeps the most recently used encodings, up to ``MAX_CACHED_BYTES``.

    The cache never selects a version. A caller must first check the reader's permission and find its version,
    and an entry is used only for the very object from which it was encoded. Names, hashes, and version
    numbers would not be enough, because they can recur with a different data key or after a deletion.
    """

    def __init__(self) -> None:
        # Each entry refers to its version, so the ID in the key cannot be reused while the entry exists.
        self._entries: OrderedDict[tuple[int, Hashable], tuple[StoredConfig, bytes]] = OrderedDict()
        self.cached_bytes = 0

    def encode_once(self, config: StoredConfig, form: Hashable, encode: Callable[[], bytes]) -> bytes:
        """Return the result of ``encode``, which must depend only on ``config`` and ``form``."""
        key = id(config), form
        if key in self._entries:
            self._entries.move_to_end(key)
            return self._entries[key][1]
        data = encode()
        self._entries[key] = config, data
        self.cached_bytes += _measure_entry(config, data)
        while self.cached_bytes > MAX_CACHED_BYTES:
            self.cached_bytes -= _measure_entry(*self._entries.popitem(last=False)[1])
        return data


def _measure_entry(config: StoredConfig, data: bytes) -> int:
    return len(config.content) + len(data) + _ENTRY_OVERHEAD_BYTES
