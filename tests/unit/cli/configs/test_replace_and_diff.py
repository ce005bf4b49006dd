"""Tests that risky replacements are flagged, secrets stay out of URLs, and comparisons do not mislead."""

from unittest.mock import AsyncMock

import pytest
from tests.support.console.config_reviews import start_with_team
from tests.support.registry.logins import SECRET

from rollbook_cli.configs import search
from rollbook_cli.connection.api_client import ApiClient

pytestmark = pytest.mark.slow

CONTENT = "redis:\n  host: 10.0.0.15\n  name: workshop\n  password: hunter%41密\n"


@pytest.fixture
async def run(cli, registry, monkeypatch):
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)
    await cli("config", "put", "a.yaml", input=CONTENT)
    return cli


@pytest.mark.parametrize(
    ("old", "message", "status"),
    [("redis", "would change too", 1), ("10.0.0.1", "inside a number", 1), ("shop", "inside a word", 0)],
)
async def test_a_doubtful_match_stops_or_warns(run, old, message, status):
    assert message in (await run("config", "replace", old, "x", "-y", status=status)).stderr
    if status:
        assert (await run("config", "get", "a.yaml")).stdout == CONTENT
        await run("config", "replace", old, "x", "-y", "--force")
    assert (await run("config", "get", "a.yaml")).stdout == CONTENT.replace(old, "x")


async def test_no_url_contains_the_secret(run, registry, monkeypatch):
    urls, exchange = [], ApiClient._exchange

    async def record(api, request):
        urls.append(f"{request.url} {request.query}")
        return await exchange(api, request)

    monkeypatch.setattr(ApiClient, "_exchange", record)
    await registry.request("PUT", "/configs/a.yaml/gray/tag_blue", data=CONTENT.encode())
    await run("config", "search", "redis.host")
    await run("config", "search", "-", input="hunter%41密\n")
    result = await run("config", "replace", "hunter%41密", "x", "-y")
    assert "a gray release of" in result.stderr
    assert "a.yaml: published" in result.stdout
    assert urls
    assert "hunter" not in "".join(urls)


@pytest.mark.parametrize(
    ("content", "message"),
    [(CONTENT.replace("host", "Host"), "Spelling differs"), (CONTENT * 2, "duplicate")],
)
async def test_diff_reports_spellings_and_duplicate_keys(run, registry, content, message):
    await registry.request("PUT", "/configs/a.yaml?namespace=test", data=content.encode())
    assert message in (await run("config", "diff", "a.yaml", "--from-namespace", "test", status=1)).stderr


async def test_diff_does_not_tell_whether_an_unreadable_configuration_exists(cli, start, tmp_path):
    registry = await start_with_team(start)
    (tmp_path / "token").write_text(f"ann:{SECRET}")
    login = "--at", registry.url, "--token-file", tmp_path / "token"
    command = "config", "diff", "app.yaml", "--from-namespace", "prod", *login
    denied = (await cli(*command, status=2)).stderr
    assert "not allowed to read" in denied
    await registry.request("PUT", "/configs/app.yaml?namespace=prod", data=b"a: 2", token=registry.root)
    assert (await cli(*command, status=2)).stderr == denied


async def test_escaped_occurrences_are_found_and_named(run):
    await run("config", "put", "plain.yaml", input="url: DB:3306\n")
    await run("config", "put", "java.properties", input="a=\\u00e9\nurl=DB\\:3306/a\n")
    await run("config", "put", "secret.properties", input="password=DB\\:3306\n")
    found = (await run("config", "search", "db:3306")).stdout
    assert "2: url=DB\\:3306/a\n" in found
    assert "1: password=«••••••»\n" in found
    for option in ("--dry-run", "--force"):
        result = await run("config", "replace", "DB:3306", "pg:5432", "-y", option, status=1)
        assert "java.properties: line 2 contains the string in an escaped form" in result.stderr
        assert "secret.properties: line 1" in result.stderr
    assert (await run("config", "get", "plain.yaml")).stdout == "url: DB:3306\n"


@pytest.mark.parametrize(("options", "status"), [((), 1), (("--force",), 0)])
async def test_a_blocking_warning_does_not_hide_other_notices(run, options, status):
    await run("config", "put", "b.yaml", input="port: 8080\nurl: ${port}\n")
    result = await run("config", "replace", "808", "909", "-y", *options, status=status)
    assert "inside a number" in result.stderr
    assert "url changes too" in result.stderr


@pytest.mark.parametrize(
    "command",
    [("set", "b.yaml", "db.hostName", "new"), ("promote", "b.yaml", "db", "--from-data-id", "c.yaml")],
)
async def test_an_edit_names_the_configurations_that_use_the_key(run, registry, command):
    for path, content in {
        "b.yaml": "db.hostName: old\nown: ${db.hostName}",
        "c.yaml": "db.hostName: new",
        "exact.yaml?group=G": "url: ${db.hostName}",
        "relaxed.yaml": "url: ${db.host-name:localhost}",
        "secret.yaml": "password: abc${db.hostName}",
        "unrelated.yaml": "url: ${db.hostNames}/{db.hostName}",
        "elsewhere.yaml?namespace=test": "url: ${db.hostName}",
    }.items():
        await registry.request("PUT", f"/configs/{path}", data=content.encode())
    users = "DEFAULT_GROUP/relaxed.yaml, DEFAULT_GROUP/secret.yaml, G/exact.yaml"
    assert f"db.hostName is also used in {users}\n" in (await run("config", *command)).stderr


async def test_the_uses_of_many_keys_are_found_in_a_few_searches(run, registry, monkeypatch):
    keys = [f"db.someKey{number}" for number in range(50)]
    for name, line in {"b.yaml": "{}: old\n", "c.yaml": "{}: new\n", "user.txt": "${{{}}} "}.items():
        await registry.request("PUT", f"/configs/{name}", data="".join(map(line.format, keys)).encode())
    monkeypatch.setattr(search, "fetch_matches", fetch := AsyncMock(wraps=search.fetch_matches))
    result = await run("config", "promote", "b.yaml", "db", "--from-data-id", "c.yaml")
    assert result.stderr.count("is also used in DEFAULT_GROUP/user.txt\n") == len(keys)
    assert fetch.call_count == 3
