"""Starts the servers and the fleet for each kind of run, and collects the result."""

import argparse
import asyncio
import dataclasses
import statistics
import time
from typing import Any, Final

from benchmarks.fleet import deployment, disruptions
from benchmarks.fleet.cpu_meter import CpuMeter
from benchmarks.fleet.installation import Probes, open_installation
from benchmarks.fleet.replacement import PodReplacer
from benchmarks.fleet.restart import restart_server
from benchmarks.fleet.stateful_set import open_stateful_set
from benchmarks.harness import machine, process

OUT: Final = process.ROOT / "build" / "benchmarks"


async def measure_restart(
    setup: str, application: str, pods: int, given: argparse.Namespace
) -> dict[str, Any]:
    def profile_next_process(phase: str) -> None:
        if given.profile:
            process.profile_directory = OUT / "profile" / "fleet" / f"{setup}-{application}-{pods}-{phase}"

    profile_next_process("idle")
    async with open_installation(setup, dict(given.setting), given.r_nacos) as installation:
        server = installation.server
        await asyncio.sleep(1)
        empty_mib = machine.resident_mib(server.pid)
        async with installation.run_fleet(pods, f"-profile={application}", f"-rate={given.rate}") as fleet:
            began = time.monotonic()
            if not await fleet.wait_until_ready(pods / given.rate + given.patience):
                counts = f"{fleet.counters['ready']:,} of {fleet.counters['connections']:,} connections"
                return {"problems": [f"only {counts} started; the last error was: {fleet.last_error}"]}
            start_seconds = time.monotonic() - began
            print(f"  started in {start_seconds:.0f} s", flush=True)
            await asyncio.sleep(given.settle)

            server.reset_profile()
            began, used = time.monotonic(), server.cpu_seconds or 0.0
            await asyncio.sleep(given.idle)
            idle_percent = ((server.cpu_seconds or 0.0) - used) / (time.monotonic() - began) * 100
            resident_mib = machine.resident_mib(server.pid)
            print(f"  idle at {idle_percent:.1f}% of a core and {resident_mib:.0f} MiB", flush=True)

            profile_next_process("restart")
            restart = await restart_server(
                installation, fleet, downtime=given.downtime, patience=given.patience, watch=given.watch
            )
            if restart.list_problems():
                print(f"  the end of the server's log:\n{server.read_log_tail()}")
    return {
        "start_seconds": start_seconds,
        "idle_cpu_percent": idle_percent,
        "empty_mib": empty_mib,
        "resident_mib": resident_mib,
        "kib_per_pod": (resident_mib - empty_mib) * 1024 / pods,
        **dataclasses.asdict(restart),
        "problems": restart.list_problems(),
    }


async def measure_deployment(
    setup: str, application: str, pods: int, given: argparse.Namespace
) -> dict[str, Any]:
    if given.profile:
        process.profile_directory = OUT / "profile" / "fleet" / f"{setup}-{application}-{pods}-deployment"
    flags = f"-profile={application}", f"-rate={given.rate}"
    async with (
        open_installation(setup, dict(given.setting), given.r_nacos) as installation,
        installation.run_fleet(pods, *flags, popular_pods=given.popular_pods) as fleet,
    ):
        if not await fleet.wait_until_ready(pods / given.rate + given.patience):
            return {"problems": [f"the fleet did not start; the last error was: {fleet.last_error}"]}
        await asyncio.sleep(given.settle)
        outcome = await deployment.deploy(installation, fleet, idle=given.idle, patience=given.patience)
        problems = outcome.list_problems()
        if setup == "zones":
            # The results are valid only if every caller has the full zone preference.
            shares = (await installation.request_as_operator("GET", "split-callers"))["shares"]
            if not shares or any(each["reason"] for each in shares):
                problems.append(f"not all callers prefer their zone: {shares[:1]}")
    return dataclasses.asdict(outcome) | {"problems": problems}


async def measure_replicas(
    count: int, application: str, pods: int, given: argparse.Namespace
) -> dict[str, Any]:
    if given.profile:
        process.profile_directory = OUT / "profile" / "fleet" / f"{count}-replicas-{application}-{pods}"
    flags = f"-profile={application}", f"-rate={given.rate}"
    popular_pods = given.popular_pods if disruptions.DEPLOYMENT in given.events else 0
    began = time.monotonic()
    async with (
        open_stateful_set(count, dict(given.setting)) as replicas,
        replicas.installation.run_fleet(pods, *flags, popular_pods=popular_pods) as fleet,
    ):
        empty_mib = [machine.resident_mib(replica.pid) for replica in replicas.replicas]
        replicas.fleet = fleet
        if not await fleet.wait_until_ready(pods / given.rate + given.patience):
            return {"problems": [f"the fleet did not start; the last error was: {fleet.last_error}"]}
        await fleet.wait_until_current(deployment.DELIVERY_TIMEOUT)
        await replicas.wait_until_settled()
        print(f"  started in {time.monotonic() - began:.0f} s", flush=True)
        replicas.apply_quotas()
        await asyncio.sleep(given.settle)
        # The startup is not part of any event, so discard its probes and its log.
        replicas.probes = Probes()
        replicas.take_log_events()
        meters = [CpuMeter(replica.pid) for replica in replicas.replicas]
        await asyncio.sleep(given.idle)
        # The replicas share one core, so this is also the average use of each replica's quota.
        idle_percent = sum(meter.read_cores() for meter in meters) * 100
        resident_mib = [machine.resident_mib(replica.pid) for replica in replicas.replicas]
        print(f"  idle at {idle_percent:.1f}% of each replica's quota", flush=True)
        # Refresh the counters, so that the first event excludes the incomplete lists from the pods' startup.
        await fleet.send_command("status")
        replacer = PodReplacer(replicas.installation, fleet, patience=given.patience)
        timing = {name: getattr(given, name) for name in ("patience", "duration", "interval")}
        outcomes = []
        for event in (event for event in given.events for _ in range(given.repeat)):
            outcomes.append(await disruptions.disrupt(event, replicas, replacer, **timing))
            print(f"  {outcomes[-1]}", flush=True)
            if outcomes[-1].seconds is None:
                break
        peak_mib = max(machine.resident_mib(replica.pid, peak=True) for replica in replicas.replicas)
    return {
        "replicas": count,
        "modeled_pods": pods * count,
        "popular_pods": popular_pods,
        "idle_cpu_percent": idle_percent,
        "empty_mib": statistics.mean(empty_mib),
        "resident_mib": statistics.mean(resident_mib),
        "peak_mib": peak_mib,
        "disruptions": [dataclasses.asdict(outcome) for outcome in outcomes],
        "problems": [problem for outcome in outcomes for problem in outcome.list_problems()],
    }
