"""Reads the application's processes, and the signals that they handle, from ``/proc``."""

import contextlib
import os
import re
import signal
import time
from collections import defaultdict
from pathlib import Path
from typing import Final

from rollbook_sidecar.configs.core.signal_targets import Process

PROCESS_DIRECTORY: Final = Path("/proc")
PAUSE_PROCESS: Final = 1
"""PID of the pause container, which holds the pod's Linux namespaces. Killing it would terminate the pod."""

_STATE_FIELD: Final = 0
_PARENT_FIELD: Final = 1
_FLAGS_FIELD: Final = 6
_START_FIELD: Final = 19
_DEVICE_FIELD: Final = 2
_FORKED_WITHOUT_EXEC: Final = 0x40


def get_uptime() -> float:
    """Return the current time on the clock that the kernel uses for the start times of processes."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class ProcessTable:
    """The processes that are visible to the sidecar. Any of them can exit while it is being read."""

    def __init__(self, path: Path = PROCESS_DIRECTORY) -> None:
        self._path = path
        self._children: dict[int, list[int]] = defaultdict(list)
        for entry in path.iterdir():
            # The script that starts the application may also have started the sidecar.
            if entry.name.isdecimal() and int(entry.name) != os.getpid():
                with contextlib.suppress(OSError, IndexError):
                    self._children[int(_read_stat(entry)[_PARENT_FIELD])].append(int(entry.name))

    def find_main_processes(self, directory: Path) -> list[Process]:
        """Return the main process of every other container that mounts the file system of ``directory``.

        A memory-backed ``emptyDir`` is a separate file system, so this finds exactly the containers that
        mount the same volume.
        """
        device = directory.stat().st_dev
        own_mounts = _read(self._path / "self/mountinfo")
        containers: dict[str, list[Process]] = defaultdict(list)
        # The parent of a container's main process is outside the PID namespace, so it appears as 0.
        for pid in self._children[0]:
            with contextlib.suppress(OSError):
                mounts = _read(self._path / f"{pid}/mountinfo")
                is_application = pid != PAUSE_PROCESS and mounts != own_mounts and _has_device(mounts, device)
                if is_application and (process := self.read_process(pid)):
                    containers[mounts].append(process)
        # Mount IDs differ between containers, so the mount table identifies the container. Its oldest process
        # is the main process; the others are probes, hooks and "kubectl exec" commands.
        return [min(found, key=lambda process: (process.start, process.pid)) for found in containers.values()]

    def read_process(self, pid: int) -> Process | None:
        """Return a process with its descendants, or ``None`` if it has exited."""
        entry = self._path / str(pid)
        children = tuple(filter(None, map(self.read_process, self._children[pid])))
        try:
            # For a script, the command line names the interpreter, whereas "comm" names the script.
            command = re.split(r"[\0 ]", _read(entry / "cmdline"), maxsplit=1)[0]
            fields = _read_stat(entry)
            if fields[_STATE_FIELD] == "Z":
                return None
            if not command or command.endswith("/coreutils"):
                command = _read(entry / "comm").strip()
            return Process(
                pid=pid,
                name=command.rpartition("/")[2].strip("-:"),
                start=int(fields[_START_FIELD]) / os.sysconf("SC_CLK_TCK"),
                # Read last, so that a program cannot appear with the handlers of the shell it just replaced.
                handled=_read_signals(entry / "status", "SigCgt") | _find_awaited_signals(entry),
                is_fork=bool(int(fields[_FLAGS_FIELD]) & _FORKED_WITHOUT_EXEC),
                children=children,
            )
        except OSError, IndexError:
            return None


def _find_awaited_signals(entry: Path) -> frozenset[int]:
    """Return the signals that a process blocks in order to receive them with ``signalfd`` or ``sigwait``.

    Blocking alone proves nothing, because programs also block signals briefly, for example while they fork.
    While a thread is in ``sigwait``, the kernel shows the awaited signals as unblocked, so a process whose
    main thread waits cannot be distinguished from one that the signal would kill. Such an application must
    install an empty handler as well.
    """
    blocked = _read_signals(entry / "status", "SigBlk")
    if not blocked:
        return blocked
    awaited: frozenset[int] = frozenset()
    with contextlib.suppress(OSError):
        for thread in (entry / "task").iterdir():
            mask = _read_signals(thread / "status", "SigBlk")
            if "sigtimedwait" in _read(thread / "wchan"):
                awaited |= blocked - mask
            else:
                blocked &= mask
        for descriptor in (entry / "fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                if descriptor.readlink().name == "anon_inode:[signalfd]":
                    awaited |= _read_signals(entry / "fdinfo" / descriptor.name, "sigmask")
        # A process that even waits for SIGURG is an init program that forwards every signal.
        return frozenset() if signal.SIGURG in awaited else awaited & blocked
    return frozenset()


def _read_signals(path: Path, field: str) -> frozenset[int]:
    match = re.search(rf"^{field}:\s*(\w+)", _read(path), re.MULTILINE)
    mask = int(match[1], 16) if match else 0
    return frozenset(bit + 1 for bit in range(mask.bit_length()) if mask >> bit & 1)


def _read_stat(entry: Path) -> list[str]:
    # The command name can contain any character, so parse from the last closing parenthesis.
    return _read(entry / "stat").rpartition(")")[2].split()


def _read(path: Path) -> str:
    return path.read_text(errors="replace")


def _has_device(mounts: str, device: int) -> bool:
    wanted = f"{os.major(device)}:{os.minor(device)}"
    return any(line.split()[_DEVICE_FIELD] == wanted for line in mounts.splitlines())
