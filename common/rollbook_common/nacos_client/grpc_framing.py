"""The client side of gRPC, without I/O. Message framing and flow control are shared with the registry."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple
from urllib.parse import unquote

from h2.errors import ErrorCodes
from h2.events import ResponseReceived, TrailersReceived
from h2.exceptions import ProtocolError

from rollbook_common.grpc.framing import GrpcCall, GrpcFraming
from rollbook_common.grpc.status import GrpcStatus

if TYPE_CHECKING:
    from collections.abc import Callable

    from h2.events import Event

    from rollbook_common.grpc.framing import GrpcEvent


class CallFailure(NamedTuple):
    reason: str = ""
    is_too_large: bool = False


class ClientFraming(GrpcFraming):
    """The protocol state of a connection to a server.

    The roles of the events are reversed, so ``RequestEnded`` and ``CallCancelled`` mean that the server has
    ended a call. The caller must then invoke :meth:`release_call`.
    """

    _is_client = True

    def __init__(self, on_output: Callable[[], object], *, scheme: str, authority: str) -> None:
        super().__init__(on_output)
        self._headers = [(":method", "POST"), (":scheme", scheme), (":authority", authority)]
        self._failures: dict[int, CallFailure] = {}

    def start_call(self, method: str, message: bytes, *, is_unary: bool) -> GrpcCall:
        """Start a call with its first message. Raises ``ProtocolError`` if no stream is available."""
        call = GrpcCall(self, self._http2.get_next_available_stream_id(), method)
        headers = [(":path", method), ("content-type", "application/grpc"), ("te", "trailers")]
        self._http2.send_headers(call.stream_id, self._headers + headers)
        call.headers_sent = True
        self.calls[call.stream_id] = call
        call.send_message(message)
        if is_unary:
            super().finish_call(call, GrpcStatus.OK, "", drop_unsent=False)
        return call

    def release_call(self, call: GrpcCall) -> CallFailure:
        """Forget a call that has ended, and return the reason if it failed."""
        if call.unsent:
            self._reset_stream(call)
        self._forget_call(call)
        return self._failures.pop(call.stream_id, CallFailure())

    def finish_call(self, call: GrpcCall, status: GrpcStatus, text: str, *, drop_unsent: bool) -> None:  # noqa: ARG002
        """Cancel a call whose response is invalid."""
        self._failures[call.stream_id] = CallFailure(text, status is GrpcStatus.RESOURCE_EXHAUSTED)
        self._reset_stream(call)
        self._forget_call(call)

    def _reset_stream(self, call: GrpcCall) -> None:
        with contextlib.suppress(ProtocolError):  # the stream may already be closed
            self._http2.reset_stream(call.stream_id, ErrorCodes.CANCEL)

    def _send_trailers(self, call: GrpcCall, status: GrpcStatus, text: str) -> None:  # noqa: ARG002
        """End the request. Unlike a response, it has no trailers."""
        self._http2.end_stream(call.stream_id)

    def _read_status(self, event: ResponseReceived | TrailersReceived, _: list[GrpcEvent]) -> None:
        headers = {name: value.decode("latin-1") for name, value in event.headers}
        if (status := headers.get(b":status", "200")) != "200":
            self._failures[event.stream_id] = CallFailure(f"HTTP status {status}")
        elif (status := headers.get(b"grpc-status", "0")) != "0":
            text = unquote(headers.get(b"grpc-message", ""))
            # Other servers have no common status for this. Rollbook's own limit is checked before sending.
            is_too_large = "too large" in text
            self._failures[event.stream_id] = CallFailure(
                f"gRPC status {status} {text}".strip(), is_too_large
            )

    _event_handlers: ClassVar[dict[type[Event], Callable[[Any, Any, list[GrpcEvent]], None]]] = {
        **GrpcFraming._event_handlers,  # noqa: SLF001
        ResponseReceived: _read_status,
        TrailersReceived: _read_status,
    }
