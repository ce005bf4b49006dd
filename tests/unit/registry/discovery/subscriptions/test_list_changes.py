"""Tests that clients that apply deltas converge on the registry's instance list."""

from collections import deque
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.registry.catalog import ORDERS, SimulatedCatalog, an_entry
from tests.support.registry.subscriptions import SubscriptionsHarness

from rollbook import protocol
from rollbook._session.core.state import SessionState
from rollbook.events import ListChanged
from rollbook.model import Instance
from rollbook.model.digest import compute_list_digest, format_digest
from rollbook.model.identifiers import LeaseId
from rollbook_common.program import pacing
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber
from rollbook_registry.naming.model import services


class QueueSubscriber(Subscriber):
    """A subscriber that appends its frames to a queue."""

    def __init__(self, codec, down):
        super().__init__(codec)
        self.down = down

    def send_frame(self, data):
        assert not self.blocked
        self.down.append(data)


class SimulatedConnection:
    """A client, its subscriber in the registry, and the frames in flight between them."""

    def __init__(self, harness, subprotocol):
        self.harness = harness
        self.codec = protocol.FrameCodec(subprotocol)
        self.client = SessionState(LeaseId("reader"))
        self.client.subscriptions.follow_service(ORDERS)
        self.mirror: dict[str, Instance] = {}
        self.snapshots = 0
        self.connect()

    def connect(self):
        self.up: deque[bytes] = deque()
        self.down: deque[bytes] = deque()
        self.answers: list = []
        self.subscriber = QueueSubscriber(self.codec, self.down)
        self.client.on_connected(0.0)
        self.send()

    def reconnect(self):
        self.harness.subscriptions.remove_subscriber(self.subscriber)
        self.client.on_disconnected()
        self.connect()

    def send(self):
        self.up.extend(self.codec.encode_frame(f) for f in self.client.take_outgoing_frames())
        for event in self.client.take_session_events():
            assert isinstance(event, ListChanged)
            # Replaying the events alone must reproduce the client's list.
            for instance in event.change.put:
                self.mirror[instance.key] = instance
            for key in event.change.drop:
                del self.mirror[key]
        assert self.mirror == {i.key: i for i in self.client.views[ORDERS].instances}

    def registry_reads(self):
        subscriptions = self.harness.subscriptions
        frame = self.codec.decode_client_frame(self.up.popleft())
        if isinstance(frame, protocol.Ack):
            subscriptions.acknowledge_revision(self.subscriber, ORDERS, frame.revision)
        else:
            subscriptions.subscribe_service(
                self.subscriber, ORDERS, revision=frame.revision, digest=frame.digest
            )
            current = subscriptions.unchanged_list_frame(ORDERS, self.subscriber)
            if current is not None:
                self.send_response(self.codec.encode_frame(current))

    def send_response(self, data):
        # If the subscriber is blocked, hold the response so that it is sent first after unblocking.
        (self.answers if self.subscriber.blocked else self.down).append(data)

    def registry_writes(self):
        self.harness.subscriptions.send_pending(1)

    def block(self):
        self.subscriber.blocked = True

    def unblock(self):
        self.subscriber.blocked = False
        self.down.extend(self.answers)
        self.answers.clear()
        self.harness.subscriptions.resume_subscriber(self.subscriber)

    def client_reads(self):
        frame = self.codec.decode_registry_frame(self.down.popleft())
        self.snapshots += isinstance(frame, protocol.Snapshot)
        self.client.on_frame_received(frame, 0.0)
        view = self.client.views[ORDERS]
        if frame.revision == view.revision:
            assert view.digest == (frame.digest or view.digest)
        self.send()

    def settle(self):
        self.unblock()
        for _ in range(50):
            while self.up:
                self.registry_reads()
            self.harness.subscriptions.send_pending(1000)
            while self.down:
                self.client_reads()
            if not self.up and not self.harness.subscriptions._flush_requested:
                return
        raise AssertionError("the client and the registry never stopped exchanging frames")


class ListChangesHarness(SubscriptionsHarness):
    """A synchronized registry with one connection for each of the given subprotocols."""

    def __init__(self, wires):
        super().__init__(SimulatedCatalog())
        self.subscriptions.end_initial_sync()
        self.wires = [SimulatedConnection(self, s) for s in wires]


ports = st.integers(1, 4)
steps = st.one_of(
    st.tuples(st.just("put"), ports, st.sampled_from([1.0, 2.0])),
    st.tuples(st.just("drop"), ports),
    st.tuples(st.just("pass"), st.sampled_from([1.0, 20.0, 70.0])),
    *[
        st.tuples(st.just(what), st.integers(0, 1))
        for what in ("read", "write", "get", "refresh", "all", "reconnect", "block", "unblock")
    ],
)


@pytest.mark.slow
@pytest.mark.parametrize(
    "large", [1, pytest.param(services.LARGE_SERVICE_INSTANCES, marks=pytest.mark.thorough)]
)
@pytest.mark.parametrize("examples", [50, pytest.param(200, marks=pytest.mark.thorough)])
def test_clients_converge_regardless_of_delivery_delays(large, examples):
    @settings(max_examples=examples)
    @given(st.lists(steps, min_size=20, max_size=60), st.sampled_from(protocol.SUBPROTOCOLS))
    def check(steps, second):
        # Without a time slice, the delivery of a large list pauses after every step.
        with (
            patch.object(services, "LARGE_SERVICE_INSTANCES", large),
            patch.object(pacing, "SLICE_SECONDS", 0.0),
        ):
            check_convergence(ListChangesHarness([protocol.MSGPACK_SUBPROTOCOL, second]), steps)

    check()


def check_convergence(harness, steps):
    for what, argument, *more in steps:
        if what == "put":
            harness.state.enter("a", an_entry(argument, weight=more[0]))
        elif what == "drop":
            harness.state.deregister("a", an_entry(argument).ref)
        elif what == "pass":
            harness.state.wait(argument)
        else:
            wire = harness.wires[argument]
            if what == "read" and wire.up:
                wire.registry_reads()
            elif what == "write":
                wire.registry_writes()
            elif what == "get" and wire.down:
                wire.client_reads()
            elif what == "refresh":
                wire.client.subscriptions.refresh_list(ORDERS)
                wire.send()
            elif what == "all":
                wire.settle()
            elif what in {"reconnect", "block", "unblock"}:
                getattr(wire, what)()
        harness.deliver_events()
    for wire in harness.wires:
        wire.settle()
        service = harness.state.catalog.get_service(ORDERS)
        listed = service.instances if service else {}
        view = wire.client.views[ORDERS]
        assert {i.key: i for i in view.instances} == listed
        assert view.digest == format_digest(compute_list_digest(listed.values()))


@pytest.mark.parametrize("subprotocol", protocol.SUBPROTOCOLS)
def test_client_that_keeps_up_receives_only_one_snapshot(subprotocol):
    harness = ListChangesHarness([subprotocol])
    (wire,) = harness.wires
    wire.settle()
    for n in range(300):
        harness.state.enter("a", an_entry(n % 7 + 1, weight=float(n)))
        harness.deliver_events()
        wire.settle()
    assert wire.snapshots == 1
    assert len(wire.mirror) == 7


@pytest.fixture
def large_harness(monkeypatch):
    """Two clients that have asked for a large list, whose delivery pauses after every step."""
    monkeypatch.setattr(pacing, "SLICE_SECONDS", 0.0)
    harness = ListChangesHarness([protocol.MSGPACK_SUBPROTOCOL] * 2)
    harness.state.enter("a", *(an_entry(port) for port in range(1, services.LARGE_SERVICE_INSTANCES + 2)))
    harness.deliver_events()
    for wire in harness.wires:
        wire.registry_reads()
    return harness


def test_constant_changes_do_not_keep_a_large_list_from_its_subscribers(large_harness):
    first, second = large_harness.wires
    iterations = 0
    while not (first.down and second.down):
        iterations += 1
        assert iterations < 20
        large_harness.state.register("a", an_entry(20_000 + iterations))
        large_harness.deliver_events()
        large_harness.subscriptions.send_pending(1000)
    assert iterations > 5
    assert first.down[0] is second.down[0]
    first.settle()
    assert (first.snapshots, len(first.mirror)) == (1, services.LARGE_SERVICE_INSTANCES + 1 + iterations)


def test_a_large_list_is_not_sent_after_the_subscription_has_ended(large_harness):
    first, second = large_harness.wires
    large_harness.subscriptions.send_pending(1000)
    large_harness.subscriptions.unsubscribe_service(first.subscriber, ORDERS)
    second.settle()
    assert (len(first.down), second.snapshots) == (0, 1)


def test_a_large_list_is_not_sent_as_unsettled_after_the_initial_sync_has_ended(large_harness):
    subscriptions = large_harness.subscriptions
    subscriptions.initial_sync_complete = subscriptions._frames.initial_sync_complete = False
    subscriptions.send_pending(1000)
    subscriptions.end_initial_sync()
    for wire in large_harness.wires:
        wire.settle()
        assert wire.client.views[ORDERS].settled


def test_subscribers_time_out_if_their_large_list_cannot_be_encoded(large_harness, monkeypatch):
    monkeypatch.setattr(QueueSubscriber, "encode_large_list", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        large_harness.subscriptions.send_pending(1000)
    large_harness.subscriptions.send_pending(1000)
    assert len(list(large_harness.subscriptions.overdue_acknowledgements(0))) == 2


def test_a_change_that_a_large_list_includes_does_not_count_toward_later_latencies(large_harness):
    first, second = large_harness.wires
    large_harness.subscriptions._notices.send_notices(2, large_harness.subscriptions._next_notice_frame)
    large_harness.state.register("a", an_entry(20_000))
    large_harness.deliver_events()
    first.settle()
    second.settle()
    assert first.subscriber.subscriptions[ORDERS].pending_at is None


def test_a_barrier_waits_for_a_large_list_that_is_still_being_encoded(large_harness):
    passed = []
    large_harness.subscriptions.send_pending(1000)
    large_harness.subscriptions.add_subscriber_barrier([ORDERS], lambda: passed.append(True))
    for wire in large_harness.wires:
        assert not passed
        wire.settle()
    assert passed


def test_client_converges_when_the_list_reverts_during_a_refresh():
    harness = ListChangesHarness([protocol.MSGPACK_SUBPROTOCOL])
    (wire,) = harness.wires
    harness.state.enter("a", an_entry(1))
    harness.deliver_events()
    wire.settle()
    # The client requests a refresh while a delta is still in flight.
    harness.state.register("a", an_entry(2))
    harness.deliver_events()
    wire.registry_writes()
    wire.client.subscriptions.refresh_list(ORDERS)
    wire.send()
    # Undo the change, so that the client's digest is current again when the registry reads the request.
    harness.state.deregister("a", an_entry(2).ref)
    harness.deliver_events()
    wire.settle()
    assert [i.port for i in wire.client.views[ORDERS].instances] == [1]
