"""A registry process with SQLite holds only one copy of its configurations, including at startup."""

import pytest
from tests.support.platforms.markers import requires_proc
from tests.support.registry.peak_memory import MAX_MEMORY_RATIO, MeasuredRegistry, Shape, measure_files

pytestmark = requires_proc


@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.parametrize(
    "shape",
    [
        Shape("text", 25_000, 2400),
        Shape("chinese", 25_000, 8000),
        Shape("emoji", 25_000, 6000),
        Shape("escapes", 25_000, 4000),
        Shape("random", 100_000, 1500),
        Shape.largest_files("text", 150),
        Shape.largest_files("random", 150),
    ],
    ids=lambda shape: f"{shape.kind}-{shape.size}",
)
async def test_peak_memory_is_proportional_to_the_content(tmp_path, shape):
    async with MeasuredRegistry(tmp_path) as registry:
        limit = registry.peak_mib() + MAX_MEMORY_RATIO * shape.mib
        await registry.fill(shape)
        assert registry.peak_mib() < limit
    async with MeasuredRegistry(tmp_path) as registry:
        assert await registry.has_content(shape)
        assert registry.peak_mib() < limit
    assert measure_files(tmp_path / "book", "rulings.db") < 1.4 * shape.mib


async def test_deleting_the_last_configuration_of_a_namespace_drops_its_count(registry):
    counts = registry.server.configs.catalog.counts
    await registry.exchange("PUT", "/configs/app?namespace=preview-1", data=b"a: 1")
    assert dict(counts) == {"preview-1": 1}
    await registry.exchange("DELETE", "/configs/app?namespace=preview-1")
    assert dict(counts) == {}
