"""Pods: from a change in Kubernetes to a subscriber's list, with 5,000 pods on 50 simulated nodes.

The limit for many pods at once is a bare kopf that watches the same pods. For single pods, this process acts
as the kubelet of a node without kwok, and the limit is the time of a plain watch in this process.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from typing import TYPE_CHECKING, Any, Final

from benchmarks.cluster import pod_setup
from benchmarks.cluster.kwok_nodes import make
from benchmarks.cluster.pod_setup import PODS, SPACE, Neighbour, following, template, until
from benchmarks.harness import machine
from benchmarks.harness.process import Sidecar
from benchmarks.harness.report import Result, Row, once
from rollbook_common.kubernetes.kubernetes_api import STRATEGIC_MERGE_PATCH

if TYPE_CHECKING:
    from benchmarks.cluster.pod_setup import Scene, Sightings
    from benchmarks.harness.comparison import Options
    from rollbook_common.kubernetes.kubernetes_api import KubeApi

COUNT: Final = int(os.environ.get("ROLLBOOK_BENCH_PODS", "5000"))
NODES: Final = tuple(f"{SPACE}-{n}" for n in range(50))
SERVICES: Final = tuple(f"service-{n}" for n in range(50))
SINGLE: Final = 200
REST: Final = 61.0
"""Seconds, in which the operator compares all pods once."""


def _pod(name: str, number: int, node: str) -> dict[str, Any]:
    pod = template(SERVICES[number % len(SERVICES)], nodeName=node)
    return {**pod, "metadata": {**pod["metadata"], "name": name}}


async def _single(scene: Scene, lists: Sightings, n: int) -> dict[str, float]:
    """Make a pod ready and delete it. Times are in milliseconds from the request."""
    kube, watch, name = scene.kube, scene.watch, f"single-{n}"
    await kube.request("POST", PODS, body=_pod(name, 0, SPACE))
    ip = f"10.99.{n // 250}.{n % 250 + 1}"
    ready = [{"type": kind, "status": "True"} for kind in ("ContainersReady", "Ready")]
    status = {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}], "hostIP": "192.0.2.1"}
    body = {"status": {**status, "conditions": ready}}
    began = time.monotonic()
    await kube.request("PATCH", f"{PODS}/{name}/status", body=body, content_type=STRATEGIC_MERGE_PATCH)
    await until(lambda: name in lists.come and name in watch.come, f"{name} is listed", 30)
    took = {"in": lists.come[name] - began, "in, bare": watch.come[name] - began}
    began = time.monotonic()
    await kube.request("DELETE", f"{PODS}/{name}", params={"gracePeriodSeconds": "30"})
    await until(lambda: name in lists.gone and name in watch.gone, f"{name} is out", 30)
    took |= {"out": lists.gone[name] - began, "out, bare": watch.gone[name] - began}
    await kube.request("DELETE", f"{PODS}/{name}", params={"gracePeriodSeconds": "0"})
    return {key: seconds * 1000 for key, seconds in took.items()}


async def _singles(scene: Scene) -> list[Row]:
    """Create and delete single pods, while another pod's sidecar follows the service."""
    with Sidecar(scene.registry.session_port) as sidecar:
        neighbour = Neighbour(sidecar.port, SERVICES[0])
        async with following(neighbour):
            await until(lambda: neighbour.there > 0, "the sidecar knows the service")
            single = [await _single(scene, neighbour, n) for n in range(SINGLE)]
    return [
        *_quantiles(single, "Ready -> in another pod's sidecar", "in"),
        *_quantiles(single, "deletion -> out of it", "out"),
    ]


def _quantiles(single: list[dict[str, float]], name: str, key: str) -> list[Row]:
    def quantile(key: str, percent: int) -> float:
        return statistics.quantiles([took[key] for took in single], n=100, method="inclusive")[percent - 1]

    return [
        once(f"{name}, p{percent}", "ms", quantile(key, percent), quantile(f"{key}, bare", percent))
        for percent in (50, 99)
    ]


async def _written(kube: KubeApi) -> int:
    """Return the number of pods that anything but their creator and kubelet has changed."""
    more, count = "", 0
    while True:
        page = await kube.get(PODS, limit="500", **({"continue": more} if more else {}))
        for pod in page["items"]:
            count += {f["manager"] for f in pod["metadata"]["managedFields"]} != {"benchmark", "kwok"}
        more = page["metadata"].get("continue", "")
        if not more:
            return count


async def _storm(scene: Scene) -> list[Row]:
    """Create all pods at once."""
    watch, lists = scene.watch, scene.lists
    await scene.calm()
    before = scene.used()
    bodies = (_pod(f"pod-{n}", n, NODES[n % len(NODES)]) for n in range(COUNT))
    await make(scene.kube, PODS, bodies)
    await until(lambda: watch.there >= COUNT, "all pods are ready")
    await until(lambda: lists.there >= COUNT, "all pods are listed")
    late = lists.last - watch.last
    await scene.calm()
    ours, limit = (now - was for now, was in zip(scene.used(), before, strict=True))
    memory = [machine.resident_mib(each.pid) for each in (scene.operator, scene.bare)]
    written = await _written(scene.kube)
    return [
        once("last Ready -> all listed", "s", late),
        once("processor time in the storm", "s", ours, limit),
        once("memory after the storm", "MiB", memory[0], memory[1]),
        once("pods written to", "", written),
    ]


async def _restart(scene: Scene) -> list[Row]:
    """Restart the operator, and wait until it is idle."""
    operator, lists = scene.operator, scene.lists
    operator.stop()
    changes, began = lists.changes, time.monotonic()
    operator.start()
    await until(lambda: operator.ready, "all pods are compared")
    took = time.monotonic() - began
    await scene.calm()
    memory = machine.resident_mib(operator.pid)
    before = scene.used()
    await asyncio.sleep(REST)
    ours, limit = ((now - was) / REST * 100 for now, was in zip(scene.used(), before, strict=True))
    return [
        once("restart -> all compared", "s", took),
        once("memory after a restart", "MiB", memory),
        once("changes of lists by a restart", "", lists.changes - changes),
        once("processor at rest", "% of a core", ours, limit),
    ]


async def run(_: Options) -> Result:
    async with pod_setup.set_up(SERVICES, NODES) as scene:
        await scene.kube.request("POST", "/api/v1/nodes", body={"metadata": {"name": SPACE}})
        try:
            storm = await _storm(scene)
            restart = await _restart(scene)
            scene.bare.stop()  # it would use the operator's core
            singles = await _singles(scene)
        finally:
            await scene.kube.request("DELETE", f"/api/v1/nodes/{SPACE}")
    return Result(
        limit="a bare kopf that does nothing with the same pods; for latencies, a bare watch",
        notes=[f"{COUNT:,} pods on {len(NODES)} simulated nodes; latencies include the API server's write"],
        rows=[*storm, *singles, *restart],
    )
