"""File format of snapshots, which contain the replicated leases and the terminating and fenced pods.

The header and the blocks are encoded as MessagePack::

    "RLBKSNAP", version (2 bytes)
    length (4 bytes), header
    length (4 bytes), block of leases or pods
    ...
    length 0
    XXH3-128 of all preceding bytes (16 bytes)

A snapshot is encoded incrementally while the catalog continues to change. Large leases are therefore split
into pieces that each carry their own version. Anything removed after a piece was encoded is recorded in the
journal (:mod:`.journal_format`).
"""

import struct
from collections.abc import Iterable, Iterator
from itertools import batched
from typing import Final, NamedTuple

import msgspec
import xxhash

from rollbook.model.unknown_fields import TolerantDecoder
from rollbook_common.files.envelope import (
    CHECKSUM_SIZE,
    Envelope,
    FileFault,
    UnusableFileError,
    verify_checksum,
)
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP
from rollbook_registry.naming.model.leases import LeaseWrite, PodRecord

LENGTH: Final = struct.Struct(">I")
ENVELOPE: Final = Envelope(b"RLBKSNAP", version=1)

_encoder = msgspec.msgpack.Encoder()


class SnapshotHeader(msgspec.Struct, frozen=True, kw_only=True):
    """Snapshot metadata. ``generation`` is the number of the first journal to apply to the snapshot."""

    saved: float
    boot: str
    ordinal: int
    generation: int
    streams: dict[int, tuple[str, int]] = {}


class DecodedSnapshot(NamedTuple):
    """The content of a snapshot. ``leases`` contains lease pieces, each paired with its owner's ordinal."""

    header: SnapshotHeader
    leases: list[tuple[int, LeaseWrite]]
    pods: list[PodRecord]


class _SnapshotBlock(msgspec.Struct, frozen=True, array_like=True):
    leases: list[tuple[int, LeaseWrite]] = []
    pods: list[PodRecord] = []


_header_decoder = TolerantDecoder(SnapshotHeader)
_block_decoder = TolerantDecoder(_SnapshotBlock)


def encode_snapshot(
    header: SnapshotHeader, *, leases: Iterable[tuple[int, LeaseWrite]], pods: Iterable[PodRecord]
) -> Iterator[bytes]:
    """Encode a snapshot incrementally. Each step reads the catalog as it is at that moment."""
    checksum = xxhash.xxh3_128()
    for part in _encode_snapshot_parts(header, leases, pods):
        checksum.update(part)
        yield part
    yield checksum.digest()


def _encode_snapshot_parts(
    header: SnapshotHeader, leases: Iterable[tuple[int, LeaseWrite]], pods: Iterable[PodRecord]
) -> Iterator[bytes]:
    yield ENVELOPE.header + _encode_snapshot_frame(header)
    taken: list[tuple[int, LeaseWrite]] = []
    size = 0
    for piece in leases:
        taken.append(piece)
        size += 1 + len(piece[1].put)
        if size >= ITEMS_PER_STEP:
            yield _encode_snapshot_frame(_SnapshotBlock(leases=taken))
            taken, size = [], 0
    if taken:
        yield _encode_snapshot_frame(_SnapshotBlock(leases=taken))
    for marked in batched(pods, ITEMS_PER_STEP, strict=False):
        yield _encode_snapshot_frame(_SnapshotBlock(pods=list(marked)))
    yield LENGTH.pack(0)


def _encode_snapshot_frame(part: SnapshotHeader | _SnapshotBlock) -> bytes:
    body = _encoder.encode(part)
    return LENGTH.pack(len(body)) + body


def decode_snapshot(data: bytes) -> DecodedSnapshot:
    start = ENVELOPE.check_header(data, min_rest=CHECKSUM_SIZE)
    body = memoryview(data)[:-CHECKSUM_SIZE]
    verify_checksum(body, data[-CHECKSUM_SIZE:])
    try:
        frames = _split_snapshot_frames(body, start)
        header = _header_decoder.decode(next(frames))
        leases: list[tuple[int, LeaseWrite]] = []
        pods: list[PodRecord] = []
        for frame in frames:
            block = _block_decoder.decode(frame)
            leases += block.leases
            pods += block.pods
    except (msgspec.MsgspecError, ValueError, StopIteration, struct.error) as error:
        # The checksum matched, so the file was already malformed when it was written.
        raise UnusableFileError(FileFault.DAMAGED, f"cannot decode the file: {error}") from None
    return DecodedSnapshot(header, leases, pods)


def _split_snapshot_frames(body: memoryview, start: int) -> Iterator[memoryview]:
    while True:
        (length,) = LENGTH.unpack_from(body, start)
        start += LENGTH.size
        if not length:
            return
        yield body[start : start + length]
        start += length
