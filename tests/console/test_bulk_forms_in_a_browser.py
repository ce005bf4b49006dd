"""Selecting many configurations with the keyboard and with the buttons for all and none."""

import pytest
from playwright.async_api import expect
from tests.support.console.incident import put
from tests.support.console.page_checks import find_faults

from rollbook_common.configs.archive import ConfigArchive
from rollbook_registry.console.configs.pages import CONFIGS_PER_PAGE


async def press(page, name):
    await page.get_by_role("button", name=name, exact=True).click()


async def test_pressing_enter_keeps_the_exclusions_of_a_replacement(registry, page):
    for name in ("a.yml", "b.yml"):
        await put(registry, name, "host: old")
    await page.goto(f"{registry.url}/console/replace-configs?old=old")
    await page.get_by_label("Replace with").fill("new")
    await page.keyboard.press("Enter")
    await page.get_by_label("b.yml").uncheck()
    await page.get_by_label("Change note").fill("Move")
    async with page.expect_navigation():
        await page.keyboard.press("Enter")
    await expect(page.get_by_label("a.yml")).to_be_checked()
    await expect(page.get_by_label("b.yml")).not_to_be_checked()
    await press(page, "Publish selected")
    await page.get_by_role("link", name="Undo these changes").click()
    await press(page, "Undo selected")
    await expect(page.locator("#outcomes")).to_contain_text("Changed 1 of 1 configuration")


@pytest.mark.parametrize(
    "path",
    [
        "configs",
        "replace-configs?old=old",
        "undo-configs?config=prod/DEFAULT_GROUP/a.yml&version=1",
        "copy-configs?config=prod/DEFAULT_GROUP/a.yml&config=prod/DEFAULT_GROUP/b.yml&to=test",
    ],
)
async def test_all_or_none_can_be_selected(registry, page, path):
    for name in ("a.yml", "b.yml"):
        await put(registry, name, "host: old", "note=Import")
    await page.goto(f"{registry.url}/console/{path}")
    if "replace" in path:
        await press(page, "Review changes")
    for button, count in (("Select all", 2), ("Select none", 0)):
        await press(page, button)
        await expect(page.locator("main section input:checked")).to_have_count(count)
    if "undo" in path:
        await expect(page.locator("#undo")).to_have_text("Undo selected")
    assert not await find_faults(page)


async def test_a_page_of_long_names_can_be_exported_copied_and_deleted(registry, page):
    for number in range(CONFIGS_PER_PAGE):
        await put(registry, f"{number}{'订单' * 20}{'x' * 200}.yml", "a: 1")
    await page.goto(f"{registry.url}/console/configs?namespace=prod")
    await press(page, "Select all")
    async with page.expect_download() as download:
        await press(page, "Export")
    assert len(ConfigArchive((await (await download.value).path()).read_bytes()).configs) == CONFIGS_PER_PAGE
    await page.get_by_label("Target namespace").fill("test")
    await page.keyboard.press("Enter")
    await press(page, "Publish selected")
    await page.get_by_text("Published 40 configurations to test.").wait_for()
    await press(page, "Select all")
    await press(page, "Delete")
    await press(page, "Delete configurations")
    await page.get_by_text("Deleted 40 configurations.").wait_for()
    assert len(registry.server.configs.catalog) == CONFIGS_PER_PAGE


async def test_a_bad_selection_returns_to_the_list(registry, browser):
    page = await browser.new_page()  # The page fixture does not allow responses with the status 400.
    for name in ("a.yml", "b.yml", "other.txt"):
        await put(registry, name, "a: 1")
    for button in ("Export", "Delete", "Copy to"):
        await page.goto(f"{registry.url}/console/configs?namespace=prod&q=yml")
        await press(page, button)
        await expect(page.get_by_role("alert")).to_contain_text("at least one configuration")
    await page.get_by_label("b.yml").check()
    await page.get_by_label("Target namespace").fill("no good")
    await press(page, "Copy to")
    await expect(page.get_by_role("alert")).to_contain_text("no good")
    await expect(page.get_by_label("Target namespace")).to_have_value("no good")
    await expect(page.get_by_label("b.yml")).to_be_checked()
    await expect(page.locator("[name=config]")).to_have_count(2)
