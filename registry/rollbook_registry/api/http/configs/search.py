"""The route that searches the names, content and keys of configurations."""

from typing import Final
from urllib.parse import unquote

from aiohttp import web

from rollbook.errors import bad_size, missing_value
from rollbook.patterns import WILDCARD
from rollbook_common.api.config_search import ConfigMatches
from rollbook_registry.api.declarations import parameters
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import (
    ParameterValues,
    ResponseSpec,
    RouteAccess,
    RouteParameter,
    route,
)
from rollbook_registry.api.http.configs.read_and_publish import AFTER, GROUP_PATTERN
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.content_search import ContentSearch
from rollbook_registry.configs.core.search import ConfigFilter
from rollbook_registry.configs.gray_and_corrupted_search import check_not_corrupted

MATCHES_PER_PAGE: Final = 1000
MAX_TEXT_LENGTH: Final = 500


def _check_text(text: str) -> str:
    if len(text) > MAX_TEXT_LENGTH:
        raise bad_size("text", f"{len(text)} characters", f"at most {MAX_TEXT_LENGTH} characters")
    return text


TEXT: Final = RouteParameter(
    name="text",
    description="A string or a dotted key such as `spring.redis.host`. The case of ASCII letters is ignored. "
    "To keep a secret out of access logs, send it percent-encoded in the `Search-Text` header instead.",
    schema={"type": "string", "minLength": 1, "maxLength": MAX_TEXT_LENGTH},
    parse_value=_check_text,
    default="",
    example="spring.redis.host",
)
USES: Final = parameters.make_boolean_parameter(
    "uses", "Finds the placeholders that refer to any of the space-separated keys in `text`."
)


class ConfigSearchApi:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center
        self._search = ContentSearch(center)

    @route(
        "GET",
        "/config-search",
        ResponseSpec(200, "One page of results.", type=ConfigMatches),
        parameters=(TEXT, parameters.NAMESPACE_FILTER, GROUP_PATTERN, USES, AFTER),
        access=RouteAccess.READ_CONFIGS,
        extra_error_codes=("limit_reached",),
    )
    async def search_configs(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Search the data IDs, content and keys of configurations.

        The search covers the regular versions and gray releases that the caller can read. A key also
        matches nested keys in YAML and JSON, and ignores hyphens, underscores and list indexes. It can be
        written as an environment variable, as a placeholder, or together with a value.
        """
        self._center.check_enabled()
        identity = await request.authenticate()
        text = values[TEXT] or _check_text(
            unquote(request.headers.get("Search-Text", "").encode(errors="replace"))
        )
        if not text:
            raise missing_value("text", "a string or a dotted key to search for")
        scope = ConfigFilter(
            namespace=values[parameters.NAMESPACE_FILTER], group=values[GROUP_PATTERN] or WILDCARD
        )
        page = await self._search.search(
            identity, text, scope, after=values[AFTER], limit=MATCHES_PER_PAGE, uses=bool(values[USES])
        )
        if not page.matches:
            self._center.access.check_reads_any(identity)
        if not page.next:
            await check_not_corrupted(self._center, scope, identity)
        return make_json_response(page, headers={"Vary": "Search-Text"})
