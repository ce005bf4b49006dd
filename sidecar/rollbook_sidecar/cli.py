"""Entry point of the ``rollbook-sidecar`` command."""

import asyncio
import gc
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import click
lazy import uvloop

from rollbook import __version__
from rollbook_common.files.text_encoding import check_token_file
from rollbook_common.program import logs
from rollbook_common.program.system_resources import raise_descriptor_limit
from rollbook_common.settings.declarations import OptionGroup, settings_command
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.lifecycle.systemd_notifier import SystemdNotifier
from rollbook_sidecar.settings import SidecarSettings
from rollbook_sidecar.transport.http_server import ListenError

PROXY_CONNECTIONS: Final = 65_536
"""Number of connections to reserve file descriptors for when the proxy or xDS is enabled.

Many systems default to a soft limit of 1024, but allow a process to raise it.
"""


OPTION_GROUPS: Final = (
    OptionGroup(
        "Registry connection", common="--registry --token-file --namespace", advanced="--registry-ca"
    ),
    OptionGroup(
        "Registration",
        common="--service --ports --ip --group --metadata",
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
        advanced="--lookup-host --max-services --first-lookup-timeout",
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
    OptionGroup("DNS", common="--dns-port", advanced="--dns-host --dns-domain --dns-max-addresses"),
    OptionGroup("Lifecycle hooks and draining", advanced="--hooks-* --drain-* --linger --grace-period"),
    OptionGroup("Logging", common="--log-level --log-format"),
)


@settings_command(
    "rollbook-sidecar",
    SidecarSettings,
    summary="Register an application, send heartbeats for it, and serve service lookups on localhost.",
    version=__version__,
    groups=OPTION_GROUPS,
    check_files=lambda settings: check_token_file(settings.token_file),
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
        return uvloop.new_event_loop
    except ImportError:  # uvloop is not available on every platform
        return None
