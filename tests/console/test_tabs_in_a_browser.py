"""Logins, logouts, and drafts in a browser that has several tabs open."""

import pytest
import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import TestServer
from playwright.async_api import expect
from tests.support.registry.logins import SECRET, start_with_users

from rollbook_registry.console.routes import Console

DEEP_LINK = "/console/services?namespace=shop&q=%E8%AE%A2%E5%8D%95"
NEW_PASSWORD = "a new password"


@pytest_asyncio.fixture(loop_scope="session")
async def registry(start):
    return await start_with_users(start)


@pytest_asyncio.fixture(loop_scope="session")
async def context(browser, registry):
    return await browser.new_context(base_url=registry.url)


@pytest.fixture(params=["HTTPS or localhost", "plain HTTP"])
def _any_scheme(request, monkeypatch):
    """Also run a test without ``Sec-Fetch-Site``, which browsers send only over HTTPS or to localhost."""
    handle_request = Console.handle_request

    async def drop_header(console, received):
        received._cache["headers"] = headers = received.headers.copy()
        headers.popall("Sec-Fetch-Site", None)
        return await handle_request(console, received)

    if request.param == "plain HTTP":
        monkeypatch.setattr(Console, "handle_request", drop_header)


async def open_tab(context, path):
    tab = await context.new_page()
    await tab.goto(path)
    return tab


async def press(tab, name, role="button"):
    async with tab.expect_navigation() as navigation:
        await tab.get_by_role(role, name=name, exact=True).click()
    return await navigation.value


async def log_in(tab, username, password=SECRET):
    await tab.get_by_label("Username").fill(username)
    await tab.get_by_label("Password").fill(password)
    return await press(tab, "Log in")


async def open_as(context, username, path):
    await log_in(tab := await open_tab(context, path), username)
    return tab


async def get_token(context):
    [cookie] = [cookie for cookie in await context.cookies() if cookie["name"] == "rollbook-login"]
    return cookie["value"].strip('"').partition(":")[2]


async def is_valid(registry, token):
    return (await registry.request("GET", "/permissions", token=token))[0] == 200


async def open_other_site(context, html):
    """Open a page that is served by another site on this machine."""

    async def send_page(_):
        return web.Response(text=html, content_type="text/html")

    app = web.Application()
    app.router.add_get("/", send_page)
    async with TestServer(app) as server:
        return await open_tab(context, f"http://localhost:{server.port}/")


@pytest.mark.usefixtures("_any_scheme")
@pytest.mark.parametrize("username", ["root", "ann"])
async def test_the_second_of_two_login_pages_works_and_revokes_the_first_session(registry, context, username):
    second = await open_tab(context, DEEP_LINK)
    await open_as(context, "root", "/console/account")
    replaced = await get_token(context)
    assert (await log_in(second, username, "wrong password")).status == 401
    assert await is_valid(registry, replaced)
    assert (await log_in(second, username)).ok
    assert second.url == registry.url + DEEP_LINK
    await expect(second.get_by_role("link", name=username, exact=True)).to_be_visible()
    assert not await is_valid(registry, replaced)


async def test_the_second_of_two_setup_pages_leads_to_its_destination(start, browser):
    context = await browser.new_context(base_url=(registry := await start(auth="users")).url)
    tabs = [await open_tab(context, DEEP_LINK) for _ in range(2)]
    for tab, notice in zip(tabs, ("account created", "password is unchanged"), strict=True):
        await tab.get_by_label("New password").fill(SECRET)
        assert (await press(tab, "Create administrator")).ok
        assert tab.url == registry.url + DEEP_LINK
        await expect(tab.get_by_text(notice)).to_be_visible()


@pytest.mark.usefixtures("_any_scheme")
@pytest.mark.parametrize("username", ["root", "ann"])
async def test_logging_out_in_an_older_tab_ends_the_current_session(registry, context, username):
    await context.route(
        "**/console/access", lambda route: route.abort()
    )  # the tab must not notice the change
    older = await open_as(context, "root", "/console/account")
    await press(newer := await open_tab(context, "/console/account"), "Log out")
    await log_in(newer, username)
    token = await get_token(context)
    assert (await press(older, "Log out")).ok
    await expect(older.get_by_text("You have been logged out.")).to_be_visible()
    assert not await is_valid(registry, token)


@pytest.mark.usefixtures("_any_scheme")
@pytest.mark.parametrize("path", [DEEP_LINK, "/console/login?next=/console/account"])
async def test_a_link_from_another_site_opens_its_page_for_a_viewer_who_is_logged_in(registry, context, path):
    await open_as(context, "root", "/console")
    tab = await open_other_site(context, f'<a rel="noreferrer" href="{registry.url}{path}">Open</a>')
    await tab.get_by_role("link").click()
    await expect(tab).to_have_url(registry.url + path.removeprefix("/console/login?next="))
    await expect(tab.get_by_role("link", name="root", exact=True)).to_be_visible()


async def test_reloading_a_login_page_after_a_login_elsewhere_opens_its_destination(registry, context):
    tab = await open_tab(context, DEEP_LINK)
    await open_as(context, "root", "/console")
    await tab.reload()
    assert tab.url == registry.url + DEEP_LINK


async def test_the_destination_survives_a_wrong_password_and_a_change_of_language(registry, context):
    tab = await open_tab(context, DEEP_LINK)
    await expect(tab.get_by_role("link", name="Log in")).to_have_count(0)
    await log_in(tab, "root", "wrong password")
    for language in ("简体中文", "English"):
        await press(tab, language, "link")
    await log_in(tab, "root")
    assert tab.url == registry.url + DEEP_LINK


async def open_draft(context):
    tab = await open_as(context, "root", "/console/new-namespace")
    await tab.locator("#namespace").fill("drafted")
    await context.clear_cookies()
    await press(tab, "Create namespace")
    await expect(tab.get_by_role("heading", name="Log in to continue")).to_be_visible()
    return tab


@pytest.mark.parametrize("scripts", [True, False], ids=["scripts", "no scripts"])
async def test_links_on_the_page_of_a_draft_do_not_discard_it(registry, browser, scripts):
    context = await browser.new_context(base_url=registry.url, java_script_enabled=scripts)
    tab = await open_draft(context)
    for link in ("Services", "Log in from a new tab", "简体中文"):
        async with context.expect_page() as opened:
            await tab.get_by_role("link", name=link).click()
        await (other := await opened.value).wait_for_load_state()
    await other.locator("[name=username]").fill("root")
    await other.locator("[name=password]").fill(SECRET)
    await press(other, "登录")
    await press(tab, "Continue")
    async with tab.expect_navigation():
        await tab.locator("button.primary").click()
    assert "drafted" in registry.catalog.durable_records.namespaces


async def test_the_page_of_a_draft_asks_before_it_is_closed(context):
    tab = await open_draft(context)
    async with tab.expect_event("dialog") as dialog:
        await tab.close(run_before_unload=True)
    await (await dialog.value).dismiss()
    await expect(tab.locator("[name=namespace]")).to_have_value("drafted")


async def test_a_draft_can_be_continued_with_another_account(registry, context):
    tab = await open_draft(context)
    await open_as(context, "ann", "/console")
    await press(tab, "Continue")
    async with context.expect_page() as opened:
        await tab.get_by_role("link", name="Use another account").click()
    await log_in(await opened.value, "root")
    await press(tab, "Continue as ann")
    assert "drafted" not in registry.catalog.durable_records.namespaces
    await press(tab, "Continue as root")
    assert "drafted" in registry.catalog.durable_records.namespaces


async def change_password(tab, current):
    await tab.get_by_label("Current password").fill(current)
    await tab.get_by_label("New password").fill(NEW_PASSWORD)
    await tab.get_by_label("Repeat the password").fill(NEW_PASSWORD)
    return await press(tab, "Change password")


@pytest.mark.parametrize(("username", "path"), [("ann", "/console/account"), ("root", "/console/users")])
async def test_changing_your_own_password_requires_the_current_one(registry, context, username, path):
    tab = await open_as(context, username, path)
    await tab.locator(f"a[href$='/{username}/password']").click()
    await press(tab, "Cancel", "link")
    await press(tab, "Change password", "link")
    await change_password(tab, "wrong password")
    await expect(tab.get_by_role("alert")).to_have_text("The current password is incorrect")
    assert await is_valid(registry, await get_token(context))
    await change_password(tab, SECRET)
    await expect(tab.get_by_text("Log in with your new password.")).to_be_visible()
    assert (await log_in(tab, username, NEW_PASSWORD)).ok
