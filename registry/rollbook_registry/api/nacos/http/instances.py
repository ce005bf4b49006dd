"""Handlers for instance registration, heartbeats, updates, and lookups in all Nacos HTTP API versions.

As in the native API, each instance has its own lease. These handlers never modify instances that the
operator or a sidecar has registered. ``naming/state/pod_ownership.py`` decides who can change the instances
that a pod's application has registered.
"""

import asyncio
from collections.abc import Callable
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from rollbook.errors import bad_size
from rollbook.model import HEARTBEAT_INTERVAL_KEY, Entry, EntryRef, Instance
from rollbook.model.identifiers import NO_PORT, LeaseId, ServiceKey, format_instance_key, unmap_ipv4
from rollbook.model.records import PersistentInstance
from rollbook_common.nacos.split_weights import SPLIT_WEIGHT_KEY, restore_metadata, restore_weight
from rollbook_registry.api.declarations.route_types import HttpReply
from rollbook_registry.api.nacos.client_kinds import CallerKind, find_client_kind
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.http.call_types import PreparedCall
from rollbook_registry.api.nacos.http.errors import NacosError, NacosErrorCode, invalid_request, not_found
from rollbook_registry.api.nacos.http.health_and_switches import NacosSwitches
from rollbook_registry.api.nacos.http.instance_overrides import InstanceOverrides
from rollbook_registry.api.nacos.http.instance_parameters import read_instance_entry
from rollbook_registry.api.nacos.http.parameters import Parameters, parse_json_parameter, parse_nacos_metadata
from rollbook_registry.api.nacos.http.response_formats import V1, RequestContext, V1Codec
from rollbook_registry.api.nacos.instance_normalization import (
    InstanceInput,
    clamp_weight,
    normalize_ip,
    parse_existing_ref,
)
from rollbook_registry.api.nacos.relayed_pods import RelayedPod
from rollbook_registry.api.nacos.service_info import NacosTransport, ServiceInfoQuery
from rollbook_registry.api.nacos.service_names import (
    GROUP_SEPARATOR,
    grouped_service_name,
    parse_cluster_name,
    parse_service_key,
)
from rollbook_registry.api.nacos.udp import NacosUdpSubscribers
from rollbook_registry.auth.audit import audit_as, name_registrant, note_effect
from rollbook_registry.auth.core.config_access import READ
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.leases import LeaseEntry, http_lease_id
from rollbook_registry.naming.model.metadata_size import metadata_size
from rollbook_registry.naming.model.record_kinds import Override
from rollbook_registry.naming.model.registrants import POD_PREFIX
from rollbook_registry.naming.model.shared_networks import Machine, identify_caller
from rollbook_registry.naming.state.pod_ownership import (
    find_relayed_pod,
    is_protected_from,
    make_outsider_error,
)

log = structlog.get_logger("rollbook.nacos")


MAX_BATCH_INSTANCES: Final = 1000
"""Maximum number of instances that one ``metadata/batch`` request can update."""

MAX_BATCH_METADATA: Final = 32 * 1024 * 1024
"""Maximum memory for the metadata that one ``metadata/batch`` request copies to its instances."""

MAX_CONCURRENT_WRITES: Final = 32
"""Maximum number of concurrent store writes for one ``metadata/batch`` request."""

HEARTBEAT_ACCEPTED: Final = 10200
UNKNOWN_INSTANCE: Final = 20404
"""The heartbeat response code that tells the client to register again."""

_MAX_CACHED_REPLIES: Final = 1000

_UNKNOWN_INSTANCE_V3: Final = HttpReply(200, b'{"code":21003,"message":"instance not found","data":null}')


class NacosHeartbeat(NamedTuple):
    """A parsed heartbeat. In v1, it can include the full registration as ``entry``."""

    ref: EntryRef
    lease_id: LeaseId
    entry: Entry | None = None


class _BeatInfo(msgspec.Struct, rename="camel"):
    ip: str
    port: int = NO_PORT
    cluster: str | None = None
    weight: float = 1.0
    metadata: dict[str, str | None] | None = None


class _BatchTarget(msgspec.Struct, rename="camel"):
    ip: str
    port: int = NO_PORT
    cluster_name: str | None = None
    ephemeral: bool = True


class InstanceHandlers:
    def __init__(
        self,
        context: NacosContext,
        instance_overrides: InstanceOverrides,
        switches: NacosSwitches,
        udp_subscribers: NacosUdpSubscribers,
    ) -> None:
        self._registry = context.registry
        self._default_check_type = context.settings.check_type
        self._service_info_cache = context.service_info_cache
        self._service_persistence = context.service_persistence
        self._record_writer = context.record_writer
        self._instance_overrides = instance_overrides
        self._access = context.service_access
        self._groups = context.registry.catalog.groups
        self._switches = switches
        self._networks = context.registry.catalog.shared_networks
        self._udp_subscribers = udp_subscribers
        self._heartbeat_counts = context.metrics.heartbeats.counts
        self._heartbeat_replies: dict[tuple[int, bool, bool], HttpReply] = {}

    # --- registration ----------------------------------------------------------------------------------

    def prepare_registration(self, parameters: Parameters, codec: V1Codec) -> PreparedCall:
        codec.require_endpoint(parameters)
        entry = read_instance_entry(parameters)
        return lambda address, _, identity: self.register_entry(
            entry, codec, name_registrant(identity, address), interned=False
        )

    def register_entry(
        self, entry: Entry, codec: V1Codec, client: str, *, interned: bool = True
    ) -> HttpReply | None:
        """Register an ephemeral instance. Return ``None`` if it is persistent and needs a store write."""
        if not entry.ephemeral:
            return None
        self._register_ephemeral(entry, interned=interned, client=client)
        return codec.ok

    def prepare_v3_registration(self, parameters: Parameters, codec: V1Codec) -> PreparedCall:
        """Prepare a v3 registration, or a heartbeat if the request has ``heartBeat=true``."""
        if not parameters.get_boolean("heartBeat", default=False):
            return self.prepare_registration(parameters, codec)
        codec.require_endpoint(parameters)
        heartbeat, ok = self._read_heartbeat(parameters), codec.ok
        return lambda address, _, identity: (
            ok if self._record_heartbeat(heartbeat, identity, address) else _UNKNOWN_INSTANCE_V3
        )

    def _register_ephemeral(
        self, entry: Entry, *, client: str, interned: bool = False, from_heartbeat: bool = False
    ) -> None:
        lease = http_lease_id(entry)
        if lease in self._registry.catalog.leases.by_id:
            self._check_can_use_lease(lease, entry.ref, client)
        self._service_persistence.register_immediately(
            entry.service_key,
            self._registry.register_http_instance,
            lease,
            entry,
            client,
            interned,
            "",
            from_heartbeat,
        )

    def _check_can_use_lease(self, lease: LeaseId, ref: EntryRef, client: str) -> None:
        """Keep anonymous clients from replacing or renewing a pod's registration."""
        is_own = self._registry.is_own_instance(lease, ref, client)
        if not is_own and is_protected_from(self._groups, ref, client):
            raise make_outsider_error(ref.ip)

    async def register_persistent_instance(self, request: RequestContext) -> None:
        entry = read_instance_entry(request.parameters)
        with self._service_persistence.reserve_service(entry.service_key, ephemeral=False):
            await self._record_writer.write_persistent_entry(entry)

    def deregister_entry(self, entry: Entry, codec: V1Codec, client: str) -> HttpReply | None:
        """Deregister an ephemeral instance that only ``client`` publishes. Return ``None`` in other cases."""
        lease, ref = http_lease_id(entry), entry.ref
        if not (entry.ephemeral and self._registry.is_own_instance(lease, ref, client)):
            return None
        return codec.ok if self._registry.deregister_http_instance(lease, ref) else None

    async def deregister_instance(self, request: RequestContext) -> None:
        """Deregister an instance, whichever cluster it is in.

        As in Nacos, this succeeds without any effect if the instance does not exist or was registered in
        another way, such as over gRPC. The exception is a pod that deregisters its own relayed instance,
        because a ``preStop`` script cannot use the application's gRPC connection.
        """
        parameters = request.parameters
        request.codec.require_endpoint(parameters)
        key, ip = parameters.get_target_service(), parameters.require_text("ip")
        ref = parse_existing_ref(key, ip, parameters.get_port(), parameters.get_cluster_name())
        if ref is None:
            return
        if not parameters.get_boolean("ephemeral", default=True):
            await self._record_writer.catch_up()
            ref = self._find_cluster_ref(ref)
            if self._record_writer.find_persistent_instance(ref) is not None:
                await self._record_writer.delete_persistent_instance(ref)
            return
        async with self._registry.order_across_replicas():
            await self._deregister_ephemeral(request, ref)

    async def _deregister_ephemeral(self, request: RequestContext, ref: EntryRef) -> None:
        if own := self._find_relayed_instances(request, ref):
            for each in own:
                await self._deregister_relayed_instance(request, each)
            return
        registered = self._find_http_registration(ref)
        if registered is None:
            if self._instances_at_endpoint(ref):
                self._reject_pod_instance(request, self._find_cluster_ref(ref))
                advice = (
                    "the instance is not an ephemeral HTTP registration; send ephemeral=false if it is "
                    "persistent, or update it with enabled=false to stop its traffic"
                )
                log.warning(
                    "deregistration_ignored", service=str(ref.service_key), instance=ref.key, reason=advice
                )
            return
        lease = http_lease_id(registered)
        is_own = self._registry.is_own_instance(
            lease, registered, name_registrant(request.identity, request.client_ip)
        )
        if not is_own:
            self._reject_pod_instance(request, registered)
        self._registry.apply(lambda c, now: c.registrations.deregister_entries(lease, [registered], now))
        if not is_own:
            audit_as("instance.remove")
            note_effect()

    async def _deregister_relayed_instance(self, request: RequestContext, ref: EntryRef) -> None:
        registrations = self._registry.catalog.registrations.find_registrations(ref, include_operators=False)
        reason = EventReason.DEREGISTERED
        if any(each.lease != http_lease_id(ref) for each in registrations):
            self._reject_pod_instance(request, ref)
            reason = EventReason.RELEASED  # keeps a gRPC connection from restoring the instance
        await self._registry.deregister_everywhere(ref, include_operators=False, reason=reason)

    def _find_relayed_instances(self, request: RequestContext, ref: EntryRef) -> list[EntryRef]:
        """Return the instances that the client's own pod has registered at an endpoint through its relay."""
        is_pod = request.pod is not None and request.pod.is_restricted
        if not is_pod and unmap_ipv4(request.client_ip) != ref.ip:
            return []
        candidates = [ref] if ref in self._groups else self._list_cluster_refs(ref)
        return [each for each in candidates if find_relayed_pod(self._groups, each)]

    # --- heartbeats ------------------------------------------------------------------------------------

    def prepare_heartbeat(self, parameters: Parameters, codec: V1Codec) -> PreparedCall:
        """Prepare a heartbeat. The response uses the v1 format even in v2."""
        if codec is not V1 and GROUP_SEPARATOR not in parameters.require_typed("serviceName"):
            raise invalid_request(
                "Param 'serviceName' is illegal, it should be format as 'groupName@@serviceName'"
            )
        return self._prepare_heartbeat_reply(self._read_heartbeat(parameters))

    def prepare_light_heartbeat(self, entry: Entry) -> PreparedCall:
        """Prepare a light heartbeat, which identifies its instance but has no ``beat`` parameter."""
        return self._prepare_heartbeat_reply(NacosHeartbeat(entry.ref, http_lease_id(entry)))

    def _prepare_heartbeat_reply(self, heartbeat: NacosHeartbeat) -> PreparedCall:
        def answer(address: str, _: str, identity: ClientIdentity) -> HttpReply:
            entry = self._record_heartbeat(heartbeat, identity, address)
            interval = self._heartbeat_interval_ms(heartbeat.ref, entry)
            return self._heartbeat_reply(interval, known=entry is not None)

        return answer

    def _read_heartbeat(self, parameters: Parameters) -> NacosHeartbeat:
        text = parameters.get_text("beat")
        if not text:
            ref = _read_ref(parameters)
            return NacosHeartbeat(ref, http_lease_id(ref))
        info = parse_json_parameter("beat", text, _BeatInfo)
        entry = InstanceInput(
            ip=info.ip,
            port=info.port,
            cluster=info.cluster or parameters.get_cluster_name(),
            weight=clamp_weight(info.weight),
            metadata={name: value for name, value in (info.metadata or {}).items() if value is not None},
        ).to_checked_entry(parameters.get_target_service())
        ref = entry.ref
        return NacosHeartbeat(ref, http_lease_id(ref), entry)

    def _record_heartbeat(
        self, heartbeat: NacosHeartbeat, identity: ClientIdentity, address: str
    ) -> Entry | None:
        """Renew an instance's lease, whichever cluster it is in, and return its entry if it is registered.

        If the instance is unknown and the heartbeat includes its registration, register it. The exception is
        a heartbeat that arrives within one heartbeat interval of a deregistration. It was probably already in
        flight, so it is acknowledged but ignored.
        """
        lease = self._registry.catalog.get_lease(heartbeat.lease_id)
        held = lease.find_entry(heartbeat.ref) if lease is not None else None
        if held is None and (elsewhere := self._find_http_registration(heartbeat.ref)) is not None:
            held = self._registry.catalog.leases.by_id[http_lease_id(elsewhere)].find_entry(elsewhere)
        # Someone else may have registered a pod's endpoint while the pod had no instance. Treat that
        # registration as missing, so that the application replaces it instead of keeping it alive.
        if held is None or (identity.pod_uid and _is_foreign_to_pod(held, identity)):
            return self._register_from_heartbeat(heartbeat, name_registrant(identity, address))
        if held.registrant.startswith(POD_PREFIX):
            self._check_can_use_lease(held.lease, held.ref, name_registrant(identity, address))
        elif held.private_to is not None or held.ref.namespace in self._networks.by_namespace:
            self._update_privacy(held, name_registrant(identity, address))
        self._registry.record_http_heartbeat(held.lease, held.ref, term=0)
        self._heartbeat_counts["nacos", "heard"] += 1
        return held.entry

    def _update_privacy(self, held: LeaseEntry, client: str) -> None:
        """Register an entry again if a change to ``--shared-networks`` has made it private or shared.

        An entry's privacy is decided at registration. An HTTP client registers once and then sends only
        heartbeats, so the registry repeats the registration on the client's behalf.
        """
        registrant = held.registrant or client
        addresses = self._networks.find_private_addresses(held.entry, registrant, "")
        if addresses != held.private_to:
            self._registry.register_http_instance(
                held.lease, held.entry, registrant, reported_ip="", from_heartbeat=True
            )

    def _register_from_heartbeat(self, heartbeat: NacosHeartbeat, client: str) -> Entry | None:
        if heartbeat.entry is None:
            self._heartbeat_counts["nacos", "unknown"] += 1
            return None
        since = self._registry.now() - self._registry.settings.heartbeat_interval
        if self._registry.catalog.ended_leases.was_deregistered(heartbeat.lease_id, since=since):
            self._heartbeat_counts["nacos", "late"] += 1
            return heartbeat.entry
        self._register_ephemeral(heartbeat.entry, client=client, from_heartbeat=True)
        self._heartbeat_counts["nacos", "registered"] += 1
        return heartbeat.entry

    def _heartbeat_interval_ms(self, ref: EntryRef, entry: Entry | None) -> int:
        catalog = self._registry.catalog
        override = catalog.find_override(ref) if catalog.durable_records.overrides else None
        interval = override.metadata.get(HEARTBEAT_INTERVAL_KEY) if override is not None else None
        if interval is None and entry is not None:
            interval = entry.metadata.get(HEARTBEAT_INTERVAL_KEY)
        # The value was validated at registration, so int() cannot fail.
        return (
            int(interval)
            if interval is not None
            else round(self._registry.settings.heartbeat_interval * 1000)
        )

    def _heartbeat_reply(self, interval_ms: int, *, known: bool) -> HttpReply:
        light = self._switches.light_beat_enabled
        reply = self._heartbeat_replies.get((interval_ms, known, light))
        if reply is None:
            body = {
                "clientBeatInterval": interval_ms,
                "code": HEARTBEAT_ACCEPTED if known else UNKNOWN_INSTANCE,
                "lightBeatEnabled": light,
            }
            reply = V1.encode_result(body)
            if len(self._heartbeat_replies) < _MAX_CACHED_REPLIES:
                self._heartbeat_replies[interval_ms, known, light] = reply
        return reply

    # --- lists -----------------------------------------------------------------------------------------

    def prepare_instance_list(
        self,
        parameters: Parameters,
        codec: V1Codec,
        *,
        spring_pod: RelayedPod | None = None,
        has_plain_lists: bool = False,
    ) -> PreparedCall:
        """Prepare an instance lookup. A request that includes a UDP port also subscribes to changes."""
        key, usual = self._read_list_query(parameters, codec, spring_pod)
        port, app = (
            parameters.get_integer("udpPort" if codec is V1 else "port", 0),
            parameters.get_text("app"),
        )
        find, subscribers = self._service_info_cache.find_encoded_list, self._udp_subscribers
        wrap_json = codec.wrap_json
        can_be_private = key.namespace in self._networks.by_namespace
        reported_ip = parameters.get_text("clientIP" if codec is V1 else "ip") if can_be_private else ""

        def answer(client_ip: str, user_agent: str, identity: ClientIdentity) -> HttpReply | None:
            query = self._limit_query(_adapt_query(usual, user_agent), identity, key)
            machine = (
                self._identify_caller(key, reported_ip, client_ip, user_agent) if can_be_private else None
            )
            if port > 0:
                subscribers.subscribe_http_client(
                    key,
                    query,
                    client_ip,
                    port,
                    user_agent,
                    app,
                    identity=identity,
                    machine=machine,
                    has_plain_lists=has_plain_lists,
                )
            if machine and (private := self._service_info_cache.encode_private_list(key, query, machine)):
                return wrap_json(private)
            data = find(key, query)
            return None if data is None else wrap_json(data)

        return answer

    def _limit_query(
        self, query: ServiceInfoQuery, identity: ClientIdentity, key: ServiceKey
    ) -> ServiceInfoQuery:
        return query.without_secrets() if self._access.hides_secrets(identity, key) else query

    def _read_list_query(
        self, parameters: Parameters, codec: V1Codec, spring_pod: RelayedPod | None
    ) -> tuple[ServiceKey, ServiceInfoQuery]:
        if codec is not V1:
            parameters.require_typed("serviceName")
        key = parameters.get_target_service()
        query = ServiceInfoQuery(
            NacosTransport.HTTP,
            parameters.get_text("clusters" if codec is V1 else "clusterName"),
            healthy_only=parameters.get_boolean("healthyOnly", default=False),
            caller=CallerKind.SPRING if spring_pod else CallerKind.OTHER,
        )
        return key, self._service_info_cache.adapt_to_pod(key, query, spring_pod.uid) if spring_pod else query

    def _identify_caller(
        self, key: ServiceKey, reported_ip: str, source: str, user_agent: str
    ) -> Machine | None:
        """Return a caller's machine, or ``None`` if the caller cannot receive private instances."""
        machine = identify_caller(source, reported_ip)
        is_outside = any(self._networks.is_outside(key.namespace, ip) for ip in machine.addresses)
        return machine if is_outside and not find_client_kind(user_agent).is_bridge else None

    async def stream_instance_list(self, request: RequestContext) -> Any:
        """Send a list, even if it is too large for the fast path."""
        is_spring = request.pod is not None and request.pod.is_spring_client(request.user_agent)
        spring_pod = request.pod if is_spring else None
        has_plain_lists = request.pod is not None and request.pod.has_plain_lists
        answer = self.prepare_instance_list(
            request.parameters, request.codec, spring_pod=spring_pod, has_plain_lists=has_plain_lists
        )
        if (reply := answer(request.client_ip, request.user_agent, request.identity)) is not None:
            return reply
        key, query = self._read_list_query(request.parameters, request.codec, spring_pod)
        query = self._limit_query(_adapt_query(query, request.user_agent), request.identity, key)
        data = await self._service_info_cache.load_large_list(key, query)
        if data is not None:
            return request.codec.wrap_json(data)
        return await request.codec.wrap_large_json(self._service_info_cache.encode_large_list(key, query))

    async def list_hosts(self, request: RequestContext) -> Any:
        parameters = request.parameters
        parameters.require_typed("serviceName")
        query = ServiceInfoQuery(NacosTransport.HTTP, parameters.get_text("clusterName"))
        key = parameters.get_target_service()
        query = self._limit_query(query, request.identity, key)
        if key.namespace in self._networks.by_namespace:
            machine = self._identify_caller(
                key, parameters.get_text("ip"), request.client_ip, request.user_agent
            )
            if machine and (private := self._service_info_cache.list_private_hosts(key, query, machine)):
                return private
        hosts = self._service_info_cache.iterate_hosts(key, query)
        return (
            await request.codec.encode_large_result(hosts)
            if self._service_info_cache.is_large_list(key)
            else list(hosts)
        )

    def describe_instance(self, request: RequestContext) -> dict[str, Any]:
        ref = self._read_instance_ref(request)
        instance = self._access.redact(request.identity, ref.service_key, self._require_instance(ref))
        host = self._service_info_cache.build_host(ref.service_key, instance)
        return {
            "service" if request.codec is V1 else "serviceName": host.service_name,
            "ip": host.ip,
            "port": host.port,
            "clusterName": host.cluster_name,
            "weight": host.weight,
            "healthy": host.healthy,
            "instanceId": host.instance_id,
            "metadata": host.metadata,
        }

    def list_instance_statuses(self, request: RequestContext) -> dict[str, Any]:
        namespace, _, name = request.parameters.require_text("key").rpartition("##")
        key = parse_service_key(name, "", namespace)
        self._access.check_access(request.identity, key, READ)
        service = self._registry.catalog.get_service(key)
        instances = service.instances.values() if service is not None else ()
        return {"ips": [f"{i.ip}:{i.port}_{str(i.healthy).lower()}" for i in instances]}

    # --- updates ---------------------------------------------------------------------------------------

    async def update_instance(self, request: RequestContext) -> None:
        """Update an instance, even if it has not registered yet. The update survives re-registration."""
        request.codec.require_endpoint(request.parameters)
        entry = read_instance_entry(request.parameters)
        key = entry.service_key
        if self._registry.catalog.get_service(key) is None:
            raise NacosError(
                f"service not found, namespace: {key.namespace}, service: {grouped_service_name(key)}",
                code=NacosErrorCode.INSTANCE,
            )
        ref = self._find_cluster_ref(entry.ref)
        self._reject_pod_instance(request, ref)
        await self._override_named_fields(ref, request)

    async def patch_instance(self, request: RequestContext) -> HttpReply:
        ref = self._read_instance_ref(request)
        self._require_instance(ref)
        self._reject_pod_instance(request, ref)
        await self._override_named_fields(ref, request)
        return V1.ok  # as in Nacos, this response has no envelope even in v2

    async def _override_named_fields(self, ref: EntryRef, request: RequestContext) -> None:
        """Override the weight, the metadata, and ``enabled``, but only if the request contains them.

        Nacos stores 1 and true for an omitted weight and ``enabled``. That would bring an offline instance
        back online, and would cut an instance with a registered weight of 100 to a hundredth of its share.
        """
        parameters = request.parameters
        given: dict[str, Any] = {}
        weight, metadata = restore_weight(parameters.get_weight(1.0), parameters.get_metadata())
        if "metadata" in parameters:
            given["metadata"] = metadata
        if (enabled := parameters.get_enabled(None)) is not None:
            given["enabled"] = enabled
        if "weight" in parameters:
            # If a request contains only the weight, its sender has chosen that weight.
            if given and SPLIT_WEIGHT_KEY not in parameters.get_metadata():
                query = _adapt_query(ServiceInfoQuery(NacosTransport.HTTP), request.user_agent)
                weight = self._service_info_cache.restore_unmarked_weight(ref, weight, query)
            given["weight"] = weight
        await self._instance_overrides.change_instance_override(
            ref, lambda known: msgspec.structs.replace(known, **given)
        )

    async def put_metadata(self, request: RequestContext) -> dict[str, Any]:
        return await self._change_metadata(request, lambda known, given: {**known, **given})

    async def delete_metadata(self, request: RequestContext) -> dict[str, Any]:
        return await self._change_metadata(
            request, lambda known, given: {name: known[name] for name in known if name not in given}
        )

    async def _change_metadata(
        self, request: RequestContext, merge: Callable[[dict[str, str], dict[str, str]], dict[str, str]]
    ) -> dict[str, Any]:
        """Change the metadata of a batch of instances.

        Unlike Nacos, this keeps the weight and ``enabled``, and rejects a malformed ``instances`` parameter
        instead of updating every instance.
        """
        parameters = request.parameters
        if request.codec is not V1:
            parameters.require_typed("serviceName")
            parameters.require_typed("metadata")
        key = parameters.get_target_service()
        metadata = restore_metadata(parse_nacos_metadata(parameters.require_text("metadata")))
        found = self._find_batch_targets(key, parameters)
        targets = {ref: kind for ref, kind in found.items() if self._may_change(request, ref)}
        if (size := len(targets) * metadata_size(metadata)) > MAX_BATCH_METADATA:
            accepted = f"at most {MAX_BATCH_METADATA} bytes; update fewer instances in each request"
            raise bad_size("metadata", f"{size} bytes for {len(targets)} instances", accepted)

        def change(known: Override) -> Override:
            return msgspec.structs.replace(known, metadata=merge(known.metadata, metadata))

        await self._instance_overrides.check_override_changes(targets, change)
        refs = iter(targets)
        while batch := list(islice(refs, MAX_CONCURRENT_WRITES)):
            # Write concurrently, so that the store can commit the updates together.
            updates = (self._instance_overrides.change_instance_override(ref, change) for ref in batch)
            for result in await asyncio.gather(*updates, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
        kinds = {True: "ephemeral", False: "persist"}
        updated = [f"{r.ip}:{r.port}:unknown:{r.cluster}:{kinds[e]}" for r, e in targets.items()]
        return {"updated": updated}

    def _find_batch_targets(self, key: ServiceKey, parameters: Parameters) -> dict[EntryRef, bool]:
        """Return the instances that a batch request targets, mapped to whether each is ephemeral.

        Without the ``instances`` parameter, the request targets the whole service. Unknown instances and
        instances that belong to pods are skipped.
        """
        service = self._registry.catalog.get_service(key)
        instances = service.instances if service is not None else {}
        text = parameters.get_text("instances")
        named = (
            parse_json_parameter("instances", text, list[_BatchTarget]) if text not in {"", "null"} else []
        )
        if named:
            _check_batch_size(len(named))
            refs = {parse_existing_ref(key, i.ip, i.port, i.cluster_name or ""): i.ephemeral for i in named}
            return {ref: ephemeral for ref, ephemeral in refs.items() if ref and ref.key in instances}
        ownerless = [i for i in instances.values() if not i.owner]
        _check_batch_size(len(ownerless))
        return {_make_ref(key, i.ip, i.port, i.cluster): i.ephemeral for i in ownerless}

    async def set_instance_health(self, request: RequestContext) -> None:
        """Set the health of a persistent instance whose health checks are disabled."""
        parameters = request.parameters
        if request.codec is not V1:
            parameters.require_typed("healthy", "Boolean")
        elif "valid" not in parameters:
            parameters.require_text("healthy")
        healthy = parameters.get_boolean("healthy", default=parameters.get_boolean("valid", default=False))
        ref = self._read_instance_ref(request)
        definition = self._record_writer.find_persistent_instance(ref)
        settings = self._registry.catalog.durable_records.settings_for_instance(ref)
        check = (definition.check if definition is not None else None) or (
            settings.check if settings is not None else None
        )
        check_type = check.type if check is not None else self._default_check_type
        if check_type != "none":
            service = grouped_service_name(ref.service_key)
            raise NacosError(f"health check is still working, service: {service}, cluster: {ref.cluster}")
        if definition is None:
            raise not_found("no matched ip found!")

        def change(known: PersistentInstance) -> PersistentInstance:
            entry = msgspec.structs.replace(known.entry, alive=healthy)
            return msgspec.structs.replace(known, entry=entry)

        await self._record_writer.update_persistent_instance(ref, change)

    # --- finding instances -----------------------------------------------------------------------------

    def _read_instance_ref(self, request: RequestContext) -> EntryRef:
        request.codec.require_endpoint(request.parameters)
        return _read_ref(request.parameters)

    def _find_cluster_ref(self, ref: EntryRef) -> EntryRef:
        """Redirect ``ref`` to another cluster if the endpoint exists only there. Pods are ignored."""
        clusters = [i.cluster for i in self._instances_at_endpoint(ref) if not i.owner]
        if not clusters or ref.cluster in clusters:
            return ref
        return msgspec.structs.replace(ref, cluster=clusters[0])

    def _find_http_registration(self, ref: EntryRef) -> EntryRef | None:
        """Find the instance that an HTTP client registered at an endpoint, whichever cluster it is in.

        Nacos treats each endpoint as a client with at most one instance per service, so the cluster is not
        part of the instance's identity.
        """
        if self._is_http_registered(ref):
            return ref
        return next(filter(self._is_http_registered, self._list_cluster_refs(ref)), None)

    def _list_cluster_refs(self, ref: EntryRef) -> list[EntryRef]:
        # Search by cluster instead of scanning every instance, because a whole fleet may be re-registering
        # through heartbeats at the same time.
        service = self._registry.catalog.get_service(ref.service_key)
        clusters = service.clusters if service else ()
        if service is not None and service.private:
            clusters = dict.fromkeys([*clusters, *(i.cluster for i in self._list_private_at(ref))])
        return [msgspec.structs.replace(ref, cluster=c) for c in clusters]

    def _list_private_at(self, ref: EntryRef) -> list[Instance]:
        service = self._registry.catalog.get_service(ref.service_key)
        instances = (each.instance for each in service.private or ()) if service is not None else ()
        return [i for i in instances if i.port == ref.port and i.ip == ref.ip]

    def _is_http_registered(self, ref: EntryRef) -> bool:
        lease = self._registry.catalog.get_lease(http_lease_id(ref))
        return lease is not None and ref in lease.entries

    def _instances_at_endpoint(self, ref: EntryRef) -> list[Instance]:
        service = self._registry.catalog.get_service(ref.service_key)
        instances = service.instances.values() if service is not None else ()
        return [i for i in instances if i.port == ref.port and i.ip == ref.ip] or self._list_private_at(ref)

    def _may_change(self, request: RequestContext, ref: EntryRef) -> bool:
        if request.pod is not None and request.pod.is_restricted:
            return ref.ip in request.pod.addresses
        return not is_protected_from(self._groups, ref, name_registrant(request.identity, request.client_ip))

    def _reject_pod_instance(self, request: RequestContext, ref: EntryRef) -> None:
        """Reject a change to another pod's instance or to an instance that only the operator registered."""
        if not self._may_change(request, ref):
            raise NacosError(make_outsider_error(ref.ip).detail, status=403, code=NacosErrorCode.DENIED)
        found = self._instances_at_endpoint(ref)
        # Until the operator reports a pod, its sidecar's instance and its application's instance both appear.
        if relayed_pod := find_relayed_pod(self._groups, ref):
            found = [instance for instance in found if instance.owner == relayed_pod] or found
        if found and all(instance.owner for instance in found):
            raise NacosError(
                f"instance {ref.ip}:{ref.port} of {grouped_service_name(ref.service_key)} belongs to pod "
                f"{found[0].owner} and cannot be changed through the Nacos API; "
                "edit the pod's annotations instead, or use `rollbook offline` and `rollbook online`",
                status=403,
                code=NacosErrorCode.DENIED,
            )

    def _require_instance(self, ref: EntryRef) -> Instance:
        if private := self._registry.catalog.services.find_private(ref.service_key, ref.key):
            return private[-1].instance
        service = self._registry.catalog.get_service(ref.service_key)
        if service is None or not service.instances:
            name = grouped_service_name(ref.service_key)
            raise not_found(f"no ips found for cluster {ref.cluster} in service {name}")
        found = service.instances.get(format_instance_key(ip=ref.ip, port=ref.port, cluster=ref.cluster))
        if found is None:
            found = next((i for i in self._instances_at_endpoint(ref) if i.cluster == ref.cluster), None)
        if found is None:
            raise not_found("no matched ip found!")
        return found


def list_named_addresses(parameters: Parameters) -> list[str]:
    """Return every address that a request could apply to. A heartbeat has one in its ``beat`` parameter."""
    addresses = [parameters.get_text("ip")]
    if text := parameters.get_text("beat"):
        addresses.append(parse_json_parameter("beat", text, _BeatInfo).ip)
    return [normalize_ip(ip) for ip in addresses if ip]


def _is_foreign_to_pod(held: LeaseEntry, identity: ClientIdentity) -> bool:
    is_other_pod = held.relayed_pod not in {"", identity.pod_uid}
    return identity.role is Role.POD and (is_other_pod or held.is_unverified)


def _read_ref(parameters: Parameters) -> EntryRef:
    return _make_ref(
        parameters.get_target_service(),
        parameters.require_text("ip"),
        parameters.get_port(),
        parameters.get_cluster_name(),
    )


def _make_ref(key: ServiceKey, ip: str, port: int, cluster: str) -> EntryRef:
    return EntryRef(
        service=key.name,
        namespace=key.namespace,
        group=key.group,
        ip=normalize_ip(ip),
        port=port,
        cluster=parse_cluster_name(cluster),
    )


def _check_batch_size(count: int) -> None:
    if count > MAX_BATCH_INSTANCES:
        raise NacosError(
            f"cannot update {count} instances in one request: the limit is {MAX_BATCH_INSTANCES}"
        )


def _adapt_query(query: ServiceInfoQuery, user_agent: str) -> ServiceInfoQuery:
    kind = find_client_kind(user_agent)
    caller = query.caller if query.caller is CallerKind.SPRING else kind.caller
    if (kind.http_placeholder, caller) == (query.placeholder, query.caller):
        return query
    return msgspec.structs.replace(query, placeholder=kind.http_placeholder, caller=caller)
