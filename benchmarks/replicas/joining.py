"""How long a new replica takes to load a large catalog and become ready.

The replica has no snapshot, so it pulls every lease from its peers. The baseline is a process that reads and
decodes the same number of records from a file.
"""

import asyncio
import json
import sys
import tempfile
import time
from typing import Final

import msgspec

from benchmarks.clients.http_load import get
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Process
from benchmarks.harness.replicas import COUNT, TIMEOUT, Replicas, instances
from benchmarks.harness.report import Result, Row, Spread
from rollbook_registry.naming.model.leases import EntryRecord, LeaseKind, LeaseWrite, http_lease_id

INSTANCES: Final = 100_000
STARTS: Final = 3
INTERVAL: Final = 0.002
"""Seconds between readiness checks of a replica."""

_SETTINGS: Final = {**sample_instances.LONG_TIMEOUTS, "ROLLBOOK_MAX_INSTANCES": str(2 * INSTANCES)}


async def _wait_until_rejoined(replicas: Replicas) -> None:
    """Wait until the peers have synced the new replica's leases and no longer consider it lost."""
    others, newcomer = replicas.all[:-1], str(COUNT - 1)
    async with asyncio.timeout(TIMEOUT):
        for other in others:
            while True:
                own = json.loads(get(other.port, "/cluster"))["streams"].get(newcomer)
                if own is not None and own["complete"] and own["orphaned"] is None:
                    break
                await asyncio.sleep(0.1)


async def _measure_joins(replicas: Replicas) -> tuple[Spread, Spread | None]:
    """Restart a replica without its data, and return the wall-clock and CPU times until it is ready."""
    newcomer = replicas.all[-1]
    took, used = [], []
    for _ in range(STARTS):
        newcomer.stop_and_keep_data()
        newcomer.delete_data()
        began = time.perf_counter()
        newcomer.start(on_load_core=True)
        await asyncio.to_thread(newcomer.wait_ready, INTERVAL)
        took.append(time.perf_counter() - began)
        if (cpu := newcomer.cpu_seconds) is not None:
            used.append(cpu)
        if (count := instances(newcomer)) != INSTANCES:
            raise RuntimeError(f"the new replica has {count} instances of {INSTANCES}")
        await _wait_until_rejoined(replicas)
    return Spread(tuple(took)), Spread(tuple(used)) if used else None


_DECODING: Final = """
import sys
from pathlib import Path
import msgspec
from rollbook_registry.naming.model.leases import LeaseWrite
msgspec.msgpack.decode(Path(sys.argv[1]).read_bytes(), type=list[LeaseWrite])
"""


def _measure_baseline() -> Spread:
    """Time the baseline, a process that starts up and decodes the same number of records."""
    writes = []
    for n in range(INSTANCES):
        entry = sample_instances.entry(n, sample_instances.service(n))
        record = EntryRecord(entry=entry, order=n, since=n, term=1)
        writes.append(
            LeaseWrite(
                id=http_lease_id(entry.ref), kind=LeaseKind.HTTP, term=1, n=1, whole=True, put=[record]
            )
        )
    took = []
    with tempfile.NamedTemporaryFile(prefix="rollbook-bench-") as file:
        file.write(msgspec.msgpack.encode(writes))
        file.flush()
        for _ in range(STARTS):
            process = Process(sys.executable, "-c", _DECODING, file.name, name="decoding")
            began = time.perf_counter()
            process.start()
            try:
                if process.wait():
                    raise RuntimeError("the records could not be decoded")
                took.append(time.perf_counter() - began)
            finally:
                process.stop()
    return Spread(tuple(took))


async def run(options: Options) -> Result:
    del options  # the number of rounds is fixed
    with Replicas(_SETTINGS) as replicas:
        await replicas.fill(range(INSTANCES))
        ready, used = await _measure_joins(replicas)
    name = f"until a new replica has {INSTANCES:,} and answers"
    more = {"processor time": used}
    return Result(
        rows=[Row(name=name, unit="s", ours=ready, limit=_measure_baseline(), more=more)],
        limit="a process that reads the same number of records from a file",
        notes=[
            f"{COUNT} replicas; one lease per instance",
            "the new replica has a dedicated core, and its peers share another",
        ],
    )
