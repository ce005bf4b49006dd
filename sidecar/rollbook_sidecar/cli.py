"""Entry point of the ``rollbook-sidecar`` command, with support for systemd notifications (sd_notify)."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Final

import click
import structlog

from rollbook import __version__
from rollbook_common.program import logs
from rollbook_common.program.system_resources import raise_descriptor_limit
from rollbook_common.settings.declarations import OptionGroup, settings_command
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings
from rollbook_sidecar.transport.http_server import ListenError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

log = structlog.get_logger("rollbook.sidecar")

PROXY_CONNECTIONS: Final = 65_536
"""Number of connections to reserve file descriptors for when the proxy or xDS is enabled.

Many systems default to a soft limit of 1024, but allow a process to raise it.
"""

SOCKET_VARIABLE: Final = "NOTIFY_SOCKET"
WATCHDOG_INTERVAL_VARIABLE: Final = "WATCHDOG_USEC"
WATCHDOG_PID_VARIABLE: Final = "WATCHDOG_PID"


OPTION_GROUPS: Final = (
    OptionGroup("Registry connection", common="--registry --token-file", advanced="--registry-ca"),
    OptionGroup(
        "Registration",
        common="--service --ports --ip --namespace --group --metadata",
        advanced="--cluster --weight --instance-id --preferred-networks --owner --pod-name --node-name",
    ),
    OptionGroup(
        "Health checks and heartbeats",
        common="--health-check",
        advanced="--check-* --heartbeat-interval --unhealthy-after --remove-after",
    ),
    OptionGroup(
        "Lookups",
        common="--lookup-port --subscribe --cache-dir",
        advanced="--lookup-host --home-namespace --max-services --first-lookup-timeout --reread-interval "
        "--save-interval",
    ),
    OptionGroup(
        "Configurations",
        common="--configs --configs-dir",
        advanced="--configs-* --max-configs --max-config-bytes",
    ),
    OptionGroup(
        "Load balancing and proxy",
        common="--strategy --proxy --xds-port",
        advanced="--prefer-zone --slow-start --outlier-* --proxy-*",
    ),
    OptionGroup("Lifecycle hooks and draining", advanced="--hooks-* --drain-* --linger --grace-period"),
    OptionGroup("Logging", common="--log-level --log-format"),
)


@settings_command(
    "rollbook-sidecar",
    SidecarSettings,
    summary="Register an application, send heartbeats for it, and serve service lookups on localhost.",
    version=__version__,
    groups=OPTION_GROUPS,
)
def main(settings: SidecarSettings) -> None:
    logs.configure_logging(settings.log_level, settings.log_format)
    if settings.proxy or settings.xds_port:
        raise_descriptor_limit(PROXY_CONNECTIONS)
    try:
        with asyncio.Runner(loop_factory=_loop_factory()) as runner:
            runner.run(_run_until_signal(settings))
    except ListenError as error:
        raise click.ClickException(str(error)) from None


async def _run_until_signal(settings: SidecarSettings) -> None:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    # Start the only worker thread now, because the application could later exhaust the pod's PID limit.
    disk_worker = ThreadPoolExecutor(1, thread_name_prefix="disk")
    disk_worker.submit(int)
    loop.set_default_executor(disk_worker)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    notifier = SystemdNotifier()
    sidecar = Sidecar(settings)

    async def notify_when_ready() -> None:
        await sidecar.wait_for_config_files()
        notifier.notify_ready()

    async with sidecar.running(), asyncio.TaskGroup() as tasks:
        # Exclude the objects created at startup from garbage collection, which shortens pauses during
        # lookups.
        gc.freeze()
        background = [
            tasks.create_task(notify_when_ready(), name="rollbook-ready"),
            tasks.create_task(notifier.feed_watchdog(), name="rollbook-watchdog"),
        ]
        await stop.wait()
        notifier.notify_stopping()
        for task in background:
            task.cancel()


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop  # noqa: PLC0415  # not available on every platform
    except ImportError:
        return None
    return uvloop.new_event_loop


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
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as connection:
                connection.settimeout(0)
                connection.sendto(message.encode(), self._address)
        except OSError as error:
            log.warning("systemd_not_notified", message=message, reason=error.strerror or str(error))
