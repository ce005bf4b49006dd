"""Instances that an application registers itself follow the reports about its pod."""

import itertools
import random

import msgspec
import pytest
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.registry.catalog import ORDERS, SimulatedCatalog, a_ref, an_entry

from rollbook.errors import Problem
from rollbook.model.protect_threshold import eligible
from rollbook.model.records import Override, PersistentInstance
from rollbook.protocol import GonePod
from rollbook_common.kubernetes.pod_report_format import ReportedState, make_pod_report
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY
from rollbook_operator.core.pod_report_builder import create_pod_reports, read_pod_state
from rollbook_registry.api.nacos.client_problems import find_client_problems
from rollbook_registry.api.nacos.relayed_pods import RelayedPods
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.auth.core.permissions import check_can_register_entries
from rollbook_registry.naming.model.record_kinds import OverrideChange, PersistentInstanceChange
from rollbook_registry.naming.quotas import Quotas
from rollbook_registry.naming.reports.explanations import explain_with_reasons
from rollbook_registry.naming.state import entry_groups


def report(state, reported, name="old", *, ips=("10.0.0.1",), epoch=1):
    pod = make_pod(name, uid=name, status__podIPs=[{"ip": ip} for ip in ips])
    pod["metadata"]["creationTimestamp"] = f"2026-01-0{1 if name == 'old' else 2}T00:00:00Z"
    reports = create_pod_reports(pod, ReportedState(reported))
    state.enter(f"operator-{epoch}", *reports, operator=True, epoch=epoch)
    return [each.ref for each in reports]


def report_from_sidecar(state, reported, name="old"):
    state.enter("sidecar", make_pod_report(name, "10.0.0.1", ReportedState(reported)))


def reason(state):
    return explain_with_reasons(state.catalog, a_ref(), state.now).response.because


@pytest.fixture
def state():
    state = SimulatedCatalog()
    report(state, "ready")
    state.enter("app", an_entry())
    assert state.only().healthy
    return state


@pytest.mark.parametrize("over_http", [False, True])
def test_instance_is_never_published_as_healthy_before_its_pod_is_ready(over_http):
    state = SimulatedCatalog()
    report(state, "unready")
    state.register_http(an_entry()) if over_http else state.enter("app", an_entry())
    assert [i.healthy for change in state.changes() for i in change.put] == [False]
    assert "its pod shop/old is not ready" in reason(state)
    report(state, "ready")
    assert state.only().healthy
    assert list(state.listed_instances()) == [ORDERS]


def test_all_addresses_of_the_pod_are_drained_but_persistent_instances_are_not(state):
    report(state, "ready", ips=("10.0.0.1", "fd00::1"))
    state.register("app", an_entry(81, ip="fd00::1"), an_entry(82, ip="10.0.0.2"))
    state.apply_records(PersistentInstanceChange(a_ref(83), PersistentInstance(entry=an_entry(83))))
    report_from_sidecar(state, "draining")
    assert {i.port for i in state.shown().values() if i.healthy} == {82, 83}
    relayed = RelayedPods(state.catalog.groups.nacos_pods, None, lambda: 0.0, recorded_since=0.0)
    (problem,) = find_client_problems(state.catalog, (), relayed).foreign_addresses
    assert (problem.pod, problem.instance, problem.persistent) == ("shop/old", a_ref(83), True)


def test_neither_an_override_nor_the_protection_threshold_undoes_a_drain(state):
    state.apply_records(OverrideChange(a_ref(), Override(enabled=True)))
    report(state, "draining")
    state.close("old")
    state.wait(3600, "operator-1", "app")
    state.register("app", an_entry())
    assert eligible([state.only()], 1.0) == ()
    assert "its pod shop/old was drained" in reason(state)


@pytest.mark.parametrize("restarts", [False, True])
def test_readiness_is_ignored_while_the_operator_is_away(state, restarts):
    report(state, "unready")
    if restarts:
        disk, state = state.disk, SimulatedCatalog()
        state.restore(disk)
    state.wait(6, "app")
    assert not state.only().healthy
    state.wait(1.5, "app")
    assert state.only().healthy
    assert "the operator no longer reports" in reason(state)
    assert state.catalog.operators.unverified_entries() == {}
    report(state, "unready", epoch=2)
    state.synced("operator-2")
    assert not state.only().healthy


def test_sidecar_drains_long_after_the_operator_has_left(state):
    state.wait(3600, "app")
    report_from_sidecar(state, "draining")
    assert not state.only().healthy


def test_other_readiness_gates_keep_a_pod_unready():
    pod = make_pod(status__conditions=[], status__containerStatuses=[{"name": "app", "ready": True}])
    assert read_pod_state(pod) == "ready"
    pod["spec"]["readinessGates"] = [{"conditionType": "example.com/warm"}]
    assert read_pod_state(pod) == "unready"


def test_exclusion_hides_the_duplicate_until_both_the_operator_and_the_sidecar_are_gone(state):
    state.register("operator-1", an_entry(owner="old", beats_required=True, metadata={NOT_LISTED_KEY: "off"}))
    state.enter("sidecar", an_entry(owner="old"))
    state.wait(60, "app", "sidecar")
    assert state.shown() == {}
    state.release("sidecar")
    assert state.only().healthy


@pytest.mark.parametrize("reported", ["draining", "debug_copy"])
def test_drain_outlasts_the_operator_but_the_next_pod_does_not_inherit_it(state, reported):
    report(state, reported)
    state.wait(60, "app")
    assert not state.only().healthy
    state.release("app")
    state.enter("next", an_entry())
    assert state.only().healthy


@pytest.mark.parametrize("old_state", list(ReportedState))
@pytest.mark.parametrize("new_state", ["ready", "unready"])
def test_new_pod_at_the_same_address_inherits_nothing(state, old_state, new_state):
    report(state, new_state, "new")
    report(state, old_state)
    report_from_sidecar(state, "draining")
    state.fence(GonePod(uid="old", ips=["10.0.0.1"]))
    assert (state.only().healthy, state.only().enabled) == (new_state == "ready", True)


@pytest.mark.parametrize("registers_again", [False, True])
def test_drain_before_a_restart_lasts_until_the_operator_reports_the_outcome(state, registers_again):
    report_from_sidecar(state, "stopped")
    if registers_again:
        state.register("app", an_entry())
    assert not state.only().healthy
    report(state, "ready")
    assert state.only().healthy


def test_without_the_operator_a_restarted_container_serves_but_its_old_process_does_not(state):
    state.wait(10, "app")
    report_from_sidecar(state, "stopped")
    assert not state.only().healthy
    state.release("app")
    state.enter("restarted", an_entry())
    assert state.only().healthy


def test_sidecar_can_neither_drain_another_address_nor_declare_readiness(state):
    report_from_sidecar(state, "draining", "other")
    assert state.only().healthy
    report(state, "unready")
    report_from_sidecar(state, "ready")
    assert not state.only().healthy


@pytest.mark.parametrize("role", [Role.POD, Role.USER, Role.BRIDGE, Role.ACCOUNT])
def test_clients_cannot_report_on_other_pods(role):
    entries = [make_pod_report("old", "10.0.0.1", ReportedState.DRAINING)]
    check_can_register_entries(ClientIdentity(Role.POD, "shop/a", "old"), entries, operator=False)
    with pytest.raises(Problem) as raised:
        check_can_register_entries(ClientIdentity(role, "shop/a", "other"), entries, operator=False)
    assert raised.value.code == "forbidden"


def test_report_that_is_registered_over_http_has_no_effect(state):
    state.register_http(make_pod_report("old", "10.0.0.1", ReportedState.DRAINING))
    assert state.only().healthy


def test_reports_need_no_quota():
    state = SimulatedCatalog(quotas=Quotas(max_instances=1, max_services=1))
    state.enter("app", an_entry())
    report(state, "ready")
    report_from_sidecar(state, "draining")
    assert not state.only().enabled


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_pod_that_is_registered_twice_has_one_instance_with_all_metadata(order):
    state = SimulatedCatalog()
    own = an_entry(owner="old", cluster="zone-a", ready=True, metadata={"version": "2"})
    steps = [
        lambda: report(state, "ready"),
        lambda: state.enter("operator-1", own, operator=True, epoch=1),
        lambda: state.register_http(an_entry(metadata={"dubbo.endpoints": "[]"})),
    ]
    for step in order:
        steps[step]()
    assert (state.only().owner, state.only().metadata) == ("old", {"version": "2", "dubbo.endpoints": "[]"})
    assert "already registered this port of pod shop/old" in reason(state)
    state.deregister("operator-1", own.ref)
    assert (state.only().owner, state.only().healthy) == ("", True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(5, 20))]
)
def test_replicas_and_restarted_registries_compute_the_same_instances(seed):
    rng, state, replica = random.Random(seed), SimulatedCatalog(), SimulatedCatalog(ordinal=1)
    for _ in range(40):
        name, reported = rng.choice(["old", "new"]), rng.choice(list(ReportedState))
        entry = an_entry(rng.choice([80, 81]), metadata={"n": str(rng.random())})
        own = msgspec.structs.replace(entry, owner=name, metadata={})
        match rng.randrange(7):
            case 0:
                report(state, reported, name)
            case 1:
                state.deregister("operator-1", *report(state, reported, name))
            case 2:
                report_from_sidecar(state, reported, name)
            case 3:
                state.register_http(entry)
            case 4:
                state.enter("operator-1", own, operator=True, epoch=1)
            case 5:
                state.deregister("operator-1", own.ref)
            case 6:
                state.wait(16)
        while state.writes:
            replica.apply_write(state.writes.pop(0), origin=0)
        restarted = SimulatedCatalog()
        restarted.restore(state.disk)
        assert replica.listed_instances() == restarted.listed_instances() == state.listed_instances()


@pytest.mark.parametrize("epoch", [1, 2], ids=["reconnected", "restarted"])
def test_instances_are_not_merged_again_when_the_operator_repeats_a_report(state, monkeypatch, epoch):
    merged, merge_entries = [], entry_groups.merge_entries
    monkeypatch.setattr(
        entry_groups, "merge_entries", lambda group: merged.append(group) or merge_entries(group)
    )
    report(state, "ready", epoch=epoch)
    state.synced(f"operator-{epoch}")
    assert merged == []
    report(state, "unready", epoch=epoch)
    assert not state.only().healthy


def test_a_repeated_report_of_a_drained_pod_applies_to_a_later_registration(state):
    report(state, "stopped")
    state.register("app", an_entry())
    assert state.only().healthy
    report(state, "stopped")
    assert not state.only().healthy


@pytest.mark.parametrize("names", [("old", "new"), ("new", "old")])
def test_a_reused_address_belongs_to_the_newer_pod_until_it_stops(names):
    state = SimulatedCatalog()
    pods = state.catalog.groups.nacos_pods
    addresses = {"old": ["10.0.0.1", "fd00::1"], "new": ["10.0.0.1"]}
    for epoch, name in itertools.product((1, 2), names):
        report(state, "ready", name, ips=addresses[name], epoch=epoch)
    report_from_sidecar(state, "draining", "old")
    assert (pods.list_addresses("old"), pods.list_addresses("new")) == (["fd00::1"], ["10.0.0.1"])
    assert not pods.find_pod_at("10.0.0.1").sidecar_reports
    report(state, "stopped", "new", epoch=2)
    assert (pods.list_addresses("old"), pods.list_addresses("new")) == (addresses["old"], [])
    assert pods.find_pod_at("10.0.0.1").sidecar_reports
