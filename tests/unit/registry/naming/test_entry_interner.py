"""Tests that instances share equal metadata, and that metadata that is no longer in use is freed."""

import json

import aiohttp
import pytest
from tests.support.platforms.markers import requires_proc
from tests.support.programs.retained_memory import measure_retained_mib
from tests.support.registry.catalog import an_entry
from tests.support.registry.peak_memory import MeasuredRegistry

from rollbook_registry.naming.model.leases import EntryInterner


def intern_metadata(interner, metadata):
    return interner.intern_entry(an_entry(metadata=metadata)).metadata


def test_equal_metadata_is_shared():
    interner = EntryInterner()
    assert intern_metadata(interner, {"zone": "a"}) is intern_metadata(interner, {"zone": "a"})


@pytest.mark.parametrize(("length", "limit_mib"), [(10_000, 2.5), (30_000, 0.1)])
def test_unused_metadata_is_limited_in_size(length, limit_mib):
    interner = EntryInterner()
    assert measure_retained_mib(lambda n: intern_metadata(interner, {"k": f"{n:{length}}"}), 600) < limit_mib


@pytest.mark.thorough
@requires_proc
async def test_a_registry_does_not_grow_when_large_metadata_keeps_changing(tmp_path):
    async with (
        MeasuredRegistry(tmp_path, "--max-metadata-bytes", str(4 * 2**20)) as registry,
        aiohttp.ClientSession(raise_for_status=True) as http,
    ):
        url = f"{registry.url}/nacos/v1/ns/instance?serviceName=orders&ip=127.0.0.1&port=80"
        before = registry.peak_mib()
        for n in range(1000):
            metadata = json.dumps({f"k{n}-{pair}": f"v{n}-{pair}" for pair in range(1000)})
            async with http.post(url, data={"metadata": metadata}) as response:
                await response.read()
        assert registry.peak_mib() - before < 20
