"""The network traffic between replicas.

The byte counts come from the replicas' metrics, which exclude TCP headers and WebSocket framing (2 to 14
bytes per message).
"""

import asyncio
import json
import time
from typing import Final

import msgspec

from benchmarks.clients.http_load import HttpLoad, request
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.replicas import COUNT, Replicas
from benchmarks.harness.report import Result, Row, Spread
from rollbook_registry.naming.model.leases import http_lease_id
from rollbook_registry.replication.core import membership

SMALL: Final = 1000
INSTANCES: Final = 100_000
CHANGES: Final = 200
ROUNDS: Final = 2
SETTLE_SECONDS: Final = 0.2
IDLE: Final = 10.0
"""Long enough, in seconds, for two digest rounds."""

TICK: Final = 0.25
"""The interval, in seconds, at which forwarded heartbeats are batched."""

_SETTINGS: Final = {**sample_instances.LONG_TIMEOUTS, "ROLLBOOK_MAX_INSTANCES": str(2 * INSTANCES)}


class _Measurements:
    """The measurements for one catalog size."""

    def __init__(self) -> None:
        self.change: list[float] = []
        self.idle: list[float] = []


def _changed(number: int, weight: int) -> bytes:
    """Return a request that changes an instance's weight."""
    entry = sample_instances.entry(number, sample_instances.service(number))
    body = {
        "ip": entry.ip,
        "port": entry.port,
        "instance_id": entry.instance_id,
        "metadata": entry.metadata,
        "weight": weight,
    }
    return request("POST", f"/services/{entry.service}/instances", json.dumps(body).encode())


async def _traffic(replicas: Replicas, found: _Measurements) -> None:
    """Measure the traffic of single changes, and of idle replicas."""
    links = COUNT * (COUNT - 1)
    for round_ in range(ROUNDS):
        before = replicas.sent()["change"]
        for n in range(CHANGES):
            load = HttpLoad(replicas.all[0].port, iter([_changed(n, round_ + 2)]), 201)
            await load.until(1)
        await asyncio.sleep(SETTLE_SECONDS)
        found.change.append((replicas.sent()["change"] - before) / CHANGES / (COUNT - 1))
        began, before = time.perf_counter(), sum(replicas.sent().values())
        await asyncio.sleep(IDLE)
        sent = sum(replicas.sent().values()) - before
        found.idle.append(sent / (time.perf_counter() - began) / links)


async def _forwarded(replicas: Replicas) -> Spread:
    """Send heartbeats to a replica that does not own the leases. Return the bytes forwarded for each."""
    all_replicas = set(range(COUNT))
    heartbeats = [
        sample_instances.heartbeat(n)
        for n in range(CHANGES, SMALL)  # skip the updated instances, whose terms have changed
        if membership.choose_lease_owner(
            http_lease_id(sample_instances.entry(n, sample_instances.service(n)).ref), all_replicas
        )
        != 0
    ]
    found = []
    for round_ in range(ROUNDS + 1):
        before = replicas.sent().get("forward", 0)
        await HttpLoad(replicas.all[0].port, iter(heartbeats), 202).until(len(heartbeats))
        await asyncio.sleep(SETTLE_SECONDS + TICK)
        if round_:  # the first heartbeat moves a lease to its owner
            found.append((replicas.sent()["forward"] - before) / len(heartbeats))
    return Spread(tuple(found))


async def run(options: Options) -> Result:
    del options  # the number of rounds is fixed
    least = Spread(
        (len(msgspec.msgpack.encode(sample_instances.entry(CHANGES, sample_instances.service(CHANGES)))),)
    )
    rows = []
    with Replicas(_SETTINGS) as replicas:
        there = 0
        for size in (SMALL, INSTANCES):
            await replicas.fill(range(there, size))
            there = size
            found = _Measurements()
            await _traffic(replicas, found)
            what = f"a catalog of {size:,}"
            rows += [
                Row(
                    name=f"{what}: bytes to each replica for a change",
                    unit="bytes",
                    ours=Spread(tuple(found.change)),
                    limit=least,
                ),
                Row(
                    name=f"{what}: bytes a second to each replica at rest",
                    unit="bytes",
                    ours=Spread(tuple(found.idle)),
                    limit=None,
                ),
            ]
            if size == SMALL:
                heartbeat = msgspec.msgpack.encode(
                    http_lease_id(sample_instances.entry(CHANGES, sample_instances.service(CHANGES)).ref)
                )
                rows.append(
                    Row(
                        name="bytes for a forwarded beat",
                        unit="bytes",
                        ours=await _forwarded(replicas),
                        limit=Spread((len(heartbeat),)),
                    )
                )
    return Result(
        rows=rows,
        limit="the size of the changed instance; for heartbeats, the size of the lease name",
        notes=[
            f"{COUNT} replicas; one lease per instance; only one row includes heartbeats",
            f"{CHANGES} sequential changes; the idle period of {IDLE:g} s covers two rounds of digests",
        ],
    )
