"""Routes for a service's settings, such as its protection threshold, health check, and load balancing."""

from typing import Annotated, Any

import msgspec
from aiohttp import web

from rollbook.errors import Problem
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import ServiceKey
from rollbook.model.proxy_settings import ProxySettings
from rollbook.model.records import (
    MAX_CONFIGURED_CLUSTERS,
    AllSettings,
    Check,
    ServiceSettings,
    SettingsListed,
    check_service_settings,
)
from rollbook.model.traffic_split import MAX_SUBSETS, Subset
from rollbook_registry.api.declarations import parameters, schemas
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import ParameterValues, RequestBody
from rollbook_registry.api.http.records.authorization import is_operator_request
from rollbook_registry.api.http.records.record_api import RecordApi
from rollbook_registry.api.http.records.route_builders import Metadata, read_route, write_route
from rollbook_registry.api.serving.json_stream import make_list_response
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.api.serving.service_access import find_service_filter, read_precondition
from rollbook_registry.auth.audit import present_record
from rollbook_registry.storage.core.preconditions import compute_etag

type _Share = Annotated[float, msgspec.Meta(extra_json_schema={"minimum": 0, "maximum": 1})]


class SubsetBody(Subset, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The percentage of requests for the instances that match a selector and no earlier subset.

    The percentages of a split must not exceed 100 in total. The remainder goes to all other instances.
    """


_Split = Annotated[tuple[SubsetBody, ...], msgspec.Meta(extra_json_schema={"maxItems": MAX_SUBSETS})]


class BalancingBody(Balancing, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The default load balancing settings for callers. For omitted fields, callers use their own settings."""

    split: _Split | None = None


class ProxyBody(ProxySettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings for requests through a sidecar's proxy. For omitted fields, sidecars use their own settings.

    `timeout` is the number of seconds that each attempt waits for the response to start. `attempts` is the
    maximum number of instances to try. Set it to 1 to disable retries.
    """


class ClusterBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Settings for one instance cluster. If `check` is omitted, the service's health check applies."""

    check: Check | None = None
    metadata: Metadata = {}


_Clusters = Annotated[
    dict[str, ClusterBody],
    msgspec.Meta(
        extra_json_schema={"maxProperties": MAX_CONFIGURED_CLUSTERS, "propertyNames": schemas.CLUSTER}
    ),
]


class SettingsBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The complete settings of a service. Omitted fields are reset to their defaults.

    `made_by` is accepted but ignored, so that you can send back the response of a `GET` request.
    """

    protect_threshold: _Share | None = None
    metadata: Metadata = {}
    check: Check | None = None
    clusters: _Clusters = {}
    ephemeral: bool | None = None
    balancing: BalancingBody | None = None
    proxy: ProxyBody | None = None
    made_by: str = ""


class ServiceSettingsApi(RecordApi):
    @read_route(
        "/settings",
        "all_settings",
        AllSettings,
        "The services that have settings.",
        parameters.NAMESPACE_FILTER,
    )
    async def list_settings(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the settings of all services that have any."""
        self._record_service.check_records_known()
        namespace = values[parameters.NAMESPACE_FILTER]
        # Hide instance cluster settings from the operator. It compares the response with its custom
        # resources, which cannot express those settings.
        hidden: dict[str, Any] = {"clusters": {}} if is_operator_request(request) else {}
        stored, can_read = self._records.service_settings, await find_service_filter(request)
        with_author = await request.can_see_authors()
        found = (
            SettingsListed(
                namespace=key.namespace,
                group=key.group,
                service=key.name,
                settings=present_record(msgspec.structs.replace(settings, **hidden), with_author=with_author),
                etag=compute_etag(settings),
            )
            if namespace in {None, key.namespace} and can_read(key)
            else None
            for key, settings in zip(list(stored), list(stored.values()), strict=True)
        )
        return await make_list_response("services", found)

    @read_route("/services/{service}/settings", "settings", ServiceSettings, "The service's settings.")
    async def get_settings(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Get a service's settings."""
        self._record_service.check_records_known()
        with_author = await request.can_see_authors()
        settings = self._find_settings(parameters.build_service_key(values))
        return make_json_response(
            present_record(settings, with_author=with_author), headers={"ETag": compute_etag(settings)}
        )

    @write_route(
        "PUT",
        "/services/{service}/settings",
        ServiceSettings,
        "The settings were saved.",
        "limit_reached",
        body=RequestBody(
            type=SettingsBody,
            description="The new settings, which replace all existing settings.",
            example={"protect_threshold": 0.3, "balancing": {"strategy": "least-connections"}},
        ),
    )
    async def set_settings(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Create or replace a service's settings.

        A service that has settings exists even if it has no instances.

        With `If-Match`, the settings are replaced only if the current ETag matches. With `If-None-Match: *`,
        an existing record is never replaced.
        """
        key = parameters.build_service_key(values)
        await self._authorizer.authorize_service(request, "change a service's settings", key)
        self._authorizer.check_namespace_rules(request, key)
        wanted = await request.read_json(SettingsBody)
        check_service_settings(wanted)  # type: ignore[arg-type]  # has the same fields
        # Convert only now, because the conversion copies metadata of any size twice.
        settings = msgspec.convert(msgspec.to_builtins(wanted), ServiceSettings)
        settings = msgspec.structs.replace(settings, made_by="")
        precondition = await read_precondition(request, key)
        if is_operator_request(request):
            await self._record_writer.write_resource_settings(key, settings, precondition=precondition)
        else:
            await self._record_writer.write_service_settings(key, settings, precondition=precondition)
        return make_json_response(settings)

    @write_route(
        "DELETE",
        "/services/{service}/settings",
        None,
        "The settings were deleted, and the defaults apply again.",
        "not_found",
    )
    async def delete_settings(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Delete a service's settings.

        With `If-Match`, the settings are deleted only if the current ETag matches.
        """
        key = parameters.build_service_key(values)
        await self._authorizer.authorize_service(request, "change a service's settings", key)
        self._record_service.check_records_known()
        if key not in self._records.service_settings and "If-Match" not in request.headers:
            self._record_writer.confirm_missing_settings(key)
        self._find_settings(key)
        precondition = await read_precondition(request, key)
        if is_operator_request(request):
            await self._record_writer.write_resource_settings(key, None, precondition=precondition)
        else:
            await self._record_writer.delete_service_settings(key, precondition=precondition)
        return web.Response(status=204)

    def _find_settings(self, key: ServiceKey) -> ServiceSettings:
        settings = self._records.service_settings.get(key)
        if settings is None:
            raise Problem("not_found", f"service {key} has no settings", field="service")
        return settings
