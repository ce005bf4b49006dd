"""Serves the aggregated discovery service on loopback, using the same gRPC framing as the registry."""

import asyncio
from typing import Final, cast

from rollbook.balance.outlier_detection import Rules
from rollbook_common.grpc.framing import (
    CallCancelled,
    CallStarted,
    CallUnblocked,
    GrpcCall,
    GrpcEvent,
    GrpcFraming,
    MessageReceived,
    RequestEnded,
)
from rollbook_common.grpc.status import GrpcStatus
from rollbook_common.grpc.xds_bootstrap import XDS_HOST
from rollbook_sidecar.metrics import SidecarMetrics
from rollbook_sidecar.transport.http_server import open_listener
from rollbook_sidecar.xds.core.messages import decode_request
from rollbook_sidecar.xds.core.stream import DiscoveryStream
from rollbook_sidecar.xds.watches import TargetWatches

ADS_METHOD: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"

MAX_STREAMS: Final = 4096
"""Limit for both streams and connections. Each application process opens up to one of each per target.

A stream with its own connection takes about 23 KiB, so this many fit in the sidecar's default memory limit.
"""

MAX_RESOURCES: Final = 1000
"""Maximum number of resources of each type per stream."""

MAX_REQUEST_BYTES: Final = 128 * 1024


class XdsServer:
    def __init__(self, watches: TargetWatches, metrics: SidecarMetrics, outlier_rules: Rules) -> None:
        self.watches = watches
        self.outlier_rules = outlier_rules
        self.connections: set[XdsConnection] = set()
        self.streams: dict[GrpcCall, DiscoveryStream] = {}
        self._listener: asyncio.Server | None = None
        metrics.add_gauge("xds_streams", "Number of open xDS streams.", lambda: len(self.streams))
        metrics.add_gauge(
            "xds_skipped_instances",
            "Instances of the requested targets that cannot be endpoints because of their address or port.",
            lambda: sum(len(watch.skipped) for watch in watches.by_name.values()),
        )
        metrics.add_counter(
            "xds_updates", "Endpoint lists sent to xDS clients.", lambda: watches.update_count
        )
        metrics.add_counter(
            "xds_rejections", "Updates that an xDS client rejected.", lambda: watches.rejection_count
        )
        metrics.add_counter(
            "xds_ack_timeouts",
            "Number of times the sidecar stopped waiting for an xDS client to acknowledge an update.",
            lambda: watches.timeout_count,
        )

    async def listen_on(self, port: int) -> None:
        self._listener = await open_listener(
            lambda: XdsConnection(self), host=XDS_HOST, port=port, flag="--xds-port"
        )

    def close(self) -> None:
        """Disconnect all clients, which keep their endpoints and reconnect in the background."""
        if self._listener is not None:
            self._listener.close()
        for connection in list(self.connections):
            connection.transport.abort()


class XdsConnection(asyncio.Protocol):
    transport: asyncio.Transport

    def __init__(self, server: XdsServer) -> None:
        self._server = server
        self._framing = GrpcFraming(self._flush, max_message_bytes=MAX_REQUEST_BYTES)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop transports implement the asyncio.Transport interface but do not inherit from it.
        self.transport = cast("asyncio.Transport", transport)
        connections = self._server.connections
        evicted = None
        if len(connections) >= MAX_STREAMS:
            evicted = next((each for each in connections if not each._framing.streams), self)  # noqa: SLF001
        connections.add(self)
        if evicted is not None:
            self._server.watches.warn(
                "xds_connection_closed",
                reason=f"too many connections (the limit is {MAX_STREAMS}), so an idle or new one was closed",
            )
            connections.remove(evicted)
            evicted.transport.abort()
        self._flush()

    def data_received(self, data: bytes) -> None:
        self._handle_events(self._framing.receive_bytes(data))
        if self._framing.is_closed:
            self.transport.abort()

    def pause_writing(self) -> None:
        self._framing.paused = True
        # Stop reading too, or replies to the client's pings would accumulate without limit.
        self.transport.pause_reading()

    def resume_writing(self) -> None:
        self._framing.paused = False
        if not self.transport.is_closing():
            self.transport.resume_reading()
            self._handle_events(self._framing.send_queued_messages())

    def connection_lost(self, _: Exception | None) -> None:
        self._server.connections.discard(self)
        for call in self._framing.abandon_calls():
            self._end_stream(call)

    def _handle_events(self, events: list[GrpcEvent]) -> None:
        streams = self._server.streams
        for event in events:
            call = event.call
            match event:
                case CallStarted() if call.method != ADS_METHOD:
                    self._refuse(call, GrpcStatus.UNIMPLEMENTED, f"the only supported method is {ADS_METHOD}")
                case CallStarted() if len(streams) >= MAX_STREAMS:
                    text = f"too many xDS streams: the limit is {MAX_STREAMS}"
                    self._refuse(call, GrpcStatus.RESOURCE_EXHAUSTED, text)
                case CallStarted():
                    streams[call] = DiscoveryStream(call, self._server.watches, self._server.outlier_rules)
                case MessageReceived() if call in streams:
                    self._receive_request(call, event.data)
                case CallUnblocked() if call in streams:
                    streams[call].send_updates()
                case RequestEnded() | CallCancelled():
                    call.finish_call(GrpcStatus.OK, drop_unsent=True)
                    self._end_stream(call)
        self._flush()

    def _receive_request(self, call: GrpcCall, data: bytes) -> None:
        try:
            request = decode_request(data)
        except ValueError as error:
            self._refuse(call, GrpcStatus.INTERNAL, f"invalid DiscoveryRequest: {error}")
            return
        if len(request.names) > MAX_RESOURCES:
            text = f"too many resources: {len(request.names)} exceeds the limit of {MAX_RESOURCES}"
            self._refuse(call, GrpcStatus.RESOURCE_EXHAUSTED, text)
        else:
            self._server.streams[call].handle_request(request)

    def _refuse(self, call: GrpcCall, status: GrpcStatus, text: str) -> None:
        self._server.watches.warn("xds_stream_refused", reason=text)
        call.finish_call(status, text, drop_unsent=True)
        self._end_stream(call)

    def _end_stream(self, call: GrpcCall) -> None:
        stream = self._server.streams.pop(call, None)
        if stream is not None:
            stream.close()

    def _flush(self) -> None:
        output = self._framing.take_output()
        if output and not self.transport.is_closing():
            self.transport.write(output)
