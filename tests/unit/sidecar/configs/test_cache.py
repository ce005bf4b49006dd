"""Which configurations a sidecar follows, and what it knows of them."""

from __future__ import annotations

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


class FakeClient:
    """Records what is followed; a test sends the registry's answers."""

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
    return FakeClient()


@pytest.fixture
def cache(client):
    return ConfigCache(client, max_configs=3, max_bytes=100, first_answer_timeout=60.0, clock=lambda: 130.0)


def answer(client, cache, name, text):
    old = client.followed[ref(name)].current
    new = client.followed[ref(name)].current = ConfigVersion(text=text, md5=text or "", version=1)
    cache.handle_client_event(events.ConfigChanged(ref(name), old, new))


async def read(client, cache, name, text="x"):
    task = asyncio.create_task(cache.wait_for_first_answer(ref(name)))
    await asyncio.sleep(0)
    answer(client, cache, name, text)
    return await task


async def test_least_recently_read_one_is_dropped(client, cache):
    cache.pin([ref("pinned")])
    await read(client, cache, "a")
    await read(client, cache, "b")
    assert cache.find_known(ref("a")).version.text == "x"
    await read(client, cache, "c")
    assert client.followed.keys() == {ref("pinned"), ref("a"), ref("c")}


async def test_limit_is_named_if_all_are_in_use(client, cache):
    cache.pin([ref("a"), ref("b"), ref("c")])
    with pytest.raises(Problem, match="limit of 3 configurations, and all of them are in use"):
        await cache.wait_for_first_answer(ref("d"))


async def test_texts_are_dropped_above_the_size_but_not_the_newest(client, cache):
    await read(client, cache, "a", "x" * 60)
    await read(client, cache, "b", "x" * 60)
    assert client.followed.keys() == {ref("b")}
    answer(client, cache, "b", "x" * 200)
    assert cache.find_known(ref("b")).version.text == "x" * 200


async def test_first_read_waits_and_later_ones_do_not_without_a_registry(client, cache):
    client.connected = False
    first = asyncio.create_task(cache.wait_for_first_answer(ref("a")))
    await asyncio.sleep(0)
    cache.close()
    for read_ in (first, cache.wait_for_first_answer(ref("a"))):
        with pytest.raises(Problem, match="no registry is reachable") as caught:
            await read_
        assert caught.value.code == "registry_unreachable"


async def test_text_of_an_earlier_run_waits_for_the_registry_but_not_long(client):
    now = 130.0
    cache = ConfigCache(client, max_configs=3, max_bytes=100, first_answer_timeout=60.0, clock=lambda: now)
    for name in ("a", "b"):
        cache.restore(ref(name), ConfigVersion(text="old", md5="old", version=1), 100.0)
    assert cache.find_known(ref("a")) is None
    assert (await read(client, cache, "a", "new")).version.text == "new"
    assert cache.find_known(ref("a")).version.text == "new"
    now = 190.0  # no registry has answered
    assert cache.find_known(ref("b")).version.text == "old"
    assert (await cache.wait_for_first_answer(ref("b"))).version.text == "old"


async def test_the_size_limit_counts_bytes_rather_than_characters(client, cache):
    await read(client, cache, "a", "订" * 20)
    await read(client, cache, "b", "订" * 20)
    assert client.followed.keys() == {ref("b")}


async def test_refusal_keeps_the_last_text(client, cache):
    cached = await read(client, cache, "a")
    assert cache.get_staleness(cached) is None
    cache.handle_client_event(events.ConfigRefused(ref("a"), Problem("forbidden", "no")))
    assert cache.find_known(ref("a")).version.text == "x"
    assert cache.get_staleness(cached) == 30.0
    cache.handle_client_event(events.ConfigConfirmed(ref("a")))
    assert cache.get_staleness(cached) is None


async def test_age_counts_from_the_last_contact(client, cache):
    cached = await read(client, cache, "a")
    cache.handle_client_event(events.Disconnected("url", "gone"))
    client.last_heard = 120.0  # by a connection that has not confirmed it
    cache.handle_client_event(events.Disconnected("url", "gone"))
    assert cache.get_staleness(cached) == 30.0
