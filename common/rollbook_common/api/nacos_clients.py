"""Response types for ``GET /client-problems``, and for the routes that describe a service's Nacos pods."""

import datetime as dt
from typing import Final

import msgspec

from rollbook.model import EntryRef
from rollbook.phrases import Phrase
from rollbook_common.nacos.namespace_aliases import Reason
from rollbook_common.program.shell_commands import format_command

CONNECTION_TIME: Final = 60.0
"""Seconds after a pod's creation within which its application is expected to connect."""

DENIAL_TTL: Final = 600.0
"""Seconds for which a denied request is reported."""

OWN_ADDRESS_ADVICE: Final = (
    "Remove the setting that overrides the address, such as spring.cloud.nacos.discovery.ip or "
    "DUBBO_IP_TO_REGISTRY."
)


class InstancePods(msgspec.Struct, frozen=True, kw_only=True):
    """The pod name for each instance key, for the instances that follow a pod without being owned by it."""

    pods: dict[str, str]


class NamespaceUse(msgspec.Struct, frozen=True, order=True):
    """A Nacos namespace that a workload's pods have requested, and the Rollbook namespace it maps to.

    Attributes:
        workload: The Kubernetes namespace, kind, and name, such as `shop/deployment/orders`.
        requested: The Nacos namespace. The default namespace appears as `public`.
        reason: `alias`, `default` for the default Nacos namespace, or `named` for any other name.
        alias: The alias that applied, if `reason` is `alias`.
        is_denied: Whether a request was denied in the last 10 minutes, because no rule covers the namespace.
    """

    workload: str
    requested: str
    namespace: str
    reason: str
    alias: str = ""
    is_denied: bool = False

    def explain(self) -> Phrase:
        match self.reason:
            case Reason.ALIAS:
                return Phrase("the alias %(alias)s applies", alias=self.alias)
            case Reason.DEFAULT:
                return Phrase("the default Nacos namespace maps to the pod's namespace")
            case _:
                return Phrase("no alias matches, so the name is used unchanged")

    def describe(self) -> str:
        if self.is_denied:
            return f"asked for {self.requested} and was denied access to {self.namespace} ({self.explain()})"
        return f"asked for {self.requested} and got {self.namespace}, because {self.explain()}"


class NamespaceUses(msgspec.Struct, frozen=True, kw_only=True):
    uses: list[NamespaceUse]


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
        return OWN_ADDRESS_ADVICE

    def describe(self) -> str:
        if self.persistent:
            return f"the persistent instance of {self.instance.service_key} does not follow the pod's state"
        return (
            f"the application registered {self.instance.service_key} at {self.instance.ip}, which is not an "
            "address of the pod, so that instance does not follow the pod's readiness and is not drained"
        )


class ConnectionProblem(msgspec.Struct, frozen=True, kw_only=True):
    """A pod whose application has not connected or, if ``denial`` is set, was recently denied a request."""

    uid: str
    pod: str
    denial: str = ""
    remedy: str = ""

    @property
    def advice(self) -> str:
        if self.denial:
            return self.remedy or (
                "If the error names a registry setting, change that setting. Otherwise, correct the "
                "application's settings."
            )
        return (
            "Check that it has started and uses the address 127.0.0.1:8848 without TLS, and look for "
            "nacos_relay_failed in the sidecar's log."
        )

    def describe(self) -> str:
        if self.denial:
            return f"the registry denied a request in the last 10 minutes: {self.denial}"
        return "the application's Nacos client has not connected to the registry"


class OtherServers(msgspec.Struct, frozen=True, kw_only=True):
    """A pod that connects to Nacos servers other than Rollbook, as observed by its sidecar."""

    uid: str
    pod: str
    servers: str

    @property
    def advice(self) -> str:
        return (
            "If the application uses a host name, add that name to the chart value replacedNacosServers and "
            "recreate the pod. If it uses an IP address, replace that address with 127.0.0.1:8848 in its "
            "arguments, files, and configurations."
        )

    def describe(self) -> str:
        return f"the application still connects to another Nacos server at {self.servers}"


class InterruptedStart(msgspec.Struct, frozen=True, kw_only=True):
    """A pod whose application could not reach the registry while it was starting.

    Attributes:
        started_at: The Unix time at which the application's container started.
    """

    uid: str
    pod: str
    started_at: int

    @property
    def advice(self) -> str:
        namespace, _, name = self.pod.partition("/")
        command = format_command(t"kubectl -n {namespace} delete pod {name}")
        return f"Restart the application, for example with: {command}"

    def describe(self) -> str:
        time = dt.datetime.fromtimestamp(self.started_at, dt.UTC)
        return (
            f"the application could not reach the registry after it started at {time:%Y-%m-%d %H:%M:%S} UTC, "
            "so it may be running with its packaged defaults or with outdated configurations"
        )


class UnlistedSource(msgspec.Struct, frozen=True, kw_only=True):
    """A shared instance that was registered from a `source` outside the namespace's shared networks."""

    instance: EntryRef
    source: str


class NacosClientReport(msgspec.Struct, frozen=True, kw_only=True):
    """The Nacos clients that cannot connect, or whose setup can fail calls during a rolling update.

    Attributes:
        foreign_addresses: Instances that cannot follow their annotated pod, because they have another address
            or are persistent. Each replica reports one for each pod, up to 1,000.
        spring_callers: One instance of each Spring Cloud application that subscribes to another service and
            is not known to have a short load balancer cache, up to 1,000 for each replica.
        connection_problems: The annotated pods that have not connected, or were denied a request in the last
            10 minutes. Only administrators receive the reason for a denial.
        other_servers: The annotated pods that currently connect to another Nacos server.
        interrupted_starts: The annotated pods whose running applications could not reach the registry
            before they registered, and may therefore lack their configurations.
        unlisted_sources: Instances that are shared although they may run on laptops, up to 1,000 for each
            replica.
        zoned_services: The services whose pods are grouped by zone, leaving the instance cluster `DEFAULT`
            empty, and that have a Go subscriber that filters lists itself. One instance represents each.
        namespace_uses: The namespaces that annotated workloads have requested, even if access was denied.
        connected_pods: The UIDs of the pods that have connected. Only replicas exchange this field.
        connected_since: The Unix time since which all connections have been recorded, if that is known.
        missing_replicas: The replicas that did not respond.
    """

    foreign_addresses: list[ForeignAddress] = []
    spring_callers: list[EntryRef] = []
    connection_problems: list[ConnectionProblem] = []
    other_servers: list[OtherServers] = []
    interrupted_starts: list[InterruptedStart] = []
    unlisted_sources: list[UnlistedSource] = []
    zoned_services: list[EntryRef] = []
    namespace_uses: list[NamespaceUse] = []
    connected_pods: list[str] = []
    connected_since: float | None = None
    missing_replicas: list[int] = []
