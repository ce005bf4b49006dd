"""How fast pod changes reach subscribers in a cluster with 5,000 pods on 50 simulated nodes.

For bulk creation, the baseline is an empty kopf operator that watches the same pods. For the latency of
individual pods, this process acts as the kubelet of a node that kwok does not manage, and the baseline is a
Kubernetes watch in this process.
"""

import asyncio
import os
import statistics
import time
from typing import Any, Final

from benchmarks.cluster import pod_setup
from benchmarks.cluster.kwok_nodes import create_objects
from benchmarks.cluster.pod_setup import (
    NAMESPACE,
    PODS,
    PodBenchmark,
    PodTracker,
    SidecarTracker,
    pod_template,
    run_trackers,
    until,
)
from benchmarks.harness import machine
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Sidecar
from benchmarks.harness.report import Result, Row, once
from rollbook_common.kubernetes.kubernetes_api import STRATEGIC_MERGE_PATCH, KubeApi

COUNT: Final = int(os.environ.get("ROLLBOOK_BENCH_PODS", "5000"))
NODES: Final = tuple(f"{NAMESPACE}-{n}" for n in range(50))
SERVICES: Final = tuple(f"service-{n}" for n in range(50))
LATENCY_SAMPLES: Final = 200
IDLE_SECONDS: Final = 61.0
"""Long enough to include one periodic reconciliation of all pods."""


def _pod(name: str, number: int, node: str) -> dict[str, Any]:
    pod = pod_template(SERVICES[number % len(SERVICES)], nodeName=node)
    return {**pod, "metadata": {**pod["metadata"], "name": name}}


async def _time_one_pod(scene: PodBenchmark, lists: PodTracker, n: int) -> dict[str, float]:
    """Make a pod ready and then delete it. Return the latencies in milliseconds."""
    kube, watch, name = scene.kube, scene.watch, f"single-{n}"
    await kube.request("POST", PODS, body=_pod(name, 0, NAMESPACE))
    ip = f"10.99.{n // 250}.{n % 250 + 1}"
    ready = [{"type": kind, "status": "True"} for kind in ("ContainersReady", "Ready")]
    status = {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}], "hostIP": "192.0.2.1"}
    body = {"status": {**status, "conditions": ready}}
    began = time.monotonic()
    await kube.request("PATCH", f"{PODS}/{name}/status", body=body, content_type=STRATEGIC_MERGE_PATCH)
    await until(lambda: name in lists.added and name in watch.added, f"{name} is listed", 30)
    took = {"in": lists.added[name] - began, "in, bare": watch.added[name] - began}
    began = time.monotonic()
    await kube.request("DELETE", f"{PODS}/{name}", params={"gracePeriodSeconds": "30"})
    await until(lambda: name in lists.removed and name in watch.removed, f"{name} is removed", 30)
    took |= {"out": lists.removed[name] - began, "out, bare": watch.removed[name] - began}
    await kube.request("DELETE", f"{PODS}/{name}", params={"gracePeriodSeconds": "0"})
    return {key: seconds * 1000 for key, seconds in took.items()}


async def _measure_latency(scene: PodBenchmark) -> list[Row]:
    """Create and delete pods one at a time while a sidecar watches their service."""
    with Sidecar(scene.registry.session_port) as sidecar:
        tracker = SidecarTracker(sidecar.port, SERVICES[0])
        async with run_trackers(tracker):
            await until(lambda: tracker.ready_count > 0, "the sidecar knows the service")
            single = [await _time_one_pod(scene, tracker, n) for n in range(LATENCY_SAMPLES)]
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


async def _count_modified_pods(kube: KubeApi) -> int:
    """Count the pods that were modified by a client other than this benchmark or kwok."""
    more, count = "", 0
    while True:
        page = await kube.get(PODS, limit="500", **({"continue": more} if more else {}))
        for pod in page["items"]:
            count += {f["manager"] for f in pod["metadata"]["managedFields"]} != {"benchmark", "kwok"}
        more = page["metadata"].get("continue", "")
        if not more:
            return count


async def _measure_bulk_creation(scene: PodBenchmark) -> list[Row]:
    """Create all pods as fast as possible."""
    watch, lists = scene.watch, scene.lists
    await scene.wait_until_idle()
    before = scene.cpu_seconds()
    bodies = (_pod(f"pod-{n}", n, NODES[n % len(NODES)]) for n in range(COUNT))
    await create_objects(scene.kube, PODS, bodies)
    await until(lambda: watch.ready_count >= COUNT, "all pods are ready")
    await until(lambda: lists.ready_count >= COUNT, "all pods are listed")
    late = lists.last - watch.last
    await scene.wait_until_idle()
    ours, limit = (now - was for now, was in zip(scene.cpu_seconds(), before, strict=True))
    memory = [machine.resident_mib(each.pid) for each in (scene.operator, scene.bare)]
    written = await _count_modified_pods(scene.kube)
    return [
        once("last Ready -> all listed", "s", late),
        once("processor time in the storm", "s", ours, limit),
        once("memory after the storm", "MiB", memory[0], memory[1]),
        once("pods written to", "", written),
    ]


async def _restart(scene: PodBenchmark) -> list[Row]:
    """Restart the operator, and wait until it is idle."""
    operator, lists = scene.operator, scene.lists
    operator.stop()
    changes, began = lists.changes, time.monotonic()
    operator.start()
    await until(lambda: operator.ready, "all pods are reconciled")
    took = time.monotonic() - began
    await scene.wait_until_idle()
    memory = machine.resident_mib(operator.pid)
    before = scene.cpu_seconds()
    await asyncio.sleep(IDLE_SECONDS)
    ours, limit = (
        (now - was) / IDLE_SECONDS * 100 for now, was in zip(scene.cpu_seconds(), before, strict=True)
    )
    return [
        once("restart -> all compared", "s", took),
        once("memory after a restart", "MiB", memory),
        once("changes of lists by a restart", "", lists.changes - changes),
        once("processor at rest", "% of a core", ours, limit),
    ]


async def run(_: Options) -> Result:
    async with pod_setup.set_up(SERVICES, NODES) as scene:
        await scene.kube.request("POST", "/api/v1/nodes", body={"metadata": {"name": NAMESPACE}})
        try:
            storm = await _measure_bulk_creation(scene)
            restart = await _restart(scene)
            scene.bare.stop()  # it would compete for the operator's core
            singles = await _measure_latency(scene)
        finally:
            await scene.kube.request("DELETE", f"/api/v1/nodes/{NAMESPACE}")
    return Result(
        limit="an empty kopf operator that watches the same pods; for latencies, a Kubernetes watch",
        notes=[f"{COUNT:,} pods on {len(NODES)} simulated nodes; latencies include the API server's write"],
        rows=[*storm, *singles, *restart],
    )
