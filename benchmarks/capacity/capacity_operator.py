"""The size of an operator that publishes as many ConfigMaps of 1 MB as the registry accepts.

It needs an otherwise unused cluster in ``KUBECONFIG``, because the operator watches all namespaces.
"""

import asyncio
import contextlib
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from benchmarks.capacity.clients import call, expect_rejection, make_text, run_for_each, wait_until
from benchmarks.capacity.processes import TIMEOUT, ChartRegistry, Peaks, scratch_directory
from benchmarks.harness import machine
from benchmarks.harness.chart import Chart, Workload
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Process, Skipped, free_port
from benchmarks.harness.report import Result, once
from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_registry.configs.core.size_accounting import RECORD_BYTES

CONFIG_MAP_BYTES: Final = 1_000_000


class _ChartOperator(Process):
    start_timeout = TIMEOUT

    def __init__(self, workload: Workload, registry: ChartRegistry, kubeconfig: str, namespace: str) -> None:
        port = free_port()
        super().__init__(
            machine.script("rollbook-operator"),
            *(flag for flag in workload.args if not flag.startswith("--token-file")),
            f"--registry=127.0.0.1:{registry.session_port}",
            f"--registry-http-port={registry.port}",
            f"--kubeconfig={kubeconfig}",
            f"--pod-namespace={namespace}",
            f"--health-port={port}",
            name="operator",
            port=port,
            ready="/readyz",
        )


@contextlib.asynccontextmanager
async def _create_namespace(kube: KubeApi) -> AsyncIterator[str]:
    body = {"metadata": {"generateName": "rollbook-capacity-"}}
    name = (await kube.request("POST", "/api/v1/namespaces", body=body))["metadata"]["name"]
    try:
        yield name
    finally:
        # Deleting only the namespace would leave the ConfigMaps visible to other operators for a while.
        path = f"/api/v1/namespaces/{name}"
        async for page in kube.list_pages(f"{path}/configmaps", metadata_only=True):
            for item in page["items"]:
                await kube.request("DELETE", f"{path}/configmaps/{item['metadata']['name']}")
        await kube.request("DELETE", path)


async def run(options: Options) -> Result:
    kubeconfig = os.environ.get("KUBECONFIG", "")
    if not kubeconfig:
        raise Skipped("KUBECONFIG must name an otherwise unused cluster: `python -m clusters env`")
    chart = Chart()
    pod = chart.workloads["operator"]
    async with contextlib.AsyncExitStack() as stack:
        kube = await stack.enter_async_context(
            KubeApi.from_kubeconfig(Path(kubeconfig), user_agent="benchmark")
        )
        namespace = await stack.enter_async_context(_create_namespace(kube))
        directory = stack.enter_context(scratch_directory())
        registry = stack.enter_context(
            ChartRegistry(chart.workloads["registry"], directory, scale=options.scale)
        )
        operator = stack.enter_context(_ChartOperator(pod, registry, kubeconfig, namespace))
        peaks = stack.enter_context(Peaks(operator))
        count = registry.limits["max-config-bytes"] // (CONFIG_MAP_BYTES + RECORD_BYTES)

        async def create(number: int) -> None:
            name = f"large-{number}"
            metadata = {"name": name, "labels": {"rollbook.io/publish": "true"}}
            body = {"metadata": metadata, "data": {name: make_text(name, CONFIG_MAP_BYTES)}}
            await kube.request("POST", f"/api/v1/namespaces/{namespace}/configmaps", body=body, timeout=120)

        async def are_all_published() -> bool:
            listed = json.loads(await call(registry.port, "GET", "/configs?search=large-&size=1"))
            return bool(listed["total"] == count)

        idle = peaks.take_memory()
        await run_for_each(create, range(count), concurrency=2)
        await wait_until(are_all_published)
        extra = {"configs": [{"data_id": "extra", "text": "x" * CONFIG_MAP_BYTES}]}
        await expect_rejection("--max-config-bytes", registry.port, "POST", "/configs", extra)
        await asyncio.to_thread(operator.stop)
        filling = peaks.take_memory()

        # The most demanding restart is one in which the operator has to publish everything again.
        await asyncio.to_thread(registry.stop)
        for path in registry.data.iterdir():
            path.unlink()
        for process in (registry, operator):
            process.start()
            await asyncio.to_thread(process.wait_ready, 0.2)
        await wait_until(are_all_published)
        restarted = peaks.take_memory()
    return Result(
        rows=[
            once("operator memory, idle", "MiB", idle, pod.memory_mib),
            once("operator memory, filling", "MiB", filling, pod.memory_mib),
            once("operator memory, restarted", "MiB", restarted, pod.memory_mib),
        ],
        limit="the chart's default",
        notes=[
            f"{count} ConfigMaps of 1 MB and no pods",
            "after the restart, the registry is empty and is filled again",
        ],
        steady=True,
    )
