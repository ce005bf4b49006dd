"""The types that an API uses to implement gRPC methods.

This module must not import the framing, which is loaded only when the first gRPC client connects.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    # A lazy import would be resolved as soon as a named tuple below is defined, so the HTTP/2 code would be
    # loaded before any gRPC client connects.
    from rollbook_common.grpc.framing import GrpcCall


class StreamHandler(Protocol):
    """The server side of a bidirectional streaming call."""

    def handle_message(self, data: bytes) -> None: ...

    def handle_unblocked(self) -> None:
        """Called when a blocked call has sent all its queued messages (see ``GrpcCall.is_blocked``)."""

    def handle_end(self, reason: str) -> None:
        """Called when the call ends. ``reason`` explains a failure, and is empty if the client ended it."""


class UnaryHandler[ConnectionT](Protocol):
    """The server side of a unary method."""

    def respond_immediately(self, transport: ConnectionT, call: GrpcCall, data: bytes) -> bytes | None:
        """Return a small response that needs no task, or ``None`` to leave the call to `respond`."""

    async def respond(self, transport: ConnectionT, call: GrpcCall, data: bytes) -> bytes:
        """Return the response. If this raises a ``Problem``, the call fails with ``UNAVAILABLE``."""


class GrpcMethods[ConnectionT](NamedTuple):
    """Method handlers, keyed by a path such as ``/Request/request``."""

    unary: Mapping[str, UnaryHandler[ConnectionT]]
    streaming: Mapping[str, Callable[[ConnectionT, GrpcCall], StreamHandler]]
