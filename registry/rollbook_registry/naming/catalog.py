"""The catalog, which assembles the state in ``state/`` and the commands that change it."""

from collections.abc import Callable
from typing import Final

from rollbook.model import EntryRef, Instance
from rollbook.model.identifiers import LeaseId, format_instance_key
from rollbook.model.records import Override
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.naming.commands.http_instances import HttpInstanceCommands
from rollbook_registry.naming.commands.operator_leases import OperatorCommands
from rollbook_registry.naming.commands.orphaned_leases import OrphanCommands
from rollbook_registry.naming.commands.pod_removal import PodRemovalCommands
from rollbook_registry.naming.commands.record_changes import RecordCommands
from rollbook_registry.naming.commands.registration_fast_path import SingleEntryCommands
from rollbook_registry.naming.commands.registrations import RegistrationCommands
from rollbook_registry.naming.commands.replicated_writes import ReplicatedWriteCommands
from rollbook_registry.naming.commands.restored_leases import RestoreCommands
from rollbook_registry.naming.commands.superseded_entries import SupersededEntries
from rollbook_registry.naming.expiry import ExpiryCommands
from rollbook_registry.naming.model.events import Event
from rollbook_registry.naming.model.fencing import EndedPods
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import Lease
from rollbook_registry.naming.model.merge import group_key, make_instance, separate_instance_key
from rollbook_registry.naming.model.overloads import OverloadHistory
from rollbook_registry.naming.model.services import ServiceIndex
from rollbook_registry.naming.model.shared_networks import SharedNetworks
from rollbook_registry.naming.quotas import QuotaChecks, Quotas
from rollbook_registry.naming.state.durable_records import DurableRecords
from rollbook_registry.naming.state.effective_overrides import find_override
from rollbook_registry.naming.state.ended_leases import EndedLeases
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.entry_table import EntryTable
from rollbook_registry.naming.state.instance_lists import InstanceLists
from rollbook_registry.naming.state.lease_table import LeaseTable
from rollbook_registry.naming.state.pending_writes import PendingWrites

FENCE_CLEANUP_INTERVAL: Final = 60.0


class Catalog:
    """Holds a replica's view of all leases, and the instances and services that result from them.

    Callers run a command on the part that implements it, as in ``catalog.registrations.renew_lease(...)``.
    Each part receives only the parts below it and never the catalog itself, so the parts form no reference
    cycles, and each constructor shows what its commands can change.

    Instance lists are derived data. Commands change leases and durable records, and the affected lists are
    updated before the command returns. A registration is validated completely before anything changes, so a
    rejected registration has no effect.

    The catalog notifies nobody. Commands receive the current time from a clock that excludes process stalls,
    and they queue events, which the caller must collect after each command with :meth:`take_combined_events`.
    This lets a simulation drive the same code as the server.
    """

    def __init__(
        self,
        timings: ExpiryTimings,
        quotas: Quotas | None = None,
        *,
        ordinal: int = 0,
        has_replicas: bool = True,
        shared_networks: SharedNetworks | None = None,
    ) -> None:
        """If ``has_replicas`` is false, fast paths skip the :class:`LeaseWritten` event for new instances."""
        self.timings = timings
        self.ordinal = ordinal
        self.shared_networks = shared_networks or SharedNetworks()
        self._fences_cleaned_at = 0.0
        # All parts append to this list, so it must never be replaced.
        events: list[Event] = []
        self._events = events

        # State
        self.services = ServiceIndex()
        self.groups = EntryGroups(self.services.totals)
        self.pods = EndedPods()
        self.overloads = OverloadHistory()
        self.durable_records = DurableRecords()
        self.ended_leases = EndedLeases(has_replicas=has_replicas)
        pending_writes = PendingWrites(ordinal, events)
        self.instance_lists = InstanceLists(timings, events, self.services, self.groups, self.durable_records)
        entries = EntryTable(
            timings, events, self.groups, self.ended_leases, pending_writes, self.shared_networks
        )
        self.leases = LeaseTable(
            ordinal, events, self.groups, self.ended_leases, pending_writes, self.instance_lists, entries
        )

        # Commands
        self.quotas = QuotaChecks(
            quotas or Quotas(), self.services, self.groups, self.durable_records, self.leases
        )
        self.superseded = SupersededEntries(self.groups, entries, self.leases)
        self.operators = OperatorCommands(self.groups, entries, self.leases, self.durable_records)
        self.pod_removal = PodRemovalCommands(timings, events, self.groups, self.pods, entries, self.leases)
        self.single_entries = SingleEntryCommands(
            events,
            self.services,
            self.groups,
            self.durable_records,
            self.ended_leases,
            self.instance_lists,
            entries,
            self.leases,
            has_replicas=has_replicas,
        )
        self.registrations = RegistrationCommands(
            timings,
            events,
            self.groups,
            self.pods,
            self.ended_leases,
            pending_writes,
            entries,
            self.leases,
            self.quotas,
            self.superseded,
            self.operators,
        )
        self.http_instances = HttpInstanceCommands(
            self.groups,
            self.pods,
            self.ended_leases,
            entries,
            self.leases,
            self.quotas,
            self.superseded,
            self.single_entries,
        )
        self.expiry = ExpiryCommands(timings, events, entries, self.leases, self.overloads, self.groups)
        self.replicated_writes = ReplicatedWriteCommands(
            events,
            self.groups,
            self.pods,
            self.ended_leases,
            pending_writes,
            entries,
            self.leases,
            self.superseded,
            self.operators,
            self.single_entries,
        )
        self.orphans = OrphanCommands(timings, events, entries, self.leases, self.superseded)
        self.restoration = RestoreCommands(
            timings,
            events,
            self.pods,
            pending_writes,
            entries,
            self.leases,
            self.operators,
            self.single_entries,
            self.pod_removal,
        )
        self.record_changes = RecordCommands(
            timings, events, self.groups, self.durable_records, self.instance_lists, entries, self.leases
        )

        # Bind these methods directly to avoid the cost of a forwarding call.
        self.get_service = self.services.get
        self.get_lease: Callable[[LeaseId], Lease | None] = self.leases.by_id.get

    def take_combined_events(self) -> list[Event]:
        if not self._events:  # most heartbeats emit no events
            return []
        taken = self._events.copy()
        self._events.clear()
        return taken

    @property
    def catalog_digest(self) -> int:
        return self.services.combined_digest

    @property
    def lease_count(self) -> int:
        return len(self.leases.by_id)

    def find_instance(self, ref: EntryRef, id_: LeaseId) -> Instance | None:
        """Return the instance that a lease's entry resulted in.

        For a pod, the operator may have assigned a different instance cluster than the one in ``ref``.
        """
        group = self.groups.get(group_key(ref))
        if group is None:
            return None
        instances = group.listed_at(ref)
        if not instances and not ref.owner:
            # The entry has no instance of its own, because it is hidden as a duplicate of its pod's instance.
            instances = [make_instance(e, alive=e.alive) for e in group.entries if e.lease == id_]
        if len(instances) > 1:
            # Several publishers without a pod share this endpoint, so prefer this lease's own instance.
            key = separate_instance_key(
                format_instance_key(ip=ref.ip, port=ref.port, cluster=ref.cluster), id_
            )
            instances.sort(key=lambda instance: instance.key != key)
        return instances[0] if instances else None

    def find_override(self, ref: EntryRef) -> Override | None:
        return find_override(self.groups, self.durable_records, ref)

    def clean_up_in_steps(self, now: float) -> Steps[None]:
        """Discard ended leases, fences, and empty services whose retention period has passed."""
        if now - self._fences_cleaned_at >= FENCE_CLEANUP_INTERVAL:
            self._fences_cleaned_at = now
            self.pods.remove_old_fences(now)
        yield from self.ended_leases.remove_old_records(now)
        self.groups.remove_old_departures(now)
        yield from self.instance_lists.remove_old_services(now)
