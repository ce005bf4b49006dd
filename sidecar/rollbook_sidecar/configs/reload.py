"""Notifies the application of changed files with a POST request or a signal, retrying until it succeeds."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal
from urllib.parse import urlsplit

import structlog

from rollbook._shared.model.identifiers import format_url_host
from rollbook._shared.net import http_probe
from rollbook_sidecar.configs.processes import find_main_processes

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from rollbook._shared.configs.files import ReloadTarget

log = structlog.get_logger("rollbook.sidecar")

RELOAD_TIMEOUT: Final = 60.0
"""Seconds to wait for a response. This is generous because the application may reload before responding."""

MIN_RETRY_DELAY: Final = 1.0
MAX_RETRY_DELAY: Final = 30.0

DEFAULT_HTTP_PORT: Final = 80

_RESPONSE_READ_TIMEOUT: Final = 1.0

_SUCCESS: Final = range(200, 300)

ReloadState = Literal["none", "due", "done"]


class ReloadError(Exception):
    """The application could not be notified of a change."""


class ApplicationReloader:
    """Delivers reload notifications, with exponential backoff after failures.

    Attributes:
        state: ``none`` before the first change, ``due`` while a notification is pending, and ``done`` after
            it has been delivered.
        last_error: the reason why the last attempt failed, or an empty string if it succeeded.
        listeners: callbacks that run when the state, the error or one of the counts changes.
    """

    def __init__(
        self, reload_application: Callable[[], Awaitable[None]], note_done: Callable[[], None]
    ) -> None:
        self.state: ReloadState = "none"
        self.last_error = ""
        self.success_count = 0
        self.failure_count = 0
        self.listeners: list[Callable[[], None]] = []
        self._reload_application = reload_application
        self._note_done = note_done
        self._requested = asyncio.Event()

    def request_reload(self) -> None:
        self.state = "due"
        self._requested.set()
        self._notify_listeners()

    def _notify_listeners(self) -> None:
        for listener in self.listeners:
            listener()

    async def run(self) -> None:
        while True:
            await self._requested.wait()
            delay = MIN_RETRY_DELAY
            while self.state == "due":
                self._requested.clear()
                if await self._try_to_reload():
                    # If the files changed again during the reload, another reload is needed.
                    if not self._requested.is_set():
                        self.state = "done"
                        self._note_done()
                    self._notify_listeners()
                    continue
                self._notify_listeners()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(delay):
                        await self._requested.wait()
                        delay = MIN_RETRY_DELAY / 2
                delay = min(2 * delay, MAX_RETRY_DELAY)

    async def _try_to_reload(self) -> bool:
        try:
            async with asyncio.timeout(RELOAD_TIMEOUT):
                await self._reload_application()
        except (ReloadError, OSError, TimeoutError) as error:
            reason = str(error) or f"no response within {RELOAD_TIMEOUT:g} s"
            self.failure_count += 1
            if reason != self.last_error:
                log.warning("application_not_reloaded", reason=reason, then="retrying")
            self.last_error = reason
            return False
        self.success_count += 1
        self.last_error = ""
        log.info("application_reloaded")
        return True


def make_reload_function(target: ReloadTarget, directory: Path) -> Callable[[], Awaitable[None]]:
    """Return a function that notifies the application that the files in ``directory`` have changed."""
    if target.url:
        return lambda: send_reload_request(target.url)

    async def send() -> None:
        await asyncio.to_thread(send_signal, target, directory)

    return send


async def send_reload_request(url: str) -> None:
    parts = urlsplit(url)
    host, port = parts.hostname or "", parts.port or DEFAULT_HTTP_PORT
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    request = http_probe.encode_request(
        "POST", path, authority=f"{format_url_host(host)}:{port}", user_agent="rollbook-sidecar"
    )
    reader, writer = await _connect_to_loopback(host, port)
    try:
        writer.write(request)
        status = await http_probe.read_final_status(reader, lenient=True)
        # The status alone decides the result, even if the application then resets the connection.
        with contextlib.suppress(OSError):
            await http_probe.discard_response(reader, timeout=_RESPONSE_READ_TIMEOUT)
    except http_probe.InvalidResponseError as error:
        raise ReloadError(f"POST {url} failed: {error}") from None
    finally:
        writer.close()
    if status not in _SUCCESS:
        raise ReloadError(f"POST {url} returned status {status}")


async def _connect_to_loopback(host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    # Do not resolve "localhost" through DNS, which could point it to another machine.
    addresses = ("127.0.0.1", "::1") if host.lower() == "localhost" else (host,)
    errors = []
    for address in addresses:
        try:
            return await asyncio.open_connection(address, port)
        except OSError as error:
            errors.append(error)
    raise errors[0]


def send_signal(target: ReloadTarget, directory: Path) -> None:
    number = signal.Signals[f"SIG{target.signal}"]
    if target.pid_file:
        try:
            pids = [int(Path(target.pid_file).read_text().split()[0])]
        except (ValueError, IndexError):
            raise ReloadError(f"{target.pid_file} does not contain a process ID") from None
        if pids[0] <= 1:
            raise ReloadError(f"{target.pid_file} contains PID {pids[0]}, but the PID must be greater than 1")
    elif not directory.is_mount():
        # On a shared file system, the search would also find unrelated processes.
        raise ReloadError(
            f"cannot find the process to signal, because {directory} is not a pod volume; "
            f"use signal:{target.signal}:FILE to name a PID file"
        )
    else:
        pids = find_main_processes(directory)
        if not pids:
            raise ReloadError(
                "cannot find a process that mounts the files; reloading by signal requires "
                "shareProcessNamespace"
            )
    for pid in pids:
        try:
            os.kill(pid, number)
        except PermissionError:
            raise ReloadError(
                f"cannot signal process {pid}, because it runs as a different user; "
                "give the application the same runAsUser as the sidecar"
            ) from None
