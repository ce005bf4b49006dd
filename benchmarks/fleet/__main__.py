"""Measure what a fleet of Nacos pods costs while it is idle, and how it returns after a restart.

The server has one core, and the pods share another. Everything runs in an isolated network namespace. The
exit status is 1 if a fleet does not return to Rollbook, a list lacks a running instance, or a probe fails.
r-nacos is only the baseline, so its problems do not affect the exit status.

With --replicated, three replicas share the server's core, and go through rolling restarts and replica losses.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import itertools
import json
import logging
import signal
import sys
import time
from pathlib import Path
from typing import Any, Final

import uvloop

from benchmarks.fleet import disruptions, load
from benchmarks.fleet.installation import SETUPS, open_installation
from benchmarks.fleet.restart import restart_server
from benchmarks.fleet.stateful_set import REPLICAS, open_stateful_set
from benchmarks.harness import etcd, machine, network, process
from benchmarks.harness.report import number
from benchmarks.peers.servers import install_r_nacos
from rollbook_common.program.system_resources import raise_descriptor_limit

OUT: Final = process.ROOT / "build" / "benchmarks"
QUICK: Final = {"pods": [100], "settle": 1.0, "idle": 2.0, "downtime": 1.0, "watch": 2.0, "repeat": 1}


async def _measure_fleet(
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


async def _measure_replicas(application: str, pods: int, given: argparse.Namespace) -> dict[str, Any]:
    if given.profile:
        process.profile_directory = OUT / "profile" / "fleet" / f"replicated-{application}-{pods}"
    async with (
        open_stateful_set(dict(given.setting)) as replicas,
        replicas.installation.run_fleet(pods, f"-profile={application}", f"-rate={given.rate}") as fleet,
    ):
        replicas.fleet = fleet
        if not await fleet.wait_until_ready(pods / given.rate + given.patience):
            return {"problems": [f"the fleet did not start; the last error was: {fleet.last_error}"]}
        await asyncio.sleep(given.settle)
        began, used = time.monotonic(), sum(replica.cpu_seconds or 0.0 for replica in replicas.replicas)
        await asyncio.sleep(given.idle)
        used = sum(replica.cpu_seconds or 0.0 for replica in replicas.replicas) - used
        # The replicas share one core, so this is also the average use of each replica's quota.
        idle_percent = used / (time.monotonic() - began) * 100
        print(f"  idle at {idle_percent:.1f}% of each replica's quota", flush=True)
        # Refresh the counters, so that the first event excludes the incomplete lists from the pods' startup.
        await fleet.send_command("status")
        outcomes = []
        for event in (event for event in given.events for _ in range(given.repeat)):
            outcomes.append(await disruptions.disrupt(event, replicas, fleet, patience=given.patience))
            print(f"  {outcomes[-1]}", flush=True)
            if outcomes[-1].seconds is None:
                break
    return {
        "modeled_pods": pods * REPLICAS,
        "idle_cpu_percent": idle_percent,
        "disruptions": [dataclasses.asdict(outcome) for outcome in outcomes],
        "problems": [problem for outcome in outcomes for problem in outcome.list_problems()],
    }


def save_run(path: Path, run: dict[str, Any]) -> None:
    """Add a run to the result file, replacing any earlier run of the same fleet, setup, and event."""

    def identify(each: dict[str, Any]) -> tuple[int, int, int, int]:
        event = disruptions.EVENTS.index(each["event"]) if "event" in each else 0
        return (
            load.PROFILES.index(each["application"]),
            each["pods"],
            list(SETUPS).index(each["setup"]),
            event,
        )

    earlier = json.loads(path.read_text())["runs"] if path.exists() else []
    runs = {identify(each): each for each in (*earlier, run)}
    document = {"benchmark": path.stem, "runs": [runs[key] for key in sorted(runs)]}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(document, indent=2) + "\n")


def save_replicated_run(path: Path, run: dict[str, Any]) -> None:
    """Save each kind of event separately, so that a run of one kind keeps the results of the other."""
    for event, group in itertools.groupby(run["disruptions"], key=lambda outcome: outcome["event"]):
        outcomes = list(group)
        problems = [text for each in outcomes for text in disruptions.Disruption(**each).list_problems()]
        save_run(path, run | {"event": event, "disruptions": outcomes, "problems": problems})


def _parse_setting(text: str) -> tuple[str, str]:
    name, value = text.split("=", 1)
    return "ROLLBOOK_" + name.upper().replace("-", "_"), value


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.fleet",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--pods", type=int, nargs="+", default=[2000], help="the fleet sizes, in multiples of 10")
    add("--setups", nargs="+", choices=SETUPS, default=list(SETUPS), help="how the pods connect")
    add("--applications", nargs="+", choices=load.PROFILES, default=["spring"], help="what the pods run")
    add("--replicated", action="store_true", help="run three replicas in the production setup; requires root")
    add(
        "--events",
        nargs="+",
        choices=disruptions.EVENTS,
        default=disruptions.EVENTS,
        help="the events to run with --replicated",
    )
    add("--repeat", type=int, default=5, help="how many times in a row each of the events happens")
    add("--rate", type=int, default=200, help="the maximum number of pods to start per second")
    add("--settle", type=float, default=5.0, help="seconds between the start and the idle measurement")
    add("--idle", type=float, default=10.0, help="seconds for which the idle fleet is measured")
    add("--downtime", type=float, default=10.0, help="seconds for which the server is down")
    add("--patience", type=float, default=180.0, help="seconds to wait for the fleet to connect")
    add("--watch", type=float, default=20.0, help="seconds to keep observing after the fleet has returned")
    add(
        "--setting",
        type=_parse_setting,
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="a setting of the registry, such as max-nacos-connections=20000; can be repeated",
    )
    add(
        "--profile",
        action="store_true",
        help="write profiles to build/benchmarks/profile, and save no results",
    )
    add("--quick", action="store_true", help="do a short trial run without saving results")
    add("--r-nacos", type=Path, metavar="PROGRAM", help="the r-nacos binary; Cargo installs it if omitted")
    add(network.PRIVATE_FLAG, action="store_true", help=argparse.SUPPRESS)
    if parser.parse_args().quick:
        parser.set_defaults(**QUICK)
    given = parser.parse_args()
    if any(pods <= 0 or pods % load.PODS_PER_APPLICATION for pods in given.pods):
        parser.error(f"--pods must be positive multiples of {load.PODS_PER_APPLICATION}")
    if given.rate <= 0 or given.repeat <= 0:
        parser.error("--rate and --repeat must be positive")
    if given.replicated:
        given.setups = ["production"]
    return given


def main() -> None:
    given = _parse()
    if not given.network_is_private:
        load.build_generator()
        if given.replicated:
            # Building etcd needs network access, so do it before entering the private network namespace.
            etcd.program()
        needs_r_nacos = "r-nacos" in given.setups and given.r_nacos is None
        more = ["--r-nacos", str(install_r_nacos())] if needs_r_nacos else []
        network.enter_private_network("benchmarks.fleet", *more)
    # Turn SIGTERM into SystemExit so that the ``with`` blocks stop the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    # The operator's client would otherwise warn about every restart.
    logging.getLogger("rollbook.client").setLevel(logging.ERROR)
    # r-nacos inherits this limit. A pod has at most five connections.
    raise_descriptor_limit(5 * max(given.pods))
    machine.pin_load()
    has_failed = False
    for application, pods, setup in itertools.product(given.applications, given.pods, given.setups):
        print(f"{pods:,} {application} pods, {setup}", flush=True)
        background = machine.BackgroundLoad()
        if given.replicated:
            result = uvloop.run(_measure_replicas(application, pods, given))
        else:
            result = uvloop.run(_measure_fleet(setup, application, pods, given))
        result["others"] = background.others()
        for name, value in result.items():
            if name != "disruptions":
                print(f"  {name:24} {number(value) if isinstance(value, float) else value}", flush=True)
        has_failed = has_failed or (bool(result["problems"]) and setup != "r-nacos")
        if "idle_cpu_percent" in result and not given.quick and not given.profile:
            options = {name: getattr(given, name) for name in ("downtime", "patience", "watch", "setting")}
            run = {"application": application, "pods": pods, "setup": setup, "label": SETUPS[setup]}
            run |= result | {"options": options, "machine": machine.describe()}
            if given.replicated:
                save_replicated_run(OUT / "replicated_fleet.json", run)
            else:
                save_run(OUT / "fleet.json", run)
    sys.exit(1 if has_failed else 0)


if __name__ == "__main__":
    main()
