"""Promoting keys, replacing strings, and importing outdated exports in the console."""

import html
import re
from urllib.parse import quote

import aiohttp
import pytest
from tests.support.console.config_reviews import APP, find_version, start_with_team
from tests.support.console.html_client import visitor
from tests.support.registry.logins import SECRET
from tests.support.registry.tables import for_each

from rollbook.model.configs import make_config_key
from rollbook_registry.configs.core import key_index
from rollbook_registry.console.configs import replace

pytestmark = pytest.mark.slow

REPLACE = "/console/replace-configs"
DIFF = f"{APP}/diff?from_namespace=test"


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        yield ann


async def put(registry, text, path="app.yaml", **options):
    status, body, _ = await registry.request("PUT", f"/configs/{path}", data=text.encode(), **options)
    assert status in {200, 201}, body


def read(registry, name="app.yaml"):
    return find_version(registry, key=make_config_key(name)).content.decode()


async def choose(user, *numbers):
    fields = user.form(f"{APP}/edit")
    assert "take" not in fields
    query = [f"{name}={value}" for name, value in fields.items()] + [f"take={n}" for n in numbers]
    return await user.open(f"{APP}/edit?{'&'.join(query)}")


async def test_a_promotion_is_merged_with_a_concurrent_change(registry, ann):
    await put(registry, "a: 2\nb: 2\nc: 1\n", "app.yaml?namespace=test")
    await put(registry, "\ufeffa: 1\r\nb: 1\nc: 1\r\n")
    await ann.open(DIFF)
    await choose(ann, 0)
    await put(registry, "\ufeffa: 1\r\nb: 1\nc: 3\r\n")
    await ann.submit(step="publish")
    assert ann.status == 409
    await ann.submit(step="publish")
    assert read(registry) == "\ufeffa: 2\r\nb: 1\nc: 3\r\n"


@pytest.mark.parametrize("changed", ["app.yaml", "app.yaml?namespace=test"])
async def test_a_selection_is_rejected_if_a_side_has_changed(registry, ann, changed):
    await put(registry, "a: 2\n", "app.yaml?namespace=test")
    await put(registry, "a: 1\n")
    await ann.open(DIFF)
    await put(registry, "first: 1\na: 3\n", changed)
    assert "Compare them again" in await choose(ann, 0)


async def test_an_unsafe_promotion_opens_the_editor_with_the_target(registry, ann):
    await put(registry, "a: 2\nb: 1\n", "app.yaml?namespace=test")
    await put(registry, "a: &x 1\nb: *x\n")
    await ann.open(DIFF)
    page = await choose(ann, 0)
    assert "cannot be edited safely" in page
    assert 'value="publish"' not in page
    assert ann.form()["text"] == "a: &x 1\nb: *x\n"


async def test_keys_can_be_promoted_from_another_data_id_to_a_gray_release(registry, ann):
    await put(registry, "a: 2\nb: 2\n", "app-dev.yaml")
    await put(registry, "a: 1\nb: 1\n")
    await ann.open(f"{APP}/diff?from_data_id=app-dev.yaml")
    await choose(ann, 1)
    await ann.submit(to="tag", clients="blue", step="review")
    await ann.submit(step="publish")
    assert (read(registry), find_version(registry, "tag_blue").content) == ("a: 1\nb: 1\n", b"a: 1\nb: 2\n")


async def test_permissions_decide_who_can_promote_propose_and_replace(start):
    registry = await start_with_team(start)
    await put(registry, "a: 2\n", "app.yaml?namespace=test", token=registry.root)
    async with visitor(registry) as ann:
        await ann.log_in("ann", SECRET)
        await ann.open(f"{APP}/edit?from_namespace=test&compared=1-1&take=0")
        assert ann.status == 403
    role = {"users": ["ann", "eve"], "grants": [{"access": "read", "namespace": "test"}]}
    await registry.request("PUT", "/roles/testers", json=role, token=registry.root)
    async with visitor(registry) as eve, visitor(registry) as ann:
        await eve.log_in("eve", SECRET)
        assert 'name="take"' not in await eve.open(DIFF)
        assert eve.status == 200
        await eve.open(REPLACE)
        assert "no write permission" in await eve.submit(REPLACE, old="a: 1", new="a: 3", step="review")
        await eve.submit(REPLACE, step="publish", **{"take.public/DEFAULT_GROUP/app.yaml": "1"})
        assert "Changed 0 of 1 configuration" in eve.text
        await ann.log_in("ann", SECRET)
        await ann.open(DIFF)
        assert 'value="publish"' not in await choose(ann, 0)
        await ann.submit(step="propose")
    assert (read(registry), find_version(registry, "proposal").content) == ("a: 1\n", b"a: 2\n")


async def test_a_replacement_reports_the_outcome_of_each_configuration(registry, ann):
    for name in "abcd":
        await put(registry, "x: 1\r\npassword: hunter2\r\n", f"{name}.yaml")
    await put(registry, "password: hunter2\n", "a.yaml/gray/tag_blue")
    await ann.open(f"{REPLACE}?old=hunter2")
    page = await ann.submit(REPLACE, new="hunter3", step="review")
    assert "Gray release tag_blue of a.yaml" in page
    assert "hunter" not in "".join(re.findall(r"<pre.*?</pre>", page, re.DOTALL))
    await put(registry, "x: 2\npassword: hunter2\n", "b.yaml")
    page = await ann.submit(
        REPLACE, step="publish", note="Rotate", **{"take.public/DEFAULT_GROUP/d.yaml": None}
    )
    assert "Changed 2 of 3 configurations" in page
    assert "It has changed since the preview" in page
    assert [name for name in "abcd" if "hunter3" in read(registry, f"{name}.yaml")] == ["a", "c"]
    assert read(registry, "a.yaml") == "x: 1\r\npassword: hunter3\r\n"
    assert find_version(registry, key=make_config_key("c.yaml")).record.note == "Rotate"
    assert re.findall(r'name="take[^"]*/(\w)', page) == ["b", "d"]


async def test_a_string_that_was_edited_after_the_preview_is_not_published(registry, ann):
    await put(registry, "password: old\n")
    await ann.open(REPLACE)
    await ann.submit(REPLACE, old="old", new="new", step="review")
    page = await ann.submit(REPLACE, new="new #1", step="publish")
    assert "would not be read as written" in page
    assert not [name for name in ann.form(REPLACE) if name.startswith("take.")]
    assert read(registry) == "password: old\n"


async def test_a_long_preview_says_what_it_leaves_out(registry, ann, monkeypatch):
    monkeypatch.setattr(replace, "MAX_CHANGES", 2)
    await put(registry, "".join(f"k{n}: old\n" for n in range(3000)), "a.yaml")
    for name in "bc":
        await put(registry, "a: old\n", f"{name}.yaml")
    await ann.open(REPLACE)
    page = await ann.submit(REPLACE, old="old", new="new", step="review")
    assert "too many lines would change" in page
    assert "also occurs in 1 more configuration" in page


async def test_an_import_does_not_undo_changes_that_were_made_after_the_export(registry, ann):
    for name in "ab":
        await put(registry, "a: 1\n", f"{name}.yaml")
    async with ann.http.get(f"{registry.url}/console/configs/export?namespace=public") as response:
        export = await response.read()
    await put(registry, "a: 2\n", "a.yaml")
    await registry.request("DELETE", "/configs/b.yaml")
    await put(registry, "a: 3\n", "a.yaml?namespace=prod")
    for namespace, outdated in (("public", ["a.yaml", "b.yaml"]), ("prod", [])):
        await ann.open("/console/import-configs")
        form = aiohttp.FormData(ann.form() | {"namespace": namespace})
        form.add_field("file", export, filename="export.zip")
        await ann._send("POST", ann.path, data=form)
        assert re.findall(r"/(\S+) has been changed or deleted since", ann.text) == outdated
        assert len([n for n in ann.form("/console/import-configs") if "take." in n]) == 2 - len(outdated)


@for_each(
    ("text", "line"),
    [
        ("SPRING_REDIS_HOST", 3),
        ("export SPRING_REDIS_HOST=cache", 3),
        ("${spring.redis.host}", 3),
        ('@Value("${spring.redis.host:localhost}")', 3),
        ("spring.redis.host=cache", 3),
        ("-Dspring.redis.host=other", 3),
        ("spring.redis.host: cache", 3),
        ("maxActive", 4),
        ("SPRING_REDIS_MAXACTIVE", 4),
        ("SPRING_REDIS_MAX_ACTIVE", 4),
        ("SPRING_ROUTES_0_ID", 6),
        ("spring.routes[id=a].id", 6),
        ("host: other", None),
        ("redis://host", None),
    ],
)
async def test_a_key_is_found_in_the_form_in_which_it_was_pasted(registry, text, line):
    await put(registry, "spring:\n  redis:\n    host: cache\n    max-active: 8\n  routes:\n  - id: a\n")
    _, page, _ = await registry.request("GET", f"/config-search?text={quote(text)}")
    assert [found["line"] for match in page["matches"] for found in match["lines"]] == [line] * bool(line)


async def test_searches_share_a_limited_cache_that_follows_changes(registry, ann, monkeypatch):
    async def search():
        return re.findall(r"</mark>: (\w+)", html.unescape(await ann.open("/console/search?q=redis.host")))

    cache = registry.server.configs.key_indexes
    await put(registry, "redis:\n  host: first\n")
    assert await search() == ["first"]
    await put(registry, "a: 1\nredis:\n  host: second\n")
    assert cache.size == 0
    assert await search() == ["second"]
    monkeypatch.setattr(key_index, "MAX_CACHE_BYTES", size := cache.size)
    await put(registry, "redis:\n  host: third\n", "other.yaml")
    assert await search() == ["second", "third"]
    assert cache.size == size > 0
    await registry.request("DELETE", "/configs/other.yaml")
    monkeypatch.setattr(key_index, "KeyedContent", None)  # parsing again would fail
    assert (await registry.request("GET", "/config-search?text=REDIS_HOST"))[1]["matches"]


@pytest.mark.parametrize(
    ("old", "message", "is_selected"),
    [("redis", "would change too", False), ("10.0.0.1", "inside a number", False), ("shop", "a word", True)],
)
async def test_a_doubtful_match_is_pointed_out(registry, ann, old, message, is_selected):
    await put(registry, "redis:\n  host: 10.0.0.15\n  name: workshop\n")
    await ann.open(REPLACE)
    assert message in await ann.submit(REPLACE, old=old, new="x", step="review")
    assert any(name.startswith("take.") for name in ann.form(REPLACE)) == is_selected


async def test_search_terms_stay_out_of_urls_and_earlier_results_can_be_reopened(registry, ann):
    await put(registry, "password: hunter&=;密\n")
    await ann.open("/console/search")
    page, first = await ann.submit("/console/search", q="hunter&=;密"), ann.path
    assert "hunter" not in first + "".join(re.findall(r'href="[^"]*', page))
    await ann.submit("/console/search", q="other")
    await ann.open(re.search(r'href="([^"]*)">Replace', await ann.open(first))[1])
    assert ann.form(REPLACE)["old"] == "hunter&=;密"
    await ann.submit("/console/search", q="x" * 4000)
    assert ann.status == 400


async def test_missing_keys_come_first_and_different_values_are_collapsed(registry, ann):
    for name, extra in (("test", "timeout: 3s\n"), ("prod", "")):
        hosts = "".join(f"k{n}: {name}\nl{n}: [{name}]\n" for n in range(12))
        await put(registry, hosts + extra, f"z.yaml?namespace={name}")
        await put(registry, f"url: jdbc:mysql://{name}/<shop>\n", f"a.yaml?namespace={name}")
    page = await ann.open("/console/configs/compare?from=test&to=prod")
    shown, _, collapsed = page.partition("<details><summary>Only values differ: 1")
    assert re.search(r'"Key"><code>(.*?)</code>', shown)[1] == "timeout"
    assert "//<mark>prod</mark>/&lt;shop&gt;" in collapsed


@pytest.mark.parametrize(
    ("target", "message"), [("slave1: a\n", "spelled differently"), ("slave_1: a\n" * 2, "cannot be parsed")]
)
async def test_spellings_and_duplicate_keys_are_shown_but_not_offered(registry, ann, target, message):
    await put(registry, "slave_1: a\n", "app.yaml?namespace=test")
    await put(registry, target)
    for path in (DIFF, "/console/configs/compare?from=test&to=public"):
        assert message in await ann.open(path)
        assert not re.search('name="take"|Only values differ', ann.text)


async def test_the_review_of_a_promotion_warns_of_an_override_and_hides_the_editor(registry, ann):
    later = "---\nspring.config.activate.on-profile: prod\na: 3\n"
    await put(registry, "a: 2\n" + later, "app.yaml?namespace=test")
    await put(registry, "a: 1\n" + later)
    await ann.open(DIFF)
    for page in (await choose(ann, 0), await ann.submit(step="review")):
        assert "effective value of a is unchanged" in page
        assert '<details id="draft">' in page


async def test_replacing_the_entire_content_also_hides_the_editor(registry, ann):
    await put(registry, "a: 2\n", "app.yaml?namespace=test")
    await put(registry, "a: 1\n")
    for page in (await ann.open(f"{APP}/edit?from_namespace=test"), await ann.submit(step="review")):
        assert '<details id="draft">' in page


@pytest.mark.parametrize("query", ["from=public&to=prod", "from=prod&to=public"])
async def test_a_comparison_does_not_tell_whether_an_unreadable_configuration_exists(start, query):
    registry = await start_with_team(start)
    async with visitor(registry) as ann:
        await ann.log_in("ann", SECRET)
        page = await ann.open(f"/console/configs/compare?{query}")
        assert re.findall(r"<dt>(.+?)</dt><dd>[^0]", page) == ["Not compared"]
        await put(registry, "a: 2\n", "app.yaml?namespace=prod", token=registry.root)
        assert await ann.open(ann.path) == page


async def test_a_replacement_names_escaped_occurrences_and_shows_every_notice(registry, ann):
    await put(registry, "host: db:3306\nurl: ${host}\n")
    await put(registry, "host=db\\:3306\n", "java.properties")
    await ann.open(REPLACE)
    page = await ann.submit(REPLACE, old="db:33", new="db:44", step="review")
    assert "will be skipped: line 1 contains the string in an escaped form" in page
    assert "inside a number" in page
    assert "url changes too" in page
