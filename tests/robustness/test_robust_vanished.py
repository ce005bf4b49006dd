"""Peers that vanish without closing their connections, and subscribers that stop reading."""

import asyncio
import socket

import aiohttp
import pytest
from tests.support.network.raw_clients import HEALTH
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.registry.servers import RawSessionClient
from tests.support.timeouts import TIMEOUT

from rollbook import protocol
from rollbook.client import Client

TCP_REPAIR = 19
"""A Linux socket in repair mode closes without notifying its peer (see tcp(7); used by CRIU)."""


def enable_silent_close(sock: socket.socket) -> None:
    """Make a socket close without sending a FIN or RST, to simulate a power failure.

    Here, the local kernel responds to the peer's keepalive probes with a reset. After a real power failure,
    the probes would go unanswered until the peer gave up.
    """
    try:
        sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
    except PermissionError:
        pytest.skip("dropping a connection silently requires CAP_NET_ADMIN (run as root)")


async def poll_until(condition, timeout=TIMEOUT):
    async with asyncio.timeout(timeout):
        while not (value := await condition()):
            await asyncio.sleep(0.05)
    return value


@pytest.mark.privileged
async def test_vanished_peers_are_detected_long_before_the_idle_timeout(launch):
    registry = await launch(
        "--tcp-keepalive", "1s", "--keepalive-timeout", "1h", "--idle-timeout", "1h", "--ack-timeout", "1h"
    )  # fmt: skip
    loop = asyncio.get_running_loop()
    idle = socket.socket()
    idle.setblocking(False)  # the socket module's own signature
    await loop.sock_connect(idle, ("127.0.0.1", registry.http_port))
    await loop.sock_sendall(idle, HEALTH)
    assert (await loop.sock_recv(idle, 1000)).startswith(b"HTTP/1.1 200")
    async with aiohttp.ClientSession() as http:
        ws = await http.ws_connect(f"{registry.url}/session", protocols=[protocol.MSGPACK_SUBPROTOCOL])
        speaker = RawSessionClient(ws, protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL))
        await speaker.attach()
        await speaker.register(an_entry())
        sock = ws._response.connection.transport.get_extra_info("socket")
        assert await registry.metric("rollbook_connections", kind="http") == 2
        assert await registry.metric("rollbook_sessions") == 1
        # The transport still holds the descriptor, so it is closed explicitly.
        for end in (idle, sock):
            enable_silent_close(end)
        idle.close()
        ws._response.connection.transport.abort()

        async def noticed():
            return (
                await registry.metric("rollbook_sessions") == 0
                and await registry.metric("rollbook_connections", kind="http") == 1
            )

        assert await poll_until(noticed)
    # The lease outlives the session, because the client may reconnect.
    assert await registry.metric("rollbook_leases") == 1
    assert registry.logged_errors() == []


async def test_subscribers_that_stop_reading_are_closed_without_delaying_others(launch):
    registry = await launch("--ack-timeout", "3s", "--write-timeout", "3s", "--idle-timeout", "1h")
    async with Client(registry.address) as provider, Client(registry.address) as caller:
        entries = [an_entry(n + 1, metadata={"x": "y" * 2000}) for n in range(300)]
        provider.put(*entries)
        for entry in entries:
            await provider.confirmed(entry.ref)
        orders = await caller.subscribe("orders")
        await orders.wait_for(lambda instances: len(instances) == 300)
        before = registry.rss()
        async with aiohttp.ClientSession() as http:
            unresponsive = []
            for _ in range(100):
                ws = await http.ws_connect(
                    f"{registry.url}/session", protocols=[protocol.MSGPACK_SUBPROTOCOL]
                )
                ws._response.connection.transport.pause_reading()
                await ws.send_bytes(
                    protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL).encode_frame(
                        protocol.Subscribe(id=1, service="orders")
                    )
                )
                unresponsive.append(ws)
            most = 0.0
            for n in range(60):
                provider.put(an_entry(1, metadata={"x": "y" * 2000, "turn": str(n)}))
                await provider.confirmed(a_ref(1))
                most = max(most, registry.rss())
                await asyncio.sleep(0.02)
            seen = await orders.wait_for(
                lambda instances: any(i.metadata.get("turn") == "59" for i in instances)
            )
            assert len(seen) == 300
            # Stuck subscribers delay a barrier by no more than the acknowledgment timeout.
            assert await provider.barrier(ORDERS, timeout=20.0)

            async def closed():
                return await registry.metric("rollbook_sessions") == 2

            assert await poll_until(closed)
            for ws in unresponsive:
                ws._response.connection.transport.abort()
        # All 100 subscribers share a single encoded copy of the 600 KB instance list.
        assert most < before + 60
        closings = [
            await registry.metric("rollbook_sessions_closed_total", reason="not_acknowledging"),
            await registry.metric("rollbook_connections_closed_total", reason="not_reading"),
        ]
        assert sum(closings) >= 100
        assert provider.connected
        assert caller.connected
    assert registry.logged_errors() == []
