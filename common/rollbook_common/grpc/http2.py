"""HTTP/2, based on the h2 library, with fast paths for the most common frames.

This module contains every use of an undocumented h2 API. Review it before changing the supported h2 version.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import ConnectionTerminated
from h2.settings import SettingCodes
from h2.stream import StreamInputs

if TYPE_CHECKING:
    from h2.events import Event
    from hyperframe.frame import Frame, GoAwayFrame

MAX_HEADER_BYTES: Final = 16 * 1024

DEFAULT_WINDOW: Final = 65_535
"""The initial HTTP/2 flow control window for streams and connections, in bytes."""

_FRAME_HEAD: Final = struct.Struct(">HBBBI")  # length (in two fields), type, flags, stream ID
FRAME_HEAD_SIZE: Final = _FRAME_HEAD.size
_DATA: Final = 0
_HEADERS: Final = 1
_END_STREAM: Final = 1
_END_HEADERS: Final = 4
_WINDOW_UPDATE: Final = 8


class Http2Connection(H2Connection):
    """The HTTP/2 state of one connection.

    Args:
        max_streams: The maximum number of concurrent streams.
        window: The connection's receive window in bytes.
    """

    # h2 keeps 100 bytes for each closed stream, which adds up on connections that last for months.
    MAX_CLOSED_STREAMS = 64
    DEFAULT_MAX_HEADER_LIST_SIZE = MAX_HEADER_BYTES

    def __init__(self, *, max_streams: int, window: int, client_side: bool = False) -> None:
        super().__init__(
            H2Configuration(
                client_side=client_side,
                header_encoding=None,
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
            )
        )
        settings = self.local_settings
        # The Nacos module for nginx disconnects if it receives a setting that it does not know.
        del settings[SettingCodes.ENABLE_CONNECT_PROTOCOL]
        settings[SettingCodes.MAX_CONCURRENT_STREAMS] = max_streams
        settings.acknowledge()
        self.initiate_connection()
        self.increment_flow_control_window(window - DEFAULT_WINDOW)

    def _receive_goaway_frame(self, frame: GoAwayFrame) -> tuple[list[Frame], list[Event]]:
        """Let in-flight calls continue after the peer sends GOAWAY. By default, h2 would end them."""
        event = ConnectionTerminated()
        event.error_code = frame.error_code
        return [], [event]

    def has_remote_setting(self, code: int) -> bool:
        return code in self.remote_settings

    def release_memory(self) -> None:
        """Break h2's reference cycles instead of waiting for a garbage collection. The state is lost."""
        vars(self).clear()

    # The following methods bypass h2 for the most common frames: pushes, their acknowledgments, and the
    # headers of successful calls. h2 takes up to ten times as long to process them.

    def encode_headers(self, stream_id: int, headers: bytes, *, end_stream: bool) -> bytes:
        # If the client has resized its HPACK table, the next header block must start with a size update.
        headers = self.encoder.encode(()) + headers
        state = self.streams[stream_id].state_machine
        state.process_input(StreamInputs.SEND_HEADERS)
        if end_stream:
            state.process_input(StreamInputs.SEND_END_STREAM)
        flags = _END_HEADERS | (_END_STREAM if end_stream else 0)
        return _FRAME_HEAD.pack(0, len(headers), _HEADERS, flags, stream_id) + headers

    def find_window(self, stream_id: int) -> int:
        """Return the largest payload that can currently be sent on a stream in one frame."""
        return min(
            self.outbound_flow_control_window,
            self.streams[stream_id].outbound_flow_control_window,
            self.max_outbound_frame_size,
        )

    def encode_data(self, stream_id: int, data: bytes | memoryview) -> bytes:
        size = len(data)
        self.outbound_flow_control_window -= size
        self.streams[stream_id].outbound_flow_control_window -= size
        return b"".join((_FRAME_HEAD.pack(size >> 8, size & 0xFF, _DATA, 0, stream_id), data))

    def decode_data(self, received: bytes) -> int:
        """Return the stream ID if ``received`` is exactly one DATA frame without flags, or 0 otherwise."""
        size = len(received) - FRAME_HEAD_SIZE
        if not 0 <= size <= self.max_inbound_frame_size:
            return 0
        high, low, kind, flags, stream_id = _FRAME_HEAD.unpack_from(received)
        if kind != _DATA or flags or (high << 8 | low) != size:
            return 0
        buffer = self.incoming_buffer
        # If h2 has buffered input, these bytes continue another frame or interrupt a header block.
        is_frame = not buffer._data and not buffer._headers_buffer  # noqa: SLF001
        return stream_id if is_frame else 0


def encode_window_update(stream_id: int, size: int) -> bytes:
    """Encode a WINDOW_UPDATE frame for a stream, or for the connection if ``stream_id`` is 0."""
    return _FRAME_HEAD.pack(0, 4, _WINDOW_UPDATE, 0, stream_id) + size.to_bytes(4)
