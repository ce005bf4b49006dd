"""Tests for session message handling, without sockets."""

import pytest
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.registry.servers import make_api_context

from rollbook import protocol
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.api.sessions.core.message_handlers import RegistrySession
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber
from rollbook_registry.naming.state.entry_groups import DEPARTURE_MEMORY

CODEC = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


class Timer:
    def __init__(self, at, call):
        self.at, self.call = at, call

    def cancel(self):
        self.call = None


class RecordingSessionClient(Subscriber):
    """A session client that records responses and pushes in the order of arrival."""

    client_ip = "127.0.0.1"

    def __init__(self, harness):
        super().__init__(CODEC)
        self.harness = harness
        self.received = []
        self.timers = []
        self.session = RegistrySession(make_api_context(harness.registry), UNRESTRICTED_CLIENT, CODEC, self)

    def send_frame(self, data):
        self.received.append(CODEC.decode_registry_frame(data))

    def send_response(self, frame):
        self.received.append(frame)

    def record_rejection(self, problem):
        pass

    def call_later(self, seconds, call):
        self.timers.append(Timer(self.harness.now + seconds, call))
        return self.timers[-1]

    def send(self, *frames):
        """Send frames; return the responses, without pushes."""
        before = len(self.received)
        for frame in frames:
            self.session.handle_message(CODEC.encode_frame(frame))
        return self.received[before:]

    def attach(self, lease="a"):
        (attached,) = self.send(protocol.Attach(lease=lease))
        return attached

    def pushed(self):
        """Send pending changes; return the pushed frames."""
        before = len(self.received)
        self.harness.registry.subscriptions.send_pending(1000)
        return self.received[before:]

    def pending_timers(self):
        return [t for t in self.timers if t.call is not None]


class ManualClockRegistry:
    """A registry core whose clock and client timers advance only when the test says so."""

    def __init__(self, directory):
        self.now = 1000.0
        settings = RegistrySettings(data_dir=directory, auth="none")
        self.registry = Registry(settings, clock=lambda: self.now, wall=lambda: self.now)

    def advance_time(self, seconds, *clients):
        self.now += seconds
        for client in clients:
            for timer in client.pending_timers():
                if timer.at <= self.now:
                    timer.call()


@pytest.fixture
def harness(tmp_path):
    return ManualClockRegistry(tmp_path)


@pytest.fixture
def provider(harness):
    client = RecordingSessionClient(harness)
    client.attach()
    return client


@pytest.fixture
def caller(harness):
    """A client that has subscribed to ``orders`` and acknowledged the empty snapshot."""
    client = RecordingSessionClient(harness)
    assert client.send(protocol.Subscribe(id=1, service="orders")) == []
    (snapshot,) = client.pushed()
    client.send(protocol.Ack(service="orders", revision=snapshot.revision))
    return client


def test_a_response_comes_before_the_push_that_it_causes(provider):
    provider.send(protocol.Subscribe(id=1, service="orders"))
    answers = provider.send(protocol.Register(id=2, entries=[an_entry()]), protocol.Ping(n=3))
    assert [type(a) for a in answers] == [protocol.Done, protocol.Pong]
    assert [type(p) for p in provider.pushed()] == [protocol.Snapshot]


def test_changes_in_one_packet_are_combined_into_one_delta(provider, caller):
    provider.send(protocol.Register(id=1, entries=[an_entry(1)]))
    (first,) = caller.pushed()
    caller.send(protocol.Ack(service="orders", revision=first.revision))
    provider.send(
        protocol.Register(id=2, entries=[an_entry(2)]),
        protocol.Deregister(id=3, entries=[a_ref(1)]),
        protocol.Register(id=4, entries=[an_entry(3)]),
    )
    (delta,) = caller.pushed()
    assert sorted(i.port for i in delta.put) == [2, 3]
    assert delta.drop == ["10.0.0.1:1:DEFAULT"]


def test_barrier_without_pending_subscribers_completes_immediately(provider):
    (done,) = provider.send(protocol.Barrier(id=5, services=[tuple(ORDERS)], timeout=9.0))
    assert (done.id, done.complete) == (5, True)
    assert provider.pending_timers() == []


def test_barrier_completes_when_all_subscribers_have_acknowledged(harness, provider, caller):
    provider.send(protocol.Register(id=1, entries=[an_entry()]))
    assert provider.send(protocol.Barrier(id=5, services=[tuple(ORDERS)], timeout=9.0)) == []
    (delta,) = caller.pushed()
    caller.send(protocol.Ack(service="orders", revision=delta.revision))
    assert provider.received[-1] == protocol.Done(id=5, complete=True)
    assert provider.pending_timers() == []
    assert not harness.registry.subscriptions._barriers


@pytest.mark.parametrize("first_step", ["check fails", "sidecar leaves", "pod closes", "operator drops"])
def test_drain_waits_for_a_service_that_the_sidecar_does_not_know(harness, provider, caller, first_step):
    own = an_entry(8080, service="main", owner="pod", alive=True)
    added = an_entry(9090, owner="pod", ready=True, beats_required=True)
    operator = RecordingSessionClient(harness)
    operator.send(
        protocol.Attach(lease="operator", kind="operator", epoch=1), protocol.Register(id=1, entries=[added])
    )
    provider.send(protocol.Register(id=1, entries=[own]))
    (delta,) = caller.pushed()
    assert [instance.healthy for instance in delta.put] == [True]
    caller.send(protocol.Ack(service="orders", revision=delta.revision))
    sender, frame = {
        "check fails": (provider, protocol.Beat(term=1, down=[own.ref])),
        "sidecar leaves": (provider, protocol.Deregister(id=2, entries=[own.ref])),
        "pod closes": (operator, protocol.Close(id=2, uids=["pod"])),
        "operator drops": (operator, protocol.Deregister(id=2, entries=[added.ref])),
    }[first_step]
    sender.send(frame)
    assert provider.send(protocol.Barrier(id=5, services=[tuple(own.service_key)], timeout=9.0)) == []
    (delta,) = caller.pushed()
    assert not any(instance.healthy for instance in delta.put)
    caller.send(protocol.Ack(service="orders", revision=delta.revision))
    assert provider.received[-1] == protocol.Done(id=5, complete=True)
    finish_steps(harness.registry.catalog.clean_up_in_steps(harness.now + DEPARTURE_MEMORY + 1))
    assert not harness.registry.catalog.groups.departures


def test_timed_out_barrier_gets_only_one_response(harness, provider, caller):
    provider.send(protocol.Register(id=1, entries=[an_entry()]))
    provider.send(protocol.Barrier(id=5, services=[tuple(ORDERS)], timeout=9.0))
    harness.advance_time(8.9, provider)
    assert [f.id for f in provider.received if isinstance(f, protocol.Done)] == [1]
    harness.advance_time(0.2, provider)
    assert provider.received[-1] == protocol.Done(id=5, complete=False)
    (delta,) = caller.pushed()
    caller.send(protocol.Ack(service="orders", revision=delta.revision))
    assert [f.id for f in provider.received if isinstance(f, protocol.Done)] == [1, 5]


def test_the_end_of_a_session_removes_its_barriers_and_detaches_its_lease(harness, provider, caller):
    provider.send(protocol.Register(id=1, entries=[an_entry()]))
    provider.send(protocol.Barrier(id=5, services=[tuple(ORDERS)], timeout=9.0))
    provider.session.end_session()
    assert provider.pending_timers() == []
    assert not harness.registry.subscriptions._barriers
    assert harness.registry.catalog.get_lease("a").holder is None
    assert [type(f) for f in provider.received] == [protocol.Attached, protocol.Done]


def test_the_end_of_a_session_releases_the_barriers_of_others(provider, caller):
    provider.send(protocol.Register(id=1, entries=[an_entry()]))
    provider.send(protocol.Barrier(id=5, services=[tuple(ORDERS)], timeout=9.0))
    caller.session.end_session()
    assert provider.received[-1] == protocol.Done(id=5, complete=True)


def test_ack_without_a_subscription_is_ignored_and_invalid_ack_is_rejected(caller):
    assert caller.send(protocol.Ack(service="invoices", revision="x.1")) == []
    (refused,) = caller.send(protocol.Ack(service="a b", revision="x.1"))
    assert (refused.problem.code, refused.problem.field) == ("bad_value", "service")


def test_an_accepted_heartbeat_has_no_response(harness, provider):
    provider.send(protocol.Register(id=1, entries=[an_entry()]))
    harness.now += 20.0
    assert provider.send(protocol.Beat(term=1)) == []
    refused, ended = provider.send(protocol.Beat(term=1, down=[a_ref(65536)]), protocol.Beat(term=0))
    assert (refused.problem.code, refused.problem.field) == ("bad_value", "down[0].port")
    assert isinstance(ended, protocol.LeaseEnded)
