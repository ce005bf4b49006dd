"""Builds zip files the way other tools write them, and uploads them to a registry."""

import io
import warnings
import zipfile

import aiohttp

from rollbook_common.configs.archive import ArchiveWriter


class _RawName(zipfile.ZipInfo):
    """An entry whose name is stored as given, without the UTF-8 flag."""

    def _encodeFilenameFlags(self):  # noqa: N802  # overrides zipfile
        return self.filename.encode("latin-1"), self.flag_bits & ~0x800


def make_entry(name, encoding):
    entry = _RawName()
    entry.filename = name.encode(encoding).decode("latin-1")
    return entry


def make_zip(files, compression=zipfile.ZIP_DEFLATED):
    """Pack a mapping, or a list of pairs that can repeat a name."""
    output = io.BytesIO()
    with warnings.catch_warnings(), zipfile.ZipFile(output, "w", compression) as file:
        warnings.filterwarnings("ignore", "Duplicate name")
        for name, content in files.items() if isinstance(files, dict) else files:
            file.writestr(name, content)
    return output.getvalue()


def write_config_archive(configs, **options):
    """Return an export of the given pairs of a configuration and its content."""
    output = io.BytesIO()
    with ArchiveWriter(output, **options) as writer:
        for config, content in configs:
            writer.add(config, content)
    return output.getvalue()


async def upload_zip(registry, data, path="/v1/cs/configs?import=true"):
    """Return the status and the body of a Nacos import."""
    form = aiohttp.FormData()
    form.add_field("file", io.BytesIO(data), filename="configs.zip")
    async with (
        aiohttp.ClientSession() as http,
        http.post(f"{registry.url}/nacos{path}", data=form) as response,
    ):
        return response.status, await (response.json() if response.status == 200 else response.text())
