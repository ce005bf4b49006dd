"""The size of a sidecar at its cache limits, and with as many mounted files as it accepts.

In a pod, the cache directory and the mounted files are on a tmpfs, so they count toward the memory limit.
"""

import asyncio
import contextlib
from typing import Final

from benchmarks.capacity.clients import (
    call,
    make_text,
    publish_configs,
    read_metric,
    run_for_each,
    wait_until,
)
from benchmarks.capacity.processes import Peaks, read_settings, scratch_directory
from benchmarks.harness import sample_instances
from benchmarks.harness.chart import MIB, Chart
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Registry, Sidecar
from benchmarks.harness.report import Result, Row, once
from rollbook_common.configs.mount_options import MAX_CONFIG_FILES

FILE_BYTES: Final = MIB


async def _fill_caches(sidecar: Sidecar, limits: dict[str, int], *, check_configs: bool) -> None:
    """Read one service and one configuration more than the sidecar can cache, and check that it evicts."""

    async def read(path: str) -> None:
        async def is_served() -> bool:
            # A first read returns 503 if the registry is slow to respond.
            with contextlib.suppress(RuntimeError):
                return bool(await call(sidecar.port, "GET", path))
            return False

        await wait_until(is_served)

    await run_for_each(lambda n: read(f"/services/orders-{n}"), range(limits["max-services"] + 1), 4)
    await run_for_each(lambda n: read(f"/configs/cached-{n}"), range(limits["max-configs"] + 1), 4)
    for kind in ("services", "configs") if check_configs else ("services",):
        cached, limit = await read_metric(sidecar.port, f"rollbook_sidecar_{kind}"), limits[f"max-{kind}"]
        if cached != limit:
            raise RuntimeError(f"the sidecar caches {cached:g} {kind}, but its limit is {limit}")


async def _measure(name: str, registry: Registry, limits: dict[str, int], *, files: int) -> list[Row]:
    names = ",".join(f"file-{n}" for n in range(files))
    chart = Chart()
    memory = chart.find_sidecar_memory_mib({"rollbook.io/configs": names} if files else {})
    with scratch_directory() as directory:
        mounted = directory / "configs"
        environment = {f"ROLLBOOK_{flag.upper().replace('-', '_')}": str(n) for flag, n in limits.items()}
        environment["ROLLBOOK_CACHE_DIR"] = str(directory / "cache")
        if files:
            environment["ROLLBOOK_CONFIGS"] = names
            environment["ROLLBOOK_CONFIGS_DIR"] = str(mounted)

        async def replace_files(version: int) -> None:
            await publish_configs(registry.port, "file", files, FILE_BYTES, version=version)
            for number in range(files):
                path, expected = (
                    mounted / f"file-{number}",
                    make_text((f"file-{number}", version), FILE_BYTES),
                )

                async def is_written() -> bool:
                    with contextlib.suppress(FileNotFoundError):
                        return path.read_text() == expected  # noqa: B023  # awaited within this iteration
                    return False

                await wait_until(is_written)

        await publish_configs(registry.port, "file", files, FILE_BYTES)
        rows = []
        sidecar = Sidecar(registry.session_port, environment)
        with Peaks(sidecar, directory) as peaks:
            for version, phase in enumerate(("filling", "restarted"), start=2):
                with sidecar:
                    await _fill_caches(sidecar, limits, check_configs=not files)
                    await replace_files(version)
                    # The sidecar saves its cache when it stops.
                    await asyncio.to_thread(sidecar.stop)
                rows.append(
                    once(
                        f"sidecar memory, {name}, {phase}", "MiB", peaks.take_memory(with_files=True), memory
                    )
                )
        return [*rows, once(f"sidecar disk, {name}", "MiB", peaks.disk)]


async def run(options: Options) -> Result:
    settings = read_settings("rollbook-sidecar", "--registry=localhost")
    limits = {
        name: round(settings[name] * options.scale)
        for name in ("max-services", "max-configs", "max-config-bytes")
    }
    some, most = (max(1, round(count * options.scale)) for count in (MAX_CONFIG_FILES // 4, MAX_CONFIG_FILES))
    with Registry({**sample_instances.LONG_TIMEOUTS, "ROLLBOOK_CONFIGS": "true"}) as registry:
        await sample_instances.register(
            registry.port, range((limits["max-services"] + 1) * sample_instances.PER_SERVICE)
        )
        size = limits["max-config-bytes"] // limits["max-configs"]
        await publish_configs(registry.port, "cached", limits["max-configs"] + 1, size)
        rows = [
            *await _measure("full caches", registry, limits, files=0),
            *await _measure(f"full caches and {some} files of 1 MiB", registry, limits, files=some),
            *await _measure(f"{most} files of 1 MiB", registry, limits, files=most),
        ]
    flags = " ".join(f"--{name}={limit}" for name, limit in limits.items())
    return Result(
        rows=rows,
        limit="the chart's default for injected sidecars",
        notes=[
            f"the sidecar evicted at {flags}; each service has {sample_instances.PER_SERVICE} instances",
            "all mounted files are replaced once in each phase",
            "memory includes the cache directory and the mounted files",
        ],
        steady=True,
    )
