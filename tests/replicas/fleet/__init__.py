"""Three registries on emulated hosts, and a network with controlled faults."""

from fleet.fleet import HTTP, SESSIONS, TIMEOUT, Fleet, Replica, faketime, until
from fleet.network import Host, Network, missing_prerequisites

__all__ = [
    "HTTP",
    "SESSIONS",
    "TIMEOUT",
    "Fleet",
    "Host",
    "Network",
    "Replica",
    "faketime",
    "missing_prerequisites",
    "until",
]
