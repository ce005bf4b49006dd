"""Free ports for servers that cannot choose one themselves."""

from __future__ import annotations

import contextlib
import fcntl
import os
import random
import socket
import tempfile
from pathlib import Path

# Below the ephemeral ports (Linux from 32768, others from 49152), so that no outgoing connection takes a port
# before its server binds it.
_RANGE = range(20_000, 32_000)
_RNG = random.SystemRandom()

# Other test processes, and this one, may choose a port before the server binds it. So a chosen port is
# reserved until this process ends, by a lock on the byte with its number, which the kernel releases.
_CHOSEN: set[int] = set()
_CLAIMS = os.open(
    Path(tempfile.gettempdir()) / f"rollbook-test-ports-{os.getuid()}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
)


def free_port(*offsets: int) -> int:
    """Return a free port of loopback that no other test or outgoing connection gets.

    Args:
        offsets: the ports at these distances must be free too.
    """
    for port in _RNG.sample(_RANGE, 200):
        ports = {port + offset for offset in (0, *offsets)}
        if all(p in _RANGE and is_free(p) and _claim(p) for p in ports):
            return port
    raise RuntimeError("200 ports of loopback are taken")


def is_free(port: int) -> bool:
    """Return whether a port of loopback is free."""
    with socket.socket() as probe, contextlib.suppress(OSError):
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("127.0.0.1", port))
        return True
    return False


def _claim(port: int) -> bool:
    if port in _CHOSEN:
        return False
    with contextlib.suppress(OSError):
        fcntl.lockf(_CLAIMS, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
        _CHOSEN.add(port)
        return True
    return False
