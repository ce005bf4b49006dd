"""Detects registrations and stalled configuration reads on a relayed connection.

The requests are recognized by name, without parsing their protocols.
"""

import asyncio
import re
from typing import Final

from rollbook_sidecar.lifecycle.nacos_startup import NacosStartup

SLOW_RESPONSE_TIME: Final = 2.0
"""Seconds before a pending request is treated as failed. Nacos clients time out after 3 seconds."""

_CONFIG_READ: Final = re.compile(rb"ConfigQueryRequest|/cs/configs?\?")

_REGISTRATION: Final = re.compile(rb"InstanceRequest|SubscribeServiceRequest|/ns/instance")
"""Matches the requests that Spring and Dubbo send only after they have read their configurations.

Subscriptions are included because some applications only call services and never register.
"""

_SPRING_REGISTRATION: Final = re.compile(
    _REGISTRATION.pattern + rb"|ConfigBatchListenRequest|/configs/listener"
)
"""Also matches listener requests, which Spring sends only after it has read all of its configurations."""


class TrafficWatcher:
    """Reports a connection's registration, and any unanswered read of a configuration, to `NacosStartup`."""

    def __init__(self, startup: NacosStartup, *, runs_spring: bool) -> None:
        self._startup = startup
        self._registration = _SPRING_REGISTRATION if runs_spring else _REGISTRATION
        self._has_registered = False
        self._read_timeout: asyncio.TimerHandle | None = None

    def note_request(self, data: bytes) -> None:
        if self._has_registered:
            return
        if self._registration.search(data):
            self._has_registered = True
            self._startup.add_registered_connection()
        elif self._read_timeout is None and _CONFIG_READ.search(data):
            loop = asyncio.get_running_loop()
            self._read_timeout = loop.call_later(SLOW_RESPONSE_TIME, self._startup.note_interruption)

    def note_response(self) -> None:
        if self._read_timeout is not None:
            self._read_timeout.cancel()
            self._read_timeout = None

    def close(self) -> None:
        # If the connection closes while a read is unanswered, that read has failed. Do not cancel
        # `_read_timeout`, so that it still records the interruption.
        if self._has_registered:
            self._startup.remove_registered_connection()
