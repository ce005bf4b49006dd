"""Health checks of persistent instances."""

import asyncio
import collections
import contextlib
import math
import time

import msgspec
import pytest
from prometheus_client import generate_latest
from tests.support.network.ports import free_port
from tests.support.timeouts import until

from rollbook.model import Entry
from rollbook.model.records import Check
from rollbook_common.net.address_filter import AddressFilter
from rollbook_registry.discovery.checks.checker import ActiveHealthChecker
from rollbook_registry.discovery.checks.core.verdict import (
    ProbeOutcome,
    ProbeResult,
    ProbeTarget,
    VerdictReason,
)
from rollbook_registry.discovery.checks.metrics import CheckMetrics
from rollbook_registry.discovery.checks.probes import Prober
from rollbook_registry.runtime.metrics import MetricsRegistry

pytestmark = pytest.mark.slow

PASSED = ProbeResult(ProbeOutcome.PASSED)
REFUSED = ProbeResult(ProbeOutcome.REFUSED, "refused")
DEFAULT = Check(interval=10.0, timeout=1.0, failures=2, successes=1)


def entry(n, **fields):
    return Entry(**{"service": "db", "ip": "10.0.0.1", "port": n, "ephemeral": False, **fields})


async def spin_until(condition):
    """Yield to the event loop, without sleeping, until the condition is true."""
    for _ in range(1000):
        if condition():
            return
        await asyncio.sleep(0)
    pytest.fail(f"the condition on line {condition.__code__.co_firstlineno} never became true")


class RecordingMetrics:
    """A metrics stub that records its calls for assertions."""

    def __init__(self):
        self.late = []
        self.found = collections.Counter()
        self.skipped = 0

    def record_check_start(self, late):
        self.late.append(late)

    def record_check_result(self, kind, finding, seconds):
        assert seconds >= 0
        self.found[kind, finding] += 1

    def record_missed_checks(self, turns):
        self.skipped += turns


class CheckerHarness:
    """A checker whose clock and probe results are set by the test."""

    def __init__(self, **options):
        self.now = 100.0
        self.verdicts = []
        self.waiting: dict[ProbeTarget, asyncio.Future] = {}
        self.probes = []
        self.cancelled = []
        self.max_in_flight = 0
        self.meter = RecordingMetrics()
        defaults = {
            "default": DEFAULT, "probe": self.probe, "report": self.verdicts.extend, "metrics": self.meter,
            "clock": lambda: self.now, "rng": lambda: 0.0, "first_rate": math.inf,
        }  # fmt: skip
        self.checker = ActiveHealthChecker(**{**defaults, **options})

    async def probe(self, target, *, timeout):
        self.probes.append((target.port, timeout))
        assert target not in self.waiting, "the target is already being probed"
        self.waiting[target] = asyncio.get_running_loop().create_future()
        self.max_in_flight = max(self.max_in_flight, len(self.waiting))
        try:
            return await self.waiting[target]
        except asyncio.CancelledError:
            self.cancelled.append(target.port)
            raise
        finally:
            del self.waiting[target]

    def define(self, n, check=None, **fields):
        made = entry(n, **fields)
        self.checker.configure_check(made.ref, made, check)
        return made.ref

    async def start_checks(self, *expected):
        """Start the due checks and assert that exactly the expected ports are being probed."""
        self.checker.start_due_checks()
        await spin_until(lambda: len(self.waiting) == self.checker.in_flight)
        assert sorted(target.port for target in self.waiting) == sorted(expected)

    async def complete_probes(self, answer=PASSED, port=None):
        """Complete the probe of ``port`` (by default, every probe) and return the new verdicts."""
        left = self.checker.in_flight
        for target, future in list(self.waiting.items()):
            if port in {None, target.port}:
                left -= 1
                if isinstance(answer, BaseException):
                    future.set_exception(answer)
                else:
                    future.set_result(answer)
        await spin_until(lambda: self.checker.in_flight == left)
        before = len(self.verdicts)
        self.checker.start_due_checks()
        return [(v.ref.port, v.alive, v.reason) for v in self.verdicts[before:]]

    async def check(self, answer=PASSED, *, after=10.0):
        """Check the only instance, ``after`` seconds later."""
        self.now += after
        self.checker.start_due_checks()
        await spin_until(lambda: self.waiting)
        return await self.complete_probes(answer)

    async def close(self):
        run = asyncio.create_task(self.checker.run_checks())
        await asyncio.sleep(0)
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)
        assert self.checker.in_flight == 0
        assert not self.waiting


@pytest.fixture
async def harness():
    made = CheckerHarness()
    yield made
    await made.close()


async def test_an_instance_without_a_port_is_not_checked(harness):
    harness.define(0)
    harness.define(0, Check(type="http"), ip="10.0.0.2")
    await harness.start_checks()
    assert [(v.alive, v.reason) for v in harness.verdicts] == [(True, VerdictReason.UNCHECKED)] * 2
    harness.define(0, Check(port=81), ip="10.0.0.3")
    await harness.start_checks(81)


async def test_the_first_verdict_and_all_changes_are_reported(harness):
    harness.define(1)
    assert await harness.check(PASSED, after=0) == [(1, True, VerdictReason.FIRST_SUCCESS)]
    assert await harness.check(PASSED) == []
    assert await harness.check(REFUSED) == []
    assert await harness.check(REFUSED) == [(1, False, VerdictReason.FAILED)]
    assert harness.verdicts[-1].detail == "tcp 10.0.0.1:1: refused"
    assert harness.verdicts[-1].outcome is ProbeOutcome.REFUSED
    assert await harness.check(REFUSED) == []
    assert await harness.check(PASSED) == [(1, True, VerdictReason.RECOVERED)]
    assert harness.verdicts[-1].detail == ""


async def test_the_default_check_uses_the_instances_own_port(harness):
    harness.define(1)
    harness.define(2, Check(type="http", path="/up", port=9000, timeout=0.5))
    harness.checker.start_due_checks()
    await spin_until(lambda: len(harness.waiting) == 2)
    assert set(harness.waiting) == {
        ProbeTarget("tcp", "10.0.0.1", 1),
        ProbeTarget("http", "10.0.0.1", 9000, "/up"),
    }
    assert sorted(harness.probes) == [(1, 1.0), (9000, 0.5)]


async def test_an_instance_with_check_none_is_alive_and_never_probed(harness):
    ref = harness.define(1, Check(type="none"))
    assert harness.checker.start_due_checks() is None
    assert [(v.ref, v.alive, v.reason) for v in harness.verdicts] == [(ref, True, VerdictReason.UNCHECKED)]
    assert (harness.probes, harness.checker.checked_instances) == ([], 0)
    harness.define(1, Check())
    assert await harness.check(REFUSED, after=0) == [(1, False, VerdictReason.FIRST_FAILURE)]
    harness.define(1, Check(type="none"))
    assert await harness.complete_probes() == [(1, True, VerdictReason.UNCHECKED)]
    assert harness.checker.start_due_checks() is None


async def test_new_target_is_probed_immediately_and_first_result_decides(harness):
    harness.define(1)
    await harness.check(PASSED, after=0)
    harness.define(1, Check(port=7, failures=100))
    assert await harness.check(REFUSED, after=0) == [(1, False, VerdictReason.FIRST_FAILURE)]
    assert [port for port, _ in harness.probes] == [1, 7]


async def test_the_result_for_an_old_target_is_ignored(harness):
    harness.define(1)
    await harness.start_checks(1)
    harness.define(1, Check(port=7))
    await spin_until(lambda: harness.cancelled == [1])
    await harness.start_checks(7)
    assert await harness.complete_probes(REFUSED) == [(1, False, VerdictReason.FIRST_FAILURE)]
    assert harness.meter.found == {("tcp", ProbeOutcome.REFUSED): 1}


async def test_the_result_of_a_stopped_check_is_ignored():
    stopped = asyncio.Event()

    async def stubborn(_target, *, timeout):
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            stopped.set()
        return PASSED

    harness = CheckerHarness(probe=stubborn)
    ref = harness.define(1)
    harness.checker.start_due_checks()
    await spin_until(lambda: harness.checker.in_flight == 1)
    await asyncio.sleep(0)
    harness.checker.remove_check(ref)
    await stopped.wait()
    await spin_until(lambda: harness.checker.in_flight == 0)
    harness.checker.start_due_checks()
    assert (harness.verdicts, dict(harness.meter.found)) == ([], {})
    await harness.close()


async def test_configuring_the_same_check_again_changes_nothing(harness):
    harness.define(1)
    await harness.start_checks(1)
    for _ in range(3):
        harness.define(1)
        harness.define(1, msgspec.structs.replace(DEFAULT), weight=3.0)
    await harness.start_checks(1)
    assert await harness.complete_probes() == [(1, True, VerdictReason.FIRST_SUCCESS)]
    assert len(harness.probes) == 1
    assert harness.checker.start_due_checks() == 10.0


async def test_new_thresholds_apply_to_earlier_results(harness):
    harness.define(1, Check(failures=9))
    await harness.check(PASSED, after=0)
    for _ in range(3):
        assert await harness.check(REFUSED) == []
    harness.define(1, Check(failures=4))
    assert harness.checker._instances[harness.verdicts[0].ref].evaluator.alive is True
    assert await harness.check(REFUSED) == [(1, False, VerdictReason.FAILED)]


async def test_shorter_interval_applies_immediately(harness):
    harness.define(1, Check(interval=3600.0))
    await harness.check(PASSED, after=0)
    assert harness.checker.start_due_checks() == 3600.0
    harness.define(1, Check(interval=2.0))
    assert harness.checker.start_due_checks() == 2.0


async def test_a_removed_instance_is_not_probed_or_reported(harness):
    refs = [harness.define(n) for n in (1, 2)]
    await harness.start_checks(1, 2)
    harness.checker.remove_check(refs[0])
    await spin_until(lambda: harness.cancelled == [1])
    # The second instance gets a verdict but is removed before the verdict is reported.
    harness.waiting[ProbeTarget("tcp", "10.0.0.1", 2)].set_result(PASSED)
    await spin_until(lambda: harness.checker.in_flight == 0)
    harness.checker.remove_check(refs[1])
    harness.checker.remove_check(refs[1])
    assert harness.checker.start_due_checks() is None
    assert harness.verdicts == []
    assert refs[1] not in harness.checker._instances


async def test_concurrency_is_limited_and_the_longest_waiting_check_is_next():
    harness = CheckerHarness(concurrency=7)
    for n in range(1, 501):
        harness.define(n)
    order = []
    harness.checker.start_due_checks()
    while len(order) < 500:
        await spin_until(lambda: len(harness.waiting) == min(7, 500 - len(order)))
        assert harness.checker.in_flight == len(harness.waiting)
        if len(order) < 493:
            assert harness.checker.start_due_checks() is None, (
                "at the concurrency limit, the next check starts when another ends"
            )
        order.append(next(iter(harness.waiting)).port)
        await harness.complete_probes(port=order[-1])
    assert harness.max_in_flight == 7
    assert order == list(range(1, 501))
    assert len(harness.verdicts) == 500
    await harness.close()


async def test_late_start_is_recorded_but_is_not_a_failure():
    harness = CheckerHarness(concurrency=1)
    for n in (1, 2):
        harness.define(n)
    await harness.start_checks(1)
    assert await harness.complete_probes() == [(1, True, VerdictReason.FIRST_SUCCESS)]
    await harness.start_checks(2)
    harness.now += 34.0
    assert await harness.complete_probes() == [(2, True, VerdictReason.FIRST_SUCCESS)]
    await harness.start_checks(1)
    assert harness.meter.late[-1] == pytest.approx(24.0)
    assert await harness.complete_probes() == []
    assert harness.meter.skipped == 2
    assert all(verdict.alive for verdict in harness.verdicts)


@pytest.mark.parametrize(
    "finding", [ProbeOutcome.OWN_FAULT, ProbeOutcome.OWN_LAG, ProbeOutcome.NO_NAME_SERVER]
)
async def test_inconclusive_results_are_counted_and_change_nothing(harness, finding):
    harness.define(1, Check(failures=1))
    assert await harness.check(ProbeResult(finding, "why"), after=0) == []
    assert await harness.check(PASSED) == [(1, True, VerdictReason.FIRST_SUCCESS)]
    assert await harness.check(ProbeResult(finding, "why")) == []
    assert harness.meter.found["tcp", finding] == 2
    assert harness.checker._instances[harness.verdicts[0].ref].evaluator.alive is True


async def test_probe_exception_is_inconclusive(harness):
    harness.define(1)
    assert await harness.check(ZeroDivisionError("oh"), after=0) == []
    assert harness.meter.found == {("tcp", ProbeOutcome.OWN_FAULT): 1}
    assert await harness.check(PASSED) == [(1, True, VerdictReason.FIRST_SUCCESS)]


async def test_verdicts_are_reported_again_after_an_exception():
    reports = []

    def report(verdicts):
        reports.append([v.ref.port for v in verdicts])
        if len(reports) == 1:
            raise RuntimeError("not now")

    harness = CheckerHarness(report=report)
    for n in (1, 2):
        harness.define(n)
    await harness.start_checks(1, 2)
    await harness.complete_probes(port=1)
    await harness.complete_probes(port=2)
    assert reports == [[1], [1, 2]]
    harness.checker.start_due_checks()
    assert reports == [[1], [1, 2]]
    await harness.close()


async def test_simultaneous_verdicts_are_reported_together(harness):
    for n in range(1, 51):
        harness.define(n)
    calls = []
    harness.checker.report = calls.append
    await harness.start_checks(*range(1, 51))
    await harness.complete_probes()
    assert [len(call) for call in calls] == [50]


async def test_only_assigned_instances_are_checked():
    mine = {1, 2}
    harness = CheckerHarness(is_assigned=lambda ref: ref.port in mine)
    refs = {n: harness.define(n) for n in (1, 2, 3)}
    await harness.start_checks(1, 2)
    await harness.complete_probes(REFUSED, port=1)
    mine.symmetric_difference_update({1, 2, 3})
    assert harness.checker.reassign_checks() == [refs[1], refs[2]]
    assert harness.checker.reassign_checks() == []
    await spin_until(lambda: harness.cancelled == [2])
    assert not harness.checker._instances[refs[1]].assigned
    await harness.start_checks(3)
    assert await harness.complete_probes() == [(3, True, VerdictReason.FIRST_SUCCESS)]
    # A reassigned instance starts over, because its previous verdict is stale.
    mine.add(1)
    assert harness.checker.reassign_checks() == []
    await harness.start_checks(1)
    assert await harness.complete_probes() == [(1, True, VerdictReason.FIRST_SUCCESS)]
    await harness.close()


async def test_a_known_verdict_is_not_changed_by_one_check():
    known_verdicts = {1: True, 2: False}
    harness = CheckerHarness(known_verdict=lambda ref: known_verdicts.get(ref.port))
    for n in (1, 2, 3):
        harness.define(n)
    await harness.start_checks(1, 2, 3)
    assert await harness.complete_probes(REFUSED) == [
        (2, False, VerdictReason.CONFIRMED),
        (3, False, VerdictReason.FIRST_FAILURE),
    ]
    harness.now += 10.0
    await harness.start_checks(1, 2, 3)
    assert await harness.complete_probes(REFUSED) == [(1, False, VerdictReason.FAILED)]
    # The known verdict does not apply to a different target.
    harness.define(1, Check(port=8))
    await harness.start_checks(8)
    assert await harness.complete_probes(REFUSED) == [(1, False, VerdictReason.FIRST_FAILURE)]
    await harness.close()


# Tests with real sockets


@contextlib.asynccontextmanager
async def running_checker(report, *, reach=("127.0.0.0/8",), **options):
    with Prober(AddressFilter(allow=reach)) as probes:
        defaults = {
            "default": Check(interval=0.05, timeout=5.0, failures=2), "probe": probes.probe_target,
            "report": report, "metrics": RecordingMetrics(), "clock": time.monotonic, "rng": lambda: 0.5,
        }  # fmt: skip
        checker = ActiveHealthChecker(**{**defaults, **options})
        run = asyncio.create_task(checker.run_checks())
        yield checker
        assert not run.done(), run
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)
        assert checker.in_flight == 0


async def test_verdicts_track_a_real_server_starting_and_stopping():
    verdicts = []
    async with running_checker(verdicts.extend) as checker:
        port = free_port()
        made = entry(port, ip="127.0.0.1")
        checker.configure_check(made.ref, made, None)
        await until(lambda: verdicts)
        server = await asyncio.start_server(lambda _, w: w.close(), "127.0.0.1", port)
        await until(lambda: len(verdicts) == 2)
        server.close()
        await until(lambda: len(verdicts) == 3)
    assert [(v.alive, v.reason) for v in verdicts] == [
        (False, VerdictReason.FIRST_FAILURE),
        (True, VerdictReason.RECOVERED),
        (False, VerdictReason.FAILED),
    ]


async def test_unresponsive_instances_use_a_limited_number_of_connections():
    verdicts, opened = [], []
    max_in_flight = 0
    silence = asyncio.Event()

    async def serve(reader, writer):
        nonlocal max_in_flight
        opened.append(writer)
        max_in_flight = max(max_in_flight, checker.in_flight)
        await silence.wait()
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await reader.read()
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0, backlog=1024) as server:
        port = server.sockets[0].getsockname()[1]
        check = Check(type="http", port=port, interval=60.0, timeout=30.0)
        async with running_checker(verdicts.extend, concurrency=25) as checker:
            for n in range(300):
                made = entry(n + 1, ip="127.0.0.1")
                checker.configure_check(made.ref, made, check)
            await until(lambda: len(opened) == 25)
            assert checker.in_flight == 25
            assert verdicts == []
            # A removed instance frees a slot.
            checker.remove_check(entry(1, ip="127.0.0.1").ref)
            await until(lambda: len(opened) == 26)
            assert checker.in_flight == 25
            silence.set()
            await until(lambda: len(verdicts) == 299)
            assert all(v.alive for v in verdicts)
            assert len(opened) == 300
            assert max_in_flight == 25


async def test_a_forbidden_address_is_unhealthy_with_the_reason():
    verdicts = []
    async with running_checker(verdicts.extend, reach=()) as checker:
        made = entry(80, ip="127.0.0.1")
        checker.configure_check(made.ref, made, None)
        await until(lambda: verdicts)
    assert (verdicts[0].alive, verdicts[0].outcome) == (False, ProbeOutcome.FORBIDDEN)
    assert "127.0.0.0/8" in verdicts[0].detail


def test_metrics_have_stable_names_and_no_instance_labels():
    registry = MetricsRegistry()
    meter = CheckMetrics(registry)
    meter.record_check_start(0.3)
    for finding in (ProbeOutcome.PASSED, ProbeOutcome.PASSED, ProbeOutcome.TIMED_OUT):
        meter.record_check_result("tcp", finding, 0.25)
    meter.record_missed_checks(2)
    meter.in_flight.set(4)
    meter.instances.set(7)
    lines = set(generate_latest(registry).decode().splitlines())
    assert lines >= {
        'rollbook_checks_total{result="passed",type="tcp"} 2.0',
        'rollbook_checks_total{result="timed_out",type="tcp"} 1.0',
        'rollbook_check_seconds_count{type="tcp"} 3.0',
        "rollbook_check_late_seconds_sum 0.3",
        "rollbook_checks_missed_total 2.0",
        "rollbook_checks_in_flight 4.0",
        "rollbook_checked_instances 7.0",
    }
