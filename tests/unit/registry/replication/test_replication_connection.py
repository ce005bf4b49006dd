"""A connection with another replica."""

import asyncio

from aiohttp import WSMessage, WSMsgType

from rollbook_common.program import pacing
from rollbook_registry.replication.peer_connections import PeerConnection


class BufferedWebSocket:
    """A fake WebSocket whose messages are already buffered, so that ``receive()`` never suspends."""

    def __init__(self, *messages):
        self.left = [WSMessage(WSMsgType.BINARY, data, None) for data in messages]

    async def receive(self):
        return self.left.pop(0) if self.left else WSMessage(WSMsgType.CLOSE, None, None)

    async def close(self):
        pass


async def test_buffered_messages_do_not_block_the_event_loop(monkeypatch):
    monkeypatch.setattr(pacing, "SLICE_SECONDS", 0)
    link = PeerConnection(
        BufferedWebSocket(b"1", b"2", b"3"), ordinal=1, boot="b", address="a", max_unsent_bytes=100, now=0.0
    )
    turns = []

    def received(data):
        turns.append(data)
        asyncio.get_running_loop().call_soon(turns.append, "another")

    await link.exchange_messages(received)
    assert turns == [b"1", "another", b"2", "another", b"3", "another"]
