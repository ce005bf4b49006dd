"""Tests for attaching, detaching and releasing leases, and for the events that commands emit."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.registry.catalog import (
    ORDERS,
    TICK,
    SimulatedCatalog,
    a_ref,
    an_entry,
    full_lease_write,
    key_of,
)
from tests.support.registry.events import take_events

from rollbook.errors import Problem
from rollbook.model import REMOVE_AFTER_KEY, UNHEALTHY_AFTER_KEY
from rollbook.model.records import Check, ClusterSettings, ServiceSettings
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import (
    PERSISTENT_LEASE_ID,
    LeaseKind,
    http_lease_id,
    is_client_lease_id,
)
from rollbook_registry.naming.model.record_kinds import Override, OverrideChange, ServiceSettingsChange
from rollbook_registry.naming.reports.namespaces import count_readable_usage, find_namespaces


def test_each_attachment_has_a_higher_term_than_any_before(state):
    assert state.attach("a") == (1, False)
    state.register("a", an_entry())
    assert state.attach("a") == (2, True)
    assert state.attach("a", term=9) == (10, True)
    assert state.attach("a", term=3) == (11, True)


def test_detached_lease_keeps_entries_and_reattaching_resets_its_timeout(state):
    state.enter("a", an_entry())
    state.detach("a")
    state.wait(14.0)
    assert state.only().healthy
    state.attach("a", holder="second")
    state.wait(15.0 - TICK)
    assert state.only().healthy
    state.wait(TICK)
    assert not state.only().healthy


def test_publisher_whose_entry_was_removed_is_told_to_register_again(state):
    state.enter("a", an_entry(1), an_entry(2))
    state.delete(a_ref(1))
    with pytest.raises(Problem, match="has ended"):
        state.send_heartbeat("a")
    assert not state.attach("a").resumed
    state.send_heartbeat("a")


def test_removing_one_port_of_a_pod_keeps_its_other_ports(state):
    for port in 1, 2:
        state.register_http(an_entry(port, owner="u"))
    state.delete(a_ref(1, owner="u"))
    assert state.only().port == 2


def test_late_removal_spares_an_instance_that_has_registered_anew(state):
    registrations = state.catalog.registrations
    state.enter("a", an_entry())
    found = registrations.find_registrations(a_ref(), include_operators=False)
    state.deregister("a", a_ref())
    state.register("a", an_entry())
    state.do(lambda _, now: registrations.remove_registrations(found, EventReason.DEREGISTERED, now))
    assert len(state.shown()) == 1
    found = registrations.find_registrations(a_ref(), include_operators=False)
    state.register("a", an_entry(weight=2.0))
    assert state.only().weight == 2.0
    state.do(lambda _, now: registrations.remove_registrations(found, EventReason.DEREGISTERED, now))
    assert state.shown() == {}, "an update is not a new registration"


def test_entry_recovers_after_others_are_deregistered_together(state):
    state.enter("a", an_entry(1), an_entry(2), an_entry(3))
    state.send_heartbeat("a", down=[a_ref(1), a_ref(3)])
    state.deregister("a", a_ref(1), a_ref(2))
    assert not state.only().healthy
    state.send_heartbeat("a")
    assert state.only().healthy


def test_http_registration_replaces_a_disconnected_session_and_expires(state):
    state.enter("a", an_entry())
    state.detach("a")
    state.register_http(an_entry(weight=2.0))
    assert state.only().weight == 2.0
    state.wait(30.0)
    assert state.shown() == {}


def test_http_clients_of_two_pods_at_one_address_have_separate_leases(state):
    for owner in "uv":
        state.register_http(an_entry(owner=owner))
    assert state.catalog.lease_count == 2


@pytest.mark.parametrize("lease", [PERSISTENT_LEASE_ID, "checker/0", http_lease_id(a_ref())])
def test_clients_cannot_name_an_internal_lease(lease):
    assert not is_client_lease_id(lease)


def test_a_detached_lease_expires(state):
    state.enter("a", an_entry())
    state.detach("a")
    state.wait(15.0)
    assert not state.only().healthy
    state.wait(15.0)
    assert state.shown() == {}
    assert state.catalog.lease_count == 0


def test_a_late_detach_by_an_old_session_does_not_detach_the_new_one(state):
    state.attach("a", holder="first")
    state.attach("a", holder="second")
    state.detach("a", "first")
    assert state.catalog.get_lease("a").holder == "second"
    state.detach("a", "second")
    assert state.catalog.get_lease("a") is None


def test_a_detached_lease_without_entries_ends(state):
    state.enter("a", an_entry())
    state.deregister("a", a_ref())
    assert state.catalog.lease_count == 1
    state.detach("a")
    assert state.catalog.lease_count == 0
    assert state.attach("a") == (2, False)


def test_releasing_a_lease_removes_all_its_instances_immediately(state):
    state.enter("a", an_entry(), an_entry(81), an_entry(service="invoices"))
    state.take()
    state.release("a")
    assert state.shown() == state.shown(key_of("invoices")) == {}
    assert {c.service.name: len(c.drop) for c in state.changes()} == {"orders": 2, "invoices": 1}
    with pytest.raises(Problem) as refused:
        state.send_heartbeat("a", term=1)
    assert refused.value.code == "lease_ended"


def test_registering_without_a_lease_is_rejected(state):
    with pytest.raises(Problem) as refused:
        state.register("a", an_entry())
    assert refused.value.code == "lease_ended"
    assert state.take() == []


def test_attaching_to_a_lease_of_another_kind_is_rejected(state):
    state.enter("a", an_entry())
    with pytest.raises(Problem) as refused:
        state.attach("a", operator=True, epoch=5)
    assert refused.value.code == "forbidden"
    assert state.catalog.get_lease("a").term == 1
    # The rejected attempt did not record its epoch, so a lower epoch is still accepted.
    state.attach("operator", operator=True, epoch=4)


def test_batch_registration_is_atomic(state):
    state.attach("a")
    state.close("gone")
    state.take()
    with pytest.raises(Problem) as refused:
        state.register("a", an_entry(), an_entry(81, owner="gone"))
    assert refused.value.code == "pod_terminating"
    assert state.take() == []
    assert state.shown() == {}


def test_registering_again_updates_the_instance(state):
    state.enter("a", an_entry())
    state.take()
    state.register("a", an_entry(weight=3.0))
    assert state.only().weight == 3.0
    state.take()
    state.register("a", an_entry(weight=3.0))
    assert state.changes() == []


def test_deregistering_unknown_instances_is_a_no_op(state):
    state.enter("a", an_entry())
    state.take()
    state.deregister("a", a_ref(99))
    state.deregister("b", a_ref())
    assert state.take() == []


def test_lease_deregisters_only_its_own_entries(state):
    state.enter("a", an_entry())
    state.enter("b", an_entry(81))
    state.deregister("b", a_ref(), a_ref(81))
    assert state.only().port == 8080


def test_command_emits_one_change_per_service(state):
    state.attach("operator", operator=True)
    state.register("operator", an_entry(81, owner="u"), an_entry(82, owner="v", service="invoices"))
    state.take()
    # Update one of the pod's entries and add another in the same command.
    state.register("operator", an_entry(81, owner="u", weight=2.0), an_entry(83, owner="u"))
    (change,) = state.changes()
    assert sorted(i.port for i in change.put) == [81, 83]
    state.close("u", "v")
    first, second = state.changes()
    assert {first.service, second.service} == {ORDERS, key_of("invoices")}
    assert sorted(len(c.drop) for c in (first, second)) == [1, 2]


def test_additions_and_removals_are_one_change(state):
    state.enter("old", an_entry(owner="u"))
    state.detach("old")
    state.attach("new")
    state.take()
    # A different cluster gives a new key at the same endpoint, which supersedes the old entry.
    state.register("new", an_entry(owner="u", cluster="b"))
    (change,) = state.changes()
    assert ([i.cluster for i in change.put], len(change.drop)) == (["b"], 1)
    assert state.only().cluster == "b"


def test_a_new_process_of_a_pod_replaces_the_previous_one(state):
    state.enter("old", an_entry(owner="u"), an_entry(81, owner="u"))
    state.detach("old")
    state.enter("new", an_entry(owner="u", alive=False))
    assert not state.shown()["10.0.0.1:8080:DEFAULT:u"].healthy
    assert len(state.shown()) == 2
    state.register("new", an_entry(81, owner="u"))
    assert state.catalog.get_lease("old") is None
    assert len(state.shown()) == 2


def test_process_with_a_connected_session_is_not_superseded(state):
    state.enter("old", an_entry(owner="u"))
    state.enter("new", an_entry(owner="u"))
    assert state.catalog.get_lease("old") is not None
    state.release("new")
    assert len(state.shown()) == 1


def test_deregistering_from_all_removes_an_instance_of_any_publisher(state):
    state.enter("a", an_entry(owner="u"))
    state.register_http(an_entry(owner="u"))
    state.enter("operator", an_entry(owner="u"), operator=True)
    gone = state.do(
        lambda c, now: c.registrations.deregister_from_all(a_ref(owner="u"), include_operators=False, now=now)
    )
    assert gone
    # Only the operator's registration is left, and only an authorized client may remove it.
    assert len(state.shown()) == 1
    assert state.catalog.get_lease(http_lease_id(a_ref(owner="u"))) is None
    for expected in (True, False):
        gone = state.do(
            lambda c, now: c.registrations.deregister_from_all(
                a_ref(owner="u"), include_operators=True, now=now
            )
        )
        assert gone is expected
    assert state.shown() == {}


def test_find_instance_returns_the_instance_of_the_given_lease(state):
    state.enter("a", an_entry(weight=1.0))
    state.enter("b", an_entry(weight=2.0))
    assert state.catalog.find_instance(a_ref(), "a").weight == 1.0
    assert state.catalog.find_instance(a_ref(), "b").weight == 2.0
    assert state.catalog.find_instance(a_ref(81), "a") is None
    assert state.catalog.find_instance(a_ref(service="x"), "a") is None


def test_find_instance_uses_the_cluster_set_by_the_operator(state):
    state.enter("operator", an_entry(owner="u", cluster="eu-1"), operator=True)
    state.enter("a", an_entry(owner="u"))
    assert state.catalog.find_instance(a_ref(owner="u"), "a").cluster == "eu-1"


# --- Operators -----------------------------------------------------------------------------------------


def test_an_operator_of_an_older_epoch_is_rejected(state):
    state.attach("new", operator=True, epoch=2)
    with pytest.raises(Problem) as refused:
        state.attach("old", operator=True, epoch=1)
    assert (refused.value.code, refused.value.field, refused.value.accepted) == (
        "epoch_superseded", "epoch", "at least 2",
    )  # fmt: skip
    assert state.catalog.get_lease("old") is None
    state.attach("another", operator=True, epoch=2)


def test_superseded_operator_cannot_write(state):
    state.enter("old", an_entry(owner="u"), operator=True, epoch=1)
    state.attach("new", operator=True, epoch=2)
    with pytest.raises(Problem) as refused:
        state.register("old", an_entry(owner="u", weight=9.0))
    assert refused.value.code == "epoch_superseded"
    with pytest.raises(Problem):
        state.synced("old")
    with pytest.raises(Problem):
        state.catalog.operators.check_operator_epoch(1)
    assert state.only().weight == 1.0


def test_complete_sync_removes_the_entries_of_older_operators(state):
    state.enter("old", an_entry(owner="u"), an_entry(81, owner="v"), operator=True, epoch=1)
    state.enter("new", an_entry(owner="u"), operator=True, epoch=2)
    assert len(state.shown()) == 2
    state.take()
    state.synced("new")
    assert state.only().owner == "u"
    assert state.catalog.get_lease("old") is None
    # The instance that both operators registered is unchanged.
    (change,) = state.changes()
    assert (len(change.put), len(change.drop)) == (0, 1)


def test_a_complete_sync_ends_a_detached_operator_of_the_same_epoch(state):
    state.enter("old", an_entry(81, owner="v"), operator=True, epoch=1)
    state.enter("new", an_entry(owner="u"), operator=True, epoch=1)
    state.synced("new")
    assert len(state.shown()) == 2
    state.detach("old")
    state.synced("new")
    assert state.only().owner == "u"


def test_a_complete_sync_keeps_entries_of_pods(state):
    state.enter("a", an_entry(owner="u"))
    state.enter("b", an_entry(81))
    state.attach("operator", operator=True)
    state.synced("operator")
    assert len(state.shown()) == 2


class _CatalogWithoutFastPath(Catalog):
    """A catalog that sends single-entry registrations through the general path instead of the fast path."""

    def __init__(self, timings):
        super().__init__(timings)
        self.single_entries.register_single_entry = self._register

    def _register(self, id_, entry, ref, term, now, registrant):
        lease = self.leases.acquire_lease(id_, kind=LeaseKind.HTTP, term=term, epoch=0, now=now)
        held = self.leases._entries.register_entry(lease, entry, now, registrant)
        self.superseded.remove_superseded_entries(lease, (held,), now)
        self.leases.schedule_expiry(lease, (held,))
        self.leases.commit_command(now)
        return lease.term


@pytest.mark.parametrize(
    "entry",
    [
        an_entry(),
        an_entry(alive=False),
        an_entry(owner="u"),
        an_entry(alive=None, owner="u", ready=True, probed=True),
        an_entry(metadata={UNHEALTHY_AFTER_KEY: "3000", REMOVE_AFTER_KEY: "2000"}),
        an_entry(80, ip="fd00::1", cluster="z"),
    ],
)
def test_http_registration_fast_path_matches_the_general_path(entry):
    lease = http_lease_id(entry.ref)
    results = []
    for make in (Catalog, _CatalogWithoutFastPath):
        catalog = make(ExpiryTimings())
        override = Override(weight=7.0)
        catalog.record_changes.apply_durable_records([OverrideChange(an_entry(owner="u").ref, override)], 0.0)
        for now in (1.0, 2.0):
            # On the second pass, the catalog remembers the previous term and the removal.
            catalog.http_instances.register_http_instance(
                lease, entry, term=2, now=now, registrant="192.0.2.8"
            )
            known = catalog.get_lease(lease)
            state = (
                known.down,
                known.silent_count,
                known.last_heartbeat,
                catalog.ended_leases.has_http_instance_ended(lease),
            )
            there = catalog.groups.groups_at_address(entry.ip)
            results.append(
                (
                    take_events(catalog),
                    full_lease_write(catalog, lease),
                    catalog.catalog_digest,
                    state,
                    there,
                )
            )
            catalog.registrations.deregister_entries(lease, [entry.ref], now)
            take_events(catalog)
    assert results[:2] == results[2:]
    assert results[0][2] != 0


STEPS = st.lists(
    st.tuples(
        st.sampled_from(
            ["register", "deregister", "register", "deregister", "session", "release", "override"]
        ),
        st.builds(
            an_entry,
            st.sampled_from([80, 81]),
            cluster=st.sampled_from(["DEFAULT", "z"]),
            owner=st.sampled_from(["", "", "u"]),
            alive=st.booleans(),
            metadata=st.sampled_from([{}, {"a": "1"}]),
        ),
    ),
    max_size=12,
)


@pytest.mark.slow
@given(steps=STEPS, has_replicas=st.booleans())
def test_http_deregistration_fast_path_matches_the_general_path(steps, has_replicas):
    def play(catalog, *, fast):
        catalog.registrations.attach_lease("s", kind=LeaseKind.SESSION, term=0, holder="s", now=0.0)
        for number, (step, entry) in enumerate(steps):
            now, lease, ref = float(number), http_lease_id(entry), entry.ref
            if step == "register":
                catalog.http_instances.register_http_instance(lease, entry, term=0, now=now)
            elif step == "session":
                catalog.registrations.register_entries("s", [entry], now)
            elif step == "release":
                catalog.registrations.deregister_entries("s", [ref], now)
            elif step == "override":
                catalog.record_changes.apply_durable_records(
                    [OverrideChange(ref, Override(metadata={"b": "2"}))], now
                )
            elif not (fast and catalog.single_entries.deregister_single_entry(lease, ref, now)):
                catalog.registrations.deregister_entries(lease, [ref], now)
            totals = catalog.services.totals
            yield (
                take_events(catalog),
                (catalog.catalog_digest, catalog.lease_count, catalog.services.instance_count),
                (totals.metadata, totals.ownerless, totals.ownerless_metadata),
                (
                    catalog.ended_leases.ended_term(lease),
                    catalog.ended_leases.was_deregistered(lease, since=now),
                ),
                (set(catalog.groups.groups_at_address(entry.ip)), ref in catalog.groups),
            )

    fast, general = (Catalog(ExpiryTimings(), has_replicas=has_replicas) for _ in range(2))
    assert list(play(fast, fast=True)) == list(play(general, fast=False))


def test_deregistration_fast_path_requires_a_single_publisher(state):
    alone, shared = an_entry(80), an_entry(81)
    state.enter("a", shared)
    for entry, is_fast in ((alone, True), (shared, False)):
        state.register_http(entry)
        assert (
            state.catalog.single_entries.deregister_single_entry(http_lease_id(entry), entry.ref, state.now)
            is is_fast
        )
    state.drain()
    assert state.only().port == 81


def test_catalog_digest_follows_changes_and_depends_only_on_the_instances(state):
    other, digests = SimulatedCatalog(), [state.catalog.catalog_digest]
    for weight in 1.0, 2.0:
        state.enter("a", an_entry(weight=weight))
        digests.append(state.catalog.catalog_digest)
    other.enter("b", an_entry(weight=2.0))
    assert len(set(digests)) == 3
    assert other.catalog.catalog_digest == digests[-1]
    state.release("a")
    assert state.catalog.catalog_digest == digests[0]


def test_client_sees_only_the_namespaces_and_counts_of_services_that_it_can_read(state):
    state.enter(
        "a",
        an_entry(1),
        an_entry(2),
        an_entry(service="stock"),
        an_entry(service="stock", namespace="hidden"),
    )
    for ref in a_ref(namespace="overridden"), a_ref(service="stock", namespace="secret"):
        state.apply_records(OverrideChange(ref, Override(enabled=False)))

    def can_read(key):
        return key.name == "orders"

    assert find_namespaces(state.catalog, ["configs"], can_read) == {"public", "overridden", "configs"}
    assert count_readable_usage(state.catalog, "public", can_read) == (2, 1)


def test_service_can_be_deleted_only_if_it_has_no_instances_and_no_settings(state):
    def delete():
        return state.catalog.instance_lists.remove_empty_service(ORDERS)

    state.enter("a", an_entry())
    assert not delete()
    state.release("a")
    state.apply_records(ServiceSettingsChange(ORDERS, ServiceSettings()))
    assert not delete()
    state.apply_records(ServiceSettingsChange(ORDERS, None))
    assert (delete(), state.catalog.get_service(ORDERS), delete()) == (True, None, True)


@pytest.mark.parametrize(("cluster", "interval"), [("checked", 20.0), ("plain", 10.0), ("unknown", 10.0)])
def test_check_of_an_instance_cluster_replaces_the_check_of_the_service(state, cluster, interval):
    clusters = {"checked": ClusterSettings(check=Check(interval=20.0)), "plain": ClusterSettings()}
    settings = ServiceSettings(check=Check(interval=10.0), clusters=clusters)
    state.apply_records(ServiceSettingsChange(ORDERS, settings))
    found = state.catalog.durable_records.settings_for_instance(a_ref(cluster=cluster))
    assert found.check.interval == interval
