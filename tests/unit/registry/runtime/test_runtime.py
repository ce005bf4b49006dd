"""Garbage collection and the event loop monitor."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import signal
import subprocess
import sys
import textwrap
import time

import pytest
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from tests.support.registry.servers import until

from rollbook_registry.runtime.garbage_collection import (
    MAX_DEFERRED_INTERVALS,
    FullCollectionSchedule,
    GarbageCollector,
)
from rollbook_registry.runtime.loop_monitor import EventLoopMonitor
from rollbook_registry.runtime.memory_compaction import MemoryCompaction
from rollbook_registry.runtime.metrics import RuntimeMetrics


class Clock:
    """A schedule for a process with a given CPU usage."""

    def __init__(self, interval) -> None:
        self.now = self.cpu = 0.0
        self.plan = FullCollectionSchedule(0.0, 0.0, interval=interval)

    def due(self, seconds, *, busy=0.0):
        self.now += seconds
        self.cpu += seconds * busy
        return self.plan.is_full_collection_due(self.now, self.cpu)


def test_full_collections_run_when_idle():
    clock = Clock(interval=3600.0)
    assert not clock.due(3500.0)
    assert not clock.due(200.0, busy=0.8)
    assert clock.due(2.0, busy=0.1)
    assert not clock.due(2.0)
    assert not clock.due(3590.0)
    assert clock.due(10.0)


def test_a_busy_process_defers_full_collections_to_a_limit():
    clock = Clock(interval=100.0)
    looks = [clock.due(1.0, busy=1.0) for _ in range(int(100 * MAX_DEFERRED_INTERVALS))]
    assert looks == [False] * (len(looks) - 1) + [True]


def test_full_collections_can_be_turned_off():
    clock = Clock(interval=0.0)
    assert not any(clock.due(10_000.0) for _ in range(100))


@pytest.fixture
def metrics():
    return CollectorRegistry()


@pytest.fixture
def meter(metrics):
    return RuntimeMetrics(metrics)


def make_collector(meter, *, interval):
    return GarbageCollector(meter, interval=interval, compaction=MemoryCompaction([], lambda: 0, delay=0.0))


class Ring:
    """A cycle."""

    def __init__(self) -> None:
        self.itself = self


def test_pythons_own_full_collections_are_disabled_and_restored(meter):
    before, frozen = gc.get_threshold(), gc.get_freeze_count()
    with make_collector(meter, interval=0.0):
        assert gc.isenabled()
        assert 0 < gc.get_threshold()[0] < 100_000
        assert gc.get_threshold()[2] > 10**9
        assert gc.get_freeze_count() > frozen
    assert gc.get_threshold() == before
    assert gc.get_freeze_count() == 0
    assert gc.callbacks == [c for c in gc.callbacks if "Collector" not in repr(c)]


def test_growth_triggers_no_full_collection(meter, metrics):
    with make_collector(meter, interval=0.0) as collector:
        kept = [[] for _ in range(200_000)]
    looks = [
        metrics.get_sample_value("rollbook_collector_pause_seconds_count", {"generation": str(n)})
        for n in range(3)
    ]
    assert len(kept) == 200_000
    assert looks[0] >= 5
    assert looks[2] == 0
    assert collector.pause_seconds > 0


def test_young_cycles_are_collected_and_counted(meter, metrics):
    with make_collector(meter, interval=0.0):
        for _ in range(50_000):
            Ring()
    assert metrics.get_sample_value("rollbook_collector_found_total") > 10_000


def test_old_cycles_are_collected_by_full_collections(meter):
    gone = []
    with make_collector(meter, interval=1e-9) as collector:
        rings = [Ring() for _ in range(10)]
        for ring in rings:
            ring.finalizer = type("Finalizer", (), {"__del__": lambda self: gone.append(1)})()
        gc.collect(1)
        gc.collect(1)
        del ring
        rings.clear()
        gc.collect(1)
        assert not gone
        collector.collect_garbage()
        assert len(gone) == 10


def hold(seconds):
    """Block the event loop from a function of the registry."""
    from rollbook_registry.naming import timer_wheel  # noqa: PLC0415  # whose file it is to look like

    code = "import time\ndef turn():\n end = time.monotonic() + seconds\n while time.monotonic() < end: pass"
    space = {"seconds": seconds}
    exec(compile(code, timer_wheel.__file__, "exec"), space)
    space["turn"]()


def test_a_blocking_step_is_counted_and_logged_with_its_function():
    # In a separate process: the tests use the kernel timer themselves.
    code = textwrap.dedent(
        f"""
        import asyncio, sys
        sys.path[:0] = {sys.path!r}
        from prometheus_client import CollectorRegistry
        from rollbook_common.program import logs
        from rollbook_registry.runtime.metrics import RuntimeMetrics
        from rollbook_registry.runtime import loop_monitor
        from test_runtime import hold

        async def main():
            registry = CollectorRegistry()
            # Steps that the system delays are late too; all are logged, including the expected one.
            loop_monitor.SLOW_STEP_LOG_INTERVAL = 0.0
            with loop_monitor.EventLoopMonitor(RuntimeMetrics(registry), max_step=0.05):
                for _ in range(5):
                    await asyncio.sleep(0.1)
                    hold(0.5)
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
        timeout=240,
        env=os.environ | {"PYTHONPATH": os.pathsep.join([os.path.dirname(__file__), *sys.path])},  # noqa: PTH120
        check=False,
    )
    assert done.returncode == 0, done.stderr
    steps = [json.loads(line)["step"] for line in done.stderr.splitlines() if "loop_held" in line]
    assert any("naming/timer_wheel.py:" in step and " turn" in step for step in steps), steps


def test_blocking_steps_are_logged_once_a_minute_with_the_omitted_number(meter, monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    watch = EventLoopMonitor(meter, max_step=0.1)
    with capture_logs() as logs:
        for seconds in (0.0, 1.0, 58.0, 1.0, 59.0, 1.0):
            now[0] += seconds
            watch._log_slow_step(0.3, cpu=0.2, collector=0.1)
    assert [(e["event"], e["untold"]) for e in logs] == [("loop_held", 0), ("loop_held", 2), ("loop_held", 1)]
    assert logs[0] | {"seconds": 0.3, "cpu": 0.2, "collector": 0.1, "step": "unknown"} == logs[0]


async def test_the_monitor_leaves_no_timer_behind(meter, metrics, monkeypatch):
    wound, looks = [], []
    monkeypatch.setattr(signal, "setitimer", lambda which, seconds: wound.append(seconds))
    monkeypatch.setattr(signal, "signal", lambda number, handler: "before")
    monkeypatch.setattr(signal, "siginterrupt", lambda number, flag: None)
    with EventLoopMonitor(meter, max_step=0.1, on_check=lambda: looks.append(1)):
        await until(lambda: len(looks) >= 3)
    assert wound[:-1] == [pytest.approx(0.15)] * (len(wound) - 1)
    assert wound[-1] == 0
    assert metrics.get_sample_value("rollbook_loop_lateness_seconds_count") >= 2
    looked = len(looks)
    await asyncio.sleep(0)
    assert len(looks) == looked


def test_replaced_young_objects_are_collected_early(meter, metrics):
    kept = [[] for _ in range(1000)]

    def looks():
        return metrics.get_sample_value("rollbook_collector_pause_seconds_count", {"generation": "0"})

    with make_collector(meter, interval=0.0) as collector:
        collector.collect_garbage()
        before = looks()
        for n in range(50_000):
            kept[n % 1000] = []
        assert looks() <= before + 2  # Python counts no growth
        young = len(gc.get_objects(0))
        collector.collect_garbage()
        assert len(gc.get_objects(0)) < young
        for _ in range(20):
            collector.collect_garbage()
    middle = metrics.get_sample_value("rollbook_collector_pause_seconds_count", {"generation": "1"})
    assert middle >= 1
