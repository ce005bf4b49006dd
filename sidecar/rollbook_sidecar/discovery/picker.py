"""Picks instances for the lookup API and the proxy.

The strategies themselves are in :mod:`rollbook.balance`. This module holds the per-service state that they
need, and tracks requests whose outcome the application has promised to report.
"""

import collections
import random
import time
from collections.abc import Callable, Collection
from typing import Final

from rollbook.balance import Balancer, Feedback, Outliers, Rules, Surroundings
from rollbook.balance.outlier_detection import DEFAULT_OUTLIER_RULES
from rollbook.filters import NO_FILTER, InstanceFilter
from rollbook.model import Instance
from rollbook.model.balancing_settings import DEFAULT_BALANCING, Balancing
from rollbook.model.identifiers import InstanceKey
from rollbook_sidecar.discovery.list_snapshot import ListSnapshot

BALANCER_BYTES: Final = 4096
BALANCER_BYTES_PER_INSTANCE: Final = 1024
"""The approximate memory of a balancer, including the instances that it keeps alive until its next pick."""

REPORT_TIMEOUT: Final = 60.0
"""Seconds after which an unreported request is no longer considered in flight."""

MAX_PENDING_REPORTS: Final = 10_000
"""Maximum number of outstanding reports to track per instance."""

_EXPIRY_INTERVAL: Final = 1.0


class PendingReports:
    """Tracks picks whose outcome the caller will report. Until then, each counts as an in-flight request."""

    def __init__(self, feedback: Feedback) -> None:
        self._feedback = feedback
        self._deadlines: dict[InstanceKey, collections.deque[float]] = {}
        self._next_expiry = 0.0

    def expect_report(self, key: InstanceKey) -> None:
        self.expire_reports()
        now = self._feedback.clock()
        due = self._deadlines.setdefault(key, collections.deque())
        if len(due) >= MAX_PENDING_REPORTS:
            due.popleft()
            self._feedback.abandoned(key, waited=False)
        due.append(now + REPORT_TIMEOUT)
        self._feedback.begun(key)

    def record_report(self, key: InstanceKey, seconds: float, *, failed: bool) -> None:
        due = self._deadlines.get(key)
        if due is None:
            self._feedback.reported(key, seconds, failed=failed)
            return
        due.popleft()
        if not due:
            del self._deadlines[key]
        self._feedback.ended(key, seconds, failed=failed)

    def expire_reports(self) -> None:
        if not self._deadlines:
            return
        now = self._feedback.clock()
        if now < self._next_expiry:
            return
        self._next_expiry = now + _EXPIRY_INTERVAL
        for key, due in list(self._deadlines.items()):
            while due and due[0] <= now:
                due.popleft()
                self._feedback.abandoned(key, waited=False)
            if not due:
                del self._deadlines[key]


class InstancePicker:
    """Picks instances of one service, using a separate balancer per filter and set of balancing options."""

    def __init__(
        self,
        default_balancing: Balancing = DEFAULT_BALANCING,
        *,
        rules: Rules = DEFAULT_OUTLIER_RULES,
        zone: Callable[[], str | None] = lambda: "",
        rng: random.Random | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.feedback = Feedback(clock, Outliers(rules))
        self.pending_reports = PendingReports(self.feedback)
        self._default_balancing = default_balancing
        self._surroundings = Surroundings(rng or random.Random(), clock, self.feedback, zone=zone)  # noqa: S311
        self._balancers: dict[tuple[Balancing, InstanceFilter], Balancer] = {}
        self._snapshot: ListSnapshot | None = None

    def clear_balancers(self) -> None:
        """Drop the balancers, and the last snapshot, which may be outdated and have variants of its own."""
        self._balancers.clear()
        self._snapshot = None

    def pick_instance(
        self,
        snapshot: ListSnapshot,
        balancing: Balancing = DEFAULT_BALANCING,
        instance_filter: InstanceFilter = NO_FILTER,
        *,
        key: str = "",
        tried: Collection[InstanceKey] = (),
    ) -> Instance | None:
        eligible, matching = snapshot.select_candidates(instance_filter)
        balancer = self._balancers.get((balancing, instance_filter))
        if balancer is None:
            balancer = Balancer(self._surroundings, balancing, defaults=self._default_balancing)
            size = BALANCER_BYTES + BALANCER_BYTES_PER_INSTANCE * len(matching)
            snapshot.cache_variant(
                self._balancers,
                (balancing, instance_filter),
                balancer,
                instance_filter=instance_filter,
                size=size,
            )
        if snapshot is not self._snapshot:
            self._snapshot = snapshot
            if len(self.feedback):
                self.feedback.look(snapshot.instances)
        self.pending_reports.expire_reports()
        balancer.apply_service_settings(snapshot.balancing)
        return balancer.pick(eligible, matching, key, tried=tried)
