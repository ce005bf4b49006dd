"""Decides which services are failing.

A service is failing if its pods are, if it has lost its healthy instances, or if it is down for any reason
other than a scale to zero. Unlike an outage, a failure does not depend on subscribers, and it is not stored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.phrases import gettext_noop
from rollbook_common.api.failures import CANNOT_START, CRASHED, Failure
from rollbook_registry.incidents.core.suspect_rules import FailureTimes
from rollbook_registry.incidents.core.workloads import MAX_LISTED_PODS, list_main_services
from rollbook_registry.naming.reports.client_health import is_failure

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rollbook.model.identifiers import ServiceKey
    from rollbook_common.program.pausable_computations import Steps
    from rollbook_registry.discovery.registry import Registry
    from rollbook_registry.replication.client_reports import FailingWorkload, WorkloadReport

_POD_REASONS: Final = {
    CRASHED: gettext_noop("its pods are crashing"),
    CANNOT_START: gettext_noop("its pods cannot start"),
}
_UNREADY_PODS: Final = gettext_noop("it has pods that are not ready")
_UNHEALTHY: Final = gettext_noop("it has lost its healthy instances")


class FailingService(NamedTuple):
    """A failing service, with the data that is needed to find its suspects.

    A workload's rollouts are listed only under its main services (see `list_main_services`), which may not
    include this service. ``main_services`` therefore contains both this service and the main services of its
    failing workloads.
    """

    failure: Failure
    times: FailureTimes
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
    times = FailureTimes(
        since=min(starts),
        latest=max(starts + [each.latest for each in workloads]),
        ready_at=min((each.ready_at for each in workloads), default=0.0),
        created_at=min((each.created_at for each in workloads), default=0.0),
    )
    failure = Failure(
        namespace=key.namespace,
        group=key.group,
        service=key.name,
        because=_POD_REASONS.get(pods[0].problem, _UNREADY_PODS) if pods else because,
        since=times.since,
        pods=pods,
        failing_pods=sum(each.count for each in workloads),
    )
    return FailingService(failure, times, {key}.union(*(list_main_services(w.services) for w in workloads)))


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
