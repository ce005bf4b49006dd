"""A frame encoder and fake connections for testing WebSockets without a network."""

import struct

UPGRADE = (
    b"GET /session HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
    b"Sec-WebSocket-Protocol: rollbook.v1.json\r\n\r\n"
)


def encode_client_frame(opcode, payload, *, final=True, reserved=0):
    """Encode a client frame. The mask is all zeros, so the payload stays readable."""
    head = bytes([(0x80 if final else 0) | reserved | opcode])
    size = len(payload)
    if size < 126:
        head += bytes([0x80 | size])
    elif size < 1 << 16:
        head += bytes([0x80 | 126]) + struct.pack("!H", size)
    else:
        head += bytes([0x80 | 127]) + struct.pack("!Q", size)
    return head + bytes(4) + payload


class Transport:
    """A fake transport that records written data and flow control state."""

    def __init__(self):
        self.written = b""
        self.reading = True
        self.closed = False

    def write(self, data):
        assert not self.closed
        self.written += data

    def is_closing(self):
        return self.closed

    def get_protocol(self):
        return self.protocol

    def set_protocol(self, protocol):
        self.protocol = protocol

    def pause_reading(self):
        self.reading = False

    def resume_reading(self):
        assert not self.reading
        self.reading = True

    def close(self):
        self.closed = True

    def abort(self):
        self.closed = True


class Connection:
    """A fake aiohttp protocol that records the names of the methods called on it."""

    writing_paused = False

    def __init__(self, read_already=b"", transport=None):
        self.told = []
        self.transport = transport
        if transport is not None:
            transport.protocol = self
        self._read_already = read_already

    def keep_alive(self, val):
        assert val is False

    def set_parser(self, parser):
        if self._read_already:
            parser.feed_data(self._read_already)
        # aiohttp resumes reading here if a full buffer had paused it.
        if self.transport is not None and not self.transport.reading:
            self.transport.resume_reading()

    def __getattr__(self, name):
        return lambda *_: self.told.append(name)
