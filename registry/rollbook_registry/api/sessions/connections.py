"""Accepts WebSocket sessions, sends their frames, and closes unresponsive sessions.

To keep sessions cheap, they have no tasks of their own. Messages are handled synchronously as they are
parsed, and a single periodic task checks the timeouts of all sessions.

A session closes when its credentials expire or are revoked. A client that has new credentials then reconnects
and keeps its lease.
"""

import asyncio
import enum
import math
import time
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import islice
from typing import Final

import structlog
from aiohttp import WSCloseCode, web

from rollbook import protocol, timeouts
from rollbook.errors import Problem, bad_value, over_limit
from rollbook.model.identifiers import ServiceKey, check_namespace
from rollbook.model.limits import MAX_FRAME_BYTES
from rollbook_common.api.installation import SidecarCounts
from rollbook_common.api.split_callers import FULL_SUPPORT, NO_SUPPORT, UNKNOWN_SUPPORT, ZERO_ONLY
from rollbook_common.program.pacing import run_slice
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP, Steps
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import ParameterValues, ResponseSpec, RouteAccess, route
from rollbook_registry.api.sessions.config_read_queue import ConfigRequestQueue
from rollbook_registry.api.sessions.core.client_description import (
    UNDESCRIBED,
    ClientDescription,
    count_sidecars,
    read_description,
)
from rollbook_registry.api.sessions.core.config_subscriptions import ConfigServices
from rollbook_registry.api.sessions.core.message_handlers import RegistrySession
from rollbook_registry.api.sessions.core.transport import SessionTransport
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.auth.revocation import AccessEnd, CredentialWatch, Revocations
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.listener import ClientProcess, ConfigListener
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber
from rollbook_registry.incidents.core.pod_health import PodHealthTable
from rollbook_registry.naming.containers.timer_wheel import TimerWheel
from rollbook_registry.naming.model.events import PodsEnded
from rollbook_registry.transport.core.unsent_responses import LARGE_RESPONSE_BYTES
from rollbook_registry.transport.http_connection import RegistryHttpConnection, get_connection
from rollbook_registry.transport.websocket import (
    BINARY_OPCODE,
    TEXT_OPCODE,
    ServerWebSocket,
    encode_websocket_frame,
    upgrade_to_websocket,
)

log = structlog.get_logger("rollbook.session")

MAX_UNSENT_RESPONSES: Final = 1000
"""Once this many responses are queued for a client, the registry stops reading its messages."""
MAX_UNSENT_BYTES_PER_SESSION: Final = 4 * 1024 * 1024
"""A session is closed if its queued responses exceed this size."""
GOODBYE_TIMEOUT: Final = 1.0
REDIRECT_DURATION: Final = 3.0
"""Seconds to reject new sessions after a redirect, because a Kubernetes Service may route clients back here.
"""
MIN_AGE_TO_MOVE: Final = timeouts.MAX_BACKOFF + 1
"""The SDK reconnects without a noticeable delay only if its connection has lasted this many seconds."""


class SessionCloseCode(enum.IntEnum):
    TOKEN_EXPIRED = 4001
    IDLE = 4002
    NOT_ACKNOWLEDGING = 4003
    NOT_READING = 4004
    ACCESS_REVOKED = 4005


class SessionEncoding:
    def __init__(self, subprotocol: str) -> None:
        self.subprotocol = subprotocol
        codec = self.codec = protocol.FrameCodec(subprotocol)
        opcode = BINARY_OPCODE if codec.is_binary else TEXT_OPCODE

        def encode_frame(frame: protocol.RegistryFrame) -> bytes:
            return encode_websocket_frame(opcode, codec.encode_frame(frame))

        self.encode_frame = encode_frame


SESSION_ENCODINGS: Final = {
    subprotocol: SessionEncoding(subprotocol) for subprotocol in protocol.SUBPROTOCOLS
}


class SessionServer:
    """Owns the open sessions of one replica, from admission to shutdown.

    Each connection is registered for revocation and for the idle check when it opens, and removed from both
    when it closes. Timers are not moved when a message arrives, which keeps heartbeats cheap. Instead, a
    timer that fires is set again from the time of the last message.

    The server also schedules pushes, so that the subscriptions need no access to the event loop.
    """

    def __init__(
        self,
        context: ApiContext,
        revocations: Revocations,
        configs: ConfigCenter | None = None,
        pod_health: PodHealthTable | None = None,
    ) -> None:
        self._context = context
        self._revocations = revocations
        registry = self._registry = context.registry
        self._access = context.service_access if context.service_access.is_enforced else None
        self._config_requests: ConfigRequestQueue | None = None
        self._config_services: ConfigServices | None = None
        if configs is not None and pod_health is not None:
            self._config_requests = ConfigRequestQueue(configs)
            self._config_services = ConfigServices(configs, self._config_requests, pod_health)
        self._connections: dict[SessionConnection, CredentialWatch | None] = {}
        self.arrivals = 0
        self._stop_reason = ""
        self._redirected_at = -REDIRECT_DURATION
        self._check_interval = min(1.0, context.settings.ack_timeout / 4, context.settings.idle_timeout / 4)
        self._timers: TimerWheel[SessionConnection] = TimerWheel(time.monotonic(), tick=self._check_interval)
        self._overdue_acks: dict[tuple[Subscriber, ServiceKey], float] = {}
        registry.listeners[PodsEnded].append(self._announce_ended_pods)
        registry.initial_sync.completion_listeners.append(self.announce_initial_sync)
        registry.subscriptions.on_pending = self._schedule_push
        registry.subscriptions.call_later = self._call_later

    @route(
        "GET",
        "/session",
        ResponseSpec(status=101, description="The session is open. See docs/reference/session-protocol.md."),
        access=RouteAccess.AUTHENTICATED,
        extra_error_codes=("bad_value", "not_ready"),
        ignores_unknown_parameters=True,
    )
    async def session(self, request: ApiRequest, _: ParameterValues) -> web.StreamResponse:
        """Open a WebSocket session with the subprotocol `rollbook.v1.msgpack` or `rollbook.v1.json`."""
        identity = await request.authenticate()
        permissions.check_can_open_session(identity)
        if self._stop_reason:
            raise Problem("not_ready", f"{self._stop_reason}; connect to another replica or retry later")
        if time.monotonic() - self._redirected_at < REDIRECT_DURATION:
            raise Problem(
                "not_ready",
                "this replica is not accepting new sessions; connect to another replica or retry later",
            )
        limit = self._context.settings.max_sessions
        if len(self._connections) >= limit:
            raise over_limit(
                f"the registry has reached its limit of {limit} sessions",
                "--max-sessions",
                limit,
                code="registry_full",
            )
        offered = [
            p.strip() for p in request.headers.get("Sec-WebSocket-Protocol", "").split(",") if p.strip()
        ]
        if request.headers.get("Upgrade", "").lower() != "websocket":
            raise bad_value("Upgrade", request.headers.get("Upgrade", ""), "websocket")
        if not set(offered) & set(protocol.SUBPROTOCOLS):
            raise bad_value("Sec-WebSocket-Protocol", offered, " or ".join(protocol.SUBPROTOCOLS))
        announced = request.headers.get(protocol.FOLLOWS_SPLITS_HEADER, "")
        follows_splits = {"true": True, "false": False}.get(announced)
        description = read_description(request.headers.get(protocol.CLIENT_HEADER, ""), identity, time.time())
        # A client can claim any Kubernetes namespace, because the response grants no access.
        home = identity.kubernetes_namespace or request.headers.get(protocol.NAMESPACE_HEADER, "")
        namespace = self._context.settings.namespace_rules.default_registry_namespace(home)
        check_namespace(namespace, protocol.NAMESPACE_HEADER)
        connection = get_connection(request.http)
        upgrade = upgrade_to_websocket(
            lambda socket: self._add_connection(
                socket, identity, description, connection, follows_splits=follows_splits
            ),
            client_ip=request.client_ip,
            subprotocols=protocol.SUBPROTOCOLS,
            max_message=MAX_FRAME_BYTES,
        )
        upgrade.headers[protocol.BOOT_HEADER] = self._context.registry.boot
        upgrade.headers[protocol.NAMESPACE_HEADER] = namespace
        await upgrade.prepare(request.http)
        if connection is not None:
            connection.mark_as_session()
        # The WebSocket stays open after this handler returns.
        return upgrade

    def _add_connection(
        self,
        socket: ServerWebSocket,
        identity: ClientIdentity,
        description: ClientDescription = UNDESCRIBED,
        http: RegistryHttpConnection | None = None,
        *,
        follows_splits: bool | None = None,
    ) -> SessionConnection:
        connection = SessionConnection(
            self._context,
            socket,
            identity,
            description,
            on_closed=self._remove_connection,
            config_services=self._config_services,
            access=self._access,
        )
        connection.http, connection.follows_splits = http, follows_splits
        self.arrivals += 1
        # Only users depend on roles for the permission to register.
        needs_role = self._access is not None and identity.role is Role.USER
        self._connections[connection] = self._revocations.watch(
            identity,
            connection.end_access,
            is_permitted=connection.session.can_keep_entries if needs_role else None,
        )
        self._schedule_session_check(connection)
        if self._stop_reason:
            # Shutdown began during the handshake, so this session missed the goodbye message.
            connection.abort()
        return connection

    def _remove_connection(self, connection: SessionConnection) -> None:
        self._revocations.cancel(self._connections.pop(connection))
        self._timers.cancel_key(connection)

    def _schedule_push(self) -> None:
        # Push in the next iteration, so that responses go out first and changes are batched.
        asyncio.get_running_loop().call_soon(self._send_pushes)

    @staticmethod
    def _call_later(seconds: float, callback: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_later(seconds, callback)

    def _send_pushes(self) -> None:
        self._registry.commit()  # A subscriber must not learn of a removal that a crash could still undo.
        self._registry.subscriptions.send_pending(ITEMS_PER_STEP)

    async def run_session_checks(self) -> None:
        while True:
            await asyncio.sleep(self._check_interval)
            try:
                self.close_unresponsive()
            except Exception:
                # This is the only task that checks sessions, so it must not end.
                log.exception("session_check_failed")

    def close_unresponsive(self) -> None:
        """Close sessions that are idle or have not acknowledged an update.

        A session is closed only on the second consecutive check. If this process was stalled, that gives it
        time to read the messages that arrived during the stall.
        """
        settings = self._context.settings
        now = time.monotonic()
        for connection in self._timers.pop_due_keys(now):
            if connection.last_message_at + settings.idle_timeout > now:
                self._schedule_session_check(connection)
            elif connection.idle_since == connection.last_message_at:
                connection.end_connection(SessionCloseCode.IDLE, "idle")
            else:
                connection.idle_since = connection.last_message_at
                self._schedule_session_check(connection)
        timeout = settings.ack_timeout
        overdue = {
            (subscriber, key): sent_at
            for subscriber, key, sent_at in self._registry.subscriptions.overdue_acknowledgements(timeout)
        }
        for (subscriber, key), sent_at in overdue.items():
            if self._overdue_acks.get((subscriber, key)) == sent_at:
                subscriber.handle_ack_timeout(key, timeout)
        self._overdue_acks = overdue

    def _schedule_session_check(self, connection: SessionConnection) -> None:
        at = connection.last_message_at + self._context.settings.idle_timeout
        # Wait at least one interval, so that pending messages are read before the next check.
        self._timers.schedule_key(connection, max(at, time.monotonic() + self._check_interval))

    def announce_initial_sync(self) -> None:
        self._broadcast_frame(protocol.Settled(), iter(list(self._connections)))

    def _announce_ended_pods(self, event: PodsEnded) -> None:
        if not self._registry.subscriptions.initial_sync_complete:
            gone = protocol.Gone(owners=[pod.uid for pod in event.pods])
            self._broadcast_frame(
                gone,
                iter(
                    [connection for connection in self._connections if connection.session.has_subscriptions]
                ),
            )

    def _broadcast_frame(
        self, frame: protocol.RegistryFrame, connections: Iterator[SessionConnection]
    ) -> None:
        part = list(islice(connections, ITEMS_PER_STEP))
        for connection in part:
            if connection in self._connections:
                connection.send_response(frame)
        if len(part) == ITEMS_PER_STEP:
            asyncio.get_running_loop().call_soon(self._broadcast_frame, frame, connections)

    def redirect_sessions(self, reason: str) -> None:
        """Tell all clients to reconnect to another replica."""
        self._redirected_at = time.monotonic()
        self._close_all_sessions(reason)

    def _close_all_sessions(self, reason: str) -> dict[asyncio.Future[None], SessionConnection]:
        closing = {}
        for connection in list(self._connections):
            try:
                closing[connection.send_goodbye(reason)] = connection
            except Exception as error:  # noqa: BLE001  # one failure must not affect other sessions
                connection.handle_send_error(error)
        return closing

    async def stop_sessions(self, reason: str) -> None:
        self._stop_reason = reason
        closing = self._close_all_sessions(reason)
        if closing:
            _, late = await asyncio.wait(closing, timeout=GOODBYE_TIMEOUT)
            for future in late:
                closing[future].abort()

    async def close(self) -> None:
        closing = [connection.abort() for connection in list(self._connections)]
        if closing:
            await asyncio.wait(closing)
        if self._config_requests is not None:
            await self._config_requests.close()

    def list_connections(self) -> list[SessionConnection]:
        return list(self._connections)

    def count_sidecars(self) -> SidecarCounts:
        return count_sidecars(
            connection.description for connection in self._connections if connection.is_caller
        )

    def __len__(self) -> int:
        return len(self._connections)


class SessionConnection(SessionTransport):
    """Connects a session to its WebSocket, and buffers responses while the client is not reading."""

    transport_name = "session"
    resubscribe_time = 2.0
    """Seconds to allow for restoring the subscriptions, which the SDK does as soon as it has connected."""

    __slots__ = (
        "_context",
        "_description",
        "_on_closed",
        "_opened_at",
        "_socket",
        "_unsent",
        "_unsent_bytes",
        "follows_splits",
        "http",
        "idle_since",
        "is_caller",
        "session",
    )

    def __init__(
        self,
        context: ApiContext,
        socket: ServerWebSocket,
        identity: ClientIdentity,
        description: ClientDescription = UNDESCRIBED,
        *,
        on_closed: Callable[[SessionConnection], None],
        config_services: ConfigServices | None = None,
        access: ServiceAccess | None = None,
    ) -> None:
        encoding = SESSION_ENCODINGS[socket.subprotocol]
        super().__init__(
            encoding,
            max_subscriptions=context.settings.max_subscriptions,
            max_patterns=context.settings.max_patterns,
        )
        self.blocked = socket.blocked
        self._context = context
        self._socket = socket
        self._description = description
        self._on_closed = on_closed
        self._opened_at = time.monotonic()
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self.http: RegistryHttpConnection | None = None
        self.is_caller = identity.role not in {Role.BRIDGE, Role.OPERATOR}
        self.follows_splits: bool | None = None
        self.idle_since = -math.inf
        self.session = RegistrySession(context, identity, encoding.codec, self, config_services, access)

    @property
    def last_message_at(self) -> float:
        return self._socket.last_message_at

    @property
    def client_ip(self) -> str:
        return self._socket.client_ip

    @property
    def description(self) -> ClientDescription:
        return self._description

    def describe_process(self) -> ClientProcess:
        silent_for = time.monotonic() - self.last_message_at
        return self._description.process._replace(lease=self.session.lease or "", silent_for=silent_for)

    def end_connection(self, code: SessionCloseCode, reason: str) -> None:
        if self._socket.open:
            self._context.metrics.sessions_closed.labels(code.name.lower()).inc()
            log.info(
                "session_ended",
                why=code.name.lower(),
                who=self.session.client_identity.name,
                lease=self.session.lease,
                reason=reason,
            )
            self._socket.close(code, reason)

    def end_access(self, reason: AccessEnd) -> None:
        if reason is AccessEnd.FORBIDDEN:
            self.session.deregister_forbidden_entries()  # the client could otherwise resume its lease
        expired = reason is AccessEnd.EXPIRED
        code = SessionCloseCode.TOKEN_EXPIRED if expired else SessionCloseCode.ACCESS_REVOKED
        self.end_connection(code, reason.value)

    def handle_ack_timeout(self, key: ServiceKey, seconds: float) -> None:
        reason = f"update to {key.name} not acknowledged within {seconds:g} s (--ack-timeout)"
        self.end_connection(SessionCloseCode.NOT_ACKNOWLEDGING, reason)

    def describe_client(self) -> tuple[str, str]:
        return self.session.describe_client(), self.client_ip

    def describe_split_support(self, _: ServiceKey) -> str:
        if self.follows_splits is False:
            return NO_SUPPORT
        if self.follows_splits is None:
            return UNKNOWN_SUPPORT
        return ZERO_ONLY if self.feeds_proxies else FULL_SUPPORT

    def record_rejection(self, problem: Problem) -> None:
        self._context.metrics.rejections.record_rejection(
            problem, self.client_ip, self.session.describe_client()
        )

    def list_registered_services(self) -> Iterable[ServiceKey]:
        return self.session.list_registered_services()

    @property
    def lasting_name(self) -> Hashable:
        """Identifies the client across reconnections, as far as that is possible."""
        return self.session.lease or (self.client_ip, self.session.client_identity.name)

    @property
    def is_movable(self) -> bool:
        """Whether a reconnection would be cheap, and would not interrupt a drain or a large request."""
        # Without authentication, the operator and the bridge are known only by what they announce.
        if not self.is_caller or self.feeds_proxies or self.follows_splits is False:
            return False
        if self.session.has_requested_barrier or not self.session.can_read_more:
            return False
        return self._socket.open and time.monotonic() - self._opened_at >= MIN_AGE_TO_MOVE

    def list_subscribers(self) -> list[Subscriber]:
        return [self]

    def list_config_listeners(self) -> list[ConfigListener]:
        return self.session.list_config_listeners()

    def ask_to_move(self) -> None:
        self.send_goodbye("this replica is handing clients over to the other replicas")

    def send_goodbye(self, reason: str) -> asyncio.Future[None]:
        self.send_response(protocol.Goodbye(reason=reason))
        self._socket.close(WSCloseCode.GOING_AWAY, reason)
        return self._socket.wait_until_closed()

    def abort(self) -> asyncio.Future[None]:
        self._socket.abort()
        return self._socket.wait_until_closed()

    def send_frame(self, data: bytes) -> None:
        try:
            if len(data) > LARGE_RESPONSE_BYTES and self.http is not None:
                self.http.write_counted(self._socket.write_frame, data)
            else:
                self._socket.write_frame(data)
        except Exception as error:  # noqa: BLE001  # one failure must not affect other subscribers
            self.handle_send_error(error)

    def try_send_config(self, frame: bytes) -> bool:
        if len(frame) > LARGE_RESPONSE_BYTES and (http := self.http) is not None:
            unsent, loop = http.monitor.unsent, asyncio.get_running_loop()
            if not (unsent.has_room(http, frame) or unsent.is_holding(http, self)):
                unsent.wait(http, self, len(frame), lambda: loop.call_soon(self._use_room, http))
                return False
        return super().try_send_config(frame)

    def _use_room(self, http: RegistryHttpConnection) -> None:
        self.session.resume_configs()
        http.monitor.unsent.release(http, self)

    def handle_send_error(self, error: Exception) -> None:
        log.error(
            "session_failed", who=self.session.client_identity.name, lease=self.session.lease, exc_info=error
        )
        self.blocked = True
        self._socket.abort()

    def send_response(self, frame: protocol.RegistryFrame) -> None:
        data = self.encoding.encode_frame(frame)
        if not self.blocked:
            self.send_frame(data)
            return
        if self._socket.discards_messages:
            return
        self._unsent.append(data)
        self._unsent_bytes += len(data)
        if self._unsent_bytes > MAX_UNSENT_BYTES_PER_SESSION:
            self._unsent.clear()
            self._socket.discards_messages = True
            # Defer the close, because the caller is still using the session.
            asyncio.get_running_loop().call_soon(
                self.end_connection,
                SessionCloseCode.NOT_READING,
                f"the client has more than {MAX_UNSENT_BYTES_PER_SESSION >> 20} MiB of unread responses",
            )
        elif len(self._unsent) > MAX_UNSENT_RESPONSES:
            self._socket.pause_messages()

    def call_later(self, seconds: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(seconds, callback)

    @property
    def message_received(self) -> Callable[[bytes | str], None]:
        """The session's message handler. Returning it from a property saves one call per message."""
        return self.session.handle_message

    def pause_sending(self) -> None:
        self.blocked = True

    def resume_sending(self) -> None:
        self.blocked = False
        if self._unsent:
            unsent, self._unsent, self._unsent_bytes = self._unsent, [], 0
            self.send_frame(b"".join(unsent))
        self._resume_reading()
        self._context.registry.subscriptions.resume_subscriber(self)
        self.session.resume_configs()

    def hold_requests(self) -> None:
        self.session.hold_requests()

    def release_requests(self) -> None:
        # Use a separate callback, because the caller is in the middle of serving other subscribers.
        asyncio.get_running_loop().call_soon(self._handle_held_requests)

    def _handle_held_requests(self) -> None:
        try:
            if self.session.handle_held_requests():
                self.release_requests()
        except Exception as error:  # noqa: BLE001  # handled like an error in any other message
            self._socket.handle_failure(error)
        self._resume_reading()

    def run_steps(self, steps: Steps[None]) -> None:
        if not run_slice(steps):
            self.pause_reading()
            asyncio.get_running_loop().call_soon(self._continue_steps, steps)

    def _continue_steps(self, steps: Steps[None]) -> None:
        try:
            self.run_steps(steps)
        except Exception as error:  # noqa: BLE001  # handled like an error in any other message
            self._socket.handle_failure(error)
        self._resume_reading()

    def pause_reading(self) -> None:
        self._socket.pause_messages()

    def _resume_reading(self) -> None:
        if self.session.can_read_more and len(self._unsent) <= MAX_UNSENT_RESPONSES:
            self._socket.resume_messages()

    def websocket_closed(self) -> None:
        self._on_closed(self)
        self.session.end_session()
