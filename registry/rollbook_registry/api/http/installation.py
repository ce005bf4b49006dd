"""The route from which ``rollbook doctor`` learns about security gaps, etcd's quorum, damage, and backups."""

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
from aiohttp import web

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.patterns import WILDCARD
from rollbook_common.api.encryption import NO_KEY
from rollbook_common.api.installation import BackupStatus, InstallationReport, SecurityCheck, SidecarCounts
from rollbook_common.kubernetes.namespace_registration_rules import SAME_NAMESPACE
from rollbook_common.program.pacing import select_paced
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import ParameterValues, ResponseSpec, route
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT, Role
from rollbook_registry.auth.logins import LoginService
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.records import CONFIG_TEXTS, find_unreadable_configs
from rollbook_registry.replication.client_reports import REPLICA_TIMEOUT, collect_reports
from rollbook_registry.storage.encrypted_store import EncryptedStore
from rollbook_registry.storage.record_service import RecordService
from rollbook_registry.storage.unfinished_imports import UnfinishedImports
lazy from rollbook_registry.replication.replicator import Replication

MAX_DAMAGED_NAMES: Final = 10


class InstallationApi:
    def __init__(
        self,
        context: ApiContext,
        configs: ConfigCenter,
        logins: LoginService,
        records: RecordService,
        store: EncryptedStore,
        *,
        imports: UnfinishedImports,
        fetch_backups: Callable[[], Awaitable[BackupStatus]] | None,
        max_config_bytes: int,
        replication: Replication | None,
        count_sidecars: Callable[[], SidecarCounts],
        get_notification_failure: Callable[[], str] | None,
    ) -> None:
        self._max_config_bytes = max_config_bytes if configs.enabled else 0
        self._replication = replication
        self._get_notification_failure = get_notification_failure
        self._count_sidecars = count_sidecars
        self._imports = imports
        self._fetch_backups = fetch_backups
        self._catalog = configs.catalog
        self._context = context
        self._access = configs.access
        self._logins = logins
        self._records = records
        self._store = store.inner
        self._encrypted_store = store

    @route(
        "GET",
        "/installation",
        ResponseSpec(200, "The report of the replica that responds.", type=InstallationReport),
    )
    async def describe_installation(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """Report the security gaps that are still open, and the state of etcd, the records, and the backups.

        Only administrators and the operator receive the results of the security checks and the names of
        damaged configurations, unless the registry has no authentication at all.
        """
        viewer, checks = await request.authenticate(), self._check_security()
        is_privileged = self._access.is_open or viewer.role in {Role.ADMINISTRATOR, Role.OPERATOR}
        if not is_privileged:
            # A client that was admitted as unrestricted can already see that authentication is off.
            visible = "authentication" if viewer.role is Role.UNRESTRICTED else ""
            checks = [c if c.name == visible else msgspec.structs.replace(c, is_open=None) for c in checks]
        damaged = await self._find_damaged_configs()
        report = InstallationReport(
            security=checks,
            etcd=await self._store.check_etcd_quorum(),
            damaged_count=len(damaged),
            damaged_configs=[str(key) for key in damaged[:MAX_DAMAGED_NAMES]] if is_privileged else [],
            unfinished_imports=sorted(self._imports.start_times.values()),
            backups=await self._fetch_backups() if self._fetch_backups is not None else None,
            config_bytes=self._catalog.measure_used_bytes(),
            max_config_bytes=self._max_config_bytes,
            notification_failures=await self._collect_notification_failures(is_privileged=is_privileged),
            sidecars=await collect_reports(
                self._replication,
                lambda others: others.ask_sidecars(timeout=REPLICA_TIMEOUT),
                self._count_sidecars,
            ),
        )
        return make_json_response(report)

    async def _collect_notification_failures(self, *, is_privileged: bool) -> dict[int, str | None]:
        if self._get_notification_failure is None:
            return {}
        failures = await collect_reports(
            self._replication,
            lambda others: others.ask_notification_failures(timeout=REPLICA_TIMEOUT),
            self._get_notification_failure,
        )
        if is_privileged:
            return failures
        return {o: reason and "only administrators can see the reason" for o, reason in failures.items()}

    async def _find_damaged_configs(self) -> list[ConfigKey]:
        catalog = self._catalog
        # The catalog keeps the previous content if it receives content that it cannot decode.
        corrupted = find_unreadable_configs(self._records.unreadable_keys, CONFIG_TEXTS.name)
        return await select_paced(
            catalog.unreadable.union(catalog.list_keys()),
            lambda key: key in corrupted or catalog.is_damaged(key),
            sort_key=tuple,
        )

    def _read_records(self, is_open: Callable[[], bool]) -> bool | None:
        """Evaluate a check that depends on durable records, unless they have not been loaded."""
        try:
            self._records.check_records_known()
        except Problem:
            return None
        return is_open()

    def _stores_plaintext(self) -> bool:
        status = self._encrypted_store.describe(leftover_files=[])
        return status.write_key == NO_KEY or NO_KEY in status.records

    def _check_security(self) -> list[SecurityCheck]:
        settings, access = self._context.settings, self._access
        serves_nacos = settings.serves_nacos_http or settings.serves_nacos_grpc
        rules = settings.namespace_rules.rules
        shares_services = not rules or any(
            rule.kubernetes_namespace == WILDCARD and rule.namespace != SAME_NAMESPACE for rule in rules
        )
        lacks_shared_store = len(settings.peer_addresses) > 1 and not self._store.is_etcd
        services = self._context.service_access
        return [
            SecurityCheck(
                name="TLS",
                is_open=settings.tls_certificate_file is None or not settings.tls_required,
                risk="tokens, passwords and configurations can travel in plaintext",
                remedy="Once all clients use TLS, set tls.required=true (--tls-certificate-file, "
                "--tls-key-file and --tls-required true).",
            ),
            SecurityCheck(
                name="authentication",
                is_open=not settings.needs_identity,
                risk="any client can change any instance through the native API",
                remedy="Set registry.auth=kubernetes (--auth users).",
            ),
            SecurityCheck(
                name="Nacos logins",
                is_open=serves_nacos and not settings.needs_login,
                risk="anonymous Nacos clients can register and change instances",
                remedy="Set registry.nacos.auth=true (--nacos-auth true).",
            ),
            SecurityCheck(
                name="first administrator",
                is_open=settings.needs_login and self._read_records(self._logins.users.has_no_users),
                risk="no user exists, so the first client to ask may become the administrator",
                remedy="Set registry.nacos.adminPassword.existingSecret (--nacos-admin-password-file).",
            ),
            SecurityCheck(
                name="anonymous access to configurations",
                is_open=settings.configs
                and self._read_records(lambda: bool(access.list_grants(ANONYMOUS_CLIENT))),
                risk="clients can access configurations without logging in",
                remedy="With authentication on, set configs.anonymousAccess=none (--anonymous-configs none), "
                "and remove anonymous clients from all roles.",
            ),
            SecurityCheck(
                name="service permissions",
                is_open=not services.is_enforced,
                risk="roles do not limit which services a client can read or change",
                remedy="Set registry.serviceRoles=true (--service-roles true).",
            ),
            SecurityCheck(
                name="anonymous access to services",
                is_open=settings.auth != "users"
                and (
                    not settings.needs_identity
                    or not services.is_enforced
                    or self._read_records(lambda: bool(services.list_grants(ANONYMOUS_CLIENT)))
                ),
                risk="clients can access services without logging in",
                remedy="With authentication on, set registry.serviceRoles=true (--service-roles true), and "
                "remove anonymous clients from all roles.",
            ),
            SecurityCheck(
                name="pod namespaces",
                # With --auth users, pods have no access of their own.
                is_open=settings.auth != "users" and (not settings.needs_identity or shares_services),
                risk="pods of every Kubernetes namespace share services and configurations",
                remedy="With authentication on, give each Kubernetes namespace its own Rollbook namespace "
                "(--kubernetes-namespaces), without rules such as *=public/*. If you have no rules yet, "
                "`rollbook doctor --cluster` prints rules that move no running workload.",
            ),
            SecurityCheck(
                name="durable storage",
                is_open=self._context.has_temporary_records or lacks_shared_store,
                risk="users, roles and configurations are not stored durably",
                remedy="Set registry.persistence.enabled=true (--data-dir), or etcd.enabled=true "
                "(--etcd-endpoints) if there are several replicas.",
            ),
            SecurityCheck(
                name="encryption at rest",
                is_open=not self._encrypted_store.keys.ids or self._read_records(self._stores_plaintext),
                risk="configurations and the key that signs tokens can be stored and backed up in plaintext",
                remedy="Set store.encryption.existingSecret (--encryption-keys-file), and run "
                "`rollbook-records reencrypt`.",
            ),
        ]
