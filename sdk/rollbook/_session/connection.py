"""Runs a session over a WebSocket, and reconnects when the connection fails.

The connection tries the registry addresses in turn, using exponential backoff with full jitter. While it is
connected, three tasks drive the session state machine: a reader, a writer and a timer. As soon as one of them
exits, the other two are canceled and the next connection attempt begins.
"""

import asyncio
import contextlib
import inspect
import logging
import random
import secrets
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final
from urllib.parse import urlencode

lazy import aiohttp

from rollbook import timeouts
from rollbook._session.core.state import SessionState
from rollbook._waiters_and_coalescing import ChangeNotifier
from rollbook.backoff import compute_backoff
from rollbook.clock import StallAwareClock
from rollbook.events import Connected, Disconnected, Event, Unreachable
from rollbook.model.limits import MAX_FRAME_BYTES
from rollbook.net import websocket
from rollbook.net.outage_causes import OutageCauses
from rollbook.net.registry_address import make_authorization_header
from rollbook.net.tls_context import choose_system_context
from rollbook.net.websocket import ClientWebSocket
from rollbook.protocol import BOOT_HEADER, CLIENT_HEADER, FOLLOWS_SPLITS_HEADER, NAMESPACE_HEADER, FrameCodec

type TokenSource = Callable[[], str | Awaitable[str | None] | None]

type TlsContextSource = ssl.SSLContext | Callable[[], ssl.SSLContext] | None

log = logging.getLogger("rollbook.client")

TICK_INTERVAL: Final = 0.25

MAX_REGISTRY_MESSAGE_BYTES: Final = 16 * MAX_FRAME_BYTES

_CLOSE_MESSAGE_TOO_BIG: Final = 1009

FAST_RECONNECT_INTERVAL: Final = 0.25
"""Maximum seconds between connection attempts after :meth:`RegistryConnection.reconnect_fast`."""


def draw_backoff(attempt: int, rng: random.Random) -> float:
    """Return a random delay in seconds to wait after ``attempt + 1`` consecutive failures."""
    return rng.uniform(0, compute_backoff(attempt, timeouts.MIN_BACKOFF, timeouts.MAX_BACKOFF))


class RegistryConnection:
    """Performs the network I/O and the waiting for a `SessionState`, which does neither.

    It owns the socket and the order of the addresses, but none of the registrations or subscriptions. Those
    stay in the session, which outlives every connection, so this class can discard a failed connection along
    with its unsent frames. The token and the TLS context are requested again for each attempt, so rotated
    credentials take effect without a restart.
    """

    def __init__(
        self,
        session: SessionState,
        codec: FrameCodec,
        *,
        urls: Sequence[str],
        token: TokenSource | None,
        tls: TlsContextSource,
        rng: random.Random,
        clock: Callable[[], float],
        deliver_events: Callable[[], None],
        notify_event: Callable[[Event], None],
        follows_splits: bool,
    ) -> None:
        self._session = session
        self._codec = codec
        self._urls = list(urls)
        self._token = token
        self._tls = tls
        self._rng = rng
        self._clock = clock
        self._deliver_events = deliver_events
        self._notify_event = notify_event
        self.handshake_headers = {FOLLOWS_SPLITS_HEADER: "true" if follows_splits else "false"}
        self.client_fields: dict[str, str | Callable[[], str]] = {"process": secrets.token_hex(16)}
        self._has_frames = asyncio.Event()
        self._fast_reconnect = asyncio.Event()
        self._is_running = False
        self._outage_causes = OutageCauses()
        self.is_connected = False
        self.state_changes = ChangeNotifier()
        """Notifies waiters when the client connects or disconnects, or the lease attaches or detaches."""
        self.last_heard = 0.0
        self.peer = ""
        self.peer_boot = ""
        self.offered_namespace = ""
        self.last_error = ""
        self.last_http_status: int | None = None

    def request_send(self) -> None:
        self._has_frames.set()

    def reconnect_fast(self) -> None:
        if not self.is_connected:
            self._fast_reconnect.set()

    async def keep_connected(self) -> None:
        attempt = failures = 0
        again = False
        self._is_running = True
        try:
            while True:
                url = self.peer = self._urls[0]
                refused = False
                try:
                    async with asyncio.timeout(timeouts.CONNECT_TIMEOUT):
                        ws = await self._open_websocket(url)
                except Exception as error:  # noqa: BLE001  # every failure is retried
                    failures += 1
                    refused = isinstance(error, websocket.RegistryUnavailableError)
                    self._report_connect_failure(url, error, is_outage=failures >= len(self._urls))
                else:
                    failures = 0
                    self._outage_causes = OutageCauses()
                    self.last_error, self.last_http_status = "", None
                    since = self._clock()
                    try:
                        await self._run_session(ws)
                    finally:
                        if self._session.liveness.silent:
                            ws.abort()
                        else:
                            await ws.aclose(timeouts.WEBSOCKET_CLOSE_TIMEOUT)
                    if self._clock() - since > timeouts.MAX_BACKOFF:
                        # Reset the backoff only after a stable connection, to avoid a tight reconnect loop.
                        attempt = 0
                self._urls.append(self._urls.pop(0))
                # After a 503, skip every other backoff delay. A Kubernetes Service may route the next
                # attempt to a replica that is available.
                again = refused and not again
                if not again:
                    await self._wait_before_reconnect(draw_backoff(attempt, self._rng))
                    attempt += 1
        finally:
            self._is_running = False

    async def http_request(
        self,
        method: str,
        url: str,
        query: dict[str, str],
        timeout: float,
        *,
        headers: dict[str, str] | None = None,
        data: bytes | None = None,
    ) -> tuple[int, bytes, Mapping[str, str]]:
        """Send an HTTP request with the session's credentials, and return the status, body and headers.

        Raises:
            aiohttp.ClientError, OSError, TimeoutError: If the server does not respond.
        """
        if not self._is_running:
            raise ConnectionError("the client is not running")
        tls = self._get_tls_context() or choose_system_context(url)
        async with asyncio.timeout(timeout), aiohttp.ClientSession() as http:
            headers = await self._make_identity_headers() | (headers or {})
            async with http.request(
                method, url, params=query, headers=headers, data=data, ssl=tls
            ) as response:
                return response.status, await response.read(), response.headers

    async def _make_identity_headers(self) -> dict[str, str]:
        if self._token is None:
            return {}
        try:
            token = self._token()
            if inspect.isawaitable(token):
                token = await token
        except Exception as error:
            # The application's callback can raise any exception. Treat it as a temporary failure.
            raise ConnectionError(f"cannot obtain a token: {error!r}") from error
        if not token:
            return {}
        try:
            return {"Authorization": make_authorization_header(token)}
        except ValueError:
            raise ConnectionError("the token contains invalid characters") from None

    def _get_tls_context(self) -> ssl.SSLContext | None:
        return self._tls() if callable(self._tls) else self._tls

    async def _open_websocket(self, url: str) -> ClientWebSocket:
        fields = {name: value() if callable(value) else value for name, value in self.client_fields.items()}
        headers = self.handshake_headers | {CLIENT_HEADER: urlencode(fields)}
        return await websocket.connect_websocket(
            url,
            subprotocol=self._codec.subprotocol,
            headers=await self._make_identity_headers() | headers,
            tls=self._get_tls_context(),
            # Shuffling spreads clients across the replicas behind a headless Service. It also keeps a client
            # from always starting with a replica that accepts connections but never responds.
            shuffle_addresses=self._rng.shuffle,
            max_size=MAX_REGISTRY_MESSAGE_BYTES,
        )

    async def _wait_before_reconnect(self, seconds: float) -> None:
        if self._fast_reconnect.is_set():
            await asyncio.sleep(min(seconds, FAST_RECONNECT_INTERVAL))
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._fast_reconnect.wait()

    def _report_connect_failure(self, url: str, error: Exception, *, is_outage: bool) -> None:
        late = isinstance(error, TimeoutError) and not str(error)
        self.last_error = (
            f"no response within {timeouts.CONNECT_TIMEOUT:g} s" if late else str(error) or repr(error)
        )
        self.last_http_status = error.status if isinstance(error, websocket.WebSocketError) else None
        warn = is_outage and self._outage_causes.should_report(self.last_error, self._clock())
        level = logging.WARNING if warn else logging.DEBUG
        log.log(
            level,
            "cannot connect to %s: %s; retrying",
            url,
            self.last_error,
            extra={"is_connect_failure": True},
        )
        self._notify_event(Unreachable(url, self.last_error))

    async def _run_session(self, ws: ClientWebSocket) -> None:
        self._session.on_connected(self._clock())
        self.last_heard = self._clock()
        self.peer_boot = ws.response_headers.get(BOOT_HEADER.lower(), "")
        self.offered_namespace = ws.response_headers.get(NAMESPACE_HEADER.lower(), "")
        self.is_connected = True
        self._fast_reconnect.clear()
        log.info("connected to %s", self.peer)
        self._notify_event(Connected(self.peer))
        self.state_changes.notify_waiters()
        self.request_send()
        tasks = [
            asyncio.create_task(self._read_frames(ws), name="rollbook-client-read"),
            asyncio.create_task(self._write_frames(ws), name="rollbook-client-write"),
            asyncio.create_task(self._run_timer(), name="rollbook-client-tick"),
        ]
        ended: set[asyncio.Task[None]] = set()
        try:
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self.is_connected = False
            reason = self._explain_disconnect(ended, ws) if ended else "closed by this client"
            self._session.on_disconnected()
            self._deliver_events()
            self._notify_event(Disconnected(self.peer, reason))
            self.state_changes.notify_waiters()
            log.info("disconnected from %s: %s", self.peer, reason)

    def _explain_disconnect(self, ended: set[asyncio.Task[None]], ws: ClientWebSocket) -> str:
        for task in ended:
            error = task.exception()
            if error is not None:
                if not isinstance(error, OSError):
                    log.warning("the session with %s failed: %r", self.peer, error)
                return str(error) or repr(error)
        if self._session.liveness.dead:
            return self._session.liveness.death_reason
        if ws.close_code == _CLOSE_MESSAGE_TOO_BIG:
            return f"closed with code {ws.close_code}: a message must be smaller than {MAX_FRAME_BYTES} bytes"
        return f"closed with code {ws.close_code}"

    async def _read_frames(self, ws: ClientWebSocket) -> None:
        while (message := await ws.receive_websocket_message()) is not None:
            self.last_heard = self._clock()
            self._session.on_frame_received(self._codec.decode_registry_frame(message), self.last_heard)
            self.request_send()
            self._deliver_events()
            if self._session.liveness.dead:
                return
            await asyncio.sleep(0)

    async def _write_frames(self, ws: ClientWebSocket) -> None:
        while True:
            await self._has_frames.wait()
            self._has_frames.clear()
            for frame in self._session.take_outgoing_frames():
                await ws.send_websocket_message(
                    self._codec.encode_frame(frame), text=not self._codec.is_binary
                )

    async def _run_timer(self) -> None:
        stall_free_clock = StallAwareClock(self._clock())
        while not self._session.liveness.dead:
            await asyncio.sleep(TICK_INTERVAL)
            now = self._clock()
            self._session.on_tick(now, stall_free_clock.advance_clock(now))
            self.request_send()
            self._deliver_events()
