"""Routes for listing, reading, publishing, and deleting configurations.

A configuration's content is sent as the raw HTTP body, and its MD5 hash serves as the ETag. Clients can
therefore use standard conditional requests for caching and for safe updates. The sidecar serves reads at the
same URLs.
"""

import asyncio
import bisect
from collections.abc import Awaitable, Callable
from typing import Annotated, Final

import msgspec
from aiohttp import web

from rollbook.errors import Problem, bad_size, bad_value
from rollbook.model.config_details import (
    ENCRYPTED_DATA_KEY_REGEX,
    MAX_DETAIL_LENGTHS,
    MAX_ENCRYPTED_DATA_KEY,
    MAX_SEARCH_TAG_LENGTH,
    MAX_TAGS,
)
from rollbook.model.config_responses import ConfigInfo, ConfigPage
from rollbook.model.configs import CONFIG_TYPES, ENCRYPTED_DATA_KEY_HEADER, ConfigKey, make_config_key
from rollbook.model.identifiers import (
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    MAX_DATA_ID_LENGTH,
    MAX_NAMESPACE_LENGTH,
    unmap_ipv4,
)
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook.patterns import WILDCARD, check_name_pattern
from rollbook_common.net.http_fast_path import FastPathRequest
from rollbook_common.program.pacing import run_paced
from rollbook_registry.api.declarations import parameters, schemas
from rollbook_registry.api.declarations.api_request import ApiRequest, decode_json_body
from rollbook_registry.api.declarations.parameters import make_text_parameter, split_names
from rollbook_registry.api.declarations.route_types import (
    HttpReply,
    ImmediateHandler,
    ParameterValues,
    RequestBody,
    ResponseSpec,
    RouteAccess,
    RouteParameter,
    fast_path_for,
    route,
)
from rollbook_registry.api.http.configs.parameters_and_etags import (
    DATA_ID,
    DETAIL_PARAMETERS,
    KEY_PARAMETERS,
    MD5,
    NOTE,
    REPLACES,
    TAG,
    TEXT_BODY,
    TEXT_HEADERS,
    TEXT_RESPONSE,
    WAIT,
    authorize_author,
    build_config_key,
    build_details,
    describe_written,
    make_config_info,
    make_config_reply,
    make_write_condition,
    parse_etag,
    read_config_text,
)
from rollbook_registry.api.json_size import MAX_UNCHECKED_BYTES, check_json_size
from rollbook_registry.api.serving.json_stream import encode_in_parts, make_large_response
from rollbook_registry.api.serving.long_polls import LongPolls, has_disconnected
from rollbook_registry.api.serving.middleware import dump_json, make_json_response
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.config_access import READ, WRITE
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.gray_release_matching import ConfigClient, make_client_id
from rollbook_registry.configs.core.listener import ConfigListener
from rollbook_registry.configs.core.managed_configs import FORCED
from rollbook_registry.configs.core.search import ConfigFilter, make_name_pattern
from rollbook_registry.configs.core.shared_encodings import LARGE_CONTENT_BYTES
from rollbook_registry.configs.core.write_preconditions import require_md5
from rollbook_registry.configs.core.write_request import Author, ConfigDetails, ConfigWrite
from rollbook_registry.configs.core.write_validation import BATCH_LIMIT, MAX_WRITES
from rollbook_registry.configs.gray_and_corrupted_search import check_not_corrupted, search_gray_releases

MAX_WRITES_BYTES: Final = 6 * MAX_CONFIG_BYTES + 256 * 1024
"""The body size limit for a batch. It allows for JSON escaping, which can expand a character to six bytes."""


_TAG_SCHEMA: Final = {"minLength": 1, "maxLength": MAX_SEARCH_TAG_LENGTH, "pattern": "^[^,]*$"}
_KEY_SCHEMA: Final = {"maxLength": MAX_ENCRYPTED_DATA_KEY, "pattern": f"^{ENCRYPTED_DATA_KEY_REGEX}$"}
_LENGTHS: Final = {
    name: msgspec.Meta(extra_json_schema={"maxLength": n}) for name, n in MAX_DETAIL_LENGTHS.items()
}


class ConfigWriteBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A configuration to publish, or to delete if `text` is omitted.

    `md5` is an optional precondition: either the hash of the current content, or an empty string if the
    configuration must not exist. Other omitted fields keep their current values.
    """

    data_id: Annotated[str, msgspec.Meta(extra_json_schema=DATA_ID.schema)]
    namespace: Annotated[str, msgspec.Meta(extra_json_schema=schemas.NAMESPACE)] = DEFAULT_NAMESPACE
    group: Annotated[str, msgspec.Meta(extra_json_schema=schemas.CONFIG_GROUP)] = DEFAULT_GROUP
    text: Annotated[str, msgspec.Meta(extra_json_schema={"pattern": r"\S"})] | None = None
    md5: str | None = None
    type: Annotated[str, msgspec.Meta(extra_json_schema={"enum": CONFIG_TYPES})] | None = None
    description: Annotated[str, _LENGTHS["description"]] | None = None
    tags: (
        Annotated[
            tuple[Annotated[str, msgspec.Meta(extra_json_schema=_TAG_SCHEMA)], ...],
            msgspec.Meta(extra_json_schema={"maxItems": MAX_TAGS}),
        ]
        | None
    ) = None
    app: Annotated[str, _LENGTHS["app"]] | None = None
    use: Annotated[str, _LENGTHS["use"]] | None = None
    effect: Annotated[str, _LENGTHS["effect"]] | None = None
    schema: Annotated[str, _LENGTHS["schema"]] | None = None
    encrypted_data_key: Annotated[str, msgspec.Meta(extra_json_schema=_KEY_SCHEMA)] | None = None

    def __repr__(self) -> str:
        return f"ConfigWriteBody({self.data_id})"  # the content may contain secrets

    def make_write(self, key: ConfigKey, author: Author) -> ConfigWrite:
        return ConfigWrite(
            key,
            None if self.text is None else self.text.encode(),
            ConfigDetails(**{name: getattr(self, name) for name in ConfigDetails.__struct_fields__}),
            None if self.md5 is None else require_md5(self.md5, is_write_only=author.is_write_only),
        )


class ConfigWritesBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A batch of changes. Each configuration can appear only once."""

    configs: Annotated[
        list[ConfigWriteBody], msgspec.Meta(extra_json_schema={"minItems": 1, "maxItems": MAX_WRITES})
    ]


class WrittenConfigs(msgspec.Struct, kw_only=True):
    """The configurations that a batch published. Deleted configurations are not included."""

    configs: list[ConfigInfo]


def _make_pattern_parameter(name: str, description: str, max_name_length: int) -> RouteParameter[str]:
    return RouteParameter(
        name=name,
        description=f"{description} Accepts up to {max_name_length} characters, not counting `*`.",
        schema={"type": "string", "pattern": rf"^\**(?:[^*]\**){{0,{max_name_length}}}$"},
        parse_value=lambda text: check_name_pattern(text, name, max_name_length),
        default="",
    )


SEARCH: Final = _make_pattern_parameter(
    "search",
    "Filters by a substring of the data ID. A value that contains the wildcard `*` must match the entire "
    "data ID instead.",
    MAX_DATA_ID_LENGTH,
)
GROUP_PATTERN: Final = _make_pattern_parameter(
    "group", "Filters by group. `*` matches any sequence of characters.", MAX_NAMESPACE_LENGTH
)
TYPES: Final = make_text_parameter(
    "type", f"Filters by a comma-separated list of types. Valid types are {', '.join(CONFIG_TYPES)}."
)
TAG_FILTER: Final = make_text_parameter(
    "tags", "Returns only configurations that have all of these comma-separated tags."
)
APP_FILTER: Final = make_text_parameter("app", "Filters by application.")
SOURCE_FILTER: Final = make_text_parameter(
    "source", "Filters by a prefix of the source, such as `configmap shop/`."
)
CONTAINED_TEXT: Final = make_text_parameter("text", "Filters by a case-sensitive substring of the content.")
GRAY_FILTER: Final = parameters.make_boolean_parameter(
    "gray",
    "Lists the configurations that have a gray release, including those without a regular version. Each "
    "item describes the matching gray release with the highest precedence. Fails with 503 if a "
    "configuration with a matching name is corrupted, because the list could be incomplete.",
)
AFTER: Final = make_text_parameter("after", "The `next` value from the previous page.")
FORCE: Final = parameters.make_boolean_parameter(
    "force",
    "Deletes the configuration even if it is managed by a ConfigMap or a bridge. If its source still exists, "
    "the configuration is published again. Requires an administrator.",
)
DETACH: Final = parameters.make_boolean_parameter(
    "detach",
    "Replaces a read-only copy that a bridge has imported with an ordinary, writable configuration. Requires "
    "an administrator.",
)
IMPORT: Final = parameters.make_boolean_parameter(
    "import", "Marks the request as an import, which is exempt from `--reject-broken-configs`."
)
CONFIGS_PER_PAGE: Final = parameters.make_integer_parameter(
    "size", 100, minimum=1, maximum=1000, description="The number of configurations per page."
)


def _make_client(ip: str, tag: str, identity: ClientIdentity) -> ConfigClient:
    id_ = make_client_id(identity.application_pod) if identity.pod_uid else ""
    return ConfigClient(unmap_ipv4(ip), tag, id=id_)


class LongPollListener(ConfigListener):
    """Wakes a long poll when the content changes or the client loses its permission to read it."""

    is_poll = True

    __slots__ = ("changed",)

    def __init__(self, client: ConfigClient, identity: ClientIdentity) -> None:
        super().__init__(client, identity=identity, name=identity.name, protocol="http")
        self.changed = asyncio.Event()

    def notify_config(self, key: ConfigKey, config: StoredConfig | None) -> None:
        del key, config
        self.changed.set()

    def notify_forbidden(self, key: ConfigKey) -> None:
        del key
        self.changed.set()


class ConfigsApi:
    def __init__(self, center: ConfigCenter, long_polls: LongPolls) -> None:
        self._center = center
        self._long_polls = long_polls

    @route(
        "GET",
        "/configs",
        ResponseSpec(
            200, "One page of the matching configurations that the caller can read.", type=ConfigPage
        ),
        operation_id="configs",
        parameters=(
            parameters.NAMESPACE_FILTER,
            GROUP_PATTERN,
            SEARCH,
            CONTAINED_TEXT,
            TYPES,
            TAG_FILTER,
            APP_FILTER,
            SOURCE_FILTER,
            GRAY_FILTER,
            AFTER,
            CONFIGS_PER_PAGE,
        ),
        access=RouteAccess.READ_CONFIGS,
    )
    async def list_configs(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List configurations without their content."""
        self._center.check_enabled()
        identity = await request.authenticate()
        wanted = ConfigFilter(
            namespace=values[parameters.NAMESPACE_FILTER],
            group=values[GROUP_PATTERN] or WILDCARD,
            data_id=make_name_pattern(values[SEARCH]),
            types=frozenset(split_names(values[TYPES])),
            tags=frozenset(split_names(values[TAG_FILTER])),
            app=values[APP_FILTER],
            source=values[SOURCE_FILTER],
            text=values[CONTAINED_TEXT].encode(),
        )
        if values[GRAY_FILTER]:
            found = await search_gray_releases(self._center, wanted, identity)
            await check_not_corrupted(self._center, wanted, identity)
        else:
            found = await self._center.search_configs(wanted, identity)
        if not found:
            self._center.access.check_reads_any(identity)
        after, size = tuple(values[AFTER].split("/")), values[CONFIGS_PER_PAGE]
        left = found[bisect.bisect_right(found, after, key=lambda config: config.key.config) :]
        page = left[:size]
        # A page can be large, because each configuration can have a schema of 32,768 characters.
        fields = msgspec.to_builtins(
            ConfigPage(
                total=len(found), next=str(page[-1].key.config) if len(left) > size else "", configs=[]
            )
        )
        configs = (
            make_config_info(config.key.config, self._center.present_record(config.record, identity))
            for config in page
        )
        return await make_large_response(encode_in_parts(fields | {"configs": configs}))

    @route(
        "POST",
        "/configs",
        ResponseSpec(200, "All changes were applied.", type=WrittenConfigs),
        parameters=(NOTE, IMPORT),
        body=RequestBody(
            type=ConfigWritesBody,
            description=f"Up to {MAX_WRITES} configurations to publish or delete.",
            example={"configs": [{"data_id": "a.yaml", "text": "a: 1"}, {"data_id": "b.yaml"}]},
        ),
        access=RouteAccess.WRITE_CONFIGS,
        allows_dry_run=True,
    )
    async def write_configs(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Publish or delete several configurations atomically."""
        self._center.check_enabled()
        identity = await request.authenticate()
        data = await request.read_limited(MAX_WRITES_BYTES, BATCH_LIMIT)
        if len(data) > MAX_UNCHECKED_BYTES:
            # Reject a client without write access before parsing a large batch. Small batches skip this
            # check, so that the error can name the forbidden configuration.
            await self._center.confirm_current()
            self._center.access.check_writes_any(identity)
        try:
            await run_paced(check_json_size(data))
        except Problem:
            # Name the limits that a batch of this size must be exceeding.
            accepted = f"a list of at most {MAX_WRITES} configurations with at most {MAX_TAGS} tags each"
            raise bad_size("configs", "too many values", accepted) from None
        body = decode_json_body(data, ConfigWritesBody)
        if not body.configs:
            raise bad_value("configs", 0, "a list of at least one configuration")
        if len(body.configs) > MAX_WRITES:
            raise bad_value(
                "configs", len(body.configs), f"a list of at most {MAX_WRITES} distinct configurations"
            )
        writes, authors = [], []
        for config in body.configs:
            key = make_config_key(config.data_id, namespace=config.namespace, group=config.group)
            author = await authorize_author(self._center, request, key, values[NOTE])
            writes.append(config.make_write(key, author))
            authors.append(author)
        author = author._replace(
            is_write_only=any(each.is_write_only for each in authors), is_import=bool(values[IMPORT])
        )
        written = await self._center.writer.write_all(writes, author=author)
        published = [
            describe_written(stored, its_author, write.details)
            for stored, its_author, write in zip(written, authors, writes, strict=True)
            if stored is not None
        ]
        return make_json_response(WrittenConfigs(configs=published))

    @route(
        "GET",
        "/configs/{dataId}",
        TEXT_RESPONSE,
        ResponseSpec(304, "The client's copy is up to date.", headers=TEXT_HEADERS),
        operation_id="config",
        parameters=(*KEY_PARAMETERS, TAG, WAIT, MD5),
        access=RouteAccess.READ_CONFIGS,
        extra_error_codes=("not_found", "limit_reached"),
    )
    async def get_config(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Get a configuration's content.

        The content is returned exactly as it was published. A 404 is authoritative: the configuration does
        not exist.

        A 503 means that the registry cannot tell whether its copy is current, so keep your cached content.
        The `Config-Gray` header names the gray release if one was served, and `Encrypted-Data-Key` contains
        the data key if a client encrypted the content.
        """
        key = build_config_key(values)
        self._center.check_enabled()
        identity = await request.authenticate()
        client = _make_client(request.client_ip, values[TAG], identity)
        known = values[MD5]
        if known is None:
            known = parse_etag(request.headers.get("If-None-Match", ""))
        if values[WAIT]:
            await self._center.authorize(identity, key, READ)
            await self._wait_for_content_change(request, key, client, known, values[WAIT], identity)
        config = await self._center.read_config(key, client, identity=identity, known_md5=known)
        if config is None:
            raise Problem("not_found", f"configuration {key} does not exist", field="dataId")
        return make_config_reply(config, known).make_aiohttp_response()

    @fast_path_for(get_config)
    def make_get_handler(self, values: ParameterValues) -> ImmediateHandler:
        center, key, tag = self._center, build_config_key(values), values[TAG]
        find_config, can_access = center.catalog.find_config, center.access.can_access
        waits, known = values[WAIT], values[MD5]

        def handle(request: FastPathRequest, identity: ClientIdentity) -> HttpReply | None:
            if waits or center.needs_confirmation or not center.enabled:
                return None
            if not can_access(identity, key, READ):
                return None
            config = find_config(key, _make_client(request.peer, tag, identity))
            if config is None:
                return None
            reply = make_config_reply(
                config, known if known is not None else parse_etag(request.head.if_none_match)
            )
            return reply if len(reply.body) <= LARGE_CONTENT_BYTES else None

        return handle

    async def _wait_for_content_change(
        self,
        request: ApiRequest,
        key: ConfigKey,
        client: ConfigClient,
        known: str,
        timeout: float,
        identity: ClientIdentity,
    ) -> None:
        """Wait until the content for this client differs from its copy, or until the timeout expires."""
        is_current = await self._center.confirm_current()
        config = self._center.catalog.find_config(key, client)
        # Return early only if this replica is known to be up to date. While the store is unavailable, its
        # content may be older than the client's copy.
        if is_current and (config.record.md5 if config is not None else "") != known:
            return
        listener = LongPollListener(client, identity)
        subscriptions = self._center.subscriptions
        subscriptions.subscribe(listener, key, known)
        try:
            await self._long_polls.wait_for_event(request.http, listener.changed, timeout)
        finally:
            subscriptions.remove_listener(listener, has_disconnected=has_disconnected(request.http))

    async def _publish(
        self,
        key: ConfigKey,
        content: bytes,
        author: Author,
        details: ConfigDetails,
        condition: Callable[[StoredConfig | None], None] | None,
    ) -> HttpReply:
        existed = False

        def check(current: StoredConfig | None) -> None:
            nonlocal existed
            existed = current is not None
            if condition is not None:
                condition(current)

        config = await self._center.writer.publish(
            key, content, author=author, details=details, condition=check
        )
        info = describe_written(config, author, details)
        return HttpReply(200 if existed else 201, dump_json(info), f'"{info.md5}"')

    @route(
        "PUT",
        "/configs/{dataId}",
        ResponseSpec(200, "The configuration was updated or was already identical.", type=ConfigInfo),
        ResponseSpec(201, "The configuration was created.", type=ConfigInfo),
        operation_id="publish_config",
        parameters=(*KEY_PARAMETERS, *DETAIL_PARAMETERS, NOTE, DETACH, IMPORT, REPLACES),
        body=TEXT_BODY,
        access=RouteAccess.WRITE_CONFIGS,
        allows_dry_run=True,
    )
    async def put_config(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Publish a configuration.

        Clients that are watching it are notified immediately. To avoid overwriting a concurrent change, send
        the MD5 hash of the content that you edited in `If-Match`.

        To detect changes to the attributes as well, send the configuration's version number in
        `If-Config-Version`. With `If-None-Match: *`, the configuration is only created, never replaced. A
        configuration that a ConfigMap or a bridge manages is read-only and returns 403.
        """
        key = build_config_key(values)
        author = await authorize_author(self._center, request, key, values[NOTE])
        author = author._replace(is_import=bool(values[IMPORT]), replaces=values[REPLACES])
        if values[DETACH]:
            identity = await request.authenticate()
            permissions.check_can_bridge(identity, "make an imported copy writable")
            author = author._replace(source="", detaches_copy=True)
        condition = make_write_condition(request, author)
        details = build_details(values, request.headers.get(ENCRYPTED_DATA_KEY_HEADER))
        content = await read_config_text(request)
        reply = await self._publish(key, content, author, details, condition)
        return reply.make_aiohttp_response()

    @fast_path_for(put_config)
    def make_put_handler(self, values: ParameterValues) -> ImmediateHandler:
        """Build the fast path handler for plain, unconditional uploads such as those from ``curl -T``."""
        center, key, can_access = self._center, build_config_key(values), self._center.access.can_access
        details, detaches, note = build_details(values), values[DETACH], values[NOTE]

        def handle(request: FastPathRequest, identity: ClientIdentity) -> Awaitable[HttpReply] | None:
            head = request.head
            if head.if_none_match or head.content_type.startswith("multipart/") or not request.body:
                return None
            if center.needs_confirmation or not center.enabled or not can_access(identity, key, WRITE):
                return None
            if detaches or values[REPLACES]:
                return None
            author = Author.from_identity(identity, request.peer)
            author = author._replace(
                note=note,
                is_import=bool(values[IMPORT]),
                is_write_only=not can_access(identity, key, READ),
                sees_authors=center.can_see_authors(identity),
            )
            return self._publish(key, request.body, author, details, None)

        return handle

    @route(
        "DELETE",
        "/configs/{dataId}",
        ResponseSpec(204, "The configuration was deleted."),
        parameters=(*KEY_PARAMETERS, FORCE),
        access=RouteAccess.WRITE_CONFIGS,
        extra_error_codes=("not_found",),
        allows_dry_run=True,
    )
    async def delete_config(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Delete a configuration and its gray releases.

        Its history is retained for 30 days.

        To make the deletion conditional, send `If-Match` or `If-Config-Version`.
        """
        key = build_config_key(values)
        author = await authorize_author(self._center, request, key)
        if values[FORCE] and not author.source:
            identity = await request.authenticate()
            permissions.check_is_administrator(identity, "force-delete a configuration")
            author = author._replace(source=FORCED)
        existed = await self._center.writer.delete(
            key, author=author, condition=make_write_condition(request, author)
        )
        if not existed:
            raise Problem("not_found", f"configuration {key} does not exist", field="dataId")
        return web.Response(status=204)
