"""Rules that merge the entries for one pod or endpoint into instances and determine their health.

Several publishers can describe the same instance, typically the operator and a sidecar. The result does not
depend on the order in which their entries arrive, so all replicas compute the same instance lists.

- Entries with the same ``owner`` belong to one pod and are merged. The operator determines the service,
  settings, and readiness, while the publishers inside the pod determine ``alive``. The sidecar's settings
  apply only if the operator has no entry for the pod.
- Until a new sidecar completes its first check, the instance follows the pod's readiness probe, or is
  unhealthy if there is no probe. This ensures that a replacement pod is healthy by the time Kubernetes can
  delete the old one.
- An operator entry with ``beats_required`` produces an instance only while the pod's sidecar sends
  heartbeats. If the sidecar does not check its port, it is unhealthy when all the checked ports are failing.
- A draining sidecar reports its entries as failing and disabled. The pod's unhealthy instances are then
  disabled too, so that callers do not fall back to them at the protection threshold.
- An operator entry with ``NOT_LISTED_KEY`` excludes the pod from all services.
- If several publishers in a pod report the same endpoint, the newest takes precedence. A restarted sidecar
  therefore has to check its application again.
- As in Nacos, entries that do not belong to a pod are not merged, although identical entries appear only
  once. Every instance after the first has a digest of its lease ID appended to its key.
- An entry that a pod registered through its relay hides the unverified entries for the same instance (see
  ``registrants.py``).
- The silence of a bridge replica says nothing about the instances that it copied. Its entries are therefore
  hidden while another replica publishes identical ones, instead of being listed again as unhealthy.
- A bridge's copy is hidden by a persistent instance at the same endpoint, even before the bridge withdraws
  it.
- A persistent instance takes its health from the newest check result, preferring results from live replicas.
- Entries from a lost replica are used only if no other publisher reports the same endpoint.
"""

from collections.abc import Collection, Iterator
from enum import StrEnum
from typing import NamedTuple

import msgspec
import xxhash

from rollbook.model import EntryRef, Instance
from rollbook.model.digest import format_digest
from rollbook.model.identifiers import InstanceKey, LeaseId, ServiceKey, format_instance_key
from rollbook.phrases import Phrase, gettext_noop
from rollbook_common.api.bridge_report import ORIGIN_KEY
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY, READY_AT_KEY
from rollbook_registry.naming.model.leases import LeaseEntry, LeaseKind

type ListingKey = tuple[ServiceKey, InstanceKey]


class ListedInstance(msgspec.Struct, frozen=True, gc=False):
    service: ServiceKey
    instance: Instance


ListedInstances = tuple[ListedInstance, ...]


_NOT_LISTED = "not listed: "

_READINESS_SETTLING_TIME = 5.0
"""Seconds allowed for a sidecar to detect a newly opened port. It retries a failed check every second."""


class MergeRule(StrEnum):
    """The merge rule that applied to an entry.

    The API exposes each member's name as a code and its value as an explanation for users.
    """

    BEATS = gettext_noop("its heartbeats and health check are passing")
    SILENT = gettext_noop("its client has stopped sending heartbeats")
    APPLICATION_DOWN = gettext_noop("its heartbeats are arriving, but its health check is failing")
    UNPROVEN = gettext_noop("its client has not reported a passing health check yet")
    PROBED = gettext_noop("its readiness probe is passing, but its health check has not passed yet")
    UNPROBED = gettext_noop(
        "its health check has not passed yet, and its readiness probe is missing or failing"
    )
    POD_ANSWERS = gettext_noop("its sidecar is sending heartbeats for the pod, but does not check this port")
    POD_SILENT = gettext_noop("its sidecar has stopped sending heartbeats and does not check this port")
    OPERATOR_ONLY = gettext_noop("it is registered only by the operator")
    UNCONFIRMED = gettext_noop("it is registered only by the operator, which has stopped sending heartbeats")
    DEFINED = gettext_noop("it is a persistent instance with no health check result")
    CHECKED = gettext_noop("the registry's last health check passed")
    CHECK_FAILED = gettext_noop("the registry's last health check failed")
    BEATS_REQUIRED = _NOT_LISTED + gettext_noop("its sidecar is not sending heartbeats")
    NOT_LISTED = _NOT_LISTED + gettext_noop("the operator has excluded its pod from all services")
    NOT_NAMED = _NOT_LISTED + gettext_noop("the operator registered its pod with a different address")
    PUBLISHER = gettext_noop("this entry reports the health of a pod that the operator registered")
    OLDER = _NOT_LISTED + gettext_noop("a newer entry for the same instance takes precedence")
    EQUAL = _NOT_LISTED + gettext_noop("an identical entry is already registered")
    ORPHAN = _NOT_LISTED + gettext_noop(
        "its replica is unreachable, and another publisher has registered the same instance"
    )
    RECREATED = _NOT_LISTED + gettext_noop(
        "it is an imported copy, and a persistent instance takes precedence"
    )
    UNVERIFIED = _NOT_LISTED + gettext_noop(
        "an anonymous client registered it, and the pod's own registration takes precedence"
    )
    VERDICT = gettext_noop("this entry holds the result of a health check")

    @property
    def reason(self) -> Phrase:
        """The explanation without the note that the entry is not listed."""
        return Phrase(self.value.removeprefix(_NOT_LISTED))

    def describe(self) -> Phrase:
        is_hidden = self.value.startswith(_NOT_LISTED)
        return Phrase("not listed: %(reason)s", reason=self.reason) if is_hidden else self.reason


_SILENT_RULES = {MergeRule.BEATS_REQUIRED, MergeRule.SILENT, MergeRule.POD_SILENT}


class MergeDecision(NamedTuple):
    lease_entry: LeaseEntry
    rule: MergeRule
    listing_key: ListingKey | None = None
    instance: Instance | None = None

    @property
    def listed_instance(self) -> Instance:
        assert self.instance is not None  # noqa: S101  # callers check this first
        return self.instance


class MergeResult(msgspec.Struct, frozen=True, gc=False):
    listed: ListedInstances
    silent: bool


def merge_entries(entries: Collection[LeaseEntry]) -> MergeResult:
    if not entries:
        return MergeResult((), silent=False)
    if len(entries) == 1:
        (lease_entry,) = entries
        if lease_entry.kind.is_publisher:
            # Most instances have a single publisher, so there is nothing to merge.
            silent = lease_entry.silent and lease_entry.entry.ready is True
            instance = make_instance(lease_entry, alive=lease_entry.alive)
            return MergeResult((ListedInstance(lease_entry.entry.service_key, instance),), silent)
    listed = []
    silent = False
    for decision in apply_merge_rules(entries):
        if decision.listing_key is not None:
            listed.append(ListedInstance(decision.listing_key[0], decision.listed_instance))
        silent = silent or (decision.rule in _SILENT_RULES and decision.lease_entry.entry.ready is True)
    return MergeResult(tuple(listed), silent)


def apply_merge_rules(entries: Collection[LeaseEntry]) -> Iterator[MergeDecision]:
    pod = next((e.entry.owner for e in entries), "")
    return _merge_pod_entries(entries) if pod else _merge_endpoint_entries(entries)


def _sort_by_age(entries: Collection[LeaseEntry]) -> list[LeaseEntry]:
    return sorted(entries, key=lambda e: (e.order, e.lease)) if len(entries) > 1 else list(entries)


def _liveness_rule(lease_entry: LeaseEntry) -> MergeRule:
    if lease_entry.silent:
        return MergeRule.SILENT
    if lease_entry.down:
        return MergeRule.APPLICATION_DOWN if lease_entry.proven else MergeRule.UNPROVEN
    return MergeRule.BEATS


def _merge_pod_entries(entries: Collection[LeaseEntry]) -> Iterator[MergeDecision]:
    operators = [e for e in entries if e.kind.is_operator]
    publishers = _sort_by_age([e for e in entries if not e.kind.is_operator])
    active_endpoints = {_endpoint_of(e) for e in publishers if not e.orphan}
    if active_endpoints:
        orphans = [e for e in publishers if e.orphan and _endpoint_of(e) in active_endpoints]
        if orphans:
            yield from (MergeDecision(e, MergeRule.ORPHAN) for e in orphans)
            publishers = [e for e in publishers if e not in orphans]
    if operators:
        yield from _merge_operator_entries(operators, publishers)
        return
    decisions = [_list_entry(e, _liveness_rule(e), alive=e.alive) for e in publishers]
    newest = {decision.listing_key: decision for decision in decisions}
    for decision in decisions:
        is_newest = newest[decision.listing_key] is decision
        yield decision if is_newest else MergeDecision(decision.lease_entry, MergeRule.OLDER)


def is_pod_exclusion(lease_entry: LeaseEntry) -> bool:
    return lease_entry.kind.is_operator and NOT_LISTED_KEY in lease_entry.entry.metadata


def _merge_operator_entries(
    operators: list[LeaseEntry], publishers: list[LeaseEntry]
) -> Iterator[MergeDecision]:
    operators = sorted(operators, key=lambda e: (e.epoch, e.order, e.lease))
    if is_pod_exclusion(operators[-1]):
        yield from (MergeDecision(e, MergeRule.NOT_LISTED) for e in (*operators, *publishers))
        return
    yield from (MergeDecision(e, MergeRule.OLDER) for e in operators if is_pod_exclusion(e))
    operators = [e for e in operators if not is_pod_exclusion(e)]
    # Entries from an older operator remain in effect until its successor has sent its complete state.
    newest = {_endpoint_of(lease_entry): lease_entry for lease_entry in operators}
    addresses = {e.entry.ip for e in operators}
    confirmed = [e for e in publishers if e.entry.ip in addresses]
    for e in publishers:
        yield MergeDecision(e, MergeRule.PUBLISHER if e.entry.ip in addresses else MergeRule.NOT_NAMED)
    yield from (MergeDecision(e, MergeRule.OLDER) for e in operators if newest[_endpoint_of(e)] is not e)
    for lease_entry in newest.values():
        rule, alive = _pod_liveness(lease_entry, confirmed)
        if lease_entry.entry.beats_required and rule in {MergeRule.OPERATOR_ONLY, MergeRule.UNCONFIRMED}:
            yield MergeDecision(lease_entry, MergeRule.BEATS_REQUIRED)
        else:
            decision = _list_entry(lease_entry, rule, alive=alive, ready=lease_entry.entry.ready is not False)
            if not alive and _is_draining(confirmed):
                disabled = msgspec.structs.replace(decision.listed_instance, enabled=False)
                decision = decision._replace(instance=disabled)
            yield decision


def _is_draining(publishers: list[LeaseEntry]) -> bool:
    return any(e.down and not e.entry.enabled for e in publishers)


def is_refused_by_operator(entries: Collection[LeaseEntry], ref: EntryRef) -> bool:
    """Return whether the operator manages this pod but has not declared this instance."""
    operators = [e for e in entries if e.kind.is_operator]
    endpoint = ref.service_key, ref.ip, ref.port
    return bool(operators) and not any(
        _endpoint_of(decision.lease_entry) == endpoint
        and decision.rule not in {MergeRule.NOT_LISTED, MergeRule.OLDER}
        for decision in _merge_operator_entries(operators, [])
    )


def _endpoint_of(lease_entry: LeaseEntry) -> tuple[ServiceKey, str, int]:
    return lease_entry.entry.service_key, lease_entry.entry.ip, lease_entry.entry.port


def _pod_liveness(operator: LeaseEntry, publishers: list[LeaseEntry]) -> tuple[MergeRule, bool]:
    entry = operator.entry
    same = [e for e in publishers if (e.entry.ip, e.entry.port) == (entry.ip, entry.port)]
    if same:
        lease_entry = same[-1]
        if lease_entry.proven or lease_entry.silent:
            return _liveness_rule(lease_entry), lease_entry.alive
        probed = entry.probed and entry.ready is True
        return (MergeRule.PROBED, True) if probed else (MergeRule.UNPROBED, False)
    if publishers:
        # The sidecar does not know about ports annotated after it started, so use the liveness of the pod.
        answers = [e for e in publishers if not e.silent]
        if entry.beats_required and answers and all(e.proven and e.down for e in answers):
            # The port belongs to an extra service, and the whole application is draining or has failed.
            return MergeRule.APPLICATION_DOWN, False
        return (MergeRule.POD_ANSWERS, True) if answers else (MergeRule.POD_SILENT, False)
    # Missed operator heartbeats say nothing about the pod, so keep its last known state.
    return (MergeRule.UNCONFIRMED if operator.silent else MergeRule.OPERATOR_ONLY), not operator.down


def has_settled_readiness(ref: EntryRef, entries: Collection[LeaseEntry], now: float) -> bool:
    """Return whether a port's readiness probe passed long enough ago for the sidecar to recheck the port."""
    # The operator renews its lease as a whole, so ``last_heartbeat`` is the time when its entry was stored.
    return any(
        e.entry.probed and e.entry.ready and now - e.last_heartbeat >= _READINESS_SETTLING_TIME
        for e in entries
        if e.kind.is_operator and (e.entry.ip, e.entry.port) == (ref.ip, ref.port)
    )


def _merge_endpoint_entries(entries: Collection[LeaseEntry]) -> Iterator[MergeDecision]:
    seen: list[Instance] = []
    publishers = []
    for lease_entry in entries:
        if lease_entry.kind is LeaseKind.PERSISTENT:
            decision = _merge_persistent_instance(lease_entry, [e for e in entries if e.kind.is_checker])
            seen.append(decision.listed_instance)
            yield decision
        elif lease_entry.kind.is_checker:
            yield MergeDecision(lease_entry, MergeRule.VERDICT)
        else:
            publishers.append(lease_entry)
    if len(publishers) > 1:
        # Sort by first registration, so that an instance keeps its key when it registers again.
        publishers.sort(key=lambda e: (e.first_order, e.lease))
        publishers, hidden = separate_unverified(publishers)
        yield from (MergeDecision(e, MergeRule.UNVERIFIED) for e in hidden)
    live, is_persistent = any(not e.orphan for e in publishers), bool(seen)
    for lease_entry in publishers:
        if is_persistent and ORIGIN_KEY in lease_entry.entry.metadata:
            yield MergeDecision(lease_entry, MergeRule.RECREATED)
            continue
        if lease_entry.orphan and live:
            yield MergeDecision(lease_entry, MergeRule.ORPHAN)
            continue
        decision = _list_entry(lease_entry, _liveness_rule(lease_entry), alive=lease_entry.alive)
        if decision.listed_instance in seen or _is_superseded_copy(lease_entry, publishers):
            yield MergeDecision(lease_entry, MergeRule.EQUAL)
            continue
        seen.append(decision.listed_instance)
        yield decision if len(seen) == 1 else _list_separately(decision)


def separate_unverified(publishers: list[LeaseEntry]) -> tuple[list[LeaseEntry], list[LeaseEntry]]:
    """Split an endpoint's entries into those that take effect and those that a pod's own entry hides."""
    if len(publishers) <= 1 or not any(e.relayed_pod for e in publishers):
        return publishers, []
    return [e for e in publishers if not e.is_unverified], [e for e in publishers if e.is_unverified]


def _is_superseded_copy(lease_entry: LeaseEntry, publishers: list[LeaseEntry]) -> bool:
    return (
        lease_entry.silent
        and ORIGIN_KEY in lease_entry.entry.metadata
        and any(not e.silent and not e.orphan and e.entry == lease_entry.entry for e in publishers)
    )


def _merge_persistent_instance(definition: LeaseEntry, check_results: list[LeaseEntry]) -> MergeDecision:
    result = newest_check_result(check_results)
    if result is None:
        return _list_entry(definition, MergeRule.DEFINED, alive=not definition.down)
    failed = result.down
    return _list_entry(definition, MergeRule.CHECK_FAILED if failed else MergeRule.CHECKED, alive=not failed)


def newest_check_result(check_results: Collection[LeaseEntry]) -> LeaseEntry | None:
    if not check_results:
        return None
    return max(check_results, key=lambda e: (not e.orphan, e.order, e.lease))


def _list_separately(decision: MergeDecision) -> MergeDecision:
    instance = decision.listed_instance
    key = separate_instance_key(instance.key, decision.lease_entry.lease)
    return decision._replace(
        listing_key=(decision.lease_entry.entry.service_key, key),
        instance=msgspec.structs.replace(instance, key=key),
    )


def separate_instance_key(key: InstanceKey, lease: LeaseId) -> InstanceKey:
    return InstanceKey(f"{key}~{format_digest(xxhash.xxh64_intdigest(lease.encode()))}")


def _list_entry(
    lease_entry: LeaseEntry, rule: MergeRule, *, alive: bool, ready: bool = True
) -> MergeDecision:
    instance = make_instance(lease_entry, alive=alive, ready=ready, unconfirmed=rule is MergeRule.UNCONFIRMED)
    return MergeDecision(lease_entry, rule, (lease_entry.entry.service_key, instance.key), instance)


def make_instance(
    lease_entry: LeaseEntry, *, alive: bool, ready: bool = True, unconfirmed: bool = False
) -> Instance:
    entry = lease_entry.entry
    metadata = entry.metadata
    if READY_AT_KEY in metadata:
        metadata = {name: value for name, value in metadata.items() if name != READY_AT_KEY}
    return Instance(
        key=format_instance_key(ip=entry.ip, port=entry.port, cluster=entry.cluster, owner=entry.owner),
        ip=entry.ip,
        port=entry.port,
        cluster=entry.cluster,
        weight=entry.weight,
        enabled=entry.enabled,
        healthy=ready and alive,
        ready=ready,
        alive=alive,
        unconfirmed=unconfirmed,
        ephemeral=entry.ephemeral,
        instance_id=entry.instance_id or f"{entry.service}:{entry.port}:{entry.owner or entry.ip}",
        owner=entry.owner,
        metadata=metadata,
    )


type GroupKey = str | EntryRef
"""Identifies entries that are merged together: the pod UID, or the endpoint if there is no pod."""


def group_key(ref: EntryRef) -> GroupKey:
    return ref.owner or ref


def is_pod_group(key: GroupKey) -> bool:
    return isinstance(key, str)
