"""Decides how long an application's instances remain while it cannot reach the registry through its sidecar.

The kubelet delays repeated restarts of a sidecar by up to five minutes, so the registry renews the
application's leases on its behalf. It needs evidence that the application is running, which is either the
operator's report that the pod is ready or, while the operator is down, an open port.

The operator notices an exit only if the container stops being ready, so the registry also removes the
instances when their ports close. Some network policies refuse connections too, so a refused probe indicates
an exit only if an earlier probe succeeded. In addition, the pod's drain guard reports when the ports have
closed or the application is about to receive SIGTERM.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import TYPE_CHECKING, Final

from rollbook_common.kubernetes.config_mounts import HOOKS_PORT
from rollbook_common.program.pacing import paced
from rollbook_registry.discovery.bulk_writes import release_soon
from rollbook_registry.discovery.checks.core.verdict import ProbeOutcome, ProbeTarget
from rollbook_registry.naming.model.events import EventReason

if TYPE_CHECKING:
    from rollbook.model.identifiers import LeaseId
    from rollbook_registry.api.nacos.relayed_pods import RelayedPods
    from rollbook_registry.discovery.checks.probes import Prober
    from rollbook_registry.discovery.registry import Registry

RENEWAL_INTERVAL: Final = 1.0

PROBE_INTERVAL: Final = 0.25
PROBE_TIMEOUT: Final = 1.0
MAX_LEASES_PER_ROUND: Final = 32
"""Limits the load if a network failure ends all relayed connections at the same time."""
MAX_PORTS_PER_LEASE: Final = 4

HTTP_PROBE_TIME: Final = 30.0
"""Seconds for which an HTTP client is still probed after its heartbeats may have resumed."""


class RelayRestarts:
    """Renews and probes the leases that this replica owns. Its public methods run as essential tasks."""

    def __init__(self, registry: Registry, pods: RelayedPods, prober: Prober) -> None:
        self._registry = registry
        self._pods = pods
        self._prober = prober

    async def follow_pod_reports(self) -> None:
        index = self._pods.index
        while True:
            await asyncio.sleep(RENEWAL_INTERVAL)
            without_relay = index.list_pods_without_relay()
            async for uid in paced(without_relay | index.list_unconfirmed_pods()):
                now = self._registry.now()
                for lease in self._registry.catalog.registrations.list_waiting_leases(uid):
                    # An HTTP client has no connection to lose, so a late heartbeat is the only other sign.
                    is_late = any(
                        now - lease.last_heartbeat > e.unhealthy_after / 2 for e in lease.entries.values()
                    )
                    if lease.kind.is_http and (uid in without_relay or is_late):
                        self._pods.start_probing(lease.id, uid, lease.entries, until=now + HTTP_PROBE_TIME)
                    if uid in without_relay:
                        self._renew_lease(lease.id)

    async def probe_applications(self) -> None:
        probed = self._pods.probed_applications
        while True:
            await self._pods.has_probed_applications.wait()
            due = list(itertools.islice(probed, MAX_LEASES_PER_ROUND))
            await asyncio.gather(*map(self._probe_application, due))
            if not probed:
                self._pods.has_probed_applications.clear()
            await asyncio.sleep(PROBE_INTERVAL)

    async def watch_http_clients(self) -> None:
        """Detect an HTTP client's exit before its heartbeats time out. It has no persistent connection."""
        while True:
            await asyncio.sleep(RENEWAL_INTERVAL)
            list_leases = self._registry.catalog.registrations.list_waiting_leases
            leases = [
                lease
                async for uid in paced(list(self._pods.connected))
                for lease in list_leases(uid)
                if lease.kind.is_http
            ]
            for start in range(0, len(leases), MAX_LEASES_PER_ROUND):
                some = leases[start : start + MAX_LEASES_PER_ROUND]
                await asyncio.gather(
                    *(self._ask_guard(each.id, [(r.ip, r.port) for r in each.entries]) for each in some)
                )
                await asyncio.sleep(PROBE_INTERVAL)

    async def _ask_guard(self, lease_id: LeaseId, endpoints: list[tuple[str, int]]) -> None:
        """Remove the instances if the drain guard reports a shutdown. The application is not contacted."""
        if endpoints:
            path = "/stopping?" + ",".join(str(port) for _, port in endpoints)
            target = ProbeTarget("http", endpoints[0][0], HOOKS_PORT, path)
            result = await self._prober.probe_target(target, timeout=PROBE_TIMEOUT)
            if result.outcome is ProbeOutcome.PASSED and self._is_waiting(lease_id):
                release_soon(self._registry, lease_id, EventReason.DETACHED)

    async def _probe_application(self, lease_id: LeaseId) -> None:
        # Reinsert the lease at the end, so that the next round starts with the other leases.
        application = self._pods.probed_applications.pop(lease_id)
        if not self._is_waiting(lease_id) or self._registry.now() > application.until:
            return
        self._pods.probed_applications[lease_id] = application
        endpoints = application.endpoints[:MAX_PORTS_PER_LEASE]
        probes = (
            self._prober.probe_target(ProbeTarget("tcp", *each), timeout=PROBE_TIMEOUT) for each in endpoints
        )
        results, _ = await asyncio.gather(asyncio.gather(*probes), self._ask_guard(lease_id, endpoints))
        outcomes = {result.outcome for result in results}
        if not self._is_waiting(lease_id):
            return
        if application.was_listening and outcomes == {ProbeOutcome.REFUSED}:
            release_soon(self._registry, lease_id, EventReason.DETACHED)
        elif ProbeOutcome.PASSED in outcomes:
            application.was_listening = True
            pod = self._pods.index.find_pod(application.pod)
            if pod is not None and pod.report.silent and not pod.is_stopping:
                self._renew_lease(lease_id)

    def _is_waiting(self, lease_id: LeaseId) -> bool:
        lease = self._registry.catalog.get_lease(lease_id)
        return lease is not None and lease.holder is None

    def _renew_lease(self, lease_id: LeaseId) -> None:
        self._registry.apply(lambda c, now: c.registrations.renew_waiting_lease(lease_id, now))
