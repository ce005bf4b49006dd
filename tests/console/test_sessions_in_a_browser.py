"""Double clicks, reloads, and the loss of a session or a role while a page is open."""

import asyncio
import re

import pytest
import pytest_asyncio
from playwright.async_api import expect
from tests.support.registry.logins import SECRET, start_with_users

from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.console.framework.submissions import Submissions

CONFIG = "/console/configs/shop/DEFAULT_GROUP/a.properties"
ROOT = {"Authorization": "Basic cm9vdDpjb3JyZWN0IGhvcnNl"}

with_and_without_scripts = pytest.mark.parametrize("scripts", [True, False], ids=["scripts", "no scripts"])


@pytest_asyncio.fixture(loop_scope="session")
async def registry(start):
    """A registry in which ``ann`` can edit a configuration that contains a password."""
    registry = await start_with_users(start)
    role = {"users": ["ann"], "grants": [{"access": "write", "namespace": "shop"}]}
    for path, body in (
        ("/roles/team", {"json": role}),
        ("/configs/a.properties?namespace=shop", {"data": b"password=hunter2\n"}),
    ):
        status, text, _ = await registry.request("PUT", path, headers=ROOT, **body)
        assert status in {200, 201}, text
    return registry


async def log_in(page, username):
    await page.get_by_label("Username").fill(username)
    await page.get_by_label("Password").fill(SECRET)
    await page.get_by_role("button", name="Log in").click()
    await expect(page.get_by_role("link", name=username, exact=True)).to_be_visible()


async def open_as(browser, username, url, *, scripts=True):
    page = await (await browser.new_context(java_script_enabled=scripts)).new_page()
    await page.goto(url)
    await log_in(page, username)
    return page


async def remove_role(registry):
    assert (await registry.request("DELETE", "/roles/team", headers=ROOT))[0] in {200, 204}


async def end_session(registry):
    await registry.server.logins.users.update_user("ann", by=UNRESTRICTED_CLIENT, password="another one")


@with_and_without_scripts
async def test_double_click_shows_the_result_of_the_first_click(registry, browser, monkeypatch, scripts):
    page = await open_as(browser, "root", f"{registry.url}/console/new-namespace", scripts=scripts)
    await page.locator("#namespace").fill("twice")
    box = await page.locator("button.primary").bounding_box()

    # Hold the first submission until the browser has abandoned it for the second.
    store, writing, repeated = registry.server.record_store, asyncio.Event(), asyncio.Event()
    write_batch, claim = store.write_batch, Submissions.claim

    async def write_late(*arguments, **options):
        writing.set()
        await repeated.wait()
        return await write_batch(*arguments, **options)

    def note_repetition(self, request, **options):
        try:
            claim(self, request, **options)
        except Exception:
            repeated.set()
            raise

    monkeypatch.setattr(store, "write_batch", write_late)
    monkeypatch.setattr(Submissions, "claim", note_repetition)
    await page.mouse.click(box["x"] + 5, box["y"] + 5)
    await writing.wait()
    await page.mouse.click(box["x"] + 5, box["y"] + 5)
    await expect(page.get_by_text("Namespace created.")).to_be_visible()


async def test_reload_shows_the_same_result(registry, browser):
    page = await open_as(browser, "ann", f"{registry.url}/console/account")
    await page.get_by_role("button", name="Create login command").click()
    command = await page.locator(".login-command code").inner_text()
    await page.reload()
    await expect(page.locator(".login-command code")).to_have_text(command)


@with_and_without_scripts
async def test_draft_survives_an_expired_session(registry, browser, scripts):
    text = "\n  a=</textarea>&amp; \n\n配置=1\n"
    page = await open_as(browser, "ann", f"{registry.url}{CONFIG}/edit", scripts=scripts)
    await page.get_by_label("Content").fill(text)
    await page.context.clear_cookies()
    if scripts:
        await expect(page.get_by_role("alert")).to_contain_text("Your session has ended.")
    await page.locator("button.primary").click()
    async with page.context.expect_page() as opened:
        await page.get_by_role("link", name="Log in from a new tab").click()
    await log_in(await opened.value, "root")
    await page.get_by_role("button", name="Continue").click()
    await page.get_by_role("button", name="Continue as root").click()
    await page.get_by_role("button", name="Publish").click()
    await expect(page.get_by_text("Published a.properties.")).to_be_visible()
    _, content, _ = await registry.exchange("GET", "/configs/a.properties?namespace=shop", headers=ROOT)
    assert content == text.encode()


@pytest.mark.parametrize("path", ["?reveal=1", "/edit"], ids=["live page", "static page"])
@pytest.mark.parametrize(
    ("revoke", "reason"),
    [(remove_role, "Your permissions have changed"), (end_session, "the password has changed")],
    ids=["role", "session"],
)
async def test_open_page_drops_its_content(registry, browser, path, revoke, reason):
    page = await open_as(browser, "ann", registry.url + CONFIG + path)
    assert "hunter2" in await page.content()
    await revoke(registry)
    await expect(page.get_by_role("alert")).to_contain_text(reason)
    assert "hunter2" not in await page.content()
    await expect(page.locator("#connection")).to_be_hidden()


async def test_removed_role_drops_a_revealed_diff_but_not_the_draft(registry, browser):
    page = await open_as(browser, "ann", f"{registry.url}{CONFIG}/edit")
    await page.get_by_label("Content").fill("password=typed\n")
    await page.locator("button.primary").click()
    await page.get_by_role("button", name="Reveal secrets").click()
    await expect(page.locator(".diff")).to_contain_text("hunter2")
    await remove_role(registry)
    await expect(page.get_by_text(re.compile("Your permissions have changed"))).to_be_visible()
    assert "hunter2" not in await page.content()
    await expect(page.get_by_label("Content")).to_have_value("password=typed\n")
