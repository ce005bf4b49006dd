"""How fast a registry change reaches an EndpointSlice, and how many API writes a burst of changes causes.

It needs the cluster of ``KUBECONFIG``, but no nodes. The Services are headless and nothing connects to their
endpoints. One watch in this process observes both the operator's slices and the baseline's.
"""

import asyncio
import contextlib
import os
import statistics
import time
from pathlib import Path
from typing import Any, Final

from benchmarks.cluster.pod_setup import NAMESPACE, Operator, temporary_namespace, until
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Registry, Skipped
from benchmarks.harness.report import Result, Row, Spread, once
from rollbook import Client, Entry
from rollbook_common.kubernetes.kubernetes_api import KubeApi

SLICES: Final = f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices"
SERVICE_LABEL: Final = "kubernetes.io/service-name"
INSTANCES: Final = 10
CHANGES: Final = 10
BURST: Final = 1_000
QUIET_SECONDS: Final = 1.5
"""The pause that separates two changes, so that the operator does not treat them as one burst."""


class SliceWatch:
    """Tracks the number of ready endpoints of each Service, and counts the writes to all slices."""

    def __init__(self, kube: KubeApi) -> None:
        self._kube = kube
        self._ready: dict[str, dict[str, int]] = {}
        self._changed = asyncio.Event()
        self.writes = 0

    async def run(self) -> None:
        version = ""
        while True:
            async for event in self._kube.watch(SLICES, resourceVersion=version):
                metadata = event["object"]["metadata"]
                version = metadata["resourceVersion"]
                if event["type"] != "BOOKMARK":
                    endpoints = () if event["type"] == "DELETED" else event["object"]["endpoints"] or ()
                    slices = self._ready.setdefault(metadata["labels"][SERVICE_LABEL], {})
                    slices[metadata["name"]] = sum(item["conditions"]["ready"] for item in endpoints)
                    self.writes += 1
                    self._changed.set()

    async def wait_for(self, service: str, ready: int) -> float:
        """Wait until a Service has this many ready endpoints, and return the time."""
        async with asyncio.timeout(120):
            while sum(self._ready.get(service, {}).values()) != ready:
                self._changed.clear()
                await self._changed.wait()
        return time.perf_counter()


def _make_entry(service: str, number: int, *, enabled: bool = True) -> Entry:
    return Entry(service=service, ip=f"2001:db8::{number + 1:x}", port=8080, enabled=enabled)


def _make_baseline_slice(size: int) -> dict[str, Any]:
    addresses = (_make_entry("direct", n).ip for n in range(size))
    return {
        "metadata": {"name": "direct", "labels": {SERVICE_LABEL: "direct"}},
        "addressType": "IPv6",
        "ports": [{"name": "http", "port": 8080}],
        "endpoints": [{"addresses": [ip], "conditions": {"ready": True}} for ip in addresses],
    }


async def _create_service(kube: KubeApi, name: str) -> None:
    metadata = {"name": name, "annotations": {"rollbook.io/endpoints-from": name}}
    spec = {"clusterIP": "None", "ipFamilies": ["IPv6"], "ports": [{"name": "http", "port": 80}]}
    await kube.request(
        "POST", f"/api/v1/namespaces/{NAMESPACE}/services", body={"metadata": metadata, "spec": spec}
    )


async def _measure_latency(*, kube: KubeApi, client: Client, watch: SliceWatch, rounds: int) -> Row:
    """Alternately register and deregister one instance, and make the same change to a slice directly."""
    client.put(*(_make_entry("orders", n) for n in range(INSTANCES)))
    await _create_service(kube, "orders")
    await kube.request("POST", SLICES, body=_make_baseline_slice(INSTANCES))
    await watch.wait_for("orders", INSTANCES)
    extra = _make_entry("orders", INSTANCES)
    medians = []
    for _ in range(rounds):
        ours, direct = [], []
        for size in (INSTANCES + 1, INSTANCES) * (CHANGES // 2):
            await asyncio.sleep(QUIET_SECONDS / 2)
            began = time.perf_counter()
            await kube.request("PUT", f"{SLICES}/direct", body=_make_baseline_slice(size))
            direct.append(await watch.wait_for("direct", size) - began)
            await asyncio.sleep(QUIET_SECONDS / 2)
            began = time.perf_counter()
            if size > INSTANCES:
                client.put(extra)
            else:
                client.remove(extra.ref)
            ours.append(await watch.wait_for("orders", size) - began)
        medians.append([statistics.median(seconds) * 1000 for seconds in (ours, direct)])
    measured, baseline = (Spread(column) for column in zip(*medians, strict=True))
    return Row(name="registry change to slice: p50", unit="ms", ours=measured, limit=baseline)


async def _measure_burst(*, client: Client, watch: SliceWatch, enabled: bool) -> list[Row]:
    """Send each change as soon as the registry has confirmed the previous one."""
    await asyncio.sleep(QUIET_SECONDS)
    writes, began = watch.writes, time.perf_counter()
    for n in range(BURST):
        entry = _make_entry("burst", n, enabled=enabled)
        client.put(entry)
        await client.confirmed(entry.ref)
    sent = time.perf_counter()
    complete = await watch.wait_for("burst", BURST if enabled else 0)
    await asyncio.sleep(QUIET_SECONDS)  # include any delayed writes in the count
    name = f"{BURST:,} instances {'registered' if enabled else 'disabled'}"
    return [
        once(f"{name}: API writes", "", watch.writes - writes),
        once(f"{name}: duration of the burst", "ms", (sent - began) * 1000),
        once(f"{name}: last change to slices", "ms", (complete - sent) * 1000),
    ]


async def run(options: Options) -> Result:
    kubeconfig = os.environ.get("KUBECONFIG", "")
    if not kubeconfig:
        raise Skipped("KUBECONFIG must name an otherwise unused cluster: `python -m clusters env`")
    async with contextlib.AsyncExitStack() as stack:
        kube = await stack.enter_async_context(
            KubeApi.from_kubeconfig(Path(kubeconfig), user_agent="benchmark")
        )
        await stack.enter_async_context(temporary_namespace(kube))
        registry = stack.enter_context(Registry())
        flags = ("--endpoint-slices=true", f"--endpoint-slices-namespaces={NAMESPACE}")
        http_port = f"--registry-http-port={registry.port}"
        stack.enter_context(Operator(kubeconfig, registry.session_port, http_port, *flags))
        client = await stack.enter_async_context(Client(f"127.0.0.1:{registry.session_port}"))
        view = (await client.subscribe("unused")).view
        await until(lambda: view.settled, "the registry has completed its initial sync")
        watch = SliceWatch(kube)
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        stack.callback(tasks.create_task(watch.run()).cancel)
        await _create_service(kube, "burst")
        rows = [await _measure_latency(kube=kube, client=client, watch=watch, rounds=options.rounds)]
        for enabled in True, False:
            rows += await _measure_burst(client=client, watch=watch, enabled=enabled)
    return Result(
        rows=rows,
        limit="a direct write of the same change to a slice, until the same watch reports it",
        notes=["the targets are 100 ms at the median and a bounded number of writes per burst"],
    )
