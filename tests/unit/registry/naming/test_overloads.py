"""Time in which the registry turns clients away does not count toward their timeouts."""

from __future__ import annotations

import pytest
from tests.support.registry.catalog import SimulatedCatalog, an_entry

from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.leases import LeaseKind
from rollbook_registry.naming.model.overloads import RETRY_DELAY, OverloadHistory


def overload(state, seconds):
    """Turn clients away so that the overload lasts for the given time."""
    for _ in range(int(seconds / RETRY_DELAY)):
        state.catalog.overloads.record_rejection(state.now)
        state.wait(RETRY_DELAY)


def test_overlapping_periods_are_counted_once_and_only_within_the_interval():
    history = OverloadHistory()
    for now in (10, 11, 12, 100):
        history.record_rejection(now)
    assert history.count_overloaded_seconds(0, 102) == 2 + RETRY_DELAY + 2
    assert history.count_overloaded_seconds(16, 200) == 1 + RETRY_DELAY
    assert (history.is_overloaded(104), history.is_overloaded(105)) == (True, False)


@pytest.mark.parametrize(("kind", "timeout"), [("session", 15), ("connection", 45), ("http", 15)])
def test_the_timeouts_of_a_restored_instance_are_paused_and_not_restarted(kind, timeout):
    before, state = SimulatedCatalog(), SimulatedCatalog()
    if kind == "http":
        before.register_http(an_entry())
    else:
        before.attach(kind=LeaseKind[kind.upper()])
        before.register("a", an_entry())
    state.restore(before.disk)
    for _ in range(2):
        state.wait(5)
        overload(state, 100)
    state.wait(timeout - 11)
    assert state.only().healthy
    state.wait(2)
    assert not state.only().healthy
    overload(state, 100)
    state.wait(13)
    assert state.shown()
    state.wait(2)
    assert not state.shown()


def test_a_connected_client_that_falls_silent_expires_as_usual():
    state = SimulatedCatalog()
    state.enter("a", an_entry())
    overload(state, 35)
    assert not state.shown()


def test_an_earlier_overload_gives_a_client_no_extra_time():
    state = SimulatedCatalog()
    overload(state, 100)
    state.enter("a", an_entry())
    state.detach()
    state.wait(16)
    assert not state.only().healthy


def test_the_initial_sync_does_not_end_while_clients_are_turned_away():
    now = 0.0
    registry = Registry(RegistrySettings(), clock=lambda: now, wall=lambda: now)
    while not registry.subscriptions.initial_sync_complete:
        now += 0.5
        if 10 <= now <= 70:
            registry.note_overload()
        list(registry.maintenance_steps())
    assert now == 30 + 60 + RETRY_DELAY
