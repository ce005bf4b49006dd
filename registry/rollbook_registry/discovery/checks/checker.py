"""Run scheduled health checks and report the resulting verdicts.

:class:`ActiveHealthChecker` checks persistent instances. A single loop starts a task for each check that is
due, up to a concurrency limit, and reports new verdicts in batches. With several replicas, each one checks
only the instances that are assigned to it.

:class:`UnverifiedInstanceChecker` reuses that loop for pods without a sidecar while the operator is down.
"""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Protocol

import structlog

from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import NO_PORT
from rollbook.model.records import Check
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.discovery.checks.core.schedule import CheckSchedule, DueCheck
from rollbook_registry.discovery.checks.core.verdict import (
    HealthEvaluator,
    HealthVerdict,
    ProbeOutcome,
    ProbeResult,
    ProbeTarget,
    VerdictReason,
)
from rollbook_registry.discovery.checks.metrics import CheckMetrics

log = structlog.get_logger("rollbook.checks")

REFRESH_INTERVAL: Final = 5.0
"""Seconds between refreshes of the set of unverified instances."""

_DEBUG_REASONS: Final = frozenset(
    {VerdictReason.FIRST_SUCCESS, VerdictReason.CONFIRMED, VerdictReason.UNCHECKED}
)


class ProbeFunction(Protocol):
    def __call__(self, target: ProbeTarget, *, timeout: float) -> Awaitable[ProbeResult]: ...


@dataclasses.dataclass(slots=True, eq=False)
class _CheckedInstance:
    ref: EntryRef
    check: Check
    target: ProbeTarget
    evaluator: HealthEvaluator = dataclasses.field(default_factory=HealthEvaluator)
    assigned: bool = False
    task: asyncio.Task[None] | None = None


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class ActiveHealthChecker:
    """Checks each persistent instance at its configured interval.

    Delayed checks and failures caused by the registry itself are recorded in the metrics, but are not held
    against the instance.

    Args:
        report: Receives each instance's first verdict and every later change. If it raises an exception, the
            same verdicts are reported again.
        concurrency: Maximum number of checks in flight.
        first_rate: Maximum number of initial checks per second.
        is_assigned: Returns whether this replica is responsible for checking an instance. Call
            :meth:`reassign_checks` when the assignment changes.
        known_verdict: Returns the verdict that the catalog already holds for an instance, if any. The
            failure and success thresholds must be reached to overturn it.
    """

    default: Check
    probe: ProbeFunction
    report: Callable[[list[HealthVerdict]], None]
    metrics: CheckMetrics
    clock: Callable[[], float]
    rng: Callable[[], float]
    concurrency: int = 100
    first_rate: float = 1000.0
    is_assigned: Callable[[EntryRef], bool] = lambda _: True
    known_verdict: Callable[[EntryRef], bool | None] = lambda _: None

    def __post_init__(self) -> None:
        self._instances: dict[EntryRef, _CheckedInstance] = {}
        self._schedule: CheckSchedule[EntryRef] = CheckSchedule(rng=self.rng, first_rate=self.first_rate)
        self._tasks: set[asyncio.Task[None]] = set()
        self._pending_verdicts: dict[EntryRef, HealthVerdict] = {}
        self._wakeup = asyncio.Event()

    @property
    def in_flight(self) -> int:
        return len(self._tasks)

    @property
    def checked_instances(self) -> int:
        return len(self._schedule)

    def configure_check(self, ref: EntryRef, entry: Entry, check: Check | None) -> None:
        """Start checking an instance, or update its check. If ``check`` is ``None``, use the default.

        Changing the target discards the verdict and schedules an immediate check, whose result sets the new
        verdict. Changing only the interval, timeout or thresholds keeps the verdict.
        """
        check = check or self.default
        port = check.port or entry.port
        # Dubbo consumers register with port 0, so there is nothing to probe.
        kind = "none" if port == NO_PORT else check.type
        target = ProbeTarget(kind, entry.ip, port, check.path if kind in {"http", "https"} else "")
        known = self._instances.get(ref)
        if known is not None and known.target == target:
            before, known.check = known.check, check
            if known.assigned and kind != "none" and before.interval != check.interval:
                self._schedule.change_interval(ref, check.interval, now=self.clock())
                self._wakeup.set()
            return
        if known is not None:
            self._stop_checks(known)
        self._instances[ref] = instance = _CheckedInstance(ref, check, target)
        if self.is_assigned(ref):
            # If the target has changed, the catalog's verdict applies to the old one and must be ignored.
            self._begin_checks(instance, known=None if known is not None else self.known_verdict(ref))

    def remove_check(self, ref: EntryRef) -> None:
        instance = self._instances.pop(ref, None)
        if instance is not None:
            self._stop_checks(instance)

    def reassign_checks(self) -> list[EntryRef]:
        """Apply the current assignment, and return the instances that this replica stopped checking."""
        gone = []
        for ref, instance in self._instances.items():
            owned = self.is_assigned(ref)
            if owned and not instance.assigned:
                self._begin_checks(instance, known=self.known_verdict(ref))
            elif instance.assigned and not owned:
                self._stop_checks(instance)
                gone.append(ref)
        return gone

    async def run_checks(self) -> None:
        try:
            while True:
                self._wakeup.clear()
                pause = self.start_due_checks()
                await wait_for_event(self._wakeup, pause)
        finally:
            tasks = list(self._tasks)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def start_due_checks(self) -> float | None:
        """Report pending verdicts and start the checks that are due.

        Returns:
            The seconds until the next check is due, or ``None`` if nothing is scheduled or the concurrency
            limit has been reached.
        """
        self._report_verdicts()
        now = self.clock()
        for due in self._schedule.take_due_checks(now=now, limit=self.concurrency - len(self._tasks)):
            self._start_check(due, now)
        at = self._schedule.next_due_at()
        if at is None or len(self._tasks) >= self.concurrency:
            return None
        return max(0.0, at - now)

    def _begin_checks(self, instance: _CheckedInstance, *, known: bool | None) -> None:
        instance.assigned = True
        instance.evaluator = HealthEvaluator(known=known)
        if instance.target.type == "none":
            instance.evaluator.alive = True
            self._record_verdict(instance, VerdictReason.UNCHECKED, ProbeResult(ProbeOutcome.PASSED))
        else:
            self._schedule.schedule_check(instance.ref, instance.check.interval, now=self.clock())
        self._wakeup.set()

    def _stop_checks(self, instance: _CheckedInstance) -> None:
        instance.assigned = False
        instance.evaluator = HealthEvaluator()
        self._schedule.unschedule_check(instance.ref)
        self._pending_verdicts.pop(instance.ref, None)
        if instance.task is not None:
            instance.task.cancel()
            instance.task = None

    def _start_check(self, due: DueCheck[EntryRef], now: float) -> None:
        instance = self._instances[due.key]
        self.metrics.record_check_start(now - due.due_at)
        task = asyncio.create_task(self._check_instance(instance))
        instance.task = task
        self._tasks.add(task)
        task.add_done_callback(self._on_check_done)

    def _on_check_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._wakeup.set()

    async def _check_instance(self, instance: _CheckedInstance) -> None:
        started = self.clock()
        target, check = instance.target, instance.check
        try:
            result = await self.probe(target, timeout=check.timeout)
        except Exception as error:
            log.exception("check_broken", service=str(instance.ref.service_key), target=target.authority)
            result = ProbeResult(ProbeOutcome.OWN_FAULT, repr(error))
        if instance.task is not asyncio.current_task():
            return  # The check was removed, replaced or reassigned while the probe was running.
        now = self.clock()
        instance.task = None
        self.metrics.record_check_result(target.type, result.outcome, now - started)
        missed = self._schedule.reschedule_check(instance.ref, now=now)
        if missed:
            self.metrics.record_missed_checks(missed)
        # Read the thresholds again, because they may have changed while the probe was running.
        reason = instance.evaluator.evaluate_outcome(
            result.outcome, failures=instance.check.failures, successes=instance.check.successes
        )
        if reason is not None:
            self._record_verdict(instance, reason, result)

    def _record_verdict(self, instance: _CheckedInstance, reason: VerdictReason, result: ProbeResult) -> None:
        alive = bool(instance.evaluator.alive)
        ref = instance.ref
        why = "" if alive else f"{instance.target}: {result.detail or result.outcome.value}"
        self._pending_verdicts[ref] = HealthVerdict(ref, alive, reason, result.outcome, why)
        write_log = log.debug if reason in _DEBUG_REASONS else log.info
        write_log(
            "check_verdict",
            service=str(ref.service_key),
            target=instance.target.authority,
            check=instance.target.type,
            alive=alive,
            reason=reason.value,
            finding=result.outcome.value,
            detail=result.detail,
        )

    def _report_verdicts(self) -> None:
        if not self._pending_verdicts:
            return
        verdicts = list(self._pending_verdicts.values())
        try:
            self.report(verdicts)
        except Exception:
            log.exception("verdicts_not_taken", verdicts=len(verdicts))
        else:
            for verdict in verdicts:
                if self._pending_verdicts.get(verdict.ref) is verdict:
                    del self._pending_verdicts[verdict.ref]


@dataclasses.dataclass(eq=False, repr=False)
class UnverifiedInstanceChecker:
    """Probes pods without a sidecar over TCP while the operator, their only publisher, is down.

    An instance can become unhealthy only after at least one probe has reached it. Otherwise, a NetworkPolicy
    that blocks the registry would make running pods look dead. Even a refused connection is not conclusive,
    because some network plugins reject blocked connections instead of dropping them.
    """

    _unverified_instances: Callable[[], Mapping[EntryRef, Entry]]
    _: dataclasses.KW_ONLY
    check: Check
    probe: ProbeFunction
    report: Callable[[dict[EntryRef, bool]], None]
    metrics: CheckMetrics
    clock: Callable[[], float]
    rng: Callable[[], float]

    def __post_init__(self) -> None:
        self._checked_refs: set[EntryRef] = set()
        self._reached_targets: set[ProbeTarget] = set()
        self._checker = ActiveHealthChecker(
            default=self.check,
            probe=self._probe_reachable_target,
            report=self._report_liveness,
            metrics=self.metrics,
            clock=self.clock,
            rng=self.rng,
        )

    async def run_unverified_checks(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._checker.run_checks())
            while True:
                self.refresh_unverified_instances()
                await asyncio.sleep(REFRESH_INTERVAL)

    def refresh_unverified_instances(self) -> None:
        unverified = self._unverified_instances()
        for ref in self._checked_refs - unverified.keys():
            self._checker.remove_check(ref)
        for ref in unverified.keys() - self._checked_refs:
            self._checker.configure_check(ref, unverified[ref], self.check)
        self._checked_refs = set(unverified)
        if not unverified:
            self._reached_targets.clear()

    async def _probe_reachable_target(self, target: ProbeTarget, *, timeout: float) -> ProbeResult:
        result = await self.probe(target, timeout=timeout)
        if result.outcome is ProbeOutcome.PASSED:
            self._reached_targets.add(target)
        elif target not in self._reached_targets:
            return ProbeResult(
                ProbeOutcome.OWN_FAULT, f"this registry has never reached the instance: {result.detail}"
            )
        return result

    def _report_liveness(self, verdicts: list[HealthVerdict]) -> None:
        self.report({verdict.ref: verdict.alive for verdict in verdicts})
