"""Caches the encoded forms of configurations, so that all readers of a version share one copy."""

import sys
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

from rollbook_registry.configs.core.catalog import StoredConfig

LARGE_CONTENT_BYTES: Final = 64 * 1024
"""Reads of larger content are throttled, and they wait while `MAX_UNSENT_CONFIG_BYTES` is exceeded."""

MAX_CACHED_BYTES: Final = 16 * 1024 * 1024
MAX_UNSENT_CONFIG_BYTES: Final = 32 * 1024 * 1024
"""The limit on the total size of unsent encodings across all connections, including their source content."""

_ENTRY_OVERHEAD_BYTES: Final = 1024


class _Entry(NamedTuple):
    config: StoredConfig | None  # This reference keeps the ID in the entry's key from being reused.
    data: bytes
    size: int

    def count_references(self) -> int:
        return sys.getrefcount(self.data)


_IDLE_REFERENCES: Final = _Entry(None, bytes(2), 0).count_references()


class SharedEncodings:
    """Keeps the encodings that are being sent, and the most recently used ones up to ``MAX_CACHED_BYTES``.

    The cache never selects a version. A caller must first check the reader's permission and find its version,
    and an entry is used only for the very object from which it was encoded. Names, hashes, and version
    numbers would not be enough, because they can recur with a different data key or after a deletion.

    An encoding can wait in a send queue of gRPC, TLS, or the event loop, and none of them reports when it has
    been sent. Adding up the sizes of those queues would not work either, because it would count a shared
    encoding once for each reader. The cache therefore checks an encoding's reference count, and treats it as
    unsent for as long as anything outside the cache refers to it.
    """

    def __init__(self) -> None:
        self._entries: OrderedDict[tuple[int, Hashable], _Entry] = OrderedDict()
        self.cached_bytes = 0
        self.allows_one_more = False
        """Whether the next large encoding is allowed even though `MAX_UNSENT_CONFIG_BYTES` is exceeded."""

    def encode_once(self, config: StoredConfig, form: Hashable, encode: Callable[[], bytes]) -> bytes | None:
        """Return the result of ``encode``, which must depend only on ``config`` and ``form``.

        Return ``None`` if a large encoding has to wait until `release_sent` has made room for it.
        """
        key = id(config), form
        if key in self._entries:
            self._entries.move_to_end(key)
            return self._entries[key].data
        if self.cached_bytes > MAX_UNSENT_CONFIG_BYTES and len(config.content) > LARGE_CONTENT_BYTES:
            if not self.allows_one_more:
                return None
            self.allows_one_more = False
        data = encode()
        size = len(config.content) + len(data) + _ENTRY_OVERHEAD_BYTES
        self._entries[key] = _Entry(config, data, size)
        self.cached_bytes += size
        self.release_sent()
        return data

    def release_sent(self) -> bool:
        """Evict encodings that have been sent, until the cache is within `MAX_CACHED_BYTES`.

        Return whether the remaining encodings still exceed `MAX_UNSENT_CONFIG_BYTES`.
        """
        for _ in range(len(self._entries)):
            if self.cached_bytes <= MAX_CACHED_BYTES:
                break
            key, entry = self._entries.popitem(last=False)
            if entry.count_references() > _IDLE_REFERENCES:
                self._entries[key] = entry
            else:
                self.cached_bytes -= entry.size
        return self.cached_bytes > MAX_UNSENT_CONFIG_BYTES
