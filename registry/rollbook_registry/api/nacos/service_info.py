"""Construction and caching of ``ServiceInfo``, the Nacos representation of an instance list.

Filtering follows ``com.alibaba.nacos.naming.utils.ServiceUtil``. Disabled instances are omitted. If a service
reaches its protection threshold, every instance is reported as healthy.

Some callers, such as Dubbo and Higress, use every instance in a list regardless of its health. An instance
that a pod or a sidecar reports as unhealthy is therefore omitted, as long as a healthy instance remains. The
list is never emptied in this way, because some clients ignore an empty list. If all instances are offline or
have been removed, those clients receive a placeholder instead.
"""

import sys
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import Final

import msgspec
import structlog
import xxhash

from rollbook.model import HEARTBEAT_INTERVAL_KEY, REMOVE_AFTER_KEY, UNHEALTHY_AFTER_KEY, EntryRef, Instance
from rollbook.model.identifiers import DEFAULT_CLUSTER, NO_PORT, InstanceKey, ServiceKey
from rollbook.model.protect_threshold import reaches_threshold
from rollbook_common.api.caller_shares import SHARE_TOLERANCE, InexactShare, ShareReason
from rollbook_common.kubernetes.pods import FROM_ZONE_KEY
from rollbook_common.nacos.split_weights import (
    DUBBO_REVISION_KEY,
    SplitWeights,
    pad_dubbo_timestamp,
    restore_weight,
)
from rollbook_common.nacos_client.copy_marks import is_native
from rollbook_common.program.pausable_computations import Steps, finish_steps, split_into_steps
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.nacos import service_names
from rollbook_registry.api.nacos.client_kinds import CallerKind, Placeholder
from rollbook_registry.api.nacos.instance_normalization import (
    ID_GENERATOR_KEY,
    client_spelled_ip,
    simple_instance_id,
)
from rollbook_registry.api.nacos.last_ref_time import LastRefTimes
from rollbook_registry.api.nacos.shares.planner import SharePlanner
from rollbook_registry.api.nacos.shares.plans import DEFAULT_AUDIENCE, Audience
from rollbook_registry.api.nacos.shares.repeated_entries import repeat_entries
from rollbook_registry.api.serving.list_cache import EncodedListCache, insert_instances, select_in_parts
from rollbook_registry.naming.model.leases import LeaseKind
from rollbook_registry.naming.model.overrides import instance_ref
from rollbook_registry.naming.model.placeholders import PLACEHOLDER_KEYS
from rollbook_registry.naming.model.secret_metadata import omit_secrets
from rollbook_registry.naming.model.services import Service
from rollbook_registry.naming.model.shared_networks import Machine
from rollbook_registry.naming.state.durable_records import SubscriberSettings

log = structlog.get_logger("rollbook.nacos")

CACHE_MILLIS: Final = 10_000
"""How often Nacos 1.x clients poll for an instance list, in milliseconds."""

LARGE_ZONE_LIST_INSTANCES: Final = 50
"""A lower threshold for large lists, because a zone preference can require dozens of lists at once."""

_encode: Final = msgspec.json.Encoder().encode


class HostInfo(msgspec.Struct, frozen=True, gc=False, kw_only=True, rename="camel", omit_defaults=True):
    """An instance in the Nacos wire format."""

    instance_id: str
    ip: str
    port: int
    weight: float
    healthy: bool
    enabled: bool
    ephemeral: bool
    cluster_name: str
    service_name: str
    metadata: dict[str, str]
    instance_heart_beat_interval: int
    # Nacos spells this field "TimeOut", with a capital O.
    instance_heart_beat_time_out: int
    ip_delete_timeout: int
    instance_id_generator: str | None = None


class ServiceInfo(msgspec.Struct, frozen=True, gc=False, kw_only=True, rename="camel", omit_defaults=True):
    """An instance list in the Nacos wire format.

    Attributes:
        clusters: The cluster filter exactly as the client sent it, because the client uses it as a cache key.
        last_ref_time: See :mod:`rollbook_registry.api.nacos.last_ref_time`.
    """

    name: str
    group_name: str | None = None
    clusters: str
    cache_millis: int
    hosts: list[HostInfo]
    last_ref_time: int
    checksum: str
    all_ips: bool = msgspec.field(name="allIPs")
    reach_protection_threshold: bool
    valid: bool


class NacosTransport(StrEnum):
    """The protocol that carries a list, which determines the format of the service name."""

    GRPC = "grpc"  # plain name, plus groupName
    HTTP = "http"  # group@@name, plus groupName
    UDP = "udp"  # group@@name, without groupName


class ServiceInfoQuery(msgspec.Struct, frozen=True, gc=False, cache_hash=True):
    transport: NacosTransport
    clusters: str = ""
    healthy_only: bool = False
    # Bridges receive every instance, because a bridge would treat an omitted copy as lost.
    is_for_bridge: bool = False
    caller: CallerKind = CallerKind.OTHER
    placeholder: Placeholder = Placeholder.NONE
    audience: Audience = DEFAULT_AUDIENCE
    hides_secrets: bool = False

    def without_secrets(self) -> ServiceInfoQuery:
        return msgspec.structs.replace(self, hides_secrets=True)

    @property
    def zone_obstacle(self) -> ShareReason | None:
        """The reason why this list cannot have a zone preference, or ``None`` if it can.

        Nacos 1.x clients are excluded because their lookups and UDP pushes could have different zone factors.
        """
        if self.transport is not NacosTransport.GRPC:
            return ShareReason.HTTP
        return ShareReason.CLUSTER_FILTER if self.clusters else None

    def select_instances(self, instances: Iterable[Instance]) -> list[Instance]:
        clusters, healthy_only = service_names.parse_cluster_filter(self.clusters), self.healthy_only
        if DEFAULT_CLUSTER in clusters:
            # Kitex and Kratos default to this instance cluster, so include the pods that have not chosen one.
            instances = (
                msgspec.structs.replace(i, cluster=DEFAULT_CLUSTER)
                if FROM_ZONE_KEY in i.metadata and i.cluster not in clusters
                else i
                for i in instances
            )
        return [
            i
            for i in instances
            if i.enabled and (not clusters or i.cluster in clusters) and (i.healthy or not healthy_only)
        ]

    def make_placeholders(self, instances: Iterable[Instance]) -> list[Instance]:
        """Return a list that makes a client forget the offline instances, with an entry for each cluster.

        The instances themselves cannot be listed as disabled, because Higress, Kratos, and go-zero call every
        entry. A placeholder has an address that refuses connections instead.
        """
        if self.placeholder is Placeholder.NONE:
            return []
        is_enabled = self.placeholder is Placeholder.ENABLED
        offline = {i.cluster: i for i in instances if not i.enabled}.values()
        selected = self.select_instances(
            msgspec.structs.replace(i, enabled=True, healthy=True) for i in offline
        )
        return [
            msgspec.structs.replace(
                i,
                ip="127.0.0.1",
                port=1,
                enabled=is_enabled,
                healthy=is_enabled,
                weight=1.0 if is_enabled else 0.0,
                metadata=_make_placeholder_metadata(i.metadata),
            )
            for i in selected
        ]


def _make_placeholder_metadata(metadata: dict[str, str]) -> dict[str, str]:
    kept: dict[str, str] = {name: metadata[name] for name in PLACEHOLDER_KEYS if name in metadata}
    if DUBBO_REVISION_KEY in metadata:
        # dubbo-go skips an instance whose revision is 0, but panics if an instance has no Dubbo metadata.
        kept[DUBBO_REVISION_KEY] = "0"
    return kept


class ServiceInfoCache(EncodedListCache[ServiceInfoQuery]):
    default_query = ServiceInfoQuery(NacosTransport.HTTP)

    def __init__(self, context: ApiContext, ref_times: LastRefTimes) -> None:
        super().__init__(context)
        self._ref_times = ref_times
        self.shares = SharePlanner(context.registry, self._select_plain_list)

    def _select_plain_list(self, key: ServiceKey) -> tuple[list[Instance], bool]:
        service = self._registry.catalog.get_service(key)
        instances = list(service.instances.values()) if service else []
        return finish_steps(self._filter_instances(key, self.default_query, instances))

    def find_inexact_share(self, key: ServiceKey, query: ServiceInfoQuery) -> InexactShare | None:
        """Compare the list that a caller receives with the settings, once for each version of a service."""
        plan = None if query.is_for_bridge else self.shares.find_plan(key)
        if plan and query not in plan.inexact_shares:
            serving, (shown, _) = query.select_instances(plan.serving), self.select_shown(key, query)
            plan.inexact_shares[query] = plan.compare_shares(serving, shown, query.audience, query.caller)
        return plan.inexact_shares[query] if plan else None

    def restore_unmarked_weight(self, ref: EntryRef, weight: float, query: ServiceInfoQuery) -> float:
        """Return an instance's own weight if ``weight`` is the derived one in a client's list.

        A client that replaces the metadata of an instance that it has looked up drops the mark for
        `restore_weight`. Someone could also choose the same number deliberately, but storing a derived weight
        is worse, because the error grows with each update. A weight of 0 is kept, because it drains a pod.
        """
        split = self._registry.catalog.durable_records.subscriber_settings(ref.service_key).balancing.split
        if not weight or not (split or query.caller is CallerKind.GO):
            return weight
        for clusters in ("", ref.cluster):
            shown, _ = self.select_shown(ref.service_key, msgspec.structs.replace(query, clusters=clusters))
            if found := next((i for i in shown if i.key == ref.key and i.weight == weight), None):
                registered = restore_weight(weight, found.metadata)[0]
                if registered != weight:
                    advice = "the weight equals the derived weight; use `rollbook override set`"
                    log.warning(
                        "weight_not_stored", service=str(ref.service_key), instance=ref.key, reason=advice
                    )
                return registered
        return weight

    def adapt_to_pod(self, key: ServiceKey, query: ServiceInfoQuery, uid: str) -> ServiceInfoQuery:
        """Return ``query`` with the audience that a relayed pod has in the service's current version."""
        audience = self.shares.find_audience(key, uid, query.caller, follows_zone=query.zone_obstacle is None)
        return query if audience == query.audience else msgspec.structs.replace(query, audience=audience)

    def encode_list(self, key: ServiceKey, query: ServiceInfoQuery) -> bytes:
        return _encode(self.build_service_info(key, query))

    def _needs_steps(self, service: Service, query: ServiceInfoQuery) -> bool:
        has_zone = query.audience.factor > 1 and len(service.instances) > LARGE_ZONE_LIST_INSTANCES
        return has_zone or self.is_large_list(service.key)

    def renew_ref_time(self, key: ServiceKey) -> None:
        """Give a service's lists a current ``lastRefTime``, without pushing them to existing subscribers."""
        if self._ref_times.expire_if_old(key):
            self._evict_service(key)
            self._subscriptions.discard_encoded_frames(key)

    def list_private_hosts(
        self, key: ServiceKey, query: ServiceInfoQuery, machine: Machine
    ) -> list[HostInfo]:
        """Return the private instances that can serve a caller. If there are any, they replace the list."""
        service = self._registry.catalog.get_service(key)
        if service is None or service.private is None:
            return []
        own = service.private.list_on_machine(machine)
        serving = [i for i in query.select_instances(own) if i.healthy and i.weight and i.port != NO_PORT]
        if own and not serving and not service.instances:
            serving = query.make_placeholders(own)
        return self._build_hosts(
            key, omit_secrets(serving) if query.hides_secrets else serving, protected=False
        )

    def encode_private_list(self, key: ServiceKey, query: ServiceInfoQuery, machine: Machine) -> bytes | None:
        """Encode a caller's private list, which is never cached. Return ``None`` if it has none."""
        hosts = self.list_private_hosts(key, query, machine)
        return _encode(self._wrap_hosts(key, query, hosts, protected=False)) if hosts else None

    def digest_disabled_instances(self, key: ServiceKey) -> int:
        service = self._registry.catalog.get_service(key)
        instances = service.instances.values() if service else ()
        return hash(frozenset(i.key for i in instances if not i.enabled))

    def select_shown(self, key: ServiceKey, query: ServiceInfoQuery) -> tuple[list[Instance], bool]:
        """Return the instances as callers see them, and whether the protection threshold has been reached."""
        return finish_steps(self._select_shown_in_parts(key, query))

    def _select_shown_in_parts(
        self, key: ServiceKey, query: ServiceInfoQuery
    ) -> Generator[bytes, None, tuple[list[Instance], bool]]:
        """Select a list, yielding an empty part wherever the caller can pause.

        Lists are cached by version, so the service's version must change whenever any data that this method
        reads changes.
        """
        service_names.check_cluster_filter(query.clusters)  # Reject a bad filter even if the list is empty.
        service = self._registry.catalog.get_service(key)
        settings = self._registry.catalog.durable_records.subscriber_settings(key)
        instances = list(service.instances.values()) if service else []
        departed = service.departed if service else ()
        plan = None if query.is_for_bridge else self.shares.find_plan(key)
        shown, protected = yield from self._filter_instances(key, query, instances)
        factors = plan.compute_factors(query.audience, query.caller) if plan else {}
        split = settings.balancing.split or ()
        is_repeated = plan is not None and plan.classify(query.caller) is CallerKind.SPRING
        is_rounded = query.caller is CallerKind.GO and _needs_whole_weights(shown, has_settings=bool(plan))
        if split or is_rounded or (factors and not is_repeated):
            steps = _derive_weights(shown, instances, query, settings, factors, protected=protected)
            yield from (b"" for _ in steps)
        if plan and is_repeated and (split or factors):
            steps = repeat_entries(shown, split, factors, plan.base_weights, protected=protected)
            yield from (b"" for _ in steps)
        if query.hides_secrets:
            shown = yield from select_in_parts(shown, lambda part: list(map(omit_secrets, part)))
        return shown or query.make_placeholders([*departed, *instances]), protected

    def _filter_instances(
        self, key: ServiceKey, query: ServiceInfoQuery, instances: list[Instance]
    ) -> Generator[bytes, None, tuple[list[Instance], bool]]:
        service = self._registry.catalog.get_service(key)
        settings = self._registry.catalog.durable_records.subscriber_settings(key)
        has_unhealthy = service is not None and service.healthy < len(instances)
        shown = yield from select_in_parts(instances, query.select_instances)
        protected = _is_protected_in_nacos(shown, settings.protect_threshold)
        if protected and not query.is_for_bridge:
            yield from (b"" for _ in self._omit_unready(key, shown, only_starting=True))
            protected = _is_protected_in_nacos(shown, settings.protect_threshold)
        if has_unhealthy and not (protected or query.is_for_bridge):
            yield from (b"" for _ in self._omit_unready(key, shown))
        return shown, protected

    def build_service_info(self, key: ServiceKey, query: ServiceInfoQuery) -> ServiceInfo:
        """Build the instance list of a service. An unknown service has an empty list."""
        shown, protected = self.select_shown(key, query)
        return self._wrap_hosts(
            key, query, self._build_hosts(key, shown, protected=protected), protected=protected
        )

    def iterate_hosts(self, key: ServiceKey, query: ServiceInfoQuery) -> Iterator[HostInfo]:
        """Return the hosts of :meth:`build_service_info`, building each one only when it is needed."""
        shown, protected = self.select_shown(key, query)
        grouped_name = service_names.grouped_service_name(key)
        return (self._build_host(key, grouped_name, i, healthy=protected or i.healthy) for i in shown)

    def _encode_parts(self, service: Service, query: ServiceInfoQuery) -> Iterator[bytes]:
        key = service.key
        info = self._wrap_hosts(key, query, [], protected=False)
        shown, protected = yield from self._select_shown_in_parts(key, query)
        info = msgspec.structs.replace(info, reach_protection_threshold=protected)
        yield from insert_instances(
            info, b"hosts", shown, lambda part: self._build_hosts(key, part, protected=protected)
        )

    def _omit_unready(
        self, key: ServiceKey, shown: list[Instance], *, only_starting: bool = False
    ) -> Steps[None]:
        is_omitted = self._is_starting if only_starting else self._is_known_unready
        kept: list[Instance] = []
        can_serve = False
        for part in split_into_steps(shown):
            kept += [i for i in part if i.healthy or not is_omitted(key, i)]
            can_serve = can_serve or any(i.healthy and i.weight and i.port != NO_PORT for i in part)
            yield
        if can_serve:
            shown[:] = kept

    def _is_starting(self, _: ServiceKey, unhealthy: Instance) -> bool:
        """Return whether an instance's pod is still starting.

        Such instances do not count toward the protection threshold, because any rolling update could
        otherwise trigger it.
        """
        pod = self._registry.catalog.groups.nacos_pods.find_pod_at(unhealthy.ip)
        return pod is not None and pod.is_starting and not unhealthy.ready

    def _is_known_unready(self, key: ServiceKey, unhealthy: Instance) -> bool:
        """Return whether a pod or a sidecar has reported an instance as unhealthy, so that it can be omitted.

        Other unhealthy instances remain in the list, as they do in Nacos.
        """
        if unhealthy.owner or not unhealthy.ready:
            return True
        if not unhealthy.ephemeral or not is_native(unhealthy):
            return False
        group = self._registry.catalog.groups.get(instance_ref(key, unhealthy))
        return group is not None and any(e.kind is LeaseKind.SESSION for e in group.entries)

    def _measure_query(self, query: ServiceInfoQuery) -> int:
        return sys.getsizeof(query.clusters)

    def _build_hosts(
        self, key: ServiceKey, instances: Sequence[Instance], *, protected: bool
    ) -> list[HostInfo]:
        grouped_name, build_host = service_names.grouped_service_name(key), self._build_host
        # The copies of a repeated entry are the same object, so build each host only once.
        distinct = {id(i): i for i in instances}.items()
        hosts = {n: build_host(key, grouped_name, i, healthy=protected or i.healthy) for n, i in distinct}
        return [hosts[id(i)] for i in instances]

    def _wrap_hosts(
        self, key: ServiceKey, query: ServiceInfoQuery, hosts: list[HostInfo], *, protected: bool
    ) -> ServiceInfo:
        service = self._registry.catalog.get_service(key)
        return ServiceInfo(
            name=key.name
            if query.transport is NacosTransport.GRPC
            else service_names.grouped_service_name(key),
            group_name=None if query.transport is NacosTransport.UDP else key.group,
            clusters=query.clusters,
            cache_millis=CACHE_MILLIS,
            hosts=hosts,
            last_ref_time=self._ref_times.last_ref_time(service.key, service.version)
            if service
            else self._ref_times.last_ref_time(key, 0),
            checksum="",
            all_ips=False,
            reach_protection_threshold=protected,
            valid=True,
        )

    def build_host(self, key: ServiceKey, instance: Instance) -> HostInfo:
        grouped_name = service_names.grouped_service_name(key)
        return self._build_host(key, grouped_name, instance, healthy=instance.healthy)

    def _build_host(
        self, key: ServiceKey, grouped_name: str, instance: Instance, *, healthy: bool
    ) -> HostInfo:
        settings, metadata = self._registry.settings, instance.metadata
        if DUBBO_REVISION_KEY in metadata and self._registry.catalog.durable_records.overrides:
            override = self._registry.catalog.find_override(instance_ref(key, instance))
            if override is not None and override.metadata:
                metadata = pad_dubbo_timestamp(metadata)
        return HostInfo(
            instance_id=shown_instance_id(key, instance),
            ip=client_spelled_ip(instance),
            port=instance.port,
            weight=instance.weight,
            healthy=healthy,
            enabled=instance.enabled,
            ephemeral=instance.ephemeral,
            cluster_name=instance.cluster or DEFAULT_CLUSTER,
            service_name=grouped_name,
            metadata=metadata,
            instance_heart_beat_interval=_timing_millis(
                metadata, HEARTBEAT_INTERVAL_KEY, settings.heartbeat_interval
            ),
            instance_heart_beat_time_out=_timing_millis(
                metadata, UNHEALTHY_AFTER_KEY, settings.unhealthy_after
            ),
            ip_delete_timeout=_timing_millis(metadata, REMOVE_AFTER_KEY, settings.remove_after),
            instance_id_generator=metadata.get(ID_GENERATOR_KEY) if metadata else "simple",
        )


def digest_encoded_list(data: bytes | bytearray) -> int:
    """Return a digest of an encoded `ServiceInfo` without ``lastRefTime``, which every change increases."""
    start = data.rindex(b'"lastRefTime":')  # The field follows the hosts, so metadata cannot imitate it.
    digest = xxhash.xxh3_128(memoryview(data)[:start])
    digest.update(data[data.index(b",", start) :])
    return digest.intdigest()


def _needs_whole_weights(shown: list[Instance], *, has_settings: bool) -> bool:
    """Go rounds weights down. A service without settings keeps them unless that would distort a share."""
    if not any(each.weight % 1 for each in shown):
        return False
    kept = [int(each.weight) / each.weight for each in shown if each.weight]
    return has_settings or min(kept) * (1 + SHARE_TOLERANCE) <= max(kept)


def _derive_weights(
    shown: list[Instance],
    instances: Sequence[Instance],
    query: ServiceInfoQuery,
    settings: SubscriberSettings,
    factors: Mapping[InstanceKey, float],
    *,
    protected: bool,
) -> Steps[None]:
    """Give derived weights to the instances in `shown`, which `query` has selected from `instances`."""
    split, is_for_go = settings.balancing.split or (), query.caller is CallerKind.GO
    weights = SplitWeights(split, protected=protected, factors=factors, always_whole=is_for_go)
    if query.clusters:
        any_cluster, service_wide = msgspec.structs.replace(query, clusters=""), []
        for part in split_into_steps(instances):
            service_wide += any_cluster.select_instances(part)
            yield
        is_service_protected = _is_protected_in_nacos(service_wide, settings.protect_threshold)
        for part in split_into_steps(service_wide):
            weights.count_service(part, protected=is_service_protected)
            yield
    parts = split_into_steps(shown)
    for part in parts:
        weights.count(part)
        yield
    shown.clear()
    for part in parts:
        shown.extend([i for i in weights.apply(part) if query.is_for_bridge or not weights.should_omit(i)])
        yield


def _is_protected_in_nacos(instances: list[Instance], threshold: float | None) -> bool:
    """Count every instance that a Nacos client is shown. Unlike the SDK, Nacos does not ignore port 0."""
    return threshold is not None and reaches_threshold(
        healthy=sum(i.healthy for i in instances), total=len(instances), threshold=threshold
    )


def shown_instance_id(key: ServiceKey, instance: Instance) -> str:
    """Return the instance ID for Nacos clients, replacing Rollbook's default ID with a Nacos-style one."""
    if instance.owner or instance.instance_id != f"{key.name}:{instance.port}:{instance.ip}":
        return instance.instance_id
    return simple_instance_id(ip=instance.ip, port=instance.port, cluster=instance.cluster, key=key)


def _timing_millis(metadata: dict[str, str], name: str, default_seconds: float) -> int:
    # The value was validated at registration, so int() cannot fail.
    return int(metadata[name]) if name in metadata else round(default_seconds * 1000)
