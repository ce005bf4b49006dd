"""Fills a registry process with configurations and measures its peak memory."""

import asyncio
import json
import random
import re
from pathlib import Path
from typing import NamedTuple

from tests.support.programs.processes import RegistryProcess
from tests.support.timeouts import LONG_TIMEOUT

from rollbook.model.limits import MAX_CONFIG_BYTES

MIB = 1024 * 1024
MAX_MEMORY_RATIO = 1.3
"""The most memory that a registry may use per byte of content, in addition to its idle size."""

_PRINTABLE = bytes(33 + number % 94 for number in range(256))


def make_content(kind: str, size: int, seed: object) -> str:
    """Return distinct content of about ``size`` bytes in UTF-8, and never more."""
    head = f"{seed}\n"
    size -= len(head)
    if kind == "random":
        return head + random.Random(head).randbytes(size).translate(_PRINTABLE).decode()
    line = {
        "text": "server.connection-timeout: 30s\n",
        "chinese": "连接超时：三十秒\n",  # noqa: RUF001
        "emoji": "a single emoji widens every character of a Python string \U0001f600\n",
        "escapes": '\x01\x02"\\',
    }[kind]
    return head + line * (size // len(line.encode()))


class Shape(NamedTuple):
    """A set of configurations that differ only in their names and first lines."""

    kind: str
    size: int
    count: int

    @classmethod
    def largest_files(cls, kind: str, count: int) -> Shape:
        return cls(kind, MAX_CONFIG_BYTES, count)

    @property
    def mib(self) -> float:
        return self.size * self.count / MIB


class MeasuredRegistry(RegistryProcess):
    """A registry process that uses the same allocator as the container image."""

    def __init__(self, directory: Path, *flags: str) -> None:
        super().__init__(directory, *flags)
        self._variables["PYTHONMALLOC"] = "malloc"

    def peak_mib(self) -> float:
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(re.search(r"VmHWM:\s+(\d+) kB", status)[1]) / 1024

    async def fill(self, shape: Shape, *, edition: str = "first", name: str = "app") -> None:
        """Publish the configurations through the HTTP API, from several concurrent clients."""
        step = max(1, min(20, 256 * 1024 // shape.size))
        starts = iter(range(0, shape.count, step))

        async def publish() -> None:
            for start in starts:
                configs = [
                    {
                        "data_id": f"{name}-{n:05}.txt",
                        "text": make_content(shape.kind, shape.size, (edition, n)),
                    }
                    for n in range(start, min(start + step, shape.count))
                ]
                body = json.dumps({"configs": configs}, ensure_ascii=False).encode()
                headers = {"Content-Type": "application/json"}
                async with self._http.post(f"{self.url}/configs", data=body, headers=headers) as response:
                    assert response.status == 200, await response.text()

        await asyncio.gather(publish(), publish())

    async def has_content(self, shape: Shape, *, edition: str = "first", name: str = "app") -> bool:
        """Return whether the registry serves the first and the last configuration."""
        for number in (0, shape.count - 1):
            expected = make_content(shape.kind, shape.size, (edition, number)).encode()
            if await self.get(f"/configs/{name}-{number:05}.txt") != (200, expected):
                return False
        return True

    async def wait_for_content(self, shape: Shape, *, seconds: float = LONG_TIMEOUT, **names: str) -> None:
        async with asyncio.timeout(seconds):
            while not await self.has_content(shape, **names):
                await asyncio.sleep(0.2)


def measure_files(directory: Path, name: str) -> float:
    """Return the size in MiB of a database, including its log and any files that were moved aside."""
    total = 0
    for path in directory.glob(f"{name}*"):
        try:
            total += path.stat().st_size
        except FileNotFoundError:
            continue
    return total / MIB
