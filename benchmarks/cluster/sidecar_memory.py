"""The memory that Kubernetes charges a pod for its sidecar, after the pod has used 100 services.

A sidecar's resident set includes Python and its libraries, which all sidecars on a node share. This benchmark
instead reads each container's cgroup through the kubelet. The working set is what ``kubectl top`` shows and
what the kubelet compares with the request when it evicts pods. Anonymous memory is the part of the working
set that is neither kernel memory nor files.

To set up a cluster, run ``make cluster`` and then ``eval "$(python -m clusters env)"``.
"""

import asyncio
import json
from datetime import UTC, datetime
from typing import Final

from benchmarks.cluster.installed_chart import (
    Json,
    find_installed_image,
    make_container,
    random_namespace,
    run_kubectl,
)
from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, Row, Spread
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER

PODS_PER_SETUP: Final = 3
SERVICES: Final = 100
SERVICES_PER_PROVIDER: Final = 25
PORTS: Final = (8080, 8081, 8082)
TIMEOUT: Final = 240

SETUPS: Final = {
    "plain": ({}, "http://127.0.0.1:8849/services/%s/pick"),
    "relay": (
        {"rollbook.io/nacos-client": "other", "rollbook.io/readiness-gate": "false"},
        "http://127.0.0.1:8848/nacos/v1/ns/instance/list?serviceName=%s",
    ),
    "proxy": ({}, "http://127.0.0.1:8849/proxy/%s/"),
}
"""The additional annotations of each kind of caller, and the URL that it requests for every service."""

APPLICATION: Final = """
import http.server, socket, sys, threading, time, urllib.request

class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

ports, *urls = sys.argv[1:]
while urls:
    try:
        urllib.request.urlopen(urls[-1], timeout=10).read()
        urls.pop()
    except OSError as error:
        print(urls[-1], error, flush=True)
        time.sleep(1)
for port in ports.split(","):
    server = http.server.ThreadingHTTPServer(("", int(port)), Handler)
    threading.Thread(target=server.serve_forever).start()
"""
"""Requests each URL until it succeeds, and only then opens its ports, which makes the pod ready."""


def _make_pod(name: str, image: str, annotations: dict[str, str], urls: list[str]) -> Json:
    container = make_container(image, "python", "-c", APPLICATION, ",".join(map(str, PORTS)), *urls)
    container["readinessProbe"] = {"tcpSocket": {"port": PORTS[-1]}, "periodSeconds": 2}
    registration = {"rollbook.io/register": "true", "rollbook.io/port": str(PORTS[0])}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "annotations": registration | annotations},
        "spec": {"enableServiceLinks": False, "terminationGracePeriodSeconds": 5, "containers": [container]},
    }


def _make_providers(image: str, services: list[str]) -> list[Json]:
    pods = []
    for start in range(0, SERVICES, SERVICES_PER_PROVIDER):
        main, *extras = services[start : start + SERVICES_PER_PROVIDER]
        annotations = {f"services.rollbook.io/{name}": "" for name in extras}
        annotations["rollbook.io/service"] = main
        annotations["rollbook.io/port"] = ",".join(f"port-{port}={port}" for port in PORTS)
        pods.append(_make_pod(f"provider-{start}", image, annotations, []))
    return pods


async def _start_pods(namespace: str, pods: list[Json]) -> None:
    manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": pods})
    await run_kubectl("-n", namespace, "create", "-f", "-", stdin=manifest)
    await run_kubectl(
        "-n", namespace, "wait", "--for=condition=Ready", "pods", "--all", f"--timeout={TIMEOUT}s"
    )


async def _read_sidecar_memory(namespace: str) -> dict[str, Json]:
    """Return the memory statistics of each pod's sidecar, waiting until the kubelet has refreshed them."""
    started = datetime.now(UTC)
    pods = json.loads(await run_kubectl("-n", namespace, "get", "pods", "-o", "json"))["items"]
    found: dict[str, Json] = {}
    async with asyncio.timeout(TIMEOUT):
        while len(found) < len(pods):
            await asyncio.sleep(2)
            for node in {pod["spec"]["nodeName"] for pod in pods}:
                summary = await run_kubectl("get", "--raw", f"/api/v1/nodes/{node}/proxy/stats/summary")
                found |= {
                    pod["podRef"]["name"]: container["memory"]
                    for pod in json.loads(summary)["pods"]
                    if pod["podRef"]["namespace"] == namespace
                    for container in pod["containers"]
                    if container["name"] == SIDECAR_CONTAINER
                    and datetime.fromisoformat(container["memory"]["time"]) > started
                }
    return found


async def run(_: Options) -> Result:
    image = await find_installed_image()
    async with random_namespace() as namespace:
        services = [f"{namespace}-{number}" for number in range(SERVICES)]
        await _start_pods(namespace, _make_providers(image, services))
        callers = [
            _make_pod(
                f"{setup}-{number}",
                image,
                {"rollbook.io/service": f"{namespace}-{setup}", **annotations},
                [url % service for service in services],
            )
            for setup, (annotations, url) in SETUPS.items()
            for number in range(PODS_PER_SETUP)
        ]
        await _start_pods(namespace, callers)
        memory = await _read_sidecar_memory(namespace)
    rows = []
    for setup in SETUPS:
        for quantity, field in (("working set", "workingSetBytes"), ("anonymous memory", "rssBytes")):
            values = tuple(memory[f"{setup}-{number}"][field] / 2**20 for number in range(PODS_PER_SETUP))
            rows.append(Row(name=f"{setup}: {quantity}", unit="MiB", ours=Spread(values), limit=None))
    return Result(
        rows=rows,
        limit="none",
        notes=[
            f"{PODS_PER_SETUP} registered pods for each setup, among {len(memory)} pods with a sidecar",
            f"each pod has requested {SERVICES} services with {len(PORTS)} instances each",
        ],
        steady=True,
    )
