"""Bulk actions that delete, export, or copy the configurations selected in the list.

A copy packs the selection into an archive and passes it to the import page, which previews and publishes it.
"""

from dataclasses import replace
from typing import Final
from urllib.parse import urlencode

from aiohttp import web

from rollbook.errors import bad_value
from rollbook.model.identifiers import check_namespace
from rollbook.phrases import Phrase
from rollbook_registry.auth.core.config_access import WRITE
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.write_validation import MAX_WRITES
from rollbook_registry.console.configs.imports import ConfigImport
from rollbook_registry.console.configs.pages import CONFIGS_PATH, ConfigPages, find_selected
from rollbook_registry.console.framework.action_form import Action, ActionPages, compute_version
from rollbook_registry.console.framework.api_calls import ApiCall
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import format_config_key, reject_unintended_title
from rollbook_registry.console.text.translation import format_quantity, gettext

MAX_NAMES: Final = 10
"""Maximum number of data IDs to name in the confirmation message."""


class ConfigSelection:
    def __init__(self, center: ConfigCenter, config_pages: ConfigPages, config_import: ConfigImport) -> None:
        self._center = center
        self._pages = config_pages
        self._import = config_import

    def make_pages(self, actions: ActionPages) -> list[Page]:
        pages = [
            *actions.make_pages("/console/delete-configs", self.open_deletion),
            Page("GET", "/console/copy-configs", self.show_copy),
            Page("GET", "/console/export-configs", self.export_selected),
        ]
        # The filters and the selection of the list are in the URL, so an error can restore them.
        return [replace(page, show_form=self._pages.show_configs) for page in pages]

    async def export_selected(self, request: PageRequest) -> web.StreamResponse:
        # Without a selection, the export would contain everything that matches the filters.
        await find_selected(self._center, request)
        return await self._pages.export_configs(request)

    async def open_deletion(self, request: PageRequest) -> Action:
        configs = await find_selected(self._center, request)
        if len(configs) > MAX_WRITES:
            raise bad_value(
                "config", len(configs), Phrase("at most %(limit)s configurations at a time", limit=MAX_WRITES)
            )
        names = [config.key.config.data_id for config in configs]
        more = gettext(" and %(count)s more", count=len(names) - MAX_NAMES) if len(names) > MAX_NAMES else ""
        items = [{**config.key.config._asdict(), "md5": config.record.md5} for config in configs]
        call = ApiCall("write_configs", {}, body={"configs": items})
        # The deletion also removes the metadata and the gray releases, so a change to either is a conflict.
        versions = [
            {gray: record.version for gray, record in self._center.catalog.list_records(config.key.config)}
            for config in configs
        ]

        def check_permission(viewer: ClientIdentity) -> None:
            for config in configs:
                self._center.access.check_access(viewer, config.key.config, WRITE)

        return Action(
            title=gettext("Delete %(count)s configurations", count=len(names))
            if len(names) > 1
            else gettext("Delete %(names)s", names=names[0]),
            effect=gettext(
                "The following will be deleted atomically, along with any gray releases: "
                "%(config)s%(more)s. Clients will be notified. You can restore a deleted configuration "
                "from its history for 30 days.",
                config=", ".join(format_config_key(config.key.config) for config in configs[:MAX_NAMES]),
                more=more,
            ),
            button=gettext("Delete configurations") if len(names) > 1 else gettext("Delete configuration"),
            make_call=lambda _: call,
            check_permission=check_permission,
            result=gettext(
                "Deleted %(configurations)s.", configurations=format_quantity(len(names), "configuration")
            ),
            back=f"{CONFIGS_PATH}?{urlencode({'namespace': request.namespace})}",
            version=compute_version([items, versions]),
            namespaces=[config.key.config.namespace for config in configs],
            is_destructive=True,
        )

    async def show_copy(self, request: PageRequest) -> web.Response:
        """Preview the result of copying the selected configurations to another namespace."""
        configs = await find_selected(self._center, request)
        await reject_unintended_title(request, request.get_text("to"), "to")
        namespace = check_namespace(request.get_text("to"))
        if len({config.key.config._replace(namespace=namespace) for config in configs}) < len(configs):
            accepted = Phrase("a selection in which no two configurations have the same group and data ID")
            raise bad_value("config", "duplicate names", accepted)
        return await self._import.show_copy(request, namespace, configs)
