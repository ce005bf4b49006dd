"""Shared setup for the benchmarks that run the operator against pods on simulated nodes.

``KUBECONFIG`` must point to an otherwise unused cluster that runs kwok.
"""

import asyncio
import contextlib
import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from typing import Any, Final

import aiohttp

from benchmarks.cluster.kwok_nodes import TOLERATE_ALL_TAINTS, is_ready, nodes
from benchmarks.harness import machine
from benchmarks.harness.process import Process, Registry, Skipped, free_port, responds_ok
from rollbook.client import Client
from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError

NAMESPACE: Final = "rollbook-bench"
PODS: Final = f"/api/v1/namespaces/{NAMESPACE}/pods"
MANAGED: Final = {"rollbook.io/managed": "true"}
IDLE_CPU: Final = 0.03
"""The CPU usage, as a fraction of one core, below which the operators are considered idle."""


class Operator(Process):
    """A Rollbook operator that is connected to the test cluster."""

    def __init__(self, kubeconfig: str, registry: int, *flags: str) -> None:
        port = free_port()
        super().__init__(
            machine.script("rollbook-operator"),
            *flags,
            name="operator",
            port=port,
            ready="/readyz",
            environment={
                "ROLLBOOK_REGISTRY": f"127.0.0.1:{registry}",
                "ROLLBOOK_KUBECONFIG": kubeconfig,
                "ROLLBOOK_POD_NAMESPACE": NAMESPACE,
                "ROLLBOOK_HEALTH_PORT": str(port),
                "ROLLBOOK_LOG_LEVEL": "warning",
            },
        )

    @property
    def ready(self) -> bool:
        """Whether the operator has finished reconciling all pods."""
        return responds_ok(self.port, "/readyz")


class BaselineOperator(Process):
    """The baseline, which is a kopf operator that watches the same pods with an empty handler."""

    def __init__(self, kubeconfig: str) -> None:
        port = free_port()
        super().__init__(
            sys.executable,
            "-m",
            "benchmarks.baselines.kopf_operator",
            kubeconfig,
            str(port),
            name="bare-kopf",
            port=port,
        )

    @property
    def ready(self) -> bool:
        """Whether kopf is running."""
        return responds_ok(self.port, "/")


class PodTracker:
    """Records the monotonic times at which each pod became ready and was removed."""

    def __init__(self) -> None:
        self.added: dict[str, float] = {}
        self.removed: dict[str, float] = {}
        self.fewest = 0
        """The lowest number of ready pods since this attribute was last reset."""
        self.last = 0.0
        """The time of the last change."""

    @property
    def ready_count(self) -> int:
        return len(self.added) - len(self.removed)

    def record(self, *, added: Iterable[str] = (), removed: Iterable[str] = ()) -> None:
        now = time.monotonic()
        came = {name: now for name in added if name not in self.added}
        self.added |= came
        went = {name: now for name in removed if name in self.added and name not in self.removed}
        self.removed |= went
        if came or went:
            self.last = now
        self.fewest = min(self.fewest, self.ready_count)


class WatchTracker(PodTracker):
    """Tracks pods with a Kubernetes watch. Terminating pods are treated as removed."""

    def __init__(self, kube: KubeApi) -> None:
        super().__init__()
        self._kube = kube

    async def run(self) -> None:
        version = ""  # start with the existing pods
        while True:
            async for event in self._kube.watch(PODS, resourceVersion=version):
                pod = event["object"]
                metadata = pod["metadata"]
                version = metadata["resourceVersion"]
                if event["type"] == "DELETED" or metadata.get("deletionTimestamp"):
                    self.record(removed=[metadata["name"]])
                elif event["type"] != "BOOKMARK" and is_ready(pod):
                    self.record(added=[metadata["name"]])


class SubscriberTracker(PodTracker):
    """Tracks the pods that an SDK subscriber sees as healthy instances of the given services."""

    def __init__(self, client: Client, services: Iterable[str]) -> None:
        super().__init__()
        self._client = client
        self._services = tuple(services)
        self.changes = 0

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for service in self._services:
                tasks.create_task(self._follow(service))

    async def _follow(self, service: str) -> None:
        subscription = await self._client.subscribe(service)
        current: set[str] = set()
        before = subscription.instances
        async for instances in subscription:
            if instances is before:  # only a notification that the initial sync is complete
                continue
            before = instances
            self.changes += 1
            names = {i.instance_id.rpartition(":")[2] for i in instances if i.healthy}
            self.record(added=names - current, removed=current - names)
            current = names


class SidecarTracker(PodTracker):
    """Tracks the healthy instances of a service by long-polling a sidecar, as another pod would."""

    def __init__(self, port: int, service: str) -> None:
        super().__init__()
        self._url = f"http://127.0.0.1:{port}/services/{service}"

    async def run(self) -> None:
        current: set[str] = set()
        async with aiohttp.ClientSession() as http:
            query: dict[str, str] = {}
            while True:
                async with http.get(self._url, params=query) as answer:
                    found = await answer.json()
                if not answer.ok:  # the sidecar has not received the list yet
                    await asyncio.sleep(0.01)
                    continue
                query = {"wait": "30s", "revision": found["revision"]}
                names = {i["instance_id"].rpartition(":")[2] for i in found["instances"] if i["healthy"]}
                self.record(added=names - current, removed=current - names)
                current = names


@contextlib.asynccontextmanager
async def run_trackers(*trackers: WatchTracker | SubscriberTracker | SidecarTracker) -> AsyncIterator[None]:
    """Run the trackers for the duration of the block, and propagate their errors."""
    async with asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(each.run()) for each in trackers]
        try:
            yield
        finally:
            for task in running:
                task.cancel()


class PodBenchmark:
    """The processes under test and the trackers that observe them."""

    def __init__(
        self,
        kube: KubeApi,
        *,
        registry: Registry,
        operator: Operator,
        bare: BaselineOperator,
        watch: WatchTracker,
        lists: SubscriberTracker,
    ) -> None:
        self.kube = kube
        self.registry = registry
        self.operator = operator
        self.bare = bare
        self.watch = watch
        self.lists = lists

    def cpu_seconds(self) -> tuple[float, float]:
        """Return the CPU time of the operator and of the baseline operator."""
        return self.operator.cpu_seconds or 0.0, self.bare.cpu_seconds or 0.0

    async def wait_until_idle(self) -> None:
        """Wait until both operators are idle."""
        before = float("-inf")
        while (now := sum(self.cpu_seconds())) > before + IDLE_CPU:
            before = now
            await asyncio.sleep(1)


def pod_template(service: str, **spec: Any) -> dict[str, Any]:
    """Return a pod template with the annotations that register the pod."""
    notes = {"rollbook.io/register": "true", "rollbook.io/service": service}
    container = {"name": "app", "image": "none", "ports": [{"containerPort": 8080}]}
    return {
        "metadata": {"labels": MANAGED, "annotations": notes},
        "spec": {"containers": [container], "tolerations": TOLERATE_ALL_TAINTS, **spec},
    }


async def until(condition: Callable[[], bool], what: str, seconds: float = 120.0) -> None:
    """Poll until a condition is true, or raise `RuntimeError` on timeout."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"timed out after {seconds:g} s waiting until {what}")
        await asyncio.sleep(0.005)


@contextlib.asynccontextmanager
async def temporary_namespace(kube: KubeApi) -> AsyncIterator[None]:
    """Create the benchmark's Kubernetes namespace for the duration of the block."""
    path = "/api/v1/namespaces"
    await kube.request("POST", path, body={"metadata": {"name": NAMESPACE}})
    try:
        async with asyncio.timeout(60):
            async for _ in kube.watch(f"{path}/{NAMESPACE}/serviceaccounts"):
                break  # pods need the default service account
        yield
    finally:
        while (await kube.get(PODS, limit="1"))["items"]:
            with contextlib.suppress(KubeError, TimeoutError):  # deleting many pods can time out
                await kube.request("DELETE", PODS, params={"gracePeriodSeconds": "0"}, timeout=90)
        ending = await kube.request("DELETE", f"{path}/{NAMESPACE}")
        version = ending["metadata"]["resourceVersion"]
        async with asyncio.timeout(60):
            async for event in kube.watch(
                path, resourceVersion=version, fieldSelector=f"metadata.name={NAMESPACE}"
            ):
                if event["type"] == "DELETED":
                    break  # the next run can now reuse the name


@contextlib.asynccontextmanager
async def set_up(services: Iterable[str], simulated: Iterable[str]) -> AsyncIterator[PodBenchmark]:
    """Create the nodes, and start the registry, both operators, and the trackers.

    Args:
        services: The services to subscribe to.
        simulated: The names of the nodes to create.

    Raises:
        Skipped: ``KUBECONFIG`` is not set.
    """
    kubeconfig = os.environ.get("KUBECONFIG", "")
    if not kubeconfig:
        raise Skipped("KUBECONFIG must name an otherwise unused cluster with kwok: `python -m clusters env`")
    async with contextlib.AsyncExitStack() as stack:
        kube = await stack.enter_async_context(
            KubeApi.from_kubeconfig(Path(kubeconfig), user_agent="benchmark")
        )
        await stack.enter_async_context(nodes(kube, simulated))
        await stack.enter_async_context(temporary_namespace(kube))
        registry = stack.enter_context(Registry())
        operator = Operator(kubeconfig, registry.session_port, f"--registry-http-port={registry.port}")
        stack.callback(operator.stop)
        bare = BaselineOperator(kubeconfig)
        stack.callback(bare.stop)
        for each in (operator, bare):
            each.start()
        await until(lambda: operator.ready and bare.ready, "both operators are ready")
        client = await stack.enter_async_context(Client(f"127.0.0.1:{registry.session_port}"))
        watch, lists = WatchTracker(kube), SubscriberTracker(client, services)
        async with run_trackers(watch, lists):
            yield PodBenchmark(
                kube, registry=registry, operator=operator, bare=bare, watch=watch, lists=lists
            )
