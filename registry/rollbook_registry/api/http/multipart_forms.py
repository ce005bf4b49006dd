"""Reads ``multipart/form-data`` bodies, including file uploads, with limits on size and time."""

from __future__ import annotations

import asyncio
import io
import math
from typing import TYPE_CHECKING, Final

from aiohttp import BodyPartReader

from rollbook.errors import Problem
from rollbook_common.net.aiohttp_internals import MalformedHttpError, open_multipart_body
from rollbook_common.program.pacing import Pacer

if TYPE_CHECKING:
    from collections.abc import Container

    from aiohttp import web

MULTIPART: Final = "multipart/form-data"

MAX_FIELDS: Final = 100

_CHUNK_BYTES: Final = 65_536
_MAX_LINE_BYTES: Final = 8192
_LINES_PER_FIELD: Final = 8
_LINE_BYTES_PER_FIELD: Final = 2048


class _LineLimiter:
    """Limits the boundaries, part headers, and any text before the first part.

    aiohttp reads these line by line. It does not limit their total size, and it does not yield to the event
    loop while it has buffered data.
    """

    def __init__(self, max_fields: int) -> None:
        self._max_lines = max_fields * _LINES_PER_FIELD
        self._max_bytes = max_fields * _LINE_BYTES_PER_FIELD
        self._lines = self._bytes = 0
        self._pacer = Pacer()

    async def count_line(self, line: bytes) -> None:
        self._lines += 1
        self._bytes += len(line)
        if self._lines > self._max_lines or self._bytes > self._max_bytes:
            raise _too_large(f"{self._max_lines} lines or {self._max_bytes} bytes of boundaries and headers")
        await self._pacer.pause_if_due()


def _too_large(limit: str) -> Problem:
    return Problem(
        "too_large", f"the form exceeds the limit of {limit}", field="form", accepted=f"at most {limit}"
    )


async def read_multipart_form(
    request: web.Request,
    *,
    max_bytes: int,
    timeout: float,
    idle_timeout: float = math.inf,
    max_fields: int = MAX_FIELDS,
    unique_fields: Container[str] = (),
    too_large: Problem | None = None,
) -> dict[str, bytes]:
    """Return a form's fields by name. If a name is repeated, the first value is used.

    Args:
        max_bytes: The maximum combined size of all fields.
        timeout: The time limit for reading the entire form, in seconds.
        idle_timeout: The time limit for each read, in seconds.
        unique_fields: The fields that must not be repeated.
        too_large: The error to raise if the fields exceed ``max_bytes``.

    Raises:
        Problem: 400 ``bad_value`` if the form is malformed, 408 ``too_slow`` on timeout, or 413 ``too_large``
            if the form exceeds a limit.
    """
    fields: dict[str, bytes] = {}
    size = count = 0
    now = asyncio.get_running_loop().time
    deadline = now() + timeout
    try:
        async with asyncio.timeout(min(timeout, idle_timeout)) as limit:
            limiter = _LineLimiter(max_fields)
            async for part in open_multipart_body(request, _MAX_LINE_BYTES, limiter.count_line):
                count += 1
                if count > max_fields:
                    raise _too_large(f"{max_fields} fields")
                if not isinstance(part, BodyPartReader):
                    raise _malformed("nested multipart content is not supported")
                name = part.name or ""
                if name in fields and name in unique_fields:
                    raise _malformed(f"the field {name!r} is repeated; send one file in each request")
                # Unlike a bytearray, a BytesIO returns its content without copying it.
                content = io.BytesIO()
                while not part.at_eof():
                    size += content.write(await part.read_chunk(_CHUNK_BYTES))
                    limit.reschedule(min(deadline, now() + idle_timeout))
                    if size > max_bytes:
                        raise too_large or _too_large(f"{max_bytes} bytes")
                fields.setdefault(name, content.getvalue())
    except TimeoutError:
        is_stalled = idle_timeout < timeout and limit.when() != deadline
        reason = (
            f"made no progress for {idle_timeout:g}" if is_stalled else f"was not received within {timeout:g}"
        )
        raise Problem("too_slow", f"the form {reason} s") from None
    except MalformedHttpError as error:
        raise _malformed(error.message) from None
    except (ValueError, RuntimeError, AssertionError) as error:  # aiohttp raises all three for invalid input
        raise _malformed(str(error)) from None
    return fields


def _malformed(reason: str) -> Problem:
    return Problem("bad_value", f"invalid multipart form: {reason}", field="form")
