"""Finding and undoing the cause of an outage among 30 services."""

import pytest
from playwright.async_api import expect
from tests.support.console.incident import (
    COMMON,
    PASSWORD,
    SETTINGS,
    replay_incident,
    replay_three_failures,
    roll_out_crashing_image,
)
from tests.support.console.page_checks import find_faults

from rollbook.model.configs import make_config_key


def read(registry, name):
    return registry.server.configs.catalog.find_config(
        make_config_key(name, namespace="prod")
    ).content.decode()


@pytest.mark.parametrize(("locale", "scheme"), [("en", "light"), ("zh-CN", "dark")])
async def test_the_rollback_is_two_clicks_from_the_overview(start, browser, tmp_path, locale, scheme):
    registry = await start(**SETTINGS)
    page = await browser.new_page(locale=locale, color_scheme=scheme)

    async def check(name):
        for width in (390, 1280):
            await page.set_viewport_size({"width": width, "height": 800})
            await page.screenshot(path=tmp_path / f"{name}-{width}.png")
            assert await find_faults(page) == []

    async with replay_incident(registry):
        await page.goto(f"{registry.url}/console?namespace=prod")
        await check("overview")
        rotation = page.locator("#changes details", has_text="Rotate the password")
        await expect(page.locator(".suspects li").first).to_contain_text("Tune the pool")
        await expect(page.locator(".suspects")).not_to_contain_text("gateway.yml")
        for answer in (
            page.locator(".suspects li").first,
            page.locator(".callers").get_by_role("link", name="checkout"),
            page.locator("#changes li", has_text="Tune the pool"),
            rotation,
        ):
            await expect(answer).to_be_in_viewport(ratio=1)

        await page.locator(".suspects .button").first.click()
        await expect(page.locator(".banner.ns-production")).to_contain_text("prod")
        await expect(page.locator(".diff .added")).to_contain_text("max-active: 20")
        await check("rollback")
        await page.locator("main form button.primary").click()
        await page.wait_for_url("**/common.yml")
        assert read(registry, "common.yml") == COMMON
        await page.locator("#clients").evaluate("section => section.scrollIntoView()")
        await check("clients")

        await page.goto(f"{registry.url}/console/timeline")
        rotation = page.locator("details", has_text="Rotate the password")
        await rotation.locator("summary").press("Enter")
        await expect(rotation.locator("li")).to_have_count(22)
        await check("timeline")
        await rotation.locator(".button").click()
        await check("undo")
        await page.locator("button.primary").click()
        await expect(page.locator("#outcomes .state.good")).to_have_count(22)
        assert read(registry, "checkout.yml") == PASSWORD


@pytest.mark.parametrize(("locale", "scheme"), [("en", "light"), ("zh-CN", "dark")])
async def test_three_failures_fit_on_one_screen(start, browser, tmp_path, locale, scheme):
    registry = await start(**SETTINGS)
    page = await browser.new_page(locale=locale, color_scheme=scheme, timezone_id="Asia/Shanghai")
    paths = {"timeline": "/timeline", "service": "/services/prod/DEFAULT_GROUP/payments", "overview": ""}
    async with replay_three_failures(registry) as cluster:
        for name, path in paths.items():
            await page.goto(f"{registry.url}/console{path}?namespace=prod")
            for width in (390, 1280):
                await page.set_viewport_size({"width": width, "height": 800})
                await page.screenshot(path=tmp_path / f"{name}-{locale}-{width}.png", full_page=True)
                assert await find_faults(page) == []
        await expect(page.locator(".failure")).to_have_count(3)
        await expect(page.locator(".suspects li")).to_have_count(2)
        await expect(page.locator("#caveats")).to_be_in_viewport(ratio=1)

        await roll_out_crashing_image(cluster, "mailer", is_registered=False)
        await expect(page.locator(".failure")).to_have_count(4)
        await expect(page.locator(".suspects li")).to_have_count(3)
