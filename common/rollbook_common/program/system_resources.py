"""Raises the file descriptor limit, and recognizes errors caused by exhausted local resources."""

import contextlib
import errno
import sys
from typing import Final
lazy import resource  # unavailable on Windows

SPARE_DESCRIPTORS: Final = 128
"""File descriptors reserved for listening sockets, files, the Kubernetes API server and gRPC."""

_SHORTAGE_ERRNOS: Final = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL, errno.EAGAIN}
)


def is_local_shortage(error: BaseException) -> bool:
    """Return whether a connection failed because local resources ran out, rather than because of the peer."""
    return getattr(error, "errno", None) in _SHORTAGE_ERRNOS


def raise_descriptor_limit(wanted: int) -> int:
    """Raise the descriptor limit toward ``wanted`` connections, and return how many it can support."""
    if sys.platform == "win32":
        return wanted
    needed = wanted + SPARE_DESCRIPTORS
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    unlimited = resource.RLIM_INFINITY
    if soft != unlimited and soft < needed:
        soft = needed if hard == unlimited else min(needed, hard)
        # Some systems enforce a lower hard limit than they report.
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    # If the limit is very low, the reserve would leave almost nothing, so allow at least a quarter of the
    # limit.
    return wanted if soft == unlimited else max(1, min(wanted, max(soft - SPARE_DESCRIPTORS, soft // 4)))
