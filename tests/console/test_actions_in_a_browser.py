"""Logging in and making changes in a browser, including with only the keyboard."""

import functools
import random

from playwright.async_api import expect
from tests.support.registry.logins import CHEAP, start_with_users
from tests.support.timeouts import until

from rollbook.model import Entry
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT, make_user_identity
from rollbook_registry.auth.core.role_records import Grant, RoleRecord
from rollbook_registry.auth.password_verification import PasswordHasher
from rollbook_registry.naming.model.leases import http_lease_id

PASSWORD = "correct horse"


async def test_instance_can_be_taken_offline_with_the_keyboard(start, page):
    registry = await start(auth="users")
    logins = registry.server.logins
    logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
    await logins.users.create_user("root", PASSWORD, by=UNRESTRICTED_CLIENT, admin=True)

    action = "/console/services/public/DEFAULT_GROUP/orders/instances/10.0.0.7:5432:DEFAULT/offline"
    await page.goto(f"{registry.url}/console/register?service=orders")
    await expect(page.get_by_label("Username")).to_be_focused()
    await page.keyboard.type("root")
    await page.keyboard.press("Tab")
    await page.keyboard.type(PASSWORD)
    await page.keyboard.press("Enter")
    await page.get_by_label("Address", exact=True).fill("10.0.0.7")
    await page.get_by_label("Health check", exact=True).select_option("none")
    await page.get_by_label("Port", exact=True).fill("5432")
    await page.keyboard.press("Enter")
    await page.get_by_text("Instance registered.").wait_for()

    await page.goto(registry.url + action)
    await page.get_by_label("Reason").focus()
    await page.keyboard.type("<b>disk</b>")
    await page.locator("#command", has_text='{"reason":"<b>disk</b>"}').wait_for()
    await page.keyboard.press("Enter")
    await page.get_by_text("10.0.0.7:5432 is now offline in orders").wait_for()
    (override,) = registry.catalog.durable_records.overrides.values()
    assert (override.enabled, override.reason) == (False, "<b>disk</b>")


async def test_address_can_be_taken_offline_in_all_services(registry, page):
    registry.core.complete_initial_sync()
    for service in ("greeter", "providers:shop.Greeter::"):
        entry = Entry(service=service, ip="10.0.0.7", port=20880)
        registry.core.register_http_instance(http_lease_id(entry), entry)
    await page.goto(f"{registry.url}/console/services/public/DEFAULT_GROUP/greeter/instances/10.0.0.7:20880")
    for action, state in (("Take offline", "offline"), ("Bring online", "online")):
        await page.get_by_role("link", name=f"{action} in all services").click()
        await expect(page.get_by_role("link", name="providers:shop.Greeter::")).to_be_visible()
        await page.get_by_role("button", name=action).click()
        await expect(page.locator("#services").get_by_text(state, exact=True)).to_have_count(2)


async def test_console_cookie_is_http_only_same_site_and_path_scoped(registry, page):
    await page.goto(f"{registry.url}/console/new-namespace")
    cookies = await page.context.cookies()
    assert [cookie["name"] for cookie in cookies] == ["rollbook-form"]
    assert all(cookie["httpOnly"] and cookie["sameSite"] == "Strict" for cookie in cookies)
    assert all(cookie["path"] == "/console" for cookie in cookies)


async def test_a_read_only_user_sees_only_the_services_of_their_role(start, page):
    # The instances send no heartbeats, and must not expire during the test.
    registry = await start_with_users(
        functools.partial(start, service_roles=True, unhealthy_after=300.0, remove_after=600.0)
    )
    for namespace, service in (("dev", "orders"), ("prod", "payments")):
        entry = Entry(namespace=namespace, service=service, ip="10.0.0.7", port=80)
        registry.core.register_http_instance(http_lease_id(entry), entry)

    async def allow_reading(namespace):
        role = RoleRecord(users=("ann",), grants=(Grant(access="read", namespace=namespace, services=True),))
        await registry.server.roles.update_role(
            "team", lambda _: role, by=make_user_identity("root", admin=True)
        )

    await allow_reading("dev")
    # Without the periodic refresh, only a notification from the registry can update the page.
    await page.add_init_script("window.setInterval = () => 0")
    await page.goto(f"{registry.url}/console/services")
    await page.get_by_label("Username").fill("ann")
    await page.get_by_label("Password").fill(PASSWORD)
    await page.keyboard.press("Enter")
    await page.get_by_role("link", name="orders").wait_for()
    await expect(page.get_by_role("link", name="payments")).to_have_count(0)

    await until(lambda: registry.server.long_polls.count)
    await allow_reading("prod")
    await page.get_by_role("link", name="payments").wait_for()
    await expect(page.get_by_role("link", name="orders")).to_have_count(0)

    await page.goto(
        f"{registry.url}/console/services/prod/DEFAULT_GROUP/payments/instances/10.0.0.7:80/remove"
    )
    await expect(page.get_by_text("ann is not allowed to write service")).to_be_visible()
    await expect(page.locator("main")).not_to_contain_text("--service-roles")
