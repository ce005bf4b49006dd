"""Wires the synchronizers together, supervises them, and serves the health and status endpoints."""

import asyncio
import contextlib
import signal
from functools import partial
from typing import Final

import msgspec
import structlog
from aiohttp import web

from rollbook import Client, __version__
from rollbook.errors import Problem, bad_value
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook_bridge.configs.sync import ConfigSync
from rollbook_bridge.remote_is_self_check import check_sides_differ
from rollbook_bridge.remote_namespace_check import find_unverified_namespaces
from rollbook_bridge.services.sync import ServiceSync
from rollbook_bridge.settings import BridgeSettings
from rollbook_bridge.status import BridgeStatus
from rollbook_common.files.text_encoding import read_token_file
from rollbook_common.nacos_client.listings import RemoteServer
from rollbook_common.net.tls import make_tls_context_factory
from rollbook_common.program.health_server import create_health_app, serve_app

log = structlog.get_logger("rollbook.bridge")

NAMESPACE_RETRY_DELAY: Final = 3.0


class BridgeApp:
    def __init__(self, settings: BridgeSettings) -> None:
        self._settings = settings
        self._tls = make_tls_context_factory(settings.registry_ca, "--registry-ca")
        self._status = BridgeStatus()
        self.remote = RemoteServer(settings)
        parts = (settings, self._make_client, self.remote, self._status)
        # Dubbo's service name mappings are configurations, so ConfigSync also runs without --configs.
        self.syncs: list[ServiceSync | ConfigSync] = [ConfigSync(*parts)]
        if settings.direction != "none":
            self.syncs.append(ServiceSync(*parts))

    def _make_client(self) -> Client:
        token_file = self._settings.token_file
        client = Client(
            *self._settings.registry,
            namespace=DEFAULT_NAMESPACE,
            token=partial(read_token_file, token_file) if token_file else None,
            ssl=self._tls,
            http_port=self._settings.registry_http_port or None,
            follows_splits=False,
        )
        client._describe_client(application="false")  # noqa: SLF001  # internal to Rollbook
        return client

    async def run_until_stopped(self) -> None:
        """Run until SIGTERM or SIGINT. Raise an exception if a synchronizer fails."""
        settings, running = self._settings, asyncio.current_task()
        assert running is not None  # noqa: S101  # a coroutine always runs in a task
        for number in (signal.SIGTERM, signal.SIGINT):
            # A repeated signal must not interrupt the cleanup.
            asyncio.get_running_loop().add_signal_handler(
                number, lambda: running.cancelling() or running.cancel()
            )
        self._status.expect_link("registry")
        if settings.direction != "none":
            self._status.expect_link("remote")
        if settings.configs:
            self._status.expect_link("remote-configs")
        with contextlib.suppress(asyncio.CancelledError):
            async with contextlib.AsyncExitStack() as stack:
                server = serve_app(self._create_http_app(), host=settings.host or None, port=settings.port)
                try:
                    port = await stack.enter_async_context(server)
                except OSError as error:
                    raise bad_value("--port", settings.port, f"a free port on --host ({error})") from None
                log.info(
                    "started", version=__version__, port=port, name=settings.name, remote=settings.remote
                )
                await self.check_registry(timeout=None)
                await self._wait_for_remote_namespaces()
                async with self.remote, asyncio.TaskGroup() as tasks:
                    for sync in self.syncs:
                        tasks.create_task(_run_forever(sync))
                    tasks.create_task(self._verify_remaining_namespaces())
                    await self._status.mark_ready_after(sync.synced for sync in self.syncs)
        log.info("stopped")

    async def check_registry(self, timeout: float | None) -> None:
        """Wait for the local registry, and verify that the remote side is a different one."""
        async with self._make_client() as client:
            client.listen(lambda _: self._status.set_connected("registry", client.last_error))
            try:
                await asyncio.wait_for(client.wait_connected(), timeout)
            except TimeoutError:
                raise Problem(
                    "registry_unreachable", client.last_error or "the connection timed out"
                ) from None
            peer = client.peer
        await check_sides_differ(self._settings, peer)

    async def _wait_for_remote_namespaces(self) -> None:
        """Wait until each namespace has been checked once. The synchronizers report any failed checks."""
        settings, status = self._settings, self._status
        link = "remote-configs" if settings.direction == "none" else "remote"
        while True:
            try:
                status.unverified_namespaces = await find_unverified_namespaces(
                    settings, settings.namespace_map
                )
            except Problem as problem:
                status.set_connected(link, problem.detail)
            else:
                return
            await asyncio.sleep(NAMESPACE_RETRY_DELAY)

    async def _verify_remaining_namespaces(self) -> None:
        """Repeat failed checks, because their cause can be corrected on the remote side."""
        while remaining := self._status.unverified_namespaces:
            await asyncio.sleep(NAMESPACE_RETRY_DELAY)
            with contextlib.suppress(Problem):
                self._status.unverified_namespaces = await find_unverified_namespaces(
                    self._settings, remaining
                )

    def _create_http_app(self) -> web.Application:
        async def report_status(_: web.Request) -> web.Response:
            warnings = list(self.remote.warnings.values())
            report = self._status.build_report(self._settings, warnings=warnings)
            return web.Response(body=msgspec.json.encode(report), content_type="application/json")

        app = create_health_app(
            self._status.metrics.collector,
            health_details=lambda: {"component": "bridge", "version": __version__},
            readiness_conditions=lambda: {"synchronized": self._status.is_ready},
        )
        app.router.add_get("/status", report_status)
        return app


async def _run_forever(sync: ServiceSync | ConfigSync) -> None:
    await sync.run()
    raise RuntimeError(f"{type(sync).__name__} stopped unexpectedly")
