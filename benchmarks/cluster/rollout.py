"""A rolling update of 1,000 replicas by Kubernetes' own controllers, on nodes that kwok simulates.

Subscribers are compared with a plain watch of the pods, and the operator with a bare kopf that watches the
same pods.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Any, Final

from benchmarks.cluster import pod_setup
from benchmarks.cluster.kwok_nodes import KWOK
from benchmarks.cluster.pod_setup import MANAGED, SPACE, template, until
from benchmarks.harness.report import Result, Row, once
from rollbook_common.kubernetes.kubernetes_api import STRATEGIC_MERGE_PATCH

if TYPE_CHECKING:
    from benchmarks.cluster.pod_setup import Scene
    from benchmarks.harness.comparison import Options

REPLICAS: Final = int(os.environ.get("ROLLBOOK_BENCH_REPLICAS", "1000"))
UNAVAILABLE: Final = REPLICAS // 10
"""Replicas that the update may remove at once."""

NODES: Final = tuple(f"{SPACE}-{n}" for n in range(50))
SERVICE: Final = "rolled"
DEPLOYMENTS: Final = f"/apis/apps/v1/namespaces/{SPACE}/deployments"


def _deployment() -> dict[str, Any]:
    pod = template(SERVICE, nodeSelector=KWOK)
    return {
        "metadata": {"name": SERVICE},
        "spec": {
            "replicas": REPLICAS,
            "selector": {"matchLabels": MANAGED},
            "strategy": {"rollingUpdate": {"maxUnavailable": UNAVAILABLE, "maxSurge": UNAVAILABLE}},
            "template": pod,
        },
    }


async def _update(scene: Scene) -> list[Row]:
    """Replace every replica."""
    watch, lists = scene.watch, scene.lists
    watch.fewest = lists.fewest = REPLICAS
    before, began = scene.used(), time.monotonic()
    release = {"spec": {"template": {"metadata": {"annotations": {"release": "2"}}}}}
    path = f"{DEPLOYMENTS}/{SERVICE}"
    await scene.kube.request("PATCH", path, body=release, content_type=STRATEGIC_MERGE_PATCH)
    await until(lambda: len(watch.gone) == watch.there == REPLICAS, "all are replaced")
    await until(lambda: len(lists.gone) == lists.there == REPLICAS, "the list has only the new pods")
    ready = max(watch.come.values())
    await scene.calm()
    ours, limit = ((now - was) / REPLICAS * 1000 for now, was in zip(scene.used(), before, strict=True))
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
            await until(lambda: scene.lists.there == REPLICAS, "all are listed")
            await scene.calm()
            rows = await _update(scene)
        finally:
            # Deleted before its pods, or it would recreate them.
            await kube.request(
                "DELETE", f"{DEPLOYMENTS}/{SERVICE}", params={"propagationPolicy": "Foreground"}
            )
            await until(lambda: not scene.watch.there, "its pods are gone")
    return Result(
        limit="what a bare watch of the pods sees; for processor time, a bare kopf that does nothing",
        notes=[f"{REPLICAS:,} replicas; at most {UNAVAILABLE} more, and {UNAVAILABLE} fewer, at a time"],
        rows=rows,
    )
