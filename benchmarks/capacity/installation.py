"""Fills an installation to its default limits, restarts it, and compares its size with the chart's limits.

``python -m benchmarks capacity`` runs four parts, which can also run separately: ``capacity_sqlite`` and
``capacity_etcd``, which this module implements, and ``capacity_sidecar`` and ``capacity_operator``.
"""

import asyncio
import contextlib
import time
from typing import Final

from benchmarks.capacity.clients import SUBSCRIPTIONS, Clients, read_metric, wait_until
from benchmarks.capacity.processes import ChartEtcd, ChartRegistry, Peaks, scratch_directory
from benchmarks.harness.chart import MIB, Chart
from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, once

CONTENT_FACTOR: Final = 1.3
"""The target for configurations alone is the idle size plus this multiple of their content."""


async def _restart(registry: ChartRegistry, etcd: ChartEtcd | None) -> None:
    processes = [registry] if etcd is None else [etcd, registry]
    for process in processes:
        process.start()
        await asyncio.to_thread(process.wait_ready, 0.2)


async def _wait_for_snapshot(registry: ChartRegistry, after: float) -> None:
    snapshot = registry.data / "snapshot"

    async def is_saved() -> bool:
        return snapshot.exists() and snapshot.stat().st_mtime > after

    await wait_until(is_saved)


async def measure(options: Options, *, with_etcd: bool) -> Result:
    chart = Chart("etcd.enabled=true", "registry.persistence.enabled=false") if with_etcd else Chart()
    pod = chart.workloads["registry"]
    with scratch_directory() as directory, contextlib.ExitStack() as stack:
        etcd = stack.enter_context(ChartEtcd(chart.workloads["etcd"], directory)) if with_etcd else None
        registry = stack.enter_context(ChartRegistry(pod, directory, scale=options.scale, store=etcd))
        peaks = stack.enter_context(Peaks(registry, registry.data))
        # etcd maps its database into memory, but the kernel reclaims those pages before it kills a container.
        etcd_peaks = stack.enter_context(Peaks(etcd, etcd.data, field="RssAnon")) if etcd else None
        clients = Clients(registry)
        stack.callback(clients.disconnect)

        idle = peaks.take_memory()
        content = clients.content_bytes / MIB
        await clients.publish_configs()
        await clients.check_config_limits()
        await asyncio.to_thread(registry.stop)
        configs = peaks.take_memory()
        await _restart(registry, None)
        await clients.check_config_limits()
        configs_restarted = peaks.take_memory()

        await clients.connect()
        await _wait_for_snapshot(registry, after=0)
        await asyncio.to_thread(registry.stop)
        clients.disconnect()
        full = peaks.take_memory()
        if etcd and etcd_peaks:
            await asyncio.to_thread(etcd.stop)
            etcd_full = etcd_peaks.take_memory()

        await _restart(registry, etcd)
        restarted_at = time.time()
        restored = await read_metric(registry.port, "rollbook_instances")
        await clients.check_config_limits()
        await clients.connect(restarted=True)
        # The volume is fullest while a complete snapshot replaces another.
        await _wait_for_snapshot(registry, after=restarted_at)

        target = idle + CONTENT_FACTOR * content
        rows = [
            once("registry memory, idle", "MiB", idle),
            once("registry memory, configurations only, filling", "MiB", configs, target),
            once("registry memory, configurations only, restarted", "MiB", configs_restarted, target),
            once(
                "growth per byte of content",
                "x",
                (max(configs, configs_restarted) - idle) / content,
                CONTENT_FACTOR,
            ),
            once("registry memory, all limits, filling", "MiB", full, pod.memory_mib),
            once("registry memory, all limits, restarted", "MiB", peaks.take_memory(), pod.memory_mib),
            once("registry disk", "MiB", peaks.disk, pod.volume_mib),
        ]
        if etcd_peaks:
            member = chart.workloads["etcd"]
            rows += [
                once("etcd memory, filling", "MiB", etcd_full, member.memory_mib),
                once("etcd memory, restarted", "MiB", etcd_peaks.take_memory(), member.memory_mib),
                once("etcd disk", "MiB", etcd_peaks.disk, member.volume_mib),
            ]
    reached = dict(registry.limits)
    notes = [
        f"{content:,.0f} MiB of content; each session has {SUBSCRIPTIONS} subscriptions",
        f"the restarted registry loaded {restored:,.0f} instances from its snapshot",
        "one replica, without authentication or TLS for clients; memory excludes the kernel's socket buffers",
    ]
    if clients.grpc_connections < reached["max-nacos-connections"]:
        limit = reached.pop("max-nacos-connections")
        notes.append(
            f"the limit for open files allowed only {clients.grpc_connections:,} "
            f"of {limit:,} gRPC connections"
        )
    flags = " ".join(f"--{name}={limit}" for name, limit in reached.items())
    return Result(
        rows=rows,
        limit=f"the chart's default; for configurations only, "
        f"the idle size plus {CONTENT_FACTOR} times the content",
        notes=[f"the next item was rejected at {flags}", *notes],
        steady=True,
    )
