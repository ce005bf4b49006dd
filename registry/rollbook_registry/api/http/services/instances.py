"""Routes for looking up services and for managing their instances.

Ephemeral instances are registered directly in the catalog, each with its own lease. Persistent instances use
the same URLs, but their writes are delegated to `PersistentInstancesApi`. The most frequent requests also
have a ``make_*_handler`` variant for the fast path.

The sidecar serves lookups at the same URLs as the registry.
"""

import asyncio
from typing import Annotated, Any, Final

import msgspec
from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.model import Entry, EntryRef, Instance, ServiceCount, ServiceList, ServicePage, check_entry
from rollbook.model.identifiers import (
    DEFAULT_CLUSTER,
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    NO_PORT,
    InstanceKey,
    LeaseId,
    ServiceKey,
)
from rollbook.model.limits import MAX_BODY_BYTES, METADATA_LIMIT
from rollbook.model.records import Check, PersistentInstance, validate_health_check
from rollbook_common.api.responses import RegistrationResult
from rollbook_common.net.http_fast_path import FastPathRequest
from rollbook_common.program.pacing import select_paced
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.declarations import parameters, schemas
from rollbook_registry.api.declarations.api_request import ApiRequest, decode_json_body
from rollbook_registry.api.declarations.dry_run import DRY_RUN
from rollbook_registry.api.declarations.route_types import (
    FastPathReply,
    HttpReply,
    ImmediateHandler,
    ParameterValues,
    RequestBody,
    ResponseSpec,
    RouteAccess,
    fast_path_for,
    route,
)
from rollbook_registry.api.http.records.persistent_instances import PersistentInstancesApi
from rollbook_registry.api.serving.json_stream import make_large_response
from rollbook_registry.api.serving.list_cache import ListQuery, ServiceListCache
from rollbook_registry.api.serving.long_polls import LongPolls
from rollbook_registry.api.serving.middleware import dump_json, make_json_response
from rollbook_registry.api.serving.service_access import find_service_filter
from rollbook_registry.auth.audit import audit_as, get_audited_request, name_registrant, note_effect
from rollbook_registry.auth.audit_changes import compare_fields
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.leases import LeaseKind, http_lease_id

MAX_SERVICE_PAGE_SIZE: Final = 1000
"""The maximum page size of ``GET /services``."""

PAGE: Final = parameters.make_integer_parameter(
    "page", 1, minimum=1, maximum=1_000_000, description="The page number, starting at 1."
)
SERVICES_PER_PAGE: Final = parameters.make_integer_parameter(
    "size", 100, minimum=1, maximum=MAX_SERVICE_PAGE_SIZE, description="The number of services per page."
)
FORCE: Final = parameters.make_boolean_parameter(
    "force",
    "Removes the instance regardless of who registered it, including the operator, and deletes its durable "
    "records. Requires an administrator.",
)
TERM: Final = parameters.make_integer_parameter(
    "term",
    0,
    minimum=0,
    maximum=2**53,
    description="The term that was returned at registration. A heartbeat with an outdated term is rejected, "
    "and 0 skips this check.",
)

type PortField = Annotated[int, msgspec.Meta(extra_json_schema=schemas.PORT)]
type IpField = Annotated[str, msgspec.Meta(extra_json_schema=schemas.IP)]
type ClusterField = Annotated[str, msgspec.Meta(extra_json_schema=schemas.CLUSTER)]
type WeightField = Annotated[float, msgspec.Meta(extra_json_schema=schemas.WEIGHT)]
MetadataField = Annotated[dict[str, str], msgspec.Meta(extra_json_schema=schemas.METADATA)]
type InstanceIdField = Annotated[str, msgspec.Meta(extra_json_schema=schemas.INSTANCE_ID)]
type OwnerField = Annotated[str, msgspec.Meta(extra_json_schema=schemas.OWNER)]


class InstanceBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """An instance to register.

    `check` configures the registry's health check, and is allowed only if `ephemeral` is false.
    """

    ip: IpField
    port: PortField
    cluster: ClusterField = DEFAULT_CLUSTER
    weight: WeightField = 1.0
    enabled: bool = True
    metadata: MetadataField = {}
    instance_id: InstanceIdField = ""
    owner: OwnerField = ""
    alive: bool = True
    ephemeral: bool = True
    check: Check | None = None

    def build_validated_entry(self, key: ServiceKey) -> Entry:
        entry = check_entry(
            Entry(
                service=key.name,
                namespace=key.namespace,
                group=key.group,
                ip=self.ip,
                port=self.port,
                cluster=self.cluster,
                weight=self.weight,
                enabled=self.enabled,
                metadata=self.metadata,
                instance_id=self.instance_id,
                owner=self.owner,
                alive=self.alive,
                ephemeral=self.ephemeral,
            ),
            # A persistent instance that a Nacos client registered without a port must be restorable.
            least_port=1 if self.ephemeral else NO_PORT,
        )
        if self.check is not None:
            if self.ephemeral:
                raise bad_value(
                    "check", self.check.type, "omitted for an ephemeral instance, which relies on heartbeats"
                )
            validate_health_check(self.check, "check")
        if entry.owner and not self.ephemeral:
            raise bad_value(
                "owner", entry.owner, "omitted for a persistent instance, which cannot belong to a pod"
            )
        return entry


class InstanceChange(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A partial update to an instance. Omitted fields keep their current values."""

    weight: WeightField | None = None
    enabled: bool | None = None
    metadata: MetadataField | None = None
    check: Check | None = None


_HEARTBEAT_REPLY: Final = HttpReply(202)
_DEREGISTERED_REPLY: Final = HttpReply(204)
_PERSISTENT_INSTANCE_RULES: Final = {
    "if": {"properties": {"ephemeral": {"const": False}}, "required": ["ephemeral"]},
    "then": {"properties": {"owner": {"const": ""}}},
    "else": {"properties": {"check": {"type": "null"}, "port": {"minimum": 1}}},
}
_REVISION_HEADER: Final = {"ETag": "The revision of the instance list, in quotes."}

_EXAMPLE_BODY: Final = {"ip": "10.0.0.7", "port": 8080, "metadata": {"version": "2"}}
_EXAMPLE_RESULT: Final = RegistrationResult(
    instance=Instance(
        key=InstanceKey("10.0.0.7:8080:DEFAULT"), ip="10.0.0.7", port=8080, metadata={"version": "2"}
    ),
    term=1,
)
_EXAMPLE_LIST: Final = ServiceList(
    namespace=DEFAULT_NAMESPACE,
    group=DEFAULT_GROUP,
    service="orders",
    revision="3cf37261.7",
    settled=True,
    instances=[_EXAMPLE_RESULT.instance],
)


class InstancesApi:
    """Serves each request either through aiohttp or through the fast path, with the same result.

    For lookups, registrations, and heartbeats, both variants call the same synchronous method, so they cannot
    drift apart. A ``make_*_handler`` method parses the URL once and returns a handler that the fast path
    reuses. That handler returns ``None`` to pass a request to aiohttp, for example if the request must wait
    for the store or for a change.
    """

    def __init__(
        self, context: ApiContext, persistent_api: PersistentInstancesApi, long_polls: LongPolls
    ) -> None:
        self._registry = context.registry
        self._settings = context.settings
        self._hides_secrets = context.service_access.hides_secrets
        self._persistent_api = persistent_api
        self._list_cache = ServiceListCache(context)
        self._long_polls = long_polls
        self._heartbeat_counts = context.metrics.heartbeats.counts

    @route(
        "GET",
        "/services",
        ResponseSpec(200, "One page of services, sorted by group and name.", type=ServicePage),
        operation_id="services",
        parameters=(parameters.NAMESPACE, parameters.GROUP_FILTER, PAGE, SERVICES_PER_PAGE),
    )
    async def list_services(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the services in a namespace, with their instance counts."""
        group, page, size = values[parameters.GROUP_FILTER], values[PAGE], values[SERVICES_PER_PAGE]
        can_read = await find_service_filter(request)
        in_namespace = self._registry.catalog.services.services_in(values[parameters.NAMESPACE])
        services = await select_paced(
            in_namespace, lambda s: group in {None, s.key.group} and can_read(s.key), sort_key=lambda s: s.key
        )
        counts = [
            ServiceCount(
                namespace=s.key.namespace,
                group=s.key.group,
                service=s.key.name,
                instances=len(s.instances),
                healthy=s.healthy,
                offline=s.offline,
                cannot_serve=s.cannot_serve,
                private=s.private.count if s.private else 0,
            )
            for s in services[(page - 1) * size : page * size]
        ]
        return make_json_response(ServicePage(total=len(services), page=page, size=size, services=counts))

    @route(
        "GET",
        "/services/{service}",
        ResponseSpec(
            200,
            "The instance list. It includes unhealthy instances unless they are filtered out.",
            type=ServiceList,
            headers=_REVISION_HEADER,
            example=_EXAMPLE_LIST,
        ),
        ResponseSpec(304, "The current revision matches `If-None-Match`.", headers=_REVISION_HEADER),
        operation_id="service",
        parameters=(
            *parameters.SERVICE_PARAMETERS,
            *parameters.FILTER_PARAMETERS,
            parameters.WAIT,
            parameters.REVISION,
        ),
        extra_error_codes=("limit_reached",),
    )
    async def list_instances(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the instances of a service.

        An unknown service returns an empty list rather than an error.
        """
        key = parameters.build_service_key(values)
        wait, revision = values[parameters.WAIT], values[parameters.REVISION]
        if wait and revision is None:
            raise Problem(
                "bad_value",
                "revision is required when wait is set",
                field="revision",
                accepted="the revision from an earlier response",
            )
        identity, filter_ = await request.identify_reader(), parameters.build_instance_filter(values)
        query = ListQuery(filter_, self._hides_secrets(identity, key))
        if wait and revision == self._list_cache.get_list_revision(key, query):
            await self._wait_for_list_change(request, key, wait)
            query = ListQuery(filter_, self._hides_secrets(identity, key))  # a role may have changed
        reply = self._make_list_reply(key, query, request.headers.get("If-None-Match", ""))
        if reply is not None:
            return reply.make_aiohttp_response()
        etag = f'"{self._list_cache.get_list_revision(key, query)}"'
        data = await self._list_cache.load_large_list(key, query)
        if data is not None:
            return HttpReply(200, data, etag).make_aiohttp_response()
        etag = f'"{self._list_cache.get_list_revision(key, query)}"'
        response = await make_large_response(self._list_cache.encode_large_list(key, query))
        response.headers["ETag"] = etag
        return response

    @fast_path_for(list_instances)
    def make_list_handler(self, values: ParameterValues) -> ImmediateHandler:
        key, filter_ = parameters.build_service_key(values), parameters.build_instance_filter(values)
        waits = values[parameters.WAIT]
        complete, redacted = ListQuery(filter_), ListQuery(filter_, hides_secrets=True)

        def handle(request: FastPathRequest, identity: ClientIdentity) -> HttpReply | None:
            query = redacted if self._hides_secrets(identity, key) else complete
            return None if waits else self._make_list_reply(key, query, request.head.if_none_match)

        return handle

    def _make_list_reply(self, key: ServiceKey, query: ListQuery, if_none_match: str) -> HttpReply | None:
        """Return the response, or ``None`` if the list is too large to encode at once."""
        etag = f'"{self._list_cache.get_list_revision(key, query)}"'
        if if_none_match and etag in if_none_match:
            return HttpReply(304, etag=etag)
        data = self._list_cache.find_encoded_list(key, query)
        return None if data is None else HttpReply(200, data, etag)

    async def _wait_for_list_change(self, request: ApiRequest, key: ServiceKey, timeout: float) -> None:
        changed = asyncio.Event()
        stop_watching = self._registry.subscriptions.watch_service(key, changed.set)
        try:
            await self._long_polls.wait_for_event(request.http, changed, timeout)
        finally:
            stop_watching()

    @route(
        "POST",
        "/services/{service}/instances",
        ResponseSpec(201, "The instance was registered.", type=RegistrationResult, example=_EXAMPLE_RESULT),
        operation_id="register",
        parameters=parameters.SERVICE_PARAMETERS,
        body=RequestBody(
            type=InstanceBody,
            description="The instance to register.",
            example=_EXAMPLE_BODY,
            additional_schema=_PERSISTENT_INSTANCE_RULES,
        ),
        access=RouteAccess.WRITE_RECORDS,
        extra_error_codes=("pod_terminating", "pod_gone", "limit_reached", "precondition_failed"),
        allows_dry_run=True,
    )
    async def register_instance(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Register an instance.

        An ephemeral instance must send a heartbeat every 5 seconds. With `"ephemeral": false`, the instance
        is persistent, and the registry checks its health instead. A new persistent instance is alive until
        its first check, unless `alive` is false.

        With `If-Match`, a persistent instance is replaced only if its `etag` in the list of persistent
        instances matches. With `If-None-Match: *`, an existing persistent instance is never replaced.
        """
        identity = await request.authenticate()
        body = await request.read_json(InstanceBody)
        entry = body.build_validated_entry(parameters.build_service_key(values))
        get_audited_request().target = f"{entry.service_key}/{entry.ref.key}"
        if entry.ephemeral:
            if values[DRY_RUN]:
                self._check_ephemeral(identity, entry, entry.ref)
                lease = http_lease_id(entry)
                self._registry.catalog.http_instances.check_http_instance(lease, entry, self._registry.now())
                return web.Response(status=204)
            return self._register_ephemeral(identity, request.client_ip, entry).make_aiohttp_response()
        stored = await self._persistent_api.write_persistent_instance(
            request, PersistentInstance(entry=entry, check=body.check)
        )
        return make_json_response(RegistrationResult(instance=stored, term=0), status=201)

    @fast_path_for(register_instance)
    def make_register_handler(self, values: ParameterValues) -> ImmediateHandler:
        key = parameters.build_service_key(values)

        def handle(request: FastPathRequest, identity: ClientIdentity) -> HttpReply | None:
            body = decode_json_body(request.body, InstanceBody)
            if not body.ephemeral or body.owner:
                # Fall back to aiohttp: a persistent instance has to wait for the store, and a pod's instance
                # can be rejected if the operator has not declared it.
                return None
            return self._register_ephemeral(identity, request.peer, body.build_validated_entry(key))

        return handle

    def _check_ephemeral(self, identity: ClientIdentity, entry: Entry, ref: EntryRef) -> None:
        permissions.check_can_act_for_owner(identity, entry.owner)
        permissions.check_can_register_in_service(identity, entry.service_key, self._settings.namespace_rules)
        self._registry.catalog.operators.check_not_refused_by_operator(ref)

    def _register_ephemeral(self, identity: ClientIdentity, address: str, entry: Entry) -> HttpReply:
        ref = entry.ref
        self._check_ephemeral(identity, entry, ref)
        lease = http_lease_id(ref)
        term = self._registry.register_http_instance(lease, entry, client=name_registrant(identity, address))
        shown = self._registry.catalog.find_instance(ref, lease)
        assert shown is not None  # noqa: S101  # the operator allows it, so it must be listed
        return HttpReply(201, dump_json(RegistrationResult(instance=shown, term=term)))

    @route(
        "PUT",
        "/services/{service}/instances/{key}/beat",
        ResponseSpec(202, "The heartbeat was recorded, or the instance will be registered."),
        operation_id="beat",
        parameters=(parameters.INSTANCE_KEY, *parameters.SERVICE_PARAMETERS, TERM),
        body=RequestBody(
            type=InstanceBody,
            description="The instance to register if it is unknown. It must match the key in the URL.",
            required=False,
            example=_EXAMPLE_BODY,
        ),
        access=RouteAccess.AUTHENTICATED,
        extra_error_codes=(
            "unknown_instance",
            "lease_ended",
            "stale_term",
            "pod_terminating",
            "pod_gone",
            "limit_reached",
        ),
    )
    async def receive_heartbeat(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Send a heartbeat for an instance.

        If the instance is unknown and the request has a body, the registry responds first and then registers
        the instance.
        """
        identity = await request.authenticate()
        ref = parameters.build_instance_ref(values)
        try:
            data = await request.read_limited(MAX_BODY_BYTES, METADATA_LIMIT)
            return self._record_heartbeat(
                identity, http_lease_id(ref), ref, values[TERM], data
            ).make_aiohttp_response()
        except Problem:
            self._heartbeat_counts["http", "refused"] += 1
            raise

    @fast_path_for(receive_heartbeat)
    def make_heartbeat_handler(self, values: ParameterValues) -> ImmediateHandler:
        ref, term = parameters.build_instance_ref(values), values[TERM]
        lease = http_lease_id(ref)

        def handle(request: FastPathRequest, identity: ClientIdentity) -> HttpReply:
            return self._record_heartbeat(identity, lease, ref, term, request.body)

        return handle

    def _record_heartbeat(
        self, identity: ClientIdentity, lease: LeaseId, ref: EntryRef, term: int, body: bytes
    ) -> HttpReply:
        permissions.check_can_act_for_owner(identity, ref.owner)
        permissions.check_can_register_in_service(identity, ref.service_key, self._settings.namespace_rules)
        sent_entry = None
        if body:
            sent_entry = decode_json_body(body, InstanceBody).build_validated_entry(ref.service_key)
            if not sent_entry.ephemeral:
                raise bad_value("ephemeral", False, "true, because persistent instances send no heartbeats")  # noqa: FBT003
            if sent_entry.ref != ref:
                raise bad_value(
                    "body",
                    _format_entry_ref(sent_entry.ref),
                    f"the same instance as in the URL ({_format_entry_ref(ref)})",
                )
        try:
            self._registry.record_http_heartbeat(lease, ref, term=term)
        except Problem as problem:
            if problem.code != "unknown_instance" or sent_entry is None:
                raise
            entry = sent_entry
            self._registry.defer_command(lambda c, now: _register_unknown_instance(c, lease, entry, now))
            self._heartbeat_counts["http", "registered"] += 1
        else:
            self._heartbeat_counts["http", "heard"] += 1
        return _HEARTBEAT_REPLY

    @route(
        "PATCH",
        "/services/{service}/instances/{key}",
        ResponseSpec(200, "The instance was updated.", type=RegistrationResult, example=_EXAMPLE_RESULT),
        operation_id="change",
        parameters=(parameters.INSTANCE_KEY, *parameters.SERVICE_PARAMETERS),
        body=RequestBody(type=InstanceChange, description="The fields to update.", example={"weight": 2.0}),
        access=RouteAccess.WRITE_RECORDS,
        extra_error_codes=("unknown_instance", "pod_terminating", "pod_gone"),
    )
    async def change_instance(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Update an instance.

        The instance must be persistent or have been registered over HTTP.
        """
        identity = await request.authenticate()
        ref = parameters.build_instance_ref(values)
        permissions.check_can_act_for_owner(identity, ref.owner)
        change = await request.read_json(InstanceChange)
        new = {
            name: value
            for name in ("weight", "enabled", "metadata")
            if (value := getattr(change, name)) is not None
        }
        lease_id = http_lease_id(ref)
        lease = self._registry.catalog.get_lease(lease_id)
        held = lease.find_entry(ref) if lease is not None and lease.kind is LeaseKind.HTTP else None
        if lease is None or held is None:
            return await self._change_persistent_instance(request, ref, new, change.check)
        if change.check is not None:
            raise Problem(
                "conflict",
                "cannot set a health check on an ephemeral instance, which relies on heartbeats",
                field="check",
                accepted="omitted for an ephemeral instance",
            )
        entry = check_entry(
            msgspec.structs.replace(held.entry, alive=not held.down, **new), least_port=NO_PORT
        )
        self._registry.catalog.operators.check_not_refused_by_operator(ref)
        if any(getattr(entry, name) != getattr(held.entry, name) for name in new):
            note_effect()
            get_audited_request().add_changes([*compare_fields(held.entry, entry)])
        self._registry.apply(lambda c, now: c.registrations.register_entries(lease_id, [entry], now))
        shown = self._registry.catalog.find_instance(ref, lease_id)
        assert shown is not None  # noqa: S101  # the operator allows it, so it must be listed
        return make_json_response(RegistrationResult(instance=shown, term=max(held.term, 1)))

    async def _change_persistent_instance(
        self, request: ApiRequest, ref: EntryRef, new: dict[str, Any], check: Check | None
    ) -> web.Response:
        if ref not in self._registry.catalog.durable_records.persistent_instances:
            raise Problem(
                "unknown_instance",
                "no instance with this key was registered over HTTP; an instance registered by a session can "
                "be updated only through that session",
            )
        if check is not None:
            validate_health_check(check, "check")

        def change(current: PersistentInstance) -> PersistentInstance:
            entry = check_entry(msgspec.structs.replace(current.entry, **new), least_port=NO_PORT)
            return PersistentInstance(entry=entry, check=check or current.check)

        stored = await self._persistent_api.update_persistent_instance(request, ref, change)
        return make_json_response(RegistrationResult(instance=stored, term=0))

    @route(
        "DELETE",
        "/services/{service}/instances/{key}",
        ResponseSpec(204, "The instance was deregistered."),
        operation_id="deregister",
        parameters=(parameters.INSTANCE_KEY, *parameters.SERVICE_PARAMETERS, FORCE),
        access=RouteAccess.WRITE_RECORDS,
        extra_error_codes=("unknown_instance", "registry_unreachable", "precondition_failed"),
    )
    async def deregister_instance(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Deregister an instance.

        With `force`, this also removes the operator's registration and deletes any override.
        """
        identity = await request.authenticate()
        ref = parameters.build_instance_ref(values)
        if values[FORCE]:
            audit_as("instance.remove")
            get_audited_request().details["force"] = "true"
            gone = await self._persistent_api.force_remove_instance(request, ref)
        else:
            permissions.check_can_act_for_owner(identity, ref.owner)
            operators = permissions.can_remove_operator_entries(identity)
            async with self._registry.order_across_replicas():
                is_own = self._is_own_instance(identity, request.client_ip, ref)
                gone = await self._registry.deregister_everywhere(ref, include_operators=operators)
                if gone and not (is_own and get_audited_request().is_routine):
                    audit_as("instance.remove")
            if not gone and await self._persistent_api.has_persistent_instance(ref):
                await self._persistent_api.delete_persistent_instance(request, ref)
                gone = True
        if not gone:
            raise Problem("unknown_instance", f"instance not found in service {ref.service}")
        note_effect()
        return web.Response(status=204)

    @fast_path_for(deregister_instance)
    def make_deregister_handler(self, values: ParameterValues) -> ImmediateHandler:
        ref, force = parameters.build_instance_ref(values), values[FORCE]

        def handle(request: FastPathRequest, identity: ClientIdentity) -> FastPathReply:
            if force or not self._is_own_instance(identity, request.peer, ref):
                return None
            permissions.check_can_act_for_owner(identity, ref.owner)
            is_removed = self._registry.deregister_http_instance(http_lease_id(ref), ref)
            return _DEREGISTERED_REPLY if is_removed else None

        return handle

    def _is_own_instance(self, identity: ClientIdentity, address: str, ref: EntryRef) -> bool:
        if ref.owner and ref.owner == identity.pod_uid:
            return True
        return self._registry.is_own_instance(http_lease_id(ref), ref, name_registrant(identity, address))


def _register_unknown_instance(catalog: Catalog, lease: LeaseId, entry: Entry, now: float) -> None:
    known = catalog.get_lease(lease)
    if not catalog.ended_leases.has_http_instance_ended(lease) and (
        known is None or entry.ref not in known.entries
    ):
        catalog.http_instances.register_http_instance(lease, entry, term=0, now=now, from_heartbeat=True)


def _format_entry_ref(ref: EntryRef) -> str:
    return f"{ref.key} of {ref.service_key}"
