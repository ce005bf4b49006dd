"""Answers DNS queries over UDP and TCP from the sidecar's cache. The server never recurses."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
import weakref
from typing import TYPE_CHECKING, Any, Final

import structlog
from dns import rcode, rdatatype

from rollbook.errors import Problem
from rollbook_common.program.log_throttle import LogThrottle
from rollbook_common.program.pacing import Pacer
from rollbook_sidecar.dns.core.messages import Zone
from rollbook_sidecar.dns.service_finder import ServiceFinder
from rollbook_sidecar.transport.http_server import ListenError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine

    from rollbook.client import Client
    from rollbook_sidecar.discovery.cache import ServiceCache
    from rollbook_sidecar.discovery.list_snapshot import ListSnapshot
    from rollbook_sidecar.dns.core.messages import Query, RecordSet
    from rollbook_sidecar.metrics import SidecarMetrics
    from rollbook_sidecar.settings import SidecarSettings

log = structlog.get_logger("rollbook.sidecar")

MAX_WAITING_QUERIES: Final = 2048
MAX_CONNECTIONS: Final = 256
IDLE_TIMEOUT: Final = 30.0

_SERVED_TYPES: Final = frozenset({rdatatype.A, rdatatype.AAAA, rdatatype.SRV})


class DnsServer(asyncio.DatagramProtocol):
    """Owns the sockets, the queries that are waiting for the registry, and each service's encoded records."""

    def __init__(
        self, settings: SidecarSettings, client: Client, cache: ServiceCache, metrics: SidecarMetrics
    ) -> None:
        self._address = settings.dns_host, settings.dns_port
        self._zone = Zone(settings.dns_domain, settings.home_namespace)
        self._finder = ServiceFinder(client, cache, timeout=max(1.0, settings.first_lookup_timeout))
        self._records: weakref.WeakKeyDictionary[ListSnapshot, dict[int, RecordSet]] = (
            weakref.WeakKeyDictionary()
        )
        self._tasks: set[asyncio.Task[None]] = set()
        self._connections: dict[asyncio.StreamWriter, None] = {}
        self._rng = random.Random()  # noqa: S311
        self._throttle = LogThrottle(time.monotonic)
        self._pacer = Pacer()
        self._queries = self._failures = 0
        metrics.add_counter("dns_queries", "Number of DNS queries.", lambda: self._queries)
        metrics.add_counter(
            "dns_failures", "Number of DNS queries that received SERVFAIL.", lambda: self._failures
        )

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        host, port = self._address
        with contextlib.ExitStack() as stack:
            try:
                stack.callback((await asyncio.start_server(self._serve_connection, host, port)).close)
                await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, self._address)
            except OSError as error:
                raise ListenError(
                    f"cannot listen on {host} port {port} (--dns-port): {error.strerror}"
                ) from None
            stack.callback(self._close)
            self._start_task(self._finder.send_batches())
            yield

    def _close(self) -> None:
        self._udp.close()
        for writer in self._connections:
            writer.transport.abort()
        for task in self._tasks:
            task.cancel()

    def connection_made(self, transport: Any) -> None:
        self._udp: asyncio.DatagramTransport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self._handle_query(data, lambda response: self._udp.sendto(response, addr), is_tcp=False)

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def send(response: bytes) -> None:
            if not writer.is_closing():
                writer.write(len(response).to_bytes(2) + response)

        if len(self._connections) >= MAX_CONNECTIONS:
            oldest = next(iter(self._connections))
            del self._connections[oldest]
            oldest.transport.abort()
        self._connections[writer] = None
        try:
            while not writer.is_closing():
                async with asyncio.timeout(IDLE_TIMEOUT):
                    data = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
                    if task := self._handle_query(data, send, is_tcp=True):
                        await task
                    await self._pacer.pause_if_due()
                    await writer.drain()
        except (OSError, EOFError):
            pass
        finally:
            self._connections.pop(writer, None)
            writer.transport.abort()

    def _handle_query(
        self, data: bytes, send: Callable[[bytes], None], *, is_tcp: bool
    ) -> asyncio.Task[None] | None:
        """Respond immediately, or return the task that will respond."""
        query = self._zone.parse_query(data)
        if query is None:
            return None
        self._queries += 1
        snapshot = self._finder.get_list(query.services)
        if snapshot is None and query.services:
            return self._start_task(self._respond_later(data, query, send, is_tcp=is_tcp))
        send(self._encode(data, query, snapshot, is_tcp=is_tcp))
        return None

    async def _respond_later(
        self, data: bytes, query: Query, send: Callable[[bytes], None], *, is_tcp: bool
    ) -> None:
        reason = "too many queries are waiting for the registry"
        if len(self._tasks) <= MAX_WAITING_QUERIES:
            try:
                snapshot = await self._finder.find_list(query.services)
            except Problem as problem:
                reason = problem.detail
            else:
                send(self._encode(data, query, snapshot, is_tcp=is_tcp))
                return
        self._failures += 1
        if self._throttle.should_log("dns"):
            log.warning("dns_query_failed", service=str(query.services[-1]), reason=reason)
        send(self._zone.encode_response(data, query, rcode.SERVFAIL, (), is_tcp=is_tcp))

    def _encode(self, data: bytes, query: Query, snapshot: ListSnapshot | None, *, is_tcp: bool) -> bytes:
        if snapshot is None:
            return self._zone.encode_response(data, query, query.code, query.records, is_tcp=is_tcp)
        by_type = self._records.setdefault(snapshot, {})
        type_ = query.type if query.type in _SERVED_TYPES else rdatatype.NONE
        if type_ not in by_type:
            split = snapshot.balancing.split or ()
            by_type[type_] = self._zone.encode_records(type_, snapshot.eligible_instances(), split)
        return self._zone.encode_response(
            data, query, rcode.NOERROR, by_type[type_].order(self._rng), is_tcp=is_tcp
        )

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
