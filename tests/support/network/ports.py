"""Free ports for servers that cannot choose one themselves."""

import contextlib
import fcntl
import os
import random
import socket
import tempfile
from pathlib import Path

# Stay below the ephemeral range (32768 and up on Linux, 49152 elsewhere), so that an outgoing connection
# cannot take a port before the server binds it.
_RANGE = range(20_000, 32_000)
_RNG = random.SystemRandom()

# Reserve each port so that another test cannot pick it before the server binds it. A reservation locks the
# byte at the port's offset in a shared file. The kernel releases the lock when this process exits.
_CHOSEN: set[int] = set()
_CLAIMS = os.open(
    Path(tempfile.gettempdir()) / f"rollbook-test-ports-{os.getuid()}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
)


def free_port(*offsets: int) -> int:
    """Reserve and return a free loopback port.

    Args:
        offsets: Also reserve the ports at these offsets from the returned port.
    """
    for port in _RNG.sample(_RANGE, 200):
        ports = {port + offset for offset in (0, *offsets)}
        if all(p in _RANGE and is_free(p) and _claim(p) for p in ports):
            return port
    raise RuntimeError("no free loopback port found after 200 attempts")


def is_free(port: int) -> bool:
    """Return whether the port can be bound on loopback."""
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
