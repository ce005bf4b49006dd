"""Removes restored instances whose providers stopped while the registry's pod was being replaced.

Draining a node often stops the registry and a provider together, so the provider cannot deregister. Waiting
for its timeout would send calls to a dead address, because a healthy Nacos client can take 30 seconds to
register again. The registry therefore removes an instance whose client has not reconnected if:

- it fails a TCP probe that an interchangeable instance passes. A failed probe proves nothing by itself,
  because a NetworkPolicy may block the registry.
- another instance of the stable version registered a few seconds ago. A successful probe proves nothing
  either, because another application may have taken over the address.

During the initial sync, neither rule removes the last stable instance. If a removed instance was alive after
all, its client registers it again.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

import structlog

from rollbook.model.identifiers import NO_PORT
from rollbook.model.traffic_split import find_fallback, find_subset
from rollbook_common.program.pacing import paced
from rollbook_registry.discovery.checks.core.verdict import INCONCLUSIVE_OUTCOMES, ProbeOutcome, ProbeTarget
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.leases import LeaseKind, Registration

if TYPE_CHECKING:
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
        self._first_returns: dict[ServiceKey, float] = {}
        # Entries whose clients have not reconnected, with their heartbeat times at startup.
        self._waiting: dict[ServiceKey, dict[LeaseEntry, float]] = {}
        for lease in self._catalog.leases.by_id.values():
            if lease.kind in {LeaseKind.CONNECTION, LeaseKind.HTTP}:
                for ref, entry in lease.entries.items():
                    self._waiting.setdefault(ref.service_key, {})[entry] = lease.last_heartbeat_of(entry)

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
        if service is None or not waiting:
            del self._waiting[key]
            return
        unconfirmed = {(entry.ref.ip, entry.ref.port) for entry in waiting}

        # Instances are interchangeable if they are in the same instance cluster and subset.
        split = self._catalog.durable_records.subscriber_settings(key).balancing.split or ()
        groups: dict[tuple[str, int], set[Address]] = {}
        for i in self._list_serving_instances(key):
            groups.setdefault((i.cluster, find_subset(split, i)), set()).add((i.ip, i.port))

        stable = find_fallback(split, [True] * (len(split) + 1))
        has_returned = any(group - unconfirmed for (_, subset), group in groups.items() if subset == stable)
        if has_returned and now >= self._first_returns.setdefault(key, now) + RECONNECT_SPREAD:
            self._remove_entries(key, waiting, "other instances have registered again")
            # These providers may only be slow. Unlike a delta, a full list lets sidecars retain them until
            # the initial sync ends.
            service.clear_change_log()
            return

        # After the initial sync, any reachable instance is better than an unreachable one, even a canary.
        is_settled = self._registry.subscriptions.initial_sync_complete
        alternatives = [set[Address]().union(*groups.values())] if is_settled else groups.values()
        dead: set[Address] = set()
        for group in alternatives:
            if any(map(reachable.get, group)):
                dead |= {address for address in group if reachable.get(address) is False}
        self._remove_entries(key, [e for e in waiting if (e.ref.ip, e.ref.port) in dead], "unreachable")

    def _remove_entries(self, key: ServiceKey, entries: list[LeaseEntry], reason: str) -> None:
        if not entries:
            return
        removed = [Registration(entry.lease, entry.ref, entry.first_order) for entry in entries]
        self._registry.apply(
            lambda c, now: c.registrations.remove_registrations(removed, EventReason.OVERRULED, now)
        )
        log.info("restored_instances_removed", service=str(key), count=len(removed), reason=reason)

    def _is_waiting(self, entry: LeaseEntry, restored_at: float) -> bool:
        lease = self._catalog.get_lease(entry.lease)
        if lease is None or lease.find_entry(entry.ref) is not entry:
            return False
        return lease.last_heartbeat_of(entry) == restored_at

    def _list_serving_instances(self, key: ServiceKey) -> list[Instance]:
        service = self._catalog.get_service(key)
        instances = service.instances.values() if service is not None else ()
        return [i for i in instances if i.healthy and i.enabled and i.weight > 0 and i.port != NO_PORT]
