"""The in-memory copy of the durable records of service discovery.

Any code can read these records, but only the catalog modifies them, and only after the store has committed
the change.
"""

from collections import Counter
from typing import Any, Final, NamedTuple

import msgspec

from rollbook.model import EntryRef
from rollbook.model.balancing_settings import DEFAULT_BALANCING, Balancing
from rollbook.model.identifiers import ServiceKey
from rollbook.model.proxy_settings import DEFAULT_PROXY_SETTINGS, ProxySettings
from rollbook.model.records import Override, ServiceSettings
from rollbook_registry.naming.model.metadata_size import override_size
from rollbook_registry.naming.model.record_kinds import (
    NAMESPACES,
    OVERRIDES,
    PERSISTENT_INSTANCES,
    SERVICE_SETTINGS,
)
from rollbook_registry.naming.state.pod_ownership import get_overridden_pod
from rollbook_registry.storage.core.record_kind import RecordKind


class SubscriberSettings(NamedTuple):
    """The part of a service's settings that is sent to subscribers."""

    protect_threshold: float | None = None
    balancing: Balancing = DEFAULT_BALANCING
    proxy: ProxySettings = DEFAULT_PROXY_SETTINGS
    is_unknown: bool = False
    """Whether the settings may have been lost in a restart, so that subscribers should keep their copy."""


DEFAULT_SUBSCRIBER_SETTINGS: Final = SubscriberSettings()
_UNKNOWN_SUBSCRIBER_SETTINGS: Final = SubscriberSettings(is_unknown=True)


class DurableRecords:
    def __init__(self) -> None:
        self._by_kind: dict[str, dict[Any, Any]] = {}
        self.persistent_instances = self.of_kind(PERSISTENT_INSTANCES)
        self.overrides = self.of_kind(OVERRIDES)
        self.service_settings = self.of_kind(SERVICE_SETTINGS)
        self.namespaces = self.of_kind(NAMESPACES)
        self.overrides_by_port: dict[tuple[str, ServiceKey, int], set[EntryRef]] = {}
        """The keys of the overrides that belong to pods, indexed by pod UID, service, and port."""
        self.override_weights: dict[ServiceKey, Counter[float]] = {}
        """For each service, the weights that its overrides set, and the number of overrides that set each."""
        self.service_metadata_size = 0
        """Total size of the metadata of all services, in bytes."""
        self.override_metadata_size = 0
        """Total size of the metadata of all overrides, in bytes."""
        self.may_have_lost_settings = False
        """True during the initial sync of a registry that started without its records."""
        self.saved_splits: dict[ServiceKey, ServiceSettings] = {}
        """The operator's saved splits for services with lost settings. They affect only instance lists."""
        self._deleted_settings: set[ServiceKey] = set()

    def remember_deleted_settings(self, service: ServiceKey) -> None:
        """Record that a service's settings are missing because they were deleted, rather than lost."""
        self.saved_splits.pop(service, None)
        if self.may_have_lost_settings:
            self._deleted_settings.add(service)

    def end_initial_sync(self) -> None:
        self.may_have_lost_settings = False
        self._deleted_settings.clear()

    def of_kind[KeyT, RecordT: msgspec.Struct](self, kind: RecordKind[KeyT, RecordT]) -> dict[KeyT, RecordT]:
        return self._by_kind.setdefault(kind.name, {})

    def set_record[KeyT, RecordT: msgspec.Struct](
        self, kind: RecordKind[KeyT, RecordT], key: KeyT, record: RecordT | None
    ) -> RecordT | None:
        """Store a record, or delete it if ``record`` is ``None``. Return the previous record."""
        records = self.of_kind(kind)
        previous = records.pop(key, None)
        if record is not None:
            records[key] = record
        return previous

    def set_override(self, ref: EntryRef, override: Override | None) -> Override | None:
        """Store or delete an override, update the index and the total size, and return the old override."""
        previous = self.set_record(OVERRIDES, ref, override)
        self.override_metadata_size += override_size(override) - override_size(previous)
        weights = self.override_weights.pop(ref.service_key, Counter())
        weights.update([override.weight] if override and override.weight is not None else [])
        weights -= Counter([previous.weight] if previous and previous.weight is not None else [])
        if weights:
            self.override_weights[ref.service_key] = weights
        if pod := get_overridden_pod(ref, previous):
            port = (pod, ref.service_key, ref.port)
            self.overrides_by_port[port].remove(ref)
            if not self.overrides_by_port[port]:
                del self.overrides_by_port[port]
        if pod := get_overridden_pod(ref, override):
            self.overrides_by_port.setdefault((pod, ref.service_key, ref.port), set()).add(ref)
        return previous

    def settings_for_instance(self, ref: EntryRef) -> ServiceSettings | None:
        """Return the service's settings, using the instance cluster's health check if it defines one."""
        settings = self.service_settings.get(ref.service_key)
        cluster = settings.clusters.get(ref.cluster) if settings is not None else None
        if settings is None or cluster is None or cluster.check is None:
            return settings
        return msgspec.structs.replace(settings, check=cluster.check)

    def protect_threshold(self, service: ServiceKey) -> float | None:
        return self.subscriber_settings(service).protect_threshold

    def subscriber_settings(self, service: ServiceKey) -> SubscriberSettings:
        settings = self.service_settings.get(service) or self.saved_splits.get(service)
        if settings is None:
            if self.may_have_lost_settings and service not in self._deleted_settings:
                return _UNKNOWN_SUBSCRIBER_SETTINGS
            return DEFAULT_SUBSCRIBER_SETTINGS
        return SubscriberSettings(
            settings.protect_threshold,
            settings.balancing or DEFAULT_BALANCING,
            settings.proxy or DEFAULT_PROXY_SETTINGS,
        )
