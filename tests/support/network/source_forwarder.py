"""Forwards TCP connections from a chosen loopback address, so that a server sees different sources."""

import asyncio
import contextlib


@contextlib.asynccontextmanager
async def forward_from(source, port):
    """Yield a local port whose connections reach ``port`` from the address ``source``."""
    tasks = set()

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                writer.write(data)

    async def serve(reader, writer):
        upstream_reader, upstream = await asyncio.open_connection("127.0.0.1", port, local_addr=(source, 0))
        tasks.add(asyncio.create_task(copy(reader, upstream)))
        tasks.add(asyncio.create_task(copy(upstream_reader, writer)))

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
