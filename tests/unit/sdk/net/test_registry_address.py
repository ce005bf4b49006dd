"""Tests for registry address parsing and basic SDK behavior."""

import asyncio
import random
import subprocess
import sys
import time

import pytest
from tests.support.registry.catalog import ORDERS
from tests.support.timeouts import TIMEOUT

from rollbook._waiters_and_coalescing import SubscriptionState
from rollbook.balance import Surroundings
from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.net.registry_address import parse_session_url
from rollbook.service_view import InstanceChanges, ServiceView
from rollbook.subscription import Subscription


@pytest.mark.parametrize(
    ("address", "url"),
    [
        ("registry", "ws://registry:7848/session"),
        ("registry:1", "ws://registry:1/session"),
        ("rollbook://registry", "ws://registry:7848/session"),
        ("rollbooks://registry:1/", "wss://registry:1/session"),
        ("wss://registry", "wss://registry:7848/session"),
        ("[::1]:9", "ws://[::1]:9/session"),
        (" registry:1 ", "ws://registry:1/session"),
    ],
)
def test_short_registry_address_is_completed(address, url):
    assert parse_session_url(address) == url


@pytest.mark.parametrize(
    "address",
    [
        "",
        ":1",
        "http://registry",
        "registry:x",
        "registry:99999",
        "registry/path",
        "registry?a=1",
        "a 1",
        "::1",
    ],
)
def test_error_for_invalid_address_shows_the_expected_format(address):
    with pytest.raises(Problem) as refused:
        parse_session_url(address)
    assert refused.value.field == "registry"
    assert "host:port" in refused.value.accepted


def test_client_needs_an_address():
    with pytest.raises(Problem, match="one or more registry addresses"):
        Client()


@pytest.mark.slow
def test_importing_the_package_does_not_load_aiohttp():
    code = "import sys, rollbook, rollbook._session.core.state; sys.exit('aiohttp' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def an_instance(key, **fields):
    return Instance(key=key, ip="10.0.0.1", port=80, **fields)


@pytest.fixture
def subscription():
    return Subscription(
        ServiceView(ORDERS), SubscriptionState(), Surroundings(random.Random(1), time.monotonic)
    )


def test_pick_without_instances_names_the_service(subscription):
    subscription.view.restore_from_cache([an_instance("a", healthy=False)], "r")
    with pytest.raises(Problem, match="public/DEFAULT_GROUP@@orders") as refused:
        subscription.pick()
    assert refused.value.code == "no_instance"
    subscription.view.restore_from_cache([an_instance("a")], "r")
    assert subscription.pick().key == "a"


async def test_subscribers_of_one_list_all_see_its_last_state(subscription):
    seen = {"quick": [], "slow": []}
    quick_saw = asyncio.Event()
    slow_may_go_on = asyncio.Event()

    async def follow(name):
        async for instances in subscription:
            seen[name].append(len(instances))
            if name == "quick":
                quick_saw.set()
            elif len(seen["slow"]) == 1:
                await slow_may_go_on.wait()

    tasks = [asyncio.create_task(follow(name)) for name in seen]
    waiter = asyncio.create_task(subscription.wait_for(lambda instances: len(instances) == 1))
    await asyncio.wait_for(quick_saw.wait(), TIMEOUT)
    quick_saw.clear()
    subscription.view.restore_from_cache([an_instance("a")], "r")
    subscription._subscription_state.publish_change(InstanceChanges([], []))
    await asyncio.wait_for(quick_saw.wait(), TIMEOUT)
    assert len(await asyncio.wait_for(waiter, TIMEOUT)) == 1
    # The fast subscriber has consumed the change and is waiting again before the slow one resumes.
    slow_may_go_on.set()
    async with asyncio.timeout(TIMEOUT):
        while len(seen["slow"]) < 2:
            await asyncio.sleep(0)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert seen == {"quick": [0, 1], "slow": [0, 1]}
