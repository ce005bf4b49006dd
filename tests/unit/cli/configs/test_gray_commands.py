"""``rollbook config list``, ``rollbook config gray``, and change notes, with a real registry."""

import asyncio
import json
import shlex

import pytest
import structlog.testing
from click.testing import CliRunner

from rollbook import protocol
from rollbook_cli.commands import main
from rollbook_registry.api.http.configs import clients


@pytest.fixture
def run(registry):
    async def run(command, text=None, *, status=0):
        arguments = ["--at", registry.url, "config", *shlex.split(command)]
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments, input=text)
        assert result.exit_code == status, (result.output, result.exception)
        return result.stderr if status else result.stdout

    with structlog.testing.capture_logs():
        yield run


@pytest.mark.slow
async def test_list_covers_all_groups_and_marks_gray_releases(run):
    assert await run("list") == "No configurations found in namespace public.\n"
    for arguments in ("a.yaml", "b.yaml --group B", "c.yaml -n test"):
        await run(f"put {arguments}", "a: 1")
    await run("gray start b.yaml --group B --tag blue", "a: 2")
    await run("gray start only-gray.yaml --tag blue", "a: 2")
    assert [line.split()[:5] for line in (await run("list --no-headers")).splitlines()] == [
        ["B", "b.yaml", "yaml", "1", "active"],
        ["DEFAULT_GROUP", "a.yaml", "yaml", "1", "-"],
        ["DEFAULT_GROUP", "only-gray.yaml", "yaml", "-", "active"],
    ]
    assert await run("list --group B -o name") == "b.yaml\n"
    assert await run("list -A 'c*' -o name") == "c.yaml\n"
    listed = json.loads(await run("list -A -o json"))
    assert [config["gray_release"] for config in listed] == [True, False, True, False]


@pytest.mark.slow
async def test_gray_releases_are_started_promoted_and_stopped(run):
    await run("put app.yaml", "a: 1")
    assert "no gray releases" in await run("gray stop app.yaml", status=1)
    assert await run("gray start app.yaml --ip 10.0.0.7,10.0.0.8 --ip 10.0.0.9", "a: 2") == (
        "Published gray release beta of app.yaml for 10.0.0.7, 10.0.0.8, 10.0.0.9\n"
    )
    await run("gray start app.yaml --tag blue --note trial", "a: 3")
    assert (await run("get app.yaml"), await run("get app.yaml --tag blue")) == ("a: 1", "a: 3")
    assert (await run("gray list app.yaml")).endswith("trial\n")
    assert "one of: beta, tag_blue" in await run("gray promote app.yaml", status=2)
    assert "Promoted gray release tag_blue" in await run("gray promote app.yaml --tag blue --note works")
    assert await run("gray stop app.yaml") == "Stopped gray release beta of app.yaml\n"
    assert (await run("get app.yaml"), await run("gray list app.yaml -o name")) == ("a: 3", "")
    assert "works" in await run("history app.yaml")


async def test_invalid_gray_releases_are_rejected(run):
    assert "either --ip or --tag" in await run("gray start a", "a", status=2)
    assert "either --ip or --tag" in await run("gray start a --tag a --ip 10.0.0.7", "a", status=2)
    assert "'a b'" in await run("gray start a --ip 'a b'", "a", status=1)
    assert "a/b" in await run("gray start a --tag a/b", "a", status=1)
    assert "use --tag" in await run("gray promote a canary", status=2)
    assert "no gray release beta" in await run("gray stop a beta", status=1)
    assert await run("list -o name") == ""


async def test_history_shows_notes_and_rollbacks(run, tmp_path):
    await run("put app.yaml", "a: 1")
    assert "NOTE" not in await run("history app.yaml")
    await run("put app.yaml --note 'Raise a & 配置'", "a: 2")
    await run("rollback app.yaml --note 'Too high'")
    (tmp_path / "source").mkdir()
    (tmp_path / "source/app.yaml").write_text("a: 4")
    await run(f"import {tmp_path}/source --yes --note Imported")
    lines = (await run("history app.yaml")).splitlines()
    notes = [line[lines[0].index("NOTE") :] for line in lines[1:]]
    assert notes == ["Imported", "Rolled back to version 1: Too high", "Raise a & 配置", ""]
    rollback = json.loads(await run("history app.yaml -o json"))[1]
    assert (rollback["note"], rollback["restored_version"]) == ("Too high", 1)


@pytest.mark.slow
async def test_an_address_without_a_client_is_reported(run, cli, registry):
    await run("put app.yaml", "a: 1")
    session = await registry.open_raw_session()
    await session.ask(protocol.SubscribeConfig(id=1, data_id="app.yaml"), protocol.Config)
    command = "--at", registry.url, "config", "gray", "start", "app.yaml", "--ip"
    assert not (await cli(*command, "127.0.0.1", input="a: 2")).stderr
    assert "from 127.0.0.2;" in (await cli(*command, "127.0.0.1,127.0.0.2", input="a: 2")).stderr


@pytest.mark.slow
async def test_a_rollback_says_when_it_leaves_the_content_unchanged(run, cli, registry):
    await run("put app.yaml", "a: 1")
    await run("put app.yaml", "a: 2")
    await run("put app.yaml --type text", "a: 2")
    command = "--at", registry.url, "config", "rollback", "app.yaml"
    assert "the latest version with different content is 1" in (await cli(*command)).stderr
    assert not (await cli(*command, "1")).stderr
    assert "is unchanged" in (await cli(*command, "1")).stdout


@pytest.mark.slow
async def test_an_incomplete_list_of_clients_is_not_a_success(run, monkeypatch):
    async def miss_a_replica(_replication, _ask_others, describe_own):
        return {0: describe_own(), 1: None}

    await run("put app.yaml", "a: 1")
    monkeypatch.setattr(clients, "collect_reports", miss_a_replica)
    assert "did not respond: 1" in await run("clients app.yaml", status=1)


@pytest.mark.slow
async def test_an_outdated_release_is_promoted_only_with_the_current_version(run):
    await run("put app.yaml", "a: 1")
    await run("gray start app.yaml --tag blue", "a: 2")
    await run("put app.yaml", "a: 3")
    assert "base_version=2 (--base-version" in await run("gray promote app.yaml", status=1)
    assert await run("get app.yaml") == "a: 3"
    await run("gray promote app.yaml --base-version 2")
    assert await run("get app.yaml") == "a: 2"


@pytest.mark.slow
async def test_a_second_release_by_address_requires_replace(run):
    await run("gray start app.yaml --ip 10.0.0.7", "a: 1")
    await run("gray start app.yaml --ip 10.0.0.7,10.0.0.8", "a: 2")
    await run("gray start app.yaml --ip 10.0.0.8", "a: 2")
    assert "content for 10.0.0.8" in await run("gray start app.yaml --ip 10.0.0.9", "a: 3", status=1)
    assert "for 10.0.0.9" in await run("gray start app.yaml --ip 10.0.0.9 --replace", "a: 3")


@pytest.mark.slow
async def test_encrypted_content_cannot_be_edited(run, registry, monkeypatch):
    monkeypatch.setenv("VISUAL", "true")
    await registry.request("PUT", "/configs/a", data="cipher", headers={"Encrypted-Data-Key": "key"})
    assert "a client has encrypted it" in await run("edit a", status=1)
