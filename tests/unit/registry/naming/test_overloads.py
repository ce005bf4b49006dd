"""Time in which the registry turns clients away does not count toward their timeouts."""

import pytest
from tests.support.registry.catalog import SimulatedCatalog, an_entry

from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.leases import LeaseKind
from rollbook_registry.naming.model.overloads import MAX_PAUSE, RETRY_DELAY, OverloadHistory
from rollbook_registry.transport.core.connection_limits import HttpPortKind


def overload(state, seconds, port="http"):
    """Turn clients away so that the overload lasts for the given time."""
    for _ in range(int(seconds / RETRY_DELAY)):
        state.catalog.overloads.record_rejection(port, state.now)
        state.wait(RETRY_DELAY)


def test_overlapping_periods_are_counted_once_and_only_within_the_interval():
    history = OverloadHistory()
    for now in (10, 11, 12, 100):
        history.record_rejection("session", now)
    assert history.count_excused_seconds(0, 102) == 2 + RETRY_DELAY + 2
    assert history.count_excused_seconds(16, 200) == 1 + RETRY_DELAY
    assert (history.list_overloaded_ports(104), history.list_overloaded_ports(105)) == (["session"], [])


def restore_instance(kind, registrant=""):
    """Return a restarted catalog that contains one instance, whose client never returns."""
    before, state = SimulatedCatalog(), SimulatedCatalog()
    if kind == "http":
        before.register_http(an_entry())
    else:
        before.attach(kind=LeaseKind[kind.upper()])
        before.catalog.registrations.register_entries("a", [an_entry()], before.now, registrant=registrant)
        before.wait(1)
    state.restore(before.disk)
    return state


@pytest.mark.parametrize("port", list(HttpPortKind))
@pytest.mark.parametrize(
    ("kind", "registrant", "has_anonymous_relays", "excusing_ports"),
    [
        ("session", "", False, {"session", "http"}),
        ("http", "", False, {"http"}),
        ("http", "", True, {"session", "http"}),
        ("connection", "", False, {"grpc"}),
        ("connection", "", True, {"grpc", "session", "http"}),
        ("connection", "pod:uid 10.0.0.1", False, {"session", "http"}),
    ],
)
def test_a_lease_is_excused_only_by_a_port_that_its_client_can_use(
    port, kind, registrant, has_anonymous_relays, excusing_ports
):
    state = restore_instance(kind, registrant)
    state.catalog.overloads.has_anonymous_relays = has_anonymous_relays
    overload(state, 100, port.value)
    assert bool(state.shown()) == (port in excusing_ports)


def test_an_endless_overload_pauses_a_timeout_only_for_a_limited_time():
    state = restore_instance("session")
    overload(state, MAX_PAUSE + 10)
    assert state.only().healthy
    overload(state, 10)
    assert not state.only().healthy
    overload(state, 15)
    assert not state.shown()


@pytest.mark.parametrize(
    ("kind", "port", "timeout"),
    [("session", "session", 15), ("connection", "grpc", 45), ("http", "http", 15)],
)
def test_the_timeouts_of_a_restored_instance_are_paused_and_not_restarted(kind, port, timeout):
    state = restore_instance(kind)
    for _ in range(2):
        state.wait(5)
        overload(state, 100, port)
    state.wait(timeout - 11)
    assert state.only().healthy
    state.wait(2)
    assert not state.only().healthy
    overload(state, 100, port)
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
            registry.note_overload("grpc")
        list(registry.maintenance_steps())
    assert now == 30 + 60 + RETRY_DELAY
