"""Finds the reference cycles that connections leave behind, whichever library their objects belong to."""

import asyncio
import contextlib
import gc
import socket
import ssl
import struct
import types

import uvloop
from tests.support.timeouts import TIMEOUT, until

_CONNECTION_TYPES = (asyncio.BaseProtocol, asyncio.BaseTransport, uvloop.loop.TCPTransport)


def describe(thing):
    if isinstance(thing, types.FrameType):
        return f"frame of {thing.f_code.co_qualname}"
    if isinstance(thing, types.FunctionType | types.MethodType | types.CoroutineType | types.GeneratorType):
        return f"{type(thing).__name__} {thing.__qualname__}"
    return f"{type(thing).__module__}.{type(thing).__qualname__}"


def _is_in_a_cycle(start, garbage):
    seen, pending = set(), [start]
    while pending:
        for referent in gc.get_referents(pending.pop()):
            if referent is start:
                return True
            if id(referent) in garbage and id(referent) not in seen:
                seen.add(id(referent))
                pending.append(referent)
    return False


def collect_cycles():
    """Free all unreachable objects, and describe those that form the cycles."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
        garbage = set(map(id, gc.garbage))
        members = [thing for thing in gc.garbage if _is_in_a_cycle(thing, garbage)]
        # The collector finalizes suspended coroutines, which can break the cycle that they were part of.
        found = set(map(describe, members or gc.garbage))
        members.clear()
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    gc.collect()
    return found


async def find_cycles(workload):
    """Run a workload twice, and describe the cycles that the second run leaves behind.

    The first run triggers any one-time initialization. A timer can keep a cycle reachable after its
    connection has closed, so each run lasts until all of its protocols and transports have been freed.
    """
    gc.disable()
    try:
        await _run_until_released(workload)
        return await _run_until_released(workload)
    finally:
        gc.enable()


async def assert_no_cycles(workloads):
    """Run each of the named workloads, and report all of their cycles together."""
    found = {}
    for name, workload in workloads.items():
        try:
            cycles = await find_cycles(workload)
        except Exception as error:
            error.add_note(f"The workload was: {name}")
            raise
        if cycles:
            found.setdefault(", ".join(sorted(cycles)), []).append(name)
    assert not found, "\n".join(f"{names} left a cycle of {cycles}" for cycles, names in found.items())


def _list_connections():
    return [thing for thing in gc.get_objects() if issubclass(type(thing), _CONNECTION_TYPES)]


async def _run_until_released(workload):
    found = set()

    def is_released():
        found.update(collect_cycles())
        return not _list_connections()

    # Freezing hides all existing objects from the collector, which also makes the collections fast.
    gc.freeze()
    await workload()
    with contextlib.suppress(AssertionError):
        await until(is_released)
    holders = {describe(thing): [*map(describe, gc.get_referrers(thing))] for thing in _list_connections()}
    assert not holders, f"these objects are still in use: {holders}"
    return found


class BlockingClient:
    """A client that creates no cycles of its own, because it uses a blocking socket in a worker thread.

    The server may drop the connection at any time, so the methods ignore connection errors.
    """

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        self._received = b""

    async def start_tls(self, context):
        self.socket = context.wrap_socket(
            self.socket, server_hostname="127.0.0.1", do_handshake_on_connect=False
        )
        await self._call(self.socket.do_handshake)

    async def send(self, data):
        await self._call(self.socket.sendall, data)

    async def receive(self):
        """Return the next bytes from the server, which are empty if it has closed the connection."""
        return await self._call(self.socket.recv, 65536) or b""

    async def expect(self, marker):
        """Discard the server's data up to the end of the marker."""
        while marker not in self._received:
            data = b""
            with contextlib.suppress(TimeoutError):
                data = await self.receive()
            assert data, f"expected {marker}, but received {self._received}"
            self._received += data
        self._received = self._received.partition(marker)[2]

    async def wait_until_closed(self):
        while await self.receive():
            pass

    def close(self):
        self.socket.close()

    def reset(self):
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    @staticmethod
    async def _call(function, *arguments):
        def call():
            try:
                return function(*arguments)
            except ConnectionError, ssl.SSLError:
                return None

        return await asyncio.to_thread(call)
