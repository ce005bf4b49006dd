"""Pods that the operator excludes from all services."""

import msgspec
import pytest
from tests.support.registry.catalog import SimulatedCatalog, a_ref, an_entry, result_or_error_code

from rollbook_common.kubernetes.pods import NOT_LISTED_KEY
from rollbook_registry.naming.model.merge import MergeRule
from rollbook_registry.naming.reports.explanations import explain_with_reasons

POD = {"owner": "u"}
REASON = "the test says so"


def excluded_entry(port=8080, **more):
    return an_entry(
        port,
        **POD,
        ready=False,
        enabled=False,
        beats_required=True,
        metadata={NOT_LISTED_KEY: REASON},
        **more,
    )


@pytest.fixture
def state():
    """A catalog with one pod that both the operator and the pod's sidecar have registered."""
    state = SimulatedCatalog()
    state.enter("operator", an_entry(**POD, ready=True, beats_required=True), operator=True, epoch=1)
    state.enter("sidecar", an_entry(**POD))
    assert state.only().healthy
    state.take()
    return state


def test_exclusion_toggles_immediately_despite_sidecar_heartbeats(state):
    state.register("operator", excluded_entry())
    (change,) = state.changes()
    assert (len(change.put), len(change.drop)) == (0, 1)
    state.wait(60.0, "sidecar", "operator")
    state.register("sidecar", an_entry(**POD))
    assert state.shown() == {}
    state.register("operator", an_entry(**POD, ready=True, beats_required=True))
    assert state.only().healthy


def test_all_ports_are_excluded_and_listed_again_in_any_order(state):
    state.register("operator", an_entry(81, **POD, ready=True, beats_required=True))
    assert len(state.shown()) == 2
    state.register("operator", excluded_entry(service="elsewhere"))
    assert state.shown() == {}
    state.deregister("operator", a_ref(**POD), a_ref(81, **POD))
    assert state.listed_instances() == {}
    state.register("operator", an_entry(**POD, ready=True, beats_required=True))
    assert state.only().port == 8080
    state.deregister("operator", a_ref(**POD, service="elsewhere"))
    assert state.only().port == 8080


@pytest.mark.parametrize("listed_at_last", [False, True])
def test_newest_operator_takes_precedence(state, listed_at_last):
    entries = [excluded_entry(), an_entry(**POD, ready=True, beats_required=True)]
    state.register("operator", entries[not listed_at_last])
    state.enter("next", entries[listed_at_last], operator=True, epoch=2)
    for _ in range(2):
        assert bool(state.shown()) is listed_at_last
        state.synced("next")


def test_exclusion_survives_an_operator_outage(state):
    state.register("operator", excluded_entry())
    state.wait(3600.0, "sidecar")
    assert state.shown() == {}


def test_an_exclusion_outlives_a_restart_even_if_the_sidecar_returns_first(state):
    state.register("operator", excluded_entry())
    after = SimulatedCatalog()
    after.restore(state.disk)
    after.attach("sidecar", term=1)
    after.register("sidecar", an_entry(**POD))
    assert after.shown() == {}


def test_another_replica_keeps_the_exclusion_after_the_operators_replica_is_lost(state):
    state.register("operator", excluded_entry())
    other = SimulatedCatalog(ordinal=1)
    other.enter("sidecar", an_entry(**POD))
    assert other.only().healthy
    for write in state.writes:
        if write.id == "operator":
            other.apply_write(write, origin=0)
    assert other.shown() == {}
    other.orphan(0)
    assert other.shown() == {}
    other.do(lambda catalog, now: catalog.orphans.take_over_operators(0, now))
    other.wait(3600.0, "sidecar")
    assert other.shown() == {}


def test_terminating_an_excluded_pod_frees_its_state(state):
    state.register("operator", excluded_entry())
    state.close("u")
    assert state.catalog.groups.get("u") is None


def test_only_an_operator_can_exclude_a_pod(state):
    state.register("sidecar", an_entry(**POD, metadata={NOT_LISTED_KEY: REASON}))
    assert state.only().healthy


def test_an_excluded_pod_is_not_checked_while_its_operator_is_silent(state):
    state.register("operator", excluded_entry())
    state.wait(60.0, "sidecar")
    assert state.catalog.operators.unverified_entries() == {}


def test_explanation_includes_the_exclusion_reason(state):
    state.register("operator", excluded_entry())
    found = explain_with_reasons(state.catalog, a_ref(**POD), state.now).response
    assert found == explain_with_reasons(state.catalog, a_ref(), state.now).response, (
        "the owner should be optional"
    )
    assert (
        found.because
        == f"it is not listed: {MergeRule.NOT_LISTED.value.removeprefix('not listed: ')}; {REASON}"
    )
    assert {(entry.publisher, entry.reason) for entry in found.entries} == {
        ("operator", REASON),
        ("session", ""),
    }


def test_a_registry_without_exclusions_lists_an_excluded_pod_as_disabled(state):
    entry = excluded_entry()
    unknown = msgspec.structs.replace(entry, metadata={})
    state.register("operator", unknown)
    assert (state.only().enabled, state.only().healthy) == (False, False)


def test_exclusion_outlasts_the_other_entries_of_a_silent_operator():
    state = SimulatedCatalog(operator_remove_after=20.0)
    state.enter("operator", excluded_entry(), an_entry(1, owner="v"), operator=True, epoch=1)
    state.enter("sidecar", an_entry(**POD))
    state.wait(25.0, "sidecar")
    assert state.shown() == {}


def test_excluded_pod_cannot_register_until_a_newer_operator_lists_it(state):
    def register():
        return result_or_error_code(
            lambda: state.catalog.operators.check_not_refused_by_operator(a_ref(**POD))
        )

    state.enter("old", excluded_entry(), excluded_entry(2), operator=True, epoch=1)
    assert register()[1] == "forbidden"
    state.enter("new", an_entry(**POD), an_entry(1, **POD), operator=True, epoch=2)
    state.enter("sidecar", an_entry(**POD))
    assert register()[1] is None
    assert sorted(i.port for i in state.shown().values()) == [1, 8080]
