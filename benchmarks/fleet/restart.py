"""Restarts a server among a running fleet, and records what the pods and the kubelet observe."""

import asyncio
import dataclasses
import time

from benchmarks.fleet.installation import Installation
from benchmarks.fleet.load import Generator
from benchmarks.harness import machine


@dataclasses.dataclass(frozen=True, kw_only=True)
class Restart:
    """The outcome of a restart.

    Attributes:
        recovery_seconds: The time from the start of the new process until every connection had completed its
            requests, or ``None`` if the fleet did not return. The CPU times and attempts cover this period.
        connected: The number of connections that were ready at the end of the observation.
        complete_lists: The lists that contained all running instances as healthy, in responses and in pushes.
            Lists are counted from the start of the shutdown until the end of the observation.
        confirmed_services: The services whose lists were complete in a lookup after the observation.
    """

    shutdown_seconds: float
    recovery_seconds: float | None
    server_cpu_seconds: float
    generator_cpu_seconds: float
    peak_mib: float
    attempts: int
    connections: int
    connected: int
    is_operator_missing: bool
    failed_requests: int
    subscriptions: int
    complete_lists: int
    incomplete_lists: int
    services: int
    confirmed_services: int
    probes: int
    failed_probes: list[str]
    slowest_probe_seconds: float
    last_error: str

    def list_problems(self) -> list[str]:
        checks = {
            "the fleet did not return in time": self.recovery_seconds is not None,
            f"{self.connected:,} of {self.connections:,} connections were ready at the end": (
                self.connected == self.connections
            ),
            "the operator did not reconnect": not self.is_operator_missing,
            f"{self.incomplete_lists:,} lists lacked a running instance": not self.incomplete_lists,
            f"{self.subscriptions:,} subscriptions received only {self.complete_lists:,} complete lists": (
                self.complete_lists >= self.subscriptions
            ),
            f"the final lookups confirmed {self.confirmed_services:,} of {self.services:,} services": (
                0 < self.confirmed_services == self.services
            ),
            "no probe succeeded": self.probes > len(self.failed_probes),
            f"{len(self.failed_probes)} probes failed: {sorted(set(self.failed_probes))}": (
                not self.failed_probes
            ),
        }
        return [problem for problem, has_passed in checks.items() if not has_passed]


async def restart_server(
    installation: Installation, fleet: Generator, *, downtime: float, patience: float, watch: float
) -> Restart:
    """Restart the server, wait up to ``patience`` seconds for the fleet, then observe it for ``watch``."""
    server = installation.server
    before = await fleet.send_command("status")
    began = time.monotonic()
    await installation.stop_server()
    shutdown_seconds = time.monotonic() - began
    await asyncio.sleep(downtime)

    while_down = await fleet.send_command("status")
    if while_down["ready"]:
        raise RuntimeError(f"{while_down['ready']} connections did not notice that the server had stopped")
    began, generator_cpu = time.monotonic(), fleet.cpu_seconds
    server.start()
    async with installation.probing() as probes:
        has_returned = await fleet.wait_until_ready(patience)
        recovery_seconds = time.monotonic() - began
        server_cpu, generator_cpu = server.cpu_seconds or 0.0, fleet.cpu_seconds - generator_cpu
        attempts = fleet.counters["attempts"] - while_down["attempts"]
        if has_returned:
            await asyncio.sleep(watch)
    server.check_running()
    after = await fleet.send_command("verify" if has_returned else "status")
    added = after - before
    return Restart(
        shutdown_seconds=shutdown_seconds,
        recovery_seconds=recovery_seconds if has_returned else None,
        server_cpu_seconds=server_cpu,
        generator_cpu_seconds=generator_cpu,
        peak_mib=machine.resident_mib(server.pid, peak=True),
        attempts=attempts,
        connections=after["connections"],
        connected=after["ready"],
        is_operator_missing=installation.operator is not None and not installation.operator.connected,
        failed_requests=added["failed_requests"],
        subscriptions=after["subscriptions"],
        complete_lists=added["complete_lists"],
        incomplete_lists=added["incomplete_lists"],
        services=added["final_lookups"],
        confirmed_services=added["final_lookups"] - added["failed_final_lookups"],
        probes=len(probes.durations),
        failed_probes=probes.failures,
        slowest_probe_seconds=max(probes.durations, default=0.0),
        last_error=fleet.last_error,
    )
