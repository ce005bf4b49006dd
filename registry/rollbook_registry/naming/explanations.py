"""Diagnostics for the catalog: instance explanations, event history, and drift from Kubernetes.

Explanations rerun the rules in ``merge.py`` on demand, so the catalog does not have to store the reason for
each decision. The history keeps a bounded number of recent instance events in memory. Drift detection reports
pods whose behavior contradicts their state in Kubernetes.
"""

from __future__ import annotations

from collections import deque
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final

import msgspec
import xxhash

from rollbook.model import EntryRef, Instance
from rollbook.model.digest import format_digest
from rollbook.model.identifiers import InstanceKey, ServiceKey, parse_instance_key
from rollbook_common.api.bridge_report import get_origin
from rollbook_common.api.responses import (
    DriftingPod,
    EntryExplanation,
    InstanceExplanation,
    OverrideExplanation,
)
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY
from rollbook_registry.naming.authorship import describe_override_creator
from rollbook_registry.naming.events import EventReason
from rollbook_registry.naming.leases import CHECK_FAILURE_KEY
from rollbook_registry.naming.merge import (
    MergeRule,
    apply_merge_rules,
    group_key,
    is_pod_exclusion,
    newest_check_result,
)
from rollbook_registry.naming.service_filter import any_service
from rollbook_registry.runtime.steps import sort_in_steps

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from rollbook_registry.naming.events import EntryEvent, InstanceRegistered
    from rollbook_registry.naming.leases import LeaseEntry
    from rollbook_registry.naming.merge import MergeDecision
    from rollbook_registry.naming.record_kinds import Override
    from rollbook_registry.naming.service_filter import ServiceFilter
    from rollbook_registry.naming.services import ServiceIndex
    from rollbook_registry.naming.state.lease_table import CatalogState
    from rollbook_registry.runtime.steps import Steps

MAX_EVENTS_PER_SERVICE: Final = 200

MAX_RECENT_EVENTS: Final = 500

_UNHEALTHY_AT_ORIGIN: Final = "the registry that it was imported from reports it as unhealthy"

REMOVAL_REASONS: Final = {
    EventReason.DEREGISTERED: "its publisher deregistered it",
    EventReason.RELEASED: "its publisher shut down",
    EventReason.DETACHED: "its publisher disconnected without deregistering it",
    EventReason.FORCED: "an administrator removed it",
    EventReason.EXPIRED: "its heartbeats stopped",
    EventReason.POD_CLOSED: "its pod was terminating",
    EventReason.POD_FENCED: "its pod was gone",
    EventReason.ADDRESS_FENCED: "the pod at its address was gone",
    EventReason.SUPERSEDED: "a newer publisher replaced it",
    EventReason.HIDDEN: "its publisher did not reconnect after a registry replica was lost",
    EventReason.OVERRULED: "its registration ended while this replica was restarting",
    EventReason.UNDEFINED: "its persistent registration was deleted",
}


def explain_instance(
    catalog: CatalogState, ref: EntryRef, now: float, events: Iterable[PastEvent] = ()
) -> InstanceExplanation:
    """Explain an instance's state. ``events`` are the past events at its address, newest first."""
    ref = _complete_ref(catalog, ref)
    group = catalog.groups.get(group_key(ref))
    decisions = list(apply_merge_rules(group.entries)) if group is not None else []
    override = catalog.durable_records.overrides.get(ref)
    listed = find_listed_instance(catalog, ref)
    pod = catalog.pods.pod_state(ref.owner) if ref.owner else ""
    listed_first = sorted(decisions, key=lambda d: d.instance is None)
    return InstanceExplanation(
        instance=listed,
        because=_summarize_explanation(ref, listed, decisions, pod, override, events),
        pod=pod,
        entries=[_explain_entry(catalog, d, now) for d in listed_first],
        override=None
        if override is None
        else OverrideExplanation(
            enabled=override.enabled, weight=override.weight, reason=override.reason, at=override.at
        ),
    )


def find_listed_instance(catalog: CatalogState, ref: EntryRef) -> Instance | None:
    """Return the instance with this key, falling back to the same endpoint in another instance cluster."""
    group = catalog.groups.get(group_key(ref))
    instances = group.listed_at(ref) if group is not None else []
    return next((i for i in instances if i.key == ref.key), instances[0] if instances else None)


def _complete_ref(catalog: CatalogState, ref: EntryRef) -> EntryRef:
    """Fill in the pod UID for a bare address.

    Callers cannot look up the full key of a pod that is missing from the instance list.
    """
    if ref.owner or catalog.groups.get(ref) is not None:
        return ref
    groups = map(catalog.groups.get, catalog.groups.groups_at_address(ref.ip))
    for candidate in (e.ref for group in groups if group is not None for e in group.entries):
        if (candidate.service_key, candidate.ip, candidate.port) == (ref.service_key, ref.ip, ref.port):
            return candidate
    return ref


def _explain_entry(catalog: CatalogState, decision: MergeDecision, now: float) -> EntryExplanation:
    lease_entry, entry = decision.lease_entry, decision.lease_entry.entry
    lease = catalog.get_lease(lease_entry.lease)
    assert lease is not None  # noqa: S101  # every entry in a group belongs to a lease
    has_heartbeats = lease.origin == catalog.ordinal and lease.expires
    return EntryExplanation(
        publisher=lease_entry.kind.value,
        lease=format_digest(xxhash.xxh64_intdigest(lease_entry.lease.encode())),
        replica=lease.origin,
        term=lease.term,
        rule=decision.rule.name.lower(),
        because=_UNHEALTHY_AT_ORIGIN
        if decision.rule is MergeRule.APPLICATION_DOWN
        and decision.instance
        and _is_imported(decision.instance)
        else decision.rule.value,
        shown=decision.instance is not None,
        cluster=entry.cluster,
        service=entry.service,
        silent_for=round(now - lease.last_heartbeat_of(lease_entry), 3) if has_heartbeats else None,
        unhealthy_after=lease_entry.unhealthy_after if has_heartbeats else None,
        remove_after=lease_entry.remove_after if has_heartbeats else None,
        silent=lease_entry.silent,
        down=lease_entry.down,
        proven=lease_entry.proven,
        ready=entry.ready,
        probed=entry.probed,
        beats_required=entry.beats_required,
        orphan=lease_entry.orphan,
        protected=lease.protected,
        reason=entry.metadata[NOT_LISTED_KEY]
        if is_pod_exclusion(lease_entry)
        else _find_check_failure([lease_entry]),
    )


def _summarize_explanation(
    ref: EntryRef,
    listed: Instance | None,
    decisions: list[MergeDecision],
    pod: str,
    override: Override | None,
    events: Iterable[PastEvent],
) -> str:
    """Summarize an instance's state in the form ``it is STATE: REASON; REASON``.

    The console parses this string, so the prefix and the separators must stay as they are.
    """
    if listed is None:
        if pod:
            state = "confirmed gone" if pod == "fenced" else "terminating"
            return f"it is not listed: its pod is {state}, so its registrations are rejected"
        endpoint = (ref.service_key, ref.ip, ref.port)
        reasons = [
            d.rule.value.removeprefix("not listed: ")
            for d in decisions
            if (d.lease_entry.ref.service_key, d.lease_entry.ref.ip, d.lease_entry.ref.port) == endpoint
        ]
        reasons += [
            d.lease_entry.entry.metadata[NOT_LISTED_KEY] for d in decisions if is_pod_exclusion(d.lease_entry)
        ]
        known = "; ".join(dict.fromkeys(reasons))
        return f"it is not listed: {known or _explain_absence(events)}"
    listing_key = (ref.service_key, listed.key)
    rule = next((d.rule.value for d in decisions if d.listing_key == listing_key), "")
    if rule == MergeRule.CHECK_FAILED:
        failure = _find_check_failure([d.lease_entry for d in decisions])
        rule += f" ({failure})" if failure else ""
    elif rule == MergeRule.APPLICATION_DOWN and _is_imported(listed):
        rule = _UNHEALTHY_AT_ORIGIN
    parts = [f"it is {'healthy' if listed.healthy else 'unhealthy'}: {rule}"]
    if not listed.ready:
        parts.append("its pod is not ready")
    if not listed.enabled:
        parts.append("it is disabled")
    if override is not None:
        parts.append(
            f"an override set by {describe_override_creator(override.reason)} takes precedence over its "
            "registered settings"
        )
    if origin := get_origin(listed):
        parts.append(f"it was imported from {origin}")
    return "; ".join(parts)


def _is_imported(instance: Instance) -> bool:
    return not instance.owner and bool(get_origin(instance))


def _explain_absence(events: Iterable[PastEvent]) -> str:
    for event in events:
        if event.reason in REMOVAL_REASONS:
            return f"it was removed because {REMOVAL_REASONS[event.reason]}"
    # The history is bounded and does not survive a restart, so it cannot prove that there never was one.
    return "it is not registered now, and the registry has no recent record of its removal"


def _find_check_failure(check_results: list[LeaseEntry]) -> str:
    result = newest_check_result([e for e in check_results if e.kind.is_checker])
    return result.entry.metadata.get(CHECK_FAILURE_KEY, "") if result is not None else ""


class PastEvent(msgspec.Struct, frozen=True, gc=False):
    """An instance event. ``at`` is Unix time, and ``version`` is the service's version after the event."""

    at: float
    service: ServiceKey
    key: InstanceKey
    reason: EventReason
    version: int

    @property
    def ref(self) -> EntryRef:
        namespace, group, service = self.service
        parts = parse_instance_key(self.key)
        return EntryRef(service=service, namespace=namespace, group=group, **parts._asdict())


class EventHistory:
    """Recent instance events, limited to ``capacity`` in total and ``MAX_EVENTS_PER_SERVICE`` per service.

    Attributes:
        recent: The latest events across all services, oldest first.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self.recent: deque[PastEvent] = deque(maxlen=min(capacity, MAX_RECENT_EVENTS))
        # Use lists, because even an empty deque takes more memory than a dozen events.
        self._by_service: dict[ServiceKey, list[PastEvent]] = {}
        self._order: deque[ServiceKey] = deque()

    def add_event(self, event: EntryEvent | InstanceRegistered, *, at: float, version: int) -> None:
        events = self._by_service.get(event.service)
        if events is None:
            events = self._by_service[event.service] = []
        past = PastEvent(at, event.service, event.key, event.reason, version)
        events.append(past)
        self.recent.append(past)
        if len(events) > MAX_EVENTS_PER_SERVICE:
            # Reuse the slot of this service's oldest event, so that a busy service cannot evict the history
            # of other services.
            del events[0]
        else:
            self._order.append(event.service)
        while len(self._order) > self._capacity:
            service = self._order.popleft()
            events = self._by_service[service]
            del events[0]
            if not events:
                del self._by_service[service]

    def containers(self) -> list[dict[Any, Any] | deque[Any]]:
        return [self._by_service, self._order, self.recent]

    def service_events(self, service: ServiceKey) -> Iterator[PastEvent]:
        """Yield a service's events, newest first."""
        yield from reversed(self._by_service.get(service, ()))

    def find_removed_instances(
        self, services: ServiceIndex, matches: Callable[[PastEvent], bool]
    ) -> Steps[list[PastEvent]]:
        """Return the removal of each matching instance that is no longer registered, newest first."""
        found = []
        for key, events in list(self._by_service.items()):
            service = services.get(key)
            removals = {event.key: event for event in events if event.reason in REMOVAL_REASONS}
            listed = service.instances if service is not None else {}
            found += [event for event in removals.values() if event.key not in listed and matches(event)]
            yield
        return (yield from sort_in_steps(found, lambda event: -event.at))

    def __contains__(self, service: ServiceKey) -> bool:
        return service in self._by_service

    def __len__(self) -> int:
        return len(self._order)


class DriftKind(StrEnum):
    SILENT = "silent"
    ZOMBIE = "zombie"
    STUCK = "stuck"


_DRIFT_EXPLANATIONS: Final = {
    DriftKind.SILENT: "the pod is ready but is not sending heartbeats",
    DriftKind.ZOMBIE: "the pod is confirmed gone, but requests are still being made on its behalf",
    DriftKind.STUCK: "the pod has been terminating for too long",
}


def count_drifting_pods(catalog: CatalogState, now: float, *, stuck_after: float) -> dict[DriftKind, int]:
    counts = dict.fromkeys(DriftKind, 0)
    for kind, _, _ in _iterate_drift(catalog, now, stuck_after):
        counts[kind] += 1
    return counts


def find_drifting_pods(
    catalog: CatalogState, now: float, *, stuck_after: float, can_read: ServiceFilter = any_service
) -> Iterator[DriftingPod]:
    """Yield the pods that are drifting when iteration starts. The catalog can change in the meantime."""
    for kind, uid, seconds in list(_iterate_drift(catalog, now, stuck_after)):
        group = catalog.groups.get(uid)
        entries = [e.entry for e in group.entries if can_read(e.ref.service_key)] if group is not None else []
        if not entries and can_read is not any_service:
            continue
        yield DriftingPod(
            kind=kind.value,
            owner=uid,
            seconds=round(seconds, 3),
            services=sorted({str(e.service_key) for e in entries}),
            addresses=sorted({*(e.ip for e in entries), *catalog.pods.fenced_addresses(uid)}),
            because=_DRIFT_EXPLANATIONS[kind],
        )


def _iterate_drift(
    catalog: CatalogState, now: float, stuck_after: float
) -> Iterator[tuple[DriftKind, str, float]]:
    for uid, since in catalog.groups.silent_pods.items():
        if now - since >= catalog.timings.unhealthy_after:  # give a new sidecar time to connect
            yield DriftKind.SILENT, uid, now - since
    for uid, ago in catalog.pods.active_fenced_pods(now, within=catalog.timings.remove_after):
        yield DriftKind.ZOMBIE, uid, ago
    for uid, since in catalog.pods.long_terminating_pods(now, longer_than=stuck_after):
        yield DriftKind.STUCK, uid, since
