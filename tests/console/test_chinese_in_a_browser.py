"""Live updates, scripts, and the language switcher in a browser that prefers Chinese."""

from playwright.async_api import expect
from tests.support.console.chromium import register
from tests.support.registry.servers import starter


async def test_live_updates_and_scripts_use_the_chosen_language(tmp_path, browser):
    page = await browser.new_page(locale="zh-CN")
    async with starter(tmp_path) as start:
        registry = await start(unhealthy_after=300.0, remove_after=600.0)
        await page.goto(registry.url)
        await register(registry, "orders")
        await expect(page.locator("h1")).to_contain_text("所有实例均健康。")

        await page.request.get(f"{registry.url}/console/language?to=en")  # as another tab would
        await register(registry, "payments")
        await page.get_by_role("link", name="简体中文").click()
        await expect(page.locator("h1")).to_contain_text("所有实例均健康。")
        await page.wait_for_load_state()
    await expect(page.locator("#connection")).to_contain_text("与注册中心的连接已于")


async def test_a_form_shows_the_accepted_values_in_chinese(tmp_path, registry, browser):
    page = await browser.new_page(locale="zh-CN")
    await page.goto(f"{registry.url}/console/services/public/DEFAULT_GROUP/orders/settings")
    await page.locator("[name=protect_threshold]").fill("2")
    await page.locator("main form button.primary").click()
    await expect(page.get_by_role("alert")).to_contain_text("介于 0 和 1 之间的数字")
    await page.screenshot(path=tmp_path / "form-error.png")
