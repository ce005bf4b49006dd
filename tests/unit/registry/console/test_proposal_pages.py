"""Proposing and reviewing changes in the console, without JavaScript."""

import asyncio
import contextlib
import html
import re
import shlex
import subprocess
import sys

import pytest
import structlog
from tests.support.console.config_reviews import APP, KEY, find_version, start_with_team
from tests.support.console.html_client import visitor
from tests.support.registry.logins import SECRET
from tests.support.timeouts import LONG_TIMEOUT

pytestmark = pytest.mark.slow

REVIEW = f"{APP}/proposal"


@pytest.fixture
async def registry(start):
    return await start_with_team(start)


@pytest.fixture
async def team(registry):
    """The browsing sessions of a proposer, a writer, and a reader."""
    async with contextlib.AsyncExitStack() as stack:
        people = [await stack.enter_async_context(visitor(registry)) for _ in range(3)]
        for person, name in zip(people, ("ann", "bob", "eve"), strict=True):
            await person.log_in(name, SECRET)
        yield people


async def propose(person, text, address=APP, **fields):
    await person.open(f"{address}/edit")
    await person.submit(text=text, **fields)
    return await person.submit(step="propose")


def list_buttons(page):
    return re.findall(r'name="step" value="(?:publish|propose|remove)">([^<]*)', page)


async def test_each_decision_is_offered_to_the_right_people_and_audited(registry, team):
    ann, bob, eve = team
    with structlog.testing.capture_logs() as logged:
        await propose(ann, "a: 2")
        offered = [list_buttons(await person.open(REVIEW)) for person in team]
        assert offered == [["Withdraw"], ["Publish", "Reject"], []]
        assert "rollbook config rollout" not in eve.text
        await ann.submit(step="publish")
        assert ann.status == 403
        assert "Discarded the proposal" in await ann.submit(step="remove")
        assert "has no pending proposal" in await bob.submit(step="publish")
        for step in ("remove", "publish"):
            assert find_version(registry).content == b"a: 1\n"
            await propose(ann, "a: 2")
            await bob.open(REVIEW)
            await bob.submit(step=step)
    events = [e for e in logged if e["event"] == "audit" and e["result"] != "failed"]
    assert {(e["api"], e["object"]) for e in events} == {("console", str(KEY))}
    assert [(e["identity"], e["action"], e["result"], e.get("proposed_by")) for e in events] == [
        ("ann", "config.propose", "success", None),
        ("ann", "config.publish", "denied", None),
        ("ann", "config.withdraw", "success", "ann"),
        ("ann", "config.propose", "success", None),
        ("bob", "config.reject", "success", "ann"),
        ("ann", "config.propose", "success", None),
        ("bob", "config.publish", "success", "ann"),
    ]
    await registry.request("PUT", "/configs/app.yaml", data=b"a: 3", token=registry.root)
    assert (await eve.open(APP)).count("bob <small>proposed by ann") == 1


async def test_a_proposer_cannot_publish_and_a_reader_cannot_propose(registry, team):
    ann, _, eve = team
    for fields in ({}, {"to": "beta", "clients": "127.0.0.1"}):
        await ann.open(f"{APP}/edit")
        assert "Publish" not in list_buttons(await ann.submit(text="a: 2", **fields))
        await ann.submit(step="publish", **fields)
        assert ann.status == 403
    assert "Propose a change" not in await eve.open(APP)
    await eve.open(f"{APP}/edit")
    await eve.submit(text="a: 2", step="propose")
    assert eve.status == 403
    assert [find_version(registry, name) for name in ("beta", "proposal")] == [None, None]
    assert find_version(registry).content == b"a: 1\n"


async def test_a_writer_can_propose_content_but_nothing_else(registry, team):
    ann, bob, _ = team
    assert "cannot be proposed" in await propose(bob, "a: 2", description="Lost otherwise")
    assert list_buttons(await propose(bob, "a: 2", to="tag", clients="blue")) == ["Publish"]
    assert [find_version(registry, name) for name in ("tag_blue", "proposal")] == [None, None]
    assert list_buttons(await propose(bob, "a: 2")) == ["Publish", "Withdraw"]
    assert "already has a proposal" in await propose(ann, "a: 3")
    assert (ann.status, ann.form()["text"]) == (409, "a: 3")
    assert find_version(registry, "proposal").content == b"a: 2"


@pytest.mark.parametrize("step", ["publish", "remove"])
async def test_a_decision_fails_after_the_configuration_has_changed(registry, team, step):
    ann, bob, _ = team
    await propose(ann, "a: 2")
    assert "would undo" not in await bob.open(REVIEW)
    await registry.request("PUT", "/configs/app.yaml", data=b"a: 9", token=registry.root)
    assert "would undo" in await bob.submit(step=step)
    for etag in ("", "*", '"\n'):
        await bob.submit(step=step, etag=etag)
        assert bob.status in {400, 412}
    assert [find_version(registry, name).content for name in ("formal", "proposal")] == [b"a: 9", b"a: 2"]


async def test_the_review_masks_secrets_and_reports_syntax_errors(team):
    ann, bob, _ = team
    await propose(ann, "password: hunter2\nb: [", note="<b>bold")
    page = await bob.open(REVIEW)
    assert list_buttons(page) == ["Publish anyway", "Reject"]
    assert "invalid YAML" in page
    assert not re.search("hunter2|<b>", page + await bob.open("/console/configs"))
    assert "hunter2" in await bob.open(f"{REVIEW}?reveal=1")


async def test_a_new_configuration_can_be_proposed_and_is_listed_only_for_its_readers(registry, team):
    ann, bob, _ = team
    address = APP.replace("app", "new")
    assert "/console/new-config" in await ann.open("/console/configs")
    assert "/console/import-configs" not in ann.text
    await registry.request("PUT", "/configs/x.yaml/proposal?namespace=other", data=b"a", token=registry.root)
    for step, back in (("remove", "/console/configs"), ("publish", address)):
        await propose(ann, "b: 1", address)
        assert f'href="{address}/proposal"' in await bob.open("/console/configs")
        assert "x.yaml" not in bob.text
        await bob.open(address)
        await bob.submit(step=step)
        assert (bob.status, bob.path) == (200, back)
    assert find_version(registry, key=KEY._replace(data_id="new.yaml")).content == b"b: 1"
    await bob.open("/console/configs/other/DEFAULT_GROUP/x.yaml/proposal")
    assert bob.status == 403


@pytest.mark.parametrize("data_id", [pytest.param("app.yaml", marks=pytest.mark.thorough), "-a.yaml"])
async def test_the_copied_command_runs_and_names_the_reviewed_proposal(registry, team, tmp_path, data_id):
    ann, bob, _ = team
    address = APP.replace("app.yaml", data_id)
    await registry.request("PUT", f"/configs/{data_id}", data=b"a: 1", token=registry.root)
    await propose(ann, "a: 2", address)
    page = await bob.open(f"{address}/proposal")
    words = shlex.split(html.unescape(re.search("<code>rollbook ([^<]*)", page)[1]))
    (tmp_path / "login").write_text(f"bob:{SECRET}")
    command = (
        sys.executable,
        "-m",
        "rollbook_cli",
        "--at",
        registry.url,
        "--token-file",
        tmp_path / "login",
        *words,
    )
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, timeout=LONG_TIMEOUT)
    assert b"nothing can be verified" in result.stderr
    _, proposal, _ = await registry.request("GET", f"/configs/{data_id}/proposal", token=registry.root)
    assert words[words.index("--etag") + 1] == proposal["etag"]


async def test_the_editor_and_the_review_of_a_proposal_show_side_effects(registry, team):
    ann, bob, _ = team
    await registry.request("PUT", "/configs/app.yaml", data=b"a: 1\nurl: ${a}\n", token=registry.root)
    await ann.open(f"{APP}/edit")
    assert "url changes too" in await ann.submit(text="a: 2\nurl: ${a}\n")
    await ann.submit(step="propose")
    assert "url changes too" in await bob.open(REVIEW)


async def test_a_proposal_for_a_new_configuration_keeps_its_attributes_through_an_edit(registry, team):
    ann, bob, _ = team
    address = APP.replace("app.yaml", "new")
    await propose(ann, "a: 1", address, type="yaml", description="Draft", tags="a, b")
    await ann.open(f"{address}/edit?from=proposal")
    await ann.submit(description="")
    await ann.submit(step="propose")
    await bob.open(f"{address}/proposal")
    await bob.submit(step="publish")
    record = find_version(registry, key=KEY._replace(data_id="new")).record
    assert (record.type, record.description, record.tags) == ("yaml", "", ("a", "b"))


async def test_a_proposal_for_an_existing_configuration_says_what_it_leaves_unchanged(registry, team):
    ann, bob, _ = team
    await registry.request("PUT", "/configs/app.yaml/gray/tag_blue", data=b"a: 5", token=registry.root)
    path = "/configs/app.yaml/proposal?type=json"
    assert (await registry.request("PUT", path, data=b"{}", token=registry.root))[0] == 409
    await ann.open(f"{APP}/edit?to=tag_blue")
    assert "will not be copied" not in await ann.submit()
    assert "will not be copied" in await ann.submit(description="From another namespace")
    await ann.submit(step="propose")
    assert "override the regular version: tag_blue" in await bob.open(REVIEW)
