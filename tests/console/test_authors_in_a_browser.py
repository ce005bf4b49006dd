"""The console shows who made a change."""

from playwright.async_api import expect
from tests.support.registry.logins import SECRET, start_with_users


async def test_an_open_page_shows_who_took_an_instance_offline(start, page):
    registry = await start_with_users(lambda **more: start(unhealthy_after=300, remove_after=600, **more))
    token = (await registry.server.logins.log_in("root", SECRET, peer="::1")).access_token
    await registry.request(
        "POST", "/services/orders/instances", json={"ip": "10.0.0.1", "port": 80}, token=token
    )
    await page.goto(f"{registry.url}/console/login")
    await page.fill("[name=username]", "root")
    await page.fill("[name=password]", SECRET)
    await page.press("[name=password]", "Enter")
    await expect(page.locator("main")).to_contain_text("registered")
    await registry.request("POST", "/services/orders/instances/10.0.0.1:80/offline", token=token)
    await registry.request("PUT", "/services/orders/settings", json={"protect_threshold": 0.5}, token=token)
    await expect(page.locator("main")).to_contain_text("10.0.0.1:80 taken offline by root")
    await expect(page.locator("main")).to_contain_text("orders settings changed by root")
    await page.get_by_role("link", name="10.0.0.1:80").first.click()
    await expect(page.locator(".verdict")).to_contain_text("because root took it offline")
