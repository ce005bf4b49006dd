"""The console's list of roles."""

import re

import pytest
from tests.support.registry.request_costs import filled_registry


@pytest.mark.slow
async def test_every_role_is_on_exactly_one_page(start):
    async with filled_registry(start, scale=0.025) as filled:
        headers = {"Authorization": f"Bearer {filled.tokens['root']}"}
        pages = []
        for number in (1, 2):
            async with filled._http.get(
                f"{filled.registry.url}/console/roles?page={number}", headers=headers
            ) as reply:
                pages.append(re.findall(r'href="/console/roles/([^/"]+)">Edit', await reply.text()))
    assert len(pages[0]) == 20
    assert sorted(pages[0] + pages[1]) == sorted(["bob", *(f"role-{n}" for n in range(25))])
