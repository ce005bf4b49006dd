"""Restarts and kills replicas among a running fleet, and records what the pods and the kubelet observe."""

from __future__ import annotations

import dataclasses
import json
import time
from typing import TYPE_CHECKING, Final

from benchmarks.fleet.installation import Probes
from benchmarks.fleet.stateful_set import REPLICAS
from benchmarks.harness.process import ROOT

if TYPE_CHECKING:
    from benchmarks.fleet.load import Generator
    from benchmarks.fleet.stateful_set import StatefulSet

ROLLING_RESTART: Final = "rolling-restart"
REPLICA_LOSS: Final = "replica-loss"
EVENTS: Final = (ROLLING_RESTART, REPLICA_LOSS)
LOGS: Final = ROOT / "build" / "benchmarks" / "fleet-logs"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Disruption:
    """The outcome of one rolling restart, or of the loss and the return of one replica.

    Attributes:
        seconds: The time from the start of the event until every connection had completed its requests, or
            ``None`` if the fleet did not return.
        moves: The number of connections that the pods established.
        interruptions: The number of times that a Nacos client was left without a working connection.
        largest_share: The largest fraction of the connections that one replica served.
        overloads: The number of periods in which a replica turned clients away.
        false_losses: The number of times that a replica considered a running peer lost.
        confirmed_services: The services whose lists were complete in a lookup after the event.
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

    def list_problems(self) -> list[str]:
        checks = {
            "the fleet did not return in time": self.seconds is not None,
            "no client moved and received a list": self.moves > 0 and self.complete_lists > 0,
            "the operator did not reconnect": not self.is_operator_missing,
            f"{self.incomplete_lists:,} lists lacked a running instance": not self.incomplete_lists,
            f"{self.interruptions:,} clients lost their connection during a planned operation": (
                self.event != ROLLING_RESTART or not self.interruptions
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


async def disrupt(event: str, replicas: StatefulSet, fleet: Generator, *, patience: float) -> Disruption:
    """Restart all replicas in turn, or kill the busiest replica and restart it after its clients have moved.

    Counting starts at the end of the previous event, so the result includes any failures between the events.
    """
    before, began = fleet.counters, time.monotonic()
    spreads = [replicas.count_connections()]
    if event == ROLLING_RESTART:
        for ordinal in reversed(range(REPLICAS)):
            await replicas.delete_replica(ordinal)
            await replicas.start_replica(ordinal)
            spreads.append(replicas.count_connections())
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
    # Whenever a replica stops, both of its peers are expected to log `peer_lost`.
    true_losses = (REPLICAS - 1) * (REPLICAS if event == ROLLING_RESTART else 1)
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
    )
