"""Tests for pods that are excluded from all services even though their sidecar or SDK registers them."""

import pytest

from rollbook.events import Confirmed
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY
from rollbook_operator.core.desired_state import PodState, compute_desired_state
from rollbook_operator.core.excluded_pods import REASON_DEBUG_COPY, REASON_NO_SERVICE, REASON_NOT_REQUESTED

REGISTER, SERVICE, WEIGHT = "rollbook.io/register", "rollbook.io/service", "rollbook.io/weight"
REQUESTED = {REGISTER: "true", SERVICE: "orders", "rollbook.io/port": "http=8080,grpc=9090"}
MANAGED = {"rollbook.io/managed": "true"}


def with_sidecar(pod, annotations=REQUESTED, **more):
    env = {
        "ROLLBOOK_SERVICE": "orders",
        "ROLLBOOK_PORTS": "http=8080,grpc=9090",
        "ROLLBOOK_NAMESPACE": "shop",
        "ROLLBOOK_GROUP": "blue",
    }
    container = {"name": "rollbook-sidecar", "env": [{"name": n, "value": v} for n, v in env.items()]}
    return pod(annotations=dict(annotations), spec__initContainers=[container], **more)


def debug_copy(pod, by="kubectl", **more):
    """Return a pod whose managed fields show that it was created without labels, like a debug copy."""
    fields = {"f:metadata": {"f:annotations": {}}, "f:spec": {"f:containers": {}}}
    written = [{"manager": by, "operation": "Update", "fieldsV1": fields}]
    return pod(metadata__managedFields=written, **{"labels": MANAGED, **more})


def exclusion_reason(entries):
    """Return the reason why the entries are excluded, or an empty string if they are not."""
    (reason,) = {entry.metadata.get(NOT_LISTED_KEY, "") for entry in entries}
    return reason


@pytest.mark.parametrize(
    ("annotations", "reason"),
    [
        (REQUESTED | {REGISTER: "false"}, REASON_NOT_REQUESTED),
        ({SERVICE: "orders"}, REASON_NOT_REQUESTED),
        ({}, REASON_NOT_REQUESTED),
        ({REGISTER: "false", WEIGHT: "heavy"}, REASON_NOT_REQUESTED),
        # The label that provided the service name has been removed.
        ({REGISTER: "true", "rollbook.io/port": "8080"}, REASON_NO_SERVICE),
    ],
)
def test_excluded_pod_with_a_sidecar_has_entries_marked_as_not_listed(pod, annotations, reason):
    wanted = compute_desired_state(with_sidecar(pod, annotations), "zone-a")
    assert [(e.service, e.group, e.ip, e.port) for e in wanted.entries] == [
        ("orders", "blue", "10.1.0.1", 8080),
        ("orders", "blue", "10.1.0.1", 9090),
    ]
    assert exclusion_reason(wanted.entries) == reason
    assert wanted.uses_rollbook
    assert {(e.enabled, e.ready, e.beats_required) for e in wanted.entries} == {(False, False, True)}


def test_excluded_pod_is_terminated_and_fenced(pod):
    pods = [
        with_sidecar(pod, {}, status__phase="Failed"),
        with_sidecar(pod, {}, metadata__deletionTimestamp="now"),
    ]
    assert [compute_desired_state(each, "").state for each in pods] == [PodState.GONE, PodState.TERMINATING]


def test_register_false_excludes_a_pod_registered_by_its_sdk(pod):
    off = REQUESTED | {REGISTER: "false"}
    assert exclusion_reason(compute_desired_state(pod(annotations=off), "").entries) == REASON_NOT_REQUESTED
    # The remaining pods get no exclusion entries, so their own SDK can still register them.
    assert compute_desired_state(pod(annotations=off, labels={}), "").entries == ()
    lookups = [{"name": "rollbook-sidecar", "env": [{"name": "ROLLBOOK_REGISTRY", "value": "r"}]}]
    assert compute_desired_state(pod(annotations=off, spec__initContainers=lookups), "").entries == ()


@pytest.mark.parametrize("annotations", [REQUESTED, {}], ids=["legacy profile", "general profile"])
def test_kubectl_debug_copy_is_excluded(pod, annotations):
    copy = with_sidecar(lambda **more: debug_copy(pod, **more), annotations)
    assert exclusion_reason(compute_desired_state(copy, "").entries) == REASON_DEBUG_COPY


@pytest.mark.parametrize("by", ["kubectl.exe", "kubectl1.30", "kubectl-1.33.1", "oc"])
def test_debug_copy_is_detected_with_other_kubectl_binary_names(pod, by):
    assert compute_desired_state(debug_copy(pod, by, annotations=REQUESTED), "").reason == "debug_copy"


def test_debug_copy_without_a_sidecar_is_excluded(pod):
    assert (
        exclusion_reason(compute_desired_state(debug_copy(pod, annotations=REQUESTED), "").entries)
        == REASON_DEBUG_COPY
    )


@pytest.mark.parametrize("by", ["kubectl-create", "kubectl-client-side-apply", "kubectl-run", "my-tool"])
def test_plain_pod_without_owner_and_labels_is_registered(pod, by):
    assert compute_desired_state(debug_copy(pod, by, annotations=REQUESTED), "").reason == "registered"


def test_debug_copy_with_a_label_is_registered(pod):
    copy = debug_copy(pod, annotations=REQUESTED)
    labelled = {"f:metadata": {"f:labels": {"f:app": {}}}}
    copy["metadata"]["managedFields"].append(
        {"manager": "kubectl-label", "operation": "Update", "fieldsV1": labelled}
    )
    assert compute_desired_state(copy, "").reason == "registered"


def test_pod_with_an_ephemeral_container_is_not_a_debug_copy(pod):
    made = debug_copy(pod, "kubectl-create", annotations=REQUESTED)
    debugged = {"f:spec": {"f:ephemeralContainers": {}}}
    made["metadata"]["managedFields"].append(
        {
            "manager": "kubectl",
            "operation": "Update",
            "subresource": "ephemeralcontainers",
            "fieldsV1": debugged,
        }
    )
    assert compute_desired_state(made, "").reason == "registered"


async def evaluate(rig, pod, version):
    pod["metadata"]["resourceVersion"] = str(version)
    rig.controller.observe_pod(pod)
    await rig.controller.wait_until_idle()
    (known,) = rig.controller.pods.values()
    return list(known.entries.values())


async def test_excluding_and_including_a_pod_replaces_its_entries(rig, pod):
    rig.controller._registrations.is_complete = True
    await evaluate(rig, with_sidecar(pod), 1)
    rig.registry.take()
    for version, requested in enumerate([{}, REQUESTED, REQUESTED | {REGISTER: "false"}, REQUESTED], 2):
        entries = await evaluate(rig, with_sidecar(pod, requested), version)
        assert (exclusion_reason(entries) == REASON_NOT_REQUESTED) is (requested != REQUESTED)
        # The new entries are written first, so the pod is never left without entries.
        assert rig.registry.take()[0] == ("put", [("uid-orders-1", 8080), ("uid-orders-1", 9090)])


async def test_pod_is_not_excluded_before_all_registrations_are_read(rig, pod):
    rig.controller.observe_pod(with_sidecar(pod, {}))
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == []
    rig.controller._registrations.is_complete = True
    rig.controller.observe_pod(with_sidecar(pod, {}), reconciling=True)
    await rig.controller.wait_until_idle()
    assert rig.registry.take() == [("put", [("uid-orders-1", 8080), ("uid-orders-1", 9090)])]


@pytest.mark.parametrize("bad", [{WEIGHT: "heavy"}, {REGISTER: "ja"}, {"rollbook.io/port": "web"}])
async def test_invalid_annotation_keeps_entries_but_updates_readiness(rig, pod, bad):
    registered = await evaluate(rig, with_sidecar(pod, REQUESTED | {WEIGHT: "3"}), 1)
    assert await evaluate(rig, with_sidecar(pod, REQUESTED | bad), 2) == registered
    ((_, reason, note),) = rig.events.notes
    assert reason == "BadAnnotation"
    assert note.endswith("; the pod keeps its current registration until this is fixed")
    unready = with_sidecar(pod, REQUESTED | bad, status__conditions=[{"type": "Ready", "status": "False"}])
    assert {(e.ready, e.weight) for e in await evaluate(rig, unready, 3)} == {(False, 3.0)}


async def test_restarted_operator_uses_defaults_for_invalid_annotations(rig, pod):
    bad = REQUESTED | {WEIGHT: "heavy", "metadata.rollbook.io/version": "2"}
    (first, _) = await evaluate(rig, pod(annotations=bad), 1)
    assert (first.service, first.port, first.weight, first.metadata["version"]) == ("orders", 8080, 1.0, "2")


@pytest.mark.parametrize("bad", [{REGISTER: "ja"}, {SERVICE: "a b"}, {"rollbook.io/port": "web"}])
def test_invalid_register_service_or_port_annotation_has_no_fallback(pod, bad):
    assert compute_desired_state(pod(annotations=REQUESTED | bad), "").entries == ()


async def test_excluded_pod_stays_excluded_with_an_invalid_annotation(rig, pod):
    off = REQUESTED | {REGISTER: "false"}
    await evaluate(rig, with_sidecar(pod, off), 1)
    for version, bad in enumerate([off | {WEIGHT: "heavy"}, off | {REGISTER: "no"}], 2):
        assert exclusion_reason(await evaluate(rig, with_sidecar(pod, bad), version)) == REASON_NOT_REQUESTED
    assert rig.events.notes[0][2].endswith("; the pod is excluded from all services")


async def test_gate_of_an_excluded_pod_opens(rig, pod):
    gated = {
        "spec__readinessGates": [{"conditionType": "rollbook.io/registered"}],
        "status__conditions": [{"type": "ContainersReady", "status": "True"}],
    }
    off = REQUESTED | {REGISTER: "false"}
    entries = await evaluate(rig, pod(annotations=off, **gated), 1)
    assert exclusion_reason(entries) == REASON_NOT_REQUESTED
    rig.controller.handle_entry_event(Confirmed(tuple(entry.ref for entry in entries)))
    assert rig.gates.opened == [("shop", "orders-1", "uid-orders-1")]


@pytest.mark.parametrize("was_registered", [False, True])
async def test_nacos_pod_gets_a_warning_each_time_that_registration_is_turned_off(rig, pod, was_registered):
    rig.controller._registrations.is_complete = True
    nacos = {"rollbook.io/nacos-client": "spring"}
    on, off = REQUESTED | nacos, REQUESTED | nacos | {REGISTER: "false"}
    steps = [(REQUESTED | {REGISTER: "false"}, 0), (off, 1), (off, 1), (on, 1), (off, 2), (on, 2)]
    steps.append((nacos, 3 if was_registered else 2))
    for version, (given, expected) in enumerate(steps, 1):
        await evaluate(rig, with_sidecar(pod, given) if was_registered else pod(annotations=given), version)
        notes = [note for _, reason, note in rig.events.notes if reason == "SelfRegistered"]
        assert len(notes) == expected
    assert (
        "all traffic to port 8080 of service orders" if was_registered else "traffic to instances"
    ) in notes[0]
    namespace = "shop" if was_registered else "public"
    assert f"`rollbook offline --all-services orders-1 --namespace {namespace}`" in notes[0]
