"""Removes restored instances whose providers stopped while the registry's pod was being replaced.

Draining a node often stops the registry and a provider together, so the provider cannot deregister. Waiting
for its timeout would send calls to a dead address. The registry therefore probes the restored instances until
their clients have reconnected, and applies the rules in `core.departures`. If a removed instance was alive
after all, its client registers it again.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

import structlog

from rollbook.model.identifiers import NO_PORT
from rollbook.model.traffic_split import find_fallback, find_subset
from rollbook_common.program.pacing import paced
from rollbook_registry.discovery.checks.core.departures import Observation, find_departures
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.leases import CONNECTION_LEASE_PREFIX, LeaseKind, Registration

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook.model import EntryRef, Instance
    from rollbook.model.identifiers import LeaseId, ServiceKey
    from rollbook_registry.discovery.checks.provider_observer import Address, ProviderObserver
    from rollbook_registry.discovery.registry import Registry
    from rollbook_registry.naming.model.leases import LeaseEntry

log = structlog.get_logger("rollbook.checks")

PROBE_INTERVAL: Final = 1.0

RECONNECT_SPREAD: Final = 4.0
"""Grace period in seconds for unreachable providers, which starts when a stable provider reconnects."""


class _Findings(NamedTuple):
    """The results of one round. See `Observation` for their meaning."""

    reachable: dict[Address, bool]
    failed_twice: set[Address]
    reconnected: set[LeaseId]


class RestoredInstanceChecker:
    """Checks the instances of Nacos and HTTP clients. Create it before any client can connect."""

    def __init__(self, registry: Registry, observer: ProviderObserver) -> None:
        self._registry = registry
        self._catalog = registry.catalog
        self._observer = observer
        self._catalog.restoration.extend_http_timeouts()
        self._first_returns: dict[ServiceKey, float] = {}
        # Entries whose clients have not reconnected, with their heartbeat times at startup.
        self._waiting: dict[ServiceKey, dict[LeaseEntry, float]] = {}
        # The instances of each gRPC client that has several, and how many of them it has registered again.
        self._client_refs: dict[LeaseId, list[EntryRef]] = {}
        self._progress: dict[LeaseId, int] = {}
        self._restored_leases = set(self._catalog.leases.by_id)
        for lease in self._catalog.leases.by_id.values():
            if lease.kind is LeaseKind.CONNECTION and len(lease.entries) > 1:
                self._client_refs[lease.id] = list(lease.entries)
            if not lease.kind.expires:
                continue
            for ref, entry in lease.entries.items():
                self._waiting.setdefault(ref.service_key, {})[entry] = lease.last_heartbeat_of(entry)
        self._waiting = {key: entries for key, entries in self._waiting.items() if _list_removable(entries)}

    async def remove_dead_instances(self) -> None:
        registry = self._registry
        deadline = registry.now() + registry.settings.unhealthy_after + registry.settings.nacos_reconnection
        failed_before: set[Address] = set()
        while self._waiting and registry.now() < deadline:
            reachable = await self._probe_services()
            failed = {address for address, is_reachable in reachable.items() if not is_reachable}
            reconnected = self._observer.list_reconnected_leases() | await self._find_finished_clients()
            findings = _Findings(reachable, failed & failed_before, reconnected)
            async for key in paced(list(self._waiting)):
                self._check_service(key, findings)
            failed_before = failed
            await asyncio.sleep(PROBE_INTERVAL)

    async def _find_finished_clients(self) -> set[LeaseId]:
        """Return the leases whose clients appear to have finished registering their instances again.

        Clients register in one burst, so a client that has started is done when a round shows no progress.
        """
        finished = set()
        async for lease, refs in paced(self._client_refs.items()):
            if self._catalog.get_lease(lease) is None:
                continue
            count = sum([self._is_registered_again(ref) async for ref in paced(refs)])
            if count and count == self._progress.get(lease):
                finished.add(lease)
            self._progress[lease] = count
        return finished

    def _is_registered_again(self, ref: EntryRef) -> bool:
        found = self._catalog.registrations.find_registrations(ref, include_operators=False)
        new_leases = {each.lease for each in found} - self._restored_leases
        return any(lease.startswith(CONNECTION_LEASE_PREFIX) for lease in new_leases)

    async def _probe_services(self) -> dict[Address, bool]:
        addresses: dict[Address, None] = {}
        async for key in paced(self._waiting):
            instances = self._list_serving_instances(key)
            if len(instances) > 1:
                addresses.update({(i.ip, i.port): None for i in instances})
        return await self._observer.probe_addresses(addresses)

    def _check_service(self, key: ServiceKey, findings: _Findings) -> None:
        service, now = self._catalog.get_service(key), self._registry.now()
        waiting = [entry for entry, time in self._waiting[key].items() if self._is_waiting(entry, time)]
        if service is None or not _list_removable(waiting):
            del self._waiting[key]
            return
        unconfirmed = {(entry.ref.ip, entry.ref.port) for entry in waiting}
        # The first stable provider to return shows that this pod is reachable. An HTTP client sends three
        # heartbeats per timeout, so it follows within half of its timeout.
        silence = now - self._first_returns.get(key, now)
        expected = {
            (entry.ref.ip, entry.ref.port)
            for entry in waiting
            if (
                silence < entry.unhealthy_after / 2
                if entry.kind.is_http
                else entry.lease not in findings.reconnected
            )
        }
        split = self._catalog.durable_records.subscriber_settings(key).balancing.split or ()
        stable = find_fallback(split, [True] * (len(split) + 1))
        seen = [
            Observation(
                i,
                is_stable=find_subset(split, i) == stable,
                is_confirmed=(i.ip, i.port) not in unconfirmed,
                is_reachable=findings.reachable.get((i.ip, i.port)),
                has_failed_twice=(i.ip, i.port) in findings.failed_twice,
                was_reachable=(i.ip, i.port) in self._observer.previous.reachable,
                is_expected=(i.ip, i.port) in expected,
            )
            for i in self._list_serving_instances(key)
        ]
        is_overdue = False
        if any(o.is_stable and o.is_confirmed for o in seen):
            is_overdue = now >= self._first_returns.setdefault(key, now) + RECONNECT_SPREAD
        is_settled = self._registry.subscriptions.initial_sync_complete
        gone = {(i.ip, i.port) for i in find_departures(seen, is_overdue=is_overdue, is_settled=is_settled)}
        removed = [found for found in _list_removable(waiting) if (found.ref.ip, found.ref.port) in gone]
        if not removed:
            return
        self._registry.apply(
            lambda c, now: c.registrations.remove_registrations(removed, EventReason.OVERRULED, now)
        )
        # Unlike a delta, a full list lets sidecars retain these instances until the initial sync ends.
        service.clear_change_log()
        log.info("restored_instances_removed", service=str(key), count=len(removed))

    def _is_waiting(self, entry: LeaseEntry, restored_at: float) -> bool:
        lease = self._catalog.get_lease(entry.lease)
        if lease is None or lease.find_entry(entry.ref) is not entry:
            return False
        return lease.last_heartbeat_of(entry) == restored_at

    def _list_serving_instances(self, key: ServiceKey) -> list[Instance]:
        service = self._catalog.get_service(key)
        instances = service.instances.values() if service is not None else ()
        return [i for i in instances if i.healthy and i.enabled and i.weight > 0 and i.port != NO_PORT]


def _list_removable(entries: Iterable[LeaseEntry]) -> list[Registration]:
    """Omit the entries of sessions, which reconnect quickly and whose pods the operator watches."""
    return [Registration(e.lease, e.ref, e.first_order) for e in entries if e.kind.is_nacos_or_http]
