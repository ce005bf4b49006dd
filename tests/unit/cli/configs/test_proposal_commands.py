"""``rollbook config propose`` and ``rollbook config proposal``, with a real registry."""

import json
import re
import shlex
import sys

import pytest
from tests.support.programs.terminal import TerminalProcess
from tests.support.registry.logins import SECRET, start_with_users

pytestmark = pytest.mark.slow


@pytest.fixture
async def registry(start):
    return await start_with_users(start)


@pytest.fixture
async def run(cli, registry, tmp_path):
    async def run(user, command, text=None, *, status=0):
        (tmp_path / user).write_text(f"{user}:{SECRET}")
        options = "--at", registry.url, "--token-file", tmp_path / user
        return await cli(*options, *shlex.split(command), input=text, status=status)

    result = await run("root", "roles set developers --user ann --propose '*'")
    assert "allows ann to propose changes to public/DEFAULT_GROUP/*" in result.stdout
    await run("root", "config put app.yaml", "a: 1\n")
    await run("ann", "config propose app.yaml --note Faster", "a: 2\n")
    return run


async def test_a_script_publishes_only_what_was_shown(run):
    assert re.search(r"app.yaml .* user:ann +Faster", (await run("root", "config proposal list")).stdout)
    assert (await run("root", "config proposal list -n other")).stdout == "No proposals found.\n"
    shown = (await run("root", "config proposal show app.yaml")).stdout
    assert shown.endswith("-a: 1\n+a: 2\n")
    etag = re.search(r"ETag: +(\w+)", shown)[1]
    await run("ann", "config propose app.yaml --note Fastest", "a: 3\n")
    assert "--etag is required" in (await run("root", "config proposal publish app.yaml", status=2)).stderr
    await run("root", "config proposal publish app.yaml --etag ''", status=2)
    for verb in ("publish", "reject"):
        stale = await run("root", f"config proposal {verb} app.yaml --etag {etag}", status=1)
        assert "has changed since you reviewed it" in stale.stderr
    etag = json.loads((await run("root", "config proposal show app.yaml -o json")).stdout)["etag"]
    await run("ann", f"config proposal publish app.yaml --etag {etag}", status=1)
    await run("root", f"config proposal publish app.yaml --etag {etag}")
    assert (await run("ann", "config get app.yaml")).stdout == "a: 3\n"
    history = (await run("ann", "config history app.yaml")).stdout
    assert re.search(r"administrator:root .* Proposed by user:ann: Fastest", history)


@pytest.mark.parametrize(("is_replaced", "content"), [(False, "a: 2\n"), (True, "a: 1\n")])
async def test_a_terminal_shows_the_diff_and_asks(run, registry, tmp_path, is_replaced, content):
    command = "-m", "rollbook_cli", "config", "proposal", "publish", "app.yaml"
    options = "--at", registry.url, "--token-file", str(tmp_path / "root")
    async with TerminalProcess(sys.executable, *command, *options) as terminal:
        await terminal.shows("user:ann", "+a: 2", "Publish this proposal?")
        if is_replaced:
            await run("ann", "config propose app.yaml", "a: 3\n")
        terminal.type("y\n")
        assert await terminal.process.wait() == int(is_replaced)
    assert (await run("ann", "config get app.yaml")).stdout == content


async def test_reviewers_are_warned_of_syntax_errors_and_newer_versions(run):
    assert "Warning" in (await run("ann", "config propose app.yaml", "a: [")).stderr
    await run("root", "config put app.yaml", "a: 4\n")
    warnings = (await run("root", "config proposal show app.yaml")).stderr
    assert warnings.count("Warning") == 3
    assert "content that it cannot parse" in warnings
    assert "may undo those changes" in warnings
    await run("root", "config proposal reject app.yaml")
    assert "no pending proposal" in (await run("ann", "config proposal show app.yaml", status=1)).stderr


async def test_the_level_survives_role_changes_and_manifests(run, registry):
    await run("root", "roles add developers --read other")
    manifests = (await run("root", "export -A")).stdout
    assert "access: propose" in manifests
    assert "a: 2" not in manifests
    await run("root", "roles remove developers --propose '*'")
    assert "not allowed to propose" in (await run("ann", "config propose app.yaml", "a", status=1)).stderr
    await run("root", "apply -f -", manifests)
    assert [g.level for g in registry.server.auth_records.roles["developers"].grants] == ["propose", "read"]


@pytest.mark.parametrize("is_merged", [True, False])
async def test_an_outdated_proposal_requires_a_base_version(run, is_merged):
    async def name_proposal():
        shown = await run("root", "config proposal show app.yaml -o json")
        return f"app.yaml --etag {json.loads(shown.stdout)['etag']}"

    await run("root", "config put app.yaml", "a: 4\n")
    assert "--base-version 2" in (await run("ann", "config propose app.yaml", "a: 3\n")).stderr
    for command in ("proposal publish", "rollout --proposal"):
        refused = await run("root", f"config {command} {await name_proposal()}", status=1)
        assert "undo those changes" in refused.stderr
    if is_merged:
        await run("ann", "config propose app.yaml --base-version 2", "a: 3\n")
    option = "" if is_merged else "--base-version 2"
    await run("root", f"config proposal publish {await name_proposal()} {option}")
    assert (await run("ann", "config get app.yaml")).stdout == "a: 3\n"


async def test_the_review_of_a_proposal_shows_side_effects(run):
    await run("root", "config put db.yaml", "host: a\nurl: ${host}\n")
    proposed = await run("ann", "config propose db.yaml", "host: b\nurl: ${host}\n")
    assert "url changes too" in proposed.stderr
    assert "url changes too" in (await run("root", "config proposal show db.yaml")).stderr


async def test_the_attributes_of_a_proposed_configuration_are_shown(run, registry):
    login = await registry.server.logins.log_in("ann", SECRET, peer="127.0.0.1")
    path = "/configs/new/proposal?type=yaml&description=Orders&tags=a,b"
    await registry.request("PUT", path, data=b"a: 1", token=login.access_token)
    assert "Attributes:   yaml; Orders; a,b\n" in (await run("root", "config proposal show new")).stdout


async def test_a_proposed_copy_can_keep_its_type_and_a_diff_reports_another_type(run):
    await run("ann", "config propose new --type yaml", "a: 1\n")
    etag = json.loads((await run("root", "config proposal show new -o json")).stdout)["etag"]
    await run("root", f"config proposal publish new --etag {etag}")
    await run("root", "config put new -n test", "a: 1\n")
    compared = await run("root", "config diff new --from-namespace test")
    assert "Type differs: text in test and yaml in public" in compared.stderr
