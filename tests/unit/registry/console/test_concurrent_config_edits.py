"""Tests that the forms for a single configuration never lose a change, and report what really happened.

Ann uses the console. Her colleague uses the API, either on the same replica or on a different replica.
"""

import contextlib
import html
import re

import pytest
from tests.support.console.config_reviews import APP, find_version
from tests.support.console.html_client import visitor
from tests.support.storage.fake_etcd import serve_scripted_etcd

from rollbook.model.configs import STAGED_HEADER
from rollbook_registry.configs.core.gray_release_matching import MAX_GRAY_VERSIONS
from rollbook_registry.console.framework.api_calls import ApiCaller

pytestmark = pytest.mark.slow

BASE = "timeout: 1\n\npassword: old\n"
DRAFT = "timeout: 2\n\npassword: old\n"
FIX = "timeout: 1\n\npassword: new\n"
MERGED = "timeout: 2\n\npassword: new\n"
BETA = "/gray/beta?ips=10.0.0.1"

on_both_topologies = pytest.mark.parametrize("registries", [1, 2], indirect=True)


@pytest.fixture
async def registries(request, start, tmp_path):
    if getattr(request, "param", 1) == 1:
        yield [await start()]
        return
    async with serve_scripted_etcd() as (_, url), contextlib.AsyncExitStack() as stack:
        started = [await start(etcd_endpoints=(url,), data_dir=tmp_path / name) for name in "ab"]
        for replica in started:
            stack.push_async_callback(replica.server._stack.aclose)
        yield started


@pytest.fixture
async def send(registries):
    async def send(method, path="", text=None, *, status=200, **options):
        found, body, _ = await registries[-1].request(
            method, f"/configs/app.yaml{path}", data=text, **options
        )
        assert found == status, body
        return body

    await send("PUT", "?description=Orders&tags=a,b", BASE, status=201)
    return send


@pytest.fixture
async def ann(registries, send):
    async with visitor(registries[0]) as ann:
        yield ann


@pytest.fixture
def read(registries):
    """Return the content and record of a variant on the replica that Ann uses."""

    def read(name="formal"):
        config = find_version(registries[0], name)
        return config.content.decode(), config.record

    return read


@on_both_topologies
async def test_an_outdated_gray_release_is_promoted_only_after_a_confirmation(ann, send, read):
    await send("PUT", BETA, DRAFT)
    await ann.open(f"{APP}/gray/beta/promote")
    await send("PUT", "", FIX)
    for message in ("Promote anyway, and undo those changes", "would undo those changes"):
        assert message in await ann.submit()
        assert (ann.status, read()[0]) == (409, FIX)
    assert "Promoted gray release" in await ann.submit(overwrite="yes")
    assert read()[0] == DRAFT


@on_both_topologies
@pytest.mark.parametrize("is_fixed_first", [True, False])
async def test_editing_a_gray_release_merges_the_regular_version(ann, send, read, is_fixed_first):
    await send("PUT", BETA, DRAFT)
    if is_fixed_first:
        await send("PUT", "", FIX)
    await ann.open(f"{APP}/edit?to=beta")
    if not is_fixed_first:
        await send("PUT", "", FIX)
    await ann.submit(step="review")
    await ann.submit(step="publish")
    assert read("beta")[0] == MERGED
    await ann.open(f"{APP}/gray/beta/promote")
    await ann.submit()
    assert read()[0] == MERGED


@on_both_topologies
@pytest.mark.parametrize("exists", [True, False])
async def test_switching_a_gray_draft_to_all_clients_keeps_a_fix_and_the_details(ann, send, read, exists):
    if exists:
        await send("PUT", BETA, DRAFT)
    await ann.open(f"{APP}/edit?to=beta")
    await ann.submit(text=DRAFT, clients="10.0.0.1", step="review")
    await send("PUT", "", FIX)
    await ann.submit(to="formal", clients="", step="review")
    assert ann.status == 409
    await ann.submit(step="publish")
    content, record = read()
    assert (content, record.description, record.tags) == (MERGED, "Orders", ("a", "b"))


@on_both_topologies
async def test_an_outdated_proposal_is_merged_by_the_editor(ann, send, read):
    await send("PUT", "/proposal", DRAFT)
    await send("PUT", "", FIX)
    await ann.open(f"{APP}/proposal")
    await ann.submit(step="publish")
    assert (ann.status, read()[0]) == (409, FIX)
    await ann.open(f"{APP}/edit?from=proposal")
    await ann.submit(step="review")
    await ann.submit(step="propose")
    await ann.submit(step="publish")
    assert read()[0] == MERGED


async def test_an_outdated_proposal_is_published_after_a_confirmation(ann, send, read):
    await send("PUT", "/proposal", DRAFT)
    await send("PUT", "", FIX)
    page = await ann.open(f"{APP}/proposal")
    await ann.submit(step="publish", overwrite=re.search(r'name="overwrite" value="(\d+)"', page)[1])
    assert read()[0] == DRAFT


@on_both_topologies
async def test_a_merge_keeps_the_tags_and_recipients_of_both_sides(ann, send, read):
    await ann.open(f"{APP}/edit")
    await send("PUT", "?tags=b,theirs&description=Theirs", BASE)
    assert "(currently: Theirs)" in await ann.submit(tags="a, b, mine", description="Mine")
    await ann.submit(step="publish")
    assert read()[1].tags == ("b", "mine", "theirs")

    await send("PUT", f"{BETA},10.0.0.2", DRAFT)
    await ann.open(f"{APP}/edit?to=beta")
    await send("PATCH", f"{BETA},10.0.0.2,10.0.0.3")
    await ann.submit(clients="10.0.0.2, 10.0.0.4")
    await ann.submit(step="publish")
    assert sorted(read("beta")[1].rule.ips) == ["10.0.0.2", "10.0.0.3", "10.0.0.4"]


@on_both_topologies
async def test_recipients_that_change_during_the_write_are_kept(ann, send, read, monkeypatch):
    await send("PUT", BETA, DRAFT)
    await ann.open(f"{APP}/edit?to=beta")
    await ann.submit(text=MERGED)
    call_api = ApiCaller.call_api

    async def lose_the_race(*arguments):
        monkeypatch.setattr(ApiCaller, "call_api", call_api)
        await send("PATCH", f"{BETA},10.0.0.2")
        return await call_api(*arguments)

    monkeypatch.setattr(ApiCaller, "call_api", lose_the_race)
    await ann.submit(step="publish")
    assert ann.status == 409
    await ann.submit(step="publish")
    assert (read("beta")[0], read("beta")[1].rule.ips) == (MERGED, ("10.0.0.1", "10.0.0.2"))


@pytest.mark.parametrize("query", ["", "?to=beta"])
async def test_a_second_release_by_address_says_what_it_replaces(ann, send, read, query):
    await ann.open(f"{APP}/edit{query}")
    await send("PUT", BETA, FIX)
    page = await ann.submit(text=DRAFT, to="beta", clients="10.0.0.2", step="publish")
    assert (ann.status, read("beta")[0]) == (409, FIX)
    assert "no longer receive the gray release: 10.0.0.1" in page
    assert "Publish anyway" in page
    assert "not affected" not in await ann.submit(step="publish")
    assert read("beta")[0] == DRAFT


@pytest.mark.parametrize(
    ("page", "change"),
    [
        ("/delete", ("PUT", "/gray/tag_blue", DRAFT)),
        ("/history/1", ("PUT", "?description=Theirs", FIX)),
        ("/gray/beta/end", ("PATCH", f"{BETA},10.0.0.2")),
    ],
)
async def test_an_action_stops_at_a_change_that_leaves_the_content_as_it_is(ann, send, page, change):
    await send("PUT", "", FIX)
    await send("PUT", BETA, DRAFT)
    await ann.open(APP + page)
    await send(*change)
    await ann.submit()
    assert ann.status == 409


async def test_a_rollback_shows_the_attributes_that_it_changes(ann, send):
    await send("PUT", "?description=<New>&tags=c", FIX)
    page = await ann.open(f"{APP}/history/1")
    assert "<New>" not in page
    assert 'description: "<New>" → "Orders"; tags: "c" → "a, b"' in html.unescape(page)


async def test_the_editor_keeps_a_description_with_a_line_break(ann, send, read):
    await send("PUT", "?description=one%0Atwo", BASE)
    await ann.open(f"{APP}/edit")
    await ann.submit(text=DRAFT, description="onetwo")
    await ann.submit(step="publish")
    assert (read()[0], read()[1].description) == (DRAFT, "one\ntwo")


async def test_the_editor_never_drops_a_data_key(ann, send, read):
    await send("PUT", "", "cipher", headers={"Encrypted-Data-Key": "key"})
    for fields in ({"text": "edited"}, {"to": "tag", "clients": "blue"}):
        await ann.open(f"{APP}/edit")
        assert "A client has encrypted this content" in await ann.submit(**fields)
        assert fields.items() <= ann.form().items()
    await ann.open(f"{APP}/edit")
    await ann.submit(description="Secret")
    await ann.submit(step="publish")
    assert (read()[1].description, read()[1].encrypted_data_key) == ("Secret", "key")


@pytest.mark.parametrize(
    ("page", "draft", "step", "message"),
    [
        ("/edit", {"text": MERGED, "tags": "c"}, "publish", "already published"),
        ("/edit", {"text": MERGED, "to": "tag", "clients": "blue"}, "publish", "already published"),
        ("/edit?to=beta", {"text": MERGED, "clients": "10.0.0.2"}, "publish", "already published"),
        ("/proposal", None, "publish", "has no pending proposal"),
        ("/history/1", None, "", "or the form was submitted twice"),
        ("/gray/beta/promote", None, "", "has already ended"),
        ("/gray/beta/end", None, "", "has already ended"),
        ("/delete", None, "", "has already been deleted"),
    ],
)
@pytest.mark.parametrize("registries", [2], indirect=True)
async def test_a_repetition_on_another_replica_reports_the_result(
    registries, ann, send, page, draft, step, message
):
    for path, text in (("", FIX), (BETA, DRAFT), ("/proposal", DRAFT)):
        await send("PUT", path, text)
    await ann.open(APP + page)
    if draft:
        await ann.submit(**draft)
    form = ann.text, ann.path
    await ann.submit(step=step)
    assert ann.status == 200
    await registries[1].server.configs.confirm_current()
    ann.url, (ann.text, ann.path) = registries[1].url, form
    assert message in await ann.submit(step=step)
    assert "Nothing" not in ann.text


@pytest.mark.parametrize(
    ("page", "action", "typed"),
    [
        ("/console/new-config", "/console/new-config", {"data_id": "a b", "namespace": "x", "group": "G"}),
        ("/console/new-config", "/console/new-config", {"data_id": "a", "namespace": "x y", "group": "G"}),
        (f"{APP}/diff", f"{APP}/diff", {"from": "1", "to": "99"}),
        (f"{APP}/diff", "", {"from_data_id": "a b", "from_namespace": "x", "from_group": "G"}),
    ],
)
async def test_a_bad_name_returns_to_the_form(ann, page, action, typed):
    await ann.open(page + "?" + "&".join(f"{name}={text}" for name, text in typed.items()))
    assert ann.status in {400, 404}
    assert ann.form(action) == typed


@pytest.mark.parametrize(("to", "clients"), [("beta", "10.0.0.0/8"), ("beta", ""), ("tag", "a/b")])
async def test_bad_recipients_return_to_the_editor(ann, to, clients):
    typed = {"text": DRAFT, "to": to, "clients": clients, "note": "Trial"}
    await ann.open(f"{APP}/edit")
    await ann.submit(**typed)
    await ann.submit(step="publish")
    assert ann.status == 400
    assert typed.items() <= ann.form().items()


async def test_an_empty_selection_returns_to_the_comparison(ann, send):
    await send("PUT", "?namespace=test", DRAFT, status=201)
    page = await ann.open(f"{APP}/edit?from_namespace=test&compared=1-1")
    assert "Select at least one difference." in page
    assert ann.form(f"{APP}/edit")["from_namespace"] == "test"


async def test_any_version_can_be_shown_and_compared(ann, send):
    await send("PUT", "?description=Second", "second: 2")
    await send("PUT", "?description=Third", "third: 3")
    assert f'href="{APP}?version=2"' in await ann.open(APP)
    assert ann.form(f"{APP}/diff") == {"from": "2", "to": "3"}
    page = await ann.open(f"{APP}?version=2")
    assert [word in page for word in ("Earlier version 2", "Second", "Third")] == [True, True, False]
    assert await ann.open(f"{APP}/text?version=2") == "second: 2"
    assert "regular version 1 with regular version 2" in await ann.open(f"{APP}/diff?from=1&to=2")


BLUE = "/gray/tag_blue"
TO_GREEN = {"to": "tag", "clients": "green"}


async def list_releases(send):
    return [release["gray"] for release in (await send("GET", "/gray"))["gray"]]


@pytest.mark.parametrize(
    ("opened", "recipients", "variant"),
    [
        (BLUE, TO_GREEN, "tag_green"),
        (BLUE, {"to": "beta", "clients": "10.0.0.2"}, "beta"),
        (BETA, TO_GREEN, "tag_green"),
        (BLUE, {"to": "formal", "clients": ""}, "formal"),
    ],
)
@pytest.mark.parametrize("is_changed", [False, True])
async def test_new_recipients_replace_the_opened_release(
    ann, send, read, opened, recipients, variant, is_changed
):
    await send("PUT", opened, BASE)
    await ann.open(f"{APP}/edit?to={re.split('[/?]', opened)[2]}")
    assert 'value="propose"' not in await ann.submit(text=DRAFT, **recipients)
    if is_changed:
        await send("PUT", opened, FIX)
        assert "This gray release was changed" in await ann.submit(step="publish")
    assert "Stopped gray release" in await ann.submit(step="publish")
    assert read(variant)[0] == (MERGED if is_changed else DRAFT)
    assert await list_releases(send) == ([] if variant == "formal" else [variant])


async def test_recipients_that_contradict_the_clients_say_what_to_do(ann, send):
    await send("PUT", BLUE, DRAFT)
    await ann.open(f"{APP}/edit?to=tag_blue")
    page = await ann.submit(to="formal")
    assert "To publish to all clients, clear the tag" in page
    assert "Expected:" not in page
    assert "To publish a gray release, enter a tag" in await ann.submit(to="tag", clients="")


async def test_new_recipients_that_have_a_release_require_a_confirmation(ann, send, read):
    await send("PUT", BLUE, DRAFT)
    await send("PUT", "/gray/tag_green", FIX)
    await ann.open(f"{APP}/edit?to=tag_blue")
    assert "tag_green already exists" in await ann.submit(**TO_GREEN)
    await ann.submit(step="publish")
    assert (await list_releases(send), read("tag_green")[0]) == (["tag_green"], DRAFT)


async def test_a_release_that_was_not_opened_is_never_stopped(ann, send):
    await ann.open(f"{APP}/edit?to=beta")
    await send("PUT", BETA, FIX)
    assert "beta already exists" in await ann.submit(text=DRAFT, clients="10.0.0.2")
    await ann.submit(**TO_GREEN)
    await ann.submit(step="publish")
    assert await list_releases(send) == ["beta", "tag_green"]


@on_both_topologies
async def test_a_promotion_during_the_write_leaves_no_new_release(ann, send, monkeypatch):
    await send("PUT", BLUE, DRAFT)
    await ann.open(f"{APP}/edit?to=tag_blue")
    await ann.submit(**TO_GREEN)
    call_api = ApiCaller.call_api

    async def lose_the_race(*arguments):
        monkeypatch.setattr(ApiCaller, "call_api", call_api)
        await send("POST", f"{BLUE}/promote")
        return await call_api(*arguments)

    monkeypatch.setattr(ApiCaller, "call_api", lose_the_race)
    assert "was promoted or stopped" in await ann.submit(step="publish")
    assert await list_releases(send) == []
    await send("PUT", BLUE, FIX)  # This release only shares its name with the one that was opened.
    for _ in range(2):
        await ann.submit(step="publish")
    assert await list_releases(send) == ["tag_blue", "tag_green"]


async def test_a_replacement_of_a_release_is_all_or_nothing_even_at_the_limit(send):
    for n in range(MAX_GRAY_VERSIONS):
        await send("PUT", f"/gray/tag_{n}", DRAFT)
    before = await list_releases(send)
    for path, text, status in (
        ("/gray/tag_new?replaces=tag_0@2", DRAFT, 412),
        ("?replaces=tag_0@2", DRAFT, 412),
        ("/gray/tag_new?replaces=tag_0@1", " ", 400),
        ("/gray/tag_0?replaces=tag_0@1", DRAFT, 400),
        ("/gray/tag_new?replaces=formal@1", DRAFT, 400),
    ):
        await send("PUT", path, text, status=status)
        assert await list_releases(send) == before
    await send("PUT", "", FIX)
    await send("PUT", "/gray/tag_new?replaces=tag_0@1", DRAFT)
    assert await list_releases(send) == [*before[1:], "tag_new"]
    await send("POST", "/gray/tag_new/promote", status=409)  # The release still lacks the fix.


async def test_a_regular_version_can_replace_the_release_of_a_rollout(send):
    await send("PUT", BETA, DRAFT, headers={STAGED_HEADER: "true"})
    await send("PUT", "?replaces=beta@1", DRAFT)
    assert await list_releases(send) == []


@pytest.mark.parametrize(
    ("reviewed", "edited"),
    [({}, {"description": "New"}), ({}, TO_GREEN), (TO_GREEN, {"clients": "red"}), (TO_GREEN, {"app": "x"})],
)
@pytest.mark.parametrize("step", ["publish", "propose"])
async def test_any_edit_after_the_review_is_reported(ann, send, read, reviewed, edited, step):
    await ann.open(f"{APP}/edit")
    await ann.submit(text=DRAFT, **reviewed)
    assert "Nothing has been published or proposed" in await ann.submit(step=step, **edited)
    assert (ann.status, read()[0], await list_releases(send)) == (409, BASE, [])
