"""Tests for the client's session state across reconnections, expired leases, and registry restarts."""

import pytest
from tests.support.registry.catalog import ORDERS, a_ref, an_entry, key_of

from rollbook import events, protocol
from rollbook._session.core import registrations, state
from rollbook.clock import StallAwareClock
from rollbook.errors import Problem
from rollbook.model import EntryRef, Instance
from rollbook.model.digest import compute_list_digest, format_digest
from rollbook.model.identifiers import LeaseId

POD_TERMINATING = Problem("pod_terminating", "pod u is terminating")


class SessionHarness:
    """A session state and a fake registry."""

    def __init__(self, **options):
        self.session = state.SessionState(LeaseId("lease"), **options)
        self.now = 0.0
        self.clock = StallAwareClock(0.0)
        self.term = 0

    def connect(self, boot="b1", **attached):
        """Connect and attach, and return the frames that the client sends after `Attach`."""
        self.session.on_connected(self.now)
        before = self.sent()
        assert isinstance(before[0], protocol.Attach)
        return before[1:] + self.attach(boot, **attached)

    def attach(self, boot="b1", *, resumed=False, settled=True, beat_interval=5.0, **more):
        self.term += 1
        return self.receive(
            protocol.Attached(
                boot=boot, term=self.term, resumed=resumed, settled=settled, beat_interval=beat_interval,
                unhealthy_after=15.0, remove_after=30.0, **more,
            )
        )  # fmt: skip

    def receive(self, frame):
        self.session.on_frame_received(frame, self.now)
        return self.sent()

    def done(self, frame):
        return self.receive(protocol.Done(id=frame.id, term=self.term))

    def refuse(self, frame, problem):
        return self.receive(protocol.Refused(id=getattr(frame, "id", 0), problem=problem.details()))

    def sent(self):
        return self.session.take_outgoing_frames()

    def take_events(self, kind=object):
        return [e for e in self.session.take_session_events() if isinstance(e, kind)]

    def wait(self, seconds, step=0.25):
        """Advance the clock tick by tick, and return the frames that the client sends."""
        frames_sent = []
        end = self.now + seconds
        while self.now + step <= end:
            self.now += step
            self.session.on_tick(self.now, self.clock.advance_clock(self.now))
            frames_sent += self.sent()
        return frames_sent


def snapshot(revision, *instances, settled=True):
    return protocol.Snapshot(
        service="orders", revision=revision, settled=settled,
        digest=format_digest(compute_list_digest(instances)),
        instances=list(instances),
    )  # fmt: skip


def an_instance(n):
    return Instance(key=f"10.0.0.{n}:80:DEFAULT", ip=f"10.0.0.{n}", port=80)


def frame_types(sent):
    return [type(f).__name__ for f in sent]


@pytest.fixture
def harness():
    return SessionHarness()


@pytest.fixture
def operator():
    return SessionHarness(kind="operator", epoch=3)


# --- attaching and registering --------------------------------------------------------------------------


def test_idle_client_sends_nothing_and_subscriptions_need_no_lease(harness):
    harness.session.on_connected(0.0)
    assert harness.sent() == []
    harness.session.subscriptions.follow_service(ORDERS)
    assert harness.sent() == [protocol.Subscribe(id=1, service="orders")]
    assert not harness.session.attached


def test_entry_is_registered_after_attaching_and_then_confirmed(harness):
    harness.session.put_entries([an_entry()])
    assert harness.sent() == []
    harness.session.on_connected(0.0)
    assert harness.sent() == [protocol.Attach(lease="lease")]
    (register,) = harness.attach()
    assert register.entries == [an_entry()]
    assert not harness.session.is_confirmed(a_ref())
    harness.done(register)
    assert harness.session.is_confirmed(a_ref())
    assert harness.take_events() == [events.Confirmed((a_ref(),))]


def test_first_entry_of_an_open_connection_attaches(harness):
    harness.session.on_connected(0.0)
    harness.session.put_entries([an_entry()])
    harness.session.put_entries([an_entry(81)])
    assert harness.sent() == [protocol.Attach(lease="lease")]
    (register,) = harness.attach()
    assert register.entries == [an_entry(), an_entry(81)]


def test_heartbeat_omits_invalid_references(harness):
    harness.session.put_entries([an_entry(port, alive=False) for port in (80, 81, 82)])
    (together,) = harness.connect()
    taken, held, odd = harness.refuse(together, Problem("bad_value", "no", field="entries[2].ip"))
    harness.done(taken)
    # The registry may still store an earlier registration of a valid entry that it now rejects.
    harness.refuse(held, Problem("limit_reached", "no"))
    harness.refuse(odd, Problem("bad_value", "no", field="entries[0].ip"))
    (heartbeat,) = harness.wait(5.0, step=5.0)[:1]
    assert heartbeat.down == [a_ref(80), a_ref(81)]


def test_references_are_sent_in_the_form_in_which_they_were_registered(harness):
    harness.session.put_entries([an_entry(80)])
    harness.done(*harness.connect())
    harness.session.set_down_entries([a_ref(80.0)], harness.now)
    (heartbeat,) = harness.sent()
    assert [type(ref.port) for ref in heartbeat.down] == [int]
    harness.session.remove_entries([a_ref(80.0)])
    (deregister,) = harness.sent()
    assert [type(ref.port) for ref in deregister.entries] == [int]


def test_rejected_removal_is_retried_one_entry_at_a_time(harness):
    refs = [a_ref(port) for port in (80, 81, 82)]
    harness.session.put_entries([an_entry(ref.port) for ref in refs])
    harness.done(*harness.connect())
    harness.session.remove_entries(refs)
    (together,) = harness.sent()
    # An entry that was put again must not be removed after its new registration.
    harness.session.put_entries([an_entry(82)])
    harness.sent()
    harness.take_events()
    good, bad = harness.refuse(together, Problem("bad_value", "entries[1].port is wrong"))
    assert [good.entries, bad.entries] == [refs[:1], refs[1:2]]
    harness.done(good)
    # The registry cannot have an entry whose reference is invalid.
    assert harness.refuse(bad, Problem("bad_value", "entries[0].port is wrong")) == []
    assert harness.take_events() == [events.Withdrawn((refs[0],)), events.Withdrawn((refs[1],))]
    assert not harness.session.registrations.deregistering


def test_removal_continues_after_one_frame_is_rejected(harness, monkeypatch):
    monkeypatch.setattr(registrations, "MAX_ENTRIES_PER_FRAME", 1)
    harness.session.put_entries([an_entry(80), an_entry(81)])
    harness.done(*harness.connect())
    harness.session.remove_entries([a_ref(80), a_ref(81)])
    (first,) = harness.sent()
    (second,) = harness.refuse(first, Problem("bad_value", "entries[0].port is wrong"))
    assert second.entries == [a_ref(81)]


def test_response_to_an_older_removal_does_not_confirm_a_newer_one(harness):
    harness.session.put_entries([an_entry()])
    harness.done(*harness.connect())
    harness.session.remove_entries([a_ref()])
    (first,) = harness.sent()
    harness.session.put_entries([an_entry()])
    harness.session.remove_entries([a_ref()])
    *_, second = harness.sent()
    harness.take_events()
    harness.done(first)
    assert harness.take_events() == [events.Withdrawn(())]
    harness.done(second)
    assert harness.take_events() == [events.Withdrawn((a_ref(),))]


def test_rejection_of_an_older_put_does_not_affect_a_newer_one(harness):
    harness.session.put_entries([an_entry()])
    (first,) = harness.connect()
    harness.session.put_entries([an_entry(weight=2.0)])
    (second,) = harness.sent()
    harness.refuse(first, POD_TERMINATING)
    assert harness.take_events() == []
    assert harness.session.get_rejection(a_ref()) is None
    harness.done(second)
    assert harness.take_events() == [events.Confirmed((a_ref(),))]


def test_put_resets_the_reported_health(harness):
    harness.session.put_entries([an_entry()])
    harness.done(*harness.connect())
    harness.session.set_down_entries([a_ref()], harness.now)
    harness.session.put_entries([an_entry(weight=2.0)])
    *_, register = harness.sent()
    assert register.entries[0].alive is True
    harness.done(register)
    assert [f.down for f in harness.wait(5.0, step=5.0) if isinstance(f, protocol.Beat)] == [[]]


def test_rejected_lease_is_tried_again_with_the_next_connection(harness):
    harness.session.put_entries([an_entry()])
    harness.session.on_connected(0.0)
    harness.sent()
    harness.session.on_frame_received(protocol.Refused(id=0, problem=POD_TERMINATING.details()), 0.0)
    assert harness.session.lease_problem is not None
    harness.session.on_disconnected()
    assert harness.session.lease_problem is None


def test_only_the_newest_put_confirms_an_entry(harness):
    harness.session.put_entries([an_entry()])
    (first,) = harness.connect()
    harness.session.put_entries([an_entry(weight=2.0)])
    (second,) = harness.sent()
    harness.done(first)
    assert not harness.session.is_confirmed(a_ref())
    harness.done(second)
    assert harness.session.is_confirmed(a_ref())


def test_additions_are_sent_before_removals(harness):
    harness.session.put_entries([an_entry()])
    harness.done(harness.connect()[0])
    harness.session.on_disconnected()
    harness.session.remove_entries([a_ref()])
    harness.session.put_entries([an_entry(81)])
    assert frame_types(harness.connect()) == ["Register", "Deregister"]


def test_many_entries_are_sent_in_several_frames(harness):
    harness.session.put_entries([an_entry(n + 1) for n in range(registrations.REGISTER_BATCH_SIZE + 1)])
    assert [len(f.entries) for f in harness.connect()] == [registrations.REGISTER_BATCH_SIZE, 1]


def test_entry_that_is_removed_and_put_again_stays(harness):
    harness.session.put_entries([an_entry()])
    harness.done(harness.connect()[0])
    harness.session.remove_entries([a_ref()])
    harness.session.put_entries([an_entry()])
    assert frame_types(harness.sent()) == ["Deregister", "Register"]
    harness.session.on_disconnected()
    (register,) = harness.connect()
    assert register.entries == [an_entry()]


def test_removing_an_unknown_entry_sends_nothing(harness):
    harness.session.put_entries([an_entry()])
    harness.done(harness.connect()[0])
    harness.session.remove_entries([a_ref(99)])
    assert harness.sent() == []


# --- heartbeats -----------------------------------------------------------------------------------------


def test_heartbeats_follow_the_interval_of_the_registry(harness):
    harness.session.put_entries([an_entry()])
    harness.connect(beat_interval=3.0)
    heartbeats = [f for f in harness.wait(10.0) if isinstance(f, protocol.Beat)]
    assert heartbeats == [protocol.Beat(term=1)] * 3


def test_no_heartbeats_without_a_lease(harness):
    harness.session.subscriptions.follow_service(ORDERS)
    harness.session.on_connected(0.0)
    assert not [f for f in harness.wait(12.0) if isinstance(f, protocol.Beat)]


def test_set_down_sends_a_heartbeat_only_for_a_change(harness):
    harness.session.put_entries([an_entry(), an_entry(81)])
    harness.done(harness.connect()[0])
    harness.session.set_down_entries([a_ref()], harness.now)
    assert harness.sent() == [protocol.Beat(term=1, down=[a_ref()])]
    harness.session.set_down_entries([a_ref(), a_ref(99)], harness.now)
    assert harness.sent() == []
    assert [f for f in harness.wait(5.0) if isinstance(f, protocol.Beat)] == [
        protocol.Beat(term=1, down=[a_ref()])
    ]
    harness.session.set_down_entries([], harness.now)
    assert harness.sent() == [protocol.Beat(term=1)]


def test_down_entry_is_registered_again_as_down(harness):
    harness.session.put_entries([an_entry(), an_entry(81)])
    harness.connect()
    harness.session.set_down_entries([a_ref()], harness.now)
    harness.session.on_disconnected()
    (register,) = harness.connect()
    assert [e.alive for e in register.entries] == [False, True]


def test_entry_put_as_down_is_down_in_heartbeats(harness):
    harness.session.put_entries([an_entry(alive=False)])
    harness.connect()
    heartbeats = [f for f in harness.wait(5.0) if isinstance(f, protocol.Beat)]
    assert heartbeats == [protocol.Beat(term=1, down=[a_ref()])]


def test_unchecked_entry_is_registered_as_unchecked(harness):
    harness.session.put_entries([an_entry(alive=None), an_entry(81, alive=None)])
    (register,) = harness.connect()
    assert [e.alive for e in register.entries] == [None, None]
    harness.session.set_down_entries([a_ref()], harness.now)
    assert harness.sent() == [protocol.Beat(term=1, down=[a_ref()])]
    harness.session.on_disconnected()
    (register,) = harness.connect()
    assert [e.alive for e in register.entries] == [None, True]


def test_health_after_release_is_ignored(harness):
    harness.session.put_entries([an_entry()])
    harness.connect()
    harness.session.set_down_entries([a_ref()], harness.now)
    harness.session.request_release()
    harness.sent()
    harness.session.set_down_entries([], harness.now)
    harness.session.set_down_entries([a_ref()], harness.now)
    assert harness.sent() == []


# --- reconnections, expired leases, and rejections ------------------------------------------------------


def test_entries_are_registered_again_after_a_reconnection_with_the_same_term(harness):
    harness.session.put_entries([an_entry()])
    harness.done(harness.connect()[0])
    harness.session.on_disconnected()
    assert not harness.session.attached
    harness.session.on_connected(harness.now)
    assert harness.sent() == [protocol.Attach(lease="lease", term=1)]
    (register,) = harness.attach(resumed=True)
    assert register.entries == [an_entry()]
    assert harness.session.term == 2
    assert not harness.take_events(events.Rebooted)
    # The entries are unconfirmed until the registry acknowledges them again.
    assert not harness.session.is_confirmed(a_ref())
    harness.done(register)
    assert harness.session.is_confirmed(a_ref())


def test_unanswered_requests_are_repeated_after_a_reconnection(harness):
    harness.session.put_entries([an_entry(), an_entry(81)])
    harness.connect()
    harness.session.remove_entries([a_ref(81)])
    harness.sent()
    harness.session.on_disconnected()
    register, deregister = harness.connect()
    assert register.entries == [an_entry()]
    assert deregister.entries == [a_ref(81)]
    harness.done(deregister)
    assert not harness.session.registrations.deregistering


def test_recent_removals_are_repeated_after_a_reconnection_but_reported_once(harness, monkeypatch):
    monkeypatch.setattr("rollbook._session.core.registrations.MAX_REMEMBERED_REMOVALS", 2)
    harness.session.put_entries([an_entry(port) for port in (1, 2, 3)])
    harness.done(harness.connect()[0])
    harness.session.remove_entries([a_ref(port) for port in (1, 2, 3)])
    harness.done(harness.sent()[0])
    assert harness.take_events(events.Withdrawn)
    harness.session.put_entries([an_entry(3)])
    harness.session.on_disconnected()
    register, deregister = harness.connect()
    assert (register.entries, deregister.entries) == ([an_entry(3)], [a_ref(2)])
    harness.done(deregister)
    assert not harness.take_events(events.Withdrawn)


def test_removed_entry_is_deregistered_after_a_reconnection(harness):
    harness.session.put_entries([an_entry()])
    harness.done(harness.connect()[0])
    harness.session.on_disconnected()
    harness.session.remove_entries([a_ref()])
    (deregister,) = harness.connect(boot="b2")
    assert deregister.entries == [a_ref()]


def test_ended_lease_is_attached_again_and_entries_are_registered(harness):
    harness.session.put_entries([an_entry()])
    harness.done(harness.connect()[0])
    assert harness.receive(protocol.LeaseEnded(lease="lease", term=7)) == [
        protocol.Attach(lease="lease", term=7)
    ]
    # Another heartbeat from the old term may have triggered the same response.
    assert harness.receive(protocol.LeaseEnded(lease="lease", term=7)) == []
    assert harness.take_events() == [events.Confirmed((a_ref(),)), events.Ended(7)]
    harness.term = 7
    (register,) = harness.attach()
    assert register.entries == [an_entry()]
    harness.done(register)
    assert harness.session.is_confirmed(a_ref())
    assert [f for f in harness.wait(5.0) if isinstance(f, protocol.Beat)] == [protocol.Beat(term=8)]


def test_end_of_another_lease_is_ignored(harness):
    harness.session.put_entries([an_entry()])
    harness.connect()
    assert harness.receive(protocol.LeaseEnded(lease="other", term=7)) == []
    assert harness.session.attached


def test_restarted_registry_is_reported_and_gets_all_entries(harness):
    harness.session.put_entries([an_entry()])
    harness.done(harness.connect()[0])
    harness.session.on_disconnected()
    (register,) = harness.connect("b2")
    assert register.entries == [an_entry()]
    assert harness.take_events(events.Rebooted) == [events.Rebooted("b2")]


def test_a_check_failure_is_sent_with_the_entries_that_are_down(harness):
    harness.session.put_entries([an_entry()])
    harness.connect()
    harness.session.check_failure = "status 503"
    harness.session.set_down_entries([a_ref()], harness.now)
    assert [(beat.down, beat.failure) for beat in harness.sent()] == [([a_ref()], "status 503")]


def test_closed_ports_are_sent_separately_from_other_failures(harness):
    harness.session.put_entries([an_entry()])
    harness.connect()
    harness.session.check_failure, harness.session.closed_ports = "status 503", [81]
    harness.session.set_down_entries([a_ref()], harness.now)
    (heartbeat,) = harness.sent()
    assert (heartbeat.failure, heartbeat.closed_ports) == ("status 503", [81])


def test_invalid_entry_is_isolated_and_the_others_are_registered(harness):
    harness.session.put_entries([an_entry(n) for n in (81, 82, 83)])
    (register,) = harness.connect()
    singles = harness.refuse(register, POD_TERMINATING)
    assert [[e.port for e in f.entries] for f in singles] == [[81], [82], [83]]
    harness.done(singles[0])
    assert harness.refuse(singles[1], POD_TERMINATING) == []
    harness.done(singles[2])
    (rejected,) = harness.take_events(events.Rejected)
    assert (rejected.ref, rejected.problem.code) == (a_ref(82), "pod_terminating")
    assert [harness.session.is_confirmed(a_ref(n)) for n in (81, 82, 83)] == [True, False, True]
    # It is not sent again until the client puts it again.
    assert not [f for f in harness.wait(10.0) if isinstance(f, protocol.Register)]
    harness.session.put_entries([an_entry(82)])
    assert [e.port for e in harness.sent()[0].entries] == [82]


def test_rejection_is_kept_until_the_entry_is_sent_again(harness):
    harness.session.put_entries([an_entry()])
    (register,) = harness.connect()
    assert harness.session.get_rejection(a_ref()) is None
    harness.refuse(register, POD_TERMINATING)
    assert harness.session.get_rejection(a_ref()).code == "pod_terminating"
    harness.session.put_entries([an_entry()])
    assert harness.session.get_rejection(a_ref()) is None
    harness.refuse(harness.sent()[0], POD_TERMINATING)
    # A new connection registers all entries again.
    harness.session.on_disconnected()
    (register,) = harness.connect()
    assert harness.session.get_rejection(a_ref()) is None
    harness.refuse(register, POD_TERMINATING)
    harness.session.remove_entries([a_ref()])
    assert harness.session.get_rejection(a_ref()) is None


def test_earlier_rejection_does_not_affect_the_newest_put(harness):
    harness.session.put_entries([an_entry()])
    (first,) = harness.connect()
    harness.session.put_entries([an_entry(weight=2.0)])
    (second,) = harness.sent()
    harness.refuse(first, POD_TERMINATING)
    assert harness.session.get_rejection(a_ref()) is None
    harness.done(second)
    assert harness.session.is_confirmed(a_ref())


def test_removal_is_reported_when_it_is_confirmed(harness):
    harness.session.put_entries([an_entry(), an_entry(81)])
    harness.done(harness.connect()[0])
    assert a_ref() not in harness.session.registrations.deregistering
    harness.session.remove_entries([a_ref(), a_ref(81), a_ref(99)])
    (deregister,) = harness.sent()
    assert a_ref() in harness.session.registrations.deregistering
    # An entry that was put again in the meantime stays registered.
    harness.session.put_entries([an_entry(81)])
    harness.done(deregister)
    assert harness.take_events(events.Withdrawn) == [events.Withdrawn((a_ref(),))]
    assert a_ref() not in harness.session.registrations.deregistering


def test_response_takes_constant_time_with_many_pending_requests(monkeypatch):
    """Otherwise, thousands of individual puts would block the process for minutes."""
    lookups = []
    hash_of = EntryRef.__hash__
    monkeypatch.setattr(EntryRef, "__hash__", lambda ref: lookups.append(ref) or hash_of(ref))

    def count_lookups(waiting):
        """Return the number of hash lookups needed to confirm one registration and one removal."""
        harness = SessionHarness()
        harness.session.put_entries([an_entry(1)])
        harness.done(harness.connect()[0])
        for port in range(2, 2 + waiting):
            harness.session.put_entries([an_entry(port)])
        offered = harness.sent()
        lookups.clear()
        harness.done(offered[0])
        confirming = len(lookups)
        for port in range(2, 2 + waiting):
            harness.session.remove_entries([a_ref(port)])
        dropped = [f for f in harness.sent() if isinstance(f, protocol.Deregister)]
        lookups.clear()
        harness.done(dropped[0])
        return confirming, len(lookups)

    few = count_lookups(2)
    assert min(few) > 0
    assert count_lookups(100) == few


def test_removal_is_repeated_after_a_reconnection(harness):
    harness.session.put_entries([an_entry()])
    harness.done(harness.connect()[0])
    harness.session.remove_entries([a_ref()])
    harness.sent()
    harness.session.on_disconnected()
    assert a_ref() in harness.session.registrations.deregistering
    (deregister,) = harness.connect()
    harness.done(deregister)
    assert harness.take_events(events.Withdrawn) == [events.Withdrawn((a_ref(),))]


def test_rejection_of_a_lease_is_kept_until_it_attaches(harness):
    harness.session.put_entries([an_entry()])
    harness.session.on_connected(0.0)
    assert harness.session.attaching
    harness.refuse(harness.sent()[0], POD_TERMINATING)
    assert harness.session.lease_problem.code == "pod_terminating"
    assert not harness.session.attaching
    harness.session.put_entries([an_entry()])
    assert harness.session.attaching
    assert harness.session.lease_problem is None


def test_rejected_attach_is_reported(harness):
    harness.session.put_entries([an_entry()])
    harness.session.on_connected(0.0)
    (attach,) = harness.sent()
    harness.refuse(attach, POD_TERMINATING)
    (refused,) = harness.take_events()
    assert refused.problem.code == "pod_terminating"
    # The next put attaches again.
    harness.session.put_entries([an_entry(81)])
    assert frame_types(harness.sent()) == ["Attach"]


def test_request_is_answered_or_fails_with_the_connection(harness):
    harness.session.put_entries([an_entry()])
    harness.connect()
    first = harness.session.request_barrier([ORDERS], 3.0)
    (barrier,) = harness.sent()
    assert barrier == protocol.Barrier(id=first, services=[tuple(ORDERS)], timeout=3.0)
    harness.receive(protocol.Done(id=first, complete=False))
    second = harness.session.request_barrier([ORDERS], 3.0)
    harness.session.on_disconnected()
    third = harness.session.request_barrier([ORDERS], 3.0)
    answers = {e.id: e for e in harness.take_events(events.Answered)}
    assert answers[first].done.complete is False
    assert answers[second].problem.code == answers[third].problem.code == "registry_unreachable"
    assert frame_types(harness.connect()) == ["Register"]


def test_release_forgets_all_entries(harness):
    harness.session.put_entries([an_entry()])
    harness.done(harness.connect()[0])
    released = harness.session.request_release()
    assert harness.sent() == [protocol.Release(id=released)]
    harness.receive(protocol.Done(id=released))
    assert harness.session.entries == {}
    assert harness.take_events(events.Answered)[-1].id == released


# --- pings and timeouts ---------------------------------------------------------------------------------


def test_silent_registry_is_pinged_after_2s_and_times_out_5s_later(harness):
    harness.session.put_entries([an_entry()])
    harness.connect()
    assert "Ping" not in frame_types(harness.wait(1.75))
    assert frame_types(harness.wait(0.25)) == ["Ping"]
    assert frame_types(harness.wait(4.75)) == ["Beat"]
    assert not harness.session.liveness.dead
    harness.wait(0.25)
    assert harness.session.liveness.dead
    harness.session.on_disconnected()
    harness.connect()
    assert not harness.session.liveness.dead


def test_any_frame_resets_the_ping_timeout(harness):
    harness.session.subscriptions.follow_service(ORDERS)
    harness.session.on_connected(0.0)
    for answer in (protocol.Pong(), protocol.Settled(), protocol.Done(id=99)):
        harness.wait(6.75)
        harness.receive(answer)
    assert not harness.session.liveness.dead


def test_client_stall_does_not_close_the_connection(harness):
    harness.session.subscriptions.follow_service(ORDERS)
    harness.session.on_connected(0.0)
    harness.wait(2.0)
    # Simulate a one-minute stall after a ping. The response could be waiting in the socket buffer.
    harness.wait(60.0, step=60.0)
    assert not harness.session.liveness.dead
    harness.wait(3.75)
    assert not harness.session.liveness.dead
    harness.wait(0.5)
    assert harness.session.liveness.dead


def test_goodbye_ends_the_session(harness):
    harness.session.on_connected(0.0)
    harness.receive(protocol.Goodbye(reason="stopping"))
    assert harness.session.liveness.dead
    assert harness.session.liveness.death_reason == "the registry closed the session: stopping"


# --- subscriptions --------------------------------------------------------------------------------------


def test_list_is_acknowledged_and_reported(harness):
    view = harness.session.subscriptions.follow_service(ORDERS)
    harness.session.on_connected(0.0)
    harness.sent()
    a = an_instance(1)
    assert harness.receive(snapshot("b1.4", a)) == [protocol.Ack(service="orders", revision="b1.4")]
    assert view.instances == (a,)
    (changed,) = harness.take_events()
    assert (changed.service, changed.change.put) == (ORDERS, [a])


def test_subscription_rejection_is_kept_until_a_snapshot_arrives(harness):
    harness.session.subscriptions.follow_service(ORDERS)
    harness.session.on_connected(0.0)
    (subscribe,) = harness.sent()
    harness.refuse(subscribe, Problem("limit_reached", "too many"))
    assert harness.session.refused_services[ORDERS].code == "limit_reached"
    assert [e.problem.code for e in harness.take_events(events.NotListed)] == ["limit_reached"]
    # A broadcast to all subscribers does not clear the rejection.
    harness.receive(protocol.Settled())
    assert ORDERS in harness.session.refused_services
    harness.session.subscriptions.refresh_list(ORDERS)
    (again,) = harness.sent()
    harness.receive(snapshot("b1.1"))
    assert not harness.session.refused_services
    harness.refuse(again, Problem("limit_reached", "too many"))
    harness.session.subscriptions.unfollow_service(ORDERS)
    assert not harness.session.refused_services


def test_first_list_is_reported_even_if_it_is_empty(harness):
    harness.session.subscriptions.follow_service(ORDERS)
    harness.session.on_connected(0.0)
    harness.receive(snapshot("b1.0"))
    assert len(harness.take_events(events.ListChanged)) == 1


def test_reconnection_sends_the_revisions_of_known_lists(harness):
    harness.session.subscriptions.follow_service(ORDERS)
    harness.session.on_connected(0.0)
    harness.sent()
    a = an_instance(1)
    harness.receive(snapshot("b1.4", a))
    harness.session.on_disconnected()
    harness.session.on_connected(1.0)
    (subscribe,) = harness.sent()
    assert (subscribe.revision, subscribe.digest) == ("b1.4", format_digest(compute_list_digest([a])))
    assert not harness.session.views[ORDERS].settled


def test_mismatching_frame_requests_a_snapshot(harness):
    view = harness.session.subscriptions.follow_service(ORDERS)
    harness.session.on_connected(0.0)
    harness.sent()
    a, b = an_instance(1), an_instance(2)
    harness.receive(snapshot("b1.4", a))
    wrong = protocol.Delta(
        service="orders", base="b1.5", revision="b1.6", digest=format_digest(0), drop=[a.key]
    )
    (subscribe,) = harness.receive(wrong)
    assert (subscribe.service, subscribe.revision, subscribe.digest) == ("orders", "", "")
    assert view.instances == (a,)
    harness.take_events()
    harness.receive(snapshot("b1.6", b))
    (changed,) = harness.take_events()
    assert (changed.change.put, changed.change.drop) == ([b], [a.key])


def test_settled_drops_retained_instances_of_all_lists(harness):
    harness.session.subscriptions.follow_service(ORDERS)
    harness.session.subscriptions.follow_service(key_of("quiet"))
    harness.session.on_connected(0.0)
    harness.receive(snapshot("b1.1", an_instance(1)))
    harness.session.on_disconnected()
    harness.session.on_connected(1.0)
    harness.receive(snapshot("b2.0", settled=False))
    harness.take_events()
    assert harness.session.views[ORDERS].instances == (an_instance(1),)
    harness.receive(protocol.Settled())
    # The end of the initial sync is reported for lists without retained instances, too.
    dropped = {event.service.name: event.change.drop for event in harness.take_events()}
    assert dropped == {"orders": [an_instance(1).key], "quiet": []}
    assert all(view.settled for view in harness.session.views.values())


def test_unsubscribed_list_is_not_acknowledged(harness):
    harness.session.subscriptions.follow_service(ORDERS)
    harness.session.on_connected(0.0)
    harness.session.subscriptions.unfollow_service(ORDERS)
    assert frame_types(harness.sent()) == ["Subscribe", "Unsubscribe"]
    assert harness.receive(snapshot("b1.4")) == []


def test_refresh_sends_the_known_revision(harness):
    harness.session.subscriptions.follow_service(ORDERS)
    harness.session.subscriptions.refresh_list(ORDERS)
    assert harness.sent() == []
    harness.session.on_connected(0.0)
    harness.receive(snapshot("b1.4"))
    harness.session.subscriptions.refresh_list(ORDERS)
    (subscribe,) = harness.sent()
    assert (subscribe.revision, subscribe.digest) == ("b1.4", format_digest(0))


# --- operators ------------------------------------------------------------------------------------------


def test_operator_attaches_immediately_with_its_epoch(operator):
    operator.session.on_connected(0.0)
    assert operator.sent() == [protocol.Attach(lease="lease", kind="operator", epoch=3)]


def test_terminating_and_fenced_pods_are_sent_once_and_again_after_a_restart(operator):
    operator.connect()
    operator.session.announce_terminating_pods(["u1"])
    operator.session.announce_terminating_pods(["u1"])
    (close,) = operator.sent()
    gone = protocol.GonePod(uid="u2", ips=["10.0.0.2"])
    operator.session.announce_fenced_pods([gone])
    (fence,) = operator.sent()
    assert (close.uids, fence.pods) == (["u1"], [gone])
    operator.done(close)
    operator.done(fence)
    operator.session.on_disconnected()
    assert operator.connect("b1") == []
    operator.session.on_disconnected()
    close, fence = operator.connect("b2")
    assert (close.uids, fence.pods) == (["u1"], [gone])
    operator.done(close)
    operator.done(fence)
    operator.session.forget_gone_pods(["u1", "u2"])
    operator.session.on_disconnected()
    assert operator.connect("b3") == []


def test_unanswered_pods_are_sent_again_after_a_reconnection(operator):
    operator.connect()
    operator.session.announce_terminating_pods(["u1"])
    operator.session.announce_fenced_pods([protocol.GonePod(uid="u2")])
    operator.sent()
    operator.session.on_disconnected()
    assert frame_types(operator.connect("b1")) == ["Close", "Fence"]


def test_fenced_pod_is_not_sent_as_terminating(operator):
    operator.session.announce_terminating_pods(["u"])
    operator.session.announce_fenced_pods([protocol.GonePod(uid="u")])
    assert frame_types(operator.connect()) == ["Fence"]


def test_synced_follows_all_entries_and_is_repeated_after_a_restart(operator):
    operator.session.put_entries([an_entry(owner="u")])
    operator.session.mark_synced()
    (register,) = operator.connect()
    (synced,) = operator.done(register)
    assert isinstance(synced, protocol.Synced)
    operator.done(synced)
    operator.session.on_disconnected()
    assert frame_types(operator.connect("b1")) == ["Register"]
    operator.session.on_disconnected()
    (register,) = operator.connect("b2")
    assert frame_types(operator.done(register)) == ["Synced"]
    operator.session.on_disconnected()
    (register,) = operator.connect("b2")
    assert frame_types(operator.done(register)) == ["Synced"]


def test_synced_waits_for_the_entries_of_a_rejected_frame(operator):
    operator.session.put_entries([an_entry(81, owner="u1"), an_entry(82, owner="u2")])
    operator.session.mark_synced()
    (register,) = operator.connect()
    first, second = operator.refuse(register, POD_TERMINATING)
    assert operator.done(first) == []
    assert frame_types(operator.refuse(second, POD_TERMINATING)) == ["Synced"]


def test_empty_cluster_is_synced_too(operator):
    operator.connect()
    operator.session.mark_synced()
    assert frame_types(operator.sent()) == ["Synced"]
