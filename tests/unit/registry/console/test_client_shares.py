"""Selecting a percentage of the clients in the gray release form."""

import re

import pytest
from tests.support.console.chromium import register
from tests.support.console.config_reviews import APP, FLEET_SETTINGS, find_version, watching_clients
from tests.support.console.html_client import visitor
from tests.support.timeouts import until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook_registry.console.configs.client_share import select_share
from rollbook_registry.console.framework.forms import FormValues

pytestmark = pytest.mark.slow

IPS = [f"127.0.1.{n}" for n in range(10)]


@pytest.fixture
async def registry(start):
    registry = await start(**FLEET_SETTINGS)
    await registry.request("PUT", "/configs/app.yaml", data=b"a: 1\n")
    return registry


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        await ann.open(f"{APP}/edit?to=beta")
        yield ann


def list_released(registry):
    return sorted(find_version(registry, "beta").record.rule.ips)


async def test_a_percentage_replaces_the_selection_but_keeps_the_released_clients(registry, ann):
    await register(registry, "orders", ip=IPS[0], alive=False)
    async with watching_clients(registry, IPS):
        assert "Selected 5 of 10 clients (50%) at 5 addresses." in await ann.submit(
            text="a: 2", percent="50%"
        )
        assert "Selected 1 of 10 clients (10%) at 1 address." in await ann.submit(percent="0.5")
        await ann.submit(step="publish")
        assert list_released(registry) == [IPS[1]], "the unhealthy client must be avoided"

        await ann.open(f"{APP}/edit?to=beta")
        assert "far more" not in await ann.submit(percent="30")
        await ann.submit(step="publish")
        assert list_released(registry) == IPS[1:4]


async def test_only_the_reviewed_addresses_are_published(registry, ann):
    async with watching_clients(registry, IPS[5:]):
        await ann.submit(text="a: 2", percent="20")
        assert "Selected 2 of 5" in await ann.submit(percent="40", step="publish")
        assert find_version(registry, "beta") is None
        async with watching_clients(registry, IPS[:5]):
            await ann.submit(step="publish")
    assert list_released(registry) == IPS[5:7]


async def test_a_shared_address_causes_a_warning(registry, ann):
    async with watching_clients(registry, IPS[:2] * 5):
        page = await ann.submit(text="a: 2", percent="10")
    assert "Selected 5 of 10 clients (50%) at 1 address." in page
    assert "far more than the 1 client that you asked for" in page


async def test_an_unusable_percentage_is_explained_and_keeps_the_draft(ann):
    for percent, to, message in (
        *((text, "beta", "invalid percent") for text in ("0", "-1", "101", "nan", "%", "ten")),
        ("10", "formal", "only if the recipients"),
        ("10", "tag", "only if the recipients"),
        ("10", "beta", "no clients are watching"),
    ):
        page = await ann.submit(text="a: 2", percent=percent, to=to, step="publish")
        assert message in re.search('role="alert">([^<]*)', page)[1].lower()
        assert (ann.form()["text"], ann.form()["percent"]) == ("a: 2", percent)


@pytest.mark.parametrize("missing", [{"silent_replicas": [1]}, {"total": 2}])
def test_a_percentage_of_an_incomplete_list_is_rejected(missing):
    listing = {"total": 1, "silent_replicas": [], "clients": [{"ip": IPS[0]}]} | missing
    with pytest.raises(Problem, match="did not respond or more than"):
        select_share(FormValues({"percent": "10", "to": "beta"}), listing, ())


async def test_clients_that_do_not_fit_on_the_page_are_counted_and_their_trouble_is_shown(registry, ann):
    ips = [f"127.0.1.{n}" for n in range(100, 220)]
    async with watching_clients(registry, ips) as clients:
        assert "Selected 120 of 120 clients" in await ann.submit(text="a: 2", percent="100")
        await ann.submit(step="publish")
        assert list_released(registry) == ips
        beta, describe = find_version(registry, "beta"), registry.server.configs.describe_clients
        for client in clients:
            await client.say(protocol.AckConfig(data_id="app.yaml", md5=beta.record.md5))
        await until(lambda: [one.md5 for one in describe(beta.key.config, 0).counts] == [beta.record.md5])
        await register(registry, "orders", ip=ips[-1], alive=False)
        page = await ann.open(APP)
    assert re.search(r"/console/clients/([\d.]+)", page)[1] == ips[-1]
    assert ">unhealthy<" in page
    assert re.search(r"and \d+ more", page)
