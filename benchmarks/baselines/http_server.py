"""The baseline for HTTP and WebSockets: a minimal aiohttp server on uvloop.

Run it as ``python -m benchmarks.baselines.http_server PORT [list=BYTES] [pick=BYTES] [register=BYTES]
[nacos=BYTES] [follow=PORT]``. Its routes mirror those of the registry and the sidecar, and return fixed
bodies of the given sizes.

The first byte of a WebSocket frame selects the action:
    D...       Discard the frame.
    P...       Echo the frame, like a ping.
    S          Subscribe this connection to broadcasts.
    B<n>...    Broadcast n bytes (a 32-bit big-endian integer), starting with ``frame[8:16]``.

With ``follow``, the server also relays the broadcasts of the baseline server on that port.
"""

import asyncio
import signal
import sys

import aiohttp
import uvloop
from aiohttp import WSMsgType, web


class Handlers:
    """The request handlers. ``sizes`` maps each kind of request to its response size in bytes."""

    def __init__(self, sizes: dict[str, int]) -> None:
        self._prepared = {kind: b"x" * size for kind, size in sizes.items()}
        self._listeners: list[web.WebSocketResponse] = []

    def application(self) -> web.Application:
        application = web.Application()
        application.add_routes(
            [
                web.get("/", self.root),
                web.get("/services/{service}", self.list),
                web.get("/services/{service}/pick", self.pick),
                web.post("/services/{service}/instances", self.register),
                web.put("/services/{service}/instances/{key}/beat", self.heartbeat),
                web.route("*", "/nacos/v1/ns/instance", self.nacos),
                web.get("/nacos/v1/ns/instance/list", self.nacos),
                web.put("/nacos/v1/ns/instance/beat", self.nacos),
                web.get("/session", self.session),
            ]
        )
        return application

    async def root(self, _: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def list(self, _: web.Request) -> web.Response:
        return web.Response(body=self._prepared["list"], content_type="application/json")

    async def pick(self, _: web.Request) -> web.Response:
        return web.Response(body=self._prepared["pick"], content_type="application/json")

    async def register(self, request: web.Request) -> web.Response:
        await request.read()
        return web.Response(status=201, body=self._prepared["register"], content_type="application/json")

    async def heartbeat(self, _: web.Request) -> web.Response:
        return web.Response(status=202)

    async def nacos(self, _: web.Request) -> web.Response:
        return web.Response(body=self._prepared["nacos"], content_type="application/json")

    async def session(self, request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse(compress=False, protocols=("rollbook.v1.msgpack",))
        await socket.prepare(request)
        async for message in socket:
            if message.type is not WSMsgType.BINARY:
                continue
            data = message.data
            match data[:1]:
                case b"P":
                    await socket.send_bytes(data)
                case b"B":
                    await self._broadcast(data[8:16] + bytes(int.from_bytes(data[1:5]) - 8))
                case b"S":
                    self._listeners.append(socket)
                    await socket.send_bytes(data)
        if socket in self._listeners:
            self._listeners.remove(socket)
        return socket

    async def follow(self, port: int, subscribed: asyncio.Event) -> None:
        """Relay another server's broadcasts until it disconnects. Set ``subscribed`` once it confirms."""
        url = f"http://127.0.0.1:{port}/session"
        async with aiohttp.ClientSession() as client, client.ws_connect(url) as socket:
            await socket.send_bytes(b"S")
            await socket.receive_bytes()
            subscribed.set()
            async for message in socket:
                await self._broadcast(message.data)

    async def _broadcast(self, sent: bytes) -> None:
        for listener in self._listeners:
            await listener.send_bytes(sent)


async def serve(port: int, sizes: dict[str, int]) -> None:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    handlers = Handlers(sizes)
    following = None
    if "follow" in sizes:
        subscribed = asyncio.Event()
        following = asyncio.create_task(handlers.follow(sizes["follow"], subscribed))
        await subscribed.wait()
    runner = web.AppRunner(handlers.application(), access_log=None, shutdown_timeout=0.5)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port, backlog=4096).start()
    await stop.wait()
    if following is not None:
        following.cancel()
    await runner.cleanup()


def main() -> None:
    port, *sizes = sys.argv[1:]
    pairs = (item.partition("=") for item in sizes)
    uvloop.run(serve(int(port), {kind: int(size) for kind, _, size in pairs}))


if __name__ == "__main__":
    main()
