"""Terminating and fenced pods."""

import pytest
from tests.support.registry.catalog import a_ref, an_entry

from rollbook.errors import Problem
from rollbook.protocol import GonePod
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.naming.catalog import FENCE_CLEANUP_INTERVAL
from rollbook_registry.naming.model.fencing import FENCE_TTL, EndedPods


@pytest.fixture(params=["close", "fence"])
def end_pod(request, state):
    """Provide a function that terminates or fences a pod and returns the error code to expect afterward."""

    def end_pod(uid):
        if request.param == "close":
            state.close(uid)
            return "pod_terminating"
        state.fence(GonePod(uid=uid, ips=["10.0.0.1"]))
        return "pod_gone"

    return end_pod


def test_entries_of_all_publishers_are_removed_immediately(state, end_pod):
    state.enter("a", an_entry(owner="u"))
    state.register_http(an_entry(81, owner="u"))
    state.enter("operator", an_entry(owner="u"), operator=True)
    state.enter("b", an_entry(owner="v", ip="10.0.0.2"))
    state.take()
    end_pod("u")
    assert state.only().owner == "v"
    (change,) = state.changes()
    # The operator had not registered port 81, so the registry never listed it.
    assert list(change.drop) == ["10.0.0.1:8080:DEFAULT:u"]


def test_requests_for_an_ended_pod_are_rejected(state, end_pod):
    state.enter("a", an_entry(owner="u"))
    state.register_http(an_entry(81, owner="u"))
    code = end_pod("u")
    state.take()
    attempts = [
        lambda: state.send_heartbeat("a"),
        lambda: state.send_heartbeat("a", term=0),
        lambda: state.register("a", an_entry(owner="u")),
        lambda: state.register_http(an_entry(owner="u")),
        lambda: state.send_http_heartbeat(a_ref(81, owner="u")),
        lambda: state.send_http_heartbeat(a_ref(owner="u")),
    ]
    for attempt in attempts:
        with pytest.raises(Problem) as refused:
            attempt()
        assert (refused.value.code, refused.value.status) == (code, 410)
    assert state.shown() == {}
    assert state.changes() == []


def test_late_heartbeats_of_an_ended_lease_get_pod_gone(state, end_pod):
    state.enter("a", an_entry(owner="u"))
    state.detach("a")
    code = end_pod("u")
    assert state.catalog.get_lease("a") is None
    with pytest.raises(Problem) as refused:
        state.send_heartbeat("a", term=1)
    assert refused.value.code == code


def test_an_unknown_pod_can_be_ended_too(state, end_pod):
    code = end_pod("u")
    with pytest.raises(Problem) as refused:
        state.register_http(an_entry(owner="u"))
    assert refused.value.code == code


def test_ending_a_pod_is_idempotent(state, end_pod):
    state.enter("a", an_entry(owner="u"))
    end_pod("u")
    state.take()
    end_pod("u")
    assert state.take() == []


def test_other_pods_are_unaffected(state, end_pod):
    state.enter("a", an_entry(owner="u"))
    end_pod("v")
    state.send_heartbeat("a")
    assert state.only().healthy


def test_fenced_pod_does_not_revert_to_terminating(state):
    state.close("u")
    state.fence(GonePod(uid="u"))
    state.close("u")
    assert (state.catalog.pods.terminating_count, state.catalog.pods.fenced_count) == (0, 1)


def test_instances_of_plain_clients_at_a_fenced_pods_address_are_removed(state):
    state.enter("a", an_entry(owner="u"))
    state.enter("sdk", an_entry(81), an_entry(82, service="invoices"))
    state.register_http(an_entry(83))
    state.enter("elsewhere", an_entry(84, ip="10.0.0.2"))
    state.fence(GonePod(uid="u", ips=["10.0.0.1"]))
    assert state.only().port == 84
    assert "address_fenced" in state.reasons()
    # The address itself is not fenced, because another pod may reuse it.
    state.register("sdk", an_entry(81))
    assert len(state.shown()) == 2


def test_fencing_keeps_instances_at_an_address_reused_by_another_pod(state):
    state.enter("old", an_entry(owner="u"))
    state.enter("new", an_entry(owner="v"))
    state.enter("sdk", an_entry(81))
    state.fence(GonePod(uid="u", ips=["10.0.0.1"]))
    assert sorted(i.owner for i in state.shown().values()) == ["", "v"]


def test_fencing_a_host_network_pod_keeps_other_instances(state):
    state.enter("a", an_entry(owner="u"))
    state.enter("sdk", an_entry(81))
    state.fence(GonePod(uid="u"))
    assert state.only().port == 81


def test_terminating_a_pod_keeps_other_instances_at_its_address(state):
    state.enter("a", an_entry(owner="u"))
    state.enter("sdk", an_entry(81))
    state.close("u")
    assert state.only().port == 81


def test_fence_lasts_until_its_ttl_expires(state):
    state.fence(GonePod(uid="u"))
    state.close("v")
    state.now += FENCE_TTL - 1
    state.do(lambda c, now: finish_steps(c.clean_up_in_steps(now)))
    with pytest.raises(Problem):
        state.register_http(an_entry(owner="u"))
    state.now += FENCE_CLEANUP_INTERVAL
    state.do(lambda c, now: finish_steps(c.clean_up_in_steps(now)))
    assert (state.catalog.pods.terminating_count, state.catalog.pods.fenced_count) == (0, 0)


def test_replicas_have_the_same_digest_exactly_if_they_know_the_same_pod_states():
    direct, gradual = EndedPods(), EndedPods()
    direct.fence_pod("u", 0.0)
    gradual.mark_pod_terminating("u", 0.0)
    assert len({direct.digest, gradual.digest, EndedPods().digest}) == 3
    gradual.fence_pod("u", 0.0)
    assert gradual.digest == direct.digest
    gradual.remove_old_fences(FENCE_TTL)
    assert gradual.digest == EndedPods().digest


def test_ending_one_pod_keeps_the_other_pods_of_a_detached_operator(state, end_pod):
    state.enter("operator", an_entry(owner="u"), an_entry(owner="v", ip="10.0.0.2"), operator=True, epoch=1)
    state.detach("operator")
    end_pod("u")
    assert state.attach("operator", operator=True, epoch=1).resumed
    state.send_heartbeat("operator")
    assert state.only().owner == "v"


def test_bulk_registration_skips_a_pod_that_ends_after_it_was_accepted(state, end_pod):
    registrations, entries = state.catalog.registrations, [an_entry(owner="u"), an_entry(owner="v")]
    state.attach("operator", operator=True, epoch=1)
    end_pod("u")
    state.do(lambda _, now: registrations.register_accepted_entries("operator", entries, now))
    assert state.only().owner == "v"
