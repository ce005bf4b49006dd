"""Collects reports about connected clients from all replicas, or only the local report in standalone mode."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeVar

import msgspec

from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.failures import FailingPod
from rollbook_registry.configs.core.listener_reports import ListenedConfig
from rollbook_registry.discovery.subscriptions.subscriber_reports import ClientSubscription

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


class Replica(Protocol):
    @property
    def ordinal(self) -> int: ...


R = TypeVar("R")
ReplicaT = TypeVar("ReplicaT", bound=Replica)

REPLICA_TIMEOUT: Final = 0.5
"""Seconds to wait for other replicas to report their clients."""


class ClientReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The configurations and services that the clients at one IP address read from one replica."""

    configs: list[ListenedConfig] = []
    services: list[ClientSubscription] = []


class UsageQuestion(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Selects the parts of a `UsageReport`. ``reached`` lists service names, and ``pods`` lists pod UIDs."""

    reached: list[str] = []
    dependencies_of: ServiceKey | None = None
    watched: bool = False
    reached_by: list[ConfigKey] = []
    pods: list[str] = []
    workloads: bool = False


class ReachedService(NamedTuple):
    """The times of the first and the last change to a configuration that a service was watching."""

    service: ServiceKey
    config: ConfigKey
    first: float
    last: float


class FailingWorkload(msgspec.Struct, frozen=True, kw_only=True):
    """A workload that has ``count`` failing pods. `FailureTimes` explains the times."""

    services: tuple[ServiceKey, ...]
    since: float
    latest: float
    ready_at: float
    created_at: float
    count: int
    pods: list[FailingPod]


class WorkloadEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A rollout, or the start of a failure. ``working_revision`` is the last revision that was healthy."""

    at: float
    action: str
    services: tuple[ServiceKey, ...]
    namespace: str
    workload: str
    revision: str
    working_revision: str
    images: tuple[str, ...]
    previous_images: tuple[str, ...]


class WorkloadReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One replica's report on workloads.

    ``is_current`` is true if the replica holds the operator's session. Other replicas report only past
    events.
    """

    is_current: bool = False
    failing: list[FailingWorkload] = []
    scaled_to_zero: list[ServiceKey] = []
    events: list[WorkloadEvent] = []
    events_since: float = 0.0


class UsageReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The configurations and services that clients use. Only a combined report sets ``silent_replicas``."""

    reached: list[ReachedService] = []
    recorded_since: float = 0.0
    dependencies: list[ServiceKey] = []
    watched: list[ConfigKey] = []
    silent_replicas: list[int] = []
    pod_configs: list[tuple[str, ConfigKey]] = []
    workloads: WorkloadReport = WorkloadReport()


async def collect_reports(
    replication: ReplicaT | None,
    ask_others: Callable[[ReplicaT], Awaitable[dict[int, R | None]]],
    describe_own: Callable[[], R],
) -> dict[int, R | None]:
    """Return every replica's report by ordinal, with ``None`` for replicas that did not respond."""
    if replication is None:
        return {0: describe_own()}
    reports = await ask_others(replication)
    return {**reports, replication.ordinal: describe_own()}
