"""Compares and copies records without holding their values in memory.

``rollbook-records`` shares its memory limit with a registry that may already hold every record. It therefore
makes its plans from a digest of each value, and reads the values again when it needs them. A value that no
longer matches its digest has been changed by someone else, which fails the command.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Mapping, Sequence
from itertools import batched
from typing import Final, NamedTuple

from rollbook.errors import Problem
from rollbook_common.program.progress import Progress
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.interface import KeyChange, RecordStore
from rollbook_registry.storage.move_state import digest_value
from rollbook_registry.tools.records.write_order import (
    Batcher,
    Boundary,
    Step,
    VersionRecords,
    group_into_units,
    group_into_versions,
    order_history,
)

type ReadValue = Callable[[str], Awaitable[bytes | None]]

CONCURRENT_READS: Final = 4


class _PlannedStep(NamedTuple):
    keys: list[str]
    expect: Mapping[str, bytes | None]
    deletes: bool = False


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
        for some in batched(keys, CONCURRENT_READS, strict=False):
            stored = [key for key in some if key in self.digests]
            values = dict(zip(stored, await asyncio.gather(*map(self.read_value, stored)), strict=True))
            for key in some:
                yield KeyChange(key, values.get(key))

    async def write_records(
        self,
        keys: Sequence[str],
        read_new: ReadValue,
        *,
        deleted: Container[str] = (),
        first: Sequence[Step] = (),
        last: Sequence[Step] = (),
    ) -> None:
        """Set or delete records, failing if any of them has changed since the store was opened.

        Batches that were committed before an error are not rolled back, but they leave every configuration
        readable (see `write_order`), and it is safe to repeat the writes.

        Args:
            read_new: Returns the new value of a key. It is called at most once for each key.
            deleted: The keys that have no new value.
            first: Steps to commit no later than the first record.
            last: Steps to commit no earlier than the last record.
        """
        batcher = Batcher()

        async def add(step: Step) -> None:
            for batch in batcher.add_step(step):
                await self._commit(batch)

        with Progress("Writing records", len(keys)) as progress:
            for step in first:
                await add(step)
            for unit in group_into_units(keys, deleted):
                versions, others = group_into_versions(unit)
                for key in others:
                    await add(Step([KeyChange(key, await read_new(key))], {key: await self.read_value(key)}))
                async for step in self._read_configuration_steps(versions, read_new, deleted):
                    await add(step)
                progress.advance(len(unit))
            for step in last:
                await add(step)
            await self._commit(batcher.finish())

    async def _read_configuration_steps(
        self, versions: Sequence[VersionRecords], read_new: ReadValue, deleted: Container[str]
    ) -> AsyncIterator[Step]:
        """Yield the steps that replace a configuration, reading the large values only when they are needed.

        The registry changes a version's metadata whenever it changes the content or adds to the history. The
        metadata is therefore the only precondition, which leaves room in a commit for the largest content.
        """
        before: list[_PlannedStep] = []
        switches: list[_PlannedStep] = []
        after: list[_PlannedStep] = []
        new_metadata: dict[str, bytes | None] = {}
        for version in versions:
            key = version.metadata
            old = await self.read_value(key)
            new = new_metadata[key] = await read_new(key) if key in version.current else old
            order = order_history(
                version, old_metadata=old, new_metadata=new, stored=self.digests, deleted=deleted
            )
            before += [_PlannedStep([entry], {key: old}, deletes=True) for entry in order.delete_before]
            before += [_PlannedStep([entry], {key: old}) for entry in order.write_before]
            if version.current:
                switches.append(_PlannedStep(version.current, {key: old}))
            after += [_PlannedStep([entry], {key: new}) for entry in order.write_after]
            after += [_PlannedStep([entry], {key: new}, deletes=True) for entry in order.delete_after]

        async def read_change(key: str) -> KeyChange:
            return KeyChange(key, new_metadata[key] if key in new_metadata else await read_new(key))

        boundary = Boundary.UNIT
        for phase in (before, switches, after):
            for keys, expect, deletes in phase:
                changes = [KeyChange(key, None) if deletes else await read_change(key) for key in keys]
                yield Step(changes, expect, boundary)
                boundary = Boundary.RECORD
            boundary = max(boundary, Boundary.PHASE)

    async def _commit(self, batch: Step) -> None:
        if batch.changes:
            await self.store.write_batch(batch.changes, expect=batch.expect)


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
