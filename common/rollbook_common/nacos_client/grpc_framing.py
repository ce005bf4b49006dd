"""The client side of gRPC, without I/O. Message framing and flow control are shared with the registry."""

from collections.abc import Callable
from typing import NamedTuple
from urllib.parse import unquote

from rollbook_common.grpc.framing import GrpcCall, GrpcFraming
from rollbook_common.grpc.header_compression import Header, encode_headers
from rollbook_common.grpc.http2 import ErrorCode
from rollbook_common.grpc.status import GrpcStatus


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
        self._headers = [
            (b":method", b"POST"),
            (b":scheme", scheme.encode()),
            (b":authority", authority.encode()),
        ]
        self._header_blocks: dict[str, bytes] = {}
        self._failures: dict[int, CallFailure] = {}

    def start_call(self, method: str, message: bytes, *, is_unary: bool) -> GrpcCall:
        """Start a call with its first message. Raises ``Http2Error`` if no stream is available."""
        call = GrpcCall(self, self._allocate_stream_id(), method)
        if method not in self._header_blocks:
            headers = [
                (b":path", method.encode()),
                (b"content-type", b"application/grpc"),
                (b"te", b"trailers"),
            ]
            self._header_blocks[method] = encode_headers(self._headers + headers)
        self._write_headers(call, self._header_blocks[method], end_stream=False)
        call.headers_sent = True
        self.streams[call.stream_id] = call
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
        if not self.is_closed:
            self._write_reset(call.stream_id, ErrorCode.CANCEL)

    def _send_trailers(self, call: GrpcCall, status: GrpcStatus, text: str) -> None:  # noqa: ARG002
        """End the request. Unlike a response, it has no trailers."""
        self._write_data(call, b"", end_stream=True)

    def _on_headers(self, stream: GrpcCall, headers: list[Header]) -> None:
        fields = {name: value.decode("latin-1") for name, value in headers}
        http_status = fields.get(b":status")  # Trailers have no HTTP status.
        content_type = fields.get(b"content-type", "")
        if http_status is not None and http_status.startswith("1"):
            return  # The final response follows an informational one.
        # Cancel the call if the response is not gRPC, so that a proxy's error page is not read as a message.
        if http_status not in {None, "200"}:
            self._reject_call(stream, GrpcStatus.UNAVAILABLE, f"HTTP status {http_status}")
        elif (status := fields.get(b"grpc-status", "0")) != "0":
            text = unquote(fields.get(b"grpc-message", ""))
            # Other servers have no common status for this. Rollbook's own limit is checked before sending.
            is_too_large = "too large" in text
            self._failures[stream.stream_id] = CallFailure(
                f"gRPC status {status} {text}".strip(), is_too_large
            )
        elif http_status is not None and not content_type.startswith("application/grpc"):
            text = f"the response is not gRPC: its content type is {content_type!r}"
            self._reject_call(stream, GrpcStatus.UNAVAILABLE, text)
