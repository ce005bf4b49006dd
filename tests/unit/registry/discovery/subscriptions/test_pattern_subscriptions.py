"""Tests that pattern subscribers receive the instance lists of all matching services.

The catalog, subscriptions, codecs and client sessions are real. Hypothesis generates the registrations,
delays, disconnections and registry restarts.
"""

from collections import deque

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.registry.catalog import BlockedSubscriber, SimulatedCatalog, an_entry, key_of
from tests.support.registry.subscriptions import SubscriptionsHarness

from rollbook import protocol
from rollbook._session.core import subscribe_requests as service_subscriptions
from rollbook._session.core.state import SessionState
from rollbook.errors import Problem
from rollbook.events import Found, ListChanged, Lost, NotListed, PatternAnswered
from rollbook.model.digest import compute_list_digest, format_digest
from rollbook.model.identifiers import LeaseId, ServiceKey
from rollbook.patterns import Pattern
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import KnownList

A = Pattern(service="a*")
AB = Pattern(service="*b*")
OTHERS = Pattern(group="*", service="a")
PATTERNS = (A, AB, OTHERS)
SERVICES = [
    ServiceKey("public", "DEFAULT_GROUP", "a"),
    ServiceKey("public", "DEFAULT_GROUP", "ab"),
    ServiceKey("public", "DEFAULT_GROUP", "c"),
    ServiceKey("public", "other", "a"),
    ServiceKey("prod", "DEFAULT_GROUP", "a"),
]


class PatternHarness(SubscriptionsHarness):
    """A registry that can be restarted."""

    def __init__(self, **limits):
        self.limits = limits
        self.boots = 0
        self.start()

    def start(self):
        self.boots += 1
        super().__init__(SimulatedCatalog(empty_service_ttl=20.0), boot=f"b{self.boots}")

    def enter(self, key, port, *, lease="x", **fields):
        self.state.enter(
            lease, an_entry(port, service=key.name, group=key.group, namespace=key.namespace, **fields)
        )
        self.deliver_events()

    def drop(self, key, port, lease="x"):
        entry = an_entry(port, service=key.name, group=key.group, namespace=key.namespace)
        self.state.deregister(lease, entry.ref)
        self.deliver_events()

    def wait(self, seconds):
        self.state.wait(seconds)
        self.deliver_events()

    def lists(self, wanted):
        return {
            s.key: dict(s.instances)
            for s in self.state.catalog.services
            if s.version and any(p.matches(s.key) for p in wanted)
        }


class SimulatedConnection:
    """A client, its subscriber in the registry, and the frames in flight between them."""

    def __init__(self, harness, *patterns, subprotocol=protocol.MSGPACK_SUBPROTOCOL):
        self.harness = harness
        self.codec = protocol.FrameCodec(subprotocol)
        self.client = SessionState(LeaseId("reader"))
        self.events = []
        self.frames = []
        self.mirror = {}
        self.found = set()
        for pattern in patterns:
            self.client.subscriptions.follow_pattern(pattern)
        self.connect()

    def connect(self):
        self.up, self.down, self.answers = deque(), deque(), []
        self.subscriber = BlockedSubscriber(self.harness.subscriptions, self.codec, **self.harness.limits)
        self.client.on_connected(0.0)
        self.send()

    def disconnect(self):
        self.harness.subscriptions.remove_subscriber(self.subscriber)
        self.client.on_disconnected()

    def send(self):
        self.up.extend(self.codec.encode_frame(f) for f in self.client.take_outgoing_frames())
        for event in self.client.take_session_events():
            self.events.append(event)
            # Replaying the events alone must reproduce the client's lists.
            match event:
                case Found(service):
                    assert service not in self.found
                    self.found.add(service)
                case Lost(service):
                    self.found.remove(service)
                    assert not self.mirror.pop(service, {})
                case ListChanged(service, change):
                    held = self.mirror.setdefault(service, {})
                    held.update((i.key, i) for i in change.put)
                    for key in change.drop:
                        del held[key]

    def registry_reads(self):
        subscriptions = self.harness.subscriptions
        frame = self.codec.decode_client_frame(self.up.popleft())
        held = []
        try:
            match frame:
                case protocol.Ack():
                    key = ServiceKey(frame.namespace, frame.group, frame.service)
                    subscriptions.acknowledge_revision(self.subscriber, key, frame.revision)
                case protocol.Subscribe():
                    held = [ServiceKey(frame.namespace, frame.group, frame.service)]
                    subscribe = (
                        subscriptions.subscribe_service if frame.named else subscriptions.renew_pattern_match
                    )
                    subscribe(self.subscriber, held[0], revision=frame.revision, digest=frame.digest)
                case protocol.Unsubscribe():
                    subscriptions.unsubscribe_service(
                        self.subscriber, ServiceKey(frame.namespace, frame.group, frame.service)
                    )
                case protocol.Follow():
                    held = {
                        ServiceKey(frame.namespace, h.group, h.service): KnownList(h.revision, h.digest)
                        for h in frame.held
                    }
                    pattern = Pattern(frame.namespace, frame.group, frame.pattern)
                    found, problem = subscriptions.subscribe_pattern(self.subscriber, pattern, held)
                    self.answers.append(
                        protocol.Followed(
                            id=frame.id, services=[(k.group, k.name) for k in found],
                            problem=problem.details() if problem else None,
                        )
                    )  # fmt: skip
                case protocol.Unfollow():
                    subscriptions.unsubscribe_pattern(
                        self.subscriber, Pattern(frame.namespace, frame.group, frame.pattern)
                    )
        except Problem as problem:
            self.answers.append(protocol.Refused(id=frame.id, problem=problem.details()))
        currents = (subscriptions.unchanged_list_frame(key, self.subscriber) for key in held)
        self.answers.extend(c for c in currents if c is not None)

    def registry_writes(self):
        self.down.extend(self.codec.encode_frame(f) for f in self.answers)
        self.answers.clear()
        self.down.extend(self.subscriber.take())

    def client_reads(self):
        frame = self.codec.decode_registry_frame(self.down.popleft())
        self.frames.append(frame)
        self.client.on_frame_received(frame, 0.0)
        self.send()

    def settle(self):
        for _ in range(100):
            while self.up:
                self.registry_reads()
            self.registry_writes()
            while self.down:
                self.client_reads()
            if not self.up:
                return self
        raise AssertionError("the client and the registry never stopped exchanging frames")

    @property
    def lists(self):
        return {s: {i.key: i for i in v.instances} for s, v in self.client.views.items()}

    def take_frames(self, kind):
        taken = [f for f in self.frames if isinstance(f, kind)]
        self.frames = []
        return taken

    def check(self):
        """Assert that the client has exactly the matching lists and that the registry's state agrees."""
        wanted = self.client.patterns
        named = self.client.subscriptions._subscribed_services
        expected = self.harness.lists(wanted)
        assert self.lists == {**{key: {} for key in named}, **expected, **self.named_lists(named)}
        for service, view in self.client.views.items():
            assert view.digest == format_digest(compute_list_digest(self.lists[service].values()))
            assert self.mirror.get(service, {}) == self.lists[service]
        matched = {s for s in self.client.views if any(p.matches(s) for p in wanted)}
        assert matched <= self.found
        assert set(self.subscriber.subscriptions) == set(self.client.views)
        assert {k for k, s in self.subscriber.subscriptions.items() if s.by_name} == named
        assert set(self.subscriber.patterns) == set(wanted)
        assert self.subscriber not in self.harness.subscriptions._notices

    def named_lists(self, named):
        found = {key: self.harness.state.catalog.get_service(key) for key in named}
        return {key: dict(service.instances) for key, service in found.items() if service}


services = st.sampled_from(SERVICES)
patterns = st.sampled_from(PATTERNS)
steps = st.one_of(
    st.tuples(st.just("put"), services, st.integers(1, 2), st.sampled_from([1.0, 2.0])),
    st.tuples(st.just("drop"), services, st.integers(1, 2)),
    st.tuples(st.just("pass"), st.sampled_from([1.0, 40.0])),
    st.tuples(st.just("follow_pattern"), patterns),
    st.tuples(st.just("unfollow_pattern"), patterns),
    st.tuples(st.just("follow_service"), services),
    st.tuples(st.just("unfollow_service"), services),
    st.tuples(st.just("refresh_list"), services),
    *[
        st.tuples(st.just(what))
        for what in ("read", "write", "get", "get", "all", "reconnect", "restart", "settled")
    ],
)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [60, pytest.param(300, marks=pytest.mark.thorough)])
def test_subscribers_to_patterns_have_exactly_the_matching_lists(examples):
    @settings(max_examples=examples)
    @given(st.sets(patterns), st.lists(steps, min_size=10, max_size=60))
    def check(first, steps):  # noqa: PLR0912  # one branch per step
        harness = PatternHarness()
        wire = SimulatedConnection(harness, *first)
        for what, *arguments in steps:
            match what:
                case "put":
                    key, port, weight = arguments
                    harness.enter(key, port, weight=weight)
                case "drop":
                    harness.drop(*arguments)
                case "pass":
                    harness.wait(*arguments)
                case (
                    "follow_pattern"
                    | "unfollow_pattern"
                    | "follow_service"
                    | "unfollow_service"
                    | "refresh_list"
                ):
                    # The client emits no events for services that it already watched or that the caller
                    # unsubscribes from, so update the mirror directly.
                    if what == "follow_pattern":
                        wire.found |= {s for s in wire.client.views if arguments[0].matches(s)}
                    before = set(wire.client.views)
                    getattr(wire.client.subscriptions, what)(*arguments)
                    for gone in before - set(wire.client.views):
                        wire.mirror.pop(gone, None)
                        wire.found.discard(gone)
                    wire.found -= {
                        s for s in wire.found if not any(p.matches(s) for p in wire.client.patterns)
                    }
                    wire.send()
                case "read" if wire.up:
                    wire.registry_reads()
                case "write":
                    wire.registry_writes()
                case "get" if wire.down:
                    wire.client_reads()
                case "all":
                    wire.settle()
                case "reconnect":
                    wire.disconnect()
                    wire.connect()
                case "restart":
                    wire.disconnect()
                    harness.start()
                    wire.connect()
                case "settled" if not harness.subscriptions.initial_sync_complete:
                    harness.subscriptions.end_initial_sync()
                    wire.answers.append(protocol.Settled())
        if not harness.subscriptions.initial_sync_complete:
            harness.subscriptions.end_initial_sync()
            wire.answers.append(protocol.Settled())
        wire.settle()
        wire.check()

    check()


@pytest.fixture
def harness():
    harness = PatternHarness()
    harness.subscriptions.end_initial_sync()
    return harness


def test_existing_and_future_matching_services_are_subscribed(harness):
    harness.enter(SERVICES[0], 1)
    wire = SimulatedConnection(harness, A).settle()
    (followed,) = [f for f in wire.frames if isinstance(f, protocol.Followed)]
    assert followed.services == [("DEFAULT_GROUP", "a")]
    assert [type(e) for e in wire.events] == [Found, PatternAnswered, ListChanged]
    harness.enter(SERVICES[1], 1)
    harness.enter(SERVICES[2], 1)
    harness.enter(SERVICES[3], 1)
    harness.enter(SERVICES[4], 1)
    wire.settle().check()
    assert set(wire.client.views) == {SERVICES[0], SERVICES[1]}


def test_change_to_a_matching_service_is_sent_as_one_delta(harness):
    harness.enter(SERVICES[0], 1)
    wire = SimulatedConnection(harness, A, OTHERS).settle()
    wire.take_frames(object)
    harness.enter(SERVICES[0], 2)
    wire.settle()
    (delta,) = wire.frames
    assert isinstance(delta, protocol.Delta)
    assert [i.port for i in delta.put] == [2]


def test_an_empty_service_stays_until_it_is_removed_and_may_come_back(harness):
    harness.enter(SERVICES[0], 1)
    wire = SimulatedConnection(harness, A).settle()
    harness.drop(SERVICES[0], 1)
    wire.settle().check()
    assert wire.lists == {SERVICES[0]: {}}
    assert not wire.take_frames(protocol.Vanished)
    harness.wait(21.0)
    wire.settle().check()
    assert wire.take_frames(protocol.Vanished)
    assert wire.client.views == {}
    assert wire.events[-1] == Lost(SERVICES[0])
    assert harness.subscriptions.subscription_count == 0
    harness.enter(SERVICES[0], 2)
    wire.settle().check()
    assert [i.port for i in wire.client.views[SERVICES[0]].instances] == [2]


def test_a_service_that_returns_before_its_removal_was_sent_needs_no_notice(harness):
    harness.enter(SERVICES[0], 1)
    wire = SimulatedConnection(harness, A).settle()
    harness.drop(SERVICES[0], 1)
    wire.settle()
    harness.wait(21.0)
    harness.enter(SERVICES[0], 2)
    wire.take_frames(object)
    wire.settle().check()
    assert not wire.take_frames(protocol.Vanished)
    assert [i.port for i in wire.client.views[SERVICES[0]].instances] == [2]


def test_a_removal_notice_waits_until_the_empty_list_is_acknowledged(harness):
    harness.enter(SERVICES[0], 1)
    wire = SimulatedConnection(harness, A).settle()
    harness.drop(SERVICES[0], 1)
    passed = []
    harness.subscriptions.add_subscriber_barrier([SERVICES[0]], lambda: passed.append(True))
    wire.registry_writes()
    harness.wait(21.0)
    wire.registry_writes()
    assert not passed
    assert SERVICES[0] in wire.subscriber.subscriptions
    wire.settle().check()
    assert passed
    assert wire.client.views == {}


def test_reconnecting_client_is_not_sent_lists_that_it_already_has(harness):
    harness.enter(SERVICES[0], 1)
    harness.enter(SERVICES[1], 1)
    wire = SimulatedConnection(harness, A).settle()
    wire.disconnect()
    harness.enter(SERVICES[1], 2)
    wire.connect()
    wire.take_frames(object)
    wire.settle().check()
    kinds = sorted(type(f).__name__ for f in wire.frames)
    assert kinds == ["Current", "Delta", "Followed"]


def test_client_reports_many_cached_lists_in_several_frames(harness, monkeypatch):
    monkeypatch.setattr(service_subscriptions, "MAX_HELD_PER_FRAME", 2)
    for n in range(5):
        harness.enter(key_of(f"a{n}"), 1)
    wire = SimulatedConnection(harness, A).settle()
    wire.disconnect()
    harness.enter(key_of("a2"), 2)
    wire.connect()
    follows = [wire.codec.decode_client_frame(data) for data in wire.up]
    assert [len(f.held) for f in follows] == [2, 2, 1]
    wire.take_frames(object)
    wire.events.clear()
    while wire.up:
        wire.registry_reads()
    wire.settle().check()
    kinds = sorted(type(f).__name__ for f in wire.frames)
    assert kinds == ["Current"] * 4 + ["Delta"] + ["Followed"] * 3
    # The caller still sees only one response.
    assert len([e for e in wire.events if isinstance(e, PatternAnswered)]) == 1


def test_services_removed_while_the_client_was_disconnected_are_reported(harness):
    harness.enter(SERVICES[0], 1)
    wire = SimulatedConnection(harness, A).settle()
    wire.disconnect()
    harness.drop(SERVICES[0], 1)
    harness.wait(21.0)
    wire.connect()
    wire.settle().check()
    assert wire.client.views == {}
    assert [type(e) for e in wire.events[-2:]] == [ListChanged, Lost] or isinstance(wire.events[-1], Lost)


def test_empty_restarted_registry_clears_no_list_during_initial_sync(harness):
    harness.enter(SERVICES[0], 1)
    harness.enter(SERVICES[1], 1)
    wire = SimulatedConnection(harness, A).settle()
    wire.disconnect()
    harness.start()
    wire.connect()
    wire.settle()
    assert [len(v) for v in wire.lists.values()] == [1, 1]
    harness.enter(SERVICES[0], 1)
    wire.settle()
    harness.subscriptions.end_initial_sync()
    wire.answers.append(protocol.Settled())
    wire.settle().check()
    assert set(wire.lists) == {SERVICES[0]}


def test_a_subscription_by_name_outlives_pattern_and_service(harness):
    harness.enter(SERVICES[0], 1)
    wire = SimulatedConnection(harness, A).settle()
    wire.client.subscriptions.follow_service(SERVICES[0])
    wire.send()
    wire.settle()
    wire.client.subscriptions.unfollow_pattern(A)
    wire.send()
    harness.enter(SERVICES[1], 1)
    harness.drop(SERVICES[0], 1)
    harness.wait(21.0)
    wire.settle().check()
    assert set(wire.client.views) == {SERVICES[0]}
    assert harness.subscriptions.pattern_count == 0


def test_service_matching_two_patterns_is_subscribed_once(harness):
    harness.enter(SERVICES[1], 1)
    wire = SimulatedConnection(harness, A, AB).settle()
    assert len(wire.take_frames(protocol.Snapshot)) == 1
    assert harness.subscriptions.subscription_count == 1
    wire.client.subscriptions.unfollow_pattern(A)
    wire.send()
    harness.enter(SERVICES[1], 2)
    wire.settle().check()
    assert len(wire.client.views[SERVICES[1]].instances) == 2
    wire.client.subscriptions.unfollow_pattern(AB)
    wire.send()
    wire.settle().check()
    assert (harness.subscriptions.subscription_count, harness.subscriptions.pattern_count) == (0, 0)


def test_removing_a_pattern_subscriber_frees_all_its_state(harness):
    harness.enter(SERVICES[0], 1)
    wire = SimulatedConnection(harness, *PATTERNS).settle()
    wire.client.subscriptions.follow_service(SERVICES[2])
    wire.send()
    wire.settle()
    wire.disconnect()
    subscriptions = harness.subscriptions
    assert (subscriptions.subscription_count, subscriptions.pattern_count) == (0, 0)
    assert (
        subscriptions._patterns._patterns
        == subscriptions._topics
        == subscriptions._delivery._rounds._queued
        == subscriptions._notices._notices
        == {}
    )


def test_pattern_over_the_limit_is_rejected():
    harness = PatternHarness(max_patterns=2)
    wire = SimulatedConnection(harness, *PATTERNS).settle()
    (refused,) = wire.take_frames(protocol.Refused)
    assert refused.problem.code == "limit_reached"
    assert "at most 2 patterns (--max-patterns)" in refused.problem.detail
    answered = {e.pattern: e.problem for e in wire.events if isinstance(e, PatternAnswered)}
    assert [p for p, problem in answered.items() if problem] == [OTHERS]
    assert len(wire.subscriber.patterns) == 2


def test_pattern_gets_a_response_while_same_name_subscription_is_pending(harness):
    service = key_of("a1")
    harness.enter(service, 1)
    wire = SimulatedConnection(harness, Pattern(*service))
    wire.client.subscriptions.follow_service(service)
    wire.send()
    wire.settle()
    assert [e.pattern for e in wire.events if isinstance(e, PatternAnswered)] == [Pattern(*service)]


def test_matching_services_over_the_limit_are_omitted_and_reported():
    harness = PatternHarness(max_subscriptions=2)
    harness.subscriptions.end_initial_sync()
    for service in ("a3", "a1", "a2"):
        harness.enter(key_of(service), 1)
    wire = SimulatedConnection(harness, A).settle()
    assert set(wire.lists) == {key_of("a1"), key_of("a2")}
    (answered,) = [e for e in wire.events if isinstance(e, PatternAnswered)]
    assert "cannot subscribe to 1 more service matching" in answered.problem.detail
    assert "at most 2 subscriptions (--max-subscriptions)" in answered.problem.detail
    harness.enter(key_of("a4"), 1)
    wire.settle()
    (omitted,) = [e for e in wire.events if isinstance(e, NotListed)]
    assert (omitted.service, omitted.problem.code) == (key_of("a4"), "limit_reached")
    # After reconnecting, the client keeps its services even though a0 now sorts first.
    harness.enter(key_of("a0"), 1)
    wire.disconnect()
    wire.connect()
    wire.settle()
    assert set(wire.lists) == {key_of("a1"), key_of("a2")}
    with pytest.raises(Problem, match="--max-subscriptions"):
        harness.subscriptions.subscribe_service(wire.subscriber, key_of("c"), revision="", digest="")


def test_omitted_services_are_subscribed_when_capacity_is_freed():
    harness = PatternHarness(max_subscriptions=3)
    harness.subscriptions.end_initial_sync()
    for service in ("a1", "a2", "a3", "c"):
        harness.enter(key_of(service), 1)
    wire = SimulatedConnection(harness)
    wire.client.subscriptions.follow_service(key_of("c"))
    wire.client.subscriptions.follow_pattern(A)
    wire.send()
    wire.settle()
    assert set(wire.lists) == {key_of("a1"), key_of("a2"), key_of("c")}
    assert wire.subscriber.has_omitted_services
    # Unsubscribing from a service frees a slot.
    wire.client.subscriptions.unfollow_service(key_of("c"))
    wire.send()
    wire.settle()
    assert set(wire.lists) == {key_of("a1"), key_of("a2"), key_of("a3")}
    assert not wire.subscriber.has_omitted_services
    # Removing a service frees a slot.
    harness.enter(key_of("a0"), 1)
    wire.settle()
    assert key_of("a0") not in wire.lists
    harness.drop(key_of("a2"), 1)
    wire.settle()
    harness.wait(21.0)
    wire.settle()
    assert set(wire.lists) == {key_of("a0"), key_of("a1"), key_of("a3")}
    # Unsubscribing from a pattern frees its slots.
    harness.enter(key_of("b1"), 1)
    wire.client.subscriptions.follow_pattern(Pattern("public", "DEFAULT_GROUP", "b*"))
    wire.send()
    wire.settle()
    assert key_of("b1") not in wire.lists
    wire.client.subscriptions.unfollow_pattern(A)
    wire.send()
    wire.settle()
    assert set(wire.lists) == {key_of("b1")}


def test_stale_list_in_flight_during_a_pattern_switch_is_cleaned_up(harness):
    harness.enter(SERVICES[0], 1)
    everywhere = Pattern("public", "*", "a")
    wire = SimulatedConnection(harness, everywhere).settle()
    # The restarted registry does not have the service and reports that to the subscriber.
    wire.disconnect()
    harness.start()
    wire.connect()
    wire.registry_reads()
    wire.registry_writes()
    harness.subscriptions.end_initial_sync()
    wire.answers.append(protocol.Settled())
    # The client switches to another pattern before it reads the response.
    wire.client.subscriptions.unfollow_pattern(everywhere)
    wire.client.subscriptions.follow_pattern(A)
    wire.mirror.clear()
    wire.found.clear()
    wire.send()
    wire.settle()
    wire.check()
    assert wire.lists == {}


def test_queued_notices_for_nonexistent_services_are_limited():
    harness = PatternHarness(max_subscriptions=3)
    wire = SimulatedConnection(harness, A).settle()
    for n in range(3):
        harness.subscriptions.renew_pattern_match(
            wire.subscriber, key_of(f"made-up-{n}"), revision="", digest=""
        )
    with pytest.raises(Problem, match="--max-subscriptions"):
        harness.subscriptions.renew_pattern_match(
            wire.subscriber, key_of("made-up-3"), revision="", digest=""
        )


def test_cached_lists_over_the_limit_are_dropped_and_reported():
    harness = PatternHarness()
    harness.subscriptions.end_initial_sync()
    for n in range(3):
        harness.enter(key_of(f"a{n}"), 1)
    wire = SimulatedConnection(harness, A).settle()
    wire.disconnect()
    harness.limits["max_subscriptions"] = 2
    wire.connect()
    wire.settle()
    assert len(wire.client.views) == 2
    (lost,) = [e.service for e in wire.events if isinstance(e, Lost)]
    (omitted,) = [e.service for e in wire.events if isinstance(e, NotListed)]
    assert lost == omitted
    assert lost not in wire.client.views


def test_service_is_matched_once_and_only_against_patterns_in_its_namespace(harness):
    class CountingPattern(Pattern):
        match_count = 0

        def matches(self, key):
            CountingPattern.match_count += 1
            return super().matches(key)

    subscriber = BlockedSubscriber(harness.subscriptions, protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL))
    for n in range(5):
        harness.subscriptions.subscribe_pattern(
            subscriber, CountingPattern("public", "DEFAULT_GROUP", f"x{n}*"), {}
        )
        harness.subscriptions.subscribe_pattern(
            subscriber, CountingPattern("prod", "DEFAULT_GROUP", f"x{n}*"), {}
        )
    CountingPattern.match_count = 0
    harness.enter(key_of("a"), 1)
    assert CountingPattern.match_count == 5
    for n in range(20):
        harness.enter(key_of("a"), 1, weight=float(n))
    harness.drop(key_of("a"), 1)
    assert CountingPattern.match_count == 5


def test_service_with_only_settings_does_not_match_patterns(harness):
    harness.state.catalog.services.add_service(SERVICES[0])
    wire = SimulatedConnection(harness, A).settle()
    assert wire.client.views == {}
    harness.enter(SERVICES[0], 1)
    wire.settle().check()
    assert set(wire.client.views) == {SERVICES[0]}


def test_a_service_unsubscribed_by_name_stays_subscribed_by_its_pattern(harness):
    harness.enter(SERVICES[0], 1)
    wire = SimulatedConnection(harness, A)
    wire.client.subscriptions.follow_service(SERVICES[0])
    wire.send()
    wire.settle()
    wire.client.subscriptions.unfollow_service(SERVICES[0])
    wire.send()
    harness.enter(SERVICES[0], 2)
    wire.settle().check()
    assert len(wire.client.views[SERVICES[0]].instances) == 2
    harness.drop(SERVICES[0], 1)
    harness.drop(SERVICES[0], 2)
    wire.settle()
    harness.wait(21.0)
    wire.settle().check()
    assert wire.client.views == {}


def test_unsubscribing_from_a_missing_service_drops_it_despite_a_pattern(harness):
    wire = SimulatedConnection(harness, A)
    wire.client.subscriptions.follow_service(SERVICES[0])
    wire.send()
    wire.settle().check()
    wire.client.subscriptions.unfollow_service(SERVICES[0])
    wire.send()
    wire.settle().check()
    assert wire.client.views == {}


def test_a_slow_subscriber_of_a_removed_service_gets_the_empty_list_first(harness):
    harness.enter(SERVICES[0], 1)
    wire = SimulatedConnection(harness, A).settle()
    wire.take_frames(object)
    harness.drop(SERVICES[0], 1)
    harness.wait(21.0)
    wire.settle().check()
    assert [type(f) for f in wire.frames] == [protocol.Snapshot, protocol.Vanished]


def test_service_removed_before_its_first_list_arrives_is_dropped(harness):
    harness.enter(SERVICES[0], 1)
    wire = SimulatedConnection(harness, A)
    wire.registry_reads()
    wire.registry_writes()
    wire.client_reads()
    assert not wire.client.views[SERVICES[0]].known
    wire.disconnect()
    harness.drop(SERVICES[0], 1)
    harness.wait(21.0)
    wire.connect()
    wire.settle().check()
    assert wire.client.views == {}
