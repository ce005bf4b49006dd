"""The gRPC server for Nacos clients, which expect to find it on the HTTP port plus 1000.

A client opens one HTTP/2 connection and one bidirectional stream. The stream starts with a
``ConnectionSetupRequest``, carries pushes, and stays open for the lifetime of the client. Requests are unary
calls, which the server associates with the stream on the same connection.

Failed requests are reported in Nacos response messages. A gRPC error status is used only when the server
terminates a stream or turns away a second client on a connection.

Health checks and acknowledgments carry no token, so an idle client never presents its renewed one. When the
last token that it presented expires, the server terminates the stream but keeps the client's instances. The
client then reconnects, and repeats its registrations and subscriptions with its current token.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from itertools import product
from typing import TYPE_CHECKING, Any, Final

import msgspec
import structlog

from rollbook.errors import Problem, over_limit
from rollbook_common.grpc.status import GrpcStatus
from rollbook_common.nacos import messages
from rollbook_common.nacos.messages import ErrorCode
from rollbook_common.nacos.payload import PROTO_MODULE, InvalidPayload, Payload, decode_payload
from rollbook_common.program.pacing import paced, run_paced
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.api.json_size import MAX_JSON_VALUES, MAX_UNCHECKED_BYTES
from rollbook_registry.api.nacos import lenient_json
from rollbook_registry.api.nacos.audit_events import audit_grpc_request, track_grpc_request
from rollbook_registry.api.nacos.config_parameters import make_config_client
from rollbook_registry.api.nacos.context import ConnectedClient
from rollbook_registry.api.nacos.grpc.client_state import GrpcPeer, NacosConnection
from rollbook_registry.api.nacos.grpc.config_handlers import ConfigRequestHandlers
from rollbook_registry.api.nacos.grpc.errors import make_error_response
from rollbook_registry.api.nacos.grpc.instance_handlers import NamingRequestHandlers
from rollbook_registry.api.nacos.grpc.shared_connections import (
    is_other_host,
    make_shared_connection_error,
    needs_own_connection,
)
from rollbook_registry.api.nacos.relayed_pods import get_relayed_pod
from rollbook_registry.auth.audit import note_effect
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT, CURRENT_IDENTITY, ClientIdentity, Role
from rollbook_registry.auth.core.role_records import WRITE
from rollbook_registry.auth.revocation import AccessEnd
from rollbook_registry.configs.config_center import make_configs_disabled_error
from rollbook_registry.runtime.metrics import StaticCounter
from rollbook_registry.transport.grpc.methods import GrpcMethods
from rollbook_registry.transport.grpc.port import GrpcPort

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping

    from rollbook_common.grpc.framing import GrpcCall
    from rollbook_registry.api.nacos.context import NacosContext, NacosSubscription
    from rollbook_registry.auth.revocation import CredentialWatch, Revocations
    from rollbook_registry.configs.core.listener import ConfigListener
    from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber
    from rollbook_registry.transport.connection_monitor import ConnectionMonitor
    from rollbook_registry.transport.grpc.connection import GrpcServerConnection
    from rollbook_registry.transport.tls import ServerCertificateFiles

log = structlog.get_logger("rollbook.nacos")

SETUP_TIMEOUT: Final = 5.0
"""Seconds to wait for the first message on a new stream."""

SETUP_REQUEST_WAIT: Final = 1.0
"""Seconds that a unary call waits for the connection setup to finish, since the two can race."""

MAX_QUEUED_MESSAGES: Final = 100
"""Maximum number of unsent messages on a secondary stream."""

MAX_UNREAD_PUSH_BYTES: Final = 16 * 1024 * 1024
"""Limit on queued fuzzy watch pushes. It allows for the longest names of 20,000 configurations."""

_QUEUED_MESSAGE_OVERHEAD: Final = 256
_QUEUE_CHECK_BYTES: Final = 256 * 1024

DRAIN_TIMEOUT: Final = 8.0
"""Seconds that a stopping replica waits for Java clients, whose connection attempts can take 6 seconds."""

RECONNECT_TIME: Final = 2.0
"""Seconds that drains allow for a client to connect again after `NacosGrpcServer.shed_connections`."""

SILENCE_CHECK_INTERVAL: Final = 1.0

STALL_THRESHOLD: Final = 3.0
"""A gap of this many seconds between silence checks indicates that this process has stalled.

Clients that disconnect within the same number of seconds after a stall are assumed to have timed out rather
than shut down.
"""

SERVER_ABILITIES: Final = {"supportPersistentInstanceByGrpc": True}
WATCH_ABILITIES: Final = SERVER_ABILITIES | {"fuzzyWatch": True}
"""Advertised to all clients, except to configuration clients if configurations are disabled."""

CONFIG_TAG_LABEL: Final = "app_Vipserver-Tag"
"""The connection label that contains the client's tag for gray releases."""

OTHER_REQUEST_TYPE: Final = "other"

REQUEST_RESULTS: Final = ("ok", "refused", "failed")

MAX_STREAM_MESSAGE_BYTES: Final = 256 * 1024
"""Size limit for setup requests and acknowledgments, which need no login and are usually below 1 KiB."""

MAX_CLIENT_NAME_LENGTH: Final = 256
"""Longer application names and versions are truncated, because they are repeated in lists of clients."""

MAX_BATCH_VALUES: Final = 500_000
"""Limit on the JSON values in a batch. It allows for 20,000 instances with ten metadata pairs each."""

_BATCH_REQUESTS: Final = (
    messages.BatchInstanceRequest,
    messages.ConfigBatchListenRequest,
    messages.ConfigFuzzyWatchRequest,
    messages.NamingFuzzyWatchRequest,
)

_SHOWN_TYPE_LENGTH: Final = 80


class NacosStream:
    """A client's bidirectional stream.

    By default, gRPC shares one HTTP/2 connection among all clients in a process, and Nacos treats them as a
    single client. The first stream on a connection is the primary stream and owns the client's state. Any
    later streams are secondary and receive copies of its messages. A stream from another process is
    rejected (see `shared_connections`).

    A client that is moved must receive either a ``ConnectResetRequest`` or the end of its stream, never both.
    The Java SDK queues a reconnection for each, and the second one closes the connection on which it has just
    registered. That looks like a shutdown, so its instances would be removed.

    Attributes:
        transport: The underlying HTTP/2 connection.
        ip: The address of the client that opened the stream.
        connection: The client's state, or ``None`` before setup and after the stream has ended.
        reset_requested: Whether the server has asked the client to reconnect. If so, the client's instances
            stay registered when it disconnects.
        identity: The identity of the most recent request.
        watches: The latest credentials of each user. Clients that share a connection can use different users.
    """

    transport_name = "grpc"
    resubscribe_time = 4.0
    """Seconds to allow for restoring the subscriptions, which the Java SDK does on a 3-second timer."""

    def __init__(self, server: NacosGrpcServer, transport: GrpcServerConnection, call: GrpcCall) -> None:
        self._server = server
        self._call = call
        self.ip = call.client_ip
        self.transport = transport
        self.setup_timer: asyncio.TimerHandle | None = None
        self.connection: NacosConnection | None = None
        self.reset_requested = False
        self.is_secondary = False
        self.secondary_streams: list[NacosStream] = []
        self.identity: ClientIdentity | None = None
        self.watches: dict[tuple[Role, str, tuple[str, ...]], CredentialWatch | None] = {}
        self._unchecked_bytes = 0
        self._checks_since_reset = 0

    @property
    def is_writing(self) -> bool:
        return self._call.is_blocked

    async def wait_until_writable(self) -> None:
        await self.transport.wait_until_writable()

    def send_payload(self, data: bytes) -> None:
        for stream in (self, *self.secondary_streams):
            stream.queue_payload(data)

    def send_unacknowledged(self, data: bytes) -> None:
        """Send a push that does not wait for acknowledgments, and end the stream if too many pile up.

        The client then reconnects and receives whatever it has missed.
        """
        self.send_payload(data)
        self._unchecked_bytes += len(data) + _QUEUED_MESSAGE_OVERHEAD
        if self._unchecked_bytes >= _QUEUE_CHECK_BYTES:
            self._unchecked_bytes = 0
            unsent = self._call.unsent
            if sum(map(len, unsent)) + len(unsent) * _QUEUED_MESSAGE_OVERHEAD > MAX_UNREAD_PUSH_BYTES:
                self.terminate_stream(
                    "the client is not reading its messages, and its unread fuzzy watch pushes exceed the "
                    f"limit of {MAX_UNREAD_PUSH_BYTES} bytes"
                )

    def queue_payload(self, data: bytes) -> None:
        if self.is_secondary and self._call.unsent_messages >= MAX_QUEUED_MESSAGES:
            # On the primary stream, pushes either wait for acknowledgments or have their own limit.
            self.terminate_stream(
                f"the client is not reading its messages, and has reached the limit of {MAX_QUEUED_MESSAGES} "
                "unread messages"
            )
            return
        self._call.send_message(data)
        if self._call.is_blocked and self.connection is not None and not self.is_secondary:
            self.connection.mark_blocked()

    def send_server_request(self, message: msgspec.Struct) -> None:
        self.send_payload(messages.encode_message(message))

    def terminate_stream(self, reason: str, *, drop_unsent: bool = True) -> None:
        """End the stream with an error status, so that the client sees a broken connection.

        A normal close is not enough for nacos-sdk-python. It ignores the close, and its health check on the
        same channel mistakes the "unregistered" error for success.
        """
        self._call.finish_call(GrpcStatus.UNAVAILABLE, reason, drop_unsent=drop_unsent)
        # Defer the cleanup, because this method can be called while the subscriptions are sending pushes.
        asyncio.get_running_loop().call_soon(self.handle_end, reason)

    @property
    def lasting_name(self) -> Hashable:
        return self.connection and self.connection.lasting_name

    @property
    def is_movable(self) -> bool:
        """Whether the client is known to restore its state promptly after a move.

        The Python SDK takes up to 30 seconds. The Go SDK before 2.3.0 takes up to five minutes to restore its
        configuration listeners, and it reports the same version as later releases.
        """
        if self.connection is None or self.reset_requested or self.secondary_streams:
            return False
        agent = self.connection.peer.user_agent
        if agent.startswith(messages.GO_USER_AGENT):
            return not self.connection.config_listener.configs
        return self.connection.peer.is_java

    def list_subscribers(self) -> list[Subscriber]:
        return self.connection.list_subscribers() if self.connection is not None else []

    def list_config_listeners(self) -> list[ConfigListener]:
        return [self.connection.config_listener] if self.connection is not None else []

    def ask_to_move(self) -> None:
        """Make the client reconnect while this replica continues to serve. Its instances are kept.

        Only the Java SDK acts on a request to reconnect. It uses this connection until the new one is ready,
        so there is no deadline.
        """
        if self.connection is None or self.reset_requested:
            return
        if self.connection.peer.is_java:
            self.reset_requested = True
            request_id = self._server.next_request_id()
            self.send_server_request(
                messages.ConnectReset(request_id=request_id, connection_id=self.connection.id)
            )
        else:
            self.force_to_move("the client was asked to reconnect")

    def force_to_move(self, reason: str) -> None:
        """Terminate the stream, and keep the client's instances while it reconnects."""
        if self.connection is None:
            return
        self.reset_requested = True
        needs_prompt = self.connection.peer.user_agent.startswith(messages.GO_USER_AGENT)
        if needs_prompt:
            self.connection.config_listener.prompt_to_listen_again()
        self.terminate_stream(reason, drop_unsent=not needs_prompt)

    def note_health_check(self) -> None:
        """Disconnect a client that has ignored the request to reconnect.

        The Java SDK sends no health checks while it is reconnecting, but one may already be in flight when
        the request is sent. Only a second health check shows that the request was ignored.
        """
        if self.reset_requested:
            self._checks_since_reset += 1
            if self._checks_since_reset > 1:
                self.force_to_move("the client ignored the request to reconnect")

    def refuse_setup(self) -> None:
        self._call.finish_call(GrpcStatus.OK)
        self.handle_end("")

    # --- stream events ---------------------------------------------------------------------------------

    def handle_message(self, data: bytes) -> None:
        try:
            if self.setup_timer is not None:
                self._server.accept_stream(self, data)
            elif self.connection is not None:
                self._server.record_activity(self.connection)
                self._handle_response(data, self.connection)
        except Exception:
            log.exception("stream_failed", peer=self.ip)
            self.terminate_stream("internal error; see the registry log for details")

    @staticmethod
    def _handle_response(data: bytes, connection: NacosConnection) -> None:
        try:
            message = _decode_stream_message(data)
            # The Go and Python clients also use NotifySubscriberResponse for configuration pushes.
            if message.type in {"NotifySubscriberResponse", "ConfigChangeNotifyResponse"}:
                connection.handle_push_response(
                    _decode_request_body(message, messages.ClientResponse).request_id or ""
                )
        except (InvalidPayload, Problem) as error:
            log.debug("nacos_response_ignored", connection=connection.id, reason=str(error))

    def handle_unblocked(self) -> None:
        if self.connection is not None and not self.is_secondary:
            self.connection.mark_writable()

    def handle_end(self, reason: str) -> None:
        self._call.handler = None
        self._server.remove_stream(self, reason)


class NacosGrpcServer:
    """Accepts client connections, dispatches their requests, and detects unresponsive clients.

    Args:
        identify: Authenticates a request from its headers and the client's address.
    """

    def __init__(
        self,
        context: NacosContext,
        monitor: ConnectionMonitor,
        count_refusal: Callable[[str], object],
        *,
        identify: Callable[[Mapping[str, str], str], ClientIdentity | Awaitable[ClientIdentity]],
        revocations: Revocations,
    ) -> None:
        self._context = context
        self._count_refusal = count_refusal
        self._record_rejection = context.metrics.rejections.record_rejection
        self._identify = identify
        self._revocations = revocations
        self._access = context.service_access
        self._clock = time.monotonic
        self._setup_timeout = SETUP_TIMEOUT
        self._request_handlers = NamingRequestHandlers(context).handlers
        if context.configs.enabled:
            settings = context.settings
            self._request_handlers |= ConfigRequestHandlers(
                context.configs,
                max_subscriptions=settings.max_subscriptions,
                max_patterns=settings.max_patterns,
            ).handlers
        self._request_counter = StaticCounter(
            "rollbook_nacos_requests",
            "Number of requests from Nacos gRPC clients, by type and result",
            ("type", "result"),
            product((*self._request_handlers, OTHER_REQUEST_TYPE), REQUEST_RESULTS),
        )
        context.metrics.registry.register(self._request_counter)
        self._last_check_at = self._clock()
        self._stall_ended_at = self._last_check_at - STALL_THRESHOLD
        self._port = GrpcPort(
            GrpcMethods(
                unary={"/Request/request": self._handle_unary_call},
                streaming={"/BiRequestStream/requestBiStream": self._start_stream},
            ),
            monitor,
            context.settings,
            count_refusal,
            modules=(PROTO_MODULE,),
        )
        self._streams: dict[GrpcServerConnection, NacosStream] = {}
        self._pending_setups: dict[GrpcServerConnection, asyncio.Future[None]] = {}
        self._secondary_count = 0
        self.arrivals = 0
        self._detections_sent_at: dict[GrpcServerConnection, float] = {}
        self._started_at_ms = int(time.time() * 1000)
        self._last_request_id = 0
        self._stopping = False
        self._all_disconnected = asyncio.Event()
        context.subscription_sources.append(self.iter_subscriptions)
        context.client_sources.append(self.iter_connected_clients)
        context.shed_connections = self.shed_connections

    def __iter__(self) -> Iterator[NacosConnection]:
        for stream in self._streams.values():
            if stream.connection is not None:
                yield stream.connection

    def __len__(self) -> int:
        return len(self._streams)

    def list_streams(self) -> list[NacosStream]:
        return list(self._streams.values())

    def iter_subscriptions(self) -> Iterator[NacosSubscription]:
        for connection in self:
            yield from connection.iter_subscriptions()

    def iter_connected_clients(self) -> Iterator[ConnectedClient]:
        now, wall = self._clock(), time.time()
        for connection in self:
            peer = connection.peer
            yield ConnectedClient(
                id=connection.id,
                lease_id=connection.lease_id,
                ip=peer.ip,
                port=peer.port,
                app=peer.app,
                version=peer.user_agent,
                last_active_at=wall - (now - connection.last_active_at),
                iter_subscriptions=connection.iter_subscriptions,
            )

    # --- starting and stopping -------------------------------------------------------------------------

    async def open_grpc_port(
        self, host: str, port: int, certificates: ServerCertificateFiles | None = None
    ) -> int:
        """Start listening, and return the bound port.

        Raises:
            OSError: If the port is in use or the address is not available.
        """
        return await self._port.open_grpc_port(host, port, certificates)

    async def load_connection_factory(self) -> Callable[[], GrpcServerConnection]:
        return await self._port.load_connection_factory()

    async def drain_connections(self, *, has_other_replicas: bool = False) -> None:
        """Send all clients elsewhere, and accept no new ones. Their instances are kept.

        If there is another replica to move to, Java clients are asked to reconnect before their streams are
        terminated, because their calls would fail while they have no connection.
        """
        self._stopping = True
        if has_other_replicas and self._streams:
            self._all_disconnected.clear()
            self.reset_connections()
            await wait_for_event(self._all_disconnected, DRAIN_TIMEOUT)
        self.turn_clients_away("the registry is stopping")

    def turn_clients_away(self, reason: str) -> None:
        """Terminate every stream without asking first (see `NacosStream`), and keep the instances."""
        for stream in self.list_streams():
            stream.force_to_move(reason)
            stream.handle_end(reason)  # A stopping replica must detach the leases before it leaves.

    def reset_connections(self) -> None:
        """Ask all clients to reconnect, which may move them to another replica."""
        for stream in self._streams.values():
            stream.ask_to_move()

    async def shed_connections(self, keep: int) -> None:
        """Ask all but ``keep`` clients to reconnect, and hold up drains while they do."""
        staying = [stream for stream in self._streams.values() if not stream.reset_requested]
        stack = contextlib.ExitStack()
        hold = stack.enter_context(self._context.registry.subscriptions.hold_barriers())
        try:
            async for stream in paced(staying[keep:]):
                hold.add_subscribers(stream.list_subscribers())
                stream.ask_to_move()
                note_effect()
        finally:
            asyncio.get_running_loop().call_later(RECONNECT_TIME + NacosStream.resubscribe_time, stack.close)

    async def close(self) -> None:
        await self.drain_connections()
        await self._port.close()

    def next_request_id(self) -> str:
        self._last_request_id += 1
        return str(self._last_request_id)

    # --- silent clients --------------------------------------------------------------------------------

    async def monitor_silent_clients(self) -> None:
        while True:
            await asyncio.sleep(SILENCE_CHECK_INTERVAL)
            try:
                self.check_silent_clients()
            except Exception:
                log.exception("silence_check_failed")

    def check_silent_clients(self) -> None:
        """Probe idle clients, and terminate the stream of any client that does not respond in time."""
        now = self._clock()
        if now - self._last_check_at >= STALL_THRESHOLD:
            self._stall_ended_at = now
        self._last_check_at = now
        settings = self._context.settings
        silent_since = now - settings.nacos_detect_after
        previous, self._detections_sent_at = self._detections_sent_at, {}
        for transport, stream in list(self._streams.items()):
            connection = stream.connection
            if connection is None:
                continue
            connection.config_listener.expire_pushes(now)
            connection.config_listener.repeat_pushes(now)
            if connection.last_active_at > silent_since:
                continue
            sent_at = previous.get(transport)
            if sent_at is None or sent_at < connection.last_active_at:
                self._detections_sent_at[transport] = now
                stream.send_server_request(messages.ClientDetection(request_id=self.next_request_id()))
            elif now - sent_at < settings.nacos_detect_timeout:
                self._detections_sent_at[transport] = sent_at
            else:
                stream.terminate_stream("the client stopped responding")

    # --- unary calls -----------------------------------------------------------------------------------

    async def _handle_unary_call(self, transport: GrpcServerConnection, call: GrpcCall, data: bytes) -> bytes:
        if self._context.availability.store_reason is not None:
            reason = f"this registry {self._context.availability.description}"
            rejection = self._reject_request("not_ready", ErrorCode.INVALID_SERVER_STATUS, reason)
            return messages.encode_message(rejection)
        return messages.encode_message(await self._process_request(data, transport, call.client_ip))

    async def _process_request(
        self, data: bytes, transport: GrpcServerConnection, ip: str
    ) -> messages.NacosResponse:
        try:
            request = decode_payload(data)
        except InvalidPayload as error:
            return self._reject_request("bad_frame", ErrorCode.UNPARSABLE, str(error))
        if request.type == "ServerCheckRequest":
            return await self._handle_server_check(transport, ip, request.client_ip)
        stream = await self._find_client_stream(transport)
        if stream is None or stream.connection is None:
            return self._reject_request("not_set_up", ErrorCode.UNREGISTERED, "Connection is unregistered.")
        if is_other_host(stream.connection.peer, ip, request.client_ip):
            problem = self._reject_second_client(transport, request.client_ip)
            return make_error_response(problem, None)
        stream.connection.record_activity(self._clock())
        if request.type == "HealthCheckRequest":
            stream.note_health_check()
            return messages.HealthCheckResponse()
        return await self._dispatch_request(request, stream, stream.connection)

    async def _handle_server_check(
        self, transport: GrpcServerConnection, ip: str, client_ip: str
    ) -> messages.NacosResponse:
        """Respond to a client's first request, or reject it if another client is using the connection.

        Clients on the same host must be rejected here, because their later requests are indistinguishable.
        The error is a gRPC status, because the Go client ignores most error responses to this request.
        """
        now = self._clock()
        if not transport.reserved_until:
            transport.reserved_until = now + SETUP_REQUEST_WAIT
        elif now < transport.reserved_until and not (
            transport in self._streams or transport.is_from_grpc_core
        ):
            # Two clients are connecting at once, so let the first one finish its setup.
            await asyncio.sleep(transport.reserved_until - now)
        if self._stopping:
            return self._reject_request(
                "not_ready", ErrorCode.INVALID_SERVER_STATUS, "the registry is stopping"
            )
        first = self._streams.get(transport)
        if first is not None and first.connection is not None:
            peer = first.connection.peer
            if is_other_host(peer, ip, client_ip) or needs_own_connection(peer, transport):
                raise self._reject_second_client(transport, client_ip)
        return messages.ServerCheckResponse(connection_id=self._connection_id(transport))

    def _reject_second_client(self, transport: GrpcServerConnection, client_ip: str) -> Problem:
        problem = make_shared_connection_error()
        self._count_refusal(problem.code)
        self._record_rejection(problem, client_ip or "unknown address", f"through {transport.peer}")
        return problem

    async def _find_client_stream(self, transport: GrpcServerConnection) -> NacosStream | None:
        pending = self._pending_setups.get(transport)
        if pending is not None:
            # Wait for the setup to finish. A premature "unregistered" error would cause a reconnect.
            await asyncio.wait((pending,), timeout=SETUP_REQUEST_WAIT)
        return self._streams.get(transport)

    async def _dispatch_request(
        self, request: Payload, stream: NacosStream, connection: NacosConnection
    ) -> messages.NacosResponse:
        found = self._request_handlers.get(request.type)
        if found is None:
            return self._reject_unknown_request(request.type, connection.peer)
        request_type, handler = found
        request_id, body, identity, ip = None, None, ANONYMOUS_CLIENT, connection.peer.ip
        pod, tracked = connection.peer.pod, track_grpc_request(request.type)
        try:
            if len(request.body) <= MAX_UNCHECKED_BYTES:
                # Decode a small request first, so that a login error can include the request ID.
                body = _decode_request_body(request, request_type)
                request_id = body.request_id
            known = pod.identity if pod and pod.identity else self._identify(request.headers, ip)
            identity = known if isinstance(known, ClientIdentity) else await known
            if body is None:
                body = await _decode_large_body(request, request_type)
                request_id = body.request_id
            if connection.is_closed:
                return self._reject_request(
                    "not_set_up", ErrorCode.UNREGISTERED, "Connection is unregistered."
                )
            if identity is not stream.identity:
                self._watch_credentials(stream, identity)
            is_anonymous = identity.role is Role.NACOS_ANONYMOUS
            CURRENT_IDENTITY.set(identity._replace(name=connection.peer.ip) if is_anonymous else identity)
            with tracked or contextlib.nullcontext():
                response = await handler(connection, identity, body)
        except Problem as problem:
            audit_grpc_request(
                request.type, body, tracked, identity=identity, address=ip, status=problem.status
            )
            self._request_counter.counts[request.type, "refused"] += 1
            self._count_refusal(problem.code)
            agent = connection.peer.user_agent
            self._record_peer_rejection(problem, connection.peer)
            rejection = make_error_response(problem, request_id, request.type, agent)
            if agent.startswith(messages.BRIDGE_USER_AGENT):
                rejection.problem = problem.details()
            return rejection
        except Exception:
            audit_grpc_request(request.type, body, tracked, identity=identity, address=ip, status=500)
            self._request_counter.counts[request.type, "failed"] += 1
            log.exception("nacos_request_failed", type=request.type)
            return self._reject_request(
                "internal", ErrorCode.FAILED, "internal error; see the registry log for details"
            )
        audit_grpc_request(request.type, body, tracked, identity=identity, address=ip)
        self._request_counter.counts[request.type, "ok"] += 1
        response.request_id = request_id or msgspec.UNSET
        return response

    def _reject_unknown_request(self, request_type: str, peer: GrpcPeer) -> messages.ErrorResponse:
        if request_type.startswith("Lock") or "Mcp" in request_type:
            text = "distributed locks and the MCP registry are not supported by Rollbook"
            return self._reject_request("no_handler", ErrorCode.NO_HANDLER, text)
        self._request_counter.counts[OTHER_REQUEST_TYPE, "refused"] += 1
        text = "RequestHandler Not Found"
        if request_type.startswith("Config") and not self._context.configs.enabled:
            disabled = make_configs_disabled_error()
            self._record_peer_rejection(disabled, peer)
            text = disabled.detail
        return self._reject_request("no_handler", ErrorCode.NO_HANDLER, text)

    def _record_peer_rejection(self, problem: Problem, peer: GrpcPeer) -> None:
        self._record_rejection(problem, peer.ip, peer.user_agent)
        if peer.pod is not None:
            peer.pod.note_error(problem)

    def _watch_credentials(self, stream: NacosStream, identity: ClientIdentity) -> None:
        stream.identity = identity
        # A new token replaces an older one only if both carry the same permissions.
        user = identity.role, identity.name, identity.provider_roles
        self._revocations.cancel(stream.watches.get(user))
        stream.watches[user] = self._revocations.watch(
            identity,
            lambda reason: self._end_access(stream, reason),
            apply_roles=(lambda: self._apply_roles(stream)) if self._access.is_enforced else None,
        )

    def _end_access(self, stream: NacosStream, reason: AccessEnd) -> None:
        stream.terminate_stream(reason.value)
        # A client that can still log in needs time to register again. The Python client takes up to 30 s.
        stream.reset_requested = reason is not AccessEnd.REVOKED
        if reason is not AccessEnd.EXPIRED and stream.connection is not None:
            log.info("nacos_access_revoked", connection=stream.connection.id, reason=reason.value)
            self._apply_roles(stream)

    def _apply_roles(self, stream: NacosStream) -> None:
        if stream.connection is not None and self._access.is_enforced:
            users = [watch.identity for watch in stream.watches.values() if watch is not None]
            stream.connection.restrict_services(
                lambda key: any(self._access.can_access(user, key, WRITE) for user in users)
            )

    def _reject_request(self, problem_code: str, code: ErrorCode, text: str) -> messages.ErrorResponse:
        self._count_refusal(problem_code)
        return messages.ErrorResponse(
            result_code=messages.RESULT_FAILED, error_code=code, message=text, success=False
        )

    def _connection_id(self, transport: GrpcServerConnection) -> str:
        return f"{self._started_at_ms}_{transport.peer}_{transport.peer_port}"

    # --- streams ---------------------------------------------------------------------------------------

    def _start_stream(self, transport: GrpcServerConnection, call: GrpcCall) -> NacosStream:
        stream = NacosStream(self, transport, call)
        loop = asyncio.get_running_loop()
        stream.setup_timer = loop.call_later(self._setup_timeout, stream.refuse_setup)
        self._pending_setups.setdefault(transport, loop.create_future())
        return stream

    def _end_setup(self, stream: NacosStream) -> None:
        """Cancel the setup timeout and wake any requests that are waiting for the setup."""
        if stream.setup_timer is None:
            return
        stream.setup_timer.cancel()
        stream.setup_timer = None
        pending = self._pending_setups.pop(stream.transport, None)
        if pending is not None:
            pending.set_result(None)

    def accept_stream(self, stream: NacosStream, data: bytes) -> None:
        """Set up a stream from its first message, or close the stream if the setup is rejected."""
        self._end_setup(stream)
        try:
            if not self._set_up_connection(stream, data):
                stream.refuse_setup()
        except Problem as problem:
            stream.terminate_stream(problem.detail)

    def record_activity(self, connection: NacosConnection) -> None:
        connection.record_activity(self._clock())

    def _set_up_connection(self, stream: NacosStream, data: bytes) -> bool:
        if self._stopping or self._context.availability.store_reason is not None:
            return False
        transport = stream.transport
        found = self._decode_connection_setup(stream.ip, data)
        if found is None:
            return False
        setup, client_ip = found
        peer = _read_grpc_peer(stream, setup, client_ip)
        limit = self._context.settings.max_nacos_connections
        if len(self._streams) + self._secondary_count >= limit:
            self._count_refusal("registry_full")
            log.warning("nacos_connections_full", connections=limit, setting="--max-nacos-connections")
            detail = f"the registry has reached its limit of {limit} gRPC clients"
            problem = over_limit(detail, "--max-nacos-connections", limit, code="registry_full")
            self._record_peer_rejection(problem, peer)
            return False
        first = self._streams.get(transport)
        if first is not None and first.connection is not None:
            owner = first.connection.peer
            if (
                is_other_host(owner, stream.ip, client_ip)
                or peer.user_agent != owner.user_agent
                or needs_own_connection(owner, transport)
            ):
                raise self._reject_second_client(transport, client_ip)
            stream.is_secondary, stream.connection = True, first.connection
            first.secondary_streams.append(stream)
            self._secondary_count += 1
        else:
            self._streams[transport] = stream
            self.arrivals += 1
            stream.connection = NacosConnection(
                self._context,
                id_=self._connection_id(transport),
                peer=peer,
                stream=stream,
                clock=self._clock,
            )
        if setup.ability_table is not None:
            module = (setup.labels or {}).get("module")
            is_served = module != "config" or self._context.configs.enabled
            abilities = WATCH_ABILITIES if is_served else SERVER_ABILITIES
            stream.send_server_request(messages.SetupAck(ability_table=abilities))
        log.debug("nacos_connected", peer=stream.ip, agent=setup.client_version, joined=stream.is_secondary)
        return True

    @staticmethod
    def _decode_connection_setup(peer: str, data: bytes) -> tuple[messages.ConnectionSetup, str] | None:
        """Return the setup request and the client's self-reported address, or ``None`` if it is invalid."""
        try:
            request = _decode_stream_message(data)
            setup: messages.ConnectionSetup = _decode_request_body(request, messages.ConnectionSetup)
        except (InvalidPayload, Problem) as error:
            log.info("nacos_setup_invalid", peer=peer, reason=str(error))
            return None
        if request.type != "ConnectionSetupRequest":
            log.info("nacos_setup_missing", peer=peer, got=request.type[:_SHOWN_TYPE_LENGTH])
            return None
        return setup, request.client_ip

    def _recently_stalled(self) -> bool:
        now = self._clock()
        return now - self._last_check_at >= STALL_THRESHOLD or now - self._stall_ended_at < STALL_THRESHOLD

    def _detection_unanswered(self, stream: NacosStream, connection: NacosConnection) -> bool:
        """Return whether a probe is pending, which suggests a network failure rather than a shutdown."""
        return self._detections_sent_at.get(stream.transport, -1.0) >= connection.last_active_at

    def remove_stream(self, stream: NacosStream, reason: str) -> None:
        self._end_setup(stream)
        connection, stream.connection = stream.connection, None
        if connection is None:
            return
        if stream.is_secondary:
            first = self._streams.get(stream.transport)
            if first is not None and stream in first.secondary_streams:
                first.secondary_streams.remove(stream)
                self._secondary_count -= 1
            return
        del self._streams[stream.transport]
        while stream.watches:
            self._revocations.cancel(stream.watches.popitem()[1])
        stream.transport.reserved_until = 0.0
        by_server = self._stopping or stream.reset_requested or self._recently_stalled()
        if stream.transport.has_lost_relay:
            reason, by_server = "the connection to the sidecar was lost", True
            if connection.peer.pod is not None and connection.lease_id is not None:
                entries = itertools.chain.from_iterable(connection.published_entries.values())
                connection.peer.pod.note_lost_connection(connection.lease_id, entries)
        if reason or by_server or self._detection_unanswered(stream, connection):
            connection.handle_connection_loss(closed_by_server=by_server)
        else:
            connection.handle_client_close(dropped=stream.transport.was_dropped)
        log.debug("nacos_disconnected", connection=connection.id, reason=reason or "closed by the client")
        secondary_streams, stream.secondary_streams = stream.secondary_streams, []
        self._secondary_count -= len(secondary_streams)
        for secondary in secondary_streams:
            secondary.terminate_stream("the client's primary stream has ended")
        if not self._streams:
            self._all_disconnected.set()


def _decode_stream_message(data: bytes) -> Payload:
    if len(data) > MAX_STREAM_MESSAGE_BYTES:
        raise InvalidPayload(f"a message on the stream must be at most {MAX_STREAM_MESSAGE_BYTES} bytes")
    return decode_payload(data)


def _decode_request_body(request: Payload, request_type: type[messages.NacosRequest]) -> Any:
    if not request.body:
        return request_type()
    try:
        return lenient_json.decode_lenient_json(request.body, request_type)
    except Problem as problem:
        raise _hide_content(problem) from None


async def _decode_large_body(request: Payload, request_type: type[messages.NacosRequest]) -> Any:
    max_values = MAX_BATCH_VALUES if request_type in _BATCH_REQUESTS else MAX_JSON_VALUES
    try:
        return await run_paced(
            lenient_json.decode_in_steps(request.body, request_type, max_values=max_values)
        )
    except Problem as problem:
        raise _hide_content(problem) from None


def _hide_content(problem: Problem) -> Problem:
    """Replace an error that quotes a configuration's content, which may contain secrets."""
    if problem.field != "content":
        return problem
    return Problem("bad_value", "invalid content: must be a string", field="content", accepted="a string")


def _read_grpc_peer(stream: NacosStream, setup: messages.ConnectionSetup, client_ip: str) -> GrpcPeer:
    ip, transport = stream.ip, stream.transport
    # Unless a trusted proxy has named the client, gray releases match the address that the client reports, as
    # in Nacos. Nothing else can tell apart the clients behind a TCP proxy, which this port usually needs.
    gray_ip = ip if ip != transport.peer else client_ip or ip
    labels = setup.labels or {}
    config_client = make_config_client(gray_ip, labels.get(CONFIG_TAG_LABEL) or "")
    app = (labels.get("AppName") or "")[:MAX_CLIENT_NAME_LENGTH]
    user_agent = (setup.client_version or "")[:MAX_CLIENT_NAME_LENGTH]
    pod = get_relayed_pod(transport)
    if pod is not None:
        app, config_client = pod.name or app, pod.identify_config_client(config_client)
    return GrpcPeer(ip, transport.peer_port, user_agent, app, config_client, client_ip, pod)
