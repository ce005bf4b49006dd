"""The CLI and the console say which callers ignore the load balancing settings."""

import pytest
from tests.support.console.html_client import visitor

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("option", ["--prefer-zone=0.7", "--strategy=round-robin", "--slow-start=30s"])
async def test_a_balancing_setting_says_which_callers_it_does_not_affect(registry, run, option):
    assert "rollbook.io/plain-lists" in (await run("settings", "set", "orders", option))[1]
    assert "plain-lists" not in (await run("settings", "set", "orders", "--proxy-attempts=2"))[1]
    async with visitor(registry) as ann:
        form = await ann.open("/console/services/public/DEFAULT_GROUP/orders/settings")
    assert "rollbook.io/plain-lists" in form
