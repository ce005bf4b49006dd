"""Three registries on emulated hosts, and a network with controlled faults."""

from fleet.fleet import HTTP, SESSIONS, Fleet, ReplicaProcess, faketime, until
from fleet.network import EmulatedNetwork, Host, missing_prerequisites

__all__ = [
    "HTTP",
    "SESSIONS",
    "EmulatedNetwork",
    "Fleet",
    "Host",
    "ReplicaProcess",
    "faketime",
    "missing_prerequisites",
    "until",
]
