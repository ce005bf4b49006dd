"""Tests for SDK subscriptions: selections, change streams, and listing services over HTTP."""

import asyncio
import collections
import contextlib
import random
from types import SimpleNamespace

import aiohttp
import msgspec
import pytest
from tests.support.registry.catalog import ORDERS, a_ref, an_entry, key_of
from tests.support.timeouts import TIMEOUT, until

from rollbook import Balancing, Client, Problem, events
from rollbook._waiters_and_coalescing import ChangeCoalescer, SubscriptionState
from rollbook.balance import Feedback, Outliers, Rules, Surroundings
from rollbook.model import Instance, ServiceCount, ServicePage
from rollbook.model.balancing_settings import DEFAULT_BALANCING
from rollbook.model.digest import compute_list_digest, format_digest
from rollbook.model.identifiers import format_instance_key
from rollbook.net import http_requests
from rollbook.patterns import Pattern
from rollbook.protocol import Delta, Followed, Snapshot, Vanished
from rollbook.service_view import InstanceChanges, ServiceView
from rollbook.subscription import Subscription


def make_instance(port, **fields):
    key = format_instance_key(ip="10.0.0.1", port=port, cluster="DEFAULT")
    return Instance(**{"key": key, "ip": "10.0.0.1", "port": port, **fields})


class SubscriptionHarness:
    """A subscription with a fake session."""

    def __init__(self, *instances, protect_threshold=None):
        self.view = ServiceView(ORDERS)
        self.state = SubscriptionState()
        self.clock = 0.0
        feedback = Feedback(lambda: self.clock, Outliers(Rules(failures=2)))
        context = Surroundings(random.Random(1), lambda: self.clock, feedback, zone=lambda: "zone-b")
        self.subscription = Subscription(self.view, self.state, context)
        self.n = 0
        if instances:
            self.snapshot(*instances, protect_threshold=protect_threshold)

    def snapshot(self, *instances, protect_threshold=None):
        frame = Snapshot(
            service="orders", revision=f"b.{self.n}", settled=True,
            digest=format_digest(compute_list_digest(instances)),
            instances=list(instances), protect_threshold=protect_threshold,
        )  # fmt: skip
        self.state.publish_change(self.view.apply_snapshot(frame))

    def change(self, *put, drop=(), protect_threshold=None, balancing=DEFAULT_BALANCING):
        now = {i.key: i for i in self.view.instances} | {i.key: i for i in put}
        for instance in drop:
            del now[instance.key]
        self.n += 1
        frame = Delta(
            service="orders", base=f"b.{self.n - 1}", revision=f"b.{self.n}",
            digest=format_digest(compute_list_digest(now.values())),
            put=list(put), drop=[i.key for i in drop],
            protect_threshold=protect_threshold, balancing=balancing,
        )  # fmt: skip
        self.state.publish_change(self.view.apply_delta(frame))

    def picked(self, of=None, times=12):
        return {(of or self.subscription).pick().port for _ in range(times)}


def error_code(call):
    with pytest.raises(Problem) as refused:
        call()
    return refused.value.code


# --- picks ----------------------------------------------------------------------------------------------


def test_pick_distinguishes_a_pending_list_from_an_empty_list():
    harness = SubscriptionHarness()
    assert error_code(harness.subscription.pick) == "not_ready"
    harness.state.record_answer(Problem("limit_reached", "too many"))
    assert error_code(harness.subscription.pick) == "limit_reached"
    harness.snapshot()
    assert error_code(harness.subscription.pick) == "no_instance"
    harness.change(make_instance(1))
    assert harness.picked() == {1}


def test_picks_follow_every_change():
    harness = SubscriptionHarness(make_instance(1), make_instance(2), make_instance(3))
    assert harness.picked() == {1, 2, 3}
    harness.change(make_instance(1, healthy=False), make_instance(2, enabled=False))
    assert harness.picked() == {3}
    harness.change(make_instance(3, weight=0.0), make_instance(4))
    assert harness.picked() == {4}
    harness.change(make_instance(1), drop=[make_instance(4)])
    assert harness.picked() == {1}
    harness.change(drop=[make_instance(1)])
    with pytest.raises(Problem, match=r"\(2 registered\)"):
        harness.subscription.pick()


def test_protect_threshold_makes_unhealthy_instances_eligible():
    harness = SubscriptionHarness(
        make_instance(1), make_instance(2, healthy=False), make_instance(3, healthy=False)
    )
    healthy = harness.subscription.where(healthy=True)
    assert harness.picked() == {1}
    # A delta can change only the threshold.
    harness.change(protect_threshold=0.5)
    assert harness.picked() == {1, 2, 3}
    assert harness.picked(healthy) == {1}
    assert harness.picked(harness.subscription.where(healthy=False)) == {2, 3}
    harness.change(protect_threshold=0.2)
    assert harness.picked() == {1}


def test_selection_has_its_own_balancer():
    a, b = (
        [
            make_instance(10 * n + 1, cluster=zone, metadata={"v": "1"}),
            make_instance(10 * n + 2, cluster=zone, metadata={"v": "2"}),
        ]
        for n, zone in enumerate(("zone-a", "zone-b"), 1)
    )
    harness = SubscriptionHarness(*a, *b)
    orders = harness.subscription
    near = orders.where(cluster="zone-a")
    assert [i.port for i in near.instances] == [11, 12]
    assert harness.picked(near) == {11, 12}
    assert harness.picked(orders.where(cluster="zone-a,zone-b")) == {11, 12, 21, 22}
    assert harness.picked(orders.where(selector="v=2")) == {12, 22}
    assert harness.picked(orders.where(cluster="zone-b", selector="v in (2,3)")) == {22}
    assert harness.picked(orders.where(strategy="random"), times=100) == {11, 12, 21, 22}
    assert orders.where().instances is orders.instances
    harness.change(
        make_instance(11, cluster="zone-a", healthy=False), make_instance(12, cluster="zone-a", healthy=False)
    )
    with pytest.raises(Problem, match="that matches the filter"):
        near.pick()
    # `instances` contains every instance that matches the filter, including unhealthy ones.
    assert len(near.instances) == 2
    assert harness.picked() == {21, 22}
    # Picks from a selection don't advance the rotation of the whole list.
    turns = [orders.pick().port for _ in range(2)]
    orders.where(cluster="zone-b").pick()
    assert [orders.pick().port for _ in range(2)] == turns


@pytest.mark.parametrize(
    ("wrong", "field"),
    [({"cluster": "a b"}, "cluster"), ({"selector": "a in"}, "selector"), ({"strategy": "best"}, "strategy")],
)
def test_invalid_selection_is_rejected(wrong, field):
    with pytest.raises(Problem) as refused:
        SubscriptionHarness(make_instance(1)).subscription.where(**wrong)
    assert refused.value.field == field


class First:
    """A custom strategy that always picks the first instance."""

    def pick(self, instances, _):
        return instances[0] if instances else None


async def test_strategy_may_be_a_name_or_an_object(registry):
    client = await registry.client()
    async with client.register(*(an_entry(n, weight=float(n)) for n in (1, 2, 3))):
        orders = await client.subscribe("orders", strategy="round-robin")
        await orders.wait_for(lambda instances: len(instances) == 3)
        assert collections.Counter(orders.pick().port for _ in range(6)) == {1: 2, 2: 2, 3: 2}
        assert await client.subscribe("orders", strategy=First()) is orders
        assert {orders.pick().port for _ in range(6)} == {orders.instances[0].port}
        # Subscribing without a strategy keeps the current one.
        await client.subscribe("orders")
        assert len({orders.pick().port for _ in range(6)}) == 1


def test_caller_strategy_overrides_service_settings():
    harness = SubscriptionHarness(
        make_instance(1, weight=9.0), make_instance(2), make_instance(3, cluster="zone-b")
    )
    orders = harness.subscription
    mine = orders.where(strategy="weighted-random")
    assert harness.picked(times=20) == {1, 2, 3}
    # A delta can change only the balancing settings.
    harness.change(balancing=Balancing(strategy="round-robin", prefer_zone=0.5))
    assert harness.picked() == {3}
    assert harness.picked(mine) == {3}, "unset fields fall back to the service settings"
    harness.change(balancing=Balancing(strategy="round-robin"))
    assert [orders.pick().port for _ in range(9)].count(1) == 3
    assert [mine.pick().port for _ in range(100)].count(1) > 60
    harness.change()
    assert [orders.pick().port for _ in range(11)].count(1) == 9


def test_requests_with_the_same_key_go_to_the_same_instance():
    harness = SubscriptionHarness(*(make_instance(port) for port in range(1, 9)))
    sticky = harness.subscription.where(strategy="consistent-hash")
    owner = {key: sticky.pick(key).port for key in "abcdefgh"}
    assert len(set(owner.values())) > 1
    assert all(sticky.pick(key).port == port for key, port in owner.items())


def test_requests_report_slow_and_failing_instances():
    harness = SubscriptionHarness(make_instance(1), make_instance(2))
    orders = harness.subscription
    with orders.request() as instance:
        assert orders.feedback.in_flight(instance.key) == 1
        harness.clock += 0.25
    assert orders.feedback.in_flight(instance.key) == 0
    assert orders.feedback.response_time(instance.key) == 0.25
    for _ in range(2):
        with pytest.raises(OSError), orders.request(tried={instance.key}):
            raise ConnectionRefusedError
    assert harness.picked() == {instance.port}
    # The ejected instance is picked as a last resort.
    assert orders.pick(tried={instance.key}).port != instance.port
    assert (
        error_code(lambda: orders.pick(tried={make_instance(1).key, make_instance(2).key})) == "no_instance"
    )
    harness.clock += 30.0
    assert [orders.pick().port for _ in range(10)].count(instance.port) == 9


@pytest.mark.parametrize(("error", "ports"), [(TimeoutError, {2}), (ValueError, {1, 2})])
def test_slow_failure_ejects_only_a_possibly_silent_instance(error, ports):
    harness = SubscriptionHarness(make_instance(1), make_instance(2))

    def fail():
        harness.clock += 2.0
        raise error

    with pytest.raises(error), harness.subscription.request(tried={make_instance(2).key}):
        fail()
    assert harness.picked() == ports


def test_ejected_instance_is_probed_when_the_list_shows_its_recovery():
    harness = SubscriptionHarness(make_instance(1), make_instance(2))
    for _ in range(2):
        with pytest.raises(OSError), harness.subscription.request(tried={make_instance(2).key}):
            raise ConnectionRefusedError
    harness.change(make_instance(1, healthy=False))
    assert harness.picked() == {2}
    harness.change(make_instance(1))
    assert harness.picked() == {1, 2}


async def test_canceled_request_is_not_reported():
    harness = SubscriptionHarness(make_instance(1))
    began = asyncio.Event()

    async def ask():
        with harness.subscription.request():
            began.set()
            await asyncio.Event().wait()

    asking = asyncio.create_task(ask())
    await began.wait()
    asking.cancel()
    await asyncio.wait([asking])
    key = make_instance(1).key
    assert harness.subscription.feedback.in_flight(key) == 0
    assert harness.subscription.feedback.response_time(key) == 0.0


def test_feedback_of_removed_instances_is_forgotten():
    harness = SubscriptionHarness(make_instance(1), make_instance(2))
    for _ in range(4):
        with harness.subscription.request():
            pass
    assert len(harness.subscription.feedback) == 2
    harness.change(drop=[make_instance(1)])
    harness.picked()
    assert len(harness.subscription.feedback) == 1


# --- change streams -------------------------------------------------------------------------------------


async def test_changes_have_added_changed_and_removed_instances():
    harness = SubscriptionHarness(make_instance(1), make_instance(2))
    changes = aiter(harness.subscription.changes())
    assert await anext(changes) == ([make_instance(1), make_instance(2)], [], [])
    harness.change(make_instance(2, weight=5.0), make_instance(3), drop=[make_instance(1)])
    assert await anext(changes) == ([make_instance(3)], [make_instance(2, weight=5.0)], [make_instance(1)])


async def test_slow_reader_gets_merged_changes():
    harness = SubscriptionHarness(make_instance(1), make_instance(2), make_instance(3))
    changes = aiter(harness.subscription.changes())
    await anext(changes)
    harness.change(make_instance(1, weight=2.0), make_instance(4))
    harness.change(make_instance(1), make_instance(2, healthy=False), drop=[make_instance(4)])
    harness.change(make_instance(2), drop=[make_instance(3)])
    harness.change(make_instance(3, weight=7.0))
    # Instances 1 and 2 were reverted, 4 was added and removed, and 3 was re-added with a new weight.
    assert await anext(changes) == ([], [make_instance(3, weight=7.0)], [])
    waiting = asyncio.ensure_future(anext(changes))
    harness.change(make_instance(5))
    harness.change(drop=[make_instance(5)])
    for _ in range(3):
        await asyncio.sleep(0)
    assert not waiting.done()
    harness.change(make_instance(6))
    assert await waiting == ([make_instance(6)], [], [])


async def test_change_iterators_are_independent():
    harness = SubscriptionHarness(make_instance(1))
    quick, slow = (aiter(harness.subscription.changes()) for _ in range(2))
    await anext(quick)
    harness.change(make_instance(2))
    assert (await anext(quick)).added == [make_instance(2)]
    assert (await anext(slow)).added == [make_instance(1), make_instance(2)]
    await quick.aclose()
    await slow.aclose()
    assert not harness.state.coalescers


async def test_change_iterator_waits_for_the_first_snapshot():
    harness = SubscriptionHarness()
    changes = aiter(harness.subscription.changes())
    waiting = asyncio.ensure_future(anext(changes))
    await asyncio.sleep(0)
    harness.snapshot(make_instance(1))
    assert (await waiting).added == [make_instance(1)]
    # A new snapshot yields only the differences.
    harness.snapshot(make_instance(2), make_instance(1, weight=2.0))
    assert await anext(changes) == ([make_instance(2)], [make_instance(1, weight=2.0)], [])


async def test_changes_over_a_real_session(registry):
    client, writer = await registry.client(), await registry.client()
    orders = await client.subscribe("orders")
    seen = []

    def ports(instances):
        return [i.port for i in instances]

    async def record_changes():
        async for added, changed, removed in orders.changes():
            seen.append([ports(added), ports(changed), ports(removed)])

    following = asyncio.create_task(record_changes())
    async with writer.register(an_entry(1)):
        await until(lambda: seen == [[[1], [], []]])
        writer.set_down(a_ref(1))
        await until(lambda: seen[1:] == [[[], [1], []]])
    await until(lambda: seen[2:] == [[[], [], [1]]])
    client.unfollow(ORDERS)
    await asyncio.wait_for(following, TIMEOUT)


# --- listing services -----------------------------------------------------------------------------------


async def test_services_are_listed_over_http(registry):
    client = await registry.client(http_port=registry.server.http_port)
    assert await client.services() == []
    entries = [an_entry(1), an_entry(2), an_entry(1, service="stock", group="g"), an_entry(9, namespace="n")]
    async with client.register(*entries):
        client.set_down(a_ref(2))
        orders = await client.subscribe("orders")
        await orders.wait_for(lambda instances: [i.healthy for i in instances] == [True, False])
        found = await client.services()
        assert found == [
            ServiceCount(namespace="public", group="DEFAULT_GROUP", service="orders", instances=2, healthy=1),
            ServiceCount(namespace="public", group="g", service="stock", instances=1, healthy=1),
        ]
        assert await client.services(group="g") == found[1:]
        assert [s.service for s in await client.services(namespace="n")] == ["orders"]


async def test_services_are_listed_at_the_port_of_the_session_if_it_serves_http(registry):
    async with Client(registry.url.removeprefix("http://")) as client, client.register(an_entry(1)):
        assert [each.service for each in await client.services()] == ["orders"]


async def test_missing_http_port_is_reported(registry):
    client = await registry.client(http_port=registry.server.session_port)
    with pytest.raises(Problem) as refused:
        await client.services()
    assert refused.value.code in {"not_found", "registry_unreachable"}
    async with contextlib.AsyncExitStack() as stack:
        deaf = await stack.enter_async_context(Client(registry.address, http_port=1))
        with pytest.raises(Problem, match=r"127\.0\.0\.1:1") as refused:
            await deaf.services()
    assert refused.value.code == "registry_unreachable"
    assert "http_port" in refused.value.accepted
    with pytest.raises(Problem, match="invalid http_port 0"):
        Client(registry.address, http_port=0)


def page(names, *, total, number):
    services = [ServiceCount(namespace="n", group="g", service=n, instances=1, healthy=1) for n in names]
    return 200, msgspec.json.encode(ServicePage(total=total, page=number, size=1000, services=services))


def connection_with(get):
    async def http_request(method, url, query, timeout, **_):
        return *await get(url, query, timeout), {}

    return SimpleNamespace(http_request=http_request)


async def test_all_pages_are_read_and_each_service_is_returned_once():
    requests = []

    async def get(url, query, timeout):
        requests.append((url, dict(query)))
        first = [f"a{n}" for n in range(1000)]
        return page(first if query["page"] == "1" else ["a999", "b"], total=1001, number=int(query["page"]))

    found = await http_requests.fetch_all_services(
        connection_with(get), "http://r:1", namespace="n", group=None
    )
    assert [s.service for s in found] == [*(f"a{n}" for n in range(1000)), "b"]
    assert requests == [("http://r:1/services", {"namespace": "n", "size": "1000", "page": p}) for p in "12"]


@pytest.mark.parametrize(
    ("answer", "code"),
    [
        ((503, b'{"code":"not_ready","detail":"it starts"}'), "not_ready"),
        ((200, b"<html>"), "registry_unreachable"),
        ((502, b"<html>"), "registry_unreachable"),
        (aiohttp.ClientPayloadError(), "registry_unreachable"),
        (TimeoutError(), "registry_unreachable"),
    ],
)
async def test_invalid_service_list_raises_a_problem(answer, code):
    async def get(url, query, timeout):
        if isinstance(answer, Exception):
            raise answer
        return answer

    with pytest.raises(Problem) as refused:
        await http_requests.fetch_all_services(connection_with(get), "http://r:1", namespace="n", group=None)
    assert refused.value.code == code


async def test_patterns_and_names_share_their_lists(registry):
    client = await registry.client()
    async with client.register(an_entry(1, service="shop-a")):
        shops = await client.subscribe_matching("shop-*")
        assert await client.subscribe("shop-a") is shops.services[key_of("shop-a")]


def test_short_lived_instances_cost_a_slow_reader_nothing():
    first, last = make_instance(1), make_instance(2)
    watcher = ChangeCoalescer([first.key])
    watcher.take_update({first.key: first}.get)
    for port in range(1000, 2000):
        passing = make_instance(port)
        watcher.record_change(InstanceChanges([passing], []))
        watcher.record_change(InstanceChanges([], [passing.key]))
    watcher.record_change(InstanceChanges([last], [first.key]))
    assert set(watcher._touched_keys) == {first.key, last.key}
    assert watcher.take_update({last.key: last}.get) == ([last], [], [first])


async def test_resubscribing_from_a_removal_event_creates_a_live_subscription():
    client = Client("nowhere")
    matching = client.follow_matching(Pattern(service="o*"))
    session = client.session
    session.on_connected(0.0)
    (question,) = session.take_outgoing_frames()
    instance = make_instance(1)
    snapshot = Snapshot(
        service="orders",
        revision="b.1",
        digest=format_digest(compute_list_digest([instance])),
        settled=True,
        instances=[instance],
    )
    followed_again = []

    def follow_again(event):
        if isinstance(event, events.ListChanged) and event.change.drop:
            followed_again.append(client.follow(ORDERS))

    client.listen(follow_again)

    def receive(frame):
        session.on_frame_received(frame, 0.0)
        client.refresh(ORDERS)  # reports pending events

    receive(Followed(id=question.id, services=[("DEFAULT_GROUP", "orders")]))
    receive(snapshot)
    (old,) = matching.services.values()
    receive(Vanished(namespace="public", group="DEFAULT_GROUP", service="orders"))
    receive(snapshot)
    (new,) = followed_again
    assert new.pick() == instance
    assert matching.services == {ORDERS: new}
    with pytest.raises(Problem) as refused:
        old.pick()
    assert refused.value.code == "not_followed"
