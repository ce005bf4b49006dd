"""Accepts the Nacos connections that sidecars relay, and hands them to the HTTP and gRPC APIs.

This is the only place where a connection receives a pod's identity, which comes from the sidecar's token.
Nothing inside the relayed bytes can change it. ``rollbook_common.net.nacos_relay`` describes the protocol.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import parse_qsl

import structlog
from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.model.identifiers import DEFAULT_NAMESPACE, check_client_ip, check_namespace, unmap_ipv4
from rollbook.protocol import CLIENT_HEADER
from rollbook_common.kubernetes.interrupted_starts import PERIODS_FIELD
from rollbook_common.nacos.namespace_aliases import parse_aliases
from rollbook_common.net import nacos_relay as relay
from rollbook_common.net.http_fast_path import FastPathRequest
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.relayed_pods import RelayedPod
from rollbook_registry.api.serving.fast_path import FastPath
from rollbook_registry.api.serving.middleware import authenticate_request
from rollbook_registry.auth.authenticator import Authenticator
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT, ClientIdentity, Role
from rollbook_registry.auth.revocation import Revocations
from rollbook_registry.configs.core.gray_release_matching import read_start_time
from rollbook_registry.naming.model.events import PodsEnded
from rollbook_registry.transport.connection_monitor import MonitoredConnection
from rollbook_registry.transport.http_connection import RegistryHttpConnection, get_connection
from rollbook_registry.transport.relay import RelayTransport
from rollbook_registry.transport.relay_handshakes import CLIENT_HEADER_NAME, encode_handshake_response
from rollbook_registry.transport.websocket import ServerWebSocket, upgrade_to_websocket

log = structlog.get_logger("rollbook.nacos")

_API_FLAGS: Final = {relay.HTTP_SUBPROTOCOL: "--nacos-http", relay.GRPC_SUBPROTOCOL: "--nacos-grpc"}

_MAX_UID_LENGTH: Final = 64

_REQUEST_LINE: Final = f"GET {relay.RELAY_PATH} HTTP/1.1".encode()


class RelayServer:
    """Owns the relayed connections of one replica.

    A connection is closed when the sidecar's latest token expires or is revoked, or when its pod is fenced
    (confirmed to be gone). This class enforces the expiry itself and gives the Nacos APIs an identity that
    never expires, so renewing the token does not interrupt the application.

    Attributes:
        apis: For each subprotocol whose API is enabled, a function that returns a factory for connections.
    """

    def __init__(
        self, context: NacosContext, authenticator: Authenticator | None, revocations: Revocations
    ) -> None:
        self.apis: dict[str, Callable[[], Awaitable[Callable[[], MonitoredConnection]]]] = {}
        self.authenticator = authenticator
        self.revocations = revocations
        self.connections: set[_RelayedConnection] = set()
        self._registry = context.registry
        self._availability = context.availability
        self._pods = context.relayed_pods
        self._serves_configs = context.settings.configs
        context.registry.listeners[PodsEnded] += [self._close_fenced_pods, self._pods.forget_pods]

    def routes(self) -> list[web.RouteDef]:
        return [web.get(relay.RELAY_PATH, self._accept_connection, allow_head=False)]

    def close(self) -> None:
        for connection in list(self.connections):
            connection.socket.abort()

    def try_upgrade(
        self, fast_path: FastPath, outer: RegistryHttpConnection, request: FastPathRequest
    ) -> Awaitable[bytes] | None:
        """Accept a connection without aiohttp, unless its middleware would reject the request."""
        headers = request.head.handshake or {}
        is_anonymous = self.authenticator is not None and b"authorization" not in headers
        if request.request_line != _REQUEST_LINE or self._availability.reason or is_anonymous:
            return None
        return fast_path.encode_later(self._accept_directly(outer, headers), request)

    async def _accept_directly(self, outer: RegistryHttpConnection, headers: dict[bytes, bytes]) -> None:
        identity = UNRESTRICTED_CLIENT
        if self.authenticator is not None:
            identity = await self.authenticator.authenticate(headers[b"authorization"].decode(), outer.peer)
        subprotocol = headers[b"sec-websocket-protocol"].decode()
        description = headers.get(CLIENT_HEADER_NAME, b"").decode()
        ip, start = await self._admit_pod(identity, subprotocol, description, outer.peer, outer)
        transport = outer.transport
        if transport is None or transport.is_closing():
            return
        transport.write(encode_handshake_response(headers))
        socket = ServerWebSocket(None, transport, subprotocol, ip)
        socket.start(start(socket), relay.MAX_MESSAGE_BYTES)
        if early_data := outer.stop_serving():
            transport.resume_reading()
            socket.data_received(early_data)

    async def _accept_connection(self, request: web.Request) -> web.StreamResponse:
        identity = await authenticate_request(request)
        subprotocol = request.headers.get("Sec-WebSocket-Protocol", "")
        description = request.headers.get(CLIENT_HEADER, "")
        ip, start = await self._admit_pod(
            identity, subprotocol, description, request.remote or "", get_connection(request)
        )
        return upgrade_to_websocket(
            start, client_ip=ip, subprotocols=(subprotocol,), max_message=relay.MAX_MESSAGE_BYTES
        )

    async def _admit_pod(
        self,
        identity: ClientIdentity,
        subprotocol: str,
        description: str,
        source: str,
        outer: RegistryHttpConnection | None,
    ) -> tuple[str, Callable[[ServerWebSocket], RelayTransport]]:
        """Check a handshake, and return the pod's address and a function that starts the connection."""
        permissions.check_can_open_session(identity)
        if subprotocol not in _API_FLAGS:
            raise bad_value("Sec-WebSocket-Protocol", subprotocol, " or ".join(_API_FLAGS))
        pod = await self._describe_pod(identity, description, unmap_ipv4(source))
        self._pods.note_connection(pod.uid)
        if subprotocol not in self.apis:
            flag = _API_FLAGS[subprotocol]
            problem = Problem("forbidden", f"this Nacos API is disabled (--nacos, {flag})")
            pod.note_error(problem)
            raise problem
        make_connection = await self.apis[subprotocol]()
        if self._registry.catalog.pods.pod_state(pod.uid) == "fenced":
            raise Problem("pod_gone", f"pod {pod.uid} no longer exists")
        peer = outer and outer.transport and outer.transport.get_extra_info("peername")
        port = peer[1] if peer else 0

        def start(socket: ServerWebSocket) -> RelayTransport:
            if outer is not None:
                # The relayed connection counts toward the limit of its Nacos API, so do not also count the
                # WebSocket that carries it.
                outer.mark_as_session()
                outer.monitor.limiter.remove_connection(outer)
            return _RelayedConnection(self, socket, pod, identity).start(make_connection(), port)

        return pod.ip, start

    async def _describe_pod(self, identity: ClientIdentity, description: str, source: str) -> RelayedPod:
        fields = dict(parse_qsl(description))
        # Take the pod's UID from the token, because a client could put any UID in the header. The header is
        # trusted only if authentication is disabled.
        uid = identity.application_pod
        if identity.role is Role.UNRESTRICTED:
            uid = fields.get("pod", "")[:_MAX_UID_LENGTH]
        claimed = check_client_ip(fields["ip"], f"{CLIENT_HEADER} ip") if fields.get("ip") else ""
        is_restricted = identity.role is Role.POD
        ip = self._pods.verify_address(uid, claimed=claimed, source=source, is_restricted=is_restricted)
        started_at = read_start_time(fields.get("uptime", ""), time.time())
        # If configurations are disabled, an interrupted application cannot have missed any.
        if uid and self._serves_configs and PERIODS_FIELD in fields:
            self._pods.record_interruptions(uid, fields[PERIODS_FIELD])
        runs_spring, is_plain = fields.get("spring") == "true", fields.get("spring") == "plain"
        namespace = check_namespace(fields.get("namespace", DEFAULT_NAMESPACE), f"{CLIENT_HEADER} namespace")
        aliases = parse_aliases(
            filter(None, fields.get("aliases", "").split(",")), f"{CLIENT_HEADER} aliases"
        )
        if not identity.application_pod:
            self._registry.catalog.overloads.has_anonymous_relays = True
            reported = self._pods.index.find_pod(uid)
            name = reported.full_name if reported else ""
            return RelayedPod(
                uid, name, ip, None, self._pods, started_at, runs_spring, (), namespace, is_plain, aliases
            )
        lasting = identity._replace(expires=0.0, runs_dubbo=fields.get("dubbo") == "true")
        # The source address is not the pod's if there is a proxy or NAT in between. Ask the API server in
        # that case, so that the pod can register even while the operator is down.
        known: tuple[str, ...] = ()
        lookup = self.authenticator.pod_addresses if self.authenticator is not None else None
        if lookup is not None and is_restricted and claimed != source and not self._pods.index.find_pod(uid):
            known = await lookup.find_addresses(identity)
        if claimed in known:
            ip = claimed
        return RelayedPod(
            uid,
            identity.name,
            ip,
            lasting,
            self._pods,
            started_at,
            runs_spring,
            known,
            namespace,
            is_plain,
            aliases,
        )

    def _close_fenced_pods(self, event: PodsEnded) -> None:
        if fenced := {pod.uid for pod in event.pods if pod.fenced}:
            for connection in [each for each in self.connections if each.pod.uid in fenced]:
                connection.transport.abort()


class _RelayedConnection:
    """Keeps track of the credentials of one relayed connection."""

    transport: RelayTransport

    def __init__(
        self, server: RelayServer, socket: ServerWebSocket, pod: RelayedPod, identity: ClientIdentity
    ) -> None:
        self.socket = socket
        self.pod = pod
        self._server = server
        self._identity = identity
        self._watch = server.revocations.watch(identity, lambda _: socket.abort())
        self._renewal: asyncio.Task[None] | None = None

    def start(self, protocol: MonitoredConnection, port: int) -> RelayTransport:
        self._server.connections.add(self)
        self.transport = RelayTransport(
            self.socket,
            protocol,
            (self.pod.ip, port),
            on_credentials=self._start_renewal,
            on_closed=self._forget,
        )
        protocol.relayed_pod = self.pod
        protocol.connection_made(self.transport)
        return self.transport

    def _start_renewal(self, authorization: str) -> None:
        if self._renewal is None or self._renewal.done():
            self._renewal = asyncio.create_task(self._renew(authorization), name="relay credentials")

    async def _renew(self, authorization: str) -> None:
        """Switch the connection to a renewed token.

        If the token is rejected, the connection stays open until the previous token expires, and the
        application then reconnects.
        """
        server = self._server
        if server.authenticator is None:
            return
        try:
            renewed = await server.authenticator.authenticate(authorization, self.pod.ip)
        except Problem as problem:
            log.info("relay_token_rejected", who=self._identity.name, reason=problem.detail)
            return
        if renewed._replace(expires=0.0) == self._identity._replace(expires=0.0):
            server.revocations.cancel(self._watch)
            self._watch = server.revocations.watch(renewed, lambda _: self.socket.abort())

    def _forget(self) -> None:
        self._server.connections.discard(self)
        self._server.revocations.cancel(self._watch)
        if self._renewal is not None:
            self._renewal.cancel()
        # The watch's callback and the traceback of a canceled task both refer back to this object.
        self._watch = self._renewal = None
        # Record the connection again, because the first attempt had no effect if the operator had not yet
        # reported the pod.
        self.pod.pods.note_connection(self.pod.uid)
