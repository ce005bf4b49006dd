"""Memory is returned after many instances have left, and nothing is lost by it."""

from __future__ import annotations

import functools

from tests.support.registry.catalog import a_ref, key_of

from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.event_history import EventHistory
from rollbook_registry.naming.events import EntryEvent, EventReason
from rollbook_registry.runtime.memory_compaction import MIN_DEPARTED, MemoryCompaction


def test_it_is_due_some_time_after_many_instances_have_left():
    count = 0
    compaction = MemoryCompaction([], lambda: count, delay=60.0)
    assert not compaction.is_due(0.0)
    count = 3 * MIN_DEPARTED
    assert not compaction.is_due(1000.0)
    count -= MIN_DEPARTED
    assert not compaction.is_due(1001.0)
    assert not compaction.is_due(1060.0)
    assert compaction.is_due(1061.0)
    compaction.compact_memory()
    assert not compaction.is_due(2000.0)


def test_it_waits_for_the_last_of_several_waves():
    count = 2 * MIN_DEPARTED
    compaction = MemoryCompaction([], lambda: count, delay=60.0)
    compaction.is_due(0.0)
    for now in (1.0, 50.0, 100.0):
        count = 0
        assert not compaction.is_due(now)
        assert not compaction.is_due(now + 40.0)
        count = MIN_DEPARTED
        assert not compaction.is_due(now + 45.0)
    count = 0
    assert not compaction.is_due(200.0)
    count = 100  # a few may come
    assert compaction.is_due(260.0)


def test_events_stay_as_they_were_and_caches_are_emptied():
    @functools.cache
    def cached():
        return object()

    first = cached()
    history = EventHistory(5)
    for n in range(7):
        event = EntryEvent(key_of("orders"), a_ref(n + 1), LeaseId("a"), EventReason.REGISTERED)
        history.add_event(event, at=float(n), version=n)
    events, recent = list(history.service_events(key_of("orders"))), list(history.recent)
    MemoryCompaction(history.containers(), lambda: 0, delay=0.0).compact_memory()
    assert list(history.service_events(key_of("orders"))) == events
    assert list(history.recent) == recent
    assert history.recent.maxlen == 5
    assert len(history) == 5
    assert cached() is not first
