"""Tests for the order in which the sidecar, a mesh proxy, and the other init containers start."""

import http.server
import subprocess
import sys
import threading

import pytest
from tests.support.kubernetes.injected_pods import SETTINGS, apply, make_unscheduled_pod

from rollbook_common.kubernetes.config_mounts import find_missing_configs
from rollbook_operator.core.pod_annotations import parse_annotations
from rollbook_operator.webhook.core.injection import inject_sidecar
from rollbook_operator.webhook.core.startup_order import make_loopback_probe

SIDECAR = "rollbook-sidecar"
CONFIGS = {"rollbook.io/configs": "app.yaml"}
REGISTER = {"rollbook.io/register": "true"}
ALIAS = [{"ip": "127.0.0.1", "hostnames": ["rollbook.rollbook.svc"]}]
APP = {"name": "app", "ports": [{"containerPort": 8080}]}
MIGRATE = {"name": "migrate"}
READS = {"args": ["--config=/etc/rollbook/configs/app.yaml"]}


def native(name, **more):
    return {"name": name, "restartPolicy": "Always", **more}


ISTIO = native("istio-proxy", ports=[{"containerPort": 15090}], securityContext={"runAsUser": 1337})
LINKERD = native("linkerd-proxy", ports=[{"containerPort": 4143}], securityContext={"runAsUser": 2102})
MESHES = {
    "istio": [{"name": "istio-init"}, ISTIO],
    "istio with CNI": [{"name": "istio-validation", "securityContext": {"runAsUser": 1337}}, ISTIO],
    "linkerd": [{"name": "linkerd-init"}, LINKERD],
    "linkerd with CNI": [{"name": "linkerd-network-validator"}, LINKERD],
    "another mesh": [
        {"name": "iptables", "securityContext": {"capabilities": {"add": ["NET_ADMIN"]}}},
        {"name": "certificate", "volumeMounts": [{"name": "scratch", "mountPath": "/tls"}]},
        native("acme-mesh", volumeMounts=[{"name": "scratch", "mountPath": "/tls"}]),
    ],
    "declared port": [native("tunnel", ports=[{"containerPort": 7848}])],
}


def make(pod, init, annotations=CONFIGS, containers=(APP,), **spec):
    spec |= {
        "initContainers": list(init),
        "containers": list(containers),
        "volumes": [{"name": "scratch", "emptyDir": {}}],
    }
    return make_unscheduled_pod(pod, annotations=annotations, **{f"spec__{k}": v for k, v in spec.items()})


def inject(made):
    """Return the patched pod and the warnings, after checking that another invocation changes nothing."""
    result = inject_sidecar(made, SETTINGS, "s3cret")
    injected = apply(made, result.patch)
    assert inject_sidecar(injected, SETTINGS, "other").patch == []
    return injected, result.warnings


def by_name(made, kind="initContainers"):
    return {container["name"]: container for container in made["spec"][kind]}


@pytest.mark.parametrize("mesh", MESHES.values(), ids=MESHES)
@pytest.mark.parametrize("appends", [False, True], ids=["prepends", "appends"])
@pytest.mark.parametrize("mesh_first", [False, True], ids=["mesh second", "mesh first"])
@pytest.mark.parametrize("configs", [CONFIGS, {}], ids=["files", "no files"])
def test_sidecar_starts_between_the_mesh_and_the_application(pod, mesh, appends, mesh_first, configs):
    made = make(pod, [MIGRATE, native("logs")], REGISTER | configs | {"rollbook.io/xds": "true"})
    if not mesh_first:
        made, _ = inject(made)
    own = made["spec"]["initContainers"]
    made["spec"]["initContainers"] = own + mesh if appends else mesh + own
    injected, warnings = inject(made)

    found = by_name(injected)
    assert list(found) == [*(container["name"] for container in mesh), SIDECAR, "migrate", "logs"]
    assert (warnings, find_missing_configs(injected)) == ([], "")
    assert [len(found[name].get("volumeMounts", [])) for name in ("migrate", "logs")] == [len(configs)] * 2
    assert [port.number for port in parse_annotations(injected).ports] == [8080]
    assert found[SIDECAR]["securityContext"]["runAsUser"] == 65532, "a proxy's user would bypass the mesh"
    assert "exec" in found[SIDECAR]["startupProbe"], "a mesh may reject the kubelet's requests"
    assert not any("lifecycle" in found[container["name"]] for container in mesh)


@pytest.mark.parametrize(
    ("init", "first"),
    [
        ([MIGRATE, native("a")], ["a"]),
        ([native("logs"), native("a", args=["TCP-LISTEN:7848,fork"])], ["a"]),
        ([native("logs", env=[{"name": "AT", "value": "rollbook:7848"}]), native("my-proxy")], ["my-proxy"]),
        ([native("logs", **READS), native("a")], ["a"]),
        (
            [native("logs", volumeMounts=[{"name": "rollbook-configs", "mountPath": "/c"}]), native("a")],
            ["a"],
        ),
        ([native("logs"), native("kuma-sidecar")], ["kuma-sidecar"]),
        ([native("a"), MIGRATE, native("b")], ["a", "b"]),
        ([native("a", **READS)], ["a"]),
        ([MIGRATE], []),
    ],
)
def test_a_host_alias_reveals_a_proxy_with_any_name(pod, init, first):
    injected, _ = inject(make(pod, init, hostAliases=ALIAS))
    others = [container["name"] for container in init if container["name"] not in first]
    assert list(by_name(injected)) == [*first, SIDECAR, *others]


@pytest.mark.parametrize(
    "aliases",
    [[], [{"ip": "10.0.0.1", "hostnames": ALIAS[0]["hostnames"]}], [{"ip": "::1", "hostnames": ["db"]}]],
)
def test_sidecar_starts_first_in_a_pod_without_a_mesh(pod, aliases):
    init = [{"name": "mesh-import"}, native("envoy"), native("oauth2-proxy"), native("mesh-viewer", **READS)]
    injected, warnings = inject(make(pod, init, hostAliases=aliases))
    assert list(by_name(injected)) == [SIDECAR, *(container["name"] for container in init)]
    assert warnings == []


def test_containers_that_ask_for_the_files_are_not_mistaken_for_the_mesh(pod):
    annotations = CONFIGS | {"rollbook.io/configs-containers": "mesh-import,mesh-viewer"}
    injected, _ = inject(make(pod, [{"name": "mesh-import"}, native("mesh-viewer"), ISTIO], annotations))
    assert list(by_name(injected)) == ["istio-proxy", SIDECAR, "mesh-import", "mesh-viewer"]


def test_a_proxy_that_asks_for_the_files_starts_first_with_a_warning(pod):
    annotations = CONFIGS | {"rollbook.io/configs-containers": "app,istio-proxy"}
    injected, (warning,) = inject(make(pod, [ISTIO], annotations))
    assert list(by_name(injected)) == ["istio-proxy", SIDECAR]
    assert "istio-proxy starts before the configuration files exist" in warning


def test_a_proxy_that_is_a_regular_container_waits_for_the_drain_and_is_not_signaled(pod):
    proxy = {"name": "linkerd-proxy", "ports": [{"containerPort": 4143}]}
    annotations = REGISTER | CONFIGS | {"rollbook.io/configs-reload": "signal:HUP"}
    injected, _ = inject(make(pod, [{"name": "linkerd-init"}], annotations, [proxy, APP]))
    assert list(by_name(injected)) == [SIDECAR, "linkerd-init"]
    proxy, app = injected["spec"]["containers"]
    assert proxy["lifecycle"]["preStop"]["httpGet"]["path"] == "/drain/wait"
    assert ("volumeMounts" in proxy, "volumeMounts" in app) == (False, True)
    assert find_missing_configs(injected) == ""


def test_a_regular_proxy_with_a_cni_plugin_needs_the_port_excluded(pod):
    init, containers = [{"name": "istio-validation"}], [APP, {"name": "istio-proxy"}]
    exclusion = "traffic.sidecar.istio.io/excludeOutboundPorts"
    _, (warning,) = inject(make(pod, init, CONFIGS, containers))
    assert warning.endswith(f"add 7848 to {exclusion}")
    assert inject(make(pod, init, CONFIGS | {exclusion: "7848"}, containers))[1] == []
    assert inject(make(pod, init, REGISTER, containers))[1] == []


@pytest.mark.slow
@pytest.mark.parametrize(("status", "code"), [(200, 0), (503, 1), (None, 1)])
def test_loopback_probe_passes_only_when_the_sidecar_has_started(status, code):
    class Hooks(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            if status:  # otherwise, the connection is closed without a response
                self.send_response(status if self.path == "/startup" else 404)
                self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Hooks) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        *options, program, target = make_loopback_probe()["exec"]["command"][1:]
        command = [sys.executable, *options, program.replace("8850", str(server.server_port)), target]
        result = subprocess.run(command, env={"ROLLBOOK_IP": "127.0.0.1"}, capture_output=True, check=False)
    assert (result.returncode, result.stderr) == (code, b"the sidecar is starting\n" if code else b"")
