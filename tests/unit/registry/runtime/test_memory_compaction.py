"""Tests that memory is compacted after many instances are removed, without losing any data."""

from __future__ import annotations

import functools
import gc
import sys

import pytest
from tests.support.registry.catalog import a_ref, key_of

from rollbook.model.identifiers import LeaseId
from rollbook_registry.app.cli import _make_compaction
from rollbook_registry.naming.event_history import EventHistory
from rollbook_registry.naming.events import EntryEvent, EventReason
from rollbook_registry.runtime.memory_compaction import MIN_DEPARTED, MemoryCompaction

pytestmark = pytest.mark.slow


def test_compaction_is_due_after_a_delay_once_many_instances_are_removed():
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


def test_compaction_waits_for_the_last_wave_of_removals():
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
    count = 100  # a few new instances do not postpone compaction
    assert compaction.is_due(260.0)


def test_compaction_preserves_events_and_clears_caches():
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


async def test_compaction_releases_everything_that_refers_to_a_removed_service(start):
    """A single surviving key would pin a whole page of memory for each removed service."""
    registry = await start(nacos_grpc=True, grpc_port=0, remove_after=600.0)
    core = registry.core
    instance = "/nacos/v1/ns/instance?serviceName=short-lived&ip=127.0.0.1&port=80"
    await registry.exchange("POST", instance)
    (key,) = (service.key for service in core.catalog.services)
    await registry.exchange("DELETE", instance)
    core.apply(lambda catalog, now: catalog.clean_up(now + 100))

    gc.unfreeze()  # The compaction cannot find the caches among frozen objects.
    _make_compaction(core, core.settings).compact_memory()
    unshared = object()
    other_references = sys.getrefcount(key) - sys.getrefcount(unshared)
    assert other_references == 0
    assert {sys.getsizeof(index) for index in core.instance_indexes()} == {sys.getsizeof({})}
