"""What each replica reports about its clients and workloads.

Replicas of different versions exchange these types, so a new field needs a default.
"""

from typing import NamedTuple

import msgspec

from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.failures import FailingPod


class UsageQuestion(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Selects the parts of a `UsageReport`.

    ``reached`` and ``callers`` list service names, and ``pods`` lists pod UIDs.
    """

    reached: list[str] = []
    dependencies_of: ServiceKey | None = None
    watched: bool = False
    reached_by: list[ConfigKey] = []
    pods: list[str] = []
    workloads: bool = False
    callers: list[str] = []


class ReachedService(NamedTuple):
    """The times of the first and the last change to a configuration that a service was watching."""

    service: ServiceKey
    config: ConfigKey
    first: float
    last: float


class Call(NamedTuple):
    """The last time at which one service was seen to subscribe to another."""

    caller: ServiceKey
    callee: ServiceKey
    at: float


class FailingWorkload(msgspec.Struct, frozen=True, kw_only=True):
    """A workload that has ``count`` failing pods. `FailureTimes` explains the times."""

    services: tuple[ServiceKey, ...]
    since: float
    latest: float
    count: int
    pods: list[FailingPod]
    tried_at: float | None = None


class WorkloadEvidence(msgspec.Struct, frozen=True, kw_only=True):
    """What the pods of a workload show about the changes that have reached it.

    Attributes:
        cleared_at: The latest start of a container that then stayed ready for a minute, or 0 if unknown.
        starts: The recent starts of such containers.
        untested: The revisions that are newer than the last one with such a container.
        never_ran: Whether no failing pod has ever run. If no pod is failing, this applies to all pods.
        pods: The UIDs of a few current pods, and of the pods that failed most recently.
        restorable: The revisions that kubectl can restore now, or ``None`` if that is unknown.
    """

    namespace: str
    workload: str
    services: tuple[ServiceKey, ...]
    is_failing: bool
    cleared_at: float
    starts: list[float] = []
    untested: list[str]
    never_ran: bool
    pods: list[str]
    restorable: list[str] | None = None


class WorkloadEvent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A rollout, or the start of a failure.

    ``working_revision`` is the last cleared revision before the event, and ``worked_at`` is when a container
    last started with it. ``managed_by`` and ``can_undo`` describe the workload as it is now, and
    ``tool`` names the tool that deployed this revision.
    """

    at: float
    action: str
    services: tuple[ServiceKey, ...]
    namespace: str
    workload: str
    revision: str
    working_revision: str
    images: tuple[str, ...]
    previous_images: tuple[str, ...]
    differences: tuple[str, ...] = ()
    working_images: tuple[str, ...] = ()
    worked_at: float = 0.0
    managed_by: str = ""
    can_undo: bool = False
    tool: str = ""


class WorkloadReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One replica's report on workloads.

    ``is_current`` is true if the replica holds the operator's session. Other replicas report only past
    events.
    """

    is_current: bool = False
    failing: list[FailingWorkload] = []
    scaled_to_zero: list[ServiceKey] = []
    events: list[WorkloadEvent] = []


class UsageReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The configurations and services that clients use. Only a combined report sets ``silent_replicas``."""

    reached: list[ReachedService] = []
    recorded_since: float = 0.0
    dependencies: list[ServiceKey] = []
    watched: list[ConfigKey] = []
    silent_replicas: list[int] = []
    pod_configs: list[tuple[str, ConfigKey]] = []
    workloads: WorkloadReport = WorkloadReport()
    evidence: list[WorkloadEvidence] = []
    calls: list[Call] = []
