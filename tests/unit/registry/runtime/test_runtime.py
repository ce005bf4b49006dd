"""Garbage collection and the event loop monitor."""

import asyncio
import gc
import json
import os
import signal
import subprocess
import sys
import textwrap
import threading
import time
import weakref
from collections import deque

import pytest
from structlog.testing import capture_logs
from tests.support.timeouts import LONG_TIMEOUT, NEVER, until

from rollbook_registry.naming.containers import timer_wheel
from rollbook_registry.runtime.garbage_collection import (
    MAX_DEFERRED_INTERVALS,
    MAX_FROZEN_GROWTH,
    MAX_OLD_OBJECTS,
    MIN_LEAKED_OBJECTS,
    FullCollectionSchedule,
    GarbageCollector,
    count_old_objects,
)
from rollbook_registry.runtime.loop_monitor import EventLoopMonitor
from rollbook_registry.runtime.metrics import MetricsRegistry, RuntimeMetrics


class ScheduleDriver:
    """Drives a ``FullCollectionSchedule`` with simulated time and CPU usage."""

    def __init__(self, interval) -> None:
        self.now = self.cpu = 0.0
        self.schedule = FullCollectionSchedule(0.0, 0.0, interval=interval)

    def due(self, seconds, *, busy=0.0):
        self.now += seconds
        self.cpu += seconds * busy
        return self.schedule.is_full_collection_due(self.now, self.cpu)


def test_full_collections_run_when_idle():
    driver = ScheduleDriver(interval=3600.0)
    assert not driver.due(3500.0)
    assert not driver.due(200.0, busy=0.8)
    assert driver.due(2.0, busy=0.1)
    assert not driver.due(2.0)
    assert not driver.due(3590.0)
    assert driver.due(10.0)


def test_a_busy_process_defers_full_collections_to_a_limit():
    driver = ScheduleDriver(interval=100.0)
    due = [driver.due(1.0, busy=1.0) for _ in range(int(100 * MAX_DEFERRED_INTERVALS))]
    assert due == [False] * (len(due) - 1) + [True]


def test_full_collections_can_be_turned_off():
    driver = ScheduleDriver(interval=0.0)
    assert not any(driver.due(10_000.0) for _ in range(100))


@pytest.fixture(autouse=True)
def _freeze_again():
    """Freeze the objects that a `GarbageCollector` thaws on exit, so that later tests need not scan them."""
    yield
    gc.freeze()


@pytest.fixture
def metrics():
    return MetricsRegistry()


@pytest.fixture
def runtime_metrics(metrics):
    return RuntimeMetrics(metrics)


class Cycle:
    """An object that references itself."""

    def __init__(self) -> None:
        self.itself = self


@pytest.mark.slow
def test_pythons_own_full_collections_are_disabled_and_restored(runtime_metrics):
    before, frozen = gc.get_threshold(), gc.get_freeze_count()
    with GarbageCollector(runtime_metrics, interval=0.0):
        assert gc.isenabled()
        assert 0 < gc.get_threshold()[0] < 100_000
        assert gc.get_threshold()[2] > 10**9
        assert gc.get_freeze_count() > frozen
    assert gc.get_threshold() == before
    assert gc.get_freeze_count() == 0
    assert gc.callbacks == [c for c in gc.callbacks if "Collector" not in repr(c)]


def test_growth_triggers_no_full_collection(runtime_metrics, metrics):
    with GarbageCollector(runtime_metrics, interval=0.0) as collector:
        kept = [[] for _ in range(200_000)]
    collections = [
        metrics.get_sample_value("rollbook_collector_pause_seconds_count", {"generation": str(n)})
        for n in range(3)
    ]
    assert len(kept) == 200_000
    assert collections[0] >= 5
    assert collections[2] == 0
    assert collector.pause_seconds > 0


def test_young_cycles_are_collected_and_counted(runtime_metrics, metrics):
    with GarbageCollector(runtime_metrics, interval=0.0):
        for _ in range(50_000):
            Cycle()
    assert metrics.get_sample_value("rollbook_collector_found_total") > 10_000


def test_old_cycles_are_collected_by_full_collections(runtime_metrics):
    gone = []
    with GarbageCollector(runtime_metrics, interval=1e-9) as collector:
        cycles = [Cycle() for _ in range(10)]
        for cycle in cycles:
            cycle.finalizer = type("Finalizer", (), {"__del__": lambda self: gone.append(1)})()
        gc.collect(1)
        gc.collect(1)
        del cycle
        cycles.clear()
        gc.collect(1)
        assert not gone
        collector.collect_garbage()
        assert len(gone) == 10


def test_no_collection_scans_more_than_a_limited_number_of_old_objects(runtime_metrics):
    """The objects are replaced all the time, as in a catalog of a constant size."""
    kept, scanned = deque(maxlen=100), []
    with GarbageCollector(runtime_metrics, interval=0.0) as collector:
        for _ in range(300):
            kept.append([[] for _ in range(300)])
            collector.collect_garbage()
            scanned.append(len(gc.get_objects(2)))
    assert 0 < max(scanned) <= MAX_OLD_OBJECTS


def test_counting_old_objects_does_not_break_a_tuple_that_another_thread_is_building():
    """Python raises SystemError if it has to resize a tuple to which anything else refers."""
    errors, finished = [], threading.Event()

    def generate():
        gc.collect(1)  # moves the unfinished tuple to the old generation
        time.sleep(0.001)  # lets the main thread start counting
        yield 1

    def build_tuples():
        try:
            for _ in range(10):
                tuple(generate())
        except SystemError as error:
            errors.append(error)
        finished.set()

    threading.Thread(target=build_tuples).start()
    while not finished.is_set():
        count_old_objects()
    assert not errors


def count_objects_for_a_scan():
    """Return how many more objects must be frozen to cause a scan, with a margin for those that are freed."""
    return int(gc.get_freeze_count() * (MAX_FROZEN_GROWTH - 1)) + 2 * MAX_OLD_OBJECTS


def leak_frozen_cycles(collector, count):
    """Create cycles that are frozen while they are in use, and return a weak reference to the first one."""
    first = None
    for _ in range(0, count, 2 * MAX_OLD_OBJECTS):
        in_use = [Cycle() for _ in range(2 * MAX_OLD_OBJECTS)]
        first = first or weakref.ref(in_use[0])
        while id(in_use) in map(id, gc.get_objects()):
            collector.collect_garbage()
    return first


@pytest.fixture
def scans(monkeypatch):
    """A list that receives an item whenever the frozen objects are thawed."""
    gc.unfreeze()
    gc.collect()  # The garbage of earlier tests would look like a leak.
    calls, unfreeze = [], gc.unfreeze
    monkeypatch.setattr(gc, "unfreeze", lambda: calls.append(unfreeze()))
    return calls


def run_scheduled_collection(collector):
    collector._schedule._last_collection -= MAX_DEFERRED_INTERVALS * NEVER
    collector.collect_garbage()


@pytest.mark.slow
def test_cycles_that_die_after_they_were_frozen_are_freed_and_reported(runtime_metrics, metrics, scans):
    with GarbageCollector(runtime_metrics, interval=NEVER) as collector, capture_logs() as logs:
        for leaks in (1, 2):
            frozen = leak_frozen_cycles(collector, count_objects_for_a_scan())
            assert frozen() is not None
            run_scheduled_collection(collector)
            assert frozen() is None
            assert len(scans) == len(logs) == leaks
    assert (logs[0]["event"], logs[0]["log_level"]) == ("memory_leak_found", "warning")
    assert logs[0]["types"][f"{__name__}.Cycle"] >= MIN_LEAKED_OBJECTS
    reported = sum(entry["objects"] for entry in logs)
    assert reported <= metrics.get_sample_value("rollbook_collector_found_total") < 2 * reported
    assert (gc.get_debug(), gc.garbage) == (0, [])


@pytest.mark.slow
def test_growth_causes_one_scan_and_churn_causes_none(runtime_metrics, scans):
    with GarbageCollector(runtime_metrics, interval=NEVER) as collector, capture_logs() as logs:
        size = count_objects_for_a_scan()
        for _ in range(4):
            catalog = [[] for _ in range(size)]
            run_scheduled_collection(collector)
            assert len(scans) == 1
            catalog.clear()
    assert not logs


@pytest.mark.slow
def test_frozen_objects_are_not_scanned_if_full_collections_are_turned_off(runtime_metrics, scans):
    with GarbageCollector(runtime_metrics, interval=0.0) as collector:
        leak_frozen_cycles(collector, count_objects_for_a_scan())
        run_scheduled_collection(collector)
        assert not scans
    gc.collect()


def block_event_loop(seconds):
    """Block the event loop from a function of the registry."""
    code = "import time\ndef turn():\n end = time.monotonic() + seconds\n while time.monotonic() < end: pass"
    space = {"seconds": seconds}
    exec(compile(code, timer_wheel.__file__, "exec"), space)
    space["turn"]()


@pytest.mark.slow
def test_a_blocking_step_is_counted_and_logged_with_its_function():
    # Run in a subprocess, because the test runner also uses the interval timer.
    code = textwrap.dedent(
        f"""
        import asyncio, sys
        sys.path[:0] = {sys.path!r}
        from rollbook_common.program import logs
        from rollbook_registry.runtime.metrics import MetricsRegistry, RuntimeMetrics
        from rollbook_registry.runtime import loop_monitor
        from test_runtime import block_event_loop

        async def main():
            registry = MetricsRegistry()
            # Log every slow step, so that one caused by system load cannot suppress the expected one.
            loop_monitor.SLOW_STEP_LOG_INTERVAL = 0.0
            with loop_monitor.EventLoopMonitor(RuntimeMetrics(registry), max_step=0.05):
                for _ in range(5):
                    await asyncio.sleep(0.1)
                    block_event_loop(0.5)
                await asyncio.sleep(0.1)
            assert registry.get_sample_value("rollbook_loop_held_total") >= 5
            assert registry.get_sample_value("rollbook_loop_lateness_seconds_count") >= 5
        logs.configure_logging("info", "json")
        asyncio.run(main())
        """
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=LONG_TIMEOUT,
        env=os.environ | {"PYTHONPATH": os.pathsep.join([os.path.dirname(__file__), *sys.path])},  # noqa: PTH120
        check=False,
    )
    assert done.returncode == 0, done.stderr
    steps = [json.loads(line)["step"] for line in done.stderr.splitlines() if "loop_held" in line]
    assert any("naming/containers/timer_wheel.py:" in step and " turn" in step for step in steps), steps


def test_short_pause_does_not_hide_a_much_longer_pause(runtime_metrics):
    monitor = EventLoopMonitor(runtime_metrics, max_step=0.1)
    with capture_logs() as logs:
        for seconds in (0.15, 0.2, 1.6, 1.7):
            monitor._log_slow_step(seconds, cpu=seconds, collector=0.0)
    assert [entry["seconds"] for entry in logs] == [0.15, 1.6]


def test_blocking_steps_are_logged_once_a_minute_with_a_suppressed_count(runtime_metrics, monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    watch = EventLoopMonitor(runtime_metrics, max_step=0.1)
    with capture_logs() as logs:
        for seconds in (0.0, 1.0, 58.0, 1.0, 59.0, 1.0):
            now[0] += seconds
            watch._log_slow_step(0.3, cpu=0.2, collector=0.1)
    assert [(e["event"], e["untold"]) for e in logs] == [("loop_held", 0), ("loop_held", 2), ("loop_held", 1)]
    assert logs[0] | {"seconds": 0.3, "cpu": 0.2, "collector": 0.1, "step": "unknown"} == logs[0]


async def test_the_monitor_leaves_no_timer_behind(runtime_metrics, metrics, monkeypatch):
    timer_delays, checks = [], []
    monkeypatch.setattr(signal, "setitimer", lambda which, seconds: timer_delays.append(seconds))
    monkeypatch.setattr(signal, "signal", lambda number, handler: "before")
    monkeypatch.setattr(signal, "siginterrupt", lambda number, flag: None)
    with EventLoopMonitor(runtime_metrics, max_step=0.1, on_check=lambda: checks.append(1)):
        await until(lambda: len(checks) >= 3)
    assert timer_delays[:-1] == [pytest.approx(0.15)] * (len(timer_delays) - 1)
    assert timer_delays[-1] == 0
    assert metrics.get_sample_value("rollbook_loop_lateness_seconds_count") >= 2
    check_count = len(checks)
    await asyncio.sleep(0)
    assert len(checks) == check_count


def test_replaced_young_objects_are_collected_early(runtime_metrics, metrics):
    kept = [[] for _ in range(1000)]

    def count_collections():
        return metrics.get_sample_value("rollbook_collector_pause_seconds_count", {"generation": "0"})

    with GarbageCollector(runtime_metrics, interval=0.0) as collector:
        collector.collect_garbage()
        before = count_collections()
        for n in range(50_000):
            kept[n % 1000] = []
        assert count_collections() <= before + 2  # without net growth, Python does not trigger collections
        young = len(gc.get_objects(0))
        collector.collect_garbage()
        assert len(gc.get_objects(0)) < young
        for _ in range(20):
            collector.collect_garbage()
    middle = metrics.get_sample_value("rollbook_collector_pause_seconds_count", {"generation": "1"})
    assert middle >= 1
