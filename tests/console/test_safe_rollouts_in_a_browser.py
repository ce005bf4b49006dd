"""Proposing, reviewing, and publishing a change, and releasing one to a percentage of the clients."""

from playwright.async_api import expect
from tests.console.screenshots import log_in
from tests.support.console.chromium import register
from tests.support.console.config_reviews import (
    APP,
    FLEET_SETTINGS,
    find_version,
    start_with_team,
    watching_clients,
)

from rollbook import protocol


async def open_page_as(browser, registry, name):
    context = await browser.new_context()
    await log_in(context, registry.url, name)
    return await context.new_page()


async def review(page, content):
    await page.get_by_label("Content", exact=True).fill(content)
    await page.get_by_role("button", name="Review changes").last.click()
    await page.locator(".diff").wait_for()


async def propose(page, content):
    await review(page, content)
    await expect(page.get_by_role("button", name="Publish")).to_have_count(0)
    await page.get_by_role("button", name="Propose").click()
    await page.get_by_text("Your proposal is waiting for review.").wait_for()


async def test_one_user_proposes_and_another_publishes_only_what_they_saw(start, browser):
    registry = await start_with_team(start)
    ann, bob = [await open_page_as(browser, registry, name) for name in ("ann", "bob")]
    await ann.goto(registry.url + APP)
    await ann.get_by_role("link", name="Propose a change").click()
    await ann.get_by_label("Change note").fill("Raise <a>")
    await propose(ann, "a: 2\n")

    await bob.goto(f"{registry.url}/console/configs")
    await bob.get_by_role("row").filter(has_text="proposal pending").get_by_role("link").click()
    await bob.get_by_role("link", name="View proposal").click()
    await bob.get_by_text("by ann").wait_for()
    await expect(bob.locator(".pairs")).to_contain_text("Raise <a>")
    await expect(bob.locator(".diff .added")).to_have_text("+a: 2")

    await ann.get_by_role("link", name="Edit").click()
    await expect(ann.get_by_label("Content", exact=True)).to_have_value("a: 2\n")
    await propose(ann, "a: 3\n")
    await bob.get_by_role("button", name="Publish").click()
    await bob.get_by_role("alert").filter(has_text="changed after you opened this page").wait_for()
    await expect(bob.locator(".diff .added")).to_have_text("+a: 3")
    assert find_version(registry).content == b"a: 1\n"

    await bob.get_by_role("button", name="Publish").click()
    await bob.get_by_text("Published app.yaml.").wait_for()
    await expect(bob.locator("#config")).to_contain_text("by bob")
    await expect(bob.locator("#config .pairs div")).to_contain_text(["Raise <a>", "ann"])
    await expect(bob.get_by_role("link", name="View proposal")).to_have_count(0)
    assert find_version(registry).content == b"a: 3\n"


async def test_a_percentage_selects_clients_whose_health_is_then_shown(start, page):
    registry = await start(**FLEET_SETTINGS)
    await registry.request("PUT", "/configs/app.yaml", data=b"a: 1\n")
    ips = [f"127.0.1.{n}" for n in range(10)]
    for ip in ips:
        await register(registry, "orders", ip=ip)
    async with watching_clients(registry, ips) as clients:
        await page.goto(registry.url + APP)
        await page.get_by_role("link", name="Start gray release").click()
        await expect(page.locator("#gray")).to_have_attribute("open", "")
        await page.get_by_label("Select a percentage of the clients").fill("20")
        await review(page, "a: 2\n")
        await page.get_by_text("Selected 2 of 10 clients (20%) at 2 addresses.").wait_for()
        await expect(page.locator("label:has(:checked)")).to_contain_text(["healthy up to date"] * 2)
        await page.get_by_role("button", name="Publish").click()
        await page.get_by_text("Published gray release beta.").wait_for()
        beta = find_version(registry, "beta").record
        assert sorted(beta.rule.ips) == ips[:2]

        for client in clients[:2]:
            await client.say(protocol.AckConfig(data_id="app.yaml", md5=beta.md5))
        await register(registry, "mail", ip=ips[1], alive=False)
        await page.reload()
        selected = page.locator("#clients tbody tr").filter(has_text="up to date beta")
        await expect(selected.locator("[data-label=Health]")).to_have_text(["unhealthy", "healthy"])
