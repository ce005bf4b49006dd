import random

import pytest
from structlog.testing import capture_logs

from rollbook import events
from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook_sidecar.lifecycle.registration import MAX_REGISTRATION_DELAY, Registrar

ENTRY = Entry(service="orders", ip="10.0.0.7", port=8080, alive=False)
OTHER = Entry(service="orders", ip="10.0.0.7", port=9090, alive=False)


class FakeSession:
    def __init__(self):
        self.heartbeat_interval = 5.0
        self.term = 1
        self.confirmed = set()

    def is_confirmed(self, ref):
        return ref in self.confirmed


class FakeRegistrationClient:
    """Records the entries that the registrar puts, removes, and marks as down."""

    def __init__(self):
        self.session = FakeSession()
        self.calls = []

    def put(self, *entries):
        self.calls.append(("put", entries))

    def remove(self, *refs):
        self.calls.append(("remove", refs))

    def set_down(self, *refs):
        self.calls.append(("down", refs))


class Timer:
    def __init__(self, seconds, call):
        self.seconds = seconds
        self.call = call
        self.cancelled = False

    def cancel(self):
        self.cancelled = True


class RegistrarHarness:
    def __init__(self, **options):
        self.client = FakeRegistrationClient()
        self.timers = []
        self.registrar = Registrar(self.client, rng=random.Random(1), schedule=self._schedule, **options)

    def _schedule(self, seconds, call):
        self.timers.append(Timer(seconds, call))
        return self.timers[-1]

    def confirm(self, *entries):
        refs = tuple(e.ref for e in entries)
        self.client.session.confirmed.update(refs)
        self.registrar.handle_client_event(events.Confirmed(refs))

    def refuse(self, entry, code):
        self.registrar.handle_client_event(events.Rejected(entry.ref, Problem(code, "because")))

    def new_calls(self):
        calls, self.client.calls = self.client.calls, []
        return calls


@pytest.fixture
async def harness():
    return RegistrarHarness()


async def test_registration_is_confirmed(harness):
    harness.registrar.register_application([ENTRY, OTHER])
    assert harness.new_calls() == [("put", (ENTRY, OTHER))]
    assert harness.registrar.state == "registering"
    harness.confirm(ENTRY)
    assert harness.registrar.state == "registering"
    harness.confirm(OTHER)
    assert harness.registrar.state == "registered"


async def test_without_entries_nothing_is_sent(harness):
    harness.registrar.register_application([])
    assert harness.registrar.state == "idle"
    assert harness.new_calls() == []


async def test_health_change_is_sent_immediately_for_its_entries(harness):
    harness.registrar.register_application([ENTRY, OTHER])
    harness.new_calls()
    harness.registrar.update_health([ENTRY.ref], True)
    assert harness.new_calls() == [("down", (OTHER.ref,))]
    harness.registrar.update_health([OTHER.ref], True)
    assert harness.new_calls() == [("down", ())]
    harness.registrar.update_health([ENTRY.ref], False)
    assert harness.new_calls() == [("down", (ENTRY.ref,))]


@pytest.mark.parametrize("code", ["pod_terminating", "pod_gone"])
async def test_terminating_pod_stops_registering_permanently(harness, code):
    harness.registrar.register_application([ENTRY, OTHER])
    harness.confirm(ENTRY, OTHER)
    harness.new_calls()
    with capture_logs() as logs:
        harness.refuse(ENTRY, code)
        harness.refuse(OTHER, code)
        harness.registrar.handle_client_event(events.LeaseRefused(Problem(code, "because")))
    assert [line["code"] for line in logs] == [code]
    assert harness.registrar.state == "dismissed"
    assert harness.registrar.finished.is_set()
    assert harness.new_calls() == [("remove", (ENTRY.ref, OTHER.ref))]
    harness.registrar.update_health([ENTRY.ref], True)
    harness.registrar.register_application([ENTRY])
    assert harness.new_calls() == []
    assert harness.timers == []


async def test_lease_rejected_as_pod_gone_stops_registration_permanently(harness):
    harness.registrar.register_application([ENTRY])
    harness.registrar.handle_client_event(events.LeaseRefused(Problem("pod_gone", "because")))
    assert harness.registrar.state == "dismissed"


async def test_forbidden_registration_is_retried_with_current_health(harness):
    harness.registrar.register_application([ENTRY, OTHER])
    harness.confirm(OTHER)
    with capture_logs() as logs:
        harness.refuse(ENTRY, "forbidden")
    assert [(line["code"], line["reason"]) for line in logs] == [("forbidden", "because")]
    assert harness.registrar.state == "refused"
    harness.registrar.update_health([ENTRY.ref], True)
    harness.new_calls()
    (timer,) = harness.timers
    timer.call()
    ((what, (again,)),) = harness.new_calls()
    assert (what, again.ref, again.alive) == ("put", ENTRY.ref, True)
    harness.confirm(ENTRY)
    assert harness.registrar.state == "registered"


async def test_rejected_lease_is_retried_with_all_entries(harness):
    harness.registrar.register_application([ENTRY, OTHER])
    harness.new_calls()
    harness.registrar.handle_client_event(events.LeaseRefused(Problem("forbidden", "because")))
    harness.timers[0].call()
    ((what, entries),) = harness.new_calls()
    assert (what, {e.ref for e in entries}) == ("put", {ENTRY.ref, OTHER.ref})


async def test_retries_back_off_with_jitter_and_a_limit(harness):
    harness.registrar.register_application([ENTRY])
    for _ in range(12):
        harness.refuse(ENTRY, "forbidden")
        harness.refuse(ENTRY, "forbidden")
        harness.timers[-1].call()
    pauses = [t.seconds for t in harness.timers]
    assert len(pauses) == 12
    for n, pause in enumerate(pauses):
        most = min(MAX_REGISTRATION_DELAY, 2.0**n)
        assert most / 2 <= pause <= most
    assert len(set(pauses[6:])) == 6


async def test_success_resets_the_backoff(harness):
    harness.registrar.register_application([ENTRY])
    for _ in range(5):
        harness.refuse(ENTRY, "forbidden")
        harness.timers[-1].call()
    harness.confirm(ENTRY)
    harness.refuse(ENTRY, "forbidden")
    assert harness.timers[-1].seconds <= 1.0


async def test_deregistration_is_final_and_idempotent(harness):
    harness.registrar.register_application([ENTRY])
    harness.refuse(ENTRY, "forbidden")
    harness.new_calls()
    harness.registrar.remove_application()
    harness.registrar.remove_application()
    assert harness.new_calls() == [("remove", (ENTRY.ref,))]
    assert harness.registrar.state == "left"
    assert harness.registrar.finished.is_set()
    assert harness.timers[0].cancelled
    harness.timers[0].call()
    harness.registrar.update_health([ENTRY.ref], True)
    harness.registrar.handle_client_event(events.Ended(7))
    harness.registrar.register_application([ENTRY])
    assert harness.new_calls() == []
    assert harness.registrar.state == "left"


async def test_deregistration_before_registration_is_final(harness):
    harness.registrar.remove_application()
    harness.registrar.register_application([ENTRY])
    assert all(what != "put" for what, _ in harness.new_calls())
    assert harness.registrar.has_entries is False


@pytest.mark.parametrize("event", [events.Ended(3), events.Rebooted("b"), events.Disconnected("r", "gone")])
async def test_state_is_registering_until_confirmed_again(harness, event):
    harness.registrar.register_application([ENTRY])
    harness.confirm(ENTRY)
    harness.registrar.handle_client_event(event)
    assert harness.registrar.state == "registering"
    harness.confirm(ENTRY)
    assert harness.registrar.state == "registered"


@pytest.mark.parametrize(("wanted", "expected"), [(1.0, 1.0), (9.0, 5.0), (None, 5.0)])
async def test_heartbeat_interval_is_the_shortest_needed(wanted, expected):
    harness = RegistrarHarness(heartbeat_interval=wanted)
    harness.registrar.register_application([ENTRY])
    harness.confirm(ENTRY)
    assert harness.client.session.heartbeat_interval == expected


async def test_new_address_is_registered_before_the_old_one_is_removed(harness):
    moved = Entry(service="orders", ip="10.0.0.9", port=8080, alive=False)
    harness.registrar.register_application([ENTRY])
    harness.refuse(ENTRY, "forbidden")
    harness.new_calls()
    harness.registrar.register_application([moved])
    assert harness.new_calls() == [("put", (moved,)), ("remove", (ENTRY.ref,))]
    # Rejected entries of the old address are not retried.
    (timer,) = harness.timers
    timer.call()
    assert harness.new_calls() == [("put", ())]
