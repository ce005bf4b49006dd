"""Handlers for the Nacos configuration history endpoints.

Rollbook stores versions, whereas Nacos stores one entry per change. An entry for a creation contains the new
content, but an entry for an update or deletion contains the previous content. This module derives such
entries from pairs of consecutive versions.
"""

import heapq
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from aiohttp import web

from rollbook.model.configs import ConfigKey
from rollbook_registry.api.declarations.route_types import HttpReply
from rollbook_registry.api.nacos.http.configs.numeric_ids import (
    get_config_id,
    get_history_id,
    is_history_id_of,
)
from rollbook_registry.api.nacos.http.configs.pagination import EMPTY_REPLY, make_page, read_page
from rollbook_registry.api.nacos.http.configs.read_and_publish import get_tenant, read_config_key
from rollbook_registry.api.nacos.http.errors import NacosError, NacosErrorCode, not_found
from rollbook_registry.api.nacos.http.response_formats import V1_CONFIGS, RequestContext, encode_json
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.records import FORMAL, ConfigRecord, GrayRule, HistoryKey, VersionKey
from rollbook_registry.configs.history_reader import HistoryReader

_INSERTED: Final = "I"
_UPDATED: Final = "U"
_DELETED: Final = "D"

_OPERATION_WIDTH: Final = 10
"""Nacos pads the operation type with spaces, because it is stored in a fixed-width database column."""


_RULES: Final = (
    {"type": "beta", "priority": "2147483647"},
    {"type": "tag", "priority": "2147483646"},
)
"""The type and priority that Nacos reports for IP rules and tag rules, in that order."""


class HistoryEntry(NamedTuple):
    """One change to a configuration, as Nacos represents it.

    Attributes:
        key: The key of the version that the change created.
        record: The version whose content the entry shows.
        changed: The version that the change created, which provides the author and time.
    """

    key: HistoryKey
    operation: str
    record: ConfigRecord
    changed: ConfigRecord


def list_history(catalog: ConfigCatalog, key: ConfigKey) -> list[HistoryEntry]:
    """Return the changes to a configuration and its gray releases, newest first."""
    # Merge instead of sorting, so that each history stays in version order even if the clock went back.
    return list(
        heapq.merge(
            *(_list_version_history(catalog, version) for version in catalog.version_keys(key)),
            key=lambda entry: (entry.changed.changed_at, entry.key.version),
            reverse=True,
        )
    )


def _list_version_history(catalog: ConfigCatalog, key: VersionKey) -> Iterator[HistoryEntry]:
    current = catalog.find_record(key)
    if current is None:
        return
    records: list[ConfigRecord] = [current, *catalog.history(key)]
    for changed, replaced in zip(records, [*records[1:], None], strict=True):
        history_key = HistoryKey(*key, changed.version)
        if replaced is not None and not replaced.is_deleted:
            operation = _DELETED if changed.is_deleted else _UPDATED
            yield HistoryEntry(history_key, operation, replaced, changed)
        elif not changed.is_deleted and (replaced is not None or changed.version == 1):
            yield HistoryEntry(history_key, _INSERTED, changed, changed)
        # Otherwise there is nothing to show, because the previous version has been pruned.


class ConfigHistoryHandlers:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center
        self._history = HistoryReader(center.catalog)

    async def get_history(self, request: RequestContext) -> Any:
        """Return one page of a configuration's history, or the single entry identified by ``nid``."""
        if "nid" in request.parameters:
            return await self._get_entry(request)
        return await self.list_history(request)

    async def list_history(self, request: RequestContext) -> web.Response:
        page = read_page(request)
        key, entries = await self._find_history(request)
        items = (self._describe_entry(request, key, item) for item in entries[page.items])
        return await request.codec.encode_large_result(make_page(len(entries), page, items))

    async def _get_entry(self, request: RequestContext) -> Any:
        number = request.parameters.get_text("nid")
        key, entries = await self._find_history(request)
        for entry in entries:
            if get_history_id(entry.key) == number:
                return await self._describe_with_content(request, key, entry)
        if any(is_history_id_of(number, version) for version in self._center.catalog.version_keys(key)):
            return self._make_absent_reply(request)
        raise NacosError("Please check dataId, group or namespaceId.", status=403, code=NacosErrorCode.DENIED)

    async def get_previous(self, request: RequestContext) -> Any:
        """Return the latest history entry of the configuration identified by ``id``."""
        number = request.codec.require(request.parameters, "id", "Long")
        key, entries = await self._find_history(request)
        if get_config_id(key) != number:
            raise NacosError(
                "Please check dataId, group or namespaceId.", status=403, code=NacosErrorCode.DENIED
            )
        if not entries:
            return self._make_absent_reply(request)
        return await self._describe_with_content(request, key, entries[0])

    async def _find_history(self, request: RequestContext) -> tuple[ConfigKey, list[HistoryEntry]]:
        key = read_config_key(request)
        await self._center.authorize_reader(request.identity, key)
        return key, list_history(self._center.catalog, key)

    def _describe_entry(
        self, request: RequestContext, key: ConfigKey, entry: HistoryEntry, *, with_text: bool = False
    ) -> dict[str, Any]:
        record, changed = entry.record, self._center.present_record(entry.changed, request.identity)
        is_formal = entry.key.gray == FORMAL
        return {
            "id": get_history_id(entry.key),
            "lastId": -1,
            "dataId": key.data_id,
            "group": key.group,
            "tenant": get_tenant(request.parameters),
            "appName": record.app,
            "md5": record.md5 if with_text else None,
            "content": None,
            "srcIp": changed.changed_ip,
            "srcUser": changed.changed_by or None,
            "opType": entry.operation.ljust(_OPERATION_WIDTH),
            "publishType": "formal" if is_formal else "gray",
            "grayName": "" if is_formal else entry.key.gray,
            "extInfo": encode_json(_describe_details(entry.key.gray, record)).decode(),
            "createdTime": _format_time(record.created_at),
            "lastModifiedTime": _format_time(changed.changed_at),
            "encryptedDataKey": record.encrypted_data_key if with_text else None,
        }

    async def _describe_with_content(
        self, request: RequestContext, key: ConfigKey, entry: HistoryEntry
    ) -> dict[str, Any]:
        stored = await self._history.restore_version(entry.key._replace(version=entry.record.version))
        content = stored.content.decode() if stored is not None else None
        return self._describe_entry(request, key, entry, with_text=True) | {"content": content}

    def _make_absent_reply(self, request: RequestContext) -> HttpReply:
        if request.codec is V1_CONFIGS:
            return EMPTY_REPLY
        return HttpReply(200, b'{"code":0,"message":"success","data":null}')


class ConfigHistoryHandlersV3(ConfigHistoryHandlers):
    """The Nacos 3 history endpoints, which use different field names and timestamps in milliseconds."""

    def _describe_entry(
        self, request: RequestContext, key: ConfigKey, entry: HistoryEntry, *, with_text: bool = False
    ) -> dict[str, Any]:
        record = entry.record
        shown = super()._describe_entry(request, key, entry, with_text=with_text)
        names = ["id", "dataId", "appName", "srcIp", "srcUser", "opType", "publishType"]
        if with_text:
            names += ["content", "encryptedDataKey", "grayName", "extInfo"]
        return {name: shown[name] for name in names} | {
            "namespaceId": key.namespace,
            "groupName": key.group,
            "md5": record.md5,
            "type": record.type,
            "createTime": round(record.created_at * 1000),
            "modifyTime": round(entry.changed.changed_at * 1000),
        }

    def _make_absent_reply(self, request: RequestContext) -> HttpReply:
        del request
        raise not_found("history entry not found")


def _format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")


def format_gray_rule(rule: GrayRule) -> str:
    shown = {**_RULES[bool(rule.tag)], "expr": rule.tag or ",".join(rule.ips), "version": "1.0.0"}
    return encode_json(shown).decode()


def _describe_details(gray: str, record: ConfigRecord) -> dict[str, str]:
    details = {
        "type": record.type,
        "config_tags": ",".join(record.tags),
        "c_desc": record.description,
        "c_use": record.use,
        "effect": record.effect,
        "c_schema": record.schema,
    }
    if record.rule is not None:
        details |= {"gray_name": gray, "gray_rule": format_gray_rule(record.rule)}
    return {name: text for name, text in details.items() if text}
