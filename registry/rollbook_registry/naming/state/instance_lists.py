"""Publishes merged instances to their services' instance lists, and removes services that stay empty."""

import dataclasses
from collections.abc import Sequence

from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey, ServiceKey
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.naming.model.events import Event, ServiceChanged, ServiceRemoved
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import LeaseEntry
from rollbook_registry.naming.model.merge import GroupKey, ListedInstances, merge_entries
from rollbook_registry.naming.model.metadata_size import metadata_size
from rollbook_registry.naming.model.private_instances import PrivateInstance
from rollbook_registry.naming.model.registrants import get_registrant_address
from rollbook_registry.naming.model.services import ServiceIndex
from rollbook_registry.naming.model.shared_networks import Machine
from rollbook_registry.naming.state.durable_records import DurableRecords
from rollbook_registry.naming.state.effective_overrides import apply_overrides
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.pod_instances import follow_pod


@dataclasses.dataclass(eq=False, repr=False)
class InstanceLists:
    """Turns the results of merging into new versions of services.

    It compares a group's instances before and after the merge and publishes only the differences, so a change
    that callers cannot see causes no push. All services take their versions from one counter. A service that
    is removed and created again therefore never repeats a version that a subscriber may still have.
    """

    _timings: ExpiryTimings
    _events: list[Event]
    _services: ServiceIndex
    _groups: EntryGroups
    _durable_records: DurableRecords

    def __post_init__(self) -> None:
        self.new_groups: dict[GroupKey, ListedInstances] = {}
        """Groups that a fast path has created and merged during the current command."""
        self.last_version = 0
        """The most recent version given to any service."""
        self._empty_services: dict[ServiceKey, float] = {}
        """The time at which each service last became empty. It may have gained instances since."""

    def update_services(self, now: float) -> None:
        self._note_overridden_weights()
        put: dict[ServiceKey, list[Instance]] = {service: [] for service in self._groups.hidden_changes}
        self._groups.hidden_changes.clear()
        drop: dict[ServiceKey, list[InstanceKey]] = {}
        changes = self._take_new_listings() if self.new_groups else []
        changes += self._groups.merge_pending(now, self._adjust_merged)
        for before, after in changes:
            if not before:
                for one in after:
                    put.setdefault(one.service, []).append(one.instance)
                continue
            former = {(one.service, one.instance.key): one.instance for one in before}
            for one in after:
                if former.pop((one.service, one.instance.key), None) != one.instance:
                    put.setdefault(one.service, []).append(one.instance)
            for service, key in former:
                drop.setdefault(service, []).append(key)
        for service, instances in put.items():
            self.update_service(service, instances, drop.pop(service, ()), now)
        for service, keys in drop.items():
            self.update_service(service, (), keys, now)
        if self._groups.private_changes:
            self._publish_private_changes(now)

    def _note_overridden_weights(self) -> None:
        """Give a service a new version if the registered weight behind an override may have changed.

        An override replaces the registered weight, so the instance itself does not change in that case. Nacos
        lists do change, because they depend on the ratio of the two weights.
        """
        groups, override_weights = self._groups, self._durable_records.override_weights
        if not override_weights:
            return
        for group in filter(None, map(groups.get, groups.pending_merges)):
            for one in group.listed:
                if one.instance.weight in override_weights.get(one.service, ()):
                    groups.hidden_changes[one.service] = None

    def _publish_private_changes(self, now: float) -> None:
        """Update the private instances. A new version triggers the pushes and advances ``lastRefTime``."""
        changes, self._groups.private_changes = self._groups.private_changes, {}
        changed: dict[ServiceKey, None] = {}
        for ref, entries in changes.items():
            private = [
                PrivateInstance(one.instance, _find_machine(e), metadata_size(e.entry.metadata))
                for e in sorted(entries, key=lambda e: (not e.orphan, e.alive, e.order, e.lease))
                for one in self._apply_overrides(merge_entries([e]).listed)
            ]
            if private != self._services.find_private(ref.service_key, ref.key):
                self._services.replace_private(ref.service_key, ref.key, private)
                changed[ref.service_key] = None
        for key in changed:
            self.update_service(key, (), (), now)

    def _take_new_listings(self) -> list[tuple[ListedInstances, ListedInstances]]:
        new_groups, self.new_groups = self.new_groups, {}
        for key in new_groups.keys() & self._groups.pending_merges.keys():
            # Another entry joined this new group in the same command. Discard the fast path's result, which
            # was never published, and merge the group normally.
            del new_groups[key]
            self._groups.clear_listed(key)
        return [((), listed) for listed in new_groups.values()]

    def _adjust_merged(self, key: GroupKey, merged: ListedInstances) -> ListedInstances:
        records, groups = self._durable_records, self._groups
        if groups.nacos_pods.by_address:
            listed = follow_pod(groups, key, merged, self._apply_overrides)
        else:
            listed = self._apply_overrides(merged) if records.overrides else merged
        had_override = groups.override_sizes and key in groups.override_sizes
        if had_override or (records.override_metadata_size and listed != merged):
            registered = follow_pod(groups, key, merged, _leave_unchanged)
            groups.exclude_override_size(key, _measure_metadata(listed) - _measure_metadata(registered))
        return listed

    def _apply_overrides(self, listed: ListedInstances) -> ListedInstances:
        records = self._durable_records
        return apply_overrides(self._groups, records, listed) if records.overrides else listed

    def update_service(
        self, service_key: ServiceKey, put: Sequence[Instance], drop: Sequence[InstanceKey], now: float
    ) -> None:
        services = self._services
        service = services.get(service_key) or services.add_service(service_key)
        version = self.last_version = self.last_version + 1
        self._events.append(ServiceChanged(service_key, service.version, version, tuple(put), tuple(drop)))
        services.change_service(service, version, put, drop)
        if not service.instances:
            self._empty_services[service_key] = now

    def publish_settings(self, key: ServiceKey, now: float) -> None:
        """Publish a new revision if the service exists, because settings are delivered with its list."""
        if self._services.get(key) is not None:
            self.update_service(key, (), (), now)

    def ensure_service(self, key: ServiceKey, now: float) -> None:
        if self._services.get(key) is None:
            self._services.add_service(key)
            self._empty_services[key] = now

    def remove_empty_service(self, key: ServiceKey) -> bool:
        service = self._services.get(key)
        if (
            service is None
            or service.instances
            or service.private
            or key in self._durable_records.service_settings
        ):
            return service is None
        self._remove_service(key)
        return True

    def remove_old_services(self, now: float) -> Steps[None]:
        """Remove the services without settings that have been empty for ``empty_service_ttl``."""
        for service_key in list(self._empty_services):
            service = self._services.get(service_key)
            if service is None or service.instances or service.private:
                self._empty_services.pop(service_key, None)
            elif (
                now - self._empty_services.get(service_key, now) >= self._timings.empty_service_ttl
                and service_key not in self._durable_records.service_settings
            ):
                self._remove_service(service_key)
            yield

    def _remove_service(self, key: ServiceKey) -> None:
        self._services.remove_service(key)
        self._empty_services.pop(key, None)
        self._events.append(ServiceRemoved(key))


def _leave_unchanged(listed: ListedInstances) -> ListedInstances:
    return listed


def _measure_metadata(listed: ListedInstances) -> int:
    return sum(metadata_size(one.instance.metadata) for one in listed)


def _find_machine(lease_entry: LeaseEntry) -> Machine:
    # A stored snapshot can omit a registrant that has connected from the entry's own address.
    source = get_registrant_address(lease_entry.registrant) or lease_entry.entry.ip
    return Machine(source, lease_entry.private_to or ())
