"""Tests how the pod controller turns pod events into registry updates."""

import asyncio
import dataclasses
import random

import msgspec
import pytest

from rollbook.errors import Problem
from rollbook.events import Confirmed, Rejected
from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_operator import retry
from rollbook_operator.core import desired_state
from rollbook_operator.pods.controller import FENCE_MEMORY, CoalescingQueue


def at_version(pod, version):
    pod["metadata"]["resourceVersion"] = str(version)
    return pod


async def test_additions_come_before_removals_in_a_batch(rig, pod):
    rig.controller.observe_pod(at_version(pod("old"), 1))
    await rig.controller.wait_until_idle()
    rig.registry.take()
    rig.controller.observe_pod(at_version(pod("old", metadata__deletionTimestamp="now"), 2))
    rig.controller.observe_pod(at_version(pod("new"), 3))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == [
        ("put", [("uid-new", 8080)]),
        ("close", ["uid-old"]),
        ("drop", [("uid-old", 8080)]),
    ]


@pytest.mark.slow
async def test_invalid_entry_excludes_only_its_pod(rig, pod, monkeypatch):
    compute = desired_state.compute_desired_state

    def compute_invalid_entry(*arguments):
        wanted = compute(*arguments)
        if wanted.uid != "uid-odd":
            return wanted
        entries = tuple(msgspec.structs.replace(e, port="80") for e in wanted.entries)
        return dataclasses.replace(wanted, entries=entries)

    monkeypatch.setattr(desired_state, "compute_desired_state", compute_invalid_entry)
    rig.controller.observe_pod(at_version(pod("odd"), 1))
    rig.controller.observe_pod(at_version(pod("a"), 2))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == [("put", [("uid-a", 8080)])]
    assert set(rig.controller.pods) == {"uid-a"}


async def test_the_health_of_a_pod_without_instances_is_reported_until_it_is_gone(rig, pod):
    consumer = pod("a")
    consumer["metadata"]["annotations"] = {"rollbook.io/configs": "app.yaml"}
    consumer["status"] |= {
        "containerStatuses": [{"restartCount": 2}],
        "initContainerStatuses": [{"restartCount": 1}],
    }
    rig.controller.observe_pod(at_version(consumer, 1))
    await rig.controller.wait_until_idle()
    health = rig.registry.health["uid-a"]
    assert (health.ready, health.restarts, health.details.name) == (True, 3, consumer["metadata"]["name"])
    rig.controller.observe_pod_deletion(consumer)
    await rig.controller.wait_until_idle()
    assert rig.registry.health == {"uid-a": None}


async def test_older_versions_are_ignored(rig, pod):
    rig.controller.observe_pod(at_version(pod("a", metadata__deletionTimestamp="now"), 10))
    await rig.controller.wait_until_idle()
    rig.registry.take()
    rig.controller.observe_pod(at_version(pod("a"), 9))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == []
    # An older version does not replace a newer version that is still queued, either.
    rig.controller.observe_pod(at_version(pod("b", metadata__deletionTimestamp="now"), 10))
    rig.controller.observe_pod(at_version(pod("b"), 9))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == [("close", ["uid-b"])]


async def test_fetched_pod_is_applied_even_with_a_lower_resource_version(rig, pod):
    """Resource versions go backward when the API server is restored from a backup."""
    rig.controller.observe_pod(at_version(pod("a"), 1000))
    await rig.controller.wait_until_idle()
    restored = at_version(pod("a"), 7)
    restored["metadata"]["annotations"]["rollbook.io/weight"] = "7"
    assert not rig.controller.is_evaluated(restored["metadata"]), "the reconciler must fetch the pod"
    rig.cluster.pods["shop", "a"] = restored
    rig.controller.queue_pod_lookup({"uid": "uid-a", "namespace": "shop", "name": "a"})
    await rig.controller.wait_until_idle()
    assert [e.weight for e in rig.controller.pods["uid-a"].entries.values()] == [7.0]
    assert rig.controller.is_evaluated(restored["metadata"])


async def test_changes_of_one_pod_are_coalesced(rig, pod):
    for version in range(100):
        rig.controller.observe_pod(at_version(pod("a"), version))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == [("put", [("uid-a", 8080)])]


async def test_unchanged_entries_are_not_sent_again(rig, pod):
    for version in (1, 2):
        rig.controller.observe_pod(at_version(pod("a"), version))
        await rig.controller.wait_until_idle()
    assert len(rig.registry.take()) == 1


async def test_pod_is_fenced_only_after_its_deletion_is_confirmed(rig, pod):
    rig.controller.observe_pod(at_version(pod("a"), 1))
    await rig.controller.wait_until_idle()
    rig.registry.take()
    rig.cluster.pods["shop", "a"] = at_version(pod("a"), 2)
    rig.controller.observe_pod_deletion(at_version(pod("a"), 2))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == []
    del rig.cluster.pods["shop", "a"]
    rig.controller.observe_pod_deletion(at_version(pod("a"), 3))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == [("fence", [("uid-a", ("10.1.0.1",))]), ("drop", [("uid-a", 8080)])]
    assert not rig.controller.pods


async def test_api_errors_do_not_fence_a_pod(rig, pod):
    rig.controller.observe_pod(at_version(pod("a"), 1))
    await rig.controller.wait_until_idle()
    rig.registry.take()
    rig.cluster.pods["shop", "a"] = at_version(pod("a"), 2)
    rig.cluster.errors = [KubeError(500, "", ""), KubeError(403, "", ""), TimeoutError(), OSError()]
    rig.controller.observe_pod_deletion(at_version(pod("a"), 2))
    await rig.controller.wait_until_idle()
    assert rig.cluster.pod_requests == 5
    assert rig.registry.take() == []


async def test_replacement_of_the_same_name_fences_the_old_pod(rig, pod):
    rig.controller.observe_pod(at_version(pod("a", uid="first"), 1))
    await rig.controller.wait_until_idle()
    rig.registry.take()
    rig.cluster.pods["shop", "a"] = at_version(pod("a", uid="second"), 9)
    rig.controller.observe_pod_deletion(at_version(pod("a", uid="first"), 8))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == [
        ("fence", [("first", ("10.1.0.1",))]),
        ("drop", [("first", 8080)]),
        ("put", [("second", 8080)]),
    ]


async def test_fenced_pod_is_ignored(rig, pod):
    rig.controller.observe_pod(at_version(pod("a"), 1))
    await rig.controller.wait_until_idle()
    rig.controller.queue_pod_lookup({"uid": "uid-a", "namespace": "shop", "name": "a"})
    await rig.controller.wait_until_idle()
    rig.registry.take()
    rig.controller.observe_pod(at_version(pod("a"), 99))
    rig.controller.observe_pod_deletion(at_version(pod("a"), 99))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == []


async def test_already_finished_pod_is_fenced_without_addresses(rig, pod):
    """The address may already have been reassigned to another pod."""
    rig.controller.observe_pod(at_version(pod("a", status__phase="Succeeded"), 1))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == [("fence", [("uid-a", ())])]


async def test_host_network_address_is_not_fenced(rig, pod):
    rig.controller.observe_pod(at_version(pod("a", spec__hostNetwork=True), 1))
    await rig.controller.wait_until_idle()
    rig.controller.queue_pod_lookup({"uid": "uid-a", "namespace": "shop", "name": "a"})
    await rig.controller.wait_until_idle()
    assert ("fence", [("uid-a", ())]) in rig.registry.take()


async def test_pod_without_annotations_is_removed_and_forgotten(rig, pod):
    rig.controller.observe_pod(at_version(pod("a"), 1))
    rig.controller.observe_pod(at_version(pod("stranger", annotations={}), 1))
    await rig.controller.wait_until_idle()
    rig.controller.observe_pod(at_version(pod("a", annotations={}), 2))
    await rig.controller.wait_until_idle()
    assert rig.registry.take()[-1] == ("drop", [("uid-a", 8080)])
    assert not rig.controller.pods


async def test_deletion_of_an_unrelated_pod_is_ignored(rig, pod):
    rig.controller.observe_pod_deletion(at_version(pod("stranger", annotations={}), 1))
    await rig.controller.wait_until_idle()
    assert rig.cluster.pod_requests == 0


async def test_unknown_zone_delays_only_its_pods(rig, pod, eventually):
    rig.cluster.gate.clear()
    rig.controller.observe_pod(at_version(pod("far", spec__nodeName="node-2"), 1))
    rig.controller.observe_pod(at_version(pod("near"), 1))
    await eventually(lambda: rig.registry.calls == [("put", [("uid-near", 8080)])])
    rig.cluster.errors = [KubeError(503, "", "")]
    rig.cluster.gate.set()
    await rig.controller.wait_until_idle()
    (entry,) = rig.controller.pods["uid-far"].entries.values()
    assert entry.cluster == "asked"


@pytest.mark.slow
async def test_invalid_pod_does_not_stop_others(rig, pod):
    rig.controller.observe_pod(at_version(pod("odd", status__podIPs=[{"ip": "not an address"}]), 1))
    rig.controller.observe_pod(at_version(pod("even"), 2))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == [("put", [("uid-even", 8080)])]


async def test_latency_is_measured_from_first_event_to_acknowledgment(rig, pod):
    rig.controller.observe_pod(at_version(pod("a"), 1))
    rig.clock.now += 0.25
    rig.controller.observe_pod(at_version(pod("a"), 2))
    await rig.controller.wait_until_idle()
    (ref,) = rig.controller.pods["uid-a"].entries
    rig.clock.now += 0.25
    rig.controller.handle_entry_event(Confirmed((ref,)))
    rig.controller.handle_entry_event(Confirmed((ref,)))
    name = "rollbook_operator_pod_event_to_registered_seconds"
    assert rig.metrics.collector.get_sample_value(f"{name}_count") == 1
    assert rig.metrics.collector.get_sample_value(f"{name}_sum") == 0.5


async def test_rejected_entry_is_reported_and_retried_by_the_next_reconcile(rig, pod):
    rig.controller.observe_pod(at_version(pod("a"), 1))
    await rig.controller.wait_until_idle()
    (ref,) = rig.controller.pods["uid-a"].entries
    rig.controller.handle_entry_event(Rejected(ref, Problem("limit_reached", "the book is full")))
    assert rig.events.notes == [
        ("uid-a", "RegistrationRefused", "the registry rejected orders:8080: the book is full")
    ]
    rig.registry.take()
    rig.controller.observe_pod(at_version(pod("a"), 2))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == []
    rig.controller.begin_reconcile()
    rig.controller.observe_pod(at_version(pod("a"), 2), reconciling=True)
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == [("put", [("uid-a", 8080)])]
    rig.controller.observe_pod(at_version(pod("a"), 3))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == []


async def test_rejection_of_a_terminating_pod_is_not_reported(rig, pod):
    rig.controller.observe_pod(at_version(pod("a"), 1))
    await rig.controller.wait_until_idle()
    (ref,) = rig.controller.pods["uid-a"].entries
    rig.controller.handle_entry_event(Rejected(ref, Problem("pod_terminating", "")))
    assert rig.events.notes == []


GATED = {
    "spec__readinessGates": [{"conditionType": "rollbook.io/registered"}],
    "status__conditions": [{"type": "ContainersReady", "status": "True"}],
}


async def test_gate_opens_when_all_entries_are_confirmed(rig, pod):
    two = pod("a", **GATED)
    two["metadata"]["annotations"]["rollbook.io/port"] = "web=8080,admin=9090"
    rig.controller.observe_pod(at_version(pod("plain"), 1))
    rig.controller.observe_pod(at_version(two, 1))
    await rig.controller.wait_until_idle()
    first, second = rig.controller.pods["uid-a"].entries
    rig.controller.handle_entry_event(Confirmed((*rig.controller.pods["uid-plain"].entries, first)))
    assert rig.gates.opened == []
    rig.controller.handle_entry_event(Confirmed((second,)))
    assert rig.gates.opened == [("shop", "a", "uid-a")]
    rig.controller.observe_pod(at_version(two, 2))
    await rig.controller.wait_until_idle()
    assert len(rig.gates.opened) == 1


async def test_gate_stays_closed_for_unready_or_rejected_entries(rig, pod):
    starting = pod("a", **{**GATED, "status__conditions": []})
    rig.controller.observe_pod(at_version(starting, 1))
    await rig.controller.wait_until_idle()
    (ref,) = rig.controller.pods["uid-a"].entries
    rig.controller.handle_entry_event(Confirmed((ref,)))
    rig.controller.observe_pod(at_version(pod("a", **GATED), 2))
    await rig.controller.wait_until_idle()
    rig.controller.handle_entry_event(Rejected(ref, Problem("limit_reached", "the book is full")))
    rig.controller.begin_reconcile()
    rig.controller.observe_pod(at_version(pod("a", **GATED), 2), reconciling=True)
    await rig.controller.wait_until_idle()
    assert rig.gates.opened == []
    rig.controller.handle_entry_event(Confirmed((ref,)))
    assert rig.gates.opened == [("shop", "a", "uid-a")]


async def test_gate_opens_for_a_pod_that_opts_out(rig, pod):
    rig.controller.observe_pod(
        at_version(pod("a", annotations={"rollbook.io/register": "false"}, **GATED), 1)
    )
    await rig.controller.wait_until_idle()
    assert rig.gates.opened == [("shop", "a", "uid-a")]


async def test_gate_waits_until_all_registrations_are_read(rig, pod):
    registrations = rig.controller._registrations
    annotations = {"rollbook.io/weight": "3"}
    for name, role in (("chosen", "web"), ("nobodys", "none")):
        labels = {"rollbook.io/managed": "true", "role": role}
        rig.controller.observe_pod(at_version(pod(name, annotations=annotations, labels=labels, **GATED), 1))
    await rig.controller.wait_until_idle()
    assert rig.gates.opened == []

    selector = {"matchLabels": {"role": "web"}}
    metadata = {"name": "web", "namespace": "shop", "uid": "r"}
    registrations.add_registration({"metadata": metadata, "spec": {"selector": selector, "service": "web"}})
    registrations.is_complete = True
    for name, role in (("chosen", "web"), ("nobodys", "none")):
        labels = {"rollbook.io/managed": "true", "role": role}
        rig.controller.observe_pod(
            at_version(pod(name, annotations=annotations, labels=labels, **GATED), 1), reconciling=True
        )
    await rig.controller.wait_until_idle()
    assert rig.gates.opened == [("shop", "nobodys", "uid-nobodys")]
    rig.controller.handle_entry_event(Confirmed(tuple(rig.controller.pods["uid-chosen"].entries)))
    assert rig.gates.opened[1:] == [("shop", "chosen", "uid-chosen")]


async def test_rejection_is_recorded_for_the_service_registration_status(rig, pod):
    selector = {"matchLabels": {"role": "web"}}
    metadata = {"name": "web", "namespace": "shop", "uid": "r"}
    changes = []
    rig.controller._on_selection_change = lambda: changes.append(1)
    rig.controller._registrations.add_registration(
        {"metadata": metadata, "spec": {"selector": selector, "service": "web"}}
    )
    rig.controller.observe_pod(at_version(pod("a", annotations={}, labels={"role": "web"}), 1))
    await rig.controller.wait_until_idle()
    known = rig.controller.pods["uid-a"]
    (ref,) = known.entries
    for _ in range(2):
        rig.controller.handle_entry_event(Rejected(ref, Problem("limit_reached", "full")))
    assert known.refusal == "the registry rejected the pod: full"
    rig.controller.handle_entry_event(Confirmed((ref,)))
    assert (known.refusal, len(changes)) == ("", 3)


async def test_reconcile_counts_missed_changes(rig, pod):
    rig.controller.observe_pod(at_version(pod("a"), 1))
    rig.controller.observe_pod(at_version(pod("gone"), 1))
    await rig.controller.wait_until_idle()
    rig.controller.begin_reconcile()
    changed = at_version(pod("a"), 2)
    changed["metadata"]["annotations"]["rollbook.io/weight"] = "3"
    rig.controller.observe_pod(changed, reconciling=True)
    rig.controller.observe_pod(at_version(pod("b"), 3), reconciling=True)
    rig.controller.queue_pod_lookup(
        {"uid": "uid-gone", "namespace": "shop", "name": "gone"}, reconciling=True
    )
    await rig.controller.wait_until_idle()
    assert +rig.controller.differences == {"missing": 1, "different": 1, "vanished": 1}


async def test_expired_fences_are_removed(rig, pod):
    rig.controller.observe_pod(at_version(pod("a", status__phase="Failed"), 1))
    await rig.controller.wait_until_idle()
    rig.clock.now += FENCE_MEMORY
    assert rig.controller.remove_expired_fences() == []
    rig.clock.now += 1
    assert rig.controller.remove_expired_fences() == ["uid-a"]
    assert rig.controller.remove_expired_fences() == []


async def test_queue_keeps_order_earliest_timestamp_and_latest_value():
    queue = CoalescingQueue()
    for key, value, since in [("a", 1, 10.0), ("b", 2, 11.0), ("a", 3, 12.0)]:
        queue.put_latest(key, value, since)
    assert len(queue) == 2
    assert await queue.take_batch(1) == [("a", 3, 10.0)]
    assert await queue.take_batch(9) == [("b", 2, 11.0)]
    waiting = asyncio.create_task(queue.take_batch(1))
    await asyncio.sleep(0)
    assert not waiting.done()
    queue.put_latest("c", 1, 1.0)
    assert await waiting == [("c", 1, 1.0)]


def test_retry_delay_grows_to_a_limit(monkeypatch):
    monkeypatch.setattr(random, "uniform", lambda low, high: high)
    assert [retry.retry_delay(n) for n in (0, 1, 2)] == [0.2, 0.4, 0.8]
    assert retry.retry_delay(10_000) == 10.0
