"""Starts and stops a registry: loads its saved state, runs its background tasks, and opens its ports."""

import contextlib
import functools
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Self

import structlog
from aiohttp import web

from rollbook.errors import Problem
from rollbook_common.net.nacos_relay import GRPC_PORT_OFFSET, GRPC_SUBPROTOCOL, HTTP_SUBPROTOCOL
from rollbook_registry.api.declarations.route_types import Route, collect_routes
from rollbook_registry.api.http.audit_events import RECORDER_KEY, audit_fast_path, audit_requests
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.last_ref_time import LastRefTimes
from rollbook_registry.api.nacos.relay_restarts import renew_leases_of_ready_pods
from rollbook_registry.api.nacos.relay_server import RelayServer
from rollbook_registry.api.serving.aiohttp_routes import make_aiohttp_route
from rollbook_registry.api.serving.fast_path import FastPath
from rollbook_registry.api.serving.middleware import make_application
from rollbook_registry.app.components import RegistryComponents
from rollbook_registry.app.empty_store_guard import StoreGuard
from rollbook_registry.app.out_of_service import probe_store, turn_clients_away
from rollbook_registry.app.routes import add_console, make_api_routes
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.audit import AuditListener, forward_audit_events
from rollbook_registry.auth.authenticator import Authenticator
from rollbook_registry.auth.authenticator_factory import open_authenticator
from rollbook_registry.auth.nacos_authenticator import NacosAuthenticator
from rollbook_registry.discovery.outage_subscriber_counts import OutageMonitor
from rollbook_registry.discovery.saved_splits import use_saved_splits
from rollbook_registry.discovery.snapshots.save_and_load import LoadedState, SnapshotManager
from rollbook_registry.discovery.subscriptions.subscriptions import UdpSource
from rollbook_registry.discovery.udp_socket import UdpPushSocket
from rollbook_registry.naming.model.events import LeaseWritten, PodsEnded, ServiceChanged, ServiceRemoved
from rollbook_registry.naming.reports.record_creators import warn_of_unowned_records
from rollbook_registry.runtime.availability import OutOfService
from rollbook_registry.runtime.essential_tasks import TaskSupervisor, start_essential_task, stop_task
from rollbook_registry.storage.directory_lock import lock_directory, make_data_directory
from rollbook_registry.storage.sqlite.local_socket import serve_store_socket, serve_summary_socket
from rollbook_registry.storage.store_factory import RefusingStore
from rollbook_registry.transport.connection_monitor import MonitoredConnection
from rollbook_registry.transport.core.connection_limits import HttpPortKind
from rollbook_registry.transport.http_ports import SHUTDOWN_TIMEOUT, HttpPorts, name_port_flag
lazy from rollbook_registry.api.nacos.grpc.server import NacosGrpcServer
lazy from rollbook_registry.api.nacos.http.router import NacosHttpApi
lazy from rollbook_registry.api.nacos.udp import NacosUdpCodec, NacosUdpSubscribers
lazy from rollbook_registry.api.rebalancing import Rebalancer
lazy from rollbook_registry.app import replication_setup
lazy from rollbook_registry.auth.api_server_client import ApiServerClient
lazy from rollbook_registry.notifications.sender import Notifier
lazy from rollbook_registry.replication.peer_connections import PeerConnections
lazy from rollbook_registry.replication.replicator import Replication

log = structlog.get_logger("rollbook.registry")


class RegistryServer(RegistryComponents):
    """An asynchronous context manager that starts a registry on entry and stops it on exit.

    In addition to the components, the server owns everything that must be released: the lock on the data
    directory, the store, the background tasks, the ports, and the connections to other replicas. Each startup
    step pushes its cleanup onto one exit stack. As a result, a failed startup releases exactly what it had
    acquired, and nothing is closed while a later step still depends on it. A server can be started only once.

    Startup proceeds in this order:

    1. Set up authentication, lock the data directory, and load the snapshot.
    2. Load the durable records, check that they are this installation's, and load the outages. No TCP port
       is open yet, so no client sees partial data.
    3. Start the background tasks. They are essential, so `supervisor` is notified if one of them fails.
    4. Open the session and gRPC ports, and then the HTTP port, which probes treat as a sign of readiness.
    5. On a replica, connect to the peers. Until replication is ready, clients receive 503 responses and the
       gRPC port stays closed.

    Shutdown first rejects new requests and ends the long polls. A replica then hands its clients over to its
    peers. Any remaining sessions are closed, and a replica sends its last writes to its peers. After that,
    the ports close, the tasks stop, and the store and the snapshots close.

    Attributes:
        replication: ``None`` on a standalone registry. Like the Nacos APIs, it is built from the saved state,
            so it does not exist before startup.
        grpc_port: Like the other ports, the number that was actually bound, or 0 if it has not been opened.
    """

    def __init__(
        self,
        settings: RegistrySettings,
        kube_api: ApiServerClient | None = None,
        *,
        supervisor: TaskSupervisor | None = None,
    ) -> None:
        super().__init__(settings, kube_api, supervisor)
        self._stack = contextlib.AsyncExitStack()
        self._ports = HttpPorts(settings, self.connection_monitor, self.certificates, self._stack)
        self.connections = self._ports.connections
        self.replication: Replication | None = None
        self._peers: PeerConnections | None = None
        self._rebalancer: Rebalancer | None = None
        self.application: web.Application | None = None
        self.nacos_http: NacosHttpApi | None = None
        self.nacos_grpc: NacosGrpcServer | None = None
        self.http_port = self.session_port = self.grpc_port = self.udp_port = 0
        registry = self.registry
        # Replication is built from the loaded snapshot, and later snapshots record its progress. Because of
        # this cycle, the snapshot manager looks it up on each use.
        self.snapshots = SnapshotManager(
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
        registry.metrics.snapshot_time.set_function(lambda: self.snapshots.saved_at or 0.0)
        registry.metrics.snapshot_size.set_function(lambda: self.snapshots.size)

    async def __aenter__(self) -> Self:
        try:
            with self.supervisor.supervise(), forward_audit_events(await self._start_notifications()):
                await self._start()
        except BaseException:
            await self._stack.aclose()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._stack.aclose()

    async def _start(self) -> None:
        settings = self.settings
        make_data_directory(settings.data_dir)
        authenticator = await self._stack.enter_async_context(
            open_authenticator(settings, settings.data_dir, self.logins, self._kube_api)
        )
        self._kube_api = authenticator.kube_api if authenticator else None
        self._stack.enter_context(lock_directory(settings.data_dir))
        saved = await self.snapshots.load_state()
        self._stack.push_async_callback(self.snapshots.close)
        ref_times = await self._load_ref_times()

        def highest_time() -> int:
            return max(self.time.read_milliseconds(), ref_times.highest_time)

        self._restore_catalog(saved, highest_time)
        await self._load_durable_records()
        self.registry.history.started_at = time.time()
        self.availability.set_reason(OutOfService.STARTING, applies=self.replication is not None)
        await self._guard_store()
        self._stack.enter_context(self.prober)
        # The checker reports to `instance_checks`, which in turn tells it what to check.
        self.instance_checks.start(self.checker)
        await self._track_outages()
        self._start_background_tasks()
        self._stack.push_async_callback(lambda: self.reserved_time.close(ref_times.highest_time))
        if settings.serves_nacos_http or settings.serves_nacos_grpc:
            self._start_task(self.reserved_time.keep_time_reserved(highest_time), "reserved time")
        await self._serve(authenticator, ref_times)
        self._log_start(authenticator)

    async def _start_notifications(self) -> AuditListener | None:
        """Start the sender before everything else, so that it stops after the last request has finished."""
        if self.settings.notify_url_file is None:
            return None
        notifier = self.notifier = Notifier(
            self.settings, self.metrics, replicas=len(self.settings.peer_addresses) or 1
        )
        await self._stack.enter_async_context(notifier.keep_sending())
        return notifier.queue_event

    def _start_background_tasks(self) -> None:
        self._start_task(self.snapshots.save_snapshots_periodically(), "snapshots")
        self._start_task(self.registry.run_background_tasks(), "expiry")
        self._start_task(self.checker.run_checks(), "checks")
        self._start_task(self.unverified_checker.run_unverified_checks(), "unverified")
        self._start_task(self.connection_monitor.run_timeouts(), "connection timeouts")
        self._start_task(self.sessions.run_session_checks(), "session checks")
        if not self.configs.access.is_open:
            self._start_task(self.revocations.run_checks(), "revocations")
        self._start_task(self.configs.writer.run_cleanup(), "configuration clean-up")
        self._start_task(self.configs.broken.run_checks(), "syntax checks")
        self._start_task(self.usage.record_changes(), "usage")
        self._start_task(self.usage.record_new_listeners(), "usage of new listeners")
        self._start_task(self.usage.record_calls(), "calls between services")
        self._start_task(self.usage.track_workloads(), "workloads")
        self._stack.push_async_callback(self.history_recorder.save_queue)
        self._start_task(self.history_recorder.keep_recording(), "history")
        if self.backups is not None:
            self._start_task(self.backups.run(), "backups")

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
        expected_port = settings.http_port + GRPC_PORT_OFFSET
        has_default_grpc_port = settings.serves_nacos_grpc and settings.grpc_port == type(settings).grpc_port
        if has_default_grpc_port and settings.http_port and settings.grpc_port != expected_port:
            log.warning(
                "grpc_port_mismatch",
                effect=f"Nacos clients look for gRPC on port {expected_port}, 1000 above --http-port",
                remedy=f"set --grpc-port {expected_port}, unless a port mapping already exposes gRPC at the "
                "HTTP port plus 1000",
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

    # --- saved state -----------------------------------------------------------------------------------

    async def _load_ref_times(self) -> LastRefTimes:
        """Resume the ``lastRefTime`` values of Nacos lists above any that were issued before the restart.

        An existing data directory may have no reserved time range, so the bound is also estimated
        from the snapshot. If the clock is behind the snapshot's time, adding two snapshot intervals covers
        the lists that were served after the snapshot was saved.
        """
        await self.reserved_time.load_floor()
        saved, now = self.snapshots.saved_at or 0.0, time.time()
        guessed = int((saved if saved <= now else saved + 2 * self.settings.snapshot_interval) * 1000)
        ref_times = LastRefTimes(
            self.time.read_milliseconds,
            floor=max(self.reserved_time.floor, guessed),
            reserve_time=self.reserved_time.reserve_time,
        )
        self.registry.listeners[ServiceRemoved].append(lambda event: ref_times.forget_ref_time(event.service))
        return ref_times

    def _restore_catalog(self, saved: LoadedState, highest_time: Callable[[], int]) -> None:
        """Restore the snapshot or, on a replica, let replication choose between it and a peer's data."""
        registry, snapshots = self.registry, self.snapshots
        if self.settings.peers:
            self.replication = replication_setup.make_replication(
                self, saved, highest_time=highest_time, on_isolated=self._redirect_clients
            )
            self._peers = replication_setup.connect_replicas(self, self.replication)
        else:
            registry.apply(lambda c, now: c.restoration.restore_leases(saved.writes, saved.pods, now))
            registry.catalog.restoration.extend_http_timeouts()
        for event_type in (LeaseWritten, PodsEnded):
            registry.listeners[event_type].append(snapshots.record_catalog_event)
        # Snapshots also include leases owned by other replicas, and changes to those leases do not produce
        # LeaseWritten events here.
        registry.listeners[ServiceChanged].append(snapshots.mark_changed)
        registry.commit_listeners.append(snapshots.flush_journal)

    async def _load_durable_records(self) -> None:
        settings = self.settings
        await self.record_service.load_records()
        self._stack.push_async_callback(self.record_service.close)
        await self._follow_encryption_keys()
        self.record_sync.start()
        self._stack.push_async_callback(self.record_sync.close)
        await self._stack.enter_async_context(use_saved_splits(self.registry))
        self._stack.push_async_callback(self.instance_checks.close)
        await self._stack.enter_async_context(serve_store_socket(self.record_store))
        await self._stack.enter_async_context(serve_summary_socket(self.record_store, settings.data_dir))
        if self.unfinished_imports.start_times:
            log.warning(
                "import_unfinished",
                effect="the store mixes old and new records, and backups fail",
                remedy="unless the import is still running, repeat it",
            )
        await self._prepare_first_administrator()
        if settings.has_anonymous_clients:
            await self.record_service.run_when_store_current(
                lambda: warn_of_unowned_records(self.registry.catalog.durable_records),
                "records without a creator",
            )

    async def _prepare_first_administrator(self) -> None:
        """The standalone image overrides this method, because it takes the password from a variable."""
        await self.logins.users.prepare_first_administrator(self.settings.nacos_admin_password_file)

    async def _guard_store(self) -> None:
        if not isinstance(self.record_store, RefusingStore):
            guard = StoreGuard(self)
            await guard.check_at_startup()
            self._start_task(guard.keep_checking(), "store identity")

    async def _follow_encryption_keys(self) -> None:
        store = self.encrypted_store
        if self.replication is not None:
            # This is a true cycle: the replicator reports on clients, whose data comes from the store.
            store.use_peers(self.replication.list_encryption_keys)
        # Mark the store before serving. If it cannot be written now, the task and the next write try again.
        with contextlib.suppress(Problem):
            await store.adopt_first_key()
        self._start_task(store.follow_keys(), "encryption keys")

    async def _track_outages(self) -> None:
        monitor = OutageMonitor(self.registry)  # created first, so that it logs the restored outages
        saved = await self.outage_file.load_outages()
        # A replica learns about outages from its peers, because its own records may be outdated. It still
        # keeps the file current, in case it is later restarted as a standalone registry.
        if self.replication is None:
            self.registry.outages.restore_records(saved)
        self._stack.push_async_callback(self.outage_file.close)
        self._start_task(self.outage_file.keep_outages_saved(), "outage file")
        self._start_task(monitor.run_outage_checks(), "outages")

    # --- ports -----------------------------------------------------------------------------------------

    def routes(self) -> list[Route]:
        return make_api_routes(self, self.replication)

    async def _serve(self, authenticator: Authenticator | None, ref_times: LastRefTimes) -> None:
        nacos_context = self.nacos_context = NacosContext.create_nacos_context(
            self.api, self.record_writer, self.configs, ref_times
        )
        self._start_task(nacos_context.service_info_cache.shares.keep_plans_current(), "share plans")
        nacos_authenticator = NacosAuthenticator(self.logins, authenticator)
        relays = RelayServer(nacos_context, authenticator, self.revocations)
        self._stack.callback(relays.close)
        self._start_task(renew_leases_of_ready_pods(self.registry), "relay renewals")
        serve_grpc = functools.partial(
            self._serve_nacos_grpc, self._load_nacos_grpc(nacos_context, nacos_authenticator), relays
        )
        routes = self.routes()
        application = self.application = make_application(self.api, authenticator, self.availability)
        application.middlewares.insert(0, audit_requests)
        application[RECORDER_KEY] = self.history_recorder
        application.add_routes(make_aiohttp_route(route) for route in routes)
        application.add_routes(relays.routes())  # Like sessions, the relay works on both ports.
        add_console(application, self, self.replication, routes)
        if self.settings.serves_nacos_http:
            api = await self._create_nacos_http(nacos_context, nacos_authenticator)
            api.add_to_application(application)
            await self._relay_nacos_http(api, relays, authenticator)
        # The stack unwinds in reverse, so sessions are closed after the ports that are opened below.
        self._stack.push_async_callback(self.sessions.close)
        fast_path = self._make_fast_path(routes, authenticator)
        self.session_port = await self._open_session_port(authenticator, relays, fast_path)
        if self.replication is None:
            await serve_grpc(self._stack)
        self._start_task(turn_clients_away(self, lambda: self.nacos_grpc), "out of service")
        # Open the HTTP port last, because probes treat it as a sign that the registry is ready.
        self.http_port = await self._open_http_port(application, fast_path)
        if self.replication is not None and self._peers is not None:
            self._start_replication(self.replication, self._peers, serve_grpc)
        self._stack.push_async_callback(self.sessions.stop_sessions, "the registry is stopping")
        if self._rebalancer is not None:
            self._stack.push_async_callback(self._rebalancer.hand_over_clients)
        self._stack.callback(self.long_polls.end_all)
        self._stack.callback(self.availability.set_reason, OutOfService.STOPPING)

    def _make_fast_path(self, routes: list[Route], authenticator: Authenticator | None) -> FastPath:
        return FastPath(
            map(audit_fast_path, routes),
            authenticator,
            custom=self.nacos_http,
            availability=self.availability,
            count_refusal=self.api.metrics.count_refusal,
            record_rejection=self.api.metrics.rejections.record_rejection,
        )

    async def _open_http_port(self, application: web.Application, fast_path: FastPath) -> int:
        return await self._ports.open_http_port(
            application,
            HttpPortKind.HTTP,
            self.settings.http_port,
            fast_path.try_handle_request,
            self.registry.commit,
        )

    async def _open_session_port(
        self, authenticator: Authenticator | None, relays: RelayServer, fast_path: FastPath
    ) -> int:
        application = make_application(self.api, authenticator, self.availability)
        application.add_routes(make_aiohttp_route(route) for route in collect_routes(self.sessions))
        application.add_routes(relays.routes())
        if self._peers is not None:
            application.add_routes(self._peers.routes())
        return await self._ports.open_http_port(
            application,
            HttpPortKind.SESSION,
            self.settings.session_port,
            try_upgrade=functools.partial(relays.try_upgrade, fast_path),
        )

    async def _relay_nacos_http(
        self, api: NacosHttpApi, relays: RelayServer, authenticator: Authenticator | None
    ) -> None:
        """Set up the HTTP application for relayed connections, which serves only the Nacos API.

        It has no fast path, because the fast path cannot see the identity of a relayed pod.
        """
        application = make_application(self.api, authenticator, self.availability)
        application.middlewares.insert(0, audit_requests)
        application[RECORDER_KEY] = self.history_recorder
        api.add_to_application(application)
        make_connection = await self._ports.start_application(application, HttpPortKind.HTTP)

        async def get_factory() -> Callable[[], MonitoredConnection]:
            return make_connection

        relays.apis[HTTP_SUBPROTOCOL] = get_factory

    async def _create_nacos_http(
        self, context: NacosContext, authenticator: NacosAuthenticator
    ) -> NacosHttpApi:
        """Create the Nacos HTTP API and open the UDP port for pushes to Nacos 1.x clients."""
        registry = self.registry
        push = await UdpPushSocket.open_udp_socket(
            NacosUdpCodec(context),
            host=self.settings.host,
            port=self.settings.udp_port,
            limits=self.settings.udp_limits,
            meter=self.udp_metrics,
        )
        self._stack.callback(push.close)
        registry.listeners[ServiceChanged].append(
            lambda event: push.subscriptions.schedule_service_pushes(event.service)
        )
        self.udp_port = push.port
        subscribers = NacosUdpSubscribers(push.subscriptions, context, self.revocations)
        # UDP subscribers read the registry, and the registry's reports of subscribers must include them.
        registry.subscriptions.udp_sources.append(
            UdpSource(push.subscriptions.services, subscribers.describe_subscriptions)
        )
        api = self.nacos_http = NacosHttpApi(
            context,
            subscribers,
            self.long_polls,
            logins=self.logins,
            roles=self.roles,
            is_healthy=self.is_healthy,
            authenticator=authenticator,
            metrics=self.metrics,
        )
        self._start_task(api.instance_overrides.clean_up_overrides(), "Nacos overrides")
        return api

    def _load_nacos_grpc(
        self, context: NacosContext, authenticator: NacosAuthenticator
    ) -> Callable[[], NacosGrpcServer] | None:
        """Return a factory for the gRPC server, or ``None`` if that API is disabled.

        A replica creates the server after its other ports have opened, when an import would block requests.
        The factory is therefore a ``partial``, which, unlike a lambda, resolves the lazy import immediately.
        """
        if not self.settings.serves_nacos_grpc:
            return None
        return functools.partial(
            NacosGrpcServer,
            context,
            self.connection_monitor,
            self.api.metrics.count_refusal,
            identify=authenticator.identify,
            revocations=self.revocations,
        )

    async def _serve_nacos_grpc(
        self,
        make_server: Callable[[], NacosGrpcServer] | None,
        relays: RelayServer,
        stack: contextlib.AsyncExitStack,
    ) -> None:
        if make_server is None:
            return
        server = make_server()
        with name_port_flag(self.settings.host, self.settings.grpc_port, "--grpc-port"):
            port = await server.open_grpc_port(self.settings.host, self.settings.grpc_port, self.certificates)
        stack.push_async_callback(server.close)
        self._start_task(server.monitor_silent_clients(), "Nacos gRPC", stack)
        stack.push_async_callback(
            lambda: server.drain_connections(has_other_replicas=self._has_serving_peer())
        )
        self.api.metrics.nacos_connections.set_function(lambda: len(server))
        relays.apis[GRPC_SUBPROTOCOL] = server.load_connection_factory
        self.nacos_grpc, self.grpc_port = server, port

    # --- replicas --------------------------------------------------------------------------------------

    def _start_replication(
        self,
        replication: Replication,
        peers: PeerConnections,
        serve_grpc: Callable[[contextlib.AsyncExitStack], Awaitable[None]],
    ) -> None:
        # The gRPC port opens after startup has finished, but it must close before the replica leaves.
        grpc_stack = contextlib.AsyncExitStack()

        async def serve_when_ready() -> None:
            await replication.ready.wait()
            self.registry.history.started_at = time.time()  # The copied instances are not new.
            await serve_grpc(grpc_stack)
            self.availability.set_reason(OutOfService.STARTING, applies=False)
            log.info("ready", why=replication.readiness().reason.value, grpc=self.grpc_port or "off")

        replicating = start_essential_task(replication.run_replication(), "replication")
        connecting = start_essential_task(peers.maintain_peer_connections(), "peers")
        ready = start_essential_task(serve_when_ready(), "ready")
        if self.record_store.is_etcd:
            self._start_task(probe_store(self, replication.store_lag), "store probes", grpc_stack)
        self._rebalancer = Rebalancer(self, replication, lambda: self.nacos_grpc)
        self._start_task(self._rebalancer.keep_clients_balanced(), "rebalancing", grpc_stack)

        async def leave_cluster() -> None:
            await stop_task(ready)
            await grpc_stack.aclose()
            await replication.leave_cluster()
            await peers.flush_peer_connections(SHUTDOWN_TIMEOUT)
            await stop_task(replicating)
            await stop_task(connecting)

        self._stack.push_async_callback(leave_cluster)

    def _has_serving_peer(self) -> bool:
        replication = self.replication
        return replication is not None and bool(replication.serving_replicas() - {replication.ordinal})

    def _redirect_clients(self) -> None:
        self.sessions.redirect_sessions("this replica cannot reach a quorum")
        if self.nacos_grpc is not None:
            self.nacos_grpc.reset_connections()
