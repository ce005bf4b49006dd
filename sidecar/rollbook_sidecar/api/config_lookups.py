"""Serves ``/configs/{dataId}`` from the cache. The URL has the same meaning as on the registry."""

from typing import Final, NamedTuple

from rollbook.configs import ConfigRef, ConfigVersion
from rollbook.errors import Problem
from rollbook.model.configs import (
    ENCRYPTED_DATA_KEY_HEADER,
    TYPE_HEADER,
    VERSION_HEADER,
    check_config_tag,
    get_content_type,
    make_config_key,
)
from rollbook.model.identifiers import DEFAULT_GROUP
from rollbook_sidecar.api.query_parameters import check_query_parameters, parse_poll_timeout
from rollbook_sidecar.api.service_lookups import etag_matches, format_age_headers
from rollbook_sidecar.transport.http_responses import (
    PendingResponse,
    SidecarResponse,
    await_response,
    respond_with_problem,
)
lazy from rollbook_sidecar.configs.cache import CachedConfig, ConfigCache

_PARAMETERS: Final = ("namespace", "group", "tag", "wait", "md5")


class ConfigQuery(NamedTuple):
    """A parsed request for a configuration.

    Attributes:
        md5: the hash of the content that the client already has. If it is ``None``, ``if_none_match`` is used
            instead.
    """

    ref: ConfigRef
    md5: str | None
    if_none_match: str
    wait: float

    def is_known(self, version: ConfigVersion) -> bool:
        """Return whether the client already has this version.

        A request without a hash is treated as coming from a client that has no content yet.
        """
        if self.md5 is not None:
            return self.md5 == version.md5
        if self.if_none_match:
            return version.exists and etag_matches(self.if_none_match, version.md5)
        return not version.exists


class ConfigLookupApi:
    def __init__(self, cache: ConfigCache) -> None:
        self._cache = cache

    def handle_lookup(
        self, data_id: str, pairs: list[tuple[str, str]], if_none_match: str
    ) -> PendingResponse:
        """Handle a request for a configuration.

        Args:
            pairs: the query parameters, which must include ``namespace``.
        """
        values = check_query_parameters(pairs, _PARAMETERS)
        key = make_config_key(
            data_id, namespace=values["namespace"], group=values.get("group", DEFAULT_GROUP)
        )
        tag = check_config_tag(values["tag"]) if values.get("tag") else ""
        query = ConfigQuery(
            self._cache.make_ref(key, tag), values.get("md5"), if_none_match, parse_poll_timeout(values)
        )
        cached = self._cache.find_known(query.ref)
        if cached is None or query.wait:
            return await_response(self._respond_later(query), f"/configs/{data_id}")
        return self._respond_with_config(cached, query)

    async def _respond_later(self, query: ConfigQuery) -> SidecarResponse:
        cached = self._cache.find_known(query.ref) or await self._cache.wait_for_first_answer(query.ref)
        if query.wait:
            await self._cache.wait_for_change(cached, query.is_known, query.wait)
        return self._respond_with_config(cached, query)

    def _respond_with_config(self, cached: CachedConfig, query: ConfigQuery) -> SidecarResponse:
        headers = format_age_headers(self._cache.get_staleness(cached))
        version = cached.version
        if version is None or version.content is None:
            problem = Problem("not_found", f"configuration {cached.ref.key} does not exist", field="dataId")
            return respond_with_problem(problem, headers)
        headers += (
            f'ETag: "{version.md5}"\r\n{TYPE_HEADER}: {version.format}\r\n'
            f"{VERSION_HEADER}: {version.version}\r\n"
        )
        if version.encrypted_data_key:
            headers += f"{ENCRYPTED_DATA_KEY_HEADER}: {version.encrypted_data_key}\r\n"
        if query.is_known(version):
            return SidecarResponse(304, headers, b"")
        return SidecarResponse(
            200, f"{headers}Content-Type: {get_content_type(version.format)}\r\n", version.content
        )
