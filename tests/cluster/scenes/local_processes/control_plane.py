"""Runs a registry and operators as local processes against a control plane that has no kubelet.

The test plays the role of the kubelet, so it can drive pods through any sequence of states while the operator
talks to a real API server.
"""

import asyncio
import contextlib
import datetime as dt
import sys
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path
from typing import Any, Self

import aiohttp
from tests.support.programs.processes import LoggedProcess, RegistryProcess
from tests.support.timeouts import LONG_TIMEOUT

from rollbook.client import Client
from rollbook.model import Instance
from rollbook_common.kubernetes.kubernetes_api import (
    APPLY_PATCH,
    MERGE_PATCH,
    STRATEGIC_MERGE_PATCH,
    KubeApi,
    KubeError,
)

LEASE_NAMESPACE = "rollbook-plane"
"""The Kubernetes namespace in which these operators keep their Lease."""

NODE = "plane-node"
LEASE = f"/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{NODE}"
ZONE = "zone-a"
REGION = "region-1"


async def until(condition: Callable[[], Any], what: str, seconds: float = LONG_TIMEOUT) -> Any:
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {seconds:g} s: {what}")
        await asyncio.sleep(0.005)
    return value


class OperatorProcess(LoggedProcess):
    """An operator process that runs for the duration of an ``async with`` block."""

    def __init__(self, registry: str, kubeconfig: Path, *flags: str, name: str = "operator-0") -> None:
        super().__init__(
            sys.executable, "-c", "from rollbook_operator.cli import main; main()", "--registry", registry,
            "--kubeconfig", str(kubeconfig), "--pod-namespace", LEASE_NAMESPACE, "--health-port", "0", *flags,
            HOSTNAME=name,
        )  # fmt: skip

    async def wait_until_reconciled(self) -> None:
        """Wait for the first full reconciliation."""
        await self.wait_for_log_event("reconciled")


class NodeLease:
    """Renews the node's Lease, as a kubelet does. Without it, Kubernetes marks the node's pods as not ready.

    It runs in a thread, because the tests' event loop does not run between tests.
    """

    def __init__(self, kubeconfig: Path) -> None:
        self._kubeconfig = kubeconfig
        self._renewed, self._end = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._renew()), daemon=True)

    async def __aenter__(self) -> Self:
        self._thread.start()
        assert await asyncio.to_thread(self._renewed.wait, 60.0), "the node's Lease was not created"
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
                    self._renewed.set()
                if await asyncio.to_thread(self._end.wait, 5.0):
                    return


class Pods:
    """Creates pods in one namespace and acts as their kubelet. The pods are deleted on exit."""

    def __init__(self, kube: KubeApi, namespace: str) -> None:
        self.kube = kube
        self.namespace = namespace

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        # Force the deletion, because there is no kubelet to complete it. Retry, because deleting many pods
        # can time out.
        while (await self.kube.get(self.path(), limit="1"))["items"]:
            with contextlib.suppress(KubeError, TimeoutError):
                await self.kube.request("DELETE", self.path(), params={"gracePeriodSeconds": "0"}, timeout=90)

    def path(self, name: str = "") -> str:
        """Return the API path of the named pod, or of the pod collection."""
        return f"/api/v1/namespaces/{self.namespace}/pods" + (f"/{name}" if name else "")

    async def create(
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
        await self.patch_status(name, status)

    async def patch_status(self, name: str, status: dict[str, Any]) -> None:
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
        """Delete a pod. It remains in the terminating state until it is deleted with ``grace=0``."""
        with contextlib.suppress(KubeError):
            await self.kube.request("DELETE", self.path(name), params={"gracePeriodSeconds": str(grace)})


class Watcher:
    """A subscriber that records each state of a service as a mapping from ``ip:port`` to health."""

    def __init__(self, client: Client, service: str) -> None:
        self._client = client
        self._service = service
        self.states: list[tuple[float, dict[str, bool]]] = []
        self.changes = 0
        """The number of instance updates, including updates that affect neither addresses nor health."""

    async def __aenter__(self) -> Self:
        self._subscription = await self._client.subscribe(self._service)
        self._task = asyncio.create_task(self._watch())
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])

    async def _watch(self) -> None:
        self._record_state()
        before = self._subscription.instances
        async for instances in self._subscription:
            # Do not count the event that marks the end of the initial sync.
            self.changes += instances is not before
            before = instances
            self._record_state()

    def _record_state(self) -> None:
        seen = {f"{i.ip}:{i.port}": i.healthy for i in self._subscription.instances}
        if not self.states or self.states[-1][1] != seen:
            self.states.append((time.monotonic(), seen))

    @property
    def instances(self) -> tuple[Instance, ...]:
        """The service's current instances."""
        return self._subscription.instances

    @property
    def now(self) -> dict[str, bool]:
        """The most recent state."""
        return self.states[-1][1] if self.states else {}

    async def wait_for_state(self, wanted: dict[str, bool], seconds: float = LONG_TIMEOUT) -> None:
        """Wait until the current state equals `wanted`."""
        with contextlib.suppress(AssertionError):
            await until(lambda: self.states and self.now == wanted, "", seconds)
        assert self.now == wanted, f"expected {wanted}, got {self.now}"


class ControlPlane:
    """An async context manager that provides a registry, a client, and a fake node."""

    def __init__(self, directory: Path, kubeconfig: Path, *flags: str) -> None:
        self.kubeconfig = kubeconfig
        self._registry = RegistryProcess(directory, *flags)
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        self.kube = await self._stack.enter_async_context(
            KubeApi.from_kubeconfig(self.kubeconfig, user_agent="the-test")
        )
        await self._create("/api/v1/namespaces", {"metadata": {"name": LEASE_NAMESPACE}})
        labels = {"topology.kubernetes.io/zone": ZONE, "topology.kubernetes.io/region": REGION}
        ready = {"conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady"}]}
        await self._create("/api/v1/nodes", {"metadata": {"name": NODE, "labels": labels}, "status": ready})
        self._stack.push_async_callback(self._clean_up)
        await self._stack.enter_async_context(NodeLease(self.kubeconfig))
        self.registry = await self._stack.enter_async_context(self._registry)
        self.client = await self._stack.enter_async_context(Client(self.registry.address))
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._stack.aclose()

    async def _create(self, path: str, body: dict[str, Any]) -> None:
        """Create an object unless it exists. If it is still terminating, wait and then recreate it."""
        name = body["metadata"]["name"]
        async with asyncio.timeout(LONG_TIMEOUT):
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

    async def _clean_up(self) -> None:
        for path in (f"/api/v1/nodes/{NODE}", LEASE, f"/api/v1/namespaces/{LEASE_NAMESPACE}"):
            with contextlib.suppress(KubeError):
                await self.kube.request("DELETE", path)

    def operator(self, *flags: str, name: str = "operator-0") -> OperatorProcess:
        """Return an operator process configured for this registry and cluster."""
        http = f"--registry-http-port={self.registry.http_port}"
        return OperatorProcess(self.registry.address, self.kubeconfig, http, *flags, name=name)

    def watch(self, service: str) -> Watcher:
        """Return a subscriber to a service."""
        return Watcher(self.client, service)
