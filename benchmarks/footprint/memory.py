"""The resident and private memory of each program, both idle and loaded with data."""

import asyncio
import contextlib
import sys
import tempfile
from pathlib import Path
from typing import Final

from benchmarks.clients.http_load import get
from benchmarks.harness import machine, sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import BaselineServer, Process, Registry, Sidecar
from benchmarks.harness.report import Result, Row, Spread, spread
from benchmarks.registry.session_beats import Publisher

ROUNDS: Final = 3
SETTLE_SECONDS: Final = 0.5
"""The delay between the last change and the memory measurement."""

SESSIONS: Final = 1000


class _Sizes:
    """Samples of resident and private memory, keyed by scenario."""

    def __init__(self) -> None:
        self.resident: dict[str, list[float]] = {}
        self.private: dict[str, list[float]] = {}

    async def record(self, name: str, process: Process) -> None:
        """Let a process settle, and then record its memory usage."""
        await asyncio.sleep(SETTLE_SECONDS)
        self.resident.setdefault(name, []).append(machine.resident_mib(process.pid))
        private = machine.private_mib(process.pid)
        if private is not None:
            self.private.setdefault(name, []).append(private)

    def row(self, name: str, limit: str) -> Row:
        return Row(
            name=name,
            unit="MiB",
            ours=Spread(tuple(self.resident[name])),
            limit=Spread(tuple(self.resident[limit])) if limit else None,
            more={"of it private": spread(self.private.get(name, []))},
        )

    def private_row(self, name: str) -> Row:
        return Row(name=f"{name}: private", unit="MiB", ours=Spread(tuple(self.private[name])), limit=None)

    def growth(self, name: str, *, of: tuple[str, str], limit: tuple[str, str] | None, count: int) -> Row:
        """Return the memory per object, which is the growth between two scenarios divided by ``count``."""

        def each(before: str, after: str) -> Spread:
            pairs = zip(self.resident[before], self.resident[after], strict=True)
            return Spread(tuple((b - a) * 1024 / count for a, b in pairs))

        return Row(name=name, unit="KiB", ours=each(*of), limit=each(*limit) if limit else None)


async def _measure_import(sizes: _Sizes, name: str, code: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        done = Path(directory) / "done"
        # Wait for a marker file, because no fixed delay is reliable on a busy machine.
        after = f"import time; open({str(done)!r}, 'w').close(); time.sleep(600)"
        with Process(sys.executable, "-c", f"{code}\n{after}", name="python") as process:
            async with asyncio.timeout(60):
                while not done.exists():
                    await asyncio.sleep(0.01)
            await sizes.record(name, process)


async def _sessions(count: int, registry: Registry | None, bare: BaselineServer | None) -> list[Publisher]:
    publishers = [Publisher(n, 1, 1) for n in range(count)]
    for publisher in publishers:
        if registry is not None:
            await publisher.set_up(registry.session_port)
        elif bare is not None:
            await publisher.connect_to_baseline(bare.port)
    return publishers


async def _registry(sizes: _Sizes) -> None:
    with Registry(sample_instances.LONG_TIMEOUTS) as registry:
        await sizes.record("registry, idle", registry)
        with contextlib.ExitStack() as open_:
            # Each session registers 100 instances of its own service.
            for first, last in ((0, 10), (10, 100), (100, 1000)):
                for n in range(first, last):
                    publisher = Publisher(n, 100, 1)
                    open_.callback(publisher.close)
                    await publisher.set_up(registry.session_port)
                await sizes.record(f"registry, {last * 100:,} instances in {last} sessions", registry)
    with Registry(sample_instances.LONG_TIMEOUTS) as registry:
        publishers = await _sessions(SESSIONS, registry, None)
        await sizes.record(f"registry, {SESSIONS:,} sessions with an instance each", registry)
        for publisher in publishers:
            publisher.close()


async def _sidecar(sizes: _Sizes) -> None:
    with Registry(sample_instances.LONG_TIMEOUTS) as registry, Sidecar(registry.session_port) as sidecar:
        await sizes.record("sidecar, idle", sidecar)
        await sample_instances.register(registry.port, range(1000))
        for service in range(100):
            get(sidecar.port, f"/services/orders-{service}")
        await sizes.record("sidecar, 100 services of 10 instances", sidecar)


async def _bare(sizes: _Sizes) -> None:
    with BaselineServer() as bare:
        await sizes.record("bare", bare)
        publishers = await _sessions(SESSIONS, None, bare)
        await sizes.record("bare with sessions", bare)
        for publisher in publishers:
            publisher.close()


async def run(options: Options) -> Result:
    del options  # the number of rounds is fixed
    sizes = _Sizes()
    # Discard the first start, because compiling the modules leaves several MiB of free memory in the heap.
    await _sidecar(_Sizes())
    for _ in range(ROUNDS):
        await _bare(sizes)
        await _registry(sizes)
        await _sidecar(sizes)
        await _measure_import(sizes, "from rollbook import Client", "from rollbook import Client")
        await _measure_import(sizes, "import aiohttp", "import aiohttp")
        await _measure_import(sizes, "pass", "pass")
    with_limits = {
        "registry, idle": "bare",
        "registry, 1,000 instances in 10 sessions": "bare",
        "registry, 10,000 instances in 100 sessions": "bare",
        "registry, 100,000 instances in 1000 sessions": "bare with sessions",
        f"registry, {SESSIONS:,} sessions with an instance each": "bare with sessions",
        "sidecar, idle": "bare",
        "sidecar, 100 services of 10 instances": "bare",
        "from rollbook import Client": "import aiohttp",
        "import aiohttp": "pass",
    }
    idle, _, full, largest, many, *_ = with_limits
    each = [
        sizes.growth("each of 10,000 instances", of=(idle, full), limit=None, count=10_000),
        sizes.growth("each of 100,000 instances", of=(idle, largest), limit=None, count=100_000),
        sizes.growth(
            f"each of {SESSIONS:,} sessions with an instance",
            of=(idle, many),
            limit=("bare", "bare with sessions"),
            count=SESSIONS,
        ),
    ]
    # Separate rows let `benchmarks.against` compare private memory, which only Linux reports.
    private = [sizes.private_row(name) for name in (idle, "sidecar, idle") if name in sizes.private]
    return Result(
        rows=[sizes.row(name, limit) for name, limit in with_limits.items()] + private + each,
        limit=(
            f"a bare aiohttp server, idle or with {SESSIONS:,} WebSockets; for imports, a "
            "process that imports aiohttp or nothing"
        ),
        steady=True,
        notes=[f"{ROUNDS} processes of each kind; private memory excludes shared pages"],
    )
