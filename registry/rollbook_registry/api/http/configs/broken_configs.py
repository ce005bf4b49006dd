"""The route that lists the configurations whose content no longer parses."""

from aiohttp import web

from rollbook_common.api.broken_configs import BrokenConfigs
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import ParameterValues, ResponseSpec, RouteAccess, route
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.configs.config_center import ConfigCenter


class BrokenConfigsApi:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center

    @route(
        "GET",
        "/config-errors",
        ResponseSpec(200, "The configurations that the caller can read.", type=BrokenConfigs),
        operation_id="config_errors",
        access=RouteAccess.READ_CONFIGS,
    )
    async def list_broken_configs(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """List the configurations that do not parse, although an earlier version did.

        Content is checked in the background, so the list can be incomplete just after a publish or a restart.
        """
        self._center.check_enabled()
        viewer = await request.authenticate()
        await self._center.confirm_current()
        self._center.access.check_reads_any(viewer)
        return make_json_response(BrokenConfigs(configs=self._center.list_broken_configs(viewer)))
