"""Reports readiness and shutdown to systemd, and feeds its watchdog (sd_notify)."""

import asyncio
import os
import socket
from collections.abc import Mapping
from typing import Final

import structlog

log = structlog.get_logger("rollbook.sidecar")

SOCKET_VARIABLE: Final = "NOTIFY_SOCKET"
WATCHDOG_INTERVAL_VARIABLE: Final = "WATCHDOG_USEC"
WATCHDOG_PID_VARIABLE: Final = "WATCHDOG_PID"


class SystemdNotifier:
    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        path = environment.get(SOCKET_VARIABLE, "")
        # A leading "@" denotes an abstract socket, whose real name starts with a NUL byte.
        self._address = f"\0{path[1:]}" if path.startswith("@") else path
        is_watched = environment.get(WATCHDOG_PID_VARIABLE, str(os.getpid())) == str(os.getpid())
        microseconds = environment.get(WATCHDOG_INTERVAL_VARIABLE, "")
        self._watchdog_interval = int(microseconds) / 1e6 if is_watched and microseconds.isdecimal() else 0.0

    def notify_ready(self) -> None:
        self._send_notification("READY=1")

    def notify_stopping(self) -> None:
        self._send_notification("STOPPING=1")

    async def feed_watchdog(self) -> None:
        while self._address and self._watchdog_interval:
            self._send_notification("WATCHDOG=1")
            await asyncio.sleep(self._watchdog_interval / 2)

    def _send_notification(self, message: str) -> None:
        if not self._address:
            return
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
                connection.settimeout(0)
                connection.sendto(message.encode(), self._address)
        except OSError as error:
            log.warning("systemd_not_notified", message=message, reason=error.strerror or str(error))
