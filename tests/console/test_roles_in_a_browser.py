"""Editing the rows of a role's form in a browser."""

from playwright.async_api import expect
from tests.support.registry.logins import SECRET, start_with_users

from rollbook_registry.auth.core.role_records import ServiceGrant


async def test_enter_saves_a_role_instead_of_removing_its_first_row(start, page):
    registry = await start_with_users(start)
    await page.goto(f"{registry.url}/console/new-role")
    await page.get_by_label("Username").fill("root")
    await page.get_by_label("Password").fill(SECRET)
    await page.keyboard.press("Enter")
    await page.get_by_role("button", name="Add permission").click()
    row = page.get_by_role("group", name="Permission 1")
    await expect(row.get_by_label("Resource type")).to_be_focused()
    await row.get_by_label("Resource type").select_option("services")
    await row.get_by_label("Namespace").fill("shop")
    await page.get_by_label("Name", exact=True).fill("team")
    await page.keyboard.press("Enter")
    await page.get_by_text("Role created.").wait_for()
    role = registry.server.auth_records.roles["team"]
    assert role.service_grants == (ServiceGrant(access="read", namespace="shop"),)
