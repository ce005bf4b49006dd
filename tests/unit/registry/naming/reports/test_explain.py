"""Tests that explanations name the merge rule that determined an instance's state."""

import msgspec
import pytest
from tests.support.registry.catalog import SimulatedCatalog, a_ref, a_write, an_entry

from rollbook.model.records import NACOS_OVERRIDE_REASON, PersistentInstance
from rollbook.protocol import GonePod
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY
from rollbook_registry.naming.containers.staggered_index import PADDING
from rollbook_registry.naming.model.leases import LeaseKind
from rollbook_registry.naming.model.merge import MergeRule
from rollbook_registry.naming.model.record_kinds import Override, OverrideChange, PersistentInstanceChange
from rollbook_registry.naming.reports.explanations import explain_with_reasons
from rollbook_registry.naming.self_preservation import SelfPreservationLimits

POD = {"owner": "u"}


def beats(state):
    state.enter("a", an_entry())


def silent(state):
    state.enter("a", an_entry())
    state.wait(15.0)


def application_down(state):
    state.enter("a", an_entry(alive=False))


def unproven(state):
    state.enter("a", an_entry(alive=None))


def probed(state):
    state.enter("operator", an_entry(**POD, probed=True, ready=True), operator=True)
    state.enter("a", an_entry(**POD, alive=None))


def unprobed(state):
    state.enter("operator", an_entry(**POD, ready=True), operator=True)
    state.enter("a", an_entry(**POD, alive=None))


def pod_answers(state):
    state.enter("operator", an_entry(**POD), operator=True)
    state.enter("a", an_entry(81, **POD))


def pod_silent(state):
    pod_answers(state)
    state.wait(15.0, "operator")


def operator_only(state):
    state.enter("operator", an_entry(**POD), operator=True)


def unconfirmed(state):
    operator_only(state)
    state.wait(15.0)


def define(state):
    entry = an_entry(ephemeral=False)
    state.apply_records(PersistentInstanceChange(entry.ref, PersistentInstance(entry=entry)))


def verdict(state, *, works=True):
    state.attach("checker/0", kind=LeaseKind.CHECKER)
    state.register("checker/0", an_entry(ephemeral=False, alive=works))


def checked(state):
    define(state)
    verdict(state)


def check_failed(state):
    define(state)
    verdict(state, works=False)


def beats_required(state):
    state.enter("operator", an_entry(**POD, beats_required=True), operator=True)


def not_listed(state):
    state.enter("operator", an_entry(**POD, metadata={NOT_LISTED_KEY: "it is a copy"}), operator=True)


def not_named(state):
    state.enter("operator", an_entry(**POD, ip="10.0.0.9"), operator=True)
    state.enter("a", an_entry(**POD))


def publisher(state):
    state.enter("operator", an_entry(**POD), operator=True)
    state.enter("a", an_entry(**POD))


def older(state):
    state.enter("a", an_entry(**POD))
    state.enter("b", an_entry(**POD))


def older_operator(state):
    state.enter("operator", an_entry(**POD), operator=True, epoch=1)
    state.enter("another", an_entry(**POD), operator=True, epoch=2)


def equal(state):
    state.enter("a", an_entry())
    state.enter("b", an_entry())


def recreated(state):
    state.enter("a", an_entry(metadata={"sourceClusterId": "nacos"}))
    define(state)


def unverified(state):
    for lease, registrant in (("a", "pod:uid 10.0.0.1"), ("b", "192.0.2.8")):
        write = a_write(an_entry(), lease=lease)
        write.put[0] = msgspec.structs.replace(write.put[0], registrant=registrant)
        state.apply_write(write)


def orphan(state):
    state.apply_write(a_write(an_entry(), lease="lost"))
    state.enter("a", an_entry())
    state.orphan()


def pods_orphan(state):
    state.apply_write(a_write(an_entry(**POD), lease="lost"))
    state.enter("a", an_entry(**POD))
    state.orphan()


RULE_SCENARIOS = [
    (
        MergeRule.BEATS,
        beats,
        "it is healthy: its heartbeats and health check are passing",
    ),
    (MergeRule.SILENT, silent, "it is unhealthy: its client has stopped sending heartbeats"),
    (
        MergeRule.APPLICATION_DOWN,
        application_down,
        "it is unhealthy: its heartbeats are arriving, but its health check is failing",
    ),
    (
        MergeRule.UNPROVEN,
        unproven,
        "it is unhealthy: its client has not reported a passing health check yet",
    ),
    (
        MergeRule.PROBED,
        probed,
        f"it is healthy: {MergeRule.PROBED.value}",
    ),
    (
        MergeRule.UNPROBED,
        unprobed,
        f"it is unhealthy: {MergeRule.UNPROBED.value}",
    ),
    (
        MergeRule.POD_ANSWERS,
        pod_answers,
        "it is healthy: its sidecar is sending heartbeats for the pod, but does not check this port",
    ),
    (
        MergeRule.POD_SILENT,
        pod_silent,
        "it is unhealthy: its sidecar has stopped sending heartbeats and does not check this port",
    ),
    (MergeRule.OPERATOR_ONLY, operator_only, "it is healthy: it is registered only by the operator"),
    (
        MergeRule.UNCONFIRMED,
        unconfirmed,
        "it is healthy: it is registered only by the operator, which has stopped sending heartbeats",
    ),
    (MergeRule.DEFINED, define, "it is healthy: it is a persistent instance with no health check result"),
    (
        MergeRule.RECREATED,
        recreated,
        "it is healthy: it is a persistent instance with no health check result",
    ),
    (MergeRule.CHECKED, checked, "it is healthy: the registry's last health check passed"),
    (MergeRule.CHECK_FAILED, check_failed, "it is unhealthy: the registry's last health check failed"),
    (
        MergeRule.BEATS_REQUIRED,
        beats_required,
        "it is not listed: its sidecar is not sending heartbeats",
    ),
    (
        MergeRule.NOT_LISTED,
        not_listed,
        f"it is not listed: {MergeRule.NOT_LISTED.value.removeprefix('not listed: ')}; it is a copy",
    ),
    (
        MergeRule.NOT_NAMED,
        not_named,
        "it is not listed: the operator registered its pod with a different address",
    ),
    (
        MergeRule.PUBLISHER,
        publisher,
        "it is healthy: its heartbeats and health check are passing",
    ),
    (
        MergeRule.OLDER,
        older,
        "it is healthy: its heartbeats and health check are passing",
    ),
    (MergeRule.OLDER, older_operator, "it is healthy: it is registered only by the operator"),
    (
        MergeRule.EQUAL,
        equal,
        "it is healthy: its heartbeats and health check are passing",
    ),
    (
        MergeRule.ORPHAN,
        orphan,
        "it is healthy: its heartbeats and health check are passing",
    ),
    (
        MergeRule.ORPHAN,
        pods_orphan,
        "it is healthy: its heartbeats and health check are passing",
    ),
    (MergeRule.UNVERIFIED, unverified, "it is healthy: its heartbeats and health check are passing"),
    (MergeRule.VERDICT, checked, "it is healthy: the registry's last health check passed"),
]


def explained(state, ref=None):
    return explain_with_reasons(state.catalog, ref or a_ref(), state.now).response


@pytest.mark.parametrize(
    ("why", "made", "because"), RULE_SCENARIOS, ids=lambda v: getattr(v, "__name__", str(v))
)
def test_explanation_names_the_deciding_rule(state, why, made, because):
    made(state)
    owners = {
        h.entry.owner
        for group in state.catalog.groups._groups.keys() - PADDING
        for h in state.catalog.groups.get(group).entries
    }
    found = explained(state, a_ref(owner=owners.pop()))
    assert found.because == because
    (entry, *_) = [e for e in found.entries if e.rule == why.name.lower()]
    assert entry.because == why.value
    hidden = why.value.startswith("not listed") or why in {MergeRule.PUBLISHER, MergeRule.VERDICT}
    assert entry.shown is not hidden


def test_scenarios_cover_every_merge_rule():
    assert {why for why, _, _ in RULE_SCENARIOS} == set(MergeRule)


def test_explanation_contains_the_listed_instance(state):
    publisher(state)
    assert explained(state, a_ref(**POD)).instance == state.only()
    assert explained(state, a_ref(99, **POD)).instance is None


def test_pod_instance_can_be_explained_by_address_alone(state):
    publisher(state)
    assert explained(state) == explained(state, a_ref(**POD))
    assert explained(state).instance == state.only()


def test_an_instance_without_a_publisher_is_explained(state):
    found = explained(state)
    assert (
        found.because
        == "it is not listed: it is not registered now, and the registry has no recent record of its removal"
    )
    assert (found.instance, found.entries, found.pod, found.override) == (None, [], "", None)


@pytest.mark.parametrize(("end", "pod_state", "gone"), [
    ("close", "closed", "terminating"), ("fence", "fenced", "confirmed gone"),
])  # fmt: skip
def test_an_ended_pod_is_explained(state, end, pod_state, gone):
    publisher(state)
    if end == "close":
        state.close("u")
    else:
        state.fence(GonePod(uid="u"))
    found = explained(state, a_ref(**POD))
    assert found.pod == pod_state
    assert found.because == f"it is not listed: its pod is {gone}, so its registrations are rejected"


def test_summary_mentions_unready_and_disabled_states(state):
    state.enter("operator", an_entry(**POD, ready=False, enabled=False), operator=True)
    assert explained(state, a_ref(**POD)).because == (
        "it is unhealthy: it is registered only by the operator; its pod is not ready; it is disabled"
    )


def test_an_override_is_shown_with_its_reason(state):
    beats(state)
    state.apply_records(OverrideChange(a_ref(), Override(enabled=False, reason="disk replaced", at=5.0)))
    found = explained(state)
    assert found.because.endswith(
        "; it is disabled; an override set by an administrator takes precedence over its registered settings"
    )
    assert (found.override.enabled, found.override.reason, found.override.at) == (False, "disk replaced", 5.0)
    assert not found.instance.enabled
    state.apply_records(OverrideChange(a_ref(), Override(weight=2.0, reason=NACOS_OVERRIDE_REASON)))
    assert "an override set by a Nacos client takes precedence" in explained(state).because


def test_an_override_without_an_instance_is_explained(state):
    state.apply_records(OverrideChange(a_ref(), Override(weight=2.0)))
    assert explained(state).override.weight == 2.0


def test_summary_describes_the_publisher_that_takes_precedence(state):
    state.enter("a", an_entry(**POD))
    state.enter("b", an_entry(**POD, alive=False))
    found = explained(state, a_ref(**POD))
    assert found.because.startswith(
        "it is unhealthy: its heartbeats are arriving, but its health check is failing"
    )
    assert [(e.rule, e.shown) for e in found.entries] == [("application_down", True), ("older", False)]


def test_pod_in_two_services_is_explained_per_service(state):
    state.enter("a", an_entry(**POD), an_entry(**POD, service="invoices", alive=False))
    assert explained(state, a_ref(**POD)).because.startswith("it is healthy")
    assert explained(state, a_ref(**POD, service="invoices")).because.startswith("it is unhealthy")


def test_conflicting_instances_are_explained_by_the_unsuffixed_key(state):
    state.enter("a", an_entry(weight=1.0))
    state.enter("b", an_entry(weight=2.0, alive=False))
    found = explained(state)
    assert (found.instance.weight, found.because[:13]) == (1.0, "it is healthy")
    assert [e.shown for e in found.entries] == [True, True]


def test_heartbeat_age_and_timeouts_are_shown_for_local_leases(state):
    state.enter("a", an_entry(metadata={"preserved.heart.beat.timeout": "4000"}))
    state.wait(3.0)
    (entry,) = explained(state).entries
    assert (entry.silent_for, entry.unhealthy_after, entry.remove_after, entry.replica, entry.term) == (
        3.0, 4.0, 30.0, 0, 1,
    )  # fmt: skip


def test_heartbeat_age_is_not_shown_for_remote_leases(state):
    state.apply_write(a_write(an_entry(), term=4))
    state.wait(20.0)
    (entry,) = explained(state).entries
    assert (entry.silent_for, entry.unhealthy_after, entry.replica, entry.term) == (None, None, 1, 4)


def test_leases_are_distinguishable_without_their_secret_ids(state):
    beats(state)
    state.enter("secret-lease-id", an_entry())
    found = explained(state)
    marks = {e.lease for e in found.entries}
    assert len(marks) == 2
    assert not any("secret" in mark for mark in marks)


def test_protected_instances_are_explained():
    state = SimulatedCatalog(protected=SelfPreservationLimits(share=0.0, floor=0))
    state.enter("a", an_entry())
    state.wait(30.0)
    (entry,) = explained(state).entries
    assert (entry.protected, entry.silent, entry.silent_for) == (True, True, 30.0)
