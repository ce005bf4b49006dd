"""The timeline's time zones and axis, the undo button, and live updates of rows that share a key."""

from datetime import datetime, timedelta, timezone

import pytest
from playwright.async_api import expect
from tests.support.console.chromium import register
from tests.support.console.incident import put


@pytest.mark.parametrize(
    ("zone", "hours"), [("Asia/Shanghai", 8), ("Asia/Calcutta", 5.5), ("America/Lima", -5)]
)
async def test_a_typed_time_is_in_the_zone_of_the_browser(registry, browser, zone, hours):
    await put(registry, "app.yml", "a: 1")
    page = await browser.new_page(timezone_id=zone)
    await page.goto(f"{registry.url}/console/timeline")
    now = datetime.now(timezone(timedelta(hours=hours)))
    for field, minutes in (("Since", -10), ("Until", 10)):
        await page.get_by_label(field).fill(f"{now + timedelta(minutes=minutes):%Y-%m-%d %H:%M}")
    await page.get_by_role("button", name="Apply").click()
    await page.wait_for_url("**/timeline?*")
    await expect(page.locator(".timeline")).to_contain_text("app.yml")


async def test_a_mark_leads_to_its_row_whose_time_does_not_wrap(registry, page):
    await put(registry, "app.yml", "a: 1")
    await register(registry, "orders")
    await page.clock.set_fixed_time("2100-01-01")  # The times of another day include the date.
    await page.goto(f"{registry.url}/console/timeline")
    mark = await page.locator(".time-axis .config line").evaluate("line => line.getBoundingClientRect()")
    await page.mouse.click(mark["x"], mark["y"])
    await expect(page.locator("li:target")).to_contain_text("app.yml")
    time, link = [await page.locator(f"li:target {tag}").bounding_box() for tag in ("time", "a")]
    assert time["height"] < 1.5 * link["height"]
    assert time["x"] + time["width"] < link["x"]


async def test_the_undo_button_counts_the_selected_deletions(registry, page):
    await put(registry, "old.yml", "a: 1")
    for name in ("old.yml", "first.yml", "second.yml"):
        await put(registry, name, "a: 2", "note=Import")
    await page.goto(f"{registry.url}/console/undo-configs?config=prod/DEFAULT_GROUP/first.yml&version=1")
    await expect(page.locator("button.danger")).to_have_text("Undo and delete 2 configurations")
    await page.get_by_label("first.yml").uncheck()
    await expect(page.locator("button.danger")).to_have_text("Undo and delete 1 configuration")
    await page.get_by_label("second.yml").uncheck()
    await expect(page.locator("button.primary")).to_have_text("Undo selected")


async def test_a_live_update_keeps_rows_that_share_a_key(registry, page):
    names = ["a", "b"]

    async def add_rows(route):
        response = await route.fetch()
        rows = "".join(f'<li data-key="same">{name}</li>' for name in names)
        body = (await response.text()).replace("</main>", f'<ul id="twins" data-part>{rows}</ul></main>')
        await route.fulfill(response=response, body=body)

    await page.route("**/console", add_rows)
    await page.goto(f"{registry.url}/console")
    names.append("c")
    await register(registry, "orders")
    await expect(page.locator("#twins li")).to_have_text(names)
    await page.unroute_all(behavior="wait")
