"""Runs several registry replicas, which share the server's core."""

import asyncio
import contextlib
import json
import re
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final, Self

from benchmarks.clients.http_load import get
from benchmarks.harness import sample_instances
from benchmarks.harness.process import Registry, free_port

COUNT: Final = 3
BATCH_SIZE: Final = 5000
"""The number of instances to register with one replica before moving on to the next."""

TIMEOUT: Final = 180.0
_SENT = re.compile(r'rollbook_cluster_sent_bytes_total\{message="(\w+)"\} (\S+)')


def instances(replica: Registry) -> int:
    listed = json.loads(get(replica.port, "/namespaces"))["namespaces"]
    return sum(int(namespace["instances"]) for namespace in listed)


class Replicas:
    """Registry replicas that run for the duration of a ``with`` block.

    Args:
        environment: Settings for every replica.
        count: The number of replicas.
        started: The number of replicas to start when the block is entered.
    """

    def __init__(
        self, environment: Mapping[str, str] | None = None, *, count: int = COUNT, started: int = COUNT
    ) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="rollbook-bench-")
        self._started = started
        secret = Path(self._directory.name) / "secret"
        secret.write_text("what they all know\n")
        ports = [free_port() for _ in range(count)]
        self.all = [
            Registry(
                {
                    "ROLLBOOK_PEERS": ",".join(f"{n}=127.0.0.1:{port}" for n, port in enumerate(ports)),
                    "ROLLBOOK_ORDINAL": str(ordinal),
                    "ROLLBOOK_PEER_SECRET_FILE": str(secret),
                    **(environment or {}),
                },
                session_port=port,
                name=f"replica-{ordinal}",
            )
            for ordinal, port in enumerate(ports)
        ]
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            stack.callback(self._directory.cleanup)
            for replica in self.all:
                stack.callback(replica.stop)
            for replica in self.all[: self._started]:
                replica.start()
            for replica in self.all[: self._started]:
                replica.wait_ready()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()

    async def fill(self, numbers: range) -> None:
        """Spread registrations across the replicas, and wait until they are fully replicated."""
        for first in range(numbers.start, numbers.stop, BATCH_SIZE):
            some = range(first, min(first + BATCH_SIZE, numbers.stop))
            await sample_instances.register(self.all[first // BATCH_SIZE % len(self.all)].port, some)
        async with asyncio.timeout(TIMEOUT):
            while any(instances(replica) != numbers.stop for replica in self.all):
                await asyncio.sleep(0.1)

    def sent(self) -> dict[str, int]:
        """Return the total bytes that the running replicas have sent each other, by message type."""
        total: dict[str, int] = {}
        for replica in self.all:
            if replica.is_running:
                for kind, count in _SENT.findall(get(replica.port, "/metrics").decode()):
                    total[kind] = total.get(kind, 0) + int(float(count))
        return total

    @property
    def cpu_seconds(self) -> float | None:
        """The total CPU time of the running replicas, or ``None`` if it is unavailable."""
        used = [replica.cpu_seconds for replica in self.all if replica.is_running]
        return None if None in used else sum(filter(None, used))

    def reset_profile(self) -> None:
        """Discard the samples collected so far, if profiling is enabled."""
        for replica in self.all:
            if replica.is_running:
                replica.reset_profile()
