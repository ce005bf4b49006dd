"""Single sign-on in Chromium, against a real OpenID Connect provider on another site."""

import asyncio
import contextlib
import os
import shlex
import sys
import time
from pathlib import Path

import jwt
import pytest
import pytest_asyncio
from playwright.async_api import expect
from tests.support.console.page_checks import find_faults
from tests.support.console.single_sign_on import CLIENT_ID, CLIENT_SECRET, Provider, run_ingress
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.network.certificates import Authority
from tests.support.programs.processes import RegistryProcess
from tests.support.registry.logins import SECRET
from tests.support.registry.replicas import replicas
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import until

from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.console.accounts.single_sign_on import ATTEMPT_COOKIE_PREFIX, MAX_ATTEMPTS

GROUPS = {
    "ann": ["cn=shop,dc=example", "other"],
    "vic": ["readers", "undefined"],
    "root": ["platform"],
    "nacos": ["readers"],
    "Zoë <b>/'$(id)": ["readers"],
    "guest": ["other"],
}
MAPPING = {
    "oidc_group_roles": ("cn=shop%2Cdc=example=editor", "readers=viewer", "undefined=no-such-role"),
    "oidc_administrator_groups": ("platform",),
}


@pytest_asyncio.fixture(loop_scope="session")
async def provider(tmp_path):
    provider = Provider(tmp_path)
    yield provider
    await provider.stop()


@pytest_asyncio.fixture(loop_scope="session")
async def new_page(browser):
    """Open pages that share no cookies. A violation of the Content-Security-Policy fails the test."""
    messages = []

    async def new_page():
        page = await browser.new_page(ignore_https_errors=True)
        page.on("console", lambda message: messages.append(message.text))
        return page

    yield new_page
    assert [text for text in messages if "Content Security Policy" in text] == []


@pytest_asyncio.fixture(loop_scope="session")
async def registry(tmp_path, provider):
    """A registry process with the local administrator ``nacos``. It starts while the provider is down."""
    (tmp_path / "password").write_text(SECRET)
    settings = provider.settings | {name: ",".join(values) for name, values in MAPPING.items()}
    settings |= {"auth": "users", "service_roles": "true", "nacos_admin_password_file": tmp_path / "password"}
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
    async with RegistryProcess(tmp_path, *flags) as registry:
        yield registry
        assert registry.logged_errors() == []
        assert CLIENT_SECRET not in str(registry.log)
        assert "eyJ" not in str(registry.log)


async def sign_in(page, url, account, path="/console/account"):
    await page.goto(url + path)
    await page.get_by_role("link", name="Log in with single sign-on").click()
    await page.get_by_label("Account").fill(account)
    await page.get_by_role("button", name="Sign in").click()
    await page.locator("h1").wait_for()
    return page


async def log_in_with_password(page, url):
    await page.goto(f"{url}/console/account")
    await page.get_by_label("Username").fill("nacos")
    await page.get_by_label("Password").fill(SECRET)
    await page.keyboard.press("Enter")
    await expect(page.get_by_text("You are an administrator")).to_be_visible()


async def expect_failure(page, text):
    await expect(page.get_by_role("alert")).to_contain_text(text)
    assert "rollbook-login" not in {cookie["name"] for cookie in await page.context.cookies()}


async def create_command(page):
    await page.get_by_role("button", name="Create login command").click()
    return shlex.split(await page.locator(".login-command code").inner_text())


async def run_cli(directory, program, *arguments, stdin=""):
    process = await asyncio.create_subprocess_exec(
        Path(sys.executable).with_name(program),
        *arguments,
        env=os.environ | {"ROLLBOOKCONFIG": str(directory / "contexts.json")},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate(stdin.encode())
    return process.returncode, output.decode()


def get_expiry(token):
    return jwt.decode(token, options={"verify_signature": False})["exp"]


async def test_provider_groups_determine_permissions(registry, provider, new_page):
    await provider.start(registry.url, groups=GROUPS)
    root = await sign_in(await new_page(), registry.url, "root", "/console/users?like=a%20b")
    assert root.url == f"{registry.url}/console/users?like=a%20b"
    await expect(root.locator("h1")).to_have_text("Users")

    for account, role, status in ("ann", "editor", 201), ("vic", "viewer", 403):
        page = await sign_in(await new_page(), registry.url, account)
        await expect(page.locator("h1")).to_have_text(f"sso:{account}")
        await expect(page.get_by_role("cell", name=f"role {role}")).to_have_count(2)
        headers = {"Authorization": f"Bearer {(await create_command(page))[-1]}"}
        response = await page.request.put(f"{registry.url}/configs/{account}.txt", data="a", headers=headers)
        assert response.status == status, await response.text()
        assert (await page.goto(f"{registry.url}/console/users")).status == 403

    name = "Zoë <b>/'$(id)"
    await expect((await sign_in(await new_page(), registry.url, name)).locator("h1")).to_have_text(
        f"sso:{name}"
    )

    guest = await sign_in(await new_page(), registry.url, "guest")
    await expect_failure(guest, "none of your groups is mapped to a role")
    await guest.goto(f"{registry.url}/console/services")
    await expect(guest.locator("h1")).to_have_text("Log in")

    def find_logins():
        events = [event for event in registry.find_log_events("audit") if event.get("method") == "oidc"]
        return [(event["identity"], event["object"], event["result"]) for event in events]

    await until(lambda: ("anonymous", "sso:guest", "denied") in find_logins())
    assert ("sso:ann", "sso:ann", "success") in find_logins()


async def test_a_draft_survives_a_login_with_single_sign_on(registry, provider, browser):
    await provider.start(registry.url, groups=GROUPS)
    context = await browser.new_context(ignore_https_errors=True)
    page = await sign_in(await context.new_page(), registry.url, "root", "/console/new-namespace")
    await page.locator("#namespace").fill("kept")
    await context.clear_cookies()
    await page.keyboard.press("Enter")
    async with context.expect_page() as opened:
        await page.get_by_role("link", name="Log in from a new tab").click()
    tab = await opened.value
    await tab.get_by_role("link", name="Log in with single sign-on").click()
    await tab.get_by_label("Account").fill("root")
    await tab.get_by_role("button", name="Sign in").click()
    await expect(tab.locator("h1")).to_have_text("You are logged in")
    await page.get_by_role("button", name="Continue").click()
    await page.get_by_role("button", name="Continue as sso:root").click()
    await expect(page.get_by_text("Namespace created.")).to_be_visible()
    await expect(page.locator("main")).to_contain_text("kept")


async def test_an_external_user_is_not_the_local_user_of_the_same_name(registry, provider, new_page):
    await provider.start(registry.url, groups=GROUPS)
    await log_in_with_password(local := await new_page(), registry.url)
    external = await sign_in(await new_page(), registry.url, "nacos")
    await expect(external.locator("h1")).to_have_text("sso:nacos")
    await expect(external.get_by_role("link", name="Change password")).to_have_count(0)
    headers = {"Authorization": f"Bearer {(await create_command(external))[-1]}"}
    form = {"username": "nacos", "newPassword": "another password"}
    response = await external.request.put(f"{registry.url}/nacos/v1/auth/users", form=form, headers=headers)
    assert response.status == 403
    assert (await external.request.get(f"{registry.url}/users", headers=headers)).status == 403

    await external.get_by_role("button", name="Log out").click()
    await expect(external.locator("h1")).to_have_text("Log in")
    await local.reload()
    await expect(local.get_by_text("You are an administrator")).to_be_visible()


@pytest.mark.thorough
@pytest.mark.parametrize("method", ["single sign-on", "password"])
async def test_the_login_command_works_until_the_session_ends(registry, provider, new_page, tmp_path, method):
    page = await new_page()
    if method == "password":
        await log_in_with_password(page, registry.url)
    else:
        await provider.start(registry.url, groups=GROUPS)
        await sign_in(page, registry.url, "root")
    command = await create_command(page)
    token = command[-1]
    assert get_expiry(token) <= time.time() + 3600
    status, output = await run_cli(tmp_path, *command)
    assert status == 0, output
    status, output = await run_cli(tmp_path, "rollbook", "user", "list")
    assert status == 0, output
    assert "nacos" in output

    # The token is not accepted as a session cookie, so it cannot be used to create further tokens.
    other = await new_page()
    await other.context.add_cookies(
        [{"name": "rollbook-login", "value": f"user:{token}", "url": registry.url}]
    )
    await other.goto(f"{registry.url}/console/account")
    await expect(other.get_by_role("status").filter(has_text="no longer valid")).to_be_visible()

    await page.get_by_role("button", name="Log out").click()
    await expect(page.locator("h1")).to_have_text("Log in")
    status, output = await run_cli(tmp_path, *command[:-1], "-", stdin=f"\ufeff{token}\r\n")
    assert status != 0
    assert "logged out" in output


@pytest.mark.thorough
async def test_logins_survive_an_outage_and_a_key_rotation(registry, provider, new_page):
    page = await new_page()
    await page.goto(f"{registry.url}/console/login")
    await page.get_by_role("link", name="Log in with single sign-on").click()
    await expect_failure(page, f"cannot reach {provider.issuer}")
    await log_in_with_password(page, registry.url)

    await provider.start(registry.url, groups=GROUPS)
    before = await sign_in(await new_page(), registry.url, "ann")
    await provider.stop()
    await before.reload()
    await expect(before.locator("h1")).to_have_text("sso:ann")

    # Besides having a new key, the provider now has no userinfo endpoint and expects the secret in the form.
    await provider.start(registry.url, groups=GROUPS, claimsInIdToken=True, authMethod="client_secret_post")
    await expect((await sign_in(await new_page(), registry.url, "ann")).locator("h1")).to_have_text("sso:ann")


async def test_invalid_id_tokens_are_rejected(registry, provider, new_page):
    cases = {
        f"its audience is not {CLIENT_ID}": {"aud": "another-client"},
        "issued to a client other than": {"aud": [CLIENT_ID, "another-client"], "azp": "another-client"},
        "Invalid issuer": {"iss": "https://localhost"},
        "has expired": {"exp": int(time.time()) - 600},
        "belongs to a different login": {"nonce": "another-nonce"},
        "matches none of the keys": {"unpublishedKey": True},
        "describes someone else": {"sub": "root"},
    }
    await provider.start(registry.url, groups=dict.fromkeys(cases, ("platform",)), alteredTokens=cases)
    page = await new_page()
    for message in cases:
        await page.context.clear_cookies()
        await expect_failure(await sign_in(page, registry.url, message), message)


async def test_a_login_can_be_finished_only_by_the_browser_that_started_it(registry, provider, new_page):
    await provider.start(registry.url, groups=GROUPS)
    page, other, callbacks = await new_page(), await new_page(), []
    page.on("request", lambda request: "/callback?" in request.url and callbacks.append(request.url))
    await page.goto(f"{registry.url}/console/login/sso?next=//localhost/elsewhere")
    [attempt] = await page.context.cookies(f"{registry.url}/console/login/callback")
    await page.context.clear_cookies(name=attempt["name"])
    await page.get_by_label("Account").fill("root")
    await page.get_by_role("button", name="Sign in").click()
    await expect_failure(page, "started in another browser")

    await other.goto(f"{registry.url}/console/login/sso")
    await other.goto(callbacks[0])
    await expect_failure(other, "started in another browser")

    await page.context.add_cookies([attempt])
    await page.goto(callbacks[0])
    await page.wait_for_url(f"{registry.url}/console")
    await expect(page.get_by_role("link", name="sso:root")).to_be_visible()

    await other.context.add_cookies([attempt])
    await other.goto(callbacks[0])
    await expect_failure(other, "invalid_grant")


@pytest.mark.thorough
async def test_several_tabs_can_log_in_at_the_same_time(registry, provider, browser):
    await provider.start(registry.url, groups=GROUPS)
    context = await browser.new_context(ignore_https_errors=True)
    tabs = {f"{registry.url}/console/{name}": await context.new_page() for name in ("users", "roles")}
    for _ in range(MAX_ATTEMPTS):  # the cookies of abandoned logins must not accumulate
        await context.request.get(f"{registry.url}/console/login/sso", max_redirects=0)
    for url, tab in tabs.items():
        await tab.goto(url)
        await tab.get_by_role("link", name="Log in with single sign-on").click()
        await tab.get_by_label("Account").fill("root")
    assert sum(c["name"].startswith(ATTEMPT_COOKIE_PREFIX) for c in await context.cookies()) == MAX_ATTEMPTS
    for url, tab in tabs.items():
        await tab.get_by_role("button", name="Sign in").click()
        await tab.wait_for_url(url)
        await expect(tab.get_by_role("link", name="sso:root")).to_be_visible()


@pytest.mark.thorough
async def test_errors_from_the_provider_are_explained(registry, provider, new_page, tmp_path):
    await provider.start(registry.url, groups=GROUPS)
    page = await new_page()
    await expect_failure(await sign_in(page, registry.url, ""), "the <b>login</b> was canceled")
    provider.secret_file.write_text("an outdated secret")
    await expect_failure(await sign_in(page, registry.url, "ann"), "--oidc-client-secret-file")
    provider.authority.file.write_text(Authority(tmp_path, "other").pem)
    await page.get_by_role("link", name="Log in with single sign-on").click()
    await expect_failure(page, "--oidc-ca-file")


@pytest.mark.thorough
async def test_rejected_scopes_are_dropped_without_a_redirect_loop(registry, provider, new_page):
    in_token = {"ann": {"groups": ["readers"]}}  # as with a mapper on the client
    for scopes, tokens in (["groups"], in_token), (["email"], {}), (["profile", "email", "groups"], in_token):
        await provider.start(registry.url, groups=GROUPS, unassignedScopes=scopes, alteredTokens=tokens)
        page = await sign_in(await new_page(), registry.url, "ann")
        await expect(page.locator("h1")).to_have_text("sso:ann")
    await provider.start(registry.url, groups=GROUPS, unassignedScopes=["openid"])
    await (page := await new_page()).goto(f"{registry.url}/console/login/sso")
    await expect_failure(page, "invalid_scope")


@pytest.mark.thorough
async def test_a_login_needs_no_userinfo_if_the_id_token_has_the_groups(registry, provider, new_page):
    tokens = {"id": {"groups": ["readers"], "upn": "ann@corp"}, "guest": {"groups": ["a\n", "Readers"]}}
    await provider.start(registry.url, groups=GROUPS, rejectsUserinfo=True, alteredTokens=tokens)
    page = await sign_in(await new_page(), registry.url, "id")
    await expect(page.locator("h1")).to_have_text("sso:ann@corp")
    await expect_failure(await sign_in(await new_page(), registry.url, "root"), 'add the "groups" claim')
    await expect_failure(await sign_in(await new_page(), registry.url, "guest"), "none of your groups")
    await until(lambda: registry.find_log_events("single_sign_on_denied"))
    assert registry.find_log_events("single_sign_on_denied")[0]["groups"] == ["Readers", "a\\n"]


@pytest.mark.thorough
async def test_an_administrator_ends_one_persons_sessions(registry, provider, new_page, tmp_path):
    await provider.start(registry.url, groups=GROUPS)
    name = "Zoë <b>/'$(id)"
    person = await sign_in(await new_page(), registry.url, name)
    root = await sign_in(await new_page(), registry.url, "root")
    assert (await run_cli(tmp_path, *await create_command(root)))[0] == 0
    await root.goto(f"{registry.url}/console/users")
    await root.screenshot(path=tmp_path / "users.png", full_page=True)
    assert await find_faults(root) == []
    await root.get_by_role("row").filter(has_text=name).get_by_role("link", name="End sessions").click()
    await root.get_by_role("button", name="End sessions").click()
    await expect(root.get_by_text(f"All sessions of sso:{name} have ended.")).to_be_visible()
    await expect(root.get_by_role("row").filter(has_text=name)).to_have_count(0)
    await person.reload()
    await expect(person.locator("h1")).to_have_text("Log in")

    person = await sign_in(await new_page(), registry.url, name)
    await expect(person.locator("h1")).to_have_text(f"sso:{name}")
    status, output = await run_cli(tmp_path, "rollbook", "user", "logout", name[:3] + "x")
    assert status != 0, output
    status, output = await run_cli(tmp_path, "rollbook", "user", "logout", f"sso:{name}")
    assert (status, output) == (0, f"Ended 1 single sign-on session of sso:{name}\n")
    await person.reload()
    await expect(person.locator("h1")).to_have_text("Log in")


@pytest.mark.thorough
async def test_kubernetes_mode_needs_no_password_logins(start, provider, new_page, tmp_path):
    server = ApiServer(Key("k1"))
    async with server.server:
        api = ApiServerClient(server.url, ssl_context=None, token="own")
        registry = await start(api, auth="kubernetes", **provider.settings, **MAPPING)
        await provider.start(registry.url, groups=GROUPS)
        page = await sign_in(await new_page(), registry.url, "root")
        command = await create_command(page)
        for arguments in command, ["rollbook", "namespace", "set", "shop", "--title", "Shop"]:
            status, output = await run_cli(tmp_path, *arguments)
            assert status == 0, output
        assert registry.catalog.durable_records.namespaces["shop"].made_by == "administrator:sso:root"
        assert (await page.goto(f"{registry.url}/console/roles")).status == 200


@pytest.mark.thorough
async def test_login_and_logout_apply_to_both_replicas_behind_an_ingress(provider, new_page, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        _, etcd_url = await stack.enter_async_context(serve_scripted_etcd())
        settings = provider.settings | MAPPING | {"auth": "users", "etcd_endpoints": (etcd_url,)}
        first, second = await (await stack.enter_async_context(replicas(tmp_path, 2, **settings))).ready()
        url = await stack.enter_async_context(run_ingress(tmp_path, [first.url, second.url]))
        await provider.start(url, groups=GROUPS)
        page = await sign_in(await new_page(), url, "ann")
        await expect(page.locator("h1")).to_have_text("sso:ann")
        assert all(cookie["secure"] and cookie["httpOnly"] for cookie in await page.context.cookies())
        *command, token = await create_command(page)
        assert command == ["rollbook", "login", url, "--token"]
        for replica in first, second:
            assert (await replica.request("GET", "/services", token=token))[0] == 200

        await page.get_by_role("button", name="Log out").click()
        for replica in first, second:
            await until(lambda r=replica: not r.server.user_sessions.list_external_sessions())
            assert (await replica.request("GET", "/services", token=token))[0] == 401
        await page.close()


@pytest.mark.thorough
async def test_the_pages_are_legible_in_both_themes_and_on_a_phone(registry, provider, new_page, tmp_path):
    await provider.start(registry.url, groups=GROUPS)
    denied = await sign_in(await new_page(), registry.url, "guest")
    account = await sign_in(await new_page(), registry.url, "ann")
    await create_command(account)
    for name, page in ("login", denied), ("account", account):
        for scheme, width in ("light", 1280), ("dark", 375):
            await page.emulate_media(color_scheme=scheme)
            await page.set_viewport_size({"width": width, "height": 800})
            await page.screenshot(path=tmp_path / f"{name}-{scheme}.png", full_page=True)
            assert await find_faults(page) == []
