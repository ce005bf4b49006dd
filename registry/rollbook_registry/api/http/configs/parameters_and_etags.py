"""Parameters, authorization, preconditions, and responses that the configuration routes share."""

import re
from collections.abc import Callable
from typing import Any, Final

import msgspec

from rollbook.errors import Problem, bad_value
from rollbook.model.config_details import MAX_DETAIL_LENGTHS, MAX_TAGS
from rollbook.model.config_responses import ConfigInfo
from rollbook.model.configs import (
    BRIDGE_SOURCE_PREFIX,
    CONFIG_TYPES,
    ENCRYPTED_DATA_KEY_HEADER,
    GRAY_HEADER,
    GRAY_NAME_REGEX,
    IF_VERSION_HEADER,
    MAX_TAG_LENGTH,
    SOURCE_HEADER,
    STAGED_FIX,
    STAGED_HEADER,
    TAG_REGEX,
    TYPE_HEADER,
    VERSION_HEADER,
    ConfigKey,
    check_config_tag,
    get_content_type,
)
from rollbook.model.identifiers import (
    DATA_ID_REGEX,
    DEFAULT_GROUP,
    MAX_DATA_ID_LENGTH,
    check_config_group,
    check_data_id,
)
from rollbook.model.limits import CONTENT_LIMIT, MAX_CONFIG_BYTES
from rollbook.model.records import KUBERNETES_NAMESPACE_HEADER
from rollbook_registry.api.declarations import parameters, schemas
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.parameters import split_names
from rollbook_registry.api.declarations.route_types import (
    TEXT,
    HttpReply,
    ParameterValues,
    RequestBody,
    ResponseSpec,
    RouteParameter,
)
from rollbook_registry.auth.audit import present_record
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.config_access import WRITE
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import FORMAL, ConfigRecord
from rollbook_registry.configs.core.write_preconditions import make_blind_conflict
from rollbook_registry.configs.core.write_request import Author, ConfigDetails
from rollbook_registry.configs.core.write_validation import MAX_NOTE_LENGTH, check_note


def make_config_info(key: ConfigKey, record: ConfigRecord) -> ConfigInfo:
    namespace, group, data_id = key
    return ConfigInfo(
        namespace=namespace,
        group=group,
        data_id=data_id,
        version=record.version,
        md5=record.md5,
        size=record.size,
        type=record.type,
        description=record.description,
        tags=record.tags,
        app=record.app,
        use=record.use,
        effect=record.effect,
        schema=record.schema,
        source=record.source,
        created_at=record.created_at,
        created_by=record.created_by,
        changed_at=record.changed_at,
        changed_by=record.changed_by,
        changed_ip=record.changed_ip,
        note=record.note,
        restored_version=record.restored_version,
        proposed_by=record.proposed_by,
        is_fix=record.is_fix,
        rollout=record.rollout,
    )


def describe_written(config: StoredConfig, author: Author, sent: ConfigDetails | None = None) -> ConfigInfo:
    """Describe a version to the client that wrote it.

    A write-only client is told only the version number and what it sent itself.

    Args:
        config: The version that the write produced or left unchanged.
        author: The client.
        sent: The attributes that the client sent with the content, or ``None`` if the content came from the
            registry, as in a rollback.
    """
    record = present_record(config.record, with_author=author.sees_authors)
    if author.is_write_only:
        known: dict[str, Any] = {"type": "", "annotation": author.annotate(record.version)}
        if sent is not None:
            known |= {
                name: value for name, value in msgspec.structs.asdict(sent).items() if value is not None
            }
            known |= {"md5": record.md5, "size": record.size}
        record = ConfigRecord(version=record.version, changed_by=author.name, changed_ip=author.ip, **known)
    return make_config_info(config.key.config, record)


TEXT_HEADERS: Final = {
    "ETag": "The MD5 hash of the content, in quotes.",
    TYPE_HEADER: f"The configuration's type, which is one of {', '.join(CONFIG_TYPES)}.",
    VERSION_HEADER: "The version number, which increases with each change.",
}
TEXT_BODY: Final = RequestBody(
    type=str,
    description=f"The content, encoded as UTF-8 and no larger than {MAX_CONFIG_BYTES} bytes.",
    content_type=TEXT,
    example="greeting: hello\n",
    additional_schema={"pattern": r"\S"},
)
TEXT_RESPONSE: Final = ResponseSpec(
    200, "The configuration's content.", type=str, content_type=TEXT, headers=TEXT_HEADERS
)

# --- parameters ------------------------------------------------------------------------------------------

DATA_ID: Final = RouteParameter(
    name="dataId",
    description="The data ID, which is the name of the configuration.",
    schema={
        "type": "string",
        "pattern": f"^{DATA_ID_REGEX}$",
        "maxLength": MAX_DATA_ID_LENGTH,
        "not": {"enum": [".", ".."]},
    },
    parse_value=check_data_id,
    default="",
    location="path",
    example="app.yaml",
)
GROUP: Final = RouteParameter(
    name="group",
    description="The group that the configuration belongs to.",
    schema={**schemas.CONFIG_GROUP, "default": DEFAULT_GROUP},
    parse_value=check_config_group,
    default=DEFAULT_GROUP,
    example=DEFAULT_GROUP,
)
TAG: Final = RouteParameter(
    name="tag",
    description="The client's tag. If a gray release exists for this tag, its content is returned.",
    schema={"type": "string", "pattern": f"^{TAG_REGEX}$", "maxLength": MAX_TAG_LENGTH},
    parse_value=check_config_tag,
    default="",
    example="blue",
)
WAIT: Final = RouteParameter(
    name="wait",
    description="How long to wait for content that differs from the client's copy, such as `500ms` or "
    f"`30s`. The maximum is {parameters.MAX_LONG_POLL:g} seconds. Identify the client's copy with `md5` or "
    "`If-None-Match`.",
    schema=parameters.WAIT.schema,
    parse_value=parameters.WAIT.parse_value,
    default=0.0,
    example="1ms",
)
MD5: Final[RouteParameter[str | None]] = RouteParameter(
    name="md5",
    description="The MD5 hash of the client's copy, as an alternative to `If-None-Match`. An empty value "
    "means that the client has no copy.",
    schema={"type": "string"},
    parse_value=str.lower,
    default=None,
    example="",
)
REVEAL: Final = parameters.make_boolean_parameter(
    "reveal", "Show secrets in the diff. A diff with masked secrets cannot be applied as a patch."
)
NOTE: Final = RouteParameter(
    name="note",
    description="A one-line description of the change, which is shown in the history. It is discarded if "
    "the request changes nothing.",
    schema={"type": "string", "maxLength": MAX_NOTE_LENGTH, "pattern": r"^[^\x00-\x1f\x7f-\x9f]*$"},
    parse_value=check_note,
    default="",
    example="Raise the timeout",
)
BASE_VERSION: Final[RouteParameter[int | None]] = RouteParameter(
    name="base_version",
    description="The latest regular version whose changes you have merged into the content or chosen to "
    "discard, or 0 if there is no regular version. By default, a gray release or proposal stays based on the "
    "version that was current when it was created. Publishing it to all clients fails with 409 if the "
    "regular content has changed since its base.",
    schema={"type": "integer", "minimum": 0, "maximum": 10**15},
    parse_value=parameters.make_integer_parameter(
        "base_version", 0, minimum=0, maximum=10**15, description=""
    ).parse_value,
    default=None,
)
_RELEASE_VERSION: Final = rf"({GRAY_NAME_REGEX})@([0-9]{{1,15}})"


def _parse_release_version(text: str) -> tuple[str, int]:
    if match := re.fullmatch(_RELEASE_VERSION, text):
        return match[1], int(match[2])
    raise bad_value("replaces", text, "the name and version of a gray release, such as tag_blue@1")


REPLACES: Final[RouteParameter[tuple[str, int] | None]] = RouteParameter(
    name="replaces",
    description="A gray release to stop atomically, as `NAME@VERSION`. Any other version returns 412.",
    schema={"type": "string", "pattern": f"^{_RELEASE_VERSION}$"},
    parse_value=_parse_release_version,
    default=None,
)


def _make_detail_parameter(name: str, description: str, **schema: Any) -> RouteParameter[str | None]:
    return RouteParameter(
        name=name,
        description=f"{description} If omitted, the current value is kept.",
        schema={"type": "string", **schema},
        parse_value=str,
        default=None,
    )


TYPE: Final = _make_detail_parameter(
    "type",
    "The configuration's type. For a new configuration, the default is inferred from the file extension in "
    "the data ID.",
    enum=CONFIG_TYPES,
)
DESCRIPTION: Final = _make_detail_parameter(
    "description", "A human-readable description.", maxLength=MAX_DETAIL_LENGTHS["description"]
)
TAGS: Final = _make_detail_parameter("tags", f"Up to {MAX_TAGS} comma-separated tags to search by.")
APP: Final = _make_detail_parameter(
    "app", "The application that the configuration belongs to.", maxLength=MAX_DETAIL_LENGTHS["app"]
)

DETAIL_PARAMETERS: Final[tuple[RouteParameter[Any], ...]] = (TYPE, DESCRIPTION, TAGS, APP)

KEY_PARAMETERS: Final[tuple[RouteParameter[Any], ...]] = (DATA_ID, parameters.NAMESPACE, GROUP)


def build_config_key(values: ParameterValues) -> ConfigKey:
    return ConfigKey(values[parameters.NAMESPACE], values[GROUP], values[DATA_ID])


def build_details(values: ParameterValues, encrypted_data_key: str | None = None) -> ConfigDetails:
    tags = values[TAGS]
    return ConfigDetails(
        type=values[TYPE],
        description=values[DESCRIPTION],
        tags=None if tags is None else split_names(tags),
        app=values[APP],
        encrypted_data_key=encrypted_data_key,
    )


def parse_etag(value: str) -> str:
    """Extract the MD5 hash from an ETag, ignoring the ``W/`` prefix that compressing proxies add."""
    return value.strip().removeprefix("W/").strip('"').lower()


def make_write_condition(request: ApiRequest, author: Author) -> Callable[[StoredConfig | None], None]:
    """Return a function that enforces the preconditions in the request's headers."""
    version = request.headers.get(IF_VERSION_HEADER)
    match, none_match = request.headers.get("If-Match"), request.headers.get("If-None-Match")
    if none_match is not None and none_match.strip() != "*":
        raise bad_value(
            "If-None-Match", none_match, "*, which creates the configuration only if it does not exist"
        )
    expected = None if match is None else {parse_etag(etag) for etag in match.split(",")}

    def check(current: StoredConfig | None) -> None:
        found = current.record.md5 if current is not None else ""
        if version is not None and (current is None or version != str(current.record.version)):
            raise Problem(
                "precondition_failed",
                "the configuration has changed since it was read",
                field=IF_VERSION_HEADER,
                accepted="the number of the current version",
            )
        if none_match is not None and found:
            raise Problem("precondition_failed", "the configuration already exists", field="If-None-Match")
        if expected is None or (found and not expected.isdisjoint({found, "*"})):
            return
        if found and author.is_write_only:
            raise make_blind_conflict("If-Match")
        raise Problem(
            "precondition_failed",
            f"the configuration has changed since it was read: its MD5 hash is now {found}"
            if found
            else "the configuration does not exist",
            field="If-Match",
            accepted=f'"{found}"' if found else "omitted, to create the configuration",
        )

    return check


def make_config_reply(config: StoredConfig, known_md5: str) -> HttpReply:
    record = config.record
    headers = [(TYPE_HEADER, record.type), (VERSION_HEADER, str(record.version))]
    if config.key.gray != FORMAL:
        headers.append((GRAY_HEADER, config.key.gray))
    if record.encrypted_data_key:
        headers.append((ENCRYPTED_DATA_KEY_HEADER, record.encrypted_data_key))
    etag = f'"{record.md5}"'
    if known_md5 == record.md5:
        return HttpReply(304, etag=etag, headers=tuple(headers))
    return HttpReply(200, config.content, etag, get_content_type(record.type), tuple(headers))


async def authorize_config_request(
    center: ConfigCenter, request: ApiRequest, key: ConfigKey, access: str
) -> ClientIdentity:
    center.check_enabled()
    identity = await request.authenticate()
    await center.authorize(identity, key, access)
    return identity


async def authorize_author(
    center: ConfigCenter, request: ApiRequest, key: ConfigKey, note: str = "", *, access: str = WRITE
) -> Author:
    """Check that the client has ``access`` to the configuration, and return the author to record."""
    identity = await authorize_config_request(center, request, key, access)
    kubernetes_namespace = request.headers.get(KUBERNETES_NAMESPACE_HEADER)
    if kubernetes_namespace is not None:
        # A ConfigMap is subject to the same namespace rules as other resources in its Kubernetes namespace.
        request.context.settings.namespace_rules.check_publication(kubernetes_namespace, key)
    source = request.headers.get(SOURCE_HEADER, "")
    if source.startswith(BRIDGE_SOURCE_PREFIX):
        permissions.check_can_bridge(identity, "import configurations as read-only copies")
    elif source:
        permissions.check_is_operator(identity, f"send {SOURCE_HEADER}")
    await request.check_namespace_known(key.namespace, identity)
    author = Author.from_identity(identity, request.client_ip, source)
    return author._replace(
        is_write_only=not center.access.can_read(identity, key),
        note=note,
        is_fix=request.headers.get(STAGED_HEADER) == STAGED_FIX,
        sees_authors=center.can_see_authors(identity),
    )


async def read_config_text(request: ApiRequest) -> bytes:
    content_type = request.headers.get("Content-Type", "").partition(";")[0].strip().lower()
    if content_type.startswith("multipart/"):
        raise bad_value(
            "Content-Type",
            content_type,
            "a non-multipart type; send the content as the raw request body, for example with curl -T",
        )
    return await request.read_limited(MAX_CONFIG_BYTES, CONTENT_LIMIT)
