"""Pure logic that decides which of an application's processes can safely receive the reload signal.

The default action of every reload signal terminates the process, so only a process that handles the signal
receives it. The search starts at the main process and stops at the first handler on each branch, which
reaches a master but not its workers. Shells and init programs are skipped even if they handle the signal,
because they would exit or forward it to a program that may not be ready. The exception is a script with a
trap that is evidently meant for reloads, which may render a template or restart its child.

The kernel reveals that a handler exists, but not what it does. An application that exits from its handler
cannot be protected. The same applies to an unrecognized wrapper that forwards the signal, and to a script
whose trap exits. A daemon that has left the container's process tree cannot be found at all.
"""

import signal
from collections.abc import Iterator
from typing import Final, NamedTuple

STARTUP_TIME: Final = 30.0
"""Seconds that a process has to install its handler before the reload is reported as failed."""

SETTLING_TIME: Final = 10.0
"""Seconds to let a new process replace its runtime's default signal handler, which would terminate it."""

_FILE_TIME_PRECISION: Final = 1.0

_SHELLS: Final = frozenset({"sh", "ash", "bash", "busybox", "dash", "ksh", "mksh", "zsh"})
_WRAPPERS: Final = _SHELLS | {
    *("tini", "tini-static", "docker-init", "dumb-init", "catatonit"),
    *("runsv", "runsvdir", "s6-supervise", "s6-svscan"),
    *("npm", "runuser", "su", "sudo", "timeout", "uv"),
    # Scripts use these utilities to wait or to copy logs, so they are never the application.
    *("cat", "inotifywait", "sleep", "tail", "tee"),
}


class Process(NamedTuple):
    """A snapshot of a process and its descendants.

    Attributes:
        start: when the process started, in seconds since boot.
        handled: the signals that the process catches or waits for.
        is_fork: whether it still runs its parent's program, and so inherited whatever the parent had read.
    """

    pid: int
    name: str
    start: float
    handled: frozenset[int]
    is_fork: bool = False
    children: tuple[Process, ...] = ()


class SignalPlan(NamedTuple):
    """The plan for signaling one application.

    Attributes:
        targets: the processes to signal now.
        is_starting: whether a process may need the signal later, but is not ready for it yet.
        unhandled: the process to name in an error, if none handles the signal after ``STARTUP_TIME``.
    """

    targets: tuple[Process, ...] = ()
    is_starting: bool = False
    unhandled: Process | None = None


def is_pid_file_stale(process: Process, written_at: float) -> bool:
    """Return whether the process is younger than its PID file, and so has merely reused the PID."""
    return process.start > written_at + _FILE_TIME_PRECISION


def plan_signal(main: Process, number: int, *, changed_at: float, now: float) -> SignalPlan:
    """Decide how to notify the application that runs as ``main`` or beneath it. Times are since boot."""

    def is_outdated(process: Process) -> bool:
        return process.start <= changed_at or process.is_fork

    def walk(process: Process) -> Iterator[Process]:
        yield process
        if process.name in _WRAPPERS or (is_outdated(process) and number not in process.handled):
            for child in process.children:
                yield from walk(child)

    if not is_outdated(main):
        return SignalPlan()
    found = list(walk(main))
    programs = [process for process in found if process.name not in _WRAPPERS]
    # A script is itself the application if it traps the signal and runs no other program.
    programs = programs or [process for process in found if _has_trap(process, number)][-1:]
    outdated = [process for process in programs if is_outdated(process)]
    targets = tuple(
        process
        for process in outdated
        if number in process.handled
        and (now - process.start >= SETTLING_TIME or not _may_have_default_handler(process, number))
    )
    # A script that also traps SIGTERM may use the same trap to exit, as in "trap cleanup HUP TERM".
    script = next(
        (p for p in found if _has_trap(p, number) and not _may_have_default_handler(p, number)), None
    )
    if any(now - process.start < STARTUP_TIME for process in outdated if process not in targets):
        return SignalPlan(() if script else targets, is_starting=True)
    if script is not None and is_outdated(script):
        return SignalPlan((script,))
    if any(number in process.handled for process in programs):
        return SignalPlan(targets)
    if programs and not outdated:
        # These programs have read the new files, but they may be only short-lived commands of a script.
        return SignalPlan(is_starting=all(now - process.start < SETTLING_TIME for process in programs))
    is_starting = now - main.start < STARTUP_TIME
    return SignalPlan(is_starting=is_starting, unhandled=None if is_starting else (*outdated, main)[0])


def _has_trap(process: Process, number: int) -> bool:
    # Shells catch SIGINT on their own. Bash catches every fatal signal, including SIGILL, if it is
    # interactive or has an EXIT trap. In both cases, the shell exits after handling the signal.
    is_ambiguous = number == signal.SIGINT or signal.SIGILL in process.handled
    return process.name in _SHELLS and number in process.handled and not is_ambiguous


def _may_have_default_handler(process: Process, number: int) -> bool:
    if process.name in _SHELLS:
        return signal.SIGTERM in process.handled  # as in "trap cleanup HUP TERM"
    # Go and the JVM install fatal handlers before the application's code runs, and both also catch SIGILL.
    # Many other runtimes do the same for SIGINT.
    return number == signal.SIGINT or signal.SIGILL in process.handled
