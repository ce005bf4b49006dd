"""Runs Rollbook's components as subprocesses and exposes their logs, metrics, and memory usage."""

import asyncio
import contextlib
import json
import os
import re
import signal
import sys
from pathlib import Path

import aiohttp
from tests.support.network import loopback
from tests.support.network.certificates import Authority
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT


class LoggedProcess:
    """A subprocess whose JSON log is captured. It is stopped when the ``async with`` block exits.

    Args:
        argv: The command line.
        variables: Additional environment variables.
    """

    def __init__(self, *argv: str, **variables: str) -> None:
        self._argv = argv
        self._variables = variables
        self.log: list[dict] = []
        self.process: asyncio.subprocess.Process

    async def __aenter__(self):
        # Do not inherit Rollbook settings from the test runner's environment.
        environment = {k: v for k, v in os.environ.items() if not k.startswith("ROLLBOOK_")}
        self.process = await asyncio.create_subprocess_exec(
            *self._argv,
            env=environment | loopback.environment() | self._variables,
            stderr=asyncio.subprocess.PIPE,
        )
        self._reading = asyncio.create_task(self._read())
        return self

    async def __aexit__(self, *exc: object) -> None:
        if exc[0] is not None:
            print(f"{self._argv[-1]} has exit status {self.process.returncode}; last log entries:")
            print(*self.log[-40:], sep="\n")
        await self.end()

    async def end(self) -> None:
        """Send SIGTERM and wait for the process to exit. Kill it if that takes more than a minute."""
        with contextlib.suppress(ProcessLookupError):
            self.process.send_signal(signal.SIGCONT)
            self.process.terminate()
        try:
            async with asyncio.timeout(TIMEOUT):
                await self.process.wait()
        except TimeoutError:
            self.process.kill()
        await self._reading

    async def _read(self) -> None:
        while line := await self.process.stderr.readline():
            try:
                self.log.append(json.loads(line))
            except ValueError:
                self.log.append({"event": line.decode(errors="replace"), "level": "error"})

    def find_log_events(self, event: str) -> list[dict]:
        """Return the log entries with this event name."""
        return [entry for entry in self.log if entry.get("event") == event]

    async def wait_for_log_event(self, event: str, seconds: float = LONG_TIMEOUT) -> dict:
        """Wait for a log entry with this event name, and return it."""
        async with asyncio.timeout(seconds):
            while not (found := self.find_log_events(event)):
                if self.process.returncode is not None:
                    await self._reading  # its last output may not have been read yet
                    assert self.find_log_events(event), self.log
                await asyncio.sleep(0.02)
        return found[0]


class RegistryProcess(LoggedProcess):
    """A registry process that listens on free ports.

    Args:
        directory: The parent of the data directory.
        flags: Additional command-line flags.
        authority: The CA that issues the registry's certificate, or ``None`` to disable TLS.
    """

    def __init__(self, directory: Path, *flags: str, authority: Authority | None = None) -> None:
        self.directory = directory
        self._authority = authority
        if authority is not None:
            given = authority.settings().items()
            flags += tuple(f"--{name.replace('_', '-')}={path}" for name, path in given)
        super().__init__(
            sys.executable, "-c", "from rollbook_registry.app.cli import main; main()", "--auth", "none",
            "--nacos-grpc", "false", "--data-dir", str(directory / "book"), "--http-port", "0",
            "--session-port", "0", *flags,
        )  # fmt: skip

    async def __aenter__(self):
        await super().__aenter__()
        tls = self._authority.trusted() if self._authority is not None else None
        self._http = aiohttp.ClientSession(
            timeout=aiohttp.ClientTimeout(total=TIMEOUT), connector=aiohttp.TCPConnector(ssl=tls or True)
        )
        try:
            serving = await self.wait_for_log_event("serving")
        except BaseException as error:
            await self.__aexit__(type(error), error, error.__traceback__)
            raise
        self.http_port, self.session_port = serving["http"], serving["sessions"]
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.http_port}"
        self.address = f"{'rollbooks://' if tls else ''}127.0.0.1:{self.session_port}"
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._http.close()
        await super().__aexit__(*exc)

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def alive(self) -> bool:
        return self.process.returncode is None

    def logged_errors(self) -> list[dict]:
        """Return the log entries at error level or above."""
        return [e for e in self.log if e.get("level") in {"error", "critical"}]

    def stop(self) -> None:
        """Suspend the process with SIGSTOP."""
        os.kill(self.pid, signal.SIGSTOP)

    def kill(self) -> None:
        self.process.kill()

    def resume_process(self) -> None:
        os.kill(self.pid, signal.SIGCONT)

    def rss(self) -> float:
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(re.search(r"VmRSS:\s+(\d+) kB", status)[1]) / 1024

    async def get(self, path: str):
        async with self._http.get(self.url + path) as response:
            return response.status, await response.read()

    async def request(self, method: str, path: str, json_body=None):
        async with self._http.request(method, self.url + path, json=json_body) as response:
            return response.status, await response.read()

    async def metric(self, name: str, **labels: str) -> float:
        """Return the sum of the matching samples, or 0 if there are none."""
        text = (await self.get("/metrics"))[1].decode()
        wanted = {f'{k}="{v}"' for k, v in labels.items()}
        total = 0.0
        for line in text.splitlines():
            found = re.fullmatch(rf"{name}(?:\{{(.*)\}})? (\S+)", line)
            if found and wanted <= set((found[1] or "").split(",")):
                total += float(found[2])
        return total
