"""Takes screenshots of every console page, and reports legibility and touch target problems.

PYTHONPATH=. .venv/bin/python tests/console/screenshots.py DIRECTORY [NAME-SUBSTRING ...]
"""

import asyncio
import base64
import contextlib
import itertools
import logging
import sys
import tempfile
from collections import defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

import structlog
from playwright.async_api import Page
from tests.support.console import chromium, page_checks, shop_data
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.registry.logins import SECRET
from tests.support.registry.replicas import replicas
from tests.support.registry.servers import starter

from rollbook_registry.auth.api_server_client import ApiServerClient

SIZES = {"wide": {"width": 1280, "height": 800}, "narrow": {"width": 390, "height": 844}}
SCHEMES = ("light", "dark")

SHEET_COLUMNS = {"wide": 3, "narrow": 6}
SHEET_WIDTH = 1600
SHEET_PICTURES = 18

SERVICES = "/console/services/public/DEFAULT_GROUP"
CONFIGS = "/console/configs/public/DEFAULT_GROUP"
POSTGRES = f"{SERVICES}/postgres/instances"


async def send_form(page: Page) -> None:
    await page.locator("main form button.primary, main form button.danger").first.click()


async def submit_invalid_address(page: Page) -> None:
    await page.get_by_label("Address", exact=True).fill("10.0.0.300:80")
    await page.get_by_label("Port", exact=True).fill("80")
    await send_form(page)


async def submit_wrong_password(page: Page) -> None:
    await page.get_by_label("Username").fill("ann")
    await page.get_by_label("Password").fill("wrong")
    await page.get_by_role("button", name="Log in", exact=True).click()


async def change_text(page: Page) -> None:
    text = page.get_by_label("Content", exact=True)
    await text.fill((await text.input_value()).replace("EUR", "SEK").replace("retries: 5", "retries: [5"))
    await page.get_by_role("button", name="Review changes").last.click()


async def select_percentage(page: Page) -> None:
    await page.locator("[name=percent]").fill("10")
    await page.get_by_role("button", name="Review changes").last.click()


async def choose_archive(page: Page) -> None:
    archive = await page.request.get(
        f"{page.url.partition('/console')[0]}/console/configs/export?namespace=staging"
    )
    await page.locator("[type=file]").set_input_files(
        {"name": "staging.zip", "mimeType": "application/zip", "buffer": await archive.body()}
    )
    await page.locator("main form button").first.click()


async def open_first_instance(page: Page) -> None:
    await page.locator("#instances tbody a").first.click()
    await page.locator("#publishers").wait_for()


async def open_first_client(page: Page) -> None:
    await page.locator("#subscribers li a").first.click()
    await page.wait_for_url("**/console/clients/**")


async def choose_configs(page: Page) -> None:
    await page.get_by_label("gateway.json", exact=True).first.check()
    await page.get_by_label("orders.yaml", exact=True).first.check()


async def copy_configs(page: Page) -> None:
    await choose_configs(page)
    await page.get_by_label("Target namespace").fill("staging")
    await page.get_by_role("button", name="Copy to").click()


async def delete_configs(page: Page) -> None:
    await choose_configs(page)
    await page.locator("main").get_by_role("button", name="Delete").click()


async def open_switcher(page: Page) -> None:
    await page.locator("#switcher summary").click()


async def focus_by_keyboard(page: Page) -> None:
    for _ in range(12):
        await page.keyboard.press("Tab")


class Shot(NamedTuple):
    """A screenshot to take.

    ``viewer`` is the user to log in as, or empty for anonymous access. ``act`` prepares the page.
    """

    name: str
    path: str
    viewer: str = "root"
    act: Callable[[Page], Awaitable[None]] | None = None


SHOP = (
    Shot("overview", "/"),
    Shot("overview-anonymous", "/", ""),
    Shot("overview-switcher", "/console?namespace=staging", "ann", open_switcher),
    Shot("timeline", "/console/timeline"),
    Shot("config-replace", "/console/replace-configs?old=postgres"),
    Shot("services", "/console/services"),
    Shot("services-focus", "/console/services", "root", focus_by_keyboard),
    Shot("services-unhealthy", "/console/services?health=unhealthy&sort=unhealthy"),
    Shot("services-nothing-fits", "/console/services?q=nothing"),
    Shot("service", f"{SERVICES}/orders"),
    Shot("service-down", f"{SERVICES}/invoices-pdf"),
    Shot("service-down-dismiss", f"{SERVICES}/invoices-pdf/dismiss"),
    Shot("service-dips", f"{SERVICES}/thumbnails"),
    Shot("service-odd-names", f"{SERVICES}/%3Cb%3Epromo%26amp%3B%3Cb%3E"),
    Shot("service-long-name", f"/console/services/public/DUBBO_GROUP/{shop_data.LONG_NAME}"),
    Shot("service-hosts", f"{SERVICES}/search"),
    Shot("service-records", f"{SERVICES}/postgres"),
    Shot("service-unknown", f"{SERVICES}/Orderz"),
    Shot("service-settings", f"{SERVICES}/orders/settings"),
    Shot("service-split", f"{SERVICES}/orders/settings/split"),
    Shot("service-topology", f"{SERVICES}/storefront"),
    Shot("service-new", "/console/new-service"),
    Shot("nodes", "/console/nodes"),
    Shot("node", "/console/nodes/gke-pool-2"),
    Shot("client", f"{SERVICES}/orders", "root", open_first_client),
    Shot("instance", f"{POSTGRES}/10.40.0.3:5432:DEFAULT"),
    Shot("instance-pod", f"{SERVICES}/orders", "root", open_first_instance),
    Shot("instance-removed", f"{SERVICES}/invoices-pdf/instances/10.30.2.1:8080:DEFAULT"),
    Shot("instance-unknown", f"{POSTGRES}/10.40.0.9:5432:DEFAULT"),
    Shot("instance-offline", f"{POSTGRES}/10.40.0.1:5432:DEFAULT/offline"),
    Shot("instance-online", f"{POSTGRES}/10.40.0.3:5432:DEFAULT/online"),
    Shot("instance-offline-all", f"{POSTGRES}/10.40.0.3:5432:DEFAULT/offline/all"),
    Shot("instance-online-all", f"{POSTGRES}/10.40.0.3:5432:DEFAULT/online/all"),
    Shot("instance-override", f"{POSTGRES}/10.40.0.2:5432:DEFAULT/override"),
    Shot("instance-override-delete", f"{POSTGRES}/10.40.0.2:5432:DEFAULT/override/delete"),
    Shot("instance-remove", f"{POSTGRES}/10.40.0.1:5432:DEFAULT/remove"),
    Shot("instance-register", "/console/register?service=postgres"),
    Shot("instance-register-wrong", "/console/register?service=postgres", "root", submit_invalid_address),
    Shot("instance-register-anonymous", "/console/register", ""),
    Shot("search", "/console/search?q=orders"),
    Shot("search-removed", "/console/search?q=10.30.2"),
    Shot("search-namespace", "/console/search?q=staging"),
    Shot("search-empty", "/console/search"),
    Shot("search-nothing", "/console/search?q=nothing+has+this"),
    Shot("configs", "/console/configs"),
    Shot("configs-selected", "/console/configs", "root", choose_configs),
    Shot("configs-copy", "/console/configs", "root", copy_configs),
    Shot("configs-delete", "/console/configs", "root", delete_configs),
    Shot("configs-anonymous", "/console/configs", ""),
    Shot("config", f"{CONFIGS}/orders.yaml"),
    Shot("config-reader", f"{CONFIGS}/orders.yaml", "ann"),
    Shot("config-long-lines", f"{CONFIGS}/motd.txt"),
    Shot("config-secret", f"{CONFIGS}/database.yaml"),
    Shot("config-secret-revealed", f"{CONFIGS}/database.yaml?reveal=1"),
    Shot("config-gray", f"{CONFIGS}/orders.yaml?variant=beta"),
    Shot("config-deleted", f"{CONFIGS}/retired.yaml"),
    Shot("config-edit", f"{CONFIGS}/orders.yaml/edit"),
    Shot("config-review", f"{CONFIGS}/orders.yaml/edit", "root", change_text),
    Shot("config-percentage", f"{CONFIGS}/orders.yaml/edit?to=beta", "root", select_percentage),
    Shot("config-with-proposal", f"{CONFIGS}/search.toml"),
    Shot("config-proposal", f"{CONFIGS}/search.toml/proposal"),
    Shot("config-earlier-version", f"{CONFIGS}/orders.yaml?version=1"),
    Shot("config-diff", f"{CONFIGS}/orders.yaml/diff"),
    Shot("config-delete", f"{CONFIGS}/orders.yaml/delete"),
    Shot("config-bring-back", f"{CONFIGS}/orders.yaml/history/1"),
    Shot("config-promote", f"{CONFIGS}/orders.yaml/gray/beta/promote"),
    Shot("config-end-gray", f"{CONFIGS}/orders.yaml/gray/beta/end"),
    Shot("config-new", "/console/new-config"),
    Shot("configs-compare", "/console/configs/compare?from=staging&to=public"),
    Shot("configs-import", "/console/import-configs"),
    Shot("configs-import-review", "/console/import-configs?namespace=public", "root", choose_archive),
    Shot("namespaces", "/console/namespaces"),
    Shot("namespace-edit", "/console/namespaces/staging"),
    Shot("namespace-delete", "/console/namespaces/staging/delete"),
    Shot("namespace-new", "/console/new-namespace"),
    Shot("users", "/console/users"),
    Shot("user-edit", "/console/users/ann"),
    Shot("user-password", "/console/users/ann/password"),
    Shot("user-delete", "/console/users/ann/delete"),
    Shot("user-new", "/console/new-user"),
    Shot("user-new-forbidden", "/console/new-user", "ann"),
    Shot("roles", "/console/roles"),
    Shot("role-edit", "/console/roles/team-checkout"),
    Shot("role-delete", "/console/roles/team-checkout/delete"),
    Shot("role-new", "/console/new-role"),
    Shot("account", "/console/account"),
    Shot("account-user", "/console/account", "ann"),
    Shot("login", "/console/login", ""),
    Shot("login-wrong", "/console/login", "", submit_wrong_password),
    Shot("error-not-found", "/console/nothing-is-here"),
    Shot("error-bad-value", "/console/services?health=fine"),
)

EMPTY = (
    Shot("empty-overview", "/", ""),
    Shot("empty-services", "/console/services", ""),
    Shot("empty-configs", "/console/configs", ""),
    Shot("empty-compare", "/console/configs/compare", ""),
    Shot("empty-namespaces", "/console/namespaces", ""),
    Shot("empty-users", "/console/users", ""),
    Shot("empty-roles", "/console/roles", ""),
    Shot("empty-account", "/console/account", ""),
)

WITHOUT_USERS = (Shot("login-first-administrator", "/console/login", ""),)

REPLICATED = (
    Shot("replicas-overview", "/", ""),
    Shot("replicas-service", f"{SERVICES}/orders", ""),
)


@contextlib.asynccontextmanager
async def run_registries(directory: Path):
    """Yield four registries with their screenshots: populated, empty, without users, and replicated."""
    key = Key("k1")
    api_server = ApiServer(key)
    async with api_server.server, starter(directory) as start, replicas(directory, 3) as cluster:
        api = ApiServerClient(api_server.url, ssl_context=None, token="own")
        accounts = {"auth": "kubernetes", "nacos_auth": True, "administrator_accounts": ("ops/admin",)}
        shop = await start(api, data_dir=directory / "shop", **accounts, **shop_data.SETTINGS)
        token = key.token(account="ops/admin", uid="")
        shop_data.fill_with_services(shop)
        await shop_data.fill_with_records(shop, token)
        await shop_data.fill_with_configs(shop, token)
        shop_data.fill_with_outage(shop)
        await shop_data.follow_as_clients(shop, token)
        await shop_data.break_a_service(shop, token)
        replica, peer = await cluster.ready(0, 1)  # the third replica stays down
        client = await peer.client()
        await client.subscribe("orders")
        yield (
            (shop, SHOP),
            (await start(data_dir=directory / "empty"), EMPTY),
            (await start(data_dir=directory / "users", auth="users"), WITHOUT_USERS),
            (replica, REPLICATED),
        )


async def log_in(context, url: str, viewer: str) -> None:
    page = await context.new_page()
    await page.goto(f"{url}/console/login")
    await page.get_by_label("Username").fill(viewer)
    await page.get_by_label("Password").fill(SECRET)
    await page.get_by_role("button", name="Log in", exact=True).click()
    await page.get_by_role("link", name=viewer, exact=True).wait_for()
    await page.close()


async def take_screenshots(browser, registry, shots, directory: Path) -> dict[str, list[str]]:
    """Take the screenshots, and return a mapping from each problem found to the files that show it."""
    contexts = {}
    faults = defaultdict(list)
    for shot in shots:
        if shot.viewer not in contexts:
            context = contexts[shot.viewer] = await browser.new_context(reduced_motion="reduce")
            if shot.viewer:
                await log_in(context, registry.url, shot.viewer)
        page = await contexts[shot.viewer].new_page()
        await page.goto(registry.url + shot.path)
        if shot.act is not None:
            await shot.act(page)
            await page.wait_for_load_state()
        for size, viewport in SIZES.items():
            await page.set_viewport_size(viewport)
            for scheme in SCHEMES:
                await page.emulate_media(color_scheme=scheme)
                picture = f"{scheme}-{size}/{shot.name}.png"
                await page.screenshot(path=directory / picture, full_page=True)
                for fault in await page_checks.find_faults(page):
                    faults[fault].append(picture)
        await contexts[shot.viewer].clear_cookies(name="rollbook-namespace")
        await page.close()
    for context in contexts.values():
        await context.close()
    return faults


async def save_contact_sheets(browser, directory: Path) -> None:
    for scheme, size in itertools.product(SCHEMES, SIZES):
        look = f"{scheme}-{size}"
        pictures = sorted((directory / look).glob("*.png"))
        columns = SHEET_COLUMNS[size]
        page = await browser.new_page(viewport={"width": SHEET_WIDTH, "height": 800})
        for number, first in enumerate(range(0, len(pictures), SHEET_PICTURES), 1):
            figures = "".join(
                f"<figure><figcaption>{path.stem}</figcaption>"
                f"<img src='data:image/png;base64,{base64.b64encode(path.read_bytes()).decode()}'></figure>"
                for path in pictures[first : first + SHEET_PICTURES]
            )
            await page.set_content(
                f"<!DOCTYPE html><style>body {{ font: 13px sans-serif; margin: 8px; columns: {columns} }}"
                "figure { margin: 0 0 8px; break-inside: avoid } img { width: 100%; display: block }</style>"
                + figures
            )
            await page.screenshot(path=directory / f"{look}-{number}.png", full_page=True)
        await page.close()


async def main(directory: Path, wanted: list[str]) -> bool:
    """Take the selected screenshots, and return whether all pages passed the checks."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with tempfile.TemporaryDirectory() as data:
        async with run_registries(Path(data)) as registries, chromium.browser() as browser:
            faults = {}
            for registry, shots in registries:
                chosen = [shot for shot in shots if not wanted or any(part in shot.name for part in wanted)]
                for fault, pictures in (await take_screenshots(browser, registry, chosen, directory)).items():
                    faults.setdefault(fault, []).extend(pictures)
            if not wanted:
                await save_contact_sheets(browser, directory)
    for fault, pictures in faults.items():
        print(f"{fault}: {pictures[0]}" + f" and {len(pictures) - 1} more" * (len(pictures) > 1))
    return not faults


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    sys.exit(not asyncio.run(main(Path(sys.argv[1]), sys.argv[2:])))
