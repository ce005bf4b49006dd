"""Measures what it costs one server to replace the pods of a service that the whole fleet calls."""

import asyncio
import contextlib
import dataclasses
import statistics
import time
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Any, Final

from benchmarks.fleet.cpu_meter import CpuMeter
from benchmarks.fleet.installation import Installation
from benchmarks.fleet.load import Generator
from benchmarks.fleet.replacement import PodReplacer
from benchmarks.harness import machine

SINGLE_REPLACEMENTS: Final = 5
PAUSE_SECONDS: Final = 1.5
"""The pause after a start or a stop, in which a server delivers the change and the callers acknowledge it."""

WAVE_INTERVAL: Final = 0.2
DELIVERY_TIMEOUT: Final = 20.0

FIGURES: Final = {
    "single_megabytes": "MB sent, one pod at a time",
    "single_cpu_ms": "CPU ms, one pod at a time",
    "single_pushes": "Pushes per caller, one pod at a time",
    "drop_ms": "ms until the last caller drops a stopped pod, one at a time",
    "wave_megabytes": "MB sent, in a wave",
    "wave_cpu_ms": "CPU ms, in a wave",
    "wave_pushes": "Pushes per caller, in a wave",
}
"""The figures for each replaced pod, and their labels."""

NOISY_FIGURE: Final = "single_cpu_ms"
"""This figure is not published, because subtracting the idle CPU time makes it vary by about 100 ms."""

_COMMON_TARGETS: Final = {"drop_ms": 0.4, "wave_cpu_ms": 1.8, "wave_pushes": 1.0}
TARGETS: Final = {
    "production": _COMMON_TARGETS | {"single_megabytes": 0.06, "single_cpu_ms": 1.5},
    "zones": _COMMON_TARGETS | {"single_megabytes": 0.16, "single_cpu_ms": 2.0},
}
"""For each setup, the highest acceptable ratios of its medians to those of r-nacos, with room for noise."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Round:
    """The outcome of replacing five pods one at a time, and then a quarter of the service in a wave.

    Attributes:
        figures: The values of `FIGURES`. The CPU time excludes what the idle fleet costs in the same time,
            but the bytes include all traffic. The drop time is a median, and it is absent if a caller kept a
            pod. Each phase also records the generator's CPU use, which shows whether it was the bottleneck.
        outdated_lists: The callers' lists that still differed from the running pods well after a replacement.
    """

    figures: dict[str, float]
    idle_cpu_percent: float
    resident_mib: float
    failed_requests: int
    complete_lists: int
    incomplete_lists: int
    outdated_lists: int
    probes: int
    failed_probes: list[str]
    slowest_probe_seconds: float
    last_error: str = ""

    def list_problems(self) -> list[str]:
        checks = {
            "no caller received a list": self.complete_lists > 0,
            f"{self.incomplete_lists:,} lists lacked a running instance": not self.incomplete_lists,
            f"{self.outdated_lists:,} lists never came to match the running pods": not self.outdated_lists,
            "a stopped pod was not dropped by every caller": "drop_ms" in self.figures,
            "no probe succeeded": self.probes > len(self.failed_probes),
            f"{len(self.failed_probes)} probes failed: {sorted(set(self.failed_probes))}": (
                not self.failed_probes
            ),
        }
        return [problem for problem, has_passed in checks.items() if not has_passed]


async def deploy(installation: Installation, fleet: Generator, *, idle: float, patience: float) -> Round:
    """Measure a settled fleet for ``idle`` seconds, and then replace pods of its popular service."""
    server, callers = installation.server, len(fleet.pods) - fleet.popular_pods
    replacer = PodReplacer(installation, fleet, patience=patience)
    figures: dict[str, float] = {}

    @contextlib.asynccontextmanager
    async def measure_phase(phase: str, pods: int) -> AsyncIterator[None]:
        earlier, began = await fleet.send_command("status"), time.monotonic()
        server_meter, generator_meter = CpuMeter(server.pid), CpuMeter(fleet.pid)
        yield
        cpu_seconds = (server_meter.read_cores() - idle_cores) * (time.monotonic() - began)
        added = await fleet.send_command("status") - earlier
        figures[f"{phase}_megabytes"] = added["received_bytes"] / 1e6 / pods
        figures[f"{phase}_cpu_ms"] = cpu_seconds * 1000 / pods
        figures[f"{phase}_pushes"] = added["popular_pushes"] / callers / pods
        figures[f"{phase}_generator_cpu_percent"] = generator_meter.read_cores() * 100

    async def count_outdated_lists() -> int:
        await asyncio.sleep(PAUSE_SECONDS)
        return await fleet.wait_until_current(DELIVERY_TIMEOUT)

    # The lists are incomplete while the fleet starts, so wait for the last of those lists before counting.
    await fleet.wait_until_current(DELIVERY_TIMEOUT)
    before = await fleet.send_command("status")
    async with installation.probing() as probes:
        idle_meter = CpuMeter(server.pid)
        await asyncio.sleep(idle)
        idle_cores = idle_meter.read_cores()

        server.reset_profile()
        stopped, outdated = [], 0
        async with measure_phase("single", SINGLE_REPLACEMENTS):
            for _ in range(SINGLE_REPLACEMENTS):
                stopped.append(await replacer.replace_oldest(replacer.popular, overlap=PAUSE_SECONDS))
                outdated += await count_outdated_lists()
        if not outdated and fleet.drop_seconds.keys() >= set(stopped):
            figures["drop_ms"] = statistics.median(fleet.drop_seconds[uid] for uid in stopped) * 1000

        wave = max(1, fleet.popular_pods // 4)
        async with measure_phase("wave", wave):
            await replacer.replace_steadily(replacer.popular, wave, WAVE_INTERVAL)
            outdated += await count_outdated_lists()
    server.check_running()
    added = await fleet.send_command("status") - before
    if added["incomplete_lists"]:
        print(f"  {fleet.last_incomplete_list}", flush=True)
    return Round(
        figures=figures,
        idle_cpu_percent=idle_cores * 100,
        resident_mib=machine.resident_mib(server.pid),
        failed_requests=added["failed_requests"],
        complete_lists=added["complete_lists"],
        incomplete_lists=added["incomplete_lists"],
        outdated_lists=outdated,
        probes=len(probes.durations),
        failed_probes=probes.failures,
        slowest_probe_seconds=max(probes.durations, default=0.0),
        last_error=fleet.last_error if added["failed_requests"] else "",
    )


def compute_medians(rounds: Sequence[Mapping[str, Any]], names: Iterable[str] = FIGURES) -> dict[str, float]:
    """Return the median of each figure, omitting any figure that a round could not measure."""
    return {
        name: statistics.median(each["figures"][name] for each in rounds)
        for name in names
        if all(name in each.get("figures", ()) for each in rounds)
    }


def compare_with_targets(
    ours: Mapping[str, float],
    baseline: Mapping[str, float],
    targets: Mapping[str, float],
    labels: Mapping[str, str] = FIGURES,
) -> list[tuple[str, bool]]:
    """Describe each target, and return whether the medians meet it. An absent figure misses its target."""
    verdicts = []
    for name, target in targets.items():
        if name in ours and baseline.get(name, 0) > 0:
            ratio = ours[name] / baseline[name]
            text = f"{labels[name]}: {ratio:.2f} times r-nacos, with a target of {target}"
            verdicts.append((text, ratio <= target))
        else:
            verdicts.append((f"{labels[name]}: not measured", False))
    return verdicts
