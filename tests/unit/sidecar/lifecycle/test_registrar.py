from __future__ import annotations

import random

import pytest
from structlog.testing import capture_logs

from rollbook import events
from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook_sidecar.lifecycle.registration import MAX_REGISTRATION_DELAY, Registrar

ENTRY = Entry(service="orders", ip="10.0.0.7", port=8080, alive=False)
OTHER = Entry(service="orders", ip="10.0.0.7", port=9090, alive=False)


class State:
    def __init__(self):
        self.heartbeat_interval = 5.0
        self.term = 1
        self.confirmed = set()

    def is_confirmed(self, ref):
        return ref in self.confirmed


class FakeClient:
    def __init__(self):
        self.session = State()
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


class Bench:
    def __init__(self, **options):
        self.client = FakeClient()
        self.timers = []
        self.registrar = Registrar(self.client, rng=random.Random(1), schedule=self._later, **options)

    def _later(self, seconds, call):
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
async def bench():
    return Bench()


async def test_registration_is_confirmed(bench):
    bench.registrar.register_application([ENTRY, OTHER])
    assert bench.new_calls() == [("put", (ENTRY, OTHER))]
    assert bench.registrar.state == "registering"
    bench.confirm(ENTRY)
    assert bench.registrar.state == "registering"
    bench.confirm(OTHER)
    assert bench.registrar.state == "registered"


async def test_without_entries_nothing_is_sent(bench):
    bench.registrar.register_application([])
    assert bench.registrar.state == "idle"
    assert bench.new_calls() == []


async def test_health_change_is_sent_at_once_for_its_entries(bench):
    bench.registrar.register_application([ENTRY, OTHER])
    bench.new_calls()
    bench.registrar.update_health([ENTRY.ref], True)
    assert bench.new_calls() == [("down", (OTHER.ref,))]
    bench.registrar.update_health([OTHER.ref], True)
    assert bench.new_calls() == [("down", ())]
    bench.registrar.update_health([ENTRY.ref], False)
    assert bench.new_calls() == [("down", (ENTRY.ref,))]


@pytest.mark.parametrize("code", ["pod_terminating", "pod_gone"])
async def test_terminating_pod_stops_registering_for_good(bench, code):
    bench.registrar.register_application([ENTRY, OTHER])
    bench.confirm(ENTRY, OTHER)
    bench.new_calls()
    with capture_logs() as logs:
        bench.refuse(ENTRY, code)
        bench.refuse(OTHER, code)
        bench.registrar.handle_client_event(events.LeaseRefused(Problem(code, "because")))
    assert [line["code"] for line in logs] == [code]
    assert bench.registrar.state == "dismissed"
    assert bench.registrar.finished.is_set()
    assert bench.new_calls() == [("remove", (ENTRY.ref, OTHER.ref))]
    bench.registrar.update_health([ENTRY.ref], True)
    bench.registrar.register_application([ENTRY])
    assert bench.new_calls() == []
    assert bench.timers == []


async def test_refused_heartbeat_of_a_terminating_pod_stops_for_good(bench):
    bench.registrar.register_application([ENTRY])
    bench.registrar.handle_client_event(events.LeaseRefused(Problem("pod_gone", "because")))
    assert bench.registrar.state == "dismissed"


async def test_other_rejection_is_retried_with_current_health(bench):
    bench.registrar.register_application([ENTRY, OTHER])
    bench.confirm(OTHER)
    with capture_logs() as logs:
        bench.refuse(ENTRY, "forbidden")
    assert [(line["code"], line["reason"]) for line in logs] == [("forbidden", "because")]
    assert bench.registrar.state == "refused"
    bench.registrar.update_health([ENTRY.ref], True)
    bench.new_calls()
    (timer,) = bench.timers
    timer.call()
    ((what, (again,)),) = bench.new_calls()
    assert (what, again.ref, again.alive) == ("put", ENTRY.ref, True)
    bench.confirm(ENTRY)
    assert bench.registrar.state == "registered"


async def test_refused_lease_is_retried_with_all_entries(bench):
    bench.registrar.register_application([ENTRY, OTHER])
    bench.new_calls()
    bench.registrar.handle_client_event(events.LeaseRefused(Problem("forbidden", "because")))
    bench.timers[0].call()
    ((what, entries),) = bench.new_calls()
    assert (what, {e.ref for e in entries}) == ("put", {ENTRY.ref, OTHER.ref})


async def test_retries_back_off_with_jitter_and_a_limit(bench):
    bench.registrar.register_application([ENTRY])
    for _ in range(12):
        bench.refuse(ENTRY, "forbidden")
        bench.refuse(ENTRY, "forbidden")
        bench.timers[-1].call()
    pauses = [t.seconds for t in bench.timers]
    assert len(pauses) == 12
    for n, pause in enumerate(pauses):
        most = min(MAX_REGISTRATION_DELAY, 2.0**n)
        assert most / 2 <= pause <= most
    assert len(set(pauses[6:])) == 6


async def test_success_resets_the_backoff(bench):
    bench.registrar.register_application([ENTRY])
    for _ in range(5):
        bench.refuse(ENTRY, "forbidden")
        bench.timers[-1].call()
    bench.confirm(ENTRY)
    bench.refuse(ENTRY, "forbidden")
    assert bench.timers[-1].seconds <= 1.0


async def test_deregistration_is_final_and_idempotent(bench):
    bench.registrar.register_application([ENTRY])
    bench.refuse(ENTRY, "forbidden")
    bench.new_calls()
    bench.registrar.remove_application()
    bench.registrar.remove_application()
    assert bench.new_calls() == [("remove", (ENTRY.ref,))]
    assert bench.registrar.state == "left"
    assert bench.registrar.finished.is_set()
    assert bench.timers[0].cancelled
    bench.timers[0].call()
    bench.registrar.update_health([ENTRY.ref], True)
    bench.registrar.handle_client_event(events.Ended(7))
    bench.registrar.register_application([ENTRY])
    assert bench.new_calls() == []
    assert bench.registrar.state == "left"


async def test_deregistration_before_registration_is_final(bench):
    bench.registrar.remove_application()
    bench.registrar.register_application([ENTRY])
    assert all(what != "put" for what, _ in bench.new_calls())
    assert bench.registrar.has_entries is False


@pytest.mark.parametrize("event", [events.Ended(3), events.Rebooted("b"), events.Disconnected("r", "gone")])
async def test_state_is_registering_until_confirmed_again(bench, event):
    bench.registrar.register_application([ENTRY])
    bench.confirm(ENTRY)
    bench.registrar.handle_client_event(event)
    assert bench.registrar.state == "registering"
    bench.confirm(ENTRY)
    assert bench.registrar.state == "registered"


@pytest.mark.parametrize(("wanted", "expected"), [(1.0, 1.0), (9.0, 5.0), (None, 5.0)])
async def test_heartbeat_interval_is_the_shortest_needed(wanted, expected):
    bench = Bench(heartbeat_interval=wanted)
    bench.registrar.register_application([ENTRY])
    bench.confirm(ENTRY)
    assert bench.client.session.heartbeat_interval == expected


async def test_new_address_is_registered_before_the_old_one_is_removed(bench):
    moved = Entry(service="orders", ip="10.0.0.9", port=8080, alive=False)
    bench.registrar.register_application([ENTRY])
    bench.refuse(ENTRY, "forbidden")
    bench.new_calls()
    bench.registrar.register_application([moved])
    assert bench.new_calls() == [("put", (moved,)), ("remove", (ENTRY.ref,))]
    # Rejected entries of the old address are not retried.
    (timer,) = bench.timers
    timer.call()
    assert bench.new_calls() == [("put", ())]
