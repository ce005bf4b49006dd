"""Registrations and heartbeats of plain HTTP clients, which have one lease per instance.

A shared lease would not work, because only one replica writes a lease at a time, and two registrations from
the same address can reach different replicas simultaneously.
"""

import dataclasses

from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.commands.registration_fast_path import SingleEntryCommands
from rollbook_registry.naming.commands.superseded_entries import SupersededEntries
from rollbook_registry.naming.model.fencing import EndedPods
from rollbook_registry.naming.model.leases import LeaseKind
from rollbook_registry.naming.model.merge import group_key
from rollbook_registry.naming.quotas import QuotaChecks
from rollbook_registry.naming.state.ended_leases import EndedLeases
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.lease_table import LeaseTable


@dataclasses.dataclass(eq=False, repr=False)
class HttpInstanceCommands:
    """Registers and renews instances whose clients have no session that ties them to one replica.

    A command takes the lease over if another replica owns it, instead of rejecting the client as it would
    reject an outdated session. Forwarding heartbeats to the right replica is the job of ``replication/``.

    A new lease for an endpoint that nobody else has registered has nothing to be merged with, so it takes the
    shortcut in `SingleEntryCommands`.
    """

    _groups: EntryGroups
    _pods: EndedPods
    _ended_leases: EndedLeases
    _entries: EntryTable
    _leases: LeaseTable
    _quotas: QuotaChecks
    _superseded: SupersededEntries
    _single_entries: SingleEntryCommands

    def check_http_instance(self, id_: LeaseId, entry: Entry, now: float) -> None:
        """Validate a call to :meth:`register_http_instance` without changing anything."""
        if entry.owner:
            self._pods.check_pod_not_ended(entry.owner, now)
        self._quotas.check_instance_limits(id_, (entry,))

    def register_http_instance(
        self,
        id_: LeaseId,
        entry: Entry,
        *,
        term: int,
        now: float,
        interned: bool = False,
        registrant: str = "",
        reported_ip: str | None = None,
        from_heartbeat: bool = False,
    ) -> int:
        """Register an instance for a plain HTTP client, and return the term of its lease.

        Pass ``interned=True`` if the entry's strings and metadata have already been interned. A
        registration that is ``from_heartbeat`` loses to a concurrent deregistration on another replica.
        """
        if entry.owner:
            self._pods.check_pod_not_ended(entry.owner, now)
        self._quotas.check_instance_limits(id_, (entry,))
        if not interned:
            entry = self._entries.interner.intern_entry(entry)
        ref = entry.ref
        follows_pod = ref.ip in self._groups.nacos_pods.by_address
        needs_merge = follows_pod or entry.namespace in self._entries.shared_networks.by_namespace
        is_new = id_ not in self._leases.by_id and group_key(ref) not in self._groups
        if is_new and not needs_merge and not from_heartbeat:
            return self._single_entries.register_single_entry(id_, entry, ref, term, now, registrant)
        lease = self._leases.acquire_lease(id_, kind=LeaseKind.HTTP, term=term, epoch=0, now=now)
        lease_entry = self._entries.register_entry(lease, entry, now, registrant, reported_ip)
        lease_entry.term = 0 if from_heartbeat else lease.term
        lease.protected = False
        self._superseded.remove_superseded_entries(lease, (lease_entry,), now)
        self._leases.schedule_expiry(lease, (lease_entry,))
        self._leases.commit_command(now)
        return lease.term

    def renew_http_instance(self, id_: LeaseId, ref: EntryRef, *, term: int, now: float) -> None:
        """Record a heartbeat for one instance of a plain HTTP client.

        Raises:
            Problem: 404 ``unknown_instance``, 409 ``lease_ended`` or ``stale_term``, or 410 for a terminating
                or fenced pod.
        """
        if ref.owner:
            self._pods.check_pod_not_ended(ref.owner, now)
        lease = self._leases.by_id.get(id_)
        lease_entry = lease.find_entry(ref) if lease is not None else None
        if lease is None or lease_entry is None:
            if self._ended_leases.has_http_instance_ended(id_):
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
        if lease.origin != self._leases.ordinal:
            # Over a slow link, a registration can arrive long after another replica has deregistered it.
            ended = self._ended_leases.find_ended_lease(id_)
            if ended and ended.deregistered_order == lease_entry.order and ended.term > lease.term:
                raise Problem("lease_ended", "the instance was removed; register it again")
            # Either the previous owner is lost, or rendezvous hashing now assigns the lease to this replica.
            lease = self._leases.acquire_lease(id_, kind=LeaseKind.HTTP, term=0, epoch=0, now=now)
        lease_entry.last_heartbeat = now
        lease.protected = False
        if lease_entry.silent:
            self._entries.mark_entry_recovered(lease, lease_entry)
            self._leases.schedule_expiry(lease)
        if lease_entry.down:
            self._entries.set_entry_down(lease, lease_entry, down=False)
        self._leases.commit_command(now)
