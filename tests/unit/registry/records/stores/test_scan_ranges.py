"""The ranges in which etcd is scanned for changes cover every key, and hold a bounded amount of data."""

from __future__ import annotations

import bisect
import itertools
from collections import Counter

import pytest

from rollbook_registry.records.stores.etcd.scan_ranges import ScanRanges
from rollbook_registry.records.stores.interface import KeyChange

MIB = 1024 * 1024


@pytest.mark.parametrize("size", [4096, 25_000, MIB])
def test_half_a_gibibyte_is_split_into_small_adjacent_ranges(size):
    scan, value = ScanRanges(b"/p/"), bytes(size)
    keys = [f"config-text/public/app-{number}.yaml" for number in range(512 * MIB // size)]
    scan.track_changes(KeyChange(key, value) for key in keys)

    ranges = scan.list_ranges()
    assert (ranges[0][0], ranges[-1][1]) == (b"/p/", b"/p0")
    assert all(one[0] < one[1] == following[0] for one, following in itertools.pairwise(ranges))
    starts = [start for start, _ in ranges]
    counts = Counter(bisect.bisect(starts, b"/p/" + key.encode()) for key in keys)
    assert max(counts.values()) * size < 64 * MIB
    assert len(ranges) < 128

    scan.track_changes(KeyChange(key, None) for key in keys)
    assert scan.list_ranges() == [(b"/p/", b"/p0")]
