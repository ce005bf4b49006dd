"""File format of the journal, which prevents removed instances from reappearing after a restart.

The journal records the removals since the last snapshot::

    "RLBKJRNL", version (2 bytes)
    length (4 bytes), XXH3-64 of the payload (8 bytes), payload (MessagePack)
    ...

The file is never synced to disk, so it survives a process crash but not a power failure. Instances that
reappear after a power failure expire because they send no heartbeats. Each removal carries the version of its
lease, so it is safe to apply it twice or to apply it to a newer snapshot.
"""

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec
import xxhash

from rollbook.model import EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook.model.unknown_fields import TolerantDecoder
from rollbook_common.files.envelope import Envelope, FileFault, UnusableFileError
from rollbook_registry.naming.model.leases import LeaseWrite, PodRecord

ENVELOPE: Final = Envelope(b"RLBKJRNL", version=1)
JOURNAL_HEADER: Final = ENVELOPE.header
_FRAME: Final = struct.Struct(">IQ")


class LeaseRemoval(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The removals made by one lease write, whose version is ``(term, n)``."""

    id: LeaseId
    term: int
    n: int
    drop: list[EntryRef] = []
    ended: bool = False


class JournalEntry(msgspec.Struct, frozen=True, array_like=True):
    """A batch of removals that were journaled together at the Unix time ``at``."""

    at: float
    leases: list[LeaseRemoval] = []
    pods: list[PodRecord] = []


class DecodedJournal(NamedTuple):
    entries: list[JournalEntry]
    torn_bytes: int


_encoder = msgspec.msgpack.Encoder()
_decoder = TolerantDecoder(JournalEntry)


def make_lease_removal(write: LeaseWrite) -> LeaseRemoval | None:
    """Return the removals in a write, or ``None`` if there are none.

    A yielded lease does not count as removed, because it continues on another replica.
    """
    if not (write.drop or write.ended) or write.yielded:
        return None
    return LeaseRemoval(write.id, write.term, write.n, write.drop, write.ended)


def encode_journal_entry(removed: JournalEntry) -> bytes:
    payload = _encoder.encode(removed)
    return _FRAME.pack(len(payload), xxhash.xxh3_64_intdigest(payload)) + payload


def decode_journal(data: bytes) -> DecodedJournal:
    """Decode the entries of a journal, stopping at the first incomplete or corrupt one.

    Raises:
        UnusableFileError: The file is not a journal, or its format version is unknown.
    """
    if not data:
        return DecodedJournal([], 0)
    try:
        start = ENVELOPE.check_header(data)
    except UnusableFileError as error:
        if error.fault is FileFault.TRUNCATED:
            return DecodedJournal([], len(data))
        raise
    removed = []
    while start < len(data):
        frame = _decode_journal_frame(data, start)
        if frame is None:
            break
        payload, start = frame
        removed.append(payload)
    return DecodedJournal(removed, len(data) - start)


def _decode_journal_frame(data: bytes, start: int) -> tuple[JournalEntry, int] | None:
    if start + _FRAME.size > len(data):
        return None
    length, checksum = _FRAME.unpack_from(data, start)
    start += _FRAME.size
    payload = data[start : start + length]
    if len(payload) < length or xxhash.xxh3_64_intdigest(payload) != checksum:
        return None
    try:
        return _decoder.decode(payload), start + length
    except msgspec.MsgspecError, ValueError:
        return None


class Removals:
    """The combined removals from all journals, ready to be applied to a snapshot."""

    def __init__(self) -> None:
        self._ended_leases: dict[LeaseId, tuple[int, int]] = {}
        self._removed_entries: dict[LeaseId, dict[EntryRef, tuple[int, int]]] = {}
        self._pods: dict[str, PodRecord] = {}

    def add_journal_entry(self, removed: JournalEntry, *, age: float) -> None:
        for lease in removed.leases:
            version = (lease.term, lease.n)
            if lease.ended:
                self._ended_leases[lease.id] = max(version, self._ended_leases.get(lease.id, version))
            dropped = self._removed_entries.setdefault(lease.id, {}) if lease.drop else {}
            for ref in lease.drop:
                dropped[ref] = max(version, dropped.get(ref, version))
        self.add_terminating_pods(removed.pods, age=age)

    def add_terminating_pods(self, pods: Iterable[PodRecord], *, age: float) -> None:
        """Add terminating and fenced pods from records that were written ``age`` seconds ago."""
        for pod in pods:
            older = msgspec.structs.replace(pod, age=pod.age + max(0.0, age))
            known = self._pods.get(pod.uid)
            # Fenced takes precedence over terminating. For the same state, the oldest record has the true
            # age.
            if known is None or (older.fenced, older.age) > (known.fenced, known.age):
                self._pods[pod.uid] = older

    @property
    def terminating_pods(self) -> list[PodRecord]:
        return list(self._pods.values())

    def apply_removals(self, piece: LeaseWrite) -> LeaseWrite | None:
        """Filter removed entries out of a lease or a piece of it. Return ``None`` if the lease has ended."""
        ended = self._ended_leases.get(piece.id)
        if ended is not None and piece.version < ended:
            return None
        dropped = self._removed_entries.get(piece.id)
        if dropped is None:
            return piece
        version = piece.version
        put = [record for record in piece.put if not version < dropped.get(record.entry.ref, version)]
        return piece if len(put) == len(piece.put) else msgspec.structs.replace(piece, put=put)

    def restore_whole_leases(self, pieces: Iterable[tuple[int, LeaseWrite]]) -> list[tuple[int, LeaseWrite]]:
        """Reassemble each lease from its pieces and apply the removals."""
        leases: dict[LeaseId, tuple[int, LeaseWrite]] = {}
        puts: dict[LeaseId, list[LeaseWrite]] = {}
        for origin, piece in pieces:
            left = self.apply_removals(piece)
            if left is None:
                continue
            known = leases.get(left.id)
            if known is None:
                leases[left.id] = (origin, left)
                continue
            puts.setdefault(left.id, [known[1]]).append(left)
            if left.version >= known[1].version:
                leases[left.id] = (origin, left)
        result = []
        for id_, (origin, last) in leases.items():
            parts = puts.get(id_)
            put = last.put if parts is None else [record for part in parts for record in part.put]
            result.append((origin, msgspec.structs.replace(last, put=put, whole=True)))
        return result
