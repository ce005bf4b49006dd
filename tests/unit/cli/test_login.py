"""``rollbook login`` and contexts, with real registries."""

import asyncio
import json
import os
import random
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from structlog.testing import capture_logs
from tests.support.console.html_client import visitor
from tests.support.network.certificates import Authority
from tests.support.programs.terminal import TerminalProcess
from tests.support.registry.logins import CHEAP

from rollbook.errors import Problem
from rollbook_cli.connection import context_file
from rollbook_cli.connection.context_file import SavedContext, edit_contexts, get_contexts_path, read_contexts
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.password_verification import PasswordHasher

pytestmark = pytest.mark.slow

PASSWORD = "correct hörse&=+"


@pytest.fixture
async def secured(cli, start):
    registry = await start(auth="users")
    logins = registry.server.logins
    logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
    await logins.users.create_user("root", PASSWORD, by=UNRESTRICTED_CLIENT, admin=True)
    return registry


async def log_in(cli, *arguments, password=PASSWORD, status=0):
    return await cli("login", *arguments, "--password-file", "-", input=f"{password}\r\n", status=status)


def test_contexts_file_is_isolated_during_tests():
    assert get_contexts_path().parent.name.startswith("rollbook-contexts-")


async def test_login_saves_a_private_token_until_logout(cli, secured):
    await cli("login", secured.url, status=2)
    failed = await log_in(cli, secured.url, "-u", "root", password="wrong", status=1)
    assert "incorrect username or password" in failed.stderr
    assert not get_contexts_path().exists()
    await log_in(cli, secured.url, "-u", "root", "--context", "prod")
    assert get_contexts_path().stat().st_mode & 0o777 == 0o600
    assert "correct" not in get_contexts_path().read_text()
    assert (await cli("get", "users", "-o", "name")).stdout == "root\n"
    assert read_contexts().contexts["prod"].token not in (await cli("context", "list", "-o", "json")).stdout
    await cli("logout")
    assert "Server version: unknown" in (await cli("version")).stderr
    assert "rollbook login" in (await cli("user", "get", status=1)).stderr
    await log_in(cli)
    await cli("user", "set", "root", "--password-file", "-", input="another password")
    assert "renew it with `rollbook login`" in (await cli("user", "get", status=1)).stderr


async def get_status(registry, token):
    return (await registry.request("GET", "/permissions", token=token))[0]


async def test_logout_revokes_only_its_own_token(cli, secured):
    logins = secured.server.logins
    await logins.users.create_user("ann", PASSWORD, by=UNRESTRICTED_CLIENT)
    application = (await logins.log_in("ann", PASSWORD, peer="")).access_token
    for name in ("desktop", "laptop"):
        await log_in(cli, secured.url, "-u", "ann", "--context", name)
    desktop, laptop = (saved.token for saved in read_contexts().contexts.values())
    with capture_logs() as events:
        await cli("logout")
    assert [(e["object"], e["result"]) for e in events if e.get("action") == "logout"] == [("ann", "success")]
    assert not read_contexts().contexts["laptop"].token
    assert [await get_status(secured, token) for token in (laptop, desktop, application)] == [401, 200, 200]


async def test_logout_of_a_console_token_keeps_the_browser_session(cli, secured):
    async with visitor(secured) as person:
        await person.open("/console/account")
        await person.submit("/console/login", username="root", password=PASSWORD)
        tokens = []
        for _ in range(2):
            await person.open("/console/account")
            await person.submit("/console/account")
            tokens.append(re.search(r"eyJ[\w.-]+", person.text)[0])
        await cli("login", secured.url, "--token", tokens[0])
        await cli("logout")
        assert [await get_status(secured, token) for token in tokens] == [401, 200]
        await person.open("/console/account")
        await person.submit("/console/logout")
        assert await get_status(secured, tokens[1]) == 401


async def test_logout_keeps_a_token_that_it_could_not_revoke(cli, secured, monkeypatch):
    async def fail(*_):
        raise Problem("store_unavailable", "the store is unavailable")

    await log_in(cli, secured.url, "-u", "root", "--context", "prod")
    token = read_contexts().contexts["prod"].token
    with monkeypatch.context() as patch:
        patch.setattr(secured.server.logins, "end_session", fail)
        assert "`rollbook context delete prod`" in (await cli("logout", status=1)).stderr
    await cli("logout")
    assert await get_status(secured, token) == 401


async def test_logout_rejects_an_application_token_until_it_is_invalid(cli, secured):
    token = (await secured.server.logins.log_in("root", PASSWORD, peer="")).access_token
    await cli("login", secured.url, "--token", token)
    assert "`rollbook user logout`" in (await cli("logout", status=1)).stderr
    await cli("user", "logout", "root")
    await cli("logout")


async def test_a_script_that_sets_the_same_password_stays_logged_in(cli, secured):
    await log_in(cli, secured.url, "-u", "root")
    await cli("user", "set", "root", "--password-file", "-", input=PASSWORD)
    await cli("user", "get")


async def test_user_logout_revokes_tokens_but_keeps_the_password(cli, secured):
    await log_in(cli, secured.url, "-u", "root")
    assert "Similar names: root" in (await cli("user", "logout", "rooot", status=1)).stderr
    assert "Ended all sessions and tokens" in (await cli("user", "logout", "root")).stdout
    error = (await cli("user", "get", status=1)).stderr
    assert "logged out" in error
    assert "renew it with `rollbook login`" in error
    await log_in(cli)
    await cli("user", "get")


async def test_login_prompts_on_a_terminal(secured):
    async with TerminalProcess(sys.executable, "-m", "rollbook_cli", "login", secured.url) as terminal:
        await terminal.shows("Username:")
        terminal.type("root\n")
        await terminal.shows("Password for root:")
        terminal.type(f"{PASSWORD}\n")
        await terminal.shows("Logged in")
    assert "correct" not in terminal.output


async def test_saved_credentials_are_not_sent_to_other_addresses(cli, secured):
    seen = []

    async def record(request):
        seen.append(request.headers.get("Authorization"))
        return web.json_response({"users": []})

    await log_in(cli, secured.url, "-u", "root", "--context", "prod")
    await cli("user", "get", "--at", f"{secured.url}/")
    async with RawTestServer(record) as other:
        at = f"127.0.0.1:{other.port}"
        await cli("user", "get", "--at", at)
        await cli("--context", "prod", "user", "get", "--at", at)
        await cli("user", "get", env={"ROLLBOOK_AT": at})
        await cli("user", "get", "--context", "prod", env={"ROLLBOOK_AT": at}, status=2)
        await cli("login", at, "--context", "prod", status=1)
    assert set(seen) == {None}


async def test_redirects_carry_no_credentials_to_another_address(cli):
    seen = []

    async def record(request):
        seen.append((request.headers.get("Authorization"), await request.read()))
        return web.json_response({"users": []})

    async def redirect(request):
        if request.path in {"/services", "/permissions"}:
            return web.json_response({"total": 0, "page": 1, "size": 1, "services": []})
        return web.Response(status=307, headers={"Location": str(other.make_url(request.path))})

    async with RawTestServer(record) as other, RawTestServer(redirect) as server:
        url = f"http://127.0.0.1:{server.port}"
        await log_in(cli, url, "-u", "root", status=1)
        with edit_contexts() as contexts:
            contexts.contexts["a"] = SavedContext(url=url, token="saved")
        await cli("user", "get", "--context", "a")
    assert set(seen) == {(None, b"")}


async def test_register_uses_the_saved_login(cli, secured):
    await log_in(cli, secured.url, "-u", "root")
    check = (sys.executable, "-m", "rollbook_cli", "get", "orders")
    command = (*check[:3], "register", "orders", "--port", "1", "--check", "none", "--", *check)
    assert await (await asyncio.create_subprocess_exec(*command)).wait() == 0


async def test_token_file_takes_precedence_and_is_saved_by_path(cli, secured, tmp_path):
    await log_in(cli, secured.url, "-u", "root")
    file = tmp_path / "token"
    file.write_text("root:wrong")
    await cli("user", "get", env={"ROLLBOOK_TOKEN_FILE": str(file)}, status=1)
    await cli("login", "--token-file", file, status=1)
    file.write_text(f"root:{PASSWORD}")
    await cli("login", "--token-file", file)
    await cli("user", "get")
    assert "correct" not in get_contexts_path().read_text()


async def test_contexts_are_listed_selected_and_deleted(cli, start, tmp_path):
    authority = Authority(tmp_path)
    first, second = await start(), await start(data_dir=tmp_path / "second", **authority.settings())
    await first.request(
        "POST", "/services/orders/instances?namespace=shop", json={"ip": "10.0.0.1", "port": 1}
    )
    await cli("login", first.url, "--context", "a", "-n", "shop")
    secure = f"https://127.0.0.1:{second.server.http_port}"
    await cli("login", secure, "--context", "b", "--registry-ca", authority.file)

    async def services(*arguments, **options):
        return (await cli("get", "-o", "name", *arguments, **options)).stdout.split()

    assert await services() == []
    assert await services("--context", "a") == await services(env={"ROLLBOOK_CONTEXT": "a"}) == ["orders"]
    await cli("contexts", "use", "a")
    assert (await cli("context", "current")).stdout == "a\n"
    assert await services() == ["orders"]
    assert await services("-n", "public") == await services("--at", first.url) == []
    assert "Available contexts: a, b" in (await cli("get", "--context", "c", status=1)).stderr
    await cli("context", "delete", "a")
    listed = json.loads((await cli("context", "get", "-o", "json")).stdout)
    assert [(each["name"], each["current"]) for each in listed] == [("b", False)]
    variables = {"_ROLLBOOK_COMPLETE": "bash_complete", "COMP_WORDS": "rollbook contexts use "}
    assert (await cli(prog_name="rollbook", env=variables)).stdout == "plain,b\n"


async def test_corrupted_contexts_file_is_reported_and_not_overwritten(cli, registry):
    get_contexts_path().write_text("{")
    assert str(get_contexts_path()) in (await cli("login", registry.url, status=1)).stderr
    assert get_contexts_path().read_text() == "{"
    await cli("get", "-h")
    await cli("version", "--client")


def save(name):
    with edit_contexts() as contexts:
        contexts.contexts[name] = SavedContext(url="http://registry")


def test_concurrent_and_failed_writes_lose_nothing(monkeypatch):
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(save, "abcdefgh"))

    def fail(_):
        raise OSError(28, os.strerror(28))

    monkeypatch.setattr(context_file.os, "fsync", fail)
    with pytest.raises(Exception, match="No space left"):
        save("z")
    assert sorted(read_contexts().contexts) == [*"abcdefgh"]
    assert [*Path(get_contexts_path().parent).iterdir()] == [get_contexts_path()]


async def test_whoami_reports_the_identity_that_the_registry_verified(cli, secured):
    assert "rollbook login" in (await cli("whoami", "--at", secured.url, status=1)).stderr
    await log_in(cli, secured.url, "-u", "root", "--context", "prod")
    assert (await cli("whoami")).stdout.split()[1::2] == [
        "root",
        "administrator",
        secured.url,
        "prod",
        "public",
    ]
    assert (await cli("whoami", "-o", "name")).stdout == "root\n"


async def test_whoami_says_that_authentication_is_off(cli, registry):
    assert "authentication is off" in (await cli("whoami", "--at", registry.url)).stdout


async def test_context_namespace_changes_without_another_login(cli, secured):
    await log_in(cli, secured.url, "-u", "root", "--context", "prod")
    await cli("namespace", "set", "n1", "--title", "shop")
    assert "now uses namespace n1 (shop)" in (await cli("context", "set", "-n", "title:shop")).stdout
    for arguments in ((), ("-n", "a b"), ("-n", ""), ("-n", "a", "--group", "g")):
        await cli("context", "set", *arguments, status=2)
    await cli("context", "set", "missing", "-n", "a", status=1)
    assert read_contexts().contexts["prod"].namespace == "n1"
    await cli("logout")
    await cli("context", "set", "prod", "-n", "other")
    assert read_contexts().contexts["prod"].namespace == "other"
    await log_in(cli, "-n", "title:shop")
    assert read_contexts().contexts["prod"].namespace == "n1"
