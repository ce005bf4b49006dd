"""Registry and browser fixtures for the console tests."""

from __future__ import annotations

import pytest
from playwright.async_api import expect
from tests.support.console import chromium
from tests.support.registry.fixtures import *  # noqa: F403
from tests.support.timeouts import TIMEOUT

expect.set_options(timeout=TIMEOUT * 1000)


def with_default_timeout(create):
    """Wrap a function that creates a page or a context, because a browser has no default timeout to set."""

    async def create_with_timeout(**options):
        created = await create(**options)
        created.set_default_timeout(TIMEOUT * 1000)
        return created

    return create_with_timeout


@pytest.fixture
async def browser():
    if chromium.find_chromium() is None:
        pytest.skip("Chromium is not installed; run tests/console/install-chromium.sh")
    async with chromium.browser() as running:
        running.new_page = with_default_timeout(running.new_page)
        running.new_context = with_default_timeout(running.new_context)
        yield running


@pytest.fixture
async def page(browser):
    """A page that fails the test on any browser error, including a Content-Security-Policy violation."""
    errors = []
    shown = await browser.new_page()
    shown.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
    shown.on("pageerror", lambda error: errors.append(str(error)))
    yield shown
    assert errors == []
