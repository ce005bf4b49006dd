"""Keeps an application's instances registered while its sidecar is down and cannot relay its heartbeats.

The kubelet delays repeated restarts of a sidecar by up to five minutes, so the registry renews the
application's leases for as long as the operator reports that the application is ready. If the operator is
down too, the leases expire after their normal timeout.
"""

import asyncio
from typing import Final

from rollbook_common.program.pacing import paced
from rollbook_registry.discovery.registry import Registry

RENEWAL_INTERVAL: Final = 1.0


async def renew_leases_of_ready_pods(registry: Registry) -> None:
    def renew(uid: str) -> None:
        registry.apply(lambda c, now: c.registrations.renew_waiting_leases(uid, now))

    while True:
        await asyncio.sleep(RENEWAL_INTERVAL)
        async for uid in paced(registry.catalog.groups.nacos_pods.list_pods_without_relay()):
            renew(uid)
