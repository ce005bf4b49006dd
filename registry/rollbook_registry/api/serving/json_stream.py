"""Encodes large JSON responses in parts, so that they neither block the event loop nor fill the memory."""

from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import chain
from typing import Final

import msgspec
from aiohttp import web

from rollbook_common.program.pacing import paced
from rollbook_registry.api.declarations.route_types import JSON

MAX_BUFFERED_BYTES: Final = 1024 * 1024
"""Responses up to this size are sent in one piece, with a ``Content-Length`` header."""

_CHUNK_BYTES: Final = 64 * 1024

_encode: Final = msgspec.json.Encoder().encode


def encode_in_parts(value: object) -> Iterator[bytes]:
    """Encode a value as JSON. An iterator becomes an array whose items are produced one at a time.

    Iterators can be nested in each other and in dictionaries with string keys, but not in lists or structs.
    """
    if isinstance(value, Iterator):
        separator = b"["
        for item in value:
            yield separator
            yield from encode_in_parts(item)
            separator = b","
        yield b"]" if separator == b"," else b"[]"
    elif isinstance(value, dict) and _has_iterator(value):
        separator = b"{"
        for name, item in value.items():
            yield b"%b%b:" % (separator, _encode(name))
            yield from encode_in_parts(item)
            separator = b","
        yield b"}"
    else:
        yield _encode(value)


def _has_iterator(value: dict[str, object]) -> bool:
    return any(
        hasattr(item, "__next__") or (isinstance(item, dict) and _has_iterator(item))
        for item in value.values()
    )


async def make_large_response(parts: Iterable[bytes], content_type: str = JSON) -> web.Response:
    """Build a response from the parts of its body, and stream it if it turns out to be large.

    Other tasks run between the parts, so the iterator must tolerate changes to its underlying data.
    """
    chunks = _join_parts(parts)
    start = bytearray()
    async for chunk in chunks:
        start += chunk
        if len(start) > MAX_BUFFERED_BYTES:
            return web.Response(body=_prepend(bytes(start), chunks), headers={"Content-Type": content_type})
    return web.Response(body=bytes(start), headers={"Content-Type": content_type})


async def make_list_response(field: str, items: Iterable[object]) -> web.Response:
    """Build a response of the form ``{field: [...]}``, leaving out the items that are ``None``.

    Other tasks run between the items, so the iterator must tolerate changes to its underlying data.
    """
    array = _separate_items(b"" if item is None else _encode(item) for item in items)
    return await make_large_response(chain((b"{%b:" % _encode(field),), array, (b"}",)))


async def _join_parts(parts: Iterable[bytes]) -> AsyncIterator[bytes]:
    chunk = bytearray()
    async for part in paced(parts):
        chunk += part
        if len(chunk) >= _CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    if chunk:
        yield bytes(chunk)


async def _prepend(first: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield first
    async for chunk in rest:
        yield chunk


async def send_json_array(request: web.Request, items: Iterable[bytes]) -> web.StreamResponse:
    """Stream JSON-encoded items as an array.

    Other tasks run between the items, so the iterator must tolerate changes to its underlying data. It can
    yield an empty item, which is skipped, to let them run during a long search.
    """
    response = web.StreamResponse(headers={"Content-Type": JSON, "Cache-Control": "no-store"})
    await response.prepare(request)
    if request.method != "HEAD":
        async for chunk in _join_parts(_separate_items(items)):
            await response.write(chunk)
    return response


def _separate_items(items: Iterable[bytes]) -> Iterator[bytes]:
    yield b"["
    separator = b""
    for item in items:
        if item:
            yield separator + item
            separator = b","
        else:
            yield item
    yield b"]"
