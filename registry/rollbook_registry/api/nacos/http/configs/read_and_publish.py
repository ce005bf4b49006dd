"""Handlers for the Nacos endpoints that read, publish, and delete a configuration.

Reads and publishes also have fast-path handlers. They fall back to the regular handlers when a request needs
more work, such as confirming with etcd that this replica is up to date.
"""

import re
from collections.abc import Awaitable, Mapping
from email.utils import formatdate
from typing import Any, Final
from urllib.parse import quote

from rollbook.model.configs import BETA, ENCRYPTED_DATA_KEY_HEADER, TAG_PREFIX, TYPE_HEADER, ConfigKey
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_registry.api.declarations.route_types import HttpReply
from rollbook_registry.api.nacos import config_parameters
from rollbook_registry.api.nacos.http.call_types import PreparedCall
from rollbook_registry.api.nacos.http.parameters import Parameters
from rollbook_registry.api.nacos.http.response_formats import (
    JSON_UTF8,
    TEXT,
    V1_CONFIGS,
    RequestContext,
    V1Codec,
    encode_json,
)
from rollbook_registry.api.serving.auditing import audit_reply
from rollbook_registry.api.serving.middleware import CONTEXT_KEY
from rollbook_registry.auth.audit import AuditedRequest
from rollbook_registry.auth.core.config_access import READ, WRITE
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.gray_release_matching import ConfigClient
from rollbook_registry.configs.core.records import FORMAL, ConfigRecord, VersionKey
from rollbook_registry.configs.core.shared_encodings import LARGE_CONTENT_BYTES
from rollbook_registry.configs.core.write_request import NO_DETAILS, Author, ConfigDetails

MAX_PUBLISH_BYTES: Final = 3 * MAX_CONFIG_BYTES + 256 * 1024
"""Size limit for a publish form. Percent-encoding can triple the size of the content."""

NOT_CACHED: Final = (
    ("Pragma", "no-cache"),
    ("Expires", "Thu, 01 Jan 1970 00:00:00 GMT"),
    ("Cache-Control", "no-cache,no-store"),
)

_NOT_FOUND: Final = "config data not exist"
_NOT_FOUND_REPLY: Final = HttpReply(404, f"{_NOT_FOUND}\n".encode(), content_type=JSON_UTF8)
_ENVELOPE_NOT_FOUND_REPLY: Final = HttpReply(
    404, encode_json({"code": 20004, "message": "resource not found", "data": _NOT_FOUND})
)
_V3_NOT_FOUND: Final = HttpReply(
    200, encode_json({"code": 20004, "message": "resource not found", "data": None})
)

OTHER_READS: Final = ("show", "search", "beta", "export", "exportV2")
"""Parameters that turn ``GET /v1/cs/configs`` into an operation other than reading the content."""

OTHER_WRITES: Final = ("import", "clone")
"""Parameters that turn ``POST /v1/cs/configs`` into an operation other than publishing."""

_SDK_AGENT: Final = re.compile(r"nacos-[^ :]+-(?:client|sdk)")
_SDKS_WITHOUT_DEFAULT_TYPE: Final = ("nacos-python-client", "nodejs-diamond-client")


def get_tenant(parameters: Parameters) -> str:
    """Return the namespace as the client spelled it, because clients use that spelling as a cache key."""
    return parameters.get_text("tenant") or parameters.get_text("namespaceId")


def read_config_key(request: RequestContext) -> ConfigKey:
    return _parse_key(request.parameters, request.codec)


def _parse_key(parameters: Parameters, codec: V1Codec) -> ConfigKey:
    data_id = codec.require(parameters, "dataId")
    group = parameters.get_text("groupName") or codec.require(parameters, "group")
    return config_parameters.parse_config_key(data_id, group, get_tenant(parameters))


def _make_author(
    parameters: Parameters, client_ip: str, identity: ClientIdentity, *, can_read: bool
) -> Author:
    claimed_name = parameters.get_text("src_user") or parameters.get_text("srcUser")
    return config_parameters.make_author(identity, client_ip, claimed_name, can_read=can_read)


def _read_details(request: RequestContext) -> ConfigDetails:
    """Take the metadata of a publish request literally, except for the defaults that an SDK fills in."""
    http = request.http_request
    agents = f"{request.user_agent} {http.headers.get('Client-Version', '')}".lower()
    # The configuration clients for Java 1.x and Node.js do not name Nacos in User-Agent. The v3 API is used
    # only by management tools.
    is_sdk = (
        _SDK_AGENT.match(agents) is not None or "exConfigInfo" in http.headers
    ) and "/v3/" not in http.path
    chooses_type = any(name in agents for name in _SDKS_WITHOUT_DEFAULT_TYPE)
    return config_parameters.parse_config_details(
        request.parameters.values, ignore_empty=is_sdk, ignore_text=is_sdk and not chooses_type
    )


def find_config_client(request: RequestContext, *, requested_tag: str = "") -> ConfigClient:
    """Return the address and tag used to match gray releases.

    Without ``--trusted-proxies``, any client can state its address in a proxy header, as it can in Nacos.
    That address only selects a gray release.
    """
    headers, ip = request.http_request.headers, ""
    if not request.http_request.app[CONTEXT_KEY].settings.trusted_proxies:
        ip = headers.get("X-Forwarded-For", "").partition(",")[0].strip() or headers.get("X-Real-IP", "")
    client = config_parameters.make_config_client(
        ip or request.client_ip, headers.get("Vipserver-Tag", ""), requested_tag=requested_tag
    )
    return client if request.pod is None else request.pod.identify_config_client(client)


def make_text_headers(config: StoredConfig) -> tuple[tuple[str, str], ...]:
    record, gray = config.record, config.key.gray
    headers = (
        (TYPE_HEADER, record.type),
        ("Content-MD5", record.md5),
        *NOT_CACHED,
        ("Last-Modified", formatdate(record.changed_at, usegmt=True)),
        (ENCRYPTED_DATA_KEY_HEADER, record.encrypted_data_key),
    )
    if gray == FORMAL:
        return headers
    if gray == BETA:
        return *headers, ("isBeta", "true")
    return *headers, ("tag", quote(gray.removeprefix(TAG_PREFIX), safe=""))


def _wrap_content(config: StoredConfig, codec: V1Codec) -> bytes:
    return codec.encode_result(config.content.decode()).body


class ConfigHandlers:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center

    # --- reading ---------------------------------------------------------------------------------------

    def prepare_text(self, parameters: Parameters, codec: V1Codec) -> PreparedCall:
        """Prepare a read for the fast path, which cannot wait for the store or select a gray release."""
        center = self._center
        find_version, gray_versions = center.catalog.find_version, center.catalog.gray_versions
        can_access = center.access.can_access
        if "tag" in parameters or any(name in parameters for name in OTHER_READS):
            return lambda _, __, ___: None
        key = _parse_key(parameters, codec)
        formal = VersionKey(key)
        # Cache the headers but not the content, which would otherwise stay in memory with this closure.
        last_record: ConfigRecord | None = None
        last_headers: tuple[tuple[str, str], ...] = ()

        def answer(_: str, __: str, identity: ClientIdentity) -> HttpReply | None:
            nonlocal last_record, last_headers
            if center.needs_confirmation or gray_versions(key) or not can_access(identity, key, READ):
                return None
            config = find_version(formal)
            if config is None:
                return self._not_found_reply(codec)
            if len(config.content) > LARGE_CONTENT_BYTES:
                return None
            if config.record is not last_record:
                last_record, last_headers = config.record, make_text_headers(config)
            if codec is V1_CONFIGS:
                return HttpReply(200, config.content, content_type=TEXT, headers=last_headers)
            body = center.encodings.encode_once(config, codec, lambda: _wrap_content(config, codec))
            return HttpReply(200, body, content_type=JSON_UTF8, headers=last_headers)

        return answer

    @staticmethod
    def _not_found_reply(codec: V1Codec) -> HttpReply:
        return _NOT_FOUND_REPLY if codec is V1_CONFIGS else _ENVELOPE_NOT_FOUND_REPLY

    async def get_text(self, request: RequestContext) -> HttpReply:
        config = await self._read_config(request)
        if config is None:
            return self._not_found_reply(request.codec)
        codec, headers = request.codec, make_text_headers(config)
        if codec is V1_CONFIGS:
            return HttpReply(200, config.content, content_type=TEXT, headers=headers)
        body = self._center.encodings.encode_once(config, codec, lambda: _wrap_content(config, codec))
        return HttpReply(200, body, content_type=JSON_UTF8, headers=headers)

    async def _read_config(self, request: RequestContext) -> StoredConfig | None:
        client = find_config_client(request, requested_tag=request.parameters.get_text("tag"))
        return await self._center.read_config(read_config_key(request), client, identity=request.identity)

    async def get_text_v3(self, request: RequestContext) -> HttpReply:
        """Return a configuration in the v3 format, which mirrors the gRPC response."""
        config = await self._read_config(request)
        if config is None:
            return _V3_NOT_FOUND
        codec = request.codec
        body = self._center.encodings.encode_once(
            config, "v3", lambda: codec.encode_result(self._describe_v3(config)).body
        )
        return codec.ok._replace(body=body)

    @staticmethod
    def _describe_v3(config: StoredConfig) -> dict[str, Any]:
        gray = config.key.gray
        return {
            "resultCode": 200,
            "errorCode": 0,
            "message": None,
            "requestId": None,
            "content": config.content.decode(),
            "encryptedDataKey": config.record.encrypted_data_key or None,
            "contentType": config.record.type,
            "md5": config.record.md5,
            "lastModified": round(config.record.changed_at * 1000),
            "tag": gray.removeprefix(TAG_PREFIX) if gray.startswith(TAG_PREFIX) else None,
            "beta": gray == BETA,
            "success": True,
        }

    # --- writing ---------------------------------------------------------------------------------------

    async def publish_config(self, request: RequestContext) -> HttpReply:
        parameters, codec = request.parameters, request.codec
        key = read_config_key(request)
        if "content" not in parameters.values:
            codec.require(parameters, "content")
        author = await self.authorize_author(request, key)
        headers = request.http_request.headers
        return await self._publish(key, parameters, _read_details(request), codec, author, headers)

    def publish_form(
        self, parameters: Parameters, codec: V1Codec, client_ip: str, identity: ClientIdentity
    ) -> Awaitable[HttpReply] | None:
        center, key, values = self._center, _parse_key(parameters, codec), parameters.values
        if "content" not in values or not values.keys().isdisjoint(OTHER_WRITES):
            return None
        if center.needs_confirmation or not center.access.can_access(identity, key, WRITE):
            return None
        details = config_parameters.parse_config_details(values, ignore_empty=False, ignore_text=False)
        if details != NO_DETAILS and details != config_parameters.parse_config_details(values):
            return None  # the meaning depends on the client, which only the headers identify
        author = _make_author(parameters, client_ip, identity, can_read=center.access.can_read(identity, key))
        audited = AuditedRequest(
            api="nacos-http", address=client_ip, action="config.publish", target=str(key), identity=identity
        )
        return audit_reply(audited, self._publish(key, parameters, details, codec, author, {}))

    async def _publish(
        self,
        key: ConfigKey,
        parameters: Parameters,
        details: ConfigDetails,
        codec: V1Codec,
        author: Author,
        headers: Mapping[str, str],
    ) -> HttpReply:
        gray, rule = config_parameters.parse_gray_rule(
            beta_ips=headers.get("betaIps", ""), tag=parameters.get_text("tag")
        )
        await self._center.writer.publish(
            key,
            parameters.get_untrimmed("content").encode(),
            author=author,
            details=details,
            condition=config_parameters.require_cas_md5(headers.get("casMd5", "")),
            gray=gray,
            rule=rule,
        )
        return codec.encode_result(True)  # noqa: FBT003  # the response body, not a flag

    async def authorize_author(self, request: RequestContext, key: ConfigKey) -> Author:
        """Check that the client can write a configuration, and return the author to record."""
        await self._center.authorize(request.identity, key, WRITE)
        can_read = self._center.access.can_read(request.identity, key)
        return _make_author(request.parameters, request.client_ip, request.identity, can_read=can_read)

    async def delete_config(self, request: RequestContext) -> Any:
        """Delete a configuration or one of its gray releases. A missing configuration is not an error."""
        parameters, key = request.parameters, read_config_key(request)
        author = await self.authorize_author(request, key)
        if request.codec is V1_CONFIGS and parameters.get_boolean("beta", default=False):
            if await self._center.writer.delete(key, author=author, gray=BETA):
                return {"code": 200, "message": "stop beta ok", "data": True}
            return {"code": 500, "message": "remove beta data error", "data": False}
        tag = parameters.get_text("tag")
        gray = config_parameters.find_gray_version(self._center.catalog, key, tag) if tag else None
        await self._center.writer.delete(key, author=author, gray=gray)
        return True
