"""Runs replicas as Kubernetes does with the chart's production and high-availability values.

This is a scale model. Each of N replicas receives 1/N of a core, so the results represent a fleet N times as
large on replicas with a full core each. The model divides the number of pods by N, and with it their
connections, the callers of the popular service, and the rate at which ordinary pods are replaced.

Work that does not depend on the size of the fleet takes N times as long as it would on a full core, so the
model overstates it, and more so with more replicas. This applies to the heartbeats between replicas and to
the popular service, whose size and rate of change are not scaled. Each replica encodes and compresses every
list of that service in full, and only the cost of sending it to the callers is scaled.

Memory is not scaled. A replica stores 1/N of the modeled instances and serves 1/N of its modeled connections.

The quotas apply only after the fleet has started. A restarted replica receives its quota when it opens its
port, so it loads Python's modules at full speed but catches up with its peers under the quota.
"""

import asyncio
import collections
import contextlib
import json
import os
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from benchmarks.fleet.installation import Installation, Probes, format_endpoints
from benchmarks.fleet.load import Generator
from benchmarks.harness import machine
from benchmarks.harness.cpu_quota import open_cpu_quota
from benchmarks.harness.etcd import Etcd
from benchmarks.harness.process import ROOT, Registry, free_port

DEFAULT_REPLICAS: Final = 3
SETTLE_TIMEOUT: Final = 180.0
READINESS_PERIOD: Final = 2.0
ENDPOINT_DELAY: Final = 1.0
"""Seconds until the Service stops sending connections to a pod that was deleted or whose process died."""

OPERATOR_HOST: Final = "127.0.0.2"
"""The operator needs an address of its own, because connections from the replicas' address skip admission."""


class StatefulSet:
    """Starts and stops the replicas, probes them, and keeps the endpoints of their Service current.

    Attributes:
        fleet: The generator that receives the endpoints, once it is running.
    """

    def __init__(
        self,
        installation: Installation,
        settings: Mapping[str, str],
        quotas: Sequence[Callable[[int], object]],
    ) -> None:
        self.installation = installation
        self.fleet: Generator | None = None
        self.probes = Probes()
        self._quotas = quotas
        self._has_quotas = False
        self._chart_values = yaml.safe_load((ROOT / "charts/rollbook/values.yaml").read_text())["registry"]
        self._endpoints: set[int] = set()
        self._log_lines: list[str] = []
        self._lines_read = [0] * len(quotas)
        ports = installation.session_ports = [free_port() for _ in quotas]
        installation.operator_host = OPERATOR_HOST
        peers = ",".join(f"{ordinal}=127.0.0.1:{port}" for ordinal, port in enumerate(ports))
        self.replicas = [
            installation.create_registry(
                {**settings, "ROLLBOOK_PEERS": peers, "ROLLBOOK_ORDINAL": str(ordinal)},
                port,
                f"replica-{ordinal}",
            )
            for ordinal, port in enumerate(ports)
        ]
        installation.server = self.replicas[0]
        # While a replica is down, a pod could otherwise take one of its ports as a source port.
        reserved = ",".join(f"{replica.port},{replica.session_port}" for replica in self.replicas)
        Path("/proc/sys/net/ipv4/ip_local_reserved_ports").write_text(reserved)

    async def wait_until_settled(self) -> None:
        """Wait until the replicas have settled after their first start, and discard the log so far.

        After a cold start, the replicas are only provisionally ready for about half a minute. A replica that
        restarts in that time does not take its state from its peers, as it would in a running installation.
        """
        settled = 0
        async with asyncio.timeout(SETTLE_TIMEOUT):
            while settled < len(self.replicas):
                await asyncio.sleep(0.5)
                settled += sum(each["event"] == "settled" for each in self.take_log_events())

    def apply_quotas(self) -> None:
        """Confine the replicas, which have used both cores so far, to their shares of the server's core."""
        self._has_quotas = True
        for replica, apply_quota in zip(self.replicas, self._quotas, strict=True):
            apply_quota(replica.pid)
            _pin_to_server_core(replica.pid)

    async def start_replica(self, ordinal: int) -> None:
        """Start a replica, and add it to the Service when it passes a readiness probe."""
        replica = self.replicas[ordinal]
        replica.start()
        # The replicas share a core, so the time that a start takes grows with their number.
        async with asyncio.timeout(replica.start_timeout * len(self.replicas)):
            if self._has_quotas:
                await _wait_until_listening(replica)
                self._quotas[ordinal](replica.pid)
            else:
                machine.allow_both_cores(replica.pid)
            while await self.installation.probe(replica):
                replica.check_running()
                await asyncio.sleep(READINESS_PERIOD)
        await self._route(self._endpoints | {ordinal})

    async def delete_replica(self, ordinal: int) -> None:
        """Run the chart's ``preStop`` delay, send SIGTERM, and wait for the rest of the grace period."""
        replica, delay = self.replicas[ordinal], self._chart_values["drainSeconds"]
        await asyncio.sleep(ENDPOINT_DELAY)
        await self._route(self._endpoints - {ordinal})
        await asyncio.sleep(delay - ENDPOINT_DELAY)
        os.kill(replica.pid, signal.SIGTERM)
        async with asyncio.timeout(self._chart_values["terminationGracePeriodSeconds"] - delay):
            if await self._wait_for_exit(ordinal):
                raise RuntimeError(f"{replica.name} failed while it was stopping")

    async def kill_replica(self, ordinal: int) -> None:
        serving = self._endpoints = self._endpoints - {ordinal}  # Stop probing it.
        os.kill(self.replicas[ordinal].pid, signal.SIGKILL)
        await self._wait_for_exit(ordinal)
        await asyncio.sleep(ENDPOINT_DELAY)
        await self._route(serving)

    async def _wait_for_exit(self, ordinal: int) -> int:
        status = await asyncio.to_thread(self.replicas[ordinal].wait)
        self._collect_log(ordinal)
        self._lines_read[ordinal] = 0
        self.replicas[ordinal].stop_and_keep_data()
        return status

    async def _route(self, endpoints: set[int]) -> None:
        self._endpoints = endpoints
        if self.fleet is not None:
            ports = [self.replicas[ordinal].session_port for ordinal in endpoints]
            await self.fleet.send_command(f"route {format_endpoints(ports)}")

    async def probe_periodically(self, ordinal: int) -> None:
        while True:
            began = time.monotonic()
            if ordinal in self._endpoints:
                failure = await self.installation.probe(self.replicas[ordinal])
                if ordinal in self._endpoints:
                    self.probes.durations.append(time.monotonic() - began)
                    self.probes.failures += [failure] if failure else []
            await asyncio.sleep(began + READINESS_PERIOD - time.monotonic())

    def count_connections(self) -> list[int]:
        """Return the number of open connections to the session port of each replica."""
        rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
        ports = collections.Counter(int(row[2][-4:], 16) for row in rows if row[3] == "01")  # established
        return [ports[replica.session_port] for replica in self.replicas]

    def take_log_events(self) -> list[dict[str, Any]]:
        """Return the events that the replicas have logged since the previous call."""
        for ordinal, replica in enumerate(self.replicas):
            if replica.is_running:
                self._collect_log(ordinal)
        lines, self._log_lines = self._log_lines, []
        return [json.loads(line) if line.startswith("{") else {"event": line} for line in lines]

    def _collect_log(self, ordinal: int) -> None:
        lines = self.replicas[ordinal].read_log().split("\n")[:-1]
        self._log_lines += lines[self._lines_read[ordinal] :]
        self._lines_read[ordinal] = len(lines)


def _pin_to_server_core(pid: int) -> None:
    if machine.CORES is not None:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(ProcessLookupError):  # the thread might have exited
                os.sched_setaffinity(int(thread.name), {machine.CORES[0]})


async def _wait_until_listening(replica: Registry) -> None:
    while True:
        replica.check_running()
        with (
            contextlib.suppress(ConnectionRefusedError),
            socket.create_connection(("127.0.0.1", replica.port)),
        ):
            return
        await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def open_stateful_set(count: int, settings: Mapping[str, str]) -> AsyncIterator[StatefulSet]:
    """Start etcd and the replicas, and wait until they are ready. This needs a private network namespace."""
    await asyncio.to_thread(
        subprocess.run, ["ip", "address", "replace", f"{OPERATOR_HOST}/32", "dev", "lo"], check=True
    )
    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rollbook-bench-")))
        quotas = [stack.enter_context(open_cpu_quota(str(n), 1 / count)) for n in range(count)]
        etcd = stack.enter_context(Etcd())
        for member in etcd.members:
            machine.allow_both_cores(member.pid)
        installation = Installation("production", directory, settings)
        await stack.enter_async_context(installation.api_server.server)
        (directory / "secret").write_text("the secret of the replicas\n")
        shared = {
            "ROLLBOOK_PEER_SECRET_FILE": str(directory / "secret"),
            "ROLLBOOK_ETCD_ENDPOINTS": etcd.endpoints,
            "ROLLBOOK_HOST": "0.0.0.0",  # the network namespace is private
            "ROLLBOOK_LOG_FORMAT": "json",
            "ROLLBOOK_LOG_LEVEL": "info",
        }
        stateful_set = StatefulSet(installation, shared, quotas)
        for ordinal, replica in enumerate(stateful_set.replicas):
            stack.callback(replica.stop)
            stack.callback(asyncio.create_task(stateful_set.probe_periodically(ordinal)).cancel)
        await asyncio.gather(*map(stateful_set.start_replica, range(count)))
        yield stateful_set
