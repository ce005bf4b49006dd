"""The namespace list, and forms for creating, editing, and deleting namespace records."""

from typing import Final, NamedTuple

import msgspec
from aiohttp import web

from rollbook.model.identifiers import check_namespace
from rollbook.phrases import gettext_noop
from rollbook_common.api.nacos_clients import NamespaceUse
from rollbook_registry.api.serving.readable_namespaces import find_readable_namespaces
from rollbook_registry.api.serving.service_access import prepare_filter
from rollbook_registry.console.framework.action_form import (
    Action,
    ActionPages,
    check_name_is_free,
    compute_version,
    require_administrator,
)
from rollbook_registry.console.framework.api_calls import ApiCall, ApiCaller
from rollbook_registry.console.framework.context import ConsoleContext
from rollbook_registry.console.framework.forms import FormField, FormValues, drop_empty, format_number_field
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import Renderer, format_namespace
from rollbook_registry.console.text.translation import format_quantity, gettext
from rollbook_registry.naming.model.record_kinds import Namespace
from rollbook_registry.naming.reports.namespaces import count_readable_usage

NAMESPACES_PATH: Final = "/console/namespaces"

_CHANGE: Final = gettext_noop("change a namespace")


class NamespaceRow(NamedTuple):
    """A row in the namespace list. ``configs`` counts only configurations that the viewer can read."""

    name: str
    services: int
    instances: int
    configs: int
    record: Namespace | None


class NamespacePages:
    def __init__(self, context: ConsoleContext, renderer: Renderer, api: ApiCaller) -> None:
        self._api = api
        self._access = context.service_access
        self._configs = context.configs
        self._catalog = context.registry.catalog
        self._records = self._catalog.durable_records
        self._renderer = renderer

    def make_pages(self, actions: ActionPages) -> list[Page]:
        return [
            Page("GET", NAMESPACES_PATH, self.show_namespaces),
            *actions.make_pages("/console/new-namespace", self.open_new),
            *actions.make_pages(f"{NAMESPACES_PATH}/{{namespace}}", self.open_namespace),
            *actions.make_pages(f"{NAMESPACES_PATH}/{{namespace}}/delete", self.open_deletion),
        ]

    async def show_namespaces(self, request: PageRequest) -> web.Response:
        rows = []
        await prepare_filter(request.can_read, self._catalog.services)
        config_counts = await self._configs.count_readable(request.viewer)
        for name in sorted(await self._find_readable(request)):
            usage = count_readable_usage(self._catalog, name, request.can_read)
            rows.append(
                NamespaceRow(
                    name,
                    usage.services,
                    usage.instances,
                    config_counts[name],
                    self._records.namespaces.get(name),
                )
            )
        report = await self._api.call_api(
            request.http, ApiCall("list_nacos_client_problems", {}), request.viewer
        )
        uses = msgspec.convert(report.value["namespace_uses"], list[NamespaceUse])
        return self._renderer.render_for(
            request, "namespaces.html", {"rows": rows, "uses": uses}, path=NAMESPACES_PATH
        )

    async def _find_readable(self, request: PageRequest) -> set[str]:
        return await find_readable_namespaces(self._catalog, self._access, self._configs, request.viewer)

    async def _read_name(self, request: PageRequest) -> str:
        """Return the namespace in the path. Forms show its record even to viewers who cannot submit them."""
        name = check_namespace(request.path["namespace"])
        if name not in await self._find_readable(request):
            require_administrator(_CHANGE)(request.viewer)
        return name

    async def open_new(self, _: PageRequest) -> Action:
        name = FormField(name="namespace", label=gettext("Name"), required=True, placeholder="staging")
        return Action(
            title=gettext("New namespace"),
            effect=gettext(
                "Namespaces separate environments or tenants. A namespace is created automatically when "
                "its first service or configuration is added. Create one here to give it a description "
                "or quotas."
            ),
            button=gettext("Create namespace"),
            fields=(name, *_make_fields(Namespace())),
            make_call=lambda values: _make_call(check_namespace(values.get_text("namespace")), values, None),
            check_permission=require_administrator(_CHANGE),
            check_new=lambda values: check_name_is_free(
                "namespace", values.get_text("namespace"), self._records.namespaces
            ),
            result=gettext("Namespace created."),
            back=NAMESPACES_PATH,
        )

    async def open_namespace(self, request: PageRequest) -> Action:
        name = await self._read_name(request)
        stored = self._records.namespaces.get(name)
        record = stored or Namespace()
        return Action(
            title=gettext("Edit namespace %(name)s", name=format_namespace(name)),
            effect=gettext(
                "Quotas apply only to new services and instances. Lowering a quota does not remove anything."
            ),
            button=gettext("Save namespace"),
            fields=_make_fields(record),
            make_call=lambda values: _make_call(name, values, stored),
            check_permission=require_administrator(_CHANGE),
            result=gettext("Namespace %(name)s saved.", name=name),
            back=NAMESPACES_PATH,
            version=compute_version(stored),
        )

    async def open_deletion(self, request: PageRequest) -> Action:
        name = await self._read_name(request)
        stored = self._records.namespaces.get(name)
        counts = {
            "service": count_readable_usage(self._catalog, name, request.can_read).services,
            "configuration": (await self._configs.count_readable(request.viewer))[name],
            "override": sum(
                ref.namespace == name and request.can_read(ref.service_key) for ref in self._records.overrides
            ),
        }
        contents = gettext(" and ").join(
            format_quantity(count, noun) for noun, count in counts.items() if count
        )
        return Action(
            title=gettext("Delete record for namespace %(name)s", name=format_namespace(name)),
            effect=gettext("The namespace's title, description, and quotas will be deleted. ")
            + (
                gettext(
                    "The namespace itself will remain, because it contains %(contents)s.", contents=contents
                )
                if contents
                else gettext("It contains no services or configurations, so it will be removed.")
            ),
            button=gettext("Delete record"),
            make_call=lambda _: ApiCall("delete_namespace", {"namespace": name}).if_unchanged(stored),
            check_permission=require_administrator(_CHANGE),
            result=gettext("Record deleted for namespace %(name)s.", name=format_namespace(name)),
            back=NAMESPACES_PATH,
            version=compute_version(stored),
            is_destructive=True,
        )


def _make_fields(record: Namespace) -> tuple[FormField, ...]:
    return (
        FormField(name="title", label=gettext("Title"), value=record.title, placeholder=gettext("Staging")),
        FormField(name="description", label=gettext("Description"), value=record.description),
        FormField(
            name="max_services",
            label=gettext("Maximum services"),
            kind="number",
            value=format_number_field(record.max_services),
            help=gettext("Leave empty to use the registry's default limit."),
        ),
        FormField(
            name="max_instances",
            label=gettext("Maximum instances"),
            kind="number",
            value=format_number_field(record.max_instances),
            help=gettext("Leave empty to use the registry's default limit."),
        ),
    )


def _make_call(name: str, values: FormValues, stored: Namespace | None) -> ApiCall:
    body = {
        "title": values.get_text("title"),
        "description": values.get_text("description"),
        "max_services": values.get_integer("max_services"),
        "max_instances": values.get_integer("max_instances"),
    }
    return ApiCall("set_namespace", {"namespace": name}, body=drop_empty(body)).if_unchanged(stored)
