"""The Nacos 3 management calls for configurations that differ from their v1 equivalents."""

import dataclasses
from typing import Any, Final

import msgspec

from rollbook.errors import Problem
from rollbook.model.configs import BETA
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook_registry.api.nacos.config_parameters import parse_config_details
from rollbook_registry.api.nacos.http.configs.bulk_operations import (
    NOTHING_SELECTED,
    CloneItem,
    ConfigTransferHandlers,
)
from rollbook_registry.api.nacos.http.configs.read_and_publish import (
    ConfigHandlers,
    get_tenant,
    read_config_key,
)
from rollbook_registry.api.nacos.http.configs.search import ConfigSearchHandlers
from rollbook_registry.api.nacos.http.errors import invalid_request
from rollbook_registry.api.nacos.http.response_formats import RequestContext
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import VersionKey
from rollbook_registry.configs.core.write_request import ConfigDetails

_V1_HASHES: Final = "lisentersGroupkeyStatus"


class CloneItemV3(CloneItem):
    cfg_id: int | str = msgspec.field(name="configId")
    data_id: str = msgspec.field(name="targetDataId", default="")
    group: str = msgspec.field(name="targetGroupName", default="")


@dataclasses.dataclass(eq=False, repr=False)
class ConfigAdminHandlers:
    _center: ConfigCenter
    _configs: ConfigHandlers
    _search: ConfigSearchHandlers
    _transfer: ConfigTransferHandlers

    async def delete_selected(self, request: RequestContext) -> Any:
        return (await self._transfer.delete_selected(request))["data"]

    async def clone_configs(self, request: RequestContext) -> Any:
        result = await self._transfer.clone_configs(request, list[CloneItemV3])
        if result["code"] == NOTHING_SELECTED:
            raise invalid_request(result["message"])
        return result["data"]

    async def update_metadata(self, request: RequestContext) -> bool:
        """Change the description and tags. An omitted field is kept, and an empty one is cleared."""
        key, values = read_config_key(request), request.parameters.values
        author = await self._configs.authorize_author(request, key)
        config = self._center.catalog.find_version(VersionKey(key))
        if config is None:
            raise Problem("not_found", f"configuration {key} does not exist")
        given = parse_config_details(values)
        details = ConfigDetails(
            description=(given.description or "") if "desc" in values else None,
            tags=(given.tags or ()) if "configTags" in values else None,
            encrypted_data_key=config.record.encrypted_data_key,
        )

        def check_content(current: StoredConfig | None) -> None:
            # The content is published again, which must not undo a concurrent change or deletion.
            if current is None or current.record.md5 != config.record.md5:
                raise Problem("conflict", f"configuration {key} changed during the update; try again")

        await self._center.writer.publish(
            key, config.content, author=author, details=details, condition=check_content
        )
        return True

    async def stop_beta(self, request: RequestContext) -> bool:
        key = read_config_key(request)
        author = await self._configs.authorize_author(request, key)
        await self._center.writer.delete(key, author=author, gray=BETA)
        return True

    async def show_listeners(self, request: RequestContext) -> dict[str, Any]:
        hashes = (await self._search.show_listeners(request))[_V1_HASHES]
        return {"queryType": "config", "listenersStatus": hashes}

    def show_listened_configs(self, request: RequestContext) -> dict[str, Any]:
        """List what the clients at an address listen to in one namespace, or in all with ``all=true``."""
        shows_all = request.parameters.get_boolean("all", default=False)
        suffix = f"+{get_tenant(request.parameters) or DEFAULT_NAMESPACE}"
        hashes = {}
        for name, md5 in self._search.show_listened_configs(request)[_V1_HASHES].items():
            # In v1, the default namespace is omitted from DATAID+GROUP+NAMESPACE.
            full_name = f"{name}+{DEFAULT_NAMESPACE}" if name.count("+") == 1 else name
            if shows_all or full_name.endswith(suffix):
                hashes[full_name] = md5
        return {"queryType": "ip", "listenersStatus": hashes}
