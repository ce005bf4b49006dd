"""Receives, opens and builds the zip files of the Nacos API and the console.

The registry has no scratch space on disk, so it holds a zip file in memory, and these limits keep one request
below 64 MiB. An export is opened with the limits of an import before it is sent, so the registry never hands
out a file that it would reject. The CLI has neither limit, because it transfers one configuration at a time.

The archive module is imported on first use, because most registries never need ``zipfile``.
"""

from __future__ import annotations

import asyncio
import io
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from aiohttp import web

from rollbook._shared.configs.models import guess_config_type, make_config_key
from rollbook._shared.program.wording import format_count
from rollbook.errors import Problem, bad_size, bad_value
from rollbook_registry.api.http.multipart_forms import read_multipart_form
from rollbook_registry.auth.config_access import WRITE
from rollbook_registry.configs.write_request import get_details

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Mapping, Sequence

    from rollbook._shared.configs.archive import ArchivedConfig, ConfigArchive
    from rollbook._shared.configs.models import ConfigKey
    from rollbook_registry.auth.identity import ClientIdentity
    from rollbook_registry.configs.catalog import StoredConfig
    from rollbook_registry.configs.center import ConfigCenter

MAX_ARCHIVE_BYTES: Final = 32 * 1024 * 1024
MAX_ARCHIVE_FILES: Final = 20_000
MAX_UNPACKED_BYTES: Final = 512 * 1024 * 1024
MAX_INDEX_BYTES: Final = 20 * 1024 * 1024
"""Maximum memory for the file names and metadata of an open archive."""

MAX_UPLOAD_FIELDS: Final = 1100
"""Maximum number of form fields. The console submits one field for each configuration in its preview."""
_MAX_TEXT_FIELD_BYTES: Final = 8192
_MAX_TEXT_FIELDS_BYTES: Final = 65_536

UPLOAD_TIMEOUT: Final = 60.0
"""Seconds allowed for uploading an entire zip file."""

_CHUNK_BYTES: Final = 256 * 1024

_MAX_NAMES: Final = 5
"""Maximum number of configurations to name in a warning, which has to fit in a response header."""

_IMPORT_ADVICE: Final = "use rollbook config import, which does not have this limit"
_EXPORT_ADVICE: Final = (
    "select fewer configurations, or use rollbook config export, which does not have this limit"
)


class Upload(NamedTuple):
    """The fields of an upload form."""

    files: dict[str, bytes]
    texts: dict[str, str]


async def check_may_import(center: ConfigCenter, identity: ClientIdentity) -> None:
    """Reject a client that has no write permissions at all, before reading its request body."""
    await center.confirm_current()
    if not any(grant.allows(WRITE) for grant, _ in center.access.list_grants(identity)):
        center.access.check_access(identity, make_config_key("imported"), WRITE)


async def read_upload(request: web.Request, file_fields: Sequence[str] = ("file",)) -> Upload:
    """Read a multipart upload. Only ``file_fields`` can be large."""
    if not request.content_type.startswith("multipart/"):
        raise Problem(
            "bad_value",
            "the request is not a file upload",
            field="file",
            accepted="a multipart form with a 'file' field, as sent by curl -F file=@configs.zip",
        )
    too_large = Problem(
        "too_large",
        f"the zip file exceeds the limit of {MAX_ARCHIVE_BYTES} bytes; {_IMPORT_ADVICE}",
        field="file",
    )
    fields = await read_multipart_form(
        request,
        max_bytes=MAX_ARCHIVE_BYTES + _MAX_TEXT_FIELDS_BYTES,
        timeout=UPLOAD_TIMEOUT,
        max_fields=MAX_UPLOAD_FIELDS,
        unique_fields=file_fields,
        too_large=too_large,
    )
    files = {name: fields.pop(name) for name in file_fields if name in fields}
    if any(len(file) > MAX_ARCHIVE_BYTES for file in files.values()):
        raise too_large
    for name, value in fields.items():
        if len(value) > _MAX_TEXT_FIELD_BYTES:
            accepted = f"at most {_MAX_TEXT_FIELD_BYTES} bytes; send the zip file in the field 'file'"
            raise bad_size(name, f"{len(value)} bytes", accepted)
    return Upload(files, {name: value.decode(errors="replace") for name, value in fields.items()})


async def open_archive(data: bytes, *, group: str = "") -> ConfigArchive:
    """Open a zip file in a worker thread. ``group`` receives the files of an archive without folders."""
    return await asyncio.to_thread(_open_archive, data, group=group, advice=_IMPORT_ADVICE)


def _open_archive(data: bytes, *, advice: str, group: str = "") -> ConfigArchive:
    from rollbook._shared.configs.archive import ArchiveLimits, ConfigArchive  # noqa: PLC0415

    limits = ArchiveLimits(MAX_ARCHIVE_FILES, MAX_UNPACKED_BYTES, MAX_INDEX_BYTES, advice)
    return ConfigArchive(data, limits=limits, group=group)


# --- exports ---------------------------------------------------------------------------------------------


async def pack_configs(
    configs: Sequence[StoredConfig], *, old_format: bool = False, warnings: Sequence[str] = ()
) -> bytes:
    """Pack configurations into a zip file in a worker thread.

    Args:
        warnings: Descriptions of what the export leaves out. They become the comment of the zip file.

    Raises:
        Problem: 413 ``too_large`` if the registry could not import the file, or 400 ``bad_value`` if the
            configurations cannot be stored in one archive.
    """
    return await asyncio.to_thread(_pack_configs, configs, old_format=old_format, comment="\n".join(warnings))


def _pack_configs(configs: Sequence[StoredConfig], *, old_format: bool, comment: str) -> bytes:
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
    if len(configs) > MAX_ARCHIVE_FILES:
        raise _export_too_large(f"{MAX_ARCHIVE_FILES} configurations")
    if sum(config.record.size for config in configs) > MAX_UNPACKED_BYTES:
        raise _export_too_large(f"{MAX_UNPACKED_BYTES} bytes of content")
    data = _write_archive(configs, old_format=old_format, comment=comment)
    archive = _open_archive(data, advice=_EXPORT_ADVICE)
    if [config[:2] for config in archive.configs] != [config.key.config[1:] for config in configs]:
        # Without a list of configurations, an import takes a data ID such as Thumbs.db for clutter.
        raise bad_value(
            "export",
            "true",
            "replaced by exportV2=true, because the legacy format cannot represent some of these names",
        )
    return data


def _write_archive(configs: Sequence[StoredConfig], *, old_format: bool, comment: str) -> bytes:
    from rollbook._shared.configs.archive import ArchiveWriter  # noqa: PLC0415

    output = _BoundedBuffer()
    with ArchiveWriter(output, old_format=old_format, comment=comment) as writer:
        for config in configs:
            writer.add(_describe_config(config), config.content)
    return output.getvalue()


class _BoundedBuffer(io.BytesIO):
    """Fails once when it reaches the size limit, and then discards what ``zipfile`` writes while closing."""

    _is_full = False

    def write(self, data: bytes, /) -> int:  # type: ignore[override]
        if self._is_full:
            return len(data)
        if self.tell() + len(data) > MAX_ARCHIVE_BYTES:
            self._is_full = True
            raise _export_too_large(f"{MAX_ARCHIVE_BYTES} bytes for a zip file")
        return super().write(data)


def _describe_config(config: StoredConfig) -> ArchivedConfig:
    from rollbook._shared.configs.archive import ArchivedConfig  # noqa: PLC0415

    key = config.key.config
    return ArchivedConfig(key.group, key.data_id, **msgspec.structs.asdict(get_details(config.record)))


def _export_too_large(limit: str) -> Problem:
    return Problem("too_large", f"the export exceeds the limit of {limit}; {_EXPORT_ADVICE}", field="ids")


def make_file_response(data: bytes, content_type: str, headers: Mapping[str, str]) -> web.Response:
    """Return a response that is sent in chunks. aiohttp would copy a body that it sends in one piece."""

    async def iter_chunks() -> AsyncIterator[bytes]:
        for start in range(0, len(data), _CHUNK_BYTES):
            yield data[start : start + _CHUNK_BYTES]
            await asyncio.sleep(0)

    headers = {**headers, "Content-Length": str(len(data))}
    return web.Response(body=iter_chunks(), content_type=content_type, headers=headers)


def describe_gray_releases(keys: Sequence[ConfigKey]) -> list[str]:
    """Return a warning about the gray releases of the given configurations, if there are any."""
    return [f"The gray releases of {_list_names(keys)} are not included."] if keys else []


def describe_old_format_losses(configs: Sequence[StoredConfig]) -> list[str]:
    """Return a warning about the metadata that the legacy format cannot store, if there is any."""
    keys = [config.key.config for config in configs if any(_iter_new_format_details(config))]
    warning = (
        "The legacy format omits the type, description, tags, encrypted data key or other metadata of "
        f"{_list_names(keys)}. Use exportV2=true to include them."
    )
    return [warning] if keys else []


def _iter_new_format_details(config: StoredConfig) -> Iterator[object]:
    record = config.record
    yield from (record.description, record.tags, record.encrypted_data_key)
    yield from (record.use, record.effect, record.schema)
    yield record.type != guess_config_type(config.key.config.data_id)


def _list_names(keys: Sequence[ConfigKey]) -> str:
    names = ", ".join(f"{key.group}/{key.data_id}" for key in keys[:_MAX_NAMES])
    others = len(keys) - _MAX_NAMES
    return f"{names} and {format_count(others, 'other configuration')}" if others > 0 else names
