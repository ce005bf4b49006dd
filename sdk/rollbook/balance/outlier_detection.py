"""Ejects instances that fail requests even though the registry reports them as healthy.

After several consecutive failures, an instance is ejected for a period that grows with each ejection. It then
becomes *half-open*, and a single probe request determines whether it is restored or ejected again. An ejected
instance becomes half-open immediately if the registry reports that its health has recovered. The design
combines Envoy's outlier detection with the single probe of a circuit breaker (M. Nygard, "Release It!").

An instance that appears to be hung is ejected on its first failure. That ejection is shorter, because the
cause may have been a single slow request.
"""

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey


class Rules(NamedTuple):
    """Settings that determine when an instance is ejected, and for how long.

    Attributes:
        failures: Number of consecutive failures before ejection. 0 disables ejection.
        ejection: Base duration of an ejection in seconds, which is multiplied by the number of recent
            ejections. That number decreases by one for each such period in which the instance is not ejected.
        longest: Maximum duration of an ejection in seconds.
        share: Maximum fraction of instances that can be ejected, from 0 to 1. At least one can always be
            ejected, unless it is the only instance.
    """

    failures: int = 5
    ejection: float = 30.0
    longest: float = 300.0
    share: float = 0.5


DEFAULT_OUTLIER_RULES: Final = Rules()

MAX_SILENT_EJECTION: Final = 10.0
"""Maximum seconds to eject a hung instance, which is long enough for a health check to detect the hang."""

UNREPORTED_PROBE_SECONDS: Final = 1.0
"""Delay before allowing another probe if the caller has not reported the start of the previous probe.

The delay is short because such a caller may never report an outcome.
"""


class _EjectionRecord:
    __slots__ = ("ejected_until", "ejection_count", "failures", "probing_until", "readmitted_at")

    def __init__(self) -> None:
        # Both counters track consecutive occurrences.
        self.failures = 0
        self.ejection_count = 0
        # An ejected instance becomes half-open at this time.
        self.ejected_until = -math.inf
        # No further probe is sent before this time.
        self.probing_until = -math.inf
        self.readmitted_at = -math.inf


class Outliers:
    """Tracks which instances of one service are ejected."""

    __slots__ = ("_ejected_keys", "_ejection_records", "_unhealthy_keys", "rules", "version")

    def __init__(self, rules: Rules = DEFAULT_OUTLIER_RULES) -> None:
        self.rules = rules
        self.version = 0
        """Increases when the result of :meth:`admitted` may have changed for a reason other than time."""
        self._ejection_records: dict[InstanceKey, _EjectionRecord] = {}
        self._ejected_keys: set[InstanceKey] = set()
        # Instances that were unhealthy in the previous list, used to detect recoveries.
        self._unhealthy_keys: frozenset[InstanceKey] = frozenset()

    def ended(
        self, key: InstanceKey, now: float, *, failed: bool, seconds: float = 0.0, silent: bool = False
    ) -> None:
        """Record the outcome of a request.

        A failure is ignored if the request started before the instance last became half-open or was restored.

        Args:
            key: Instance key.
            now: Monotonic time in seconds.
            failed: Whether the instance caused the request to fail.
            seconds: Duration of the request.
            silent: Whether the instance appears to be hung.
        """
        record = self._ejection_records.get(key)
        if record is None:
            if not failed or not self.rules.failures:
                return
            record = self._ejection_records[key] = _EjectionRecord()
        ejected = key in self._ejected_keys
        if failed and now - seconds < (record.ejected_until if ejected else record.readmitted_at):
            return
        if ejected:
            if now >= record.ejected_until:
                self._finish_probe(key, record, now, failed=failed)
        elif failed:
            record.failures += 1
            if record.failures >= self.rules.failures:
                self._eject_instance(key, record, now)
            elif silent:
                record.ejected_until = now + min(self.rules.ejection, MAX_SILENT_EJECTION)
                record.probing_until = -math.inf
                self._ejected_keys.add(key)
                self.version += 1
        else:
            record.failures = 0
            if not self._count_recent_ejections(record, now):
                del self._ejection_records[key]

    def picked(self, key: InstanceKey, now: float) -> None:
        """Record a pick. If the instance is half-open, the request becomes its probe."""
        if key in self._ejected_keys and now >= self._excluded_until(key):
            self._ejection_records[key].probing_until = now + min(
                UNREPORTED_PROBE_SECONDS, self.rules.ejection
            )
            self.version += 1

    def begun(self, key: InstanceKey, now: float) -> None:
        """Record the start of a request. If it is a probe, delay further probes until its outcome arrives."""
        if (
            key in self._ejected_keys
            and self._ejection_records[key].ejected_until <= now < self._ejection_records[key].probing_until
        ):
            self._ejection_records[key].probing_until = now + self.rules.ejection
            self.version += 1

    def abandoned(self, key: InstanceKey) -> None:
        """Record that a request ended without an outcome. If it was a probe, allow another probe."""
        if key in self._ejected_keys:
            self._ejection_records[key].probing_until = -math.inf
            self.version += 1

    def look(self, listed: Iterable[Instance], now: float) -> None:
        """Forget instances that have left the list, and allow probes to instances that have recovered."""
        healthy = {instance.key: instance.healthy for instance in listed}
        for key in [key for key in self._ejection_records if key not in healthy]:
            del self._ejection_records[key]
            self._ejected_keys.discard(key)
        for key in self._ejected_keys & self._unhealthy_keys:
            if healthy[key]:
                self._ejection_records[key].ejected_until = now
                self._ejection_records[key].probing_until = -math.inf
                self.version += 1
        self._unhealthy_keys = frozenset([key for key, is_healthy in healthy.items() if not is_healthy])

    def __bool__(self) -> bool:
        return bool(self._ejected_keys)

    def admitted(self, instances: tuple[Instance, ...], now: float) -> tuple[Instance, ...]:
        """Return the instances that are not ejected. If none is ejected, return the original tuple."""
        if not self._ejected_keys:
            return instances
        out = {}
        for instance in instances:
            if instance.key in self._ejected_keys:
                until = self._excluded_until(instance.key)
                if until > now:
                    out[instance.key] = until
        most = min(max(1, int(self.rules.share * len(instances))), len(instances) - 1)
        if len(out) > most:
            # Too many instances are ejected, so admit the instances whose ejection ends soonest.
            out = dict(sorted(out.items(), key=lambda found: (-found[1], found[0]))[:most])
        return tuple([i for i in instances if i.key not in out]) if out else instances

    def next_change(self, now: float) -> float:
        """Return the time when the next ejection or probe expires, or infinity if none is pending."""
        return min(
            (until for key in self._ejected_keys if (until := self._excluded_until(key)) > now),
            default=math.inf,
        )

    def _excluded_until(self, key: InstanceKey) -> float:
        record = self._ejection_records[key]
        return max(record.ejected_until, record.probing_until)

    def _finish_probe(self, key: InstanceKey, record: _EjectionRecord, now: float, *, failed: bool) -> None:
        if failed:
            self._eject_instance(key, record, now)
            return
        record.ejected_until = record.probing_until = -math.inf
        record.failures = 0
        record.readmitted_at = now
        self._ejected_keys.discard(key)
        self.version += 1

    def _eject_instance(self, key: InstanceKey, record: _EjectionRecord, now: float) -> None:
        # After a failed probe, the count does not decay, because the instance was never restored.
        record.ejection_count = (
            record.ejection_count if key in self._ejected_keys else self._count_recent_ejections(record, now)
        ) + 1
        record.ejected_until = now + min(self.rules.longest, self.rules.ejection * record.ejection_count)
        record.probing_until = -math.inf
        self._ejected_keys.add(key)
        self.version += 1

    def _count_recent_ejections(self, record: _EjectionRecord, now: float) -> int:
        """Return the ejection count, reduced by one for each ejection period since the instance returned."""
        return (
            max(0, record.ejection_count - int((now - record.readmitted_at) / self.rules.ejection))
            if record.ejection_count
            else 0
        )
