"""Releasing from test to production key by key, and replacing a password in the results of a search."""

import pytest
from playwright.async_api import expect
from tests.support.console.page_checks import find_faults
from tests.support.console.spring_configs import PASSWORD, PROD, TEST, fill_with_environments, make_yaml

from rollbook.model.configs import make_config_key

BILLING = (
    "        - id: billing\n          uri: lb://billing  # 新服务\n"
    "          predicates:\n            - Path=/billing/**\n"
)
LAST_ROUTE = "        # 第 39 条路由\n"
RULES = '[\n  {\n    "resource": "/orders",\n    "count": %d\n  }\n]\n'


def read(registry, name="orders.yaml"):
    key = make_config_key(name, namespace=PROD)
    return registry.server.configs.catalog.find_config(key).content.decode()


@pytest.mark.parametrize(
    ("locale", "promote", "replace", "searching"),
    [("en", "Promote to prod…", "Replace…", "Searching…"), ("zh-CN", "同步到 prod…", "替换…", "正在搜索…")],
    ids=["English", "Chinese"],
)
async def test_a_release_and_a_rotation(registry, browser, tmp_path, locale, promote, replace, searching):
    await fill_with_environments(registry)
    released = (
        make_yaml().replace("max-active: 8", "max-active: 32").replace(LAST_ROUTE, BILLING + LAST_ROUTE)
    )
    tested = released.replace("redis.shop.svc", "redis.test.svc").replace(PASSWORD, "Test#1")
    for name, in_test, in_prod in (
        ("orders.yaml", tested.replace("\n", "\r\n"), make_yaml()),
        ("rules.json", RULES % 500, RULES % 100),
        ("seata.properties", "store.mode=db\nstore.db.password=Test#1\n", f"store.db.password={PASSWORD}\n"),
        ("unfinished.yaml", "name: @project.name@\n", "name: shop\n"),
    ):
        for namespace, content in ((TEST, in_test), (PROD, in_prod)):
            await registry.request("PUT", f"/configs/{name}?namespace={namespace}", data=content.encode())
    page = await browser.new_page(locale=locale)
    urls = []
    page.on("request", lambda request: urls.append(request.url))

    async def check(name):
        for width in (390, 1280):
            await page.set_viewport_size({"width": width, "height": 800})
            await page.screenshot(path=tmp_path / f"{name}-{width}.png", full_page=True)
            assert await find_faults(page) == []

    await page.goto(f"{registry.url}/console/configs/compare?from={TEST}&to={PROD}")
    await expect(page.locator(".keys").first).to_contain_text("spring.cloud.gateway.routes[id=billing]")
    await expect(page.locator("main")).not_to_contain_text("Test#1")
    await check("namespaces")
    await page.get_by_role("link", name=promote).first.click()
    await expect(page.locator("[name=take]")).to_have_count(4)
    await expect(page.locator("[name=take]:checked")).to_have_count(0)
    await page.get_by_label("id=billing").check()
    await page.get_by_label("max-active").check()
    await check("choice")
    await page.locator("#promote button.primary").click()
    await expect(page.locator(".diff .added")).to_have_count(5)
    await expect(page.locator("#text")).to_be_hidden()
    await check("review")
    await page.locator("#draft summary").click()
    await expect(page.locator("#text")).to_be_visible()
    await page.locator("button[value=publish]").click()
    await page.wait_for_url("**/orders.yaml")
    assert read(registry) == released

    # The message appears when the form is submitted, so read it before the results replace the page.
    await page.locator("#search").fill(PASSWORD)
    async with page.expect_navigation():
        submit = "() => { search.form.requestSubmit(); return connection.hidden || connection.textContent; }"
        assert await page.evaluate(submit) == searching
    await page.get_by_role("link", name=replace).click()
    await page.locator("[name=new]").fill("Spring-Rain43")
    await page.locator("select[name=namespace]").select_option(PROD)
    await page.locator("[name=new]").press("Enter")
    await expect(page.locator(".changes :checked")).to_have_count(3)
    await page.get_by_label("stock.yaml").uncheck()
    await page.locator("#note").fill("Rotate the password")
    await check("replace")
    await page.locator("button[value=publish]").click()
    await expect(page.locator("#outcomes .state.good")).to_have_count(2)
    await check("outcomes")
    assert not [url for url in urls if PASSWORD[:6] in url]
    assert read(registry) == released.replace(PASSWORD, "Spring-Rain43")
    assert read(registry, "stock.yaml") == make_yaml("stock")
