"""Splits the key space into ranges that etcd can scan with little memory.

To filter a range by modification revision, etcd first copies every value in it, whatever the request's limit.
Scanning all records at once would therefore cost a member as much memory as the records themselves, for each
request in flight.

A key ends a range with a probability proportional to the size of its value. That yields ranges of a similar
size without tracking the size of every record, and a small store usually remains a single range.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Final

import xxhash

from rollbook_registry.records.stores.etcd.json_codec import prefix_range_end

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook_registry.records.stores.interface import KeyChange

AVERAGE_RANGE_BYTES: Final = 8 * 1024 * 1024


class ScanRanges:
    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._boundaries: set[bytes] = set()

    def track_changes(self, changes: Iterable[KeyChange]) -> None:
        for change in changes:
            key = change.key.encode()
            if xxhash.xxh3_64_intdigest(key) % AVERAGE_RANGE_BYTES < len(change.value or b""):
                self._boundaries.add(key)
            else:
                self._boundaries.discard(key)

    def list_ranges(self) -> list[tuple[bytes, bytes]]:
        """Return adjacent ranges that cover the whole prefix, as pairs of a start and an exclusive end."""
        inner = (self._prefix + key + b"\0" for key in sorted(self._boundaries))
        return list(itertools.pairwise([self._prefix, *inner, prefix_range_end(self._prefix)]))
