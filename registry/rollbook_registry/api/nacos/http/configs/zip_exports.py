"""Streams zip files of configurations, for the Nacos API and the console.

An export is compressed while it is sent, so the response has no ``Content-Length``. If the export fails, the
connection is reset before the final chunk, which clients and proxies report as an interrupted download.

A selection refers to the catalog's own content instead of copying it. However, a download keeps that content
in memory even after it has been replaced, so the number of downloads is limited and stalled downloads
are canceled.
"""

import asyncio
import contextlib
import io
import math
import socket
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, BinaryIO, Final, NamedTuple, cast
from urllib.parse import quote

import msgspec
import structlog
from aiohttp import HttpVersion11, web

from rollbook.errors import Problem, bad_value
from rollbook.model.configs import ConfigKey, guess_config_type
from rollbook.phrases import Phrase
from rollbook_common.configs.archive_layout import METADATA_FILES, find_clutter
from rollbook_common.program.pacing import run_slice
from rollbook_common.program.wording import format_count
from rollbook_registry.api.nacos.http.configs import zip_uploads
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.search import ConfigFilter
from rollbook_registry.configs.core.write_request import get_details
from rollbook_registry.configs.gray_and_corrupted_search import check_not_corrupted, search_gray_releases
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue, run_in_worker
lazy from rollbook_common.configs.archive import ArchivedConfig, ArchiveWriter, format_origin

log = structlog.get_logger("rollbook.configs")

MAX_DOWNLOADS: Final = 8
MAX_STALL_SECONDS: Final = 300.0
"""How long a client can stop reading before its download is canceled."""
MAX_BUSY_STALL_SECONDS: Final = 2.0
"""Replaces `MAX_STALL_SECONDS` while another export is waiting to start."""

WARNING_HEADER: Final = "Rollbook-Warning"
"""Response header that repeats the comment of the zip file. Non-ASCII characters are percent-encoded."""
_TOO_LARGE: Final = "too large to import through the Nacos API or the console"
_DIRECTORY_RECORD_BYTES: Final = 46
"""The size of an entry in a zip file's central directory, apart from its name."""
_MAX_WARNING_LENGTH: Final = 2000
_MAX_NAMES: Final = 5
"""Maximum number of configurations to name in a warning, which has to fit in a response header."""

_DOWNLOADS: Final[set[_Download]] = set()
"""The downloads in progress, from both the Nacos API and the console."""


class Export(NamedTuple):
    """The configurations to export.

    Attributes:
        warnings: Descriptions of what the export leaves out. They become the comment of the zip file.
        has_origins: Whether to record the exported versions. The Nacos API omits them, as Nacos does.
    """

    configs: Sequence[StoredConfig]
    warnings: Sequence[str]
    headers: Mapping[str, str]
    old_format: bool = False
    has_origins: bool = False


class ConfigExporter:
    def __init__(self) -> None:
        self._queue = RequestQueue("exports")

    async def send_export(
        self, request: web.Request, select: Callable[[], Awaitable[Export]]
    ) -> web.StreamResponse:
        """Send a zip file. ``select`` is called only when it is this request's turn.

        Raises:
            Problem: 400 ``bad_value`` if the configurations cannot be stored in one archive.
        """
        download = _Download(request)
        try:
            async with self._queue.take_turn():
                await _make_room()
                _DOWNLOADS.add(download)
                export = await select()
                warnings = await run_in_worker(_check_export, export)
            return await download.send(export._replace(warnings=warnings))
        finally:
            _DOWNLOADS.discard(download)


async def _make_room() -> None:
    """Wait until another download can start, and cancel one that has stalled if necessary."""
    while len(_DOWNLOADS) >= MAX_DOWNLOADS:
        slowest = min(_DOWNLOADS, key=lambda download: download.waiting_since)
        if time.monotonic() - slowest.waiting_since >= MAX_BUSY_STALL_SECONDS:
            slowest.cancel("too many exports are in progress, and this one has the slowest client")
        else:
            await asyncio.sleep(0.1)


class _Download:
    """The response to one export request.

    Attributes:
        waiting_since: When the download started to wait for its client, or infinity if it is not waiting.
    """

    def __init__(self, request: web.Request) -> None:
        self._request = request
        self.waiting_since = math.inf

    async def send(self, export: Export) -> web.StreamResponse:
        response = web.StreamResponse(headers=export.headers)
        if self._request.version < HttpVersion11:
            response.force_close()  # Without chunks, only closing the connection ends the body.
        if warning := " ".join(export.warnings):
            response.headers[WARNING_HEADER] = quote(warning, safe=" ,/:;=")[:_MAX_WARNING_LENGTH]
        try:
            await response.prepare(self._request)
            if self._request.method != "HEAD":
                async for chunk in _iter_chunks(export):
                    self.waiting_since = time.monotonic()
                    async with asyncio.timeout(MAX_STALL_SECONDS):
                        await response.write(chunk)
                    self.waiting_since = math.inf
        except TimeoutError:
            self.cancel(f"the client stopped reading for {MAX_STALL_SECONDS:g} s")
        except ConnectionError:
            self._abort_connection()
        except BaseException:
            # An error page would be appended to the zip file.
            self._abort_connection()
            raise
        return response

    def cancel(self, reason: str) -> None:
        log.warning("config_export_canceled", client=self._request.remote, reason=reason)
        _DOWNLOADS.discard(self)
        self._abort_connection()

    def _abort_connection(self) -> None:
        if (transport := self._request.transport) is not None:
            # HTTP/1.0, which nginx uses by default, has no final chunk. Only a reset shows the failure.
            with contextlib.suppress(OSError):
                if (connection := transport.get_extra_info("socket")) is not None:
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            transport.abort()


# --- encoding --------------------------------------------------------------------------------------------


class _Pipe(io.RawIOBase):
    """A non-seekable file that buffers writes until `take` is called."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []

    def write(self, data: Any) -> int:
        self._parts.append(data)
        return len(data)

    def take(self) -> bytes:
        parts, self._parts = self._parts, []
        return b"".join(parts)


async def _iter_chunks(export: Export) -> AsyncIterator[bytes]:
    """Encode a zip file in time slices, so that other jobs get their turn in the worker."""
    pipe, is_done = _Pipe(), False
    steps = _encode(export, cast("BinaryIO", pipe))
    while not is_done:
        is_done = await run_in_worker(run_slice, steps)
        yield pipe.take()


def _encode(export: Export, output: BinaryIO) -> Iterator[None]:
    with ArchiveWriter(output, old_format=export.old_format, comment="\n".join(export.warnings)) as writer:
        for config in export.configs:
            key, details = config.key.config, msgspec.structs.asdict(get_details(config.record))
            origin = format_origin(key.namespace, config.record.created_at, config.record.version)
            writer.add(
                ArchivedConfig(
                    key.group, key.data_id, **details, origin=origin if export.has_origins else ""
                ),
                config.content,
            )
            yield


async def pack_configs(configs: Sequence[StoredConfig], max_bytes: int) -> bytes | None:
    """Return a zip file of the configurations, or ``None`` if it would be larger than ``max_bytes``."""
    data = bytearray()
    async for chunk in _iter_chunks(Export(configs, warnings=(), headers={})):
        data += chunk
        if len(data) > max_bytes:
            return None
    return bytes(data)


def _get_name(key: ConfigKey) -> str:
    return f"{key.group}/{key.data_id}"


# --- warnings --------------------------------------------------------------------------------------------


def _check_export(export: Export) -> list[str]:
    """Reject a selection that no archive can represent, and return all warnings about the export."""
    configs = export.configs
    if any(config.record.is_deleted for config in configs):
        raise bad_value(
            "state", "deleted", "omitted, because deleted configurations have no content to export"
        )
    if len({config.key.config[1:] for config in configs}) < len(configs):
        raise Problem(
            "bad_value",
            "an export does not record namespaces, so it cannot contain two configurations with the same "
            "group and data ID; export each namespace separately",
            field="ids",
        )
    losses = _describe_old_format_losses(configs) if export.old_format else ()
    # A warning about the size comes first, because a long header is cut off.
    return [*_describe_excess_size(export), *export.warnings, *losses]


def _describe_excess_size(export: Export) -> Iterator[str]:
    """Yield a warning if the export exceeds an import limit. The compressed size is not known in advance."""
    configs = export.configs
    content = sum(len(config.content) for config in configs)
    names = sum(len(_get_name(config.key.config).encode()) for config in configs)
    details = (msgspec.json.encode(get_details(config.record)) for config in configs)
    metadata = 0 if export.old_format else names + sum(map(len, details))
    directory = names + len(configs) * _DIRECTORY_RECORD_BYTES
    try:
        zip_uploads.make_import_limits().check(
            files=len(configs), unpacked_bytes=content, directory_bytes=directory, metadata_bytes=metadata
        )
    except Problem as problem:
        yield f"This file is {_TOO_LARGE}: {problem.detail}."
    else:
        # Each entry of the directory is repeated in front of the file's content.
        if content + metadata + 2 * directory > zip_uploads.MAX_ARCHIVE_BYTES:
            yield f"This file is {_TOO_LARGE} if its size exceeds {zip_uploads.describe_size_limit()}."
        if content > zip_uploads.RATIO_EXEMPT_BYTES:
            yield (
                f"This file is {_TOO_LARGE} if it expands to more than "
                f"{zip_uploads.MAX_COMPRESSION_RATIO} times its size."
            )


async def describe_omissions(
    center: ConfigCenter, wanted: ConfigFilter, identity: ClientIdentity
) -> list[str]:
    """Return warnings about the gray releases and corrupted configurations that match an export's filters."""
    gray = await search_gray_releases(center, wanted, identity)
    warnings = [str(warning) for warning in _describe_gray_keys([config.key.config for config in gray])]
    try:
        await check_not_corrupted(center, wanted, identity)
    except Problem as problem:
        warnings.append(f"Some configurations may be missing: {problem.detail}.")
    return warnings


def describe_gray_releases(center: ConfigCenter, configs: Iterable[StoredConfig]) -> list[str]:
    return [str(warning) for warning in warn_of_gray_releases(center, configs)]


def warn_of_gray_releases(center: ConfigCenter, configs: Iterable[StoredConfig]) -> list[Phrase]:
    keys = (config.key.config for config in configs)
    return _describe_gray_keys([key for key in keys if center.catalog.gray_versions(key)])


def _describe_gray_keys(keys: Sequence[ConfigKey]) -> list[Phrase]:
    names = [_get_name(key) for key in keys]
    return (
        [Phrase("The gray releases of %(names)s are not included.", names=_list_names(names))] if keys else []
    )


def _describe_old_format_losses(configs: Sequence[StoredConfig]) -> Iterator[str]:
    if names := [_get_name(config.key.config) for config in configs if any(_iter_new_details(config))]:
        yield (
            "The legacy format omits the type, description, tags, encrypted data key or other metadata of "
            f"{_list_names(names)}. Use exportV2=true to include them."
        )
    # The legacy format has no manifest, so an import mistakes a data ID such as Thumbs.db for a system file.
    every = {_get_name(config.key.config) for config in configs}
    if mistaken := find_clutter(every) | {name for name in every if name.partition("/")[2] in METADATA_FILES}:
        yield (
            f"An import of the legacy format does not recognize {_list_names(sorted(mistaken))} as "
            "configurations. Use exportV2=true instead."
        )


def _iter_new_details(config: StoredConfig) -> Iterator[object]:
    record = config.record
    yield from (record.description, record.tags, record.encrypted_data_key)
    yield from (record.use, record.effect, record.schema)
    yield record.type != guess_config_type(config.key.config.data_id)


def _list_names(names: Sequence[str]) -> str:
    shown, others = ", ".join(names[:_MAX_NAMES]), len(names) - _MAX_NAMES
    return f"{shown} and {format_count(others, 'other configuration')}" if others > 0 else shown
