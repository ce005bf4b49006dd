"""Receives the long URLs in which Nacos clients send instance metadata and configuration content.

The native API needs them only to publish a configuration, whose query can list thousands of client addresses.

Raising aiohttp's line limit would be unsafe. Its router takes quadratic time on a long path, and both its URL
cache and every idle connection would keep long URLs in memory. A long query is therefore set aside before
aiohttp parses the request line, and is put back when the request is created. The connection closes after the
response, which frees the memory.
"""

import re
from collections.abc import Callable
from typing import Final

from rollbook.errors import Problem

MAX_LINE_BYTES: Final = 8190
"""Maximum size of a header or a path. It also limits the URL on routes that do not accept long URLs."""

MAX_URL_BYTES: Final = 512 * 1024
"""Maximum size of a long URL. Nacos has the same limit."""

LINE_LIMITS: Final = (
    f"{MAX_LINE_BYTES} bytes per line, or {MAX_URL_BYTES} bytes for the Nacos API and PUT /configs/"
)

MAX_TOTAL_URL_BYTES: Final = 32 * 1024 * 1024
"""Maximum combined size of the long URLs on all connections."""

_MAX_METHOD_AND_VERSION_BYTES: Final = len(b"OPTIONS  HTTP/1.1\r\n")
_LINE_START: Final = re.compile(rb"[A-Z]{1,7}(?: /| ?\Z)")
_LONG_LINE: Final = re.compile(rb"([A-Z]{1,7} )(/[^?#\s]*+\?)([^\x00-\x20\x7f]*+)")
QUERY_PLACEHOLDER: Final = "rollbook-long-query"


class UrlBudget:
    """Limits the memory for long URLs. The oldest incomplete requests are rejected to make room."""

    def __init__(self) -> None:
        self.total = 0
        self._sizes: dict[RequestLineReader, int] = {}

    def reserve(self, reader: RequestLineReader, size: int) -> None:
        self.total += size - self._sizes.get(reader, 0)
        self._sizes[reader] = size
        while self.total > MAX_TOTAL_URL_BYTES:
            detail = f"the long URLs in progress exceed the limit of {MAX_TOTAL_URL_BYTES} bytes; try again"
            oldest = next(other for other in self._sizes if not other.is_serving)
            oldest.reject(Problem("registry_full", detail))

    def release(self, reader: RequestLineReader) -> None:
        self.total -= self._sizes.pop(reader, 0)


class RequestLineReader:
    """Collects a request line that is long or arrives in pieces.

    Attributes:
        is_collecting: Whether the line is still incomplete.
        is_serving: Whether a request with a long URL has been passed to its handler.
    """

    def __init__(
        self,
        budget: UrlBudget,
        on_rejected: Callable[[Problem], None],
        nacos_subtrees: tuple[str, ...] = ("/nacos/",),
    ) -> None:
        paths = "|".join(map(re.escape, nacos_subtrees))
        self._long_line_start = re.compile(f"[A-Z]{{1,7}} (?:{paths})|PUT /configs/".encode())
        self._budget = budget
        self._on_rejected = on_rejected
        self._line = bytearray()
        self._url = b""
        self.is_collecting = True
        self.is_serving = False

    @staticmethod
    def is_needed(data: bytes) -> bool:
        """Return whether ``data`` starts a request line that might exceed aiohttp's limit."""
        return data.find(b"\n", 0, MAX_LINE_BYTES) < 0 and _LINE_START.match(data) is not None

    @property
    def has_long_url(self) -> bool:
        return bool(self._url) or self.is_serving

    def feed(self, data: bytes) -> bytes:
        """Return the data for aiohttp, which is empty until the line is complete."""
        piece, newline, rest = data.partition(b"\n")
        self._line += piece
        can_be_long = self._line.find(b"?", 0, MAX_LINE_BYTES) > 0 and self._long_line_start.match(self._line)
        limit = MAX_URL_BYTES if can_be_long else MAX_LINE_BYTES
        if len(self._line) > limit + _MAX_METHOD_AND_VERSION_BYTES:
            self._reject_as_too_long(limit)
        elif len(self._line) > MAX_LINE_BYTES:
            self._budget.reserve(self, len(self._line))
        if not (newline and self.is_collecting):
            return b""
        line, self._line, self.is_collecting = bytes(self._line), bytearray(), False
        found = _LONG_LINE.match(line) if can_be_long and len(line) > MAX_LINE_BYTES else None
        if found is None:
            self.release()
            return line + newline + rest  # aiohttp accepts or rejects this line by itself
        self._url = found[2] + found[3]
        if len(self._url) > MAX_URL_BYTES:
            self._reject_as_too_long(MAX_URL_BYTES)
            return b""
        return found[1] + found[2] + QUERY_PLACEHOLDER.encode() + line[found.end() :] + newline + rest

    def _reject_as_too_long(self, limit: int) -> None:
        detail = f"the URL exceeds the limit of {limit} bytes; a request can have {LINE_LIMITS}"
        self.reject(Problem("head_too_large", detail, field="request", accepted=f"at most {LINE_LIMITS}"))

    def restore_url(self, raw_path: str) -> str | None:
        """Return the long URL that ``raw_path`` stands for, or ``None`` if it is a different request."""
        if not self._url or not raw_path.endswith(QUERY_PLACEHOLDER):
            return None
        url, self._url, self.is_serving = self._url, b"", True
        return url.decode(errors="surrogateescape")

    def reject(self, problem: Problem) -> None:
        self.release()
        self._on_rejected(problem)

    def release(self) -> None:
        self._line, self._url, self.is_collecting = bytearray(), b"", False
        self._budget.release(self)
