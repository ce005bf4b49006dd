"""Leases of Nacos gRPC connections."""

import pytest
from tests.support.registry.catalog import (
    ORDERS,
    TICK,
    SimulatedCatalog,
    a_ref,
    an_entry,
    key_of,
    result_or_error_code,
)

from rollbook_registry.naming.model.leases import (
    CONNECTION_LEASE_PREFIX,
    LeaseKind,
    http_lease_id,
    is_client_lease_id,
)

ONE = f"{CONNECTION_LEASE_PREFIX}one"
TWO = f"{CONNECTION_LEASE_PREFIX}two"


def connect(state, *leases):
    for lease in leases:
        state.attach(lease, kind=LeaseKind.CONNECTION)


def publish(state, lease, *entries, service=ORDERS):

    def replace_entries(catalog, now):
        known = catalog.get_lease(lease)
        former = [e.entry for e in known.entries.values() if e.ref.service_key == service] if known else []
        return catalog.registrations.register_entries(lease, entries, now, replaced=former)

    return state.do(replace_entries)


def assert_expires(state, *, healthy_for):
    """Assert that the instance is unhealthy after ``healthy_for`` seconds and removed 15 seconds later."""
    state.wait(healthy_for - TICK)
    assert state.only().healthy
    state.wait(TICK)
    assert not state.only().healthy
    state.wait(15.0)
    assert state.shown() == {}


def test_connection_lease_ids_are_not_valid_client_lease_ids():
    assert not is_client_lease_id(ONE)


def test_second_publish_replaces_the_first_in_a_single_change(state):
    connect(state, ONE)
    publish(state, ONE, an_entry(1))
    state.take()
    publish(state, ONE, an_entry(2))
    (change,) = state.changes()
    assert [i.port for i in change.put] == [2]
    assert change.drop == ("10.0.0.1:1:DEFAULT",)


def test_a_batch_replaces_all_instances_and_an_empty_one_removes_them(state):
    connect(state, ONE)
    publish(state, ONE, an_entry(1), an_entry(2), an_entry(3))
    publish(state, ONE, an_entry(3), an_entry(4))
    assert state.keys() == ["10.0.0.1:3:DEFAULT", "10.0.0.1:4:DEFAULT"]
    publish(state, ONE)
    assert state.keys() == []


def test_publishing_one_service_does_not_change_others(state):
    connect(state, ONE)
    publish(state, ONE, an_entry(1))
    publish(state, ONE, an_entry(2, service="carts"), service=key_of("carts"))
    publish(state, ONE)
    assert state.keys() == []
    assert state.keys(key_of("carts")) == ["10.0.0.1:2:DEFAULT"]


def test_rejected_publish_keeps_the_previous_instances(state):
    connect(state, ONE)
    publish(state, ONE, an_entry(1))
    state.close("gone")
    _, code = result_or_error_code(lambda: publish(state, ONE, an_entry(2, owner="gone")))
    assert code == "pod_terminating"
    assert state.keys() == ["10.0.0.1:1:DEFAULT"]


def test_instances_from_two_clients_are_merged_only_if_equal(state):
    connect(state, ONE, TWO)
    publish(state, ONE, an_entry())
    publish(state, TWO, an_entry())
    assert len(state.shown()) == 1
    publish(state, TWO, an_entry(metadata={"v": "2"}))
    assert len(state.shown()) == 2
    state.release(ONE)
    assert state.only().metadata == {"v": "2"}


def test_closing_a_connection_removes_its_instances_immediately(state):
    connect(state, ONE)
    publish(state, ONE, an_entry(1), an_entry(2))
    state.release(ONE)
    assert state.shown() == {}


def test_a_new_connection_replaces_a_detached_one_without_a_change(state):
    connect(state, ONE)
    publish(state, ONE, an_entry())
    state.detach(ONE)
    connect(state, TWO)
    state.take()
    publish(state, TWO, an_entry())
    assert state.changes() == []
    assert state.catalog.get_lease(ONE) is None


def test_a_client_that_registers_again_after_a_restart_changes_no_list(state):
    connect(state, ONE)
    publish(state, ONE, an_entry())
    again = SimulatedCatalog(now=state.now)
    again.restore(state.disk)
    connect(again, TWO)
    again.take()
    publish(again, TWO, an_entry())
    assert again.changes() == []
    again.wait(60.0, TWO)
    assert len(again.shown()) == 1


def test_restored_instance_stays_healthy_during_the_reconnection_grace(state):
    connect(state, ONE)
    publish(state, ONE, an_entry())
    again = SimulatedCatalog(now=state.now, reconnection_grace=30.0)
    again.restore(state.disk)
    assert_expires(again, healthy_for=45.0)


def test_a_redirected_client_may_register_late(state):
    connect(state, ONE, TWO)
    publish(state, ONE, an_entry(1))
    publish(state, TWO, an_entry(2))
    state.detach(ONE)
    state.detach(TWO, sent_away=True)
    state.wait(15.0)
    assert [(i.port, i.healthy) for i in state.shown().values()] == [(1, False), (2, True)]
    connect(state, "again")
    publish(state, "again", an_entry(2, weight=3.0))
    state.wait(15.0, "again")
    assert [(i.port, i.weight) for i in state.shown().values()] == [(2, 3.0)]


def test_a_redirected_client_that_does_not_return_is_removed(state):
    connect(state, ONE)
    publish(state, ONE, an_entry())
    state.detach(ONE, sent_away=True)
    assert_expires(state, healthy_for=45.0)


def test_connection_lease_ignores_per_instance_heartbeat_timeouts(state):
    connect(state, ONE)
    metadata = {"preserved.heart.beat.timeout": "1000", "preserved.ip.delete.timeout": "2000"}
    publish(state, ONE, an_entry(metadata=metadata))
    assert_expires(state, healthy_for=15.0)


def test_a_deregistered_instance_differs_from_an_expired_one(state):
    state.register_http(an_entry(1))
    state.register_http(an_entry(2))
    state.wait(5.0)
    state.deregister(http_lease_id(a_ref(1)), a_ref(1))
    at = state.now
    state.wait(30.0)
    was_deregistered = state.catalog.ended_leases.was_deregistered
    assert was_deregistered(http_lease_id(a_ref(1)), since=at)
    assert not was_deregistered(http_lease_id(a_ref(1)), since=at + TICK)
    assert state.catalog.ended_leases.has_http_instance_ended(http_lease_id(a_ref(2)))
    assert not was_deregistered(http_lease_id(a_ref(2)), since=0.0)
    state.register_http(an_entry(1))
    assert not was_deregistered(http_lease_id(a_ref(1)), since=0.0)


@pytest.mark.parametrize(("kind", "returns"), [(LeaseKind.SESSION, True), (LeaseKind.CONNECTION, False)])
def test_disconnect_detected_after_a_reconnect_leaves_no_stale_instances(state, kind, returns):
    state.attach(ONE, kind=kind)
    connect(state, TWO)
    publish(state, ONE, an_entry(1), an_entry(2))
    publish(state, TWO, an_entry(1))
    state.detach(ONE)
    state.wait(16.0, TWO)
    # Port 2 remains because the new connection has not registered it yet.
    seen = sorted((i.port, i.healthy) for i in state.shown().values())
    assert seen == ([(1, False), (1, True), (2, False)] if returns else [(1, True), (2, False)])
    publish(state, TWO, an_entry(1), an_entry(2))
    assert [i.healthy for i in state.shown().values()] == [True, True]


def test_the_newest_publisher_keeps_its_entries_when_its_connection_breaks(state):
    connect(state, ONE, TWO)
    publish(state, ONE, an_entry(1))
    publish(state, TWO, an_entry(1, weight=2.0))
    state.detach(TWO)
    assert {i.weight for i in state.shown().values()} == {1.0, 2.0}


def test_two_services_at_one_endpoint_do_not_replace_each_other(state):
    connect(state, ONE)
    publish(state, ONE, an_entry(1, owner="u"))
    publish(state, ONE, an_entry(1, owner="u", service="carts"), service=key_of("carts"))
    state.detach(ONE)
    assert len(state.shown()) == 1
    assert len(state.keys(key_of("carts"))) == 1
