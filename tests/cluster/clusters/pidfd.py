"""The Linux system calls for process file descriptors.

`os.pidfd_open` is missing from Python builds that target old kernels, such as those on conda-forge.
"""

import ctypes
import os

# These numbers are the same on amd64 and arm64.
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434


def open_process(pid: int) -> int:
    """Return a descriptor that keeps referring to this process even if its ID is reused."""
    return _call(_PIDFD_OPEN, pid, 0)


def send_signal(descriptor: int, sig: int) -> None:
    _call(_PIDFD_SEND_SIGNAL, descriptor, sig, 0, 0)


def _call(*arguments: int) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
