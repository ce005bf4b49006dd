"""The time from starting the ``rollbook`` command until it exits.

To compare it with another checkout, which does not need this benchmark, run
``python -m benchmarks.footprint.cli CHECKOUT``.
"""

import argparse
import asyncio
import os
import sys
import time
from pathlib import Path
from typing import Final

from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import ROOT, Process, Registry
from benchmarks.harness.report import Result, Row, Spread

ROUNDS: Final = 9

type Command = tuple[Path, list[str]]
"""A checkout, and the arguments with which Python runs its code."""


def _time_until_exit(checkout: Path, arguments: list[str]) -> float:
    path = os.pathsep.join(str(checkout / folder) for folder in ("sdk", "common", "cli"))
    began = time.perf_counter()
    with Process(sys.executable, *arguments, name="cli", environment={"PYTHONPATH": path}) as process:
        if process.wait():
            raise RuntimeError(f"{arguments} failed: {process.read_log_tail()}")
        return (time.perf_counter() - began) * 1000


async def _compare_get(baseline: Path | None) -> tuple[Spread, Spread]:
    """Time ``rollbook get`` against a baseline: another checkout, or just importing its libraries."""
    with Registry(sample_instances.LONG_TIMEOUTS) as registry:
        await sample_instances.register(registry.port, range(sample_instances.PER_SERVICE))
        get = ["-m", "rollbook_cli", "get", "orders-0", "--at", f"127.0.0.1:{registry.port}"]
        other: Command = (baseline, get) if baseline else (ROOT, ["-c", "import aiohttp, click, msgspec"])
        ours, theirs = [], []
        for _ in range(ROUNDS + 1):
            ours.append(await asyncio.to_thread(_time_until_exit, ROOT, get))
            theirs.append(await asyncio.to_thread(_time_until_exit, *other))
    # The first round compiles the modules.
    return Spread(tuple(ours[1:])), Spread(tuple(theirs[1:]))


async def run(options: Options) -> Result:
    del options  # the number of rounds is fixed
    ours, libraries = await _compare_get(None)
    return Result(
        rows=[Row(name="rollbook get: from start to exit", unit="ms", ours=ours, limit=libraries)],
        limit="a process that imports aiohttp, click, and msgspec",
        notes=[f"{ROUNDS} interleaved runs after one warm-up"],
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.footprint.cli", description=__doc__)
    parser.add_argument("other", type=Path, metavar="CHECKOUT", help="runs with this checkout's libraries")
    other = parser.parse_args().other.resolve()
    if not (other / "cli" / "rollbook_cli").is_dir():
        parser.error(f"{other} is not a checkout of Rollbook")
    ours, theirs = asyncio.run(_compare_get(other))
    print(f"rollbook get (ms): this checkout | {other.name} | ratio of the medians")
    print(f"  {ours} | {theirs} | {ours.median / theirs.median:.2f}")


if __name__ == "__main__":
    main()
