"""The bidirectional stream of a Nacos gRPC client, which carries pushes and their acknowledgments."""

import asyncio
import time
from collections.abc import Hashable
from typing import Final, Protocol

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook_common.grpc.status import GrpcStatus
from rollbook_common.nacos import messages
from rollbook_common.nacos.payload import InvalidPayload
from rollbook_registry.api.nacos.grpc.client_state import NacosConnection
from rollbook_registry.api.nacos.grpc.decoding import decode_request_body, decode_stream_message
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT, ClientIdentity, Role
from rollbook_registry.auth.revocation import CredentialWatch
from rollbook_registry.configs.core.listener import ConfigListener
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber
lazy from rollbook_common.grpc.framing import GrpcCall
lazy from rollbook_registry.transport.grpc.connection import GrpcServerConnection

log = structlog.get_logger("rollbook.nacos")

MAX_QUEUED_MESSAGES: Final = 100
"""Maximum number of unsent messages on a secondary stream."""

MAX_UNSENT_BYTES_PER_STREAM: Final = 16 * 1024 * 1024
"""Limit on queued fuzzy watch pushes. It allows for the longest names of 20,000 configurations."""

_QUEUED_MESSAGE_OVERHEAD: Final = 256
_QUEUE_CHECK_BYTES: Final = 256 * 1024


class _Table(Protocol):
    """What a stream needs from `StreamTable`."""

    def accept_stream(self, stream: NacosStream, data: bytes) -> None: ...

    def remove_stream(self, stream: NacosStream, reason: str) -> None: ...

    def record_activity(self, connection: NacosConnection) -> None: ...

    def next_request_id(self) -> str: ...


class NacosStream:
    """A client's bidirectional stream.

    By default, gRPC shares one HTTP/2 connection among all clients in a process, and Nacos treats them as a
    single client. The first stream on a connection is the primary stream and owns the client's state. Any
    later streams are secondary and receive copies of its messages. A stream from another process is
    rejected (see `shared_connections`).

    To move a client, the server must either send a ``ConnectResetRequest`` or end the stream, but never both.
    The Java SDK queues a reconnection for each of them, and the second reconnection closes the connection on
    which it has just registered. That looks like a shutdown, so its instances would be removed.

    Attributes:
        transport: The underlying HTTP/2 connection.
        ip: The address of the client that opened the stream.
        connection: The client's state, or ``None`` before setup and after the stream has ended.
        reset_requested: Whether the server has asked the client to reconnect. If so, the client's instances
            stay registered when it disconnects.
        identity: The identity of the most recent request.
        acting_identity: The same identity, except that an anonymous client is named after its address.
        health_check: The address and the message of the last health check that was accepted.
        watches: The latest credentials of each user. Clients that share a connection can use different users.
    """

    transport_name = "grpc"
    resubscribe_time = 4.0
    """Seconds to allow for restoring the subscriptions, which the Java SDK does on a 3-second timer."""

    def __init__(self, table: _Table, transport: GrpcServerConnection, call: GrpcCall) -> None:
        self._table = table
        self._call = call
        self.ip = call.client_ip
        self.transport = transport
        self.setup_timer: asyncio.TimerHandle | None = None
        self.connection: NacosConnection | None = None
        self.reset_requested = False
        self.is_secondary = False
        self.secondary_streams: list[NacosStream] = []
        self.identity: ClientIdentity | None = None
        self.acting_identity = ANONYMOUS_CLIENT
        self.watches: dict[tuple[Role, str, tuple[str, ...]], CredentialWatch | None] = {}
        self.health_check = ("", b"")
        self._unchecked_bytes = 0
        self._checks_since_reset = 0

    @property
    def is_writing(self) -> bool:
        return self._call.is_blocked

    @property
    def accepts_gzip(self) -> bool:
        return self._call.accepts_gzip

    def send_payload(self, data: bytes) -> None:
        for stream in (self, *self.secondary_streams):
            stream.queue_payload(data)

    def send_unacknowledged(self, data: bytes) -> None:
        """Send a push without waiting for acknowledgments, and end the stream if too many are queued.

        The client then reconnects and receives whatever it has missed.
        """
        self.send_payload(data)
        self._unchecked_bytes += len(data) + _QUEUED_MESSAGE_OVERHEAD
        if self._unchecked_bytes >= _QUEUE_CHECK_BYTES:
            self._unchecked_bytes = 0
            unsent = self._call.unsent
            unsent_bytes = sum(map(len, unsent)) + len(unsent) * _QUEUED_MESSAGE_OVERHEAD
            if unsent_bytes > MAX_UNSENT_BYTES_PER_STREAM:
                self.terminate_stream(
                    "the client is not reading its messages, and its unread fuzzy watch pushes exceed the "
                    f"limit of {MAX_UNSENT_BYTES_PER_STREAM} bytes"
                )

    def queue_payload(self, data: bytes) -> None:
        if self.is_secondary and len(self._call.unsent) >= MAX_QUEUED_MESSAGES:
            # The primary stream needs no such limit, because its pushes either wait for acknowledgments or
            # are limited by `send_unacknowledged`.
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
        kind = self.connection.peer.kind
        if kind.restores_listeners_slowly and self.connection.config_listener.configs:
            return False
        return kind.restores_state_promptly and not self.may_be_locked_out

    @property
    def may_be_locked_out(self) -> bool:
        """Whether the client's token has expired, and the client may never renew it."""
        may_keep_token = self.connection is not None and self.connection.peer.kind.may_keep_expired_token
        return may_keep_token and self.identity is not None and 0 < self.identity.expires <= time.time()

    def list_subscribers(self) -> list[Subscriber]:
        return self.connection.list_subscribers() if self.connection is not None else []

    def list_config_listeners(self) -> list[ConfigListener]:
        return [self.connection.config_listener] if self.connection is not None else []

    def ask_to_move(self) -> None:
        """Make the client reconnect while this replica continues to serve. Its instances are kept.

        Only the Java SDK honors a request to reconnect, so the streams of other clients are terminated. The
        Java SDK keeps using this connection until the new one is ready, so no deadline is set.
        """
        if self.connection is None or self.reset_requested:
            return
        if self.connection.peer.kind.honors_reset_request:
            self.reset_requested = True
            request_id = self._table.next_request_id()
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
        needs_prompt = self.connection.peer.kind.restores_listeners_slowly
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

    def confirm_setup(self) -> None:
        """Send the response headers, even if there is no message for the client yet.

        The Rust SDK watches a stream only after it has received the headers. Without them, it would not
        notice that the registry has restarted, and it would never register its instances again.
        """
        self._call.send_headers()

    def refuse_setup(self) -> None:
        self._call.finish_call(GrpcStatus.OK)
        self.handle_end("")

    # --- stream events ---------------------------------------------------------------------------------

    def handle_message(self, data: bytes) -> None:
        try:
            if self.setup_timer is not None:
                self._table.accept_stream(self, data)
            elif self.connection is not None:
                self._table.record_activity(self.connection)
                self._handle_response(data, self.connection)
        except Exception:
            log.exception("stream_failed", peer=self.ip)
            self.terminate_stream("internal error; see the registry log for details")

    @staticmethod
    def _handle_response(data: bytes, connection: NacosConnection) -> None:
        try:
            message = decode_stream_message(data)
            # The Go and Python clients also use NotifySubscriberResponse for configuration pushes.
            if message.type in {"NotifySubscriberResponse", "ConfigChangeNotifyResponse"}:
                connection.handle_push_response(
                    decode_request_body(message, messages.ClientResponse).request_id or ""
                )
        except (InvalidPayload, Problem) as error:
            log.debug("nacos_response_ignored", connection=connection.id, reason=str(error))

    def handle_unblocked(self) -> None:
        if self.connection is not None and not self.is_secondary:
            self.connection.mark_writable()

    def handle_end(self, reason: str) -> None:
        self._call.handler = None
        self._table.remove_stream(self, reason)
