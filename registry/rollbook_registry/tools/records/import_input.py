"""Validates the input of an import, and provides its values again without holding them in memory.

Nothing may be written before the last line has been validated, so every value is needed twice. A file is
simply read again. The values from a pipe are compressed and spooled to disk, unless the store already has
them.

The spool consists of unnamed files, so neither secrets nor used space outlive the command, even if it is
killed. Each file is released once its records have been taken, which makes room for the growing database.
"""

import contextlib
import errno
import io
import tempfile
import zlib
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import IO, Final

from rollbook.errors import Problem
from rollbook_registry.backups.inventory import Inventory
from rollbook_registry.storage.core.encryption import KeyRing
from rollbook_registry.storage.disk_space import advise_on_space, format_mib, measure_room
from rollbook_registry.storage.move_state import digest_value
from rollbook_registry.storage.unfinished_imports import is_import_marker
from rollbook_registry.tools.records.digests import make_changed_problem
from rollbook_registry.tools.records.export_format import ExportReader

MEMORY_BYTES: Final = 4 * 1024 * 1024
"""The size of the first part of the spool, which stays in memory so that small imports need no disk."""
SEGMENT_BYTES: Final = 32 * 1024 * 1024


class ImportInput:
    """The records of one input.

    Attributes:
        digests: The digest of each record, once `validate` has returned. Markers of unfinished imports are
            not among them, because they describe another store.
    """

    def __init__(
        self, stream: IO[bytes], *, spool_directory: Path, keep_unreadable: bool, keys: KeyRing
    ) -> None:
        self._reader = ExportReader(stream, keep_unreadable=keep_unreadable, keys=keys)
        self._spool = None if stream.seekable() else _Spool(spool_directory, keys)
        self._lines: dict[str, tuple[int, int]] = {}
        self.digests: dict[str, bytes] = {}
        self.inventory = Inventory()

    @property
    def notes(self) -> list[str]:
        return self._reader.notes

    async def validate(self, read_stored_digests: Callable[[], Awaitable[Mapping[str, bytes]]]) -> None:
        """Read the whole input. ``read_stored_digests`` is called only if the spool needs the disk."""
        stored: Mapping[str, bytes] | None = None
        for key, value, position in self._reader.read_records():
            self.inventory.add_record(key, value)
            if is_import_marker(key):
                continue
            digest = self.digests[key] = digest_value(value)
            if self._spool is None:
                self._lines[key] = position
                continue
            if stored is None and self._spool.size >= MEMORY_BYTES:
                stored = await read_stored_digests()
            if stored is None or stored.get(key) != digest:
                self._spool.add_value(key, value)
        self.inventory.installation = self._reader.installation

    def check_available(self, key: str) -> None:
        """Fail if a value was not spooled because the store had it, but the store has changed since."""
        if self._spool is not None and key in self.digests and key not in self._spool:
            raise make_changed_problem(key)

    async def read_value(self, key: str) -> bytes | None:
        """Return a value that differs from the store's. To inspect any other value, extend `Inventory`."""
        if key not in self.digests:
            return None
        self.check_available(key)
        if self._spool is not None:
            return self._spool.read_value(key)
        value = self._reader.read_value_at(self._lines[key])
        if digest_value(value) != self.digests[key]:
            raise Problem("conflict", f"the input changed during the import, at {key}; run the command again")
        return value

    async def take_value(self, key: str) -> bytes | None:
        """Return a value and release it from the spool. It must not be read again."""
        value = await self.read_value(key)
        if self._spool is not None and value is not None:
            self._spool.release_value(key)
        return value

    def close(self) -> None:
        if self._spool is not None:
            self._spool.close()


class _Segment:
    def __init__(self, file: IO[bytes], capacity: int) -> None:
        self.file = file
        self.capacity = capacity
        self.size = 0
        self.value_count = 0


class _Spool:
    def __init__(self, directory: Path, keys: KeyRing) -> None:
        self._keys = keys
        self._directory = directory
        self._segments = [_Segment(io.BytesIO(), MEMORY_BYTES)]
        self._positions: dict[str, tuple[_Segment, int, int]] = {}
        self.size = 0

    def __contains__(self, key: str) -> bool:
        return key in self._positions

    def add_value(self, key: str, value: bytes) -> None:
        data = self._keys.encrypt(key, zlib.compress(value, 1), self._keys.first_id)
        segment = self._segments[-1]
        try:
            if self.size >= MEMORY_BYTES and measure_room(self._directory) < len(data):
                raise self._make_no_room_problem()
            if segment.size >= segment.capacity:
                segment = _Segment(tempfile.TemporaryFile(dir=self._directory), SEGMENT_BYTES)  # noqa: SIM115  # closed by close()
                self._segments.append(segment)
            segment.file.write(data)
            segment.file.flush()
        except OSError as error:
            if error.errno in {errno.ENOSPC, errno.EDQUOT}:
                raise self._make_no_room_problem() from None
            raise Problem(
                "store_unavailable",
                f"nothing was imported: cannot buffer the input in {self._directory} ({error.strerror}); "
                "set --data-dir to a writable directory, or redirect standard input from a file",
            ) from None
        self._positions[key] = (segment, segment.size, len(data))
        segment.size += len(data)
        segment.value_count += 1
        self.size += len(data)

    def read_value(self, key: str) -> bytes:
        segment, offset, length = self._positions[key]
        segment.file.seek(offset)
        return zlib.decompress(self._keys.decrypt(key, segment.file.read(length)))

    def release_value(self, key: str) -> None:
        segment, _, _ = self._positions.pop(key)
        segment.value_count -= 1
        if not segment.value_count:
            segment.file.close()

    def close(self) -> None:
        for segment in self._segments:
            # After a failed write, closing tries to write the same data again.
            with contextlib.suppress(OSError):
                segment.file.close()

    def _make_no_room_problem(self) -> Problem:
        return Problem(
            "store_unavailable",
            "nothing was imported: new and changed records from a pipe are buffered until the whole input "
            f"has been validated, but {self._directory} ran out of room after {format_mib(self.size)}; "
            f"{advise_on_space(self._directory)}. Alternatively, redirect standard input from a file, which "
            "needs no buffer",
        )
