"""Pods on nodes that kwok simulates, the operator that registers them, and the time until others see them.

It needs an otherwise unused cluster with kwok: that of ``KUBECONFIG``.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import aiohttp

from benchmarks.cluster.kwok_nodes import ANYWHERE, is_ready, nodes
from benchmarks.harness import machine
from benchmarks.harness.process import Process, Registry, Skipped, answers, free_port
from rollbook.client import Client
from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable

SPACE: Final = "rollbook-bench"
PODS: Final = f"/api/v1/namespaces/{SPACE}/pods"
MANAGED: Final = {"rollbook.io/managed": "true"}
CALM: Final = 0.03
"""Seconds of processor time within one second that count as idle."""


class Operator(Process):
    """An operator of the cluster under test."""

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
                "ROLLBOOK_POD_NAMESPACE": SPACE,
                "ROLLBOOK_HEALTH_PORT": str(port),
                "ROLLBOOK_LOG_LEVEL": "warning",
            },
        )

    @property
    def ready(self) -> bool:
        """Return whether it has compared all pods with their registrations."""
        return answers(self.port, "/readyz")


class Bare(Process):
    """The limit: kopf with an empty handler for the same pods."""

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
        """Return whether it watches."""
        return answers(self.port, "/")


class Sightings:
    """When each pod was first seen ready, and when no longer, in monotonic seconds."""

    def __init__(self) -> None:
        self.come: dict[str, float] = {}
        self.gone: dict[str, float] = {}
        self.fewest = 0
        """The fewest pods present at one time, since it was last set."""
        self.last = 0.0
        """The time of the last change."""

    @property
    def there(self) -> int:
        """Return the number of present pods."""
        return len(self.come) - len(self.gone)

    def note(self, *, come: Iterable[str] = (), gone: Iterable[str] = ()) -> None:
        now = time.monotonic()
        came = {name: now for name in come if name not in self.come}
        self.come |= came
        went = {name: now for name in gone if name in self.come and name not in self.gone}
        self.gone |= went
        if came or went:
            self.last = now
        self.fewest = min(self.fewest, self.there)


class Watch(Sightings):
    """A plain watch of the pods. A terminating pod counts as gone."""

    def __init__(self, kube: KubeApi) -> None:
        super().__init__()
        self._kube = kube

    async def run(self) -> None:
        version = ""  # first all existing pods, then changes
        while True:
            async for event in self._kube.watch(PODS, resourceVersion=version):
                pod = event["object"]
                metadata = pod["metadata"]
                version = metadata["resourceVersion"]
                if event["type"] == "DELETED" or metadata.get("deletionTimestamp"):
                    self.note(gone=[metadata["name"]])
                elif event["type"] != "BOOKMARK" and is_ready(pod):
                    self.note(come=[metadata["name"]])


class Lists(Sightings):
    """The healthy instances in a subscriber's lists.

    Args:
        client: its session.
        services: the subscribed services.
    """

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
        there: set[str] = set()
        before = subscription.instances
        async for instances in subscription:
            if instances is before:  # the initial sync is complete, which changes no list
                continue
            before = instances
            self.changes += 1
            names = {i.instance_id.rpartition(":")[2] for i in instances if i.healthy}
            self.note(come=names - there, gone=there - names)
            there = names


class Neighbour(Sightings):
    """The instances that another pod sees at its own sidecar.

    Args:
        port: the sidecar's.
        service: the service to follow.
    """

    def __init__(self, port: int, service: str) -> None:
        super().__init__()
        self._url = f"http://127.0.0.1:{port}/services/{service}"

    async def run(self) -> None:
        """Follow it for ever."""
        there: set[str] = set()
        async with aiohttp.ClientSession() as http:
            query: dict[str, str] = {}
            while True:
                async with http.get(self._url, params=query) as answer:
                    found = await answer.json()
                if not answer.ok:  # the list is not known yet
                    await asyncio.sleep(0.01)
                    continue
                query = {"wait": "30s", "revision": found["revision"]}
                names = {i["instance_id"].rpartition(":")[2] for i in found["instances"] if i["healthy"]}
                self.note(come=names - there, gone=there - names)
                there = names


@contextlib.asynccontextmanager
async def following(*those: Watch | Lists | Neighbour) -> AsyncIterator[None]:
    """Run these until the block ends. If one fails, the block does too."""
    async with asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(each.run()) for each in those]
        try:
            yield
        finally:
            for task in running:
                task.cancel()


class Scene:
    """All measured processes: a registry, an operator, a bare kopf, a plain watch and a subscriber."""

    def __init__(
        self,
        kube: KubeApi,
        *,
        registry: Registry,
        operator: Operator,
        bare: Bare,
        watch: Watch,
        lists: Lists,
    ) -> None:
        self.kube = kube
        self.registry = registry
        self.operator = operator
        self.bare = bare
        self.watch = watch
        self.lists = lists

    def used(self) -> tuple[float, float]:
        """Return the processor times of the operator and of the bare kopf."""
        return self.operator.cpu_seconds or 0.0, self.bare.cpu_seconds or 0.0

    async def calm(self) -> None:
        """Wait until both are idle."""
        before = float("-inf")
        while (now := sum(self.used())) > before + CALM:
            before = now
            await asyncio.sleep(1)


def template(service: str, **spec: Any) -> dict[str, Any]:
    """Return the labels, annotations and specification of an annotated pod."""
    notes = {"rollbook.io/register": "true", "rollbook.io/service": service}
    container = {"name": "app", "image": "none", "ports": [{"containerPort": 8080}]}
    return {
        "metadata": {"labels": MANAGED, "annotations": notes},
        "spec": {"containers": [container], "tolerations": ANYWHERE, **spec},
    }


async def until(condition: Callable[[], bool], what: str, seconds: float = 120.0) -> None:
    """Poll until a condition holds.

    Raises:
        RuntimeError: it did not in time.
    """
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"not within {seconds:g} s: {what}")
        await asyncio.sleep(0.005)


@contextlib.asynccontextmanager
async def temporary_namespace(kube: KubeApi) -> AsyncIterator[None]:
    """Create the namespace, and delete it afterwards."""
    path = "/api/v1/namespaces"
    await kube.request("POST", path, body={"metadata": {"name": SPACE}})
    try:
        async with asyncio.timeout(60):
            async for _ in kube.watch(f"{path}/{SPACE}/serviceaccounts"):
                break  # pods need the default service account
        yield
    finally:
        while (await kube.get(PODS, limit="1"))["items"]:
            with contextlib.suppress(KubeError, TimeoutError):  # for many pods it may time out
                await kube.request("DELETE", PODS, params={"gracePeriodSeconds": "0"}, timeout=90)
        ending = await kube.request("DELETE", f"{path}/{SPACE}")
        version = ending["metadata"]["resourceVersion"]
        async with asyncio.timeout(60):
            async for event in kube.watch(
                path, resourceVersion=version, fieldSelector=f"metadata.name={SPACE}"
            ):
                if event["type"] == "DELETED":
                    break  # the next run needs the name


@contextlib.asynccontextmanager
async def set_up(services: Iterable[str], simulated: Iterable[str]) -> AsyncIterator[Scene]:
    """Start everything.

    Args:
        services: the subscribed services.
        simulated: the names of the nodes.

    Raises:
        Skipped: there is no cluster.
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
        operator = Operator(kubeconfig, registry.session_port)
        stack.callback(operator.stop)
        bare = Bare(kubeconfig)
        stack.callback(bare.stop)
        for each in (operator, bare):
            each.start()
        await until(lambda: operator.ready and bare.ready, "both are ready")
        client = await stack.enter_async_context(Client(f"127.0.0.1:{registry.session_port}"))
        watch, lists = Watch(kube), Lists(client, services)
        async with following(watch, lists):
            yield Scene(kube, registry=registry, operator=operator, bare=bare, watch=watch, lists=lists)
