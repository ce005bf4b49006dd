"""Nodes that kwok simulates: those labelled ``type=kwok``."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from typing import TYPE_CHECKING, Any, Final

from rollbook_common.kubernetes.kubernetes_api import MERGE_PATCH, KubeApi, KubeError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable

KWOK: Final = {"type": "kwok"}
"""The label of the nodes that kwok simulates."""

ANYWHERE: Final = [{"operator": "Exists"}]
"""Tolerates every taint, because these nodes have some."""

AT_ONCE: Final = 16


def is_ready(pod: dict[str, Any]) -> bool:
    """Return whether a pod or a node is ready."""
    conditions = (pod.get("status") or {}).get("conditions") or []
    return any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)


async def make(kube: KubeApi, path: str, bodies: Iterable[dict[str, Any]]) -> None:
    """Create objects, several at once."""
    left = iter(bodies)

    async def work() -> None:
        for body in left:
            await kube.request("POST", path, body=body)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(AT_ONCE):
            tasks.create_task(work())


async def _looked_after(kube: KubeApi, node: str) -> None:
    """Wait until kwok handles the pods of a node.

    kwok ignores a pod that it sees before its own Lease of the node, even if the node is Ready, until the pod
    changes. So a pod is changed until kwok handles it.
    """
    path = "/api/v1/namespaces/default/pods"
    spec = {"nodeName": node, "containers": [{"name": "app", "image": "none"}], "tolerations": ANYWHERE}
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
    spec = {"taints": [{"key": "kwok", "effect": "NoSchedule"}]}  # repels ordinary pods
    try:
        await make(kube, path, ({"metadata": {"name": name, "labels": KWOK}, "spec": spec} for name in mine))
        async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
            for name in mine:
                tasks.create_task(_looked_after(kube, name))
        yield
    finally:
        for name in mine:
            with contextlib.suppress(KubeError):  # it was not created
                await kube.request("DELETE", f"{path}/{name}")
