"""Notifies the application of changed files with a POST request or a signal, retrying until it succeeds."""

import asyncio
import contextlib
import dataclasses
import math
import os
import signal
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, Literal
from urllib.parse import urlsplit

import structlog

from rollbook.backoff import compute_backoff
from rollbook.model.identifiers import format_url_host
from rollbook_common.configs.mount_options import ReloadTarget
from rollbook_common.net import http_probe
from rollbook_common.program.waiting import wait_for_event
from rollbook_sidecar.configs.core.signal_targets import STARTUP_TIME, Process, is_pid_file_stale, plan_signal
from rollbook_sidecar.configs.process_table import PAUSE_PROCESS, PROCESS_DIRECTORY, ProcessTable, get_uptime

log = structlog.get_logger("rollbook.sidecar")

RELOAD_TIMEOUT: Final = 60.0
"""Seconds to wait for a response. This is generous because the application may reload before responding."""

LISTEN_TIMEOUT: Final = 60.0
"""Seconds that the application has to open its port before the reload is reported as failed."""

POLL_INTERVAL: Final = 0.25
"""Seconds between checks while the application is starting."""

MIN_RETRY_DELAY: Final = 1.0
MAX_RETRY_DELAY: Final = 30.0

DEFAULT_HTTP_PORT: Final = 80

_RESPONSE_READ_TIMEOUT: Final = 1.0

_SUCCESS: Final = range(200, 300)

type ReloadState = Literal["none", "due", "done"]


class ReloadError(Exception):
    """The application could not be notified of a change."""


class NotReadyError(ReloadError):
    """The application cannot be notified yet, so the sidecar polls until it can.

    Attributes:
        patience: how many seconds the wait can last before it counts as a failure.
    """

    def __init__(self, reason: str, *, patience: float = math.inf) -> None:
        super().__init__(reason)
        self.patience = patience


@dataclasses.dataclass
class Change:
    """A change to the files, and the progress of its delivery.

    Attributes:
        time: seconds since boot. A program that starts later reads the new files.
        notified: the URL or the processes that have been notified, which retries must skip.
        finished: the main processes of the containers that need nothing more.
    """

    time: float = dataclasses.field(default_factory=get_uptime)
    notified: set[object] = dataclasses.field(default_factory=set)
    finished: set[object] = dataclasses.field(default_factory=set)


class ApplicationReloader:
    """Delivers reload notifications, with exponential backoff after failures.

    Attributes:
        state: ``none`` before the first change, ``due`` while a notification is pending, and ``done`` after
            it has been delivered or the application has started with the new files.
        last_error: the reason why the last attempt failed. It is empty while the application is starting.
        listeners: callbacks that run when the state, the error or one of the counts changes.
    """

    def __init__(
        self, reload_application: Callable[[Change], Awaitable[None]], note_done: Callable[[], None]
    ) -> None:
        self.state: ReloadState = "none"
        self.last_error = ""
        self.success_count = 0
        self.failure_count = 0
        self.listeners: list[Callable[[], None]] = []
        self._reload_application = reload_application
        self._note_done = note_done
        self._change = Change()
        self._due_since = 0.0
        self._expects_change = False
        self._requested = asyncio.Event()

    def expect_change(self) -> None:
        """Prevent a reload that finishes during a write from removing the marker that the write relies on."""
        self._expects_change = True

    def request_reload(self) -> None:
        self._change, self._expects_change = Change(), False
        if self.state != "due":
            self.state, self._due_since = "due", self._change.time
        self._requested.set()
        self._notify_listeners()

    def _notify_listeners(self) -> None:
        for listener in self.listeners:
            listener()

    async def run(self) -> None:
        retries = 0
        while True:
            if self.state != "due":
                await self._requested.wait()
            if self._requested.is_set():
                retries = 0
            self._requested.clear()
            error = await self._try_to_reload(self._change)
            if error is None:
                continue
            if isinstance(error, NotReadyError):
                pause = MIN_RETRY_DELAY if self.last_error else POLL_INTERVAL
            else:
                pause, retries = compute_backoff(retries, MIN_RETRY_DELAY, MAX_RETRY_DELAY), retries + 1
            await wait_for_event(self._requested, pause)

    async def _try_to_reload(self, change: Change) -> Exception | None:
        before = self.state, self.last_error, self.success_count, self.failure_count
        notified_count = len(change.notified)
        error, reason = None, ""
        try:
            async with asyncio.timeout(RELOAD_TIMEOUT):
                await self._reload_application(change)
        except (ReloadError, OSError, TimeoutError) as caught:
            error = caught
            if not isinstance(error, NotReadyError) or get_uptime() - self._due_since >= error.patience:
                reason = str(error) or f"no response within {RELOAD_TIMEOUT:g} s"
                self.failure_count += 1
        if len(change.notified) > notified_count:
            self.success_count += 1
            log.info("application_reloaded")
        elif error is None and not change.notified:
            log.info("application_reload_skipped", reason="the application started after the change")
        if reason and reason != self.last_error:
            log.warning("application_not_reloaded", reason=reason, then="retrying")
        self.last_error = reason
        # If the files changed again during the reload, another reload is needed.
        if error is None and change is self._change:
            self.state = "done"
            if not self._expects_change:
                self._note_done()
        if before != (self.state, self.last_error, self.success_count, self.failure_count):
            self._notify_listeners()
        return error


def make_reload_function(target: ReloadTarget, directory: Path) -> Callable[[Change], Awaitable[None]]:
    """Return a function that notifies the application that the files in ``directory`` have changed."""

    async def send(change: Change) -> None:
        if target.url:
            await send_reload_request(target.url)
            change.notified.add(target.url)
        else:
            await asyncio.to_thread(send_signal, target, directory, change)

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
    if isinstance(errors[0], ConnectionRefusedError):
        raise NotReadyError(
            f"nothing is listening on {format_url_host(host)}:{port}; check that the application is running "
            "and that the reload URL has the right port",
            patience=LISTEN_TIMEOUT,
        )
    raise errors[0]


def send_signal(target: ReloadTarget, directory: Path, change: Change) -> None:
    """Signal the processes that need the change and are ready for it, and raise an error if others remain."""
    number = signal.Signals[f"SIG{target.signal}"]
    if target.pid_file and not PROCESS_DIRECTORY.exists():
        # Systems without /proc, such as macOS, do not reveal which signals a process handles.
        pid, _ = _read_pid_file(Path(target.pid_file))
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            raise _make_stale_pid_error(target.pid_file, pid) from None
        change.notified.add(target.pid_file)
        return
    errors: list[ReloadError] = []
    for main in _find_applications(target, directory):
        if (main.pid, main.start) not in change.finished:
            try:
                _signal_application(main, number, change)
                change.finished.add((main.pid, main.start))
            except ReloadError as error:
                errors.append(error)
    if errors:
        # Report a failure in preference to a normal wait.
        raise min(errors, key=lambda error: error.patience if isinstance(error, NotReadyError) else 0)


def _signal_application(main: Process, number: signal.Signals, change: Change) -> None:
    plan = plan_signal(main, number, changed_at=change.time, now=get_uptime())
    error = NotReadyError("the application is starting") if plan.is_starting else None
    for process in plan.targets:
        if (process.pid, process.start) not in change.notified:
            try:
                os.kill(process.pid, number)
                change.notified.add((process.pid, process.start))
            except ProcessLookupError:
                error = error or NotReadyError("the application is restarting")
            except PermissionError:
                error = NotReadyError(
                    f"cannot signal process {process.pid}, because it runs as a different user; "
                    "give the application the same runAsUser as the sidecar",
                    patience=0,
                )
    if (culprit := plan.unhandled) is not None:
        error = NotReadyError(
            f"{number.name} was not sent, because process {culprit.pid} ({culprit.name}) has no handler for "
            "it; handle the signal in a foreground process, or reload with another signal or a URL",
            patience=0,
        )
    if error is not None:
        raise error


def _find_applications(target: ReloadTarget, directory: Path) -> list[Process]:
    if target.pid_file:
        pid, written_at = _read_pid_file(Path(target.pid_file))
        process = ProcessTable().read_process(pid)
        if process is None or is_pid_file_stale(process, written_at):
            raise _make_stale_pid_error(target.pid_file, pid)
        return [process]
    if not directory.is_mount():
        # On a shared file system, the search would also find unrelated processes.
        raise ReloadError(
            f"cannot find the process to signal, because {directory} is not a pod volume; "
            f"use signal:{target.signal}:FILE to name a PID file"
        )
    if found := ProcessTable().find_main_processes(directory):
        return found
    # In a shared namespace, the pause container has PID 1 and the sidecar's parent is not visible.
    if os.getpid() == PAUSE_PROCESS or os.getppid():
        raise ReloadError(
            "cannot find a process that mounts the files; reloading by signal requires shareProcessNamespace"
        )
    raise NotReadyError("the application is not running")


def _make_stale_pid_error(pid_file: str, pid: int) -> NotReadyError:
    return NotReadyError(
        f"{pid_file} is stale: the process that had PID {pid} when the file was written is no longer "
        "running; start the application, or correct the path",
        patience=STARTUP_TIME,
    )


def _read_pid_file(path: Path) -> tuple[int, float]:
    """Return the PID in a file, and when the file was written in seconds since boot."""
    try:
        pid = int(path.read_text().split()[0])
        written_at = path.stat().st_mtime - time.time() + get_uptime()
    except FileNotFoundError, IndexError:
        raise NotReadyError(
            f"{path} is missing or empty; start the application, or correct the path", patience=STARTUP_TIME
        ) from None
    except ValueError:
        raise ReloadError(f"{path} does not contain a process ID") from None
    if pid <= 1:
        raise ReloadError(f"{path} contains PID {pid}, but the PID must be greater than 1")
    return pid, written_at
