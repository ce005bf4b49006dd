"""A control plane without a kubelet, with a registry and operators as processes.

The test acts as the kubelet. So it can produce every way in which a pod starts and ends, in any order, while
the operator sees a real API server.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import sys
import threading
import time
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Self

import aiohttp
from tests.support.programs.processes import LoggedProcess, RegistryProcess

from rollbook.client import Client
from rollbook_common.kubernetes.kubernetes_api import (
    APPLY_PATCH,
    MERGE_PATCH,
    STRATEGIC_MERGE_PATCH,
    KubeApi,
    KubeError,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from rollbook.model import Instance

LEASES = "rollbook-plane"
"""The Kubernetes namespace in which these operators keep their Lease."""

NODE = "plane-node"
LEASE = f"/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{NODE}"
ZONE = "zone-a"
REGION = "region-1"


async def until(condition: Callable[[], Any], what: str, seconds: float = 120.0) -> Any:
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {seconds:g} s: {what}")
        await asyncio.sleep(0.005)
    return value


class OperatorProcess(LoggedProcess):
    """One operator process, which ends with the ``async with`` block."""

    def __init__(self, registry: str, kubeconfig: Path, *flags: str, name: str = "operator-0") -> None:
        super().__init__(
            sys.executable, "-c", "from rollbook_operator.cli import main; main()", "--registry", registry,
            "--kubeconfig", str(kubeconfig), "--pod-namespace", LEASES, "--health-port", "0", *flags,
            HOSTNAME=name,
        )  # fmt: skip

    async def reconciled(self) -> None:
        """Wait until it has compared all pods once."""
        await self.says("reconciled")


class NodeLease:
    """Renews the node's Lease, as a kubelet does. Without it, Kubernetes marks the node's pods as not ready.

    It runs in a thread, because the tests' event loop does not run between tests.
    """

    def __init__(self, kubeconfig: Path) -> None:
        self._kubeconfig = kubeconfig
        self._there, self._end = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._renew()), daemon=True)

    async def __aenter__(self) -> Self:
        self._thread.start()
        assert await asyncio.to_thread(self._there.wait, 60.0), "the node has a heartbeat"
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._end.set()
        await asyncio.to_thread(self._thread.join)

    async def _renew(self) -> None:
        async with KubeApi.from_kubeconfig(self._kubeconfig, user_agent="the-test") as kube:
            while True:
                now = dt.datetime.now(dt.UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
                lease = {
                    "apiVersion": "coordination.k8s.io/v1",
                    "kind": "Lease",
                    "metadata": {"name": NODE},
                    "spec": {"holderIdentity": NODE, "leaseDurationSeconds": 40, "renewTime": now},
                }
                # A test may have stopped the API server for a while.
                with contextlib.suppress(KubeError, TimeoutError, aiohttp.ClientError):
                    await kube.request(
                        "PATCH",
                        LEASE,
                        body=lease,
                        content_type=APPLY_PATCH,
                        params={"fieldManager": "kubelet"},
                    )
                    self._there.set()
                if await asyncio.to_thread(self._end.wait, 5.0):
                    return


class Pods:
    """Pods of one namespace, for which the test acts as the kubelet. They are deleted when the ``async with``
    block ends.
    """

    def __init__(self, kube: KubeApi, namespace: str) -> None:
        self.kube = kube
        self.namespace = namespace

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        # They have no kubelet that would complete their deletion. For many pods the API server may time out.
        while (await self.kube.get(self.path(), limit="1"))["items"]:
            with contextlib.suppress(KubeError, TimeoutError):
                await self.kube.request("DELETE", self.path(), params={"gracePeriodSeconds": "0"}, timeout=90)

    def path(self, name: str = "") -> str:
        """Return the API path of one pod, or of all."""
        return f"/api/v1/namespaces/{self.namespace}/pods" + (f"/{name}" if name else "")

    async def make(
        self,
        name: str,
        *ips: str,
        service: str = "",
        annotations: dict[str, str] | None = None,
        labels: dict[str, str] | None = None,
        ready: bool = True,
        **spec: Any,
    ) -> str:
        """Create a pod and mark it as running at these addresses. Returns its UID."""
        given = {"rollbook.io/register": "true", "rollbook.io/service": service or self.namespace}
        container = {"name": "app", "image": "none", "ports": [{"name": "http", "containerPort": 8080}]}
        pod = {
            "metadata": {
                "name": name,
                "annotations": given | (annotations or {}),
                "labels": {"rollbook.io/managed": "true"} if labels is None else labels,
            },
            "spec": {"nodeName": NODE, "containers": [container], **spec},
        }
        made = await self.kube.request("POST", self.path(), body=pod)
        if ips:
            await self.run(name, *ips, ready=ready)
        return str(made["metadata"]["uid"])

    async def run(self, name: str, *ips: str, ready: bool = True, **more: Any) -> None:
        """Write the status that a kubelet writes when a pod's containers run."""
        word = "True" if ready else "False"
        conditions = [{"type": kind, "status": word} for kind in ("ContainersReady", "Ready")]
        status = {"phase": "Running", "conditions": conditions, **more}
        if ips:
            status |= {"hostIP": "192.0.2.1", "podIP": ips[0], "podIPs": [{"ip": ip} for ip in ips]}
        await self.say(name, status)

    async def say(self, name: str, status: dict[str, Any]) -> None:
        """Patch a pod's status as a kubelet does."""
        await self.kube.request(
            "PATCH", f"{self.path(name)}/status", body={"status": status}, content_type=STRATEGIC_MERGE_PATCH
        )

    async def edit(
        self, name: str, *, annotations: dict[str, Any] | None = None, labels: dict[str, Any] | None = None
    ) -> None:
        """Change annotations and labels like ``kubectl annotate`` and ``kubectl label``."""
        body = {"metadata": {"annotations": annotations or {}, "labels": labels or {}}}
        await self.kube.request("PATCH", self.path(name), body=body, content_type=MERGE_PATCH)

    async def get(self, name: str) -> dict[str, Any]:
        return dict(await self.kube.get(self.path(name)))

    async def delete(self, name: str, *, grace: int = 30) -> None:
        """Delete a pod. With a grace period, its object stays until the test, as the kubelet, deletes it."""
        with contextlib.suppress(KubeError):
            await self.kube.request("DELETE", self.path(name), params={"gracePeriodSeconds": str(grace)})


class Watcher:
    """A subscriber that keeps every state of a service: address and port -> healthy."""

    def __init__(self, client: Client, service: str) -> None:
        self._client = client
        self._service = service
        self.states: list[tuple[float, dict[str, bool]]] = []
        self.changes = 0
        """The number of changes of the list, including those that the states don't show."""

    async def __aenter__(self) -> Self:
        self._subscription = await self._client.subscribe(self._service)
        self._task = asyncio.create_task(self._follow())
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])

    async def _follow(self) -> None:
        self._look()
        before = self._subscription.instances
        async for instances in self._subscription:
            # It also receives an event when the initial sync is complete, which changes no list.
            self.changes += instances is not before
            before = instances
            self._look()

    def _look(self) -> None:
        seen = {f"{i.ip}:{i.port}": i.healthy for i in self._subscription.instances}
        if not self.states or self.states[-1][1] != seen:
            self.states.append((time.monotonic(), seen))

    @property
    def instances(self) -> tuple[Instance, ...]:
        """Return the listed instances."""
        return self._subscription.instances

    @property
    def now(self) -> dict[str, bool]:
        """Return the last state."""
        return self.states[-1][1] if self.states else {}

    async def sees(self, wanted: dict[str, bool], seconds: float = 120.0) -> None:
        """Wait until the list is exactly this."""
        with contextlib.suppress(AssertionError):
            await until(lambda: self.states and self.now == wanted, "", seconds)
        assert self.now == wanted, f"it lists {self.now}, and not {wanted}"


class ControlPlane:
    """The registry, its operators and the node, which end with the ``async with`` block."""

    def __init__(self, directory: Path, kubeconfig: Path, *flags: str) -> None:
        self.kubeconfig = kubeconfig
        self._registry = RegistryProcess(directory, *flags)
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        self.kube = await self._stack.enter_async_context(
            KubeApi.from_kubeconfig(self.kubeconfig, user_agent="the-test")
        )
        await self._create("/api/v1/namespaces", {"metadata": {"name": LEASES}})
        labels = {"topology.kubernetes.io/zone": ZONE, "topology.kubernetes.io/region": REGION}
        ready = {"conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady"}]}
        await self._create("/api/v1/nodes", {"metadata": {"name": NODE, "labels": labels}, "status": ready})
        self._stack.push_async_callback(self._forget)
        await self._stack.enter_async_context(NodeLease(self.kubeconfig))
        self.registry = await self._stack.enter_async_context(self._registry)
        self.client = await self._stack.enter_async_context(Client(self.registry.address))
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._stack.aclose()

    async def _create(self, path: str, body: dict[str, Any]) -> None:
        """Create an object unless it exists. One that another test has deleted may still be terminating."""
        name = body["metadata"]["name"]
        async with asyncio.timeout(180):
            while True:
                try:
                    await self.kube.request("POST", path, body=body)
                except KubeError as error:
                    if error.status != HTTPStatus.CONFLICT:
                        raise
                else:
                    return
                with contextlib.suppress(KubeError):  # deleted in the meantime
                    there = await self.kube.request("GET", f"{path}/{name}")
                    if "deletionTimestamp" not in there["metadata"]:
                        return
                await asyncio.sleep(0.2)

    async def _forget(self) -> None:
        for path in (f"/api/v1/nodes/{NODE}", LEASE, f"/api/v1/namespaces/{LEASES}"):
            with contextlib.suppress(KubeError):
                await self.kube.request("DELETE", path)

    def operator(self, *flags: str, name: str = "operator-0") -> OperatorProcess:
        """Return an operator of this registry and this cluster."""
        http = f"--registry-http-port={self.registry.http_port}"
        return OperatorProcess(self.registry.address, self.kubeconfig, http, *flags, name=name)

    def watch(self, service: str) -> Watcher:
        """Return a subscriber of a service."""
        return Watcher(self.client, service)
