"""Concurrent edits, searches, comparisons, and namespace titles in the console."""

import asyncio
import html
import re
from urllib.parse import urlencode

import aiohttp
import pytest
from tests.support.console.config_reviews import APP, find_version, start_with_team
from tests.support.console.html_client import visitor
from tests.support.console.spring_configs import PASSWORD, PROD, fill_with_environments, make_yaml
from tests.support.registry.logins import SECRET

from rollbook_registry.configs import content_search

pytestmark = pytest.mark.slow


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        yield ann


async def put(registry, text, path="app.yaml", **options):
    status, body, _ = await registry.request("PUT", f"/configs/{path}", data=text.encode(), **options)
    assert status in {200, 201}, body


async def test_overlapping_edits_cannot_be_published_until_they_are_resolved(registry, ann):
    await put(registry, "a: 1\r\nb: 1\r\n")
    await ann.open(f"{APP}/edit")
    await put(registry, "a: 3\r\nb: 1\r\nc: 1\r\n")
    assert 'value="publish"' not in await ann.submit(text="a: 2\nb: 1\n", step="review")
    assert ann.form()["text"] == "<<<<<<< draft\na: 2\n=======\na: 3\n>>>>>>> published\nb: 1\nc: 1\n"
    await ann.submit(step="publish")
    assert find_version(registry).record.version == 2
    await ann.submit(text="a: 4\nb: 1\nc: 1\n", step="review")
    await ann.submit(step="publish")
    assert find_version(registry).content == b"a: 4\r\nb: 1\r\nc: 1\r\n"


@pytest.mark.parametrize("content", ["a: 1\n\nb: 1\n", "a: 1\n\nb: 2\n"])
async def test_a_change_after_the_review_is_merged_with_its_metadata(registry, ann, content):
    await put(registry, "a: 1\n\nb: 1\n", "app.yaml?description=old&app=shop")
    await ann.open(f"{APP}/edit")
    await ann.submit(text="a: 2\n\nb: 1\n", tags="mine", step="review")
    await put(registry, content, "app.yaml?description=theirs")
    await ann.submit(step="publish")
    assert ann.status == 409
    assert "was changed by 127.0.0.1 (version 2) while you were editing it" in ann.text
    await ann.submit(step="publish")
    config = find_version(registry)
    assert config.content.decode() == content.replace("a: 1", "a: 2")
    assert (config.record.description, config.record.tags, config.record.app) == ("theirs", ("mine",), "shop")


async def test_a_gray_release_is_merged_too(registry, ann):
    await put(registry, "a: 1\n\nb: 1\n", "app.yaml/gray/tag_blue")
    await ann.open(f"{APP}/edit?to=tag_blue")
    await put(registry, "a: 1\n\nb: 2\n", "app.yaml/gray/tag_blue")
    await ann.submit(text="a: 2\n\nb: 1\n", step="review")
    await ann.submit(step="publish")
    assert find_version(registry, "tag_blue").content == b"a: 2\n\nb: 2\n"


async def test_undoing_a_deletion_is_not_the_default(registry, ann):
    await put(registry, "a: 1\n")
    await ann.open(f"{APP}/edit")
    await registry.request("DELETE", "/configs/app.yaml")
    assert 'class="primary"' not in await ann.submit(text="a: 2\n", step="review")


@pytest.mark.parametrize(("title", "typed"), [("prod", "prod"), ("Prod", "prod"), ("生产", "生产")])
async def test_a_title_is_rejected_wherever_a_namespace_is_typed(registry, ann, title, typed):
    await put(registry, "a: 1\n")
    await registry.request("PUT", f"/namespaces/{PROD}", json={"title": title})
    message = f"Enter {PROD} instead"
    for path in (
        "/console/copy-configs?config=public/DEFAULT_GROUP/app.yaml&to=",
        "/console/new-config?data_id=a&namespace=",
        "/console/new-service?service=a&namespace=",
        f"{APP}/diff?from_namespace=",
    ):
        assert message in await ann.open(path + typed), path
    await ann.open("/console/new-namespace")
    assert message in await ann.submit(namespace=typed)
    await ann.open("/console/import-configs")
    form = aiohttp.FormData(ann.form() | {"namespace": typed})
    form.add_field("file", b"PK", filename="a.zip")
    await ann._send("POST", ann.path, data=form)
    assert message in ann.text


async def test_the_api_takes_ids_literally_and_an_existing_id_wins(registry, ann):
    await fill_with_environments(registry)
    await put(registry, "a: 1\n", "app.yaml?namespace=prod")
    await ann.open("/console/new-config?data_id=a&namespace=prod")
    assert ann.status == 200


async def search(registry, text, **options):
    matches, query = [], {"text": text}
    while True:
        status, page, _ = await registry.request("GET", f"/config-search?{urlencode(query)}", **options)
        assert status == 200, page
        matches += page["matches"]
        if not page["next"]:
            return matches
        query["after"] = page["next"]


@pytest.mark.parametrize(
    ("name", "content", "text", "expected"),
    [
        (
            "a.yml",
            "# 中\r\nspring:\r\n  redis:\r\n    host: x\r\n",
            "Spring.Redis.Host",
            [(4, "", "host", ": x")],
        ),
        ("a.yml", "spring:\n  redis:\n    host: x\n", "spring.redis", [(2, "", "redis", ":")]),
        ("a.yml", "spring:\n  redis: 1\nmail:\n  host: x\n", "spring.redis.host", []),
        ("a.yml", "a:\n  max-size: 1\nb: @x@\n", "a.maxSize", [(2, "", "max-size", ": 1")]),
        ("a.yml", "a: {b: 1}\n---\nc: ${a.b}", "a.b", [(1, "a: {", "b", ": 1}"), (3, "c: ${", "a.b", "}")]),
        ("no-extension", "a:\n  b: 1\n", "a.b", [(2, "", "b", ": 1")]),
        ("a.json", '{"pwd":"x","a":{"b":1}}', "a.b", [(1, '{"pwd":"«••••••»","a":{"', "b", '":1}}')]),
        ("a.properties", "a[0].max_size=1", "a.max-size", [(1, "", "a[0].max_size", "=1")]),
        ("a.properties", "password=hunter2", "nter", [(1, "password=", "«••••••»", "")]),
    ],
)
async def test_a_search_finds_keys_and_secrets(registry, name, content, text, expected):
    await put(registry, content, name)
    lines = [tuple(line.values()) for match in await search(registry, text) for line in match["lines"]]
    assert lines == expected


async def test_a_search_names_the_files_that_it_cannot_parse(registry, ann):
    await put(registry, "spring:\n  profiles: @active@\n  redis:\n    host: a\n")
    page = await ann.open("/console/search?q=spring.redis.host")
    assert f'have a syntax error: <a href="{APP}">' in page


async def test_a_search_covers_only_readable_configurations(start):
    registry = await start_with_team(start)
    await put(registry, make_yaml(), f"app.yaml?namespace={PROD}", token=registry.root)
    await put(registry, make_yaml(), "app.yaml/gray/tag_blue", token=registry.root)
    role = {"users": ["eve"], "grants": [{"access": "read", "namespace": "public"}]}
    await registry.request("PUT", "/roles/eve", json=role, token=registry.root)
    eve = await registry.server.logins.log_in("eve", SECRET, peer="127.0.0.1")
    found = await search(registry, PASSWORD, token=eve.access_token)
    assert [(match["namespace"], match["gray"]) for match in found] == [("public", "tag_blue")]


async def test_a_long_search_is_split_into_pages_and_lets_other_tasks_run(registry, ann, monkeypatch):
    for number in range(60):
        await put(registry, make_yaml(), f"{number}.yaml")
    first = await ann.open("/console/search?q=spring.redis.host")
    rest = await ann.open(html.unescape(re.search(r'href="([^"]*after=[^"]*)">Search the rem', first)[1]))
    assert (first.count("<mark>"), rest.count("<mark>")) == (50, 10)

    events, find_lines = [], content_search.SearchTerm.find_lines

    def record(*arguments):
        events.append("parse")
        asyncio.get_running_loop().call_soon(events.append, "other task")
        return find_lines(*arguments)

    monkeypatch.setattr(content_search.SearchTerm, "find_lines", record)
    monkeypatch.setattr("rollbook_common.program.pacing.SLICE_SECONDS", 0)
    assert len(await search(registry, "spring.redis.host")) == 60
    assert events.index("other task") < 30
    monkeypatch.setattr(content_search, "PAGE_SECONDS", 0)
    assert len({match["data_id"] for match in await search(registry, "spring.redis.host")}) == 60


async def test_keys_are_compared_without_revealing_a_secret(registry, ann):
    await put(registry, "a=1\npem=-----BEGIN RSA KEY-----\nMIIEow\n", "app.properties?namespace=test")
    await put(registry, "# comment\nb=1\na=2\n", "app.properties")
    await put(registry, "a: [", "app.yaml?namespace=test")
    await put(registry, "a: 1", "app.yaml")
    page = await ann.open("/console/configs/compare?from=test&to=public")
    assert re.findall(r'"Key"><code>(.*?)</code>', page) == ["pem", "«••••••»", "b"]
    assert "MIIEow" not in page
    assert "Only the lines are compared, because the content in test cannot be parsed: line 1" in page
