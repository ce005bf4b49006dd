"""A fixed-latency link, implemented by forwarding frames in order between two TAP devices.

This stands in for netem, which not all kernels provide.
"""

import asyncio
import contextlib
import fcntl
import os
import struct
from collections import deque

lazy from fleet.network import Host

_TUNSETIFF = 0x400454CA
_IFF_TAP, _IFF_NO_PI = 0x0002, 0x1000
_MAX_FRAME_BYTES = 1 << 16


class DelayedLink:
    """A delayed link between the TAP devices ``NAME-a`` and ``NAME-b``.

    Args:
        host: the host on which to create the devices.
        name: the prefix of the device names.
        seconds: the delay in each direction.
    """

    def __init__(self, host: Host, name: str, seconds: float) -> None:
        self._seconds = seconds
        self._loop = asyncio.get_running_loop()
        with host.inside():
            self._ends = [_tap(f"{name}-{end}") for end in "ab"]
        for source, sink in (self._ends, reversed(self._ends)):
            self._loop.add_reader(source, self._on_readable, source, sink, deque())

    def close(self) -> None:
        for end in self._ends:
            self._loop.remove_reader(end)
            os.close(end)
        self._ends = []

    def _on_readable(self, source: int, sink: int, waiting: deque[bytes]) -> None:
        with contextlib.suppress(BlockingIOError):
            while True:
                waiting.append(os.read(source, _MAX_FRAME_BYTES))
                self._loop.call_later(self._seconds, self._deliver, sink, waiting)

    def _deliver(self, sink: int, waiting: deque[bytes]) -> None:
        frame = waiting.popleft()
        if sink in self._ends:
            # A full queue drops packets, as in a real link.
            with contextlib.suppress(BlockingIOError, OSError):
                os.write(sink, frame)


def _tap(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI))
    return device
