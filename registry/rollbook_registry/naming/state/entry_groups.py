"""The index of entry groups, each of which holds the entries for one pod or endpoint."""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec

from rollbook.model import Entry, EntryRef, Instance
from rollbook.model.identifiers import ServiceKey
from rollbook_common.kubernetes.pod_report_format import REPORT_SERVICE, get_reported_pod
from rollbook_registry.naming.containers.staggered_index import make_staggered_index
from rollbook_registry.naming.model.leases import LeaseEntry
from rollbook_registry.naming.model.merge import (
    GroupKey,
    ListedInstance,
    ListedInstances,
    group_key,
    is_pod_group,
    merge_entries,
)
from rollbook_registry.naming.model.metadata_size import metadata_size
from rollbook_registry.naming.model.pod_report_rules import NacosPodIndex
from rollbook_registry.naming.model.services import ServiceTotals

DEPARTURE_MEMORY: Final = 120.0
"""Seconds for which a pod's drain still waits for the subscribers of a service that the pod has left."""

MAX_DEPARTURES: Final = 20_000


class _Departure(NamedTuple):
    at: float
    pod: str
    services: tuple[ServiceKey, ...]


class EntryGroup(msgspec.Struct, frozen=True, gc=False):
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

    Pod reports are kept in ``nacos_pods`` instead of a group. They produce no instances, but they affect all
    the groups at their pod's addresses.

    Private entries are left out of the merge, so they never appear in a group's ``listed`` instances.
    """

    def __init__(self, totals: ServiceTotals) -> None:
        self._totals = totals
        # Most groups have a single entry. To save memory, such an entry is stored in place of its group, and
        # its ``listed_alone`` field holds the resulting instance.
        self._groups: dict[GroupKey, EntryGroup | LeaseEntry] = make_staggered_index(1)
        # Most addresses have a single group, so store its key directly and avoid the overhead of a set.
        self._at_address: dict[str, GroupKey | set[GroupKey]] = make_staggered_index(2)
        self.pending_merges: dict[GroupKey, None] = {}
        self.nacos_pods = NacosPodIndex()
        self.private_endpoints: set[EntryRef] = set()
        """The groups in which an entry has ``private_to``, or had it at the last merge."""
        self.private_changes: dict[EntryRef, list[LeaseEntry]] = {}
        """The private entries of the groups that have just been merged, for `InstanceLists` to publish."""
        self.hidden_changes: dict[ServiceKey, None] = {}
        """The services that need a new version for Nacos clients, even if their instances stay the same."""
        self.silent_pods: dict[str, float] = {}
        self.departures: deque[_Departure] = deque(maxlen=MAX_DEPARTURES)
        self.override_sizes: dict[GroupKey, int] = {}
        """The bytes of metadata that overrides add to the instances of each group."""

    def __contains__(self, key: GroupKey) -> bool:
        return key in self._groups

    def get(self, key: GroupKey) -> EntryGroup | None:
        group = self._groups.get(key)
        if not isinstance(group, LeaseEntry):
            return group
        instance = group.listed_alone
        listed = (ListedInstance(group.entry.service_key, instance),) if instance is not None else ()
        return EntryGroup((group,), listed)

    def get_entries(self, key: GroupKey) -> tuple[LeaseEntry, ...]:
        """Return a group's entries, if it exists, without the cost of building an `EntryGroup`."""
        group = self._groups.get(key)
        if group is None:
            return ()
        return (group,) if isinstance(group, LeaseEntry) else group.entries

    def is_private(self, lease_entry: LeaseEntry) -> bool:
        """Return whether an entry is private. A pod's entry never is, even if the pod is reported later."""
        return lease_entry.private_to is not None and lease_entry.ref.ip not in self.nacos_pods.by_address

    def _set_private_aside(self, ref: GroupKey, entries: tuple[LeaseEntry, ...]) -> tuple[LeaseEntry, ...]:
        assert not isinstance(ref, str)  # noqa: S101  # the entries of Nacos clients have no owner
        self.private_changes[ref] = [e for e in entries if self.is_private(e)]
        if all(e.private_to is None for e in entries):
            self.private_endpoints.remove(ref)
        return tuple(e for e in entries if not self.is_private(e))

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
        if lease_entry.ref.service == REPORT_SERVICE and lease_entry.is_pod_report:
            self._replace_pod_report(lease_entry.ref, old, lease_entry)
            return
        key = group_key(lease_entry.ref)
        self.pending_merges[key] = None
        if lease_entry.private_to is not None:
            self.private_endpoints.add(lease_entry.ref)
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
        if lease_entry.private_to is not None:
            self.private_endpoints.discard(ref)
        self._unindex_address(ref.ip, ref)
        if self.override_sizes:
            self.exclude_override_size(ref, 0)

    def exclude_override_size(self, key: GroupKey, size: int) -> None:
        """Keep the metadata that overrides add to a group out of the totals, since it has its own quota."""
        more = size - self.override_sizes.pop(key, 0)
        if size:
            self.override_sizes[key] = size
        self._totals.metadata -= more
        if not is_pod_group(key):
            self._totals.ownerless_metadata -= more

    def clear_listed(self, key: GroupKey) -> None:
        group = self.get(key)
        if group is not None:
            self._store_group(key, group.entries, ())

    def remove_entry(self, lease_entry: LeaseEntry) -> None:
        if lease_entry.ref.service == REPORT_SERVICE and lease_entry.is_pod_report:
            self._replace_pod_report(lease_entry.ref, lease_entry, None)
            return
        key, ip = group_key(lease_entry.ref), lease_entry.ref.ip
        group = self.get(key)
        assert group is not None  # noqa: S101  # the group contains this entry
        at = group.entries.index(lease_entry)
        rest = group.entries[:at] + group.entries[at + 1 :]
        self._replace_entries(key, group, rest)
        if ip not in [other.ref.ip for other in rest]:
            self._unindex_address(ip, key)
        self.pending_merges[key] = None

    def _replace_entries(self, key: GroupKey, group: EntryGroup, entries: tuple[LeaseEntry, ...]) -> None:
        self._store_group(key, entries, group.listed)
        if is_pod_group(key) or len(group.entries) <= 1 >= len(entries):
            return
        if not all(one.instance.healthy for one in group.listed):
            # Nacos lists omit an unhealthy instance only if one of its publishers is a session, so a change
            # of publishers can change those lists.
            self.note_hidden_change(key)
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
        if ref.service == REPORT_SERVICE:
            self._schedule_pod_merges(get_reported_pod(ref))

    def note_hidden_change(self, *keys: GroupKey) -> None:
        for group in filter(None, map(self.get, keys)):
            self.hidden_changes.update(dict.fromkeys(one.service for one in group.listed))

    def schedule_shared_merge(self, lease_entry: LeaseEntry) -> None:
        """Schedule a merge if the group has other entries, since only then does orphan status matter."""
        key = group_key(lease_entry.ref)
        if isinstance(self._groups.get(key), EntryGroup):
            self.pending_merges[key] = None

    def groups_at_address(self, ip: str) -> list[GroupKey]:
        keys = self._at_address.get(ip, set())
        return list(keys) if isinstance(keys, set) else [keys]

    def find_pod_services(self, pod: str) -> set[ServiceKey]:
        """Return the services in which a pod is listed, or was listed until recently.

        The operator usually removes a terminating pod's entries before its sidecar starts to drain.
        """
        group = self.get(pod)
        services = {one.service for one in group.listed} if group is not None else set()
        return services.union(*(left.services for left in self.departures if left.pod == pod))

    def remove_old_departures(self, now: float) -> None:
        while self.departures and now - self.departures[0].at > DEPARTURE_MEMORY:
            self.departures.popleft()

    def merge_pending(
        self, now: float, adjust: Callable[[GroupKey, ListedInstances], ListedInstances]
    ) -> Iterator[tuple[ListedInstances, ListedInstances]]:
        """Merge the pending groups, and yield the old and new instances of each group that changed."""
        if self.nacos_pods.by_address:
            self._schedule_duplicate_merges()
        pending, self.pending_merges = self.pending_merges, {}
        for key in pending:
            group = self.get(key)
            if group is None:
                continue
            has_private = self.private_endpoints and key in self.private_endpoints
            merged = merge_entries(
                self._set_private_aside(key, group.entries) if has_private else group.entries
            )
            before, after = group.listed, adjust(key, merged.listed)
            if isinstance(key, str):
                if merged.silent:
                    self.silent_pods.setdefault(key, now)
                else:
                    self.silent_pods.pop(key, None)
                if before and (left := {one.service for one in before} - {one.service for one in after}):
                    self.departures.append(_Departure(now, key, tuple(left)))
            if not group.entries:
                del self._groups[key]
            if before != after:
                if group.entries:
                    self._store_group(key, group.entries, after)
                yield before, after

    def list_pod_endpoints(self, uid: str) -> list[EntryRef]:
        return [key for ip in self.nacos_pods.list_addresses(uid) for key in self._list_endpoints_at(ip)]

    def _list_endpoints_at(self, ip: str) -> list[EntryRef]:
        return [key for key in self.groups_at_address(ip) if not isinstance(key, str)]

    def _replace_pod_report(self, ref: EntryRef, old: LeaseEntry | None, new: LeaseEntry | None) -> None:
        before = self.nacos_pods.find_pod_at(ref.ip)
        if new is not None:
            self.nacos_pods.add_report(new)
        if old is not None:
            self.nacos_pods.remove_report(old)
        after = self.nacos_pods.find_pod_at(ref.ip)
        if bool(before and before.is_starting) != bool(after and after.is_starting):
            # A starting pod does not count toward the protection threshold.
            self.note_hidden_change(*self.groups_at_address(ref.ip))
        # An operator that reconnects or restarts sends all of its reports again. Merging the instances of
        # every pod would block the event loop for seconds, so skip the merge if a report changes nothing.
        is_from_operator = all(report is None or report.kind.is_operator for report in (old, new))
        if is_from_operator and before is not None and after is not None and after.has_same_effect(before):
            return
        # The pod that used this address until now may have lost it, so merge its instances again too.
        if before is not None:
            self._schedule_pod_merges(before.uid)
            self.pending_merges.update(dict.fromkeys(self._list_endpoints_at(ref.ip)))
        self._schedule_pod_merges(get_reported_pod(ref))

    def _schedule_pod_merges(self, uid: str) -> None:
        self.pending_merges.update(dict.fromkeys([uid, *self.list_pod_endpoints(uid)]))

    def _schedule_duplicate_merges(self) -> None:
        """Merge a pod's group and the groups at its addresses together, because they may be duplicates."""
        for key in list(self.pending_merges):
            if isinstance(key, str):
                self._schedule_pod_merges(key)
            elif (pod := self.nacos_pods.find_pod_at(key.ip)) and pod.uid in self._groups:
                self.pending_merges[pod.uid] = None
