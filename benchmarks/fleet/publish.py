"""Measures what it costs one server to deliver a configuration that the whole fleet listens to."""

import argparse
import asyncio
import hashlib
import json
import random
import time
from collections.abc import Mapping
from typing import Any, Final

import aiohttp

from benchmarks.fleet import deployment, load, timed_registry
from benchmarks.fleet.cpu_meter import CpuMeter
from benchmarks.fleet.installation import Installation, open_installation
from benchmarks.harness import machine

SIZES: Final = {"small": 50_000, "large": 500_000}
LISTENERS: Final = 20
QUIET_SECONDS: Final = 1.0
"""How long to keep measuring after a delivery, so that the result includes repeated notifications."""

R_NACOS_STARTS: Final = 8
"""A new r-nacos server sometimes acknowledges configurations without storing them, and is then replaced."""

FIGURES: Final = {
    "small_cpu_ms": "CPU ms, 50 KB",
    "large_cpu_ms": "CPU ms, 500 KB",
    "large_megabytes": "MB sent, 500 KB",
    "large_growth_mib": "Growth of peak memory in MiB, 500 KB",
    "large_pause_ms": "Longest pause in ms, 500 KB",
    "large_notifications": "Notifications, 500 KB",
    "large_delivery_ms": "ms until the last client has the content, 500 KB",
    "reconnect_cpu_ms": f"CPU ms to reconnect with {LISTENERS} listeners each",
}
"""The figures for the whole fleet, and their labels."""

TARGETS: Final = {"small_cpu_ms": 0.9, "large_cpu_ms": 0.4, "large_megabytes": 0.25, "reconnect_cpu_ms": 2.8}
"""The highest acceptable ratios of Rollbook's medians to those of r-nacos, with room for noise."""

LIMITS: Final = {"large_growth_mib": 50, "large_pause_ms": 100}
"""The highest acceptable medians of the figures that do not depend on r-nacos."""

_TOPICS: Final = "order user pay stock cart ship mail search price coupon audit report risk member cache"
_KEYS: Final = "enabled timeout retries url queue-size max-connections min-idle ttl-seconds topic region"


def make_yaml(size: int) -> str:
    """Return at least ``size`` bytes of Spring settings, which gzip compresses to about a fifth."""
    rng = random.Random(size)
    text = ""
    while len(text) < size:
        owner, peer = rng.sample(_TOPICS.split(), 2)
        text += f"{owner}-{peer}-{len(text)}:\n  # The settings of the {peer} client.\n"
        for key in rng.sample(_KEYS.split(), 6):
            topic = rng.choice(_TOPICS.split())
            url = f"http://{topic}-{rng.randrange(99)}.internal/api/{peer}"
            text += (
                f"  {key}: {rng.choice(['true', 'false', rng.randrange(10_000), url, f'{owner}.{topic}'])}\n"
            )
    return text


class _Failure(Exception):  # noqa: N818  # it is a result of the round
    """The fleet did not reach the expected state, so the round has no valid figures."""


class _Round:
    """Publishes configurations to one server, and tracks the hashes of the content that clients must have."""

    def __init__(self, installation: Installation, pods: int, patience: float) -> None:
        self._installation, self._server = installation, installation.server
        self._pods, self._patience = pods, patience
        self._hashes: dict[str, str] = {}
        self._idle_cores = 0.0
        self._tls = installation.tls
        self._url = f"{'https' if self._tls else 'http'}://127.0.0.1:{self._server.port}/nacos/v1/cs/configs"

    async def stores_configs(self) -> bool:
        form = {"dataId": "probe", "group": "DEFAULT_GROUP", "content": "probe"}
        await asyncio.sleep(QUIET_SECONDS)
        async with aiohttp.ClientSession() as http:
            await http.post(self._url, data=form)
            await asyncio.sleep(QUIET_SECONDS)
            return (await http.get(self._url, params=form)).ok

    async def run(self) -> dict[str, float]:
        for number in range(LISTENERS):
            await self._publish(f"shared-{number}.yaml", f"number: {number}\n")
        # The cost of the idle server includes the timer that finds pauses, which only Rollbook runs.
        await asyncio.sleep(QUIET_SECONDS)
        meter = CpuMeter(self._server.pid)
        await asyncio.sleep(QUIET_SECONDS)
        self._idle_cores = meter.read_cores()
        figures = {"idle_cpu_percent": self._idle_cores * 100}

        async with self._installation.run_fleet(self._pods, *self._make_flags()) as fleet:
            await self._wait_until_current(fleet)
            # Discard the first publish, which also pays for what the server initializes on first use.
            await self._measure_publish(fleet, make_yaml(SIZES["small"] // 10))
            for phase, size in SIZES.items():
                measured = await self._measure_publish(fleet, make_yaml(size))
                figures |= {f"{phase}_{name}": value for name, value in measured.items()}

        # Let the server release the old connections. The new clients start with the current content.
        await asyncio.sleep(3)
        meter = CpuMeter(self._server.pid)
        async with self._installation.run_fleet(self._pods, *self._make_flags()) as fleet:
            await self._wait_until_current(fleet)
            figures["reconnect_cpu_ms"] = meter.read_seconds(self._idle_cores) * 1000
        return figures

    def _make_flags(self) -> tuple[str, ...]:
        return "-profile=reader", f"-configs={json.dumps(self._hashes)}", f"-rate={self._pods * 100}"

    async def _publish(self, data_id: str, content: str) -> None:
        form = {"dataId": data_id, "group": "DEFAULT_GROUP", "tenant": load.NAMESPACE, "content": content}
        async with (
            aiohttp.ClientSession() as http,
            http.post(self._url, data=form, ssl=self._tls or True) as response,
        ):
            if (body := await response.text()) != "true":
                raise _Failure(f"the server rejected the publish of {data_id}: {body}")
        self._hashes[data_id] = hashlib.md5(content.encode(), usedforsecurity=False).hexdigest()

    async def _wait_until_current(self, fleet: load.Generator) -> None:
        if not await fleet.wait_until_ready(self._patience):
            raise _Failure(f"the clients did not all connect; the last error was: {fleet.last_error}")
        if outdated := await fleet.wait_for_configs(self._hashes, self._patience):
            raise _Failure(f"{outdated:,} clients lack the content; the last error was: {fleet.last_error}")

    async def _measure_publish(self, fleet: load.Generator, content: str) -> dict[str, float]:
        pid = self._server.pid
        machine.reset_peak_memory(pid)
        resident_mib, logged = machine.resident_mib(pid), len(self._server.read_log())
        earlier = await fleet.send_command("status")
        meter, generator_meter, began = CpuMeter(pid), CpuMeter(fleet.pid), time.monotonic()
        await self._publish("shared-0.yaml", content)
        await self._wait_until_current(fleet)
        delivery_seconds, generator_cores = time.monotonic() - began, generator_meter.read_cores()
        await asyncio.sleep(QUIET_SECONDS)
        await self._wait_until_current(fleet)
        added = fleet.counters - earlier
        figures = {
            "cpu_ms": meter.read_seconds(self._idle_cores) * 1000,
            "megabytes": added["received_bytes"] / 1e6,
            "growth_mib": machine.resident_mib(pid, peak=True) - resident_mib,
            "notifications": added["config_notifications"],
            "delivery_ms": delivery_seconds * 1000,
            "failed_requests": added["failed_requests"],
            "generator_cpu_percent": generator_cores * 100,
        }
        if self._installation.setup != "r-nacos":
            figures["pause_ms"] = timed_registry.find_longest_pause(self._server.read_log()[logged:])
        return figures


async def measure_publish(setup: str, pods: int, given: argparse.Namespace) -> dict[str, Any]:
    """Run one round on a new server: publish each size, and then reconnect all clients."""
    settings = dict(given.setting)
    for _ in range(R_NACOS_STARTS):
        async with open_installation(setup, settings, given.r_nacos, timed_registry.__name__) as installation:
            round_ = _Round(installation, pods, given.patience)
            if setup == "r-nacos" and not await round_.stores_configs():
                continue
            try:
                return {"figures": await round_.run(), "problems": []}
            except _Failure as failure:
                return {"problems": [str(failure)]}
    return {"problems": ["r-nacos did not store any configuration"]}


def judge(setup: str, medians: Mapping[str, Mapping[str, float]]) -> list[tuple[str, bool]]:
    """Describe each target of a setup, and return whether it is met. An absent figure misses its target."""
    ours, verdicts = medians[setup], []
    if setup == "direct" and "r-nacos" in medians:
        verdicts = deployment.compare_with_targets(ours, medians["r-nacos"], TARGETS, FIGURES)
    for name, limit in LIMITS.items():
        if name in ours:
            verdicts.append(
                (f"{FIGURES[name]}: {ours[name]:.0f}, with a limit of {limit}", ours[name] <= limit)
            )
        else:
            verdicts.append((f"{FIGURES[name]}: not measured", False))
    return verdicts
