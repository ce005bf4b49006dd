"""Tests for the console's configuration pages, without JavaScript."""

import base64
import html
import re

import aiohttp
import pytest
from tests.support.configs.zip_files import write_config_archive
from tests.support.console.html_client import visitor
from tests.support.registry.logins import start_with_users
from tests.support.timeouts import until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model.configs import compute_md5, make_config_key
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_common.configs.archive import ArchivedConfig, ConfigArchive
from rollbook_registry.configs.core.write_request import Author
from rollbook_registry.console.configs.editor import Draft
from rollbook_registry.console.views.config_text import make_form_text, read_form_text

pytestmark = pytest.mark.slow

PASSWORD = "correct horse"
APP = "/console/configs/public/DEFAULT_GROUP/app.yaml"


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        yield ann


async def publish(registry, text, data_id="app.yaml", **query):
    parameters = "&".join(f"{name}={value}" for name, value in query.items())
    status, body, _ = await registry.request("PUT", f"/configs/{data_id}?{parameters}", data=text)
    assert status in {200, 201}, body
    return body


def strip_spans(page):
    """Remove the elements that highlight and number lines."""
    return re.sub(r"</?(?:span|mark)[^>]*>", "", page)


@pytest.mark.parametrize("original", ["a\r\nb\r\n", "\ufeffa\nb", "a\r\nb\nc\rd", " a \n\n", "\n\na"])
def test_form_preserves_line_endings_and_whitespace(original):
    typed = make_form_text(original.encode()).replace("\n", "\r\n")
    assert read_form_text(typed, original.encode()).decode() == original


def test_added_lines_use_the_existing_line_endings():
    assert read_form_text("a\r\nnew\r\nb", b"a\r\nb") == b"a\r\nnew\r\nb"
    assert read_form_text("a\r\nnew\r\nb", b"a\nb") == b"a\nnew\nb"
    assert read_form_text("x\r\na\r\nb\r\nc\r\nd", b"a\r\nb\nc\nd") == b"x\na\r\nb\nc\nd"


async def test_the_list_is_filtered(registry, ann):
    await publish(registry, "greeting: hello\n")
    await publish(registry, "<b>{}</b>", "page.html", namespace="test")
    page = await ann.open("/console/configs")
    assert "app.yaml" in page
    assert "page.html" in page
    for query in ("q=app", "namespace=public", "type=yaml", "text=hello"):
        page = await ann.open(f"/console/configs?{query}")
        assert "app.yaml" in page, query
        assert "page.html" not in page, query
    await ann.open("/console/configs?type=nothing")
    assert ann.status == 400


async def test_page_shows_content_history_and_diffs(registry, ann):
    await publish(registry, "a: <1>\r\n")
    await publish(registry, "a: <2>\r\n")
    page = await ann.open(APP)
    assert "<code>a: &lt;2&gt;\r\n</code>" in strip_spans(page)
    assert "CRLF line endings" in page
    assert "No clients are watching this configuration" in page
    page = html.unescape(strip_spans(await ann.open(f"{APP}/diff?from=1")))
    assert "-a: <1>␍\n+a: <2>␍\n" in strip_spans(page)
    assert await ann.open(f"{APP}/text") == "a: <2>\r\n"
    assert ann.headers["Content-Disposition"] == 'attachment; filename="app.yaml"'


async def test_two_namespaces_are_compared(registry, ann):
    await publish(registry, "a: 1")
    await publish(registry, "a: 2", namespace="test")
    await publish(registry, "b: 1", "same.yaml")
    await publish(registry, "b: 1", "same.yaml", namespace="test")
    await publish(registry, "c: 1", "more.yaml", namespace="test")
    page = await ann.open("/console/configs/compare?from=public&to=test")
    figures = re.findall(r"<dt>(.+?)</dt><dd>(.+?)</dd>", page)
    assert figures == [("Identical", "1"), ("Different", "1"), ("Only in public", "0"), ("Only in test", "1")]
    page = await ann.open("/console/configs/test/DEFAULT_GROUP/app.yaml/diff?from_namespace=public")
    assert "+a: 1" in strip_spans(page)
    assert "-a: 2" in strip_spans(page)
    assert 'data-namespace="test"' in page


def read_config(registry, data_id="app.yaml", namespace="public"):
    config = registry.server.configs.catalog.find_config(make_config_key(data_id, namespace=namespace))
    return config.content.decode() if config is not None else None


async def test_change_is_published_only_after_its_diff_is_reviewed(registry, ann):
    await publish(registry, "a: 1\r\nb: <2>\r\n")
    await ann.open(f"{APP}/edit")
    page = await ann.submit(text="a: 1\r\nb: <3>\r\n", step="publish")
    assert "-b: &lt;2&gt;␍" in strip_spans(page)
    assert "+b: &lt;3&gt;␍" in strip_spans(page)
    assert read_config(registry) == "a: 1\r\nb: <2>\r\n"
    page = await ann.submit(text="a: 1\r\nb: 4\r\n", step="publish")
    assert "+b: 4" in strip_spans(page)
    assert read_config(registry) == "a: 1\r\nb: <2>\r\n"
    page = await ann.submit(step="publish")
    assert "Published app.yaml." in page
    assert read_config(registry) == "a: 1\r\nb: 4\r\n"


async def test_syntax_is_checked_according_to_the_config_type(registry, ann):
    await ann.open("/console/new-config?data_id=new.json&namespace=&group=")
    page = await ann.submit(text='{"a": ]')
    assert "Line 1, column 7: invalid JSON" in page
    assert "Publish anyway" in page
    page = await ann.submit(text="{}", description="<i>", tags="a, b")
    assert "Publish anyway" not in page
    await ann.submit(step="publish")
    assert read_config(registry, "new.json") == "{}"
    _, body, _ = await registry.request("GET", "/configs")
    assert (body["configs"][0]["tags"], body["configs"][0]["description"]) == (["a", "b"], "<i>")


async def test_gray_release_can_be_started_edited_and_promoted(registry, ann):
    await publish(registry, "a: 1\n")
    await ann.open(f"{APP}/edit?to=beta")
    await ann.submit(text="a: 2\n")
    assert ann.status == 400  # No recipients were specified.
    await ann.submit(clients="10.0.0.7, 10.0.0.8")
    page = await ann.submit(step="publish")
    assert "at 10.0.0.7, 10.0.0.8" in page
    assert read_config(registry) == "a: 1\n"

    await ann.open(f"{APP}/edit?to=beta")
    await ann.submit(clients="10.0.0.9")
    assert "at 10.0.0.9" in await ann.submit(step="publish")

    await ann.open(f"{APP}/edit")
    await ann.submit(to="tag", clients="blue", text="a: 5\n")
    assert "Clients tagged blue" in await ann.submit(step="publish")
    await ann.open(f"{APP}/gray/tag_blue/end")
    assert "Clients tagged blue" not in await ann.submit()

    assert "+a: 2" in strip_spans(await ann.open(f"{APP}/gray/beta/promote"))
    await ann.submit()
    assert read_config(registry) == "a: 2\n"


async def test_gray_release_can_target_currently_subscribed_clients(registry, ann):
    await publish(registry, "a: 1\n")
    speaker = await registry.open_raw_session()
    await speaker.attach("lease")
    await speaker.ask(protocol.SubscribeConfig(id=1, data_id="app.yaml"), protocol.Config)
    page = await ann.open(f"{APP}/edit?to=beta")
    assert "Select from 1 client watching this configuration" in page
    chosen = {"client.127.0.0.1": "yes"}
    await ann.submit(text="a: 2\n", to="formal", **chosen)
    assert ann.status == 400, "selected clients must not be ignored"
    page = await ann.submit(to="beta", clients="10.0.0.7")
    assert "Recipients: clients at 127.0.0.1, 10.0.0.7" in page
    page = await ann.submit(step="publish")
    assert "at 127.0.0.1, 10.0.0.7" in page
    assert "0 of 1" in page
    await speaker.say(protocol.AckConfig(data_id="app.yaml", md5=compute_md5(b"a: 2\n")))
    await until(
        lambda: registry.server.configs.describe_clients(make_config_key("app.yaml"), 1).clients[0].md5
    )
    assert "1 of 1" in await ann.open(APP)
    await ann.open(f"{APP}/edit?to=beta")
    assert (ann.form()["client.127.0.0.1"], ann.form()["clients"]) == ("yes", "10.0.0.7")


async def test_a_gray_version_may_end_while_its_clients_are_counted(registry, ann, monkeypatch):
    await publish(registry, "a: 1\n")
    await registry.request("PUT", "/configs/app.yaml/gray/beta?ips=10.0.0.7", data="a: 2\n")

    configs, key = registry.server.configs, make_config_key("app.yaml")
    read_gray_versions = configs.catalog.gray_versions

    def read_before_the_end(_):
        monkeypatch.undo()
        monkeypatch.setattr(configs, "confirm_current", end_gray_version)
        return read_gray_versions(key)

    async def end_gray_version():
        await configs.writer.delete(key, gray="beta", author=Author())

    monkeypatch.setattr(configs.catalog, "gray_versions", read_before_the_end)
    assert "at 10.0.0.7" in await ann.open(APP)
    assert not configs.catalog.gray_versions(key)


async def test_promotion_is_rejected_after_a_concurrent_change(registry, ann):
    await publish(registry, "a: 1\n")
    gray = "/configs/app.yaml/gray/beta"
    await registry.request("PUT", f"{gray}?ips=10.0.0.7", data="a: 2\n")
    page = await ann.open(f"{APP}/gray/beta/promote")
    command = html.unescape(page.partition("<pre><code>")[2].partition("</code>")[0])
    await publish(registry, "a: 3\n")
    await ann.submit()
    assert ann.status == 409
    # The API endpoint behind the page enforces the same preconditions.
    headers = {"If-Match": command.partition("If-Match: ")[2].partition("'")[0]}
    path = gray + "/promote" + command.partition("/promote")[2].partition("'")[0]
    assert (await registry.exchange("POST", path, headers=headers))[0] == 412
    await publish(registry, "a: 1\n")
    headers["If-Match"], right = '"0123"', headers["If-Match"]
    assert (await registry.exchange("POST", path, headers=headers))[0] == 412
    assert read_config(registry) == "a: 1\n"
    assert (await registry.exchange("POST", path, headers={"If-Match": right}))[0] == 200
    assert read_config(registry) == "a: 2\n"


async def test_old_version_and_deleted_configuration_can_be_restored(registry, ann):
    await publish(registry, "a: 1\n")
    await publish(registry, "a: 2\n")
    assert "+a: 1" in strip_spans(await ann.open(f"{APP}/history/1"))
    await ann.submit()
    assert read_config(registry) == "a: 1\n"
    await ann.open(f"{APP}/delete")
    await ann.submit()
    assert read_config(registry) is None
    assert '<p class="verdict warn">Deleted <time' in await ann.open(APP)
    await ann.open(f"{APP}/history/2")
    await ann.submit()
    assert read_config(registry) == "a: 2\n"


async def test_export_is_imported_only_after_a_preview(registry, ann):
    await publish(registry, "a: 1\r\n")
    await publish(registry, "b: <1>", "other.yaml")
    await publish(registry, "a: 0\n", namespace="test")
    async with ann.http.get(f"{registry.url}/console/configs/export?namespace=public") as response:
        archive = await response.read()
    await ann.open("/console/import-configs?namespace=test")
    form = aiohttp.FormData(ann.form())
    form.add_field("file", archive, filename="configs.zip", content_type="application/zip")
    await ann._send("POST", "/console/import-configs", data=form)
    assert "other.yaml <small>DEFAULT_GROUP</small> new" in ann.text
    assert "-a: 0" in strip_spans(ann.text)
    assert read_config(registry, namespace="test") == "a: 0\n"

    form = aiohttp.FormData(ann.form("/console/import-configs"), default_to_multipart=True)
    await ann._send("POST", "/console/import-configs", data=form)
    assert "Published 2 configurations to test." in ann.text
    assert read_config(registry, namespace="test") == "a: 1\r\n"
    assert read_config(registry, "other.yaml", namespace="test") == "b: <1>"


async def import_archive(ann, texts):
    """Upload an archive for preview, and return the form that publishes it."""
    archived = [(ArchivedConfig("DEFAULT_GROUP", name), text.encode()) for name, text in texts.items()]
    await ann.open("/console/import-configs")
    form = aiohttp.FormData(ann.form())
    form.add_field("file", write_config_archive(archived), filename="configs.zip")
    await ann._send("POST", "/console/import-configs", data=form)
    return aiohttp.FormData(ann.form("/console/import-configs"), default_to_multipart=True)


async def test_import_is_atomic_or_reports_partial_progress(registry, ann, monkeypatch):
    writer = registry.server.configs.writer
    await writer.publish(make_config_key("kept.yaml"), b"a: 1", author=Author(source="configmap shop/kept"))
    plan_write = writer._planner.plan_write

    def reject_bad(write, author):
        if write.key.data_id == "bad.yaml":
            raise Problem("bad_value", "rejected")
        return plan_write(write, author)

    monkeypatch.setattr(writer._planner, "plan_write", reject_bad)
    form = await import_archive(ann, {"kept.yaml": "a: 2", "bad.yaml": "b", "good.yaml": "a: 1"})
    assert "skipped: managed by configmap shop/kept" in ann.text
    assert "The selected configurations will be published atomically" in ann.text
    await ann._send("POST", "/console/import-configs", data=form)
    assert ann.status == 400
    assert "Nothing was published: bad.yaml: " in ann.text
    assert read_config(registry, "good.yaml") is None

    monkeypatch.setattr("rollbook_registry.console.configs.imports.MAX_WRITES", 2)
    form = await import_archive(ann, {"1.yaml": "a: 1", "2.yaml": "a: 1", "3.yaml": "a: 1", "bad.yaml": "b"})
    await ann._send("POST", "/console/import-configs", data=form)
    assert "The import stopped after publishing 2 configurations: bad.yaml: " in ann.text
    assert "3.yaml <small>DEFAULT_GROUP</small> new" in ann.text
    assert (read_config(registry, "2.yaml"), read_config(registry, "3.yaml")) == ("a: 1", None)


async def test_an_import_may_have_many_configurations(registry, ann):
    form = await import_archive(ann, {f"{n}.yaml": "a: 1" for n in range(120)})
    await ann._send("POST", "/console/import-configs", data=form)
    assert "Published 120 configurations to public." in ann.text


async def test_content_can_be_copied_to_another_namespace(registry, ann):
    await publish(registry, "a: 1\r\n")
    await ann.open("/console/configs/test/DEFAULT_GROUP/app.yaml/edit?from_namespace=public")
    await ann.submit()
    await ann.submit(step="publish")
    assert read_config(registry, namespace="test") == "a: 1\r\n"


async def test_configuration_pages_enforce_permissions(start):
    registry = await start_with_users(start)
    role = {"users": ["ann"], "grants": [{"access": "read", "namespace": "public", "data_id": "app.*"}]}
    async with visitor(registry) as root, visitor(registry) as ann:
        await root.log_in("root", PASSWORD)
        for name in ("app.yaml", "secret.yaml"):
            await root.open(f"/console/configs/public/DEFAULT_GROUP/{name}/edit")
            await root.submit(text="password: hunter2")
            await root.submit(step="publish")
            assert read_config(registry, name) == "password: hunter2"
        await root.open(f"{APP}/edit?to=beta")
        await root.submit(text="a: 1", clients="10.0.0.7")
        await root.submit(step="publish")
        await root.open("/console/configs/payroll/DEFAULT_GROUP/app.yaml/edit")
        await root.submit(text="a: 1")
        await root.submit(step="publish")
        as_root = {"Authorization": f"Basic {base64.b64encode(f'root:{PASSWORD}'.encode()).decode()}"}
        status, body, _ = await registry.request("PUT", "/roles/readers", json=role, headers=as_root)
        assert status in {200, 201}, body

        await ann.log_in("ann", PASSWORD)
        page = await ann.open("/console/configs")
        assert "app.yaml" in page
        assert "secret.yaml" not in page
        for rest in ("", "/text", "/edit", "/diff", "/delete", "/history/1"):
            page = await ann.open(f"/console/configs/public/DEFAULT_GROUP/secret.yaml{rest}")
            assert (ann.status, "hunter2" in page) == (403, False), rest
        for path in ("/console/namespaces", "/console/configs", "/console/search?q=app"):
            assert ["payroll" in await each.open(path) for each in (root, ann)] == [True, False], path

        for path in ("/console", "/console/search?q=password"):
            assert ["secret.yaml" in await each.open(path) for each in (root, ann)] == [True, False], path
        for action in ("new-config", "import-configs", "copy-configs", "delete-configs"):
            assert [action in await each.open("/console/configs") for each in (root, ann)] == [True, False]

        page = await ann.open(APP)
        assert "Reveal secrets" in page
        assert f"{APP}/edit" not in page
        assert ">View diff</a></span>" in page
        assert "You cannot publish this configuration" in await ann.open(f"{APP}/edit")
        assert "is not allowed to write" in await ann.submit(text="a: 1")
        assert ann.status == 403
        assert read_config(registry) == "password: hunter2"


async def test_open_page_is_notified_of_changes(registry, ann):
    listeners = list(registry.server.configs.change_listeners)
    await publish(registry, "a: 1")
    page = await ann.open(APP)
    address = html.unescape(page.partition('data-live="')[2].partition('"')[0])
    async with ann.http.get(registry.url + address) as events:
        assert await events.content.readuntil(b"\n\n") == b"retry: 1000\n\n"
        await publish(registry, "a: 1", "other.yaml")
        await publish(registry, "a: 2")
        assert await events.content.readuntil(b"\n\n") == b"event: change\ndata:\n\n"
    await until(lambda: registry.server.configs.change_listeners == listeners)


@pytest.mark.thorough
async def test_content_of_the_maximum_size_can_be_edited(registry, ann):
    text = "ä\r\n" * (MAX_CONFIG_BYTES // 4)
    await publish(registry, text, "large.txt")
    await ann.open("/console/configs/public/DEFAULT_GROUP/large.txt/edit")
    await ann.submit(text=text.replace("ä", "ü", 1))
    assert "+ü" in strip_spans(ann.text)
    await ann.submit(step="publish")
    assert ann.status == 200
    assert read_config(registry, "large.txt") == text.replace("ä", "ü", 1)


async def test_a_change_between_check_and_publication_is_rejected(registry, ann, monkeypatch):
    await publish(registry, "a: 1")
    await ann.open(f"{APP}/edit")
    await ann.submit(text="a: 2")
    make_call = Draft.make_call

    def make_outdated_call(draft, **options):
        return make_call(draft, **options)._replace(if_match='"0123"')

    monkeypatch.setattr(Draft, "make_call", make_outdated_call)
    await ann.submit(step="publish")
    assert ann.status == 412
    assert ann.form()["text"] == "a: 2"
    assert read_config(registry) == "a: 1"


async def test_a_bad_archive_is_explained(registry, ann):
    await ann.open("/console/import-configs")
    form = aiohttp.FormData(ann.form())
    form.add_field("file", b"no zip", filename="configs.zip")
    await ann._send("POST", "/console/import-configs", data=form)
    assert ann.status == 400
    assert "Cannot read the zip file" in ann.text


async def test_configurations_can_be_copied_exported_and_deleted_in_bulk(registry, ann):
    for name in ("a.yaml", "b.yaml", "c.yaml"):
        await publish(registry, f"name: {name}", name, app="shop", tags="x,y")
    page = await ann.open("/console/configs?app=shop&tags=y,x&sort=changed")
    assert page.index("c.yaml") < page.index("a.yaml")
    assert "a.yaml" not in await ann.open("/console/configs?app=other")
    chosen = "config=public/DEFAULT_GROUP/a.yaml&config=public/DEFAULT_GROUP/b.yaml"

    page = await ann.open(f"/console/copy-configs?{chosen}&to=test")
    assert "Changes to namespace test" in page
    fields = ann.form("/console/import-configs")
    del fields["take.DEFAULT_GROUP/a.yaml"]
    form = aiohttp.FormData(fields, default_to_multipart=True)
    await ann._send("POST", "/console/import-configs", data=form)
    assert (read_config(registry, "a.yaml", "test"), read_config(registry, "b.yaml", "test")) == (
        None,
        "name: b.yaml",
    )

    async with ann.http.get(f"{registry.url}/console/configs/export?{chosen}") as response:
        assert {c.data_id for c in ConfigArchive(await response.read()).configs} == {"a.yaml", "b.yaml"}

    page = await ann.open(f"/console/delete-configs?{chosen}")
    assert "Delete 2 configurations" in page
    assert "Deleted 2 configurations." in await ann.submit()
    assert (read_config(registry, "b.yaml"), read_config(registry, "c.yaml")) == (None, "name: c.yaml")
    page = await ann.open("/console/configs?state=deleted&namespace=public")
    assert "public/DEFAULT_GROUP/b.yaml" in page
    assert "c.yaml" not in page
    assert "deleted" in await ann.open("/console/search?q=b.yaml")
    await ann.open(f"/console/delete-configs?{chosen}")
    assert ann.status == 404


async def test_import_reports_an_unconfirmed_batch(registry, ann, monkeypatch):
    async def fail(*_, **__):
        raise Problem("store_unavailable", "not acknowledged (timeout); it may yet be committed")

    monkeypatch.setattr(registry.server.configs.writer, "write_all", fail)
    form = await import_archive(ann, {"1.yaml": "a: 1", "2.yaml": "a: 1"})
    await ann._send("POST", "/console/import-configs", data=form)
    assert "Confirmed as published: 0. The next batch of 2 is unconfirmed: not acknowledged" in ann.text
