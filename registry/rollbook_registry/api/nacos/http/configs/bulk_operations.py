"""Handlers for the Nacos bulk operations on configurations: import, export, clone, and delete.

Bulk writes are not atomic. An import or clone publishes each configuration separately, and the response lists
everything that was left out. If a write was rejected and none succeeded, the response is that write's error.
Each item of ``unrecognizedData`` has a separate ``reason`` field, whereas Nacos puts the reason in front of
the item's name. In v1, an unreadable zip file or invalid metadata produces the same result code as in Nacos.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import DEFAULT_NAMESPACE, check_namespace
from rollbook.patterns import WILDCARD
from rollbook_common.api.namespace_titles import find_intended_namespaces
from rollbook_common.program.pacing import paced
from rollbook_registry.api.declarations.api_request import decode_json_body
from rollbook_registry.api.declarations.parameters import split_names
from rollbook_registry.api.declarations.route_types import HttpReply
from rollbook_registry.api.nacos import config_parameters
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.http.configs.numeric_ids import get_config_id
from rollbook_registry.api.nacos.http.configs.read_and_publish import get_tenant
from rollbook_registry.api.nacos.http.configs.search import ConfigSearchHandlers
from rollbook_registry.api.nacos.http.configs.zip_exports import (
    ConfigExporter,
    Export,
    describe_gray_releases,
    describe_omissions,
)
from rollbook_registry.api.nacos.http.configs.zip_uploads import (
    MAX_ARCHIVE_FILES,
    check_may_import,
    open_archive,
    read_upload,
    split_into_batches,
)
from rollbook_registry.api.nacos.http.errors import invalid_request, problem_to_nacos_error
from rollbook_registry.api.nacos.http.response_formats import (
    JSON_UTF8,
    V1_CONFIGS,
    RequestContext,
    encode_json,
)
from rollbook_registry.api.serving.middleware import read_limited_body
from rollbook_registry.api.serving.multipart_forms import UPLOAD_KEY
from rollbook_registry.api.serving.readable_namespaces import find_readable_namespaces
from rollbook_registry.auth.audit import get_audited_request
from rollbook_registry.auth.core.config_access import WRITE
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.search import ConfigFilter
from rollbook_registry.configs.core.write_request import ConfigDetails, get_details
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue
from rollbook_registry.naming.reports.namespaces import find_namespaces
lazy from rollbook_common.configs.archive import ConfigArchive

MAX_CLONE_BYTES: Final = 4 * 1024 * 1024

MAX_CONCURRENT_WRITES: Final = 32
"""Maximum number of concurrent store writes for one import."""

POLICIES: Final = ("ABORT", "SKIP", "OVERWRITE")
"""How to handle a configuration that already exists: stop at that point, skip it, or overwrite it."""

INVALID_METADATA: Final = 100002
NOTHING_TO_IMPORT: Final = 100005
NOTHING_SELECTED: Final = 100006


class NewConfig(NamedTuple):
    """A configuration that is about to be imported or cloned.

    Attributes:
        read_content: Returns the content, or raises a `Problem` if the archive entry is unreadable.
    """

    key: ConfigKey
    details: ConfigDetails
    size: int
    read_content: Callable[[], bytes]


class CloneItem(msgspec.Struct, rename="camel"):
    """A configuration to clone. The copy keeps the original data ID and group unless new ones are given."""

    cfg_id: int | str
    data_id: str = ""
    group: str = ""


class _Existed(Exception):  # noqa: N818  # used for control flow, not as an error
    """Raised to skip a configuration that already exists when the policy forbids overwriting it."""


class _Report:
    def __init__(self) -> None:
        self.succeeded = 0
        self.skipped: list[ConfigKey] = []
        self.failed: list[tuple[ConfigKey, str]] = []
        self.first_error: Problem | None = None
        self.unrecognized: Sequence[tuple[str, str]] = ()
        self.warnings: Sequence[str] = ()

    def format(self) -> dict[str, Any]:
        """Return the report in the Nacos format, with the additional fields ``reason`` and ``warnings``."""
        optional = {
            "failData": [_describe_key(key) | {"reason": reason} for key, reason in self.failed],
            "skipData": [_describe_key(key) for key in self.skipped],
            "unrecognizedCount": len(self.unrecognized),
            "unrecognizedData": [{"itemName": name, "reason": reason} for name, reason in self.unrecognized],
            "warnings": self.warnings,
        }
        counts = {"succCount": self.succeeded, "skipCount": len(self.skipped)}
        return counts | {name: value for name, value in optional.items() if value}


class ConfigTransferHandlers:
    def __init__(self, context: NacosContext, search: ConfigSearchHandlers) -> None:
        self._center = context.configs
        self._catalog = context.registry.catalog
        self._services = context.service_access
        self._known_namespaces = context.known_namespaces
        self._search = search
        self._exporter = ConfigExporter()
        self._imports = RequestQueue("imports", max_running=1)
        """Limits memory use, because an upload is not read until it is its turn."""

    # --- export and deletion ---------------------------------------------------------------------------

    async def _find_by_ids(self, request: RequestContext, ids: Collection[str]) -> dict[str, StoredConfig]:
        """Return the configurations with the given IDs that the client can read, from any namespace."""
        found = await self._center.search_configs(ConfigFilter(), request.identity) if ids else []
        return await asyncio.to_thread(
            lambda: {id_: config for config in found if (id_ := get_config_id(config.key.config)) in ids}
        )

    async def export_configs(self, request: RequestContext) -> web.StreamResponse:
        """Send a zip file of the configurations listed in ``ids``, or of all that match the filters."""
        return await self._exporter.send_export(request.http_request, partial(self._select_export, request))

    async def _select_export(self, request: RequestContext) -> Export:
        parameters = request.parameters
        if "ids" in parameters:
            ids = _get_ids(request)
            configs = list((await self._find_by_ids(request, ids)).values())
            warnings = describe_gray_releases(self._center, configs)
            if len(configs) < len(ids):
                warnings.append(f"Only {len(configs)} of the {len(ids)} selected configurations were found.")
        else:
            group = parameters.get_text("group") or parameters.get_text("groupName")
            data_id = parameters.get_text("dataId")
            configs = await self._search.find_configs(request, group=group, data_id=data_id)
            namespace = get_tenant(parameters) or DEFAULT_NAMESPACE
            wanted = ConfigFilter(namespace, group or WILDCARD, data_id or WILDCARD)
            warnings = await describe_omissions(self._center, wanted, request.identity)
        is_old = request.codec is V1_CONFIGS and "exportV2" not in parameters
        name = time.strftime("nacos_config_export_%Y%m%d%H%M%S.zip", time.gmtime())
        headers = {
            "Content-Type": "application/octet-stream",
            "Content-Disposition": f"attachment;filename={name}",
        }
        return Export(configs, warnings, headers, old_format=is_old)

    async def delete_selected(self, request: RequestContext) -> dict[str, Any]:
        if "ids" not in request.parameters.values:
            request.codec.require(request.parameters, "ids", "List")
        ids, access = _get_ids(request), self._center.access
        accessible = await self._center.list_accessible_keys(request.identity)
        keys = await asyncio.to_thread(
            lambda: {id_: key for key in accessible if (id_ := get_config_id(key)) in ids}
        )
        if unknown := ids.difference(keys):
            # A hidden configuration and a missing one get the same error, which does not reveal what exists.
            what = f"the configuration with ID {min(unknown)[:32]}, or it does not exist"
            access.check_covers_everything(request.identity, WRITE, what)
        for key in keys.values():
            access.check_access(request.identity, key, WRITE)
        author = config_parameters.make_author(request.identity, request.client_ip)
        for key in keys.values():
            await self._center.writer.delete(key, author=author)
        return {"code": 200, "message": None, "data": True}

    # --- clone and import ------------------------------------------------------------------------------

    async def clone_configs(
        self, request: RequestContext, body_type: Any = list[CloneItem]
    ) -> dict[str, Any]:
        """Copy configurations to another namespace or to new names."""
        await check_may_import(self._center, request.identity)
        policy = _check_policy(request.parameters.get_text("policy"))
        await self._reject_title(request, get_tenant(request.parameters))
        body = await read_limited_body(request.http_request, MAX_CLONE_BYTES)
        if body.count(b"{") > MAX_ARCHIVE_FILES:
            raise Problem(
                "too_large", f"the selection exceeds the limit of {MAX_ARCHIVE_FILES} configurations"
            )
        items: list[CloneItem] = decode_json_body(body, body_type) if body else []
        sources = await self._find_by_ids(request, {str(item.cfg_id) for item in items})
        if not sources:
            return _make_result(NOTHING_SELECTED, "no configurations were selected", {"succCount": 0})
        report = _Report()
        copies = await asyncio.to_thread(_plan_copies, items, sources, get_tenant(request.parameters), report)
        report.warnings = describe_gray_releases(self._center, sources.values())
        await self._publish_all(request, copies, policy, report)
        return _make_result(200, "Clone Completed Successfully", report.format())

    async def import_configs(self, request: RequestContext) -> dict[str, Any]:
        """Publish the configurations in a zip file, which can use the old or the new Nacos format."""
        await check_may_import(self._center, request.identity)
        async with self._imports.take_turn():
            report = await self._import_upload(request)
        if report.succeeded or report.skipped or report.failed:
            return _make_result(200, "import success", report.format())
        message = "the zip file contains no entries named GROUP/DATAID"
        if report.unrecognized:
            name, reason = report.unrecognized[0]
            message += f" that can be imported. For example, {name}: {reason}"
        return _make_result(NOTHING_TO_IMPORT, message, report.format())

    async def _import_upload(self, request: RequestContext) -> _Report:
        files, texts = request.http_request.get(UPLOAD_KEY) or await read_upload(request.http_request)
        parameters = request.parameters
        tenant = (
            texts.get("namespace")
            or texts.get("namespaceId")
            or parameters.get_text("namespace")
            or get_tenant(parameters)
        )
        await self._reject_title(request, tenant.strip())
        namespace = check_namespace(tenant.strip() or DEFAULT_NAMESPACE)
        policy = _check_policy(texts.get("policy") or parameters.get_text("policy"))
        if "file" not in files:
            raise Problem(
                "bad_value", "the form field 'file' is required", field="file", accepted="a zip file"
            )
        archive = await open_archive(files["file"])
        report = _Report()
        report.unrecognized, report.warnings = archive.losses + archive.documents, sorted(archive.notes)
        await self._publish_all(request, _iter_new_configs(archive, namespace), policy, report)
        return report

    async def import_configs_v1(self, request: RequestContext) -> dict[str, Any] | HttpReply:
        try:
            return await self.import_configs(request)
        except Problem as problem:
            if (problem.code, problem.field) != ("bad_value", "file"):
                raise
            # Nacos sends this result with status 200, which would hide the failure from `curl --fail`.
            error = problem_to_nacos_error(problem)
            code = INVALID_METADATA if problem.subject else NOTHING_TO_IMPORT
            result = _make_result(code, error.text, {"succCount": 0})
            return HttpReply(error.status, encode_json(result), content_type=JSON_UTF8)

    async def import_configs_v3(self, request: RequestContext) -> dict[str, Any]:
        result = await self.import_configs(request)
        if result["code"] == NOTHING_TO_IMPORT:
            raise invalid_request(result["message"])
        report: dict[str, Any] = result["data"]
        return report

    async def _publish_all(
        self, request: RequestContext, configs: Iterable[NewConfig], policy: str, report: _Report
    ) -> None:
        await self._center.confirm_current()
        is_aborted = False
        batches = split_into_batches(configs, MAX_CONCURRENT_WRITES, lambda config: config.size)
        async for batch in paced(batches):
            accepted = []
            for config in batch:
                if is_aborted:
                    report.skipped.append(config.key)
                elif policy == "ABORT" and self._is_replaceable(request, config.key):
                    report.failed.append((config.key, "the configuration already exists"))
                    is_aborted = True
                else:
                    accepted.append(self._publish_new(request, config, policy, report))
            await asyncio.gather(*accepted)
        if report.first_error is not None and not report.succeeded:
            raise report.first_error

    async def _reject_title(self, request: RequestContext, name: str) -> None:
        """Reject the title of a namespace, because writing to it would create a second namespace."""
        catalog, center = self._catalog, self._center
        if name in find_namespaces(catalog, center.catalog.counts):
            return
        readable = await find_readable_namespaces(catalog, self._services, center, request.identity)
        is_writable = center.access.make_namespace_filter(request.identity, WRITE)
        records = catalog.durable_records.namespaces
        titles = {id_: record.title for id_, record in records.items() if id_ in readable or is_writable(id_)}
        found = find_intended_namespaces(name, titles)
        if found and not await self._known_namespaces.is_preferred(name, request.identity):
            ids = " or ".join(found)
            raise Problem("bad_value", f"{name} is the title of a namespace, not its ID. Use {ids} instead")

    def _is_replaceable(self, request: RequestContext, key: ConfigKey) -> bool:
        """Return whether a configuration exists and the client is allowed to overwrite it."""
        center = self._center
        return center.catalog.has_config(key) and center.access.can_access(request.identity, key, WRITE)

    async def _publish_new(
        self, request: RequestContext, config: NewConfig, policy: str, report: _Report
    ) -> None:
        def check(current: StoredConfig | None) -> None:
            if current is not None and policy != "OVERWRITE":
                raise _Existed

        try:
            await self._center.authorize(request.identity, config.key, WRITE)
            await self._center.writer.publish(
                config.key,
                config.read_content(),
                author=config_parameters.make_author(
                    request.identity,
                    request.client_ip,
                    request.parameters.get_text("src_user"),
                    can_read=self._center.access.can_read(request.identity, config.key),
                )._replace(is_import=True),
                details=config.details,
                condition=check,
            )
        except _Existed:
            report.skipped.append(config.key)
        except Problem as problem:
            report.failed.append((config.key, problem.detail))
            report.first_error = report.first_error or problem
            get_audited_request().status = problem.status
        else:
            report.succeeded += 1


def _get_ids(request: RequestContext) -> frozenset[str]:
    return frozenset(split_names(request.parameters.get_text("ids")))


def _iter_new_configs(archive: ConfigArchive, namespace: str) -> Iterator[NewConfig]:
    for config in archive.configs:
        yield NewConfig(
            ConfigKey(namespace, config.group, config.data_id),
            ConfigDetails(**config.details),
            archive.get_size(config),
            partial(archive.read_content, config),
        )


def _plan_copies(
    items: Iterable[CloneItem], sources: dict[str, StoredConfig], tenant: str, report: _Report
) -> list[NewConfig]:
    """Return the copies to publish, and add the items that cannot be copied to the report."""
    copies: dict[ConfigKey, NewConfig] = {}
    missing = []
    for item in items:
        source = sources.get(str(item.cfg_id))
        if source is None:
            missing.append((str(item.cfg_id), "no configuration that you can read has this ID"))
            continue
        _, group, data_id = source.key.config
        key = config_parameters.parse_config_key(item.data_id or data_id, item.group or group, tenant)
        if key in copies:
            report.failed.append(
                (key, f"{source.key.config} was not cloned because another copy has this name")
            )
        else:
            details = get_details(source.record)
            copies[key] = NewConfig(key, details, source.record.size, partial(getattr, source, "content"))
    report.unrecognized = missing
    return list(copies.values())


def _check_policy(text: str) -> str:
    policy = (text or POLICIES[0]).strip().upper()
    if policy not in POLICIES:
        raise bad_value("policy", text, "one of " + ", ".join(POLICIES))
    return policy


def _describe_key(key: ConfigKey) -> dict[str, str]:
    return {"dataId": key.data_id, "group": key.group}


def _make_result(code: int, message: str, data: dict[str, Any]) -> dict[str, Any]:
    return {"code": code, "message": message, "data": data}
