"""Streams zip files of configurations, for the Nacos API and the console.

An export is compressed while it is sent, so the response has no ``Content-Length``. If the export fails, the
connection is reset before the final chunk, which clients and proxies report as an interrupted download.

A selection refers to the catalog's own content, so a download needs little memory until the selected
configurations are changed. Downloads never wait for each other's clients. Instead, they share two memory
limits, and a download is canceled when one of them is exceeded.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import socket
import struct
import time
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NamedTuple, cast
from urllib.parse import quote

import msgspec
import structlog
from aiohttp import HttpVersion11, web

from rollbook.errors import Problem, bad_value
from rollbook.model.configs import guess_config_type
from rollbook_common.configs.archive_layout import METADATA_FILES, find_clutter
from rollbook_common.program.pacing import paced, run_slice
from rollbook_common.program.wording import format_count
from rollbook_registry.api.nacos.http.configs import zip_uploads
from rollbook_registry.configs.core.write_request import get_details
from rollbook_registry.configs.gray_and_corrupted_search import check_not_corrupted, search_gray_releases
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue, run_in_worker

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence

    from rollbook.model.configs import ConfigKey
    from rollbook_common.configs.archive import ArchivedConfig
    from rollbook_registry.auth.core.identity import ClientIdentity
    from rollbook_registry.configs.config_center import ConfigCenter
    from rollbook_registry.configs.core.catalog import StoredConfig
    from rollbook_registry.configs.core.search import ConfigFilter

log = structlog.get_logger("rollbook.configs")

MAX_OUTDATED_BYTES: Final = 32 * 1024 * 1024
"""Limit on the content that downloads keep in memory after it has been replaced or deleted."""
MAX_WORKING_BYTES: Final = 64 * 1024 * 1024
"""Limit on the buffers and indexes of all downloads. A single download can exceed it."""
SLOW_CLIENT_SECONDS: Final = 1.0
"""How long a download must have waited for its client before it is canceled to make room for another."""

_BUFFER_BYTES: Final = 768 * 1024
_INDEX_BYTES_PER_CONFIG: Final = 800
_RECORD_BYTES: Final = 1024
"""Approximate sizes, excluding names, descriptions and schemas."""

WARNING_HEADER: Final = "Rollbook-Warning"
"""Response header that repeats the comment of the zip file. Non-ASCII characters are percent-encoded."""
_TOO_LARGE: Final = "too large to import through the Nacos API or the console"
_MAX_WARNING_LENGTH: Final = 2000
_MAX_NAMES: Final = 5
"""Maximum number of configurations to name in a warning, which has to fit in a response header."""

_DOWNLOADS: Final[set[_Download]] = set()
"""The downloads in progress. The Nacos API and the console share the memory limits."""


class Export(NamedTuple):
    """The configurations to export.

    Attributes:
        warnings: Descriptions of what the export leaves out. They become the comment of the zip file.
    """

    configs: Sequence[StoredConfig]
    warnings: Sequence[str]
    headers: Mapping[str, str]
    old_format: bool = False


class ConfigExporter:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center
        self._queue = RequestQueue("exports")

    async def send_export(
        self, request: web.Request, select: Callable[[], Awaitable[Export]]
    ) -> web.StreamResponse:
        """Send a zip file. ``select`` is called only when it is this request's turn.

        Raises:
            Problem: 400 ``bad_value`` if the configurations cannot be stored in one archive, or 409
                ``conflict`` if the export is canceled before the response starts.
        """
        download = _Download(self._center, request)
        with download.register():
            async with self._queue.take_turn():
                response = await download.prepare(await select())
            await download.send(response)
        return response


class _Download:
    """One export, from its selection until the client has received it."""

    def __init__(self, center: ConfigCenter, request: web.Request) -> None:
        self._center = center
        self._request = request
        self._configs: dict[ConfigKey, StoredConfig] = {}
        self._outdated: set[ConfigKey] = set()
        self._old_format = False
        self._warnings: list[str] = []
        self._is_sending = False
        self._cancel_reason = ""
        self.outdated_bytes = 0
        self.working_bytes = 0
        self._client_wait = 0.0
        """Seconds spent waiting for the client, excluding the current wait."""
        self._waiting_since: float | None = None

    @contextlib.contextmanager
    def register(self) -> Iterator[None]:
        self._center.change_listeners.append(self._count_outdated)
        try:
            yield
        finally:
            self._center.change_listeners.remove(self._count_outdated)
            _DOWNLOADS.discard(self)
            self._configs = {}

    async def prepare(self, export: Export) -> web.StreamResponse:
        """Check the export, wait until there is memory for it, and return a response that has its headers."""
        self._old_format = export.old_format
        self._warnings, header = await run_in_worker(_check_export, export)
        _DOWNLOADS.add(self)
        working_bytes = _BUFFER_BYTES
        async for config in paced(export.configs):
            key = config.key.config
            self._configs[key] = config
            working_bytes += _INDEX_BYTES_PER_CONFIG + len(str(key).encode())
            self._count_outdated([key])  # It may have changed since it was selected.
        await _make_room(working_bytes)
        self.working_bytes = working_bytes
        self._check_active()
        response = web.StreamResponse(headers=export.headers)
        if self._request.version < HttpVersion11:
            response.force_close()  # Without chunks, only closing the connection ends the body.
        if header:
            response.headers[WARNING_HEADER] = quote(header, safe=" ,/:;=")[:_MAX_WARNING_LENGTH]
        return response

    async def send(self, response: web.StreamResponse) -> None:
        self._is_sending = True
        try:
            await response.prepare(self._request)
            if self._request.method != "HEAD":
                async for chunk in _iter_chunks(
                    self._iter_configs(), self._warnings, old_format=self._old_format
                ):
                    self._check_active()
                    self._waiting_since = time.monotonic()
                    await response.write(chunk)
                    self._client_wait, self._waiting_since = self.measure_client_wait(), None
        except (ConnectionError, Problem):
            self._abort_connection()
        except BaseException:
            # An error page would be appended to the zip file.
            self._abort_connection()
            raise

    def measure_client_wait(self) -> float:
        since = self._waiting_since
        return self._client_wait + (time.monotonic() - since if since is not None else 0.0)

    def cancel(self, reason: str) -> None:
        log.warning("config_export_canceled", client=self._request.remote, reason=reason)
        self._cancel_reason = reason
        _DOWNLOADS.discard(self)
        if self._is_sending:
            self._abort_connection()

    def _abort_connection(self) -> None:
        if (transport := self._request.transport) is not None:
            # HTTP/1.0, which nginx uses by default, has no final chunk. Only a reset shows the failure.
            with contextlib.suppress(OSError):
                if (connection := transport.get_extra_info("socket")) is not None:
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            transport.abort()

    def _check_active(self) -> None:
        if self._cancel_reason or self._request.transport is None:
            reason = self._cancel_reason or "the client disconnected"
            raise Problem("conflict", f"the export was canceled because {reason}; try again")

    def _count_outdated(self, keys: Iterable[ConfigKey]) -> None:
        before = self.outdated_bytes
        for key in keys:
            config = self._configs.get(key)
            if config is not None and key not in self._outdated and not self._is_current(config):
                self._outdated.add(key)
                record = config.record
                self.outdated_bytes += len(config.content) + _RECORD_BYTES
                self.outdated_bytes += len(record.description.encode()) + len(record.schema.encode())
        if self.outdated_bytes > before:
            _limit_outdated_memory()

    def _is_current(self, config: StoredConfig) -> bool:
        try:
            return self._center.catalog.find_record(config.key) is config.record
        except Problem:
            return False

    def _iter_configs(self) -> Iterator[StoredConfig]:
        for key, config in self._configs.items():
            yield config
            # Only the metadata is still needed, so a later change does not keep this content in memory.
            self._configs[key] = config._replace(content=b"")


def _limit_outdated_memory() -> None:
    while sum(download.outdated_bytes for download in _DOWNLOADS) > MAX_OUTDATED_BYTES:
        max(_DOWNLOADS, key=lambda download: download.outdated_bytes).cancel(
            f"more than {MAX_OUTDATED_BYTES} bytes of configurations changed during the exports in progress"
        )


async def _make_room(working_bytes: int) -> None:
    """Wait until a new download fits in memory. Downloads with slow clients are canceled to make room."""
    while running := [download for download in _DOWNLOADS if download.working_bytes]:
        if working_bytes + sum(download.working_bytes for download in running) <= MAX_WORKING_BYTES:
            return
        slowest = max(running, key=_Download.measure_client_wait)
        if slowest.measure_client_wait() >= SLOW_CLIENT_SECONDS:
            slowest.cancel("too many exports are in progress, and this one has the slowest client")
        else:
            await asyncio.sleep(SLOW_CLIENT_SECONDS / 10)


# --- encoding --------------------------------------------------------------------------------------------


class _Pipe(io.RawIOBase):
    """An unseekable file that holds what is written to it until it is taken."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self.size = 0

    def write(self, data: Any) -> int:
        self._parts.append(data)
        self.size += len(data)
        return len(data)

    def take(self) -> bytes:
        parts, self._parts = self._parts, []
        return b"".join(parts)


async def _iter_chunks(
    configs: Iterable[StoredConfig], warnings: Sequence[str] = (), *, old_format: bool = False
) -> AsyncIterator[bytes]:
    """Encode a zip file in time slices, so that other jobs get their turn in the worker."""
    pipe, is_done = _Pipe(), False
    steps = _encode(configs, warnings, pipe, old_format=old_format)
    while not is_done:
        is_done = await run_in_worker(run_slice, steps)
        yield pipe.take()


def _encode(
    configs: Iterable[StoredConfig], warnings: Sequence[str], pipe: _Pipe, *, old_format: bool
) -> Iterator[None]:
    from rollbook_common.configs.archive import ArchiveWriter  # noqa: PLC0415  # rarely needed

    with ArchiveWriter(cast("BinaryIO", pipe), old_format=old_format) as writer:
        for config in configs:
            writer.add(_describe_config(config), config.content)
            yield
        yield from writer.write_metadata()
        end_bytes = writer.measure_end() + len("\n".join(warnings).encode())
        if pipe.size + end_bytes > zip_uploads.MAX_ARCHIVE_BYTES:
            warnings = [
                f"This file is {_TOO_LARGE}: it exceeds {zip_uploads.describe_size_limit()}.",
                *warnings,
            ]
        writer.set_comment("\n".join(warnings))


async def pack_configs(configs: Sequence[StoredConfig], max_bytes: int) -> bytes | None:
    """Return a zip file of the configurations, or ``None`` if it would be larger than ``max_bytes``."""
    data = bytearray()
    async for chunk in _iter_chunks(configs):
        data += chunk
        if len(data) > max_bytes:
            return None
    return bytes(data)


def _describe_config(config: StoredConfig) -> ArchivedConfig:
    from rollbook_common.configs.archive import ArchivedConfig  # noqa: PLC0415

    key = config.key.config
    return ArchivedConfig(key.group, key.data_id, **msgspec.structs.asdict(get_details(config.record)))


def _get_name(key: ConfigKey) -> str:
    return f"{key.group}/{key.data_id}"


# --- warnings --------------------------------------------------------------------------------------------


def _check_export(export: Export) -> tuple[list[str], str]:
    """Reject a selection that no archive can represent, and return warnings for the comment and header."""
    from rollbook_common.configs.archive import check_planned_archive  # noqa: PLC0415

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
    warnings = [*export.warnings, *(_describe_old_format_losses(configs) if export.old_format else ())]
    planned = ((_describe_config(config), len(config.content)) for config in configs)
    # A warning about the size comes first, because a long header is cut off.
    try:
        size = check_planned_archive(planned, zip_uploads.make_import_limits(), old_format=export.old_format)
    except Problem as problem:
        warnings.insert(0, f"This file is {_TOO_LARGE}: {problem.detail}.")
    else:
        if size > zip_uploads.MAX_ARCHIVE_BYTES:
            # The compressed size is known only in time for the comment.
            doubt = f"This file is {_TOO_LARGE} if its size exceeds {zip_uploads.describe_size_limit()}."
            return warnings, " ".join([doubt, *warnings])
    return warnings, " ".join(warnings)


async def describe_omissions(
    center: ConfigCenter, wanted: ConfigFilter, identity: ClientIdentity
) -> list[str]:
    """Return warnings about the gray releases and corrupted configurations that match an export's filters."""
    gray = await search_gray_releases(center, wanted, identity)
    warnings = describe_gray_releases([config.key.config for config in gray])
    try:
        await check_not_corrupted(center, wanted, identity)
    except Problem as problem:
        warnings.append(f"Some configurations may be missing: {problem.detail}.")
    return warnings


def describe_gray_releases(keys: Sequence[ConfigKey]) -> list[str]:
    """Return a warning about the gray releases of the given configurations, if there are any."""
    names = [_get_name(key) for key in keys]
    return [f"The gray releases of {_list_names(names)} are not included."] if keys else []


def _describe_old_format_losses(configs: Sequence[StoredConfig]) -> Iterator[str]:
    if names := [_get_name(config.key.config) for config in configs if any(_iter_new_details(config))]:
        yield (
            "The legacy format omits the type, description, tags, encrypted data key or other metadata of "
            f"{_list_names(names)}. Use exportV2=true to include them."
        )
    # Without a list of configurations, an import takes a data ID such as Thumbs.db for clutter.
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
