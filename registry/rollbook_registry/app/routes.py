"""Connects the handlers of the native API and the console to the registry's components."""

from aiohttp import web

from rollbook_registry.api.declarations.dry_run import add_dry_run
from rollbook_registry.api.declarations.openapi import add_openapi_route
from rollbook_registry.api.declarations.route_types import Route, collect_routes
from rollbook_registry.api.http.accounts.roles import RolesApi
from rollbook_registry.api.http.accounts.user_sessions import UserSessionsApi
from rollbook_registry.api.http.accounts.users import UsersApi
from rollbook_registry.api.http.configs.broken_configs import BrokenConfigsApi
from rollbook_registry.api.http.configs.clients import ConfigClientsApi
from rollbook_registry.api.http.configs.history_and_gray_releases import ConfigVersionsApi
from rollbook_registry.api.http.configs.proposals import ProposalsApi
from rollbook_registry.api.http.configs.read_and_publish import ConfigsApi
from rollbook_registry.api.http.configs.rollouts import RolloutsApi
from rollbook_registry.api.http.configs.search import ConfigSearchApi
from rollbook_registry.api.http.installation import InstallationApi
from rollbook_registry.api.http.metrics_and_probes import MonitoringApi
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
from rollbook_registry.api.http.timeline import TimelineApi
from rollbook_registry.api.serving.middleware import ERROR_ENCODERS_KEY
from rollbook_registry.api.serving.service_access import protect_routes
from rollbook_registry.app.components import RegistryComponents
from rollbook_registry.console.framework.context import ConsoleContext
from rollbook_registry.console.lazy_loading import CONSOLE_PATH_SEGMENTS, ConsoleEntrance
from rollbook_registry.incidents.timeline import TimelineReader
lazy from rollbook_registry.replication.replicator import Replication


def make_api_routes(parts: RegistryComponents, replication: Replication | None) -> list[Route]:
    """Return the routes of the native API, with the checks of service permissions."""
    records, writer = parts.record_service, parts.record_writer
    persistent = PersistentInstancesApi(parts.api, records, writer)
    monitoring = MonitoringApi(parts.metrics, parts.availability, replication, is_healthy=parts.is_healthy)
    declared = collect_routes(
        InstancesApi(parts.api, persistent, parts.long_polls),
        persistent,
        OverridesApi(parts.api, records, writer),
        ServiceSettingsApi(parts.api, records, writer),
        NamespacesApi(parts.api, records, writer, parts.configs),
        QuotaCheckApi(parts.record_writer),
        RolesApi(
            parts.roles,
            parts.configs.access,
            parts.service_access,
            parts.auth_records,
            parts.settings.privileged_accounts,
        ),
        UsersApi(parts.logins.users, parts.roles),
        UserSessionsApi(parts.user_sessions, parts.logins),
        ConfigsApi(parts.configs, parts.long_polls),
        ConfigSearchApi(parts.configs),
        ConfigVersionsApi(parts.configs),
        ProposalsApi(parts.configs),
        RolloutsApi(parts.configs),
        BrokenConfigsApi(parts.configs),
        ConfigClientsApi(parts.configs, parts.registry, parts.usage, replication),
        TimelineApi(_make_timeline_reader(parts, replication)),
        DiagnosticsApi(
            parts.api,
            replication,
            parts.encrypted_store,
            parts.settings.data_dir,
            parts.describe_nacos_clients,
            certificates=parts.certificates,
        ),
        InstallationApi(
            parts.api,
            parts.configs,
            parts.logins,
            records,
            parts.encrypted_store,
            imports=parts.unfinished_imports,
            fetch_backups=parts.backups.fetch_status if parts.backups is not None else None,
            max_config_bytes=parts.settings.max_config_bytes,
            replication=replication,
            count_sidecars=parts.sessions.count_sidecars,
            get_notification_failure=parts.get_notification_failure
            if parts.settings.notify_url_file
            else None,
        ),
        OutagesApi(parts.registry, parts.service_access, parts.outage_file),
        PrometheusDiscoveryApi(parts.registry),
        NamespaceInstancesApi(parts.api),
        parts.sessions,
        monitoring,
    )
    routes = [add_dry_run(route) for route in declared]
    return protect_routes(add_openapi_route(routes), parts.service_access)


def _make_timeline_reader(parts: RegistryComponents, replication: Replication | None) -> TimelineReader:
    return TimelineReader(parts.registry, parts.configs, parts.usage, replication)


def add_console(
    application: web.Application,
    parts: RegistryComponents,
    replication: Replication | None,
    routes: list[Route],
) -> None:
    console = ConsoleEntrance(
        ConsoleContext(
            describe_client=parts.describe_client,
            usage=parts.usage,
            timeline=_make_timeline_reader(parts, replication),
            registry=parts.registry,
            settings=parts.settings,
            metrics=parts.api.metrics,
            known_namespaces=parts.api.known_namespaces,
            service_access=parts.service_access,
            dashboard_links=parts.settings.dashboard_links,
            replication=replication,
            store=parts.record_store,
            configs=parts.configs,
            auth_records=parts.auth_records,
            logins=parts.logins,
            user_sessions=parts.user_sessions,
            roles=parts.roles,
            long_polls=parts.long_polls,
            api_routes=routes,
        )
    )
    application.add_routes(console.routes())
    for segment in CONSOLE_PATH_SEGMENTS:
        application[ERROR_ENCODERS_KEY][segment] = console.make_error_response
