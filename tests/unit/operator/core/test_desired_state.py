"""Tests for computing a pod's desired registry entries and comparing them with the current entries."""

import pytest

from rollbook.model import Entry
from rollbook_common.kubernetes.pods import FROM_ZONE_KEY
from rollbook_operator.core.desired_state import PodState, compute_desired_state, diff_entries
from rollbook_operator.core.pod_entries import cluster_from_zone, has_readiness_probe, sidecar_ports


def sidecar(ports="8080", service="orders"):
    env = [{"name": "ROLLBOOK_SERVICE", "value": service}, {"name": "ROLLBOOK_PORTS", "value": ports}]
    return [{"name": "rollbook-sidecar", "restartPolicy": "Always", "env": env}]


def annotated(pod, annotations, **more):
    made = pod(**more)
    made["metadata"]["annotations"] |= annotations
    return made


def test_running_pod_has_an_entry_with_address_zone_and_owner(pod):
    wanted = compute_desired_state(pod("a-1"), "eu-1a")
    assert (wanted.state, wanted.reason, wanted.ips) == (PodState.ACTIVE, "registered", ("10.1.0.1",))
    assert wanted.entries == (
        Entry(
            service="orders",
            ip="10.1.0.1",
            port=8080,
            cluster="eu-1a",
            metadata={FROM_ZONE_KEY: "true"},
            instance_id="orders:8080:a-1",
            owner="uid-a-1",
            ready=True,
            kubernetes="shop/node-1",
        ),
    )


@pytest.mark.parametrize(
    ("conditions", "ready"),
    [
        ([{"type": "Ready", "status": "True"}], True),
        ([{"type": "Ready", "status": "False"}], False),
        ([{"type": "Ready", "status": "Unknown"}], False),
        ([{"type": "ContainersReady", "status": "True"}], False),
        ([], False),
    ],
)
def test_readiness_comes_from_the_pods_conditions(pod, conditions, ready):
    (entry,) = compute_desired_state(pod(status__conditions=conditions), "").entries
    assert entry.ready is ready


def test_each_named_port_becomes_an_instance(pod):
    made = annotated(pod, {"rollbook.io/port": "http=8080,grpc=9090", "metadata.rollbook.io/v": "1"})
    http, grpc = compute_desired_state(made, "").entries
    assert (http.port, http.metadata) == (8080, {"v": "1", "port-name": "http"})
    assert (grpc.port, grpc.metadata) == (9090, {"v": "1", "port-name": "grpc"})
    assert http.service == grpc.service == "orders"


def test_only_ports_registered_by_the_sidecar_require_heartbeats(pod):
    made = annotated(pod, {"rollbook.io/port": "http=8080,grpc=9090"})
    made["spec"]["initContainers"] = sidecar("http=8080")
    assert {e.port: e.beats_required for e in compute_desired_state(made, "").entries} == {
        8080: True,
        9090: False,
    }


def test_sidecar_without_a_service_sends_no_heartbeats(pod):
    made = pod(spec__initContainers=sidecar(service=""))
    assert sidecar_ports(made) == frozenset()
    assert [e.beats_required for e in compute_desired_state(made, "").entries] == [False]


def test_first_ipv4_address_is_registered(pod):
    ips = [{"ip": "fd00::1"}, {"ip": "10.1.0.9"}]
    made = pod(status__podIP="fd00::1", status__podIPs=ips)
    assert compute_desired_state(made, "").entries[0].ip == "10.1.0.9"
    assert compute_desired_state(made, "").ips == ("fd00::1", "10.1.0.9")
    alone = pod(status__podIP="fd00::1", status__podIPs=ips[:1])
    assert compute_desired_state(alone, "").entries[0].ip == "fd00::1"


def test_primary_address_is_registered_with_a_sidecar(pod):
    ips = [{"ip": "fd00::1"}, {"ip": "10.1.0.9"}]
    made = pod(status__podIPs=ips, spec__initContainers=sidecar())
    assert compute_desired_state(made, "").entries[0].ip == "fd00::1"


def test_first_matching_preferred_network_selects_the_address(pod):
    ips = [{"ip": "10.1.0.9"}, {"ip": "192.168.0.4"}, {"ip": "fd00::1"}]
    made = annotated(
        pod, {"rollbook.io/preferred-networks": "172.16.0.0/12,fd00::/8,10.0.0.0/8"}, status__podIPs=ips
    )
    assert compute_desired_state(made, "").entries[0].ip == "fd00::1"
    made["metadata"]["annotations"]["rollbook.io/preferred-networks"] = "172.16.0.0/12"
    wanted = compute_desired_state(made, "")
    assert (wanted.reason, wanted.entries) == ("bad_annotation", ())
    assert "one of the pod's addresses (10.1.0.9, 192.168.0.4, fd00::1)" in str(wanted.problems[0])


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"status__podIPs": [], "status__podIP": ""}, "no_address"),
        ({"status": {"phase": "Pending"}}, "no_address"),
        ({"spec__nodeName": ""}, "no_address"),
    ],
)
def test_pod_without_address_has_no_entries(pod, change, reason):
    wanted = compute_desired_state(pod(**change), "")
    assert (wanted.state, wanted.reason, wanted.entries) == (PodState.ACTIVE, reason, ())


def test_pod_without_register_annotation_has_no_entries(pod):
    for annotations in ({}, {"rollbook.io/register": "false"}):
        wanted = compute_desired_state(pod(annotations=annotations), "")
        assert (wanted.reason, wanted.entries) == ("not_asked_for", ())
    assert not compute_desired_state(pod(annotations={}), "").uses_rollbook


def test_terminating_pod_is_terminating_despite_invalid_annotations(pod):
    made = annotated(pod, {"rollbook.io/weight": "bad"}, metadata__deletionTimestamp="now")
    wanted = compute_desired_state(made, "")
    assert (wanted.state, wanted.reason, wanted.entries) == (PodState.TERMINATING, "terminating", ())


@pytest.mark.parametrize("phase", ["Succeeded", "Failed"])
def test_finished_pod_is_gone_while_its_object_exists(pod, phase):
    wanted = compute_desired_state(pod(status__phase=phase, metadata__deletionTimestamp="now"), "")
    assert (wanted.state, wanted.reason, wanted.ips) == (PodState.GONE, "finished", ("10.1.0.1",))


def test_finished_pod_is_ignored_if_it_does_not_register(pod):
    wanted = compute_desired_state(
        pod(annotations={"rollbook.io/inject": "true"}, status__phase="Failed"), ""
    )
    assert wanted.state is PodState.ACTIVE


def test_host_network_address_is_registered_but_not_fenced(pod):
    wanted = compute_desired_state(pod(spec__hostNetwork=True), "")
    assert wanted.entries[0].ip == "10.1.0.1"
    assert wanted.ips == ()


def test_invalid_annotation_leaves_no_entries(pod):
    wanted = compute_desired_state(annotated(pod, {"rollbook.io/weight": "x"}, labels={}), "")
    assert wanted.entries == ()
    assert [p.annotation for p in wanted.problems] == ["rollbook.io/weight"]


def test_oversized_combined_metadata_is_attributed_to_its_annotations(pod):
    made = annotated(pod, {"metadata.rollbook.io/k": "v" * 32_766, "rollbook.io/port": "http=80"})
    (problem,) = compute_desired_state(made, "").problems
    assert (
        str(problem)
        == "invalid annotations metadata.rollbook.io/* (32780 bytes): must be at most 32768 bytes"
    )


def test_instance_id_template_is_expanded_and_truncated(pod):
    made = annotated(pod, {"rollbook.io/instance-id": "{namespace}/{service}/{port}/{pod}/{host}/{node}"})
    assert (
        compute_desired_state(made, "").entries[0].instance_id
        == "public/orders/8080/orders-1/orders-1/node-1"
    )
    assert len(compute_desired_state(pod("p" * 253, uid="u"), "").entries[0].instance_id) == 256


def test_region_metadata_can_be_overridden_by_an_annotation(pod):
    assert compute_desired_state(pod(), "eu-1a", "eu-1").entries[0].metadata["region"] == "eu-1"
    own = annotated(pod, {"metadata.rollbook.io/region": "mine"})
    assert compute_desired_state(own, "eu-1a", "eu-1").entries[0].metadata["region"] == "mine"


def test_zone_becomes_a_valid_cluster_name():
    assert cluster_from_zone("eu_west.1a") == "eu-west-1a"
    assert cluster_from_zone("") == "DEFAULT"
    assert len(cluster_from_zone("z" * 100)) == 64


def entry(port, **more):
    return Entry(service="orders", ip="10.1.0.1", port=port, owner="u", **more)


def test_diff_has_missing_changed_and_surplus_entries():
    a, b, b2, c = entry(1), entry(2), entry(2, weight=5.0), entry(3)
    result = diff_entries([a, b2, c], {a.ref: a, b.ref: b, entry(4).ref: entry(4)})
    assert (result.missing, result.changed, result.surplus) == ((c,), (b2,), (entry(4).ref,))
    assert result.upserts == (c, b2)
    assert not diff_entries([a], {a.ref: a})
    assert diff_entries([], {a.ref: a}).surplus == (a.ref,)


def test_changed_cluster_is_a_new_entry():
    before, after = entry(1, cluster="a"), entry(1, cluster="b")
    result = diff_entries([after], {before.ref: before})
    assert (result.upserts, result.surplus) == ((after,), (before.ref,))


PROBE = {"tcpSocket": {"port": 80}}


def pod_with(*containers):
    return {"spec": {"containers": list(containers)}}


@pytest.mark.parametrize(
    ("pod", "probed"),
    [
        (pod_with({"ports": [{"containerPort": 80}], "readinessProbe": PROBE}), True),
        (pod_with({"ports": [{"containerPort": 80}]}), False),
        (pod_with({"ports": [{"containerPort": 80}]}, {"readinessProbe": PROBE}), False),
        (pod_with({"readinessProbe": PROBE}), True),
        (pod_with({}), False),
    ],
    ids=["its own", "none", "another container's", "nobody declares the port", "nothing at all"],
)
def test_readiness_probe_is_taken_from_the_container_that_declares_the_port(pod, probed):
    assert has_readiness_probe(pod, 80) is probed
