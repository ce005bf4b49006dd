"""The forms that change many configurations keep their selection and report what really happened."""

import asyncio
import contextlib
import html
import re

import aiohttp
import pytest
from tests.support.configs.zip_files import write_config_archive
from tests.support.console.config_reviews import find_version
from tests.support.console.html_client import visitor
from tests.support.console.incident import put
from tests.support.storage.fake_etcd import serve_scripted_etcd

from rollbook.model.configs import make_config_key
from rollbook_common.configs.archive import ArchivedConfig
from rollbook_registry.console import timeline_pages
from rollbook_registry.console.configs import replace
from rollbook_registry.console.framework.api_calls import ApiCaller

pytestmark = pytest.mark.slow

REPLACE = "/console/replace-configs"
IMPORT = "/console/import-configs"
UNDO = "/console/undo-configs?config=prod/DEFAULT_GROUP/a&version=2"
SELECTED = "config=prod/DEFAULT_GROUP/a&config=prod/DEFAULT_GROUP/b"


@pytest.fixture
async def ann(registry):
    for name in "abc":
        await put(registry, name, "host: old\n", "description=Cache&tags=x,y")
    async with visitor(registry) as ann:
        yield ann


@pytest.fixture
async def replicas(start, tmp_path):
    """Yield one of two replicas that share a store, and a visitor to each."""
    async with serve_scripted_etcd() as (_, url), contextlib.AsyncExitStack() as stack:
        visitors = []
        for name in ("first", "second"):
            replica = await start(etcd_endpoints=(url,), data_dir=tmp_path / name)
            stack.push_async_callback(replica.server._stack.aclose)
            visitors.append(await stack.enter_async_context(visitor(replica)))
        for name in "abc":
            await put(replica, name, "host: old\n", "description=Cache&tags=x,y")
        yield replica, *reversed(visitors)


def find(registry, name, namespace="prod"):
    return find_version(registry, key=make_config_key(name, namespace=namespace))


def list_selected(fields):
    return "".join(sorted(name[-1] for name in fields if name.startswith("take.")))


def clear(names):
    return {f"take.prod/DEFAULT_GROUP/{name}": None for name in names}


def find_undo_link(page):
    return html.unescape(re.search(r'href="(/console/undo-configs[^"]*)"', page)[1])


async def preview_replacement(ann, new="new"):
    await ann.open(REPLACE)
    await ann.submit(REPLACE, old="old", new=new, step="review")


async def send_import(ann, fields):
    await ann._send("POST", IMPORT, data=aiohttp.FormData(fields, default_to_multipart=True))


async def preview_import(ann, namespace="prod"):
    configs = [(ArchivedConfig("DEFAULT_GROUP", name), b"host: new\n") for name in "abc"]
    await ann.open(IMPORT)
    form = aiohttp.FormData(ann.form() | {"namespace": namespace})
    form.add_field("file", write_config_archive(configs), filename="configs.zip")
    await ann._send("POST", IMPORT, data=form)


async def preview_undo(registry, ann):
    for name in "abc":
        await put(registry, name, "host: new\n", "note=Move&description=Queue")
    await ann.open(UNDO)


async def test_an_exclusion_survives_other_strings_and_errors(ann):
    await preview_replacement(ann)
    await ann.submit(REPLACE, old="typo", note="Move", step="review", **clear("b"))
    await ann.submit(REPLACE, old="old", step="review")
    assert (list_selected(ann.form(REPLACE)), ann.form(REPLACE)["note"]) == ("ac", "Move")
    await ann.submit(REPLACE, step="publish", **clear("ac"))
    assert (ann.status, list_selected(ann.form(REPLACE))) == (400, "")


async def test_a_replacement_in_parts_offers_each_configuration_once(registry, ann, monkeypatch):
    monkeypatch.setattr(replace, "MAX_CHANGES", 1)
    await preview_replacement(ann, new="older")
    for _ in "abc":
        await ann.submit(REPLACE, step="publish")
    assert [find(registry, name).content for name in "abc"] == [b"host: older\n"] * 3
    assert list_selected(ann.form(REPLACE)) == ""


async def test_a_replacement_that_reaches_two_replicas_is_reported_as_done(replicas):
    registry, first, second = replicas
    for ann in (first, second):
        await ann.open(f"/console/delete-configs?{SELECTED}")  # This page waits for the replica to catch up.
        await preview_replacement(ann)
    pages = await asyncio.gather(*(ann.submit(REPLACE, step="publish") for ann in (first, second)))
    for page in pages:
        assert "Changed 3 of 3" in page
        assert find_undo_link(page)
    record = find(registry, "a").record
    assert (record.version, record.description, record.tags) == (2, "Cache", ("x", "y"))


async def test_a_replacement_links_to_an_undo_of_nothing_else(registry, ann):
    await preview_replacement(ann)
    page = await ann.submit(REPLACE, step="publish", **clear("c"))
    await put(registry, "d", "later: true\n")
    await ann.open(find_undo_link(page))
    assert "Changed 2 of 2" in await ann.submit()
    assert [find(registry, name).content for name in "abc"] == [b"host: old\n"] * 3


async def test_an_undo_covers_every_part_of_a_replacement_and_nothing_between(registry, ann, monkeypatch):
    monkeypatch.setattr(replace, "MAX_CHANGES", 1)
    await preview_replacement(ann)
    for count, name in enumerate("abc", 1):
        await ann.submit(REPLACE, step="review")
        assert f"Changed {count} of 3" in await ann.submit(REPLACE, step="publish", note=f"Part {name}")
        await put(registry, f"after-{name}", "unrelated: true\n", f"note=Part {name}")
    link = find_undo_link(ann.text)
    assert "Undo these changes" not in await ann.submit(REPLACE, old="other", step="review")
    await ann.open(link)
    assert "Changed 3 of 3" in await ann.submit()
    assert [find(registry, name).content for name in "abc"] == [b"host: old\n"] * 3


async def test_an_undo_of_a_replacement_omits_a_change_that_was_made_during_it(registry, ann, monkeypatch):
    call_api = ApiCaller.call_api

    async def publish_first(self, request, call, viewer):
        await put(registry, f"before-{call.path['dataId']}", "unrelated: true\n", "note=Other")
        return await call_api(self, request, call, viewer)

    await preview_replacement(ann)
    monkeypatch.setattr(ApiCaller, "call_api", publish_first)
    assert "before-" not in await ann.open(find_undo_link(await ann.submit(REPLACE, step="publish")))
    assert list_selected(ann.form()) == "abc"


@pytest.mark.parametrize(("periods", "status"), [("-", 400), ("nan-1", 400), ("1500000000-1500000001", 404)])
async def test_an_undo_of_unknown_periods_fails(ann, periods, status):
    await ann.open(f"/console/undo-configs?periods={periods}")
    assert ann.status == status


async def test_an_undo_covers_all_namespaces(registry, ann):
    await registry.request("PUT", "/configs/d?namespace=test", data=b"host: old\n")
    await preview_replacement(ann)
    await ann.submit(REPLACE, step="publish", note="Move")
    await ann.open(find_undo_link(await ann.open("/console/timeline?namespace=prod")))
    assert "Changed 4 of 4" in await ann.submit()
    assert find(registry, "d", "test").content == b"host: old\n"


async def test_a_rejected_undo_returns_to_its_form(registry, ann):
    await preview_undo(registry, ann)
    assert "will also be restored: description" in ann.text
    await ann.submit(note="x" * 5000, **clear("b"))
    assert (ann.status, list_selected(ann.form()), ann.form()["note"]) == (400, "ac", "x" * 5000)
    await ann.submit(note="Back", **clear("ac"))
    assert (ann.status, list_selected(ann.form()), ann.form()["note"]) == (400, "", "Back")


async def test_an_undo_in_parts_keeps_its_exclusions(registry, ann, monkeypatch):
    monkeypatch.setattr(timeline_pages, "MAX_CHANGES", 2)
    await put(registry, "d", "host: new\n", "note=Move")
    await preview_undo(registry, ann)
    await ann.submit(**clear("a"))
    assert "Changed 1 of 3" in ann.text
    assert list_selected(ann.form()) == "bc"
    assert "Changed 3 of 3" in await ann.submit()
    assert "will be skipped" not in ann.text
    assert list_selected(ann.form()) == ""
    assert find(registry, "a").content == b"host: new\n"


async def test_a_repeated_undo_is_reported_as_done(replicas):
    registry, first, second = replicas
    await put(registry, "d", "host: new\n", "note=Move")
    await preview_undo(registry, first)
    await second.open(UNDO)
    assert "Changed 4 of 4" in await first.submit()
    assert "Changed 4 of 4" in await second.submit()
    assert "it has changed again since" in await first.open(UNDO)


async def test_an_import_keeps_its_exclusions_after_a_conflict_or_an_error(registry, ann):
    await preview_import(ann)
    fields = ann.form(IMPORT)
    del fields["take.DEFAULT_GROUP/b"]
    await put(registry, "c", "host: old\n", "description=Changed")
    await send_import(ann, fields)
    assert (ann.status, list_selected(ann.form(IMPORT))) == (409, "a")
    await send_import(ann, {name: value for name, value in ann.form(IMPORT).items() if "take." not in name})
    assert (ann.status, list_selected(ann.form(IMPORT))) == (400, "")


async def test_a_repeated_import_is_reported_as_done(replicas):
    registry, first, second = replicas
    for ann in (first, second):
        await preview_import(ann)
    for ann, message in ((first, "Published 2 configurations"), (second, "or the form was submitted twice")):
        fields = ann.form(IMPORT)
        del fields["take.DEFAULT_GROUP/b"]
        await send_import(ann, fields)
        assert message in ann.text
    assert find(registry, "a").record.tags == ("x", "y")


async def test_an_invalid_namespace_returns_to_the_import_form(ann):
    await preview_import(ann, "no good")
    assert (ann.status, ann.form()["namespace"]) == (400, "no good")


async def test_another_change_is_not_mistaken_for_a_repetition(registry, ann):
    await preview_replacement(ann)
    await put(registry, "a", "host: theirs\n")
    await put(registry, "b", "host: old\n", "description=Theirs")
    assert "Changed 1 of 3" in await ann.submit(REPLACE, step="publish")


async def test_a_data_key_is_copied_and_its_removal_is_previewed(registry, ann):
    config = {"tenant": "prod", "group": "DEFAULT_GROUP", "dataId": "a", "content": "c2VjcmV0"}
    await registry.request("POST", "/nacos/v1/cs/configs", data=config | {"encryptedDataKey": "key"})
    await ann.open(f"/console/copy-configs?{SELECTED}&to=test")
    await send_import(ann, ann.form(IMPORT))
    assert find(registry, "a", "test").record.encrypted_data_key == "key"
    assert find(registry, "b", "test").record.description == "Cache"
    await preview_import(ann)
    assert re.search(r"modified \(encrypted.data.key\)", ann.text)


@pytest.mark.parametrize("change", ["a?namespace=prod&description=New", "a/gray/tag_blue?namespace=prod"])
async def test_a_deletion_stops_at_any_change_after_its_preview(registry, ann, change):
    await ann.open(f"/console/delete-configs?{SELECTED}")
    await registry.request("PUT", f"/configs/{change}", data=b"host: old\n")
    await ann.submit()
    assert ann.status == 409
    assert find(registry, "a") is not None


async def test_a_repeated_deletion_is_reported_as_done(replicas):
    _, first, second = replicas
    for ann in (first, second):
        await ann.open(f"/console/delete-configs?{SELECTED}")
    assert "Deleted 2 configurations" in await first.submit()
    assert "has already been deleted" in await second.submit()


@pytest.mark.parametrize("namespace", ["", "prod"])
async def test_the_next_page_of_the_timeline_names_its_namespace(registry, ann, monkeypatch, namespace):
    monkeypatch.setattr(timeline_pages, "ROWS_PER_PAGE", 1)
    await put(registry, "a", "host: new\n", "note=Move")
    page = await ann.open(f"/console/timeline?namespace={namespace}")
    link = html.unescape(re.search(r'rel="next" href="([^"]*)"', page)[1])
    await registry.request("PUT", "/configs/d", data=b"a: 1")
    await ann.open("/console/timeline?namespace=public")  # Another tab switches the namespace.
    assert f'data-namespace="{namespace}"' in await ann.open(link)
