"""Splits a full copy of a stream into parts for transfer to a peer.

Parts are generated lazily as the peer requests them. A large catalog therefore does not block the event loop,
and the only memory that a slow peer ties up is a list of lease IDs and a few recent parts. Writes made during
the transfer reach the peer as regular changes.
"""

from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import Final

import msgspec

from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.model.leases import LeaseWrite, PodRecord
from rollbook_registry.replication.core.messages import PODS_ORIGIN, PullPart
from rollbook_registry.replication.core.write_stream import LeaseCopy, ReplicationStream

MAX_PARTS_AHEAD: Final = 4
"""Number of parts that a peer may request ahead, so that encoding and applying overlap."""


class FullTransfer:
    """The sending side of a full sync. It keeps the last few parts in case they need to be resent."""

    def __init__(self, pull_id: int, origin: int, parts: Iterator[PullPart]) -> None:
        self.pull_id = pull_id
        self.origin = origin
        self._parts = parts
        self._recent_parts: deque[PullPart] = deque(maxlen=MAX_PARTS_AHEAD)

    def get_part(self, index: int) -> PullPart | None:
        """Return the next part or a recently sent part. Return ``None`` for any other index."""
        next_index = self._recent_parts[-1].index + 1 if self._recent_parts else 0
        if index != next_index:
            return next((part for part in self._recent_parts if part.index == index), None)
        part = next(self._parts, None)
        if part is not None:
            self._recent_parts.append(part)
        return part


def make_stream_parts(
    stream: ReplicationStream,
    pull_id: int,
    *,
    max_records: int,
    max_bytes: int,
    ended_leases: dict[LeaseId, int] | None = None,
) -> Iterator[PullPart]:
    """Yield a full copy of a stream in parts.

    Pass ``ended_leases`` when the recipient is the stream's restarted origin, to tell it which leases it must
    not restore.
    """
    ids = [id_ for id_ in stream.copies if ended_leases is None or stream.has_current_lease(id_)]
    for part in _make_lease_parts(stream, ids, pull_id, max_records=max_records, max_bytes=max_bytes):
        overtaken = ended_leases if part.last else None
        if ended_leases is None and stream.ended_elsewhere:
            named = {write.id for write in part.writes}
            overtaken = {id_: term for id_, term in stream.ended_elsewhere.items() if id_ in named}
        yield msgspec.structs.replace(part, overtaken=overtaken) if overtaken else part


def _make_lease_parts(
    stream: ReplicationStream, ids: list[LeaseId], pull_id: int, *, max_records: int, max_bytes: int
) -> Iterator[PullPart]:
    make_part = partial(
        PullPart, n=pull_id, origin=stream.origin, boot=stream.boot, seq=stream.seq, whole=True
    )
    index = 0
    batch: list[LeaseWrite] = []
    size = records = 0
    for id_ in ids:
        copy = stream.copies.get(id_)
        if copy is None:
            continue  # the lease ended after the transfer began
        if batch and (size + copy.size > max_bytes or records + len(copy) + 1 > max_records):
            yield make_part(index=index, writes=batch)
            index, batch, size, records = index + 1, [], 0, 0
            # The generator was suspended, so the lease may have changed.
            copy = stream.copies.get(id_)
            if copy is None:
                continue
        for write, bytes_, more in split_lease_copy(copy, max_records=max_records, max_bytes=max_bytes):
            batch.append(write)
            size += bytes_
            records += len(write.put) + 1
            if not more:
                break
            yield make_part(index=index, writes=batch, split=True)
            index, batch, size, records = index + 1, [], 0, 0
            if stream.copies.get(id_) is not copy:
                break  # the lease was replaced, and the peer receives the new version as a change
    yield make_part(index=index, writes=batch, last=True)


def make_pod_parts(records: list[PodRecord], pull_id: int, *, max_records: int) -> Iterator[PullPart]:
    for first in range(0, max(1, len(records)), max_records):
        batch = records[first : first + max_records]
        last = first + max_records >= len(records)
        yield PullPart(
            n=pull_id, origin=PODS_ORIGIN, index=first // max_records, whole=True, pods=batch, last=last
        )


def split_lease_copy(
    copy: LeaseCopy, *, max_records: int, max_bytes: int
) -> Iterator[tuple[LeaseWrite, int, bool]]:
    """Split a lease into pieces that fit the limits, yielding ``(piece, size in bytes, more follow)``."""
    if len(copy) <= max_records and copy.size <= max_bytes:
        yield copy.as_lease_write(), copy.size, False
        return
    step = max(1, min(max_records, max_bytes * len(copy) // copy.size))
    size = copy.size // len(copy)
    refs = copy.entry_refs()
    for first in range(0, len(refs), step):
        put = [record for ref in refs[first : first + step] if (record := copy.find_entry(ref)) is not None]
        write = msgspec.structs.replace(copy.lease, whole=first == 0, put=put)
        yield write, size * len(put), first + step < len(refs)
