"""Response types for ``GET /client-problems`` and ``GET /services/{service}/pods``."""

from __future__ import annotations

import msgspec

from rollbook.model import EntryRef


class InstancePods(msgspec.Struct, frozen=True, kw_only=True):
    """The pod name for each instance key, for the instances that follow a pod without being owned by it."""

    pods: dict[str, str]


class ForeignAddress(msgspec.Struct, frozen=True, kw_only=True):
    """An instance that cannot follow its pod, because it has another address or is persistent."""

    uid: str
    pod: str
    instance: EntryRef
    persistent: bool = False

    @property
    def advice(self) -> str:
        if self.persistent:
            return "Deregister the instance, and let the application register an ephemeral one."
        return (
            "Remove the setting that overrides the address, such as spring.cloud.nacos.discovery.ip or "
            "DUBBO_IP_TO_REGISTRY."
        )

    def describe(self) -> str:
        if self.persistent:
            return f"the persistent instance of {self.instance.service_key} does not follow the pod's state"
        return (
            f"the application registered {self.instance.service_key} at {self.instance.ip}, which is not an "
            "address of the pod, so that instance does not follow the pod's readiness and is not drained"
        )


class NacosClientReport(msgspec.Struct, frozen=True, kw_only=True):
    """The Nacos clients whose setup can fail calls during a rolling update.

    Attributes:
        foreign_addresses: One instance for each annotated pod that has an instance that cannot follow it.
            Each replica reports up to 1,000.
        spring_callers: One instance of each Spring Cloud application that subscribes to another service and
            is not known to have a short load balancer cache, up to 1,000 for each replica.
        missing_replicas: The replicas that did not respond or are too old to report their clients.
    """

    foreign_addresses: list[ForeignAddress] = []
    spring_callers: list[EntryRef] = []
    missing_replicas: list[int] = []
