"""Which addresses the registry's ports listen on, and how accepted sockets are started."""

import asyncio
import socket

import pytest
from tests.support.timeouts import until

from rollbook_registry.transport import sockets

LOOPS = ("asyncio", "uvloop")


@pytest.mark.parametrize(("host", "serves_both"), [("::", True), ("::1", False), ("127.0.0.1", False)])
async def test_only_the_ipv6_wildcard_address_is_dual_stack(monkeypatch, host, serves_both):
    options = []

    def create_loopback_server(address, **given):
        options.append((address[0], given["dualstack_ipv6"]))
        return socket.socket()

    monkeypatch.setattr(socket, "create_server", create_loopback_server)
    for listener in await sockets.open_listeners(host, 0, 1, keepalive=60):
        listener.close()
    assert options == [(host, serves_both and socket.has_dualstack_ipv6())]


async def test_closing_waits_for_a_connection_that_has_no_handshake():
    async def handle_client(accepted, _):
        with accepted:
            started.set()
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            finished.set()

    started, finished = asyncio.Event(), asyncio.Event()
    listeners = await sockets.open_listeners("127.0.0.1", 0, 1, keepalive=60)
    acceptor = sockets.SocketAcceptor(listeners, handle_client, lambda *args: args[-1](), has_handshake=False)
    with socket.create_connection(listeners[0].getsockname()):
        await started.wait()
        await acceptor.close()
    assert finished.is_set()


@pytest.mark.parametrize("iterations", [1, 2, 3])
async def test_a_protocol_is_told_if_shutdown_cancels_its_new_connection(iterations):
    class Recorder(asyncio.Protocol):
        def connection_made(self, _):
            events.append("made")

        def connection_lost(self, _):
            events.append("lost")

    events, (accepted, client) = [], socket.socketpair()
    with client:
        attaching = asyncio.create_task(sockets.attach_protocol(accepted, Recorder()))
        for _ in range(iterations):
            await asyncio.sleep(0)
        assert attaching.cancel()
        with pytest.raises(asyncio.CancelledError):
            await attaching
        await until(lambda: events == ["made", "lost"])
