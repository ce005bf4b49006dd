"""Compares and copies records without holding their values in memory.

``rollbook-records`` shares its memory limit with a registry that may already hold every record. It therefore
makes its plans from a digest of each value, and reads the values again when it needs them. A value that no
longer matches its digest has been changed by someone else, which fails the command.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.errors import Problem
from rollbook_common.program.progress import Progress
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.interface import (
    MAX_BATCH_BYTES,
    KeyChange,
    measure_batch,
    split_into_batches,
)
from rollbook_registry.storage.move_state import digest_value

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence

    from rollbook_registry.storage.core.interface import RecordStore

    ReadValue = Callable[[str], Awaitable[bytes | None]]

CONCURRENT_READS: Final = 4


class IndexedStore(NamedTuple):
    """An open store, and the digest that each of its records had when it was opened."""

    store: RecordStore
    digests: Mapping[str, bytes]

    async def read_value(self, key: str) -> bytes | None:
        """Return the value that the digest describes, or raise 409 ``conflict``."""
        if key not in self.digests:
            return None
        value = await self.store.read_value(key)
        if digest_value(value) != self.digests[key]:
            raise make_changed_problem(key)
        return value

    async def read_values(self, keys: Sequence[str]) -> AsyncIterator[KeyChange]:
        for start in range(0, len(keys), CONCURRENT_READS):
            some = keys[start : start + CONCURRENT_READS]
            stored = [key for key in some if key in self.digests]
            values = dict(zip(stored, await asyncio.gather(*map(self.read_value, stored)), strict=True))
            for key in some:
                yield KeyChange(key, values.get(key))

    async def write_records(self, keys: Sequence[str], read_new: ReadValue) -> None:
        """Set or delete records in order, failing if any of them has changed since the store was opened.

        Batches that were committed before an error are not rolled back, but it is safe to repeat the writes.
        """
        changes: list[KeyChange] = []
        expect: dict[str, bytes | None] = {}
        size = 0
        with Progress("Writing records", len(keys)) as progress:
            async for key, old in self.read_values(keys):
                progress.advance()
                change = KeyChange(key, await read_new(key))
                added = measure_batch([change], {key: old})
                if size + added > MAX_BATCH_BYTES:
                    await self._write_changes(changes, expect)
                    changes, expect, size = [], {}, 0
                if added > MAX_BATCH_BYTES:
                    await self._replace_large_record(change, old)
                    continue
                changes.append(change)
                expect[key] = old
                size += added
            await self._write_changes(changes, expect)

    async def _write_changes(self, changes: Sequence[KeyChange], expect: Mapping[str, bytes | None]) -> None:
        for batch in split_into_batches(changes, expect):
            await self.store.write_batch(batch, expect={key: expect[key] for key, _ in batch})

    async def _replace_large_record(self, change: KeyChange, old: bytes | None) -> None:
        """Delete a record and create it again, because its old and new values do not fit in one write.

        Both writes are conditional, so a concurrent change is still detected, and running registries serve
        the old content until the new content arrives.
        """
        key = change.key
        # A full etcd would accept the deletion and reject the creation. It checks its quota before any
        # precondition, so a creation that is bound to conflict reveals this while the old value still exists.
        try:
            await self.store.write_batch([change], expect={key: None})
        except Problem as problem:
            if problem.code != "conflict":
                raise
            await self.store.write_batch([KeyChange(key, None)], expect={key: old})
            await self.store.write_batch([change], expect={key: None})


def list_differing_keys(one: Mapping[str, bytes], other: Mapping[str, bytes]) -> list[str]:
    """Return the keys that both sides have, with different digests."""
    return [key for key, digest in one.items() if other.get(key, digest) != digest]


async def find_equivalent_keys(
    keys: Iterable[str], *, read_one: ReadValue, read_other: ReadValue
) -> set[str]:
    """Return the keys whose two values are different encodings of the same record."""
    return {
        key
        for key in keys
        if RECORD_CODEC.is_same_record(key, await read_one(key) or b"", await read_other(key) or b"")
    }


def make_changed_problem(key: str) -> Problem:
    return Problem("conflict", f"{key} was modified concurrently; run the command again")
