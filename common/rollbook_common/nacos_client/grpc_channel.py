"""One HTTP/2 connection to a Nacos gRPC port, with its unary calls and its push stream."""

import asyncio
from collections.abc import Callable
from typing import Final, cast

from rollbook.errors import Problem
from rollbook.model.identifiers import format_url_host
from rollbook_common.grpc.framing import (
    CallCancelled,
    GrpcCall,
    GrpcEvent,
    MessageIncomplete,
    MessageReceived,
    RequestEnded,
)
from rollbook_common.grpc.http2 import Http2Error
from rollbook_common.nacos_client.grpc_framing import ClientFraming
from rollbook_common.nacos_client.remote_settings import RemoteAddress

HANDOVER_TIME: Final = 3.0
"""Seconds that the socket stays open after the server has asked the bridge to reconnect.

Nacos removes a connection's instances as soon as it closes, so the next connection needs a head start.
"""


class GrpcChannel(asyncio.Protocol):
    """A connection that fails as a whole, because Nacos ties all of a client's state to it.

    Attributes:
        closed: Set as soon as no more calls can be made.
    """

    def __init__(self, address: RemoteAddress) -> None:
        self.name = f"{format_url_host(address.host)}:{address.grpc_port}"
        self.on_push: Callable[[bytes], None] = lambda _: None
        self.closed = asyncio.Event()
        self.reason = ""
        self._framing = ClientFraming(
            self._schedule_flush, scheme="https" if address.tls else "http", authority=self.name
        )
        self._transport: asyncio.Transport
        self._stream: GrpcCall | None = None
        self._responses: dict[GrpcCall, asyncio.Future[bytes | Problem]] = {}
        self._is_flush_scheduled = False

    async def call(self, message: bytes) -> bytes:
        call = self._start_call("/Request/request", message, is_unary=True)
        future: asyncio.Future[bytes | Problem] = asyncio.get_running_loop().create_future()
        self._responses[call] = future
        if isinstance(response := await future, Problem):
            raise response
        return response

    def send_on_stream(self, message: bytes) -> None:
        if self._stream is None:
            self._stream = self._start_call("/BiRequestStream/requestBiStream", message, is_unary=False)
        else:
            self._stream.send_message(message)

    def close(self, reason: str, *, hand_over: bool = False) -> None:
        if self.closed.is_set():
            return
        self.reason = reason
        self.closed.set()
        for future in self._responses.values():
            if not future.done():
                future.set_result(self.make_error())
        self._responses.clear()
        if hand_over:
            asyncio.get_running_loop().call_later(HANDOVER_TIME, self.abort)
        else:
            self.abort()

    def abort(self) -> None:
        self._transport.abort()

    def make_error(self) -> Problem:
        return Problem("registry_unreachable", f"the gRPC connection to {self.name} failed: {self.reason}")

    def _start_call(self, method: str, message: bytes, *, is_unary: bool) -> GrpcCall:
        if not self.closed.is_set():
            try:
                return self._framing.start_call(method, message, is_unary=is_unary)
            except Http2Error as error:
                self.close(f"cannot start another call: {error}", hand_over=True)
        raise self.make_error()

    def _schedule_flush(self) -> None:
        # All calls that start in one iteration of the event loop share a single write.
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        if not self._transport.is_closing() and (output := self._framing.take_output()):
            self._transport.write(output)

    def _handle_event(self, event: GrpcEvent) -> None:
        call = event.call
        if isinstance(event, MessageReceived):
            if call is self._stream:
                self.on_push(event.data)
            else:
                call.handler = event.data
        elif isinstance(event, MessageIncomplete):
            call.receive_rest()
        elif isinstance(event, (RequestEnded, CallCancelled)):
            failure, is_too_large = self._framing.release_call(call)
            if call is not self._stream and is_too_large:
                call.handler = Problem("bad_value", f"cannot read the response of {self.name}: {failure}")
            if call.handler is None:
                self.close(failure or f"the server ended the call to {call.method}")
            elif (future := self._responses.pop(call, None)) is not None and not future.done():
                future.set_result(call.handler)

    # --- asyncio callbacks -------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        for event in self._framing.receive_bytes(data):
            if not self.closed.is_set():
                self._handle_event(event)
        if self._framing.is_closed:
            self.close("the server did not send valid HTTP/2")
        elif self._framing.is_leaving:
            self.close("the server sent GOAWAY", hand_over=True)
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self.close(str(exc or "the server closed the connection"))
        self._framing.abandon_calls()
