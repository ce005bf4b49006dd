"""The client page, which shows the instances, configurations, and subscriptions at an IP address."""

from typing import Final

from aiohttp import web

from rollbook.model.identifiers import check_ip
from rollbook_registry.console.framework.context import ConsoleContext
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import Renderer
from rollbook_registry.console.views.client import build_client_view
from rollbook_registry.replication.client_reports import REPLICA_TIMEOUT, ClientReport, collect_reports

MAX_ITEMS: Final = 500
"""Maximum number of configurations, and of services, to request from each replica."""


async def collect_client_reports(context: ConsoleContext, ip: str) -> dict[int, ClientReport | None]:
    return await collect_reports(
        context.replication,
        lambda others: others.ask_client(ip, limit=MAX_ITEMS, timeout=REPLICA_TIMEOUT),
        lambda: context.describe_client(ip, MAX_ITEMS),
    )


class ClientPages:
    def __init__(self, context: ConsoleContext, renderer: Renderer) -> None:
        self._context = context
        self._renderer = renderer

    def make_pages(self) -> list[Page]:
        return [Page("GET", "/console/clients/{ip}", self.show_client)]

    async def show_client(self, request: PageRequest) -> web.Response:
        ip = check_ip(request.path["ip"])
        context, configs = self._context, self._context.configs
        reports = await collect_client_reports(context, ip)
        if configs.enabled:
            await configs.confirm_current()
        view = build_client_view(
            context.registry.catalog,
            configs.catalog,
            ip,
            reports,
            can_read=lambda key: configs.access.can_read(request.viewer, key),
            can_read_service=request.can_read,
        )
        return self._renderer.render_for(request, "client.html", view)
