"""A registry process with a real etcd holds only one copy of its configurations, in memory and on disk."""

import asyncio
import base64
import shutil

import pytest
from tests.support.registry.peak_memory import MAX_MEMORY_RATIO, MeasuredRegistry, Shape, measure_files
from tests.support.timeouts import LONG_TIMEOUT

from rollbook_registry.storage.generated_records import IDENTITY_KEY

pytestmark = pytest.mark.parametrize(
    "shape",
    [Shape("text", 25_000, 6000), Shape.largest_files("random", 200)],
    ids=lambda shape: f"{shape.kind}-{shape.size}",
)

BUFFERS_MIB = 48
"""Memory for pages and queues, which does not grow with the content. The chart allows for the same amount.

At the default limit of 512 MiB it is covered by the ratio, but these tests use less content to save time.
"""

ETCD_FLAGS = ("--snapshot-count=100", "--snapshot-catchup-entries=100")


def make_registry(directory, etcd, *flags):
    return MeasuredRegistry(directory, f"--etcd-endpoints={etcd.urls[0]}", *flags)


async def test_memory_is_bounded_while_filling_catching_up_and_restarting(start_etcd, tmp_path, shape):
    etcd = await start_etcd(flags=ETCD_FLAGS)
    async with make_registry(tmp_path / "a", etcd) as writer, make_registry(tmp_path / "b", etcd) as lagging:
        limit = writer.peak_mib() + MAX_MEMORY_RATIO * shape.mib + BUFFERS_MIB
        lagging.stop()
        await writer.fill(shape)
        assert writer.peak_mib() < limit
        lagging.resume_process()
        await lagging.wait_for_content(shape)
        assert lagging.peak_mib() < limit
    for name in ("a", "without-copy"):
        async with make_registry(tmp_path / name, etcd) as registry:
            await registry.wait_for_log_event("store_loaded")
            assert await registry.has_content(shape)
            assert registry.peak_mib() < limit
    await etcd.members[0].kill()
    async with make_registry(tmp_path / "without-copy", etcd, "--etcd-start-wait=1") as registry:
        assert await registry.has_content(shape)
        assert registry.peak_mib() < limit


async def test_memory_and_disk_are_bounded_while_reloading_different_content(start_etcd, tmp_path, shape):
    etcd = await start_etcd(flags=ETCD_FLAGS)
    async with make_registry(tmp_path / "a", etcd) as registry:
        limit = registry.peak_mib() + MAX_MEMORY_RATIO * shape.mib + BUFFERS_MIB
        await registry.fill(shape)
        registry.stop()
        key = base64.b64encode(f"/rollbook/{IDENTITY_KEY}".encode()).decode()
        (identity,) = (await etcd.ask("/v3/kv/range", {"key": key}))["kvs"]
        await etcd.members[0].kill()
        shutil.rmtree(etcd.members[0].directory / "data")
        await etcd.start()
        # The replica would not serve the content of another installation.
        await etcd.ask("/v3/kv/put", {"key": key, "value": identity["value"]})
        async with make_registry(tmp_path / "b", etcd) as other:
            await other.fill(shape, edition="second")
        # The new etcd has the same cluster ID, so use compaction to make the replica notice the change.
        for _ in range(shape.count // 4):
            put = await etcd.ask("/v3/kv/put", {"key": "eA==", "value": "eA=="})
        await etcd.ask("/v3/kv/compaction", {"revision": put["header"]["revision"]})
        registry.log.clear()
        registry.resume_process()
        async with asyncio.timeout(LONG_TIMEOUT):
            while not registry.find_log_events("store_copy_rebuilt"):
                assert measure_files(tmp_path / "a/book", "etcd-copy.db") < 1.4 * shape.mib + 32
                await asyncio.sleep(0.1)
        assert await registry.has_content(shape, edition="second")
        assert registry.peak_mib() < limit
