"""A stand-in for a mesh proxy, which forwards a loopback port to the registry and exits on SIGTERM."""

import asyncio
import contextlib
import os
import signal
import sys

HOST, PORT = sys.argv[1:]


async def copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


async def forward(reader, writer):
    upstream_reader, upstream_writer = await asyncio.open_connection(HOST, PORT)
    await asyncio.gather(copy(reader, upstream_writer), copy(upstream_reader, writer))


async def main():
    server = await asyncio.start_server(forward, "127.0.0.1", PORT)
    await server.serve_forever()


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
asyncio.run(main())
