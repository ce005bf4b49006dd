"""Tests for the rules that merge the entries of several publishers into instances."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.registry.catalog import a_ref, an_entry, result_or_error_code

from rollbook.model.identifiers import parse_instance_key
from rollbook.model.records import PersistentInstance
from rollbook_common.api.bridge_report import ORIGIN_KEY
from rollbook_registry.naming.model.leases import LeaseEntry, LeaseKind
from rollbook_registry.naming.model.merge import ListedInstance, apply_merge_rules, merge_entries
from rollbook_registry.naming.model.record_kinds import PersistentInstanceChange

POD = {"owner": "u"}


def operator(state, *entries, lease="operator", epoch=1):
    state.enter(lease, *entries, operator=True, epoch=epoch)


# The operator determines the settings, service and readiness. The pod's own publishers determine liveness.


def test_settings_come_from_the_operator_and_alive_from_the_sidecar(state):
    operator(state, an_entry(**POD, weight=7.0, cluster="eu-1", metadata={"v": "2"}, instance_id="i"))
    state.enter("a", an_entry(**POD, weight=1.0, metadata={"v": "1"}, alive=False))
    instance = state.only()
    assert (instance.weight, instance.cluster, instance.metadata, instance.instance_id) == (
        7.0, "eu-1", {"v": "2"}, "i",
    )  # fmt: skip
    assert (instance.alive, instance.ready, instance.healthy) == (False, True, False)
    state.send_heartbeat("a")
    assert state.only().healthy


@pytest.mark.parametrize(("ready", "shown"), [(None, True), (True, True), (False, False)])
def test_readiness_comes_from_the_operator_and_defaults_to_true(state, ready, shown):
    operator(state, an_entry(**POD, ready=ready))
    state.enter("a", an_entry(**POD))
    instance = state.only()
    assert (instance.ready, instance.alive, instance.healthy) == (shown, True, shown)


def test_readiness_update_emits_one_change(state):
    operator(state, an_entry(**POD, ready=False))
    state.take()
    state.register("operator", an_entry(**POD, ready=True))
    (change,) = state.changes()
    assert [i.healthy for i in change.put] == [True]


# The sidecar's settings apply until an operator registers the pod.


def test_sidecar_settings_apply_without_an_operator_entry(state):
    state.enter("a", an_entry(**POD, weight=3.0, cluster="b"))
    assert (state.only().weight, state.only().cluster) == (3.0, "b")
    assert state.only().ready


# After that, the operator's settings take precedence. Annotation changes on a running pod take effect, and a
# pod cannot register anything that its manifest does not declare.


def test_changed_annotation_overrides_stale_sidecar_settings(state):
    state.enter("a", an_entry(**POD, service="old"))
    operator(state, an_entry(**POD, service="orders"))
    assert state.only().healthy
    state.register("a", an_entry(**POD, service="old"))
    assert state.catalog.get_service(an_entry(service="old").service_key).instances == {}


def test_a_pod_cannot_register_ports_that_its_manifest_lacks(state):
    operator(state, an_entry(**POD))
    state.enter("a", an_entry(**POD), an_entry(99, **POD), an_entry(**POD, service="bank"))
    assert state.only().port == 8080
    assert state.catalog.get_service(an_entry(service="bank").service_key) is None


def test_sidecar_entry_with_a_different_address_is_ignored(state):
    operator(state, an_entry(**POD, beats_required=True))
    state.enter("a", an_entry(**POD, ip="10.0.0.99"))
    assert state.shown() == {}


# Before the sidecar's first verdict, an instance is alive only if its pod has passed a readiness probe.


@pytest.mark.parametrize(
    ("fields", "alive"),
    [
        ({"probed": True, "ready": True}, True),
        ({"probed": True, "ready": False}, False),
        ({"probed": True}, False),
        ({"ready": True}, False),
    ],
)
def test_liveness_before_the_first_verdict_requires_a_passed_readiness_probe(state, fields, alive):
    operator(state, an_entry(**POD, beats_required=True, **fields))
    state.enter("a", an_entry(**POD, alive=None))
    assert state.only().alive is alive
    # A heartbeat that reports unknown health is not a verdict.
    state.send_heartbeat("a", down=[a_ref(**POD)])
    assert state.only().alive is alive


def test_readiness_no_longer_implies_liveness_after_the_first_verdict(state):
    operator(state, an_entry(**POD, probed=True, ready=True))
    state.enter("a", an_entry(**POD, alive=None))
    state.send_heartbeat("a")
    assert state.only().alive
    state.send_heartbeat("a", down=[a_ref(**POD)])
    assert not state.only().alive
    state.register("a", an_entry(**POD, alive=False))
    assert not state.only().alive


def test_a_sidecar_that_falls_silent_before_its_first_check_is_not_alive(state):
    operator(state, an_entry(**POD, probed=True, ready=True))
    state.enter("a", an_entry(**POD, alive=None))
    state.wait(15.0, "operator")
    assert not state.only().alive


def test_without_an_operator_an_unchecked_instance_is_not_alive(state):
    state.enter("a", an_entry(**POD, alive=None), an_entry(81, alive=None))
    assert [i.alive for i in state.shown().values()] == [False, False]
    state.send_heartbeat("a")
    assert [i.alive for i in state.shown().values()] == [True, True]


# An operator entry with beats_required is listed only while the pod's sidecar is registered.


def test_pod_with_a_sidecar_is_hidden_until_the_sidecar_registers(state):
    operator(state, an_entry(**POD, beats_required=True))
    assert state.shown() == {}
    state.enter("a", an_entry(**POD))
    assert state.only().healthy


def test_a_pod_without_a_sidecar_is_shown_immediately(state):
    operator(state, an_entry(**POD))
    assert state.only().healthy


def test_expired_instance_is_restored_by_its_sidecar_not_by_the_operator(state):
    operator(state, an_entry(**POD, beats_required=True))
    state.enter("a", an_entry(**POD))
    state.wait(15.0, "operator")
    assert not state.only().healthy
    state.wait(15.0, "operator")
    assert state.shown() == {}
    state.register("operator", an_entry(**POD, beats_required=True))
    state.register("operator", an_entry(**POD, beats_required=True, ready=False))
    assert state.shown() == {}
    state.attach("a")
    state.register("a", an_entry(**POD))
    assert (state.only().alive, state.only().ready) == (True, False)


def test_port_unknown_to_the_sidecar_inherits_the_pod_liveness(state):
    # The operator requires heartbeats on such a port only if it belongs to an extra service.
    extra = an_entry(82, **POD, beats_required=True)
    operator(state, an_entry(**POD, beats_required=True), an_entry(81, **POD), extra)
    state.enter("a", an_entry(**POD))
    assert [i.alive for i in state.shown().values()] == [True, True, True]
    state.send_heartbeat("a", down=[a_ref(**POD)])
    assert {i.port: i.alive for i in state.shown().values()} == {8080: False, 81: True, 82: False}
    state.wait(15.0, "operator")
    assert not any(i.alive for i in state.shown().values())


def test_pods_of_a_silent_operator_keep_their_state_but_are_unconfirmed(state):
    operator(state, an_entry(**POD), an_entry(81, owner="v"))
    state.enter("a", an_entry(81, owner="v"))
    state.wait(60.0, "a")
    first, second = sorted(state.shown().values(), key=lambda i: i.owner)
    assert (first.healthy, first.unconfirmed) == (True, True)
    assert (second.healthy, second.unconfirmed) == (True, False)
    state.send_heartbeat("operator")
    assert not any(i.unconfirmed for i in state.shown().values())


def test_instance_reported_down_stays_down_while_the_operator_is_silent(state):
    operator(state, an_entry(**POD, alive=False))
    assert not state.only().alive
    state.wait(60.0)
    assert (state.only().alive, state.only().unconfirmed) == (False, True)


def test_entries_of_a_silent_operator_stay_for_ten_minutes(state):
    operator(state, an_entry(**POD), an_entry(81, owner="v", cluster="z"))
    state.enter("a", an_entry(81, owner="v"))
    state.wait(599.0, "a")
    assert len(state.shown()) == 2
    state.wait(1.0, "a")
    # Only the pod with a sidecar remains, and it reverts to the sidecar's settings.
    assert (state.only().owner, state.only().cluster) == ("v", "DEFAULT")


# When several publishers register the same instance, the newest takes precedence.


@pytest.mark.parametrize("with_operator", [False, True])
def test_a_restarted_sidecar_must_prove_again_that_its_application_works(state, with_operator):
    if with_operator:
        operator(state, an_entry(**POD))
    state.enter("old", an_entry(**POD))
    state.enter("new", an_entry(**POD, alive=False))
    assert not state.only().alive
    state.send_heartbeat("old")
    assert not state.only().alive
    state.send_heartbeat("new")
    assert state.only().alive


def test_old_operator_entries_stay_until_the_new_operator_has_synced(state):
    operator(state, an_entry(**POD), an_entry(90, **POD), lease="old", epoch=1)
    operator(state, an_entry(**POD), lease="new", epoch=2)
    assert {i.port for i in state.shown().values()} == {an_entry(**POD).port, 90}
    state.synced("new")
    assert {i.port for i in state.shown().values()} == {an_entry(**POD).port}


def test_operator_with_the_newer_epoch_takes_precedence(state):
    operator(state, an_entry(**POD, weight=1.0), lease="old", epoch=1)
    operator(state, an_entry(**POD, weight=2.0), lease="new", epoch=2)
    assert state.only().weight == 2.0


# As in Nacos, entries without an owner are listed separately unless they are equal.


def test_equal_entries_without_an_owner_are_shown_once(state):
    state.enter("a", an_entry())
    state.take()
    state.enter("b", an_entry())
    assert state.changes() == []
    assert state.keys() == ["10.0.0.1:8080:DEFAULT"]
    state.release("a")
    assert state.changes() == []
    state.release("b")
    assert state.shown() == {}


@pytest.mark.parametrize("survivor", ["a", "b"])
def test_copy_stays_healthy_while_any_bridge_replica_sends_heartbeats(state, survivor):
    for lease in ("a", "b"):
        state.enter(lease, an_entry(metadata={"sourceClusterId": "west"}))
    state.take()
    state.wait(40.0, survivor)
    assert state.changes() == []
    assert state.only().healthy


def test_a_copy_becomes_unhealthy_when_all_bridge_replicas_are_silent(state):
    for lease in ("a", "b"):
        state.enter(lease, an_entry(metadata={"sourceClusterId": "west"}))
    state.wait(20.0)
    assert not state.only().healthy


def test_silent_copy_is_hidden_only_by_an_identical_one(state):
    state.enter("a", an_entry(metadata={ORIGIN_KEY: "west"}))
    state.enter("b", an_entry(metadata={ORIGIN_KEY: "west"}, weight=2.0))
    state.wait(15.0, "b")
    assert {i.weight: i.healthy for i in state.shown().values()} == {1.0: False, 2.0: True}


def test_persistent_instance_hides_a_copy_until_it_is_deleted(state):
    state.enter("a", an_entry(metadata={ORIGIN_KEY: "west"}))
    state.apply_records(PersistentInstanceChange(a_ref(), PersistentInstance(entry=an_entry())))
    assert not state.only().ephemeral
    assert list(state.catalog.durable_records.persistent_instances) == [a_ref()]
    state.apply_records(*[PersistentInstanceChange(a_ref(), None)] * 2)
    assert state.only().ephemeral
    assert state.catalog.durable_records.persistent_instances == {}


@pytest.mark.parametrize(("port", "owner", "code"), [(1, "u", None), (2, "u", "forbidden"), (2, "v", None)])
def test_managed_pod_can_register_only_what_its_manifest_declares(state, port, owner, code):
    operator(state, an_entry(1, **POD))
    state.enter("other", an_entry(3, owner="v"))
    check = state.catalog.operators.check_not_refused_by_operator
    assert result_or_error_code(lambda: check(a_ref(port, owner=owner)))[1] == code


def test_registry_probes_only_the_pods_without_a_sidecar_while_the_operator_is_silent(state):
    operators, ref = state.catalog.operators, a_ref(**POD)
    operator(state, an_entry(**POD), an_entry(1, **POD), an_entry(owner="v", beats_required=True))
    state.enter("plain", an_entry(2))
    state.do(lambda _, now: operators.apply_reachability({ref: False}, now))
    assert state.shown()[ref.key].healthy, "a late result is ignored while the operator is reporting"
    state.wait(15.0)
    assert set(operators.unverified_entries()) == {ref, a_ref(1, **POD)}
    for is_reachable in False, True, False:
        state.do(lambda _, now, result=is_reachable: operators.apply_reachability({ref: result}, now))
        assert {i.port: i.healthy for i in state.shown().values() if i.owner} == {8080: is_reachable, 1: True}
    state.send_heartbeat("operator")
    assert state.shown()[ref.key].healthy


def test_different_entries_without_an_owner_are_listed_separately(state):
    state.enter("a", an_entry(weight=1.0))
    state.enter("b", an_entry(weight=2.0))
    state.enter("c", an_entry(weight=3.0))
    assert sorted(i.weight for i in state.shown().values()) == [1.0, 2.0, 3.0]
    assert all(key == i.key for key, i in state.shown().items())


def test_first_publisher_keeps_the_unsuffixed_key_after_reregistration(state):
    state.enter("a", an_entry(weight=1.0))
    state.enter("b", an_entry(weight=2.0))
    before = state.shown()
    assert before["10.0.0.1:8080:DEFAULT"].weight == 1.0
    state.take()
    # Clients register again whenever they reconnect.
    state.register("a", an_entry(weight=1.0))
    state.register("b", an_entry(weight=2.0))
    assert state.changes() == []
    state.register("a", an_entry(weight=5.0))
    (change,) = state.changes()
    assert [(i.key, i.weight) for i in change.put] == [("10.0.0.1:8080:DEFAULT", 5.0)]
    assert change.drop == ()


@pytest.mark.parametrize("lease", ["x/10.0.0.9:8080", "0123456789abcdef", "same-end-12345678", "b"])
def test_suffixed_keys_are_parsable_and_do_not_reveal_the_lease_id(state, lease):
    state.enter("same-beginning-and-end-12345678", an_entry(weight=1.0))
    state.enter("another-end-12345678", an_entry(weight=2.0))
    state.enter(lease, an_entry(weight=3.0))
    assert len(state.shown()) == 3
    for key in state.shown():
        assert parse_instance_key(key) == ("10.0.0.1", 8080, "DEFAULT", "")
        assert lease == "b" or lease not in key


def test_another_cluster_or_port_is_another_instance(state):
    state.enter("a", an_entry(), an_entry(cluster="b"), an_entry(81))
    assert state.keys() == ["10.0.0.1:8080:DEFAULT", "10.0.0.1:8080:b", "10.0.0.1:81:DEFAULT"]


def test_two_pods_at_one_address_are_listed_separately(state):
    state.enter("a", an_entry(owner="u"))
    state.enter("b", an_entry(owner="v"))
    assert len(state.shown()) == 2


def test_missing_instance_id_is_generated(state):
    state.enter("a", an_entry(**POD), an_entry(81), an_entry(82, instance_id="mine"))
    assert {i.instance_id for i in state.shown().values()} == {"orders:8080:u", "orders:81:10.0.0.1", "mine"}


def test_unchecked_port_is_healthy_while_any_pod_publisher_sends_heartbeats(state):
    operator(state, an_entry(**POD))
    state.enter("a", an_entry(81, **POD))
    state.enter("b", an_entry(82, **POD))
    state.wait(15.0, "b", "operator")
    assert state.only().healthy
    state.wait(15.0, "operator")
    assert not state.only().healthy


def test_an_entry_that_needs_heartbeats_is_not_listed_for_a_silent_operator(state):
    operator(state, an_entry(**POD, beats_required=True))
    state.wait(15.0)
    assert state.shown() == {}


@given(
    owner=st.sampled_from(["", "u"]),
    kind=st.sampled_from(LeaseKind),
    ready=st.sampled_from([None, True, False]),
    flags=st.tuples(*[st.booleans()] * 4),
)
def test_a_single_entry_is_merged_by_the_same_rules(owner, kind, ready, flags):
    entry = an_entry(owner=owner, ready=ready, weight=2.0)
    down, proven, silent, orphan = flags
    held = LeaseEntry(
        entry=entry,
        ref=entry.ref,
        lease="a",
        kind=kind,
        epoch=0,
        order=1,
        first_order=1,
        term=1,
        last_heartbeat=0.0,
        unhealthy_after=15.0,
        remove_after=30.0,
        down=down,
        proven=proven,
        silent=silent,
        orphan=orphan,
    )
    (judgement,) = apply_merge_rules([held])
    shown = (
        ()
        if judgement.listing_key is None
        else (ListedInstance(judgement.listing_key[0], judgement.instance),)
    )
    merged = merge_entries([held])
    assert merged.listed == shown
    assert [s.instance.key for s in shown] == (
        [] if judgement.listing_key is None else [judgement.listing_key[1]]
    )
    if owner and ready is True and kind in {LeaseKind.SESSION, LeaseKind.HTTP}:
        assert merged.silent == silent
