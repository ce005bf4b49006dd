"""Detects a second client on a gRPC connection.

The Nacos protocol identifies a client by its connection. An HTTP/2 proxy that shares its connections would
therefore merge clients, and each would replace the other's instances. The protocol has no client ID, and the
SDKs of some languages share a connection within a process, so a client is rejected only if there is evidence
that it is a different process.
"""

from typing import Final

from rollbook.errors import Problem
from rollbook_registry.api.nacos.grpc.client_state import GrpcPeer
lazy from rollbook_registry.transport.grpc.connection import GrpcServerConnection

_FORWARDING_ADVICE: Final = "port 9848 (--grpc-port) needs TCP forwarding, not an HTTP/2 proxy"


def make_shared_connection_error() -> Problem:
    return Problem(
        "not_supported",
        f"another client is already using this connection: {_FORWARDING_ADVICE}",
        setting="--grpc-port",
    )


def explain_missing_setup(transport: GrpcServerConnection) -> str:
    """Return the error message for a request on a connection that has no stream.

    A proxy that opens a connection for each call, such as nginx with ``grpc_pass``, causes this error every
    time. It is not recorded as a rejection, because clients also receive it after the registry restarts.
    """
    text = "Connection is unregistered."
    if transport.is_from_grpc_core or transport.relayed_pod is not None:
        return text
    return f"{text} If this error persists, check your proxy: {_FORWARDING_ADVICE}."


def needs_own_connection(peer: GrpcPeer, transport: GrpcServerConnection) -> bool:
    """Return whether the client's SDK opens a new connection for every client object and every reconnect.

    The Python SDK does so from version 3. It is exempt when it connects without a proxy, because the
    connection is then known to belong to a single process.
    """
    if peer.kind.uses_grpc_core and transport.is_from_grpc_core:
        return False
    return peer.kind.opens_own_connection


def is_other_host(peer: GrpcPeer, ip: str, reported_ip: str) -> bool:
    """Compare a call's address, and the address that its message reports, with those of the setup."""
    return ip != peer.ip or (reported_ip != peer.reported_ip and bool(reported_ip and peer.reported_ip))
