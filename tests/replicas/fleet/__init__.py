"""Three registries on emulated hosts, and a network with controlled faults."""

from fleet.fleet import HTTP, SESSIONS, TIMEOUT, Fleet, ReplicaProcess, faketime, until
from fleet.network import Host, Network, missing_prerequisites

__all__ = [
    "HTTP",
    "SESSIONS",
    "TIMEOUT",
    "Fleet",
    "Host",
    "Network",
    "ReplicaProcess",
    "faketime",
    "missing_prerequisites",
    "until",
]
