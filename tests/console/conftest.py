"""Registry and browser fixtures for the console tests.

Starting Chromium takes longer than most tests, so the tests share one browser, and therefore one event loop.
Each page has its own browser context, so no cookies or storage are shared. Declare asynchronous fixtures with
``loop_scope="session"``.
"""

from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import expect
from tests.support.console import chromium
from tests.support.console.template_cache import _compile_each_template_once
from tests.support.registry.servers import starter
from tests.support.timeouts import TIMEOUT

__all__ = ["_compile_each_template_once"]

expect.set_options(timeout=TIMEOUT * 1000)


def pytest_collection_modifyitems(items):
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent) and item.get_closest_marker("asyncio"):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


@pytest_asyncio.fixture(loop_scope="session")
async def start(tmp_path):
    """A function that starts in-process registries, which are stopped after the test."""
    async with starter(tmp_path) as start:
        yield start


@pytest_asyncio.fixture(loop_scope="session")
async def registry(start):
    return await start()


def with_default_timeout(create):
    """Wrap a function that creates a page or a context, so that each one has ``TIMEOUT`` as its default.

    Playwright cannot set a default timeout for a whole browser.
    """

    async def create_with_timeout(**options):
        created = await create(**options)
        created.set_default_timeout(TIMEOUT * 1000)
        return created

    return create_with_timeout


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_browser():
    if chromium.find_chromium() is None:
        pytest.skip("Chromium is not installed; run tests/console/install-chromium.sh")
    async with chromium.browser() as running:
        running.new_page = with_default_timeout(running.new_page)
        running.new_context = with_default_timeout(running.new_context)
        yield running


@pytest_asyncio.fixture(loop_scope="session")
async def browser(shared_browser):
    """The shared browser. Any pages that a test opens are closed when the test ends."""
    yield shared_browser
    for context in shared_browser.contexts:
        await context.close()


@pytest_asyncio.fixture(loop_scope="session")
async def page(browser):
    """A page that fails the test on any browser error, including a Content-Security-Policy violation."""
    errors = []
    shown = await browser.new_page()
    shown.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
    shown.on("pageerror", lambda error: errors.append(str(error)))
    yield shown
    assert errors == []
