"""The ``GET /instances`` route, which returns the instance lists of many services in one response."""

from collections.abc import Iterator

from aiohttp import web

from rollbook.filters import InstanceFilter
from rollbook.model import ServiceList
from rollbook.model.identifiers import ServiceKey
from rollbook.patterns import Pattern
from rollbook_common.program.pacing import run_paced, select_paced
from rollbook_common.program.pausable_computations import sort_in_steps
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.declarations import parameters
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import ParameterValues, ResponseSpec, route
from rollbook_registry.api.http.services.prometheus_targets import GROUP_PATTERN, SERVICE_PATTERN
from rollbook_registry.api.serving.json_stream import send_json_array
from rollbook_registry.api.serving.list_cache import ListQuery, ServiceListCache
from rollbook_registry.api.serving.service_access import find_service_filter
from rollbook_registry.naming.model.service_filter import ServiceFilter


class NamespaceInstancesApi:
    def __init__(self, context: ApiContext) -> None:
        self._services = context.registry.catalog.services
        # Used only as an encoder. Caching the results of a bulk query would evict frequently requested lists.
        self._lists = ServiceListCache(context)

    @route(
        "GET",
        "/instances",
        ResponseSpec(
            200, "One instance list for each service that has matching instances.", type=list[ServiceList]
        ),
        operation_id="instances",
        parameters=(parameters.NAMESPACE, GROUP_PATTERN, SERVICE_PATTERN, *parameters.FILTER_PARAMETERS),
    )
    async def list_instances(self, request: ApiRequest, values: ParameterValues) -> web.StreamResponse:
        """List instances across the services in a namespace.

        Each list has the same format as the response of `GET /services/{service}`. Services without matching
        instances are omitted.
        """
        pattern = Pattern(values[parameters.NAMESPACE], values[GROUP_PATTERN], values[SERVICE_PATTERN])
        can_read = await find_service_filter(request)
        in_namespace = (service.key for service in self._services.services_in(pattern.namespace))
        found = await select_paced(in_namespace, lambda key: pattern.matches(key) and can_read(key))
        keys = await run_paced(sort_in_steps(found))
        hides_secrets = request.context.service_access.make_secret_filter(await request.identify_reader())
        return await send_json_array(
            request.http, self._encode_lists(keys, parameters.build_instance_filter(values), hides_secrets)
        )

    def _encode_lists(
        self, keys: list[ServiceKey], filter_: InstanceFilter, hides_secrets: ServiceFilter
    ) -> Iterator[bytes]:
        for key in keys:
            service, query = self._services.get(key), ListQuery(filter_, hides_secrets(key))
            is_listed = service is not None and query.select_instances(service.instances.values())
            yield self._lists.encode_list(key, query) if is_listed else b""
