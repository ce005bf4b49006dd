"""Handlers for the Nacos endpoints that search for and describe configurations and their listeners.

The Nacos console is the main user of these endpoints. Search results include only configurations that the
client is allowed to read.
"""

from collections.abc import Iterable
from typing import Any, Final

from aiohttp import web

from rollbook.errors import Problem, bad_size
from rollbook.model.configs import BETA
from rollbook.model.identifiers import DEFAULT_NAMESPACE, MAX_DATA_ID_LENGTH, MAX_NAMESPACE_LENGTH
from rollbook.patterns import WILDCARD, check_name_pattern, compile_wildcards
from rollbook_common.program.pacing import select_paced
from rollbook_registry.api.declarations.parameters import split_names
from rollbook_registry.api.nacos.http.configs.history import format_gray_rule
from rollbook_registry.api.nacos.http.configs.numeric_ids import get_config_id
from rollbook_registry.api.nacos.http.configs.pagination import EMPTY_REPLY, make_page, read_page
from rollbook_registry.api.nacos.http.configs.read_and_publish import get_tenant, read_config_key
from rollbook_registry.api.nacos.http.errors import illegal_parameter, not_found
from rollbook_registry.api.nacos.http.response_formats import V1, V1_CONFIGS, RequestContext
from rollbook_registry.auth.audit import present_record
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import VersionKey
from rollbook_registry.configs.core.search import ConfigFilter

MAX_PAGE_BYTES: Final = 16 * 1024 * 1024
"""Maximum total size of the configuration content on one page."""

MAX_FILTER_LENGTH: Final = 8192
"""Maximum length of each search parameter."""


class ConfigSearchHandlers:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center

    # --- one configuration -----------------------------------------------------------------------------

    async def _find_formal(self, request: RequestContext) -> StoredConfig | None:
        key = read_config_key(request)
        return await self._center.read_config(key, identity=request.identity)

    async def show_config(self, request: RequestContext) -> Any:
        config = await self._find_formal(request)
        if config is None:
            return EMPTY_REPLY
        return {
            **_describe_config(config, get_tenant(request.parameters)),
            "md5": config.record.md5,
            **_describe_details(config, with_author=self._center.can_see_authors(request.identity)),
        }

    async def show_config_v3(self, request: RequestContext) -> dict[str, Any]:
        config = await self._find_formal(request)
        if config is None:
            raise not_found("Config not exist, please publish Config first.")
        record = self._center.present_record(config.record, request.identity)
        return {
            **_describe_config_v3(config),
            "content": config.content.decode(),
            "encryptedDataKey": config.record.encrypted_data_key,
            "createUser": record.changed_by or None,
            "createIp": record.created_ip,
        }

    async def show_details(self, request: RequestContext) -> dict[str, Any]:
        config = await self._find_formal(request)
        data = (
            _describe_details(config, with_author=self._center.can_see_authors(request.identity))
            if config is not None
            else None
        )
        return {"code": 200, "message": None, "data": data}

    async def show_beta(self, request: RequestContext) -> dict[str, Any]:
        key = read_config_key(request)
        await self._center.authorize_reader(request.identity, key)
        beta = self._center.catalog.find_version(VersionKey(key, BETA))
        data = None
        if beta is not None and beta.record.rule is not None:
            data = {
                **_describe_config(beta, get_tenant(request.parameters)),
                "md5": beta.record.md5,
                "betaIps": ",".join(beta.record.rule.ips),
            }
        return {"code": 200, "message": "query beta ok", "data": data}

    async def show_beta_v3(self, request: RequestContext) -> dict[str, Any]:
        key = read_config_key(request)
        await self._center.authorize_reader(request.identity, key)
        beta = self._center.catalog.find_version(VersionKey(key, BETA))
        if beta is None or beta.record.rule is None:
            raise Problem("not_found", "Config is not in beta.")
        return _describe_config_v3(beta) | {
            "content": beta.content.decode(),
            "encryptedDataKey": beta.record.encrypted_data_key,
            "createUser": self._center.present_record(beta.record, request.identity).changed_by or None,
            "grayName": BETA,
            "grayRule": format_gray_rule(beta.record.rule),
        }

    # --- searching -------------------------------------------------------------------------------------

    async def search_configs(self, request: RequestContext) -> web.Response:
        """Return one page of search results. As in Nacos, the response has no envelope even in v2."""
        parameters, page = request.parameters, read_page(request)
        is_exact = parameters.get_text("search") != "blur"
        names = {name: parameters.get_text(name) for name in ("dataId", "group")}
        for name, pattern in names.items():
            if is_exact and WILDCARD in pattern:
                raise illegal_parameter(name)
        found = await self.find_configs(
            request,
            group=names["group"],
            data_id=names["dataId"],
            text=parameters.get_untrimmed("config_detail"),
        )
        shown = found[page.items]
        if sum(len(config.content) for config in shown) > MAX_PAGE_BYTES:
            raise Problem(
                "bad_value",
                f"the content on this page exceeds the limit of {MAX_PAGE_BYTES} bytes",
                field="pageSize",
                accepted=f"a pageSize below {len(shown)}",
            )
        tenant = get_tenant(parameters)
        items = (_describe_config(config, tenant) for config in shown)
        codec = V1_CONFIGS if request.codec is V1_CONFIGS else V1
        return await codec.encode_large_result(make_page(len(found), page, items))

    async def list_configs_v3(self, request: RequestContext) -> web.Response:
        """Return one page of search results, without the content."""
        parameters, page = request.parameters, read_page(request)
        found = await self.find_configs(
            request,
            group=parameters.get_text("groupName"),
            data_id=parameters.get_text("dataId"),
            text=parameters.get_untrimmed("configDetail"),
        )
        items = map(_describe_config_v3, found[page.items])
        return await request.codec.encode_large_result(make_page(len(found), page, items))

    async def find_configs(
        self, request: RequestContext, *, group: str = "", data_id: str = "", text: str = ""
    ) -> list[StoredConfig]:
        """Return the matching regular versions that the client can read. Empty filters match everything.

        Args:
            text: A wildcard pattern that must match the entire content.
        """
        parameters = request.parameters
        tags = parameters.get_text("config_tags") or parameters.get_text("configTags")
        types = parameters.get_text("types") or parameters.get_text("type")
        filters = {
            "dataId": data_id,
            "group": group,
            "config_detail": text,
            "config_tags": tags,
            "types": types,
        }
        for name, value in filters.items():
            if len(value) > MAX_FILTER_LENGTH:
                raise bad_size(
                    f"{name} filter", f"{len(value)} characters", f"at most {MAX_FILTER_LENGTH} characters"
                )
        # Filter by the pattern's longest literal substring first, which is cheaper than a full match.
        piece = max(text.split(WILDCARD), key=len)
        wanted = ConfigFilter(
            namespace=get_tenant(parameters) or DEFAULT_NAMESPACE,
            group=check_name_pattern(group, "group filter", MAX_NAMESPACE_LENGTH) or WILDCARD,
            data_id=check_name_pattern(data_id, "dataId filter", MAX_DATA_ID_LENGTH) or WILDCARD,
            types=frozenset(split_names(types.lower())),
            tags=frozenset(split_names(tags)),
            app=parameters.get_text("appName"),
            text=piece.encode(),
        )
        found = await self._center.search_configs(wanted, request.identity)
        if not text or text == f"{WILDCARD}{piece}{WILDCARD}":
            return found
        matches = compile_wildcards(text)
        return await select_paced(found, lambda config: matches(config.content.decode()))

    async def list_namespace(self, request: RequestContext) -> web.Response:
        """List all configurations in a namespace, without their content."""
        tenant = get_tenant(request.parameters)
        found = await self.find_configs(request)
        return await request.codec.encode_large_result(
            _describe_config(config, tenant, with_text=False)
            | {"md5": config.record.md5, "lastModified": _to_milliseconds(config)}
            for config in found
        )

    async def list_namespace_v3(self, request: RequestContext) -> web.Response:
        found = await self.find_configs(request)
        return await request.codec.encode_large_result(map(_describe_config_v3, found))

    # --- listeners -------------------------------------------------------------------------------------

    async def show_listeners(self, request: RequestContext) -> dict[str, Any]:
        """List this replica's listeners for a configuration, with the MD5 hash of each client's copy."""
        key = read_config_key(request)
        await self._center.authorize_reader(request.identity, key)
        listeners = self._center.subscriptions.listeners_of(key)
        return _describe_hashes(
            (item.client.ip or item.name, item.configs[key].confirmed) for item in listeners
        )

    def show_listened_configs(self, request: RequestContext) -> dict[str, Any]:
        """List the configurations that clients at an address listen to, with the MD5 hash of each copy."""
        ip = request.codec.require(request.parameters, "ip")
        can_read = self._center.access.can_read
        return _describe_hashes(
            (_format_group_key(*key), state.confirmed)
            for listener in self._center.subscriptions.all_listeners()
            if listener.client.ip == ip
            for key, state in listener.configs.items()
            if can_read(request.identity, key)
        )


def _describe_hashes(hashes: Iterable[tuple[str, str]]) -> dict[str, Any]:
    return {"collectStatus": 200, "lisentersGroupkeyStatus": dict(hashes)}


def _format_group_key(namespace: str, group: str, data_id: str) -> str:
    return "+".join([data_id, group, *([] if namespace == DEFAULT_NAMESPACE else [namespace])])


def _describe_config(config: StoredConfig, tenant: str, *, with_text: bool = True) -> dict[str, Any]:
    key, record = config.key.config, config.record
    return {
        "id": get_config_id(key),
        "dataId": key.data_id,
        "group": key.group,
        "content": config.content.decode() if with_text else None,
        "md5": None,
        "encryptedDataKey": record.encrypted_data_key,
        "tenant": tenant,
        "appName": record.app,
        "type": record.type,
    }


def _describe_config_v3(config: StoredConfig) -> dict[str, Any]:
    key, record = config.key.config, config.record
    return {
        "id": get_config_id(key),
        "namespaceId": key.namespace,
        "groupName": key.group,
        "dataId": key.data_id,
        "md5": record.md5,
        "type": record.type,
        "appName": record.app,
        "createTime": round(record.created_at * 1000),
        "modifyTime": _to_milliseconds(config),
        "desc": record.description or None,
        "configTags": ",".join(record.tags) or None,
    }


def _describe_details(config: StoredConfig, *, with_author: bool) -> dict[str, Any]:
    record = present_record(config.record, with_author=with_author)
    return {
        "createTime": round(record.created_at * 1000),
        "modifyTime": _to_milliseconds(config),
        "createUser": record.changed_by or None,  # Nacos also reports the latest author here
        "createIp": record.created_ip,
        "desc": record.description or None,
        "use": record.use or None,
        "effect": record.effect or None,
        "type": record.type,
        "schema": record.schema or None,
        "configTags": ",".join(record.tags) or None,
    }


def _to_milliseconds(config: StoredConfig) -> int:
    return round(config.record.changed_at * 1000)
