"""The memory and the work that the lists of a service with a zone preference need."""

import asyncio
from collections import Counter

import pytest
from tests.support.nacos.shop import ORDERS
from tests.support.nacos.zoned_callers import add_zoned_callers, decode_list
from tests.support.nacos.zoned_pods import make_report, report
from tests.support.timeouts import until

from rollbook.model import Entry
from rollbook_common.grpc.compressed_message import CompressedMessage
from rollbook_common.kubernetes.pod_report_format import ReportedState
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP
from rollbook_registry.api.nacos.shares import plans

pytestmark = pytest.mark.slow

TEN_ZONES = "abcdefghij"


@pytest.fixture
def prepare(shop, monkeypatch):
    async def prepare(providers, callers):
        await shop.add_providers(providers)
        await shop.set(prefer_zone=1)
        # As on a very busy machine, every computation pauses after each step.
        monkeypatch.setattr("rollbook_common.program.pacing.SLICE_SECONDS", 0)
        # Without timers, rounds do not pause, and no list is pushed a second time.
        shop.registry.core.subscriptions.call_later = lambda _, callback: callback()
        return await add_zoned_callers(shop, callers)

    return prepare


@pytest.fixture
async def built(shop, monkeypatch):
    """The number of list entries that are built in each event loop iteration."""
    entries, iteration, build_hosts = Counter(), 0, shop.lists._build_hosts

    def count_entries(key, instances, **options):
        entries[iteration] += len(instances)
        return build_hosts(key, instances, **options)

    async def count_iterations():
        nonlocal iteration
        while True:
            iteration += 1
            await asyncio.sleep(0)

    monkeypatch.setattr(shop.lists, "_build_hosts", count_entries)
    counting = asyncio.create_task(count_iterations())
    yield entries
    counting.cancel()


async def wait_for_pushes(shop):
    is_done = asyncio.Event()
    shop.registry.core.subscriptions.add_subscriber_barrier([ORDERS], is_done.set)
    await until(is_done.is_set)


async def subscribe_all(shop, callers):
    responses = await asyncio.gather(*(caller.subscribe() for caller in callers))
    await wait_for_pushes(shop)
    return responses


@pytest.mark.parametrize("providers", [30, 210])
async def test_simultaneous_subscribers_share_one_compressed_response_for_each_zone(shop, prepare, providers):
    callers = await prepare("abc" * (providers // 3), "abc" * 100)
    responses = await subscribe_all(shop, callers)
    assert all(isinstance(response, CompressedMessage) for response in responses)
    assert len(set(map(id, responses))) == 3
    for caller, response in zip(callers[:3], responses, strict=False):
        assert decode_list(response) == decode_list(caller.pushes[-1])
        assert len(decode_list(response)["hosts"]) == providers // 3 * (16 + 2)


async def test_the_lists_of_ten_zones_are_built_in_turn_and_cached_only_in_compressed_form(
    shop, prepare, built
):
    callers = await prepare(TEN_ZONES * 100, TEN_ZONES * 5)
    shop.lists._max_bytes = 1024 * 1024  # Each uncompressed list has about this size.
    responses = await subscribe_all(shop, callers[:30])
    assert max(built.values()) <= 2 * ITEMS_PER_STEP  # one response and one push
    built.clear()
    assert set(map(id, await subscribe_all(shop, callers[30:]))) == set(map(id, responses))
    assert not built


@pytest.mark.parametrize("providers", [100, 1000])
async def test_the_lists_of_all_zones_are_built_in_steps_when_a_pod_leaves(shop, prepare, built, providers):
    callers = await prepare(TEN_ZONES * (providers // 10), TEN_ZONES * 2)
    await subscribe_all(shop, callers)
    built.clear()
    await report(shop.operator, make_report("10.0.0.1", "orders", "a", state=ReportedState.DRAINING))
    await wait_for_pushes(shop)
    assert max(built.values()) <= ITEMS_PER_STEP
    for caller in callers[:10]:
        addresses = {host["ip"] for host in decode_list(caller.pushes[-1])["hosts"]}
        assert (len(addresses), "10.0.0.1" in addresses) == (providers - 1, False)


async def test_a_pod_that_callers_cannot_see_causes_no_list_to_be_built(shop, prepare, built):
    callers = await prepare("aabb", "ab")
    await subscribe_all(shop, callers)
    built.clear()
    await report(shop.operator, make_report("10.0.0.9", "orders", "a", state=ReportedState.STARTING))
    await report(shop.publisher, Entry(service="orders", ip="10.0.0.9", port=80))
    await wait_for_pushes(shop)
    assert not built
    await report(shop.operator, make_report("10.0.0.9", "orders", "a"))
    await wait_for_pushes(shop)
    assert [len(caller.pushes) for caller in callers] == [2, 2]


async def test_an_unchanged_list_is_pushed_again_to_a_caller_that_subscribes_again(shop, prepare):
    callers = await prepare("aabb", "ab")
    await subscribe_all(shop, callers)
    await subscribe_all(shop, callers[:1])
    assert [len(caller.pushes) for caller in callers] == [2, 1]


async def test_workloads_that_are_spread_alike_share_one_calculation(shop, prepare, monkeypatch):
    await prepare("aabb", "ab")
    await report(
        shop.operator, *(make_report(f"10.2.0.{n}", f"app-{n // 2}", "ab"[n % 2]) for n in range(2, 12))
    )
    calls, choose = [], plans.choose_zone_factors
    monkeypatch.setattr(plans, "choose_zone_factors", lambda *a: calls.append(a) or choose(*a))
    assert [shop.copies(f"10.2.0.{n}") for n in range(2, 12)] == [[16, 16, 1, 1], [1, 1, 16, 16]] * 5
    assert len(calls) == 1


async def test_an_idle_check_visits_no_service(shop):
    await shop.add_providers("  ")
    await shop.set(split=[{"selector": "version=2", "percent": 10}], slow_start=60)
    shop.check()
    assert shop.lists.shares._plans
    assert not list(shop.lists.shares.check_plans())


async def test_a_subscription_during_a_build_does_not_receive_an_outdated_list(shop, prepare):
    first, _, second, _ = await prepare("ab" * 50, "abab")
    subscribing = asyncio.create_task(first.subscribe())
    await asyncio.sleep(0)
    shop.registry.core.apply(lambda catalog, now: catalog.instance_lists.publish_settings(ORDERS, now))
    newer, older = decode_list(await second.subscribe()), decode_list(await subscribing)
    assert newer["lastRefTime"] > older["lastRefTime"]
