"""The route that finds all configurations with gray releases.

``GET /configs`` lists only regular versions. Without this route, an export would have to query every
configuration, and it would still miss those that exist only as a gray release.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from rollbook_registry.api.http import parameters
from rollbook_registry.api.http.requests import authenticate_request, make_json_response
from rollbook_registry.api.http.routes import ResponseSpec, Route
from rollbook_registry.configs.records import FORMAL, VersionKey

if TYPE_CHECKING:
    from aiohttp import web

    from rollbook_registry.api.http.routes import ParameterValues
    from rollbook_registry.configs.center import ConfigCenter

_CONFIGS_PER_ITERATION: Final = 1000
"""Batch size. Keeps each event loop iteration to a few milliseconds."""


class GrayIndex(msgspec.Struct, kw_only=True):
    """The configurations that have at least one gray release, each as `namespace/group/dataId`."""

    configs: list[str]


class GrayIndexApi:
    """Serves the route. The handler's docstring is published in ``/openapi.json``."""

    def __init__(self, center: ConfigCenter) -> None:
        self._center = center

    def routes(self) -> list[Route]:
        return [
            Route(
                "GET",
                "/configs-with-gray-releases",
                operation_id="configs_with_gray_releases",
                handler=self.list_configs_with_gray_releases,
                parameters=(parameters.NAMESPACE_FILTER,),
                responses=(
                    ResponseSpec(
                        200, "The matching configurations that the caller can read.", type=GrayIndex
                    ),
                ),
                extra_error_codes=("store_unavailable", "not_supported"),
                requires_read_access=True,
            )
        ]

    async def list_configs_with_gray_releases(
        self, request: web.Request, values: ParameterValues
    ) -> web.Response:
        """List the configurations that have gray releases.

        If the stored records of a matching configuration are corrupted, the request fails with 503 instead of
        returning a list that may be incomplete.
        """
        center, catalog, namespace = self._center, self._center.catalog, values[parameters.NAMESPACE_FILTER]
        center.check_enabled()
        identity = await authenticate_request(request)
        await center.confirm_current()
        center.access.check_reads_any(identity)
        configs = [*{key.config for key in catalog.iter_version_keys()} | catalog.unreadable]
        found = []
        for number, config in enumerate(configs, 1):
            if namespace in {None, config.namespace} and center.access.can_read(identity, config):
                keys = catalog.version_keys(config) or [VersionKey(config)]
                versions = [catalog.find_version(key) for key in keys]  # raises if a record is corrupted
                if any(version is not None and version.key.gray != FORMAL for version in versions):
                    found.append(str(config))
            if number % _CONFIGS_PER_ITERATION == 0:
                await asyncio.sleep(0)
        return make_json_response(GrayIndex(configs=sorted(found)))
