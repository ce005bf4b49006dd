"""Records how many instances of each service were healthy and unhealthy during the last hour.

Nothing is sampled. A service gets one record for each minute in which its counts changed, so heartbeats and
idle services cost no CPU time, and a stable service needs a single record. A record holds the counts at the
end of its minute and at the "dip", the lowest point to which the healthy count fell during that minute. This
keeps even a brief failure visible.
"""

import functools
from array import array
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from typing import Final

from rollbook.model.identifiers import ServiceKey
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP, Steps, finish_steps
from rollbook_registry.naming.containers.packed_log import PackedLog
from rollbook_registry.naming.model.events import ServiceChanged, ServiceRemoved
from rollbook_registry.naming.model.services import Service, ServiceIndex

MINUTES: Final = 60
MAX_REMOVED_SERVICES: Final = 5000
"""Limits the histories that outlive their service, because service names are client-controlled."""

_RECORD: Final = 5
"""Integers per record: the minute, then the healthy and unhealthy counts at the dip and at the end."""
_NO_DIP: Final = 2**32 - 1


@functools.lru_cache(maxsize=64)
def _share_record(*record: int) -> tuple[int, ...]:
    """Return one shared tuple for equal records. A service needs its own array only when it changes."""
    return record


class HealthHistory:
    def __init__(self, services: ServiceIndex, clock: Callable[[], float]) -> None:
        self._services = services
        self._clock = clock
        self._started = clock()
        self._records: dict[ServiceKey, bytes] = {}
        """The records of services whose counts have changed. Stable services use `Service.health_record`.

        The arrays are stored as bytes, which the garbage collector does not scan.
        """
        self._pending: dict[Service, list[tuple[int, int]]] = {}
        """The healthy and total counts after each change. Changes arrive in bursts, so they are batched."""
        self._removed: PackedLog[ServiceKey, bytes] = PackedLog(
            ServiceKey, bytes, capacity=MAX_REMOVED_SERVICES
        )

    def record_change(self, event: ServiceChanged) -> None:
        service = self._services.get(event.service)
        if service is None:
            return
        counts = self._pending.get(service)
        if counts is None:
            if len(self._pending) >= ITEMS_PER_STEP:
                self.record_pending()
            counts = self._pending[service] = []
        counts.append((service.healthy, len(service.instances)))

    def record_pending(self) -> None:
        """Record the latest changes. Call this often, so that they count toward the right minute."""
        minute = self._read_minute()
        for service, counts in self._pending.items():
            self._record_counts(service, counts, minute)
        self._pending.clear()

    def _record_counts(self, service: Service, counts: list[tuple[int, int]], minute: int) -> None:
        stored = self._records.get(service.key) or self._restore_records(service)
        records = array("I", stored) if stored else service.health_record
        before = records[-2] if records else 0
        dip, dip_unhealthy = _NO_DIP, 0
        for healthy, total in counts:
            if healthy < before and healthy < dip:
                dip, dip_unhealthy = healthy, total - healthy
            before = healthy
        unhealthy = total - healthy
        if dip == _NO_DIP:
            if not records:
                service.health_record = _share_record(minute, _NO_DIP, 0, healthy, unhealthy)
                return
            if healthy == records[-2] and unhealthy == records[-1]:
                return
        if isinstance(records, tuple):
            records, service.health_record = array("I", records), ()
        if not records or records[-_RECORD] != minute:
            records.extend((minute, _NO_DIP, 0, 0, 0))
            if len(records) > (MINUTES + 1) * _RECORD:
                del records[:_RECORD]
        if dip < records[-4]:
            records[-4], records[-3] = dip, dip_unhealthy
        records[-2], records[-1] = healthy, unhealthy
        self._records[service.key] = records.tobytes()

    def _restore_records(self, service: Service) -> bytes | None:
        """Continue the history of a service that was removed and has been created again."""
        former = (
            self._removed.pop_latest(service.key) if self._removed and not service.health_record else None
        )
        if former:
            self._records[service.key] = former
        return former

    def record_removal(self, event: ServiceRemoved) -> None:
        """Keep the history of a removed service for an hour, and discard histories that are older."""
        self.record_pending()
        if self._services.get(event.service) is None and (records := self._records.pop(event.service, None)):
            self._removed.append(event.service, records)
        oldest = self._read_minute() - MINUTES
        finish_steps(self._removed.remove_oldest_while(lambda old: array("I", old)[-_RECORD] < oldest))

    def list_services(self) -> list[ServiceKey]:
        removed = (key for key in self._removed.iterate_keys() if self._services.get(key) is None)
        return [*self._services.keys(), *sorted(removed)]

    def sum_counts(
        self, keys: Iterable[ServiceKey], include: Callable[[ServiceKey], bool]
    ) -> Steps[list[tuple[int, int]]]:
        """Return the total healthy and unhealthy counts for each minute, oldest first.

        Each service contributes the counts from its own worst moment in that minute. The list is shorter than
        `MINUTES` during the first hour after the registry starts.
        """
        self.record_pending()
        last = self._read_minute()
        first = max(0, last - MINUTES + 1)
        # Add up the differences between minutes, so that the cost depends only on the number of records.
        healthy, unhealthy = [0] * (last - first + 2), [0] * (last - first + 2)
        for key in keys:
            records = self._find_records(key) if include(key) else ()
            old_up = old_down = 0
            for start in range(0, len(records), _RECORD):
                minute, dip_up, dip_down, up, down = records[start : start + _RECORD]
                if minute > last:
                    break
                if minute < first or (up, -down) <= (dip_up, -dip_down):
                    dip_up, dip_down = up, down
                at = max(0, minute - first)
                healthy[at] += dip_up - old_up
                unhealthy[at] += dip_down - old_down
                healthy[at + 1] += up - dip_up
                unhealthy[at + 1] += down - dip_down
                old_up, old_down = up, down
            yield
        return list(zip(accumulate(healthy), accumulate(unhealthy), strict=True))[:-1]

    def _find_records(self, key: ServiceKey) -> Sequence[int]:
        service = self._services.get(key)
        if service is not None and service.health_record:
            return service.health_record
        return array("I", self._records.get(key) or self._removed.find_latest(key) or b"")

    def _read_minute(self) -> int:
        return int(self._clock() - self._started) // 60
