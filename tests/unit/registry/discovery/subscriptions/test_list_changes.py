"""Tests that clients that apply deltas converge on the registry's instance list."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.registry.catalog import ORDERS, SimulatedCatalog, an_entry

from rollbook import protocol
from rollbook._session.core.state import SessionState
from rollbook.events import ListChanged
from rollbook.model.digest import compute_list_digest, format_digest
from rollbook.model.identifiers import LeaseId
from rollbook_common.program import pacing
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber
from rollbook_registry.discovery.subscriptions.subscriptions import Subscriptions
from rollbook_registry.naming.model import services
from rollbook_registry.naming.model.events import ServiceChanged, ServiceRemoved

if TYPE_CHECKING:
    from rollbook.model import Instance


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

    def __init__(self, world, subprotocol):
        self.world = world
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
        self.world.subscriptions.remove_subscriber(self.subscriber)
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
        subscriptions = self.world.subscriptions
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
        self.world.subscriptions.send_pending(1)

    def block(self):
        self.subscriber.blocked = True

    def unblock(self):
        self.subscriber.blocked = False
        self.down.extend(self.answers)
        self.answers.clear()
        self.world.subscriptions.resume_subscriber(self.subscriber)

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
            self.world.subscriptions.send_pending(1000)
            while self.down:
                self.client_reads()
            if not self.up and not self.world.subscriptions._flush_requested:
                return
        raise AssertionError("the client and the registry never stopped exchanging frames")


class RegistryHarness:
    def __init__(self, wires):
        self.state = SimulatedCatalog()
        self.subscriptions = Subscriptions(
            boot="b1", get_service=self.state.catalog.get_service,
            services_in=self.state.catalog.services.services_in, wall=lambda: 0.0, clock=lambda: 0.0,
            on_acknowledged=lambda _: None, on_coalesced=lambda _: None,
        )  # fmt: skip
        self.subscriptions.end_initial_sync()
        self.wires = [SimulatedConnection(self, s) for s in wires]

    def deliver_events(self):
        for event in self.state.take():
            if isinstance(event, ServiceChanged):
                self.subscriptions.queue_service_change(event)
            elif isinstance(event, ServiceRemoved):
                self.subscriptions.handle_service_removal(event)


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
@pytest.mark.parametrize("large", [1, services.LARGE_SERVICE_INSTANCES])
@settings(max_examples=200)
@given(st.lists(steps, min_size=20, max_size=60), st.sampled_from(protocol.SUBPROTOCOLS))
def test_clients_converge_regardless_of_delivery_delays(large, steps, second):
    # Without a time slice, the delivery of a large list pauses after every step.
    with patch.object(services, "LARGE_SERVICE_INSTANCES", large), patch.object(pacing, "SLICE_SECONDS", 0.0):
        check_convergence(RegistryHarness([protocol.MSGPACK_SUBPROTOCOL, second]), steps)


def check_convergence(world, steps):
    for what, argument, *more in steps:
        if what == "put":
            world.state.enter("a", an_entry(argument, weight=more[0]))
        elif what == "drop":
            world.state.deregister("a", an_entry(argument).ref)
        elif what == "pass":
            world.state.wait(argument)
        else:
            wire = world.wires[argument]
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
        world.deliver_events()
    for wire in world.wires:
        wire.settle()
        service = world.state.catalog.get_service(ORDERS)
        listed = service.instances if service else {}
        view = wire.client.views[ORDERS]
        assert {i.key: i for i in view.instances} == listed
        assert view.digest == format_digest(compute_list_digest(listed.values()))


@pytest.mark.parametrize("subprotocol", protocol.SUBPROTOCOLS)
def test_client_that_keeps_up_receives_only_one_snapshot(subprotocol):
    world = RegistryHarness([subprotocol])
    (wire,) = world.wires
    wire.settle()
    for n in range(300):
        world.state.enter("a", an_entry(n % 7 + 1, weight=float(n)))
        world.deliver_events()
        wire.settle()
    assert wire.snapshots == 1
    assert len(wire.mirror) == 7


@pytest.fixture
def large_world(monkeypatch):
    """Two clients that have asked for a large list, whose delivery pauses after every step."""
    monkeypatch.setattr(pacing, "SLICE_SECONDS", 0.0)
    world = RegistryHarness([protocol.MSGPACK_SUBPROTOCOL] * 2)
    world.state.enter("a", *(an_entry(port) for port in range(1, services.LARGE_SERVICE_INSTANCES + 2)))
    world.deliver_events()
    for wire in world.wires:
        wire.registry_reads()
    return world


def test_constant_changes_do_not_keep_a_large_list_from_its_subscribers(large_world):
    first, second = large_world.wires
    iterations = 0
    while not (first.down and second.down):
        iterations += 1
        assert iterations < 20
        large_world.state.register("a", an_entry(20_000 + iterations))
        large_world.deliver_events()
        large_world.subscriptions.send_pending(1000)
    assert iterations > 5
    assert first.down[0] is second.down[0]
    first.settle()
    assert (first.snapshots, len(first.mirror)) == (1, services.LARGE_SERVICE_INSTANCES + 1 + iterations)


def test_a_large_list_is_not_sent_after_the_subscription_has_ended(large_world):
    first, second = large_world.wires
    large_world.subscriptions.send_pending(1000)
    large_world.subscriptions.unsubscribe_service(first.subscriber, ORDERS)
    second.settle()
    assert (len(first.down), second.snapshots) == (0, 1)


def test_a_large_list_is_not_sent_as_unsettled_after_the_initial_sync_has_ended(large_world):
    subscriptions = large_world.subscriptions
    subscriptions.initial_sync_complete = subscriptions._frames.initial_sync_complete = False
    subscriptions.send_pending(1000)
    subscriptions.end_initial_sync()
    for wire in large_world.wires:
        wire.settle()
        assert wire.client.views[ORDERS].settled


def test_subscribers_time_out_if_their_large_list_cannot_be_encoded(large_world, monkeypatch):
    monkeypatch.setattr(QueueSubscriber, "encode_large_list", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        large_world.subscriptions.send_pending(1000)
    large_world.subscriptions.send_pending(1000)
    assert len(list(large_world.subscriptions.overdue_acknowledgements(0))) == 2


def test_a_change_that_a_large_list_includes_does_not_count_toward_later_latencies(large_world):
    first, second = large_world.wires
    large_world.subscriptions._notices.send_notices(2, large_world.subscriptions._next_notice_frame)
    large_world.state.register("a", an_entry(20_000))
    large_world.deliver_events()
    first.settle()
    second.settle()
    assert first.subscriber.subscriptions[ORDERS].pending_at is None


def test_a_barrier_waits_for_a_large_list_that_is_still_being_encoded(large_world):
    passed = []
    large_world.subscriptions.send_pending(1000)
    large_world.subscriptions.add_subscriber_barrier([ORDERS], lambda: passed.append(True))
    for wire in large_world.wires:
        assert not passed
        wire.settle()
    assert passed


def test_client_converges_when_the_list_reverts_during_a_refresh():
    world = RegistryHarness([protocol.MSGPACK_SUBPROTOCOL])
    (wire,) = world.wires
    world.state.enter("a", an_entry(1))
    world.deliver_events()
    wire.settle()
    # The client requests a refresh while a delta is still in flight.
    world.state.register("a", an_entry(2))
    world.deliver_events()
    wire.registry_writes()
    wire.client.subscriptions.refresh_list(ORDERS)
    wire.send()
    # Undo the change, so that the client's digest is current again when the registry reads the request.
    world.state.deregister("a", an_entry(2).ref)
    world.deliver_events()
    wire.settle()
    assert [i.port for i in wire.client.views[ORDERS].instances] == [1]
