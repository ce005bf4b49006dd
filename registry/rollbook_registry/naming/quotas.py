"""Registry-wide and per-namespace quotas on instances, services, and metadata.

Most registrations are far from any limit, so a cheap worst-case estimate runs first, and exact usage is
computed only if that estimate does not fit. An instance that is already registered is not counted twice, so
it can register again even when a quota is exhausted.
"""

import contextlib
import dataclasses
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import filterfalse
from typing import Final

import msgspec

from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef, Instance, limits
from rollbook.model.identifiers import LeaseId, ServiceKey
from rollbook.model.records import ServiceSettings
from rollbook_common.kubernetes.pod_report_format import is_pod_report
from rollbook_registry.naming.model.leases import PERSISTENT_LEASE_ID, LeaseEntry, is_client_lease_id
from rollbook_registry.naming.model.merge import group_key
from rollbook_registry.naming.model.metadata_size import (
    METADATA_PAIR_BYTES,
    WIDE_CHARACTER_BYTES,
    metadata_size,
    override_size,
    settings_size,
)
from rollbook_registry.naming.model.overrides import stops_traffic
from rollbook_registry.naming.model.record_kinds import Namespace, Override
from rollbook_registry.naming.model.services import ServiceIndex
from rollbook_registry.naming.state.durable_records import DurableRecords
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.lease_table import LeaseTable

_MAX_INSTANCE_METADATA: Final = (
    limits.MAX_METADATA_BYTES * WIDE_CHARACTER_BYTES + limits.MAX_METADATA_PAIRS * METADATA_PAIR_BYTES
)

_OFFLINE_HEADROOM: Final = 1.1
"""The factor by which a write can exceed a metadata quota if it also takes an instance out of service."""

_METADATA_FLAG: Final = "--max-metadata-bytes"
_SHARE_FLAG: Final = "--ownerless-share"

type Demand = Counter[tuple[str, str]]
"""What a write adds to each quota, by resource and namespace. Registry-wide quotas have no namespace."""

_INSTANCES: Final = ("instances", "")
_SERVICES: Final = ("services", "")
_METADATA: Final = ("bytes of metadata", "")
_PODLESS_INSTANCES: Final = ("instances without a pod", "")
_PODLESS_SERVICES: Final = ("services without a pod", "")
_PODLESS_METADATA: Final = ("bytes of metadata without a pod", "")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Quotas:
    """Registry-wide limits.

    Instances and services that do not belong to a pod can use only ``ownerless_share`` of each limit.
    """

    max_instances: int = 200_000
    max_services: int = 50_000
    max_metadata: int = 256 * 1024 * 1024
    ownerless_share: float = 1.0


@dataclasses.dataclass(eq=False, repr=False)
class QuotaChecks:
    """Quota checks that run before a write.

    A failed check raises 429 ``limit_reached`` with a message that names the limit and its setting. Pass
    ``trusted=True`` for writes by administrators, who are exempt from ``ownerless_share``.
    """

    limits: Quotas
    _services: ServiceIndex
    _groups: EntryGroups
    _durable_records: DurableRecords
    _leases: LeaseTable

    def __post_init__(self) -> None:
        self._reserved: Demand = Counter()

    def check_instance_limits(
        self, id_: LeaseId, entries: Collection[Entry], *, trusted: bool = False
    ) -> None:
        if self._reserved or not self._has_room_for_new(entries):
            self.check_demand(self.measure_demand(id_, entries, set()), trusted=trusted)

    def measure_demand(self, id_: LeaseId, entries: Iterable[Entry], counted: set[object]) -> Demand:
        """Return what registering the entries would add.

        ``counted`` collects the new instances and services. To measure a write in parts, pass the same set
        for each part.
        """
        demand: Demand = Counter()

        def count_once(item: object, *resources: tuple[str, str]) -> None:
            if item not in counted:
                counted.add(item)
                for resource in resources:
                    demand[resource] += 1

        # Pod reports are exempt, because a full quota must not keep a pod from becoming ready or draining.
        for entry in filterfalse(is_pod_report, entries) if is_client_lease_id(id_) else entries:
            is_known = self._is_known_instance(id_, entry)
            replaces = is_known and not self._is_duplicate_entry(id_, entry)
            more = self._metadata_growth(id_, entry) if replaces else metadata_size(entry.metadata)
            demand[_METADATA] += more
            if not entry.owner:
                demand[_PODLESS_METADATA] += more
            if is_known:
                continue
            key, in_namespace = entry.service_key, ("instances", entry.namespace)
            if entry.owner:
                # A pod's port counts as one instance, regardless of its instance cluster.
                count_once((key, entry.ip, entry.port, entry.owner), _INSTANCES, in_namespace)
            else:
                count_once(entry.ref, _INSTANCES, in_namespace, _PODLESS_INSTANCES)
            if self._services.get(key) is None:
                count_once(key, _SERVICES, ("services", entry.namespace))
                if not entry.owner:
                    count_once((_PODLESS_SERVICES, key), _PODLESS_SERVICES)
        return demand

    def check_demand(self, demand: Demand, *, trusted: bool = False) -> None:
        services, totals, quotas = self._services, self._services.totals, self.limits
        in_settings, share = self._durable_records.service_metadata_size, quotas.ownerless_share

        def check(resource: tuple[str, str], used: int, limit: float, *flags: str) -> None:
            current = used + self._reserved[resource]
            _check_quota(resource[0], current, demand[resource], int(limit), resource[1], flags=flags)

        check(_METADATA, totals.metadata + in_settings, quotas.max_metadata, _METADATA_FLAG)
        if share < 1 and not trusted:
            for resource, used, limit, flag in (
                (_PODLESS_INSTANCES, totals.ownerless, quotas.max_instances, "--max-instances"),
                (_PODLESS_SERVICES, totals.podless_services, quotas.max_services, "--max-services"),
                (
                    _PODLESS_METADATA,
                    totals.ownerless_metadata + in_settings,
                    quotas.max_metadata,
                    _METADATA_FLAG,
                ),
            ):
                check(resource, used, share * limit, _SHARE_FLAG, flag)
        check(_INSTANCES, services.instance_count + services.private_count, quotas.max_instances)
        check(_SERVICES, len(services), quotas.max_services)
        for namespace in dict.fromkeys(namespace for _, namespace in demand if namespace):
            record = self._durable_records.namespaces.get(namespace)
            if record is None:
                continue
            usage = services.namespace_usage(namespace)
            if record.max_instances is not None:
                private = services.namespace_counts[namespace].private if usage.services else 0
                check(("instances", namespace), usage.instances + private, record.max_instances)
            if record.max_services is not None:
                check(("services", namespace), usage.services, record.max_services)

    def reserve_quotas(self, demand: Demand) -> None:
        """Count an accepted write as used until :meth:`release_quotas`, because it is applied in steps."""
        self._reserved += demand

    def release_quotas(self, demand: Demand) -> None:
        self._reserved -= demand

    def check_service_limits(self, keys: Iterable[ServiceKey], *, trusted: bool = False) -> None:
        """Check that there is room to create these services without instances."""
        new = [key for key in dict.fromkeys(keys) if self._services.get(key) is None]
        demand: Demand = Counter(("services", key.namespace) for key in new)
        demand[_SERVICES] = demand[_PODLESS_SERVICES] = len(new)
        # Check the overall limit first, so that its error takes precedence over the ownerless share's error.
        self.check_demand(Counter({_SERVICES: len(new)}))
        self.check_demand(demand, trusted=trusted)

    def check_settings_limits(
        self, key: ServiceKey, settings: ServiceSettings, *, trusted: bool = False
    ) -> None:
        known = self._durable_records.service_settings.get(key)
        more = max(0, settings_size(settings) - settings_size(known))
        self.check_demand(Counter({_METADATA: more, _PODLESS_METADATA: more}), trusted=trusted)

    def fit_override(self, ref: EntryRef, stored: Override, wanted: Override) -> Override:
        """Return the override to store, or raise ``limit_reached`` if its metadata exceeds the quota.

        Overrides are stored even for instances that do not exist. They have their own quota so that they
        cannot block registrations.
        """
        used, limit = self._durable_records.override_metadata_size, self.limits.max_metadata
        more = max(0, override_size(wanted) - override_size(stored))
        listed = self._find_listed(ref)
        if used + more > limit and listed is not None and (stops_traffic(wanted) or stops_traffic(stored)):
            # Nacos clients resend an instance's metadata when they take it offline or bring it back. Save
            # space by dropping the pairs that the instance already has, which makes no difference to callers.
            needed = {
                name: value
                for name, value in wanted.metadata.items()
                if name in stored.metadata or listed.metadata.get(name) != value
            }
            wanted = msgspec.structs.replace(wanted, metadata=needed)
            more = max(0, override_size(wanted) - override_size(stored))
            if used + more <= limit * _OFFLINE_HEADROOM:
                return wanted
        _check_quota("bytes of metadata in overrides", used, more, limit, flags=(_METADATA_FLAG,))
        return wanted

    def count_reserved_overrides(self, ref: EntryRef, wanted: Override) -> int:
        """Return the number of overrides by which this write is allowed to exceed a limit.

        The reserve is large enough to take every instance out of service. It is capped because an override
        can outlive its instance.
        """
        is_registered = group_key(ref) in self._groups
        return self.limits.max_instances if is_registered and stops_traffic(wanted) else 0

    @contextlib.contextmanager
    def use_namespace_quotas(self, namespaces: Mapping[str, Namespace]) -> Iterator[None]:
        """Temporarily substitute the quotas of the given namespaces.

        The block must not await anything, or other requests would be checked against these quotas.
        """
        stored = self._durable_records.namespaces
        self._durable_records.namespaces = {**stored, **namespaces}
        try:
            yield
        finally:
            self._durable_records.namespaces = stored

    def _has_room_for_new(self, entries: Collection[Entry]) -> bool:
        """Return whether the entries would fit even if each were a new instance of a new service."""
        new, quotas, services = len(entries), self.limits, self._services
        totals, share = services.totals, quotas.ownerless_share
        metadata = self._durable_records.service_metadata_size + new * _MAX_INSTANCE_METADATA
        namespaces = self._durable_records.namespaces
        return (
            totals.metadata + metadata <= quotas.max_metadata
            and services.instance_count + services.private_count + new <= quotas.max_instances
            and len(services) + new <= quotas.max_services
            and (
                share == 1
                or (
                    totals.ownerless + new <= share * quotas.max_instances
                    and totals.podless_services + new <= share * quotas.max_services
                    and totals.ownerless_metadata + metadata <= share * quotas.max_metadata
                )
            )
            and not (namespaces and any(entry.namespace in namespaces for entry in entries))
        )

    def _find_listed(self, ref: EntryRef) -> Instance | None:
        service = self._services.get(ref.service_key)
        if service is not None and service.private and ref.key in service.private.by_key:
            return service.private.by_key[ref.key][-1].instance
        return service.instances.get(ref.key) if service is not None else None

    def _metadata_growth(self, id_: LeaseId, entry: Entry) -> int:
        ref = entry.ref
        # Do not compare with the instance that callers see, because an override or the operator can change
        # its metadata.
        previous = [
            other.entry.metadata
            for other in self._groups.get_entries(group_key(ref))
            if other.ref == ref and (entry.owner or self._is_replaced_by(id_, other))
        ]
        if not previous or entry.metadata in previous or self._find_listed(ref) is None:
            return 0
        more = max(0, metadata_size(entry.metadata) - max(map(metadata_size, previous)))
        return 0 if stops_traffic(entry) and self._has_offline_headroom(entry, more) else more

    def _has_offline_headroom(self, entry: Entry, more: int) -> bool:
        totals, limit = self._services.totals, self.limits.max_metadata * _OFFLINE_HEADROOM
        more += self._durable_records.service_metadata_size
        if not entry.owner and totals.ownerless_metadata + more > limit * self.limits.ownerless_share:
            return False
        return totals.metadata + more <= limit

    def _is_known_instance(self, id_: LeaseId, entry: Entry) -> bool:
        """Return whether the instance already counts toward the quotas."""
        others = self._groups.get_entries(group_key(entry.ref))
        if entry.owner:
            endpoint = (entry.service_key, entry.ip, entry.port)
            return any((e.entry.service_key, e.entry.ip, e.entry.port) == endpoint for e in others)
        return any(other.entry == entry or self._is_replaced_by(id_, other) for other in others)

    def _is_duplicate_entry(self, id_: LeaseId, entry: Entry) -> bool:
        """Return whether other leases will keep a copy of the entry, so its metadata counts twice."""
        group = self._groups.get(group_key(entry.ref)) if not entry.owner else None
        return group is not None and not any(self._is_replaced_by(id_, other) for other in group.entries)

    def _is_replaced_by(self, id_: LeaseId, other: LeaseEntry) -> bool:
        if other.lease == id_:
            return True
        lease = self._leases.by_id[other.lease]
        is_abandoned = other.kind.has_connection and lease.holder is None and not lease.attached
        return id_ != PERSISTENT_LEASE_ID and is_abandoned


def _check_quota(
    resource: str, current: int, new: int, limit: int, namespace: str = "", *, flags: tuple[str, ...] = ()
) -> None:
    """Raise ``limit_reached`` if the new usage would exceed the limit.

    ``flags`` names the flag that sets the limit. If that flag is a fraction, the flag for the total follows.
    """
    if new and current + new > limit:
        scope = f" in namespace {namespace}" if namespace else ""
        flags = () if namespace else flags or (f"--max-{resource}",)
        source = f" ({' of '.join(flags)})" if flags else ""
        raise Problem(
            "limit_reached",
            f"quota exceeded for {resource}{scope}: {current} in use and {new} more requested, but the limit "
            f"is {limit}{source}",
            field="namespace" if namespace else "",
            setting=flags[0] if flags else "",
            limit=limit,
        )
