"""Entry point of the ``rollbook-registry`` command.

This module owns the process-wide concerns: signal handling, logging, the event loop implementation, and
garbage collector tuning. Keeping them out of :class:`RegistryServer` lets the server run inside another
process.
"""

import asyncio
import contextlib
import gc
import os
import signal
import sys
import time
from collections.abc import Callable
from typing import Final

import click
import structlog
lazy import uvloop  # unavailable on Windows

from rollbook import __version__
from rollbook.errors import Problem
from rollbook_common.program import logs
from rollbook_common.settings.declarations import OptionGroup, settings_command
from rollbook_registry.app.nacos_variables import find_login_request
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.runtime.essential_tasks import TaskSupervisor
from rollbook_registry.runtime.garbage_collection import GarbageCollector
from rollbook_registry.runtime.heap_trimming import HeapTrimmer
from rollbook_registry.runtime.loop_monitor import EventLoopMonitor
lazy from rollbook_registry.app import file_checks
lazy from rollbook_registry.notifications import sender

log = structlog.get_logger("rollbook.registry")

EXIT_USAGE: Final = 2

_NOTIFY_TEST_KEY: Final = "rollbook.notify_test"

FAILED_SHUTDOWN_TIMEOUT: Final = 20.0
"""Seconds to allow for shutdown after a task has failed, because shutdown may be waiting for that task."""


async def run_registry(
    settings: RegistrySettings, make_server: Callable[..., RegistryServer] = RegistryServer
) -> int:
    """Serve until a signal arrives or an essential task fails, and return the exit status."""
    stop = asyncio.Event()
    starting = asyncio.current_task()

    def request_stop() -> None:
        if starting is not None and not stop.is_set():
            # Startup may be blocked on etcd or on a file lock, so cancel it rather than wait.
            starting.cancel()
        stop.set()

    def stop_after_failure() -> None:
        request_stop()
        loop.call_later(FAILED_SHUTDOWN_TIMEOUT, lambda: os._exit(_report_end(supervisor)))

    supervisor = TaskSupervisor(stop_after_failure)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, request_stop)
    # Restoring a large catalog creates no garbage, yet collections would take two thirds of the startup time.
    # GarbageCollector enables them again once the server is running.
    gc.disable()
    try:
        async with (
            contextlib.AsyncExitStack() as outer,
            make_server(settings, supervisor=supervisor) as server,
        ):
            starting = None
            metrics, services = server.runtime_metrics, server.registry.catalog.services
            trimmer = HeapTrimmer()

            def manage_memory() -> None:
                collector.collect_garbage()
                trimmer.trim_if_due(services.instance_count + len(services), time.monotonic())

            # The collector and the monitor outlast the server, because a stopping replica keeps serving its
            # clients for minutes. With Python's default collector, it would pause for seconds at a time.
            with supervisor.supervise():
                collector = outer.enter_context(GarbageCollector(metrics, interval=settings.collect_interval))
                outer.enter_context(
                    EventLoopMonitor(
                        metrics,
                        max_step=settings.slow_callback,
                        on_check=manage_memory,
                        collector_seconds=lambda: collector.pause_seconds,
                    )
                )
                await stop.wait()
    except asyncio.CancelledError:
        if not stop.is_set():
            raise
    return _report_end(supervisor)


def _report_end(supervisor: TaskSupervisor) -> int:
    if supervisor.failure is None:
        log.info("stopped")
        return 0
    log.error(
        "registry_stopped",
        task=supervisor.failure.task,
        error=supervisor.failure.error,
        remedy="restart the registry; unless the error points to a problem with the host, report a bug and "
        "include the traceback from the preceding stopped event",
    )
    return 1


OPTION_GROUPS: Final = (
    OptionGroup(
        "Network and TLS",
        common="--host --http-port --session-port --grpc-port --tls-certificate-file --tls-key-file",
        advanced="--tls-* --allowed-hosts --trusted-proxies",
    ),
    OptionGroup(
        "Storage",
        common="--data-dir --etcd-endpoints --encryption-keys-file",
        advanced="--snapshot-* --store-timeout --etcd-* --saved-splits-file",
    ),
    OptionGroup("Backups", common="--backup-dir", advanced="--backup-*"),
    OptionGroup(
        "Access control",
        common="--auth",
        advanced="--operator-account --administrator-accounts --kubernetes-namespaces --audience "
        "--anonymous-configs --nacos-auth --nacos-admin-password-file --nacos-token-ttl "
        "--nacos-login-failures --service-roles --bridge-account --bridge-config-namespaces",
    ),
    OptionGroup("Single sign-on", advanced="--oidc-*"),
    OptionGroup(
        "High availability",
        common="--peers --peer-secret-file",
        advanced="--replicas --ordinal --peer-* --orphan-ttl --isolation-timeout",
    ),
    OptionGroup(
        "Heartbeats and expiry",
        common="--heartbeat-interval --unhealthy-after --remove-after",
        advanced="--operator-remove-after --empty-service-after --self-preservation-* "
        "--stuck-after --outage-retention",
    ),
    OptionGroup("Health checks of persistent instances", advanced="--check-*"),
    OptionGroup(
        "Configurations", advanced="--configs --max-configs --max-config-bytes --reject-broken-configs"
    ),
    OptionGroup("Notifications", advanced="--notify-*"),
    OptionGroup(
        "Nacos compatibility",
        common="--nacos",
        advanced="--nacos-* --max-nacos-* --udp-* --max-udp-* --shared-networks",
    ),
    OptionGroup(
        "Catalog limits",
        advanced="--max-instances --max-services --max-metadata-bytes --ownerless-share --max-events",
    ),
    OptionGroup(
        "Connections and requests",
        advanced="--max-connections* --request-timeout --keepalive-timeout --write-timeout --max-long-polls",
    ),
    OptionGroup(
        "Sessions",
        advanced="--max-sessions --ack-timeout --max-subscriptions --max-patterns "
        "--max-entries --max-barriers --max-deferred",
    ),
    OptionGroup("Console and runtime", advanced="--dashboard-links --collect-interval --slow-callback"),
    OptionGroup("Logging", common="--log-level --log-format"),
)


def _check_files(settings: RegistrySettings) -> None:
    # By default, the readers would log to standard output, where --print-config writes its TOML.
    logs.configure_logging("error", settings.log_format)
    file_checks.check_files(settings)


def _test_notifications(settings: RegistrySettings) -> None:
    try:
        receiver = settings.read_notification_receiver()
    except Problem as problem:
        raise click.UsageError(problem.detail) from None
    click.echo(f"Format: {receiver.format}")
    attempt = asyncio.run(sender.send_test_notification(receiver))
    if attempt.status:
        click.echo(f"Status: {attempt.status}\nBody:   {attempt.body}")
    if attempt.failure is not None:
        message = f"the test notification was not delivered: {attempt.failure.reason}"
        raise click.ClickException(message)
    click.echo("The receiver accepted the test notification.")


# This flag is not a setting, so that no variable or file can turn every start into a test.
@click.option(
    "--notify-test",
    is_flag=True,
    expose_value=False,
    callback=lambda context, _, value: context.meta.update({_NOTIFY_TEST_KEY: value}),
    help="Send a test notification, print the receiver's response, and exit.",
)
@settings_command(
    "rollbook-registry",
    RegistrySettings,
    summary="Run the Rollbook registry, a Nacos-compatible service discovery and configuration server.",
    version=__version__,
    groups=OPTION_GROUPS,
    check_files=_check_files,
)
def main(settings: RegistrySettings) -> None:
    logs.configure_logging(settings.log_level, settings.log_format)
    if click.get_current_context().meta.get(_NOTIFY_TEST_KEY):
        _test_notifications(settings)
        return
    if (variable := find_login_request(os.environ)) and not settings.needs_login:
        log.warning(
            "nacos_variable_ignored",
            variable=variable,
            effect="this registry ignores Nacos variables, so Nacos clients can connect without logging in",
            remedy="set --auth users and --nacos-admin-password-file",
        )
    serve(settings)


def serve(settings: RegistrySettings, make_server: Callable[..., RegistryServer] = RegistryServer) -> None:
    """Run a registry until it stops, and exit the process if it has failed."""
    try:
        if sys.platform == "win32":
            status = asyncio.run(run_registry(settings, make_server))
        else:
            status = uvloop.run(run_registry(settings, make_server))
    except Problem as problem:
        log.error("cannot_start", error=problem.detail)  # noqa: TRY400  # a traceback would not help
        sys.exit(EXIT_USAGE)
    except (OSError, LookupError) as error:
        log.error("cannot_start", error=str(error))  # noqa: TRY400  # a traceback would not help
        sys.exit(1)
    if status:
        sys.exit(status)
