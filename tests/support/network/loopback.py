"""Keeps tests on this machine: connections to other addresses fail at once, as without a network.

Registries check persistent instances, and those of tests have addresses that may be anybody's. In network
namespaces that a test has made everything is allowed.
"""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
from pathlib import Path

HERE = Path(__file__).parent
NETWORK = "TEST_NETWORK"
"""The variable with the network namespace that is restricted."""

_connect = socket.socket.connect


def _network() -> str:
    try:
        return str(Path("/proc/self/ns/net").readlink())
    except OSError:
        return ""


def environment() -> dict[str, str]:
    """Return the variables with which a Python process keeps to it, too; see at_start/sitecustomize.py."""
    path = [str(HERE / "at_start"), str(HERE.parents[2]), os.environ.get("PYTHONPATH", "")]
    return {"PYTHONPATH": os.pathsep.join(filter(None, path)), NETWORK: _network()}


def connect(self: socket.socket, address: object) -> None:
    """Connect, unless that would leave this machine."""
    if (
        self.family in {socket.AF_INET, socket.AF_INET6}
        and isinstance(address, tuple)
        and os.environ.get(NETWORK, _network()) == _network()
        and not _is_here(str(address[0]))
    ):
        raise OSError(errno.ENETUNREACH, f"tests connect to this machine alone, not to {address[0]}")
    _connect(self, address)


def _is_here(host: str) -> bool:
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return ip.is_loopback or ip.is_unspecified
