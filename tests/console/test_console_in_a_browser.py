"""The console in a real browser: live updates, keyboard use, disabled JavaScript, escaping, and scale."""

import asyncio

import pytest
import pytest_asyncio
from playwright.async_api import expect
from tests.support.console import page_checks, shop_data
from tests.support.console.chromium import fill_with_samples, register
from tests.support.registry.catalog import an_entry
from tests.support.registry.servers import starter

from rollbook_registry.naming.model.leases import http_lease_id

ORDERS = "/console/services/public/DEFAULT_GROUP/orders"

LONG_TIMEOUTS = {"unhealthy_after": 300.0, "remove_after": 600.0}
"""These tests send no heartbeats, so the timeouts must outlast them."""


@pytest_asyncio.fixture(loop_scope="session")
async def registry(start):
    return await start(**LONG_TIMEOUTS)


@pytest_asyncio.fixture(loop_scope="session")
async def push_only(registry, page):
    """Disable the periodic refresh, so that only a notification from the registry can update the page."""
    await page.add_init_script("window.setInterval = () => 0")


@pytest.mark.usefixtures("push_only")
async def test_a_change_is_pushed_to_the_page(registry, page):
    await fill_with_samples(registry)
    await page.goto(registry.url + ORDERS)
    await expect(page.locator("#instances tbody tr")).to_have_count(5)

    await register(registry, "orders", ip="10.0.0.77")
    await expect(page.get_by_text("10.0.0.77:8080").first).to_be_visible()


async def test_a_store_failure_appears_and_disappears_without_a_reload(registry, page, tmp_path):
    store = registry.server.record_store
    await page.goto(registry.url)
    moved = store.path.rename(tmp_path / "moved")
    persistent = {"ip": "10.0.0.1", "port": 8080, "ephemeral": False}
    assert (await registry.request("POST", "/services/db/instances", json=persistent))[0] == 503
    await register(registry, "orders")  # refreshes the page
    banner = page.get_by_text("The record store is failing")
    await expect(banner).to_be_visible()
    moved.rename(store.path)
    await expect(banner).to_be_hidden()


@pytest.mark.usefixtures("push_only")
async def test_live_update_preserves_focus_scroll_position_and_input(registry, page):
    await fill_with_samples(registry)
    await page.set_viewport_size({"width": 800, "height": 300})
    await page.goto(registry.url + ORDERS)
    link = page.get_by_role("link", name="10.0.0.3:8080").first
    await link.focus()
    before = await link.bounding_box()
    await page.locator("#search").evaluate("field => field.value = 'half a wo'")

    await register(registry, "orders", ip="10.0.0.1", port=8079)
    await expect(page.get_by_text("10.0.0.1:8079").first).to_be_attached()

    await expect(link).to_be_focused()
    assert (await link.bounding_box())["y"] == pytest.approx(before["y"], abs=2)
    assert await page.locator("#search").input_value() == "half a wo"


@pytest.mark.usefixtures("push_only")
async def test_removed_instance_is_shown_with_the_reason(registry, page):
    await fill_with_samples(registry)
    await page.goto(registry.url + ORDERS)

    await registry.request("DELETE", "/services/orders/instances/10.0.0.9:8080")
    missing = page.locator("#missing tbody tr")
    await expect(missing).to_contain_text("Deregistered")
    await expect(page.locator("#instances .verdict")).to_have_text("All 4 instances are healthy.")


async def test_page_reports_connection_loss_and_reconnection(tmp_path, browser):
    page = await browser.new_page()
    status = page.locator("#connection")
    async with starter(tmp_path) as start:
        registry = await start(**LONG_TIMEOUTS)
        await page.goto(registry.url)
        await expect(page.locator("#summary")).to_contain_text("No instances are registered yet.")
    await expect(status).to_contain_text("Connection to the registry lost at")
    async with starter(tmp_path) as start:
        registry = await start(**LONG_TIMEOUTS, http_port=registry.server.http_port)
        await register(registry, "orders")
        await expect(status).to_contain_text("Reconnected after")
        await expect(page.locator("#changes")).to_contain_text("orders")


async def test_page_reports_a_slow_response(registry, page):
    answer = asyncio.Event()

    async def answer_late(route):
        await answer.wait()
        await route.continue_()

    await page.goto(registry.url)
    await page.route(f"{registry.url}/", answer_late)
    await register(registry, "orders")
    await expect(page.locator("#connection")).to_have_text(
        "The registry is taking longer than usual to respond."
    )
    answer.set()
    await expect(page.locator("#changes")).to_contain_text("orders")
    await expect(page.locator("#connection")).to_be_hidden()


@pytest.mark.usefixtures("push_only")
async def test_page_shows_whether_subscribers_are_up_to_date(registry, page):
    await fill_with_samples(registry)
    await page.goto(registry.url + ORDERS)
    await expect(page.locator("#subscribers")).to_contain_text("No subscribers")

    client = await registry.client()
    await client.subscribe("orders")
    await register(registry, "orders", ip="10.0.0.77")
    await expect(page.locator("#subscribers")).to_contain_text("The only subscriber is up to date.")


async def test_slash_key_focuses_the_search_field(registry, page):
    await fill_with_samples(registry)
    await page.goto(registry.url)
    await page.keyboard.press("/")
    await page.keyboard.type("10.0.1.1:9000")
    await page.keyboard.press("Enter")
    await page.wait_for_url("**/console/search?id=*")
    await page.get_by_role("link", name="10.0.1.1:9000").click()
    await expect(page.locator("h1")).to_have_text("10.0.1.1:9000")


async def test_all_links_can_be_reached_by_keyboard(registry, page):
    await fill_with_samples(registry)
    await page.goto(f"{registry.url}/console/services")
    reached = set()
    for _ in range(30):
        await page.keyboard.press("Tab")
        reached.add(await page.evaluate("document.activeElement.textContent.trim()"))
    assert {"Skip to content", "Overview", "Apply", "mail", "orders", "payments", "search"} <= reached


async def test_reading_needs_no_javascript(registry, browser):
    await fill_with_samples(registry)
    context = await browser.new_context(java_script_enabled=False)
    page = await context.new_page()
    await page.goto(registry.url)
    await page.get_by_role("link", name="Services").click()
    await page.locator("[name=health]").select_option("Unhealthy or down")
    await page.get_by_role("button", name="Apply").click()
    await page.get_by_role("link", name="mail").click()
    await expect(page.locator("#instances")).to_contain_text("its health check is failing")
    await page.get_by_role("searchbox").fill("team=shop")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("link", name="10.0.0.2:8080")).to_be_visible()
    await context.close()


async def test_markup_in_names_and_metadata_is_escaped(registry, page):
    markup = "<img/src=x/onerror=document.title='pwned'>".replace("/", "&#47;")
    name = "\"'><script>document.title='pwned'<script>"
    await register(
        registry, name.replace("/", ""), metadata={"version": markup, "<b>": "{{7*7}}"}, alive=False
    )
    await page.goto(registry.url)
    await page.get_by_role("link", name=name).first.click()
    await expect(page.locator("h1")).to_have_text(name)
    await expect(page.locator("#instances")).to_contain_text(markup)
    await page.get_by_role("link", name="10.0.0.7:8080").first.click()
    await expect(page.locator("#metadata")).to_contain_text("{{7*7}}")
    assert "pwned" not in (await page.title()).partition(" · ")[0]
    assert await page.locator("main script, main img, main b").count() == 0


async def test_pages_pass_legibility_and_touch_target_checks(start, page):
    """Only a sample of pages is checked here. ``screenshots.py`` checks them all, which takes minutes."""
    registry = await start(**shop_data.SETTINGS)
    shop_data.fill_with_services(registry)
    for path in ("/", "/console/services", ORDERS, "/console/register", "/console/configs"):
        await page.goto(registry.url + path)
        for width, scheme in ((390, "light"), (390, "dark"), (1280, "dark"), (1280, "light")):
            await page.set_viewport_size({"width": width, "height": 800})
            await page.emulate_media(color_scheme=scheme)
            assert (path, width, scheme, await page_checks.find_faults(page)) == (path, width, scheme, [])


async def test_pages_stay_small_with_five_thousand_services(registry, page):
    catalog = registry.server.registry

    def register_many(c, now):
        for n in range(5000):
            entry = an_entry(service=f"service-{n:04}", ip=f"10.1.{n // 250}.{n % 250}", alive=n % 100 != 0)
            c.http_instances.register_http_instance(http_lease_id(entry), entry, term=0, now=now)

    catalog.apply(register_many)
    for path, text in (
        ("/", "50 services have no healthy instances."),
        ("/console/services", "service-0049"),
        ("/console/services?page=100", "service-4999"),
        ("/console/services?health=down&sort=changed", "service-4900"),
        ("/console/search?q=10.1.19.249", "service-4999"),
    ):
        await page.goto(registry.url + path, wait_until="domcontentloaded")
        await expect(page.locator("main")).to_contain_text(text)
        # Long lists are paginated, so the size of a page does not grow with the number of services.
        assert await page.locator("main tr, main li").count() < 500
