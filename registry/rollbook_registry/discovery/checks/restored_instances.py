"""Removes restored instances whose providers stopped while the registry's pod was being replaced.

Draining a node often stops the registry and a provider together, so the provider cannot deregister. Waiting
for its timeout would send calls to a dead address. The registry therefore probes the restored instances until
their clients have reconnected, and applies the rules in `core.departures`. If a removed instance was alive
after all, its client registers it again.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

import structlog

from rollbook.model.identifiers import NO_PORT
from rollbook.model.traffic_split import find_fallback, find_subset
from rollbook_common.program.pacing import paced
from rollbook_registry.discovery.checks.core.departures import Observation, find_departures
from rollbook_registry.discovery.checks.core.verdict import INCONCLUSIVE_OUTCOMES, ProbeOutcome, ProbeTarget
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.leases import LeaseKind, Registration

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook.model import Instance
    from rollbook.model.identifiers import ServiceKey
    from rollbook_registry.discovery.checks.checker import ProbeFunction
    from rollbook_registry.discovery.registry import Registry
    from rollbook_registry.naming.model.leases import LeaseEntry

log = structlog.get_logger("rollbook.checks")

PROBE_INTERVAL: Final = 1.0
PROBE_TIMEOUT: Final = 1.0
CONCURRENT_PROBES: Final = 100

ROUND_TIMEOUT: Final = 3.0
"""Maximum seconds for one round of probes. Later rounds skip the services whose clients have reconnected."""

RECONNECT_SPREAD: Final = 4.0
"""Seconds to wait for more providers after the first has returned, so that it does not receive every call."""

Address = tuple[str, int]


class RestoredInstanceChecker:
    """Checks the instances of Nacos and HTTP clients. Create it before any client can connect."""

    def __init__(self, registry: Registry, probe: ProbeFunction) -> None:
        self._registry = registry
        self._catalog = registry.catalog
        self._probe = probe
        self._catalog.restoration.extend_http_timeouts()
        self._first_returns: dict[ServiceKey, float] = {}
        # Entries whose clients have not reconnected, with their heartbeat times at startup.
        self._waiting: dict[ServiceKey, dict[LeaseEntry, float]] = {}
        for lease in self._catalog.leases.by_id.values():
            if not lease.kind.expires:
                continue
            for ref, entry in lease.entries.items():
                self._waiting.setdefault(ref.service_key, {})[entry] = lease.last_heartbeat_of(entry)
        self._waiting = {key: entries for key, entries in self._waiting.items() if _list_removable(entries)}

    async def remove_dead_instances(self) -> None:
        registry = self._registry
        deadline = registry.now() + registry.settings.unhealthy_after + registry.settings.nacos_reconnection
        while self._waiting and registry.now() < deadline:
            reachable = await self._probe_services()
            async for key in paced(list(self._waiting)):
                self._check_service(key, reachable)
            await asyncio.sleep(PROBE_INTERVAL)

    async def _probe_services(self) -> dict[Address, bool]:
        """Return which addresses accept connections. Addresses without a conclusive result are omitted."""
        addresses: dict[Address, None] = {}
        async for key in paced(self._waiting):
            instances = self._list_serving_instances(key)
            if len(instances) > 1:
                addresses.update({(i.ip, i.port): None for i in instances})
        queue, reachable = iter(addresses), {}

        async def probe_next_addresses() -> None:
            for address in queue:
                result = await self._probe(ProbeTarget("tcp", *address), timeout=PROBE_TIMEOUT)
                if result.outcome not in INCONCLUSIVE_OUTCOMES | {ProbeOutcome.FORBIDDEN}:
                    reachable[address] = result.outcome is ProbeOutcome.PASSED

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ROUND_TIMEOUT):
                workers = [probe_next_addresses() for _ in range(CONCURRENT_PROBES)]
                await asyncio.gather(*workers, return_exceptions=True)
        return reachable

    def _check_service(self, key: ServiceKey, reachable: dict[Address, bool]) -> None:
        service, now = self._catalog.get_service(key), self._registry.now()
        waiting = [entry for entry, time in self._waiting[key].items() if self._is_waiting(entry, time)]
        if service is None or not _list_removable(waiting):
            del self._waiting[key]
            return
        unconfirmed = {(entry.ref.ip, entry.ref.port) for entry in waiting}
        split = self._catalog.durable_records.subscriber_settings(key).balancing.split or ()
        stable = find_fallback(split, [True] * (len(split) + 1))
        seen = [
            Observation(
                i,
                is_stable=find_subset(split, i) == stable,
                is_confirmed=(i.ip, i.port) not in unconfirmed,
                is_reachable=reachable.get((i.ip, i.port)),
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
    kinds = {LeaseKind.CONNECTION, LeaseKind.HTTP}
    return [Registration(e.lease, e.ref, e.first_order) for e in entries if e.kind in kinds]
