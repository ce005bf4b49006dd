"""Runs in a pod: forwards TCP connections, so that the registry sees one address for all of its clients."""

import asyncio
import contextlib
import os


async def copy(reader, writer):
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


async def forward(reader, writer):
    upstream_reader, upstream_writer = await asyncio.open_connection(os.environ["HOST"], os.environ["PORT"])
    await asyncio.gather(copy(reader, upstream_writer), copy(upstream_reader, writer))


async def main():
    await (await asyncio.start_server(forward, port=os.environ["PORT"])).serve_forever()


asyncio.run(main())
