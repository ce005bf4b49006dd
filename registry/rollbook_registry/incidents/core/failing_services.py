"""Decides which services are failing.

A service is failing if its pods are, if it has lost its healthy instances, or if it is down for any reason
other than a scale to zero. Unlike an outage, a failure does not depend on subscribers, and it is not stored.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from rollbook.model.identifiers import ServiceKey
from rollbook.phrases import gettext_noop
from rollbook_common.api.failures import CANNOT_START, CRASHED, Failure
from rollbook_common.api.timeline import SUSPECT_SECONDS
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.discovery.outage_detection import is_available
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.incidents.core.reports import Call, FailingWorkload, WorkloadReport
from rollbook_registry.incidents.core.workloads import MAX_LISTED_PODS, list_main_services
from rollbook_registry.naming.reports.client_health import is_failure

_POD_REASONS: Final = {
    CRASHED: gettext_noop("its pods are crashing"),
    CANNOT_START: gettext_noop("its pods cannot start"),
}
_UNREADY_PODS: Final = gettext_noop("it has pods that are not ready")
_UNHEALTHY: Final = gettext_noop("it has lost its healthy instances")
_STOPPED: Final = gettext_noop("it has no available instances")


class FailingService(NamedTuple):
    """A failing service, with the data that is needed to find its suspects.

    Attributes:
        latest: The latest time at which one of its pods failed.
        main_services: This service, and the services under which its failing workloads are listed.
    """

    failure: Failure
    latest: float
    main_services: set[ServiceKey]


def find_failing_services(
    registry: Registry, report: WorkloadReport, only: ServiceKey | None
) -> Steps[list[FailingService]]:
    """Return the failing services, newest first. If ``only`` is given, check just that service."""
    workloads: dict[ServiceKey, list[FailingWorkload]] = {}
    for workload in report.failing:
        for key in workload.services:
            workloads.setdefault(key, []).append(workload)
    if only is not None:
        keys = {only}
    else:
        keys = {outage.key for outage in registry.outages.list_outages()}
        keys.update(each.key for each in registry.catalog.services if each.instances and not each.healthy)
        keys -= workloads.keys()
        keys.update(key for each in report.failing for key in list_main_services(each.services))
    found = []
    for key in keys.difference(report.scaled_to_zero):
        if failing := _check_service(registry, key, workloads.get(key, ()), has_pods=report.is_current):
            found.append(failing)
        yield
    return sorted(found, key=lambda each: (-each.failure.since, each.failure.key))


def _check_service(
    registry: Registry, key: ServiceKey, workloads: Sequence[FailingWorkload], *, has_pods: bool
) -> FailingService | None:
    starts, because = [each.since for each in workloads], ""
    if lost_at := _find_loss_of_health(registry, key, has_pods=has_pods):
        starts.append(lost_at)
        because = _UNHEALTHY
    if outage := registry.outages.find_outage(key):
        starts.append(outage.since)
        because = outage.because
    if not starts:
        return None
    pods = [pod for each in workloads for pod in each.pods][:MAX_LISTED_PODS]
    failure = Failure(
        namespace=key.namespace,
        group=key.group,
        service=key.name,
        because=_POD_REASONS.get(pods[0].problem, _UNREADY_PODS) if pods else because,
        since=min(starts),
        pods=pods,
        failing_pods=sum(each.count for each in workloads),
    )
    latest = max(starts + [each.latest for each in workloads])
    return FailingService(failure, latest, {key}.union(*(list_main_services(w.services) for w in workloads)))


def _find_loss_of_health(registry: Registry, key: ServiceKey, *, has_pods: bool) -> float:
    """Return when a service's last healthy instance became unhealthy, or 0 if that has not happened."""
    service = registry.catalog.services.get(key)
    if service is None or service.healthy or registry.outages.is_dismissed(key):
        return 0.0
    for event in filter(is_failure, registry.history.service_events(key)):
        instance = service.instances.get(event.key)
        # An instance is also unready while its pod starts, so leave unready pods to the operator's judgment.
        if instance is not None and instance.enabled and (instance.ready or not has_pods):
            return event.at
    return 0.0


class Cascades:
    """Finds the services that a failing service calls, and that began to fail before it did."""

    def __init__(
        self, registry: Registry, report: WorkloadReport, failing: list[FailingService], calls: Iterable[Call]
    ) -> None:
        self._registry = registry
        self._failing: dict[ServiceKey, FailingService | None] = {each.failure.key: each for each in failing}
        # Report a Dubbo interface under the name of its application.
        for workload in report.failing:
            for key in workload.services:
                self._failing.setdefault(key, self._failing.get(workload.services[0]))
        self._calls: dict[ServiceKey, list[Call]] = {}
        for call in calls:
            self._calls.setdefault(call.caller, []).append(call)

    def list_failed_dependencies(self, service: FailingService) -> Steps[list[Failure]]:
        """Follow the calls of a service for any number of hops. The root of the cascade comes first."""
        found: dict[ServiceKey, Failure] = {}
        pending = [service]
        while pending:
            caller = pending.pop()
            since = caller.failure.since
            for call in (each for key in caller.main_services for each in self._calls.get(key, ())):
                callee = self._find_failure(call.callee) if call.at >= since - SUSPECT_SECONDS else None
                if callee is None or callee.failure.since > since or callee.failure.key in found:
                    continue
                if callee.main_services.isdisjoint(service.main_services):
                    found[callee.failure.key] = callee.failure
                    pending.append(callee)
            yield
        # Kubernetes truncates times to seconds. If two are equal, the service that is called is the root.
        return sorted(found.values(), key=lambda each: -each.since)[::-1]

    def _find_failure(self, key: ServiceKey) -> FailingService | None:
        if key not in self._failing:
            # A service that was scaled to zero is not failing, but it can make its callers fail.
            registry = self._registry
            is_stopped = not is_available(registry.catalog.services.get(key))
            event = next(registry.history.service_events(key), None) if is_stopped else None
            since = outage.since if (outage := registry.outages.find_outage(key)) else event and event.at
            self._failing[key] = None
            if since:
                failure = Failure(
                    namespace=key.namespace, group=key.group, service=key.name, because=_STOPPED, since=since
                )
                self._failing[key] = FailingService(failure, since, {key})
        return self._failing[key]
