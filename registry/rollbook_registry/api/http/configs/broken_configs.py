"""The route that lists the configurations whose content no longer parses."""

from aiohttp import web

from rollbook_common.api.broken_configs import BrokenConfigs
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import ParameterValues, ResponseSpec, Route
from rollbook_registry.api.http.configs.parameters_and_etags import READ_ERRORS
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.configs.config_center import ConfigCenter


def make_broken_configs_route(center: ConfigCenter) -> Route:
    async def list_broken_configs(request: ApiRequest, _: ParameterValues) -> web.Response:
        """List the configurations that do not parse, although an earlier version did.

        Content is checked in the background, so the list can be incomplete just after a publish or a restart.
        """
        center.check_enabled()
        viewer = await request.authenticate()
        await center.confirm_current()
        center.access.check_reads_any(viewer)
        return make_json_response(BrokenConfigs(configs=center.list_broken_configs(viewer)))

    return Route(
        "GET",
        "/config-errors",
        operation_id="config_errors",
        handler=list_broken_configs,
        responses=(ResponseSpec(200, "The configurations that the caller can read.", type=BrokenConfigs),),
        extra_error_codes=READ_ERRORS[1:],
        requires_read_access=True,
    )
