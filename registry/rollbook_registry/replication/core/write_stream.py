"""A replica's stream of writes, and the set of leases that those writes produce.

Every replica keeps one stream per origin, including itself, and can serve any of them to a peer. Streams are
independent of each other. If two origins have a record of the same lease, the catalog resolves the conflict
(see :mod:`rollbook_registry.naming.model.write_conflicts`).

Live writes keep arriving during a full sync, so a part of the sync can be older than a write that was already
applied. The stream remembers those writes and replays them on top of older parts.
"""

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final

import msgspec
import xxhash

from rollbook.model import EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.model.leases import ABSENT, EntryRecord, LeaseWrite
from rollbook_registry.naming.model.metadata_size import METADATA_PAIR_BYTES
from rollbook_registry.replication.core.digest_encoding import encode_for_digest
from rollbook_registry.replication.core.messages import StreamDigest, StreamPosition

MAX_TUPLE_ENTRIES: Final = 8
"""Leases with up to this many entries store them in a tuple to save memory. Most leases have one entry."""


class RingLog:
    """A bounded log of a stream's most recent writes, from which lagging peers catch up.

    The newest write is always kept, even if it exceeds the size limit.
    """

    def __init__(self, *, max_changes: int, max_bytes: int) -> None:
        self._writes: deque[tuple[LeaseWrite, int]] = deque()
        self._max_changes = max_changes
        self._max_bytes = max_bytes
        self._last_seq = 0
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._writes)

    def append_write(self, seq: int, write: LeaseWrite, size: int) -> None:
        """Append a write. If there is a gap in the sequence numbers, discard all earlier writes."""
        if seq != self._last_seq + 1:
            self.clear_log()
        self._last_seq = seq
        self._writes.append((write, size))
        self.bytes += size
        while len(self._writes) > self._max_changes or (
            self.bytes > self._max_bytes and len(self._writes) > 1
        ):
            self.bytes -= self._writes.popleft()[1]

    def clear_log(self) -> None:
        self._writes.clear()
        self.bytes = 0

    def writes_after(self, seq: int, *, max_records: int, max_bytes: int) -> list[LeaseWrite] | None:
        """Return the writes after ``seq``, or ``None`` if they are no longer in the log.

        The result is truncated to the given limits, but always contains at least one write.
        """
        first = self._last_seq - len(self._writes) + 1
        if not self._writes or not first <= seq + 1 <= self._last_seq:
            return None
        taken: list[LeaseWrite] = []
        size = records = 0
        for write, bytes_ in islice(self._writes, seq + 1 - first, None):
            size += bytes_
            records += len(write.put) + len(write.drop) + 1
            if taken and (size > max_bytes or records > max_records):
                break
            taken.append(write)
        return taken


class LeaseCopy:
    """A lease exactly as its origin wrote it.

    Attributes:
        lease: The lease record without its entries.
        digest: The XOR of the hashes of ``lease`` and all entries, which is updated incrementally.
        size: The approximate encoded size in bytes.
    """

    __slots__ = ("_entry_map", "_entry_tuple", "digest", "lease", "size")

    def __init__(self, write: LeaseWrite) -> None:
        self._entry_tuple: tuple[EntryRecord, ...] = ()
        self._entry_map: dict[EntryRef, EntryRecord] | None = None
        self.lease = _without_entries(write)
        if len(write.put) == 1:
            # Fast path, because nearly all leases have exactly one entry.
            (record,) = write.put
            self._entry_tuple = (record,)
            head, entry, seed = (
                encode_for_digest(self.lease),
                encode_for_digest(record),
                self._digest_seed(),
            )
            self.digest = xxhash.xxh64_intdigest(head, seed) ^ xxhash.xxh64_intdigest(entry, seed)
            self.size = len(head) + len(entry)
            return
        self.digest = self.size = 0
        self._toggle_in_digest(self.lease, sign=1)
        for record in write.put:
            self.put_entry(record)

    def __len__(self) -> int:
        return len(self._entry_tuple if self._entry_map is None else self._entry_map)

    def entries(self) -> Iterator[EntryRecord]:
        yield from self._entry_tuple if self._entry_map is None else self._entry_map.values()

    def entry_refs(self) -> list[EntryRef]:
        return (
            [record.entry.ref for record in self._entry_tuple]
            if self._entry_map is None
            else list(self._entry_map)
        )

    def find_entry(self, ref: EntryRef) -> EntryRecord | None:
        if self._entry_map is not None:
            return self._entry_map.get(ref)
        return next((record for record in self._entry_tuple if record.entry.ref == ref), None)

    def update_lease(self, write: LeaseWrite) -> None:
        self._toggle_in_digest(self.lease, sign=-1)
        self.lease = _without_entries(write)
        self._toggle_in_digest(self.lease, sign=1)

    def put_entry(self, record: EntryRecord) -> None:
        ref = record.entry.ref
        self.discard_entry(ref)
        if self._entry_map is not None:
            self._entry_map[ref] = record
        elif len(self._entry_tuple) < MAX_TUPLE_ENTRIES:
            self._entry_tuple = (*self._entry_tuple, record)
        else:
            self._entry_map = {known.entry.ref: known for known in (*self._entry_tuple, record)}
            self._entry_tuple = ()
        self._toggle_in_digest(record, sign=1)

    def discard_entry(self, ref: EntryRef) -> None:
        known = self.find_entry(ref)
        if known is None:
            return
        if self._entry_map is not None:
            del self._entry_map[ref]
        else:
            self._entry_tuple = tuple(record for record in self._entry_tuple if record is not known)
        self._toggle_in_digest(known, sign=-1)

    def as_lease_write(self) -> LeaseWrite:
        return msgspec.structs.replace(self.lease, whole=True, put=list(self.entries()))

    def _toggle_in_digest(self, record: msgspec.Struct, *, sign: int) -> None:
        data = encode_for_digest(record)
        self.digest ^= xxhash.xxh64_intdigest(data, self._digest_seed())
        self.size += sign * len(data)

    def _digest_seed(self) -> int:
        return xxhash.xxh64_intdigest(self.lease.id.encode())


def _without_entries(write: LeaseWrite) -> LeaseWrite:
    if not (write.put or write.drop or write.whole or write.reason):
        return write
    return msgspec.structs.replace(write, put=[], drop=[], whole=False, reason="")


class ReplicationStream:
    """One origin's writes and the resulting set of leases.

    Attributes:
        boot: The origin's boot ID. Empty if it is unknown, as it is for a stream loaded from disk.
        seq: The sequence number of the last write.
        saved_position: For a stream loaded from disk, its position when it was saved.
        complete: Whether the stream contains every lease that the origin had at ``seq``. False during a full
            sync.
        suspect: Whether this copy may differ from the origin's. If so, it is pulled from the origin again.
        orphaned_at: When the origin was lost, or ``None`` while it is alive.
        ended_elsewhere: Leases that other replicas ended while the origin was lost, mapped to the term in
            which they ended. Their copies remain in the stream but must not be restored to the catalog.
    """

    def __init__(self, origin: int, *, boot: str, max_changes: int, max_bytes: int) -> None:
        self.origin = origin
        self.boot = boot
        self.seq = 0
        self.saved_position: StreamPosition | None = None
        self.copies: dict[LeaseId, LeaseCopy] = {}
        self.digest = 0
        self.complete = False
        self.suspect = False
        self.orphaned_at: float | None = None
        self.ended_elsewhere: dict[LeaseId, int] = {}
        self._log = RingLog(max_changes=max_changes, max_bytes=max_bytes)
        self._synced_leases: set[LeaseId] | None = None
        # Changes received during the full sync. Parts that are still to arrive may predate them.
        self._changes_during_sync: dict[LeaseId, list[LeaseWrite]] = {}
        # Leases that were ended or replaced during the full sync. Their versions in the sync are outdated.
        self._superseded_leases: set[LeaseId] = set()
        self._split_lease_refs: set[EntryRef] | None = None
        self._current_lease: LeaseId | None = None

    @property
    def position(self) -> StreamPosition:
        return StreamPosition(self.boot, self.seq)

    @property
    def position_digest(self) -> StreamDigest:
        return StreamDigest(self.boot, self.seq, self.digest)

    @property
    def is_syncing(self) -> bool:
        return self._synced_leases is not None

    def may_be_newer_than_disk(self, disk: StreamPosition) -> bool:
        """Return whether this copy may contain leases that are missing from the origin's own snapshot.

        Only a copy that was itself loaded from disk can be older than that snapshot, and positions are
        comparable only within one boot. Equal positions are inconclusive, because a snapshot records its
        position before it writes the leases.
        """
        if self.boot or self.saved_position is None or not disk.boot:
            return True
        return self.saved_position.boot == disk.boot and self.saved_position.seq >= disk.seq

    def has_current_lease(self, id_: LeaseId) -> bool:
        copy = self.copies.get(id_)
        return copy is not None and copy.lease.term >= self.ended_elsewhere.get(id_, 0)

    def mark_ended_elsewhere(self, end: LeaseWrite) -> None:
        copy = self.copies.get(end.id)
        if copy is not None and copy.lease.term < end.term:
            self.ended_elsewhere[end.id] = end.term

    def writes_after(self, seq: int, *, max_records: int, max_bytes: int) -> list[LeaseWrite] | None:
        return self._log.writes_after(seq, max_records=max_records, max_bytes=max_bytes)

    # --- single writes ---------------------------------------------------------------------------------

    def apply_next_write(self, write: LeaseWrite) -> LeaseWrite | None:
        """Apply the next write in the stream, and return it if the catalog needs to apply it too."""
        self.seq += 1
        applied = self._apply_write(write)
        # The log keeps replaced metadata alive, and each key-value pair uses much more memory than its
        # encoded size suggests.
        size = len(msgspec.msgpack.encode(write))
        for record in write.put:
            size += METADATA_PAIR_BYTES * len(record.entry.metadata)
        self._log.append_write(self.seq, write, size)
        return applied

    def _apply_write(self, write: LeaseWrite) -> LeaseWrite | None:
        copy = self.copies.get(write.id)
        if copy is not None and write.version <= copy.lease.version and not self._awaits_sync(write.id):
            return None  # the full sync already delivered a newer version
        if write.ended:
            return self._remove_ended_lease(write)
        if write.whole:
            return self._apply_whole_lease(write)
        if self._synced_leases is not None:
            self._changes_during_sync.setdefault(write.id, []).append(write)
        if copy is None:
            # During a full sync, the lease will arrive in a later part. At any other time, we must have
            # missed an earlier write.
            self.complete = self.complete and self.is_syncing
            return None
        self.digest ^= copy.digest
        copy.update_lease(write)
        for record in write.put:
            copy.put_entry(record)
        for ref in write.drop:
            copy.discard_entry(ref)
        self.digest ^= copy.digest
        if self._split_lease_refs is not None and self._current_lease == write.id:
            # The remaining pieces of the lease may not contain this new entry.
            self._split_lease_refs.update(record.entry.ref for record in write.put)
        return write

    def _apply_whole_lease(self, write: LeaseWrite) -> LeaseWrite:
        if self._synced_leases is not None:
            self._synced_leases.add(write.id)
            self._superseded_leases.add(write.id)
            self._changes_during_sync.pop(write.id, None)
        return self._replace_copy(write)

    def _remove_ended_lease(self, write: LeaseWrite) -> LeaseWrite:
        if self._synced_leases is not None:
            self._synced_leases.discard(write.id)
            self._superseded_leases.add(write.id)
            self._changes_during_sync.pop(write.id, None)
        # Return the write even if the lease is unknown in this stream. The origin may have taken the lease
        # over just to end it, and the previous origin needs to find out.
        if write.id in self.copies:
            self._remove_copy(write.id)
        return write

    # --- full sync -------------------------------------------------------------------------------------

    def begin_full_sync(self, boot: str, seq: int) -> None:
        """Start a full sync. Existing leases remain visible until the new copy is complete."""
        if (boot, seq) != self.position:
            self._log.clear_log()
        if boot != self.boot:
            self.ended_elsewhere.clear()  # a restarted origin already knows that these leases ended
        self.boot = boot
        self.seq = seq
        self.complete = False
        self._synced_leases = set()
        self._changes_during_sync.clear()
        self._superseded_leases.clear()
        self._split_lease_refs = self._current_lease = None

    def add_synced_lease(self, write: LeaseWrite, *, split: bool) -> LeaseWrite | None:
        """Add a lease from the full sync, and return the change that the catalog needs to apply, if any.

        A large lease arrives in pieces. Only the first piece is marked ``whole``, and ``split`` indicates
        that another piece follows.
        """
        if self._synced_leases is None or write.id in self._superseded_leases:
            return None
        later = [
            change for change in self._changes_during_sync.get(write.id, ()) if change.version > write.version
        ]
        if later:
            write = _apply_later_changes(write, later)
        copy = self.copies.get(write.id)
        if write.whole:
            self._current_lease = write.id
            self._split_lease_refs = None
            self._synced_leases.add(write.id)
            if copy is None:
                return self._replace_copy(write)
            if split:
                self._split_lease_refs = set()
        elif self._current_lease != write.id or copy is None:
            return None
        return self._apply_difference(copy, write, split=split)

    def finish_full_sync(self) -> list[LeaseWrite]:
        """Finish the sync, and return writes that end the leases missing from the new copy."""
        arrived, self._synced_leases = self._synced_leases or set(), None
        self._split_lease_refs = self._current_lease = None
        self.complete = arrived.issuperset(self._changes_during_sync)
        self.suspect = False
        gone = [id_ for id_ in self.copies if id_ not in arrived and id_ not in self._changes_during_sync]
        self._changes_during_sync.clear()
        return [self._end_missing_lease(id_) for id_ in gone]

    def abandon_full_sync(self) -> None:
        """Abort the sync. The leases now reflect two different positions, so mark the position as unknown."""
        self._synced_leases = self._split_lease_refs = self._current_lease = None
        self._changes_during_sync.clear()
        self.boot = ""
        self._log.clear_log()

    def add_saved_lease(self, write: LeaseWrite) -> None:
        self._replace_copy(write)

    def _awaits_sync(self, id_: LeaseId) -> bool:
        return self._synced_leases is not None and id_ not in self._synced_leases

    def _apply_difference(self, copy: LeaseCopy, write: LeaseWrite, *, split: bool) -> LeaseWrite | None:
        put = [record for record in write.put if copy.find_entry(record.entry.ref) != record]
        drop: list[EntryRef] = []
        if self._split_lease_refs is not None:
            self._split_lease_refs.update(record.entry.ref for record in write.put)
        if not split:
            named = (
                self._split_lease_refs
                if self._split_lease_refs is not None
                else {r.entry.ref for r in write.put}
            )
            if write.whole or self._split_lease_refs is not None:
                drop = [ref for ref in copy.entry_refs() if ref not in named]
        head = msgspec.structs.replace(write, whole=False, put=put, drop=drop, reason=ABSENT if drop else "")
        same = not put and not drop and head == copy.lease
        self.digest ^= copy.digest
        copy.update_lease(head)
        # The encoder writes a weight of 1.0 that was set explicitly, but omits the same value if the field
        # was never set. Equal records can therefore have different digests, so store the unchanged records
        # too.
        for record in write.put:
            copy.put_entry(record)
        for ref in drop:
            copy.discard_entry(ref)
        self.digest ^= copy.digest
        return None if same else head

    def _replace_copy(self, write: LeaseWrite) -> LeaseWrite:
        old = self.copies.get(write.id)
        if old is not None:
            self.digest ^= old.digest
        copy = self.copies[write.id] = LeaseCopy(write)
        self.digest ^= copy.digest
        return write

    def _remove_copy(self, id_: LeaseId) -> LeaseCopy:
        self.ended_elsewhere.pop(id_, None)
        copy = self.copies.pop(id_)
        self.digest ^= copy.digest
        return copy

    def _end_missing_lease(self, id_: LeaseId) -> LeaseWrite:
        return msgspec.structs.replace(self._remove_copy(id_).lease, ended=True, reason=ABSENT)


def _apply_later_changes(write: LeaseWrite, later: list[LeaseWrite]) -> LeaseWrite:
    """Update a lease, or one piece of it, with the changes that were made after it was encoded."""
    records = {record.entry.ref: record for record in write.put}
    for change in later:
        for record in change.put:
            # Add new entries only to the first piece. In later pieces, only update existing entries.
            if write.whole or record.entry.ref in records:
                records[record.entry.ref] = record
        for ref in change.drop:
            records.pop(ref, None)
    put = list(records.values())
    return msgspec.structs.replace(later[-1], whole=write.whole, put=put, drop=[], reason="")
