"""The baseline for publishes: a server that only commits each request to SQLite and then responds.

Like the registry, it commits in a separate thread so that a slow disk cannot block the event loop. It does
not parse, validate, or audit the request, and it keeps no history. Each request must arrive in one read.

Run it as ``python -m benchmarks.baselines.durable_server PORT FILE``.
"""

import asyncio
import itertools
import sqlite3
import sys
import threading
from queue import SimpleQueue
from typing import Final, cast

import uvloop

ROWS: Final = 100
_RESPONSE: Final = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntrue"

_requests: Final[SimpleQueue[tuple[bytes, asyncio.Transport]]] = SimpleQueue()


class _Connection(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        _requests.put((data, self._transport))


def _commit_requests(path: str, loop: asyncio.AbstractEventLoop) -> None:
    database = sqlite3.connect(path, isolation_level=None)
    for pragma in ("locking_mode = EXCLUSIVE", "journal_mode = WAL", "synchronous = FULL"):
        database.execute(f"PRAGMA {pragma}")
    database.execute("CREATE TABLE requests (id INTEGER PRIMARY KEY, content BLOB)")
    for row in itertools.cycle(range(ROWS)):
        data, transport = _requests.get()
        database.execute("REPLACE INTO requests VALUES (?, ?)", (row, data))
        loop.call_soon_threadsafe(transport.write, _RESPONSE)


async def serve(port: int, path: str) -> None:
    loop = asyncio.get_running_loop()
    threading.Thread(target=_commit_requests, args=(path, loop), daemon=True).start()
    server = await loop.create_server(_Connection, "127.0.0.1", port)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1]), sys.argv[2]))
