"""Memory is returned to the operating system after a mass removal."""

import sys

import pytest

from rollbook.model.name_caches import clear_name_caches
from rollbook_common.program import pacing
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.runtime import heap_trimming
from rollbook_registry.runtime.heap_trimming import MIN_REMOVED, TRIM_DURATION, HeapTrimmer


@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        ({0: MIN_REMOVED - 1, 1: 0}, []),
        ({0: 10 * MIN_REMOVED, 1: 9 * MIN_REMOVED, 2: 8 * MIN_REMOVED}, []),
        ({0: 2 * MIN_REMOVED, 1: 500, 1.5: 400, 2: 300, 3: 300, 60: 200}, [1, 2, 60]),
        ({0: 2 * MIN_REMOVED, 1: 500, 1 + TRIM_DURATION: 400}, [1]),
    ],
    ids=["few removals", "a small share", "while the count falls", "not indefinitely"],
)
def test_the_heap_is_trimmed_after_a_mass_removal(monkeypatch, counts, expected):
    monkeypatch.setattr(pacing, "SLICE_SECONDS", 60.0)
    trimmer, trimmed_at = HeapTrimmer(), []
    for now, count in counts.items():
        monkeypatch.setattr(heap_trimming, "trim_heap", lambda now=now: trimmed_at.append(now))
        trimmer.trim_if_due(count, now)
    assert trimmed_at == expected


async def test_no_object_refers_to_a_removed_service(start):
    """A single surviving key would pin a whole page of memory for each removed service."""
    registry = await start(nacos_grpc=True, grpc_port=0, remove_after=600.0)
    core = registry.core
    instance = "/nacos/v1/ns/instance?serviceName=short-lived&ip=127.0.0.1&port=80"
    await registry.exchange("POST", instance)
    (key,) = (service.key for service in core.catalog.services)
    await registry.exchange("DELETE", instance)
    core.apply(lambda catalog, now: finish_steps(catalog.clean_up_in_steps(now + 100)))

    assert key in core.history  # Reading the history packs its latest events.
    core.history._recent.clear()  # These are only a few hundred events.
    list(clear_name_caches())
    unshared = object()
    other_references = sys.getrefcount(key) - sys.getrefcount(unshared)
    assert other_references == 0
    assert len(list(core.history.service_events(key))) == 2
