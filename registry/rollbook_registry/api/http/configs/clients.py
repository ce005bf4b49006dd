"""The routes that report which version of a configuration each client has, and whether it was delivered.

A replica tracks only its own clients, so the handlers query all replicas and merge their reports.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec
from aiohttp import web

from rollbook.model.config_responses import (
    UNHEALTHY,
    ConfigClients,
    ListeningClient,
    PodDeliveries,
    VersionClients,
)
from rollbook.model.configs import BETA, MAX_GRAY_IPS, ConfigKey
from rollbook_common.api.config_delivery import DELIVERED, ConfigMismatch, ConfigMismatches
from rollbook_common.nacos.split_weights import DUBBO_REVISION_PATTERN
from rollbook_common.program.pacing import paced, select_paced
from rollbook_registry.api.declarations import parameters
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import ParameterValues, ResponseSpec, RouteAccess, route
from rollbook_registry.api.http.configs.client_evidence import add_evidence
from rollbook_registry.api.http.configs.parameters_and_etags import (
    KEY_PARAMETERS,
    authorize_config_request,
    build_config_key,
)
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.auth.core.config_access import READ
from rollbook_registry.auth.core.permissions import check_is_administrator
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.listener_reports import (
    ConfigClientState,
    ListeningReport,
    PodHealthReport,
)
from rollbook_registry.configs.core.records import FORMAL, VersionKey
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.incidents.usage import ServiceUsage
from rollbook_registry.naming.model.service_filter import any_service
from rollbook_registry.replication.client_reports import collect_reports
lazy from rollbook_registry.replication.replicator import Replication

REPLICA_TIMEOUT: Final = 2.0
"""How long to wait for reports from the other replicas, in seconds."""

MAX_MISMATCHES: Final = 100


CLIENTS_LISTED: Final = parameters.make_integer_parameter(
    "size",
    100,
    minimum=0,
    maximum=MAX_GRAY_IPS,
    description="The maximum number of clients to list. The totals always include all clients.",
)


async def collect_deliveries(center: ConfigCenter, replication: Replication | None) -> PodDeliveries:
    reports = await collect_reports(
        replication,
        lambda others: others.ask_deliveries(timeout=REPLICA_TIMEOUT),
        center.deliveries.describe_pods,
    )
    merged = PodDeliveries()
    for ordinal, report in reports.items():
        if report is None:
            merged.silent_replicas.append(ordinal)
        else:
            merged.delivered.extend(report.delivered)
            merged.pending.extend(report.pending)
            merged.problems.extend(report.problems)
            merged.other_problems.extend(report.other_problems)
    return merged


class ConfigClientsApi:
    def __init__(
        self, center: ConfigCenter, registry: Registry, usage: ServiceUsage, replication: Replication | None
    ) -> None:
        self._usage = usage
        self._center = center
        self._registry = registry
        self._replication = replication

    @route(
        "GET",
        "/configs/{dataId}/clients",
        ResponseSpec(200, "The configuration's clients across all replicas.", type=ConfigClients),
        operation_id="config_clients",
        parameters=(*KEY_PARAMETERS, CLIENTS_LISTED),
        access=RouteAccess.READ_CONFIGS,
    )
    async def get_clients(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the clients that are watching a configuration, and the version that each has."""
        key, size = build_config_key(values), values[CLIENTS_LISTED]
        await authorize_config_request(self._center, request, key, READ)
        await self._center.confirm_current()
        if size:
            await self._usage.refresh_index()
        reports = await self._collect_clients(key, size)
        found, clients = self._summarize_reports(key, reports, size)
        access = request.service_access
        can_read = (
            access.make_live_filter(await request.authenticate()) if access is not None else any_service
        )
        for client, state in clients:
            client.services = [service.name for service in state.services if can_read(service)]
        beta = self._center.catalog.find_record(VersionKey(key, BETA))
        targets = beta.rule.targets if beta is not None and beta.rule is not None and size else ()

        async def collect_pod_health(uids: list[str]) -> list[PodHealthReport]:
            answers = await collect_reports(
                self._replication,
                lambda others: others.ask_pod_health(uids, timeout=REPLICA_TIMEOUT),
                lambda: self._usage.pod_health.describe_pods(uids),
            )
            silent = {ordinal for ordinal, answer in answers.items() if answer is None}
            found.silent_replicas = sorted(silent.union(found.silent_replicas))
            return [answer for answer in answers.values() if answer is not None]

        found.terminated_ago = await add_evidence(clients, targets, self._registry, collect_pod_health)
        found.clients = [client for client, _ in clients if _is_listed(client)]
        return make_json_response(found)

    @route(
        "GET",
        "/config-deliveries",
        ResponseSpec(200, "The pods across all replicas.", type=PodDeliveries),
        operation_id="config_deliveries",
        access=RouteAccess.AUTHENTICATED,
    )
    async def get_deliveries(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """List the pods that mount configurations, and whether their applications have received them.

        Only the operator and administrators can use this route.
        """
        check_is_administrator(await request.authenticate(), "list configuration deliveries")
        return make_json_response(await collect_deliveries(self._center, self._replication))

    @route(
        "GET",
        "/config-mismatches",
        ResponseSpec(200, "The mismatches across all replicas.", type=ConfigMismatches),
        operation_id="config_mismatches",
        access=RouteAccess.READ_CONFIGS,
    )
    async def get_mismatches(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """List the configurations that clients may be watching in the wrong namespace or group.

        Only the operator and administrators can use this route.
        """
        center, viewer = self._center, await request.authenticate()
        check_is_administrator(viewer, "list configuration deliveries")
        center.check_enabled()
        await center.confirm_current()
        reports = await collect_reports(
            self._replication,
            lambda others: others.ask_deliveries(timeout=REPLICA_TIMEOUT),
            center.describe_deliveries,
        )
        silent: set[int] = set()
        missing: dict[str, set[str]] = {}
        for ordinal, report in reports.items():
            if report is None or report.missing_configs is msgspec.UNSET:
                silent.add(ordinal)
                continue
            async for name in paced(report.missing_configs):
                key = ConfigKey(*name.split("/", 2))
                if not center.catalog.exists(key) and center.access.can_read(viewer, key):
                    missing.setdefault(key.data_id, set()).add(name)
        watched = sorted(name for names in missing.values() for name in names)
        if silent or not missing:
            return make_json_response(ConfigMismatches(missing=watched, silent_replicas=sorted(silent)))

        # Spring routinely watches data IDs that do not exist, so a missing configuration is suspicious only
        # if its data ID exists elsewhere and no replica has a client for it there. Dubbo's metadata is
        # excluded, because its data ID is the application's name, which Spring also watches.
        def is_candidate(key: ConfigKey) -> bool:
            return (
                key.data_id in missing
                and center.catalog.exists(key)
                and not DUBBO_REVISION_PATTERN.fullmatch(key.group)
                and not center.subscriptions.find_clients(key)
                and center.access.can_read(viewer, key)
            )

        candidates = await select_paced(center.catalog.list_keys(), is_candidate, sort_key=str)
        is_truncated = len(candidates) > MAX_MISMATCHES
        del candidates[MAX_MISMATCHES:]
        responses = await asyncio.gather(*(self._collect_clients(key, 0) for key in candidates))
        found: list[ConfigMismatch] = []
        for key, clients in zip(candidates, responses, strict=True):
            silent.update(ordinal for ordinal in clients if clients[ordinal] is None)
            if all(report is not None and not report.counts for report in clients.values()):
                names = sorted(missing[key.data_id])[: MAX_MISMATCHES - len(found)]
                found += [ConfigMismatch(missing=name, unwatched=str(key)) for name in names]
        if is_truncated and not found:
            silent.update(reports)
        return make_json_response(
            ConfigMismatches(mismatches=found, missing=watched, silent_replicas=sorted(silent))
        )

    async def _collect_clients(self, key: ConfigKey, size: int) -> dict[int, ListeningReport | None]:
        return await collect_reports(
            self._replication,
            lambda others: others.ask_config_clients(key, limit=size, timeout=REPLICA_TIMEOUT),
            lambda: self._center.describe_clients(key, size),
        )

    def _summarize_reports(
        self, key: ConfigKey, reports: dict[int, ListeningReport | None], size: int
    ) -> tuple[ConfigClients, list[tuple[ListeningClient, ConfigClientState]]]:
        """Return the response without the clients' health, and each listed client with its report."""
        catalog = self._center.catalog
        # Other replicas may lag slightly, so compare all clients with this replica's content.
        current = {version.key.gray: version.record.md5 for version in catalog.gray_versions(key)}
        formal = catalog.find_record(VersionKey(key))
        if formal is not None:
            current[FORMAL] = formal.md5
        answered = {ordinal: report for ordinal, report in reports.items() if report is not None}
        counts = [count for report in answered.values() for count in report.counts]
        totals, received, delivered = Counter[str](), Counter[str](), Counter[str]()
        for count in counts:
            totals[count.gray] += count.clients
            if count.md5 == current.get(count.gray, ""):
                received[count.gray] += count.clients
                if count.state == DELIVERED:
                    delivered[count.gray] += count.clients
        clients = [
            (_describe_client(state, ordinal, current.get(state.gray, "")), state)
            for ordinal, report in answered.items()
            for state in report.clients
        ]
        clients.sort(key=lambda pair: (pair[0].state == DELIVERED, pair[0].current, pair[0].name, pair[0].ip))
        del clients[size:]
        # A pod can read through one replica and watch through another.
        reads = [(state, ordinal) for ordinal, report in answered.items() for state in report.readers]
        latest = {pair[0].id: pair for pair in sorted(reads, key=lambda pair: pair[0].since)}
        for id_ in sorted(latest.keys() - {client.id for client, _ in clients})[: size - len(clients)]:
            state, ordinal = latest[id_]
            clients.append((_describe_client(state, ordinal, current.get(state.gray, "")), state))
        found = ConfigClients(
            version=formal.version if formal is not None else 0,
            md5=current.get(FORMAL, ""),
            total=totals.total(),
            current=received.total(),
            delivered=delivered.total(),
            versions=[
                VersionClients(
                    gray=gray, total=totals[gray], current=received[gray], delivered=delivered[gray]
                )
                for gray in sorted(totals.keys() | current.keys())
            ],
            silent_replicas=sorted(reports.keys() - answered.keys()),
            clients=[],
            disconnects=_merge_disconnects(answered.values()),
            last_left_at=max((report.last_left_at for report in answered.values()), default=0.0),
            recorded_since=max((report.recorded_since for report in answered.values()), default=0.0),
        )
        return found, clients


def _describe_client(reported: ConfigClientState, replica: int, current_md5: str) -> ListeningClient:
    state = reported.find_state(current_md5)
    return ListeningClient(
        name=reported.name,
        ip=reported.ip,
        protocol=reported.protocol,
        replica=replica,
        gray=reported.gray,
        md5=reported.md5,
        since=reported.since,
        current=reported.md5 == current_md5,
        state=state,
        reason=reported.reason if state == reported.state else "",
        id=reported.id,
        may_be_unread=reported.may_be_unread,
        is_new=reported.is_new,
        check_time=reported.check_time,
        silent_for=reported.silent_for,
    )


def _is_listed(client: ListeningClient) -> bool:
    """Return whether to list a client.

    A pod that has read the configuration without watching it is listed only if it has received the ``beta``
    release or keeps restarting.
    """
    if client.protocol != "read":
        return True
    if client.restarts is None:
        return False  # The pod is gone, or nothing is known about it.
    return (client.gray == BETA and client.current) or (client.health == UNHEALTHY and client.restarts > 0)


def _merge_disconnects(reports: Iterable[ListeningReport]) -> dict[str, list[float]]:
    merged: dict[str, list[float]] = {}
    for report in reports:
        for target, times in report.disconnects.items():
            merged.setdefault(target, []).extend(times)
    return merged
