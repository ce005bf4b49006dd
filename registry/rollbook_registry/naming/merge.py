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
  heartbeats.
- An operator entry with ``NOT_LISTED_KEY`` excludes the pod from all services.
- If several publishers in a pod report the same endpoint, the newest takes precedence. A restarted sidecar
  therefore has to check its application again.
- As in Nacos, entries that do not belong to a pod are not merged, although identical entries appear only
  once. Every instance after the first has a digest of its lease ID appended to its key.
- The silence of a bridge replica says nothing about the instances that it copied. Its entries are therefore
  hidden while another replica publishes identical ones, instead of being listed again as unhealthy.
- A persistent instance takes its health from the newest check result, preferring results from live replicas.
- Entries from a lost replica are used only if no other publisher reports the same endpoint.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import xxhash

from rollbook.model import EntryRef, Instance
from rollbook.model.digest import format_digest
from rollbook.model.identifiers import InstanceKey, ServiceKey, format_instance_key
from rollbook_common.api.bridge_report import ORIGIN_KEY
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY
from rollbook_registry.naming.leases import LeaseEntry, LeaseKind
from rollbook_registry.naming.services import metadata_size

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from rollbook.model import Entry
    from rollbook.model.identifiers import LeaseId
    from rollbook_registry.naming.services import ServiceTotals

ListingKey = tuple[ServiceKey, InstanceKey]


class ListedInstance(msgspec.Struct, frozen=True, gc=False):
    service: ServiceKey
    instance: Instance


ListedInstances = tuple[ListedInstance, ...]


class MergeRule(StrEnum):
    """The merge rule that applied to an entry.

    The API exposes each member's name as a code and its value as an explanation for users.
    """

    BEATS = "its heartbeats and health check are passing"
    SILENT = "its publisher has stopped sending heartbeats"
    APPLICATION_DOWN = "its heartbeats are arriving, but its health check is failing"
    UNPROVEN = "its publisher has not reported a passing health check yet"
    PROBED = "its sidecar has not run a health check yet, but its readiness probe is passing"
    UNPROBED = "its sidecar has not run a health check yet, and its readiness probe is missing or failing"
    POD_ANSWERS = "its sidecar is sending heartbeats for the pod, but does not check this port"
    POD_SILENT = "its sidecar has stopped sending heartbeats and does not check this port"
    OPERATOR_ONLY = "it is registered only by the operator"
    UNCONFIRMED = "it is registered only by the operator, which has stopped sending heartbeats"
    DEFINED = "it is a persistent instance with no health check result"
    CHECKED = "the registry's last health check passed"
    CHECK_FAILED = "the registry's last health check failed"
    BEATS_REQUIRED = "not listed: its sidecar is not sending heartbeats"
    NOT_LISTED = "not listed: the operator has excluded its pod from all services"
    NOT_NAMED = "not listed: the operator registered its pod with a different address"
    PUBLISHER = "this entry reports the health of a pod that the operator registered"
    OLDER = "not listed: a newer entry for the same instance takes precedence"
    EQUAL = "not listed: an identical entry is already registered"
    ORPHAN = "not listed: its replica is unreachable, and another publisher has registered the same instance"
    VERDICT = "this entry holds the result of a health check"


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
            yield _list_entry(lease_entry, rule, alive=alive, ready=lease_entry.entry.ready is not False)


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
        answers = any(not e.silent for e in publishers)
        return (MergeRule.POD_ANSWERS, True) if answers else (MergeRule.POD_SILENT, False)
    # Missed operator heartbeats say nothing about the pod, so keep its last known state.
    return (MergeRule.UNCONFIRMED if operator.silent else MergeRule.OPERATOR_ONLY), not operator.down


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
    live = any(not e.orphan for e in publishers)
    for lease_entry in publishers:
        if lease_entry.orphan and live:
            yield MergeDecision(lease_entry, MergeRule.ORPHAN)
            continue
        decision = _list_entry(lease_entry, _liveness_rule(lease_entry), alive=lease_entry.alive)
        if decision.listed_instance in seen or _is_superseded_copy(lease_entry, publishers):
            yield MergeDecision(lease_entry, MergeRule.EQUAL)
            continue
        seen.append(decision.listed_instance)
        yield decision if len(seen) == 1 else _list_separately(decision)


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
        metadata=entry.metadata,
    )


GroupKey = str | EntryRef
"""Identifies entries that are merged together: the pod UID, or the endpoint if there is no pod."""


def group_key(ref: EntryRef) -> GroupKey:
    return ref.owner or ref


def is_pod_group(key: GroupKey) -> bool:
    return isinstance(key, str)


class EntryGroup(NamedTuple):
    entries: tuple[LeaseEntry, ...]
    listed: ListedInstances = ()

    def listed_at(self, ref: EntryRef) -> list[Instance]:
        """Return the instances at an address and port, regardless of their instance cluster."""
        if not ref.owner:
            return [one.instance for one in self.listed]
        service = ref.service_key
        return [
            one.instance
            for one in self.listed
            if one.instance.port == ref.port and one.instance.ip == ref.ip and one.service == service
        ]


def _duplicate_metadata_size(entries: tuple[LeaseEntry, ...]) -> int:
    size = 0
    seen: list[Entry] = []
    for lease_entry in entries:
        if lease_entry.entry in seen:
            size += metadata_size(lease_entry.entry.metadata)
        elif not lease_entry.kind.is_checker:
            seen.append(lease_entry.entry)
    return size


class EntryGroups:
    """An index of the entries that are merged together, along with the instances that they produce.

    Changing an entry only marks its group as pending. :meth:`merge_pending` then merges each affected group
    once, at the end of the command.
    """

    def __init__(self, totals: ServiceTotals) -> None:
        self._totals = totals
        # Most groups have a single entry. To save memory, such an entry is stored in place of its group, and
        # its ``listed_alone`` field holds the resulting instance.
        self._groups: dict[GroupKey, EntryGroup | LeaseEntry] = {}
        # Most addresses have a single group, so store its key directly and avoid the overhead of a set.
        self._at_address: dict[str, GroupKey | set[GroupKey]] = {}
        self.pending_merges: dict[GroupKey, None] = {}
        self.silent_pods: dict[str, float] = {}

    def __contains__(self, key: GroupKey) -> bool:
        return key in self._groups

    def get(self, key: GroupKey) -> EntryGroup | None:
        group = self._groups.get(key)
        if not isinstance(group, LeaseEntry):
            return group
        instance = group.listed_alone
        listed = (ListedInstance(group.entry.service_key, instance),) if instance is not None else ()
        return EntryGroup((group,), listed)

    def _store_group(self, key: GroupKey, entries: tuple[LeaseEntry, ...], listed: ListedInstances) -> None:
        for lease_entry in entries:
            lease_entry.listed_alone = None
        if len(entries) == 1 and len(listed) <= 1:
            (only,) = entries
            if not listed or listed[0].service == only.entry.service_key:
                only.listed_alone = listed[0].instance if listed else None
                self._groups[key] = only
                return
        self._groups[key] = EntryGroup(entries, listed)

    def add_entry(self, lease_entry: LeaseEntry, old: LeaseEntry | None) -> None:
        key = group_key(lease_entry.ref)
        self.pending_merges[key] = None
        group = self.get(key)
        if group is None:
            self._store_group(key, (lease_entry,), ())
        elif old is None:
            self._replace_entries(key, group, (*group.entries, lease_entry))
        else:
            at = group.entries.index(old)
            self._replace_entries(key, group, (*group.entries[:at], lease_entry, *group.entries[at + 1 :]))
        if old is None:
            self._index_address(lease_entry.ref.ip, key)

    def add_merged_entry(self, lease_entry: LeaseEntry, instance: Instance) -> None:
        """Create a group from its first entry and the instance that the caller has already built for it."""
        key = group_key(lease_entry.ref)
        lease_entry.listed_alone = instance
        self._groups[key] = lease_entry
        self._index_address(lease_entry.ref.ip, key)

    def remove_merged_entry(self, lease_entry: LeaseEntry) -> None:
        """Remove the only entry of an endpoint that has no pod. The caller must remove its instance."""
        ref = lease_entry.ref
        del self._groups[ref]
        self._unindex_address(ref.ip, ref)

    def clear_listed(self, key: GroupKey) -> None:
        group = self.get(key)
        if group is not None:
            self._store_group(key, group.entries, ())

    def remove_entry(self, lease_entry: LeaseEntry) -> None:
        key, ip = group_key(lease_entry.ref), lease_entry.ref.ip
        group = self.get(key)
        assert group is not None  # noqa: S101  # the group contains this entry
        at = group.entries.index(lease_entry)
        rest = group.entries[:at] + group.entries[at + 1 :]
        self._replace_entries(key, group, rest)
        if not any(h.ref.ip == ip for h in rest):
            self._unindex_address(ip, key)
        self.pending_merges[key] = None

    def _replace_entries(self, key: GroupKey, group: EntryGroup, entries: tuple[LeaseEntry, ...]) -> None:
        self._store_group(key, entries, group.listed)
        if is_pod_group(key) or len(group.entries) <= 1 >= len(entries):
            return
        more = _duplicate_metadata_size(entries) - _duplicate_metadata_size(group.entries)
        self._totals.metadata += more
        self._totals.ownerless_metadata += more

    def _index_address(self, ip: str, key: GroupKey) -> None:
        keys = self._at_address.setdefault(ip, key)
        if keys is key:
            return
        if isinstance(keys, set):
            keys.add(key)
        elif keys != key:
            self._at_address[ip] = {keys, key}

    def _unindex_address(self, ip: str, key: GroupKey) -> None:
        keys = self._at_address[ip]
        if isinstance(keys, set) and len(keys) > 1:
            keys.discard(key)
        else:
            del self._at_address[ip]

    def schedule_merge(self, ref: EntryRef) -> None:
        self.pending_merges[group_key(ref)] = None

    def schedule_shared_merge(self, lease_entry: LeaseEntry) -> None:
        """Schedule a merge if the group has other entries, since only then does orphan status matter."""
        key = group_key(lease_entry.ref)
        if isinstance(self._groups[key], EntryGroup):
            self.pending_merges[key] = None

    def groups_at_address(self, ip: str) -> list[GroupKey]:
        keys = self._at_address.get(ip, set())
        return list(keys) if isinstance(keys, set) else [keys]

    def merge_pending(
        self, now: float, apply_overrides: Callable[[ListedInstances], ListedInstances]
    ) -> Iterator[tuple[ListedInstances, ListedInstances]]:
        """Merge the pending groups, and yield the old and new instances of each group that changed."""
        pending, self.pending_merges = self.pending_merges, {}
        for key in pending:
            group = self.get(key)
            if group is None:
                continue
            merged = merge_entries(group.entries)
            before, after = group.listed, apply_overrides(merged.listed)
            if isinstance(key, str):
                if merged.silent:
                    self.silent_pods.setdefault(key, now)
                else:
                    self.silent_pods.pop(key, None)
            if not group.entries:
                del self._groups[key]
            if before != after:
                if group.entries:
                    self._store_group(key, group.entries, after)
                yield before, after
