"""Starts and stops the processes under test, which run on the server's core and listen on free ports."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Final, Self

from benchmarks.harness import machine

START_TIMEOUT: Final = 60.0
STOP_GRACE: Final = 5.0
ROOT: Final = Path(__file__).resolve().parents[2]

BYTECODE: Final = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(ROOT / "build" / "bytecode")}
"""Caches bytecode across starts, to match the precompiled container images."""

profile_directory: Path | None = None
"""Where the processes under test write their profiles; ``None`` disables profiling."""

_AS_IN_IMAGE = (sys.executable, "-m", "benchmarks.harness.lean_program")


class Skipped(Exception):  # noqa: N818  # a missing prerequisite is not an error
    """The benchmark cannot run in this environment. The message explains why."""


def free_port() -> int:
    with socket.socket() as probe:
        # Probe all addresses, because an earlier fleet can leave ports of its pods' addresses in TIME_WAIT.
        probe.bind(("", 0))
        return int(probe.getsockname()[1])


def responds_ok(port: int, path: str, timeout: float = 1.0) -> bool:
    """Return whether a GET request for the path returns 200."""
    request = f"GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode()
    try:
        with socket.create_connection(("127.0.0.1", port), timeout) as connection:
            connection.sendall(request)
            return connection.recv(12) == b"HTTP/1.1 200"
    except OSError:
        return False


class Process:
    """A process that runs for the duration of a ``with`` block.

    Args:
        command: The program and its arguments.
        environment: Additional environment variables. ``ROLLBOOK_*`` variables are not inherited.
        port: The port that the process listens on.
        ready: The path of the readiness endpoint, or an empty string to skip the readiness check.
        name: The name to use in error messages and profiles.
        python: Whether this is a Python program, which can be profiled.
    """

    start_timeout = START_TIMEOUT
    stop_grace = STOP_GRACE

    def __init__(
        self,
        *command: str,
        name: str,
        environment: Mapping[str, str] | None = None,
        port: int = 0,
        ready: str = "",
        python: bool = True,
    ) -> None:
        self.name = name
        self.port = port
        self._command = command
        self.ready_path = ready
        self._python = python
        clean = {k: v for k, v in os.environ.items() if not k.startswith("ROLLBOOK_")}
        # Images and installed packages are precompiled, so keep compilation out of the measurements.
        clean.pop("PYTHONDONTWRITEBYTECODE", None)
        # Import from this checkout, even if it shares a virtual environment with other checkouts.
        path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH", ""))))
        self._environment = {**clean, **BYTECODE, "PYTHONPATH": path, **(environment or {})}
        self._process: subprocess.Popen[bytes] | None = None
        self._log: IO[bytes] | None = None
        self._profiled = False

    @property
    def is_running(self) -> bool:
        """Whether the process has been started and not yet stopped."""
        return self._process is not None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def cpu_seconds(self) -> float | None:
        return machine.cpu_seconds(self.pid)

    def __enter__(self) -> Self:
        self.start()
        try:
            self.wait_ready()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *exc: object) -> None:
        self.stop()

    def start(self, *, on_load_core: bool = False) -> None:
        self._log = tempfile.TemporaryFile()  # noqa: SIM115  # closed in stop()
        command = self._command
        if profile_directory is not None and self._python:
            profile_directory.mkdir(parents=True, exist_ok=True)
            out = str(profile_directory / f"{self.name}.txt")
            command = (sys.executable, "-m", "benchmarks.harness.sampler", out, *command)
        with contextlib.nullcontext() if on_load_core else machine.on_server_core():
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=self._log,
                stderr=self._log,
                env=self._environment,
                start_new_session=True,  # Ctrl-C reaches only the benchmark, which then stops its children
            )

    def wait_ready(self, interval: float = 0.01) -> None:
        """Poll the readiness endpoint every ``interval`` seconds until it returns 200.

        Raises:
            RuntimeError: The process exited or timed out. The message includes its most recent output.
        """
        if not self.ready_path:
            return
        deadline = time.monotonic() + self.start_timeout
        while not responds_ok(self.port, self.ready_path):
            self.check_running()
            if time.monotonic() > deadline:
                raise RuntimeError(
                    f"{self.name} is not ready after {self.start_timeout:g} s: {self.read_log_tail()}"
                )
            time.sleep(interval)

    def check_running(self) -> None:
        """Raise `RuntimeError` with the most recent output if the process has exited."""
        assert self._process is not None
        if self._process.poll() is not None:
            raise RuntimeError(
                f"{self.name} exited with status {self._process.returncode}: {self.read_log_tail()}"
            )

    def reset_profile(self) -> None:
        """Discard the samples collected so far, if profiling is enabled. Later calls have no effect."""
        if profile_directory is not None and self._python and not self._profiled:
            self._profiled = True
            os.kill(self.pid, signal.SIGUSR2)

    def wait(self) -> int:
        """Wait for the process to exit, and return its exit status."""
        assert self._process is not None
        return self._process.wait()  # a timeout would make Popen poll, which skews timings

    def stop(self) -> None:
        if (process := self._process) is not None:
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(signal.SIGTERM)
            try:
                process.wait(self.stop_grace)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            self._process = None
        if self._log is not None:
            self._log.close()
            self._log = None

    def read_log(self) -> str:
        assert self._log is not None
        # The process shares the file's offset, so seeking would make it overwrite its earlier output.
        file = self._log.fileno()
        return os.pread(file, os.fstat(file).st_size, 0).decode(errors="replace")

    def read_log_tail(self) -> str:
        return self.read_log().strip()[-2000:]


class Registry(Process):
    """A registry on free ports, with its own data directory.

    Args:
        environment: Settings that override the defaults.
        command: The command that runs the registry. Defaults to :mod:`benchmarks.harness.lean_program`.
        session_port: The port for sessions and replication. Defaults to a free port.
        name: The name to use in error messages and profiles.
    """

    def __init__(
        self,
        environment: Mapping[str, str] | None = None,
        *,
        command: Sequence[str] = (),
        session_port: int = 0,
        name: str = "registry",
    ) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="rollbook-bench-")
        self.session_port = session_port or free_port()
        port = free_port()
        super().__init__(
            *(command or (*_AS_IN_IMAGE, "rollbook_registry.app.cli")),
            name=name,
            port=port,
            ready="/readyz",
            environment={
                "ROLLBOOK_DATA_DIR": self._directory.name,
                "ROLLBOOK_HTTP_PORT": str(port),
                "ROLLBOOK_SESSION_PORT": str(self.session_port),
                "ROLLBOOK_GRPC_PORT": "0",
                "ROLLBOOK_LOG_LEVEL": "warning",
                "ROLLBOOK_AUTH": "none",
                "PYTHONMALLOC": "malloc",  # set by the image
                **(environment or {}),
            },
        )

    def stop_and_keep_data(self) -> None:
        """Stop the registry so that it can be restarted with the same data."""
        super().stop()

    def delete_data(self) -> None:
        """Empty the data directory. The registry must be stopped."""
        for path in Path(self._directory.name).iterdir():
            path.unlink()

    def stop(self) -> None:
        """Stop the registry and delete its data."""
        super().stop()
        self._directory.cleanup()


class Sidecar(Process):
    """A sidecar that serves lookups on a free port. See :mod:`benchmarks.harness.lean_program`.

    Args:
        session_port: The registry's session port.
        environment: Settings that override the defaults.
    """

    def __init__(self, session_port: int, environment: Mapping[str, str] | None = None) -> None:
        port = free_port()
        super().__init__(
            *_AS_IN_IMAGE,
            "rollbook_sidecar.cli",
            name="sidecar",
            port=port,
            ready="/healthz",
            environment={
                "ROLLBOOK_REGISTRY": f"127.0.0.1:{session_port}",
                "ROLLBOOK_LOOKUP_PORT": str(port),
                "ROLLBOOK_HOOKS_PORT": "0",
                "ROLLBOOK_LOG_LEVEL": "warning",
                **(environment or {}),
            },
        )


class BaselineServer(Process):
    """The baseline server. See :mod:`benchmarks.baselines.http_server`.

    Args:
        follow: The port of another baseline server whose broadcasts to relay, if any.
        bodies: The response size in bytes for each kind of request.
    """

    def __init__(self, *, follow: int = 0, **bodies: int) -> None:
        port = free_port()
        sizes = [f"{kind}={size}" for kind, size in {"follow": follow, **bodies}.items() if size]
        super().__init__(
            sys.executable,
            "-m",
            "benchmarks.baselines.http_server",
            str(port),
            *sizes,
            name="bare",
            port=port,
            ready="/",
        )
