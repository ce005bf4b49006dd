"""Overrides, persistent instances with their checks, and service settings in the catalog."""

import msgspec
import pytest
from tests.support.registry.catalog import ORDERS, SimulatedCatalog, a_ref, a_write, an_entry, key_of

from rollbook.model import unknown_fields
from rollbook.model.balancing_settings import Balancing
from rollbook.model.records import Check, PersistentInstance, ServiceSettings
from rollbook_registry.naming.model.leases import LeaseKind
from rollbook_registry.naming.model.record_kinds import (
    Override,
    OverrideChange,
    PersistentInstanceChange,
    ServiceSettingsChange,
)
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.interface import KeyChange

OFFLINE = Override(enabled=False, reason="disk replaced")
CHECKER = "checker/0"


@pytest.fixture
def state():
    return SimulatedCatalog()


def add_persistent_instance(state, port=8080, **fields):
    entry = an_entry(port, ephemeral=False, **fields)
    state.apply_records(PersistentInstanceChange(entry.ref, PersistentInstance(entry=entry)))
    return entry


def report_check_result(state, entry, *, works):
    if state.catalog.get_lease(CHECKER) is None:
        state.attach(CHECKER, kind=LeaseKind.CHECKER)
    state.register(CHECKER, an_entry(entry.port, ephemeral=False, alive=works))


# --- Overrides -----------------------------------------------------------------------------------------


def test_override_metadata_is_merged_into_instance_metadata(state):
    state.apply_records(OverrideChange(a_ref(), Override(metadata={"zone": "b", "canary": "yes"})))
    state.enter("a", an_entry(metadata={"zone": "a", "version": "1"}))
    assert state.only().metadata == {"zone": "b", "canary": "yes", "version": "1"}
    state.register("a", an_entry(metadata={"zone": "c"}))
    assert state.only().metadata == {"zone": "b", "canary": "yes"}
    state.apply_records(OverrideChange(a_ref(), None))
    assert state.only().metadata == {"zone": "c"}


def test_an_instance_stays_offline_through_registrations_and_heartbeats(state):
    state.enter("a", an_entry())
    state.apply_records(OverrideChange(a_ref(), OFFLINE))
    assert not state.only().enabled
    state.register("a", an_entry(weight=2.0))
    state.send_heartbeat("a")
    assert (state.only().enabled, state.only().weight) == (False, 2.0)
    state.release("a")
    assert state.shown() == {}
    state.enter("another", an_entry())
    assert not state.only().enabled
    assert state.only().healthy, "an override must not affect health"


def test_override_can_be_set_before_its_instance_registers(state):
    state.apply_records(OverrideChange(a_ref(), OFFLINE))
    assert state.shown() == {}
    state.enter("a", an_entry())
    assert not state.only().enabled


def test_deleting_an_override_restores_the_published_settings(state):
    state.enter("a", an_entry(weight=2.0))
    state.apply_records(OverrideChange(a_ref(), Override(enabled=False, weight=9.0)))
    assert (state.only().enabled, state.only().weight) == (False, 9.0)
    state.register("a", an_entry(weight=3.0))
    state.apply_records(OverrideChange(a_ref(), None))
    assert (state.only().enabled, state.only().weight) == (True, 3.0)


def test_weight_and_enabled_are_overridden_separately(state):
    state.enter("a", an_entry(weight=2.0, enabled=False))
    state.apply_records(OverrideChange(a_ref(), Override(weight=0.0)))
    assert (state.only().enabled, state.only().weight) == (False, 0.0)
    state.apply_records(OverrideChange(a_ref(), Override(enabled=True)))
    assert (state.only().enabled, state.only().weight) == (True, 2.0)


def test_an_override_takes_precedence_over_the_operator(state):
    state.enter("operator", an_entry(owner="u", weight=4.0), operator=True)
    state.enter("a", an_entry(owner="u"))
    state.apply_records(OverrideChange(a_ref(owner="u"), OFFLINE))
    assert (state.only().enabled, state.only().weight) == (False, 4.0)
    state.register("operator", an_entry(owner="u", weight=5.0))
    assert (state.only().enabled, state.only().weight) == (False, 5.0)


def test_override_does_not_apply_to_another_pod_at_the_same_address(state):
    state.apply_records(OverrideChange(a_ref(owner="u"), OFFLINE))
    state.enter("a", an_entry(owner="v"))
    assert state.only().enabled


def test_an_override_applies_to_all_instances_listed_at_its_endpoint(state):
    state.enter("a", an_entry())
    state.enter("b", an_entry(weight=2.0))
    state.apply_records(OverrideChange(a_ref(), OFFLINE))
    assert [i.enabled for i in state.shown().values()] == [False, False]


def test_override_emits_one_event_with_its_reason(state):
    state.enter("a", an_entry())
    state.take()
    state.apply_records(OverrideChange(a_ref(), OFFLINE))
    (change, *_) = [e for e in state.events if hasattr(e, "put")]
    assert [i.enabled for i in change.put] == [False]
    assert state.reasons() == ["overridden"]
    state.apply_records(OverrideChange(a_ref(), OFFLINE))
    assert state.take() == []
    state.apply_records(OverrideChange(a_ref(), None))
    assert state.reasons() == ["override_lifted"]


def test_records_are_not_replicated_between_replicas(state):
    state.enter("a", an_entry())
    state.take()
    state.writes.clear()
    state.apply_records(OverrideChange(a_ref(), OFFLINE))
    add_persistent_instance(state, 81)
    assert state.writes == []
    assert list(state.catalog.leases.own_lease_ids()) == ["a"]


# --- Persistent instances and health check verdicts ----------------------------------------------------


def test_a_persistent_instance_stays_without_heartbeats_until_it_is_deleted(state):
    entry = add_persistent_instance(state)
    state.wait(700.0)
    assert (state.only().healthy, state.only().ephemeral) == (True, False)
    state.apply_records(PersistentInstanceChange(entry.ref, None))
    assert state.shown() == {}
    assert state.catalog.lease_count == 0


def test_newest_check_result_determines_persistent_instance_health(state):
    entry = add_persistent_instance(state)
    report_check_result(state, entry, works=False)
    assert not state.only().healthy
    state.attach("checker/1", kind=LeaseKind.CHECKER)
    state.register("checker/1", an_entry(ephemeral=False, alive=True))
    assert state.only().healthy
    report_check_result(state, entry, works=False)
    assert not state.only().healthy
    state.wait(700.0)
    assert not state.only().healthy, "a checker's lease must not expire"


def test_check_result_of_a_lost_replica_applies_until_it_is_replaced(state):
    entry = add_persistent_instance(state)
    result = an_entry(ephemeral=False, alive=False)
    write = a_write(result, lease="checker/1", kind=LeaseKind.CHECKER, order=100, attached=False)
    down = [msgspec.structs.replace(record, down=True) for record in write.put]
    state.apply_write(msgspec.structs.replace(write, put=down))
    assert not state.only().healthy
    state.do(lambda c, now: c.orphans.mark_replica_lost(1, now))
    assert not state.only().healthy
    report_check_result(state, entry, works=True)
    assert state.only().healthy
    # A late result from the lost replica is ignored despite its higher order number.
    late = [msgspec.structs.replace(record, down=True, order=10_000) for record in write.put]
    state.apply_write(msgspec.structs.replace(write, n=2, put=late))
    state.do(lambda c, now: c.orphans.mark_replica_lost(1, now))
    assert state.only().healthy


def test_a_check_result_without_a_record_lists_nothing(state):
    report_check_result(state, an_entry(), works=True)
    assert state.shown() == {}
    add_persistent_instance(state)
    assert state.only().healthy


def test_record_determines_health_until_there_is_a_check_result(state):
    add_persistent_instance(state, alive=False)
    assert not state.only().healthy


def test_a_changed_record_keeps_its_check_result(state):
    report_check_result(state, add_persistent_instance(state), works=False)
    add_persistent_instance(state, weight=3.0)
    assert (state.only().weight, state.only().healthy) == (3.0, False)


def test_a_persistent_and_an_ephemeral_instance_at_one_endpoint_are_both_listed(state):
    report_check_result(state, add_persistent_instance(state), works=False)
    state.enter("a", an_entry())
    persistent, client = state.shown().values()
    assert (persistent.key, persistent.ephemeral, persistent.healthy) == (
        "10.0.0.1:8080:DEFAULT",
        False,
        False,
    )
    assert client.key.startswith("10.0.0.1:8080:DEFAULT~")
    assert (client.ephemeral, client.healthy) == (True, True)
    state.wait(30.0)
    assert state.only() == persistent


def test_deregistration_from_all_leases_leaves_persistent_instances(state):
    add_persistent_instance(state)
    state.enter("a", an_entry())
    assert state.delete(a_ref())
    assert not state.only().ephemeral
    assert not state.delete(a_ref())


# --- Service settings ----------------------------------------------------------------------------------


def test_a_service_with_settings_is_kept_without_instances(state):
    state.apply_records(ServiceSettingsChange(ORDERS, ServiceSettings(metadata={"team": "a"})))
    state.wait(120.0)
    assert state.catalog.get_service(ORDERS) is not None
    state.enter("a", an_entry())
    state.release("a")
    state.wait(120.0)
    assert state.catalog.get_service(ORDERS) is not None
    state.apply_records(ServiceSettingsChange(ORDERS, None))
    state.wait(120.0)
    assert state.catalog.get_service(ORDERS) is None


def test_deleting_settings_leaves_a_service_with_instances(state):
    state.enter("a", an_entry())
    state.apply_records(ServiceSettingsChange(ORDERS, ServiceSettings()))
    state.apply_records(ServiceSettingsChange(ORDERS, None))
    state.wait(120.0, "a")
    assert len(state.shown()) == 1


def test_subscribers_are_notified_of_a_new_protect_threshold(state):
    state.enter("a", an_entry())
    state.take()
    state.apply_records(ServiceSettingsChange(ORDERS, ServiceSettings(protect_threshold=0.5)))
    (change,) = state.changes()
    assert (change.put, change.drop, change.version > change.base_version) == ((), (), True)
    state.apply_records(
        ServiceSettingsChange(ORDERS, ServiceSettings(protect_threshold=0.5, metadata={"a": "b"}))
    )
    assert state.changes() == []
    state.apply_records(ServiceSettingsChange(ORDERS, None))
    assert len(state.changes()) == 1
    assert state.catalog.durable_records.protect_threshold(ORDERS) is None


def test_subscribers_are_notified_of_new_balancing_settings(state):
    state.enter("a", an_entry())
    state.take()
    state.apply_records(
        ServiceSettingsChange(ORDERS, ServiceSettings(balancing=Balancing(strategy="random")))
    )
    assert len(state.changes()) == 1
    assert state.catalog.durable_records.subscriber_settings(ORDERS).balancing.strategy == "random"
    state.apply_records(
        ServiceSettingsChange(ORDERS, ServiceSettings(balancing=Balancing(strategy="random"), ephemeral=True))
    )
    assert state.changes() == []
    state.apply_records(ServiceSettingsChange(ORDERS, ServiceSettings()))
    assert len(state.changes()) == 1


def test_settings_apply_to_one_service_only(state):
    state.apply_records(ServiceSettingsChange(ORDERS, ServiceSettings(protect_threshold=0.5)))
    assert state.catalog.durable_records.protect_threshold(key_of("invoices")) is None


def test_record_field_types_are_inspected_only_once(monkeypatch):
    inspected = []
    type_info = msgspec.inspect.type_info
    monkeypatch.setattr(
        msgspec.inspect, "type_info", lambda type_: inspected.append(type_) or type_info(type_)
    )
    unknown_fields._make_tolerant_type.cache_clear()
    for port in range(1, 20):
        entry = an_entry(port, ephemeral=False)
        defined = PersistentInstanceChange(
            entry.ref, PersistentInstance(entry=entry, check=Check(type="none"))
        )
        key, value = RECORD_CODEC.encode_record(defined)
        newer = value.replace(b'"ip"', b'"of_a_newer_version":{"a":1},"ip"')
        assert RECORD_CODEC.decode_record(KeyChange(key, newer)) == defined
    assert inspected == [PersistentInstance]


def test_a_record_without_the_ephemeral_field_is_persistent(state):
    entry = an_entry()
    state.apply_records(PersistentInstanceChange(entry.ref, PersistentInstance(entry=entry)))
    assert not state.only().ephemeral
    assert not state.catalog.registrations.deregister_from_all(entry.ref, include_operators=True, now=0.0)
