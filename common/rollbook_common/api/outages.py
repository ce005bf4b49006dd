"""The response of ``GET /outages``, which lists the services that are down."""

import msgspec

from rollbook.model.identifiers import ServiceKey


class SubscribedService(msgspec.Struct, frozen=True, kw_only=True):
    """A service name and the number of clients that subscribe to it by name, on all replicas."""

    namespace: str
    group: str
    service: str
    subscribers: int = 0

    @property
    def key(self) -> ServiceKey:
        return ServiceKey(self.namespace, self.group, self.service)


class Outage(SubscribedService, frozen=True, kw_only=True):
    """A service that is down.

    `reason` is `expired`, `disconnected`, `pod_gone`, or `replica_lost` if the service lost its last instance
    unexpectedly. Otherwise, it is `no_instances`, `unhealthy`, `disabled`, or `zero_weight`. `because` is the
    reason in words, `since` is a Unix timestamp, and `instances` lists up to five of the last known keys.
    """

    reason: str
    because: str
    since: float
    instances: list[str] = []


class OutageReport(msgspec.Struct, kw_only=True):
    """The services that are down, newest first.

    `unregistered` lists up to 100 names that have subscribers but no known registration. These are not
    outages, because some frameworks routinely subscribe to names that do not exist. `settled` is false
    during the initial sync after a restart, when missing instances do not count as an outage yet.
    `only_private` lists the services that have subscribers but only private instances, if there are any.
    `shared_network_namespaces` lists the namespaces in `--shared-networks`, if you can read all services.
    """

    outages: list[Outage] = []
    unregistered: list[SubscribedService] = []
    settled: bool = True
    only_private: list[SubscribedService] | msgspec.UnsetType = msgspec.UNSET
    shared_network_namespaces: list[str] | msgspec.UnsetType = msgspec.UNSET
