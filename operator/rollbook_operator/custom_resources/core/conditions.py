"""Builds the status conditions of custom resources, and decides which transitions produce an Event.

Condition types and reasons are part of the API, whereas messages are meant only for people. This module
performs no I/O.
"""

import datetime as dt
from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

from rollbook.balance.strategies import STRATEGIES
from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.model.records import ServiceSettings
from rollbook_operator.core.registry_errors import OTHER_CLUSTER, TRANSIENT_CODES
from rollbook_operator.core.resource_kinds import CustomResource, ResourceKind, ResourceName, resource_name
from rollbook_operator.core.service_registrations import RegistrationCounts

READY: Final = "Ready"
HEALTHY: Final = "Healthy"
CONFLICTED: Final = "Conflicted"

OWNED_ELSEWHERE: Final = "OwnedByAnotherNamespace"
OWNER_FIELD: Final = "recordOwner"

MAX_MESSAGE_CHARS: Final = 2048


class ResourceCondition(NamedTuple):
    type: str
    status: Literal["True", "False", "Unknown"]
    reason: str
    message: str
    is_warning: bool = False
    owner: RecordOwner | None = None


class RecordOwner(NamedTuple):
    """The resource in another Kubernetes namespace that owns, or last owned, a record."""

    record: str
    owner: ResourceName


def applied_condition(kind: ResourceKind, record: object = None) -> ResourceCondition:
    if kind is ResourceKind.POLICY:
        message = "the policy is stored in the registry and is sent to the service's subscribers"
        balancing = record.balancing if isinstance(record, ServiceSettings) else None
        if balancing and balancing.strategy and balancing.strategy not in STRATEGIES:
            # This is not an error, because callers can implement custom strategies.
            message += (
                f"; {balancing.strategy} is not a built-in strategy, so callers that do not implement it "
                "will ignore it"
            )
        return ResourceCondition(READY, "True", "Applied", message)
    return ResourceCondition(READY, "True", "Registered", "the instance is registered")


def mention_ignored_fields(condition: ResourceCondition, policy: CustomResource) -> ResourceCondition:
    """Point out instance cluster settings, which an exported manifest can contain."""
    if condition.status != "True" or not policy["spec"].get("clusters"):
        return condition
    note = "spec.clusters is ignored, because the operator does not manage instance cluster settings"
    return condition._replace(message=f"{condition.message}; {note}")


def mention_unsaved_split(
    condition: ResourceCondition, policy: CustomResource, error: str
) -> ResourceCondition:
    """Warn that a split has no saved copy. The policy remains ready, because it is in effect."""
    if not error or condition.status != "True" or not (policy["spec"].get("balancing") or {}).get("split"):
        return condition
    message = f"the split is in effect, but a registry that loses its data may start without it: {error}"
    return condition._replace(reason="SplitNotSaved", message=message, is_warning=True)


def conflict_condition(kind: ResourceKind, winner: CustomResource) -> ResourceCondition:
    what = "configures this service" if kind is ResourceKind.POLICY else "defines this instance"
    return ResourceCondition(
        READY,
        "False",
        "Conflict",
        f"the older {kind.manifest_kind} {resource_name(winner)} already {what}",
        is_warning=True,
    )


def transfer_condition(kind: ResourceKind, owner: ResourceName) -> ResourceCondition:
    what = "this service's settings belong" if kind is ResourceKind.POLICY else "this instance belongs"
    return ResourceCondition(
        READY,
        "False",
        "Conflict",
        f"{what} to the {kind.manifest_kind} {owner} in another Kubernetes namespace; to take over, have "
        "that resource deleted, then delete all resources that report this conflict and recreate this one",
        is_warning=True,
    )


def owner_condition(found: RecordOwner) -> ResourceCondition:
    """Return the condition that remembers a record's owner after the record has been deleted.

    It is separate from ``Ready``, which is replaced during a registry outage.
    """
    message = f"{found.record} belongs to {found.owner}"
    return ResourceCondition(CONFLICTED, "True", OWNED_ELSEWHERE, message, owner=found)


def read_owner_condition(resource: CustomResource) -> RecordOwner | None:
    condition = previous_condition(resource, CONFLICTED)
    if condition is None or condition.reason != OWNED_ELSEWHERE:
        return None
    found = resource["status"].get(OWNER_FIELD)
    return RecordOwner(found["record"], ResourceName(found["namespace"], found["name"])) if found else None


def error_condition(problem: Problem) -> ResourceCondition:
    if problem.code in TRANSIENT_CODES:
        return unavailable_condition(problem.detail)
    return ResourceCondition(READY, "False", "Refused", problem.detail, is_warning=True)


def other_cluster_condition(message: str, type_: str) -> ResourceCondition:
    return ResourceCondition(
        type_, "False" if type_ == READY else "Unknown", OTHER_CLUSTER, message, is_warning=True
    )


def unavailable_condition(reason: str, type_: str = READY) -> ResourceCondition:
    return ResourceCondition(
        type_, "Unknown", "RegistryUnavailable", f"{reason}; the operator will retry", is_warning=True
    )


def health_condition(instance: Instance, *, checked: bool) -> ResourceCondition:
    if not checked:
        status: Literal["True", "False"] = "True" if instance.healthy else "False"
        return ResourceCondition(
            HEALTHY, status, "NotChecked", "health checks are disabled because spec.check.type is none"
        )
    if instance.healthy:
        return ResourceCondition(HEALTHY, "True", "CheckPassed", "the health check is passing")
    return ResourceCondition(HEALTHY, "False", "CheckFailed", "the health check is failing", is_warning=True)


def registration_conditions(counts: RegistrationCounts) -> list[ResourceCondition]:
    return [_ready_condition(counts), _conflicted_condition(counts)]


def _ready_condition(counts: RegistrationCounts) -> ResourceCondition:
    if counts.invalid:
        pod, problem = min(counts.invalid.items())
        count = f"{_format_pod_count(len(counts.invalid))} cannot be registered"
        return ResourceCondition(READY, "False", "PodsUnfit", f"{count}; {pod}: {problem}", is_warning=True)
    if counts.registered:
        return ResourceCondition(
            READY, "True", "Registered", "all pods managed by this resource are registered"
        )
    return ResourceCondition(
        READY, "True", "NoPods", "there are currently no pods for this resource to register"
    )


def _conflicted_condition(counts: RegistrationCounts) -> ResourceCondition:
    if not counts.taken_by_older and not counts.annotated:
        return ResourceCondition(
            CONFLICTED, "False", "NoConflict", "no selected pod is registered by another source"
        )
    conflicts = [
        f"{_format_pod_count(count)} already registered by the older ServiceRegistration {name}"
        for name, count in sorted(counts.taken_by_older.items())
    ]
    if counts.annotated:
        conflicts.append(
            f"{_format_pod_count(len(counts.annotated))} already registered through pod annotations"
        )
    reason = "OlderRegistration" if counts.taken_by_older else "AnnotatedPods"
    return ResourceCondition(CONFLICTED, "True", reason, "; ".join(conflicts), is_warning=True)


def _format_pod_count(count: int) -> str:
    return "1 pod" if count == 1 else f"{count} pods"


def make_resource_status(
    resource: CustomResource, conditions: Sequence[ResourceCondition], now: dt.datetime, **more: Any
) -> dict[str, Any]:
    """Build a resource's status.

    Transition times are carried over, so the result equals the current status if nothing has changed.
    """
    generation = resource["metadata"].get("generation", 0)
    before = _previous_conditions(resource)
    made = []
    for condition in conditions:
        if found := condition.owner:
            more[OWNER_FIELD] = {"record": found.record, **found.owner._asdict()}
        known = before.get(condition.type, {})
        since = known.get("lastTransitionTime") if known.get("status") == condition.status else None
        made.append(
            {
                "type": condition.type,
                "status": condition.status,
                "reason": condition.reason,
                "message": condition.message[:MAX_MESSAGE_CHARS],
                "observedGeneration": generation,
                "lastTransitionTime": since or now.astimezone(dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
            }
        )
    return {"observedGeneration": generation, **more, "conditions": made}


def changed_conditions(
    resource: CustomResource, conditions: Sequence[ResourceCondition]
) -> list[ResourceCondition]:
    """Return the conditions that should be reported as Events.

    A condition that appears for the first time is reported only if it is a warning or its type is ``Ready``.
    Registry outages and recoveries are not reported, because they would create an Event for every resource.
    """
    before = {type_: (c["status"], c["reason"]) for type_, c in _previous_conditions(resource).items()}

    def is_relevant(condition: ResourceCondition) -> bool:
        known = before.get(condition.type)
        if condition.status == "Unknown" or known == (condition.status, condition.reason):
            return False
        if known is None:
            return condition.is_warning or condition.type == READY
        return condition.is_warning or known[0] != "Unknown"

    return list(filter(is_relevant, conditions))


def previous_condition(resource: CustomResource, type_: str) -> ResourceCondition | None:
    known = _previous_conditions(resource).get(type_)
    return ResourceCondition(type_, known["status"], known["reason"], known["message"]) if known else None


def _previous_conditions(resource: CustomResource) -> dict[str, dict[str, Any]]:
    status = resource.get("status") or {}
    return {condition["type"]: condition for condition in status.get("conditions") or []}
