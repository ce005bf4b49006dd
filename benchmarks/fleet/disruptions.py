"""Restarts replicas, kills them, or replaces pods, and records what the pods and the kubelet observe."""

import asyncio
import dataclasses
import json
import math
import statistics
import time
from typing import Final

from benchmarks.fleet.cpu_meter import CpuMeter
from benchmarks.fleet.deployment import DELIVERY_TIMEOUT
from benchmarks.fleet.installation import Probes
from benchmarks.fleet.replacement import PodReplacer
from benchmarks.fleet.stateful_set import StatefulSet
from benchmarks.harness.process import ROOT

ROLLING_RESTART: Final = "rolling-restart"
REPLICA_LOSS: Final = "replica-loss"
DEPLOYMENT: Final = "deployment"
EVENTS: Final = (ROLLING_RESTART, REPLICA_LOSS, DEPLOYMENT)
LOGS: Final = ROOT / "build" / "benchmarks" / "fleet-logs"

FLEET_TURNOVER_SECONDS: Final = 3600.0
"""A deployment replaces ordinary pods at a rate that would renew the whole fleet in this time."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Disruption:
    """The outcome of a rolling restart, the loss and the return of one replica, or a continuous deployment.

    Attributes:
        seconds: The time from the start of the event until every connection had completed its requests, or
            ``None`` if the fleet did not return.
        moves: The number of connections that the pods established.
        interruptions: The number of times that a Nacos client was left without a working connection.
        largest_share: The largest fraction of the connections that one replica served.
        overloads: The number of periods in which a replica turned clients away.
        false_losses: The number of times that a replica considered a running peer lost.
        confirmed_services: The services whose lists were complete in a lookup after the event.
        deployment: The result of `deploy_continuously`, if the event is a deployment.
    """

    event: str
    seconds: float | None
    connections: int
    moves: int
    interruptions: int
    largest_share: float
    overloads: int
    false_losses: int
    longest_logged_pause: float
    is_operator_missing: bool
    failed_requests: int
    complete_lists: int
    incomplete_lists: int
    services: int
    confirmed_services: int
    probes: int
    failed_probes: list[str]
    slowest_probe_seconds: float
    deployment: dict[str, float] = dataclasses.field(default_factory=dict)

    def list_problems(self) -> list[str]:
        outdated = self.deployment.get("outdated_lists", 0)
        checks = {
            "the fleet did not return in time": self.seconds is not None,
            "no client moved and received a list": self.moves > 0 and self.complete_lists > 0,
            "the operator did not reconnect": not self.is_operator_missing,
            f"{self.incomplete_lists:,} lists lacked a running instance": not self.incomplete_lists,
            f"{outdated:,} lists never came to match the running pods": not outdated,
            f"{self.interruptions:,} clients lost their connection during a planned operation": (
                self.event == REPLICA_LOSS or not self.interruptions
            ),
            f"a running replica was considered lost {self.false_losses} times": not self.false_losses,
            f"the final lookups confirmed {self.confirmed_services:,} of {self.services:,} services": (
                0 < self.confirmed_services == self.services
            ),
            "no probe succeeded": self.probes > len(self.failed_probes),
            f"{len(self.failed_probes)} probes failed: {sorted(set(self.failed_probes))}": (
                not self.failed_probes
            ),
        }
        return [problem for problem, has_passed in checks.items() if not has_passed]


async def deploy_continuously(
    replicas: StatefulSet, replacer: PodReplacer, *, seconds: float, interval: float
) -> dict[str, float]:
    """Replace a pod of the popular service at each interval, while the ordinary services are rolled in turn.

    The CPU figures are percentages of a replica's quota. The drop times are those of the popular service, and
    they are infinite if no caller dropped a pod.
    """
    fleet = replacer.fleet
    ordinary_interval = FLEET_TURNOVER_SECONDS / (len(fleet.pods) - fleet.popular_pods)
    meters = [CpuMeter(replica.pid) for replica in replicas.replicas]
    generator_meter = CpuMeter(fleet.pid)
    async with asyncio.TaskGroup() as tasks:
        popular, ordinary = (
            tasks.create_task(replacer.replace_steadily(pods, math.ceil(seconds / pace), pace))
            for pods, pace in ((replacer.popular, interval), (replacer.ordinary, ordinary_interval))
        )
        # Exclude the time in which the last replacements finish, because the load is lower then.
        await asyncio.sleep(seconds)
        percentages = [meter.read_cores() * len(meters) * 100 for meter in meters]
        generator_percent = generator_meter.read_cores() * 100
    outdated = await fleet.wait_until_current(DELIVERY_TIMEOUT)
    drops = [fleet.drop_seconds.get(uid, math.inf) * 1000 for uid in popular.result()]
    return {
        "replaced_popular_pods": len(popular.result()),
        "replaced_ordinary_pods": len(ordinary.result()),
        "mean_cpu_percent": statistics.mean(percentages),
        "busiest_cpu_percent": max(percentages),
        "generator_cpu_percent": generator_percent,
        "drop_ms": statistics.median(drops),
        "slowest_drop_ms": max(drops),
        "outdated_lists": outdated,
    }


async def disrupt(
    event: str,
    replicas: StatefulSet,
    replacer: PodReplacer,
    *,
    patience: float,
    duration: float,
    interval: float,
) -> Disruption:
    """Run an event. In a replica loss, the busiest replica is killed, and restarted after its clients moved.

    Counting starts at the end of the previous event, so the result includes any failures between the events.
    Only a deployment uses the ``duration`` and the ``interval``.
    """
    fleet, count = replacer.fleet, len(replicas.replicas)
    before, began = fleet.counters, time.monotonic()
    deployment: dict[str, float] = {}
    spreads = [replicas.count_connections()]
    if event == ROLLING_RESTART:
        for ordinal in reversed(range(count)):
            await replicas.delete_replica(ordinal)
            await replicas.start_replica(ordinal)
            spreads.append(replicas.count_connections())
        has_returned, seconds = await fleet.wait_until_ready(patience), time.monotonic() - began
    elif event == DEPLOYMENT:
        deployment = await deploy_continuously(replicas, replacer, seconds=duration, interval=interval)
        has_returned, seconds = await fleet.wait_until_ready(patience), time.monotonic() - began
    else:
        busiest = spreads[0].index(max(spreads[0]))
        await replicas.kill_replica(busiest)
        has_returned, seconds = await fleet.wait_until_ready(patience), time.monotonic() - began
        spreads.append(replicas.count_connections())
        await replicas.start_replica(busiest)
    added = await fleet.send_command("verify" if has_returned else "status") - before

    probes, replicas.probes = replicas.probes, Probes()
    logged = replicas.take_log_events()
    LOGS.mkdir(parents=True, exist_ok=True)
    (LOGS / f"{time.strftime('%Y%m%dT%H%M%S')}-{event}.jsonl").write_text("\n".join(map(json.dumps, logged)))
    if added["incomplete_lists"]:
        print(f"  {fleet.last_incomplete_list}", flush=True)
    names = [each["event"] for each in logged]
    pauses = [each["seconds"] for each in logged if each["event"] == "loop_held"]
    # Whenever a replica stops, all of its peers are expected to log `peer_lost`.
    true_losses = (count - 1) * {ROLLING_RESTART: count, REPLICA_LOSS: 1, DEPLOYMENT: 0}[event]
    operator = replicas.installation.operator
    return Disruption(
        event=event,
        seconds=seconds if has_returned else None,
        connections=fleet.counters["connections"],
        moves=added["established"],
        interruptions=added["interruptions"],
        largest_share=max(map(max, spreads)) / fleet.counters["connections"],
        overloads=names.count("overloaded"),
        false_losses=max(0, names.count("peer_lost") - true_losses),
        longest_logged_pause=max(pauses, default=0.0),
        is_operator_missing=operator is None or not operator.connected,
        failed_requests=added["failed_requests"],
        complete_lists=added["complete_lists"],
        incomplete_lists=added["incomplete_lists"],
        services=added["final_lookups"],
        confirmed_services=added["final_lookups"] - added["failed_final_lookups"],
        probes=len(probes.durations),
        failed_probes=probes.failures,
        slowest_probe_seconds=max(probes.durations, default=0.0),
        deployment=deployment,
    )
