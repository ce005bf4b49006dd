"""The envelope of Rollbook's binary files: a magic string, a 2-byte format version, and a checksum.

In a file that is written in one piece, the header is followed by the 16-byte XXH3-128 checksum of the body,
and then by the body. Snapshots and journals are written incrementally, so they use only the header and place
their own checksums. This module performs no I/O.
"""

from enum import StrEnum
from typing import Final, NamedTuple

import xxhash

CHECKSUM_SIZE: Final = 16


class FileFault(StrEnum):
    """The reason why a file is unusable. The values appear in logs."""

    FOREIGN = "foreign"  # the file does not have the expected magic bytes
    FUTURE = "future_version"
    TRUNCATED = "truncated"
    DAMAGED = "damaged"


class UnusableFileError(Exception):
    def __init__(self, fault: FileFault, detail: str) -> None:
        super().__init__(detail)
        self.fault = fault


class Envelope(NamedTuple):
    """The magic string and version of a file format. Validation raises `UnusableFileError` for a bad file.

    Increment ``version`` only if older releases cannot read the file. Adding a field with a default is
    compatible.
    """

    magic: bytes
    version: int

    @property
    def header(self) -> bytes:
        return self.magic + self.version.to_bytes(2, "big")

    def check_header(self, data: bytes, *, min_rest: int = 0) -> int:
        """Validate the header and return its size. At least ``min_rest`` bytes must follow it."""
        size = len(self.header)
        if not self.magic.startswith(data[: len(self.magic)]):
            raise UnusableFileError(FileFault.FOREIGN, f"the file does not start with {self.magic.decode()}")
        if len(data) >= size:
            found = int.from_bytes(data[len(self.magic) : size], "big")
            if found > self.version:
                detail = f"format version {found} is newer than the supported version {self.version}"
                raise UnusableFileError(FileFault.FUTURE, detail)
            if found != self.version:
                raise UnusableFileError(FileFault.DAMAGED, f"unknown format version {found}")
        if len(data) < size + min_rest:
            raise UnusableFileError(FileFault.TRUNCATED, f"the file is truncated at {len(data)} bytes")
        return size

    def wrap(self, body: bytes) -> bytes:
        return self.header + xxhash.xxh3_128_digest(body) + body

    def unwrap(self, data: bytes) -> memoryview:
        """Validate the result of `wrap`, and return its body without copying it."""
        start = self.check_header(data, min_rest=CHECKSUM_SIZE)
        body = memoryview(data)[start + CHECKSUM_SIZE :]
        verify_checksum(body, data[start : start + CHECKSUM_SIZE])
        return body


def verify_checksum(content: memoryview, checksum: bytes) -> None:
    if xxhash.xxh3_128_digest(content) != checksum:
        raise UnusableFileError(FileFault.DAMAGED, "checksum mismatch: the file is corrupt or truncated")
