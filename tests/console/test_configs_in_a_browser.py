"""Editing configurations in a real browser, which normalizes line endings in forms."""

from rollbook.model.configs import make_config_key

APP = "/console/configs/public/DEFAULT_GROUP/app.txt"
ORIGINAL = "\ufeff\r\n a: <1> \r\nb: 1\n\n  \r\nc: ü\u2028"


def read(registry):
    return registry.server.configs.catalog.find_config(make_config_key("app.txt")).content.decode()


async def test_editing_preserves_untouched_lines_exactly(registry, page):
    await registry.request("PUT", "/configs/app.txt", data=ORIGINAL.encode())
    await page.goto(registry.url + APP)
    await page.get_by_role("link", name="Edit").click()
    await page.get_by_role("button", name="Review changes").last.click()
    await page.get_by_text("No changes to publish.").wait_for()

    text = page.get_by_label("Content", exact=True)
    await text.fill((await text.input_value()).replace("b: 1", "b: 2"))
    await page.get_by_role("button", name="Review changes").last.click()
    assert await page.locator(".diff .added").all_inner_texts() == ["+b: 2\n"]
    await page.get_by_role("button", name="Publish", exact=True).click()
    await page.get_by_text("Published app.txt.").wait_for()
    assert read(registry) == ORIGINAL.replace("b: 1", "b: 2")


async def test_open_page_shows_newly_published_content(registry, page):
    await registry.request("PUT", "/configs/app.txt", data=b"a: 1")
    await page.goto(registry.url + APP)
    await registry.request("PUT", "/configs/app.txt", data=b"a: 2")
    await page.locator("pre", has_text="a: 2").wait_for()
    await page.get_by_role("link", name="Compare with current").wait_for()


async def test_the_editor_indents_and_marks_a_syntax_error(registry, page):
    await registry.request("PUT", "/configs/app.json", data=b'{\n"a": 1\n}')
    await page.goto(registry.url + APP.replace("txt", "json") + "/edit")
    text = page.get_by_label("Content", exact=True)
    await text.focus()
    await page.keyboard.press("Control+Home")
    await page.keyboard.press("ArrowDown")
    await page.keyboard.press("Tab")
    assert await text.input_value() == '{\n  "a": 1\n}'
    await page.keyboard.type("?")
    await page.keyboard.press("Escape")
    await page.keyboard.press("Tab")
    assert not await text.evaluate("field => field === document.activeElement")

    await page.get_by_role("button", name="Review changes").last.click()
    assert await page.locator(".line-numbers mark").inner_text() == "2"
    await page.get_by_role("link", name="Go to error").click()
    assert await text.evaluate("field => field.selectionStart") == len("{\n  ")


async def test_all_findings_are_listed_and_a_byte_order_mark_can_be_removed(registry, page):
    await registry.request("PUT", "/configs/app.properties", data="\ufeffa=1\n".encode())
    await page.goto(registry.url + APP.replace("txt", "properties") + "/edit")
    await page.get_by_label("Content", exact=True).fill("a=1\n\u00a0b=2\na=3\n")
    await page.get_by_role("button", name="Review changes").last.click()
    await page.get_by_role("alert").filter(has_text="byte order mark").wait_for()
    assert await page.get_by_role("alert").count() == 3

    await page.get_by_label("Content", exact=True).fill("a=2\n")
    await page.get_by_label("Remove the byte order mark").check()
    await page.get_by_role("button", name="Review changes").last.click()
    await page.get_by_role("button", name="Publish", exact=True).click()
    await page.get_by_text("Published app.properties.").wait_for()
    assert await registry.text("/configs/app.properties") == "a=2\n"


async def test_secrets_are_revealed_and_hidden_again(registry, page):
    content = "# 数据库\npassword: hunter2\n\nport:\t1\n\n"
    await registry.request("PUT", "/configs/app.yaml", data=content.encode())
    await page.goto(registry.url + APP.replace("txt", "yaml"))
    assert "hunter2" not in await page.content()
    await page.get_by_role("link", name="Reveal secrets").click()
    await page.get_by_role("link", name="Hide secrets").wait_for()
    assert await page.locator(".listing").text_content() == content

    await registry.request("PUT", "/configs/app.yaml", data=b"password: hunter3")
    await page.locator(".listing", has_text="hunter3").wait_for()
    await page.get_by_role("link", name="Hide secrets").click()
    await page.get_by_role("link", name="Reveal secrets").wait_for()
    assert "hunter" not in await page.content()


async def test_the_editor_highlights_a_draft_and_publishes_the_real_secret(registry, page):
    original = "\ufeffpassword: hunter2\r\n\r\n名称: <b>\r\n"
    await registry.request("PUT", "/configs/app.yaml", data=original.encode())
    await page.goto(registry.url + APP.replace("txt", "yaml") + "/edit")
    await page.locator(".backdrop .name", has_text="名称").wait_for()
    text = page.get_by_label("Content", exact=True)
    await text.press("Control+End")
    await page.keyboard.type("port: 1\n")
    assert await page.locator(".backdrop").text_content() == await text.input_value()
    await page.locator(".backdrop .name", has_text="port").wait_for()
    assert await page.locator(".backdrop").bounding_box() == await text.bounding_box()

    await page.get_by_label("Change note").fill("Add the port")
    await page.get_by_role("button", name="Review changes").last.click()
    assert "hunter2" not in await page.locator(".diff").inner_text()
    await page.get_by_role("button", name="Reveal secrets").click()
    await page.locator(".diff", has_text="hunter2").wait_for()
    await page.get_by_role("button", name="Publish", exact=True).click()
    await page.locator("#config", has_text="Add the port").wait_for()
    config = registry.server.configs.catalog.find_config(make_config_key("app.yaml"))
    assert config.content.decode() == original + "port: 1\r\n"


async def test_copy_button_puts_the_command_on_the_clipboard(registry, browser):
    context = await browser.new_context(permissions=["clipboard-read", "clipboard-write"])
    page = await context.new_page()
    await registry.request("PUT", "/configs/app.txt", data=b"a: 1")
    await page.goto(registry.url + APP + "/delete")
    await page.get_by_role("button", name="Copy").click()
    await page.get_by_role("button", name="Copied").wait_for()
    assert (await page.evaluate("navigator.clipboard.readText()")).startswith("curl -X DELETE")


async def test_all_configurations_on_a_page_can_be_selected_and_deleted(registry, page):
    for name in ("a.txt", "b.txt"):
        await registry.request("PUT", f"/configs/{name}", data=b"a: 1")
    await page.goto(registry.url + "/console/configs")
    await page.get_by_role("button", name="Select all").click()
    await page.get_by_role("button", name="Delete").click()
    await page.get_by_role("button", name="Delete configurations").click()
    await page.get_by_text("Deleted 2 configurations.").wait_for()
    assert len(registry.server.configs.catalog) == 0


async def test_the_review_marks_changed_characters_and_explains_a_yaml_error(registry, page, tmp_path):
    content = "url: jdbc:mysql://db.shop.svc:3306/orders?timeout=3000\npassword: hunter2\nhosts: [a, b]\n"
    await registry.request("PUT", "/configs/app.yaml", data=content.encode())
    await page.goto(registry.url + APP.replace("txt", "yaml") + "/edit")
    changed = content.replace("3306", "3307").replace("3000", "5000").replace("r2", "r3").replace("]", "")
    await page.get_by_label("Content", exact=True).fill(changed)
    await page.get_by_role("button", name="Review changes").last.click()
    await page.get_by_text("invalid YAML: expected a comma or a closing ].").wait_for()
    assert await page.locator(".diff .removed mark").all_inner_texts() == ["6", "3", "]"]
    assert "hunter" not in await page.locator(".diff").inner_text()
    for scheme in ("light", "dark"):
        await page.emulate_media(color_scheme=scheme)
        await page.screenshot(path=tmp_path / f"diff-{scheme}.png")
        colors = await page.locator(".diff .added mark").first.evaluate(
            "mark => [mark, mark.closest('.added')].map(e => getComputedStyle(e).backgroundColor)"
        )
        assert colors[0] != colors[1]
