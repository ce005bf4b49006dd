"""The response of ``GET /failures``, which lists the services that are failing."""

from typing import Final

import msgspec

from rollbook.model.identifiers import ServiceKey
from rollbook.phrases import gettext_noop

CRASHED: Final = "crashed"
CANNOT_START: Final = "cannot_start"
NOT_READY: Final = "not_ready"

POD_PROBLEMS: Final = {
    CRASHED: gettext_noop("has crashed"),
    CANNOT_START: gettext_noop("cannot start"),
    NOT_READY: gettext_noop("is not ready"),
}
"""The words that follow the name of a pod, for each of its possible problems."""

RECOVERY_TIME: Final = 60.0
"""How many seconds a container must stay up before a failure ends or a change is cleared.

Readiness alone proves neither, because a failing pod is often ready between crashes.
"""

UNKNOWN_MANAGER: Final = "unknown"
"""The ``managed_by`` of a pod whose workload the operator has not been able to read."""


class FailingPod(msgspec.Struct, frozen=True, kw_only=True):
    """A pod whose `problem` is `crashed`, `cannot_start`, or `not_ready`.

    `namespace` is the Kubernetes namespace. `detail` is the reason from Kubernetes, such as `OOMKilled`.
    """

    uid: str
    namespace: str
    name: str
    problem: str
    detail: str = ""
    restarts: int = 0


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """A service whose pods crash or do not become ready, or that has lost its healthy instances.

    If a workload has never registered a service, `service` is the name of the workload. `because` is the
    reason in words, and `since` is a Unix timestamp. `pods` contains up to five of the `failing_pods`.
    """

    namespace: str
    group: str
    service: str
    because: str
    since: float
    pods: list[FailingPod] = []
    failing_pods: int = 0

    @property
    def key(self) -> ServiceKey:
        return ServiceKey(self.namespace, self.group, self.service)


class FailureReport(msgspec.Struct, kw_only=True):
    """The failing services, newest first. `includes_pods` is false if no operator is reporting on pods."""

    failures: list[Failure] = []
    includes_pods: bool = False
    silent_replicas: list[int] = []
