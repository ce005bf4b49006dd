"""The read-only service discovery pages: overview, services, instances, nodes, and search.

Handlers parse the request and leave the rest to the ``views`` package. Search and node pages scan every
instance, so they yield to the event loop between batches.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, NamedTuple

from aiohttp import web

from rollbook._shared.model.identifiers import (
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    ServiceKey,
    check_group,
    check_namespace,
    check_service,
    make_service_key,
    parse_instance_key,
)
from rollbook.model import EntryRef
from rollbook.selector import parse_selector
from rollbook_registry.api.http.diagnostics import collect_rejections
from rollbook_registry.api.http.service_access import prepare_filter
from rollbook_registry.configs.search import ConfigFilter, make_name_pattern
from rollbook_registry.console.page import Page
from rollbook_registry.console.rendering import make_service_url
from rollbook_registry.console.views.instance import build_instance_view
from rollbook_registry.console.views.instance_search import INSTANCE_HEALTH_CHOICES, InstanceSearch
from rollbook_registry.console.views.nodes import NodeScan
from rollbook_registry.console.views.overview import build_overview
from rollbook_registry.console.views.search import MAX_FOUND, Findings
from rollbook_registry.console.views.service import build_service_view
from rollbook_registry.console.views.service_list import (
    HEALTH_CHOICES,
    KIND_CHOICES,
    SORT_CHOICES,
    ServiceQuery,
    find_services,
    list_services,
)
from rollbook_registry.console.views.subscribers import MAX_SUBSCRIBERS
from rollbook_registry.naming.namespaces import find_namespaces
from rollbook_registry.pacing import run_paced
from rollbook_registry.replication.client_reports import REPLICA_TIMEOUT, collect_reports

if TYPE_CHECKING:
    from rollbook._shared.configs.models import ConfigKey
    from rollbook_registry.console.entrance import ConsoleContext
    from rollbook_registry.console.page import PageRequest
    from rollbook_registry.console.rendering import Renderer
    from rollbook_registry.subscriptions.progress import SubscriberReport

SERVICE_PATH = "/console/services/{namespace}/{group}/{service}"


class SearchResults(NamedTuple):
    """The data for the search page. ``configs`` pairs each key with whether it has been deleted."""

    found: Findings
    configs: list[tuple[ConfigKey, bool]]
    more_configs: int


class ServicePages:
    def __init__(self, context: ConsoleContext, renderer: Renderer) -> None:
        self._registry = context.registry
        self._replication = context.replication
        self._configs = context.configs
        self._renderer = renderer

    def pages(self) -> list[Page]:
        return [
            Page("GET", "/", self.show_overview),
            Page("GET", "/console", self.show_overview),
            Page("GET", "/console/services", self.show_services),
            Page("GET", SERVICE_PATH, self.show_service),
            Page("GET", f"{SERVICE_PATH}/instances/{{key}}", self.show_instance),
            Page("GET", "/console/new-service", self.name_service),
            Page("GET", "/console/nodes", self.show_nodes),
            Page("GET", "/console/nodes/{node}", self.show_node),
            Page("GET", "/console/search", self.show_search),
        ]

    async def show_overview(self, request: PageRequest) -> web.Response:
        rejected = await collect_rejections(self._registry, self._replication, request.viewer)
        await prepare_filter(request.can_read, self._registry.catalog.services)
        cluster = self._replication.describe_cluster() if self._replication is not None else None
        view = build_overview(
            self._registry, cluster, self._registry.now(), request.can_read, rejected.rejections
        )
        view = view._replace(namespaces=len(await self._find_namespaces(request)))
        return self._renderer.render_page("overview.html", view, viewer=request.viewer, path="/")

    async def show_services(self, request: PageRequest) -> web.Response:
        query = ServiceQuery(
            text=request.get_text("q"),
            namespace=request.get_text("namespace"),
            group=request.get_text("group"),
            kind=request.get_choice("kind", KIND_CHOICES),
            health=request.get_choice("health", HEALTH_CHOICES),
            sort=request.get_choice("sort", SORT_CHOICES),
            page=request.get_page_number(),
        )
        catalog = self._registry.catalog
        view = list_services(catalog, query, await run_paced(find_services(catalog, query, request.can_read)))
        view = view._replace(namespaces=sorted(await self._find_namespaces(request)))
        return self._renderer.render_page(
            "services.html", view, viewer=request.viewer, path="/console/services"
        )

    async def _find_namespaces(self, request: PageRequest) -> set[str]:
        await prepare_filter(request.can_read, self._registry.catalog.services)
        return find_namespaces(
            self._registry.catalog, await self._configs.count_readable(request.viewer), request.can_read
        )

    async def name_service(self, request: PageRequest) -> web.Response:
        """Prompt for the name of a new service, then redirect to its settings form."""
        name, namespace = request.get_text("service"), request.get_text("namespace")
        if name:
            key = make_service_key(
                name,
                namespace=namespace or DEFAULT_NAMESPACE,
                group=request.get_text("group") or DEFAULT_GROUP,
            )
            raise web.HTTPSeeOther(f"{make_service_url(key)}/settings")
        return self._renderer.render_page(
            "service_new.html", namespace, viewer=request.viewer, path="/console/services"
        )

    async def show_service(self, request: PageRequest) -> web.Response:
        key = get_service_key(request)
        view = build_service_view(
            self._registry,
            key,
            self._registry.now(),
            subscribers=await self._describe_subscribers(key),
            page=request.get_page_number(),
            zone=request.get_text("zone"),
            wanted=_read_instance_search(request),
        )
        callers = [caller for caller in view.subscribers.callers if request.can_read(caller.service)]
        view = view._replace(subscribers=view.subscribers._replace(callers=callers))
        return self._renderer.render_page("service.html", view, viewer=request.viewer, path=request.http.path)

    async def _describe_subscribers(self, key: ServiceKey) -> dict[int, SubscriberReport | None]:
        return await collect_reports(
            self._replication,
            lambda others: others.ask_subscribers(key, limit=MAX_SUBSCRIBERS, timeout=REPLICA_TIMEOUT),
            lambda: self._registry.subscriptions.describe_subscribers(key, MAX_SUBSCRIBERS),
        )

    async def show_instance(self, request: PageRequest) -> web.Response:
        key, instance = get_service_key(request), parse_instance_key(request.path["key"])
        ref = EntryRef(
            service=key.name,
            namespace=key.namespace,
            group=key.group,
            ip=instance.ip,
            port=instance.port,
            cluster=instance.cluster,
            owner=instance.owner,
        )
        view = build_instance_view(self._registry, ref, self._registry.now())
        return self._renderer.render_page(
            "instance.html", view, viewer=request.viewer, path=request.http.path
        )

    async def show_nodes(self, request: PageRequest) -> web.Response:
        view = (await self._scan_nodes(request)).list_nodes()
        return self._renderer.render_page("nodes.html", view, viewer=request.viewer, path="/console/services")

    async def show_node(self, request: PageRequest) -> web.Response:
        scan = await self._scan_nodes(request, request.path["node"])
        view = scan.describe_node(self._registry.catalog, request.get_page_number())
        return self._renderer.render_page("node.html", view, viewer=request.viewer, path="/console/services")

    async def _scan_nodes(self, request: PageRequest, node: str = "") -> NodeScan:
        await prepare_filter(request.can_read, self._registry.catalog.services)
        scan = NodeScan(node)
        for _ in scan.scan_steps(self._registry.catalog, request.can_read):
            await asyncio.sleep(0)
        return scan

    async def show_search(self, request: PageRequest) -> web.Response:
        found = Findings(request.get_text("q"))
        await run_paced(found.search_steps(self._registry.catalog, request.can_read))
        configs: list[tuple[ConfigKey, bool]] = []
        if found.text:
            wanted = ConfigFilter(data_id=make_name_pattern(found.text))
            present = await self._configs.search_configs(wanted, request.viewer)
            deleted = await self._configs.search_deleted(wanted, request.viewer)
            configs = [(c.key.config, False) for c in present] + [(c.key.config, True) for c in deleted]
        view = SearchResults(found, configs[:MAX_FOUND], max(0, len(configs) - MAX_FOUND))
        return self._renderer.render_page("search.html", view, viewer=request.viewer, path="/console/search")


def _read_instance_search(request: PageRequest) -> InstanceSearch:
    health = request.get_choice("health", INSTANCE_HEALTH_CHOICES)
    query = {"q": request.get_text("q"), "selector": request.get_text("selector"), "health": health}
    return InstanceSearch(query["q"], health, parse_selector(query["selector"]), query)


def get_service_key(request: PageRequest) -> ServiceKey:
    """Return the service named in the request path. Raises ``bad_value`` if the name is invalid."""
    path = request.path
    return ServiceKey(
        check_namespace(path["namespace"]), check_group(path["group"]), check_service(path["service"])
    )
