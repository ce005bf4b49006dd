"""The check failure with which a sidecar tells the registry that nothing in its pod uses a port.

The registry recognizes this failure in heartbeats, so its wording is part of the protocol and cannot change.
"""

from __future__ import annotations

from typing import Final

_CLOSED_PORT: Final = "nothing is listening on port"


def describe_closed_port(port: int) -> str:
    return f"{_CLOSED_PORT} {port}"


def reports_closed_port(failures: str, port: int) -> bool:
    """Return whether the comma-separated failures of a heartbeat report that this port is closed."""
    return describe_closed_port(port) in failures.split(", ")


def select_port_failures(failures: str, port: int) -> str:
    """Return the failures that can apply to this port. A heartbeat combines the failures of all ports."""
    if reports_closed_port(failures, port):
        return describe_closed_port(port)
    return ", ".join(each for each in failures.split(", ") if not each.startswith(_CLOSED_PORT))
