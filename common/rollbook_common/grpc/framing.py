"""gRPC framing without I/O: turns received bytes into events, and messages into bytes to send.

It implements the server side of the gRPC specification (``PROTOCOL-HTTP2.md``), without compression. Messages
that exceed the client's flow control window are queued per call. A client that floods the connection with
control frames or cancellations is disconnected. The bridge derives the client side from it.
"""

from __future__ import annotations

import struct
from collections import deque
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple
from urllib.parse import quote

from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    RemoteSettingsChanged,
    RequestReceived,
    StreamEnded,
    StreamReset,
    WindowUpdated,
)
from h2.exceptions import ProtocolError

from rollbook_common.grpc.http2 import (
    DEFAULT_WINDOW,
    FRAME_HEAD_SIZE,
    Http2Connection,
    encode_window_update,
)
from rollbook_common.grpc.status import GrpcStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from h2.events import Event

MAX_MESSAGE_BYTES: Final = 10 * 1024 * 1024
"""The maximum message size, which is the same as in Nacos."""

MAX_CALLS: Final = 1000
"""Maximum number of concurrent calls per connection."""

MAX_CONTROL_FRAMES: Final = 5000
"""Maximum number of consecutive frames that do not complete a message in either direction.

A legitimate client sends up to 2,600 such frames while it receives a 10 MiB message.
"""

MAX_CANCELLED_CALLS: Final = 2 * MAX_CALLS
"""How far cancellations may outnumber completed calls before the connection is closed.

The limit exceeds ``MAX_CALLS`` because a legitimate client cancels all its calls when the server stalls.
"""

_CONNECTION_WINDOW: Final = 1024 * 1024
_MIN_DATA_BYTES: Final = 256
"""Message fragments smaller than this count toward ``MAX_CONTROL_FRAMES``."""

_PREFIX: Final = struct.Struct(">BI")  # compression flag and message length

_CONTENT_TYPE: Final = b"application/grpc"

# These headers are pre-encoded with HPACK, without the dynamic table (RFC 7541, section 6).
_RESPONSE_HEADERS: Final = b"\x88\x0f\x10\x10" + _CONTENT_TYPE  # :status 200 and content-type
_OK_TRAILERS: Final = b"\x00\x0bgrpc-status\x010"

_MESSAGE_CHARACTERS: Final = " !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~"


class GrpcCall:
    """A gRPC call, which corresponds to one HTTP/2 stream.

    Attributes:
        method: The method's path, such as ``/Request/request``.
        client_ip: The client's address, if the caller has set it. This module does not use it.
        partial_message: The bytes received so far of an incomplete message.
        consumed_bytes: Bytes received on the fast path that have not been returned to the client's flow
            control window.
        withheld_bytes: Bytes received since `pause_receiving` was called, or ``None`` if it is not in effect.
        unsent: Messages that are queued because the client is not reading.
        message_cut: Whether the first queued message has been partially sent.
        trailers: The status to send after the queued messages.
        handler: State that belongs to the caller. This module does not use it.
    """

    __slots__ = (
        "_framing",
        "client_ended",
        "client_ip",
        "consumed_bytes",
        "handler",
        "headers_sent",
        "is_finished",
        "message_cut",
        "method",
        "partial_message",
        "stream_id",
        "trailers",
        "unsent",
        "withheld_bytes",
    )

    def __init__(self, framing: GrpcFraming, stream_id: int, method: str) -> None:
        self._framing = framing
        self.stream_id = stream_id
        self.method = method
        self.client_ip = ""
        self.partial_message = bytearray()
        self.client_ended = False
        self.consumed_bytes = 0
        self.withheld_bytes: int | None = None
        self.is_finished = False
        self.handler: Any = None
        self.headers_sent = False
        self.unsent: deque[memoryview] = deque()
        self.message_cut = False
        self.trailers: tuple[GrpcStatus, str] | None = None

    @property
    def is_blocked(self) -> bool:
        """Whether messages are queued because the client is not reading."""
        return bool(self.unsent)

    @property
    def unsent_messages(self) -> int:
        return len(self.unsent)

    @property
    def expected_size(self) -> int:
        """The declared size of the incomplete message, or 0 if it is not known yet."""
        partial = self.partial_message
        return int(_PREFIX.unpack_from(partial)[1]) if len(partial) >= _PREFIX.size else 0

    def pause_receiving(self) -> None:
        """Stop replenishing this call's flow control window, which makes the client wait."""
        self.withheld_bytes = self.withheld_bytes or 0

    def resume_receiving(self) -> None:
        withheld, self.withheld_bytes = self.withheld_bytes, None
        if withheld and not self.client_ended and not self.is_finished:
            self._framing.reopen_window(self, withheld)

    def send_message(self, data: bytes) -> None:
        """Send or queue a message. This does nothing if the call has ended."""
        if not self.is_finished and self.trailers is None:
            self._framing.send_message(self, data)

    def finish_call(self, status: GrpcStatus, text: str = "", *, drop_unsent: bool = False) -> None:
        """End the call after its queued messages are sent, or immediately if ``drop_unsent`` is set."""
        if not self.is_finished:
            self._framing.finish_call(self, status, text, drop_unsent=drop_unsent)


class CallStarted(NamedTuple):
    call: GrpcCall
    headers: Sequence[tuple[bytes, bytes]]


class MessageReceived(NamedTuple):
    call: GrpcCall
    data: bytes


class MessageIncomplete(NamedTuple):
    """Part of a message has arrived, and more is expected."""

    call: GrpcCall


class RequestEnded(NamedTuple):
    """The client has finished sending messages."""

    call: GrpcCall


class CallCancelled(NamedTuple):
    call: GrpcCall


class CallUnblocked(NamedTuple):
    """All queued messages have been sent."""

    call: GrpcCall


GrpcEvent = CallStarted | MessageReceived | MessageIncomplete | RequestEnded | CallCancelled | CallUnblocked


class GrpcFraming:
    """The protocol state of one connection.

    Args:
        on_output: Called when :meth:`take_output` has data to send.
        max_message_bytes: The size limit for received messages, which must exceed the size of a frame.
        size_advice: What to append to the error about a message that exceeds the limit.

    Attributes:
        calls: The unfinished calls, by stream ID.
        is_leaving: Whether the client has sent GOAWAY and will start no more calls.
        is_closed: Whether the connection can no longer send or receive.
        paused: Whether messages must be queued because the transport's write buffer is full.
        has_progressed: Set whenever all or part of a queued message is sent.
    """

    _is_client: ClassVar[bool] = False

    def __init__(
        self,
        on_output: Callable[[], object],
        *,
        max_message_bytes: int = MAX_MESSAGE_BYTES,
        size_advice: str = "",
    ) -> None:
        self._on_output = on_output
        self._max_message_bytes = max_message_bytes
        self._size_advice = size_advice
        self._http2 = Http2Connection(
            max_streams=MAX_CALLS, window=_CONNECTION_WINDOW, client_side=self._is_client
        )
        self.calls: dict[int, GrpcCall] = {}
        self._blocked: dict[int, GrpcCall] = {}
        self._consumed_bytes = 0
        self._output: list[bytes] = []
        self._output_bytes = 0
        self._refused_calls: list[tuple[GrpcCall, GrpcStatus, str]] = []
        self._windows_changed = False
        self._control_frames = 0
        self._cancelled_calls = 0
        self.is_leaving = False
        self.is_closed = False
        self.paused = False
        self.has_progressed = False

    @property
    def is_blocked(self) -> bool:
        """Whether sending is blocked until the client reads more."""
        return self.paused or bool(self._blocked)

    def has_remote_setting(self, code: int) -> bool:
        return self._http2.has_remote_setting(code)

    def count_unsent_responses(self) -> int:
        """Return the size of the output and of the queued responses.

        Messages that are queued on an open stream are excluded. A client may leave them unread until a unary
        call has returned, so they must not delay that call.
        """
        if not self._blocked:
            return self._output_bytes
        finished = (call for call in self._blocked.values() if call.trailers is not None)
        return self._output_bytes + sum(len(message) for call in finished for message in call.unsent)

    def abandon_calls(self) -> list[GrpcCall]:
        """End all calls after the connection is lost, and return them."""
        calls = list(self.calls.values())
        for call in calls:
            self._forget_call(call)
        self.is_closed = True
        self._on_output = _ignore_output
        self._http2.release_memory()
        return calls

    # --- receiving --------------------------------------------------------------------------------------

    def receive_bytes(self, data: bytes) -> list[GrpcEvent]:
        """Process received bytes and return the resulting events. A protocol error closes the connection."""
        if self.is_closed:
            return []
        call = self.calls.get(self._http2.decode_data(data))
        if call is not None and not call.client_ended and not call.partial_message:
            message = self._receive_whole_message(call, data)
            if message is not None:
                return [message]
        try:
            received = self._http2.receive_data(data)
        except ProtocolError:
            # h2 has already queued a GOAWAY frame that describes the error.
            self.is_closed = True
            return []
        events: list[GrpcEvent] = []
        for event in received:
            handle = self._event_handlers.get(type(event))
            self._control_frames += 1
            if handle is not None:
                handle(self, event, events)
        if self._refused_calls:
            self._end_refused_calls(events)
        if self._windows_changed:
            self._windows_changed = False
            events += self.send_queued_messages()
        if self._control_frames > MAX_CONTROL_FRAMES or self._cancelled_calls > MAX_CANCELLED_CALLS:
            self.close_connection(ErrorCodes.ENHANCE_YOUR_CALM)
        return events

    def _end_refused_calls(self, events: list[GrpcEvent]) -> None:
        """End rejected calls. This runs after all events, because a later frame may have ended a call."""
        refused, self._refused_calls = self._refused_calls, []
        for call, status, text in refused:
            if not call.is_finished:
                call.finish_call(status, text, drop_unsent=True)
                events.append(CallCancelled(call))

    def _receive_whole_message(self, call: GrpcCall, frame: bytes) -> MessageReceived | None:
        start = FRAME_HEAD_SIZE + _PREFIX.size
        if len(frame) < start:
            return None
        compressed, size = _PREFIX.unpack_from(frame, FRAME_HEAD_SIZE)
        if compressed or size != len(frame) - start:
            return None
        self._control_frames = 0
        # These bytes bypassed h2, so we have to replenish the flow control windows ourselves.
        call.consumed_bytes += size + _PREFIX.size
        self._consumed_bytes += size + _PREFIX.size
        if call.consumed_bytes >= DEFAULT_WINDOW // 4:
            self._enlarge_window(call.stream_id, call.consumed_bytes)
            call.consumed_bytes = 0
        if self._consumed_bytes >= _CONNECTION_WINDOW // 4:
            self._enlarge_window(0, self._consumed_bytes)
            self._consumed_bytes = 0
        return MessageReceived(call, frame[start:])

    def _enlarge_window(self, stream_id: int, size: int) -> None:
        self._write_frame(encode_window_update(stream_id, size))

    def reopen_window(self, call: GrpcCall, size: int) -> None:
        if not self.is_closed:
            self._http2.increment_flow_control_window(size, call.stream_id)
            self._on_output()

    def _start_call(self, event: RequestReceived, events: list[GrpcEvent]) -> None:
        headers = dict(event.headers)
        call = GrpcCall(self, event.stream_id, headers.get(b":path", b"").decode("latin-1"))
        self.calls[event.stream_id] = call
        if headers.get(b"content-type", b"").startswith(_CONTENT_TYPE):
            events.append(CallStarted(call, event.headers))
        else:
            text = "invalid content-type: must be application/grpc"
            self._refused_calls.append((call, GrpcStatus.INTERNAL, text))

    def _receive_data(self, event: DataReceived, events: list[GrpcEvent]) -> None:
        call, length = self.calls.get(event.stream_id), event.flow_controlled_length
        if call is None or call.withheld_bytes is None:
            self._http2.acknowledge_received_data(length, event.stream_id)
        elif length:
            # Only this call is paused, so the connection's window is replenished as usual.
            call.withheld_bytes += length
            self._http2.increment_flow_control_window(length)
        if call is None:
            return
        data, partial = event.data, call.partial_message
        if not partial and len(data) >= _PREFIX.size:
            compressed, size = _PREFIX.unpack_from(data)
            if not compressed and size == len(data) - _PREFIX.size:
                self._control_frames = 0
                events.append(MessageReceived(call, data[_PREFIX.size :]))
                return
        partial += data
        start, limit = 0, self._max_message_bytes
        while len(partial) - start >= _PREFIX.size:
            compressed, size = _PREFIX.unpack_from(partial, start)
            if compressed or size > limit:
                partial.clear()
                self._refused_calls.append(
                    (call, GrpcStatus.UNIMPLEMENTED, "the message is compressed: encoding must be identity")
                    if compressed
                    else (
                        call,
                        GrpcStatus.RESOURCE_EXHAUSTED,
                        f"the message is too large: {size} bytes exceeds the limit of {limit}"
                        + self._size_advice,
                    )
                )
                return
            end = start + _PREFIX.size + size
            if end > len(partial):
                break
            self._control_frames = 0
            events.append(MessageReceived(call, bytes(partial[start + _PREFIX.size : end])))
            start = end
        del partial[:start]
        if partial:
            # A large message legitimately spans many frames, so don't count them as control frames.
            self._control_frames -= len(data) >= _MIN_DATA_BYTES
            events.append(MessageIncomplete(call))

    def _end_request(self, event: StreamEnded, events: list[GrpcEvent]) -> None:
        call = self.calls.get(event.stream_id)
        if call is None:
            return
        call.client_ended = True
        if call.partial_message:
            text = "the request ended in the middle of a message"
            self._refused_calls.append((call, GrpcStatus.INTERNAL, text))
        elif all(refused is not call for refused, _, _ in self._refused_calls):
            events.append(RequestEnded(call))

    def _cancel_call(self, event: StreamReset, events: list[GrpcEvent]) -> None:
        self._cancelled_calls += 1
        call = self.calls.get(event.stream_id)
        if call is not None:
            self._forget_call(call)
            events.append(CallCancelled(call))

    def _update_windows(self, _: Event, __: list[GrpcEvent]) -> None:
        self._windows_changed = True

    def _end_of_calls(self, _: ConnectionTerminated, __: list[GrpcEvent]) -> None:
        self.is_leaving = True

    # --- sending ----------------------------------------------------------------------------------------

    def take_output(self) -> bytes:
        if self._on_output is _ignore_output:
            return b""
        output, self._output, self._output_bytes = self._output, [], 0
        output.append(self._http2.data_to_send())
        return b"".join(output)

    def _write_frame(self, frame: bytes) -> None:
        self._output += (self._http2.data_to_send(), frame)
        self._output_bytes += len(frame)

    def send_message(self, call: GrpcCall, data: bytes) -> None:
        if self.is_closed:
            return
        if not call.headers_sent:
            call.headers_sent = True
            self._write_frame(self._http2.encode_headers(call.stream_id, _RESPONSE_HEADERS, end_stream=False))
        message = _PREFIX.pack(0, len(data)) + data
        if not call.unsent and not self.paused and len(message) <= self._http2.find_window(call.stream_id):
            self._write_frame(self._http2.encode_data(call.stream_id, message))
        else:
            call.unsent.append(memoryview(message))
            if len(call.unsent) > 1 or not self._send_unsent(call):
                self._blocked[call.stream_id] = call
        self._on_output()

    def _send_unsent(self, call: GrpcCall) -> bool:
        """Send as much as flow control allows, and return whether the call's queue is now empty."""
        http2, stream_id, unsent = self._http2, call.stream_id, call.unsent
        while unsent:
            message = unsent[0]
            room = 0 if self.paused else http2.find_window(stream_id)
            if room <= 0:
                return False
            self._write_frame(http2.encode_data(stream_id, message[:room]))
            self.has_progressed = True
            call.message_cut = room < len(message)
            if call.message_cut:
                unsent[0] = message[room:]
            else:
                unsent.popleft()
                # The client's window updates were needed to deliver this message, so reset the flood counter.
                self._control_frames = 0
        return True

    def send_queued_messages(self) -> list[GrpcEvent]:
        """Resume sending queued messages after the client has made room for them."""
        events: list[GrpcEvent] = []
        for call in () if self.is_closed else list(self._blocked.values()):
            if not self._send_unsent(call):
                continue
            del self._blocked[call.stream_id]
            if call.trailers is not None:
                self._send_trailers(call, *call.trailers)
            else:
                events.append(CallUnblocked(call))
        return events

    def finish_call(self, call: GrpcCall, status: GrpcStatus, text: str, *, drop_unsent: bool) -> None:
        if self.is_closed:
            self._forget_call(call)
            return
        if call.unsent and not drop_unsent:
            call.trailers = status, text
        elif call.message_cut:
            # Trailers cannot follow a partially sent message, so reset the stream instead.
            self._http2.reset_stream(call.stream_id, ErrorCodes.CANCEL)
            self._forget_call(call)
        else:
            self._send_trailers(call, status, text)
        self._on_output()

    def _send_trailers(self, call: GrpcCall, status: GrpcStatus, text: str) -> None:
        if status is GrpcStatus.OK and call.headers_sent:
            self._write_frame(self._http2.encode_headers(call.stream_id, _OK_TRAILERS, end_stream=True))
        else:
            self._send_error_trailers(call, status, text)
        if not call.client_ended:
            # Tell the client to stop sending the rest of its request (RFC 9113, section 8.1).
            self._http2.reset_stream(call.stream_id, ErrorCodes.NO_ERROR)
        self._cancelled_calls = max(0, self._cancelled_calls - 1)
        self._forget_call(call)

    def _send_error_trailers(self, call: GrpcCall, status: GrpcStatus, text: str) -> None:
        trailers = [(b"grpc-status", b"%d" % status)]
        if text:
            trailers.append((b"grpc-message", quote(text, safe=_MESSAGE_CHARACTERS).encode()))
        if status is GrpcStatus.UNIMPLEMENTED:
            trailers.append((b"grpc-accept-encoding", b"identity"))
        if not call.headers_sent:
            trailers = [(b":status", b"200"), (b"content-type", _CONTENT_TYPE), *trailers]
        self._http2.send_headers(call.stream_id, trailers, end_stream=True)

    def _forget_call(self, call: GrpcCall) -> None:
        call.is_finished = True
        call.unsent.clear()
        self.calls.pop(call.stream_id, None)
        self._blocked.pop(call.stream_id, None)

    def send_ping(self) -> None:
        self._http2.ping(bytes(8))
        self._on_output()

    def close_connection(self, error: ErrorCodes = ErrorCodes.NO_ERROR) -> None:
        """Send GOAWAY, which lets the client safely retry any calls that the server has not received."""
        if not self.is_closed:
            self._http2.close_connection(error)
            self.is_closed = True
            self._on_output()

    _event_handlers: ClassVar[dict[type[Event], Callable[[GrpcFraming, Any, list[GrpcEvent]], None]]] = {
        RequestReceived: _start_call,
        DataReceived: _receive_data,
        StreamEnded: _end_request,
        StreamReset: _cancel_call,
        WindowUpdated: _update_windows,
        RemoteSettingsChanged: _update_windows,
        ConnectionTerminated: _end_of_calls,
    }


def _ignore_output() -> None:
    """Replaces the output callback after the connection is lost."""
