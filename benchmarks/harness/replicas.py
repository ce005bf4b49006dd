"""Replicas of a registry as processes, all on the server's core."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from benchmarks.clients.http_load import get
from benchmarks.harness import sample_instances
from benchmarks.harness.process import Registry, free_port

if TYPE_CHECKING:
    from collections.abc import Mapping

COUNT: Final = 3
AT_ONCE: Final = 5000
"""Instances registered at one replica before the next one's turn."""

PATIENCE: Final = 180.0
_SENT = re.compile(r'rollbook_cluster_sent_bytes_total\{message="(\w+)"\} (\S+)')


def instances(replica: Registry) -> int:
    """Return a replica's number of instances."""
    listed = json.loads(get(replica.port, "/namespaces"))["namespaces"]
    return sum(int(namespace["instances"]) for namespace in listed)


class Replicas:
    """Some replicas, which end with the ``with`` block.

    Args:
        environment: settings of all of them.
        count: their number.
        started: how many start with the block.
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
        """Register instances at all replicas in turns, and wait until each replica has all of them."""
        for first in range(numbers.start, numbers.stop, AT_ONCE):
            some = range(first, min(first + AT_ONCE, numbers.stop))
            await sample_instances.register(self.all[first // AT_ONCE % len(self.all)].port, some)
        async with asyncio.timeout(PATIENCE):
            while any(instances(replica) != numbers.stop for replica in self.all):
                await asyncio.sleep(0.1)

    def sent(self) -> dict[str, int]:
        """Return the bytes that the running replicas have sent each other since their start, by kind of
        message.
        """
        total: dict[str, int] = {}
        for replica in self.all:
            if replica.runs:
                for kind, count in _SENT.findall(get(replica.port, "/metrics").decode()):
                    total[kind] = total.get(kind, 0) + int(float(count))
        return total

    @property
    def cpu_seconds(self) -> float | None:
        """The processor time of all replicas; ``None`` where it is unavailable."""
        used = [replica.cpu_seconds for replica in self.all if replica.runs]
        return None if None in used else sum(filter(None, used))

    def profile_from_here(self) -> None:
        """Make their profiles, if there are any, ignore everything so far."""
        for replica in self.all:
            if replica.runs:
                replica.profile_from_here()
