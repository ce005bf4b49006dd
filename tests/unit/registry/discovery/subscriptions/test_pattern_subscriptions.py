"""Subscribers to patterns have the lists of all matching services at any time.

Catalog, subscriptions, codecs and client sessions are real. Hypothesis chooses registrations, delays, and the
ends of connections and registries.
"""

from __future__ import annotations

from collections import deque

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.registry.catalog import Patient, SimulatedCatalog, an_entry, key_of

from rollbook import protocol
from rollbook._session.core import subscribe_requests as service_subscriptions
from rollbook._session.core.state import SessionState
from rollbook.errors import Problem
from rollbook.events import Found, ListChanged, Lost, NotListed, PatternAnswered
from rollbook.model.digest import compute_list_digest, format_digest
from rollbook.model.identifiers import LeaseId, ServiceKey
from rollbook.patterns import Pattern
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import KnownList
from rollbook_registry.discovery.subscriptions.subscriptions import Subscriptions
from rollbook_registry.naming.events import ServiceChanged, ServiceRemoved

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


class RegistryHarness:
    """A registry that can be restarted."""

    def __init__(self, **limits):
        self.limits = limits
        self.boots = 0
        self.start()

    def start(self):
        self.boots += 1
        self.state = SimulatedCatalog(empty_service_ttl=20.0)
        self.subscriptions = Subscriptions(
            boot=f"b{self.boots}", get_service=self.state.catalog.get_service,
            services_in=self.state.catalog.services.services_in, wall=lambda: 0.0, clock=lambda: 0.0,
            on_acknowledged=lambda _: None, on_coalesced=lambda _: None,
        )  # fmt: skip

    def deliver_events(self):
        for event in self.state.take():
            if isinstance(event, ServiceChanged):
                self.subscriptions.queue_service_change(event)
            elif isinstance(event, ServiceRemoved):
                self.subscriptions.handle_service_removal(event)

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


class Wire:
    """A client's session, what the registry has of it, and what is on its way between them."""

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
        self.subscriber = Patient(self.harness.subscriptions, self.codec, **self.harness.limits)
        self.client.on_connected(0.0)
        self.send()

    def cut(self):
        self.harness.subscriptions.remove_subscriber(self.subscriber)
        self.client.on_disconnected()

    def send(self):
        self.up.extend(self.codec.encode_frame(f) for f in self.client.take_outgoing_frames())
        for event in self.client.take_session_events():
            self.events.append(event)
            # A client that applies only the events has the same lists.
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
                    take_up = (
                        subscriptions.subscribe_service if frame.named else subscriptions.renew_pattern_match
                    )
                    take_up(self.subscriber, held[0], revision=frame.revision, digest=frame.digest)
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
        raise AssertionError("they never come to rest")

    @property
    def lists(self):
        return {s: {i.key: i for i in v.instances} for s, v in self.client.views.items()}

    def got(self, kind):
        taken = [f for f in self.frames if isinstance(f, kind)]
        self.frames = []
        return taken

    def check(self):
        """What the client holds is what matches; the registry's bookkeeping is what it should be."""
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


@settings(max_examples=300)
@given(st.sets(patterns), st.lists(steps, min_size=10, max_size=60))
def test_subscribers_to_patterns_have_exactly_the_matching_lists(first, steps):  # noqa: PLR0912  # one arm a step
    harness = RegistryHarness()
    wire = Wire(harness, *first)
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
                "follow_pattern" | "unfollow_pattern" | "follow_service" | "unfollow_service" | "refresh_list"
            ):
                # What was followed before is no news, and neither is what a caller does not want any more.
                if what == "follow_pattern":
                    wire.found |= {s for s in wire.client.views if arguments[0].matches(s)}
                before = set(wire.client.views)
                getattr(wire.client.subscriptions, what)(*arguments)
                for gone in before - set(wire.client.views):
                    wire.mirror.pop(gone, None)
                    wire.found.discard(gone)
                wire.found -= {s for s in wire.found if not any(p.matches(s) for p in wire.client.patterns)}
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
                wire.cut()
                wire.connect()
            case "restart":
                wire.cut()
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


@pytest.fixture
def harness():
    harness = RegistryHarness()
    harness.subscriptions.end_initial_sync()
    return harness


def test_present_and_future_matching_services_are_subscribed(harness):
    harness.enter(SERVICES[0], 1)
    wire = Wire(harness, A).settle()
    (followed,) = [f for f in wire.frames if isinstance(f, protocol.Followed)]
    assert followed.services == [("DEFAULT_GROUP", "a")]
    assert [type(e) for e in wire.events] == [Found, PatternAnswered, ListChanged]
    harness.enter(SERVICES[1], 1)
    harness.enter(SERVICES[2], 1)
    harness.enter(SERVICES[3], 1)
    harness.enter(SERVICES[4], 1)
    wire.settle().check()
    assert set(wire.client.views) == {SERVICES[0], SERVICES[1]}


def test_a_change_of_a_followed_service_is_one_delta_as_for_any_subscriber(harness):
    harness.enter(SERVICES[0], 1)
    wire = Wire(harness, A, OTHERS).settle()
    wire.got(object)
    harness.enter(SERVICES[0], 2)
    wire.settle()
    (delta,) = wire.frames
    assert isinstance(delta, protocol.Delta)
    assert [i.port for i in delta.put] == [2]


def test_an_empty_service_stays_until_it_is_removed_and_may_come_back(harness):
    harness.enter(SERVICES[0], 1)
    wire = Wire(harness, A).settle()
    harness.drop(SERVICES[0], 1)
    wire.settle().check()
    assert wire.lists == {SERVICES[0]: {}}
    assert not wire.got(protocol.Vanished)
    harness.wait(21.0)
    wire.settle().check()
    assert wire.got(protocol.Vanished)
    assert wire.client.views == {}
    assert wire.events[-1] == Lost(SERVICES[0])
    assert harness.subscriptions.subscription_count == 0
    harness.enter(SERVICES[0], 2)
    wire.settle().check()
    assert [i.port for i in wire.client.views[SERVICES[0]].instances] == [2]


def test_a_service_that_returns_before_its_removal_was_sent_needs_no_notice(harness):
    harness.enter(SERVICES[0], 1)
    wire = Wire(harness, A).settle()
    harness.drop(SERVICES[0], 1)
    wire.settle()
    harness.wait(21.0)
    harness.enter(SERVICES[0], 2)
    wire.got(object)
    wire.settle().check()
    assert not wire.got(protocol.Vanished)
    assert [i.port for i in wire.client.views[SERVICES[0]].instances] == [2]


def test_a_removal_notice_waits_until_the_empty_list_is_acknowledged(harness):
    harness.enter(SERVICES[0], 1)
    wire = Wire(harness, A).settle()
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


def test_a_returning_client_names_its_lists_and_gets_none_again(harness):
    harness.enter(SERVICES[0], 1)
    harness.enter(SERVICES[1], 1)
    wire = Wire(harness, A).settle()
    wire.cut()
    harness.enter(SERVICES[1], 2)
    wire.connect()
    wire.got(object)
    wire.settle().check()
    kinds = sorted(type(f).__name__ for f in wire.frames)
    assert kinds == ["Current", "Delta", "Followed"]


def test_a_client_with_many_lists_names_them_in_several_frames(harness, monkeypatch):
    monkeypatch.setattr(service_subscriptions, "MAX_HELD_PER_FRAME", 2)
    for n in range(5):
        harness.enter(key_of(f"a{n}"), 1)
    wire = Wire(harness, A).settle()
    wire.cut()
    harness.enter(key_of("a2"), 2)
    wire.connect()
    follows = [wire.codec.decode_client_frame(data) for data in wire.up]
    assert [len(f.held) for f in follows] == [2, 2, 1]
    wire.got(object)
    wire.events.clear()
    while wire.up:
        wire.registry_reads()
    wire.settle().check()
    kinds = sorted(type(f).__name__ for f in wire.frames)
    assert kinds == ["Current"] * 4 + ["Delta"] + ["Followed"] * 3
    # The request gets one response.
    assert len([e for e in wire.events if isinstance(e, PatternAnswered)]) == 1


def test_services_removed_while_the_client_was_away_are_reported(harness):
    harness.enter(SERVICES[0], 1)
    wire = Wire(harness, A).settle()
    wire.cut()
    harness.drop(SERVICES[0], 1)
    harness.wait(21.0)
    wire.connect()
    wire.settle().check()
    assert wire.client.views == {}
    assert [type(e) for e in wire.events[-2:]] == [ListChanged, Lost] or isinstance(wire.events[-1], Lost)


def test_a_restarted_registry_without_data_empties_no_list_before_the_initial_sync(harness):
    harness.enter(SERVICES[0], 1)
    harness.enter(SERVICES[1], 1)
    wire = Wire(harness, A).settle()
    wire.cut()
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
    wire = Wire(harness, A).settle()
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


def test_two_patterns_that_mean_one_service_follow_it_once(harness):
    harness.enter(SERVICES[1], 1)
    wire = Wire(harness, A, AB).settle()
    assert len(wire.got(protocol.Snapshot)) == 1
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


def test_the_end_of_a_pattern_subscriber_leaves_nothing_behind(harness):
    harness.enter(SERVICES[0], 1)
    wire = Wire(harness, *PATTERNS).settle()
    wire.client.subscriptions.follow_service(SERVICES[2])
    wire.send()
    wire.settle()
    wire.cut()
    subscriptions = harness.subscriptions
    assert (subscriptions.subscription_count, subscriptions.pattern_count) == (0, 0)
    assert (
        subscriptions._patterns._patterns
        == subscriptions._topics
        == subscriptions._delivery._changed_topics
        == subscriptions._notices._notices
        == {}
    )


def test_a_pattern_too_many_is_refused_and_named():
    harness = RegistryHarness(max_patterns=2)
    wire = Wire(harness, *PATTERNS).settle()
    (refused,) = wire.got(protocol.Refused)
    assert refused.problem.code == "limit_reached"
    assert "at most 2 patterns (--max-patterns)" in refused.problem.detail
    answered = {e.pattern: e.problem for e in wire.events if isinstance(e, PatternAnswered)}
    assert [p for p, problem in answered.items() if problem] == [OTHERS]
    assert len(wire.subscriber.patterns) == 2


def test_a_pattern_is_answered_while_a_subscription_to_the_same_name_is_pending(harness):
    service = key_of("a1")
    harness.enter(service, 1)
    wire = Wire(harness, Pattern(*service))
    wire.client.subscriptions.follow_service(service)
    wire.send()
    wire.settle()
    assert [e.pattern for e in wire.events if isinstance(e, PatternAnswered)] == [Pattern(*service)]


def test_services_beyond_the_limit_are_reported_and_subscribed_ones_continue():
    harness = RegistryHarness(max_subscriptions=2)
    harness.subscriptions.end_initial_sync()
    for service in ("a3", "a1", "a2"):
        harness.enter(key_of(service), 1)
    wire = Wire(harness, A).settle()
    assert set(wire.lists) == {key_of("a1"), key_of("a2")}
    (answered,) = [e for e in wire.events if isinstance(e, PatternAnswered)]
    assert "cannot subscribe to 1 more service matching" in answered.problem.detail
    assert "at most 2 subscriptions (--max-subscriptions)" in answered.problem.detail
    harness.enter(key_of("a4"), 1)
    wire.settle()
    (omitted,) = [e for e in wire.events if isinstance(e, NotListed)]
    assert (omitted.service, omitted.problem.code) == (key_of("a4"), "limit_reached")
    # Coming back, it gets what it had, not what is first by name now.
    harness.enter(key_of("a0"), 1)
    wire.cut()
    wire.connect()
    wire.settle()
    assert set(wire.lists) == {key_of("a1"), key_of("a2")}
    with pytest.raises(Problem, match="--max-subscriptions"):
        harness.subscriptions.subscribe_service(wire.subscriber, key_of("c"), revision="", digest="")


def test_free_room_is_used_for_omitted_services():
    harness = RegistryHarness(max_subscriptions=3)
    harness.subscriptions.end_initial_sync()
    for service in ("a1", "a2", "a3", "c"):
        harness.enter(key_of(service), 1)
    wire = Wire(harness)
    wire.client.subscriptions.follow_service(key_of("c"))
    wire.client.subscriptions.follow_pattern(A)
    wire.send()
    wire.settle()
    assert set(wire.lists) == {key_of("a1"), key_of("a2"), key_of("c")}
    assert wire.subscriber.has_omitted_services
    # By a name that is wanted no more,
    wire.client.subscriptions.unfollow_service(key_of("c"))
    wire.send()
    wire.settle()
    assert set(wire.lists) == {key_of("a1"), key_of("a2"), key_of("a3")}
    assert not wire.subscriber.has_omitted_services
    # by a service that vanishes,
    harness.enter(key_of("a0"), 1)
    wire.settle()
    assert key_of("a0") not in wire.lists
    harness.drop(key_of("a2"), 1)
    wire.settle()
    harness.wait(21.0)
    wire.settle()
    assert set(wire.lists) == {key_of("a0"), key_of("a1"), key_of("a3")}
    # and by a pattern.
    harness.enter(key_of("b1"), 1)
    wire.client.subscriptions.follow_pattern(Pattern("public", "DEFAULT_GROUP", "b*"))
    wire.send()
    wire.settle()
    assert key_of("b1") not in wire.lists
    wire.client.subscriptions.unfollow_pattern(A)
    wire.send()
    wire.settle()
    assert set(wire.lists) == {key_of("b1")}


def test_a_list_on_its_way_while_another_pattern_matches_is_cleaned_up(harness):
    harness.enter(SERVICES[0], 1)
    everywhere = Pattern("public", "*", "a")
    wire = Wire(harness, everywhere).settle()
    # The registry's next life knows nothing of the service, and says so to who follows it.
    wire.cut()
    harness.start()
    wire.connect()
    wire.registry_reads()
    wire.registry_writes()
    harness.subscriptions.end_initial_sync()
    wire.answers.append(protocol.Settled())
    # Before the client hears of it, it follows another pattern instead.
    wire.client.subscriptions.unfollow_pattern(everywhere)
    wire.client.subscriptions.follow_pattern(A)
    wire.mirror.clear()
    wire.found.clear()
    wire.send()
    wire.settle()
    wire.check()
    assert wire.lists == {}


def test_a_client_that_invents_names_without_reading_gets_a_limited_number_of_notices():
    harness = RegistryHarness(max_subscriptions=3)
    wire = Wire(harness, A).settle()
    for n in range(3):
        harness.subscriptions.renew_pattern_match(
            wire.subscriber, key_of(f"made-up-{n}"), revision="", digest=""
        )
    with pytest.raises(Problem, match="--max-subscriptions"):
        harness.subscriptions.renew_pattern_match(
            wire.subscriber, key_of("made-up-3"), revision="", digest=""
        )


def test_known_lists_without_room_are_dropped_and_reported():
    harness = RegistryHarness()
    harness.subscriptions.end_initial_sync()
    for n in range(3):
        harness.enter(key_of(f"a{n}"), 1)
    wire = Wire(harness, A).settle()
    wire.cut()
    harness.limits["max_subscriptions"] = 2
    wire.connect()
    wire.settle()
    assert len(wire.client.views) == 2
    (lost,) = [e.service for e in wire.events if isinstance(e, Lost)]
    (omitted,) = [e.service for e in wire.events if isinstance(e, NotListed)]
    assert lost == omitted
    assert lost not in wire.client.views


def test_a_new_service_is_compared_with_its_namespaces_patterns_and_a_known_one_with_none(harness):
    class Watched(Pattern):
        looks = 0

        def matches(self, key):
            Watched.looks += 1
            return super().matches(key)

    subscriber = Patient(harness.subscriptions, protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL))
    for n in range(5):
        harness.subscriptions.subscribe_pattern(subscriber, Watched("public", "DEFAULT_GROUP", f"x{n}*"), {})
        harness.subscriptions.subscribe_pattern(subscriber, Watched("prod", "DEFAULT_GROUP", f"x{n}*"), {})
    Watched.looks = 0
    harness.enter(key_of("a"), 1)
    assert Watched.looks == 5
    for n in range(20):
        harness.enter(key_of("a"), 1, weight=float(n))
    harness.drop(key_of("a"), 1)
    assert Watched.looks == 5


def test_settings_alone_make_no_service_to_follow(harness):
    harness.state.catalog.services.add_service(SERVICES[0], 0.0)
    wire = Wire(harness, A).settle()
    assert wire.client.views == {}
    harness.enter(SERVICES[0], 1)
    wire.settle().check()
    assert set(wire.client.views) == {SERVICES[0]}


def test_a_service_unsubscribed_by_name_stays_subscribed_by_its_pattern(harness):
    harness.enter(SERVICES[0], 1)
    wire = Wire(harness, A)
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


def test_a_removed_service_ends_with_its_subscription_by_name(harness):
    wire = Wire(harness, A)
    wire.client.subscriptions.follow_service(SERVICES[0])
    wire.send()
    wire.settle().check()
    wire.client.subscriptions.unfollow_service(SERVICES[0])
    wire.send()
    wire.settle().check()
    assert wire.client.views == {}


def test_a_slow_subscriber_of_a_removed_service_gets_the_empty_list_first(harness):
    harness.enter(SERVICES[0], 1)
    wire = Wire(harness, A).settle()
    wire.got(object)
    harness.drop(SERVICES[0], 1)
    harness.wait(21.0)
    wire.settle().check()
    assert [type(f) for f in wire.frames] == [protocol.Snapshot, protocol.Vanished]


def test_a_list_that_was_announced_but_vanished_unseen_is_forgotten(harness):
    harness.enter(SERVICES[0], 1)
    wire = Wire(harness, A)
    wire.registry_reads()
    wire.registry_writes()
    wire.client_reads()
    assert not wire.client.views[SERVICES[0]].known
    wire.cut()
    harness.drop(SERVICES[0], 1)
    harness.wait(21.0)
    wire.connect()
    wire.settle().check()
    assert wire.client.views == {}
