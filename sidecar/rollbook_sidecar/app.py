"""Assembles the sidecar's components and manages their lifetime.

All components share one registry client and react to its events. They run on a single event loop.
"""

import asyncio
import contextlib
import random
import secrets
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Final

import structlog

from rollbook import Client, __version__
from rollbook.errors import Problem
from rollbook.events import Event
from rollbook.model import Entry
from rollbook.model.identifiers import is_loopback_host, make_service_key
from rollbook.net.outage_causes import OutageCauses
from rollbook_common.files.text_encoding import read_token_file
from rollbook_common.net.application_health import HealthState
from rollbook_common.net.tls import make_tls_context_factory
from rollbook_sidecar import settings_formats
from rollbook_sidecar.api import listeners
from rollbook_sidecar.api.kubelet_hooks import HookApi
from rollbook_sidecar.api.service_lookups import LookupApi
from rollbook_sidecar.discovery.cache import ServiceCache
from rollbook_sidecar.discovery.cache_file import CacheFile
from rollbook_sidecar.discovery.own_zone import ZoneDetector
from rollbook_sidecar.discovery.picker import InstancePicker
from rollbook_sidecar.lifecycle import health_checks, own_address, registration
from rollbook_sidecar.lifecycle.drain import Drain
from rollbook_sidecar.lifecycle.registration import Registrar
from rollbook_sidecar.metrics import SidecarMetrics
from rollbook_sidecar.proxy import Proxy
from rollbook_sidecar.settings import SidecarSettings
lazy from rollbook_common.grpc.xds_bootstrap import make_xds_bootstrap
lazy from rollbook_sidecar.api.config_lookups import ConfigLookupApi
lazy from rollbook_sidecar.configs.assembly import ConfigService
lazy from rollbook_sidecar.configs.mounted_files import ConfigFiles
lazy from rollbook_sidecar.dns.server import DnsServer
lazy from rollbook_sidecar.lifecycle.nacos_instances import NacosInstances
lazy from rollbook_sidecar.lifecycle.nacos_startup import NacosStartup
lazy from rollbook_sidecar.nacos_relay import NacosRelay
lazy from rollbook_sidecar.other_servers import report_other_servers
lazy from rollbook_sidecar.xds.server import XdsServer
lazy from rollbook_sidecar.xds.watches import TargetWatches

log = structlog.get_logger("rollbook.sidecar")

OUTAGE_WARNING_DELAY: Final = 5.0
"""Seconds before an outage is logged. Shorter outages are usually just a registry restart."""


class Sidecar:
    """Owns the registry client, the components that share it, and the order in which they start and stop.

    Saved instance lists are restored and the ports are opened before the client connects, so the application
    can start while the registry is down. On exit, the client closes before the lists are saved and the lookup
    port closes.

    If a background task fails, the whole sidecar stops, because a restart is better than a sidecar that looks
    healthy but has stopped part of its work. Optional features are loaded only if they are used.
    """

    def __init__(self, settings: SidecarSettings) -> None:
        rng = random.Random()  # noqa: S311
        self.settings = settings
        # The bound ports. Both are 0 until the servers start, and hooks_port stays 0 if hooks are disabled.
        self.lookup_port = 0
        self.hooks_port = 0
        self._token = _make_token_reader(settings.token_file) if settings.token_file else None
        self._tls = make_tls_context_factory(settings.registry_ca, "--registry-ca")
        self.client = Client(
            *settings.registry, namespace=settings.namespace, token=self._token, ssl=self._tls, rng=rng
        )
        has_check = settings_formats.parse_health_check(settings.health_check).kind != "none"
        check_time = settings.check_failures * settings.check_interval + settings.check_timeout
        started_at = time.monotonic()
        self.client._describe_client(  # noqa: SLF001  # internal to Rollbook
            version=__version__,
            pod=settings.owner,
            reloads=str(bool(settings.configs_reload)).lower(),
            checks=str(has_check).lower(),
            check_time=f"{check_time if has_check and settings.service else 0:g}",
            ip=settings.ip,
            uptime=lambda: f"{time.monotonic() - started_at:.3f}",
        )
        self.metrics = SidecarMetrics()
        self.registrar = Registrar(
            self.client,
            rng=rng,
            schedule=lambda seconds, call: asyncio.get_running_loop().call_later(seconds, call),
            expects_entries=bool(settings.service),
            heartbeat_interval=registration.find_heartbeat_interval(settings),
        )
        self.cache = ServiceCache(
            self.client,
            run_id=secrets.token_hex(4),
            max_services=settings.max_services,
            first_list_timeout=settings.first_lookup_timeout,
            clock=time.monotonic,
            create_picker=self._create_picker,
        )
        self._nacos_instances = self._create_nacos_instances() if settings.nacos_client else None
        self._nacos_startup: NacosStartup | None = None
        self.drain = Drain(
            self.client,
            self.registrar,
            services=registration.list_registered_services(settings),
            timeout=settings.drain_timeout,
            linger=settings.linger,
            nacos_instances=self._nacos_instances,
            metrics=self.metrics,
        )
        self.cache_file = (
            # Include the port in the file name, so that sidecars on one machine can share a directory.
            CacheFile(settings.cache_dir / f"lists-{settings.lookup_port}", interval=settings.save_interval)
            if settings.cache_dir
            else None
        )
        self.configs: ConfigService | None = None
        """Created on first use by :meth:`open_configs`."""
        self._config_lookups: ConfigLookupApi | None = None
        self._configs_opened = asyncio.Event()
        self._rng = rng
        own_service = (
            make_service_key(settings.service, namespace=settings.namespace, group=settings.group)
            if settings.service
            else None
        )
        self._zone_detector = ZoneDetector(own_service, cluster=settings.cluster, owner=settings.owner)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        settings = self.settings
        self.metrics.track_state(self.cache, self.registrar)
        self.client.listen(self._dispatch_client_event)
        saved = self.cache_file.load_lists() if self.cache_file else None
        if saved is not None:
            self.cache.restore_lists(saved.lists, last_contact=saved.last_contact, now=time.time())
        self.cache.pin_services(settings.subscribed_services)
        if settings.configs or (settings.copies_dir is not None and settings.copies_dir.is_dir()):
            self.open_configs()
        async with contextlib.AsyncExitStack() as stack:
            if settings.nacos_port:
                # Open these ports before the startup probe can pass, so that the relay is listening by the
                # time the application starts.
                await self._open_nacos_ports(stack)
            xds_bootstrap = await self._open_xds_port(stack) if settings.xds_port else ""
            self.lookup_port = await self._open_lookup_port(stack, xds_bootstrap)
            stack.callback(self.cache.close)
            stack.push_async_callback(self._close_configs)
            if self.cache_file:
                stack.push_async_callback(self.cache_file.save_lists, self.cache)
            if settings.hooks_port:
                self.hooks_port = await self._open_hooks_port(stack)
            stack.push_async_callback(self.drain.aclose)
            stack.push_async_callback(self.client.aclose)
            if self._nacos_instances is not None:
                stack.push_async_callback(self._nacos_instances.leave_report_behind)
            if settings.dns_port:
                await stack.enter_async_context(
                    DnsServer(settings, self.client, self.cache, self.metrics).listening()
                )
            self.client.start()
            log.info(
                "serving",
                lookups=f"{settings.lookup_host} port {self.lookup_port}",
                hooks=f"{settings.hooks_address} port {self.hooks_port}" if self.hooks_port else "none",
                xds=f"port {settings.xds_port}" if settings.xds_port else "none",
                dns=f"{settings.dns_host} port {settings.dns_port}" if settings.dns_port else "none",
                nacos=f"port {settings.nacos_port}" if settings.nacos_port else "none",
                registry=list(settings.registry),
                service=settings.service or "none",
            )
            async with self._background_tasks():
                yield

    async def _open_nacos_ports(self, stack: contextlib.AsyncExitStack) -> None:
        self._nacos_startup = NacosStartup(self.settings.cache_dir)
        self._nacos_startup.restore_state()
        relay = NacosRelay(self.settings, self._nacos_startup, token=self._token, tls=self._tls)
        await stack.enter_async_context(relay.listening())

    async def _open_xds_port(self, stack: contextlib.AsyncExitStack) -> str:
        """Start the xDS server, and return the bootstrap configuration for its clients."""
        watches = TargetWatches(
            client=self.client,
            cache=self.cache,
            default_namespace=self.settings.namespace,
            default_balancing=self.settings.default_balancing,
            detect_zone=lambda: self._zone_detector.detect_zone(self.cache),
        )
        # The watches read from the cache, so this listener must run after the one that updates it.
        self.client.listen(watches.handle_client_event)
        self.client.session.defer_ack = watches.defer_ack
        server = XdsServer(watches, self.metrics, self.settings.outlier_rules)
        await server.listen_on(self.settings.xds_port)
        stack.callback(server.close)
        return make_xds_bootstrap(self.settings.xds_port)

    async def _open_lookup_port(self, stack: contextlib.AsyncExitStack, xds_bootstrap: str) -> int:
        settings = self.settings
        lookup_api = LookupApi(
            self.cache,
            self.registrar,
            self.metrics,
            default_namespace=settings.namespace,
            open_configs=self.open_configs_for_lookups,
            describe_configs=lambda: self.configs.describe_state() if self.configs is not None else {},
            xds_bootstrap=xds_bootstrap,
        )
        proxy = Proxy(settings, self.cache, self.metrics) if settings.proxy else None
        if proxy is not None:
            stack.callback(proxy.close)
        server = await listeners.serve_lookups(
            lookup_api,
            proxy,
            host=settings.lookup_host,
            port=settings.lookup_port,
            allowed_hosts=settings.allowed_hosts,
        )
        stack.push_async_callback(server.aclose)
        return server.port

    async def _open_hooks_port(self, stack: contextlib.AsyncExitStack) -> int:
        settings = self.settings
        hook_api = HookApi(
            self.drain,
            is_serving=lambda: self.lookup_port > 0,
            get_waiting_reason=self._get_waiting_reason,
            check_registry=self._check_registry,
            secret=settings.drain_secret,
            render_metrics=self.metrics.respond_with_metrics if settings.hooks_metrics else None,
        )
        server = await listeners.serve_hooks(
            hook_api,
            host=settings.hooks_address,
            port=settings.hooks_port,
            allowed_hosts=settings.allowed_hosts,
        )
        stack.push_async_callback(server.aclose)
        return server.port

    @contextlib.asynccontextmanager
    async def _background_tasks(self) -> AsyncIterator[None]:
        """Run the background tasks until the context exits. A failure in any task stops the sidecar."""
        async with asyncio.TaskGroup() as tasks:
            background = [
                tasks.create_task(self._register_application(), name="rollbook-register"),
                tasks.create_task(self._refresh_lists_periodically(), name="rollbook-refresh"),
                tasks.create_task(self._warn_of_outages(), name="rollbook-outages"),
                tasks.create_task(self._follow_configs(), name="rollbook-configs"),
            ]
            if self.settings.nacos_client:
                watch = report_other_servers(self.client, self.settings)
                background.append(tasks.create_task(watch, name="rollbook-other-servers"))
            if self.cache_file:
                background.append(
                    tasks.create_task(
                        self.cache_file.save_lists_periodically(self.cache), name="rollbook-cache-file"
                    )
                )
            try:
                yield
            finally:
                for task in background:
                    task.cancel()

    def open_configs(self) -> ConfigService:
        """Return the configuration service, importing and creating it on the first call."""
        if self.configs is None:
            self.configs = ConfigService(self.settings, self.client, self.metrics)
            self._configs_opened.set()
        return self.configs

    async def wait_for_config_files(self) -> None:
        """Wait until all configuration files have been written. Returns immediately if there are none."""
        if self._config_files is not None:
            await self._config_files.complete.wait()

    def _get_waiting_reason(self) -> str:
        return self._config_files.waiting_for if self._config_files is not None else ""

    def _check_registry(self) -> str:
        return self._nacos_startup.check_registry(self.cache.connection_error) if self._nacos_startup else ""

    @property
    def _config_files(self) -> ConfigFiles | None:
        return self.configs.files if self.configs is not None else None

    def open_configs_for_lookups(self) -> ConfigLookupApi:
        if not is_loopback_host(self.settings.lookup_host):
            raise Problem(
                "forbidden",
                "configurations can contain secrets, so they are served only if --lookup-host is a loopback "
                "address",
                field="--lookup-host",
                accepted="a loopback address",
            )
        if self._config_lookups is None:
            self._config_lookups = ConfigLookupApi(self.open_configs().cache)
        return self._config_lookups

    async def _follow_configs(self) -> None:
        await self._configs_opened.wait()
        await self.open_configs().run()

    async def _close_configs(self) -> None:
        if self.configs is not None:
            await self.configs.aclose()

    def _create_nacos_instances(self) -> NacosInstances:
        settings = self.settings
        return NacosInstances(
            self.client,
            pod=settings.owner,
            ip=settings.ip,
            drain_timeout=settings.drain_timeout,
            grace_period=settings.grace_period,
        )

    def _create_picker(self) -> InstancePicker:
        settings = self.settings
        return InstancePicker(
            settings.default_balancing,
            rules=settings.outlier_rules,
            zone=lambda: self._zone_detector.detect_zone(self.cache),
            rng=self._rng,
        )

    def _dispatch_client_event(self, event: Event) -> None:
        self.cache.handle_client_event(event)
        self.registrar.handle_client_event(event)
        self.drain.handle_client_event(event)

    async def _register_application(self) -> None:
        if not self.settings.service:
            return
        registration_task = asyncio.create_task(self._keep_registered(), name="rollbook-registration")
        end_task = asyncio.create_task(self.registrar.finished.wait(), name="rollbook-registration-end")
        try:
            await asyncio.wait([registration_task, end_task], return_when=asyncio.FIRST_COMPLETED)
            if registration_task.done():
                registration_task.result()
        finally:
            registration_task.cancel()
            end_task.cancel()
            await asyncio.gather(registration_task, end_task, return_exceptions=True)

    async def _keep_registered(self) -> None:
        settings = self.settings
        while True:
            ip = settings.ip or await own_address.wait_for_local_address(
                settings.registry, settings.preferred_networks
            )
            entries = settings.make_entries(ip=ip, host=socket.gethostname())
            self.registrar.register_application(entries)
            async with asyncio.TaskGroup() as tasks:
                monitor_task = tasks.create_task(self._monitor_application(entries), name="rollbook-health")
                if not settings.ip:
                    await own_address.wait_until_address_lost(
                        ip, self.client, interval=settings.reread_interval
                    )
                    monitor_task.cancel()
            if settings.ip:
                return
            # Finding a new address may take a while, so mark the entries for the lost address as unhealthy.
            self.registrar.update_health([entry.ref for entry in entries], False)  # noqa: FBT003

    async def _monitor_application(self, entries: Sequence[Entry]) -> None:
        settings = self.settings
        monitors: list[health_checks.HealthMonitor] = []

        def mark_draining() -> None:
            for monitor in monitors:
                monitor.mark_draining()
            self.registrar.disable_application()

        def mark_restarting() -> None:
            for monitor in monitors:
                monitor.mark_restarting(settings.grace_period)
            self.registrar.enable_application_after(settings.grace_period)

        self.drain.on_drain_start = mark_draining
        self.drain.on_drain_end = mark_restarting
        async with asyncio.TaskGroup() as tasks:
            for target in health_checks.list_check_targets(settings, entries):
                health_state = HealthState(
                    failures=settings.check_failures,
                    successes=settings.check_successes,
                    interval=settings.check_interval,
                )
                monitor = health_checks.HealthMonitor(
                    target,
                    health_state,
                    self.registrar.update_health,
                    timeout=settings.check_timeout,
                    on_result=self.registrar.record_check_result,
                )
                monitors.append(monitor)
                tasks.create_task(monitor.monitor_health())

    async def _warn_of_outages(self) -> None:
        causes = OutageCauses()
        while True:
            try:
                async with asyncio.timeout(OUTAGE_WARNING_DELAY):
                    await self.client.wait_connected()
            except TimeoutError:
                reason = self.cache.connection_error
                if causes.should_report(reason, time.monotonic()):
                    log.warning(
                        "registry_unreachable",
                        registry=list(self.settings.registry),
                        reason=reason,
                        then="retrying; lookups are served from the cache",
                    )
            else:
                causes = OutageCauses()
                await self.client.wait_disconnected()

    async def _refresh_lists_periodically(self) -> None:
        while True:
            # Add jitter so that the sidecars of a Deployment do not all refresh at the same time.
            await asyncio.sleep(self.settings.reread_interval * self._rng.uniform(0.9, 1.1))
            self.cache.refresh_lists()


def _make_token_reader(path: Path) -> Callable[[], str]:
    warned = False

    def read() -> str:
        nonlocal warned
        try:
            token = read_token_file(path)
        except OSError as error:
            # The client keeps retrying, so log only the first of consecutive failures.
            if not warned:
                warned = True
                log.warning("token_unreadable", file=str(path), reason=error.strerror or str(error))
            raise
        warned = False
        return token

    return read
