"""Starts the registry and etcd as the chart does, and records the peak memory and disk use of processes."""

import contextlib
import os
import secrets
import subprocess
import tempfile
import threading
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, Self

from benchmarks.harness import etcd, machine
from benchmarks.harness.chart import MIB, Workload
from benchmarks.harness.process import ROOT, Process, free_port

TIMEOUT: Final = 900.0
SAMPLE_INTERVAL: Final = 0.02

SCALED_LIMITS: Final = (
    "max-configs",
    "max-config-bytes",
    "max-instances",
    "max-services",
    "max-metadata-bytes",
    "max-sessions",
    "max-connections",
    "max-nacos-connections",
)

# The simulated clients send no heartbeats or pings, and a slow machine must reach the same sizes.
_LONG_TIMEOUTS: Final = (
    "--unhealthy-after=1h",
    "--remove-after=1h",
    "--idle-timeout=1h",
    "--ack-timeout=1h",
    "--keepalive-timeout=1h",
    "--nacos-detect-after=1h",
    "--store-timeout=2m",
    "--etcd-timeout=30s",
    "--request-timeout=5m",
)


@contextlib.contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a temporary directory on disk. The system's temporary directory might be in memory."""
    (ROOT / "build").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="capacity-", dir=ROOT / "build") as directory:
        yield Path(directory)


def read_settings(program: str, *flags: str) -> dict[str, Any]:
    """Return the settings that a program would use with these flags, including its own defaults."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("ROLLBOOK_")}
    command = [machine.script(program), *flags, "--print-config"]
    return tomllib.loads(
        subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, env=clean).stdout
    )


def measure_directory(directory: Path) -> float:
    """Return the space that the files in a directory occupy, in MiB, as the kubelet counts it."""
    blocks = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                status = (Path(parent) / name).lstat()
                blocks[status.st_ino] = status.st_blocks
    return sum(blocks.values()) * 512 / MIB


class Peaks:
    """Samples the memory of a process and the size of a directory in a thread, across restarts.

    Args:
        field: The line of ``/proc/PID/status`` to read. The kernel tracks the peak itself for ``VmHWM``.
    """

    def __init__(self, process: Process, directory: Path | None = None, *, field: str = "VmHWM") -> None:
        self._process = process
        self._directory = directory
        self._field = f"{field}:"
        self._memory = self._total = self.disk = 0.0
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._sample_until_stopped)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stopped.set()
        self._thread.join()

    def take_memory(self, *, with_files: bool = False) -> float:
        """Return the peak memory in MiB, and reset it. Files count as memory if they are on a tmpfs."""
        self._sample()
        with self._lock:
            peak = self._total if with_files else self._memory
            self._memory = self._total = 0.0
        return peak

    def _sample_until_stopped(self) -> None:
        while not self._stopped.wait(SAMPLE_INTERVAL):
            self._sample()

    def _sample(self) -> None:
        with self._lock:
            files = measure_directory(self._directory) if self._directory else 0.0
            self.disk = max(self.disk, files)
            memory = self._read_memory()
            self._memory = max(self._memory, memory)
            self._total = max(self._total, memory + files)

    def _read_memory(self) -> float:
        # The process can exit at any point, in which case it has no PID or no memory statistics.
        with contextlib.suppress(AssertionError, OSError):
            for line in Path(f"/proc/{self._process.pid}/status").read_text().splitlines():
                if line.startswith(self._field):
                    return int(line.split()[1]) / 1024
        return 0.0


class ChartEtcd(Process):
    """One member of the bundled etcd, configured by the chart's init container. It holds all data."""

    start_timeout = TIMEOUT

    def __init__(self, workload: Workload, directory: Path) -> None:
        self.data = directory / "etcd-data"
        self.secret_file = directory / "secret"
        self.secret_file.write_text(secrets.token_hex(16))
        configuration = directory / "etcd-configuration"
        client_port, metrics_port = free_port(), free_port()
        command, _, *flags = workload.pod["initContainers"][0]["args"]
        # The last occurrence of a flag takes precedence.
        flags += [
            f"--peer-secret-file={self.secret_file}",
            f"--data-dir={self.data}",
            "--hosts=localhost",
            "--members=1",
            "--ordinal=0",
            "--listen=127.0.0.1",
            f"--client-port={client_port}",
            f"--peer-port={free_port()}",
            f"--metrics-port={metrics_port}",
        ]
        prepare = [machine.script("rollbook-etcd"), command, str(configuration), *flags]
        subprocess.run(prepare, check=True)
        self.client_environment = {
            "ROLLBOOK_ETCD_ENDPOINTS": f"https://localhost:{client_port}",
            "ROLLBOOK_ETCD_CA_FILE": str(configuration / "ca.crt"),
            "ROLLBOOK_ETCD_CERTIFICATE_FILE": str(configuration / "tls.crt"),
            "ROLLBOOK_ETCD_KEY_FILE": str(configuration / "tls.key"),
        }
        # Use a link, because the test cluster stops stray processes that run its own programs.
        (directory / "etcd").symlink_to(etcd.program())
        super().__init__(
            str(directory / "etcd"),
            f"--config-file={configuration / 'etcd.json'}",
            name="etcd",
            environment={"GOMEMLIMIT": workload.environment["GOMEMLIMIT"]},
            port=metrics_port,
            ready="/readyz",
            python=False,
        )


class ChartRegistry(Process):
    """A registry with the chart's flags, on loopback and without authentication.

    Attributes:
        limits: The values of `SCALED_LIMITS`, multiplied by ``scale``.
    """

    start_timeout = TIMEOUT

    def __init__(
        self, workload: Workload, directory: Path, *, scale: float = 1.0, store: ChartEtcd | None = None
    ) -> None:
        self.data = directory / "registry-data"
        self.stop_grace = workload.pod["terminationGracePeriodSeconds"]
        port, self.session_port, self.grpc_port = free_port(), free_port(), free_port()
        flags = [
            *(flag for flag in workload.args if not flag.startswith(("--peer", "--replicas"))),
            *_LONG_TIMEOUTS,
            "--host=127.0.0.1",
            f"--http-port={port}",
            f"--session-port={self.session_port}",
            f"--grpc-port={self.grpc_port}",
            "--udp-port=0",
            "--auth=none",
        ]
        settings = read_settings("rollbook-registry", *flags)
        self.limits: dict[str, int] = {name: round(settings[name] * scale) for name in SCALED_LIMITS}
        super().__init__(
            machine.script("rollbook-registry"),
            *flags,
            *(f"--{name}={limit}" for name, limit in self.limits.items()),
            name="registry",
            port=port,
            ready="/readyz",
            environment={
                **workload.environment,
                **(store.client_environment if store else {}),
                "ROLLBOOK_DATA_DIR": str(self.data),
                "PYTHONMALLOC": "malloc",  # set by the image
            },
        )
