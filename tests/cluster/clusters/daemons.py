"""Supervises daemons that outlive the program that started them.

A PID can be reused after a crash or reboot, so each daemon's record also stores the boot ID and the process
start time. Signals are sent through a pidfd that is opened before the record is checked, which rules out PID
reuse between the check and the signal.
"""

import contextlib
import hashlib
import os
import select
import signal
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from clusters import pidfd
from clusters.api import ClusterError
from clusters.tools import until

PROC = Path("/proc")
BOOT_ID = PROC / "sys/kernel/random/boot_id"

# The launcher writes the record and then execs the daemon, so a daemon never runs without a record. Field 22
# of /proc/PID/stat is the start time.
_LAUNCHER = """
record=$1 recipe=$2; shift 2
read -r boot < /proc/sys/kernel/random/boot_id
started=$(cut -d' ' -f22 /proc/$$/stat)
echo "$$ $started $boot $recipe" > "$record.new" && mv "$record.new" "$record" && exec "$@"
"""


@dataclass(frozen=True, slots=True)
class Record:
    """Identifies a daemon's process and the configuration it was started with."""

    pid: int
    started: int
    boot: str
    recipe: str

    @classmethod
    def read(cls, path: Path) -> Record | None:
        """Read a record, or return None if the file is missing or corrupt."""
        try:
            pid, started, boot, recipe = path.read_text().split()
            return cls(int(pid), int(started), boot, recipe)
        except OSError, ValueError:
            return None

    def running(self) -> bool:
        """Whether the process is still running. Zombies are considered dead."""
        return self.boot == boot_id() and start_time(self.pid) == self.started


def boot_id() -> str:
    """Return the ID of the machine's current boot."""
    return BOOT_ID.read_text().strip()


def start_time(pid: int) -> int | None:
    """Return a process's start time in clock ticks since boot, or None if it is not running."""
    try:
        stat = (PROC / str(pid) / "stat").read_text()
    except OSError:
        return None
    # The command name can contain any character, so split at the last closing parenthesis.
    state, *rest = stat.rpartition(")")[2].split()
    return None if state in "ZX" else int(rest[18])


def command_line(pid: int) -> list[str]:
    """Return a process's arguments, or an empty list if it does not exist."""
    try:
        return (PROC / str(pid) / "cmdline").read_bytes().decode(errors="replace").rstrip("\0").split("\0")
    except OSError:
        return []


def process_ids() -> list[int]:
    """Return the IDs of all processes."""
    return [int(entry.name) for entry in PROC.iterdir() if entry.name.isdigit()]


def kill_all(candidates: Iterable[int], mine: Callable[[int], bool], *, within: float = 5) -> None:
    """Kill the processes for which `mine` returns true, and wait for them to exit."""
    descriptors = []
    for pid in candidates:
        with contextlib.suppress(ProcessLookupError):
            descriptor = pidfd.open_process(pid)
            descriptors.append(descriptor)
            if mine(pid):  # Check after opening the pidfd to avoid a race with PID reuse.
                pidfd.send_signal(descriptor, signal.SIGKILL)
            else:
                os.close(descriptors.pop())
    for descriptor in descriptors:
        _await_exit(descriptor, within)
        os.close(descriptor)


def _await_exit(descriptor: int, seconds: float) -> bool:
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(seconds * 1000))


class Supervisor:
    """Starts, finds, and stops daemons. It only touches processes that match its records."""

    def __init__(self, records: Path, logs: Path) -> None:
        self.records = records
        self.logs = logs

    def find(self, name: str) -> Record | None:
        """Return the daemon's record if it is running. Stale records are deleted."""
        path = self.records / name
        record = Record.read(path)
        if record is not None and record.running():
            return record
        path.unlink(missing_ok=True)
        return None

    def running(self) -> dict[str, Record]:
        names = sorted(path.name for path in self.records.glob("*")) if self.records.is_dir() else []
        return {name: record for name in names if (record := self.find(name))}

    def start(self, name: str, argv: Sequence[str], *, recipe: str, env: Mapping[str, str]) -> None:
        """Start a daemon. It must not already be running."""
        self.records.mkdir(parents=True, exist_ok=True)
        self.logs.mkdir(parents=True, exist_ok=True)
        record = self.records / name
        record.unlink(missing_ok=True)
        with (self.logs / f"{name}.log").open("ab") as log:
            # `setsid --fork` detaches the daemon, so this process does not have to reap it.
            subprocess.run(
                ["setsid", "--fork", "sh", "-c", _LAUNCHER, "sh", str(record), recipe, *argv],
                env=dict(env),
                cwd="/",
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                check=True,
            )
        until(record.exists, 10, f"{name} was started but left no record {record}", interval=0.01)

    def stop(self, name: str, *, grace: float = 5) -> None:
        """Send SIGTERM, then SIGKILL after `grace` seconds. This is safe even if the PID was reused."""
        record = Record.read(self.records / name)
        if record is not None:
            self._terminate(record, grace)
        (self.records / name).unlink(missing_ok=True)

    @staticmethod
    def _terminate(record: Record, grace: float) -> None:
        try:
            descriptor = pidfd.open_process(record.pid)
        except ProcessLookupError:
            return
        try:
            if not record.running():
                return
            pidfd.send_signal(descriptor, signal.SIGTERM)
            # A suspended process cannot handle SIGTERM until it resumes.
            pidfd.send_signal(descriptor, signal.SIGCONT)
            if not _await_exit(descriptor, grace):
                pidfd.send_signal(descriptor, signal.SIGKILL)
                if not _await_exit(descriptor, 10):
                    raise ClusterError(
                        f"process {record.pid} did not exit after SIGKILL and may be stuck in the kernel"
                    )
        except ProcessLookupError:
            return
        finally:
            os.close(descriptor)

    def tail(self, name: str, lines: int = 12) -> str:
        """Return the end of a daemon's log."""
        try:
            return "\n".join((self.logs / f"{name}.log").read_text(errors="replace").splitlines()[-lines:])
        except OSError:
            return "(no log file)"


def fingerprint(argv: Sequence[str], files: Iterable[Path] = ()) -> str:
    """Return a digest of a daemon's arguments and configuration files."""
    digest = hashlib.sha256("\0".join(argv).encode())
    for path in files:
        digest.update(path.read_bytes())
    return digest.hexdigest()[:16]
