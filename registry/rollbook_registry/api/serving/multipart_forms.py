"""Reads ``multipart/form-data`` bodies, including file uploads, with limits on size and time."""

import asyncio
import io
import math
from collections.abc import Callable, Container
from typing import Final, NamedTuple

from aiohttp import BodyPartReader, web

from rollbook.errors import Problem
from rollbook_common.net.aiohttp_internals import MalformedHttpError, open_multipart_body
from rollbook_common.program.pacing import Pacer

MULTIPART: Final = "multipart/form-data"

MAX_FIELDS: Final = 100

_CHUNK_BYTES: Final = 65_536
_HEADER_BYTES_PER_FIELD: Final = 2048
_MIN_LINE_BYTES: Final = 256
"""A shorter line counts as this many bytes, because aiohttp's cost depends mostly on the number of lines."""


class Upload(NamedTuple):
    files: dict[str, bytes]
    texts: dict[str, str]


UPLOAD_KEY: Final = web.RequestKey("upload", Upload)
"""The upload, once it has been read. The Nacos router can read it early to find the credentials."""


def _make_header_limiter(max_fields: int) -> Callable[[bytes], None]:
    """Limit the total size of the headers and of any text before the first part, which aiohttp does not."""
    remaining = max_fields * _HEADER_BYTES_PER_FIELD

    def count_line(line: bytes) -> None:
        nonlocal remaining
        remaining -= max(len(line), _MIN_LINE_BYTES)
        if remaining < 0:
            raise _too_large(f"{max_fields} fields with headers of ordinary size")

    return count_line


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
    pacer = Pacer()
    now = asyncio.get_running_loop().time
    deadline = now() + timeout
    try:
        async with asyncio.timeout(min(timeout, idle_timeout)) as limit:
            async for part in open_multipart_body(request, _make_header_limiter(max_fields)):
                await pacer.pause_if_due()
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
