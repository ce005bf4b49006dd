"""Starts, monitors and stops the components of a ``rollbook dev`` session.

The registry starts first, and configurations are published next so that the application can read them at
startup. Each instance then starts its sidecar, followed by the application. All of this runs in one task
group, so the session ends if the registry or a sidecar exits unexpectedly. The registry is stopped last,
which lets the sidecars deregister their instances.
"""

import asyncio
import contextlib
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import click

from rollbook.model.identifiers import is_loopback_host
from rollbook_cli.connection.api_client import ApiClient, open_http, parse_at_option
from rollbook_cli.dev.config_publishing import publish_directory
from rollbook_cli.dev.ports import (
    USUAL_APPLICATION_PORT,
    RegistryPorts,
    choose_registry_ports,
    list_free_ports,
)
from rollbook_cli.output import exit_codes
from rollbook_cli.processes.children import (
    ChildProcess,
    ProcessGuard,
    RollbookProcess,
    StopSignals,
    start_application,
)

LOOPBACK: Final = "127.0.0.1"


PORT_PLACEHOLDER: Final = "{port}"


SILENT_APPLICATION_TIMEOUT: Final = 10.0
"""Seconds to wait before warning that the application is not listening on its port."""


class DevOptions(NamedTuple):
    """The options of ``rollbook dev``.

    Attributes:
        command: the application's command line. It is empty if no application needs to be started.
        port: the port of the first instance, or 0 to choose a free port.
        at: the global options, which are the registry address, token, TLS settings, namespace and group.
        joins_registry: whether to use the existing registry at that address instead of starting one.
        credentials: the options that sidecars need to connect to that registry.
    """

    command: tuple[str, ...]
    name: str
    port: int
    instances: int
    configs: Path | None
    registry_port: int
    session_port: int
    grpc_port: int
    lookup_port: int
    logs: bool
    at: dict[str, Any]
    joins_registry: bool
    credentials: dict[str, object]


async def run_until_stopped(options: DevOptions) -> int:
    signals = StopSignals()
    async with ProcessGuard() as guard:
        running, received = await signals.run(DevSession(options, guard))
    if received is not None:
        return exit_codes.for_signal(received)
    try:
        return running.result()
    except* (OSError, click.ClickException) as errors:
        for error in errors.exceptions:
            click.echo(
                f"Error: {error.message if isinstance(error, click.ClickException) else error}", err=True
            )
    return exit_codes.FAILURE


class DevSession:
    """Owns the processes that one invocation of ``rollbook dev`` starts."""

    def __init__(self, options: DevOptions, guard: ProcessGuard) -> None:
        self._options = options
        self._guard = guard
        self._scope = {name: options.at[name] for name in ("namespace", "group")}
        self._registry_url = parse_at_option(options.at["address"]) if options.joins_registry else ""
        self._sidecar_registry = ""
        self._sidecar_port = 0
        self._registry: RollbookProcess | None = None
        self._instance_processes: list[ChildProcess] = []

    async def run(self) -> int:
        """Start all components, wait for every instance to exit, and return the highest exit code.

        Raises:
            ExceptionGroup: a component failed to start or exited unexpectedly.
        """
        options = self._options
        async with asyncio.TaskGroup() as tasks:
            background = []
            if options.joins_registry:
                parts = urlsplit(self._registry_url)
                scheme = "rollbooks://" if parts.scheme == "https" else ""
                # The session port is unknown, but the HTTP port also accepts sessions.
                self._sidecar_registry = f"{scheme}{parts.netloc}"
                background.append(tasks.create_task(self._warn_if_unreachable()))
            else:
                self._registry = await self._start_registry()
                background.append(tasks.create_task(self._registry.raise_failure()))
            _print_part("registry", f"{self._registry_url}/  (web console)")
            if options.configs is not None:
                is_published = asyncio.Event()
                background.append(tasks.create_task(self._publish_configs(options.configs, is_published)))
                await is_published.wait()
            free_ports = list_free_ports(options.port or USUAL_APPLICATION_PORT)
            instances = [
                tasks.create_task(
                    self._run_instance(number, next(free_ports) if options.command else options.port)
                )
                for number in range(1, options.instances + 1)
            ]
            statuses = await asyncio.gather(*instances)
            for task in background:
                task.cancel()
        return max(statuses)

    async def stop(self, number: signal.Signals) -> None:
        """Stop the applications and their sidecars, and then stop the registry."""
        await asyncio.gather(
            *(
                each.stop(signal.SIGTERM if isinstance(each, RollbookProcess) else number)
                for each in self._instance_processes
            )
        )
        if self._registry is not None:
            await self._registry.stop()

    def kill(self) -> None:
        for each in [*self._instance_processes, *filter(None, [self._registry])]:
            each.kill()

    async def _warn_if_unreachable(self) -> None:
        async with open_http(self._options.at["tls"]) as http:
            try:
                await ApiClient(self._registry_url, http).fetch_text("/healthz")
            except click.ClickException as error:
                click.echo(f"Warning: {error.message}", err=True)

    async def _start_registry(self) -> RollbookProcess:
        options = self._options
        ports = choose_registry_ports(
            RegistryPorts(options.registry_port, options.session_port, options.grpc_port, options.lookup_port)
        )
        registry = await RollbookProcess.start(
            "registry",
            "rollbook_registry.app.cli",
            {
                "host": LOOPBACK,
                "http_port": ports.http,
                "session_port": ports.session,
                "grpc_port": ports.grpc,
                "data_dir": self._guard.directory / "registry",
                "auth": "none",
            },
            self._guard,
            self._report_log,
        )
        self._sidecar_port = ports.sidecar
        self._sidecar_registry = f"{LOOPBACK}:{registry.serving['sessions']}"
        self._registry_url = f"http://{LOOPBACK}:{registry.serving['http']}"
        return registry

    async def _run_instance(self, number: int, port: int) -> int:
        """Run one application instance and its sidecar. If ``port`` is 0, nothing is registered."""
        options = self._options
        suffix = f"-{number}" if options.instances > 1 else ""
        name = f"{options.name}{suffix}"
        registration: dict[str, object] = {}
        if port:
            registration = {"service": options.name, "ports": port, "instance_id": name}
        if is_loopback_host(urlsplit(self._registry_url).hostname or ""):
            registration["ip"] = LOOPBACK
        reporter = _InstanceReporter(name, port, self._report_log)
        sidecar = await RollbookProcess.start(
            f"sidecar{suffix}",
            "rollbook_sidecar.cli",
            {
                "registry": self._sidecar_registry,
                "lookup_port": self._sidecar_port if number == 1 else 0,
                "hooks_port": 0,
                **self._scope,
                **options.credentials,
                **registration,
            },
            self._guard,
            reporter.report_log,
        )
        self._instance_processes.append(sidecar)
        sidecar_url = f"http://{LOOPBACK}:{sidecar.serving['lookups'].rpartition(' ')[2]}"
        _print_part(sidecar.name, f"{sidecar_url}/services")
        if not options.command:
            await sidecar.raise_failure()
        application = await start_application(
            name,
            [word.replace(PORT_PLACEHOLDER, str(port)) for word in options.command],
            {
                "PORT": str(port),
                "ROLLBOOK_SIDECAR": sidecar_url,
                "ROLLBOOK_AT": self._registry_url,
                "ROLLBOOK_REGISTRY": self._sidecar_registry,
                "ROLLBOOK_NAMESPACE": self._scope["namespace"],
            },
            self._guard,
            reads_input=options.instances == 1,
        )
        self._instance_processes.append(application)
        _print_part(name, f"http://{LOOPBACK}:{port}/")
        with reporter.watch_start():
            status = await self._wait_for_application(application, sidecar)
        await sidecar.stop()
        if status or options.instances > 1:
            click.echo(f"{name} exited with code {status}", err=True)
        return status

    async def _wait_for_application(self, application: ChildProcess, sidecar: RollbookProcess) -> int:
        async with asyncio.TaskGroup() as tasks:
            failing = tasks.create_task(sidecar.raise_failure())
            status = await application.wait()
            failing.cancel()
        return status

    async def _publish_configs(self, directory: Path, is_published: asyncio.Event) -> None:
        at = self._options.at
        async with open_http(at["tls"]) as http:
            api = ApiClient(self._registry_url, http, at["token"], **self._scope)
            await publish_directory(api, directory, is_published)

    def _report_log(self, part: str, entry: dict[str, Any]) -> None:
        if self._options.logs:
            event, level = entry.pop("event", ""), entry.pop("level", "")
            entry.pop("timestamp", None)
            fields = " ".join(f"{name}={value}" for name, value in entry.items())
            click.echo(f"[{part}] {level}: {event} {fields}".rstrip(), err=True)


class _InstanceReporter:
    """Reports changes in the application's health, based on its sidecar's log."""

    def __init__(self, name: str, port: int, report_log: Callable[[str, dict[str, Any]], None]) -> None:
        self._name = name
        self._port = port
        self._report_log = report_log
        self._has_answered = False

    def report_log(self, part: str, entry: dict[str, Any]) -> None:
        match entry.get("event"):
            case "application_up":
                self._has_answered = True
                click.echo(f"{self._name} is healthy", err=True)
            case "application_down":
                click.echo(f"{self._name} is unhealthy: {entry.get('reason', '')}", err=True)
        self._report_log(part, entry)

    @contextlib.contextmanager
    def watch_start(self) -> Iterator[None]:
        timer = asyncio.get_running_loop().call_later(SILENT_APPLICATION_TIMEOUT, self._warn_if_silent)
        try:
            yield
        finally:
            timer.cancel()

    def _warn_if_silent(self) -> None:
        if not self._has_answered:
            click.echo(
                f"{self._name} is not listening on port {self._port} yet. Make it read the PORT environment "
                "variable, put {port} in its command line, or use --port to specify the port that it uses.",
                err=True,
            )


def _print_part(name: str, address: str) -> None:
    click.echo(f"{name:<10} {address}", err=True)
