"""A consistent view of the SQLite database that is read in pages while writes continue.

The database has a single connection, so a reader cannot hold its own transaction. Instead, each write first
saves the values that it replaces, provided that the reader has not passed their keys yet. Unlike a read
transaction, this also keeps a slow reader from making the write-ahead log grow.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from rollbook_registry.storage.core.interface import KeyChange

MAX_SAVED_BYTES: Final = 32 * 1024 * 1024
"""Limit on the replaced values that one snapshot holds. Beyond it, the snapshot expires."""

_SAVED_KEY_BYTES: Final = 128


class SqliteSnapshot:
    """The state of one reader. Only the database thread modifies it.

    Attributes:
        position: The last key that the reader has passed, or ``None`` before the first page.
    """

    def __init__(self) -> None:
        self.position: str | None = None
        self.is_finished = False
        self.has_expired = False
        self._saved: dict[str, bytes | None] = {}
        self._saved_bytes = 0

    def save_values(self, keys: Iterable[str], read_value: Callable[[str], bytes | None]) -> None:
        """Save the current values of keys that are about to change."""
        for key in keys:
            if self.position is None or self.is_finished or self.has_expired:
                return
            if key > self.position and key not in self._saved:
                value = self._saved[key] = read_value(key)
                self._saved_bytes += _measure(key, value)
                if self._saved_bytes > MAX_SAVED_BYTES:
                    self.has_expired = True
                    self._saved.clear()

    def restore_page(self, current: Sequence[KeyChange], *, is_last: bool) -> list[KeyChange]:
        """Advance past a page of current records, and return that page as it was in the snapshot."""
        self.is_finished = is_last
        self.position = end = current[-1].key if current else ""
        page = dict(current)
        for key in [key for key in self._saved if is_last or key <= end]:
            value = page[key] = self._saved.pop(key)
            self._saved_bytes -= _measure(key, value)
        return [KeyChange(key, value) for key, value in sorted(page.items()) if value is not None]


def _measure(key: str, value: bytes | None) -> int:
    return _SAVED_KEY_BYTES + len(key) + len(value or b"")
