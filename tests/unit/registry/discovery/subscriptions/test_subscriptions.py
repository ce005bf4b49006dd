"""Tests for pushing changes to subscribers: shared encoding, coalescing, batching and barriers."""

import pytest
from tests.support.registry.catalog import ORDERS, BlockedSubscriber, SimulatedCatalog, an_entry, key_of

from rollbook import protocol
from rollbook.model.digest import format_digest
from rollbook.patterns import Pattern
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber
from rollbook_registry.discovery.subscriptions.subscriptions import Subscriptions
from rollbook_registry.naming.model.events import ServiceChanged, ServiceRemoved
from rollbook_registry.naming.model.services import MAX_LOGGED_CHANGES


class CountingCodec(protocol.FrameCodec):
    """Counts the encoded frames."""

    def __init__(self, subprotocol=protocol.MSGPACK_SUBPROTOCOL):
        super().__init__(subprotocol)
        original_encode = self.encode_frame
        self.count = 0

        def encode(frame):
            self.count += 1
            return original_encode(frame)

        self.encode_frame = encode


class SubscriptionsHarness:
    """A catalog and its subscriptions, wired together as they are in the registry."""

    def __init__(self):
        self.state = SimulatedCatalog()
        self.now = 0.0
        self.push_latencies = []
        self.coalesced = 0
        self.subscriptions = Subscriptions(
            boot="b1", get_service=self.state.catalog.get_service,
            services_in=self.state.catalog.services.services_in, wall=lambda: 1000.0 + self.now,
            clock=lambda: self.now, on_acknowledged=self.push_latencies.append,
            on_coalesced=self.count_coalesced,
        )  # fmt: skip
        self.woken = 0
        self.subscriptions.on_pending = self.wake
        self.state.enter("a", an_entry())
        self.deliver_events()

    def wake(self):
        self.woken += 1

    def count_coalesced(self, count):
        self.coalesced += count

    def deliver_events(self):
        for event in self.state.take():
            if isinstance(event, ServiceChanged):
                self.subscriptions.queue_service_change(event)
            elif isinstance(event, ServiceRemoved):
                self.subscriptions.handle_service_removal(event)

    def enter(self, *entries, lease="a"):
        self.state.enter(lease, *entries)
        self.deliver_events()

    def number(self, key=ORDERS):
        return self.state.catalog.get_service(key).version

    def revision(self, key=ORDERS):
        return self.subscriptions.format_revision(self.number(key))


class Reader:
    """A subscriber that receives frames only when the test calls ``take()``."""

    def __init__(self, harness, codec=None, key=ORDERS, revision="", digest=""):
        self.harness = harness
        self.key = key
        self.codec = codec or CountingCodec()
        self.subscriber = BlockedSubscriber(harness.subscriptions, self.codec)
        harness.subscriptions.subscribe_service(self.subscriber, key, revision=revision, digest=digest)

    def take(self):
        return [self.codec.decode_registry_frame(data) for data in self.subscriber.take()]

    def ack(self, revision=None):
        revision = revision or self.harness.revision(self.key)
        self.harness.subscriptions.acknowledge_revision(self.subscriber, self.key, revision)

    def take_one(self):
        (frame,) = self.take()
        return frame


class RecordingSubscriber(Subscriber):
    """A subscriber that records frames as they are pushed. The test acknowledges them explicitly."""

    def __init__(self, harness, *keys, codec=None, **limits):
        super().__init__(codec or CountingCodec(), **limits)
        self.harness = harness
        self.got = []
        self.block_after = None
        for key in keys:
            harness.subscriptions.subscribe_service(self, key, revision="", digest="")

    def send_frame(self, data):
        assert not self.blocked
        self.got.append(self.encoding.decode_registry_frame(data))
        if self.block_after is not None and len(self.got) >= self.block_after:
            self.blocked = True

    def take(self):
        taken, self.got = self.got, []
        return taken

    def ack(self):
        for key in list(self.subscriptions):
            self.harness.subscriptions.acknowledge_revision(self, key, self.harness.revision(key))


@pytest.fixture
def harness():
    return SubscriptionsHarness()


@pytest.fixture
def reader(harness):
    reader = Reader(harness)
    reader.take()
    reader.ack()
    return reader


def test_a_new_subscriber_gets_the_full_list_with_revision_and_digest(harness):
    reader = Reader(harness)
    snapshot = reader.take_one()
    assert [i.port for i in snapshot.instances] == [8080]
    assert snapshot.revision == harness.revision()
    assert snapshot.digest == format_digest(harness.state.catalog.get_service(ORDERS).digest)
    assert snapshot.settled is False
    harness.subscriptions.end_initial_sync()
    assert Reader(harness).take_one().settled is True


def test_an_unknown_service_has_an_empty_list(harness):
    snapshot = Reader(harness, key=key_of("none")).take_one()
    assert (snapshot.instances, snapshot.revision, snapshot.digest) == ([], "b1.0", format_digest(0))


def test_change_is_sent_as_a_delta_from_the_last_sent_revision(harness, reader):
    before = harness.revision()
    harness.now = 5.0
    harness.enter(an_entry(81))
    delta = reader.take_one()
    assert (delta.base, delta.revision, delta.at) == (before, harness.revision(), 1005.0)
    assert ([i.port for i in delta.put], delta.drop) == ([81], [])
    assert reader.take() == []


def test_subscribers_at_the_same_revision_share_one_encoded_frame(harness):
    shared = CountingCodec()
    readers = [Reader(harness, shared) for _ in range(100)]
    for reader in readers:
        reader.take()
        reader.ack()
    assert shared.count == 1
    harness.enter(an_entry(81))
    for reader in readers:
        reader.take()
    assert shared.count == 2
    other = Reader(harness, CountingCodec(protocol.JSON_SUBPROTOCOL))
    other.take()
    assert (other.codec.count, shared.count) == (1, 2)


def test_changes_are_coalesced_while_a_push_is_unacknowledged(harness, reader):
    harness.enter(an_entry(81))
    first = reader.take_one()
    for port in (82, 83, 84):
        harness.enter(an_entry(port))
        # Nothing is queued until the first push is acknowledged.
        assert reader.take() == []
    harness.state.deregister("a", an_entry(82).ref)
    harness.deliver_events()
    assert reader.take() == []
    assert harness.coalesced == 4
    reader.ack(first.revision)
    second = reader.take_one()
    assert second.base == first.revision
    assert sorted(i.port for i in second.put) == [83, 84]
    reader.ack()
    assert reader.take() == []


def test_changes_are_coalesced_while_the_session_cannot_write(harness, reader):
    for port in (81, 82):
        harness.enter(an_entry(port))
        harness.subscriptions.send_pending(1)
    delta = reader.take_one()
    assert sorted(i.port for i in delta.put) == [81, 82]
    assert harness.coalesced == 1


def test_frame_is_built_at_write_time_and_includes_the_latest_change(harness):
    harness.enter(an_entry(81, service="invoices"))
    reader = Reader(harness)
    harness.subscriptions.subscribe_service(reader.subscriber, key_of("invoices"), revision="", digest="")
    writing = reader.subscriber.take()
    next(writing)
    harness.enter(an_entry(82, service="invoices"))
    second = reader.codec.decode_registry_frame(next(writing))
    assert sorted(i.port for i in second.instances) == [81, 82]
    assert list(writing) == []


def test_a_subscriber_too_far_behind_gets_the_full_list(harness, reader):
    harness.enter(an_entry(81))
    first = reader.take_one()
    for n in range(MAX_LOGGED_CHANGES):
        harness.enter(an_entry(82, weight=float(n + 2)))
    reader.ack(first.revision)
    assert isinstance(reader.take_one(), protocol.Delta)
    for n in range(MAX_LOGGED_CHANGES + 1):
        harness.enter(an_entry(82, weight=float(n + 1000)))
    reader.ack()
    reader.take()
    slow = Reader(harness, revision=first.revision, digest="0" * 15 + "1")
    snapshot = slow.take_one()
    assert sorted(i.port for i in snapshot.instances) == [81, 82, 8080]


@pytest.mark.parametrize("revision", ["b1.1", "another.7", "", "nonsense"])
def test_a_subscriber_with_the_current_list_gets_no_list(harness, revision):
    digest = format_digest(harness.state.catalog.get_service(ORDERS).digest)
    reader = Reader(harness, revision=revision, digest=digest)
    assert reader.take() == []
    current = harness.subscriptions.unchanged_list_frame(ORDERS, reader.subscriber)
    assert (current.revision, current.digest, current.settled) == (harness.revision(), digest, False)
    harness.enter(an_entry(81))
    assert harness.subscriptions.unchanged_list_frame(ORDERS, reader.subscriber) is None
    assert reader.take_one().base == current.revision


def test_the_first_subscriber_gets_the_full_list_if_its_revision_is_outdated(harness):
    before, digest = harness.revision(), format_digest(harness.state.catalog.get_service(ORDERS).digest)
    harness.enter(an_entry(81))
    snapshot = Reader(harness, revision=before, digest=digest).take_one()
    assert snapshot.instances == list(harness.state.catalog.get_service(ORDERS).instances.values())


def test_a_returning_subscriber_slightly_behind_gets_a_diff(harness):
    harness.subscriptions.remove_subscriber(Reader(harness).subscriber)
    before, digest = harness.revision(), format_digest(harness.state.catalog.get_service(ORDERS).digest)
    harness.enter(an_entry(81))
    delta = Reader(harness, revision=before, digest=digest).take_one()
    assert (delta.base, [i.port for i in delta.put]) == (before, [81])


@pytest.mark.parametrize("revision", ["another.1", "b1.", "b1.x", "b1.99999", "b1.²"])
def test_a_revision_from_before_the_restart_gets_the_full_list(harness, revision):
    assert isinstance(Reader(harness, revision=revision, digest="f" * 16).take_one(), protocol.Snapshot)


def test_digest_mismatch_at_the_same_revision_triggers_a_snapshot(harness):
    reader = Reader(harness, revision=harness.revision(), digest="f" * 16)
    assert isinstance(reader.take_one(), protocol.Snapshot)


def test_existing_subscriber_gets_a_snapshot_when_a_service_is_recreated(harness, reader):
    harness.state.release("a")
    harness.deliver_events()
    assert len(reader.take_one().drop) == 1
    reader.ack()
    harness.state.wait(61.0)
    assert harness.state.catalog.get_service(ORDERS) is None
    newcomer = Reader(harness)
    newcomer.take()
    newcomer.ack("b1.0")
    harness.enter(an_entry(81), lease="b")
    snapshot = reader.take_one()
    assert [i.port for i in snapshot.instances] == [81]
    delta = newcomer.take_one()
    assert (delta.base, [i.port for i in delta.put]) == ("b1.0", [81])


def test_ack_of_any_revision_but_the_last_sent_is_ignored(harness, reader):
    old = harness.revision()
    harness.enter(an_entry(81))
    reader.take()
    harness.enter(an_entry(82))
    for revision in (old, "b1.99", "x.1", "", harness.revision()):
        reader.ack(revision)
        assert reader.take() == []
    harness.subscriptions.acknowledge_revision(reader.subscriber, key_of("none"), old)


def test_push_latency_is_measured_from_change_to_acknowledgment(harness, reader):
    harness.now = 10.0
    harness.enter(an_entry(81))
    first = reader.take_one()
    harness.now = 10.5
    harness.enter(an_entry(82))
    harness.now = 11.0
    reader.ack(first.revision)
    assert harness.push_latencies == [1.0]
    reader.take()
    harness.now = 12.0
    reader.ack()
    # The latency of a coalesced push is measured from its earliest change.
    assert harness.push_latencies == [1.0, 1.5]


def test_removing_subscriptions_frees_all_their_state(harness, reader):
    harness.subscriptions.subscribe_service(reader.subscriber, key_of("none"), revision="", digest="")
    assert harness.subscriptions.subscription_count == 2
    harness.subscriptions.unsubscribe_service(reader.subscriber, ORDERS)
    harness.subscriptions.unsubscribe_service(reader.subscriber, ORDERS)
    harness.enter(an_entry(81))
    assert [f.service for f in reader.take()] == ["none"]
    harness.subscriptions.remove_subscriber(reader.subscriber)
    assert harness.subscriptions.subscription_count == 0
    assert (
        harness.subscriptions._topics
        == harness.subscriptions._delivery._rounds._queued
        == harness.subscriptions._notices._notices
        == harness.subscriptions._notices._ready_subscribers
        == {}
    )
    assert list(harness.subscriptions.overdue_acknowledgements(-1.0)) == []


def test_a_watcher_is_called_once_for_a_change_or_the_end_of_the_initial_sync(harness):
    calls = []
    harness.subscriptions.watch_service(ORDERS, lambda: calls.append("change"))
    cancelled = harness.subscriptions.watch_service(ORDERS, lambda: calls.append("never"))
    harness.subscriptions.watch_service(key_of("none"), lambda: calls.append("settled"))
    cancelled()
    cancelled()
    harness.enter(an_entry(81))
    harness.enter(an_entry(82))
    assert calls == ["change"]
    harness.subscriptions.end_initial_sync()
    assert calls == ["change", "settled"]
    harness.subscriptions.watch_service(ORDERS, lambda: calls.append("never"))()
    assert harness.subscriptions._watchers == {}


# --- Batched delivery ----------------------------------------------------------------------------------


def synced_subscribers(harness, count, **options):
    """Return subscribers that have the current list."""
    subscribers = [RecordingSubscriber(harness, ORDERS, **options) for _ in range(count)]
    harness.subscriptions.send_pending(1000)
    for subscriber in subscribers:
        subscriber.ack()
        subscriber.take()
    harness.woken = 0
    return subscribers


def frame_counts(subscribers):
    return [len(s.got) for s in subscribers]


def test_change_is_delivered_to_subscribers_in_batches(harness):
    subscribers = synced_subscribers(harness, 5)
    harness.enter(an_entry(81))
    assert (frame_counts(subscribers), harness.woken) == ([0] * 5, 1)
    for turn, expected in enumerate(([1, 1, 0, 0, 0], [1, 1, 1, 1, 0], [1] * 5), 1):
        harness.subscriptions.send_pending(2)
        assert frame_counts(subscribers) == expected
        assert harness.woken == min(turn + 1, 3)
    harness.subscriptions.send_pending(2)
    assert (frame_counts(subscribers), harness.woken) == ([1] * 5, 3)


def test_changes_in_one_loop_iteration_are_pushed_together(harness):
    subscribers = synced_subscribers(harness, 2)
    for port in (81, 82, 83):
        harness.enter(an_entry(port))
    assert harness.woken == 1
    harness.subscriptions.send_pending(1000)
    for subscriber in subscribers:
        (delta,) = subscriber.take()
        assert sorted(i.port for i in delta.put) == [81, 82, 83]


def test_change_during_a_delivery_reaches_each_subscriber_once(harness):
    subscribers = synced_subscribers(harness, 4)
    harness.enter(an_entry(81))
    harness.subscriptions.send_pending(2)
    harness.enter(an_entry(82))
    for _ in range(4):
        harness.subscriptions.send_pending(2)
    first, _, third, _ = (s.take() for s in subscribers)
    assert [[i.port for i in f.put] for f in first] == [[81]]
    assert [sorted(i.port for i in f.put) for f in third] == [[81, 82]]
    for subscriber in subscribers:
        subscriber.harness.subscriptions.acknowledge_revision(subscriber, ORDERS, first[0].revision)
        subscriber.ack()
    harness.subscriptions.send_pending(1000)
    assert [[i.port for i in f.put] for f in subscribers[0].take()] == [[82]]
    assert subscribers[2].take() == []
    assert list(harness.subscriptions.overdue_acknowledgements(-1.0)) != []
    subscribers[0].ack()
    subscribers[1].ack()
    assert list(harness.subscriptions.overdue_acknowledgements(-1.0)) == []


def test_subscribers_can_join_and_leave_during_a_delivery(harness):
    subscribers = synced_subscribers(harness, 4)
    harness.enter(an_entry(81))
    harness.subscriptions.send_pending(1)
    harness.subscriptions.unsubscribe_service(subscribers[2], ORDERS)
    harness.subscriptions.remove_subscriber(subscribers[3])
    newcomer = RecordingSubscriber(harness, ORDERS)
    harness.subscriptions.subscribe_service(subscribers[2], ORDERS, revision="", digest="")
    harness.subscriptions.send_pending(1000)
    assert frame_counts([*subscribers, newcomer]) == [1, 1, 1, 0, 1]
    assert isinstance(subscribers[2].take()[0], protocol.Snapshot)
    assert isinstance(newcomer.take()[0], protocol.Snapshot)
    harness.subscriptions.send_pending(1000)
    assert frame_counts([*subscribers, newcomer]) == [1, 1, 0, 0, 0]


def test_blocked_subscriber_gets_one_coalesced_delta(harness):
    (subscriber,) = synced_subscribers(harness, 1)
    subscriber.blocked = True
    for port in (81, 82):
        harness.enter(an_entry(port))
        harness.subscriptions.send_pending(1000)
    assert frame_counts([subscriber]) == [0]
    harness.woken = 0
    subscriber.blocked = False
    harness.subscriptions.resume_subscriber(subscriber)
    assert harness.woken == 1
    harness.subscriptions.send_pending(1000)
    (delta,) = subscriber.take()
    assert sorted(i.port for i in delta.put) == [81, 82]
    harness.subscriptions.resume_subscriber(subscriber)
    harness.subscriptions.send_pending(1000)
    assert frame_counts([subscriber]) == [0]


def test_a_subscriber_that_blocks_between_its_notices_gets_the_rest_later(harness):
    subscriber = RecordingSubscriber(harness, *(key_of(f"s{n}") for n in range(5)))
    subscriber.block_after = 2
    harness.subscriptions.send_pending(1000)
    assert [f.service for f in subscriber.take()] == ["s0", "s1"]
    harness.subscriptions.send_pending(1000)
    assert subscriber.take() == []
    subscriber.block_after, subscriber.blocked = None, False
    harness.subscriptions.resume_subscriber(subscriber)
    harness.subscriptions.send_pending(2)
    harness.subscriptions.send_pending(2)
    assert [f.service for f in subscriber.take()] == ["s2", "s3", "s4"]


def test_a_subscriber_with_many_notices_does_not_delay_others(harness):
    many, few = [key_of(f"s{n}") for n in range(10)], [key_of("few")]
    busy, other = RecordingSubscriber(harness), RecordingSubscriber(harness)
    (follower,) = synced_subscribers(harness, 1)
    for subscriber, keys in ((busy, many), (other, few)):
        for key in keys:
            harness.subscriptions.subscribe_service(subscriber, key, revision="", digest="")
    harness.enter(an_entry(81))
    harness.subscriptions.send_pending(3)
    assert frame_counts([busy, other, follower]) == [3, 0, 1]
    # The busy subscriber moves to the back of the queue.
    harness.subscriptions.send_pending(3)
    assert frame_counts([busy, other, follower]) == [5, 1, 1]
    harness.subscriptions.send_pending(1000)
    assert frame_counts([busy, other, follower]) == [10, 1, 1]


def test_a_removed_service_is_sent_as_empty_first(harness):
    harness.subscriptions.end_initial_sync()
    (subscriber,) = synced_subscribers(harness, 1)
    harness.subscriptions.subscribe_pattern(subscriber, Pattern("public", "DEFAULT_GROUP", "orders*"), {})
    harness.subscriptions.unsubscribe_service(subscriber, ORDERS)
    harness.state.release("a")
    harness.state.wait(61.0)
    harness.deliver_events()
    harness.subscriptions.send_pending(1000)
    (empty,) = subscriber.take()
    assert (type(empty), empty.instances) == (protocol.Snapshot, [])
    harness.subscriptions.acknowledge_revision(subscriber, ORDERS, empty.revision)
    harness.subscriptions.send_pending(1000)
    assert [type(f) for f in subscriber.take()] == [protocol.Vanished]
    assert harness.subscriptions.subscription_count == 0


def test_all_subscribers_are_updated_if_service_is_removed_mid_delivery(harness):
    harness.subscriptions.end_initial_sync()
    pattern = Pattern("public", "DEFAULT_GROUP", "orders*")
    subscribers = [RecordingSubscriber(harness) for _ in range(3)]
    for subscriber in subscribers:
        harness.subscriptions.subscribe_pattern(subscriber, pattern, {})
    harness.subscriptions.send_pending(1000)
    for subscriber in subscribers:
        subscriber.ack()
        subscriber.take()
    harness.state.release("a")
    harness.deliver_events()
    harness.subscriptions.send_pending(1)
    harness.state.wait(61.0)
    harness.deliver_events()
    harness.subscriptions.send_pending(1000)
    kinds = [[type(f) for f in s.take()] for s in subscribers]
    assert kinds == [[protocol.Delta], [protocol.Snapshot], [protocol.Snapshot]]


def test_a_subscriber_that_already_has_the_pending_list_gets_nothing(harness):
    (other,) = synced_subscribers(harness, 1)
    harness.enter(an_entry(81))
    holder = RecordingSubscriber(harness)
    digest = format_digest(harness.state.catalog.get_service(ORDERS).digest)
    harness.subscriptions.subscribe_service(holder, ORDERS, revision="elsewhere.1", digest=digest)
    harness.subscriptions.send_pending(1000)
    assert frame_counts([other, holder]) == [1, 0]


def test_push_latency_starts_at_the_earliest_pending_change(harness):
    (subscriber,) = synced_subscribers(harness, 1)
    harness.now = 10.0
    harness.enter(an_entry(81))
    harness.now = 11.0
    harness.enter(an_entry(82))
    harness.now = 12.0
    harness.subscriptions.send_pending(1000)
    # Another change is pending when this delta is acknowledged.
    (delta,) = subscriber.take()
    harness.now = 12.5
    harness.enter(an_entry(83))
    harness.now = 13.0
    harness.subscriptions.acknowledge_revision(subscriber, ORDERS, delta.revision)
    harness.subscriptions.send_pending(1000)
    harness.now = 14.0
    subscriber.ack()
    assert harness.push_latencies == [3.0, 1.5]


# --- Barriers ------------------------------------------------------------------------------------------


class Barrier:
    def __init__(self, harness, *keys):
        self.pass_count = 0
        self.remove = harness.subscriptions.add_subscriber_barrier(keys or [ORDERS], self.count_pass)

    def count_pass(self):
        self.pass_count += 1


def test_barrier_passes_immediately_if_all_subscribers_have_acknowledged(harness, reader):
    assert Barrier(harness).pass_count == 1
    assert Barrier(harness, key_of("none")).pass_count == 1


def test_a_barrier_waits_for_all_current_subscribers(harness, reader):
    second = Reader(harness)
    second.take()
    second.ack()
    harness.enter(an_entry(81))
    barrier = Barrier(harness)
    reader.take()
    reader.ack()
    assert barrier.pass_count == 0
    second.take()
    second.ack()
    assert barrier.pass_count == 1
    assert barrier.remove() == 0
    assert not harness.subscriptions._barriers


def test_a_barrier_waits_for_changes_before_it_and_not_for_later_ones(harness, reader):
    harness.enter(an_entry(81))
    barrier = Barrier(harness)
    first = reader.take_one()
    harness.enter(an_entry(82))
    reader.ack(first.revision)
    assert barrier.pass_count == 1


def test_acknowledging_a_later_revision_passes_a_barrier(harness, reader):
    harness.enter(an_entry(81))
    barrier = Barrier(harness)
    harness.enter(an_entry(82))
    reader.take()
    reader.ack()
    assert barrier.pass_count == 1


def test_barrier_does_not_wait_for_later_subscribers(harness, reader):
    harness.enter(an_entry(81))
    barrier = Barrier(harness)
    Reader(harness)
    reader.take()
    reader.ack()
    assert barrier.pass_count == 1


def test_a_barrier_waits_for_subscribers_without_their_first_list(harness):
    reader = Reader(harness)
    barrier = Barrier(harness)
    reader.take()
    assert barrier.pass_count == 0
    reader.ack()
    assert barrier.pass_count == 1


@pytest.mark.parametrize("how", ["leave", "unsubscribe"])
def test_a_barrier_does_not_wait_for_subscribers_that_leave(harness, reader, how):
    harness.enter(an_entry(81))
    barrier = Barrier(harness)
    if how == "leave":
        harness.subscriptions.remove_subscriber(reader.subscriber)
    else:
        harness.subscriptions.unsubscribe_service(reader.subscriber, ORDERS)
    assert barrier.pass_count == 1


def test_a_barrier_over_several_services_waits_for_each(harness, reader):
    harness.enter(an_entry(81, service="invoices"))
    other = Reader(harness, key=key_of("invoices"))
    harness.enter(an_entry(82))
    barrier = Barrier(harness, ORDERS, key_of("invoices"))
    reader.take()
    reader.ack()
    assert barrier.pass_count == 0
    other.take()
    other.ack()
    assert barrier.pass_count == 1


def test_removing_a_barrier_returns_the_number_of_missing_acks(harness, reader):
    second = Reader(harness)
    harness.enter(an_entry(81))
    barrier = Barrier(harness)
    second.take()
    second.ack()
    assert barrier.remove() == 1
    reader.take()
    reader.ack()
    assert barrier.pass_count == 0


def test_barrier_passes_once_a_resubscribed_client_acknowledges_its_snapshot(harness, reader):
    harness.enter(an_entry(81))
    barrier = Barrier(harness)
    reader.take()
    harness.subscriptions.subscribe_service(reader.subscriber, ORDERS, revision="", digest="")
    reader.ack()
    assert barrier.pass_count == 0
    assert isinstance(reader.take_one(), protocol.Snapshot)
    reader.ack()
    assert barrier.pass_count == 1


def test_a_slow_subscriber_of_a_removed_service_gets_its_empty_list(harness, reader):
    harness.enter(an_entry(81))
    first = reader.take_one()
    harness.state.release("a")
    harness.deliver_events()
    harness.state.wait(61.0)
    assert harness.state.catalog.get_service(ORDERS) is None
    reader.ack(first.revision)
    snapshot = reader.take_one()
    assert (snapshot.revision, snapshot.instances) == ("b1.0", [])
    reader.ack(snapshot.revision)
    assert reader.take() == []


class FailingSubscriber(RecordingSubscriber):
    """A subscriber whose sends raise an exception while ``failing`` is set."""

    failing = False

    def send_frame(self, data):
        if self.failing:
            raise ValueError("a bug")
        super().send_frame(data)


def flush_all(harness, most):
    """Call ``send_pending`` until nothing is pending, and return the number of calls that raised."""
    failed, woken = 0, None
    while harness.woken != woken:
        woken = harness.woken
        try:
            harness.subscriptions.send_pending(most)
        except ValueError:
            failed += 1
    return failed


@pytest.mark.parametrize("most", [1, 2, 1000])
def test_error_sending_a_change_does_not_affect_other_subscribers(harness, most):
    other = key_of("other")
    harness.enter(an_entry(service="other"))
    live = [FailingSubscriber(harness, ORDERS, other) for _ in range(5)]
    flush_all(harness, most)
    for each in live:
        each.ack()
        each.take()
    harness.enter(an_entry(81), an_entry(82, service="other"))
    live[1].failing = True
    assert flush_all(harness, most) == 2
    got = [sorted(frame.service for frame in each.take()) for each in live]
    assert got == [["orders", "other"], [], *[["orders", "other"]] * 3]


@pytest.mark.parametrize("most", [1, 2, 1000])
def test_error_sending_a_notice_does_not_affect_other_notices(harness, most):
    live = [FailingSubscriber(harness, ORDERS, key_of("a"), key_of("b")) for _ in range(3)]
    harness.enter(an_entry(81))
    live[0].failing = True
    with pytest.raises(ValueError, match="a bug"):
        harness.subscriptions.send_pending(1)
    live[0].failing = False
    assert flush_all(harness, most) == 0
    assert [len(each.take()) for each in live] == [2, 3, 3]


def test_batch_limit_includes_subscribers_with_nothing_to_send(harness):
    live = [RecordingSubscriber(harness, ORDERS) for _ in range(10)]
    # Resubscribing with the current digest leaves the subscribers queued with nothing to send.
    held = format_digest(harness.state.catalog.get_service(ORDERS).digest)
    for each in live:
        harness.subscriptions.subscribe_service(each, ORDERS, revision=harness.revision(), digest=held)
    looked = harness.woken
    harness.subscriptions.send_pending(4)
    assert harness.woken == looked + 1, "there are more subscribers to check"
    harness.subscriptions.send_pending(4)
    harness.subscriptions.send_pending(4)
    assert harness.woken == looked + 2
    assert [each.take() for each in live] == [[]] * 10


@pytest.mark.parametrize("behind", [True, False])
def test_resubscribing_resets_the_push_latency_of_superseded_changes(harness, behind):
    live = RecordingSubscriber(harness, ORDERS)
    harness.subscriptions.send_pending(1000)
    live.ack()
    held = live.take()[0]
    harness.now = 10.0
    harness.enter(an_entry(81))
    harness.subscriptions.send_pending(1000)
    harness.now = 15.0
    harness.enter(an_entry(82))
    harness.now = 19.0
    offer = {"revision": held.revision, "digest": held.digest} if behind else {"revision": "", "digest": ""}
    harness.subscriptions.subscribe_service(live, ORDERS, **offer)
    assert list(harness.subscriptions.overdue_acknowledgements(0.0)) == [], "no ack should be pending"
    harness.now = 20.0
    harness.subscriptions.send_pending(1000)
    assert [since for *_, since in harness.subscriptions.overdue_acknowledgements(0.0)] == [20.0]
    harness.now = 21.0
    pushed = len(harness.push_latencies)
    live.ack()
    # Any recorded latency starts at the latest change or later, not at the superseded change.
    assert all(took <= 6.0 for took in harness.push_latencies[pushed:])


def test_push_latency_excludes_changes_that_the_subscriber_already_has(harness):
    live = RecordingSubscriber(harness, ORDERS)
    harness.subscriptions.send_pending(1000)
    live.ack()
    harness.now = 10.0
    harness.enter(an_entry(81))
    harness.subscriptions.send_pending(1000)
    held = format_digest(harness.state.catalog.get_service(ORDERS).digest)
    harness.subscriptions.subscribe_service(live, ORDERS, revision=harness.revision(), digest=held)
    harness.now = 100.0
    harness.enter(an_entry(82))
    harness.subscriptions.send_pending(1000)
    harness.now = 101.0
    live.ack()
    assert harness.push_latencies == [1.0]
