"""Response types for ``GET /client-problems`` and ``GET /services/{service}/pods``."""

from __future__ import annotations

from typing import Final

import msgspec

from rollbook.model import EntryRef

FOREIGN_ADDRESS_ADVICE: Final = (
    "Remove the setting that overrides the address, such as spring.cloud.nacos.discovery.ip or "
    "DUBBO_IP_TO_REGISTRY."
)


class InstancePods(msgspec.Struct, frozen=True, kw_only=True):
    """The pod name for each instance key, for the instances that follow a pod without being owned by it."""

    pods: dict[str, str]


class ForeignAddress(msgspec.Struct, frozen=True, kw_only=True):
    """An instance that the application in a pod has registered at an address that is not the pod's."""

    uid: str
    pod: str
    instance: EntryRef

    def describe(self) -> str:
        return (
            f"the application registered {self.instance.service_key} at {self.instance.ip}, which is not an "
            "address of the pod, so that instance does not follow the pod's readiness and is not drained"
        )


class NacosClientReport(msgspec.Struct, frozen=True, kw_only=True):
    """The Nacos clients whose setup can fail calls during a rolling update.

    Attributes:
        foreign_addresses: One instance for each annotated pod that registered an address other than its own.
            Each replica reports up to 1,000.
        spring_callers: One instance of each Spring Cloud application that subscribes to another service and
            is not known to have a short load balancer cache, up to 1,000 for each replica.
        missing_replicas: The replicas that did not respond or are too old to report their clients.
    """

    foreign_addresses: list[ForeignAddress] = []
    spring_callers: list[EntryRef] = []
    missing_replicas: list[int] = []
