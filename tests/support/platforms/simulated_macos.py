"""Imposes the restrictions of macOS on a Python process on Linux.

To enable the simulation for a command and its Python subprocesses, set ``SIMULATE_MACOS=1`` and add
``tests/support/network/at_start`` and the repository root to ``PYTHONPATH``. The simulation does not change
``sys.platform``, and it does not affect native code, such as uvloop's outgoing connections.
"""

import contextlib
import errno
import os
import re
import resource
import signal
import socket
import sys
import time
from pathlib import Path

LINUX_NAMES = {
    os: r"sched_[gs]et.*|pidfd_.*|memfd_.*|eventfd.*|.*xattr|[gs]etres[ug]id|posix_fa.*|pipe2|fdatasync"
    r"|waitid|splice|copy_file_range|getrandom|O_(TMPFILE|PATH|DIRECT|NOATIME)",
    resource: r"prlimit",
    signal: r"SIG(RT.*|PWR|POLL|STKFLT|CLD)|sigtimedwait|sigwaitinfo|pidfd_.*",
    socket: r"SOCK_(CLOEXEC|NONBLOCK)|TCP_(KEEPIDLE|USER_TIMEOUT|INFO|CORK|QUICKACK|DEFER_ACCEPT)"
    r"|SO_(PEERCRED|PASSCRED|DOMAIN|PROTOCOL)|MSG_MORE|AF_(NETLINK|PACKET)",
    time: r"CLOCK_(BOOTTIME|TAI)|pthread_getcpuclockid",
}
LINUX_PATHS = re.compile(r"/(proc|sys|dev/shm|dev/full)(/|$)")
INVALID_UTF8 = re.compile(r"[\udc80-\udcff]")
MAX_SOCKET_PATH = 103
TEMPORARY_DIRECTORY_LENGTH = 48


def simulate() -> None:
    for module, pattern in LINUX_NAMES.items():
        for name in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, name)
    if hasattr(os, "process_cpu_count"):
        os.process_cpu_count = os.cpu_count  # The Linux version calls sched_getaffinity.
    os.stat, os.readlink = _with_path_check(os.stat), _with_path_check(os.readlink)
    sys.addaudithook(_check_operation)
    if "SIMULATED_MACOS_STARTED" not in os.environ:  # Subprocesses inherit these settings.
        os.environ |= {"SIMULATED_MACOS_STARTED": "1", "TMPDIR": _make_temporary_directory()}
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


def _make_temporary_directory() -> str:
    """Return a long path that leads through a symbolic link, as ``/var/folders/...`` does."""
    link = Path(f"/tmp/rollbook-macos-{os.getuid()}-".ljust(TEMPORARY_DIRECTORY_LENGTH, "x"))
    target = link.with_suffix(".private")
    target.mkdir(mode=0o700, exist_ok=True)
    with contextlib.suppress(FileExistsError):
        link.symlink_to(target)
    return str(link)


def _with_path_check(function):
    def checked(path, *arguments, **options):
        _check_path(path)
        return function(path, *arguments, **options)

    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if function in supported:
            supported.add(checked)
    return checked


def _check_path(path) -> None:
    if isinstance(path, str | bytes | os.PathLike):
        _fail_if(LINUX_PATHS.match(os.fsdecode(path)), errno.ENOENT)
        _fail_if(INVALID_UTF8.search(os.fsdecode(path)), errno.EILSEQ)


def _check_operation(event: str, arguments: tuple) -> None:
    if event in {"open", "os.mkdir", "os.listdir", "os.scandir"}:
        _check_path(arguments[0])
    elif event in {"socket.bind", "socket.connect", "socket.sendto"}:
        caller, address = arguments
        if caller.family == socket.AF_UNIX:
            _fail_if(os.fsencode(address).startswith(b"\0"), errno.ENOENT)
            _fail_if(len(os.fsencode(address)) > MAX_SOCKET_PATH, errno.ENAMETOOLONG)
        elif re.fullmatch(r"127\.(?!0\.0\.1$)[\d.]+", str(address[0])):
            _fail_if(event == "socket.bind", errno.EADDRNOTAVAIL)
            _fail_if(caller.type == socket.SOCK_STREAM, errno.ETIMEDOUT)  # A Mac would hang first.
        elif event == "socket.connect":
            _fail_if(address == caller.getsockname(), errno.EINVAL)


def _fail_if(condition, number: int) -> None:
    if condition:
        raise OSError(number, os.strerror(number))
