"""Tests that the configuration count and size limits apply to batches, concurrent writes and metadata."""

import asyncio
import random

import msgspec
import pytest
from tests.support.configs.config_center import ALICE, KEY, open_config_center
from tests.support.registry.peak_memory import make_content
from tests.support.storage.record_sink import read_all_values

from rollbook.errors import Problem
from rollbook_common.api.rollout_updates import RolloutUpdate
from rollbook_registry.configs.core import rollback_reserve
from rollbook_registry.configs.core.records import BETA, ConfigText, GrayRule, pack_content
from rollbook_registry.configs.core.size_accounting import RECORD_BYTES
from rollbook_registry.configs.core.write_request import ConfigDetails, ConfigWrite

pytestmark = pytest.mark.slow

KEYS = [KEY._replace(data_id=f"{number}.txt") for number in range(30)]
CONTENT = b"x" * 1000
ROOM_FOR_TEN = [
    ({"max_configs": 10}, "--max-configs"),
    ({"max_config_bytes": 10 * (RECORD_BYTES + len(CONTENT))}, "--max-config-bytes"),
]


@pytest.mark.parametrize(("limit", "flag"), ROOM_FOR_TEN)
async def test_a_batch_that_exceeds_a_limit_writes_nothing(tmp_path, limit, flag):
    async with open_config_center(tmp_path, **limit) as center:
        writes = [ConfigWrite(key, CONTENT) for key in KEYS]
        with pytest.raises(Problem, match=flag) as caught:
            await center.writer.write_all(writes[:11], author=ALICE)
        assert (caught.value.code, center.catalog.stored_bytes) == ("limit_reached", 0)
        await center.writer.write_all(writes[:10], author=ALICE)
        assert len(center.catalog) == 10


@pytest.mark.parametrize(("limit", "flag"), ROOM_FOR_TEN)
async def test_concurrent_writers_fill_a_limit_exactly(tmp_path, limit, flag):
    async with open_config_center(tmp_path, **limit) as center:
        writes = (center.writer.publish(key, CONTENT, author=ALICE) for key in KEYS)
        results = await asyncio.gather(*writes, return_exceptions=True)
        assert sum(isinstance(result, Problem) and flag in result.detail for result in results) == 20
        assert len(center.catalog) == 10


async def test_canceled_write_releases_its_reserved_capacity(tmp_path):
    async with open_config_center(tmp_path, max_configs=1) as center:
        first, second = (
            asyncio.create_task(center.writer.publish(key, CONTENT, author=ALICE)) for key in KEYS[:2]
        )
        await asyncio.sleep(0)
        first.cancel()
        assert (await second).content == CONTENT


async def test_rule_changes_stop_at_the_limit_but_deletions_succeed(tmp_path):
    async def change_rule_repeatedly():
        for number in range(100):
            await center.writer.change_rule(KEY, BETA, GrayRule(ips=(f"10.0.1.{number}",)), author=ALICE)

    async with open_config_center(tmp_path, max_config_bytes=10_000) as center:
        await center.writer.publish(KEY, b"1", author=ALICE, gray=BETA, rule=GrayRule(ips=("10.0.0.1",)))
        with pytest.raises(Problem, match="--max-config-bytes"):
            await change_rule_repeatedly()
        assert 10_000 - 2 * RECORD_BYTES < center.catalog.stored_bytes <= 10_000
        assert await center.writer.delete(KEY, author=ALICE)
        await center.writer.publish(KEYS[0], b"x" * 8000, author=ALICE)
        assert center.catalog.stored_bytes <= 10_000


@pytest.mark.parametrize(
    "details",
    [
        ConfigDetails(),
        ConfigDetails(schema="\x01" * 30_000),
        ConfigDetails(description="\U0001f600" * 1024),
        ConfigDetails(encrypted_data_key='"' * 4096),
    ],
    ids=["none", "schema", "description", "data key"],
)
async def test_the_counted_size_bounds_the_stored_size(tmp_path, details):
    key = KEY._replace(data_id="n" * 250, group="g" * 120)
    async with open_config_center(tmp_path) as center:
        for number in range(5):
            content = make_content("escapes", 5000, number).encode()
            await center.writer.publish(key, content, author=ALICE, details=details)
        stored = await read_all_values(center._record_service._store)
        assert (
            sum(len(name) + len(value) for name, value in stored.items()) < 1.35 * center.catalog.stored_bytes
        )


@pytest.mark.parametrize("alphabet", [b"abc\n", b'"\\', bytes(range(1, 32)), bytes(range(1, 128))])
@pytest.mark.parametrize("size", [1, 100, 25_000, 100_000])
def test_escaping_never_inflates_content_by_more_than_base64_does(alphabet, size):
    content = bytes(random.Random(1).choices(alphabet, k=size))
    stored = msgspec.json.encode(pack_content(content))
    assert len(stored) <= size * 4 / 3 + 64
    assert msgspec.json.decode(stored, type=ConfigText).content == content


OPERATOR = ALICE._replace(source="configmap shop/orders")
CANARY = GrayRule(ips=("127.0.0.1",))
WIDER = GrayRule(ips=("127.0.0.1", "127.0.0.2"))
FULL_BYTES = 20_000


@pytest.fixture
async def full(tmp_path):
    """A registry at its size limit, in which a bad version has replaced `CONTENT`."""
    async with open_config_center(tmp_path, max_config_bytes=FULL_BYTES) as center:
        for content in (CONTENT, b"bad"):
            await center.writer.publish(KEY, content, author=OPERATOR)
        await center.writer.publish(KEYS[1], b"gray", author=ALICE, gray=BETA, rule=CANARY)
        free = FULL_BYTES - center.catalog.stored_bytes - RECORD_BYTES
        await center.writer.publish(KEYS[0], b"x" * free, author=ALICE)
        yield center


@pytest.mark.parametrize("way", ["rollback", "publish", "batch", "gray release", "ConfigMap rollout"])
async def test_every_way_back_works_at_the_size_limit(full, way):
    writer = full.writer
    if way == "rollback":
        await writer.roll_back(KEY, 1, author=OPERATOR)
    elif way == "publish":
        await writer.publish(KEY, CONTENT, author=OPERATOR)
    elif way == "batch":
        await writer.write_all([ConfigWrite(KEYS[2], b"purged"), ConfigWrite(KEY, CONTENT)], author=OPERATOR)
    elif way == "gray release":
        await writer.publish(KEY, CONTENT, author=OPERATOR, gray=BETA, rule=CANARY)
        await writer.change_rule(KEY, BETA, WIDER, author=OPERATOR)
        await writer.promote(KEY, BETA, author=OPERATOR)
    else:
        steps = [("running", GrayRule()), ("running", CANARY), ("running", WIDER), ("promoted", GrayRule())]
        for state, rule in steps:
            update = RolloutUpdate(state=state, configs=[], percent=len(rule.ips), targets=list(rule.ips))
            await writer.update_rollout({KEY: CONTENT}, update, rule, author=OPERATOR)
    assert full.catalog.find_config(KEY).content == CONTENT
    with pytest.raises(Problem, match="--max-config-bytes"):
        await writer.publish(KEY, CONTENT + b"new", author=OPERATOR)
    assert await writer.delete(KEYS[1], author=ALICE, gray=BETA)


async def test_the_reserve_for_rollbacks_is_bounded(full, monkeypatch):
    monkeypatch.setattr(rollback_reserve, "MIN_RESERVE_BYTES", 5000)
    rollbacks = (full.writer.roll_back(KEY, version, author=OPERATOR) for version in (1, 2) * 10)
    await asyncio.gather(*rollbacks, return_exceptions=True)
    assert FULL_BYTES < full.catalog.stored_bytes <= FULL_BYTES + 5000
