"""The read-only service discovery pages: overview, services, instances, nodes, and search.

Handlers parse the request and leave the rest to the ``views`` package. Search and node pages scan every
instance, so they yield to the event loop between batches.
"""

import asyncio
import time
from typing import Final, NamedTuple

from aiohttp import web

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import (
    ServiceKey,
    check_group,
    check_namespace,
    check_service,
    parse_instance_key,
)
from rollbook.selector import parse_selector
from rollbook_common.api.broken_configs import BrokenConfig
from rollbook_common.api.config_delivery import UndeliveredConfig, group_problems
from rollbook_common.api.config_search import ConfigMatches
from rollbook_common.api.timeline import Suspects, Timeline
from rollbook_common.program.pacing import run_paced
from rollbook_registry.api.http.configs.clients import collect_deliveries
from rollbook_registry.api.http.services.diagnostics import collect_rejections
from rollbook_registry.api.serving.service_access import prepare_filter
from rollbook_registry.auth.audit import can_see_authors
from rollbook_registry.configs.content_search import ContentSearch
from rollbook_registry.configs.core.records import ConfigRecord
from rollbook_registry.configs.core.search import ConfigFilter, make_name_pattern
from rollbook_registry.console.framework.allowed_actions import make_ref
from rollbook_registry.console.framework.context import ConsoleContext
from rollbook_registry.console.framework.namespace_switcher import REFRESH_HEADER
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.recent_searches import get_search_text, start_search
from rollbook_registry.console.framework.rendering import Renderer, format_address, format_namespace
from rollbook_registry.console.framework.sessions_and_csrf import SEARCH_PATH
from rollbook_registry.console.text.translation import translate
from rollbook_registry.console.views.incidents import Incident, group_incidents
from rollbook_registry.console.views.instance import build_instance_view
from rollbook_registry.console.views.instance_search import INSTANCE_HEALTH_CHOICES, InstanceSearch
from rollbook_registry.console.views.nodes import NodeScan
from rollbook_registry.console.views.overview import MAX_LISTED, Overview, build_overview
from rollbook_registry.console.views.search import MAX_FOUND, Findings
from rollbook_registry.console.views.service import build_service_view
from rollbook_registry.console.views.service_list import (
    HEALTH_CHOICES,
    KIND_CHOICES,
    SORT_CHOICES,
    ServiceQuery,
    find_services,
    limit_to_namespace,
    list_services,
)
from rollbook_registry.console.views.subscribers import MAX_SUBSCRIBERS, combine_reports
from rollbook_registry.console.views.topology import build_topology
from rollbook_registry.discovery.subscriptions.subscriber_reports import SubscriberReport
from rollbook_registry.incidents.core.reports import UsageQuestion
from rollbook_registry.incidents.timeline import TimelineFilter
from rollbook_registry.naming.reports.dubbo_splits import check_dubbo_split
from rollbook_registry.naming.reports.event_history import PastEvent
from rollbook_registry.naming.reports.memberships import list_instance_memberships
from rollbook_registry.replication.client_reports import REPLICA_TIMEOUT, collect_reports

SERVICE_PATH = "/console/services/{namespace}/{group}/{service}"

OVERVIEW_ROWS: Final = 7
OVERVIEW_SUSPECTS: Final = 3
MAX_EXPLAINED: Final = 20
"""The number of failing services that the overview lists with their suspects."""
MAX_WITH_CALLERS: Final = 5

DEPENDENCIES_MAX_AGE: Final = 30.0
"""Seconds for which live updates reuse the dependencies of a service. Their health is never cached."""


class SearchResults(NamedTuple):
    """The data for the search page.

    Attributes:
        removed: The removal events of matching instances, each with its reason in words.
        config_error: The reason why configurations could not be searched, if any.
    """

    found: Findings
    removed: list[tuple[PastEvent, str]]
    more_removed: int
    configs: ConfigMatches
    deleted_configs: list[ConfigKey]
    has_more_deleted: bool
    config_error: str
    query: dict[str, str]


class OverviewPage(NamedTuple):
    """The data for the overview page. Only the first services in trouble have suspects and callers."""

    overview: Overview
    counts: list[tuple[int, int]]
    timeline: Timeline
    undelivered: list[UndeliveredConfig]
    rollouts: list[tuple[ConfigKey, ConfigRecord]]
    broken: list[BrokenConfig]
    incidents: list[Incident]
    suspects: dict[ServiceKey, Suspects]
    callers: dict[ServiceKey, list[ServiceKey]]


class ServicePages:
    def __init__(self, context: ConsoleContext, renderer: Renderer) -> None:
        self._context = context
        self._registry = context.registry
        self._replication = context.replication
        self._configs = context.configs
        self._config_search = ContentSearch(context.configs)
        self._access = context.service_access
        self._renderer = renderer
        self._dependencies: dict[ServiceKey, tuple[float, set[ServiceKey]]] = {}

    def pages(self) -> list[Page]:
        return [
            Page("GET", "/", self.show_overview),
            Page("GET", "/console", self.show_overview),
            Page("GET", "/console/services", self.show_services),
            Page("GET", SERVICE_PATH, self.show_service),
            Page("GET", f"{SERVICE_PATH}/instances/{{key}}", self.show_instance),
            Page("GET", "/console/nodes", self.show_nodes),
            Page("GET", "/console/nodes/{node}", self.show_node),
            Page("GET", SEARCH_PATH, self.show_search),
            Page("POST", SEARCH_PATH, start_search),
        ]

    async def show_overview(self, request: PageRequest) -> web.Response:
        rejected, deliveries, (report, suspects) = await asyncio.gather(
            collect_rejections(self._context, self._replication, request.viewer),
            collect_deliveries(self._configs, self._replication),
            self._context.timeline.suspects.explain_failures(
                request.viewer, request.can_read, namespace=request.namespace, limit=MAX_EXPLAINED
            ),
        )
        undelivered = [
            config
            for config in group_problems(deliveries)
            if request.namespace in {"", config.key.namespace}
            and self._configs.access.can_read(request.viewer, config.key)
        ]
        await prepare_filter(request.can_read, self._registry.catalog.services)
        cluster = self._replication.describe_cluster() if self._replication is not None else None
        history = self._registry.health_history
        counts = await run_paced(
            history.sum_counts(
                history.list_services(), limit_to_namespace(request.can_read, request.namespace)
            )
        )
        wanted = TimelineFilter(request.namespace, only_recent=True)
        timeline = await self._context.timeline.read_timeline(
            request.viewer, request.can_read, wanted, limit=OVERVIEW_ROWS
        )
        broken = self._configs.list_broken_configs(request.viewer, request.namespace)
        steps = build_overview(
            self._registry,
            cluster,
            self._registry.now(),
            request.can_read,
            rejected.rejections,
            request.namespace,
            namespace_title=format_namespace(request.namespace),
            failures=report.failures,
            broken_configs=len(broken),
        )
        overview = await run_paced(steps)
        troubled = [*overview.troubled, *(row.key for row in overview.unhealthy_services)][:MAX_WITH_CALLERS]
        callers = await asyncio.gather(*(self._find_callers(key, request) for key in troubled))
        rollouts = [
            each
            for each in self._configs.list_rollouts(request.viewer)
            if request.namespace in {"", each[0].namespace}
        ]
        view = OverviewPage(
            overview,
            counts,
            timeline,
            undelivered,
            rollouts,
            broken,
            group_incidents(list(overview.troubled)[:MAX_LISTED], suspects, OVERVIEW_SUSPECTS),
            suspects,
            dict(zip(troubled, callers, strict=True)),
        )
        return self._renderer.render_for(request, "overview.html", view, path="/")

    async def _find_callers(self, key: ServiceKey, request: PageRequest) -> list[ServiceKey]:
        callers = combine_reports(await self._describe_subscribers(key)).callers
        return [each.service for each in callers if each.service != key and request.can_read(each.service)]

    async def show_services(self, request: PageRequest) -> web.Response:
        query = ServiceQuery(
            text=request.get_text("q"),
            namespace=request.namespace,
            group=request.get_text("group"),
            kind=request.get_choice("kind", KIND_CHOICES),
            health=request.get_choice("health", HEALTH_CHOICES),
            sort=request.get_choice("sort", SORT_CHOICES),
            page=request.get_page_number(),
        )
        report, _ = await self._context.timeline.suspects.explain_failures(
            request.viewer, request.can_read, namespace=request.namespace, limit=0
        )
        failing = {failure.key for failure in report.failures}
        catalog, down = self._registry.catalog, self._find_down(request)
        found = await run_paced(find_services(catalog, query, request.can_read, down | failing))
        view = list_services(catalog, query, found, down)._replace(failing=failing)
        return self._renderer.render_for(request, "services.html", view, path="/console/services")

    def _find_down(self, request: PageRequest) -> set[ServiceKey]:
        return {o.key for o in self._registry.outages.list_outages(request.can_read, request.namespace)}

    async def show_service(self, request: PageRequest) -> web.Response:
        key = parse_service_path(request)
        subscribers, dependencies, suspects = await asyncio.gather(
            self._describe_subscribers(key),
            self._find_dependencies(key, use_cache=REFRESH_HEADER in request.http.headers),
            self._context.timeline.suspects.explain_service(request.viewer, request.can_read, key),
        )
        view = build_service_view(
            self._registry,
            key,
            self._registry.now(),
            subscribers=subscribers,
            hides_secrets=self._access.hides_secrets(request.viewer, key),
            page=request.get_page_number(),
            zone=request.get_text("zone"),
            wanted=_read_instance_search(request),
            suspects=suspects,
            with_authors=can_see_authors(request.viewer),
        )
        callers = [caller.service for caller in view.subscribers.callers]
        view = view._replace(
            topology=build_topology(
                self._registry, key, callers=callers, dependencies=dependencies, can_read=request.can_read
            ),
            elsewhere=list(filter(request.can_read, view.elsewhere)),
        )
        if view.shares.subsets:
            steps = check_dubbo_split(self._registry.catalog, key, request.can_read, time.time())
            view = view._replace(dubbo=await run_paced(steps))
        # A live update would mistake an error status for a lost connection.
        is_rejected = view.wanted.problem is not None and REFRESH_HEADER not in request.http.headers
        status = web.HTTPBadRequest.status_code if is_rejected else web.HTTPOk.status_code
        return self._renderer.render_page(
            "service.html", view, viewer=request.viewer, path=request.http.path, status=status
        )

    async def _find_dependencies(self, key: ServiceKey, *, use_cache: bool) -> set[ServiceKey]:
        """Return the services that a service calls. Live updates use a cache, because this needs a scan."""
        now = self._registry.now()
        self._dependencies = {k: cached for k, cached in self._dependencies.items() if cached[0] > now}
        if use_cache and key in self._dependencies:
            return self._dependencies[key][1]
        usage = await self._context.usage.ask_replicas(self._replication, UsageQuestion(dependencies_of=key))
        dependencies = set(usage.dependencies)
        self._dependencies[key] = (now + DEPENDENCIES_MAX_AGE, dependencies)
        return dependencies

    async def _describe_subscribers(self, key: ServiceKey) -> dict[int, SubscriberReport | None]:
        return await collect_reports(
            self._replication,
            lambda others: others.ask_subscribers(key, limit=MAX_SUBSCRIBERS, timeout=REPLICA_TIMEOUT),
            lambda: self._registry.subscriptions.describe_subscribers(key, MAX_SUBSCRIBERS),
        )

    async def show_instance(self, request: PageRequest) -> web.Response:
        ref = make_ref(parse_service_path(request), request.path["key"])
        memberships = await run_paced(
            list_instance_memberships(self._registry.catalog, ref, request.can_read)
        )
        view = build_instance_view(
            self._registry, ref, self._registry.now(), with_authors=can_see_authors(request.viewer)
        )
        explanation = self._access.redact(request.viewer, ref.service_key, view.explanation)
        view = view._replace(memberships=memberships, explanation=explanation)
        return self._renderer.render_for(request, "instance.html", view)

    async def show_nodes(self, request: PageRequest) -> web.Response:
        view = (await self._scan_nodes(request)).list_nodes()
        return self._renderer.render_for(request, "nodes.html", view, path="/console/services")

    async def show_node(self, request: PageRequest) -> web.Response:
        scan = await self._scan_nodes(request, request.path["node"])
        view = scan.describe_node(self._registry.catalog, request.get_page_number())
        return self._renderer.render_for(request, "node.html", view, path="/console/services")

    async def _scan_nodes(self, request: PageRequest, node: str = "") -> NodeScan:
        await prepare_filter(request.can_read, self._registry.catalog.services)
        scan = NodeScan(node)
        await run_paced(scan.scan_steps(self._registry.catalog, request.can_read))
        return scan

    async def show_search(self, request: PageRequest) -> web.Response:
        found = Findings(get_search_text(request))
        catalog, in_scope = self._registry.catalog, limit_to_namespace(request.can_read, request.namespace)
        hides_secrets = self._access.make_secret_filter(request.viewer)
        await run_paced(found.search_steps(catalog, in_scope, self._find_down(request), hides_secrets))
        removed: list[PastEvent] = []
        configs = ConfigMatches()
        deleted: list[ConfigKey] = []
        error, text, namespace = "", found.text.lower(), request.namespace or None
        if text:
            removed = await run_paced(
                self._registry.history.find_removed_instances(
                    catalog.services, lambda e: in_scope(e.service) and text in format_address(e.key).lower()
                )
            )
            removed.sort(key=lambda e: text not in {parse_instance_key(e.key).ip, format_address(e.key)})
            wanted = ConfigFilter(namespace=namespace, data_id=make_name_pattern(found.text))
            try:
                if self._configs.enabled:
                    scope, after = ConfigFilter(namespace=namespace), request.get_text("after")
                    configs = await self._config_search.search(
                        request.viewer, found.text, scope, after=after, limit=MAX_FOUND
                    )
                deleted = [c.key.config for c in await self._configs.search_deleted(wanted, request.viewer)]
                deleted.sort(key=lambda key: key.data_id.lower() != text)
            except Problem as problem:
                error = problem.detail  # services must remain searchable while the record store is down
        view = SearchResults(
            found=found,
            removed=[
                (event, translate(event.describe_removal(with_author=can_see_authors(request.viewer))))
                for event in removed[:MAX_FOUND]
            ],
            more_removed=max(0, len(removed) - MAX_FOUND),
            configs=configs,
            deleted_configs=deleted[:MAX_FOUND],
            has_more_deleted=len(deleted) > MAX_FOUND,
            config_error=error,
            query={name: request.get_text(name) for name in ("q", "id")},
        )
        return self._renderer.render_for(request, "search.html", view, path="/console/search")


def _read_instance_search(request: PageRequest) -> InstanceSearch:
    health = request.get_choice("health", INSTANCE_HEALTH_CHOICES)
    query = {"q": request.get_text("q"), "selector": request.get_text("selector"), "health": health}
    try:
        return InstanceSearch(query["q"], health, parse_selector(query["selector"]), query)
    except Problem as problem:
        return InstanceSearch(query["q"], health, query=query, problem=problem)


def parse_service_path(request: PageRequest) -> ServiceKey:
    """Return the service named in the request path. Raises ``bad_value`` if the name is invalid."""
    path = request.path
    return ServiceKey(
        check_namespace(path["namespace"]), check_group(path["group"]), check_service(path["service"])
    )
