"""Handlers for the Nacos namespace endpoints.

Rollbook namespaces do not need to be created, but scripts written for Nacos create them anyway. Doing so
stores a record with the namespace's title and description. Quotas can be changed only through the native API.
"""

import uuid
from collections import Counter
from typing import Any, Final

import msgspec

from rollbook.errors import Problem
from rollbook.model import identifiers, limits
from rollbook.model.cluster_claim import CLAIM_NAMESPACE
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.http.errors import NacosError, NacosErrorCode
from rollbook_registry.api.nacos.http.response_formats import V1, RequestContext
from rollbook_registry.api.serving.readable_namespaces import find_readable_namespaces
from rollbook_registry.auth.audit import get_audited_request
from rollbook_registry.auth.core import permissions
from rollbook_registry.naming.model.record_kinds import Namespace

MAX_NAMED_NAMESPACES: Final = 1000
"""Maximum number of namespace records, enforced here because this API can be open to any client."""

CONFIG_QUOTA: Final = 200
"""A nominal quota for Nacos consoles to display.

The real limits are ``--max-configs`` and ``--max-config-bytes``, which apply across all namespaces.
"""


class NamespaceHandlers:
    def __init__(self, context: NacosContext) -> None:
        self._access = context.service_access
        self._catalog = context.registry.catalog
        self._configs = context.configs
        self._count_configs = context.configs.count_readable
        self._record_writer = context.record_writer

    async def show_namespaces_v1(self, request: RequestContext) -> Any:
        parameters = request.parameters
        if parameters.get_text("show") == "all":
            return await self._find_namespace(request, parameters.get_namespace_id())
        if parameters.get_boolean("checkNamespaceIdExist", default=False):
            return await self._namespace_exists(request, parameters.get_text("customNamespaceId"))
        return {"code": 200, "message": None, "data": await self.list_nacos_namespaces(request)}

    async def list_nacos_namespaces(self, request: RequestContext) -> list[dict[str, Any]]:
        """List the namespaces that the client can read. Nacos clients expect the default one in any case."""
        counts = await self._count_configs(request.identity)
        others = await self._find_readable(request) - {DEFAULT_NAMESPACE}
        return [self._describe_namespace(id_, counts) for id_ in ("", *sorted(others))]

    async def describe_nacos_namespace(self, request: RequestContext) -> dict[str, Any]:
        parameters = request.parameters
        if "namespaceId" not in parameters.values:
            parameters.require_typed("namespaceId")
        # An empty ID means the default namespace.
        return await self._find_namespace(request, parameters.get_namespace_id())

    async def list_nacos_namespaces_v3(self, request: RequestContext) -> list[dict[str, Any]]:
        return [_convert_to_v3(shown) for shown in await self.list_nacos_namespaces(request)]

    async def describe_nacos_namespace_v3(self, request: RequestContext) -> dict[str, Any]:
        return _convert_to_v3(await self.describe_nacos_namespace(request))

    async def count_nacos_namespace(self, request: RequestContext) -> int:
        """Return 1 if a namespace exists, or else 0."""
        id_ = request.parameters.require_typed("namespaceId")
        return int(id_ == DEFAULT_NAMESPACE or await self._namespace_exists(request, id_))

    async def _find_namespace(self, request: RequestContext, id_: str) -> dict[str, Any]:
        if id_ not in {"", DEFAULT_NAMESPACE} and not await self._namespace_exists(request, id_):
            raise _unknown_namespace(id_)
        return self._describe_namespace(
            "" if id_ == DEFAULT_NAMESPACE else id_, await self._count_configs(request.identity)
        )

    async def _namespace_exists(self, request: RequestContext, id_: str) -> bool:
        return id_ in await self._find_readable(request)

    async def _find_readable(self, request: RequestContext) -> set[str]:
        return await find_readable_namespaces(self._catalog, self._access, self._configs, request.identity)

    def _describe_namespace(self, id_: str, config_counts: Counter[str]) -> dict[str, Any]:
        record = self._catalog.durable_records.namespaces.get(id_) or Namespace()
        return {
            "namespace": id_,
            "namespaceShowName": record.title or id_ or "public",
            "namespaceDesc": record.description if id_ else "Default Namespace",
            "quota": CONFIG_QUOTA,
            "configCount": config_counts[id_ or DEFAULT_NAMESPACE],
            "type": 2 if id_ else 0,
        }

    # --- writing ---------------------------------------------------------------------------------------

    async def create_nacos_namespace(self, request: RequestContext) -> bool:
        parameters = request.parameters
        title = request.codec.require(parameters, "namespaceName")
        id_ = parameters.get_text("customNamespaceId" if request.codec is V1 else "namespaceId")
        return await self._write_namespace(request, id_ or str(uuid.uuid4()), title, is_new=True)

    async def update_nacos_namespace(self, request: RequestContext) -> bool:
        id_name, title_name = "namespaceId", "namespaceName"
        if request.codec is V1:
            id_name, title_name = "namespace", "namespaceShowName"
        id_ = request.codec.require(request.parameters, id_name)
        title = request.codec.require(request.parameters, title_name)
        return await self._write_namespace(request, id_, title, is_new=False)

    async def _write_namespace(self, request: RequestContext, id_: str, title: str, *, is_new: bool) -> bool:
        """Create or update a namespace record. In v1, a rejected request returns ``false``."""
        description = request.parameters.get_text("namespaceDesc")
        get_audited_request().target = id_  # the ID may have been generated

        def change(known: Namespace | None) -> Namespace:
            # Check again, because another request may have created or deleted the record in the meantime.
            if (known is None) != is_new:
                raise _existing_namespace(id_) if is_new else _unknown_namespace(id_)
            return msgspec.structs.replace(known or Namespace(), title=title, description=description)

        try:
            self._check_namespace_id(id_, is_new=is_new)
            permissions.check_can_manage_namespaces(request.identity)
            _check_texts(title, description)
            await self._record_writer.update_namespace_record(id_, change)
        except NacosError as error:
            if request.codec is not V1:
                raise
            get_audited_request().status = error.status
            return False
        return True

    def _check_namespace_id(self, id_: str, *, is_new: bool) -> None:
        named = self._catalog.durable_records.namespaces
        if not is_new:
            if id_ not in named:
                raise _unknown_namespace(id_)
            return
        identifiers.check_namespace(id_, "namespaceId")
        if id_ in named or id_ in {DEFAULT_NAMESPACE, CLAIM_NAMESPACE}:
            raise _existing_namespace(id_)
        if len(named) >= MAX_NAMED_NAMESPACES:
            raise Problem(
                "limit_reached",
                f"cannot create more namespaces through the Nacos API: {len(named)} already exist",
            )

    async def delete_nacos_namespace(self, request: RequestContext) -> bool:
        """Delete a namespace record, but not its contents. Succeeds even if there is no record."""
        id_ = request.codec.require(request.parameters, "namespaceId")
        permissions.check_can_manage_namespaces(request.identity)

        def delete(known: Namespace | None) -> None:
            has_quotas = known is not None and (known.max_services, known.max_instances) != (None, None)
            permissions.check_can_manage_namespaces(request.identity, changes_quotas=has_quotas)

        if id_ in self._catalog.durable_records.namespaces:
            await self._record_writer.update_namespace_record(id_, delete)
        return True


def _convert_to_v3(shown: dict[str, Any]) -> dict[str, Any]:
    """Convert a namespace to the Nacos 3 format, in which the default namespace has the ID ``public``."""
    # A custom namespace has type 2 in earlier versions. Nacos 3 reserves that type for MCP and uses type 1
    # instead.
    return shown | ({"type": 1} if shown["namespace"] else {"namespace": DEFAULT_NAMESPACE})


def _check_texts(title: str, description: str) -> None:
    if max(len(title), len(description)) > limits.MAX_DESCRIPTION_LENGTH:
        raise NacosError(
            "namespaceName and namespaceDesc must each be at most "
            f"{limits.MAX_DESCRIPTION_LENGTH} characters",
            code=NacosErrorCode.NAMESPACE,
        )


def _existing_namespace(id_: str) -> NacosError:
    return NacosError(f"the namespaceId is existed, namespaceId: {id_}", code=NacosErrorCode.NAMESPACE)


def _unknown_namespace(id_: str) -> NacosError:
    return NacosError(f"namespaceId [ {id_} ] not exist", status=404, code=NacosErrorCode.NO_NAMESPACE)
