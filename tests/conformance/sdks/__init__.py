"""Official Nacos clients as processes, and the interface to them."""

from sdks.builds import BUILDS, GRPC_BUILDS, BuildError, MissingError
from sdks.client_process import GoneError, ReceivedList, Sdk, SdkError, addresses, entry
from sdks.faulty_proxy import FaultyProxy
from sdks.registry_process import Registry, Replicas, until

__all__ = [
    "BUILDS",
    "GRPC",
    "GRPC_BUILDS",
    "HTTP",
    "KINDS",
    "BuildError",
    "FaultyProxy",
    "GoneError",
    "MissingError",
    "ReceivedList",
    "Registry",
    "Replicas",
    "Sdk",
    "SdkError",
    "addresses",
    "entry",
    "until",
]

GRPC = ("python", "go", "java", "java3")
"""Clients of Nacos 2 and 3: their instances last as long as the connection."""

HTTP = ("node", "java1")
"""Clients of Nacos 1: their instances need heartbeats, and pushes use UDP."""

KINDS = GRPC + HTTP
