"""Implements ``rollbook register --port``, which keeps an instance registered while a command runs.

The CLI does part of a sidecar's job here. It registers the instance through the SDK, runs the health check
locally, and reports the result to the registry. On shutdown, it deregisters the instance and waits for
subscribers to acknowledge the removal before it signals the application, so that callers stop sending
requests first.
"""

import asyncio
import contextlib
import signal
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from http import HTTPStatus
from typing import Final

import click
import msgspec

from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.events import Event, Rejected
from rollbook.model import Entry
from rollbook.model.identifiers import format_url_host
from rollbook.model.records import Check
from rollbook.timeouts import REFUSAL_RETRY_INTERVAL
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.connection_errors import LOG_IN, explain_session_errors
from rollbook_cli.connection.server_choice import find_session_address, make_session_address
from rollbook_cli.output import exit_codes
from rollbook_cli.processes.children import ChildProcess, ProcessGuard, StopSignals, start_application
from rollbook_common.files.text_encoding import read_token_file
from rollbook_common.net.application_health import HealthState, check_http_health, check_tcp_health
from rollbook_common.net.local_address import find_address_facing_registry

REGISTRATION_TIMEOUT: Final = 5.0
"""Seconds to wait for the registry before starting the command anyway. Registration keeps being retried."""

REMOVAL_TIMEOUT: Final = 2.0
"""Seconds to wait for the registry to confirm the deregistration."""

LINGER: Final = 2.0
"""Seconds to keep serving callers that have just looked up the address. This also covers the DNS TTL."""
DRAIN_TIMEOUT: Final = 5.0
"""Seconds to wait for subscribers. This covers the time that the registry allows for Ingress controllers."""


class RunningInstance:
    """Runs an application, checks its health, and keeps it registered until shutdown."""

    def __init__(
        self, client: Client, entry: Entry, check: Check, guard: ProcessGuard, command: Sequence[str]
    ) -> None:
        self._client = client
        self._entry = entry
        self._check = check
        self._guard = guard
        self._command = command
        self._is_registered = asyncio.Event()
        self._has_started = False
        self._application: ChildProcess | None = None

    async def run(self) -> int:
        """Register the instance, run the command, and return its exit code.

        If there is no command, keep the instance registered until the task is canceled.

        Raises:
            Problem: If the registry rejects the instance before the command starts. The command is not run
                in that case.
        """
        registering = asyncio.create_task(self._keep_registered())
        answered = asyncio.create_task(self._is_registered.wait())
        try:
            await asyncio.wait(
                [registering, answered], timeout=REGISTRATION_TIMEOUT, return_when=asyncio.FIRST_COMPLETED
            )
            if not answered.done() and self._client.last_http_status == HTTPStatus.UNAUTHORIZED:
                raise Problem("unauthenticated", f"the registry {self._client.last_error}. {LOG_IN}")
            if registering.done() or not self._command:
                await registering
            self._has_started = True
            self._application = await start_application(
                self._entry.service, self._command, {}, self._guard, reads_input=True
            )
            return await self._application.wait()
        finally:
            answered.cancel()
            registering.cancel()
            await asyncio.wait([registering])

    async def stop(self, number: signal.Signals) -> None:
        """Deregister the instance, wait for subscribers to acknowledge it, and then stop the application."""
        with contextlib.suppress(Problem, TimeoutError):
            async with asyncio.timeout(REMOVAL_TIMEOUT):
                await self._client.deregister(self._entry.ref)
            await self._client.barrier(self._entry.service_key, timeout=DRAIN_TIMEOUT)
            if self._application is not None:
                await asyncio.sleep(LINGER)
        if self._application is not None:
            await self._application.stop(number, timeout=None)

    def kill(self) -> None:
        if self._application is not None:
            self._application.kill()

    async def _keep_registered(self) -> None:
        check = _choose_check(self._entry, self._check)
        state = HealthState(
            failures=self._check.failures, successes=self._check.successes, interval=self._check.interval
        )
        entry = msgspec.structs.replace(self._entry, alive=None if check else True)
        async with contextlib.AsyncExitStack() as stack:
            await self._register(entry, stack)
            address = f"{format_url_host(entry.ip)}:{entry.port}"
            click.echo(f"{entry.service} is registered as {address}", err=True)
            self._is_registered.set()
            self._client.listen(self._handle_event)
            while check is not None:
                failure = await _run_check(check, self._check.timeout)
                if failure is not None and state.record_result(healthy=not failure):
                    self._client.put(msgspec.structs.replace(entry, alive=state.alive))
                    verdict = f"unhealthy: {failure}" if failure else "healthy"
                    click.echo(f"{entry.service} is {verdict}", err=True)
                await asyncio.sleep(state.next_check_delay)
            await asyncio.Event().wait()

    async def _register(self, entry: Entry, stack: contextlib.AsyncExitStack) -> None:
        """Retry until the registry first accepts the entry. The SDK handles later rejections."""
        while True:
            try:
                return await stack.enter_async_context(self._client.register(entry))
            except Problem as problem:
                if not self._has_started:
                    raise
                self._report_refusal(problem)
                await asyncio.sleep(REFUSAL_RETRY_INTERVAL)

    def _handle_event(self, event: Event) -> None:
        if isinstance(event, Rejected):
            self._report_refusal(event.problem)

    def _report_refusal(self, problem: Problem) -> None:
        click.echo(
            f"Registration of {self._entry.service} was rejected: {problem.detail}; retrying", err=True
        )


async def run_instance(api: ApiClient, entry: Entry, check: Check, command: Sequence[str]) -> int:
    """Run a command as a registered instance and return the exit code.

    Args:
        api: A client for the registry or for a sidecar that is connected to it.
        entry: The instance to register. If ``ip`` is empty, it defaults to the address that this machine uses
            to reach the registry.
        check: The health check, which this process runs itself.
        command: The application's command line. If it is empty, the instance stays registered until the
            process receives a signal.
    """
    signals = StopSignals()
    address = await find_session_address(api)
    url = address.replace("rollbook", "http", 1)

    def warn(cause: str, advice: str) -> None:
        click.echo(f"cannot reach {url}: {cause}. {advice}; retrying", err=True)

    try:
        ip = entry.ip or await find_address_facing_registry([address])
    except OSError as error:
        # This error omits the cause, so send a request that fails with a more specific message.
        await api.for_registry(url).fetch_text("/healthz")
        raise click.ClickException(f"{error}. Specify this machine's address with --ip") from None
    instance_id = f"{entry.service}:{entry.port}:{socket.gethostname()}"
    entry = msgspec.structs.replace(entry, ip=ip, instance_id=instance_id)
    try:
        with explain_session_errors(url, warn):
            async with ProcessGuard() as guard, _make_client(api, address) as client:
                running, received = await signals.run(RunningInstance(client, entry, check, guard, command))
        return running.result() if received is None else exit_codes.for_signal(received)
    except (Problem, OSError) as error:
        detail = error.detail if isinstance(error, Problem) else str(error)
        raise click.ClickException(detail) from None


def _make_client(api: ApiClient, address: str) -> Client:
    context = click.get_current_context()
    token_file, tls = context.find_root().params["token_file"], context.obj["tls"]
    # Saved credentials are valid only for the context's address, not for a registry that a sidecar names.
    saved = context.obj["token"] if address == make_session_address(api.url) else ""
    return Client(
        address,
        namespace=api.scope["namespace"],
        # Pass a callable so that the file is read again, because Kubernetes rotates service account tokens.
        token=partial(read_token_file, token_file) if token_file is not None else lambda: saved or None,
        ssl=tls if isinstance(tls, ssl.SSLContext) else None,
    )


def _choose_check(entry: Entry, check: Check) -> Callable[[], Awaitable[str | None]] | None:
    port = check.port or entry.port
    match check.type:
        case "tcp":
            return partial(check_tcp_health, entry.ip, port)
        case "http":
            return partial(check_http_health, entry.ip, port, check.path)
    return None


async def _run_check(check: Callable[[], Awaitable[str | None]], timeout: float) -> str | None:
    """Return the reason for a failure, an empty string on success, or ``None`` if the check could not run."""
    try:
        async with asyncio.timeout(timeout):
            return await check()
    except TimeoutError:
        return f"health check timed out after {timeout:g}s"
