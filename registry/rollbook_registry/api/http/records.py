"""Routes for persistent instances, overrides, service settings, and namespaces.

These are durable records: reads are served from the replica's in-memory copy, and writes are acknowledged
only after the store has committed them. Writes support dry runs. They require an administrator or, with
``--service-roles``, write access to the service.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.model import Instance, check_metadata, check_weight
from rollbook.model.balancing_settings import Balancing, check_balancing
from rollbook.model.limits import MAX_DESCRIPTION_LENGTH
from rollbook.model.records import (
    EPOCH_HEADER,
    KUBERNETES_NAMESPACE_HEADER,
    MAX_CONFIGURED_CLUSTERS,
    AllSettings,
    Check,
    PersistentInstance,
    PersistentInstanceList,
    ServiceSettings,
    SettingsListed,
    check_cluster_settings,
    validate_health_check,
)
from rollbook_common.api.responses import (
    Namespaces,
    NamespaceShown,
    OverrideListed,
    Overrides,
    OverrideShown,
)
from rollbook_registry.api.http import parameters, schemas
from rollbook_registry.api.http.dry_run import allow_dry_run
from rollbook_registry.api.http.json_stream import make_list_response
from rollbook_registry.api.http.middleware import authenticate_request, make_json_response, read_json_body
from rollbook_registry.api.http.route_types import RequestBody, ResponseSpec, Route
from rollbook_registry.api.http.service_access import find_service_filter, prepare_filter
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT, Role
from rollbook_registry.naming.events import EventReason
from rollbook_registry.naming.explanations import find_listed_instance
from rollbook_registry.naming.namespaces import count_readable_usage, find_namespaces
from rollbook_registry.naming.record_kinds import (
    MAX_QUOTA,
    Namespace,
    NamespaceChange,
    Override,
    OverrideChange,
    PersistentInstanceChange,
    check_description,
    check_namespace_limits,
)
from rollbook_registry.naming.service_filter import any_service
from rollbook_registry.runtime.pacing import run_paced
from rollbook_registry.runtime.pausable_computations import sort_in_steps

if TYPE_CHECKING:
    from rollbook.model import EntryRef
    from rollbook.model.identifiers import ServiceKey
    from rollbook_registry.api.context import ApiContext
    from rollbook_registry.api.http.route_types import ParameterValues, RouteParameter
    from rollbook_registry.auth.core.identity import ClientIdentity
    from rollbook_registry.configs.reads_and_watches import ConfigCenter
    from rollbook_registry.discovery.record_writer import RecordWriter
    from rollbook_registry.naming.service_filter import ServiceFilter
    from rollbook_registry.storage.core.record_kind import RecordChange
    from rollbook_registry.storage.record_service import RecordService

Handler = Callable[[web.Request, "ParameterValues"], Awaitable[web.StreamResponse]]

_Weight = Annotated[float, msgspec.Meta(extra_json_schema=schemas.WEIGHT)]
_Description = Annotated[str, msgspec.Meta(extra_json_schema={"maxLength": MAX_DESCRIPTION_LENGTH})]
_Share = Annotated[float, msgspec.Meta(extra_json_schema={"minimum": 0, "maximum": 1})]
_Quota = Annotated[int, msgspec.Meta(extra_json_schema={"minimum": 0, "maximum": MAX_QUOTA})]
_Metadata = Annotated[dict[str, str], msgspec.Meta(extra_json_schema=schemas.METADATA)]


class OverrideBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Values that take precedence over an instance's registered values. Omitted fields are not overridden."""

    enabled: bool | None = None
    weight: _Weight | None = None
    metadata: _Metadata = {}
    reason: _Description = ""


class ReasonBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A human-readable reason for taking an instance offline."""

    reason: _Description = ""


class BalancingBody(Balancing, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The default load balancing settings for callers. For omitted fields, callers use their own settings."""


class ClusterBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Settings for one instance cluster. If `check` is omitted, the service's health check applies."""

    check: Check | None = None
    metadata: _Metadata = {}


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
    metadata: _Metadata = {}
    check: Check | None = None
    clusters: _Clusters = {}
    ephemeral: bool | None = None
    balancing: BalancingBody | None = None
    made_by: str = ""


class NamespaceBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The description and quotas of a namespace.

    Omitted fields are reset to their defaults, and `made_by` is ignored.
    """

    title: _Description = ""
    description: _Description = ""
    max_services: _Quota | None = None
    max_instances: _Quota | None = None
    made_by: str = ""


ALL_NAMESPACES: Final = parameters.make_boolean_parameter(
    "all_namespaces", "Lists the overrides in all namespaces, ignoring `namespace`."
)
ONLY_PRESENT: Final = parameters.make_boolean_parameter(
    "present", "Filters overrides by whether their instance is currently registered."
)

_OVERRIDE_NOT_EMPTY: Final = {
    "anyOf": [
        {"required": ["enabled"], "properties": {"enabled": {"type": "boolean"}}},
        {"required": ["weight"], "properties": {"weight": {"type": "number"}}},
        {"required": ["metadata"], "properties": {"metadata": {"minProperties": 1}}},
    ]
}


def _get_path_parameters(path: str) -> tuple[RouteParameter[Any], ...]:
    if "{namespace}" in path:
        return (parameters.NAMESPACE_IN_PATH,)
    key = (parameters.INSTANCE_KEY,) if "{key}" in path else ()
    return (*key, *parameters.SERVICE_PARAMETERS) if "{service}" in path else ()


def _read_route(
    path: str,
    operation_id: str,
    handler: Handler,
    response: Any,
    description: str,
    *query: RouteParameter[Any],
) -> Route:
    path_parameters = _get_path_parameters(path)
    return Route(
        method="GET",
        path=path,
        handler=handler,
        operation_id=operation_id,
        parameters=(*path_parameters, *query),
        responses=(ResponseSpec(status=200, description=description, type=response),),
        extra_error_codes=(*(("not_found",) if path_parameters else ()), "store_unavailable"),
    )


def _write_route(
    method: str,
    path: str,
    operation_id: str,
    handler: Handler,
    response: Any,
    description: str,
    *errors: str,
    body: RequestBody | None = None,
) -> Route:
    status = 204 if response is None else 200
    route = Route(
        method=method,
        path=path,
        handler=handler,
        operation_id=operation_id,
        parameters=_get_path_parameters(path),
        body=body,
        responses=(ResponseSpec(status=status, description=description, type=response),),
        extra_error_codes=(*errors, "store_unavailable", "not_supported"),
        requires_write_access=True,
    )
    return allow_dry_run(route)


class RecordsApi:
    """Serves the durable record routes. Handler docstrings are published in ``/openapi.json``."""

    def __init__(
        self,
        context: ApiContext,
        record_service: RecordService,
        record_writer: RecordWriter,
        configs: ConfigCenter,
    ) -> None:
        self._configs = configs
        registry = self._registry = context.registry
        self._settings = context.settings
        self._records = registry.catalog.durable_records
        self._record_service = record_service
        self._record_writer = record_writer

    def routes(self) -> list[Route]:
        instance, settings = "/services/{service}/instances/{key}", "/services/{service}/settings"
        namespace = "/namespaces/{namespace}"
        override_body = RequestBody(
            type=OverrideBody,
            description="The new override, which replaces any existing override.",
            example={"weight": 0.5},
            additional_schema=_OVERRIDE_NOT_EMPTY,
        )
        reason_body = RequestBody(
            type=ReasonBody,
            description="The reason for taking the instance offline.",
            required=False,
            example={"reason": "disk swap"},
        )
        settings_body = RequestBody(
            type=SettingsBody,
            description="The new settings, which replace all existing settings.",
            example={"protect_threshold": 0.3, "balancing": {"strategy": "least-connections"}},
        )
        namespace_body = RequestBody(
            type=NamespaceBody, description="The new namespace record.", example={"title": "Test"}
        )
        # fmt: off
        return [
            _read_route("/persistent-instances", "persistent_instances", self.list_persistent_instances,
                        PersistentInstanceList, "The persistent instances.", parameters.NAMESPACE_FILTER),
            _read_route("/definitions", "definitions", self.list_persistent_instances,
                        PersistentInstanceList, "The same response as `/persistent-instances`.",
                        parameters.NAMESPACE_FILTER),
            _write_route("DELETE", f"{instance}/definition", "delete_instance_record",
                         self.delete_instance_record, None, "The persistent instance was deleted.",
                         "unknown_instance"),
            _read_route("/overrides", "overrides", self.list_overrides,
                        Overrides, "The overrides.", parameters.NAMESPACE, ALL_NAMESPACES, ONLY_PRESENT),
            _read_route(f"{instance}/override", "override", self.get_override,
                        OverrideShown, "The override."),
            _write_route("PUT", f"{instance}/override", "set_override", self.set_override,
                         OverrideShown, "The override was saved.", "pod_gone", "conflict",
                         body=override_body),
            _write_route("DELETE", f"{instance}/override", "delete_override", self.delete_override,
                         None, "The override was deleted, and the registered values apply again.",
                         "not_found"),
            _write_route("POST", f"{instance}/offline", "offline", self.take_offline,
                         OverrideShown, "The instance is offline.", "pod_gone", "conflict",
                         body=reason_body),
            _write_route("POST", f"{instance}/online", "online", self.take_online,
                         None, "The instance's `enabled` flag is no longer overridden.", "conflict"),
            _read_route("/settings", "all_settings", self.list_settings,
                        AllSettings, "The services that have settings.", parameters.NAMESPACE_FILTER),
            _read_route(settings, "settings", self.get_settings, ServiceSettings, "The service's settings."),
            _write_route("PUT", settings, "set_settings", self.set_settings,
                         ServiceSettings, "The settings were saved.", "limit_reached", body=settings_body),
            _write_route("DELETE", settings, "delete_settings", self.delete_settings,
                         None, "The settings were deleted, and the defaults apply again.", "not_found"),
            _read_route("/namespaces", "namespaces", self.list_namespaces,
                        Namespaces, "All namespaces that have a record or are not empty."),
            _write_route("PUT", namespace, "set_namespace", self.set_namespace,
                         NamespaceShown, "The namespace record was saved.", body=namespace_body),
            _write_route("DELETE", namespace, "delete_namespace", self.delete_namespace,
                         None, "The namespace record was deleted.", "not_found"),
        ]
        # fmt: on

    async def _authorize(self, request: web.Request, action: str) -> None:
        permissions.check_is_administrator(await authenticate_request(request), action)

    async def _authorize_service(
        self, request: web.Request, action: str, key: ServiceKey, owner: str = ""
    ) -> ClientIdentity:
        identity = await authenticate_request(request)
        if _is_operator_request(request):
            permissions.check_is_administrator(identity, action)  # such a write can replace anyone's record
        self._configs.access.services.check_can_write_record(identity, key, action, owner)
        return identity

    async def _authorize_override(self, request: web.Request, action: str, ref: EntryRef) -> None:
        if (await self._authorize_service(request, action, ref.service_key, ref.owner)).role is Role.USER:
            self._record_writer.check_may_override(ref)

    def _check_namespace_rules(self, request: web.Request, key: ServiceKey) -> None:
        """Apply the same namespace rules to a custom resource as to pods in its Kubernetes namespace."""
        kubernetes_namespace = request.headers.get(KUBERNETES_NAMESPACE_HEADER)
        if kubernetes_namespace is not None:
            self._settings.namespace_rules.check_registration(kubernetes_namespace, key)

    # --- persistent instances --------------------------------------------------------------------------

    async def list_persistent_instances(self, request: web.Request, values: ParameterValues) -> web.Response:
        """List persistent instances.

        The response contains the stored records. For an instance's current health, look up its service.
        `/definitions` is an older alias of `/persistent-instances`.
        """
        self._record_service.check_records_known()
        namespace = values[parameters.NAMESPACE_FILTER]
        can_read = await find_service_filter(request)
        instances = list(self._records.persistent_instances.values())
        return await make_list_response(
            "definitions",
            (
                one if namespace in {None, one.entry.namespace} and can_read(one.entry.service_key) else None
                for one in instances
            ),
        )

    async def delete_instance_record(self, request: web.Request, values: ParameterValues) -> web.Response:
        """Delete a persistent instance.

        Instances that other clients have registered at the same address are not affected.
        """
        ref = parameters.build_instance_ref(values)
        self._record_service.check_records_known()
        if ref not in self._records.persistent_instances:
            raise Problem(
                "unknown_instance", f"persistent instance {ref.key} not found in service {ref.service}"
            )
        await self.delete_persistent_instance(request, ref)
        return web.Response(status=204)

    # The remaining methods in this section are called by the handlers in `instances.py`.

    async def write_persistent_instance(
        self, request: web.Request, definition: PersistentInstance
    ) -> Instance:
        await self._authorize_service(request, "register a persistent instance", definition.entry.service_key)
        self._check_namespace_rules(request, definition.entry.service_key)
        return await self._record_writer.write_persistent_instance(definition)

    async def update_persistent_instance(
        self, request: web.Request, ref: EntryRef, update: Callable[[PersistentInstance], PersistentInstance]
    ) -> Instance:
        await self._authorize_service(request, "change a persistent instance", ref.service_key)
        return await self._record_writer.update_persistent_instance(ref, update)

    async def delete_persistent_instance(self, request: web.Request, ref: EntryRef) -> None:
        await self._authorize_service(request, "delete a persistent instance", ref.service_key)
        await self._record_writer.delete_persistent_instance(ref)

    async def force_remove_instance(self, request: web.Request, ref: EntryRef) -> bool:
        """Remove all entries and durable records of an instance, and return whether any existed."""
        await self._authorize(request, "force-remove an instance")
        deleted: list[RecordChange] = []
        if ref in self._records.persistent_instances:
            deleted.append(PersistentInstanceChange(ref, None))
        if ref in self._records.overrides:
            deleted.append(OverrideChange(ref, None))
        if deleted:
            await self._record_service.write_records(*deleted)
        deregistered = self._registry.apply(
            lambda c, now: c.registrations.deregister_from_all(
                ref, include_operators=True, now=now, reason=EventReason.FORCED
            )
        )
        return deregistered or bool(deleted)

    # --- overrides -------------------------------------------------------------------------------------

    async def list_overrides(self, request: web.Request, values: ParameterValues) -> web.Response:
        """List the overrides in one namespace or in all namespaces."""
        self._record_service.check_records_known()
        namespace = None if values[ALL_NAMESPACES] else values[parameters.NAMESPACE]
        wanted, can_read = values[ONLY_PRESENT], await find_service_filter(request)
        overrides = self._records.overrides
        found = (
            OverrideListed(
                namespace=ref.namespace,
                group=ref.group,
                service=ref.service,
                key=ref.key,
                present=present,
                override=override,
            )
            if namespace in {None, ref.namespace}
            and can_read(ref.service_key)
            and wanted in {None, present := self._find_instance(ref) is not None}
            else None
            for ref, override in zip(list(overrides), list(overrides.values()), strict=True)
        )
        return await make_list_response("overrides", found)

    async def get_override(self, _: web.Request, values: ParameterValues) -> web.Response:
        """Get an instance's override."""
        self._record_service.check_records_known()
        ref = parameters.build_instance_ref(values)
        self._check_override_exists(ref)
        return self._make_override_response(ref)

    async def set_override(self, request: web.Request, values: ParameterValues) -> web.Response:
        """Create or replace an instance's override.

        The instance does not have to be registered yet.
        """
        ref = parameters.build_instance_ref(values)
        await self._authorize_override(request, "override an instance", ref)
        wanted = await read_json_body(request, OverrideBody)
        check_description("reason", wanted.reason)
        if wanted.weight is not None:
            check_weight(wanted.weight)
        check_metadata(wanted.metadata, "metadata")
        if wanted.enabled is None and wanted.weight is None and not wanted.metadata:
            raise Problem(
                "bad_value",
                "an override cannot be empty; use DELETE to remove it",
                field="body",
                accepted="an object with at least one of enabled, weight and metadata",
            )
        await self._record_writer.write_override(ref, Override(**msgspec.structs.asdict(wanted)))
        return self._make_override_response(ref)

    async def delete_override(self, request: web.Request, values: ParameterValues) -> web.Response:
        """Delete an instance's override."""
        ref = parameters.build_instance_ref(values)
        await self._authorize_override(request, "delete an override", ref)
        self._record_service.check_records_known()
        self._check_override_exists(ref)
        await self._record_service.write_records(OverrideChange(ref, None))
        return web.Response(status=204)

    async def take_offline(self, request: web.Request, values: ParameterValues) -> web.Response:
        """Take an instance offline.

        Load balancers skip the instance until it is brought back online, even if it restarts or registers
        again.
        """
        ref = parameters.build_instance_ref(values)
        await self._authorize_override(request, "take an instance offline", ref)
        reason = (await read_json_body(request, ReasonBody)).reason if request.can_read_body else ""
        check_description("reason", reason)
        await self._record_writer.update_override(
            ref, lambda known: msgspec.structs.replace(known, enabled=False, reason=reason)
        )
        return self._make_override_response(ref)

    async def take_online(self, request: web.Request, values: ParameterValues) -> web.Response:
        """Bring an instance back online.

        This undoes `offline`, so the instance's registered `enabled` value applies again. Overrides of its
        weight and metadata are kept.
        """
        ref = parameters.build_instance_ref(values)
        await self._authorize_override(request, "bring an instance online", ref)

        def remove_enabled(stored: OverrideChange) -> OverrideChange | None:
            override = stored.override
            if override is None or override.enabled is None:
                return None
            if override.weight is None and not override.metadata:
                return OverrideChange(ref, None)
            return OverrideChange(ref, msgspec.structs.replace(override, enabled=None))

        await self._record_service.update_record(OverrideChange(ref, None), remove_enabled)
        return web.Response(status=204)

    def _find_instance(self, ref: EntryRef) -> Instance | None:
        return find_listed_instance(self._registry.catalog, ref)

    def _check_override_exists(self, ref: EntryRef) -> None:
        if ref not in self._records.overrides:
            raise Problem(
                "not_found", f"instance {ref.key} of service {ref.service} has no override", field="key"
            )

    def _make_override_response(self, ref: EntryRef) -> web.Response:
        override = self._records.overrides.get(ref)
        if override is None:
            raise Problem("conflict", "the override was saved, but a concurrent request has since deleted it")
        return make_json_response(
            OverrideShown(key=ref.key, override=override, instance=self._find_instance(ref))
        )

    # --- service settings --------------------------------------------------------------------------------

    async def list_settings(self, request: web.Request, values: ParameterValues) -> web.Response:
        """List the settings of all services that have any."""
        self._record_service.check_records_known()
        namespace = values[parameters.NAMESPACE_FILTER]
        # Hide instance cluster settings from the operator. It compares the response with its custom
        # resources, which cannot express those settings.
        hidden: dict[str, Any] = {"clusters": {}} if _is_operator_request(request) else {}
        stored, can_read = self._records.service_settings, await find_service_filter(request)
        found = (
            SettingsListed(
                namespace=key.namespace,
                group=key.group,
                service=key.name,
                settings=msgspec.structs.replace(settings, **hidden),
            )
            if namespace in {None, key.namespace} and can_read(key)
            else None
            for key, settings in zip(list(stored), list(stored.values()), strict=True)
        )
        return await make_list_response("services", found)

    async def get_settings(self, _: web.Request, values: ParameterValues) -> web.Response:
        """Get a service's settings."""
        self._record_service.check_records_known()
        return make_json_response(self._find_settings(parameters.build_service_key(values)))

    async def set_settings(self, request: web.Request, values: ParameterValues) -> web.Response:
        """Create or replace a service's settings.

        A service that has settings exists even if it has no instances.
        """
        key = parameters.build_service_key(values)
        await self._authorize_service(request, "change a service's settings", key)
        self._check_namespace_rules(request, key)
        wanted = await read_json_body(request, SettingsBody)
        threshold = wanted.protect_threshold
        if threshold is not None and not 0 <= threshold <= 1:
            raise bad_value(
                "protect_threshold", threshold, "a number between 0 and 1, or unset to disable protection"
            )
        check_metadata(wanted.metadata, "metadata")
        if wanted.check is not None:
            validate_health_check(wanted.check, "check")
        check_cluster_settings(wanted.clusters)  # type: ignore[arg-type]  # has the same fields
        # Convert only now, because the conversion copies metadata of any size twice.
        settings = msgspec.convert(msgspec.to_builtins(wanted), ServiceSettings)
        settings = msgspec.structs.replace(settings, made_by="")
        if settings.balancing is not None:
            check_balancing(settings.balancing, "balancing.")
        if _is_operator_request(request):
            await self._record_writer.write_resource_settings(key, settings)
        else:
            await self._record_writer.write_service_settings(key, settings)
        return make_json_response(settings)

    async def delete_settings(self, request: web.Request, values: ParameterValues) -> web.Response:
        """Delete a service's settings."""
        key = parameters.build_service_key(values)
        await self._authorize_service(request, "change a service's settings", key)
        self._record_service.check_records_known()
        self._find_settings(key)
        if _is_operator_request(request):
            await self._record_writer.write_resource_settings(key, None)
        else:
            await self._record_writer.delete_service_settings(key)
        return web.Response(status=204)

    def _find_settings(self, key: ServiceKey) -> ServiceSettings:
        settings = self._records.service_settings.get(key)
        if settings is None:
            raise Problem("not_found", f"service {key} has no settings", field="service")
        return settings

    # --- namespaces ------------------------------------------------------------------------------------

    async def list_namespaces(self, request: web.Request, _: ParameterValues) -> web.Response:
        """List namespaces.

        A namespace that contains only configurations is listed if the caller can read at least one of them.
        """
        try:
            identity = await authenticate_request(request)
        except Problem:
            # Where reads require credentials, the middleware has already checked them. Elsewhere, an expired
            # token must not hide what anonymous clients can see.
            identity = ANONYMOUS_CLIENT
        self._record_service.check_records_known()
        can_read = await prepare_filter(
            self._configs.access.services.make_filter(identity), self._registry.catalog.services
        )
        found = find_namespaces(
            self._registry.catalog, await self._configs.count_readable(identity), can_read
        )
        names = await run_paced(sort_in_steps(list(found)))
        return await make_list_response("namespaces", (self._describe_namespace(n, can_read) for n in names))

    async def set_namespace(self, request: web.Request, values: ParameterValues) -> web.Response:
        """Set a namespace's description and quotas."""
        await self._authorize(request, "change a namespace")
        namespace = values[parameters.NAMESPACE_IN_PATH]
        wanted = await read_json_body(request, NamespaceBody)
        record = Namespace(**msgspec.structs.asdict(wanted) | {"made_by": ""})
        check_namespace_limits(record)
        await self._record_writer.write_namespace_record(namespace, record)
        return make_json_response(self._describe_namespace(namespace))

    async def delete_namespace(self, request: web.Request, values: ParameterValues) -> web.Response:
        """Delete a namespace's description and quotas.

        The services and configurations in the namespace are not affected.
        """
        await self._authorize(request, "change a namespace")
        namespace = values[parameters.NAMESPACE_IN_PATH]
        self._record_service.check_records_known()
        if namespace not in self._records.namespaces:
            raise Problem(
                "not_found", f"namespace {namespace} has no title, description or quotas", field="namespace"
            )
        await self._record_service.write_records(NamespaceChange(namespace, None))
        return web.Response(status=204)

    def _describe_namespace(self, namespace: str, can_read: ServiceFilter = any_service) -> NamespaceShown:
        usage = count_readable_usage(self._registry.catalog, namespace, can_read)
        return NamespaceShown(
            namespace=namespace,
            services=usage.services,
            instances=usage.instances,
            record=self._records.namespaces.get(namespace),
        )


def _is_operator_request(request: web.Request) -> bool:
    return EPOCH_HEADER in request.headers
