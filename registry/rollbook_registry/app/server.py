"""Assembles the registry's components, opens its ports, and orders startup and shutdown.

Startup restores the snapshot and the durable records before it opens any port. Each step pushes its cleanup
onto an exit stack, so shutdown runs in reverse order and a failed startup releases whatever it had acquired.
"""

from __future__ import annotations

import contextlib
import random
import secrets
import time
from typing import TYPE_CHECKING, Self

import msgspec
import structlog

from rollbook_common.net.tls import make_tls_context_factory
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.http.accounts.roles import RolesApi
from rollbook_registry.api.http.accounts.user_sessions import UserSessionsApi
from rollbook_registry.api.http.accounts.users import UsersApi
from rollbook_registry.api.http.audit_events import audit_fast_path, audit_requests
from rollbook_registry.api.http.configs.clients import ConfigClientsApi
from rollbook_registry.api.http.configs.history_and_gray_releases import ConfigVersionsApi
from rollbook_registry.api.http.configs.read_and_publish import ConfigsApi
from rollbook_registry.api.http.declarations.old_names import add_old_paths
from rollbook_registry.api.http.declarations.openapi import add_openapi_route
from rollbook_registry.api.http.installation import InstallationApi
from rollbook_registry.api.http.metrics_and_probes import MonitoringApi
from rollbook_registry.api.http.records.authorization import RecordAuthorizer
from rollbook_registry.api.http.records.namespaces import NamespacesApi
from rollbook_registry.api.http.records.overrides import OverridesApi
from rollbook_registry.api.http.records.persistent_instances import PersistentInstancesApi
from rollbook_registry.api.http.records.service_settings import ServiceSettingsApi
from rollbook_registry.api.http.services.diagnostics import DiagnosticsApi
from rollbook_registry.api.http.services.instances import InstancesApi
from rollbook_registry.api.http.services.namespace_instances import NamespaceInstancesApi
from rollbook_registry.api.http.services.outages import OutagesApi
from rollbook_registry.api.http.services.prometheus_targets import PrometheusDiscoveryApi
from rollbook_registry.api.http.services.quota_check import QuotaCheckApi
from rollbook_registry.api.http.serving.aiohttp_routes import make_aiohttp_route
from rollbook_registry.api.http.serving.fast_path import FastPath
from rollbook_registry.api.http.serving.long_polls import LongPolls
from rollbook_registry.api.http.serving.middleware import ERROR_ENCODERS_KEY, Availability, make_application
from rollbook_registry.api.http.serving.service_access import protect_routes
from rollbook_registry.api.metrics import ApiMetrics
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.grpc.server import NacosGrpcServer
from rollbook_registry.api.nacos.http.router import NacosHttpApi
from rollbook_registry.api.nacos.udp import NacosUdpCodec, NacosUdpSubscribers
from rollbook_registry.api.sessions.connections import SessionServer
from rollbook_registry.auth.authenticator_factory import open_authenticator
from rollbook_registry.auth.core.auth_records import AuthRecords
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.auth.logins import LoginService
from rollbook_registry.auth.nacos_authenticator import NacosAuthenticator
from rollbook_registry.auth.password_verification import PasswordHasher
from rollbook_registry.auth.revocation import Revocations
from rollbook_registry.auth.role_management import RoleService
from rollbook_registry.auth.session_management import SessionService
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.console.framework.context import ConsoleContext
from rollbook_registry.console.lazy_loading import CONSOLE_PATH_SEGMENTS, ConsoleEntrance
from rollbook_registry.discovery.checks.checker import ActiveHealthChecker, UnverifiedInstanceChecker
from rollbook_registry.discovery.checks.metrics import CheckMetrics
from rollbook_registry.discovery.checks.persistent_instances import InstanceChecks
from rollbook_registry.discovery.checks.probes import Prober
from rollbook_registry.discovery.metrics import UdpPushMetrics
from rollbook_registry.discovery.outage_persistence import OutageFile
from rollbook_registry.discovery.outage_subscriber_counts import OutageMonitor
from rollbook_registry.discovery.record_sync import RecordSync
from rollbook_registry.discovery.record_writer import RecordWriter
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.discovery.snapshots.last_ref_time_file import ReservedTimeRange
from rollbook_registry.discovery.snapshots.save_and_load import SnapshotManager
from rollbook_registry.discovery.udp_socket import UdpPushSocket
from rollbook_registry.naming.events import LeaseWritten, PodsEnded, ServiceChanged, ServiceRemoved
from rollbook_registry.naming.record_creators import warn_of_unowned_records
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.replication.client_reports import ClientReport
from rollbook_registry.replication.core.hybrid_clock import HybridClock
from rollbook_registry.runtime.essential_tasks import TaskSupervisor, start_essential_task, stop_task
from rollbook_registry.runtime.metrics import MetricsRegistry, RuntimeMetrics
from rollbook_registry.storage.directory_lock import lock_directory
from rollbook_registry.storage.metrics import add_store_gauges, make_outcome_counter
from rollbook_registry.storage.record_service import RecordService
from rollbook_registry.storage.sqlite.local_socket import serve_store_socket
from rollbook_registry.storage.store_factory import make_store
from rollbook_registry.storage.volume_detection import is_on_empty_dir
from rollbook_registry.transport.connection_monitor import ConnectionMonitor
from rollbook_registry.transport.core.connection_limits import HttpPortKind
from rollbook_registry.transport.http_ports import SHUTDOWN_TIMEOUT, HttpPorts, name_port_flag
from rollbook_registry.transport.metrics import TransportMetrics
from rollbook_registry.transport.tls import ServerCertificateFiles

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from aiohttp import web

    from rollbook_registry.api.http.declarations.route_types import Route
    from rollbook_registry.app.settings import RegistrySettings
    from rollbook_registry.auth.api_server_client import ApiServerClient
    from rollbook_registry.auth.authenticator import Authenticator
    from rollbook_registry.discovery.snapshots.save_and_load import LoadedState
    from rollbook_registry.replication.replicator import Replication

log = structlog.get_logger("rollbook.registry")


class RegistryServer:
    """An asynchronous context manager that starts a registry on entry and stops it on exit."""

    def __init__(
        self,
        settings: RegistrySettings,
        kube_api: ApiServerClient | None = None,
        *,
        supervisor: TaskSupervisor | None = None,
    ) -> None:
        self.settings = settings
        self.supervisor = supervisor or TaskSupervisor()
        metrics = self.metrics = MetricsRegistry()
        self.runtime_metrics = RuntimeMetrics(metrics)
        self._check_metrics = CheckMetrics(metrics)
        self._udp_metrics = UdpPushMetrics(metrics)
        self.registry = Registry(
            settings,
            clock=time.monotonic,
            wall=time.time,
            metrics=metrics,
            ordinal=settings.replica_ordinal,
            has_replicas=bool(settings.peers),
            has_anonymous_clients=settings.has_anonymous_clients,
        )
        self._record_store = make_store(
            settings,
            make_outcome_counter(metrics),
            ordinal=settings.replica_ordinal,
            replicas=max(1, len(settings.peer_addresses)),
        )
        self.record_service = RecordService(self._record_store, RECORD_CODEC)
        self.record_sync = RecordSync(self.registry, self.record_service)
        self.auth_records = AuthRecords()
        self.record_service.listeners.append(self.auth_records.apply_changes)
        self.service_access = ServiceAccess(
            settings, self.record_service.check_records_known, serves_nacos_http=settings.serves_nacos_http
        )
        self.record_service.listeners.append(self.service_access.apply_changes)
        self.service_access.change_listeners.append(self.registry.subscriptions.recheck_access)
        is_data_dir_temporary = is_on_empty_dir(settings.data_dir)
        self.api = ApiContext(
            registry=self.registry,
            settings=settings,
            metrics=ApiMetrics(metrics),
            service_access=self.service_access,
            has_temporary_records=is_data_dir_temporary and not settings.etcd_endpoints,
        )
        self.configs = ConfigCenter(
            settings,
            self.record_service,
            clock=time.monotonic,
            wall=time.time,
            metrics=metrics,
        )
        self.instance_checks = InstanceChecks(self.registry)
        self.record_service.listeners.append(self.instance_checks.on_records_changed)
        self.record_writer = RecordWriter(
            self.registry,
            self.record_service,
            checks_creators=settings.needs_identity,
            service_roles=settings.service_roles,
        )
        self.logins = LoginService(
            self.auth_records,
            self.record_service,
            PasswordHasher(secrets.token_bytes),
            wall=time.time,
            clock=time.monotonic,
            random=secrets.token_bytes,
            login_required=settings.needs_login,
            ttl=settings.nacos_token_ttl,
            max_failures=settings.nacos_login_failures,
            has_configs=lambda: self.configs.catalog.stored_bytes > 0,
            is_store_local=not settings.etcd_endpoints,
            is_data_dir_temporary=is_data_dir_temporary,
        )
        self.logins.external_series = settings.oidc_series
        self.user_sessions = SessionService(
            self.auth_records,
            self.record_service,
            wall=time.time,
            random=secrets.token_bytes,
            external_series=settings.oidc_series,
        )
        self.revocations = Revocations(self.logins.check_identity)
        self.record_service.listeners.append(self.revocations.note_changes)
        self.long_polls = LongPolls(settings.max_long_polls, self.revocations)
        self.sessions = SessionServer(self.api, self.revocations, self.configs)
        self.roles = RoleService(settings, self.auth_records, self.record_service)
        self.connection_monitor = ConnectionMonitor(
            settings,
            TransportMetrics(metrics),
            clock=time.monotonic,
            serves_grpc=settings.serves_nacos_grpc,
            count_refusal=self.api.metrics.count_refusal,
            record_rejection=self.api.metrics.rejections.record_rejection,
        )
        self.certificates = (
            ServerCertificateFiles(settings.tls_certificate_file, settings.tls_key_file)
            if settings.tls_certificate_file is not None and settings.tls_key_file is not None
            else None
        )
        self.registry.initial_sync.on_complete = self.sessions.announce_initial_sync
        self.availability = Availability()
        self.time = HybridClock(time.time)
        self.replication: Replication | None = None
        self._outage_file = OutageFile(
            settings.data_dir, self.registry.outages, timeout=settings.store_timeout
        )
        self._kube_api = kube_api
        self._stack = contextlib.AsyncExitStack()
        self._ports = HttpPorts(settings, self.connection_monitor, self.certificates, self._stack)
        self.connections = self._ports.connections
        self.application: web.Application
        self.http_port = 0
        self.session_port = 0
        self.grpc_port = 0
        self.nacos_grpc: NacosGrpcServer
        self.udp_port = 0
        self._add_metrics()

    def _add_metrics(self) -> None:
        metrics, monitor = self.metrics, self.connection_monitor
        add_store_gauges(metrics, self._record_store)
        metrics.add_labelled_gauge(
            "rollbook_connections",
            "Number of open connections, by kind",
            "kind",
            lambda: {kind.value: count for kind, count in monitor.limiter.counts.items()},
        )
        metrics.add_gauge("rollbook_sessions", "Number of open sessions", lambda: len(self.sessions))
        if self.certificates is not None:
            get_certificate = self.certificates.get_server_certificate
            metrics.add_gauge(
                "rollbook_certificate_expiry_timestamp_seconds",
                "Unix time at which the registry's TLS certificate expires",
                lambda: get_certificate().expires,
            )
            metrics.add_labelled_gauge(
                "rollbook_connections_in_clear",
                "Number of open plaintext connections, by port",
                "port",
                self._count_plaintext,
            )

    async def __aenter__(self) -> Self:
        try:
            with self.supervisor.supervise():
                await self._start()
        except BaseException:
            await self._stack.aclose()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._stack.aclose()

    async def _start(self) -> None:
        settings = self.settings
        settings.data_dir.mkdir(parents=True, exist_ok=True)
        authenticator = await self._stack.enter_async_context(
            open_authenticator(settings, settings.data_dir, self.logins, self._kube_api)
        )
        self._nacos_authenticator = NacosAuthenticator(self.logins, authenticator)
        await self._restore_snapshot()
        await self._load_durable_records()
        self._create_health_checkers()
        await self._track_outages()
        self._start_task(self.snapshots.save_snapshots_periodically(), "snapshots")
        self._start_task(self.registry.run_background_tasks(), "expiry")
        self._start_task(self._checker.run_checks(), "checks")
        self._start_task(self._unverified_checks.run_unverified_checks(), "unverified")
        self._start_task(self.connection_monitor.run_timeouts(), "connection timeouts")
        self._start_task(self.sessions.run_session_checks(), "session checks")
        if not self.configs.access.is_open:
            self._start_task(self.revocations.run_checks(), "revocations")
        self._start_task(self.configs.writer.run_cleanup(), "configuration clean-up")
        if self.replication is not None:
            self.availability.unavailable_reason = "has not loaded its data yet"
        self.nacos_context = self._make_nacos_context()
        routes = self.routes()
        await self._create_http_application(routes, authenticator)
        # The stack unwinds in reverse, so sessions are closed after the ports that are opened below.
        self._stack.push_async_callback(self.sessions.close)
        self.session_port = await self._open_session_port(authenticator)
        if settings.serves_nacos_grpc and self.replication is None:
            self.grpc_port = await self._serve_nacos_grpc(self._stack)
        # Open the HTTP port last, because probes treat it as a sign that the registry is ready.
        self.http_port = await self._open_http_port(routes, authenticator)
        if self.replication is not None:
            await self._start_replication(self.replication)
        self._stack.push_async_callback(self.sessions.stop_sessions, "the registry is stopping")
        self._stack.callback(self.long_polls.end_all)
        self._stack.callback(setattr, self.availability, "unavailable_reason", "is stopping")
        self._log_start(authenticator)

    def _log_start(self, authenticator: Authenticator | None) -> None:
        settings = self.settings
        max_connections = self.connection_monitor.limiter.limits.max_connections
        log.info(
            "serving",
            host=settings.host,
            http=self.http_port,
            sessions=self.session_port,
            grpc=self.grpc_port or ("opens when ready" if settings.serves_nacos_grpc else "off"),
            udp=self.udp_port or "off",
            boot=self.registry.boot,
            identity="required" if authenticator else "not required",
            connections=max_connections,
        )
        if max_connections < settings.max_connections:
            log.warning(
                "few_descriptors",
                connections=max_connections,
                effect="the file descriptor limit allows fewer connections than --max-connections; raise it "
                "with ulimit -n",
            )

    def _start_task(
        self,
        coroutine: Coroutine[None, None, None],
        name: str,
        stack: contextlib.AsyncExitStack | None = None,
    ) -> None:
        """Run an essential task until ``stack`` is closed or, by default, until the registry stops."""
        (stack or self._stack).push_async_callback(stop_task, start_essential_task(coroutine, name))

    def routes(self) -> list[Route]:
        authorizer = RecordAuthorizer(self.api, self.service_access)
        records, writer = self.record_service, self.record_writer
        persistent = PersistentInstancesApi(self.api, authorizer, records, writer)
        monitoring = MonitoringApi(
            self.metrics, self.availability, self.replication, is_healthy=self.is_healthy
        )
        routes = [
            *InstancesApi(self.api, persistent, self.long_polls).routes(),
            *persistent.routes(),
            *OverridesApi(self.api, authorizer, records, writer).routes(),
            *ServiceSettingsApi(self.api, authorizer, records, writer).routes(),
            *NamespacesApi(self.api, authorizer, records, writer, self.configs).routes(),
            *QuotaCheckApi(self.record_writer).routes(),
            *RolesApi(
                self.roles,
                self.configs.access,
                self.service_access,
                self.auth_records,
                self.settings.privileged_accounts,
            ).routes(),
            *UsersApi(self.logins.users, self.roles).routes(),
            *UserSessionsApi(self.user_sessions).routes(),
            *ConfigsApi(self.configs, self.long_polls).routes(),
            *ConfigVersionsApi(self.configs).routes(),
            *ConfigClientsApi(self.configs, self.replication).routes(),
            *DiagnosticsApi(self.api, self.replication, self._record_store).routes(),
            *InstallationApi(self.api, self.configs, self.logins, records, self._record_store).routes(),
            *OutagesApi(self.registry, self.service_access, self._outage_file).routes(),
            *PrometheusDiscoveryApi(self.registry).routes(),
            *NamespaceInstancesApi(self.api).routes(),
            *self.sessions.routes(),
            *monitoring.routes(),
        ]
        return protect_routes(add_openapi_route([*add_old_paths(routes)]), self.service_access)

    async def _restore_snapshot(self) -> None:
        settings, registry = self.settings, self.registry
        self._stack.enter_context(lock_directory(settings.data_dir))
        snapshots = self.snapshots = SnapshotManager(
            settings.data_dir,
            interval=settings.snapshot_interval,
            boot=registry.boot,
            ordinal=registry.catalog.ordinal,
            leases=registry.catalog.leases.split_lease_writes,
            pods=lambda: registry.catalog.pods.iterate_pod_records(registry.now()),
            wall=time.time,
            positions=lambda: self.replication.positions_to_save() if self.replication is not None else {},
            count_event=lambda event: registry.metrics.snapshots.labels(event.value).inc(),
            is_catalog_complete=lambda: self.replication is None or self.replication.ready.is_set(),
        )
        saved = await snapshots.load_state()
        self._stack.push_async_callback(snapshots.close)
        self._reserved_time = ReservedTimeRange(settings.data_dir)
        await self._reserved_time.load_floor()
        if settings.peers:
            self._set_up_replication(saved)
        else:
            registry.apply(lambda c, now: c.restoration.restore_leases(saved.writes, saved.pods, now))
        for event_type in (LeaseWritten, PodsEnded):
            registry.listeners[event_type].append(snapshots.record_catalog_event)
        # Snapshots also include leases owned by other replicas, and changes to those leases do not produce
        # LeaseWritten events here.
        registry.listeners[ServiceChanged].append(snapshots.mark_changed)
        registry.commit_listeners.append(snapshots.flush_journal)
        registry.metrics.snapshot_time.set_function(lambda: snapshots.saved_at or 0.0)
        registry.metrics.snapshot_size.set_function(lambda: snapshots.size)

    async def _load_durable_records(self) -> None:
        settings = self.settings
        await self.record_service.load_records()
        self._stack.push_async_callback(self.record_service.close)
        self.record_sync.start()
        self._stack.push_async_callback(self.record_sync.close)
        self._stack.push_async_callback(self.instance_checks.close)
        await self._stack.enter_async_context(serve_store_socket(self._record_store))
        await self.logins.users.prepare_first_administrator(settings.nacos_admin_password_file)
        if settings.has_anonymous_clients:
            await self.record_service.run_when_store_current(
                lambda: warn_of_unowned_records(self.registry.catalog.durable_records),
                "records without a creator",
            )

    async def _track_outages(self) -> None:
        monitor = OutageMonitor(self.registry)  # created first, so that it logs the restored outages
        saved = await self._outage_file.load_outages()
        # A replica learns about outages from its peers, because its own records may be outdated. It still
        # keeps the file current, in case it is later restarted as a standalone registry.
        if self.replication is None:
            self.registry.outages.restore_records(saved)
        self._stack.push_async_callback(self._outage_file.close)
        self._start_task(self._outage_file.keep_outages_saved(), "outage file")
        self._start_task(monitor.run_outage_checks(), "outages")

    def _create_health_checkers(self) -> None:
        settings, registry = self.settings, self.registry
        prober = self._stack.enter_context(
            Prober(
                settings.check_address_filter,
                tls_context=make_tls_context_factory(str(settings.check_ca_file or ""), "--check-ca-file"),
            )
        )
        metrics = self._check_metrics
        self._checker = ActiveHealthChecker(
            default=settings.default_check,
            probe=prober.probe_target,
            report=self.instance_checks.apply_verdicts,
            metrics=metrics,
            clock=registry.now,
            rng=random.random,
            concurrency=settings.check_concurrency,
            first_rate=settings.check_first_rate,
            is_assigned=self.instance_checks.is_assigned,
            known_verdict=self.instance_checks.find_last_verdict,
        )
        metrics.in_flight.set_function(lambda: self._checker.in_flight)
        metrics.instances.set_function(lambda: self._checker.checked_instances)
        self.instance_checks.start(self._checker)
        self._unverified_checks = UnverifiedInstanceChecker(
            registry.catalog.operators.unverified_entries,
            check=msgspec.structs.replace(settings.default_check, type="tcp"),
            probe=prober.probe_target,
            report=lambda reachable: registry.apply(
                lambda c, now: c.operators.apply_reachability(reachable, now)
            ),
            metrics=metrics,
            clock=registry.now,
            rng=random.random,
        )

    # --- HTTP and sessions -----------------------------------------------------------------------------

    async def _create_http_application(
        self, routes: list[Route], authenticator: Authenticator | None
    ) -> None:
        application = self.application = make_application(self.api, authenticator, self.availability)
        application.middlewares.insert(0, audit_requests)
        application.add_routes(make_aiohttp_route(route) for route in routes)
        self._serve_console(application, routes)
        self.nacos_http = (
            await self._serve_nacos_http(application) if self.settings.serves_nacos_http else None
        )

    async def _open_http_port(self, routes: list[Route], authenticator: Authenticator | None) -> int:
        fast_path = FastPath(
            map(audit_fast_path, routes),
            authenticator,
            custom=self.nacos_http,
            availability=self.availability,
            count_refusal=self.api.metrics.count_refusal,
            record_rejection=self.api.metrics.rejections.record_rejection,
        )
        return await self._ports.open_http_port(
            self.application,
            HttpPortKind.HTTP,
            self.settings.http_port,
            fast_path.try_handle_request,
            self.registry.commit,
        )

    async def _open_session_port(self, authenticator: Authenticator | None) -> int:
        application = make_application(self.api, authenticator, self.availability)
        application.add_routes(make_aiohttp_route(route) for route in self.sessions.routes())
        if self.replication is not None:
            application.add_routes(self._peers.routes())
        return await self._ports.open_http_port(application, HttpPortKind.SESSION, self.settings.session_port)

    def _serve_console(self, application: web.Application, routes: list[Route]) -> None:
        console = ConsoleEntrance(
            ConsoleContext(
                describe_client=self._describe_client,
                registry=self.registry,
                settings=self.settings,
                metrics=self.api.metrics,
                service_access=self.service_access,
                has_temporary_records=self.api.has_temporary_records,
                dashboard_links=self.settings.dashboard_links,
                replication=self.replication,
                store=self._record_store,
                configs=self.configs,
                auth_records=self.auth_records,
                logins=self.logins,
                user_sessions=self.user_sessions,
                roles=self.roles,
                long_polls=self.long_polls,
                api_routes=routes,
            )
        )
        application.add_routes(console.routes())
        for segment in CONSOLE_PATH_SEGMENTS:
            application[ERROR_ENCODERS_KEY][segment] = console.make_error_response

    # --- replicas --------------------------------------------------------------------------------------

    def _set_up_replication(self, saved: LoadedState) -> None:
        """Prepare replication, which decides whether to use the snapshot or a peer's data."""
        # Import lazily to save a standalone registry about 1 MiB.
        from rollbook_registry.app import replication_setup  # noqa: PLC0415

        replication = self.replication = replication_setup.make_replication(
            self.settings, self.registry, self.metrics, self.time, saved
        )
        self._peers = replication_setup.connect_replicas(
            self.settings,
            self.registry,
            replication,
            self.connection_monitor,
            uses_tls=self.certificates is not None,
        )
        replication.answer_client_queries(
            describe_listeners=self.configs.describe_clients,
            describe_subscribers=self.registry.subscriptions.describe_subscribers,
            describe_client=self._describe_client,
            describe_deliveries=self.configs.deliveries.describe_pods,
            list_rejections=self.api.metrics.rejections.list_rejections,
        )

    def _describe_client(self, ip: str, limit: int) -> ClientReport:
        return ClientReport(
            configs=self.configs.list_client_configs(ip, limit),
            services=self.registry.subscriptions.list_client_subscriptions(ip, limit),
        )

    async def _start_replication(self, replication: Replication) -> None:
        stack = contextlib.AsyncExitStack()
        replicating, peers, ready = (
            start_essential_task(coroutine, name)
            for name, coroutine in (
                ("replication", replication.run_replication()),
                ("peers", self._peers.maintain_peer_connections()),
                ("ready", self._serve_when_ready(replication, stack)),
            )
        )
        replication.on_isolated = self._redirect_clients
        replication.on_serving_replicas_changed = self._distribute_checks

        async def leave_cluster() -> None:
            await stop_task(ready)
            await stack.aclose()
            await replication.leave_cluster()
            await self._peers.flush_peer_connections(SHUTDOWN_TIMEOUT)
            await stop_task(replicating)
            await stop_task(peers)

        self._stack.push_async_callback(leave_cluster)

    async def _serve_when_ready(self, replication: Replication, stack: contextlib.AsyncExitStack) -> None:
        await replication.ready.wait()
        if self.settings.serves_nacos_grpc:
            self.grpc_port = await self._serve_nacos_grpc(stack)
        self.availability.unavailable_reason = ""
        log.info("ready", why=replication.readiness().reason.value, grpc=self.grpc_port or "off")

    def _distribute_checks(self) -> None:
        """Reassign the health checks of persistent instances among the replicas that are serving."""
        if self.replication is not None:
            self.instance_checks.assign_health_checks(self.replication.share_health_checks())

    def _redirect_clients(self) -> None:
        self.sessions.redirect_sessions("this replica cannot reach a quorum")
        if self.grpc_port:
            self.nacos_grpc.reset_connections()

    # --- Nacos -----------------------------------------------------------------------------------------

    def _make_nacos_context(self) -> NacosContext:
        context = NacosContext.create_nacos_context(
            self.api,
            self.record_writer,
            self.configs,
            clock=self.time.read_milliseconds,
            floor=self._lowest_list_time(),
        )
        ref_times, reserved_time = context.ref_times, self._reserved_time

        def highest_time() -> int:
            return max(self.time.read_milliseconds(), ref_times.highest_time)

        ref_times.reserve_time = reserved_time.reserve_time
        self._stack.push_async_callback(lambda: reserved_time.close(ref_times.highest_time))
        if self.settings.serves_nacos_http or self.settings.serves_nacos_grpc:
            self._start_task(reserved_time.keep_time_reserved(highest_time), "reserved time")
        if self.replication is not None:
            self.replication.use_hybrid_time(highest_time)
        self.registry.listeners[ServiceRemoved].append(lambda event: ref_times.forget_ref_time(event.service))
        return context

    def _lowest_list_time(self) -> int:
        """Return an upper bound, in milliseconds, on any ``lastRefTime`` issued before the restart.

        A data directory written by version 0.1.0 has no reserved time range, so the bound is also estimated
        from the snapshot. If the clock is behind the snapshot's time, adding two snapshot intervals covers
        the lists that were served after the snapshot was saved.
        """
        saved, now = self.snapshots.saved_at or 0.0, time.time()
        guessed = int((saved if saved <= now else saved + 2 * self.settings.snapshot_interval) * 1000)
        return max(self._reserved_time.floor, guessed)

    async def _serve_nacos_http(self, application: web.Application) -> NacosHttpApi:
        """Add the Nacos HTTP API and open the UDP port for pushes to Nacos 1.x clients."""
        registry = self.registry
        push = await UdpPushSocket.open_udp_socket(
            NacosUdpCodec(self.nacos_context),
            host=self.settings.host,
            port=self.settings.udp_port,
            limits=self.settings.udp_limits,
            meter=self._udp_metrics,
        )
        self._stack.callback(push.close)
        registry.listeners[ServiceChanged].append(
            lambda event: push.subscriptions.schedule_service_pushes(event.service)
        )
        self.udp_port = push.port
        subscribers = NacosUdpSubscribers(push.subscriptions, self.nacos_context, self.revocations)
        registry.subscriptions.describe_udp_subscriptions = subscribers.describe_subscriptions
        registry.subscriptions.udp_services = push.subscriptions.services
        api = NacosHttpApi(
            self.nacos_context,
            subscribers,
            self.long_polls,
            logins=self.logins,
            roles=self.roles,
            is_healthy=self.is_healthy,
            authenticator=self._nacos_authenticator,
        )
        application.add_routes(api.nacos_http_routes())
        prefix = api.prefix.strip(b"/").decode()
        application[ERROR_ENCODERS_KEY][prefix] = api.make_nacos_error_response
        self._start_task(api.instance_overrides.clean_up_overrides(), "Nacos overrides")
        return api

    async def _serve_nacos_grpc(self, stack: contextlib.AsyncExitStack) -> int:
        server = self.nacos_grpc = NacosGrpcServer(
            self.nacos_context,
            self.connection_monitor,
            self.api.metrics.count_refusal,
            identify=self._nacos_authenticator.identify,
            revocations=self.revocations,
        )
        with name_port_flag(self.settings.host, self.settings.grpc_port, "--grpc-port"):
            port = await server.open_grpc_port(self.settings.host, self.settings.grpc_port, self.certificates)
        stack.push_async_callback(server.close)
        self._start_task(server.monitor_silent_clients(), "Nacos gRPC", stack)
        stack.push_async_callback(server.drain_connections)
        self.api.metrics.nacos_connections.set_function(lambda: len(server))
        return port

    # --- monitoring ------------------------------------------------------------------------------------

    def _count_plaintext(self) -> dict[str, int]:
        return {kind.value: count for kind, count in self.connection_monitor.plaintext_counts.items()}

    def is_healthy(self) -> bool:
        return self.supervisor.failure is None
