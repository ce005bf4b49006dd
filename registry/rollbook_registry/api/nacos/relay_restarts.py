"""Decides how long an application's instances remain after the connection to its sidecar is lost."""

from __future__ import annotations

import asyncio
import itertools
from typing import TYPE_CHECKING, Final

from rollbook_registry.discovery.bulk_writes import release_soon
from rollbook_registry.discovery.checks.core.verdict import ProbeOutcome, ProbeTarget
from rollbook_registry.naming.model.events import EventReason

if TYPE_CHECKING:
    from rollbook.model.identifiers import LeaseId
    from rollbook_registry.api.nacos.relayed_pods import RelayedPods
    from rollbook_registry.discovery.checks.probes import Prober
    from rollbook_registry.discovery.registry import Registry

RENEWAL_INTERVAL: Final = 1.0
"""Seconds between the heartbeats that the registry records for an application whose sidecar is down."""

PROBE_INTERVAL: Final = 0.25
PROBE_TIMEOUT: Final = 1.0
MAX_LEASES_PER_ROUND: Final = 32
"""Limits the load if a network failure ends all relayed connections at the same time."""
MAX_PORTS_PER_LEASE: Final = 4


async def keep_instances_during_restarts(registry: Registry, pods: RelayedPods) -> None:
    while True:
        await asyncio.sleep(RENEWAL_INTERVAL)
        if pods.index.list_pods_without_relay():
            registry.apply(lambda c, now: c.registrations.renew_for_restarting_relays(now))


async def remove_exited_applications(registry: Registry, pods: RelayedPods, prober: Prober) -> None:
    """Remove the instances of an application that exits before it has reconnected through its sidecar.

    The operator reports such an exit only if the container stops being ready, so the registry also connects
    to the application's ports. Some network policies also refuse connections, so a refused probe indicates
    an exit only if an earlier probe succeeded.
    """

    async def check_application(lease_id: LeaseId) -> None:
        # Reinsert the lease at the end, so that the next round starts with the other leases.
        lost = pods.lost_connections.pop(lease_id)
        if not is_waiting(lease_id):
            return
        pods.lost_connections[lease_id] = lost
        probes = [
            prober.probe_target(ProbeTarget("tcp", ip, port), timeout=PROBE_TIMEOUT)
            for ip, port in lost.endpoints[:MAX_PORTS_PER_LEASE]
        ]
        outcomes = {result.outcome for result in await asyncio.gather(*probes)}
        if ProbeOutcome.PASSED in outcomes:
            lost.was_listening = True
        elif lost.was_listening and outcomes == {ProbeOutcome.REFUSED} and is_waiting(lease_id):
            release_soon(registry, lease_id, EventReason.DETACHED)

    def is_waiting(lease_id: LeaseId) -> bool:
        lease = registry.catalog.get_lease(lease_id)
        return lease is not None and lease.holder is None

    while True:
        await pods.has_lost_connections.wait()
        due = list(itertools.islice(pods.lost_connections, MAX_LEASES_PER_ROUND))
        await asyncio.gather(*map(check_application, due))
        if not pods.lost_connections:
            pods.has_lost_connections.clear()
        await asyncio.sleep(PROBE_INTERVAL)
