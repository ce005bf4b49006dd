"""Tracks which records have been delivered to the sink.

Only a digest of each value is kept, which is enough to deliver just the differences after a full reload. etcd
can split a large commit across several watch responses, so events are buffered until their commit is
complete.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import xxhash

from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.etcd.core.json_codec import WatchEvent, decode_key_change
from rollbook_registry.storage.generated_records import IDENTITY_KEY

SECTION_BYTES: Final = 8 * 1024 * 1024
"""The average size of the values between two keys in `SyncedRecords.section_keys`."""


class SyncedRecords:
    """The records that the sink has received. Keys do not include the etcd prefix.

    Attributes:
        section_keys: Keys that divide the records into sections of similar size. Each key is chosen with a
            probability proportional to the size of its value, which avoids sorting all keys.
    """

    def __init__(self) -> None:
        self.cluster = ""
        self.revision = 0
        self.section_keys: set[bytes] = set()
        self._digests: dict[bytes, int | None] = {}
        self._partial_commit: list[WatchEvent] = []

    def __len__(self) -> int:
        return len(self._digests)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._digests)

    def count_records(self) -> int:
        """Return the number of records to show in messages, which omits the store's identity."""
        return len(self._digests) - (IDENTITY_KEY.encode() in self._digests)

    @property
    def has_partial_commit(self) -> bool:
        return bool(self._partial_commit)

    def has_value(self, key: bytes, value: bytes) -> bool:
        return self._digests.get(key) == xxhash.xxh3_128_intdigest(value)

    def copy_keys(self) -> dict[bytes, int | None]:
        """Return a mapping with all keys. Copying a dictionary is much faster than building a set."""
        return self._digests.copy()

    def forget_values(self, keys: Iterable[bytes]) -> None:
        """Note that the sink has discarded these values, so that the next load delivers them in any case."""
        for key in keys:
            if key in self._digests:
                self._digests[key] = None

    def set_values(self, records: Iterable[tuple[bytes, bytes | None]]) -> list[KeyChange]:
        """Track new values and deletions, and return the changes that the caller must pass to the sink."""
        changes = []
        for key, value in records:
            self.section_keys.discard(key)
            if value is None:
                self._digests.pop(key, None)
            else:
                self._digests[key] = xxhash.xxh3_128_intdigest(value)
                if xxhash.xxh3_64_intdigest(key) % SECTION_BYTES < len(value):
                    self.section_keys.add(key)
            changes += decode_key_change(key, value)
        return changes

    def apply_watch_events(
        self, events: Sequence[WatchEvent], *, prefix_length: int, partial: bool = False
    ) -> Iterator[list[KeyChange]]:
        """Yield the changes of each complete commit. The revision advances only as commits are consumed.

        If ``partial`` is true, the last commit may be incomplete and is held back until the rest arrives.
        """
        # Skip events that were already applied, which a new watch may repeat.
        waiting = self._partial_commit + [e for e in events if e.kv.mod_revision > self.revision]
        commits = [list(group) for _, group in itertools.groupby(waiting, lambda e: e.kv.mod_revision)]
        self._partial_commit = commits.pop() if partial and commits else []
        for commit in commits:
            # This replica may have applied one of its own commits while the caller was suspended.
            if commit[0].kv.mod_revision > self.revision:
                self.revision = commit[0].kv.mod_revision
                yield self.set_values(
                    (event.kv.key[prefix_length:], None if event.type == "DELETE" else event.kv.value)
                    for event in commit
                )

    def discard_partial_commit(self) -> None:
        """Drop buffered events when a watch ends. The next watch delivers the whole commit again."""
        self._partial_commit.clear()
