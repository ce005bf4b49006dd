"""What an API needs to serve gRPC's methods. It does without h2, which is loaded for the first client."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from rollbook_registry.transport.grpc.connection import GrpcServerConnection
    from rollbook_registry.transport.grpc.framing import GrpcCall


class GrpcStatus(enum.IntEnum):
    OK = 0
    RESOURCE_EXHAUSTED = 8
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14


class StreamHandler(Protocol):
    """The server's side of a call with many messages both ways."""

    def handle_message(self, data: bytes) -> None: ...

    def handle_unblocked(self) -> None:
        """All messages have been sent, after ``GrpcCall.is_blocked``."""

    def handle_end(self, reason: str) -> None:
        """The client has ended the call; or the server its connection, for a reason."""


class GrpcMethods(NamedTuple):
    """By their path, such as ``/Request/request``."""

    unary: Mapping[str, Callable[[GrpcServerConnection, bytes], Awaitable[bytes]]]
    streaming: Mapping[str, Callable[[GrpcServerConnection, GrpcCall], StreamHandler]]
