"""State and types shared by the Nacos HTTP, gRPC, and UDP APIs.

Each protocol keeps track of its own clients and registers an iterator over them with :class:`NacosContext`.
This lets the HTTP admin endpoints list all clients without depending on the other protocols.
"""

import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from rollbook.model.identifiers import LeaseId, ServiceKey, format_url_host
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.nacos.ephemeral_or_persistent import ServicePersistence
from rollbook_registry.api.nacos.last_ref_time import LastRefTimes
from rollbook_registry.api.nacos.relayed_pods import RelayedPods
from rollbook_registry.api.nacos.service_info import ServiceInfoCache
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.discovery.record_writer import RecordWriter


class NacosSubscription(NamedTuple):
    """A client's subscription to a service.

    Attributes:
        clusters: The cluster filter, exactly as the client sent it.
        client_id: The connection ID of a gRPC client, or ``ip:port#true`` for a UDP subscriber.
        port: The port that receives UDP pushes, or 0 for a gRPC client.
        user_agent: The client library and its version, such as ``Nacos-Java-Client:v2.5.1``.
        app: The application name reported by the client.
    """

    service: ServiceKey
    clusters: str
    client_id: str
    ip: str
    port: int
    user_agent: str = ""
    app: str = ""

    @property
    def client_address(self) -> str:
        return f"{format_url_host(self.ip)}:{self.port}" if self.port else self.ip


class ConnectedClient(NamedTuple):
    """A client that is connected over gRPC.

    Attributes:
        lease_id: The client's lease, or ``None`` until it registers an instance.
        last_active_at: The Unix time of the client's last message, in seconds.
    """

    id: str
    lease_id: LeaseId | None
    ip: str
    port: int
    app: str
    version: str
    last_active_at: float
    iter_subscriptions: Callable[[], Iterator[NacosSubscription]]


@dataclass(kw_only=True, eq=False)
class NacosContext(ApiContext):
    """The state shared by all Nacos APIs.

    Attributes:
        subscription_sources: One function per protocol that yields the protocol's subscriptions.
        client_sources: Functions that yield the currently connected clients.
        shed_connections: Asks all but the given number of gRPC clients to reconnect, if gRPC is served.
    """

    record_writer: RecordWriter
    configs: ConfigCenter
    ref_times: LastRefTimes
    service_info_cache: ServiceInfoCache
    service_persistence: ServicePersistence
    relayed_pods: RelayedPods
    subscription_sources: list[Callable[[], Iterable[NacosSubscription]]] = field(default_factory=list)
    client_sources: list[Callable[[], Iterable[ConnectedClient]]] = field(default_factory=list)
    shed_connections: Callable[[int], Awaitable[None]] | None = None

    @classmethod
    def create_nacos_context(
        cls,
        api: ApiContext,
        record_writer: RecordWriter,
        configs: ConfigCenter,
        ref_times: LastRefTimes,
    ) -> Self:
        return cls(
            registry=api.registry,
            settings=api.settings,
            metrics=api.metrics,
            service_access=api.service_access,
            known_namespaces=api.known_namespaces,
            availability=api.availability,
            record_writer=record_writer,
            configs=configs,
            ref_times=ref_times,
            service_info_cache=ServiceInfoCache(api, ref_times),
            service_persistence=ServicePersistence(api.registry),
            relayed_pods=RelayedPods(
                api.registry.catalog.groups.nacos_pods,
                api.service_access,
                api.registry.now,
                recorded_since=time.time(),
            ),
        )

    def iter_subscriptions(self) -> Iterator[NacosSubscription]:
        for source in self.subscription_sources:
            yield from source()

    def iter_clients(self) -> Iterator[ConnectedClient]:
        for source in self.client_sources:
            yield from source()


def page_slice(page: int, size: int) -> slice:
    """Return the slice that selects a page. Pages start at 1, and out-of-range values are not an error."""
    start = max(0, (page - 1) * size)
    return slice(start, start + max(0, size))
