"""Promoting and setting keys, replacing strings, and importing outdated exports with the CLI."""

import aiohttp
import pytest
from tests.support.console.spring_configs import PASSWORD, PROD, TEST, fill_with_environments, make_yaml

from rollbook_cli.configs import replace

pytestmark = pytest.mark.slow

PROMOTE = "config", "promote", "orders.yaml", "-n", PROD, "--from-namespace", "title:test"


@pytest.fixture
async def run(cli, registry, monkeypatch):
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)
    await fill_with_environments(registry)
    return cli


async def read(run, name="orders.yaml", namespace=PROD):
    return (await run("config", "get", name, "-n", namespace)).stdout


async def test_promote_changes_only_the_named_keys(run):
    for key, value in (("spring.redis.lettuce.pool.maxActive", "16"), ("spring.redis.password", "Test#1")):
        await run("config", "set", "orders.yaml", key, "-", "-n", TEST, input=f"{value}\n")
    listed = (await run(*PROMOTE, status=1)).stdout
    assert f"max-active is 16 in {TEST} and 8 in {PROD}" in listed
    assert "Test#1" not in listed
    keys = "spring.redis.lettuce", "spring.redis.timeout"
    expected = make_yaml(extra="    timeout: 3s\n").replace("max-active: 8", "max-active: 16")
    assert "+         max-active: 16" in (await run(*PROMOTE, *keys, "--dry-run")).stdout
    assert (await run(*PROMOTE, *keys, "--print")).stdout == expected
    assert await read(run) == make_yaml()
    await run(*PROMOTE, *keys, "--note", "Larger pool")
    assert await read(run) == expected
    assert "already up to date" in (await run(*PROMOTE, *keys)).stdout
    assert PASSWORD not in (await run(*PROMOTE, "spring.redis.password", "--dry-run")).stdout


async def test_overridden_keys_and_other_spellings_are_reported(run):
    set_key = "config", "set", "orders.yaml"
    await run(*set_key, "slave_1.url", "a", "-n", TEST)
    await run(*set_key, "slave1.url", "b", "--profile", "eu", "-n", PROD)
    assert "unchanged for the profile eu" in (await run(*set_key, "slave1.url", "c", "-n", PROD)).stderr
    assert "Spelling differs: slave_1" in (await run(*PROMOTE, status=1)).stdout
    assert "slave_1 is spelled slave1" in (await run(*PROMOTE, "slave_1.url")).stderr


async def test_an_empty_value_is_described_as_empty(run):
    await run("config", "put", "a.properties", "-n", TEST, input="new=\nboth=\n")
    await run("config", "put", "a.properties", "-n", PROD, input="old=\nboth=1\n")
    listed = await run("config", "promote", "a.properties", "-n", PROD, "--from-namespace", TEST, status=1)
    assert f"Key only in {TEST}: new is empty" in listed.stdout
    assert f"Key only in {PROD}: old is empty" in listed.stdout
    assert f"both is empty in {TEST} and 1 in {PROD}" in listed.stdout


async def test_promote_publishes_nothing_if_a_key_is_unknown_or_in_a_profile(run):
    assert (
        "has the key redis.timeout" in (await run(*PROMOTE, "spring.redis", "redis.timeout", status=1)).stderr
    )
    await run("config", "set", "orders.yaml", "server.port", "1", "--profile", "eu", "-n", TEST)
    assert "add --profile eu" in (await run(*PROMOTE, "server.port", status=1)).stderr
    assert await read(run) == make_yaml()
    await run(*PROMOTE, "server.port", "--profile", "eu")
    assert await read(run) == make_yaml() + "---\nspring.config.activate.on-profile: eu\nserver:\n  port: 1\n"


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [("a.xml", "<a/>", "its type is xml"), ("a.yaml", "a: [", "line 1"), ("b.yaml", "", "does not exist")],
)
async def test_set_explains_why_it_cannot_edit(run, name, content, message):
    if content:
        await run("config", "put", name, input=content)
    assert message in (await run("config", "set", name, "a", "1", status=1)).stderr


async def test_replace_previews_masks_and_selects(run):
    command = "config", "replace", "-", "-", "-A"
    preview = await run(*command, "--dry-run", input=f"{PASSWORD}\nSpring-43\n")
    assert preview.stdout.count("+     password: «••••••» (new value)") == 4
    refused = await run(*command, "-y", input=f"{PASSWORD}\nSpring #43\n", status=1)
    assert "would not be read as written" in refused.stderr
    assert await read(run) == make_yaml()
    await run("config", "replace", PASSWORD, "Spring-43", "ord*", "-n", PROD, "-y")
    assert await read(run) == make_yaml().replace(PASSWORD, "Spring-43")
    assert PASSWORD in await read(run, "stock.yaml")
    assert PASSWORD in await read(run, namespace=TEST)
    await run("config", "replace", PASSWORD, "x", "stock.yaml", "typo.yaml", "-n", PROD, "-y", status=1)
    assert PASSWORD in await read(run, "stock.yaml")
    await run("config", "replace", "absent", "x", "-y", status=1)


async def test_replace_leaves_a_configuration_that_changed_after_the_preview(run, registry, monkeypatch):
    confirm = replace.change_after_question

    async def interfere(*arguments, **options):
        await write(f"/configs/orders.yaml?namespace={PROD}")
        await confirm(*arguments, **options)

    async def write(path):
        async with aiohttp.ClientSession() as http:
            await http.put(registry.url + path, data=b"a: 1\n", raise_for_status=True)

    monkeypatch.setattr(replace, "change_after_question", interfere)
    result = await run("config", "replace", PASSWORD, "Spring-43", "-n", PROD, "-y", status=1)
    assert "orders.yaml: not published, because it has changed since the preview" in result.stderr
    assert "stock.yaml: published" in result.stdout
    assert await read(run) == "a: 1\n"


@pytest.mark.parametrize("change", [("set", "stock.yaml", "server.port", "1"), ("delete", "stock.yaml")])
async def test_import_stops_at_a_configuration_that_changed_after_the_export(run, tmp_path, change):
    await run("config", "export", tmp_path / "out", "-n", PROD)
    (tmp_path / "out/DEFAULT_GROUP/orders.yaml").write_text("edited: true\n")
    await run("config", *change, "-n", PROD)
    command = "config", "import", tmp_path / "out", "-y"
    assert "DEFAULT_GROUP/stock.yaml was " in (await run(*command, "-n", PROD, status=1)).stderr
    for part in ("DEFAULT_GROUP", "DEFAULT_GROUP/stock.yaml"):
        await run("config", "import", tmp_path / "out" / part, "-y", "-n", PROD, status=1)
    assert await read(run) == make_yaml()
    assert "1 configuration published" in (await run(*command, "-n", PROD, "--if-changed", "skip")).stdout
    assert await read(run) == "edited: true\n"
    await run(*command, "-n", PROD, "--if-changed", "overwrite")
    assert await read(run, "stock.yaml") == make_yaml("stock")
    await run(*command, "-n", TEST)
