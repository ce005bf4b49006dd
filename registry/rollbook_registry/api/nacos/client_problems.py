"""Finds the Nacos clients of this replica whose setup can fail calls during a rolling update.

A client is matched to a pod by the source address of its connection. If it connects through a proxy, the
registry therefore cannot detect that it has registered an address outside its pod. A Spring caller is
recognized only if it uses gRPC and registers itself.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import DEFAULT_CLUSTER, NO_PORT, LeaseId, ServiceKey, unmap_ipv4
from rollbook_common.api.bridge_report import ORIGIN_KEY
from rollbook_common.api.nacos_clients import ForeignAddress, NacosClientReport, UnlistedSource
from rollbook_common.kubernetes.pod_report_format import SHORT_CACHE_KEY
from rollbook_common.kubernetes.pods import FROM_ZONE_KEY
from rollbook_common.nacos.split_weights import is_spring_instance
from rollbook_registry.api.nacos.client_kinds import find_client_kind
from rollbook_registry.api.nacos.context import ConnectedClient
from rollbook_registry.api.nacos.relayed_pods import RelayedPods
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.overrides import instance_ref
from rollbook_registry.naming.model.registrants import get_registrant_address

MAX_REPORTED_CLIENTS: Final = 1000


def find_client_problems(
    catalog: Catalog, clients: Iterable[ConnectedClient], relayed_pods: RelayedPods
) -> NacosClientReport:
    pods = catalog.groups.nacos_pods
    sources = list(pods.http_leases.items())
    callers: dict[ServiceKey, EntryRef] = {}
    connected = set(relayed_pods.connected)
    filtered: set[ServiceKey] = set()
    for client in clients:
        if find_client_kind(client.version).filters_clusters:
            filtered.update(each.service for each in client.iter_subscriptions())
        if pod := pods.find_pod_at(unmap_ipv4(client.ip)):
            connected.add(pod.uid)  # an application can also bypass the relay
        if client.lease_id is not None:
            sources.append((unmap_ipv4(client.ip), client.lease_id))
            if (caller := _find_caching_caller(catalog, client, client.lease_id)) is not None:
                callers[caller.service_key] = caller.ref
    foreign = {found.uid: found for source in sources if (found := _find_foreign_address(catalog, *source))}
    for ref in catalog.durable_records.persistent_instances if pods.by_address else ():
        if ref.ip in pods.by_address and (pod := pods.find_pod_at(ref.ip)):
            foreign[pod.uid] = ForeignAddress(uid=pod.uid, pod=pod.full_name, instance=ref, persistent=True)
    return NacosClientReport(
        foreign_addresses=list(foreign.values())[:MAX_REPORTED_CLIENTS],
        spring_callers=list(callers.values())[:MAX_REPORTED_CLIENTS],
        connection_problems=relayed_pods.list_denials(),
        interrupted_starts=relayed_pods.list_interrupted_starts()[:MAX_REPORTED_CLIENTS],
        unlisted_sources=list(islice(_find_unlisted_sources(catalog), MAX_REPORTED_CLIENTS)),
        zoned_services=list(islice(_find_zoned_services(catalog, filtered), MAX_REPORTED_CLIENTS)),
        namespace_uses=relayed_pods.list_namespace_uses(),
        connected_pods=list(connected),
        connected_since=relayed_pods.recorded_since,
    )


def _find_unlisted_sources(catalog: Catalog) -> Iterator[UnlistedSource]:
    networks = catalog.shared_networks
    for lease in catalog.leases.by_id.values() if networks.by_namespace else ():
        for ref, each in lease.entries.items() if lease.kind.is_nacos_or_http else ():
            source = get_registrant_address(each.registrant)
            if (
                source in {"", ref.ip}
                or each.private_to is not None
                or ref.ip in catalog.groups.nacos_pods.by_address
            ):
                continue
            # The native API's instances are shared at any address, so only a listed address can be a mistake.
            is_listed = networks.applies_to(each.entry, each.registrant) and not networks.is_outside(
                ref.namespace, ref.ip
            )
            if is_listed and networks.is_outside(ref.namespace, source):
                yield UnlistedSource(instance=ref, source=source)


def _find_zoned_services(catalog: Catalog, keys: Iterable[ServiceKey]) -> Iterator[EntryRef]:
    for service in filter(None, map(catalog.get_service, keys)):
        instances = service.instances.values()
        zoned = next((each for each in instances if FROM_ZONE_KEY in each.metadata), None)
        if zoned is not None and all(each.cluster != DEFAULT_CLUSTER for each in instances):
            yield instance_ref(service.key, zoned)


def _iterate_entries(catalog: Catalog, lease_id: LeaseId) -> Iterable[Entry]:
    lease = catalog.get_lease(lease_id)
    return (e.entry for e in lease.entries.values()) if lease is not None else ()


def _find_foreign_address(catalog: Catalog, client_ip: str, lease_id: LeaseId) -> ForeignAddress | None:
    pods = catalog.groups.nacos_pods
    pod = pods.find_pod_at(client_ip)
    if pod is None:
        return None
    addresses = pods.list_addresses(pod.uid)
    for entry in _iterate_entries(catalog, lease_id):
        if entry.ip not in addresses and entry.port != NO_PORT:
            return ForeignAddress(uid=pod.uid, pod=pod.full_name, instance=entry.ref)
    return None


def _find_caching_caller(catalog: Catalog, client: ConnectedClient, lease_id: LeaseId) -> Entry | None:
    # Spring Cloud Alibaba registers a single instance on its connection.
    entry = next(iter(_iterate_entries(catalog, lease_id)), None)
    if entry is None or ORIGIN_KEY in entry.metadata:
        return None
    # A laptop's application takes no part in rolling updates.
    if not is_spring_instance(entry.metadata) or catalog.services.find_private(
        entry.service_key, entry.ref.key
    ):
        return None
    pod = catalog.groups.nacos_pods.find_pod_at(entry.ip)
    if pod is not None and SHORT_CACHE_KEY in pod.report.entry.metadata:
        return None
    # Some Spring versions subscribe to their own service, which does not make the application a caller.
    return entry if any(s.service != entry.service_key for s in client.iter_subscriptions()) else None
