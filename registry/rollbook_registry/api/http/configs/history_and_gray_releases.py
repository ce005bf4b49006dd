"""Routes for configuration history, diffs, rollbacks, and gray releases.

Versions in the history are addressed by number. Versions that are currently being served are addressed by
name: ``formal`` for the regular version, and ``beta`` or ``tag_NAME`` for a gray release.
"""

import dataclasses
from typing import Final

from aiohttp import web

from rollbook.errors import Problem, bad_value, missing_value
from rollbook.model.config_responses import ConfigHistory, ConfigInfo, GrayVersion, GrayVersions
from rollbook.model.configs import (
    BETA,
    ENCRYPTED_DATA_KEY_HEADER,
    GRAY_NAME_REGEX,
    STAGED_HEADER,
    TAG_PREFIX,
    ConfigKey,
    check_gray_clients,
    check_gray_ips,
)
from rollbook.model.identifiers import check_config_group, check_data_id, check_namespace
from rollbook_common.configs.formats import select_format
from rollbook_registry.api.declarations import schemas
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.parameters import split_names
from rollbook_registry.api.declarations.route_types import (
    TEXT,
    ParameterValues,
    ResponseSpec,
    RouteAccess,
    RouteParameter,
    route,
)
from rollbook_registry.api.http.configs.parameters_and_etags import (
    BASE_VERSION,
    DATA_ID,
    KEY_PARAMETERS,
    NOTE,
    REPLACES,
    REVEAL,
    TEXT_BODY,
    TEXT_RESPONSE,
    authorize_author,
    build_config_key,
    describe_written,
    make_config_info,
    make_config_reply,
    make_write_condition,
    read_config_text,
)
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.auth.audit import audit_as
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import FORMAL, GrayRule, HistoryKey, VersionKey, check_gray_name
from rollbook_registry.configs.core.write_preconditions import require_md5
from rollbook_registry.configs.core.write_request import ConfigDetails
from rollbook_registry.configs.history_reader import HistoryReader
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue, run_in_worker
lazy from rollbook_common.configs.text_diff import make_config_diff

_NUMBER_PATTERN: Final = "[1-9][0-9]{0,14}"
_NUMBER_SCHEMA: Final = {"type": "string", "pattern": f"^{_NUMBER_PATTERN}$"}

_SIDE_SCHEMA: Final = {"type": "string", "pattern": f"^({_NUMBER_PATTERN}|{FORMAL}|{GRAY_NAME_REGEX})?$"}


def _parse_version_number(text: str, field: str = "version") -> int:
    if text.isascii() and text.isdigit() and 0 < len(text.lstrip("0")) <= 15:  # noqa: PLR2004  # maximum digits in a stored version number
        return int(text)
    raise bad_value(field, text, "a version number from the configuration's history")


def _parse_gray_name(text: str) -> str:
    if check_gray_name(text) == FORMAL:
        raise bad_value("gray", text, f"{BETA} or {TAG_PREFIX}NAME")
    return text


VERSION_IN_PATH: Final = RouteParameter(
    name="version",
    description="The version number.",
    schema=_NUMBER_SCHEMA,
    parse_value=_parse_version_number,
    default=0,
    location="path",
    example="1",
)
VERSION: Final = RouteParameter(
    name="version",
    description="The version to roll back to. Defaults to the previous version.",
    schema=_NUMBER_SCHEMA,
    parse_value=_parse_version_number,
    default=0,
    example="1",
)
GRAY_IN_PATH: Final = RouteParameter(
    name="gray",
    description=f"The name of the gray release: `{BETA}` selects clients by IP address, and "
    f"`{TAG_PREFIX}NAME` selects them by tag.",
    schema={"type": "string", "pattern": f"^({GRAY_NAME_REGEX})$"},
    parse_value=_parse_gray_name,
    default="",
    location="path",
    example=BETA,
)
VERSION_NAME_IN_PATH: Final = dataclasses.replace(
    GRAY_IN_PATH,
    description=f"{GRAY_IN_PATH.description} Use `{FORMAL}` for the regular version.",
    schema={"type": "string", "pattern": f"^({FORMAL}|{GRAY_NAME_REGEX})$"},
    parse_value=check_gray_name,
)
IPS: Final[RouteParameter[tuple[str, ...]]] = RouteParameter(
    name="ips",
    description=f"Comma-separated client IP addresses. `{BETA}` requires `ips` or `clients`, and tag-based "
    "releases allow neither.",
    schema={"type": "string"},
    parse_value=lambda text: check_gray_ips(split_names(text)),
    default=(),
    example="10.0.0.7,10.0.0.8",
)
CLIENTS: Final[RouteParameter[tuple[str, ...]]] = RouteParameter(
    name="clients",
    description="Comma-separated client IDs, as shown in the list of the configuration's clients.",
    schema={"type": "string"},
    parse_value=lambda text: check_gray_clients(split_names(text)),
    default=(),
    example="pod:0b9f4c1e-6a57-4d0c-9d1b-2f6e8a3c7b15",
)
FROM: Final = RouteParameter(
    name="from",
    description="The old side of the diff, as a version number or the name of a gray release. Defaults to "
    "the version before `to`, or to the current regular version if `to` is a gray release.",
    schema=_SIDE_SCHEMA,
    parse_value=str,
    default="",
    example="1",
)
TO: Final = RouteParameter(
    name="to",
    description="The new side of the diff, as a version number or the name of a gray release. Defaults to "
    "the current regular version.",
    schema=_SIDE_SCHEMA,
    parse_value=str,
    default="",
    example="2",
)
FROM_NAMESPACE: Final[RouteParameter[str | None]] = RouteParameter(
    name="from_namespace",
    description="The namespace of the old side of the diff. When you compare two different configurations, "
    "`from` defaults to the current version.",
    schema=schemas.NAMESPACE,
    parse_value=lambda text: check_namespace(text, "from_namespace"),
    default=None,
    example="test",
)

FROM_GROUP: Final[RouteParameter[str | None]] = RouteParameter(
    name="from_group",
    description="The group of the old side of the diff.",
    schema=schemas.CONFIG_GROUP,
    parse_value=lambda text: check_config_group(text, "from_group"),
    default=None,
    example="OTHER_GROUP",
)
FROM_DATA_ID: Final[RouteParameter[str | None]] = RouteParameter(
    name="from_data_id",
    description="The data ID of the old side of the diff.",
    schema=DATA_ID.schema,
    parse_value=lambda text: check_data_id(text, "from_data_id"),
    default=None,
    example="other.yaml",
)
REPLACED_MD5: Final[RouteParameter[str | None]] = RouteParameter(
    name="md5",
    description="The expected MD5 hash of the regular version, or an empty string if there must be no "
    "regular version. A mismatch returns 412.",
    schema={"type": "string"},
    parse_value=str,
    default=None,
)


class ConfigVersionsApi:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center
        self._history = HistoryReader(center.catalog)
        self._diffs = RequestQueue("diffs")

    async def _authorize_reader(self, request: ApiRequest, *keys: ConfigKey) -> ClientIdentity:
        self._center.check_enabled()
        identity = await request.authenticate()
        for key in keys:
            await self._center.authorize_reader(identity, key)
        return identity

    # --- history ---------------------------------------------------------------------------------------

    @route(
        "GET",
        "/configs/{dataId}/history",
        ResponseSpec(200, "The versions, including deletions.", type=ConfigHistory),
        operation_id="config_history",
        parameters=KEY_PARAMETERS,
        access=RouteAccess.READ_CONFIGS,
        extra_error_codes=("not_found",),
    )
    async def get_history(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List a configuration's versions without their content.

        The history remains available after the configuration is deleted.
        """
        key = build_config_key(values)
        viewer = await self._authorize_reader(request, key)
        current = self._center.catalog.find_record(VersionKey(key))
        if current is None:
            raise Problem(
                "not_found", f"configuration {key} does not exist and has no history", field="dataId"
            )
        records = [current, *self._center.catalog.history(VersionKey(key))]
        versions = [make_config_info(key, self._center.present_record(r, viewer)) for r in records]
        return make_json_response(ConfigHistory(versions=versions))

    @route(
        "GET",
        "/configs/{dataId}/history/{version}",
        TEXT_RESPONSE,
        operation_id="config_version",
        parameters=(*KEY_PARAMETERS, VERSION_IN_PATH),
        access=RouteAccess.READ_CONFIGS,
        extra_error_codes=("not_found",),
    )
    async def get_version(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Get the content of a specific version."""
        key = build_config_key(values)
        await self._authorize_reader(request, key)
        config = await self._restore_version(key, values[VERSION_IN_PATH])
        return make_config_reply(config, "").make_aiohttp_response()

    @route(
        "GET",
        "/configs/{dataId}/diff",
        ResponseSpec(
            200, "A unified diff, which is empty if the content is identical.", type=str, content_type=TEXT
        ),
        operation_id="config_diff",
        parameters=(*KEY_PARAMETERS, FROM, TO, FROM_NAMESPACE, FROM_GROUP, FROM_DATA_ID, REVEAL),
        access=RouteAccess.READ_CONFIGS,
        extra_error_codes=("not_found",),
    )
    async def get_diff(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Compare two versions of a configuration, or two configurations."""
        key = build_config_key(values)
        other = ConfigKey(
            values[FROM_NAMESPACE] or key.namespace,
            values[FROM_GROUP] or key.group,
            values[FROM_DATA_ID] or key.data_id,
        )
        await self._authorize_reader(request, key, other)
        async with self._diffs.take_turn():
            old, new = await self.find_sides(other, values[FROM], key, values[TO])
            difference = await run_in_worker(
                make_config_diff,
                old.content,
                new.content,
                old_name=_name_side(old),
                new_name=_name_side(new),
                types=(
                    select_format(other.data_id, old.record.type),
                    select_format(key.data_id, new.record.type),
                ),
                reveal=bool(values[REVEAL]),
            )
        return web.Response(body=difference, content_type=TEXT, charset="utf-8")

    @route(
        "POST",
        "/configs/{dataId}/rollback",
        ResponseSpec(200, "The earlier content was published as a new version.", type=ConfigInfo),
        operation_id="roll_back_config",
        parameters=(*KEY_PARAMETERS, VERSION, NOTE),
        access=RouteAccess.WRITE_CONFIGS,
        extra_error_codes=("not_found",),
    )
    async def roll_back(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Roll back a configuration.

        This publishes the content and attributes of an earlier version as a new version. It can also restore
        a deleted configuration.
        """
        key = build_config_key(values)
        author = await authorize_author(self._center, request, key, values[NOTE])
        number = values[VERSION]
        if not number:
            current = self._center.catalog.find_record(VersionKey(key))
            number = self._find_previous_number(key, current.version if current is not None else 0)
        config = await self._center.writer.roll_back(
            key, number, author=author, condition=make_write_condition(request, author)
        )
        info = describe_written(config, author._replace(restored_version=number))
        return make_json_response(info, headers={"ETag": f'"{info.md5}"'} if info.md5 else None)

    async def find_sides(
        self, old_key: ConfigKey, old_name: str, key: ConfigKey, name: str
    ) -> tuple[StoredConfig, StoredConfig]:
        """Return the old and new sides of a diff. The caller must have authorized reading both."""
        new = await self.find_side(key, name or FORMAL, "to")
        if old_name or old_key != key or new.key.gray != FORMAL:
            return await self.find_side(old_key, old_name or FORMAL, "from"), new
        return await self._restore_version(key, self._find_previous_number(key, new.record.version)), new

    async def find_side(self, key: ConfigKey, text: str, field: str) -> StoredConfig:
        """Look up a version by its number, by the name of a gray release, or as ``formal``."""
        if text.isdigit():
            return await self._restore_version(key, _parse_version_number(text, field))
        config = self._center.catalog.find_version(VersionKey(key, check_gray_name(text, field)))
        if config is None:
            raise Problem("not_found", f"configuration {key} has no version {text}", field=field)
        return config

    def _find_previous_number(self, key: ConfigKey, number: int) -> int:
        for record in self._center.catalog.history(VersionKey(key)):
            if record.version < number and not record.is_deleted:
                return record.version
        raise Problem("not_found", f"configuration {key} has no earlier version", field="version")

    async def _restore_version(self, key: ConfigKey, number: int) -> StoredConfig:
        config = await self._history.restore_version(HistoryKey(key, FORMAL, number))
        if config is None:
            raise Problem(
                "not_found",
                f"configuration {key} has no stored content for version {number}",
                field="version",
            )
        return config

    # --- gray releases ---------------------------------------------------------------------------------

    @route(
        "GET",
        "/configs/{dataId}/gray",
        ResponseSpec(200, "The gray releases.", type=GrayVersions),
        operation_id="gray_configs",
        parameters=KEY_PARAMETERS,
        access=RouteAccess.READ_CONFIGS,
    )
    async def list_gray_versions(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List a configuration's gray releases."""
        key = build_config_key(values)
        viewer = await self._authorize_reader(request, key)
        gray = [
            _describe_gray_version(
                config, make_config_info(key, self._center.present_record(config.record, viewer))
            )
            for config in self._center.catalog.gray_versions(key)
        ]
        return make_json_response(GrayVersions(gray=gray))

    @route(
        "GET",
        "/configs/{dataId}/gray/{gray}",
        TEXT_RESPONSE,
        operation_id="gray_config",
        parameters=(*KEY_PARAMETERS, VERSION_NAME_IN_PATH),
        access=RouteAccess.READ_CONFIGS,
        extra_error_codes=("not_found",),
    )
    async def get_gray_version(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Get the content of a gray release or of the regular version.

        The named version is returned regardless of which version the caller would normally receive.
        """
        key = build_config_key(values)
        await self._authorize_reader(request, key)
        config = await self.find_side(key, values[VERSION_NAME_IN_PATH], "gray")
        return make_config_reply(config, "").make_aiohttp_response()

    @route(
        "PUT",
        "/configs/{dataId}/gray/{gray}",
        ResponseSpec(200, "The gray release was published.", type=GrayVersion),
        operation_id="publish_gray_config",
        parameters=(*KEY_PARAMETERS, GRAY_IN_PATH, IPS, CLIENTS, NOTE, BASE_VERSION, REPLACES),
        body=TEXT_BODY,
        access=RouteAccess.WRITE_CONFIGS,
        extra_error_codes=("not_found",),
        allows_dry_run=True,
    )
    async def put_gray_version(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Start or update a gray release.

        Only the selected clients receive its content. All other clients continue to receive the regular
        version.
        """
        key, gray = build_config_key(values), values[GRAY_IN_PATH]
        author = await authorize_author(self._center, request, key, values[NOTE])
        before = self._center.catalog.find_record(VersionKey(key, gray))
        config = await self._center.writer.publish(
            key,
            await read_config_text(request),
            author=author._replace(base_version=values[BASE_VERSION], replaces=values[REPLACES]),
            condition=make_write_condition(request, author),
            details=ConfigDetails(encrypted_data_key=request.headers.get(ENCRYPTED_DATA_KEY_HEADER)),
            gray=gray,
            rule=_make_rule(gray, values[IPS], values[CLIENTS], is_staged=STAGED_HEADER in request.headers),
        )
        if before is not None and before.md5 == config.record.md5 and before.rule != config.record.rule:
            audit_as("config.retarget")
        return make_json_response(
            _describe_gray_version(config, describe_written(config, author, ConfigDetails()))
        )

    @route(
        "PATCH",
        "/configs/{dataId}/gray/{gray}",
        ResponseSpec(200, "The gray release was updated.", type=GrayVersion),
        operation_id="change_gray_config",
        parameters=(*KEY_PARAMETERS, GRAY_IN_PATH, IPS, CLIENTS),
        access=RouteAccess.WRITE_CONFIGS,
        extra_error_codes=("not_found",),
    )
    async def change_gray_rule(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Change which clients receive a gray release, without changing its content."""
        key, gray = build_config_key(values), values[GRAY_IN_PATH]
        author = await authorize_author(self._center, request, key)
        rule = _make_rule(gray, values[IPS], values[CLIENTS])
        config = await self._center.writer.change_rule(key, gray, rule, author=author)
        return make_json_response(_describe_gray_version(config, describe_written(config, author)))

    @route(
        "DELETE",
        "/configs/{dataId}/gray/{gray}",
        ResponseSpec(204, "The gray release was stopped."),
        operation_id="delete_gray_config",
        parameters=(*KEY_PARAMETERS, GRAY_IN_PATH),
        access=RouteAccess.WRITE_CONFIGS,
        extra_error_codes=("not_found",),
        allows_dry_run=True,
    )
    async def delete_gray_version(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Stop a gray release.

        Its clients return to the regular version.
        """
        key, gray = build_config_key(values), values[GRAY_IN_PATH]
        author = await authorize_author(self._center, request, key)
        condition = make_write_condition(request, author)
        if not await self._center.writer.delete(key, author=author, condition=condition, gray=gray):
            raise Problem("not_found", f"configuration {key} has no gray release {gray}", field="gray")
        return web.Response(status=204)

    @route(
        "POST",
        "/configs/{dataId}/gray/{gray}/promote",
        ResponseSpec(200, "The gray release is now the regular version.", type=ConfigInfo),
        operation_id="promote_gray_config",
        parameters=(*KEY_PARAMETERS, GRAY_IN_PATH, REPLACED_MD5, NOTE, BASE_VERSION),
        access=RouteAccess.WRITE_CONFIGS,
        extra_error_codes=("not_found",),
    )
    async def promote_gray_version(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Promote a gray release.

        This atomically makes its content the regular version and ends the release. `If-Match` is a
        precondition on the gray release, and `md5` is a precondition on the regular version that it replaces.
        Without `md5`, the release must be based on the current regular version.
        """
        key = build_config_key(values)
        author = await authorize_author(self._center, request, key, values[NOTE])
        replaced = values[REPLACED_MD5]
        config = await self._center.writer.promote(
            key,
            values[GRAY_IN_PATH],
            author=author._replace(base_version=values[BASE_VERSION]),
            condition=make_write_condition(request, author),
            formal_condition=None
            if replaced is None
            else require_md5(replaced, is_write_only=author.is_write_only),
        )
        return make_json_response(describe_written(config, author))


def _make_rule(
    gray: str, ips: tuple[str, ...], clients: tuple[str, ...], *, is_staged: bool = False
) -> GrayRule:
    if gray != BETA:
        if given := ips or clients:
            field = "ips" if ips else "clients"
            raise bad_value(field, ",".join(given), f"omitted for {gray}, which selects clients by tag")
        return GrayRule(tag=gray.removeprefix(TAG_PREFIX))
    if not ips and not clients:
        raise missing_value("ips", "a comma-separated list of client IP addresses")
    return GrayRule(ips=ips, clients=clients, is_staged=is_staged)


def _describe_gray_version(config: StoredConfig, version: ConfigInfo) -> GrayVersion:
    rule = config.record.rule or GrayRule()
    return GrayVersion(
        gray=config.key.gray,
        ips=list(rule.ips),
        tag=rule.tag,
        version=version,
        clients=list(rule.clients),
    )


def _name_side(config: StoredConfig) -> str:
    gray = "" if config.key.gray == FORMAL else f"{config.key.gray} "
    return f"{config.key.config}\t{gray}version {config.record.version}"
