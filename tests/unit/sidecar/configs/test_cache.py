"""Tests for the sidecar's in-memory configuration cache."""

import asyncio

import pytest

from rollbook import events
from rollbook.configs import ConfigRef, ConfigVersion
from rollbook.errors import Problem
from rollbook.model.configs import make_config_key
from rollbook_sidecar.configs.cache import ConfigCache


def ref(name):
    return ConfigRef(make_config_key(name))


class Subscription:
    current = ConfigVersion()


class FakeConfigClient:
    """Records subscriptions. Tests supply the registry's responses."""

    connected = True
    last_heard = 100.0

    def __init__(self):
        self.followed = {}

    def follow_config(self, data_id, *, namespace, group, tag, known):
        assert (namespace, group, tag) == ("public", "DEFAULT_GROUP", "")
        subscription = self.followed[ref(data_id)] = Subscription()
        subscription.current = known
        subscription.ref = ref(data_id)
        return subscription

    def unfollow_config(self, subscription):
        del self.followed[subscription.ref]


@pytest.fixture
def client():
    return FakeConfigClient()


@pytest.fixture
def cache(client):
    return ConfigCache(client, max_configs=3, max_bytes=100, first_answer_timeout=60.0, clock=lambda: 130.0)


def deliver_config(client, cache, name, text):
    old = client.followed[ref(name)].current
    new = client.followed[ref(name)].current = ConfigVersion(text=text, md5=text or "", version=1)
    cache.handle_client_event(events.ConfigChanged(ref(name), old, new))


async def read(client, cache, name, text="x"):
    task = asyncio.create_task(cache.wait_for_first_answer(ref(name)))
    await asyncio.sleep(0)
    deliver_config(client, cache, name, text)
    return await task


async def test_least_recently_read_configuration_is_evicted(client, cache):
    cache.pin([ref("pinned")])
    await read(client, cache, "a")
    await read(client, cache, "b")
    assert cache.find_known(ref("a")).version.text == "x"
    await read(client, cache, "c")
    assert client.followed.keys() == {ref("pinned"), ref("a"), ref("c")}


async def test_error_names_the_limit_if_nothing_can_be_evicted(client, cache):
    cache.pin([ref("a"), ref("b"), ref("c")])
    with pytest.raises(Problem, match="limit of 3 configurations, and all of them are in use"):
        await cache.wait_for_first_answer(ref("d"))


async def test_size_limit_never_evicts_the_newest_configuration(client, cache):
    await read(client, cache, "a", "x" * 60)
    await read(client, cache, "b", "x" * 60)
    assert client.followed.keys() == {ref("b")}
    deliver_config(client, cache, "b", "x" * 200)
    assert cache.find_known(ref("b")).version.text == "x" * 200


async def test_only_the_first_read_waits_for_an_unreachable_registry(client, cache):
    client.connected = False
    first = asyncio.create_task(cache.wait_for_first_answer(ref("a")))
    await asyncio.sleep(0)
    cache.close()
    for read_ in (first, cache.wait_for_first_answer(ref("a"))):
        with pytest.raises(Problem, match="no registry is reachable") as caught:
            await read_
        assert caught.value.code == "registry_unreachable"


async def test_restored_content_is_served_only_after_the_registry_times_out(client):
    now = 130.0
    cache = ConfigCache(client, max_configs=3, max_bytes=100, first_answer_timeout=60.0, clock=lambda: now)
    for name in ("a", "b"):
        cache.restore(ref(name), ConfigVersion(text="old", md5="old", version=1), 100.0)
    assert cache.find_known(ref("a")) is None
    assert (await read(client, cache, "a", "new")).version.text == "new"
    assert cache.find_known(ref("a")).version.text == "new"
    now = 190.0  # The timeout expires without a response from the registry.
    assert cache.find_known(ref("b")).version.text == "old"
    assert (await cache.wait_for_first_answer(ref("b"))).version.text == "old"


async def test_the_size_limit_counts_bytes_rather_than_characters(client, cache):
    await read(client, cache, "a", "订" * 20)
    await read(client, cache, "b", "订" * 20)
    assert client.followed.keys() == {ref("b")}


async def test_rejected_subscription_keeps_the_last_content(client, cache):
    cached = await read(client, cache, "a")
    assert cache.get_staleness(cached) is None
    cache.handle_client_event(events.ConfigRefused(ref("a"), Problem("forbidden", "no")))
    assert cache.find_known(ref("a")).version.text == "x"
    assert cache.get_staleness(cached) == 30.0
    cache.handle_client_event(events.ConfigConfirmed(ref("a")))
    assert cache.get_staleness(cached) is None


async def test_staleness_is_measured_from_the_last_confirmed_contact(client, cache):
    cached = await read(client, cache, "a")
    cache.handle_client_event(events.Disconnected("url", "gone"))
    client.last_heard = 120.0  # A later connection that never confirmed this configuration.
    cache.handle_client_event(events.Disconnected("url", "gone"))
    assert cache.get_staleness(cached) == 30.0
