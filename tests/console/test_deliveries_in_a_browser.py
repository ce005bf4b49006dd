"""The console shows whether a configuration has reached the applications."""

from tests.support.sidecar.config_delivery import running_application, running_sidecar, wait_for_states


async def test_an_open_page_shows_a_failed_reload_and_the_recovery(registry, page, tmp_path):
    await registry.request("PUT", "/configs/app.yaml", data=b"a: 1")
    async with (
        running_application() as application,
        running_sidecar(registry.address, tmp_path / "files", application),
    ):
        await wait_for_states(registry, "delivered")
        await page.goto(f"{registry.url}/console/configs/public/DEFAULT_GROUP/app.yaml")
        await page.get_by_text("1 of 1 client is up to date.").wait_for()

        application.status = 500
        await registry.request("PUT", "/configs/app.yaml", data=b"a: 2")
        await page.get_by_role("row").filter(has_text="reload failed").get_by_text("status 500").wait_for()
        await page.get_by_text("0 of 1 client is up to date.").wait_for()
        await page.goto(f"{registry.url}/console")
        await page.locator("#undelivered li").filter(has_text="status 500").get_by_role("link").click()

        application.status = 204
        await registry.request("PUT", "/configs/app.yaml", data=b"a: 3")
        await page.get_by_text("1 of 1 client is up to date.").wait_for()
