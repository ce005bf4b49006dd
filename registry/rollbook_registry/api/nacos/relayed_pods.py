"""Tracks the pods that connect through a sidecar's relay, and decides their namespaces and addresses."""

import dataclasses
from collections.abc import Callable
from http import HTTPStatus
from typing import Final, NamedTuple

from rollbook.errors import Problem
from rollbook.model.identifiers import (
    DEFAULT_NAMESPACE,
    MAX_NAMESPACE_LENGTH,
    check_namespace,
    is_loopback_host,
)
from rollbook_common.api.nacos_clients import DENIAL_TTL, ConnectionProblem, InterruptedStart, NamespaceUse
from rollbook_common.kubernetes.interrupted_starts import MAX_PERIODS_LENGTH, find_interrupted_start
from rollbook_common.kubernetes.pod_report_format import STARTED_KEY
from rollbook_common.nacos.namespace_aliases import (
    NamespaceAlias,
    Reason,
    Resolution,
    resolve_nacos_namespace,
)
from rollbook_registry.api.nacos.client_kinds import find_client_kind
from rollbook_registry.api.nacos.denial_remedies import explain_remedy, find_closed_namespace, join_remedies
from rollbook_registry.auth.audit import clean_text
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.configs.core.gray_release_matching import ConfigClient, make_client_id
from rollbook_registry.naming.model.events import PodsEnded
from rollbook_registry.naming.model.pod_report_rules import NacosPodIndex
from rollbook_registry.transport.connection_monitor import MonitoredConnection

MAX_DENIALS: Final = 1000
MAX_REMEDIES: Final = 3
MAX_RECORDED_PODS: Final = 20_000
MAX_RECORDED_NAMES: Final = 8


class RelayedPod(NamedTuple):
    """The pod behind one relayed connection.

    Attributes:
        uid: The pod's UID, or an empty string if the sidecar is not in a pod.
        ip: The pod's address, as far as the registry can verify it.
        identity: The identity for all requests on the connection. It is ``None`` if the sidecar did not
            authenticate with a pod token, in which case the application must log in itself.
        runs_spring: Whether the pod's ``rollbook.io/nacos-client`` annotation includes ``spring``, and the
            pod has not opted out of repeated entries.
        has_plain_lists: Whether the pod runs Spring but has opted out of repeated entries.
        known_addresses: The pod's addresses according to the API server, if the registry had to look them up.
        namespace: The pod's Rollbook namespace. The sidecar supplies this value and `aliases`. Neither grants
            access, because permissions are checked after the namespace is resolved.
    """

    uid: str
    name: str
    ip: str
    identity: ClientIdentity | None
    pods: RelayedPods
    started_at: float = 0.0
    runs_spring: bool = False
    known_addresses: tuple[str, ...] = ()
    namespace: str = DEFAULT_NAMESPACE
    has_plain_lists: bool = False
    aliases: tuple[NamespaceAlias, ...] = ()

    @property
    def is_restricted(self) -> bool:
        """Whether the client is an ordinary pod, which can change only the instances at its own addresses."""
        return self.identity is not None and self.identity.role is Role.POD

    @property
    def addresses(self) -> list[str]:
        if reported := self.pods.index.list_addresses(self.uid):
            return reported
        if self.known_addresses:
            return list(self.known_addresses)
        # A loopback source belongs to a mesh proxy, so it does not reveal the pod's address.
        return [] if self.is_restricted and is_loopback_host(self.ip) else [self.ip]

    @property
    def aliased_namespaces(self) -> set[str]:
        """The Rollbook namespaces that the application can reach under another name."""
        return {self.namespace, *(alias.namespace for alias in self.aliases)}

    def resolve_namespace(self, requested: str) -> str:
        """Return the Rollbook namespace for a Nacos namespace, and record it for the pod's reports."""
        name = requested.strip() or DEFAULT_NAMESPACE
        if len(name) > MAX_NAMESPACE_LENGTH:
            return requested  # The API rejects it.
        resolution = resolve_nacos_namespace(name, self.namespace, self.aliases)
        if self.uid:
            self.pods.record_resolution(self.uid, name, resolution)
        return resolution.namespace

    def resolve_service_namespace(self, requested: str) -> str:
        """Resolve the namespace of a request about services, and deny it if the pod must not use it.

        Pods can normally look up services in any namespace. However, a Nacos application often has a leftover
        namespace, such as ``dev``, in its JAR file. Without this check, a caller in production could silently
        call the pods of another environment.
        """
        namespace = self.resolve_namespace(requested)
        if self.identity is not None and self.is_restricted and namespace != self.namespace:
            self.pods.access.check_pod_namespace(self.identity, check_namespace(namespace, "namespaceId"))
        return namespace

    def is_spring_client(self, user_agent: str) -> bool:
        return self.runs_spring and find_client_kind(user_agent).supports_spring

    def check_address(self, ip: str) -> None:
        if not self.is_restricted or ip in self.addresses:
            return
        if self.addresses:
            reason = f"a pod can use only its own addresses ({', '.join(self.addresses)})"
        else:
            reason = (
                "the pod connects through a proxy, and the registry could not read its address from "
                "Kubernetes; check that the operator is running"
            )
        raise Problem(
            "forbidden",
            f"{self.name} is not allowed to change an instance at {ip}: {reason}",
            field="ip",
            accepted="an address of the client's own pod",
        )

    def identify_config_client(self, client: ConfigClient) -> ConfigClient:
        return client._replace(ip=self.ip, id=make_client_id(self.uid), started_at=self.started_at)

    def note_error(self, problem: Problem) -> None:
        """Remember an error that an administrator has to resolve, because Nacos clients often hide it."""
        if self.uid and (problem.setting or problem.status == HTTPStatus.FORBIDDEN):
            remedy = explain_remedy(
                problem, self.identity, has_address=bool(self.addresses), offer_alias=self._offer_alias
            )
            self.pods.record_denial(self.uid, problem.detail, remedy, find_closed_namespace(problem))

    def _offer_alias(self, denied: str) -> NamespaceAlias | None:
        """Suggest an alias from the denied namespace to the pod's own, if the application requested it."""
        if self.identity is None or denied == self.namespace or not self.pods.has_named(self.uid, denied):
            return None
        return NamespaceAlias(self.identity.kubernetes_namespace, denied, self.namespace)


def get_relayed_pod(connection: MonitoredConnection | None) -> RelayedPod | None:
    pod = connection.relayed_pod if connection is not None else None
    return pod if isinstance(pod, RelayedPod) else None


class _Denial(NamedTuple):
    at: float
    detail: str
    closed_namespace: str


@dataclasses.dataclass(eq=False, repr=False)
class RelayedPods:
    """Stores this replica's state for each relayed pod until the pod is gone.

    Attributes:
        connected: The UIDs of the reported pods whose applications have connected at least once.
        recorded_since: The Unix time at which this replica started to record those connections.
    """

    index: NacosPodIndex
    access: ServiceAccess
    _clock: Callable[[], float]
    _: dataclasses.KW_ONLY
    recorded_since: float

    def __post_init__(self) -> None:
        self.connected: set[str] = set()
        self._denials: dict[str, dict[str, _Denial]] = {}
        self._interrupted_periods: dict[str, str] = {}
        self._resolutions: dict[str, dict[str, Resolution]] = {}

    def verify_address(self, uid: str, *, claimed: str, source: str, is_restricted: bool) -> str:
        """Return a pod's IP address, using the address that its sidecar claims only if it is plausible."""
        if reported := self.index.list_addresses(uid):
            return claimed if claimed in reported else reported[0]
        # Without a report, only the connection's source address can be trusted. Behind a mesh proxy, that
        # address is loopback, so a privileged client can then claim an address that no reported pod uses.
        if is_restricted or not is_loopback_host(source):
            return source
        return claimed if claimed and self.index.find_pod_at(claimed) is None else source

    def note_connection(self, uid: str) -> None:
        pod = self.index.find_pod(uid)
        if pod is not None and not pod.is_stopping:
            self.connected.add(uid)

    def record_resolution(self, uid: str, name: str, resolution: Resolution) -> None:
        resolutions = self._resolutions.setdefault(uid, {})
        if len(resolutions) < MAX_RECORDED_NAMES:
            resolutions[name] = resolution
        if len(self._resolutions) > MAX_RECORDED_PODS:
            del self._resolutions[next(iter(self._resolutions))]

    def has_named(self, uid: str, namespace: str) -> bool:
        """Return whether a pod has requested a namespace by its own name, rather than through an alias."""
        return self._resolutions.get(uid, {}).get(namespace) == Resolution(namespace, Reason.NAMED)

    def list_namespace_uses(self) -> list[NamespaceUse]:
        uses = set()
        for uid, resolutions in self._resolutions.items():
            pod = self.index.find_pod(uid)
            if pod is None or pod.is_stopping:
                continue
            closed = {each.closed_namespace for each in self._find_recent_denials(uid).values()}
            for name, (namespace, reason, alias) in resolutions.items():
                names = clean_text(name), clean_text(namespace)
                uses.add(NamespaceUse(pod.workload, *names, reason, alias, is_denied=namespace in closed))
        return list(uses)

    def record_denial(self, uid: str, detail: str, remedy: str, closed_namespace: str) -> None:
        """Remember a pod's latest denial for each remedy, because an application can need several grants."""
        denials = self._denials[uid] = self._denials.pop(uid, {})
        remedy = clean_text(remedy)
        denials.pop(remedy, None)
        denials[remedy] = _Denial(self._clock(), clean_text(detail), closed_namespace)
        if len(denials) > MAX_REMEDIES:
            del denials[next(iter(denials))]
        if len(self._denials) > MAX_DENIALS:
            del self._denials[next(iter(self._denials))]

    def _find_recent_denials(self, uid: str) -> dict[str, _Denial]:
        since = self._clock() - DENIAL_TTL
        return {remedy: each for remedy, each in self._denials.get(uid, {}).items() if each.at > since}

    def list_denials(self) -> list[ConnectionProblem]:
        problems = []
        for uid in self._denials:
            recent = {remedy: each.detail for remedy, each in self._find_recent_denials(uid).items()}
            if recent and (pod := self.index.find_pod(uid)):
                # Limit the length, so that an Event still has room for the remedies.
                denial = clean_text("; ".join(reversed(recent.values())))
                remedy = join_remedies(recent)
                problems.append(ConnectionProblem(uid=uid, pod=pod.full_name, denial=denial, remedy=remedy))
        return problems

    def record_interruptions(self, uid: str, periods: str) -> None:
        """Store the interrupted periods that a pod's sidecar reported (see ``interrupted_starts``)."""
        self._interrupted_periods.pop(uid, None)
        self._interrupted_periods[uid] = periods[:MAX_PERIODS_LENGTH]
        if len(self._interrupted_periods) > MAX_RECORDED_PODS:
            del self._interrupted_periods[next(iter(self._interrupted_periods))]

    def list_interrupted_starts(self) -> list[InterruptedStart]:
        found = []
        for uid, periods in self._interrupted_periods.items():
            pod = self.index.find_pod(uid)
            if pod is None or pod.is_stopping:
                continue
            started_at = find_interrupted_start(periods, pod.report.entry.metadata.get(STARTED_KEY, ""))
            if started_at is not None:
                found.append(InterruptedStart(uid=uid, pod=pod.full_name, started_at=started_at))
        return found

    def forget_pods(self, event: PodsEnded) -> None:
        for pod in event.pods:
            if pod.fenced:
                self.connected.discard(pod.uid)
                self._denials.pop(pod.uid, None)
                self._interrupted_periods.pop(pod.uid, None)
                self._resolutions.pop(pod.uid, None)
