"""Tests for registry-wide and per-namespace quotas."""

import sys

import pytest
from tests.support.registry.catalog import SimulatedCatalog, a_ref, a_write, an_entry, full_lease_write

from rollbook.errors import Problem
from rollbook.model.identifiers import make_service_key
from rollbook.model.records import ClusterSettings, PersistentInstance, ServiceSettings
from rollbook_registry.naming.model.leases import PERSISTENT_LEASE_ID, LeaseKind, http_lease_id
from rollbook_registry.naming.model.record_kinds import (
    Namespace,
    NamespaceChange,
    PersistentInstanceChange,
    ServiceSettingsChange,
)
from rollbook_registry.naming.quotas import Quotas


@pytest.fixture
def state():
    return SimulatedCatalog(quotas=Quotas(max_instances=3, max_services=2))


def assert_over_quota(command, *args):
    with pytest.raises(Problem) as found:
        command(*args)
    assert found.value.code == "limit_reached"
    return found.value


def test_a_full_registry_rejects_new_instances_and_names_the_limit(state):
    state.enter("a", an_entry(1), an_entry(2), an_entry(3))
    state.take()
    problem = assert_over_quota(state.register, "a", an_entry(4))
    assert problem.detail == (
        "quota exceeded for instances: 3 in use and 1 more requested, but the limit is 3 (--max-instances)"
    )
    assert_over_quota(state.register_http, an_entry(4))
    assert state.take() == []
    assert len(state.shown()) == 3
    assert state.catalog.get_lease(http_lease_id(a_ref(4))) is None


def test_a_message_that_exceeds_the_limit_is_rejected_as_a_whole(state):
    state.enter("a", an_entry(1))
    assert_over_quota(state.register, "a", an_entry(2), an_entry(3), an_entry(4))
    assert len(state.shown()) == 1


def test_the_same_instance_twice_in_a_message_counts_once(state):
    state.enter("a", an_entry(1), an_entry(2), an_entry(3), an_entry(3, weight=2.0))
    assert len(state.shown()) == 3


def test_freed_quota_can_be_used(state):
    state.enter("a", an_entry(1), an_entry(2), an_entry(3))
    state.deregister("a", a_ref(1))
    state.register("a", an_entry(4))
    assert_over_quota(state.register, "a", an_entry(5))


def test_existing_instances_can_be_changed_at_a_full_quota(state):
    state.enter("a", an_entry(1), an_entry(2), an_entry(3))
    state.register("a", an_entry(1, weight=7.0))
    assert state.shown()["10.0.0.1:1:DEFAULT"].weight == 7.0


def test_a_restarted_client_can_register_again_at_a_full_quota(state):
    state.enter("a", an_entry(1), an_entry(2), an_entry(3))
    # The old connection still appears to be open, but equal entries use no additional quota.
    state.enter("b", an_entry(1), an_entry(2))
    assert len(state.shown()) == 3
    state.detach("a")
    state.enter("c", an_entry(3, weight=2.0))
    assert len(state.shown()) == 3


def test_different_instances_at_one_endpoint_each_use_quota(state):
    state.enter("a", an_entry(1, weight=1.0))
    state.enter("b", an_entry(1, weight=2.0))
    state.enter("c", an_entry(1, weight=3.0))
    assert len(state.shown()) == 3
    assert_over_quota(state.enter, "d", an_entry(1, weight=4.0))


def test_each_port_of_a_pod_uses_quota(state):
    state.enter("a", an_entry(1, owner="u"), an_entry(2, owner="u"), an_entry(3, owner="u"))
    assert_over_quota(state.register, "a", an_entry(4, owner="u"))


def test_operator_and_sidecar_count_as_one_instance(state):
    state.enter("operator", *(an_entry(p, owner="u", cluster="eu-1") for p in (1, 2, 3)), operator=True)
    state.enter("a", *(an_entry(p, owner="u") for p in (1, 2, 3)))
    assert len(state.shown()) == 3


def test_a_check_result_is_never_rejected(state):
    entries = [an_entry(p, ephemeral=False) for p in (1, 2, 3)]
    state.apply_records(*(PersistentInstanceChange(e.ref, PersistentInstance(entry=e)) for e in entries))
    state.attach("checker/0", kind=LeaseKind.CHECKER)
    state.register("checker/0", an_entry(1, ephemeral=False, alive=False), an_entry(9, ephemeral=False))
    assert [i.healthy for i in state.shown().values()] == [False, True, True]


def test_quota_check_covers_persistent_instances(state):
    entries = [an_entry(p, ephemeral=False) for p in (1, 2, 3, 4)]
    state.apply_records(*(PersistentInstanceChange(e.ref, PersistentInstance(entry=e)) for e in entries[:3]))
    state.catalog.quotas.check_instance_limits(PERSISTENT_LEASE_ID, entries[:3])
    assert_over_quota(state.catalog.quotas.check_instance_limits, PERSISTENT_LEASE_ID, entries[3:])


def test_empty_services_use_the_service_quota(state):
    state.enter("a", an_entry(service="one"), an_entry(service="two"))
    state.deregister("a", a_ref(service="one"))
    problem = assert_over_quota(state.register, "a", an_entry(service="three"))
    assert "--max-services" in problem.detail
    state.register("a", an_entry(service="one"))
    state.deregister("a", a_ref(service="one"))
    state.wait(61.0, "a")
    state.register("a", an_entry(service="three"))


def test_new_service_of_a_known_pod_uses_the_service_quota(state):
    state.enter("a", an_entry(service="one", owner="u"), an_entry(service="two", owner="u"))
    assert_over_quota(state.register, "a", an_entry(service="three", owner="u"))


def test_a_namespace_has_a_quota_of_instances(state):
    state.apply_records(NamespaceChange("tenant", Namespace(max_instances=1, max_services=1)))
    state.enter("a", an_entry(1, namespace="tenant"))
    problem = assert_over_quota(state.register, "a", an_entry(2, namespace="tenant"))
    assert problem.detail == (
        "quota exceeded for instances in namespace tenant: 1 in use and 1 more requested, but the limit is 1"
    )
    assert problem.field == "namespace"
    state.register("a", an_entry(2))


def test_a_namespace_has_a_quota_of_services(state):
    state.apply_records(NamespaceChange("tenant", Namespace(max_services=1)))
    state.enter("a", an_entry(1, namespace="tenant"))
    assert_over_quota(state.register, "a", an_entry(1, namespace="tenant", service="another"))
    state.register("a", an_entry(2, namespace="tenant"))


def test_a_deleted_or_lowered_quota_applies_to_later_registrations(state):
    state.apply_records(NamespaceChange("tenant", Namespace(max_instances=1)))
    state.enter("a", an_entry(1, namespace="tenant"))
    state.apply_records(NamespaceChange("tenant", Namespace(max_instances=0)))
    assert state.catalog.services.namespace_usage("tenant").instances == 1
    assert_over_quota(state.register, "a", an_entry(2, namespace="tenant"))
    state.apply_records(NamespaceChange("tenant", None))
    state.register("a", an_entry(2, namespace="tenant"))


def test_replicated_instances_are_never_rejected(state):
    """Another replica has already confirmed these registrations to the clients."""
    other = SimulatedCatalog(ordinal=1)
    other.enter("b", *(an_entry(p) for p in range(1, 6)))
    assert state.apply_write(full_lease_write(other.catalog, "b"), origin=1) == "taken"
    assert len(state.shown()) == 5


# --- Metadata, and instances without a pod -------------------------------------------------------------

LARGE = {"x": "y" * 1000}


def test_total_metadata_size_is_limited(state):
    state.catalog.quotas.limits = Quotas(max_metadata=2500)
    state.enter("a", an_entry(1, metadata=LARGE), an_entry(2, metadata=LARGE))
    problem = assert_over_quota(state.register, "a", an_entry(3, metadata=LARGE))
    assert "quota exceeded for bytes of metadata:" in problem.detail
    assert "the limit is 2500 (--max-metadata-bytes)" in problem.detail
    state.register("a", an_entry(3))
    # At the limit, an existing instance can register again or shrink its metadata, but cannot grow it.
    state.register("a", an_entry(1, metadata=LARGE))
    assert_over_quota(state.register, "a", an_entry(3, metadata=LARGE))
    assert_over_quota(state.register_http, an_entry(4, metadata=LARGE))
    state.register("a", an_entry(1))
    state.register("a", an_entry(3, metadata=LARGE))
    for port in (1, 2, 3):
        state.deregister("a", a_ref(port))
    totals = state.catalog.services.totals
    assert (totals.metadata, totals.ownerless, totals.ownerless_metadata) == (0, 0, 0)


@pytest.mark.parametrize("text", ["x" * 7996 + "😀", "中" * 2666], ids=["emoji", "Chinese"])
def test_non_ascii_metadata_is_measured_by_its_size_in_memory(state, text):
    state.catalog.quotas.limits = Quotas(max_metadata=sys.getsizeof(text) + len(text.encode()) - 100)
    state.enter("a", an_entry(1))
    assert (
        "--max-metadata-bytes"
        in assert_over_quota(state.register, "a", an_entry(2, metadata={"a": text})).detail
    )
    assert (
        "--max-metadata-bytes"
        in assert_over_quota(state.register, "a", an_entry(2, metadata={text: "a"})).detail
    )


def test_service_metadata_uses_the_metadata_quota(state):
    state.catalog.quotas.limits = Quotas(max_metadata=2500)
    key, settings = make_service_key("bills"), ServiceSettings(metadata=LARGE)
    state.apply_records(ServiceSettingsChange(key, settings))
    state.enter("a", an_entry(1, metadata=LARGE))
    assert_over_quota(state.catalog.quotas.check_settings_limits, make_service_key("carts"), settings)
    state.catalog.quotas.check_settings_limits(key, settings)
    assert_over_quota(state.register, "a", an_entry(2, metadata=LARGE))
    state.apply_records(ServiceSettingsChange(key, None))
    state.register("a", an_entry(2, metadata=LARGE))


def test_instances_without_a_pod_leave_quota_for_pods(state):
    state.catalog.quotas.limits = Quotas(max_instances=4, max_metadata=10_000, ownerless_share=0.5)
    state.register_http(an_entry(1))
    state.register_http(an_entry(2))
    problem = assert_over_quota(state.register_http, an_entry(3))
    assert (
        "quota exceeded for instances without a pod: 2 in use and 1 more requested, but "
        "the limit is 2 (--ownerless-share of --max-instances)"
    ) in problem.detail
    state.register_http(an_entry(1))
    state.enter("a", an_entry(3, owner="u"), an_entry(4, owner="v"))
    state.deregister("a", a_ref(3, owner="u"))
    # An administrator can use the share that is reserved for pods.
    state.catalog.quotas.check_instance_limits(PERSISTENT_LEASE_ID, [an_entry(5)], trusted=True)
    assert_over_quota(state.catalog.quotas.check_instance_limits, PERSISTENT_LEASE_ID, [an_entry(5)])


def test_cluster_metadata_uses_the_metadata_quota(state):
    state.catalog.quotas.limits = Quotas(max_metadata=2500)
    clusters = {name: ClusterSettings(metadata=LARGE) for name in ("a", "b", "c")}
    assert_over_quota(
        state.catalog.quotas.check_settings_limits,
        make_service_key("bills"),
        ServiceSettings(clusters=clusters),
    )
    del clusters["c"]
    state.apply_records(ServiceSettingsChange(make_service_key("bills"), ServiceSettings(clusters=clusters)))
    assert_over_quota(state.register_http, an_entry(1, metadata=LARGE))
    state.apply_records(ServiceSettingsChange(make_service_key("bills"), None))
    assert state.catalog.durable_records.service_metadata_size == 0


def test_services_without_a_pod_leave_quota_for_pods(state):
    state.catalog.quotas.limits = Quotas(max_services=4, max_metadata=4000, ownerless_share=0.5)
    check_settings, check_services = (
        state.catalog.quotas.check_settings_limits,
        state.catalog.quotas.check_service_limits,
    )
    state.register_http(an_entry(1, service="one"))
    state.apply_records(ServiceSettingsChange(make_service_key("two"), ServiceSettings(metadata=LARGE)))
    problem = assert_over_quota(state.register_http, an_entry(1, service="three"))
    assert (
        "quota exceeded for services without a pod: 2 in use and 1 more requested, but "
        "the limit is 2 (--ownerless-share of --max-services)"
    ) in problem.detail
    assert_over_quota(check_services, [make_service_key("three")])
    check_services([make_service_key("three")], trusted=True)
    assert_over_quota(check_settings, make_service_key("one"), ServiceSettings(metadata=LARGE))
    check_settings(make_service_key("one"), ServiceSettings(metadata=LARGE), trusted=True)
    # A service is exempt from the ownerless share only while it has at least one pod.
    state.enter("a", an_entry(1, service="one", owner="u"), an_entry(1, service="three", owner="u"))
    state.register_http(an_entry(1, service="four"))
    state.deregister("a", a_ref(1, service="one", owner="u"))
    assert state.catalog.services.totals.podless_services == 3


def test_metadata_of_a_shared_instance_is_counted_once_per_publisher(state):
    state.catalog.quotas.limits = Quotas(max_metadata=3600)
    same = an_entry(1, metadata=LARGE)
    for client in "abc":
        state.enter(client, same)
    assert len(state.shown()) == 1
    assert_over_quota(state.enter, "d", same)
    state.register("a", same)
    state.deregister("a", same.ref)
    state.enter("e", same)
    for client in "bce":
        state.deregister(client, same.ref)
    totals = state.catalog.services.totals
    assert (totals.metadata, totals.ownerless_metadata) == (0, 0)


@pytest.mark.parametrize(
    ("limit", "second"),
    [
        ({"max_instances": 2}, an_entry(2)),
        ({"max_services": 2}, an_entry(2, service="stock")),
        ({"max_metadata": 3000}, an_entry(2, metadata={"v": "x" * 1000})),
    ],
)
def test_each_ownerless_share_applies_while_the_other_quotas_are_far_away(limit, second):
    state = SimulatedCatalog(quotas=Quotas(ownerless_share=0.5, **limit))
    state.enter("a", an_entry(1, metadata={"v": "x" * 1000}))
    assert assert_over_quota(state.register, "a", second).setting == "--ownerless-share"


def test_removed_service_frees_its_quota_and_its_namespace():
    state = SimulatedCatalog(quotas=Quotas(max_services=2, ownerless_share=0.5), empty_service_ttl=1.0)
    state.enter("a", an_entry(namespace="old"))
    state.release("a")
    state.wait(1.0)
    state.enter("a", an_entry())
    assert list(state.catalog.services.namespaces()) == ["public"]


def test_write_in_progress_reserves_its_quota():
    state = SimulatedCatalog(quotas=Quotas(max_instances=2))
    quotas = state.catalog.quotas
    demand = quotas.measure_demand("bulk", [an_entry(1), an_entry(2)], set())
    quotas.reserve_quotas(demand)
    assert_over_quota(state.enter, "a", an_entry(3))
    quotas.release_quotas(demand)
    state.enter("a", an_entry(3))


def test_existing_instance_can_register_again_above_a_quota(state):
    state.enter("a", an_entry(1))
    state.apply_write(a_write(an_entry(2), an_entry(3), an_entry(4), lease="b"))
    state.register("a", an_entry(1, weight=2.0))
    assert state.shown()[a_ref(1).key].weight == 2.0
    assert_over_quota(state.register, "a", an_entry(2, weight=2.0))
