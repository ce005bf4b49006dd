"""Namespace titles, the topology diagram, the phone layout, and pinned buttons in a real browser."""

import pytest_asyncio
from playwright.async_api import expect
from tests.support.console import page_checks, shop_data
from tests.support.console.chromium import fill_with_samples, register

PHONE = {"width": 390, "height": 844}
DESKTOP = {"width": 1280, "height": 720}
UUID = "5f1c0a52-7d1e-4c0b-9a57-5c1d3e8f0a11"


@pytest_asyncio.fixture(loop_scope="session")
async def registry(start):
    return await start(**shop_data.SETTINGS)


async def test_a_namespace_can_be_found_and_selected_by_its_title(registry, page):
    await registry.request("PUT", f"/namespaces/{UUID}", json={"title": "Production"})
    await register(registry, "orders", namespace=UUID)
    await register(registry, "preview")
    await page.goto(f"{registry.url}/console/search?q=product")
    await page.locator("main").get_by_role("link", name="Production").click()
    await expect(page.locator("#switcher summary")).to_contain_text("Production")
    await page.goto(f"{registry.url}/console/services")
    await expect(page.locator("#services [data-label=Namespace]")).to_have_text(["Production"])


async def test_the_diagram_leads_from_callers_to_dependencies_and_shows_their_health(registry, page):
    await fill_with_samples(registry)
    await shop_data.connect_caller(registry, "gateway", ["web"])
    await shop_data.connect_caller(registry, "web", ["payments", "orders", "taxes"])
    shop_data.lose_service(registry, "taxes")
    await page.goto(f"{registry.url}/console/services/public/DEFAULT_GROUP/web")
    await expect(page.locator("#callers a")).to_have_text(["gateway"])
    await expect(page.locator("#dependencies a")).to_have_text(["taxes", "orders", "payments"])
    await expect(page.locator("#dependencies li")).to_contain_text(
        ["down", "4 of 5 healthy", "all 2 healthy"]
    )
    for viewport, axis in ((DESKTOP, "x"), (PHONE, "y")):
        await page.set_viewport_size(viewport)
        parts = await page.locator(".topology > div").all()
        callers, service, dependencies = [(await part.bounding_box())[axis] for part in parts]
        assert callers < service < dependencies
        assert await page_checks.find_faults(page) == []


async def test_the_header_and_filters_leave_most_of_a_phone_screen_to_the_list(registry, browser):
    await fill_with_samples(registry)
    await registry.request("PUT", "/configs/app.yaml", data=b"a: 1")
    page = await browser.new_page(viewport=PHONE, java_script_enabled=False)
    for path in ("services", "configs"):
        await page.goto(f"{registry.url}/console/{path}")
        assert (await page.locator("header").bounding_box())["height"] < 100
        assert (await page.locator("main section").bounding_box())["y"] < 0.36 * PHONE["height"]
        group = page.locator("[name=group]")
        await expect(group).to_be_hidden()
        await page.get_by_label("Filters").check()
        await group.fill("JAVA")
        await page.get_by_role("button", name="Apply").click()
        await page.wait_for_url("**/*group=JAVA*")
        await expect(group).to_be_visible()


async def test_review_and_bulk_buttons_stay_in_view(registry, page):
    for n in range(30):
        await registry.request("PUT", f"/configs/app-{n}.yaml", data=b"a: 1")
    for viewport in (DESKTOP, PHONE):
        await page.set_viewport_size(viewport)
        await page.goto(f"{registry.url}/console/configs")
        await expect(page.locator(".bulk")).not_to_be_in_viewport()
        await page.get_by_label("app-0.yaml", exact=True).check()
        for name in ("Copy to", "Export", "Delete"):
            await expect(page.get_by_role("button", name=name)).to_be_in_viewport(ratio=0.99)
        await page.goto(f"{registry.url}/console/configs/public/DEFAULT_GROUP/app-0.yaml/edit")
        await expect(page.get_by_role("button", name="Review changes").last).to_be_in_viewport(ratio=0.99)


async def test_edit_and_delete_have_different_colors(registry, page):
    await registry.request("PUT", "/configs/app.yaml", data=b"a: 1")
    await registry.request("PUT", "/namespaces/public", json={"title": "Shared"})
    for path in ("configs/public/DEFAULT_GROUP/app.yaml", "namespaces"):
        await page.goto(f"{registry.url}/console/{path}")
        edit, delete = (page.get_by_role("link", name=name, exact=True) for name in ("Edit", "Delete"))
        await expect(delete).not_to_have_css("color", await edit.evaluate("a => getComputedStyle(a).color"))
