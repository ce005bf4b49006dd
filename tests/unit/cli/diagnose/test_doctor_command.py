"""Tests for ``rollbook doctor`` against healthy and faulty servers."""

import asyncio
import base64
import json
import logging
import time
from unittest.mock import Mock

import jwt
import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from click.testing import CliRunner
from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port
from tests.support.timeouts import TIMEOUT

from rollbook import __version__
from rollbook.net.websocket import WebSocketError
from rollbook_bridge.settings import BridgeSettings
from rollbook_bridge.status import BridgeStatus
from rollbook_cli.commands import main
from rollbook_cli.diagnose.doctor.command import compare_versions
from rollbook_cli.diagnose.doctor.registry.checks import _check_clock
from rollbook_cli.diagnose.doctor.registry.ports import check_sessions
from rollbook_cli.diagnose.doctor.server import Server
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("capture_logs")]


async def doctor(*arguments):
    """Return the exit code and the findings, keyed by their subject up to the first comma."""
    result = await asyncio.to_thread(CliRunner().invoke, main, ["doctor", "-o", "json", *arguments])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result.exit_code, {f["subject"].split(",")[0]: f for f in json.loads(result.stdout)}


async def test_healthy_registry_passes_all_checks(start):
    registry = await start(nacos_grpc=True, grpc_port=free_port())
    ports = (
        "--session-port",
        str(registry.server.session_port),
        "--grpc-port",
        str(registry.server.settings.grpc_port),
    )
    async with asyncio.timeout(TIMEOUT):
        while not registry.server.grpc_port:
            await asyncio.sleep(0.05)
    status, found = await doctor("--at", registry.url, "--register", *ports)
    assert found.pop("backups")["detail"] == "no backups are scheduled"
    found = {subject: f for subject, f in found.items() if f["level"] != "open"}
    assert {f["level"] for f in found.values()} == {"ok"}, found
    assert status == 0
    assert {
        "clock",
        "store",
        "identity",
        "rejected clients",
        "services",
        "overrides",
        "sessions",
        "Nacos gRPC",
        "UDP",
        "versions",
        registry.url,
    } == found.keys()


async def test_closed_ports_are_reported_with_advice(registry, caplog):
    caplog.set_level("WARNING", "rollbook.client")
    status, found = await doctor(
        "--at", registry.url, "--session-port", str(free_port()), "--grpc-port", str(free_port())
    )
    assert status == 1
    assert (found["sessions"]["level"], found["sessions"]["detail"]) == ("error", "connection refused")
    assert found["Nacos gRPC"]["level"] == "warning"
    status, found = await doctor("--at", f"127.0.0.1:{free_port()}")
    assert status == 1
    assert "Check that the server is running" in next(iter(found.values()))["advice"]


async def test_a_session_that_needs_credentials_is_not_blamed_on_the_port(monkeypatch, caplog):
    def fail_to_connect(_server):
        try:
            Mock(side_effect=WebSocketError("answered 401 Unauthorized", status=401))()
        except WebSocketError as error:
            logging.getLogger("rollbook.client").warning("cannot connect", extra={"is_connect_failure": True})
            raise TimeoutError from error

    caplog.set_level("WARNING", "rollbook.client")
    server = Server("127.0.0.1", Mock(), "", tls=True, session_port=None, grpc_port=None)
    monkeypatch.setattr("rollbook_cli.diagnose.doctor.registry.ports._make_client", fail_to_connect)
    assert (await check_sessions(server)).advice.startswith("Provide credentials")


async def test_certificates_and_tokens_are_checked(start, tmp_path):
    authority = Authority(tmp_path)
    registry = await start(**authority.settings())
    at = (
        "--at",
        f"https://127.0.0.1:{registry.server.http_port}",
        "--session-port",
        str(registry.server.session_port),
        "--grpc-port",
        str(free_port()),
    )
    ca_option = "--registry-ca", str(authority.file)
    status, found = await doctor(*at)
    assert (status, "--registry-ca" in next(iter(found.values()))["advice"]) == (1, True)
    status, found = await doctor(*at, *ca_option)
    assert (status, found["sessions"]["level"]) == (0, "ok")
    assert "cannot detect Python clients" in found["rejected clients"]["detail"]
    assert (found["certificate"]["level"], "expires in 10 days" in found["certificate"]["detail"]) == (
        "warning",
        True,
    )
    token = tmp_path / "token"
    token.write_text(jwt.encode({"exp": int(time.time()) - 60}, jwt.Key.load("k" * 32, "HS256")))
    status, found = await doctor(*at, *ca_option, "--token-file", str(token))
    assert (status, "expired" in found["token"]["detail"]) == (1, True)


@pytest.mark.parametrize(
    ("remote", "level"), [(100, "ok"), (99, "ok"), (104, "ok"), (110, "warning"), (90, "warning")]
)
def test_small_clock_skew_is_tolerated(remote, level):
    assert _check_clock(remote, 100.2, 100.4).level == level


def workload(component, *, ready=1, version=__version__):
    labels = {"app.kubernetes.io/component": component, "app.kubernetes.io/version": version}
    return {
        "metadata": {"name": f"rollbook-{component}", "namespace": "rollbook", "labels": labels},
        "spec": {
            "replicas": 1,
            "template": {
                "spec": {
                    "serviceAccountName": "rollbook-operator",
                    "containers": [{"args": ["--sidecar-image=rollbook:2"]}],
                }
            },
        },
        "status": {"readyReplicas": ready},
    }


@pytest.fixture
async def cluster(tmp_path):
    """Run a fake API server, and yield its objects and the arguments that point ``doctor`` at it."""
    objects = {"deployments": [], "statefulsets": [], "mutatingwebhookconfigurations": [], "denied": []}
    objects["pods"] = []

    async def list_objects(request):
        if objects.get("disconnects"):
            request.transport.close()
        assert request.query["labelSelector"] == "app.kubernetes.io/part-of=rollbook"
        return web.json_response({"metadata": {}, "items": objects[request.match_info["kind"]]})

    async def review(request):
        wanted = (await request.json())["spec"]
        assert wanted["user"] == "system:serviceaccount:rollbook:rollbook-operator"
        allowed = wanted["resourceAttributes"]["resource"] not in objects["denied"]
        return web.json_response({"status": {"allowed": allowed}})

    async def list_pods(request):
        assert request.query.get("labelSelector") in {"rollbook.io/managed=true", None}
        unmanaged = [] if "labelSelector" in request.query else objects.get("unmanaged pods", [])
        return web.json_response({"metadata": {}, "items": objects["pods"] + unmanaged})

    async def list_bridge_pods(request):
        assert request.query["labelSelector"] == "app=bridge"
        return web.json_response({"metadata": {}, "items": objects["bridge pods"]})

    async def proxy_status(request):
        report = objects["reports"].get(request.match_info["pod"])
        return web.json_response(
            report or {"message": "pods/proxy is forbidden"}, status=200 if report else 403
        )

    app = web.Application()
    app.router.add_get("/api/v1/pods", list_pods)
    app.router.add_get("/api/v1/namespaces/rollbook/pods", list_bridge_pods)
    app.router.add_get("/api/v1/namespaces/rollbook/pods/{pod}:8080/proxy/status", proxy_status)
    app.router.add_get("/apis/{group}/v1/{kind}", list_objects)
    app.router.add_post("/apis/authorization.k8s.io/v1/subjectaccessreviews", review)
    async with TestServer(app) as server:
        kubeconfig = {
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": {"server": str(server.make_url("")).rstrip("/")}}],
            "users": [{"name": "u", "user": {"token": "t"}}],
        }
        file = tmp_path / "kubeconfig"
        file.write_text(json.dumps(kubeconfig))
        yield objects, ("--cluster", "--kubeconfig", str(file))


async def test_cluster_option_checks_workloads_webhooks_and_permissions(registry, cluster):
    objects, arguments = cluster
    at = "--at", registry.url, "--session-port", str(registry.server.session_port)
    at += "--grpc-port", str(free_port())
    status, found = await doctor(*at, *arguments)
    assert (status, found["workloads"]["level"]) == (1, "error")
    webhook = {"name": "inject.rollbook.io", "clientConfig": {"caBundle": "Q0E="}}
    objects["deployments"] = [workload("operator"), workload("webhook")]
    objects["mutatingwebhookconfigurations"] = [{"metadata": {"name": "w"}, "webhooks": [webhook]}]
    status, found = await doctor(*at, *arguments)
    assert (status, found["webhook w"]["level"]) == (0, "ok")
    objects["deployments"][0]["spec"]["replicas"] = 0
    status, found = await doctor(*at, *arguments)
    assert (status, found["rollbook/rollbook-operator"]["detail"]) == (1, "scaled to zero")
    objects["deployments"][1] = workload("webhook", ready=0, version="0.0.9")
    objects["denied"] = ["nodes"]
    status, found = await doctor(*at, *arguments)
    assert status == 1
    assert "sidecars are not being injected" in found["webhook w"]["detail"]
    assert "list nodes" in found["permissions of rollbook/rollbook-operator"]["detail"]
    assert "rollbook/rollbook-webhook is running 0.0.9" in found["versions"]["detail"]
    del webhook["clientConfig"]["caBundle"]
    assert "CA bundle" in (await doctor(*at, *arguments))[1]["webhook w"]["detail"]


async def test_each_running_bridge_pod_is_checked(registry, cluster):
    objects, arguments = cluster
    objects["deployments"] = [bridge := workload("bridge")]
    bridge["spec"]["selector"] = {"matchLabels": {"app": "bridge"}}
    objects["bridge pods"] = [
        {
            "metadata": {"name": name, "namespace": "rollbook"},
            "spec": {"containers": [{"ports": [{"containerPort": 8080}]}]},
            "status": {"phase": phase},
        }
        for name, phase in (("a", "Running"), ("b", "Running"), ("c", "Pending"))
    ]
    state = BridgeStatus()
    state.is_ready = True
    state.set_connected("remote", "connection refused")
    settings = BridgeSettings(registry=("rollbook.invalid",), remote=("nacos.invalid",), name="east")
    objects["reports"] = {"a": msgspec.to_builtins(state.build_report(settings, warnings=[]))}
    at = "--at", registry.url, "--session-port", str(registry.server.session_port)
    status, found = await doctor(*at, "--grpc-port", str(free_port()), *arguments)
    assert status == 1
    assert "connection refused" in found["rollbook/a"]["detail"]
    assert "port-forward b 8080" in found["rollbook/b"]["advice"]
    assert "rollbook/c" not in found


async def test_a_dropped_connection_to_kubernetes_is_reported_without_a_traceback(cluster):
    objects, arguments = cluster
    objects["disconnects"] = True
    command = ["doctor", "--at", f"127.0.0.1:{free_port()}", *arguments]
    result = await asyncio.to_thread(CliRunner().invoke, main, command, catch_exceptions=False)
    assert result.exit_code != 0
    assert "cannot connect to Kubernetes: Server disconnected" in result.output


async def test_expiring_webhook_certificates_and_old_sidecars_are_found(cluster, tmp_path):
    def sidecar(name, image):
        container = {"name": "rollbook-sidecar", "image": image}
        return {"metadata": {"namespace": "shop", "name": name}, "spec": {"initContainers": [container]}}

    objects, arguments = cluster
    authority = base64.b64encode(Authority(tmp_path).issue()[0].read_bytes()).decode()
    webhook = {"name": "inject.rollbook.io", "clientConfig": {"caBundle": authority}}
    objects["deployments"] = [workload("webhook")]
    objects["mutatingwebhookconfigurations"] = [{"metadata": {"name": "w"}, "webhooks": [webhook]}]
    objects["pods"] = [sidecar("a", "rollbook:2"), sidecar("b", "rollbook:1")]
    _, found = await doctor("--at", f"127.0.0.1:{free_port()}", *arguments)
    certificate = found["certificate of webhook w"]
    assert (certificate["level"], certificate["detail"]) == ("warning", "expires in 9 days")
    assert found["sidecars"]["detail"] == "1 pod running rollbook:2, 1 pod running rollbook:1"
    assert found["sidecars"]["level"] == "ok"
    assert found["sidecars"]["advice"].endswith("shop/b")


async def test_pods_with_missing_configuration_files_are_reported(cluster):
    objects, arguments = cluster
    objects["deployments"] = [workload("operator")]
    command = "--at", f"127.0.0.1:{free_port()}", *arguments
    assert (await doctor(*command))[1]["configuration files"]["level"] == "ok"
    metadata = {"namespace": "shop", "name": "a", "annotations": {"rollbook.io/configs": "app.yaml"}}
    objects["unmanaged pods"] = [{"metadata": metadata, "spec": {"containers": [{"name": "app"}]}}]
    finding = (await doctor(*command))[1]["configuration files"]
    assert finding["level"] == "warning"
    assert finding["detail"] == "missing in 1 pod: shop/a (no sidecar delivers the files)"


async def test_versions_of_a_sidecar_and_its_registry_are_compared(registry):
    sidecar = Sidecar(
        SidecarSettings(registry=(registry.url.removeprefix("http://"),), lookup_port=0, hooks_port=0)
    )
    async with sidecar.running():
        _, found = await doctor("--at", f"127.0.0.1:{sidecar.lookup_port}")
    assert found["versions"]["detail"] == f"all components are running {__version__}"
    versions = {"the registry": "0.10.1", "the sidecar": "0.9.2", "the CLI": "0.10.1"}
    assert (
        compare_versions(versions).detail == "the newest version is 0.10.1, but the sidecar is running 0.9.2"
    )
