"""Tests that every way of copying a configuration preserves its content and metadata."""

import asyncio

import aiohttp
import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.configs.config_center import ALICE, KEY
from tests.support.console.html_client import visitor

from rollbook_cli.commands import main
from rollbook_registry.api.nacos.http.configs.numeric_ids import get_config_id
from rollbook_registry.configs.core.records import VersionKey
from rollbook_registry.configs.core.write_request import ConfigDetails, get_details

TEXT = "a: 1\r\n# ü".encode()
DETAILS = ConfigDetails(
    type="text",
    description="for: 'people'",
    tags=("team-a", "b c"),
    app="shop",
    use="tests",
    effect="at once",
    schema='{"type": "object",\n "title": "x\\n"}' + " " * 9000 + ".",
    encrypted_data_key="abc=",
)
COPY = KEY._replace(namespace="copy")


async def copy_in_the_console(registry, _):
    async with visitor(registry) as ann:
        await ann.open("/console/copy-configs?config=public/DEFAULT_GROUP/app.yaml&to=copy")
        form = aiohttp.FormData(ann.form("/console/import-configs"), default_to_multipart=True)
        await ann._send("POST", "/console/import-configs", data=form)


async def open_a_copy_in_the_editor(registry, _):
    async with visitor(registry) as ann:
        await ann.open("/console/configs/copy/DEFAULT_GROUP/app.yaml/edit?from_namespace=public")
        await ann.submit()
        await ann.submit(step="publish")


async def clone_as_nacos(registry, _):
    path = "/nacos/v1/cs/configs?clone=true&tenant=copy"
    await registry.request("POST", path, json=[{"cfgId": get_config_id(KEY)}])


async def export_and_import_as_nacos(registry, _):
    async with aiohttp.ClientSession(f"{registry.url}/nacos/v1/cs/") as http:
        async with http.get("configs?exportV2=true&tenant=&ids=") as response:
            form = aiohttp.FormData()
            form.add_field("file", await response.read(), filename="configs.zip")
        async with http.post("configs?import=true&namespace=copy", data=form) as response:
            assert (await response.json())["data"]["succCount"] == 1


async def export_and_import(registry, directory):
    await run(registry, "config", "export", str(directory / "all"))
    await run(registry, "config", "import", str(directory / "all"), "--yes", "-n", "copy")


async def export_and_apply(registry, _):
    manifests = await run(registry, "export", "--configs")
    changed = manifests.replace("dataId: app.yaml", "dataId: app.yaml\n  namespace: copy")
    await run(registry, "apply", "-f", "-", input=changed)
    assert "1 record already up to date" in await run(registry, "apply", "-f", "-", input=changed)


async def run(registry, *arguments, **options):
    arguments = ("--at", registry.url, *arguments)
    with structlog.testing.capture_logs():  # keep the registry's logs out of the output
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments, **options)
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "copy",
    [
        copy_in_the_console,
        open_a_copy_in_the_editor,
        clone_as_nacos,
        export_and_import_as_nacos,
        export_and_import,
        export_and_apply,
    ],
)
async def test_copy_preserves_content_and_metadata(registry, tmp_path, copy):
    center = registry.server.configs
    await center.writer.publish(KEY, TEXT, author=ALICE, details=DETAILS)
    await copy(registry, tmp_path)
    copied = center.catalog.find_version(VersionKey(COPY))
    assert (copied.content, get_details(copied.record)) == (TEXT, DETAILS)
    if copy is not clone_as_nacos and copy is not export_and_import_as_nacos:
        # Copying again must update the metadata even though the content is unchanged.
        await center.writer.publish(COPY, TEXT, author=ALICE, details=ConfigDetails(description="other"))
        await copy(registry, tmp_path)
        assert center.catalog.find_version(VersionKey(COPY)).record.description == DETAILS.description


async def test_encrypted_data_key_is_kept_until_the_content_changes(registry):
    writer = registry.server.configs.writer
    await writer.publish(KEY, TEXT, author=ALICE, details=DETAILS)
    same = await writer.publish(KEY, TEXT, author=ALICE, details=ConfigDetails(description="new"))
    assert same.record.encrypted_data_key == "abc="
    assert (await writer.publish(KEY, b"plain", author=ALICE)).record.encrypted_data_key == ""
