"""Finding, editing, comparing and rolling back realistic configurations, and using the editor's keys."""

import pytest
from playwright.async_api import expect
from tests.support.console.page_checks import find_faults
from tests.support.console.spring_configs import PASSWORD, PROD, TEST, fill_with_environments, make_yaml

from rollbook.model.configs import make_config_key

ORDERS = f"/console/configs/{PROD}/DEFAULT_GROUP/orders.yaml"
REVIEW = "button[value=review]:not(.skip)"


def read(registry):
    key = make_config_key("orders.yaml", namespace=PROD)
    return registry.server.configs.catalog.find_config(key).content.decode()


@pytest.mark.parametrize(
    ("locale", "compare", "history", "roll_back"),
    [("en", "Compare", "History", "Roll back"), ("zh-CN", "对比", "历史记录", "回滚")],
    ids=["English", "Chinese"],
)
async def test_a_day_of_work(registry, browser, tmp_path, locale, compare, history, roll_back):
    await fill_with_environments(registry)
    page = await browser.new_page(locale=locale)

    async def check(name):
        await page.screenshot(path=tmp_path / f"{name}.png")
        assert await find_faults(page) == []

    await page.goto(f"{registry.url}/console/search?q={PASSWORD[:6]}")
    assert await page.locator("main mark").all_inner_texts() == ["«••••••»"] * 4
    await page.goto(f"{registry.url}/console/search?q=spring.redis.host")
    assert await page.locator("main mark").all_inner_texts() == ["host"] * 4
    await check("search")
    await page.locator(f"main small a[href^='{ORDERS}#']").click()
    await expect(page.locator(":target")).to_contain_text("host: redis.shop.svc")
    await expect(page.locator(":target")).to_be_in_viewport()

    # Someone else changes the pool size while the host is being edited.
    await page.goto(f"{registry.url}{ORDERS}/edit")
    await page.locator("#text").fill(make_yaml().replace("redis.shop.svc", "cache.shop.svc"))
    other = make_yaml().replace("max-active: 8", "max-active: 9")
    await registry.request("PUT", f"/configs/orders.yaml?namespace={PROD}", data=other.encode())
    await page.locator(REVIEW).click()
    assert await page.locator(".diff .added").all_inner_texts() == ["+    host: cache.shop.svc\n"]
    await check("merge")
    await page.locator("button.primary").click()
    await page.wait_for_url(f"**{ORDERS}")
    assert read(registry) == other.replace("redis.shop.svc", "cache.shop.svc")
    await check("configuration")

    await page.get_by_role("link", name=history, exact=True).click()
    await expect(page.locator("#history tbody tr").first).to_be_in_viewport()
    await page.locator("#actions").get_by_role("link", name=compare).click()
    assert await page.locator(".diff .added").all_inner_texts() == ["+    host: cache.shop.svc\n"]
    await page.go_back()
    await page.locator("#actions").get_by_role("link", name=roll_back).click()
    await page.locator("main form button.primary").click()
    await page.wait_for_url(f"**{ORDERS}")
    assert read(registry) == other

    await page.goto(f"{registry.url}/console/configs/compare?from={TEST}&to={PROD}")
    assert await page.locator(".keys").last.locator("code").all_inner_texts() == [
        "spring.redis.timeout",
        "3s",
    ]
    await check("namespaces")
    await page.get_by_role("link", name="stock.yaml").click()
    assert await page.locator(".diff .removed, .diff .added").all_inner_texts() == ["+    timeout: 3s\n"]
    await expect(page.locator(".diff .range").first).to_contain_text("CRLF")
    await check("diff")

    await page.goto(f"{registry.url}/console/configs?namespace={TEST}")
    await page.locator("[name=config]").first.check()
    await page.locator("[name=to]").fill("prod")
    await page.locator("[formaction='/console/copy-configs']").click()
    await expect(page.locator("main")).to_contain_text(PROD)
    await check("title")


async def open_editor(registry, page, content, name="app.yaml"):
    await registry.request("PUT", f"/configs/{name}", data=content.encode())
    await page.goto(f"{registry.url}/console/configs/public/DEFAULT_GROUP/{name}/edit")
    await page.locator("#text").focus()
    return page.locator("#text")


@pytest.mark.parametrize(
    ("name", "before", "keys", "after"),
    [
        ("app.yaml", "a:\n«b: 1\n\nc: 2\n»d: 3\n", "Tab Tab", "a:\n    b: 1\n\n    c: 2\nd: 3\n"),
        ("app.yaml", "a:\n  «b»: 1\n", "Tab Tab Shift+Tab", "a:\n    b: 1\n"),
        ("app.yaml", "a:\n  b«: 1\n c:» 2\n", "Shift+Tab", "a:\nb: 1\nc: 2\n"),
        ("app.yaml", "a:\n  «»\nb: 1", "Shift+Tab", "a:\n\nb: 1"),
        ("app.yaml", "«»\na: 1", "Shift+Tab x", "x\na: 1"),
        ("app.yaml", "a:\n  b:«»", "Enter c", "a:\n  b:\n    c"),
        ("app.yaml", "a:\n  - id: 1«»", "Enter u", "a:\n  - id: 1\n    u"),
        ("app.json", '{\n\t"a": {«»\n}}', "Enter 1", '{\n\t"a": {\n\t\t1\n}}'),
        ("app.yaml", "a:\n  «b:\n    c: 中文»\n", "Control+/", "a:\n  # b:\n  #   c: 中文\n"),
        ("app.yaml", "a:\n  «b:\n    # c»\n", "Control+/ Control+/", "a:\n  b:\n    # c\n"),
        ("app.xml", "<a>\n  <b/>«»\n</a>", "Control+/", "<a>\n  <!-- <b/> -->\n</a>"),
        ("app.xml", "<a>\n  <!-- <b/> -->«»\n</a>", "Control+/", "<a>\n  <b/>\n</a>"),
        ("app.yaml", "«a: 1\nb: 2»\n", "Tab Control+z", "a: 1\nb: 2\n"),
    ],
)
async def test_keyboard_commands(registry, page, name, before, keys, after):
    text = await open_editor(registry, page, before.replace("«", "").replace("»", ""), name)
    selection = [before.index("«"), before.index("»") - 1]
    await text.evaluate("(field, range) => field.setSelectionRange(...range)", selection)
    for key in keys.split():
        await page.keyboard.press(key)
    assert await text.input_value() == after


async def test_enter_is_left_to_an_input_method(registry, page):
    text = await open_editor(registry, page, "a:\n  b: ")
    await page.keyboard.press("Control+End")
    session = await page.context.new_cdp_session(page)
    await session.send("Input.imeSetComposition", {"text": "zhong", "selectionStart": 5, "selectionEnd": 5})
    await session.send("Input.dispatchKeyEvent", {"type": "rawKeyDown", "key": "Enter"})
    await session.send("Input.insertText", {"text": "中"})
    assert await text.input_value() == "a:\n  b: 中"


async def test_leaving_asks_only_if_there_is_a_draft(registry, page):
    asked = []

    async def stay(dialog):
        asked.append(dialog.type)
        await dialog.dismiss()

    async def try_to_leave():
        async with page.expect_event("dialog"):
            await page.get_by_role("link", name="Cancel").click(no_wait_after=True)

    page.on("dialog", stay)
    text = await open_editor(registry, page, "a: 1")
    await page.keyboard.press("Control+End")
    await page.reload()
    await text.press("Control+End")
    await text.press("2")
    await try_to_leave()
    await page.locator(REVIEW).click()
    await try_to_leave()
    await page.get_by_role("button", name="Publish", exact=True).click()
    await page.get_by_text("Published app.yaml.").wait_for()
    assert asked == ["beforeunload"] * 2


@pytest.mark.parametrize(("step", "notice"), [("publish", "Published app.yaml"), ("propose", "Proposed")])
async def test_submitting_a_copy_from_another_namespace_never_asks(registry, page, step, notice):
    asked = []

    async def leave(dialog):
        asked.append(dialog.type)
        await dialog.accept()

    page.on("dialog", leave)
    await registry.request("PUT", "/configs/app.yaml", data=b"a: 1")
    await page.goto(f"{registry.url}/console/configs/shop/DEFAULT_GROUP/app.yaml/edit?from_namespace=public")
    await expect(page.get_by_text("Edit the draft (reveals secrets)")).to_be_visible()
    for button in (REVIEW, f"button[value={step}]"):
        async with page.expect_navigation():
            await page.locator(button).click()
    await expect(page.locator("main")).to_contain_text(notice)
    assert asked == []


async def test_a_search_neither_asks_nor_discards_a_draft(registry, page):
    text = await open_editor(registry, page, "a: 1")
    await text.fill("a: 2")
    await page.locator("#search").fill("app")
    async with page.context.expect_page():
        await page.keyboard.press("Enter")
    await expect(text).to_have_value("a: 2")
    await expect(page.locator("#connection")).to_be_hidden()


async def test_a_link_leads_to_an_error_far_down(registry, page):
    text = await open_editor(registry, page, make_yaml())
    broken = make_yaml().replace("    port: 6379", "\tport: 6379")
    await text.fill(broken)
    await page.locator(REVIEW).click()
    await page.get_by_role("link", name="Go to error").click()
    assert await text.evaluate("field => field.selectionStart") == broken.index("\t")
    await expect(page.locator(".line-numbers mark")).to_be_in_viewport()
