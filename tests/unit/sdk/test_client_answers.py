"""Tests that pending SDK calls finish when they are rejected or canceled, or when the client closes."""

import asyncio
import contextlib
import gc
import random

import pytest
from tests.support.network.ports import free_port
from tests.support.registry.catalog import ORDERS, a_ref, an_entry, key_of
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook import Client, Entry, Problem, events, timeouts
from rollbook.patterns import Pattern

pytestmark = pytest.mark.slow


def with_timeout(work):
    return asyncio.wait_for(work, TIMEOUT)


async def start_pending(work):
    """Start a coroutine as a task, and let it run until it blocks."""
    task = asyncio.create_task(work)
    for _ in range(5):
        await asyncio.sleep(0)
    assert not task.done()
    return task


async def expect_problem(work):
    with pytest.raises(Problem) as refused:
        await with_timeout(work)
    return refused.value


@pytest.fixture
async def offline_client():
    """A client whose registry is unreachable."""
    async with Client(f"127.0.0.1:{free_port()}") as client:
        yield client


# --- rejections -----------------------------------------------------------------------------------------


async def test_rejected_subscription_is_raised_and_ended(start):
    registry = await start(max_subscriptions=1)
    client = await registry.client()
    orders = await with_timeout(client.subscribe("orders"))
    problem = await expect_problem(client.subscribe("stock"))
    assert problem.code == "limit_reached"
    assert "--max-subscriptions" in problem.detail
    assert set(client.session.views) == {ORDERS}
    # Unsubscribing frees a slot, so the next attempt succeeds.
    client.unfollow(orders.service)
    assert (await with_timeout(client.subscribe("stock"))).instances == ()


async def test_subscribing_again_repeats_a_rejected_subscription(start):
    registry = await start(max_subscriptions=1)
    client = await registry.client()
    await with_timeout(client.subscribe("orders"))
    stock = client.follow(key_of("stock"))
    await with_timeout(stock.wait_for(lambda _: stock.problem is not None))
    with pytest.raises(Problem) as refused:
        stock.pick()
    assert refused.value.code == "limit_reached"
    assert (await expect_problem(client.subscribe("stock"))).code == "limit_reached"
    # Existing subscriptions continue.
    assert key_of("stock") in client.session.views
    client.unfollow(ORDERS)
    assert await with_timeout(client.subscribe("stock")) is stock
    assert stock.problem is None


async def restart_registry(start, registry, directory, **settings):
    """Replace a registry at the same address."""
    ports = {"http_port": registry.server.http_port, "session_port": registry.server.session_port}
    await registry.server.__aexit__(None, None, None)
    return await start(**ports, data_dir=directory, **settings)


async def test_subscription_rejected_on_reconnect_keeps_its_list_and_is_retried(
    start, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(timeouts, "REFUSAL_RETRY_INTERVAL", 0.1)
    registry = await start()
    client, writer = await registry.client(), await registry.client()
    writer.put(an_entry(service="a"), an_entry(service="b"))
    lists = [await with_timeout(client.subscribe(name)) for name in "ab"]
    for subscription in lists:
        await with_timeout(subscription.wait_for(bool))
    await restart_registry(start, registry, tmp_path / "strict", max_subscriptions=1)
    await until(lambda: any(s.problem for s in lists))
    (refused,) = [s for s in lists if s.problem]
    (followed,) = [s for s in lists if s is not refused]
    assert refused.problem.code == "limit_reached"
    assert refused.pick().port == 8080
    assert f"not receiving updates for service {refused.service}:" in caplog.text
    client.unfollow(followed.service)
    await until(lambda: refused.problem is None)


async def test_rejection_of_a_known_list_is_raised_to_new_subscribers(start, tmp_path):
    registry = await start()
    client = await registry.client()
    lists = [await with_timeout(client.subscribe(name)) for name in "ab"]
    await restart_registry(start, registry, tmp_path / "strict", max_subscriptions=1)
    await until(lambda: any(s.problem for s in lists))
    (refused,) = [s for s in lists if s.problem]
    (followed,) = [s for s in lists if s is not refused]
    assert (await expect_problem(client.subscribe(refused.service.name))).code == "limit_reached"
    assert refused.problem is not None
    # Earlier subscribers keep the list that they have.
    assert refused.service in client.session.views
    client.unfollow(followed.service)
    assert await with_timeout(client.subscribe(refused.service.name)) is refused
    assert refused.problem is None


async def test_rejected_registration_is_raised_and_removed(start):
    registry = await start(max_instances=1)
    client = await registry.client()
    async with client.register(an_entry(1)):
        registering = client.register(an_entry(2))
        problem = await expect_problem(registering.__aenter__())
        assert problem.code == "limit_reached"
        assert set(client.session.entries) == {a_ref(1)}
        # The client keeps a rejected entry, so every wait for its confirmation raises the error.
        client.put(an_entry(3))
        for _ in range(2):
            assert (await expect_problem(client.confirmed(a_ref(3)))).code == "limit_reached"
    # The first entry has been deregistered, so there is now room for this one.
    client.put(an_entry(3))
    await with_timeout(client.confirmed(a_ref(3)))


async def test_rejected_lease_fails_all_waiting_calls(registry):
    new = await registry.client(kind="operator", epoch=2)
    new.put(an_entry(owner="u"))
    await with_timeout(new.confirmed(a_ref(owner="u")))
    old = await registry.client(kind="operator", epoch=1)
    old.put(an_entry(1, owner="v"), an_entry(2, owner="w"))
    for _ in range(2):
        problem = await expect_problem(old.confirmed(a_ref(1, owner="v"), a_ref(2, owner="w")))
        assert problem.code == "epoch_superseded"
    assert (await expect_problem(old.deregister(a_ref(1, owner="v")))).code == "epoch_superseded"


class InOrder(random.Random):
    """Tries addresses in the order in which they are given."""

    def shuffle(self, x):
        pass


async def test_register_block_retries_entries_rejected_after_failover(start, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(timeouts, "REFUSAL_RETRY_INTERVAL", 0.1)
    first = await start()
    full = await start(data_dir=tmp_path / "full", max_instances=1)
    other = await full.client()
    other.put(an_entry(99))
    await with_timeout(other.confirmed(a_ref(99)))
    async with Client(first.address, full.address, rng=InOrder()) as client, client.register(an_entry()):
        await first.server.__aexit__(None, None, None)
        await until(lambda: client.session.get_rejection(a_ref()))
        assert "public/DEFAULT_GROUP@@orders at 10.0.0.1:8080:DEFAULT is no longer registered" in caplog.text
        await with_timeout(other.deregister(a_ref(99)))
        await until(lambda: client.session.is_confirmed(a_ref()))
    await until(lambda: not full.catalog.get_service(ORDERS).instances)


@pytest.mark.parametrize(
    ("wrong", "field"),
    [
        ({"port": 70_000}, "entries[1].port"),
        ({"port": "80"}, "entries[1].port"),
        ({"service": "a b"}, "entries[1].service"),
        ({"ip": "10.0.0.256"}, "entries[1].ip"),
        ({"metadata": {"a": 1}}, "entries[1].metadata[...]"),
        ({"weight": -1.0}, "entries[1].weight"),
        ({"port": 1 << 70}, "entries[1].port"),
        ({"weight": object()}, "entries[1].weight"),
        ({"service": "\ud800"}, "entries[1].service"),
        ({"instance_id": "\ud800"}, "entries[1].instance_id"),
        ({"metadata": {"a": "\udfff"}}, "entries[1].metadata"),
    ],
)
async def test_invalid_entry_is_rejected_without_the_registry(offline_client, wrong, field):
    fields = {"service": "orders", "ip": "10.0.0.1", "port": 80} | wrong
    async with contextlib.AsyncExitStack() as stack:
        problem = await expect_problem(
            stack.enter_async_context(offline_client.register(an_entry(), Entry(**fields)))
        )
    assert (problem.code, problem.field) == ("bad_value", field)
    assert problem.accepted
    with pytest.raises(Problem) as refused:
        offline_client.put(an_entry(), Entry(**fields))
    assert (refused.value.code, refused.value.field) == ("bad_value", field)
    assert not offline_client.session.entries


@pytest.mark.parametrize("name", ["", "a b", "a/b", "a\ud800"])
async def test_invalid_name_is_rejected_without_the_registry(offline_client, name):
    for work in (
        offline_client.subscribe(name),
        offline_client.subscribe("a", namespace=name),
        offline_client.services(group=name),
    ):
        assert (await expect_problem(work)).code == "bad_value"
    assert (await expect_problem(offline_client.subscribe("a", strategy="best"))).field == "strategy"
    assert not offline_client.session.views


async def test_entry_can_be_in_one_register_block_only(registry):
    client = await registry.client()
    async with client.register(an_entry(), an_entry(81)):
        assert (await expect_problem(client.register(an_entry(81)).__aenter__())).code == "conflict"
        assert client.session.is_confirmed(a_ref(81))
    assert (await expect_problem(client.register(an_entry(), an_entry()).__aenter__())).code == "conflict"


async def test_waiting_for_an_unknown_entry_fails(registry):
    client = await registry.client()
    assert (await expect_problem(client.confirmed(a_ref()))).code == "unknown_instance"


async def test_client_that_is_not_started_raises():
    client = Client("nowhere")
    for work in (client.subscribe("orders"), client.confirmed(), client.wait_connected()):
        with pytest.raises(RuntimeError, match="async with"):
            await work
    await client.aclose()
    with pytest.raises(Problem, match="closed"):
        client.start()


# --- cancellation ---------------------------------------------------------------------------------------


async def test_timeout_leaves_nothing_behind(offline_client):
    for work in (
        lambda: offline_client.subscribe("orders"),
        lambda: offline_client.subscribe_matching("o*"),
        lambda: offline_client.register(an_entry()).__aenter__(),
        offline_client.wait_connected,
        offline_client.services,
    ):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await work()
    session = offline_client.session
    assert not {**session.views, **session.patterns, **session.entries}
    await until(lambda: offline_client.last_error)


async def test_canceled_subscription_continues_for_other_waiting_callers(offline_client):
    first = await start_pending(offline_client.subscribe("orders"))
    second = await start_pending(offline_client.subscribe("orders"))
    first.cancel()
    await asyncio.wait([first])
    assert ORDERS in offline_client.session.views
    second.cancel()
    await asyncio.wait([second])
    assert not offline_client.session.views


async def test_canceled_subscription_continues_for_earlier_subscribers(offline_client):
    offline_client.follow(ORDERS)
    waiting = await start_pending(offline_client.subscribe("orders"))
    waiting.cancel()
    await asyncio.wait([waiting])
    assert ORDERS in offline_client.session.views


async def test_end_of_an_old_subscription_does_not_affect_a_new_one(offline_client):
    pattern = Pattern(service="o*")
    named = await start_pending(offline_client.subscribe("orders"))
    matching = await start_pending(offline_client.subscribe_matching("o*"))
    offline_client.unfollow_matching(pattern)
    offline_client.unfollow(ORDERS)
    # Subscribe again before the canceled waiters have run.
    followed_again = offline_client.follow(ORDERS)
    offline_client.follow_matching(pattern)
    for work in (named, matching):
        assert (await expect_problem(work)).code == "not_followed"
    assert offline_client.session.views[ORDERS] is followed_again.view
    assert pattern in offline_client.session.patterns


async def test_canceled_pattern_continues_for_other_callers(offline_client):
    offline_client.follow_matching(Pattern(service="a*"))
    tasks = [
        await start_pending(offline_client.subscribe_matching(pattern)) for pattern in ("a*", "b*", "b*")
    ]
    for task, left in zip(tasks, ({"a*", "b*"}, {"a*", "b*"}, {"a*"}), strict=True):
        task.cancel()
        await asyncio.wait([task])
        assert {p.service for p in offline_client.session.patterns} == left


async def test_canceled_registration_is_removed(start):
    registry = await start()
    client = await registry.client()
    await with_timeout(client.wait_connected())
    held = asyncio.Event()

    async def hold():
        async with client.register(an_entry()):
            held.set()
            await asyncio.Event().wait()

    holding = asyncio.create_task(hold())
    await with_timeout(held.wait())
    holding.cancel()
    await asyncio.wait([holding])
    await until(lambda: not registry.catalog.get_service(ORDERS).instances)
    # If the call is canceled before the registry responds, the client deregisters the pending entry.
    early = await start_pending(client.register(an_entry(81)).__aenter__())
    early.cancel()
    await asyncio.wait([early])
    await with_timeout(client.deregister(a_ref(81)))
    assert not registry.catalog.get_service(ORDERS).instances


async def test_one_waiting_caller_may_be_canceled_without_the_other(offline_client):
    offline_client.put(an_entry())
    first, second = [await start_pending(offline_client.confirmed(a_ref())) for _ in range(2)]
    first.cancel()
    await asyncio.wait([first])
    assert not second.done()
    offline_client.drop(a_ref())
    assert (await expect_problem(second)).code == "unknown_instance"


async def test_deregister_waits_for_the_registry(registry):
    client = await registry.client()
    client.put(an_entry(), an_entry(81))
    await with_timeout(client.confirmed(a_ref(), a_ref(81)))
    await with_timeout(client.deregister(a_ref(), a_ref(99)))
    assert [i.port for i in registry.catalog.get_service(ORDERS).instances.values()] == [81]
    # A put in the meantime takes precedence.
    leaving = await start_pending(client.deregister(a_ref(81)))
    client.put(an_entry(81))
    assert (await expect_problem(leaving)).code == "conflict"
    await with_timeout(client.confirmed(a_ref(81)))


# --- client shutdown ------------------------------------------------------------------------------------


async def test_closing_fails_all_waiting_calls(offline_client, caplog):
    offline_client.put(an_entry())
    subscription = offline_client.follow(ORDERS)
    matching = offline_client.follow_matching(Pattern())
    waiting = [
        await start_pending(work)
        for work in (
            offline_client.subscribe("orders"),
            offline_client.subscribe("stock"),
            offline_client.subscribe_matching("*"),
            offline_client.subscribe_matching("a*"),
            offline_client.register(an_entry(81)).__aenter__(),
            offline_client.confirmed(a_ref()),
            offline_client.wait_connected(),
            offline_client.services(),
            subscription.changed(),
            subscription.wait_for(bool),
            matching.changed(),
            matching.wait_for(lambda services: len(services) > 9),
        )
    ]
    offline_client.drop(a_ref())
    offline_client.put(an_entry())
    offline_client.drop(a_ref())
    waiting.append(await start_pending(offline_client.deregister(a_ref())))
    offline_client.put(an_entry(82))
    waiting.append(await start_pending(offline_client.confirmed(a_ref(82))))
    await offline_client.aclose()
    outcomes = [await expect_problem(work) for work in waiting if work is not waiting[5]]
    assert {problem.code for problem in outcomes} == {"client_closed"}
    assert (await expect_problem(waiting[5])).code == "unknown_instance"
    # Later calls fail with the same error.
    for work in (
        offline_client.subscribe("orders"),
        offline_client.confirmed(a_ref()),
        offline_client.barrier(timeout=1.0),
    ):
        assert (await expect_problem(work)).code == "client_closed"
    with pytest.raises(Problem, match="closed"):
        offline_client.follow(ORDERS)
    with pytest.raises(Problem, match="closed"):
        subscription.pick()
    await offline_client.wait_disconnected()
    del waiting, outcomes
    gc.collect()
    assert "never retrieved" not in caplog.text


async def test_iterations_end_with_the_client(registry):
    client, writer = await registry.client(), await registry.client()
    async with writer.register(an_entry()):
        subscription = await with_timeout(client.subscribe("orders"))
        matching = await with_timeout(client.subscribe_matching("o*"))
        seen = {"lists": 0, "changes": 0, "services": 0}

        async def count(name, iteration):
            async for _ in iteration:
                seen[name] += 1
            return name

        tasks = [
            asyncio.create_task(count("lists", subscription)),
            asyncio.create_task(count("changes", subscription.changes())),
            asyncio.create_task(count("services", matching)),
        ]
        await until(lambda: all(seen.values()))
        await client.aclose()
        assert await with_timeout(asyncio.gather(*tasks)) == ["lists", "changes", "services"]
    # The last known list can be read, but is not marked as current.
    assert subscription.instances
    with pytest.raises(Problem) as refused:
        subscription.pick()
    assert refused.value.code == "client_closed"


async def test_iterations_end_with_the_subscription(registry):
    client = await registry.client()
    subscription = await with_timeout(client.subscribe("orders"))
    matching = await with_timeout(client.subscribe_matching("o*"))
    waiting = [await start_pending(subscription.changed()), await start_pending(matching.changed())]
    # The service still matches.
    client.unfollow(ORDERS)
    assert not waiting[0].done()
    client.unfollow_matching(matching.pattern)
    for work in waiting:
        assert (await expect_problem(work)).code == "not_followed"
    with pytest.raises(Problem, match=r"subscription to .* has ended"):
        subscription.pick()
    assert await with_timeout(client.subscribe("orders")) is not subscription


async def test_repeated_or_canceled_close_leaves_nothing_running(registry, monkeypatch):
    before = asyncio.all_tasks()
    client = await Client(registry.address).__aenter__()
    await with_timeout(client.wait_connected())
    client.put(an_entry())
    await with_timeout(client.confirmed(a_ref()))
    release, released = client.session.request_release, asyncio.Event()

    def release_without_sending():
        # Discard the release frame so that `aclose` blocks waiting for a response.
        id_ = release()
        client.session.take_outgoing_frames()
        released.set()
        return id_

    monkeypatch.setattr(client.session, "request_release", release_without_sending)
    closing = asyncio.create_task(client.aclose(timeout=NEVER))
    await with_timeout(released.wait())
    closing.cancel()
    await asyncio.wait([closing])
    await client.aclose()
    await until(lambda: asyncio.all_tasks() <= before)


async def test_error_of_a_listener_is_isolated(registry, caplog):
    client = await registry.client()
    received = []

    def bad(event):
        raise ValueError(f"cannot take {type(event).__name__}")

    client.listen(bad)
    client.listen(received.append)
    async with client.register(an_entry()):
        orders = await with_timeout(client.subscribe("orders"))
        assert orders.pick().port == 8080
    assert "cannot take Confirmed" in caplog.text
    assert [type(e).__name__ for e in received][:2] == ["Connected", "Confirmed"]


async def test_events_caused_by_a_connected_listener_follow_the_event(registry):
    received = {"first": [], "second": []}
    client = Client(registry.address)

    def first(event):
        received["first"].append(event)
        if isinstance(event, events.Connected):
            client.put(an_entry())

    client.listen(first)
    client.listen(received["second"].append)
    async with client:
        await until(lambda: client.session.is_confirmed(a_ref()))
    assert received["first"] == received["second"]
    assert isinstance(received["first"][0], events.Connected)


async def test_repeated_rejection_is_logged_once(start, monkeypatch, caplog):
    monkeypatch.setattr(timeouts, "REFUSAL_RETRY_INTERVAL", 0.01)
    registry = await start(max_subscriptions=1)
    client = await registry.client()
    await with_timeout(client.subscribe("orders"))
    refusals = []
    client.listen(lambda event: refusals.append(event) if isinstance(event, events.NotListed) else None)
    stock = client.follow(key_of("stock"))
    await until(lambda: len(refusals) > 3)
    assert caplog.text.count("not receiving updates") == 1
    client.unfollow(ORDERS)
    # The client resubscribes automatically.
    await until(lambda: stock.view.known)
    assert stock.problem is None


async def test_internal_error_ends_the_client_and_fails_waiting_calls(monkeypatch, caplog):
    async def broken():
        await asyncio.sleep(0)
        raise RuntimeError("a mistake")

    client = Client("nowhere")
    monkeypatch.setattr(client._connection, "keep_connected", broken)
    async with client:
        assert (await expect_problem(client.subscribe("orders"))).code == "client_closed"
    assert "a mistake" in caplog.text


async def test_canceled_connection_task_ends_the_client_and_fails_waiting_calls(offline_client):
    before = asyncio.all_tasks()
    waiting = await start_pending(offline_client.subscribe("orders"))
    (connecting,) = [task for task in before if task.get_name() == "rollbook-client"]
    connecting.cancel()
    assert (await expect_problem(waiting)).code == "client_closed"
    assert (await expect_problem(offline_client.wait_connected())).code == "client_closed"


async def test_close_timeout_is_read_when_it_is_used(registry, monkeypatch):
    timeout, timeouts_used = asyncio.timeout, []

    def record_timeout(seconds):
        timeouts_used.append(seconds)
        return timeout(seconds)

    client = await registry.client()
    await with_timeout(client.wait_connected())
    monkeypatch.setattr(timeouts, "RELEASE_TIMEOUT", 17.25)
    monkeypatch.setattr(asyncio, "timeout", record_timeout)
    await client.aclose()
    assert 17.25 in timeouts_used


async def test_services_call_fails_when_the_client_closes(registry, monkeypatch):
    client = await registry.client()
    requested, closed = asyncio.Event(), asyncio.Event()

    async def get(*_, **__):
        requested.set()
        await closed.wait()
        raise ConnectionError("the client is not running")

    monkeypatch.setattr(client._connection, "http_request", get)
    asking = asyncio.create_task(client.services())
    await with_timeout(requested.wait())
    await client.aclose()
    closed.set()
    assert (await expect_problem(asking)).code == "client_closed"


async def test_events_caused_by_a_listener_are_queued_after_pending_events(registry):
    client = await registry.client()
    received = {"first": [], "second": []}

    def first(event):
        received["first"].append(event)
        if isinstance(event, events.Confirmed) and event.refs == (a_ref(1),):
            client.put(an_entry(2))
            client.session.request_barrier([], 1.0)

    client.listen(first)
    client.listen(received["second"].append)
    client.put(an_entry(1))
    await until(lambda: client.session.is_confirmed(a_ref(2)))
    assert received["first"] == received["second"]
