"""Drift between Kubernetes and the registry."""

from __future__ import annotations

import pytest
from tests.support.registry.catalog import SimulatedCatalog, a_write, an_entry

from rollbook.errors import Problem
from rollbook.protocol import GonePod
from rollbook_registry.naming.drift import DriftKind, count_drifting_pods, find_drifting_pods

STUCK_AFTER = 300.0


@pytest.fixture
def state():
    return SimulatedCatalog()


def found(state):
    listed = list(find_drifting_pods(state.catalog, state.now, stuck_after=STUCK_AFTER))
    counts = count_drifting_pods(state.catalog, state.now, stuck_after=STUCK_AFTER)
    assert counts == {k: sum(d.kind == k.value for d in listed) for k in DriftKind}
    return {(d.kind, d.owner): d for d in listed}


def kinds(state):
    return sorted(found(state))


def managed(state, **fields):
    state.enter("operator", an_entry(owner="u", ready=True, beats_required=True, **fields), operator=True)


def test_a_ready_pod_whose_sidecar_never_sent_a_heartbeat_is_silent(state):
    managed(state)
    assert kinds(state) == [], "a sidecar that has just started is no disagreement"
    state.wait(15.0, "operator")
    (disagreeing,) = found(state).values()
    assert (disagreeing.kind, disagreeing.owner, disagreeing.seconds) == ("silent", "u", 15.0)
    assert (disagreeing.services, disagreeing.addresses) == (["public/DEFAULT_GROUP@@orders"], ["10.0.0.1"])
    assert disagreeing.because == "the pod is ready but is not sending heartbeats"


def test_a_ready_pod_whose_sidecar_has_stopped_is_silent_until_its_next_heartbeat(state):
    managed(state)
    state.enter("a", an_entry(owner="u"))
    state.wait(15.0, "operator")
    assert kinds(state) == []
    state.wait(14.0, "operator")
    assert kinds(state) == []
    state.wait(1.0)
    assert kinds(state) == [("silent", "u")], "counted from when it fell silent, its removal included"
    state.enter("b", an_entry(owner="u"))
    assert kinds(state) == []


def test_heartbeats_in_time_restart_the_measurement(state):
    managed(state)
    state.wait(14.0, "operator")
    state.enter("a", an_entry(owner="u"))
    state.release("a")
    state.wait(14.0, "operator")
    assert kinds(state) == []


def test_a_pod_that_is_not_ready_is_no_drift(state):
    state.enter("operator", an_entry(owner="u", ready=False, beats_required=True), operator=True)
    state.wait(60.0, "operator")
    assert kinds(state) == []
    managed(state)
    state.wait(15.0, "operator")
    assert kinds(state) == [("silent", "u")]
    state.register("operator", an_entry(owner="u", ready=False, beats_required=True))
    assert kinds(state) == []


def test_a_pod_without_a_sidecar_is_no_drift(state):
    state.enter("operator", an_entry(owner="u", ready=True), operator=True)
    state.wait(60.0, "operator")
    assert kinds(state) == []


def test_a_silent_pod_that_ends_is_silent_no_more(state):
    managed(state)
    state.wait(15.0, "operator")
    state.close("u")
    assert kinds(state) == []


def test_drift_includes_pods_of_other_replicas(state):
    managed(state)
    state.apply_write(a_write(an_entry(owner="u"), lease="a"))
    state.wait(30.0, "operator")
    assert kinds(state) == []
    state.apply_write(a_write(lease="a", ended=True, whole=False, reason="expired", n=2))
    state.wait(15.0, "operator")
    assert kinds(state) == [("silent", "u")]


def refused_registration(state, lease="a"):
    with pytest.raises(Problem) as refused:
        state.enter(lease, an_entry(owner="u"))
    return refused.value.code


def test_a_fenced_pod_with_registrations_is_a_zombie_while_they_last(state):
    state.fence(GonePod(uid="u"))
    assert kinds(state) == []
    assert refused_registration(state) == "pod_gone"
    state.wait(4.0)
    (disagreeing,) = found(state).values()
    assert (disagreeing.kind, disagreeing.owner, disagreeing.seconds) == ("zombie", "u", 4.0)
    assert disagreeing.because == "the pod is confirmed gone, but requests are still being made on its behalf"
    refused_registration(state)
    assert found(state)["zombie", "u"].seconds == 0.0
    state.wait(31.0)
    assert kinds(state) == []


def test_a_fenced_pod_with_heartbeats_is_a_zombie(state):
    state.enter("a", an_entry(owner="u"))
    state.fence(GonePod(uid="u"))
    with pytest.raises(Problem):
        state.send_heartbeat("a")
    assert kinds(state) == [("zombie", "u")]


def test_a_long_terminating_pod_is_stuck_until_it_is_fenced(state):
    state.close("u")
    state.wait(STUCK_AFTER - 1)
    assert kinds(state) == []
    state.wait(1.0)
    (disagreeing,) = found(state).values()
    assert (disagreeing.kind, disagreeing.seconds) == ("stuck", STUCK_AFTER)
    assert disagreeing.because == "the pod has been terminating for too long"
    state.fence(GonePod(uid="u"))
    assert kinds(state) == []


def test_a_terminating_pod_with_requests_is_no_zombie(state):
    state.close("u")
    assert refused_registration(state) == "pod_terminating"
    assert kinds(state) == []


def test_each_pod_has_its_own_kind_of_drift(state):
    managed(state)
    state.fence(GonePod(uid="v"))
    state.close("w")
    for _ in range(20):
        state.wait(15.0, "operator")
    with pytest.raises(Problem):
        state.enter("z", an_entry(owner="v"))
    assert kinds(state) == [("silent", "u"), ("stuck", "w"), ("zombie", "v")]
