"""Processes under test: started on the server's core and on free ports, and always ended."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final, Self

from benchmarks.harness import machine

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

START_TIMEOUT: Final = 60.0
STOP_GRACE: Final = 5.0
ROOT: Final = Path(__file__).resolve().parents[2]

BYTECODE: Final = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(ROOT / "build" / "bytecode")}
"""Only a process' first start compiles modules. In the images they are compiled."""

profile_directory: Path | None = None
"""Where the processes under test write their profiles; ``None`` disables profiling."""

_AS_IN_IMAGE = (sys.executable, "-m", "benchmarks.harness.lean_program")


class Skipped(Exception):  # noqa: N818  # no error: what it needs is not there
    """This benchmark can't run here. The text has the reason."""


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def answers(port: int, path: str, timeout: float = 1.0) -> bool:
    """Return whether a GET of the path is answered with 200 now."""
    request = f"GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode()
    try:
        with socket.create_connection(("127.0.0.1", port), timeout) as connection:
            connection.sendall(request)
            return connection.recv(12) == b"HTTP/1.1 200"
    except OSError:
        return False


class Process:
    """A process that ends with the ``with`` block.

    Args:
        command: what to run.
        environment: additional variables; Rollbook's own are not inherited.
        port: where it listens.
        ready: the path that answers 200 once it is ready; empty to wait for nothing.
        name: for errors and profiles.
        python: whether it is a Python program, which can be profiled.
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
        self._ready = ready
        self._python = python
        clean = {k: v for k, v in os.environ.items() if not k.startswith("ROLLBOOK_")}
        # Images and packages have their bytecode, so compiling must not count.
        clean.pop("PYTHONDONTWRITEBYTECODE", None)
        # The process must import the modules of this checkout, because several may share an environment.
        path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH", ""))))
        self._environment = {**clean, **BYTECODE, "PYTHONPATH": path, **(environment or {})}
        self._process: subprocess.Popen[bytes] | None = None
        self._log: IO[bytes] | None = None
        self._profiled = False

    @property
    def runs(self) -> bool:
        """Whether it was started and not stopped."""
        return self._process is not None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def cpu_seconds(self) -> float | None:
        """Its processor time."""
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

    def start(self, *, beside: bool = False) -> None:
        self._log = tempfile.TemporaryFile()  # noqa: SIM115  # it lives as long as the process
        command = self._command
        if profile_directory is not None and self._python:
            profile_directory.mkdir(parents=True, exist_ok=True)
            out = str(profile_directory / f"{self.name}.txt")
            command = (sys.executable, "-m", "benchmarks.harness.sampler", out, *command)
        with contextlib.nullcontext() if beside else machine.on_server_core():
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=self._log,
                stderr=self._log,
                env=self._environment,
                start_new_session=True,  # Ctrl-C must reach only the benchmark, which stops it in order
            )

    def wait_ready(self, interval: float = 0.01) -> None:
        """Wait until it answers.

        Args:
            interval: seconds between tries.

        Raises:
            RuntimeError: it ended or took too long; the text has its last output.
        """
        if not self._ready:
            return
        deadline = time.monotonic() + self.start_timeout
        while not answers(self.port, self._ready):
            assert self._process is not None
            if self._process.poll() is not None:
                raise RuntimeError(
                    f"{self.name} ended with status {self._process.returncode}: {self._words()}"
                )
            if time.monotonic() > deadline:
                raise RuntimeError(
                    f"{self.name} does not answer after {self.start_timeout:g} s: {self._words()}"
                )
            time.sleep(interval)

    def profile_from_here(self) -> None:
        """Make its profile, if there is one, ignore everything so far. Only the first call counts."""
        if profile_directory is not None and self._python and not self._profiled:
            self._profiled = True
            os.kill(self.pid, signal.SIGUSR2)

    def wait(self) -> int:
        """Wait until it ends by itself, and return its status."""
        assert self._process is not None
        return self._process.wait()  # with a timeout, Popen would only poll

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

    def _words(self) -> str:
        assert self._log is not None
        self._log.seek(0)
        return self._log.read().decode(errors="replace").strip()[-2000:]


class Registry(Process):
    """A registry on free ports, with its own data directory.

    Args:
        environment: settings other than the defaults.
        command: The command that runs the registry. Defaults to :mod:`benchmarks.harness.lean_program`.
        session_port: for sessions and other replicas; 0: a free one.
        name: for errors and profiles.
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
                "PYTHONMALLOC": "malloc",  # as in its image
                **(environment or {}),
            },
        )

    def end(self) -> None:
        """Stop it and keep its data, so that it can be started again."""
        super().stop()

    def forget(self) -> None:
        """Delete its data while it does not run."""
        for path in Path(self._directory.name).iterdir():
            path.unlink()

    def stop(self) -> None:
        """Stop it and delete its data."""
        super().stop()
        self._directory.cleanup()


class Sidecar(Process):
    """A sidecar for lookups on a free port; see :mod:`benchmarks.harness.lean_program`.

    Args:
        session_port: the registry's.
        environment: settings other than the defaults.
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


class Bare(Process):
    """The limit; see :mod:`benchmarks.baselines.http_server`.

    Args:
        follow: the port of another one whose broadcasts it forwards; 0 for none.
        bodies: its responses under ``/services/...``, by the kind of request.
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
