"""Pattern subscriptions stay correct when their matching is spread over many event loop iterations."""

import pytest
from tests.support.registry.catalog import an_entry
from tests.support.timeouts import until

from rollbook import protocol
from rollbook.patterns import Pattern
from rollbook_registry.api.sessions.core import request_ordering
from rollbook_registry.discovery.subscriptions import pattern_cpu_budget
from rollbook_registry.naming.model.leases import http_lease_id

NAMES = [f"a{n:02}" for n in range(40)]


@pytest.fixture(autouse=True)
def _tiny_budget(monkeypatch):
    monkeypatch.setattr(pattern_cpu_budget, "WORK_PER_ITERATION", 10)


def add_services(registry, names):
    for entry in (an_entry(service=name) for name in names):
        registry.core.register_http_instance(http_lease_id(entry.ref), entry)


def subscribed(registry):
    return sorted(key.name for key in registry.core.subscriptions._topics)


async def hear_next(speaker, kind):
    while not isinstance(frame := await speaker.hear(), kind):
        pass
    return frame


async def test_subscription_requests_keep_their_order_but_pings_do_not_wait(registry):
    add_services(registry, NAMES)
    speaker = await registry.open_raw_session()
    await speaker.say(
        protocol.Follow(id=1, pattern="a*"),
        protocol.Unfollow(pattern="a*"),
        protocol.Follow(id=2, pattern="a b"),
        protocol.Follow(id=3, pattern="a1*"),
        protocol.Ping(),
    )
    await speaker.hear(protocol.Pong)
    assert [name for _, name in (await speaker.hear(protocol.Followed)).services] == NAMES
    assert (await hear_next(speaker, protocol.Refused)).id == 2
    assert (await hear_next(speaker, protocol.Followed)).id == 3
    assert [(await speaker.hear(protocol.Snapshot)).service for _ in range(10)] == NAMES[10:20]
    assert subscribed(registry) == NAMES[10:20]


async def test_reading_resumes_after_too_many_requests_were_waiting(registry, monkeypatch):
    monkeypatch.setattr(request_ordering, "MAX_FRAME_BYTES", 1000)
    add_services(registry, NAMES)
    speaker = await registry.open_raw_session()
    subscribes = (protocol.Subscribe(id=n, service=f"b{n}") for n in range(1000))
    await speaker.say(protocol.Follow(id=1, pattern="none*"), *subscribes)
    await speaker.hear(protocol.Followed)
    assert [(await speaker.hear()).service for _ in range(1000)] == [f"b{n}" for n in range(1000)]
    await speaker.ask(protocol.Ping(), protocol.Pong)


async def test_service_that_is_created_during_a_scan_is_included(registry):
    add_services(registry, NAMES)
    scan = registry.core.subscriptions.find_matching_services(Pattern(service="*9"))
    next(scan)
    add_services(registry, ["new9"])

    def finish():
        found.extend((yield from scan))

    found = []
    list(finish())
    assert sorted(key.name for key in found) == ["a09", "a19", "a29", "a39", "new9"]


async def test_stored_patterns_do_not_slow_down_a_large_registration(registry, monkeypatch):
    speaker = await registry.open_raw_session()
    for pattern in ("x*", "y*", "z*", "a*"):
        await speaker.ask(protocol.Follow(id=1, pattern=pattern), protocol.Followed)
    comparisons, matches = [], Pattern.matches
    monkeypatch.setattr(Pattern, "matches", lambda *both: comparisons.append(both) or matches(*both))
    add_services(registry, NAMES)
    assert len(comparisons) <= pattern_cpu_budget.WORK_PER_ITERATION
    assert [(await speaker.hear(protocol.Snapshot)).service for _ in NAMES] == NAMES


async def test_omitted_services_are_subscribed_once_there_is_room(start):
    registry = await start(max_subscriptions=10)
    add_services(registry, NAMES)
    speaker = await registry.open_raw_session()
    await speaker.say(
        protocol.Follow(id=1, pattern="a0*"),
        protocol.Follow(id=2, pattern="a3*"),
        protocol.Unfollow(pattern="a0*"),
    )
    await until(lambda: subscribed(registry) == NAMES[30:])


@pytest.mark.slow
async def test_closing_a_session_cancels_its_matching(registry):
    add_services(registry, [f"a{n}" for n in range(2000)])
    speaker = await registry.open_raw_session()
    await speaker.say(protocol.Follow(id=1, pattern="a*"), protocol.Follow(id=2, pattern="*"))
    await speaker.ask(protocol.Ping(), protocol.Pong)
    subscriptions = registry.core.subscriptions
    assert subscriptions._patterns._scans
    await speaker.ws.close()
    await until(lambda: not len(registry.server.sessions))
    assert (subscriptions._patterns._scans, subscriptions.pattern_count, subscribed(registry)) == ({}, 0, [])
