"""The catalog and the commands that clients, the operator, and the record store use to change it.

Each command validates its input completely before it changes anything, so a rejected command has no effect.
Commands take the current time from a clock that excludes process stalls, and they queue events for the caller
to collect with :meth:`take_events`.

:class:`Catalog` inherits further commands from ``expiry.py`` (missed heartbeats), ``quotas.py`` (limits),
``replicated_writes.py`` (replication and snapshots), and ``single_entries.py`` (fast paths).
"""

from __future__ import annotations

import contextlib
from itertools import takewhile
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import msgspec

from rollbook.errors import Problem
from rollbook.model.identifiers import format_instance_key
from rollbook_registry.naming.commands.replicated_writes import ReplicationCommands
from rollbook_registry.naming.events import EntryEvent, EventReason, LeaseChanged, ServiceRemoved
from rollbook_registry.naming.expiry import ExpiryCommands
from rollbook_registry.naming.leases import (
    NO_REFS,
    PERSISTENT_LEASE_ID,
    Lease,
    LeaseEntry,
    LeaseKind,
    PodRecord,
)
from rollbook_registry.naming.merge import group_key, is_refused_by_operator, separate_instance_key
from rollbook_registry.naming.quotas import QuotaCommands
from rollbook_registry.naming.record_kinds import (
    NAMESPACES,
    OVERRIDES,
    NamespaceChange,
    OverrideChange,
    PersistentInstanceChange,
    ServiceSettingsChange,
)
from rollbook_registry.naming.services import settings_size
from rollbook_registry.naming.state.lease_table import ENDED_LEASE_TTL

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    from rollbook.model import Entry, EntryRef, Instance
    from rollbook.model.identifiers import LeaseId, ServiceKey
    from rollbook.model.records import PersistentInstance, ServiceSettings
    from rollbook.protocol import GonePod
    from rollbook_registry.naming.quotas import Demand
    from rollbook_registry.naming.record_kinds import CatalogChange, Override

FENCE_CLEANUP_INTERVAL: Final = 60.0


class AttachedLease(NamedTuple):
    term: int
    resumed: bool


@contextlib.contextmanager
def _changing_many_entries(lease: Lease) -> Iterator[None]:
    """Make ``lease.down`` mutable for a while. Otherwise, each unhealthy entry would copy the whole set."""
    lease.down = cast("frozenset[EntryRef]", set(lease.down))
    try:
        yield
    finally:
        lease.down = frozenset(lease.down) or NO_REFS


class Catalog(QuotaCommands, ExpiryCommands, ReplicationCommands):
    def find_instance(self, ref: EntryRef, id_: LeaseId) -> Instance | None:
        """Return the instance that a lease's entry resulted in.

        For a pod, the operator may have assigned a different instance cluster than the one in ``ref``.
        """
        group = self.groups.get(group_key(ref))
        if group is None:
            return None
        instances = group.listed_at(ref)
        if len(instances) > 1:
            # Several publishers without a pod share this endpoint, so prefer this lease's own instance.
            key = separate_instance_key(
                format_instance_key(ip=ref.ip, port=ref.port, cluster=ref.cluster), id_
            )
            instances.sort(key=lambda instance: instance.key != key)
        return instances[0] if instances else None

    def check_operator_epoch(self, epoch: int) -> None:
        if epoch < self._operator_epoch:
            raise Problem(
                "epoch_superseded",
                f"operator epoch {epoch} has been superseded by epoch {self._operator_epoch}",
                field="epoch",
                accepted=f"at least {self._operator_epoch}",
            )

    def attach_lease(
        self, id_: LeaseId, *, kind: LeaseKind, term: int, holder: object, now: float, epoch: int = 0
    ) -> AttachedLease:
        """Attach a session to its lease and start a new term, taking over from another replica if needed."""
        if kind is LeaseKind.OPERATOR:
            self.check_operator_epoch(epoch)
        lease = self._acquire_lease(id_, kind=kind, term=term, epoch=epoch, now=now)
        if kind is LeaseKind.OPERATOR:
            self._operator_epoch = epoch
        resumed = lease.has_entries
        lease.holder = holder
        if lease.orphan:
            # Resume expiry on an attach but not on a heartbeat, because a heartbeat may have been sent before
            # the client was redirected.
            self._resume_lease_expiry(lease, now)
        if lease.epoch != epoch:
            # A sync completed under the previous epoch does not carry over to the new one.
            lease.epoch, lease.synced = epoch, False
        self._record_lease_heartbeat(lease, now)
        self._events.append(LeaseChanged(id_, lease.term, EventReason.ATTACHED))
        self._commit_command(now)
        return AttachedLease(lease.term, resumed)

    def detach_lease(self, id_: LeaseId, holder: object, now: float, *, redirected: bool = False) -> None:
        """Detach a closed connection from its lease, which remains until it is resumed or expires.

        Only the current holder can detach the lease, because the client may have reconnected already.
        ``redirected`` means that the registry asked the client to leave. In that case, a connection-bound
        lease receives the same grace period as after a restart.
        """
        lease = self._leases.get(id_)
        if lease is None or lease.holder is not holder:
            return
        lease.holder = None
        if redirected and lease.kind is LeaseKind.CONNECTION:
            lease.last_heartbeat += self.timings.reconnection_grace
        self._pending_write_of(lease)
        self._events.append(LeaseChanged(id_, lease.term, EventReason.DETACHED))
        # Each gRPC connection has its own lease, so the client may already have registered the same instances
        # over a new connection.
        superseded = lease.kind is LeaseKind.CONNECTION and self._remove_outdated_entries(lease, now)
        if not lease.has_entries:
            self._remove_lease(lease, EventReason.SUPERSEDED if superseded else EventReason.DETACHED, now)
        self._commit_command(now)

    def release_lease(self, id_: LeaseId, now: float, reason: EventReason = EventReason.RELEASED) -> None:
        lease = self._leases.get(id_)
        if lease is not None and lease.origin == self.ordinal:
            self._end_lease(lease, reason, now)
            self._commit_command(now)

    def register_entries(
        self,
        id_: LeaseId,
        entries: Iterable[Entry],
        now: float,
        *,
        replaced: Collection[Entry] = (),
    ) -> int:
        """Register or update instances under an attached lease, and return the lease's term.

        The entries in ``replaced`` are removed, unless they are among the new ones.

        Raises:
            Problem: 409 ``lease_ended`` or ``epoch_superseded``, 410 for a terminating or fenced pod, or 429
                ``limit_reached``. The catalog is unchanged in each case.
        """
        lease = self._writable_lease(id_, now)
        entries = list(entries)
        self._check_new_entries(id_, entries, now, limited=lease.expires)
        registered = [self._register_entry(lease, entry, now) for entry in entries]
        if replaced:
            refs = {entry.ref for entry in entries}
            for ref in (entry.ref for entry in replaced):
                if ref not in refs and (lease_entry := lease.find_entry(ref)) is not None:
                    self._remove_lease_entry(lease, lease_entry, EventReason.DEREGISTERED, now)
        return self._finish_registration(lease, registered, now)

    def check_bulk_registration(
        self, id_: LeaseId, entries: Collection[Entry], demand: Demand, now: float
    ) -> None:
        """Raise the errors of :meth:`register_entries`, given the result of :meth:`measure_demand`."""
        self._writable_lease(id_, now)
        self._check_new_entries(id_, entries, now, limited=False)
        self.check_demand(demand)

    def register_accepted_entries(self, id_: LeaseId, entries: Iterable[Entry], now: float) -> int:
        """Register some of the entries that :meth:`check_bulk_registration` has accepted.

        Pods that have ended since then are skipped, because their entries would have been removed by now.
        """
        lease = self._writable_lease(id_, now)
        registered = []
        with _changing_many_entries(lease):
            for entry in entries:
                try:
                    self._check_new_entries(id_, (entry,), now, limited=False)
                except Problem:
                    continue
                registered.append(self._register_entry(lease, entry, now))
        return self._finish_registration(lease, registered, now)

    def _finish_registration(self, lease: Lease, registered: list[LeaseEntry], now: float) -> int:
        self._remove_superseded_entries(lease, registered, now)
        if lease.kind is not LeaseKind.HTTP:
            self._record_lease_heartbeat(lease, now)
        # Existing entries already have a timer, so only the new ones need scheduling.
        self._schedule_expiry(lease, registered)
        self._commit_command(now)
        return lease.term

    def register_http_instance(
        self, id_: LeaseId, entry: Entry, *, term: int, now: float, interned: bool = False
    ) -> int:
        """Register an instance for a plain HTTP client, and return the term of its lease.

        Pass ``interned=True`` if the entry's strings and metadata have already been interned.
        """
        if entry.owner:
            self.pods.check_pod_not_ended(entry.owner, now)
        self.check_instance_limits(id_, (entry,))
        if not interned:
            entry = self._interner.intern_entry(entry)
        ref = entry.ref
        if id_ not in self._leases and group_key(ref) not in self.groups:
            return self._register_single_entry(id_, entry, ref, term, now)
        lease = self._acquire_lease(id_, kind=LeaseKind.HTTP, term=term, epoch=0, now=now)
        lease_entry = self._register_entry(lease, entry, now)
        lease_entry.term = lease.term
        lease.protected = False
        self._remove_superseded_entries(lease, (lease_entry,), now)
        self._schedule_expiry(lease, (lease_entry,))
        self._commit_command(now)
        return lease.term

    def deregister_entries(
        self,
        id_: LeaseId,
        refs: Iterable[EntryRef],
        now: float,
        reason: EventReason = EventReason.DEREGISTERED,
    ) -> None:
        lease = self._leases.get(id_)
        if lease is None or not self._may_write_lease(lease):
            return
        found = [
            lease_entry for ref in dict.fromkeys(refs) if (lease_entry := lease.find_entry(ref)) is not None
        ]
        if not found:
            return
        if lease.origin != self.ordinal:
            self._acquire_lease(id_, kind=lease.kind, term=0, epoch=lease.epoch, now=now)
        with _changing_many_entries(lease) if len(found) > 1 else contextlib.nullcontext():
            for lease_entry in found:
                self._remove_lease_entry(lease, lease_entry, reason, now)
        self._remove_lease_if_empty(lease, reason, now)
        self._commit_command(now)

    def deregister_from_all(
        self,
        ref: EntryRef,
        *,
        include_operators: bool,
        now: float,
        reason: EventReason = EventReason.DEREGISTERED,
    ) -> bool:
        """Remove an ephemeral instance from all leases, and return whether anything was removed.

        Entries of sessions on other live replicas are skipped, because only a lease's owner can change it.
        """
        group = self.groups.get(group_key(ref))
        found = [
            (self._leases[lease_entry.lease], lease_entry)
            for lease_entry in (group.entries if group else ())
            if (lease_entry.entry.service_key, lease_entry.entry.ip, lease_entry.entry.port)
            == (ref.service_key, ref.ip, ref.port)
            and lease_entry.entry.ephemeral
            and (self._may_write_lease(self._leases[lease_entry.lease]) or lease_entry.orphan)
            and (include_operators or lease_entry.kind is not LeaseKind.OPERATOR)
        ]
        for lease, lease_entry in found:
            if lease.origin != self.ordinal:
                # Take the lease over first, because only the owner's writes are replicated.
                self._acquire_lease(lease.id, kind=lease.kind, term=0, epoch=lease.epoch, now=now)
            self._remove_lease_entry(lease, lease_entry, reason, now)
            self._remove_lease_if_empty(lease, reason, now)
        self._commit_command(now)
        return bool(found)

    def renew_lease(self, id_: LeaseId, *, term: int, down: frozenset[EntryRef], now: float) -> None:
        """Record a heartbeat for all entries of a lease, marking those in ``down`` as failing.

        Raises:
            Problem: 409 ``lease_ended`` if the heartbeat was ignored, or 410 for a terminating or fenced pod.
        """
        lease = self._leases.get(id_)
        known_lease = lease or self._ended.get(self._ended_key(id_))
        if known_lease is not None and known_lease.owner:
            self.pods.check_pod_not_ended(known_lease.owner, now)
        if lease is None or term < lease.term or lease.origin != self.ordinal:
            raise Problem(
                "lease_ended", f"lease {id_} has ended; attach to it again and re-register its instances"
            )
        self._record_lease_heartbeat(lease, now)
        if down != lease.down:
            for ref in down ^ lease.down:
                lease_entry = lease.find_entry(ref)
                if lease_entry is not None:
                    self._set_entry_down(lease, lease_entry, down=ref in down)
            lease.down = down or NO_REFS
        self._commit_command(now)

    def renew_http_instance(self, id_: LeaseId, ref: EntryRef, *, term: int, now: float) -> None:
        """Record a heartbeat for one instance of a plain HTTP client.

        Raises:
            Problem: 404 ``unknown_instance``, 409 ``lease_ended`` or ``stale_term``, or 410 for a terminating
                or fenced pod.
        """
        if ref.owner:
            self.pods.check_pod_not_ended(ref.owner, now)
        lease = self._leases.get(id_)
        lease_entry = lease.find_entry(ref) if lease is not None else None
        if lease is None or lease_entry is None:
            if self.has_http_instance_ended(id_):
                raise Problem("lease_ended", "the instance was removed; register it again")
            raise Problem(
                "unknown_instance",
                "instance not found; register it, or include the full instance in the heartbeat",
            )
        if term and term < lease_entry.term:
            raise Problem(
                "stale_term",
                f"term {term} is stale: the instance's current term is {lease_entry.term}",
                field="term",
            )
        if lease.origin != self.ordinal:
            # Either the previous owner is lost, or rendezvous hashing now assigns the lease to this replica.
            lease = self._acquire_lease(id_, kind=LeaseKind.HTTP, term=0, epoch=0, now=now)
        lease_entry.last_heartbeat = now
        lease.protected = False
        if lease_entry.silent:
            self._mark_entry_recovered(lease, lease_entry)
            self._schedule_expiry(lease)
        if lease_entry.down:
            self._set_entry_down(lease, lease_entry, down=False)
        self._commit_command(now)

    def has_http_instance_ended(self, id_: LeaseId) -> bool:
        return self._ended_key(id_) in self._ended or id_ in self._removed_instances

    def was_deregistered(self, id_: LeaseId, *, since: float) -> bool:
        """Return whether the instance was removed at or after ``since`` for a reason other than expiry."""
        removed = self._removed_instances.get(id_) or self._ended.get(self._ended_key(id_))
        return (
            removed is not None and removed.at >= since and removed.reason not in {None, EventReason.EXPIRED}
        )

    def clean_up(self, now: float) -> None:
        """Discard ended leases, fences, and empty services whose retention period has passed."""
        if now - self._fences_cleaned_at >= FENCE_CLEANUP_INTERVAL:
            self._fences_cleaned_at = now
            self.pods.remove_old_fences(now)
        # Collect the keys before deleting any. Fetching a dictionary's first key scans past all deleted
        # slots, so deleting from the front one key at a time would be quadratic.
        oldest = now - ENDED_LEASE_TTL
        for key in list(takewhile(lambda key: self._ended[key].at <= oldest, self._ended)):
            del self._ended[key]
        for one in list(
            takewhile(lambda one: self._removed_instances[one].at <= oldest, self._removed_instances)
        ):
            del self._removed_instances[one]
        for service_key in list(self._empty_services):
            service = self.services.get(service_key)
            if service is None or service.empty_since is None:
                del self._empty_services[service_key]
            elif (
                now - service.empty_since >= self.timings.empty_service_ttl
                and service_key not in self.durable_records.service_settings
            ):
                self._remove_service(service_key)

    def remove_empty_service(self, key: ServiceKey) -> bool:
        service = self.services.get(key)
        if service is None or service.instances or key in self.durable_records.service_settings:
            return service is None
        self._remove_service(key)
        return True

    def _remove_service(self, key: ServiceKey) -> None:
        self.services.remove_service(key)
        self._empty_services.pop(key, None)
        self._events.append(ServiceRemoved(key))

    def mark_pods_terminating(self, uids: Iterable[str], now: float) -> None:
        self._apply_pod_records([PodRecord(uid=uid) for uid in uids], now)
        self._commit_command(now)

    def fence_pods(self, pods: Iterable[GonePod], now: float) -> None:
        self._apply_pod_records([PodRecord(uid=pod.uid, fenced=True, ips=pod.ips) for pod in pods], now)
        self._commit_command(now)

    def unverified_entries(self) -> dict[EntryRef, Entry]:
        """Return the entries for pods without a sidecar whose operator has stopped sending heartbeats."""
        if not self._operator_epoch:
            return {}
        return {
            lease_entry.ref: lease_entry.entry
            for lease in self._silent_operator_leases()
            for lease_entry in lease.entries.values()
            if lease_entry.silent and not lease_entry.entry.beats_required
        }

    def apply_reachability(self, reachable: Mapping[EntryRef, bool], now: float) -> None:
        """Record the results of the registry's own probes of :meth:`unverified_entries`."""
        for ref, alive in reachable.items():
            # Find the entry through the pod's group to avoid scanning all leases.
            group = self.groups.get(group_key(ref))
            for lease_entry in group.entries if group is not None else ():
                lease = self._leases[lease_entry.lease]
                if (
                    lease_entry.ref == ref
                    and lease_entry.silent
                    and lease_entry.kind.is_operator
                    and lease.origin == self.ordinal
                ):
                    self._set_entry_down(lease, lease_entry, down=not alive)
                    lease.down = (lease.down - {ref} if alive else lease.down | {ref}) or NO_REFS
        self._commit_command(now)

    def _silent_operator_leases(self) -> list[Lease]:
        return [
            lease
            for lease in self._leases.values()
            if lease.silent_count and lease.kind.is_operator and lease.origin == self.ordinal
        ]

    def complete_operator_sync(self, id_: LeaseId, now: float) -> None:
        """Record that an operator has sent its complete state, and remove its predecessors' entries."""
        lease = self._writable_lease(id_, now)
        lease.synced = True
        self._pending_write_of(lease)
        self._remove_older_operators(lease, now)
        self._commit_command(now)

    def apply_durable_records(self, changes: Iterable[CatalogChange], now: float) -> None:
        for change in changes:
            match change:
                case PersistentInstanceChange():
                    self.apply_persistent_instance(*change, now)
                case OverrideChange():
                    self.apply_override(*change)
                case ServiceSettingsChange():
                    self.apply_service_settings(*change, now)
                case NamespaceChange():
                    self.durable_records.set_record(NAMESPACES, *change)
        self._commit_command(now)

    def apply_override(self, ref: EntryRef, override: Override | None) -> None:
        if self.durable_records.set_record(OVERRIDES, ref, override) != override:
            reason = EventReason.OVERRIDE_LIFTED if override is None else EventReason.OVERRIDDEN
            self._events.append(EntryEvent(ref.service_key, ref, PERSISTENT_LEASE_ID, reason))
            self.groups.schedule_merge(ref)

    def _writable_lease(self, id_: LeaseId, now: float) -> Lease:
        lease = self._leases.get(id_)
        if lease is None or not self._may_write_lease(lease):
            raise Problem("lease_ended", f"lease {id_} has ended or is not attached; attach to it again")
        if lease.origin != self.ordinal:
            lease = self._acquire_lease(id_, kind=LeaseKind.HTTP, term=0, epoch=0, now=now)
        if lease.kind is LeaseKind.OPERATOR:
            self.check_operator_epoch(lease.epoch)
        return lease

    def _may_write_lease(self, lease: Lease) -> bool:
        """Return whether this replica owns the lease or, for a plain HTTP client, can take it over."""
        return lease.origin == self.ordinal or lease.kind is LeaseKind.HTTP

    def check_http_instance(self, id_: LeaseId, entry: Entry, now: float) -> None:
        """Validate a call to :meth:`register_http_instance` without changing anything."""
        self._check_new_entries(id_, (entry,), now, limited=True)

    def check_not_refused_by_operator(self, ref: EntryRef) -> None:
        group = self.groups.get(group_key(ref)) if ref.owner else None
        if group is not None and is_refused_by_operator(group.entries, ref):
            raise Problem(
                "forbidden",
                "this pod is managed by the operator, and its manifest does not declare this instance",
            )

    def _check_new_entries(
        self, id_: LeaseId, entries: Collection[Entry], now: float, *, limited: bool
    ) -> None:
        for entry in entries:
            if entry.owner:
                self.pods.check_pod_not_ended(entry.owner, now)
        if limited:
            self.check_instance_limits(id_, entries)

    def _remove_lease_if_empty(self, lease: Lease, reason: EventReason, now: float) -> None:
        if not lease.has_entries and lease.holder is None and lease.origin == self.ordinal and lease.expires:
            self._remove_lease(lease, reason, now)

    def apply_persistent_instance(
        self, ref: EntryRef, definition: PersistentInstance | None, now: float
    ) -> None:
        lease = self._leases.get(PERSISTENT_LEASE_ID)
        if definition is None:
            self.durable_records.persistent_instances.pop(ref, None)
            lease_entry = lease.find_entry(ref) if lease is not None else None
            if lease is not None and lease_entry is not None:
                self._remove_lease_entry(lease, lease_entry, EventReason.UNDEFINED, now)
                if not lease.has_entries:
                    del self._leases[PERSISTENT_LEASE_ID]
            return
        if lease is None:
            lease = self._leases[PERSISTENT_LEASE_ID] = Lease(
                PERSISTENT_LEASE_ID,
                kind=LeaseKind.PERSISTENT,
                origin=self.ordinal,
                term=1,
                epoch=0,
                last_heartbeat=now,
            )
        entry = definition.entry
        if entry.ephemeral:
            # A handwritten record may omit the field, which defaults to ephemeral.
            entry = msgspec.structs.replace(entry, ephemeral=False)
            definition = msgspec.structs.replace(definition, entry=entry)
        self.durable_records.persistent_instances[ref] = definition
        old = lease.find_entry(ref)
        lease_entry = LeaseEntry(
            entry=entry,
            ref=old.ref if old is not None else ref,
            lease=PERSISTENT_LEASE_ID,
            kind=LeaseKind.PERSISTENT,
            epoch=0,
            order=0,
            first_order=0,
            term=1,
            last_heartbeat=now,
            unhealthy_after=self.timings.unhealthy_after,
            remove_after=self.timings.remove_after,
            down=entry.alive is False,
        )
        self._store_entry(lease, lease_entry, old, EventReason.DEFINED)

    def apply_service_settings(self, key: ServiceKey, settings: ServiceSettings | None, now: float) -> None:
        before = self.durable_records.subscriber_settings(key)
        self.durable_records.service_metadata_size += settings_size(settings) - settings_size(
            self.durable_records.service_settings.pop(key, None)
        )
        if settings is not None:
            self.durable_records.service_settings[key] = settings
            if self.services.get(key) is None:
                # A service that has settings exists even if it has no instances.
                self.services.add_service(key, now)
                self._empty_services[key] = None
        if self.durable_records.subscriber_settings(key) != before:
            # These settings are delivered with the instance list, so publish a new revision.
            self._update_service(key, [], [], now)
