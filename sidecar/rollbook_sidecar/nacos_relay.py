"""Relays the application's Nacos connections from loopback to the registry, with the pod's credentials.

The relay copies bytes and does not parse the Nacos protocols. Its own protocol is described in
``rollbook_common.net.nacos_relay``.
"""

import asyncio
import contextlib
import errno
import functools
import random
import ssl
import time
from collections.abc import AsyncIterator, Callable
from typing import Final
from urllib.parse import urlencode

import structlog

from rollbook import timeouts
from rollbook.net import websocket
from rollbook.net.registry_address import make_authorization_header, parse_session_url
from rollbook.net.websocket import ClientWebSocket
from rollbook.protocol import CLIENT_HEADER
from rollbook_common.kubernetes.interrupted_starts import PERIODS_FIELD, format_periods
from rollbook_common.net import nacos_relay as relay
from rollbook_common.program.log_throttle import LogThrottle
from rollbook_sidecar.lifecycle.nacos_startup import NacosStartup
from rollbook_sidecar.lifecycle.nacos_traffic import SLOW_RESPONSE_TIME, TrafficWatcher
from rollbook_sidecar.settings import SidecarSettings

log = structlog.get_logger("rollbook.sidecar")

MAX_CONNECTIONS: Final = 128
"""Limits the sidecar's memory use if the application leaks clients. A typical application needs five."""

TOKEN_CHECK_INTERVAL: Final = 5.0
"""Seconds between checks for a renewed token. The kubelet renews a token minutes before it expires."""

_TLS_HANDSHAKE_START: Final = b"\x16\x03"


class NacosRelay:
    """Listens on the Nacos ports, and gives each connection its own WebSocket to the registry.

    When either connection closes, the relay closes the other. If the connection to the registry fails, the
    application therefore sees a broken connection and reconnects, exactly as it would without the relay. Each
    new connection uses the current token and CAs.
    """

    def __init__(
        self,
        settings: SidecarSettings,
        startup: NacosStartup,
        *,
        token: Callable[[], str] | None,
        tls: Callable[[], ssl.SSLContext] | None,
    ) -> None:
        self._subprotocols: dict[int, str] = {}
        for port in (*map(int, settings.aliased_ports), settings.nacos_port):
            self._subprotocols[port] = relay.HTTP_SUBPROTOCOL
            self._subprotocols[port + relay.GRPC_PORT_OFFSET] = relay.GRPC_SUBPROTOCOL
        self._urls = [
            parse_session_url(address).removesuffix("/session") + relay.RELAY_PATH
            for address in settings.registry
        ]
        self._startup = startup
        self._runs_spring = settings.nacos_spring
        self._token = token
        self._tls = tls
        frameworks = {
            "dubbo": str(settings.nacos_dubbo).lower(),
            "spring": str(settings.nacos_spring).lower(),
        }
        if settings.nacos_spring and settings.nacos_plain_lists:
            frameworks["spring"] = "plain"
        pod = {"pod": settings.owner, "ip": settings.ip, "namespace": settings.namespace}
        self._description = urlencode(pod | frameworks | {"aliases": settings.nacos_aliases}, safe="*/,")
        self._started_at = time.monotonic()
        self._connections: set[asyncio.Task[None]] = set()
        self._log_throttle = LogThrottle(time.monotonic)

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self._abort_connections)
            for port, subprotocol in self._subprotocols.items():
                accept = functools.partial(self._accept_connection, subprotocol)
                # Also listen on ::1, because some clients resolve localhost only to that address. Only
                # 127.0.0.1 exists on every host, so other failures are ignored unless the port is in use.
                for host in (relay.RELAY_HOST, relay.SECOND_RELAY_HOST, "::1"):
                    try:
                        stack.callback((await asyncio.start_server(accept, host, port)).close)
                    except OSError as error:
                        if host == relay.RELAY_HOST or error.errno == errno.EADDRINUSE:
                            reason = (
                                f"cannot listen on {host} port {port} for the Nacos relay: {error.strerror}"
                            )
                            raise OSError(reason) from None
            yield

    async def _abort_connections(self) -> None:
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept_connection(
        self, subprotocol: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if len(self._connections) >= MAX_CONNECTIONS:
            self._log_failure(f"the application has reached the limit of {MAX_CONNECTIONS} connections")
            self._startup.note_interruption()
            writer.close()
            return
        task = asyncio.create_task(self._relay_connection(subprotocol, reader, writer), name="rollbook-relay")
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _relay_connection(
        self, subprotocol: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with contextlib.closing(writer):
            accepted_at = time.monotonic()
            try:
                authorization = self._read_authorization()
                async with asyncio.timeout(timeouts.CONNECT_TIMEOUT):
                    registry = await self._connect(subprotocol, authorization)
            except (OSError, ValueError) as error:
                reason = f"cannot connect to the registry: {str(error) or 'it did not respond in time'}"
                self._log_failure(reason)
                self._startup.note_interruption()
                if subprotocol == relay.HTTP_SUBPROTOCOL:
                    await _respond_unavailable(reader, writer, reason)
                return
            if time.monotonic() - accepted_at > SLOW_RESPONSE_TIME:
                self._startup.note_interruption()
            watcher = TrafficWatcher(self._startup, runs_spring=self._runs_spring)
            copies = [
                asyncio.create_task(self._copy_to_registry(reader, registry, watcher)),
                asyncio.create_task(_copy_to_application(registry, writer, watcher)),
            ]
            renewal = asyncio.create_task(self._send_renewed_tokens(registry, authorization))
            try:
                await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
                # If the application's side is still open, the connection to the registry has ended. That is
                # an interruption only for gRPC, because the registry routinely closes idle HTTP connections.
                is_application_connected = not reader.at_eof() and reader.exception() is None
                if subprotocol == relay.GRPC_SUBPROTOCOL and is_application_connected:
                    self._startup.note_interruption()
            finally:
                watcher.close()
                for task in (*copies, renewal):
                    task.cancel()
                await asyncio.gather(*copies, renewal, return_exceptions=True)
                await registry.aclose(timeouts.WEBSOCKET_CLOSE_TIMEOUT)

    def _read_authorization(self) -> str:
        token = self._token() if self._token is not None else ""
        return make_authorization_header(token) if token else ""

    async def _connect(self, subprotocol: str, authorization: str) -> ClientWebSocket:
        """Try each registry address once. Nacos clients already retry, so more attempts only add load."""
        headers = {CLIENT_HEADER: f"{self._description}&uptime={time.monotonic() - self._started_at:.3f}"}
        if periods := self._startup.interrupted_periods:
            headers[CLIENT_HEADER] += f"&{PERIODS_FIELD}={format_periods(periods)}"
        if authorization:
            headers["Authorization"] = authorization
        # Shuffle the addresses to spread the load, and so that an unresponsive one is not always tried first.
        urls = random.sample(self._urls, len(self._urls))
        while True:
            try:
                return await websocket.connect_websocket(
                    urls.pop(),
                    subprotocol=subprotocol,
                    headers=headers,
                    tls=self._tls() if self._tls is not None else None,
                    shuffle_addresses=random.shuffle,
                    max_size=relay.MAX_MESSAGE_BYTES,
                )
            except OSError:
                if not urls:
                    raise

    async def _copy_to_registry(
        self, reader: asyncio.StreamReader, registry: ClientWebSocket, watcher: TrafficWatcher
    ) -> None:
        data = await _read_chunk(reader)
        if data.startswith(_TLS_HANDSHAKE_START):
            self._log_failure("the application uses TLS; remove its TLS options, because the relay adds TLS")
            return
        while data:
            watcher.note_request(data)
            await registry.send_websocket_message(data)
            data = await _read_chunk(reader)
        await registry.send_websocket_message(relay.APPLICATION_CLOSED)

    async def _send_renewed_tokens(self, registry: ClientWebSocket, sent: str) -> None:
        while True:
            await asyncio.sleep(TOKEN_CHECK_INTERVAL)
            with contextlib.suppress(OSError, ValueError):  # the token may be readable next time
                if (current := self._read_authorization()) != sent:
                    await registry.send_websocket_message(current.encode(), text=True)
                    sent = current

    def _log_failure(self, reason: str) -> None:
        if self._log_throttle.should_log(reason):
            log.warning("nacos_relay_failed", reason=reason)


async def _read_chunk(reader: asyncio.StreamReader) -> bytes:
    try:
        return await reader.read(relay.MAX_CHUNK_BYTES)
    except OSError:
        return b""  # the kernel resets the connection of a process that is killed with unread data


async def _copy_to_application(
    registry: ClientWebSocket, writer: asyncio.StreamWriter, watcher: TrafficWatcher
) -> None:
    """Copy until the WebSocket closes.

    Write errors are ignored, so that `_copy_to_registry` can detect the application's exit and report it.
    """
    while (data := await registry.receive_websocket_message()) is not None:
        watcher.note_response()
        if not writer.is_closing():
            writer.write(data)
            with contextlib.suppress(OSError):
                await writer.drain()


async def _respond_unavailable(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, reason: str
) -> None:
    body = f"rollbook-sidecar: {reason}\n".encode(errors="replace")
    writer.write(
        b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: text/plain; charset=utf-8\r\n"
        b"Connection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    )
    # Closing a socket with unread data resets the connection, and the client could lose the response.
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeouts.WEBSOCKET_CLOSE_TIMEOUT):
            while await _read_chunk(reader):
                pass
