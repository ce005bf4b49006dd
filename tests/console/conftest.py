"""Registries, and pages in a browser."""

from __future__ import annotations

import pytest
from tests.support.console import chromium
from tests.support.registry.fixtures import *  # noqa: F403


@pytest.fixture
async def browser():
    if chromium.find_chromium() is None:
        pytest.skip("there is no Chromium; tests/console/install-chromium.sh installs it")
    async with chromium.browser() as running:
        yield running


@pytest.fixture
async def page(browser):
    """A page whose errors, also those of the Content-Security-Policy, fail the test."""
    errors = []
    shown = await browser.new_page()
    shown.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
    shown.on("pageerror", lambda error: errors.append(str(error)))
    yield shown
    assert errors == []
