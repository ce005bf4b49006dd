"""Tests that a repeated form is processed once, and that a rejected form keeps its draft."""

import ast
import asyncio
import io
import re
import zipfile
from pathlib import Path

import aiohttp
import pytest
from tests.support.console.html_client import visitor
from tests.support.registry.logins import SECRET, start_with_users

from rollbook.errors import Problem
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_registry import console
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.console.framework import drafts, submissions

NEW_NAMESPACE = "/console/new-namespace"
IMPORT = "/console/import-configs"
EDIT = "/console/configs/shop/DEFAULT_GROUP/a.txt/edit?variant=formal"


@pytest.fixture
async def registry(start):
    return await start_with_users(start)


@pytest.fixture
async def root(registry):
    async with visitor(registry) as person:
        await person.log_in("root", SECRET)
        yield person


async def post(person, path, data, **headers):
    """Send a form without following its redirect, as a browser does if the user clicks again."""
    headers = {"Accept": "text/html", "Origin": person.url} | headers
    async with person.http.post(person.url + path, data=data, headers=headers, allow_redirects=False) as sent:
        person.path, person.status, person.text = path, sent.status, await sent.text()
        return sent.status


async def fill_in(person, path, **typed):
    await person.open(path)
    return person.form() | typed


def as_upload(fields, file=None):
    data = aiohttp.FormData(fields, default_to_multipart=True)
    if file is not None:
        data.add_field("file", file, filename="configs.zip")
    return data


async def preview_import(person):
    with zipfile.ZipFile(file := io.BytesIO(), "w") as archive:
        archive.writestr("DEFAULT_GROUP/a.txt", "imported")
    await post(person, IMPORT, as_upload(await fill_in(person, IMPORT), file.getvalue()))
    return person.form(IMPORT)


def expire_session(person):
    person.http.cookie_jar.clear()


async def log_in_from_another_tab(person, username):
    draft = person.path, person.text
    await person.log_in(username, SECRET)
    person.path, person.text = draft


async def test_simultaneous_and_later_repetitions_receive_the_first_result(registry, root):
    fields = await fill_in(root, NEW_NAMESPACE, namespace="a")
    assert await asyncio.gather(*(post(root, NEW_NAMESPACE, fields) for _ in range(3))) == [303] * 3
    await root.open("/console/namespaces")  # consumes the notice
    assert await post(root, NEW_NAMESPACE, fields) == 303
    assert "Namespace created" in await root.open("/console/namespaces")
    # The same values in a newly opened form are a new submission.
    assert await post(root, NEW_NAMESPACE, await fill_in(root, NEW_NAMESPACE, namespace="a")) == 409


async def test_repeated_upload_is_recognized_despite_its_new_boundary(root):
    fields = await preview_import(root)
    assert [await post(root, IMPORT, as_upload(fields)) for _ in range(2)] == [303, 303]


async def test_failed_submission_can_be_retried(registry, root, monkeypatch):
    async def fail(*_, **__):
        raise Problem("store_unavailable", "the disk is full")

    fields = await fill_in(root, NEW_NAMESPACE, namespace="a")
    with monkeypatch.context() as patch:
        patch.setattr(registry.server.record_store, "write_batch", fail)
        assert await post(root, NEW_NAMESPACE, fields) == 503
    assert await post(root, NEW_NAMESPACE, fields) == 303


async def test_result_reaches_neither_another_viewer_nor_an_ended_session(registry, root):
    await root.open("/console/account")
    fields = root.form("/console/account")
    tokens = []
    for _ in range(2):
        await post(root, "/console/account", fields)
        tokens.append(re.search(r"--token ([\w.-]+)", root.text)[1])
    assert tokens[0] == tokens[1]

    async with visitor(registry) as other:
        await other.log_in("root", SECRET)
        assert await post(other, "/console/account", fields) == 403
        assert tokens[0] not in other.text
    await registry.server.logins.users.update_user("root", by=UNRESTRICTED_CLIENT, password="another one")
    assert await post(root, "/console/account", fields) == 403
    assert "has already been submitted" in root.text
    assert tokens[0] not in root.text
    expire_session(root)
    assert await post(root, "/console/account", fields) == 403
    assert "has already been submitted" in root.text


async def test_submission_that_ends_or_starts_the_session_can_be_repeated(registry):
    async with visitor(registry) as ann:
        await ann.open("/console/login")
        fields = ann.form("/console/login") | {"username": "ann", "password": SECRET}
        assert [await post(ann, "/console/login", fields) for _ in range(2)] == [303, 303]
        path = "/console/users/ann/password"
        fields = await fill_in(ann, path)
        fields |= {name: "another one" for name in fields if name in {"password", "confirmation"}}
        fields["current_password"] = SECRET
        assert [await post(ann, path, fields) for _ in range(2)] == [303, 303]


@pytest.mark.parametrize("limit", ["MAX_KEPT_BYTES", "KEEP_SECONDS"])
async def test_results_are_limited_in_size_and_age(root, monkeypatch, limit):
    monkeypatch.setattr(submissions, limit, 0)
    fields = await fill_in(root, NEW_NAMESPACE, namespace="a")
    assert [await post(root, NEW_NAMESPACE, fields) for _ in range(2)] == [303, 409]


async def test_largest_draft_survives_a_login_to_the_wrong_account(root):
    text = ("</textarea>&amp;\r\n\r\n配置 " * MAX_CONFIG_BYTES)[: MAX_CONFIG_BYTES * 5 // 6]
    fields = await fill_in(root, EDIT, text=text, step="review")
    expire_session(root)
    assert await post(root, EDIT, fields) == 401
    assert "Bearer" not in root.text
    await log_in_from_another_tab(root, "ann")
    assert "ann is not allowed to" in await root.submit()
    await log_in_from_another_tab(root, "root")
    assert "Continue as root" in await root.submit()
    assert root.form() | {"form_token": ""} == fields | {"form_token": ""}
    await root.submit()
    assert (root.status, root.path) == (200, EDIT)
    assert 'value="publish"' in root.text


async def test_draft_of_an_import_keeps_its_file_and_selection(root):
    fields = await preview_import(root)
    expire_session(root)
    assert await post(root, IMPORT, as_upload(fields)) == 401
    await log_in_from_another_tab(root, "root")
    assert await post(root, IMPORT, as_upload(root.form())) == 403
    assert await post(root, IMPORT, as_upload(root.form())) == 303
    assert "imported" in await root.open("/console/configs/public/DEFAULT_GROUP/a.txt")


@pytest.mark.parametrize("path", ["/console/new-user", "/console/users/root/password"])
async def test_draft_asks_for_passwords_again(root, path):
    fields = await fill_in(root, path)
    passwords = re.findall(r'<input type="password"[^>]* name="([^"]+)"', root.text)
    assert passwords
    await root.log_in("root", SECRET)
    assert await post(root, path, fields | dict.fromkeys(passwords, "typed secret")) == 403
    assert "typed secret" not in root.text
    assert re.findall(r'<input type="password"[^>]* name="([^"]+)"', root.text) == passwords


def test_drafts_know_the_name_of_every_password_input():
    """A draft's page would show the value of a password input whose name is not listed."""
    directory, names = Path(console.__file__).parent, set()
    for path in directory.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            options = {option.arg: ast.unparse(option.value) for option in getattr(node, "keywords", [])}
            if "password" in options.get("kind", ""):
                names.add(options["name"].strip("'"))
    for path in directory.rglob("*.html"):
        # The first two templates take their names from the code, and a login never becomes a draft.
        if path.name not in {"action.html", "draft.html", "login.html"}:
            for tag in re.findall(r'<input[^>]*type="password"[^>]*>', path.read_text()):
                names.add(re.search(r' name="([^"]+)"', tag)[1])
    assert names == set(drafts._PASSWORD_FIELDS)


@pytest.mark.parametrize(
    "headers",
    [{"Origin": "https://a.test"}, {"Origin": "null"}, {"Sec-Fetch-Site": "cross-site"}],
    ids=str,
)
async def test_form_from_another_site_does_not_become_a_draft(registry, headers):
    async with visitor(registry) as person:
        assert await post(person, NEW_NAMESPACE, {"namespace": "forged"}, Via="gateway", **headers) == 401
        assert "forged" not in person.text
        assert "Bearer" not in person.text


async def test_logout_works_after_the_session_has_expired(root):
    await root.open("/console/account")
    expire_session(root)
    assert "<h1>Log in</h1>" in await root.submit("/console/logout")
