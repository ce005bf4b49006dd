"""Maintains one WebSocket connection to each peer.

The replica with the higher ordinal always dials. This avoids duplicate connections, and it lets existing
replicas learn about a new replica when it connects. Host names are resolved on every attempt, because a
restarted replica usually has a new address.
"""

import asyncio
import contextlib
import hashlib
import random
import secrets
import socket
import ssl
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import aiohttp
import structlog
from aiohttp import WSMsgType, web

from rollbook.errors import Problem
from rollbook.model.identifiers import format_url_host
from rollbook_common.net.aiohttp_internals import drop_tracebacks, release_websocket
from rollbook_common.program.log_throttle import LogThrottle
from rollbook_common.program.pacing import Pacer
from rollbook_registry.replication.core import peer_handshake
from rollbook_registry.replication.core.messages import RefusalReason
from rollbook_registry.replication.core.peer_addresses import PeerAddress
from rollbook_registry.replication.core.peer_handshake import (
    HandshakeAnswer,
    HandshakeChallenge,
    HandshakeGreeting,
)

MAX_MESSAGE_BYTES: Final = 16 * 1024 * 1024
"""Parts of a full sync are normally at most 256 KiB, but a single large entry can exceed that."""

log = structlog.get_logger("rollbook.peers")

PATH: Final = "/peers"
HANDSHAKE_TIMEOUT: Final = 5.0

CONNECT_TIMEOUT: Final = 2.0
"""Connection timeout in seconds. It is long enough for TCP to retransmit a lost packet."""

MIN_PAUSE: Final = 0.2
MAX_PAUSE: Final = 1.0

MAX_PENDING_HANDSHAKES: Final = 32
"""At this limit, a new handshake evicts the oldest. Legitimate handshakes take only milliseconds."""

SILENT_CONNECTION_FACTOR: Final = 2.0
"""A connection is replaced after it has been silent for this multiple of the peer timeout."""


class PeerTlsConfig(NamedTuple):
    """TLS settings for peer connections.

    ``certificate_fingerprint`` returns the fingerprint of the certificate that this replica presented on an
    accepted connection, or empty bytes if the connection is in plaintext.
    """

    required: bool
    certificate_fingerprint: Callable[[asyncio.BaseTransport | None], bytes]


def make_peer_tls_context() -> ssl.SSLContext:
    """Create a context that accepts any certificate. The peer handshake verifies the certificate instead."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    return context


def peer_certificate_fingerprint(socket: aiohttp.ClientWebSocketResponse) -> bytes:
    """Return the SHA-256 fingerprint of the peer's certificate, or empty bytes without TLS."""
    session = socket.get_extra_info("ssl_object")
    certificate = session.getpeercert(binary_form=True) if session is not None else None
    return hashlib.sha256(certificate).digest() if certificate is not None else b""


class PeerConnection:
    """A WebSocket connection to an authenticated replica.

    If the peer reads too slowly, the connection is closed. The peer then reconnects and pulls what it missed.

    Attributes:
        closed_abruptly: Whether the connection closed without a close frame, as it does when a process dies.
    """

    def __init__(
        self,
        socket: aiohttp.ClientWebSocketResponse | web.WebSocketResponse,
        *,
        ordinal: int,
        boot: str,
        address: str,
        max_unsent_bytes: int,
        now: float,
    ) -> None:
        self.ordinal = ordinal
        self.boot = boot
        self.address = address
        self.last_received_at = now
        self.end_reason = ""
        self.closed_abruptly = False
        self._socket = socket
        self._max_unsent_bytes = max_unsent_bytes
        self._queue: deque[bytes] = deque()
        self.unsent_bytes = 0
        self._message_queued = asyncio.Event()
        self._queue_sent = asyncio.Event()
        self._queue_sent.set()
        self._end_requested = asyncio.Event()

    def queue_message(self, data: bytes) -> None:
        if self.end_reason:
            return
        self._queue.append(data)
        self.unsent_bytes += len(data)
        if self.unsent_bytes > self._max_unsent_bytes:
            self.end_peer_connection(
                f"send buffer is full with {self.unsent_bytes} bytes queued (--max-peer-unsent)"
            )
            return
        self._queue_sent.clear()
        self._message_queued.set()

    def end_peer_connection(self, reason: str) -> None:
        if not self.end_reason:
            self.end_reason = reason
            self._queue.clear()
            self.unsent_bytes = 0
            self._queue_sent.set()
            self._end_requested.set()

    async def wait_until_sent(self) -> None:
        await self._queue_sent.wait()

    async def exchange_messages(self, on_message: Callable[[bytes], None]) -> None:
        writer = asyncio.create_task(self._write_messages(), name=f"peer {self.ordinal} writer")
        reader = asyncio.create_task(self._read_messages(on_message), name=f"peer {self.ordinal} reader")
        end_requested = asyncio.create_task(self._end_requested.wait())
        tasks = (writer, reader, end_requested)
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done - {end_requested}:
                if (error := task.exception()) is not None:
                    self.end_peer_connection(str(error) or type(error).__name__)
            self.end_peer_connection("closed by the peer")
        finally:
            self.end_peer_connection("connection task was canceled")
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._close_websocket()

    async def _read_messages(self, on_message: Callable[[bytes], None]) -> None:
        pacer = Pacer()
        while True:
            message = await self._socket.receive()
            if self.end_reason or message.type is not WSMsgType.BINARY:
                self.closed_abruptly = not self.end_reason and message.type is not WSMsgType.CLOSE
                return
            on_message(message.data)
            await pacer.pause_if_due()

    async def _write_messages(self) -> None:
        while True:
            await self._message_queued.wait()
            self._message_queued.clear()
            while self._queue:
                data = self._queue.popleft()
                await self._socket.send_bytes(data)
                self.unsent_bytes -= len(data)
            self._queue_sent.set()

    async def _close_websocket(self) -> None:
        try:
            async with asyncio.timeout(0.5):  # the peer may never send its close frame
                await self._socket.close()
        except TimeoutError, OSError, RuntimeError:
            pass


class PeerListener(Protocol):
    """The interface through which the connections report to the replication protocol."""

    def on_peer_connected(self, ordinal: int) -> None: ...

    def on_peer_disconnected(self, ordinal: int, *, process_died: bool) -> None: ...

    def on_peer_message(self, ordinal: int, data: bytes) -> None: ...

    def on_refused_by_peer(self, ordinal: int, reason: RefusalReason, detail: str) -> None: ...

    def is_peer_heard(self, ordinal: int) -> bool: ...


class PeerConnections:
    """Dials, accepts, and monitors the connections to all other replicas.

    Args:
        secret_file: The file of shared secrets. It is reread for every handshake.
        on_addresses_resolved: Called with the peers' IP addresses, which are exempt from connection limits.
        limit_request_bytes: Sets how many more bytes a client may send on a connection. ``None`` removes the
            limit.
    """

    def __init__(
        self,
        *,
        ordinal: int,
        boot: str,
        peer_addresses: Mapping[int, PeerAddress],
        secret_file: Path,
        peer_timeout: float,
        max_unsent_bytes: int,
        clock: Callable[[], float],
        replication: PeerListener,
        tls: PeerTlsConfig | None = None,
        on_addresses_resolved: Callable[[frozenset[str]], None] = lambda _: None,
        limit_request_bytes: Callable[[web.Request, int | None], None] = lambda *_: None,
    ) -> None:
        self.ordinal = ordinal
        self.boot = boot
        self._peer_addresses = peer_addresses
        self._secret_file = secret_file
        self._peer_timeout = peer_timeout
        self._max_unsent_bytes = max_unsent_bytes
        self._clock = clock
        self._replication = replication
        self._tls_config = tls
        self._tls_context = make_peer_tls_context() if tls is not None else None
        self._on_addresses_resolved = on_addresses_resolved
        self._limit_request_bytes = limit_request_bytes
        self._connections: dict[int, PeerConnection] = {}
        self._resolved_addresses: dict[int, frozenset[str]] = {}
        self._logged_failures: dict[int, str] = {}
        self._pending_handshakes: dict[asyncio.Timeout, str] = {}
        self._log_throttle = LogThrottle(clock)
        self._closing = False
        peer_handshake.read_peer_secrets(secret_file)  # fail at startup if the file is invalid

    def send_to_peer(self, ordinal: int, data: bytes) -> None:
        connection = self._connections.get(ordinal)
        if connection is not None:
            connection.queue_message(data)

    def find_peer_connection(self, ordinal: int) -> PeerConnection | None:
        return self._connections.get(ordinal)

    async def flush_peer_connections(self, timeout: float) -> None:
        waits = [
            asyncio.ensure_future(connection.wait_until_sent()) for connection in self._connections.values()
        ]
        if waits:
            _, late = await asyncio.wait(waits, timeout=timeout)
            for wait in late:
                wait.cancel()

    # --- running -----------------------------------------------------------------------------------------

    async def maintain_peer_connections(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._monitor_peer_connections(), name="peers")
                for ordinal, address in self._peer_addresses.items():
                    if ordinal < self.ordinal:
                        tasks.create_task(self._keep_connected(ordinal, address), name=f"dial {ordinal}")
        finally:
            self._closing = True
            for connection in list(self._connections.values()):
                connection.end_peer_connection("the registry is shutting down")

    def routes(self) -> list[web.RouteDef]:
        return [web.get(PATH, self._accept_peer)]

    def _end_silent_connections(self) -> None:
        limit = SILENT_CONNECTION_FACTOR * self._peer_timeout
        for connection in list(self._connections.values()):
            if self._clock() - connection.last_received_at >= limit:
                connection.end_peer_connection(f"no messages received for {limit:g} s")

    async def _monitor_peer_connections(self) -> None:
        rounds = 0
        while True:
            await asyncio.sleep(self._peer_timeout / 2)
            self._end_silent_connections()  # A loop variable here would keep a closed connection alive.
            if rounds % 5 == 0:
                for ordinal, address in self._peer_addresses.items():
                    if ordinal > self.ordinal and ordinal not in self._connections:
                        with contextlib.suppress(OSError):
                            await self._resolve_peer(ordinal, address)
            rounds += 1

    async def _resolve_peer(self, ordinal: int, address: PeerAddress) -> list[str]:
        loop = asyncio.get_running_loop()
        found = await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
        addresses = list(dict.fromkeys(str(info[4][0]) for info in found))
        self._resolved_addresses[ordinal] = frozenset(addresses)
        self._on_addresses_resolved(frozenset().union(*self._resolved_addresses.values()))
        return addresses

    # --- outgoing ----------------------------------------------------------------------------------------

    async def _keep_connected(self, ordinal: int, address: PeerAddress) -> None:
        pause = MIN_PAUSE
        while True:
            try:
                await self._run_outgoing_connection(ordinal, address)
                pause = MIN_PAUSE
            # aiohttp raises a TypeError if the peer closes the connection during the handshake.
            except (OSError, aiohttp.ClientError, TimeoutError, TypeError, Problem) as error:
                self._log_connect_failure(ordinal, address, error)
                pause = min(MAX_PAUSE, pause * 1.5)
            # Add jitter so that replicas don't retry in lockstep.
            await asyncio.sleep(pause * random.uniform(0.8, 1.2))  # noqa: S311

    def _log_connect_failure(self, ordinal: int, address: PeerAddress, error: Exception) -> None:
        reason = "timed out" if isinstance(error, TimeoutError) else str(error) or type(error).__name__
        if self._logged_failures.get(ordinal) != reason:
            self._logged_failures[ordinal] = reason
            log.warning("peer_not_reached", peer=ordinal, host=address.host, port=address.port, reason=reason)

    async def _run_outgoing_connection(self, ordinal: int, address: PeerAddress) -> None:
        async with contextlib.AsyncExitStack() as cleanup, aiohttp.ClientSession(trust_env=False) as http:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT) as limit:
                addresses = await self._resolve_peer(ordinal, address)
                ws = await self._connect_to_peer(http, addresses, address.port)
                cleanup.callback(release_websocket, ws)
                connection = await self._authenticate_to_peer(ws, ordinal)
                limit.reschedule(None)
            await self._run_peer_connection(connection)

    async def _connect_to_peer(
        self, http: aiohttp.ClientSession, addresses: list[str], port: int
    ) -> aiohttp.ClientWebSocketResponse:
        for address in addresses:
            try:
                return await self._connect_to_address(http, f"{format_url_host(address)}:{port}{PATH}")
            except (OSError, aiohttp.ClientError, TimeoutError) as error:
                drop_tracebacks(error)
                if address == addresses[-1]:
                    raise
        raise OSError("the peer's host name did not resolve to any address")

    async def _connect_to_address(
        self, http: aiohttp.ClientSession, address: str
    ) -> aiohttp.ClientWebSocketResponse:
        async def connect(scheme: str) -> aiohttp.ClientWebSocketResponse:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                return await http.ws_connect(
                    f"{scheme}://{address}",
                    max_msg_size=MAX_MESSAGE_BYTES,
                    timeout=aiohttp.ClientWSTimeout(ws_close=1.0),
                    ssl=self._tls_context or True,
                )

        if self._tls_config is None:
            return await connect("http")
        try:
            return await connect("https")
        except aiohttp.ClientSSLError as error:
            drop_tracebacks(error)
            if self._tls_config.required:
                raise Problem(
                    "tls_required", f"TLS handshake failed and --tls-required is set: {error}"
                ) from None
            # Fall back to plaintext. TLS is enabled one replica at a time, so this peer may not have a
            # certificate yet.
            return await connect("http")

    async def _authenticate_to_peer(
        self, ws: aiohttp.ClientWebSocketResponse, ordinal: int
    ) -> PeerConnection:
        """Run the dialing side of the handshake, and verify that the peer has the expected ordinal."""
        shared_secrets = peer_handshake.read_peer_secrets(self._secret_file)
        challenge = peer_handshake.decode_handshake_message(await ws.receive_bytes(), HandshakeChallenge)
        nonce = secrets.token_bytes(peer_handshake.NONCE_BYTES)
        fingerprint = peer_certificate_fingerprint(ws)
        proof = peer_handshake.compute_proof(
            shared_secrets[0], "dial", challenge.nonce, nonce, self.ordinal, self.boot, fingerprint
        )
        greeting = HandshakeGreeting(
            ordinal=self.ordinal, boot=self.boot, nonce=nonce, proof=proof, certificate=fingerprint
        )
        await ws.send_bytes(peer_handshake.encode_handshake_message(greeting))
        answer = peer_handshake.decode_handshake_message(await ws.receive_bytes(), HandshakeAnswer)
        signed = ("answer" + answer.refused, challenge.nonce, nonce, answer.ordinal, answer.boot)
        if not peer_handshake.verify_proof(shared_secrets, answer.proof, *signed):
            raise Problem("unauthenticated", "the peer uses a different secret (--peer-secret-file)")
        if answer.refused:
            with contextlib.suppress(ValueError):  # a newer peer may send an unknown reason
                self._replication.on_refused_by_peer(ordinal, RefusalReason(answer.refused), answer.detail)
            raise Problem("conflict", f"the peer rejected this replica: {answer.detail}")
        if answer.ordinal != ordinal:
            raise Problem(
                "conflict",
                f"expected replica {ordinal} at this address but found replica {answer.ordinal} (--peers)",
            )
        peer = ws.get_extra_info("peername")
        return self._register_peer_connection(ws, ordinal, answer.boot, str(peer[0]) if peer else "")

    # --- incoming ----------------------------------------------------------------------------------------

    async def _accept_peer(self, request: web.Request) -> web.StreamResponse:
        if self._closing:
            raise Problem("not_ready", "the registry is shutting down")
        # Until the client has authenticated, allow only enough data for a greeting.
        self._limit_request_bytes(request, peer_handshake.MAX_HANDSHAKE_BYTES)
        ws = web.WebSocketResponse(max_msg_size=MAX_MESSAGE_BYTES, compress=False, timeout=1.0)
        await ws.prepare(request)
        fingerprint = (
            self._tls_config.certificate_fingerprint(request.transport)
            if self._tls_config is not None
            else b""
        )
        connection = None
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT) as limit:
                self._limit_pending_handshakes()
                self._pending_handshakes[limit] = request.remote or ""
                try:
                    connection = await self._authenticate_peer(ws, request, fingerprint)
                finally:
                    self._pending_handshakes.pop(limit, None)
        except (TimeoutError, TypeError, OSError, RuntimeError, Problem) as error:
            reason = str(error) or "handshake timed out"
            if self._log_throttle.should_log((request.remote, reason)):
                log.warning("peer_refused", address=request.remote, reason=reason)
        if connection is None:
            await ws.close()
        else:
            await self._run_peer_connection(connection)
        release_websocket(ws)
        return ws

    def _limit_pending_handshakes(self) -> None:
        """Evict the oldest handshake if too many are pending, preferring one from an unknown address."""
        if len(self._pending_handshakes) < MAX_PENDING_HANDSHAKES:
            return
        known = frozenset().union(*self._resolved_addresses.values())
        oldest = next(
            (one for one, address in self._pending_handshakes.items() if address not in known), None
        )
        ended = oldest or next(iter(self._pending_handshakes))
        del self._pending_handshakes[ended]
        ended.reschedule(0.0)

    async def _authenticate_peer(
        self, ws: web.WebSocketResponse, request: web.Request, certificate_fingerprint: bytes
    ) -> PeerConnection:
        async def answer(*, detail: str, refused: str = "", proof: bytes = b"") -> None:
            message = HandshakeAnswer(
                ordinal=self.ordinal, boot=self.boot, proof=proof, refused=refused, detail=detail
            )
            await ws.send_bytes(peer_handshake.encode_handshake_message(message))

        shared_secrets = peer_handshake.read_peer_secrets(self._secret_file)
        challenge = secrets.token_bytes(peer_handshake.NONCE_BYTES)
        await ws.send_bytes(peer_handshake.encode_handshake_message(HandshakeChallenge(nonce=challenge)))
        greeting = peer_handshake.decode_handshake_message(await ws.receive_bytes(), HandshakeGreeting)
        signed = (challenge, greeting.nonce, greeting.ordinal, greeting.boot, greeting.certificate)
        if not peer_handshake.verify_proof(shared_secrets, greeting.proof, "dial", *signed):
            detail = "the replicas use different secrets (--peer-secret-file)"
            await answer(detail=detail)
            raise Problem("unauthenticated", detail)
        refused, detail = self._check_greeting(greeting, certificate_fingerprint)
        code = refused.value if refused is not None else ""
        if refused is None:
            self._limit_request_bytes(request, None)
        # Sign with the secret that the peer used, because it may know only that one during a rotation.
        secret = next(
            s for s in shared_secrets if peer_handshake.verify_proof((s,), greeting.proof, "dial", *signed)
        )
        proof = peer_handshake.compute_proof(
            secret, "answer" + code, challenge, greeting.nonce, self.ordinal, self.boot
        )
        await answer(proof=proof, refused=code, detail=detail)
        if refused is not None:
            raise Problem("conflict", detail)
        return self._register_peer_connection(ws, greeting.ordinal, greeting.boot, request.remote or "")

    def _check_greeting(
        self, greeting: HandshakeGreeting, certificate_fingerprint: bytes
    ) -> tuple[RefusalReason | None, str]:
        if greeting.certificate != certificate_fingerprint:
            return RefusalReason.OTHER_CERTIFICATE, (
                f"replica {greeting.ordinal} received a certificate that replica {self.ordinal} did not "
                "present; the connection between them is being intercepted"
            )
        if greeting.ordinal == self.ordinal:
            return RefusalReason.WRONG_ORDINAL, f"both replicas use ordinal {self.ordinal} (--ordinal)"
        known = self._connections.get(greeting.ordinal)
        if (
            known is not None
            and known.boot != greeting.boot
            and self._replication.is_peer_heard(greeting.ordinal)
        ):
            return (
                RefusalReason.ORDINAL_TAKEN,
                f"ordinal {greeting.ordinal} is already in use by a process at {known.address} (--ordinal)",
            )
        return None, ""

    # --- both directions ---------------------------------------------------------------------------------

    def _register_peer_connection(
        self,
        ws: aiohttp.ClientWebSocketResponse | web.WebSocketResponse,
        ordinal: int,
        boot: str,
        address: str,
    ) -> PeerConnection:
        former = self._connections.pop(ordinal, None)
        if former is not None:
            former.end_peer_connection("replaced by a newer connection")
            self._replication.on_peer_disconnected(ordinal, process_died=False)
        connection = PeerConnection(
            ws,
            ordinal=ordinal,
            boot=boot,
            address=address,
            max_unsent_bytes=self._max_unsent_bytes,
            now=self._clock(),
        )
        self._connections[ordinal] = connection
        self._logged_failures.pop(ordinal, None)
        log.info("peer_connected", peer=ordinal, boot=boot, address=address)
        return connection

    async def _run_peer_connection(self, connection: PeerConnection) -> None:
        def received(data: bytes) -> None:
            connection.last_received_at = self._clock()
            self._replication.on_peer_message(connection.ordinal, data)

        if self._connections.get(connection.ordinal) is not connection:
            return
        self._replication.on_peer_connected(connection.ordinal)
        try:
            await connection.exchange_messages(received)
        finally:
            if self._connections.get(connection.ordinal) is connection:
                del self._connections[connection.ordinal]
                self._replication.on_peer_disconnected(
                    connection.ordinal, process_died=connection.closed_abruptly
                )
            log.info(
                "peer_disconnected",
                peer=connection.ordinal,
                boot=connection.boot,
                reason=connection.end_reason,
            )
