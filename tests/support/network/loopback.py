"""Makes connections to non-loopback addresses fail immediately during tests.

The registry health-checks persistent instances, and the made-up addresses in tests could belong to real
hosts. The restriction does not apply inside network namespaces that a test creates.
"""

import errno
import ipaddress
import os
import socket
from pathlib import Path

HERE = Path(__file__).parent
NETWORK = "TEST_NETWORK"
"""The environment variable that identifies the restricted network namespace."""

_connect = socket.socket.connect


def _network() -> str:
    try:
        return str(Path("/proc/self/ns/net").readlink())
    except OSError:
        return ""


def environment() -> dict[str, str]:
    """Return environment variables that restrict a subprocess through ``at_start/sitecustomize.py``."""
    path = [str(HERE / "at_start"), str(HERE.parents[2]), os.environ.get("PYTHONPATH", "")]
    return {"PYTHONPATH": os.pathsep.join(filter(None, path)), NETWORK: _network()}


def connect(self: socket.socket, address: object) -> None:
    """Like ``socket.connect``, but raise ``ENETUNREACH`` for addresses on other machines."""
    if (
        self.family in {socket.AF_INET, socket.AF_INET6}
        and isinstance(address, tuple)
        and os.environ.get(NETWORK, _network()) == _network()
        and not _is_local(str(address[0]))
    ):
        raise OSError(errno.ENETUNREACH, f"tests can connect only to loopback, not to {address[0]}")
    _connect(self, address)


def _is_local(host: str) -> bool:
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return ip.is_loopback or ip.is_unspecified
