"""Registry processes on emulated hosts, like the pods of a StatefulSet."""

import asyncio
import contextlib
import functools
import json
import os
import re
import secrets
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import aiohttp
from tests.support.programs.debian_packages import NoPackage, unpacked
from tests.support.timeouts import LONG_TIMEOUT

from fleet.network import EmulatedNetwork, Host

HTTP, SESSIONS = 8848, 7848
"""The ports that every replica listens on. Nacos gRPC clients use 9848."""


@functools.cache
def faketime() -> Path | NoPackage:
    """Return the path of libfaketime, or an exception that explains why it is unavailable.

    The first call may download the library, so it must not be made from an emulated host.
    """
    where = "usr/lib/*/faketime/libfaketime.so.1"
    installed = next(Path("/").glob(where), None)
    if installed is not None:
        return installed
    try:
        return next(unpacked("libfaketime").glob(where))
    except NoPackage as reason:
        return reason


class ReplicaProcess:
    """A replica that can be restarted with the same disk.

    Args:
        host: its emulated host.
        ordinal: its StatefulSet ordinal.
        directory: where it stores its data and log.
        flags: command-line flags, the same for each start.
        names: the file to mount as its ``/etc/hosts``.
    """

    def __init__(self, host: Host, *, ordinal: int, directory: Path, flags: list[str], names: Path) -> None:
        self.host = host
        self.ordinal = ordinal
        self.data = directory / "data"
        self._log = directory / "log"
        self.flags = list(flags)
        self._names = names
        self._process: asyncio.subprocess.Process | None = None
        self._http: aiohttp.ClientSession | None = None
        self.start_count = 0
        self._clock = directory / "clock"
        directory.mkdir(parents=True)

    @property
    def name(self) -> str:
        return self.host.name

    @property
    def address(self) -> str:
        """The session address, which stays the same when the replica moves."""
        return f"{self.host.service}:{SESSIONS}"

    # --- process control ---

    def shift_clock(self, seconds: float) -> None:
        """Offset the replica's wall clock. The offset applies within a second and persists across restarts.

        The monotonic clock is unaffected, as when an administrator sets the time. The first call must be made
        before the process starts.
        """
        assert self._clock.exists() or not self.running, f"{self.name} was started without libfaketime"
        written = self._clock.with_suffix(".new")
        written.write_text(f"{seconds:+g}\n")
        written.rename(self._clock)

    async def start(self) -> None:
        """Start the process. Use :meth:`ready` to wait until it serves requests."""
        assert self._process is None, f"{self.name} is already running"
        self.start_count += 1
        environment = {k: v for k, v in os.environ.items() if not k.startswith(("ROLLBOOK_", "PYTHON"))}
        if self._clock.exists():
            environment |= {
                "LD_PRELOAD": str(faketime()),
                "FAKETIME_TIMESTAMP_FILE": str(self._clock),
                "FAKETIME_CACHE_DURATION": "1",
                "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            }
        with self._log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self.host.command(
                    "unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"',
                    str(self._names),
                    sys.executable, "-c", "from rollbook_registry.app.cli import main; main()",
                    "--auth", "none", "--host", "0.0.0.0", "--ordinal", str(self.ordinal),
                    "--data-dir", str(self.data), *self.flags,
                ),
                env=environment, stdout=log, stderr=log,
            )  # fmt: skip

    async def ready(self, timeout: float = LONG_TIMEOUT) -> None:
        async def is_ready() -> bool:
            assert self.running, f"{self.name} has exited: {self.log()[-3:]}"
            with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                return (await self.ask("GET", "/readyz", timeout=5.0))[0] == 200
            return False

        await until(is_ready, timeout)

    async def kill(self) -> None:
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()
            await self._process.wait()
            self._process = None

    async def end(self) -> None:
        """Send SIGTERM, and wait for a clean exit."""
        assert self._process is not None, f"{self.name} is not running"
        self._process.terminate()
        async with asyncio.timeout(LONG_TIMEOUT):
            code = await self._process.wait()
        self._process = None
        assert code == 0, f"{self.name}: exit status {code}"

    def stop(self) -> None:
        """Send SIGSTOP. All connections stay open."""
        self.signal(signal.SIGSTOP)

    def resume_process(self) -> None:
        self.signal(signal.SIGCONT)

    def signal(self, number: int) -> None:
        assert self._process is not None, f"{self.name} is not running"
        self._process.send_signal(number)

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    @property
    def pid(self) -> int:
        assert self._process is not None, f"{self.name} is not running"
        return self._process.pid

    def log(self) -> list[dict[str, Any]]:
        """Return the log entries from all runs of this replica."""
        found = []
        for line in self._log.read_text(errors="replace").splitlines():
            try:
                found.append(json.loads(line))
            except ValueError:
                found.append({"event": line, "level": "error"})
        return found

    def logged_errors(self) -> list[dict[str, Any]]:
        """Return the logged errors."""
        return [e for e in self.log() if e.get("level") in {"error", "critical"}]

    # --- requests from the replica's own host, which work during any network fault ---

    async def ask(
        self, method: str, path: str, body: Any = None, *, timeout: float = LONG_TIMEOUT
    ) -> tuple[int, Any]:
        """Send a request, and return the status and the body, decoded as JSON if possible."""
        if self._http is None:
            connector = aiohttp.TCPConnector(socket_factory=self.host.socket, force_close=True)
            self._http = aiohttp.ClientSession(connector=connector)
        async with self._http.request(
            method, f"http://127.0.0.1:{HTTP}{path}", json=body, timeout=aiohttp.ClientTimeout(total=timeout)
        ) as response:
            text = await response.text()
        with contextlib.suppress(ValueError):
            return response.status, json.loads(text)
        return response.status, text

    async def cluster(self) -> dict[str, Any]:
        """Return this replica's view of the cluster."""
        status, view = await self.ask("GET", "/cluster")
        assert status == 200, view
        return view

    async def list(self, service: str) -> list[dict[str, Any]]:
        status, found = await self.ask("GET", f"/services/{service}")
        assert status == 200, found
        return found["instances"]

    async def wait_for_snapshot(self) -> None:
        """Wait until the replica has written a snapshot of its current state to disk."""
        since = time.time()
        # Make a change, because an unchanged catalog is not saved.
        await self.ask("POST", "/services/saved/instances", {"ip": "10.9.9.9", "port": 1})

        async def written() -> bool:
            _, text = await self.ask("GET", "/metrics")
            found = re.search(r"^rollbook_snapshot_timestamp_seconds (\S+)", text, re.MULTILINE)
            return found is not None and float(found[1]) >= since

        await until(written)

    async def close(self) -> None:
        if self._process is not None and self.running:
            self.resume_process()
        await self.kill()
        if self._http is not None:
            await self._http.close()


class Fleet:
    """Replicas that resolve each other's names, as behind a headless Service.

    Args:
        network: the network in which to create the hosts.
        directory: where the replicas store their files.
        count: the number of replicas.
        flags: command-line flags for every replica.
    """

    def __init__(self, network: EmulatedNetwork, directory: Path, *flags: str, count: int = 3) -> None:
        self.network = network
        directory.mkdir(parents=True, exist_ok=True)
        secret = directory / "secret"
        secret.write_text(secrets.token_hex(16))
        self._names = directory / "hosts"
        replica_flags = [
            "--peers", f"rollbook-{{ordinal}}.peers:{SESSIONS}", "--replicas", str(count),
            "--peer-secret-file", str(secret), *flags,
        ]  # fmt: skip
        self.replicas = [
            ReplicaProcess(
                network.host(f"rollbook-{n}"),
                ordinal=n,
                directory=directory / f"rollbook-{n}",
                flags=replica_flags,
                names=self._names,
            )
            for n in range(count)
        ]
        self._write_hosts_file()

    async def __aenter__(self):
        return self

    async def __aexit__(self, *exc: object) -> None:
        await asyncio.gather(*(replica.close() for replica in self.replicas))

    def __getitem__(self, ordinal: int) -> ReplicaProcess:
        return self.replicas[ordinal]

    def __iter__(self):
        return iter(self.replicas)

    @property
    def sessions(self) -> list[str]:
        """Session addresses, which stay the same when replicas move."""
        return [replica.address for replica in self.replicas]

    @property
    def urls(self) -> list[str]:
        """HTTP addresses, which stay the same when replicas move."""
        return [f"http://{replica.host.service}:{HTTP}" for replica in self.replicas]

    async def start(self, *replicas: ReplicaProcess) -> None:
        """Start the given replicas (default: all) concurrently, and wait until they are ready."""
        chosen = replicas or tuple(self.replicas)
        await asyncio.gather(*(replica.start() for replica in chosen))
        await asyncio.gather(*(replica.ready() for replica in chosen))

    def move(self, *replicas: ReplicaProcess) -> None:
        """Assign new IP addresses to the given replicas (default: all), and update the hosts file."""
        for replica in replicas or self.replicas:
            self.network.move(replica.name)
        self._write_hosts_file()

    async def wait_converged(self, *replicas: ReplicaProcess, timeout: float = LONG_TIMEOUT) -> float:
        """Wait until the given replicas (default: all) converge, and return the elapsed seconds."""
        chosen = replicas or tuple(self.replicas)
        since = time.monotonic()

        async def converged() -> bool:
            views = await asyncio.gather(*(replica.cluster() for replica in chosen))
            return len({view["visible"] for view in views}) == 1 and not any(
                member["behind"] for view in views for member in view["members"] if member["heard"]
            )

        await until(converged, timeout)
        return time.monotonic() - since

    def _write_hosts_file(self) -> None:
        # Written in place, because the file is mounted into the replicas' mount namespaces.
        self._names.write_text(
            "127.0.0.1 localhost\n"
            + "".join(f"{replica.host.address} {replica.name}.peers\n" for replica in self.replicas)
        )


async def until(condition: Callable[[], Any], timeout: float = LONG_TIMEOUT) -> Any:
    deadline = time.monotonic() + timeout
    while not (found := await condition()):
        assert time.monotonic() < deadline, f"{condition.__qualname__}: timed out after {timeout:g} s"
        await asyncio.sleep(0.05)
    return found
