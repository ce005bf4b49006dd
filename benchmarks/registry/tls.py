"""The cost of TLS compared with plaintext.

One registry process serves both, as it would during a migration. TLS costs the client as much as the server,
so if the load generator is saturated, use the column that is normalized by the server's CPU time.
"""

import asyncio
import itertools
import ssl
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

from tests.support.network.certificates import Authority

from benchmarks.clients.http_load import CONNECTIONS, HttpLoad, request
from benchmarks.harness import machine, sample_instances
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.process import Registry
from benchmarks.harness.report import Result, Row, Spread
from benchmarks.registry.session_beats import TIMEOUT, Publisher, Publishers
from benchmarks.registry.sessions import SETTLE_SECONDS, BenchmarkSession, open_all

INSTANCES: Final = 1000
SESSIONS: Final = 200
"""The number of sessions that send unbatched heartbeats."""

IDLE_SESSIONS: Final = 2000
"""The number of sessions in the memory measurement."""

CONNECTING_CLIENTS: Final = 16


class NewConnectionLoad:
    """A load generator that opens a new connection for each request."""

    def __init__(self, port: int, tls: ssl.SSLContext | None) -> None:
        self._port = port
        self._tls = tls
        self._count = 0
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        self._tasks = [asyncio.create_task(self._connect_repeatedly()) for _ in range(CONNECTING_CLIENTS)]

    def done(self) -> int:
        """Return the number of responses so far, or raise `RuntimeError` if a request failed."""
        for task in self._tasks:
            if task.done():
                raise RuntimeError(f"a client failed: {task.exception()}")
        return self._count

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _connect_repeatedly(self) -> None:
        sent = request("GET", "/healthz")
        while True:
            reader, writer = await asyncio.open_connection("127.0.0.1", self._port, ssl=self._tls)
            writer.write(sent)
            if not (await reader.readline()).startswith(b"HTTP/1.1 200"):
                raise RuntimeError("expected status 200")
            writer.transport.abort()
            self._count += 1


async def run(options: Options) -> Result:
    with tempfile.TemporaryDirectory(prefix="rollbook-bench-") as directory:
        authority = Authority(Path(directory))
        settings = {f"ROLLBOOK_{name.upper()}": str(path) for name, path in authority.settings().items()}
        settings |= {"ROLLBOOK_TLS_REQUIRED": "false", **sample_instances.LONG_TIMEOUTS}
        tls = authority.trusted()
        with Registry(settings) as registry:
            rows = await _rates(registry, tls, options)
        rows.append(await _memory(settings, tls))
    return Result(
        rows=rows,
        limit="the same registry without TLS",
        notes=[
            "TLS 1.3, a certificate with a P-256 key, no resumption",
            f"lookups and heartbeats: {CONNECTIONS} connections with one request in flight each",
            f"session frames: a heartbeat and a ping in one packet, on each of {SESSIONS} connections",
            f"new connections: {CONNECTING_CLIENTS} clients that reconnect for every request",
        ],
    )


async def _rates(registry: Registry, tls: ssl.SSLContext, options: Options) -> list[Row]:
    port = registry.port
    await sample_instances.register(port, range(INSTANCES))
    await sample_instances.register(port, range(INSTANCES, INSTANCES + 10), "of-10")
    lists = itertools.cycle([request("GET", "/services/of-10")])
    heartbeats = itertools.cycle([sample_instances.heartbeat(n) for n in range(INSTANCES)])
    sessions: dict[bool, list[Publisher]] = {}
    for secure in (True, False):
        sessions[secure] = [
            Publisher(2 * n + secure + INSTANCES, 1, 1, tls=tls if secure else None) for n in range(SESSIONS)
        ]
        async with asyncio.timeout(TIMEOUT):
            for publisher in sessions[secure]:
                await publisher.set_up(registry.session_port)

    async def row(name: str, ours: object, limit: object) -> Row:
        return await compare(name, Side(registry, ours), Side(registry, limit), options)  # type: ignore[arg-type]

    rows = [
        await row("lists of 10", lambda: HttpLoad(port, lists, tls=tls), lambda: HttpLoad(port, lists)),
        await row(
            "HTTP beats",
            lambda: HttpLoad(port, heartbeats, 202, tls=tls),
            lambda: HttpLoad(port, heartbeats, 202),
        ),
        await row(
            "session frames", partial(Publishers, sessions[True]), partial(Publishers, sessions[False])
        ),
        await row(
            "new connections", lambda: NewConnectionLoad(port, tls), lambda: NewConnectionLoad(port, None)
        ),
    ]
    for publisher in (*sessions[True], *sessions[False]):
        publisher.close()
    return rows


async def _memory(settings: dict[str, str], tls: ssl.SSLContext) -> Row:
    found = []
    for context in (tls, None):
        with Registry(settings) as registry:
            await asyncio.sleep(SETTLE_SECONDS)
            empty = machine.resident_mib(registry.pid)
            clients = [BenchmarkSession(n, context) for n in range(IDLE_SESSIONS)]
            await open_all(clients, registry.session_port, bare=False)
            await asyncio.sleep(SETTLE_SECONDS)
            found.append((machine.resident_mib(registry.pid) - empty) * 1024 / IDLE_SESSIONS)
            for client in clients:
                client.close()
    return Row(
        name=f"each of {IDLE_SESSIONS:,} sessions",
        unit="KiB",
        ours=Spread((found[0],)),
        limit=Spread((found[1],)),
    )
