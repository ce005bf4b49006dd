"""Diagnostic routes: instance events, state explanations, drift, clients, and replica status."""

import asyncio
import math
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import msgspec
from aiohttp import web

from rollbook.model.identifiers import ServiceKey, format_url_host
from rollbook.patterns import WILDCARD
from rollbook_common.api.caller_shares import sort_caller_shares
from rollbook_common.api.cluster_view import ClusterView
from rollbook_common.api.nacos_clients import InstancePods, NacosClientReport, NamespaceUse, NamespaceUses
from rollbook_common.api.private_instances import PrivateInstanceReport
from rollbook_common.api.rejections import RejectionReport
from rollbook_common.api.responses import (
    DriftReport,
    ExplainedInstance,
    RecentEvent,
    RecentEvents,
    ServiceEvent,
    ServiceEvents,
)
from rollbook_common.api.split_callers import SplitCallers
from rollbook_common.program.pacing import paced, run_paced
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.declarations import parameters
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import ParameterValues, ResponseSpec, route
from rollbook_registry.api.rejected_clients import merge_rejections
from rollbook_registry.api.serving.json_stream import encode_in_parts, make_large_response
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.api.serving.service_access import find_service_filter
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.discovery.private_reports import describe_private_instances
from rollbook_registry.naming.reports.drift import find_drifting_pods
from rollbook_registry.naming.reports.dubbo_splits import check_dubbo_split
from rollbook_registry.naming.reports.event_history import MAX_EVENTS_PER_SERVICE, PastEvent
from rollbook_registry.naming.reports.explanations import explain_with_reasons
from rollbook_registry.naming.state.pod_instances import find_other_servers, find_unconnected_pods
from rollbook_registry.replication.client_reports import REPLICA_TIMEOUT, collect_reports
from rollbook_registry.storage.encrypted_store import EncryptedStore, find_leftover_files
from rollbook_registry.transport.tls import ServerCertificateFiles
lazy from rollbook_registry.replication.replicator import Replication

EVENT_LIMIT: Final = parameters.make_integer_parameter(
    "limit",
    100,
    minimum=1,
    maximum=MAX_EVENTS_PER_SERVICE,
    description="The maximum number of events to return.",
)

MAX_SPLIT_CALLERS: Final = 50


async def collect_rejections(
    context: ApiContext, replication: Replication | None, viewer: ClientIdentity
) -> RejectionReport:
    """Return the recent rejections on all replicas, with example clients only for an administrator."""
    reports = await collect_reports(
        replication,
        lambda others: others.ask_rejections(timeout=REPLICA_TIMEOUT),
        lambda: RejectionReport(rejections=context.metrics.rejections.list_rejections()),
    )
    found = merge_rejections(r for report in reports.values() if report for r in report.rejections)
    if not _can_see_errors(context, viewer):
        found = [msgspec.structs.replace(rejection, client="", error="") for rejection in found]
    return RejectionReport(rejections=found, missing_replicas=[o for o in reports if reports[o] is None])


def _can_see_errors(context: ApiContext, viewer: ClientIdentity) -> bool:
    # With --auth none and --nacos-auth true, the native API is open but configuration names are protected.
    is_open = viewer.role is Role.UNRESTRICTED and not context.settings.needs_login
    return is_open or viewer.role in {Role.ADMINISTRATOR, Role.OPERATOR}


def _merge_namespace_uses(reports: Iterable[NacosClientReport | None]) -> list[NamespaceUse]:
    return sorted({use for report in reports if report is not None for use in report.namespace_uses})


class DiagnosticsApi:
    def __init__(
        self,
        context: ApiContext,
        replication: Replication | None,
        store: EncryptedStore,
        data_dir: Path,
        describe_nacos_clients: Callable[[], NacosClientReport],
        *,
        certificates: ServerCertificateFiles | None,
    ) -> None:
        self._certificates = certificates
        self._context = context
        self._registry = context.registry
        self._replication = replication
        self._store = store.inner
        self._encrypted_store = store
        self._data_dir = data_dir
        self._describe_nacos_clients = describe_nacos_clients

    @route(
        "GET",
        "/events",
        ResponseSpec(200, "The most recent events, newest first.", type=RecentEvents),
        parameters=(parameters.NAMESPACE_FILTER, parameters.GROUP_FILTER, EVENT_LIMIT),
    )
    async def list_recent_events(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the recent events of all services that the client can read.

        The filters apply to the registry's latest 500 events, so the history of a single service can go back
        further. Only authenticated clients receive the names of the authors.
        """
        can_read, with_authors = await find_service_filter(request), await request.can_see_authors()
        events = []
        async for past in paced(self._registry.history.show_events(None, with_authors=with_authors)):
            namespace, group, name = past.service
            if (
                values[parameters.NAMESPACE_FILTER] in {None, namespace}
                and values[parameters.GROUP_FILTER] in {None, group}
                and can_read(past.service)
            ):
                fields = msgspec.structs.asdict(self._make_service_event(past))
                events.append(RecentEvent(namespace=namespace, group=group, service=name, **fields))
        return make_json_response(RecentEvents(events=events[: values[EVENT_LIMIT]]))

    @route(
        "GET",
        "/services/{service}/events",
        ResponseSpec(200, "The most recent events, newest first.", type=ServiceEvents),
        operation_id="events",
        parameters=(*parameters.SERVICE_PARAMETERS, EVENT_LIMIT),
    )
    async def list_events(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the recent events of a service's instances and settings.

        Only authenticated clients receive the names of the authors.
        """
        key = parameters.build_service_key(values)
        events = self._registry.history.show_events(key, with_authors=await request.can_see_authors())
        past_events = events[: values[EVENT_LIMIT]]
        namespace, group, name = key
        return make_json_response(
            ServiceEvents(
                namespace=namespace,
                group=group,
                service=name,
                events=[self._make_service_event(p) for p in past_events],
                since=self._registry.history.find_horizon(of_recent=False),
            )
        )

    @route(
        "GET",
        "/services/{service}/instances/{key}/explain",
        ResponseSpec(200, "The explanation and the instance's recent events.", type=ExplainedInstance),
        operation_id="explain",
        parameters=(parameters.INSTANCE_KEY, *parameters.SERVICE_PARAMETERS),
    )
    async def explain_instance(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Explain an instance's state, or why it is missing from the instance list."""
        ref = parameters.build_instance_ref(values)
        address = f"{format_url_host(ref.ip)}:{ref.port}:"
        with_authors, redact = await request.can_see_authors(), await request.make_redactor()
        events = self._registry.history.show_events(ref.service_key, with_authors=with_authors)
        past_events = [p for p in events if p.key.startswith(address)]
        explanation = explain_with_reasons(
            self._registry.catalog, ref, self._registry.now(), past_events, with_authors=with_authors
        ).response
        return make_json_response(
            ExplainedInstance(
                key=ref.key,
                explanation=redact(ref.service_key, explanation),
                events=[self._make_service_event(p) for p in past_events],
            )
        )

    @route(
        "GET",
        "/services/{service}/split-callers",
        ResponseSpec(200, "The matching subscribers on all replicas.", type=SplitCallers),
        parameters=parameters.SERVICE_PARAMETERS,
    )
    async def list_split_callers(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the subscribers of a service that are not known to follow traffic splits.

        Nacos clients receive a split as weights, so they are listed only if they may ignore weights. For
        example, a Spring application is listed if it lacks the annotation `rollbook.io/nacos-client: spring`
        or has opted out with `rollbook.io/plain-lists`. Clients that poll over HTTP are not subscribers. Only
        authenticated clients receive the names of the subscribers.

        `shares` shows how Nacos callers follow the weight overrides, slow start, and zone preference.
        """
        key, subscriptions = parameters.build_service_key(values), self._registry.subscriptions
        with_names, can_read = await request.can_see_authors(), await find_service_filter(request)
        reports = await collect_reports(
            self._replication,
            lambda others: others.ask_subscribers(key, limit=MAX_SPLIT_CALLERS, timeout=REPLICA_TIMEOUT),
            lambda: subscriptions.describe_subscribers(key, MAX_SPLIT_CALLERS),
        )
        known = {o: r for o, r in reports.items() if r is not None}
        callers = [caller for ordinal in sorted(known) for caller in known[ordinal].split_callers]
        shares = sort_caller_shares(each for report in known.values() for each in report.shares)
        if not with_names:  # A client's name can be a username, so hide it. Workload names are safe to show.
            shares = [msgspec.structs.replace(each, name="") if each.ip else each for each in shares]
        return make_json_response(
            SplitCallers(
                shares=shares,
                has_more_shares=any(report.has_more_shares for report in known.values()),
                callers=callers if with_names else [msgspec.structs.replace(c, name="") for c in callers],
                total=sum(report.split_caller_count for report in known.values()),
                missing_replicas=sorted(reports.keys() - known.keys()),
                settled=subscriptions.initial_sync_complete,
                dubbo=await run_paced(check_dubbo_split(self._registry.catalog, key, can_read, time.time())),
            )
        )

    @route(
        "GET",
        "/services/{service}/pods",
        ResponseSpec(200, "The names of the pods.", type=InstancePods),
        parameters=parameters.SERVICE_PARAMETERS,
    )
    async def list_instance_pods(self, _: ApiRequest, values: ParameterValues) -> web.Response:
        """Name the pods whose applications have registered themselves in a service.

        The registry knows only the pods that have the annotation `rollbook.io/nacos-client`.
        """
        catalog = self._registry.catalog
        service = catalog.get_service(parameters.build_service_key(values))
        pods: dict[str, str] = {}
        async for instance in paced(list(service.instances.values()) if service is not None else []):
            pod = catalog.groups.nacos_pods.find_pod_at(instance.ip)
            if pod is not None and instance.ephemeral and not instance.owner:
                pods[instance.key] = pod.report.entry.instance_id
        return make_json_response(InstancePods(pods=pods))

    @route(
        "GET",
        "/services/{service}/nacos-namespaces",
        ResponseSpec(200, "The namespaces of the service's workloads.", type=NamespaceUses),
        parameters=parameters.SERVICE_PARAMETERS,
    )
    async def list_namespace_uses(self, _: ApiRequest, values: ParameterValues) -> web.Response:
        """List the Nacos namespaces that a service's workloads have requested, and what they mean."""
        catalog = self._registry.catalog
        service = catalog.get_service(parameters.build_service_key(values))
        instances = list(service.instances.values()) if service is not None else []
        workloads = {
            pod.workload
            async for each in paced(instances)
            if (pod := catalog.groups.nacos_pods.find_pod_at(each.ip))
        }
        reports = await self._collect_nacos_clients() if workloads else {}
        uses = _merge_namespace_uses(reports.values())
        return make_json_response(NamespaceUses(uses=[use for use in uses if use.workload in workloads]))

    async def _collect_nacos_clients(self) -> dict[int, NacosClientReport | None]:
        return await collect_reports(
            self._replication,
            lambda others: others.ask_nacos_clients(timeout=REPLICA_TIMEOUT),
            self._describe_nacos_clients,
        )

    @route(
        "GET",
        "/services/{service}/private-instances",
        ResponseSpec(200, "The private instances.", type=PrivateInstanceReport),
        parameters=parameters.SERVICE_PARAMETERS,
    )
    async def list_private_instances(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the instances that Nacos clients have registered outside the namespace's shared networks."""
        key, redact = parameters.build_service_key(values), await request.make_redactor()
        return make_json_response(redact(key, describe_private_instances(self._registry, key)))

    @route(
        "GET",
        "/drift",
        ResponseSpec(
            200,
            "Pods that are ready but send no heartbeats, are gone but still send heartbeats, or "
            "have been terminating for too long.",
            type=DriftReport,
        ),
        operation_id="drift",
    )
    async def report_drift(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """List pods whose state in the registry disagrees with Kubernetes."""
        registry, can_read = self._registry, await find_service_filter(request)
        found = find_drifting_pods(
            registry.catalog, registry.now(), stuck_after=registry.settings.stuck_after, can_read=can_read
        )
        report = {"disagreements": found, "operator_connected": registry.catalog.operators.has_operator}
        return await make_large_response(encode_in_parts(report))

    @route(
        "GET",
        "/client-problems",
        ResponseSpec(200, "The matching clients on all replicas.", type=NacosClientReport),
    )
    async def list_nacos_client_problems(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """List the Nacos clients that cannot connect, or can fail calls during a rolling update."""
        can_read = await find_service_filter(request)
        reports = await self._collect_nacos_clients()
        answered = [report for report in reports.values() if report is not None]
        foreign = dict.fromkeys(found for report in answered for found in report.foreign_addresses)
        callers = {ref.service_key: ref for report in answered for ref in report.spring_callers}
        unlisted = dict.fromkeys(each for report in answered for each in report.unlisted_sources)
        zoned = {ref.service_key: ref for report in answered for ref in report.zoned_services}
        problems = list({p.uid: p for report in answered for p in report.connection_problems}.values())
        # Check only the pods that were created after every replica had started recording connections. An
        # older pod may have connected without being recorded.
        since = max((report and report.connected_since) or math.inf for report in reports.values())
        connected = {uid for report in answered for uid in report.connected_pods}
        problems += find_unconnected_pods(self._registry.catalog.groups, connected, since, time.time())
        others = find_other_servers(self._registry.catalog.groups)
        starts = list({s.uid: s for report in answered for s in report.interrupted_starts}.values())
        if not _can_see_errors(self._context, await request.authenticate()):
            hidden = "only administrators can see the reason"
            advice = "Ask an administrator to run rollbook doctor."
            problems = [
                msgspec.structs.replace(p, denial=hidden, remedy=advice) if p.denial else p for p in problems
            ]
            if request.service_access is not None:
                # Roles hide other teams' services, and the names of pods would reveal them.
                problems, others, starts = [], [], []
        return make_json_response(
            NacosClientReport(
                connection_problems=problems,
                other_servers=others,
                namespace_uses=[
                    use
                    for use in _merge_namespace_uses(answered)
                    if can_read(ServiceKey(use.namespace, WILDCARD, WILDCARD))
                ],
                interrupted_starts=starts,
                foreign_addresses=[found for found in foreign if can_read(found.instance.service_key)],
                spring_callers=[callers[key] for key in sorted(callers) if can_read(key)],
                unlisted_sources=[each for each in unlisted if can_read(each.instance.service_key)],
                zoned_services=[zoned[key] for key in sorted(zoned) if can_read(key)],
                missing_replicas=sorted(ordinal for ordinal in reports if reports[ordinal] is None),
            )
        )

    @route(
        "GET",
        "/rejections",
        ResponseSpec(200, "The rejections on all replicas.", type=RejectionReport),
        operation_id="rejections",
    )
    async def list_rejections(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """List the settings that have caused clients to be rejected in the last 10 minutes.

        Only administrators receive an example client and its error.
        """
        viewer = await request.authenticate()
        return make_json_response(await collect_rejections(self._context, self._replication, viewer))

    @route(
        "GET",
        "/cluster",
        ResponseSpec(
            200, "The state of the replicas, as seen by the replica that responds.", type=ClusterView
        ),
        operation_id="cluster",
    )
    async def describe_cluster(self, _: ApiRequest, __: ParameterValues) -> web.Response:
        """Get the status of the registry's replicas.

        The response includes replication progress, and digests that you can compare to check whether the
        replicas are in sync.
        """
        # Digests are computed on demand, which takes most of a second if every service has changed.
        services = self._registry.catalog.services
        async for _step in paced(range(len(services) // ITEMS_PER_STEP + 1)):
            if not services.update_digests(ITEMS_PER_STEP):
                break
        if self._replication is not None:
            view = self._replication.describe_cluster()
        else:
            catalog, reason = self._registry.catalog, self._context.availability.store_reason
            view = ClusterView(
                ordinal=catalog.ordinal,
                boot=self._registry.boot,
                ready=reason is None,
                why=reason.value if reason else "alone",
                rank="ready",
                replicas=1,
                majority=True,
                members=[],
                streams={},
                visible=f"{catalog.catalog_digest:016x}",
                turns={},
            )
        # This route is unauthenticated, so report only the failure reasons and no file paths or addresses.
        view.store_failure = self._store.failure or ""
        view.store_copy_failure = self._store.copy_failure or ""
        view.etcd_space = self._store.etcd_space
        if self._certificates is not None:
            view.certificates = self._certificates.get_server_certificate().chain
        if self._encrypted_store.keys.ids:
            leftovers = await asyncio.to_thread(
                find_leftover_files, self._data_dir, is_etcd=self._store.is_etcd
            )
            view.encryption = self._encrypted_store.describe(leftovers)
        return make_json_response(view)

    def _make_service_event(self, past: PastEvent) -> ServiceEvent:
        return ServiceEvent(
            at=past.at,
            key=past.key,
            reason=past.reason.value,
            revision=self._registry.subscriptions.format_revision(past.version),
            by=past.by or msgspec.UNSET,
            action=past.action or msgspec.UNSET,
            changes=past.changes or msgspec.UNSET,
        )
