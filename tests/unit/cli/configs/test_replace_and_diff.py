"""Tests that risky replacements are flagged, secrets stay out of URLs, and comparisons do not mislead."""

from __future__ import annotations

import pytest
from tests.support.console.config_reviews import start_with_team
from tests.support.registry.logins import SECRET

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
