"""Detects Nacos gRPC clients that have stopped responding without closing their connections."""

from collections.abc import Callable
from typing import Final

from rollbook_common.nacos import messages
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.grpc.client_state import NacosConnection
from rollbook_registry.api.nacos.grpc.stream import NacosStream
lazy from rollbook_registry.transport.grpc.connection import GrpcServerConnection

STALL_THRESHOLD: Final = 3.0
"""A gap of this many seconds between silence checks indicates that this process has stalled.

Clients that disconnect within the same number of seconds after a stall are assumed to have timed out rather
than shut down.
"""

LATE_THRESHOLD: Final = 1.25
"""A silence check is late if it runs this many seconds after the previous check, instead of one second.

A late check means that the registry has been busy, so a client's request may have arrived without being read.
Such a check does not repeat any configuration pushes.
"""


class SilenceDetector:
    def __init__(
        self, context: NacosContext, clock: Callable[[], float], next_request_id: Callable[[], str]
    ) -> None:
        self._context = context
        self._clock = clock
        self._next_request_id = next_request_id
        self._last_check_at = clock()
        self._stall_ended_at = self._last_check_at - STALL_THRESHOLD
        self._detections_sent_at: dict[GrpcServerConnection, float] = {}

    def check_streams(self, streams: list[NacosStream]) -> None:
        """Probe idle clients, and terminate the stream of any client that does not respond in time."""
        now = self._clock()
        if now - self._last_check_at >= STALL_THRESHOLD:
            self._stall_ended_at = now
        is_late = now - self._last_check_at >= LATE_THRESHOLD
        self._last_check_at = now
        settings = self._context.settings
        silent_since = now - settings.nacos_detect_after
        previous, self._detections_sent_at = self._detections_sent_at, {}
        for stream in streams:
            connection, transport = stream.connection, stream.transport
            if connection is None:
                continue
            connection.config_listener.expire_pushes(now)
            # Repeat a push only if the registry is waiting for the client, and not the other way around.
            if not is_late and not transport.owes_response:
                connection.config_listener.repeat_pushes(now)
            if connection.last_active_at > silent_since:
                continue
            sent_at = previous.get(transport)
            if sent_at is None or sent_at < connection.last_active_at:
                self._detections_sent_at[transport] = now
                stream.send_server_request(messages.ClientDetection(request_id=self._next_request_id()))
            elif now - sent_at < settings.nacos_detect_timeout:
                self._detections_sent_at[transport] = sent_at
            else:
                stream.terminate_stream("the client stopped responding")

    def has_recently_stalled(self) -> bool:
        now = self._clock()
        return now - self._last_check_at >= STALL_THRESHOLD or now - self._stall_ended_at < STALL_THRESHOLD

    def is_detection_unanswered(self, stream: NacosStream, connection: NacosConnection) -> bool:
        """Return whether a probe is pending, which suggests a network failure rather than a shutdown."""
        return self._detections_sent_at.get(stream.transport, -1.0) >= connection.last_active_at
