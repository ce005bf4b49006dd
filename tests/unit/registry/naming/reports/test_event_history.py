"""Tests for the per-service event history and its size limits."""

import pytest
from tests.support.registry.catalog import a_ref, key_of

from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.reports.event_history import MAX_EVENTS_PER_SERVICE, EventHistory, PastEvent


def add_event(history, service, n, reason=EventReason.REGISTERED):
    history.add_event(PastEvent(float(n), key_of(service), a_ref(n, service=service).key, reason, n))


def event_ports(history, service):
    return [past.ref.port for past in history.service_events(key_of(service))]


def test_the_newest_event_comes_first_with_all_fields():
    history = EventHistory(100)
    add_event(history, "orders", 1)
    add_event(history, "orders", 2, EventReason.SILENT)
    newest, oldest = history.service_events(key_of("orders"))
    assert (newest.at, newest.key, newest.reason, newest.version) == (
        2.0, "10.0.0.1:2:DEFAULT", EventReason.SILENT, 2,
    )  # fmt: skip
    assert oldest.reason is EventReason.REGISTERED


def test_an_unknown_service_has_no_events():
    assert event_ports(EventHistory(100), "orders") == []


def test_history_is_limited_per_service():
    history = EventHistory(10_000)
    for n in range(MAX_EVENTS_PER_SERVICE + 50):
        add_event(history, "orders", n)
    assert event_ports(history, "orders") == list(reversed(range(50, MAX_EVENTS_PER_SERVICE + 50)))
    assert len(history) == MAX_EVENTS_PER_SERVICE


def test_total_limit_evicts_the_oldest_events_across_services():
    history = EventHistory(5)
    for n in range(4):
        add_event(history, "first", n)
    for n in range(4):
        add_event(history, "second", n)
    assert len(history) == 5
    assert event_ports(history, "first") == [3]
    assert event_ports(history, "second") == [3, 2, 1, 0]
    add_event(history, "third", 0)
    assert event_ports(history, "first") == []
    assert key_of("first") not in history


def test_busy_service_does_not_evict_events_of_other_services():
    history = EventHistory(MAX_EVENTS_PER_SERVICE + 10)
    for n in range(10):
        add_event(history, "quiet", n)
    for n in range(50 * MAX_EVENTS_PER_SERVICE):
        add_event(history, "busy", n)
    assert event_ports(history, "quiet") == list(reversed(range(10)))
    assert len(event_ports(history, "busy")) == MAX_EVENTS_PER_SERVICE


@pytest.mark.slow
def test_event_count_stays_accurate_across_evictions():
    history = EventHistory(50)
    for n in range(400):
        add_event(history, f"service-{(n * 7) % 13}", n)
        held = sum(len(event_ports(history, f"service-{number}")) for number in range(13))
        assert len(history) == held <= 50


def test_history_with_zero_capacity_stores_nothing():
    history = EventHistory(0)
    add_event(history, "orders", 1)
    assert (event_ports(history, "orders"), len(history)) == ([], 0)
