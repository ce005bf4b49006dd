"""Tests for the WebSocket client, using an aiohttp server and malformed input."""

import asyncio
import base64
import contextlib
import hashlib
import logging

import aiohttp
import pytest
from aiohttp import web
from tests.support.timeouts import NEVER, TIMEOUT

from rollbook import timeouts
from rollbook.net import websocket
from rollbook.net.websocket import CLOSE_ABNORMAL, RegistryUnavailableError, WebSocketError

SIZES = (0, 1, 125, 126, 127, 65_535, 65_536, 300_000)


async def connected(port: int, *, max_size: int = 1 << 20, **headers: str):
    return await websocket.connect_websocket(
        f"ws://127.0.0.1:{port}/session",
        subprotocol="ours",
        headers=headers,
        tls=None,
        shuffle_addresses=lambda _: None,
        max_size=max_size,
    )


@contextlib.asynccontextmanager
async def serving(handler):
    app = web.Application()
    app.router.add_get("/session", handler)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()


async def echo(request):
    ws = web.WebSocketResponse(protocols=["ours"], max_msg_size=1 << 20)
    await ws.prepare(request)
    async for message in ws:
        if message.type is aiohttp.WSMsgType.TEXT:
            await ws.send_str(message.data)
        else:
            await ws.ping(b"are you there")
            await ws.send_bytes(message.data)
    return ws


@pytest.mark.slow
async def test_unresponsive_address_is_retried(monkeypatch):
    """A Service keeps routing to dead pods until Kubernetes removes their endpoints."""
    loop = asyncio.get_running_loop()
    connect, tries = loop.sock_connect, []

    async def sock_connect(sock, address):
        tries.append(address)
        if len(tries) < 4:
            await asyncio.Event().wait()
        await connect(sock, address)

    monkeypatch.setattr(loop, "sock_connect", sock_connect)
    async with serving(echo) as port:
        began = loop.time()
        async with asyncio.timeout(TIMEOUT):
            ws = await connected(port)
        assert loop.time() - began >= 3 * timeouts.NEXT_ADDRESS_DELAY
        assert tries == [("127.0.0.1", port)] * 4
        await ws.aclose(1.0)


def accept_handshake(handshake: str, protocol: str = "ours") -> str:
    """Return the response that accepts a handshake."""
    key = handshake.partition("Sec-WebSocket-Key: ")[2].partition("\r\n")[0]
    digest = hashlib.sha1(f"{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode()).digest()
    return (
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        f"Sec-WebSocket-Accept: {base64.b64encode(digest).decode()}\r\n"
        f"Sec-WebSocket-Protocol: {protocol}\r\n\r\n"
    )


@contextlib.asynccontextmanager
async def serve_frames(frames: bytes, *, head: str = "", protocol: str = "ours"):
    """Run a server that accepts the handshake, or responds with `head` if given, and then sends `frames`."""

    async def handle(reader, writer):
        handshake = (await reader.readuntil(b"\r\n\r\n")).decode()
        writer.write((head or accept_handshake(handshake, protocol)).encode() + frames)
        writer.write_eof()
        await reader.read()
        writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    async with server:
        yield server.sockets[0].getsockname()[1]


async def test_messages_of_any_size_round_trip():
    async with serving(echo) as port:
        ws = await connected(port)
        for size in SIZES:
            message = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
            await ws.send_websocket_message(message)
            assert await ws.receive_websocket_message() == message
        await ws.send_websocket_message("schlüssel".encode(), text=True)
        assert await ws.receive_websocket_message() == "schlüssel".encode()
        await ws.aclose(5)


async def test_close_frame_of_the_server_ends_the_connection_with_its_code():
    async def handler(request):
        ws = web.WebSocketResponse(protocols=["ours"])
        await ws.prepare(request)
        await ws.close(code=4003)
        assert ws.close_code == 4003
        return ws

    async with serving(handler) as port:
        ws = await connected(port)
        assert await ws.receive_websocket_message() is None
        assert ws.close_code == 4003
        await ws.aclose(5)
        with pytest.raises(OSError):
            await ws.send_websocket_message(b"too late")


async def test_canceled_close_leaves_no_connection_behind():
    gone = asyncio.Event()

    async def handle(reader, writer):
        handshake = (await reader.readuntil(b"\r\n\r\n")).decode()
        writer.write(accept_handshake(handshake).encode())
        # Never respond to the close frame.
        while await reader.read(100):
            pass
        gone.set()
        writer.close()

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        ws = await connected(server.sockets[0].getsockname()[1])
        closing = asyncio.create_task(ws.aclose(NEVER))
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.wait([closing])
        async with asyncio.timeout(TIMEOUT):
            await gone.wait()


async def test_fragments_are_joined_and_control_frames_between_them_handled():
    pieces = b"\x02\x03one" + b"\x89\x04ping" + b"\x00\x00" + b"\x80\x03two" + b"\x82\x01!"
    async with serve_frames(pieces) as port:
        ws = await connected(port)
        assert [
            await ws.receive_websocket_message(),
            await ws.receive_websocket_message(),
            await ws.receive_websocket_message(),
        ] == [b"onetwo", b"!", None]
        assert ws.close_code == CLOSE_ABNORMAL
        ws.abort()


@pytest.mark.parametrize(
    "frames",
    [
        b"\x82\x81mask!",  # masked
        b"\xc2\x01x",  # compressed without negotiation
        b"\x83\x01x",  # unknown opcode
        b"\x80\x01x",  # a continuation without a first frame
        b"\x02\x01x\x82\x01y",  # a first frame within another message
        b"\x09\x01x",  # a fragmented control frame
        b"\x89\x7e\x00\x80" + bytes(128),  # a control frame that is too long
        b"\x82\x7f" + (1 << 40).to_bytes(8),  # far beyond the size limit
        b"\x02\x7e\x01\x00" + bytes(256) + b"\x80\x7e\x01\x00" + bytes(256),  # fragments exceed the limit
    ],
)
async def test_invalid_frames_end_the_connection(frames):
    async with serve_frames(frames) as port:
        ws = await connected(port, max_size=400)
        with pytest.raises(WebSocketError):
            await ws.receive_websocket_message()
        ws.abort()


@pytest.mark.parametrize(
    ("head", "reason"),
    [
        ("HTTP/1.1 404 Not Found\r\nContent-Length: 5\r\n\r\nhello", "answered 404 Not Found"),
        (
            (
                "HTTP/1.1 401 Unauthorized\r\nContent-Length: 51\r\n\r\n"
                '{"code": "token_expired", "detail": "it has ended"}'
            ),
            "answered 401 Unauthorized: it has ended",
        ),
        ("SSH-2.0-OpenSSH\r\n\r\n", "invalid HTTP response"),
        ("x" * 70_000 + "\r\n\r\n", "invalid HTTP response"),
        (
            "HTTP/1.1 502 Bad Gateway\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n",
            "answered 502 Bad Gateway$",
        ),
        (accept_handshake("Sec-WebSocket-Key: another key"), "invalid Sec-WebSocket-Accept header"),
        ("HTTP/1.1 404 Not Found\r\n\r\n" + "[" * 5000, "answered 404 Not Found$"),
        ("HTTP/1.1 101", "without responding"),
    ],
)
async def test_handshake_error_includes_the_reason(head, reason):
    async with serve_frames(b"", head=head) as port:
        with pytest.raises(WebSocketError, match=reason):
            await connected(port)


@pytest.mark.parametrize("version", ["1.0", "1.1"])
async def test_status_503_means_that_the_registry_is_unavailable(version):
    async with serve_frames(b"<html>", head=f"HTTP/{version} 503 Service Unavailable\r\n\r\n") as port:
        with pytest.raises(RegistryUnavailableError) as caught:
            await connected(port)
    assert caught.value.status == 503


async def test_sending_does_not_lose_the_messages_that_precede_a_close_frame():
    async with serve_frames(b"\x82\x04push" + b"\x82\x07goodbye" + b"\x88\x00") as port:
        ws = await connected(port)
        assert await ws.receive_websocket_message() == b"push"
        await ws.send_websocket_message(b"ack")
        assert await ws.receive_websocket_message() == b"goodbye"
        assert await ws.receive_websocket_message() is None
        assert ws.close_code == 1000
        await ws.aclose(5)


async def test_debug_logs_contain_neither_credentials_nor_messages(caplog):
    caplog.set_level(logging.DEBUG)
    async with serving(echo) as port:
        ws = await connected(port, Authorization="Bearer secret")
        await ws.send_websocket_message(b"secret", text=True)
        assert await ws.receive_websocket_message() == b"secret"
        await ws.aclose(5)
    assert "secret" not in caplog.text


async def test_unexpected_subprotocol_is_rejected():
    async with serve_frames(b"", protocol="theirs") as port:
        with pytest.raises(WebSocketError, match="does not support the subprotocol ours"):
            await connected(port)
