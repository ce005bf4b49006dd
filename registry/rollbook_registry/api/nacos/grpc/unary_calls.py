"""Matches each unary call to the client on its connection, and responds to the checks that need no login.

Failed requests are reported in Nacos response messages. A call fails with a gRPC status only when the server
rejects a second client on a connection.
"""

import asyncio
import time
from typing import Final

from rollbook_common.nacos import messages
from rollbook_common.nacos.messages import ErrorCode
from rollbook_common.nacos.payload import InvalidPayload, Payload, decode_payload
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.grpc.client_state import GrpcPeer, NacosConnection
from rollbook_registry.api.nacos.grpc.errors import make_error_response
from rollbook_registry.api.nacos.grpc.rejections import Rejections
from rollbook_registry.api.nacos.grpc.request_dispatch import RequestDispatcher
from rollbook_registry.api.nacos.grpc.shared_connections import (
    explain_missing_setup,
    is_other_host,
    needs_own_connection,
)
from rollbook_registry.api.nacos.grpc.stream import NacosStream
from rollbook_registry.api.nacos.grpc.stream_table import StreamTable
lazy from rollbook_common.grpc.framing import GrpcCall
lazy from rollbook_registry.transport.grpc.connection import GrpcServerConnection

SETUP_REQUEST_WAIT: Final = 1.0
"""Seconds that a unary call waits for the connection setup to finish, since the two can race."""

_HEALTH_CHECK: Final = "HealthCheckRequest"

_SERVER_CHECK: Final = "ServerCheckRequest"

_MAX_CHECK_BYTES: Final = 512
"""Size limit for the checks that need no task. Larger checks are handled like any other request."""


class UnaryCalls:
    def __init__(
        self,
        context: NacosContext,
        streams: StreamTable,
        dispatcher: RequestDispatcher,
        rejections: Rejections,
    ) -> None:
        self._availability = context.availability
        self._streams = streams
        self._dispatcher = dispatcher
        self._rejections = rejections
        self._health_response = b""  # Encoded on first use, because encoding imports protobuf.

    def respond_immediately(
        self, transport: GrpcServerConnection, call: GrpcCall, data: bytes
    ) -> bytes | None:
        """Respond to a valid check without creating a task. Idle clients send only health checks."""
        if (
            len(data) > _MAX_CHECK_BYTES
            or b"Check" not in data
            or self._availability.store_reason is not None
        ):
            return None
        stream = self._streams.primary.get(transport)
        if stream is None or stream.connection is None:
            return self._greet_first_client(transport, data)
        # A client usually sends identical bytes every time, so decode a health check only if it has changed.
        if stream.health_check != (call.client_ip, data):
            if not _is_health_check_of(stream.connection.peer, call.client_ip, data):
                return None
            stream.health_check = call.client_ip, data
        return self._handle_health_check(stream, stream.connection)

    def _greet_first_client(self, transport: GrpcServerConnection, data: bytes) -> bytes | None:
        """Respond to the server check on an unused connection. `_handle_server_check` has the other cases."""
        if transport.reserved_until or self._streams.rejects_new_clients:
            return None
        try:
            if decode_payload(data).type != _SERVER_CHECK:
                return None
        except InvalidPayload:
            return None
        transport.reserved_until = time.monotonic() + SETUP_REQUEST_WAIT
        connection_id = self._streams.make_connection_id(transport)
        return messages.encode_message(messages.ServerCheckResponse(connection_id=connection_id))

    async def respond(self, transport: GrpcServerConnection, call: GrpcCall, data: bytes) -> bytes:
        if self._availability.store_reason is not None:
            reason = f"this registry {self._availability.description}"
            return self._encode_error("not_ready", ErrorCode.INVALID_SERVER_STATUS, reason)
        try:
            request = decode_payload(data)
        except InvalidPayload as error:
            return self._encode_error("bad_frame", ErrorCode.UNPARSABLE, str(error))
        if request.type == _SERVER_CHECK:
            return messages.encode_message(
                await self._handle_server_check(transport, call.client_ip, request.client_ip)
            )
        return await self._handle_client_request(transport, call.client_ip, request)

    async def _handle_client_request(
        self, transport: GrpcServerConnection, ip: str, request: Payload
    ) -> bytes:
        if (pending := self._streams.pending_setups.get(transport)) is not None:
            # Wait for the setup to finish. A premature "unregistered" error would cause a reconnect.
            await asyncio.wait((pending,), timeout=SETUP_REQUEST_WAIT)
        stream = self._streams.primary.get(transport)
        if stream is None or stream.connection is None:
            return self._encode_error("not_set_up", ErrorCode.UNREGISTERED, explain_missing_setup(transport))
        if is_other_host(stream.connection.peer, ip, request.client_ip):
            problem = self._rejections.reject_second_client(transport, request.client_ip)
            return messages.encode_message(make_error_response(problem, None))
        if request.type == _HEALTH_CHECK:
            return self._handle_health_check(stream, stream.connection)
        self._streams.record_activity(stream.connection)
        response = await self._dispatcher.dispatch_request(request, stream, stream.connection)
        return response if isinstance(response, bytes) else messages.encode_message(response)

    def _encode_error(self, problem_code: str, code: ErrorCode, text: str) -> bytes:
        return messages.encode_message(self._rejections.reject_request(problem_code, code, text))

    def _handle_health_check(self, stream: NacosStream, connection: NacosConnection) -> bytes:
        self._streams.record_activity(connection)
        stream.note_health_check()
        if not self._health_response:
            self._health_response = messages.encode_message(messages.HealthCheckResponse())
        return self._health_response

    async def _handle_server_check(
        self, transport: GrpcServerConnection, ip: str, client_ip: str
    ) -> messages.NacosResponse:
        """Respond to a client's first request, or reject it if another client is using the connection.

        Clients on the same host must be rejected here, because their later requests are indistinguishable.
        The error is a gRPC status, because the Go client ignores most error responses to this request.
        """
        now = time.monotonic()
        if not transport.reserved_until:
            transport.reserved_until = now + SETUP_REQUEST_WAIT
        elif now < transport.reserved_until and not (
            transport in self._streams.primary or transport.is_from_grpc_core
        ):
            # Two clients are connecting at once, so let the first one finish its setup.
            await asyncio.sleep(transport.reserved_until - now)
        if self._streams.rejects_new_clients:
            return self._rejections.reject_request(
                "not_ready", ErrorCode.INVALID_SERVER_STATUS, "the registry is stopping"
            )
        first = self._streams.primary.get(transport)
        if first is not None and first.connection is not None:
            peer = first.connection.peer
            if is_other_host(peer, ip, client_ip) or needs_own_connection(peer, transport):
                raise self._rejections.reject_second_client(transport, client_ip)
        return messages.ServerCheckResponse(connection_id=self._streams.make_connection_id(transport))


def _is_health_check_of(peer: GrpcPeer, ip: str, data: bytes) -> bool:
    try:
        request = decode_payload(data)
    except InvalidPayload:
        return False
    return request.type == _HEALTH_CHECK and not is_other_host(peer, ip, request.client_ip)
