"""Three registries on emulated hosts, and a network with controlled faults."""

from fleet.fleet import HTTP, SESSIONS, TIMEOUT, Fleet, ReplicaProcess, faketime, until
from fleet.network import EmulatedNetwork, Host, missing_prerequisites

__all__ = [
    "HTTP",
    "SESSIONS",
    "TIMEOUT",
    "EmulatedNetwork",
    "Fleet",
    "Host",
    "ReplicaProcess",
    "faketime",
    "missing_prerequisites",
    "until",
]
