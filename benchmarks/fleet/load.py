"""Builds and controls the load generator, which is the Go program in ``generator/``.

Every connection behaves like the Nacos 2.5 Java client. It allows three seconds for connecting and for each
request, reconnects with a growing delay, repeats its registrations and subscriptions on a three-second timer,
acknowledges pushes, and sends a health check after five idle seconds. A relayed connection makes one attempt
for each attempt of the application. A session only pings, with the timeouts and the backoff of the SDK.

Each application has ten pods and calls ten other applications. There are two profiles:

``spring``
    A pod has a naming and a configuration connection. It registers one instance, subscribes to ten services,
    and listens to three configurations.

``dubbo``
    A pod has four connections, as Dubbo 3 does when Nacos is its registry, configuration center, and metadata
    center. It registers its application and five interfaces, each with about 450 bytes of metadata. It
    subscribes to ten applications and to 20 of their interfaces, and listens to 58 governance rules and 20
    service name mappings. It does not publish metadata, which Dubbo does not repeat when it reconnects.

The configurations that the pods listen to do not exist. A fleet can also contain a popular service, to which
every other pod subscribes. Each of its pods has one naming connection, and only registers an instance.

The publish benchmark uses a third profile, ``reader``, whose pods have only a configuration connection. After
a notification, a reader listens, reads the configuration that has changed, and listens again.
"""

import asyncio
import collections
import contextlib
import json
import subprocess
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.harness import machine
from benchmarks.harness.process import ROOT

PROGRAM: Final = ROOT / "build" / "fleet-generator"
PROFILES: Final = ("spring", "dubbo")
NAMESPACE: Final = "shop"
POPULAR_SERVICE: Final = "app-999999"
ZONES: Final = ("zone-a", "zone-b", "zone-c")
PODS_PER_APPLICATION: Final = 10
POLL_INTERVAL: Final = 0.25
START_POLL_INTERVAL: Final = 0.01
CONFIG_POLL_INTERVAL: Final = 0.05
MAX_REPORT_BYTES: Final = 1 << 24


class Pod(NamedTuple):
    uid: str
    ip: str
    token: str = ""
    workload: str = ""
    zone: str = ""


def make_pod(number: int) -> Pod:
    """Return a pod without a token. Each number has its own UID and loopback address."""
    return Pod(f"00000000-0000-4000-8000-{number:012d}", f"127.1.{number // 250}.{number % 250 + 1}")


def make_pods(count: int) -> list[Pod]:
    return [make_pod(number) for number in range(count)]


def spread_over_zones(pods: Sequence[Pod], popular_pods: int) -> list[Pod]:
    """Assign each pod to its application's workload, and spread each workload evenly across the zones."""
    return [
        pod._replace(
            workload=f"deployment/app-{max(-1, (number - popular_pods) // PODS_PER_APPLICATION) + 1}",
            zone=ZONES[number % len(ZONES)],
        )
        for number, pod in enumerate(pods)
    ]


def build_generator() -> None:
    subprocess.run(["go", "build", "-o", str(PROGRAM)], cwd=Path(__file__).parent / "generator", check=True)


class Generator:
    """A running generator. ``generator/main.go`` describes its commands.

    Attributes:
        pods: The pods that the fleet started with.
        popular_pods: The number of pods at the start of ``pods`` that provide the popular service.
        drop_seconds: For each retired pod's UID, the time until its last caller dropped it. Only
            `wait_until_current` updates these times.
        counters: The counters that the generator reported after the latest command.
        last_error: The most recent failure of a connection, a request, or a list.
    """

    def __init__(self, process: asyncio.subprocess.Process, pods: Sequence[Pod], popular_pods: int) -> None:
        self.pid = process.pid
        self.pods = pods
        self.popular_pods = popular_pods
        self.drop_seconds: dict[str, float] = {}
        self._process = process
        self._turn = asyncio.Lock()
        self.counters: collections.Counter[str] = collections.Counter()
        self.last_error = self.last_incomplete_list = ""

    @property
    def cpu_seconds(self) -> float:
        return machine.cpu_seconds(self.pid) or 0.0

    async def send_command(self, command: str) -> collections.Counter[str]:
        """Wait for a command to finish, and return the counters."""
        await self._request_report(command)
        return self.counters

    async def _request_report(self, command: str) -> dict[str, Any]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        async with self._turn:
            self._process.stdin.write(f"{command}\n".encode())
            line = await self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"the load generator exited during the command {command!r}")
        status: dict[str, Any] = json.loads(line)
        self.counters, self.last_error = collections.Counter(status["counters"]), status["last_error"]
        self.last_incomplete_list = status["last_incomplete_list"]
        return status

    async def add_pod(self, pod: Pod, *, like: Pod) -> None:
        """Start a pod of the same application as ``like``, and wait until its requests have succeeded."""
        await self.send_command(f"add {like.uid} {pod.uid} {pod.ip} {pod.token}")
        while pod.uid in (await self._request_report("starting"))["starting"]:
            await asyncio.sleep(START_POLL_INTERVAL)

    async def wait_until_current(self, seconds: float) -> int:
        """Wait until every caller's lists contain exactly the running pods. Return how many still differ."""
        deadline = asyncio.get_running_loop().time() + seconds
        while True:
            report = await self._request_report("compare")
            self.drop_seconds = report["drop_seconds"]
            if not report["outdated_lists"] or asyncio.get_running_loop().time() > deadline:
                return int(report["outdated_lists"])
            await asyncio.sleep(POLL_INTERVAL)

    async def wait_for_configs(self, hashes: Mapping[str, str], seconds: float) -> int:
        """Wait until every reader has the content with these MD5 hashes. Return how many still differ."""
        deadline = asyncio.get_running_loop().time() + seconds
        while True:
            report = await self._request_report(f"configs {json.dumps(hashes)}")
            if not report["outdated_readers"] or asyncio.get_running_loop().time() > deadline:
                return int(report["outdated_readers"])
            await asyncio.sleep(CONFIG_POLL_INTERVAL)

    async def wait_until_ready(self, seconds: float) -> bool:
        """Return whether all connections were open and had completed their requests within the time limit."""
        deadline = asyncio.get_running_loop().time() + seconds
        while (counters := await self.send_command("status"))["ready"] < counters["connections"]:
            if asyncio.get_running_loop().time() > deadline:
                return False
            await asyncio.sleep(POLL_INTERVAL)
        return True


@contextlib.asynccontextmanager
async def run_generator(pods: Sequence[Pod], *flags: str, popular_pods: int = 0) -> AsyncIterator[Generator]:
    """Run the generator on the cores of this process. Call `build_generator` first."""
    with tempfile.NamedTemporaryFile("w", prefix="rollbook-bench-") as file:
        json.dump([pod._asdict() for pod in pods], file)
        file.flush()
        flags += (f"-pods={file.name}", f"-popular-pods={popular_pods}")
        process = await asyncio.create_subprocess_exec(
            PROGRAM, *flags, stdin=subprocess.PIPE, stdout=subprocess.PIPE, limit=MAX_REPORT_BYTES
        )
        try:
            yield Generator(process, pods, popular_pods)
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
