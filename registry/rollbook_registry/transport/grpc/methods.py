"""The types that an API uses to implement gRPC methods.

This module must not import h2, which is loaded only when the first gRPC client connects.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, NamedTuple, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from rollbook_common.grpc.framing import GrpcCall

ConnectionT = TypeVar("ConnectionT")


class StreamHandler(Protocol):
    """The server side of a bidirectional streaming call."""

    def handle_message(self, data: bytes) -> None: ...

    def handle_unblocked(self) -> None:
        """Called when a blocked call has sent all its queued messages (see ``GrpcCall.is_blocked``)."""

    def handle_end(self, reason: str) -> None:
        """Called when the call ends. ``reason`` explains a failure, and is empty if the client ended it."""


class GrpcMethods(NamedTuple, Generic[ConnectionT]):
    """Method handlers, keyed by a path such as ``/Request/request``.

    If a unary handler raises a ``Problem``, the call fails with ``UNAVAILABLE``.
    """

    unary: Mapping[str, Callable[[ConnectionT, GrpcCall, bytes], Awaitable[bytes]]]
    streaming: Mapping[str, Callable[[ConnectionT, GrpcCall], StreamHandler]]
