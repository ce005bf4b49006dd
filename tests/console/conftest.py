"""Registry and browser fixtures for the console tests."""

from __future__ import annotations

import pytest
from playwright.async_api import expect
from tests.support.console import chromium
from tests.support.registry.fixtures import *  # noqa: F403
from tests.support.timeouts import TIMEOUT

expect.set_options(timeout=TIMEOUT * 1000)


@pytest.fixture
async def browser():
    if chromium.find_chromium() is None:
        pytest.skip("Chromium is not installed; run tests/console/install-chromium.sh")
    async with chromium.browser() as running:
        yield running


@pytest.fixture
async def page(browser):
    """A page that fails the test on any browser error, including a Content-Security-Policy violation."""
    errors = []
    shown = await browser.new_page()
    shown.set_default_timeout(TIMEOUT * 1000)
    shown.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
    shown.on("pageerror", lambda error: errors.append(str(error)))
    yield shown
    assert errors == []
