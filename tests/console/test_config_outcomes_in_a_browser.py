"""Tests that each configuration form either makes the change that it describes or reports that it did not."""

import pytest
from playwright.async_api import expect
from tests.console.test_safe_rollouts_in_a_browser import open_page_as
from tests.support.configs.zip_files import make_zip
from tests.support.console.config_reviews import APP, KEY, find_version, start_with_team
from tests.support.console.page_checks import find_faults

from rollbook_registry.configs.core.write_request import Author
from rollbook_registry.console.configs.bulk_changes import MAX_CHANGES


async def press(page, name):
    async with page.expect_navigation():
        await page.get_by_role("button", name=name, exact=True).last.click()


async def put(registry, path, text, **options):
    status, body, _ = await registry.request("PUT", f"/configs/{path}", data=text, **options)
    assert status in {200, 201}, body


async def test_new_recipients_replace_the_release_and_a_promotion_names_the_rest(registry, page):
    for path in ("", "/gray/tag_blue", "/gray/tag_red"):
        await put(registry, f"app.yaml{path}", f"a: {path}.")
    await page.goto(f"{registry.url}{APP}?variant=tag_blue")
    await page.get_by_role("link", name="Edit gray release").click()
    await page.get_by_label("IP addresses or tag").fill("green")
    await press(page, "Review changes")
    await expect(page.locator("main")).to_contain_text("Publishing this draft stops gray release tag_blue")
    await press(page, "Publish")
    await expect(page.locator("main > .note")).to_contain_text("Stopped gray release tag_blue.")
    assert find_version(registry, "tag_blue") is None

    await page.goto(f"{registry.url}{APP}/gray/tag_green/promote")
    await expect(page.locator(".note.warn")).to_contain_text("regular version: tag_red.")
    await press(page, "Promote")
    await expect(page.locator("main > .note")).to_contain_text("regular version: tag_red.")
    assert find_version(registry).content == b"a: /gray/tag_blue."


@pytest.mark.parametrize(("button", "variant"), [("Publish", "formal"), ("Propose", "proposal")])
async def test_an_edit_after_the_review_is_reported(registry, browser, button, variant):
    page = await browser.new_page()  # The page fixture does not allow responses with the status 409.
    await put(registry, "app.yaml", "a: 1")
    await page.goto(f"{registry.url}{APP}/edit")
    for text, pressed in (("a: 2", "Review changes"), ("a: 3", button)):
        await page.get_by_label("Content", exact=True).fill(text)
        await press(page, pressed)
    await expect(page.get_by_role("alert")).to_contain_text("Nothing has been published or proposed")
    await expect(page.get_by_role("alert")).to_be_in_viewport()
    assert (find_version(registry).content, find_version(registry, "proposal")) == (b"a: 1", None)
    await press(page, button)
    assert find_version(registry, variant).content == b"a: 3"


async def test_an_edit_after_the_preview_of_a_replacement_is_reported(registry, browser):
    page = await browser.new_page()
    await put(registry, "app.yaml", "a: old")
    await page.goto(f"{registry.url}/console/replace-configs?old=old")
    for text, pressed in (("new", "Review changes"), ("newer", "Publish selected")):
        await page.get_by_label("Replace with").fill(text)
        await press(page, pressed)
    await expect(page.get_by_role("alert")).to_contain_text("Nothing has been published")
    assert find_version(registry).content == b"a: old"
    await press(page, "Publish selected")
    assert find_version(registry).content == b"a: newer"


@pytest.mark.thorough
async def test_a_replacement_in_two_parts_is_undone_completely(registry, page):
    keys = [KEY._replace(data_id=f"{n}.yaml") for n in range(MAX_CHANGES + 30)]
    for key in keys:
        await registry.server.configs.writer.publish(key, b"a: old", author=Author("user:setup"))
    await page.goto(f"{registry.url}/console/replace-configs?old=old")
    await page.get_by_label("Replace with").fill("new")
    await press(page, "Review changes")
    for button, content in (("Publish selected", b"a: new"), ("Undo selected", b"a: old")):
        if button == "Undo selected":
            await page.get_by_role("link", name="Undo these changes").click()
        await press(page, button)
        await expect(page.locator("#outcomes h2")).to_have_text("Changed 100 of 130 configurations.")
        await expect(page.get_by_role("link", name="Continue with 30")).to_be_in_viewport()
        await page.get_by_role("link", name="Continue with 30").click()
        await press(page, button)
        await expect(page.locator("#outcomes h2")).to_be_in_viewport()
        await expect(page.locator("#outcomes h2")).to_have_text("Changed 130 of 130 configurations.")
        await expect(page.locator(".note.warn")).to_have_count(0)
        assert {find_version(registry, key=key).content for key in keys} == {content}


async def test_a_proposed_copy_keeps_its_attributes(start, browser):
    registry = await start_with_team(start)
    path = "orders?namespace=test&type=yaml&description=Orders&tags=a,b&app=shop"
    await put(registry, path, "a: 1", token=registry.root)
    grants = [{"access": "propose", "namespace": "*"}]
    await registry.request(
        "PUT", "/roles/ann", json={"users": ["ann"], "grants": grants}, token=registry.root
    )
    ann, bob = [await open_page_as(browser, registry, name) for name in ("ann", "bob")]
    await ann.goto(f"{registry.url}/console/configs/compare?from=test&to=public")
    await ann.get_by_role("link", name="Copy to public").click()
    await press(ann, "Review changes")
    await press(ann, "Propose")
    await bob.goto(ann.url)
    await expect(bob.locator(".pairs dd")).to_have_text(["yaml", "Orders", "a, b", "shop"])
    await press(bob, "Publish")
    record = find_version(registry, key=KEY._replace(data_id="orders")).record
    assert (record.type, record.description, record.tags, record.app) == (
        "yaml",
        "Orders",
        ("a", "b"),
        "shop",
    )


async def test_a_comparison_shows_different_attributes_and_can_carry_them_over(registry, page):
    await put(registry, "orders?namespace=test&type=yaml&description=Orders", "a: 1")
    await put(registry, "orders", "a: 1")
    comparison = f"{registry.url}/console/configs/compare?from=test&to=public"
    await page.goto(comparison)
    await expect(page.locator(".verdict")).to_have_text("The namespaces have different configurations.")
    await expect(page.locator(".compared")).to_contain_text('type: "text" → "yaml"')
    assert not await find_faults(page)
    await page.get_by_role("link", name="View diff").click()
    await expect(page.locator("main")).to_contain_text('description: "" → "Orders"')
    await page.get_by_role("link", name="Replace the entire content").click()
    await press(page, "Review changes")
    async with page.expect_navigation():
        await press(page, "Publish")
    await page.goto(comparison)
    await expect(page.locator(".verdict")).to_have_text("The namespaces have identical configurations.")


async def test_an_import_without_permission_names_no_configuration(start, browser):
    registry = await start_with_team(start)
    eve = await open_page_as(browser, registry, "eve")
    await eve.goto(f"{registry.url}/console/import-configs")
    archive = {"name": "a.zip", "mimeType": "application/zip", "buffer": make_zip({"G/a.yaml": "a: 1"})}
    await eve.get_by_label("Zip file").set_input_files(archive)
    await press(eve, "Review changes")
    await expect(eve.locator("main")).to_contain_text("not allowed to write any configuration")
