"""The annotations that make a pod an xDS client or name its gRPC port."""

import dataclasses
import json

import pytest
from tests.support.kubernetes.injected_pods import SETTINGS, apply, env_of, make_unscheduled_pod, sidecar_of

from rollbook_operator.core.desired_state import compute_desired_state
from rollbook_operator.webhook.core.injection import inject_sidecar

XDS = {"rollbook.io/xds": "true"}
REGISTERED = {"rollbook.io/register": "true", "rollbook.io/service": "orders", "rollbook.io/port": "8080"}
PORTS = [
    {"name": "http", "containerPort": 8080},
    {"name": "grpc", "containerPort": 9090},
    {"name": "dns", "containerPort": 53, "protocol": "UDP"},
]


def admit(made, settings=SETTINGS):
    result = inject_sidecar(made, settings, "s")
    return apply(made, result.patch), result.warnings


def xds_servers(container):
    """Return the server address in each bootstrap configuration that a container has."""
    found = [e["value"] for e in container.get("env", []) if e["name"] == "GRPC_XDS_BOOTSTRAP_CONFIG"]
    return [json.loads(text)["xds_servers"][0]["server_uri"] for text in found]


def test_xds_client_gets_a_sidecar_that_registers_nothing(pod):
    containers = [{"name": "app", "env": [{"name": "A", "value": "1"}]}, {"name": "worker"}]
    made = make_unscheduled_pod(
        pod, annotations=XDS, spec__containers=containers, spec__initContainers=[{"name": "init"}]
    )
    injected, warnings = admit(made)
    assert warnings == []
    assert env_of(injected)["ROLLBOOK_XDS_PORT"] == "8851"
    assert "ROLLBOOK_SERVICE" not in env_of(injected)
    sidecar, init = injected["spec"]["initContainers"]
    app, worker = injected["spec"]["containers"]
    assert xds_servers(sidecar) == []
    assert xds_servers(init) == xds_servers(app) == xds_servers(worker) == ["127.0.0.1:8851"]
    assert app["env"][0] == {"name": "A", "value": "1"}
    assert "lifecycle" not in app
    assert compute_desired_state(pod(annotations=XDS, spec=injected["spec"]), "").entries == ()


@pytest.mark.parametrize("more", [{}, {"rollbook.io/xds": "false"}, {"rollbook.io/grpc-port": "9090"}])
def test_xds_is_off_by_default(pod, more):
    injected, _ = admit(make_unscheduled_pod(pod, annotations=REGISTERED | more))
    assert "ROLLBOOK_XDS_PORT" not in env_of(injected)
    assert "env" not in injected["spec"]["containers"][0]


def test_port_avoids_the_ports_that_the_pod_uses(pod):
    annotations = XDS | REGISTERED | {"rollbook.io/port": "8852", "rollbook.io/grpc-port": "8853"}
    containers = [{"name": "app", "ports": [{"containerPort": 8851}]}]
    injected, warnings = admit(
        make_unscheduled_pod(pod, annotations=annotations, spec__containers=containers)
    )
    assert (env_of(injected)["ROLLBOOK_XDS_PORT"], warnings) == ("8854", [])
    assert xds_servers(injected["spec"]["containers"][0]) == ["127.0.0.1:8854"]


def test_reinvocation_keeps_the_port_and_covers_new_containers(pod):
    once, _ = admit(make_unscheduled_pod(pod, annotations=XDS))
    assert admit(once) == (once, [])
    once["spec"]["containers"].append({"name": "late", "ports": [{"containerPort": 8851}]})
    twice, warnings = admit(once)
    assert [xds_servers(container) for container in twice["spec"]["containers"]] == [["127.0.0.1:8851"]] * 2
    (warning,) = warnings
    assert "port 8851, which is reserved for the sidecar" in warning


@pytest.mark.parametrize("name", ["GRPC_XDS_BOOTSTRAP", "GRPC_XDS_BOOTSTRAP_CONFIG"])
def test_container_keeps_its_own_bootstrap(pod, name):
    own = {
        "name": "app",
        "env": [{"name": name, "valueFrom": {"configMapKeyRef": {"name": "a", "key": "b"}}}],
    }
    injected, (warning,) = admit(
        make_unscheduled_pod(pod, annotations=XDS, spec__containers=[own, {"name": "other"}])
    )
    assert injected["spec"]["containers"][0] == own
    assert xds_servers(injected["spec"]["containers"][1]) == ["127.0.0.1:8851"]
    assert f"container app sets {name}," in warning


@pytest.mark.parametrize(
    ("more", "limit", "volume"),
    [
        ({}, "264Mi", None),
        ({"rollbook.io/sidecar-resources": "limits.memory=100Mi"}, "100Mi", None),
        ({"rollbook.io/configs": "a"}, "264Mi", "112Mi"),
        ({"rollbook.io/configs": ",".join("abcdefghijklm")}, "274Mi", "47Mi"),
    ],
)
def test_memory_limit_covers_xds_unless_the_pod_sets_one(pod, more, limit, volume):
    settings = dataclasses.replace(SETTINGS, resources={"limits": {"memory": "256Mi"}})
    injected, _ = admit(make_unscheduled_pod(pod, annotations=XDS | more), settings)
    assert sidecar_of(injected)["resources"]["limits"]["memory"] == limit
    sizes = {v["name"]: v.get("emptyDir", {}).get("sizeLimit") for v in injected["spec"]["volumes"]}
    assert sizes.get("rollbook-configs") == volume


def test_pod_without_a_sidecar_gets_an_explanation_instead_of_a_bootstrap(pod):
    declined, warnings = admit(make_unscheduled_pod(pod, annotations=XDS | {"rollbook.io/inject": "false"}))
    assert warnings == ["rollbook.io/xds has no effect without a sidecar; see rollbook.io/inject"]
    on_host, _ = admit(make_unscheduled_pod(pod, annotations=XDS, spec__hostNetwork=True))
    assert "host network" in on_host["metadata"]["annotations"]["status.rollbook.io/no-sidecar"]
    assert [xds_servers(each["spec"]["containers"][0]) for each in (declined, on_host)] == [[], []]


@pytest.mark.parametrize("text", ["grpc", "9090", " grpc ", "09090"])
def test_sidecar_and_operator_register_the_same_grpc_port(pod, text):
    fields = {
        "annotations": REGISTERED | {"rollbook.io/grpc-port": text},
        "spec__containers": [{"name": "app", "ports": PORTS}],
    }
    (entry,) = compute_desired_state(pod(**fields), "").entries
    assert (entry.port, entry.metadata) == (8080, {"grpc-port": "9090"})
    assert (
        json.loads(env_of(admit(make_unscheduled_pod(pod, **fields))[0])["ROLLBOOK_METADATA"])
        == entry.metadata
    )


@pytest.mark.parametrize("text", ["", "0", "65536", "-1", "9" * 12, "dns", "GRPC", "grpc=9090", "٩٠"])
def test_invalid_grpc_port_lists_the_declared_names(pod, text):
    annotations = REGISTERED | {"rollbook.io/grpc-port": text}
    made = make_unscheduled_pod(
        pod, annotations=annotations, spec__containers=[{"name": "app", "ports": PORTS}]
    )
    denial = inject_sidecar(made, SETTINGS, "s").denial
    assert denial.startswith("invalid annotation rollbook.io/grpc-port ")
    assert denial.endswith("or the name of a TCP container port (declared port names: grpc, http)")


def test_invalid_xds_value_is_reported(pod):
    made = make_unscheduled_pod(pod, annotations={"rollbook.io/xds": "8851"})
    denial = inject_sidecar(made, SETTINGS, "s").denial
    assert denial == 'invalid annotation rollbook.io/xds \'8851\': must be "true" or "false"'
