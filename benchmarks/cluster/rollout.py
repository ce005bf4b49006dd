"""A rolling update of a Deployment with 1,000 replicas on simulated nodes.

The baseline for the subscriber is a Kubernetes watch, and the baseline for the operator is an empty kopf
operator that watches the same pods.
"""

import os
import time
from typing import Any, Final

from benchmarks.cluster import pod_setup
from benchmarks.cluster.kwok_nodes import KWOK
from benchmarks.cluster.pod_setup import MANAGED, NAMESPACE, PodBenchmark, pod_template, until
from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, Row, once
from rollbook_common.kubernetes.kubernetes_api import STRATEGIC_MERGE_PATCH

REPLICAS: Final = int(os.environ.get("ROLLBOOK_BENCH_REPLICAS", "1000"))
UNAVAILABLE: Final = REPLICAS // 10
"""The Deployment's ``maxUnavailable`` and ``maxSurge``."""

NODES: Final = tuple(f"{NAMESPACE}-{n}" for n in range(50))
SERVICE: Final = "rolled"
DEPLOYMENTS: Final = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments"


def _deployment() -> dict[str, Any]:
    pod = pod_template(SERVICE, nodeSelector=KWOK)
    return {
        "metadata": {"name": SERVICE},
        "spec": {
            "replicas": REPLICAS,
            "selector": {"matchLabels": MANAGED},
            "strategy": {"rollingUpdate": {"maxUnavailable": UNAVAILABLE, "maxSurge": UNAVAILABLE}},
            "template": pod,
        },
    }


async def _update(scene: PodBenchmark) -> list[Row]:
    """Replace every replica."""
    watch, lists = scene.watch, scene.lists
    watch.fewest = lists.fewest = REPLICAS
    before, began = scene.cpu_seconds(), time.monotonic()
    release = {"spec": {"template": {"metadata": {"annotations": {"release": "2"}}}}}
    path = f"{DEPLOYMENTS}/{SERVICE}"
    await scene.kube.request("PATCH", path, body=release, content_type=STRATEGIC_MERGE_PATCH)
    await until(lambda: len(watch.removed) == watch.ready_count == REPLICAS, "all pods are replaced")
    await until(lambda: len(lists.removed) == lists.ready_count == REPLICAS, "the list has only the new pods")
    ready = max(watch.added.values())
    await scene.wait_until_idle()
    ours, limit = (
        (now - was) / REPLICAS * 1000 for now, was in zip(scene.cpu_seconds(), before, strict=True)
    )
    must = f"fewest there at once, of {REPLICAS - UNAVAILABLE} that must be"
    return [
        once(must, "", lists.fewest, watch.fewest),
        once("the whole update", "s", lists.last - began, watch.last - began),
        once("last Ready -> last change of the list", "ms", (lists.last - ready) * 1000),
        once("processor time a replica", "ms", ours, limit),
    ]


async def run(_: Options) -> Result:
    async with pod_setup.set_up([SERVICE], NODES) as scene:
        kube = scene.kube
        await kube.request("POST", DEPLOYMENTS, body=_deployment())
        try:
            await until(lambda: scene.lists.ready_count == REPLICAS, "all pods are registered")
            await scene.wait_until_idle()
            rows = await _update(scene)
        finally:
            # Delete the Deployment first, or it would recreate its pods.
            await kube.request(
                "DELETE", f"{DEPLOYMENTS}/{SERVICE}", params={"propagationPolicy": "Foreground"}
            )
            await until(lambda: not scene.watch.ready_count, "all pods are deleted")
    return Result(
        limit="a Kubernetes watch on the pods; for CPU time, an empty kopf operator",
        notes=[f"{REPLICAS:,} replicas, with maxSurge and maxUnavailable set to {UNAVAILABLE}"],
        rows=rows,
    )
