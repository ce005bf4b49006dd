"""Creates Kubernetes nodes that are simulated by kwok."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Iterable
from typing import Any, Final

from rollbook_common.kubernetes.kubernetes_api import MERGE_PATCH, KubeApi, KubeError

KWOK: Final = {"type": "kwok"}
"""The label of the nodes that kwok simulates."""

TOLERATE_ALL_TAINTS: Final = [{"operator": "Exists"}]
"""Pods need these tolerations because the simulated nodes are tainted."""

CONCURRENCY: Final = 16


def is_ready(pod: dict[str, Any]) -> bool:
    """Return whether a pod or a node is ready."""
    conditions = (pod.get("status") or {}).get("conditions") or []
    return any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)


async def create_objects(kube: KubeApi, path: str, bodies: Iterable[dict[str, Any]]) -> None:
    """Create Kubernetes objects concurrently."""
    left = iter(bodies)

    async def work() -> None:
        for body in left:
            await kube.request("POST", path, body=body)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(CONCURRENCY):
            tasks.create_task(work())


async def _wait_for_kwok(kube: KubeApi, node: str) -> None:
    """Wait until kwok manages the pods on a node.

    If kwok sees a pod before it holds the node's Lease, it ignores the pod until the next update, even if the
    node is Ready. This function therefore keeps updating a probe pod until that pod becomes ready.
    """
    path = "/api/v1/namespaces/default/pods"
    spec = {
        "nodeName": node,
        "containers": [{"name": "app", "image": "none"}],
        "tolerations": TOLERATE_ALL_TAINTS,
    }
    pod = await kube.request("POST", path, body={"metadata": {"name": node}, "spec": spec})
    for tries in itertools.count():
        if is_ready(pod):
            break
        await asyncio.sleep(0.2)
        body = {"metadata": {"annotations": {"tries": str(tries)}}}
        pod = await kube.request("PATCH", f"{path}/{node}", body=body, content_type=MERGE_PATCH)
    await kube.request("DELETE", f"{path}/{node}", params={"gracePeriodSeconds": "0"})


@contextlib.asynccontextmanager
async def nodes(kube: KubeApi, names: Iterable[str]) -> AsyncIterator[None]:
    """Create nodes that kwok simulates, and wait until it handles their pods.

    Delete the pods before the nodes, or they remain for a minute.
    """
    path, mine = "/api/v1/nodes", tuple(names)
    spec = {"taints": [{"key": "kwok", "effect": "NoSchedule"}]}  # keeps ordinary pods off these nodes
    try:
        await create_objects(
            kube, path, ({"metadata": {"name": name, "labels": KWOK}, "spec": spec} for name in mine)
        )
        async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
            for name in mine:
                tasks.create_task(_wait_for_kwok(kube, name))
        yield
    finally:
        for name in mine:
            with contextlib.suppress(KubeError):  # the node might not have been created
                await kube.request("DELETE", f"{path}/{name}")
