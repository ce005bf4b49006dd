"""Handlers for the Nacos gRPC requests that register, query, and subscribe to instances.

They correspond to the handlers in ``com.alibaba.nacos.naming.remote.rpc.handler``.
"""

import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple

import msgspec

from rollbook.errors import Problem, bad_value
from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import ServiceKey
from rollbook_common.kubernetes.namespace_registration_rules import NO_NAMESPACE_RULES
from rollbook_common.nacos import messages
from rollbook_common.nacos.split_weights import SPLIT_WEIGHT_KEY
from rollbook_common.program.pacing import paced, run_paced, select_paced
from rollbook_common.program.pausable_computations import Steps, sort_in_steps
from rollbook_registry.api.nacos import service_names
from rollbook_registry.api.nacos.client_kinds import CallerKind
from rollbook_registry.api.nacos.context import NacosContext, page_slice
from rollbook_registry.api.nacos.grpc.client_state import GrpcPeer, NacosConnection
from rollbook_registry.api.nacos.grpc.compression import MIN_COMPRESSED_BYTES, compress_message
from rollbook_registry.api.nacos.grpc.fuzzy_service_watches import ServiceWatches
from rollbook_registry.api.nacos.instance_normalization import InstanceInput, clamp_weight, parse_existing_ref
from rollbook_registry.api.nacos.service_info import ServiceInfoQuery
from rollbook_registry.auth.audit import name_registrant
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.config_access import READ, WRITE
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.naming.state.pod_ownership import is_protected_from

type RequestHandler = Callable[..., Awaitable[messages.NacosResponse | bytes]]

REGISTER: Final = "registerInstance"
DEREGISTER: Final = "deregisterInstance"


class _ListResponse(NamedTuple):
    make: Callable[..., messages.NacosResponse]

    def wrap(self, data: bytes) -> messages.NacosResponse:
        return self.make(service_info=msgspec.Raw(data))

    def compress(self, data: bytes) -> Steps[bytes]:
        return compress_message(messages.encode_message(self.wrap(data)))


_SUBSCRIBED_LIST: Final = _ListResponse(partial(messages.SubscribeServiceResponse, message="success"))
_QUERIED_LIST: Final = _ListResponse(messages.QueryServiceResponse)


class NamingRequestHandlers:
    """Handles service discovery requests.

    As in Nacos, a connection has one registration per service, which is either a single instance or a batch.
    A new registration replaces the previous one completely.

    Attributes:
        handlers: Maps the Java class name of each request to its message type and handler.
    """

    def __init__(self, context: NacosContext) -> None:
        self._context = context
        self._access = context.service_access
        settings = context.settings
        self._namespace_rules = settings.namespace_rules if settings.needs_identity else NO_NAMESPACE_RULES
        self.handlers: dict[str, tuple[type[messages.NacosRequest], RequestHandler]] = {
            "InstanceRequest": (messages.InstanceRequest, self.handle_instance_request),
            "PersistentInstanceRequest": (messages.InstanceRequest, self.handle_persistent_instance_request),
            "BatchInstanceRequest": (messages.BatchInstanceRequest, self.handle_batch_request),
            "ServiceQueryRequest": (messages.ServiceQueryRequest, self.handle_service_query),
            "ServiceListRequest": (messages.ServiceListRequest, self.handle_service_list),
            "SubscribeServiceRequest": (messages.SubscribeRequest, self.handle_subscribe_request),
            "NamingFuzzyWatchRequest": (
                messages.NamingFuzzyWatchRequest,
                ServiceWatches(context).handle_watch,
            ),
        }

    async def handle_instance_request(
        self, connection: NacosConnection, identity: ClientIdentity, request: messages.InstanceRequest
    ) -> messages.NacosResponse:
        _check_can_register(connection, identity)
        # A client needs no role to deregister the instances of its own connection.
        key = self._read_allowed_service(identity, request, needs_role=request.type != DEREGISTER)
        _check_instance_type(request)
        entries = []
        if request.type == REGISTER:
            entries.append(_read_registration(connection, key, _read_instance(request)))
        elif key not in connection.published_entries:
            await self._deregister_earlier_instance(connection.peer, identity, key, request.instance)
        connection.registrant = name_registrant(identity, connection.peer.ip)
        await connection.publish_service_entries(key, entries)
        return messages.InstanceResponse(type=request.type or "")

    async def _deregister_earlier_instance(
        self,
        peer: GrpcPeer,
        identity: ClientIdentity,
        key: ServiceKey,
        instance: messages.GrpcInstance | None,
    ) -> None:
        """Remove an instance that was registered on an earlier connection.

        This happens if the sidecar or the registry has restarted since the application registered.
        """
        if instance is None:
            return
        ref = None
        with contextlib.suppress(Problem):  # No instance can have an invalid port or cluster name.
            ref = parse_existing_ref(key, instance.ip or "", instance.port or 0, instance.cluster_name or "")
        if ref is None:
            return
        if peer.pod is None:
            if is_protected_from(
                self._context.registry.catalog.groups, ref, name_registrant(identity, peer.ip)
            ):
                return
            with contextlib.suppress(Problem):  # Without permission, the instance expires instead.
                self._access.check_access(identity, key, WRITE)
                self._context.registry.apply(lambda c, now: c.registrations.deregister_disconnected(ref, now))
        elif ref.ip in peer.pod.addresses:
            self._access.check_access(identity, key, WRITE)
            await self._context.registry.deregister_everywhere(ref, include_operators=False)

    async def handle_persistent_instance_request(
        self, _: NacosConnection, identity: ClientIdentity, request: messages.InstanceRequest
    ) -> messages.NacosResponse:
        permissions.check_can_write_record(identity, "write a persistent instance")
        key = self._read_allowed_service(identity, request)
        instance = _to_instance_input(_read_instance(request), ephemeral=False)
        _check_instance_type(request)
        if request.type == REGISTER:
            entry = instance.to_checked_entry(key)
            with self._context.service_persistence.reserve_service(key, ephemeral=False):
                await self._context.record_writer.write_persistent_entry(entry)
        elif named := parse_existing_ref(key, instance.ip, instance.port, instance.cluster):
            await self._context.record_writer.catch_up()
            ref = self._find_persistent_ref(named)
            if ref is not None:
                await self._context.record_writer.delete_persistent_instance(ref)
        return messages.InstanceResponse(type=request.type or "")

    def _find_persistent_ref(self, ref: EntryRef) -> EntryRef | None:
        """Find the persistent instance at an endpoint, even if it belongs to a different cluster."""
        if self._context.record_writer.find_persistent_instance(ref) is not None:
            return ref
        service = self._context.registry.catalog.get_service(ref.service_key)
        for instance in service.instances.values() if service is not None else ():
            if not instance.ephemeral and (instance.ip, instance.port) == (ref.ip, ref.port):
                return msgspec.structs.replace(ref, cluster=instance.cluster)
        return None

    async def handle_batch_request(
        self, connection: NacosConnection, identity: ClientIdentity, request: messages.BatchInstanceRequest
    ) -> messages.NacosResponse:
        _check_can_register(connection, identity)
        key = self._read_allowed_service(identity, request)
        if request.type != messages.BATCH_REGISTER:
            raise bad_value("type", request.type, messages.BATCH_REGISTER)
        instances = request.instances or ()
        # Check the limit first to avoid validating every instance of an oversized batch.
        connection.check_entry_limit(key, len(instances))
        # If the batch contains the same instance twice, the last occurrence wins.
        by_ref = {}
        async for instance in paced(instances):
            entry = _to_ephemeral_entry(connection, key, instance)
            by_ref[entry.ref] = entry
        entries = [] if connection.is_closed else list(by_ref.values())
        connection.registrant = name_registrant(identity, connection.peer.ip)
        await connection.publish_service_entries(key, entries)
        return messages.BatchInstanceResponse(type=request.type)

    async def handle_service_query(
        self, connection: NacosConnection, identity: ClientIdentity, request: messages.ServiceQueryRequest
    ) -> messages.NacosResponse | bytes:
        healthy_only = bool(request.healthy_only or request.health_only)
        key = _read_service(request)
        self._access.check_access(identity, key, READ)
        query = connection.make_query(key, request.cluster or "", healthy_only=healthy_only)
        connection.note_lookup(key, query.clusters)
        return await self._respond_with_list(connection, identity, request, key, query)

    async def _respond_with_list(
        self,
        connection: NacosConnection,
        identity: ClientIdentity,
        request: messages.NamingRequest,
        key: ServiceKey,
        query: ServiceInfoQuery,
    ) -> messages.NacosResponse | bytes:
        """Respond to a lookup or a subscription, with a compressed message if other clients can share it."""
        if self._access.hides_secrets(identity, key):
            query = query.without_secrets()
        lists = self._context.service_info_cache
        form = _SUBSCRIBED_LIST if isinstance(request, messages.SubscribeRequest) else _QUERIED_LIST
        has_private = key in self._context.registry.catalog.services.with_private
        if has_private and (private := lists.encode_private_list(key, query, connection.machine)):
            return form.wrap(private)
        # A response that echoes a request ID cannot be shared. The Java and Python clients send no ID.
        convert = form.compress if connection.stream.accepts_gzip and not request.request_id else None
        data = lists.find_encoded_list(key, query)
        if data is None:
            # Encode one large list at a time, so that a client's concurrent queries do not each hold a copy.
            async with connection.large_list_turn:
                data = await lists.load_large_list(key, query, convert)
                if data and convert:
                    return data
                data = data or b"".join([part async for part in paced(lists.encode_large_list(key, query))])
        elif convert and len(data) >= MIN_COMPRESSED_BYTES:
            return await lists.load_large_list(key, query, convert) or form.wrap(data)
        return form.wrap(data)

    async def handle_service_list(
        self, _: NacosConnection, identity: ClientIdentity, request: messages.ServiceListRequest
    ) -> messages.NacosResponse:
        """Return one page of the service names in a group."""
        can_read = self._access.authorize_listing(identity)
        wanted = service_names.parse_service_key("-", request.group_name or "", request.namespace or "")
        services = self._context.registry.catalog.services.services_in(wanted.namespace)
        found = await select_paced(services, lambda s: s.key.group == wanted.group and can_read(s.key))
        names = await run_paced(sort_in_steps([s.key.name for s in found]))
        page = page_slice(request.page_no or 1, request.page_size or 0)
        return messages.ServiceListResponse(count=len(names), service_names=names[page])

    async def handle_subscribe_request(
        self, connection: NacosConnection, identity: ClientIdentity, request: messages.SubscribeRequest
    ) -> messages.NacosResponse | bytes:
        key, clusters = _read_service(request), request.clusters or ""
        if not request.subscribe:
            connection.unsubscribe_from_service(key, clusters)
        self._access.check_access(identity, key, READ)  # Both responses contain the list.
        query = connection.make_query(key, clusters)
        if request.subscribe and connection.peer.kind.keeps_newer_cache:
            self._context.service_info_cache.renew_ref_time(key)
        service = self._context.registry.catalog.get_service(key)
        version = service.version if service else 0
        response = await self._respond_with_list(connection, identity, request, key, query)
        # Subscribe after encoding. Otherwise, a push could overtake the response, and the client would
        # replace the pushed list with the older one.
        if request.subscribe and not connection.is_closed:
            self._access.check_access(identity, key, READ)
            connection.subscribe_to_service(
                key,
                clusters,
                self._access.make_live_filter(identity),
                self._access.make_secret_filter(identity),
            )
            if connection.peer.kind.overwrites_pushes:
                connection.resend_if_changed(key, clusters, version)
        return response

    def _read_allowed_service(
        self, identity: ClientIdentity, request: messages.NamingRequest, *, needs_role: bool = True
    ) -> ServiceKey:
        key = _read_service(request)
        if needs_role:
            self._access.check_access(identity, key, WRITE)
        permissions.check_can_register_in_service(identity, key, self._namespace_rules)
        return key


def _check_can_register(connection: NacosConnection, identity: ClientIdentity) -> None:
    # Skip the ownership check for an ordinary relayed pod, because its instances have no owner.
    # `_to_ephemeral_entry` checks their addresses instead.
    if connection.peer.pod is None or not connection.peer.pod.is_restricted:
        permissions.check_can_act_for_owner(identity, "")


def is_own_deregistration(connection: NacosConnection, request: messages.NacosRequest | None) -> bool:
    if not isinstance(request, messages.InstanceRequest) or request.type != DEREGISTER:
        return False
    return _read_service(request) in connection.published_entries


def _read_registration(
    connection: NacosConnection, key: ServiceKey, instance: messages.GrpcInstance
) -> Entry:
    """The Go client updates an instance by registering it again, possibly with a weight that it looked up."""
    entry, former = _to_ephemeral_entry(connection, key, instance), connection.published_entries.get(key)
    is_go = connection.peer.kind.caller is CallerKind.GO
    if (
        is_go
        and former
        and former[0].weight != entry.weight
        and SPLIT_WEIGHT_KEY not in (instance.metadata or ())
    ):
        weight = connection.lists.restore_unmarked_weight(
            entry.ref, entry.weight, connection.make_query(key, "")
        )
        return msgspec.structs.replace(entry, weight=weight)
    return entry


def _to_ephemeral_entry(
    connection: NacosConnection, key: ServiceKey, instance: messages.GrpcInstance
) -> Entry:
    entry = _to_instance_input(instance, ephemeral=True).to_checked_entry(key)
    if connection.peer.pod is not None:
        connection.peer.pod.check_address(entry.ip)
    return entry


def _read_service(request: messages.NamingRequest) -> ServiceKey:
    if not request.service_name:
        raise Problem("bad_value", "serviceName is required", accepted="a service name")
    return service_names.parse_service_key(
        request.service_name, request.group_name or "", request.namespace or ""
    )


def _read_instance(request: messages.InstanceRequest) -> messages.GrpcInstance:
    if request.instance is None:
        raise Problem("bad_value", "instance is required", field="instance", accepted="an instance")
    return request.instance


def _to_instance_input(instance: messages.GrpcInstance, *, ephemeral: bool) -> InstanceInput:
    if not instance.ip:
        raise Problem("bad_value", "instance.ip is required", field="instance.ip", accepted="an address")
    return InstanceInput(
        ip=instance.ip,
        port=instance.port or 0,
        cluster=instance.cluster_name or "",
        weight=1.0 if instance.weight is None else clamp_weight(instance.weight),
        enabled=instance.enabled is not False,
        healthy=instance.healthy is not False,
        ephemeral=ephemeral,
        metadata={k: v for k, v in (instance.metadata or {}).items() if v is not None},
        instance_id=instance.instance_id or "",
    )


def _check_instance_type(request: messages.InstanceRequest) -> None:
    if request.type not in {REGISTER, DEREGISTER}:
        raise bad_value("type", request.type, f"{REGISTER} or {DEREGISTER}")
