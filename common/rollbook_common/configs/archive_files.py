"""The files of an archive, which is a zip file or a directory, and the limits on their number and size."""

import re
import sys
import unicodedata
from collections.abc import Callable
from typing import Final, NamedTuple

from rollbook.errors import Problem

_LONG_RUN_OF_MARKS: Final = re.compile(r"[^\w\x00-\x7f]{31}")


def normalize_name(name: str) -> str:
    """Return a name in Unicode NFC, unless that takes quadratic time because of its combining marks."""
    return name if _LONG_RUN_OF_MARKS.search(name) else unicodedata.normalize("NFC", name)


class SourceFile(NamedTuple):
    """A file in a zip file or directory.

    Attributes:
        read: returns the content, or raises a `Problem` that names the file.
        fault: the reason why the file cannot be imported, if one is known without reading it.
        note: an assumption about the file that the user should check.
        is_hidden: whether the file is imported only if the metadata lists it.
    """

    name: str
    size: int
    read: Callable[[], bytes]
    fault: str = ""
    note: str = ""
    is_hidden: bool = False


class ArchiveLimits(NamedTuple):
    """The size of the largest archive that an import accepts.

    Attributes:
        files: the maximum number of files, excluding metadata, folders and clutter.
        unpacked_bytes: the maximum total size of those files.
        advice: what to do with an archive that exceeds a limit.
    """

    files: int = 1_000_000
    unpacked_bytes: int = sys.maxsize
    directory_bytes: int = sys.maxsize
    metadata_bytes: int = 1024 * 1024 * 1024
    advice: str = "split it into smaller archives"

    def check(
        self, *, files: int = 0, unpacked_bytes: int = 0, directory_bytes: int = 0, metadata_bytes: int = 0
    ) -> None:
        """Raise 413 ``too_large`` if one of the given quantities exceeds its limit."""
        for subject, value, limit, unit in (
            ("the archive", files, self.files, "files"),
            ("the uncompressed content", unpacked_bytes, self.unpacked_bytes, "bytes"),
            ("the zip file's list of names", directory_bytes, self.directory_bytes, "bytes"),
            ("the metadata file", metadata_bytes, self.metadata_bytes, "bytes"),
        ):
            if value > limit:
                size = f" ({value} bytes)" if unit == "bytes" else ""
                detail = f"{subject}{size} exceeds the limit of {limit} {unit}; {self.advice}"
                raise Problem("too_large", detail, field="file")
