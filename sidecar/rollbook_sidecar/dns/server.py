"""Answers DNS queries over UDP and TCP from the sidecar's cache. The server never recurses.

For an instance that is registered by host name, however, it adds that name's addresses to the response.
`getaddrinfo` and forwarders such as CoreDNS do not follow a CNAME record on their own.
"""

import asyncio
import contextlib
import random
import time
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from typing import Any, Final

import structlog
from dns import rcode, rdatatype

from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.model.identifiers import unmap_ipv4
from rollbook.net.dns import lookup_host
from rollbook_common.program.log_throttle import LogThrottle
from rollbook_common.program.pacing import Pacer
from rollbook_sidecar.discovery.cache import ServiceCache
from rollbook_sidecar.discovery.list_snapshot import ListSnapshot
from rollbook_sidecar.dns.core.messages import Query, Record, RecordSet, Zone, encode_alias_addresses
from rollbook_sidecar.dns.service_finder import Absent, ServiceFinder
from rollbook_sidecar.dns.udp_socket import serve_udp
from rollbook_sidecar.metrics import SidecarMetrics
from rollbook_sidecar.settings import SidecarSettings
from rollbook_sidecar.transport.http_server import ListenError

log = structlog.get_logger("rollbook.sidecar")

MAX_WAITING_QUERIES: Final = 2048
MAX_CONNECTIONS: Final = 256
IDLE_TIMEOUT: Final = 30.0
ALIAS_TIMEOUT: Final = 1.5
"""Seconds to wait for the addresses of a host name. CoreDNS waits 2 seconds for a response."""

_ADDRESS_TYPES: Final = frozenset({rdatatype.A, rdatatype.AAAA})
_SERVED_TYPES: Final = _ADDRESS_TYPES | {rdatatype.SRV}


class DnsServer:
    """Owns the sockets, the queries that are waiting for the registry, and each service's encoded records."""

    def __init__(
        self, settings: SidecarSettings, client: Client, cache: ServiceCache, metrics: SidecarMetrics
    ) -> None:
        self._address = settings.dns_host, settings.dns_port
        self._max_addresses = settings.dns_max_addresses
        self._zone = Zone(settings.dns_domain, settings.namespace)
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
                stack.enter_context(serve_udp(host, port, self._handle_query))
            except OSError as error:
                raise ListenError(
                    f"cannot listen on {host} port {port} (--dns-port): {error.strerror}"
                ) from None
            stack.callback(self._close)
            self._start_task(self._finder.send_batches())
            yield

    def _close(self) -> None:
        for writer in self._connections:
            writer.transport.abort()
        for task in self._tasks:
            task.cancel()

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def send(response: bytes) -> None:
            if not writer.is_closing():
                writer.write(len(response).to_bytes(2) + response)

        if len(self._connections) >= MAX_CONNECTIONS:
            oldest = next(iter(self._connections))
            del self._connections[oldest]
            oldest.transport.abort()
        self._connections[writer] = None
        local_ip = unmap_ipv4(writer.get_extra_info("sockname")[0])
        try:
            while not writer.is_closing():
                async with asyncio.timeout(IDLE_TIMEOUT):
                    data = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
                    if task := self._handle_query(data, local_ip, send, is_tcp=True):
                        await task
                    await self._pacer.pause_if_due()
                    await writer.drain()
        except OSError, EOFError:
            pass
        finally:
            self._connections.pop(writer, None)
            writer.transport.abort()

    def _handle_query(
        self, data: bytes, local_ip: str, send: Callable[[bytes], None], *, is_tcp: bool = False
    ) -> asyncio.Task[None] | None:
        """Respond immediately, or return the task that will respond."""
        query = self._zone.parse_query(data)
        if query is None:
            return None
        self._queries += 1

        def respond(code: int, records: Sequence[Record]) -> None:
            send(self._zone.encode_response(data, query, code, records, is_tcp=is_tcp))

        if query.asks_for_server:
            respond(rcode.NOERROR, [self._zone.encode_server_record(local_ip)])
            return None
        if not query.services:
            respond(query.code, query.records)
            return None
        snapshot = self._finder.get_list(query.services)
        records = None if snapshot is None else self._choose_records(query, snapshot)
        if records is None or (records and records[0].alias):
            return self._start_task(self._respond_later(query, records, respond))
        respond(rcode.NOERROR, records)
        return None

    async def _respond_later(
        self, query: Query, records: list[Record] | None, respond: Callable[[int, Sequence[Record]], None]
    ) -> None:
        """Fetch the ``records`` from the registry if they are unknown, resolve any CNAME, and respond."""
        try:
            if len(self._tasks) > MAX_WAITING_QUERIES:
                raise Problem("limit_reached", "too many queries are waiting")  # noqa: TRY301
            if records is None:
                found = await self._finder.find_list(query.services)
                if isinstance(found, Absent):
                    respond(rcode.NOERROR if found is Absent.PARENT else query.code, ())
                    return
                records = self._choose_records(query, found)
        except Problem as problem:
            self._failures += 1
            if self._throttle.should_log("dns"):
                log.warning("dns_query_failed", service=str(query.services[-1]), reason=problem.detail)
            respond(rcode.SERVFAIL, ())
            return
        if records and records[0].alias and query.type in _ADDRESS_TYPES:
            records += encode_alias_addresses(query.type, records[0].alias, await _resolve(records[0].alias))
        respond(rcode.NOERROR, records)

    def _choose_records(self, query: Query, snapshot: ListSnapshot) -> list[Record]:
        by_type = self._records.setdefault(snapshot, {})
        type_ = query.type if query.type in _SERVED_TYPES else rdatatype.NONE
        if type_ not in by_type:
            by_type[type_] = self._zone.encode_records(
                type_,
                snapshot.eligible_instances(),
                snapshot.balancing.split or (),
                max_addresses=self._max_addresses,
            )
        return by_type[type_].choose(self._rng)

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


async def _resolve(host: str) -> list[str]:
    try:
        async with asyncio.timeout(ALIAS_TIMEOUT):
            return [str(found[4][0]) for found in await lookup_host(host, None)]
    except OSError:  # A recursive resolver may still be able to follow the alias.
        return []
