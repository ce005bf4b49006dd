"""The initial sync, which is the period after a restart in which clients may not have registered again yet.

During this period, instance lists say ``settled: false``, so subscribers keep the instances that are missing
from them. It ends after ``--remove-after``, not counting overloads, or when a replica has copied the data of
a settled peer.

If the registry started without its records, the list of a service without settings also says
``settings_unknown: true``, so subscribers keep their settings until someone writes or deletes them.
"""

from collections.abc import Callable
from typing import Final

import structlog

from rollbook.model.identifiers import ServiceKey
from rollbook_registry.discovery.subscriptions.subscriptions import Subscriptions
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.containers.packed_log import PackedLog
from rollbook_registry.naming.model.events import PodsEnded, ServiceRemoved

log = structlog.get_logger("rollbook.registry")

MAX_ENDED_POD_AGE: Final = 600.0
"""Maximum age, in seconds, of the terminated pods reported to subscribers during initial sync.

Subscribers may still have these pods in lists that they cached before the registry restarted.
"""

MAX_REMOVED_SERVICES: Final = 50_000
"""Beyond this limit, the services that were removed first are treated as if they could still appear."""


class InitialSync:
    def __init__(
        self, catalog: Catalog, subscriptions: Subscriptions, *, started: float, duration: float
    ) -> None:
        self._catalog = catalog
        self._subscriptions = subscriptions
        self._removed_services: PackedLog[ServiceKey, None] = PackedLog(
            ServiceKey, None, capacity=MAX_REMOVED_SERVICES
        )
        self._started = started
        self._duration = duration
        self.completion_listeners: list[Callable[[], None]] = []
        self.ends_by_time = True
        """Whether the initial sync ends after ``duration``. If false, replication decides when."""
        self.conditions: list[Callable[[], bool]] = []
        self.recently_ended_pods: dict[str, None] = {}

    def complete_if_due(self, now: float) -> None:
        elapsed = self._catalog.overloads.count_available_seconds(self._started, now)
        if self.ends_by_time and elapsed >= self._duration:
            self.complete()

    def complete(self) -> None:
        if self._subscriptions.initial_sync_complete or not all(condition() for condition in self.conditions):
            return
        self._catalog.durable_records.end_initial_sync()
        self._subscriptions.end_initial_sync()
        self.recently_ended_pods.clear()
        self._removed_services.clear()
        log.info("settled", services=len(self._catalog.services), leases=self._catalog.lease_count)
        for listener in self.completion_listeners:
            listener()

    def remember_ended_pods(self, event: PodsEnded) -> None:
        if not self._subscriptions.initial_sync_complete:
            self.recently_ended_pods.update(
                dict.fromkeys(p.uid for p in event.pods if p.age <= MAX_ENDED_POD_AGE)
            )

    def remember_removed_service(self, event: ServiceRemoved) -> None:
        if not self._subscriptions.initial_sync_complete:
            self._removed_services.append(event.service, None)

    def may_still_appear(self, key: ServiceKey) -> bool:
        """Return whether a service may be missing only because its clients have not reconnected yet."""
        return not (self._subscriptions.initial_sync_complete or key in self._removed_services)
