"""Change notes, secrets, gray releases, and permissions on the configuration pages."""

import asyncio
import threading

import aiohttp
import msgspec
import pytest
from tests.support.console.html_client import visitor
from tests.support.timeouts import TIMEOUT

from rollbook.model.config_content_validation import MASK
from rollbook.model.configs import make_config_key
from rollbook_registry.configs.core.records import Annotation, ConfigRecord
from rollbook_registry.configs.parse_and_diff_queue import run_in_worker

pytestmark = pytest.mark.slow

APP = "/console/configs/public/DEFAULT_GROUP/app.yaml"


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        yield ann


async def send(registry, method, path, text=None):
    status, body, _ = await registry.request(method, f"/configs/app.yaml{path}", data=text)
    assert status in {200, 201}, body
    return body


async def read_history(registry):
    versions = (await send(registry, "GET", "/history"))["versions"]
    return [(version["note"], version["restored_version"]) for version in versions]


async def test_a_note_belongs_to_one_version(registry, ann):
    await send(registry, "PUT", "?note=<b>first", "a: 1")
    await send(registry, "PUT", "?note=unchanged", "a: 1")
    await send(registry, "PUT", "", "a: 2")
    await send(registry, "POST", "/rollback?note=回滚")
    await send(registry, "PUT", "/gray/tag_blue?note=trial", "a: 3")
    await send(registry, "POST", "/gray/tag_blue/promote")
    assert await read_history(registry) == [("trial", 0), ("回滚", 1), ("", 0), ("<b>first", 0)]
    page = await ann.open(APP)
    assert "rollback to version 1</span> 回滚" in page
    assert "&lt;b&gt;first" in page
    assert "was rolled back to version 1" in await ann.open("/console")


@pytest.mark.parametrize("note", ["a" * 257, "a%0Ab", "%1B[2J"])
async def test_an_invalid_note_is_rejected(registry, note):
    status, body, _ = await registry.request("PUT", f"/configs/app.yaml?note={note}", data="a: 1")
    assert (status, body["field"]) == (400, "note")
    assert len(registry.server.configs.catalog) == 0


def test_stored_note_applies_only_to_its_own_version():
    stored = ConfigRecord(version=2, md5="a", annotation=Annotation(version=2, note="x", restored_version=1))
    # A stored version can contain a copy of the annotation of its predecessor.
    rewritten = msgspec.to_builtins(stored) | {"version": 3}
    for fields in ({"version": 1, "md5": "a"}, rewritten):
        record = msgspec.convert(fields, ConfigRecord)
        assert (record.note, record.restored_version) == ("", 0)
    assert msgspec.json.encode(ConfigRecord(version=1)) == b'{"version":1}'


async def test_the_console_records_notes(registry, ann):
    await send(registry, "PUT", "", "a: 1")
    await ann.open(f"{APP}/edit")
    await ann.submit(text="a: 2", note="Raise a", step="review")
    await ann.submit(step="publish")
    await ann.open(f"{APP}/history/1")
    await ann.submit(note="Too high")
    assert await read_history(registry) == [("Too high", 1), ("Raise a", 0), ("", 0)]


async def test_every_view_masks_secrets_until_they_are_revealed(registry, ann):
    for path, text in (
        ("", "hunter1"),
        ("", "hunter2"),
        ("?namespace=test", "hunter3"),
        ("/gray/tag_a", "hunter4"),
    ):
        await send(registry, "PUT", path, f"password: {text}\n")
    for path in (
        f"{APP}?",
        f"{APP}?variant=tag_a",
        f"{APP}/diff?",
        f"{APP}/diff?from_namespace=test",
        f"{APP}/history/1?",
        f"{APP}/gray/tag_a/promote?",
        f"{APP}/gray/tag_a/end?",
        "/console/copy-configs?config=public/DEFAULT_GROUP/app.yaml&to=test",
    ):
        page = await ann.open(path)
        assert "Reveal secrets" in page, path
        assert "hunter" not in page, path
        assert "hunter" in await ann.open(f"{path}&reveal=1"), path
    page = await ann.open("/console/search?q=PASSWORD")
    assert MASK.decode() in page
    assert "hunter" not in page
    assert f"password: <mark>{MASK.decode()}</mark>" in await ann.open("/console/search?q=hunter")


async def test_an_import_preview_is_revealed_without_publishing(registry, ann):
    await send(registry, "PUT", "", "password: hunter1\n")
    await ann.open("/console/copy-configs?config=public/DEFAULT_GROUP/app.yaml&to=test")
    form = aiohttp.FormData(
        ann.form("/console/import-configs") | {"reveal": "yes"}, default_to_multipart=True
    )
    await ann._send("POST", "/console/import-configs", data=form)
    assert "hunter1" in ann.text
    assert "take.DEFAULT_GROUP/app.yaml" in ann.form("/console/import-configs")
    assert len(registry.server.configs.catalog) == 1


async def test_small_pages_do_not_wait_for_a_large_job(registry, ann):
    await send(registry, "PUT", "", "a: 1\n")
    async with ann.http.get(f"{registry.url}/console/configs/export?namespace=public") as response:
        archive = await response.read()
    page, finished = "/console/configs/public/DEFAULT_GROUP/app.yaml", threading.Event()
    large_job = asyncio.create_task(run_in_worker(finished.wait))
    try:
        async with asyncio.timeout(TIMEOUT):
            await ann.open(page)
            assert ann.status == 200
            await ann.open(f"{page}/edit")
            await ann.submit(text="a: 2\r\n")
            assert ann.form()["reviewed"]
            await ann.open("/console/import-configs?namespace=test")
            form = aiohttp.FormData(ann.form())
            form.add_field("file", archive, filename="configs.zip")
            await ann._send("POST", "/console/import-configs", data=form)
            assert "take.DEFAULT_GROUP/app.yaml" in ann.form("/console/import-configs")
    finally:
        finished.set()
        await large_job


async def test_the_editor_never_publishes_a_mask(registry, ann):
    await send(registry, "PUT", "", "password: hunter1\na: 1\n")
    await ann.open(f"{APP}/edit")
    assert ann.form()["text"] == "password: hunter1\na: 1\n"
    for _ in range(2):
        page = await ann.submit(text=f"password: {MASK.decode()}\na: 2\n", step="publish")
        assert "Line 1 of content contains the mask" in page
    assert registry.server.configs.catalog.find_config(make_config_key("app.yaml")).record.version == 1


async def test_a_published_gray_release_is_shown_and_marked(registry, ann):
    await send(registry, "PUT", "", "a: regular-content")
    await ann.open(f"{APP}/edit")
    await ann.submit(text="a: gray-content", to="tag", clients="blue", step="review")
    page = await ann.submit(step="publish")
    assert "Published gray release tag_blue." in page
    assert ("gray-content" in page, "regular-content" in page) == (True, False)
    assert await ann.open(f"{APP}/text?variant=tag_blue") == "a: gray-content"
    assert "Regular version 1," in await ann.open(APP)
    assert "regular version 1 with gray release tag_blue" in await ann.open(f"{APP}/diff?to=tag_blue")
    assert "gray release tag_blue" in await ann.open("/console/configs")

    await send(registry, "POST", "/gray/tag_blue/promote")
    assert "Gray release tag_blue is not active." in await ann.open(f"{APP}?variant=tag_blue")
    assert "app.yaml" not in await ann.open("/console/configs?state=gray")


async def test_the_list_includes_a_configuration_with_only_a_gray_release(registry, ann):
    await send(registry, "PUT", "/gray/tag_blue", "a: gray-content")
    assert "gray release tag_blue" in await ann.open("/console/configs")
    assert "gray-content" in await ann.open(APP)


async def test_the_list_follows_the_namespace_switcher(registry, ann):
    await send(registry, "PUT", "", "a: 1")
    await send(registry, "PUT", "?namespace=staging", "a: 2")
    await ann.open("/console/services?namespace=staging")
    page = await ann.open("/console/configs")
    assert "/staging/DEFAULT_GROUP/app.yaml" in page
    assert APP not in page
    assert APP in await ann.open("/console/configs?namespace=")
