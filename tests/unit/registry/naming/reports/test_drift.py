"""Drift between Kubernetes and the registry."""

import pytest
from tests.support.registry.catalog import a_write, an_entry

from rollbook.errors import Problem
from rollbook.protocol import GonePod
from rollbook_registry.naming.reports.drift import DriftKind, count_drifting_pods, find_drifting_pods

STUCK_AFTER = 300.0


def find_drift(state):
    listed = list(find_drifting_pods(state.catalog, state.now, stuck_after=STUCK_AFTER))
    counts = count_drifting_pods(state.catalog, state.now, stuck_after=STUCK_AFTER)
    assert counts == {k: sum(d.kind == k.value for d in listed) for k in DriftKind}
    return {(d.kind, d.owner): d for d in listed}


def kinds(state):
    return sorted(find_drift(state))


def register_managed_pod(state, **fields):
    state.enter("operator", an_entry(owner="u", ready=True, beats_required=True, **fields), operator=True)


def test_a_ready_pod_whose_sidecar_never_sent_a_heartbeat_is_silent(state):
    register_managed_pod(state)
    assert kinds(state) == [], "a starting sidecar must not be reported as drift"
    state.wait(15.0, "operator")
    (drift,) = find_drift(state).values()
    assert (drift.kind, drift.owner, drift.seconds) == ("silent", "u", 15.0)
    assert (drift.services, drift.addresses) == (["public/DEFAULT_GROUP@@orders"], ["10.0.0.1"])
    assert drift.because == "the pod is ready but is not sending heartbeats"


def test_ready_pod_is_silent_until_its_sidecar_resumes_heartbeats(state):
    register_managed_pod(state)
    state.enter("a", an_entry(owner="u"))
    state.wait(15.0, "operator")
    assert kinds(state) == []
    state.wait(14.0, "operator")
    assert kinds(state) == []
    state.wait(1.0)
    assert kinds(state) == [("silent", "u")], "removing the expired entry must not reset the drift timer"
    state.enter("b", an_entry(owner="u"))
    assert kinds(state) == []


def test_heartbeat_resets_the_drift_timer(state):
    register_managed_pod(state)
    state.wait(14.0, "operator")
    state.enter("a", an_entry(owner="u"))
    state.release("a")
    state.wait(14.0, "operator")
    assert kinds(state) == []


def test_unready_pod_is_not_reported_as_drift(state):
    state.enter("operator", an_entry(owner="u", ready=False, beats_required=True), operator=True)
    state.wait(60.0, "operator")
    assert kinds(state) == []
    register_managed_pod(state)
    state.wait(15.0, "operator")
    assert kinds(state) == [("silent", "u")]
    state.register("operator", an_entry(owner="u", ready=False, beats_required=True))
    assert kinds(state) == []


def test_pod_without_a_sidecar_is_not_reported_as_drift(state):
    state.enter("operator", an_entry(owner="u", ready=True), operator=True)
    state.wait(60.0, "operator")
    assert kinds(state) == []


def test_terminating_pod_is_no_longer_reported_as_silent(state):
    register_managed_pod(state)
    state.wait(15.0, "operator")
    state.close("u")
    assert kinds(state) == []


def test_drift_includes_pods_of_other_replicas(state):
    register_managed_pod(state)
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


def test_fenced_pod_is_a_zombie_while_it_keeps_trying_to_register(state):
    state.fence(GonePod(uid="u"))
    assert kinds(state) == []
    assert refused_registration(state) == "pod_gone"
    state.wait(4.0)
    (drift,) = find_drift(state).values()
    assert (drift.kind, drift.owner, drift.seconds) == ("zombie", "u", 4.0)
    assert drift.because == "the pod is confirmed gone, but requests are still being made on its behalf"
    refused_registration(state)
    assert find_drift(state)["zombie", "u"].seconds == 0.0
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
    (drift,) = find_drift(state).values()
    assert (drift.kind, drift.seconds) == ("stuck", STUCK_AFTER)
    assert drift.because == "the pod has been terminating for too long"
    state.fence(GonePod(uid="u"))
    assert kinds(state) == []


def test_terminating_pod_that_sends_requests_is_not_a_zombie(state):
    state.close("u")
    assert refused_registration(state) == "pod_terminating"
    assert kinds(state) == []


def test_each_pod_has_its_own_kind_of_drift(state):
    register_managed_pod(state)
    state.fence(GonePod(uid="v"))
    state.close("w")
    for _ in range(20):
        state.wait(15.0, "operator")
    with pytest.raises(Problem):
        state.enter("z", an_entry(owner="v"))
    assert kinds(state) == [("silent", "u"), ("stuck", "w"), ("zombie", "v")]
