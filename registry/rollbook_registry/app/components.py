"""Constructs the components of a registry that do not depend on its saved state."""

import random
import secrets
import time
from functools import partial

import msgspec

from rollbook_common.api.nacos_clients import NacosClientReport
from rollbook_common.net.tls import make_tls_context_factory
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.known_namespaces import KnownNamespaces
from rollbook_registry.api.metrics import ApiMetrics
from rollbook_registry.api.nacos.client_problems import find_client_problems
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.serving.long_polls import LongPolls
from rollbook_registry.api.sessions.connections import SessionServer
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.core.auth_records import AuthRecords
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.auth.logins import LoginService
from rollbook_registry.auth.password_verification import PasswordHasher
from rollbook_registry.auth.revocation import Revocations
from rollbook_registry.auth.role_management import RoleService
from rollbook_registry.auth.session_management import SessionService
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.discovery.checks.checker import ActiveHealthChecker, UnverifiedInstanceChecker
from rollbook_registry.discovery.checks.metrics import CheckMetrics
from rollbook_registry.discovery.checks.persistent_instances import InstanceChecks
from rollbook_registry.discovery.checks.probes import Prober
from rollbook_registry.discovery.metrics import UdpPushMetrics
from rollbook_registry.discovery.outage_persistence import OutageFile
from rollbook_registry.discovery.record_sync import RecordSync
from rollbook_registry.discovery.record_writer import RecordWriter
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.discovery.snapshots.last_ref_time_file import ReservedTimeRange
from rollbook_registry.incidents.core.history import ChangeHistory
from rollbook_registry.incidents.history_recorder import HistoryRecorder
from rollbook_registry.incidents.usage import ServiceUsage
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.replication.client_reports import ClientReport
from rollbook_registry.replication.core.hybrid_clock import HybridClock
from rollbook_registry.runtime.availability import Availability
from rollbook_registry.runtime.essential_tasks import TaskSupervisor
from rollbook_registry.runtime.metrics import MetricsRegistry, RuntimeMetrics
from rollbook_registry.storage.encrypted_store import EncryptedStore, read_keys_file
from rollbook_registry.storage.metrics import add_store_gauges, make_outcome_counter
from rollbook_registry.storage.record_service import RecordService
from rollbook_registry.storage.store_factory import make_store
from rollbook_registry.storage.unfinished_imports import UnfinishedImports
from rollbook_registry.storage.volume_detection import is_on_empty_dir
from rollbook_registry.transport.connection_monitor import ConnectionMonitor
from rollbook_registry.transport.core.connection_limits import HttpPortKind
from rollbook_registry.transport.metrics import TransportMetrics
from rollbook_registry.transport.tls import ServerCertificateFiles
lazy from rollbook_registry.auth.api_server_client import ApiServerClient
lazy from rollbook_registry.backups.monitor import BackupMonitor, RemoteBackupMonitor
lazy from rollbook_registry.backups.schedule import BackupSchedule
lazy from rollbook_registry.notifications.sender import Notifier


class RegistryComponents:
    """The components that the APIs, the console, and replication share.

    They are constructed in dependency order, and each one receives its dependencies as arguments. When an
    earlier component must notify a later one, the later one is added to its listeners. Listeners of the
    record service run in the order in which they are added here.

    Construction opens no port or store and starts no task, so the API's routes can be listed without running
    a registry. `RegistryServer` does all of that.
    """

    def __init__(
        self, settings: RegistrySettings, kube_api: ApiServerClient | None, supervisor: TaskSupervisor | None
    ) -> None:
        self.settings = settings
        self._kube_api = kube_api
        self.supervisor = supervisor or TaskSupervisor()
        metrics = self.metrics = MetricsRegistry()
        self.runtime_metrics = RuntimeMetrics(metrics)
        self.udp_metrics = UdpPushMetrics(metrics)
        self.registry = Registry(
            settings,
            clock=time.monotonic,
            wall=time.time,
            metrics=metrics,
            ordinal=settings.replica_ordinal,
            has_replicas=bool(settings.peers),
            has_anonymous_clients=settings.has_anonymous_clients,
        )
        self.record_store = make_store(
            settings,
            make_outcome_counter(metrics),
            ordinal=settings.replica_ordinal,
            replicas=max(1, len(settings.peer_addresses)),
        )
        self.encrypted_store = EncryptedStore(
            self.record_store, read_keys_file(settings.encryption_keys_file)
        )
        self.availability = Availability()
        self.record_service = RecordService(self.encrypted_store, RECORD_CODEC, self.availability)
        self.record_sync = RecordSync(self.registry, self.record_service)
        self.unfinished_imports = UnfinishedImports()
        self.record_service.listeners.append(self.unfinished_imports.apply_changes)
        self.backups = _make_backup_monitor(settings)
        self.auth_records = AuthRecords()
        self.record_service.listeners.append(self.auth_records.apply_changes)
        self.configs = ConfigCenter(
            settings,
            self.record_service,
            clock=time.monotonic,
            wall=time.time,
            metrics=metrics,
        )
        self.service_access = ServiceAccess(
            settings,
            self.configs.access,
            self.record_service.check_records_known,
            serves_nacos_http=settings.serves_nacos_http,
        )
        self.record_service.listeners.append(self.service_access.apply_changes)
        self.service_access.change_listeners.append(self.registry.subscriptions.recheck_access)
        is_data_dir_temporary = is_on_empty_dir(settings.data_dir)
        self.api = ApiContext(
            registry=self.registry,
            settings=settings,
            metrics=ApiMetrics(metrics),
            service_access=self.service_access,
            known_namespaces=KnownNamespaces(
                settings, self.registry.catalog, self.configs, self.service_access, lambda: self._kube_api
            ),
            availability=self.availability,
            has_temporary_records=is_data_dir_temporary and not settings.etcd_endpoints,
        )
        self.usage = ServiceUsage(self.registry, self.configs, ChangeHistory(time.time()))
        self.history_recorder = HistoryRecorder(self.record_service, self.registry, self.usage)
        self.instance_checks = InstanceChecks(self.registry)
        self.record_service.listeners.append(self.instance_checks.on_records_changed)
        self.record_writer = RecordWriter(
            self.registry,
            self.record_service,
            checks_creators=settings.needs_identity,
            service_roles=settings.enforces_service_roles,
        )
        self.logins = LoginService(
            self.auth_records,
            self.record_service,
            PasswordHasher(secrets.token_bytes),
            wall=time.time,
            clock=time.monotonic,
            random=secrets.token_bytes,
            login_required=settings.needs_login,
            accepts_users=settings.accepts_users,
            ttl=settings.nacos_token_ttl,
            max_failures=settings.nacos_login_failures,
            has_configs=lambda: self.configs.catalog.stored_bytes > 0,
            is_store_local=not settings.etcd_endpoints,
            is_data_dir_temporary=is_data_dir_temporary or settings.may_lose_data_dir,
            external_series=settings.oidc_series,
        )
        self.logins.password_checker.overload_listeners.extend(
            partial(self.registry.note_overload, port.value) for port in HttpPortKind
        )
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
        self.sessions = SessionServer(self.api, self.revocations, self.configs, self.usage.pod_health)
        self.roles = RoleService(settings, self.auth_records, self.record_service)
        self.connection_monitor = ConnectionMonitor(
            settings,
            TransportMetrics(metrics),
            clock=time.monotonic,
            serves_grpc=settings.serves_nacos_grpc,
            nacos_subtrees=settings.nacos_subtrees,
            nacos_metrics_paths=settings.nacos_metrics_paths,
            count_refusal=self.api.metrics.count_refusal,
            record_rejection=self.api.metrics.rejections.record_rejection,
            note_overload=self.registry.note_overload,
        )
        self.certificates = (
            ServerCertificateFiles(settings.tls_certificate_file, settings.tls_key_file)
            if settings.tls_certificate_file is not None and settings.tls_key_file is not None
            else None
        )
        self.notifier: Notifier | None = None
        self.nacos_context: NacosContext | None = None
        self.time = HybridClock(time.time)
        self.outage_file = OutageFile(
            settings.data_dir, self.registry.outages, timeout=settings.store_timeout
        )
        self.reserved_time = ReservedTimeRange(settings.data_dir)
        self.prober = Prober(
            settings.check_address_filter,
            tls_context=make_tls_context_factory(str(settings.check_ca_file or ""), "--check-ca-file"),
        )
        check_metrics = CheckMetrics(metrics)
        self.checker = ActiveHealthChecker(
            default=settings.default_check,
            probe=self.prober.probe_target,
            report=self.instance_checks.apply_verdicts,
            metrics=check_metrics,
            clock=self.registry.now,
            rng=random.random,
            concurrency=settings.check_concurrency,
            first_rate=settings.check_first_rate,
            is_assigned=self.instance_checks.is_assigned,
            known_verdict=self.instance_checks.find_last_verdict,
        )
        check_metrics.in_flight.set_function(lambda: self.checker.in_flight)
        check_metrics.instances.set_function(lambda: self.checker.checked_instances)
        self.unverified_checker = UnverifiedInstanceChecker(
            self.registry.catalog.operators.unverified_entries,
            check=msgspec.structs.replace(settings.default_check, type="tcp"),
            probe=self.prober.probe_target,
            report=lambda reachable: self.registry.apply(
                lambda c, now: c.operators.apply_reachability(reachable, now)
            ),
            metrics=check_metrics,
            clock=self.registry.now,
            rng=random.random,
        )
        self._add_metrics()

    def _add_metrics(self) -> None:
        metrics, monitor = self.metrics, self.connection_monitor
        add_store_gauges(metrics, self.record_store)
        metrics.add_gauge(
            "rollbook_unfinished_imports",
            "Number of runs of `rollbook-records import` that are in progress or were interrupted",
            lambda: len(self.unfinished_imports.start_times),
        )
        metrics.add_gauge(
            "rollbook_store_out_of_service",
            "1 if the registry rejects all clients because its store is outdated, empty, or the wrong one",
            lambda: self.availability.store_reason is not None,
        )
        if self.backups is not None:
            self.backups.add_gauges(metrics)
        metrics.add_labelled_gauge(
            "rollbook_connections",
            "Number of open connections, by kind",
            "kind",
            lambda: {kind.value: count for kind, count in monitor.limiter.counts.items()},
        )
        metrics.add_gauge(
            "rollbook_overloaded",
            "1 if the registry cannot serve new connections or logins in time",
            lambda: bool(self.registry.catalog.overloads.list_overloaded_ports(self.registry.now())),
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
                lambda: {kind.value: count for kind, count in monitor.plaintext_counts.items()},
            )

    def describe_client(self, ip: str, limit: int) -> ClientReport:
        return ClientReport(
            configs=self.configs.list_client_configs(ip, limit),
            services=self.registry.subscriptions.list_client_subscriptions(ip, limit),
        )

    def describe_nacos_clients(self) -> NacosClientReport:
        if (context := self.nacos_context) is None:
            return NacosClientReport()
        return find_client_problems(self.registry.catalog, context.iter_clients(), context.relayed_pods)

    def get_notification_failure(self) -> str:
        return "" if self.notifier is None else self.notifier.failure

    def is_healthy(self) -> bool:
        return self.supervisor.failure is None


def _make_backup_monitor(settings: RegistrySettings) -> BackupMonitor | None:
    if settings.backup_dir is not None:
        return BackupSchedule(
            settings.backup_dir, settings, interval=settings.backup_interval, keep=settings.backup_keep
        )
    if settings.backup_status_url:
        return RemoteBackupMonitor(settings.backup_status_url, settings.backup_interval)
    return None
