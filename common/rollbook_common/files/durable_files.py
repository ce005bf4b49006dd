"""File operations that survive a crash: atomic replacement, appends, and setting damaged files aside.

These helpers assume that the process can be killed, or the disk can fill up, at any point. A partial write
must never destroy data that was written earlier.
"""

import contextlib
import errno
import io
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Self

MAX_DAMAGED_FILES: Final = 3
"""Number of damaged copies to keep for each file name. Older copies are deleted."""

TEMPORARY_SUFFIX: Final = ".tmp"
PRIVATE_FILE_MODE: Final = 0o600


def sync_directory(directory: Path) -> None:
    """Sync a directory to disk. Until then, a rename in it may not survive a power failure."""
    if sys.platform == "win32":
        return  # directories cannot be opened
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some network file systems cannot sync a directory
            raise
    finally:
        os.close(descriptor)


class AtomicFile:
    """Writes to a private temporary file, which atomically replaces the target on commit.

    As a context manager, it commits unless the block raises an exception. Otherwise, always call
    :meth:`discard_file` at the end, whether or not the commit succeeded.

    Args:
        sync: Whether the new content must survive a power failure. Caches can save the time that this takes.
    """

    def __init__(self, path: Path, *, sync: bool = True) -> None:
        self._path = path
        self._sync = sync
        self._committed = False
        self.size = 0
        self.temporary_path = path.with_name(path.name + TEMPORARY_SUFFIX)
        # A leftover file could have other permissions, or be a symlink.
        self.temporary_path.unlink(missing_ok=True)
        self.stream = io.FileIO(self.temporary_path, "x", opener=_open_private)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            if error_type is None:
                self.commit_file()
        finally:
            self.discard_file()

    def write_chunk(self, data: bytes | bytearray) -> None:
        view = memoryview(data)
        while view:
            written = os.write(self.stream.fileno(), view)
            self.size += written
            view = view[written:]

    def commit_file(self) -> None:
        if self._sync:
            # Sync before renaming, so that a failure leaves the old file intact.
            os.fsync(self.stream.fileno())
        self.stream.close()
        self.temporary_path.replace(self._path)
        self._committed = True
        if self._sync:
            sync_directory(self._path.parent)

    def discard_file(self) -> None:
        with contextlib.suppress(OSError):
            self.stream.close()
        if not self._committed:
            with contextlib.suppress(OSError):
                self.temporary_path.unlink()


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, PRIVATE_FILE_MODE)


class ReplaceableFile:
    def __init__(self, path: Path) -> None:
        self._path = path

    def load_bytes(self) -> bytes | None:
        """Return the file's content, or ``None`` if the file does not exist."""
        try:
            return self._path.read_bytes()
        except FileNotFoundError:
            return None

    def save_bytes(self, data: bytes) -> None:
        with AtomicFile(self._path) as file:
            file.write_chunk(data)


def remove_temporary_files(directory: Path) -> None:
    """Remove the temporary files left behind by a process that was killed."""
    for path in directory.glob(f"*{TEMPORARY_SUFFIX}"):
        path.unlink(missing_ok=True)


def rename_damaged_file(path: Path, *, name: str) -> Path:
    """Rename a file to ``NAME.damaged-N``, and return the new path."""
    found = sorted(find_numbered_files(path.parent, f"{name}.damaged-"))
    number = found[-1][0] + 1 if found else 1
    new_path = path.with_name(f"{name}.damaged-{number}")
    path.rename(new_path)
    for _, old in found[: max(0, len(found) + 1 - MAX_DAMAGED_FILES)]:
        with contextlib.suppress(OSError):
            old.unlink()
    return new_path


def find_numbered_files(directory: Path, prefix: str) -> Iterator[tuple[int, Path]]:
    """Yield the number and path of each file whose name is ``prefix`` followed by a number."""
    for path in directory.iterdir():
        number = path.name.removeprefix(prefix)
        if path.name.startswith(prefix) and number.isascii() and number.isdecimal():
            yield int(number), path


class AppendOnlyFile:
    """An append-only file that is created when its first record is written.

    Attributes:
        broken: Whether a partially written record could not be removed. Further appends are rejected, because
            readers stop at that record.
    """

    def __init__(self, path: Path, *, header: bytes, limit: int) -> None:
        self._path = path
        self._header = header
        self.limit = limit
        self._descriptor = -1
        self.size = 0
        self.broken = False

    def append_record(self, data: bytes) -> None:
        """Append a record, removing any partial data if the write fails."""
        if self.broken:
            raise OSError(errno.EIO, "an earlier write left an incomplete record", str(self._path))
        if self._descriptor < 0:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND
            self._descriptor = os.open(self._path, flags, PRIVATE_FILE_MODE)
        if not self.size:
            data = self._header + data
        if self.size + len(data) > self.limit:
            raise OSError(
                errno.EFBIG, f"the file would exceed its limit of {self.limit} bytes", str(self._path)
            )
        try:
            written = os.write(self._descriptor, data)
        except OSError:
            self._truncate_torn_record()
            raise
        if written < len(data):
            self._truncate_torn_record()
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._path))
        self.size += written

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            with contextlib.suppress(OSError):
                os.close(descriptor)

    def _truncate_torn_record(self) -> None:
        try:
            os.ftruncate(self._descriptor, self.size)
        except OSError:
            self.broken = True
