"""A watchdog that stops a command's child processes and deletes its temporary directory when it exits.

The command runs this file as a separate program and holds the write end of its standard input. It writes
``+123`` when it starts process group 123, and ``-123`` when that group has exited. The kernel closes the pipe
however the command exits, so end of file triggers the cleanup even after SIGKILL.
"""

import contextlib
import os
import shutil
import signal
import sys
import time

GRACE_SECONDS = 3.0
CHECK_SECONDS = 0.05


def main() -> None:
    # Ignore termination signals, because the guard must outlive the processes that it cleans up after.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    groups: set[int] = set()
    for line in sys.stdin:
        group = int(line[1:])
        groups.add(group) if line[0] == "+" else groups.discard(group)
    end_process_groups(groups)
    shutil.rmtree(sys.argv[1], ignore_errors=True)


def end_process_groups(groups: set[int]) -> None:
    running = {group for group in groups if signal_group(group, signal.SIGTERM)}
    deadline = time.monotonic() + GRACE_SECONDS
    while running and time.monotonic() < deadline:
        time.sleep(CHECK_SECONDS)  # Poll, because a process can only wait for its own children.
        running = {group for group in running if signal_group(group, 0)}
    for group in running:
        signal_group(group, signal.SIGKILL)


def signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group, and return whether it was delivered."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)
        return True
    return False


if __name__ == "__main__":
    main()
