"""Tests for the Registry class, which connects the catalog to the clock, expiry and subscriptions."""

import asyncio
import contextlib
import logging

import pytest
import structlog
from structlog.testing import capture_logs
from tests.support.programs.manual_clock import ManualClock
from tests.support.registry.catalog import ORDERS, an_entry
from tests.support.timeouts import TIMEOUT

from rollbook.errors import Problem
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.events import EventReason, LeaseWritten, PodsEnded, ServiceChanged
from rollbook_registry.naming.model.leases import LeaseKind, http_lease_id


@pytest.fixture
def time():
    return ManualClock()


@pytest.fixture
def make_registry(time):
    def make_registry(**settings):
        return Registry(RegistrySettings(auth="none", **settings), clock=time, wall=time)

    return make_registry


def register(registry, *entries):
    registry.apply(
        lambda c, now: c.registrations.attach_lease("a", kind=LeaseKind.SESSION, term=0, holder="s", now=now)
    )
    registry.apply(lambda c, now: c.registrations.register_entries("a", entries, now))
    return registry.catalog.get_service(ORDERS)


def advance(registry, time, seconds):
    ticks = round(seconds / registry.settings.expiry_tick)
    for _ in range(ticks):
        time.now += registry.settings.expiry_tick
        list(registry.maintenance_steps())


@pytest.mark.parametrize("tick", [0.25, 1.0])
def test_expiry_does_not_depend_on_the_tick(make_registry, time, tick):
    registry = make_registry(expiry_tick=tick)
    service = register(registry, an_entry())
    advance(registry, time, 15.0 - tick)
    assert service.healthy == 1
    advance(registry, time, tick)
    assert service.healthy == 0
    advance(registry, time, 15.0)
    assert not service.instances


@pytest.mark.parametrize("late", [0.05, 0.5])
def test_slightly_late_ticks_are_not_treated_as_stalls(make_registry, time, late):
    registry = make_registry(expiry_tick=1.0)
    service = register(registry, an_entry())
    for _ in range(15):
        time.now += 1.0 + late
        list(registry.maintenance_steps())
    assert service.healthy == 0
    assert registry._stall_free_clock.stalled_seconds == 0


def test_stalled_time_does_not_count_toward_heartbeat_timeouts(make_registry, time):
    registry = make_registry()
    service = register(registry, an_entry())
    advance(registry, time, 10.0)
    time.now += 3600.0
    list(registry.maintenance_steps())
    assert service.healthy == 1
    # The registry now reads a heartbeat that was queued during the stall.
    registry.apply(lambda c, now: c.registrations.renew_lease("a", term=1, down=frozenset(), now=now))
    advance(registry, time, 14.0)
    assert service.healthy == 1
    assert registry.metrics.uncounted_seconds._value.get() == pytest.approx(3599.0)
    advance(registry, time, 16.0)
    assert not service.instances


def test_initial_sync_completes_when_all_publishers_had_time_to_reconnect(make_registry, time):
    registry = make_registry()
    sync_times = []
    registry.initial_sync.completion_listeners.append(lambda: sync_times.append(time.now))
    advance(registry, time, 29.75)
    assert not registry.subscriptions.initial_sync_complete
    advance(registry, time, 10.0)
    assert registry.subscriptions.initial_sync_complete
    assert sync_times == [1030.0]


def test_rejected_command_raises_and_changes_nothing(make_registry):
    registry = make_registry()
    service = register(registry, an_entry())
    number = service.version
    with pytest.raises(Problem):
        registry.apply(lambda c, now: c.registrations.register_entries("unknown", [an_entry(81)], now))
    assert service.version == number


async def test_deferred_commands_are_limited_by_instance_count(make_registry):
    registry = make_registry(max_deferred=10)
    registry.defer_command(lambda c, now: None, entries=9)
    registry.defer_command(lambda c, now: None)
    with pytest.raises(Problem) as refused:
        registry.defer_command(lambda c, now: None)
    assert (refused.value.code, refused.value.status) == ("limit_reached", 429)
    assert "the limit is 10 (--max-deferred)" in refused.value.detail
    # Applying the queued commands frees their capacity.
    done = asyncio.Event()
    running = asyncio.create_task(registry.run_background_tasks())
    await asyncio.sleep(0)
    while registry._deferred_commands:
        await asyncio.sleep(0)
    registry.defer_command(lambda c, now: done.set(), entries=10)
    await asyncio.wait_for(done.wait(), TIMEOUT)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_deferred_commands_run_in_order_and_continue_after_a_rejection(make_registry):
    registry = make_registry()
    done = []
    registry.defer_command(lambda c, now: done.append(1))
    registry.defer_command(lambda c, now: c.registrations.register_entries("unknown", [an_entry()], now))
    running = asyncio.create_task(registry.run_background_tasks())
    last = asyncio.Event()
    registry.defer_command(lambda c, now: (done.append(2), last.set()))
    await asyncio.wait_for(last.wait(), TIMEOUT)
    assert done == [1, 2]
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running


def test_expirations_are_counted_by_stage(make_registry, time):
    registry = make_registry()
    register(registry, an_entry(), an_entry(81))
    advance(registry, time, 31.0)
    counted = {
        sample.labels["stage"]: sample.value
        for metric in registry.metrics.expirations.collect()
        for sample in metric.samples
        if sample.name.endswith("_total")
    }
    assert counted == {"unhealthy": 2, "removed": 2}


def test_a_first_registration_reaches_the_listeners_of_all_its_events(make_registry, time):
    registry = make_registry()
    changes = []
    registry.listeners[ServiceChanged].append(changes.append)
    entry = an_entry()
    registry.register_http_instance(http_lease_id(entry), entry)
    (instance,) = registry.catalog.get_service(ORDERS).instances.values()
    assert [(change.service, change.put) for change in changes] == [(ORDERS, (instance,))]
    advance(registry, time, 31.0)
    reasons = [event.reason for event in registry.history.service_events(ORDERS)]
    assert reasons == [EventReason.EXPIRED, EventReason.SILENT, EventReason.REGISTERED]


def test_each_registry_start_has_a_new_boot_id(make_registry):
    assert make_registry().boot != make_registry().boot


def test_all_events_of_a_command_are_dispatched_before_its_commit(make_registry):
    registry = make_registry()
    events = []
    for kind in (LeaseWritten, PodsEnded):
        registry.listeners[kind].append(lambda event: events.append(type(event).__name__))
    registry.commit_listeners.append(lambda: events.append("flush"))
    register(registry, an_entry(1), an_entry(2, ip="10.0.0.2"))
    assert events == ["LeaseWritten", "flush", "LeaseWritten", "flush"]
    events.clear()
    registry.apply(
        lambda c, now: (
            c.pod_removal.mark_pods_terminating(["p", "q"], now),
            c.registrations.release_lease("a", now),
        )
    )
    assert events == ["PodsEnded", "LeaseWritten", "flush"]


async def test_removing_an_instance_again_commits_its_first_removal(make_registry):
    registry, entry = make_registry(), an_entry(1)
    registry.register_http_instance(http_lease_id(entry), entry)
    events = []
    registry.commit_listeners.append(lambda: events.append("flush"))
    registry.apply(lambda c, now: c.registrations.release_lease(http_lease_id(entry), now), commit=False)
    assert events == []
    assert not await registry.deregister_everywhere(entry.ref, include_operators=False)
    assert events == ["flush"]


def test_deregistrations_share_one_flush(make_registry):
    registry = make_registry()
    entries = [an_entry(port) for port in (1, 2)]
    for entry in entries:
        registry.register_http_instance(http_lease_id(entry), entry)
    events = []
    registry.listeners[LeaseWritten].append(lambda event: events.append(event.write.ended))
    registry.commit_listeners.append(lambda: events.append("flush"))
    assert all(registry.deregister_http_instance(http_lease_id(e), e.ref) for e in entries)
    registry.commit()
    assert events == [True, True, "flush"]
    assert not registry.deregister_http_instance(http_lease_id(entries[0]), entries[0].ref)


def event_count(registry, reason):
    return registry.metrics.events.counts[reason,]


def test_entry_events_are_counted_by_reason(make_registry, time):
    registry = make_registry()
    assert {event_count(registry, reason.value) for reason in EventReason} == {0.0}
    register(registry, an_entry(), an_entry(81))
    advance(registry, time, 15.0)
    assert (
        event_count(registry, "registered"),
        event_count(registry, "silent"),
        event_count(registry, "expired"),
    ) == (
        2.0,
        2.0,
        0.0,
    )
    advance(registry, time, 15.0)
    assert event_count(registry, "expired") == 2.0


@pytest.mark.parametrize(("level", "expected"), [("debug", ["lease", "registered"]), ("info", [])])
def test_routine_events_are_logged_only_at_debug_level(make_registry, level, expected):
    number = logging.getLevelNamesMapping()[level.upper()]
    with capture_logs() as logs:
        before = structlog.get_config()
        structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(number))
        try:
            register(make_registry(), an_entry())
        finally:
            structlog.configure(wrapper_class=before["wrapper_class"])
    assert [entry["event"] for entry in logs] == expected
