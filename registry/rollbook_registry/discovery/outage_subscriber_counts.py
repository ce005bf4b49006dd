"""Periodically counts the subscribers of unavailable services, and shares outages with the other replicas.

Counting in the background keeps this work off the registration and subscription paths.
"""

import asyncio
from typing import Final

import structlog

from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.rejections import PROBE_SERVICE
from rollbook_common.program.pacing import paced
from rollbook_registry.discovery.outage_detection import (
    MAX_OUTAGES,
    MAX_UNREGISTERED,
    PEER_MEMORY,
    is_available,
)
from rollbook_registry.discovery.registry import Registry

log = structlog.get_logger("rollbook.registry")

TICKS_PER_ROUND: Final = 4
SERVICES_PER_SECOND: Final = 2000
"""The scan rate. A registry with more subscribed services waits longer between rounds."""

WARM_UP_ROUNDS: Final = 3
"""Rounds to wait before starting outages, so that peers can first report start times and dismissals."""


class OutageMonitor:
    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._logged: set[ServiceKey] = set()
        registry.outages.listeners.append(self._log_change)

    async def run_outage_checks(self) -> None:
        registry, settled_rounds, had_state = self._registry, 0, False
        while True:
            keys = registry.subscriptions.list_subscribed_services()
            counts, others = await self._count_subscribers(keys), registry.other_replicas
            settled_rounds += registry.subscriptions.initial_sync_complete
            registry.outages.update_subscribers(
                counts,
                replicas=others.serving_replicas() if others else (),
                settled=settled_rounds > (WARM_UP_ROUNDS if others else 0),
            )
            if others is not None:
                state = registry.outages.export_state()
                has_state = bool(state.records or state.subscribers)
                if has_state or had_state:
                    others.share_outages(state)
                had_state = has_state
            pause = max(TICKS_PER_ROUND * registry.settings.expiry_tick, len(keys) / SERVICES_PER_SECOND)
            await asyncio.sleep(min(pause, PEER_MEMORY / 3))

    async def _count_subscribers(self, keys: list[ServiceKey]) -> dict[ServiceKey, int]:
        registry = self._registry
        known: dict[ServiceKey, int] = {}
        unknown: dict[ServiceKey, int] = {}
        async for key in paced(keys):
            if is_available(registry.catalog.services.get(key)) or key.name == PROBE_SERVICE:
                continue
            # Separate limits keep made-up names from displacing real outages.
            is_known = registry.outages.is_known(key)
            counts, limit = (known, MAX_OUTAGES) if is_known else (unknown, MAX_UNREGISTERED)
            if len(counts) < limit and (count := self._count_dependent_callers(key)):
                counts[key] = count
        return known | unknown

    def _count_dependent_callers(self, key: ServiceKey) -> int:
        """Count a service's callers, except the Dubbo consumers that also subscribe to a substitute."""
        count_callers = self._registry.subscriptions.count_callers
        # Subtract instead of skipping the service, because some consumers subscribe to only one name.
        substitutes = self._registry.outages.list_substitutes(key)
        return max(count_callers(key) - sum(map(count_callers, substitutes)), 0)

    def _log_change(self, key: ServiceKey) -> None:
        outage = self._registry.outages.find_outage(key)
        if outage is not None and key not in self._logged:
            self._logged.add(key)
            log.warning("service_down", service=str(key), reason=outage.reason)
        elif outage is None and key in self._logged:
            self._logged.remove(key)
            log.info("outage_ended", service=str(key))
