"""Receives and opens the zip files that the Nacos API and the console import.

The registry has no scratch space on disk, so it holds an uploaded file in memory and limits its size. The CLI
does not have these limits, because it transfers one configuration at a time.

The archive module is imported on first use, because most registries never need it.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from aiohttp import web

from rollbook.errors import Problem, bad_size
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook.phrases import Phrase
from rollbook_common.configs.archive_files import ArchiveLimits
from rollbook_registry.api.serving.multipart_forms import UPLOAD_KEY, Upload, read_multipart_form
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
lazy from rollbook_common.configs.archive import ConfigArchive

MAX_ARCHIVE_BYTES: Final = 32 * 1024 * 1024
MAX_ARCHIVE_FILES: Final = 20_000
MAX_UNPACKED_BYTES: Final = 512 * 1024 * 1024
MAX_DIRECTORY_BYTES: Final = 12 * 1024 * 1024
MAX_METADATA_BYTES: Final = 20 * 1024 * 1024

MAX_COMPRESSION_RATIO: Final = 200
"""Keeps a tiny upload from filling the registry's memory. Repeated filler compresses by about 1,000 to 1."""
RATIO_EXEMPT_BYTES: Final = 64 * 1024 * 1024
"""Content up to this total size is accepted regardless of how well it compresses."""

MAX_UPLOAD_FIELDS: Final = 1100
"""Maximum number of form fields. The console submits one field for each configuration in its preview."""
_MAX_TEXT_FIELD_BYTES: Final = 8192
_MAX_TEXT_FIELDS_BYTES: Final = 65_536

UPLOAD_TIMEOUT: Final = 60.0
"""Seconds allowed for uploading an entire zip file."""
UPLOAD_IDLE_TIMEOUT: Final = 10.0
"""Seconds that an upload can stall. This is short because other imports may be waiting for their turn."""

_IMPORT_ADVICE: Final = "use rollbook config import, which does not have this limit"


async def check_may_import(center: ConfigCenter, identity: ClientIdentity) -> None:
    """Reject a client that has no write permissions at all, before reading its request body."""
    await center.confirm_current()
    center.access.check_writes_any(identity)


async def read_upload(request: web.Request, file_fields: Sequence[str] = ("file",)) -> Upload:
    """Read a multipart upload. Only ``file_fields`` can be large."""
    if not request.content_type.startswith("multipart/"):
        raise Problem(
            "bad_value",
            "the request is not a file upload",
            field="file",
            accepted="a multipart form with a 'file' field, as sent by curl -F file=@configs.zip",
        )
    too_large = Problem("too_large", f"the zip file exceeds {describe_size_limit()}", field="file")
    fields = await read_multipart_form(
        request,
        max_bytes=MAX_ARCHIVE_BYTES + _MAX_TEXT_FIELDS_BYTES,
        timeout=UPLOAD_TIMEOUT,
        idle_timeout=UPLOAD_IDLE_TIMEOUT,
        max_fields=MAX_UPLOAD_FIELDS,
        unique_fields=file_fields,
        too_large=too_large,
    )
    files = {name: fields.pop(name) for name in file_fields if name in fields}
    if any(len(file) > MAX_ARCHIVE_BYTES for file in files.values()):
        raise too_large
    for name, value in fields.items():
        if len(value) > _MAX_TEXT_FIELD_BYTES:
            accepted = Phrase(
                "at most %(limit)s bytes; send the zip file in the field 'file'", limit=_MAX_TEXT_FIELD_BYTES
            )
            raise bad_size(name, Phrase("%(size)s bytes", size=len(value)), accepted)
    texts = {name: value.decode(errors="replace") for name, value in fields.items()}
    request[UPLOAD_KEY] = Upload(files, texts)
    return request[UPLOAD_KEY]


async def open_archive(data: bytes, *, group: str = "") -> ConfigArchive:
    """Open a zip file in a worker thread. ``group`` receives the files of an archive without folders."""
    archive = await asyncio.to_thread(ConfigArchive, data, limits=make_import_limits(), group=group)
    # Oversized files are excluded from the total, because they are reported separately and never unpacked.
    unpacked = sum(size for size in map(archive.get_size, archive.configs) if size <= MAX_CONFIG_BYTES)
    if unpacked > max(RATIO_EXEMPT_BYTES, MAX_COMPRESSION_RATIO * len(data)):
        raise Problem(
            "too_large",
            f"the zip file expands from {len(data)} to {unpacked} bytes, which exceeds the limit of "
            f"{MAX_COMPRESSION_RATIO} times its size; {_IMPORT_ADVICE}",
            field="file",
        )
    return archive


def split_into_batches[T](
    items: Iterable[T], max_count: int, get_size: Callable[[T], int]
) -> Iterator[list[T]]:
    """Group the writes of an import, so that a batch is no larger than the largest configuration."""
    batch: list[T] = []
    total = 0
    for item in items:
        size = get_size(item)
        if batch and (len(batch) == max_count or total + size > MAX_CONFIG_BYTES):
            yield batch
            batch, total = [], 0
        batch.append(item)
        total += size
    if batch:
        yield batch


def make_import_limits() -> ArchiveLimits:
    return ArchiveLimits(
        MAX_ARCHIVE_FILES, MAX_UNPACKED_BYTES, MAX_DIRECTORY_BYTES, MAX_METADATA_BYTES, _IMPORT_ADVICE
    )


def describe_size_limit() -> str:
    return f"the limit of {MAX_ARCHIVE_BYTES} bytes; {_IMPORT_ADVICE}"
