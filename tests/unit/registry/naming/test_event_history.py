"""The latest events of services, and their limits."""

from __future__ import annotations

from tests.support.registry.catalog import a_ref, key_of

from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.event_history import MAX_EVENTS_PER_SERVICE, EventHistory
from rollbook_registry.naming.events import EntryEvent, EventReason


def note(history, service, n, reason=EventReason.REGISTERED):
    event = EntryEvent(key_of(service), a_ref(n, service=service), LeaseId("a"), reason)
    history.add_event(event, at=float(n), version=n)


def keys(history, service):
    return [past.ref.port for past in history.service_events(key_of(service))]


def test_the_newest_event_comes_first_with_all_fields():
    history = EventHistory(100)
    note(history, "orders", 1)
    note(history, "orders", 2, EventReason.SILENT)
    newest, oldest = history.service_events(key_of("orders"))
    assert (newest.at, newest.key, newest.reason, newest.version) == (
        2.0, "10.0.0.1:2:DEFAULT", EventReason.SILENT, 2,
    )  # fmt: skip
    assert oldest.reason is EventReason.REGISTERED


def test_an_unknown_service_has_no_events():
    assert keys(EventHistory(100), "orders") == []


def test_it_is_bounded_per_service():
    history = EventHistory(10_000)
    for n in range(MAX_EVENTS_PER_SERVICE + 50):
        note(history, "orders", n)
    assert keys(history, "orders") == list(reversed(range(50, MAX_EVENTS_PER_SERVICE + 50)))
    assert len(history) == MAX_EVENTS_PER_SERVICE


def test_it_is_bounded_in_all_and_the_oldest_of_all_services_go_first():
    history = EventHistory(5)
    for n in range(4):
        note(history, "first", n)
    for n in range(4):
        note(history, "second", n)
    assert len(history) == 5
    assert keys(history, "first") == [3]
    assert keys(history, "second") == [3, 2, 1, 0]
    note(history, "third", 0)
    assert keys(history, "first") == []
    assert sum(1 for _ in history._by_service) == 2, "nothing is kept of a service without events"


def test_a_busy_service_does_not_push_others_out():
    history = EventHistory(MAX_EVENTS_PER_SERVICE + 10)
    for n in range(10):
        note(history, "quiet", n)
    for n in range(50 * MAX_EVENTS_PER_SERVICE):
        note(history, "busy", n)
    assert keys(history, "quiet") == list(reversed(range(10)))
    assert len(keys(history, "busy")) == MAX_EVENTS_PER_SERVICE


def test_it_keeps_count_however_services_come_and_go():
    history = EventHistory(50)
    for n in range(2000):
        note(history, f"service-{(n * 7) % 13}", n)
        held = sum(len(events) for events in history._by_service.values())
        assert len(history) == held <= 50


def test_without_room_nothing_is_kept():
    history = EventHistory(0)
    note(history, "orders", 1)
    assert (keys(history, "orders"), len(history)) == ([], 0)
