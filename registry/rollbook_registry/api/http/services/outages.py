"""Routes that list and dismiss the services that are down."""

import msgspec
import structlog
from aiohttp import web

from rollbook_common.api.outages import OutageReport
from rollbook_registry.api.declarations import parameters
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import ParameterValues, ResponseSpec, RouteAccess, route
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.api.serving.service_access import find_service_filter
from rollbook_registry.auth.audit import note_effect
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.discovery.outage_persistence import OutageFile
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.service_filter import any_service

log = structlog.get_logger("rollbook.registry")


class OutagesApi:
    def __init__(self, registry: Registry, access: ServiceAccess, file: OutageFile) -> None:
        self._registry = registry
        self._access = access
        self._file = file

    @route(
        "GET",
        "/outages",
        ResponseSpec(200, "The services that are down.", type=OutageReport),
        parameters=(parameters.NAMESPACE_FILTER,),
    )
    async def list_outages(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the services that are down.

        A service is down if it lost its last instance unexpectedly, or if it has subscribers but no healthy,
        enabled instance.
        """
        outages, can_read = self._registry.outages, await find_service_filter(request)
        namespace = values[parameters.NAMESPACE_FILTER] or ""
        with_networks = self._registry.catalog.shared_networks.by_namespace if can_read is any_service else ()
        return make_json_response(
            OutageReport(
                outages=outages.list_outages(can_read, namespace),
                unregistered=outages.list_unregistered(can_read, namespace),
                only_private=outages.list_only_private(can_read, namespace) or msgspec.UNSET,
                shared_network_namespaces=sorted(with_networks) or msgspec.UNSET,
                settled=self._registry.subscriptions.initial_sync_complete,
            )
        )

    @route(
        "DELETE",
        "/outages/{service}",
        ResponseSpec(204, "The outage was dismissed, or the service was not down."),
        parameters=parameters.SERVICE_PARAMETERS,
        access=RouteAccess.AUTHENTICATED,
    )
    async def dismiss_outage(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Dismiss a service's outage on all replicas.

        The service is reported as down again if a new outage begins.
        """
        identity, key = await request.authenticate(), parameters.build_service_key(values)
        self._access.check_can_dismiss_outage(identity, key)
        registry = self._registry
        if registry.outages.dismiss_outage(key):
            note_effect()
            log.info("outage_dismissed", service=str(key), by=identity.name)
            if registry.other_replicas is not None:
                registry.other_replicas.share_outages(registry.outages.export_state())
            await self._file.save_outages()
        return web.Response(status=204)
