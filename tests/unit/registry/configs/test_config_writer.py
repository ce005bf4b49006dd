"""Tests for publishing, deletion, history and gray releases, using a real store."""

import asyncio
import contextlib
import itertools
import random

import msgspec
import pytest
from rich.pretty import pretty_repr
from tests.support.configs.config_center import ALICE, KEY, RecordingListener, open_config_center

from rollbook.errors import Problem
from rollbook.model.configs import compute_md5
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_registry.api.http.configs.parameters_and_etags import make_config_reply
from rollbook_registry.configs.core import history_retention
from rollbook_registry.configs.core.gray_release_matching import ConfigClient
from rollbook_registry.configs.core.history_retention import MIN_HISTORY_AGE
from rollbook_registry.configs.core.records import (
    BETA,
    ConfigChange,
    ConfigTextChange,
    GrayRule,
    HistoryKey,
    VersionKey,
    pack_content,
)
from rollbook_registry.configs.core.write_preconditions import require_md5
from rollbook_registry.configs.core.write_request import Author, ConfigDetails, ConfigWrite
from rollbook_registry.configs.core.write_validation import MAX_WRITES
from rollbook_registry.storage.core.interface import KeyChange

pytestmark = pytest.mark.slow


@pytest.fixture
async def center(tmp_path):
    async with open_config_center(tmp_path) as center:
        yield center


async def test_content_is_readable_as_soon_as_publish_returns(center):
    for text in ("a: 1\r\n", "\ufeffa: 2\n", "emoji: \U0001f600", "\x01\u2028 e\u0301"):
        config = await center.writer.publish(KEY, text.encode(), author=ALICE)
        assert center.catalog.find_config(KEY) == config
        assert config.content == text.encode()
        assert config.record.md5 == compute_md5(text.encode())
    assert (config.record.version, config.record.type, config.record.changed_by) == (4, "yaml", "user:alice")


async def test_omitted_metadata_is_preserved(center):
    details = ConfigDetails(type="json", description="of orders", schema="{}", tags=("a", "b"))
    first = await center.writer.publish(KEY, b"1", author=ALICE, details=details)
    second = await center.writer.publish(KEY, b"2", author=Author("user:bob"))
    for name in ("type", "description", "schema", "tags", "created_by", "created_at"):
        assert getattr(second.record, name) == getattr(first.record, name)


async def test_identical_content_does_not_create_a_version(center):
    first = await center.writer.publish(KEY, b"1", author=ALICE)
    assert await center.writer.publish(KEY, b"1", author=Author("user:bob")) == first
    assert center.catalog.history(VersionKey(KEY)) == []


@pytest.mark.parametrize(
    ("content", "code", "said"),
    [
        (b" \r\n\t", "bad_value", "blank"),
        ("ä".encode("latin-1"), "bad_value", "not valid UTF-8"),
        ("a: 1".encode("utf-16"), "bad_value", "UTF-16"),
        (b"x" * (MAX_CONFIG_BYTES + 1), "too_large", str(MAX_CONFIG_BYTES)),
    ],
)
async def test_invalid_content_is_rejected_with_the_reason(center, content, code, said):
    with pytest.raises(Problem) as refused:
        await center.writer.publish(KEY, content, author=ALICE)
    assert refused.value.code == code
    assert said in refused.value.detail
    assert center.catalog.find_config(KEY) is None


async def test_publish_with_a_stale_md5_is_rejected(center):
    first = await center.writer.publish(KEY, b"1", author=ALICE, condition=require_md5(""))
    await center.writer.publish(KEY, b"2", author=ALICE, condition=require_md5(first.record.md5))
    with pytest.raises(Problem) as refused:
        await center.writer.publish(KEY, b"3", author=ALICE, condition=require_md5(first.record.md5))
    assert refused.value.code == "precondition_failed"
    assert center.catalog.find_config(KEY).content == b"2"


async def test_concurrent_conditional_writes_lose_no_updates(center):
    async def add(number):
        while True:
            config = center.catalog.find_config(KEY)
            numbers = config.content if config else b""
            with contextlib.suppress(Problem):
                return await center.writer.publish(
                    KEY,
                    numbers + b"%d\n" % number,
                    author=ALICE,
                    condition=require_md5(compute_md5(numbers) if config else ""),
                )

    await asyncio.gather(*map(add, range(20)))
    assert sorted(map(int, center.catalog.find_config(KEY).content.split())) == list(range(20))


def make_largest_content(rng):
    """Return random printable characters, which compress poorly."""
    printable = bytes(33 + byte % 94 for byte in range(256))
    return rng.randbytes(MAX_CONFIG_BYTES).translate(printable)


async def test_maximum_size_content_can_be_replaced_and_restored(center):
    rng = random.Random(1)
    texts = [make_largest_content(rng) for _ in range(3)]
    for text in texts:
        await center.writer.publish(KEY, text, author=ALICE)
    assert await center.writer.delete(KEY, author=ALICE)
    assert [center.catalog.restore_version(HistoryKey(KEY, "formal", n)).content for n in (1, 2, 3)] == texts


async def test_managed_configuration_rejects_other_writers(center):
    source = Author("operator", source="configmap shop/orders")
    await center.writer.publish(KEY, b"1", author=source)
    for write in (center.writer.publish(KEY, b"2", author=ALICE), center.writer.delete(KEY, author=ALICE)):
        with pytest.raises(Problem, match="configmap shop/orders"):
            await write
    await center.writer.publish(KEY, b"2", author=source)
    assert center.catalog.find_config(KEY).record.source == "configmap shop/orders"


async def test_gray_releases_apply_only_to_matching_clients(center):
    untagged, tagged = ConfigClient(ip="10.0.0.9"), ConfigClient(ip="10.0.0.9", tag="blue")
    beta = GrayRule(ips=("10.0.0.9",))
    await center.writer.publish(KEY, b"formal", author=ALICE, details=ConfigDetails(type="json"))
    await center.writer.publish(KEY, b"blue", author=ALICE, gray="tag_blue", rule=GrayRule(tag="blue"))
    assert center.catalog.find_config(KEY, tagged).content == b"blue"
    assert center.catalog.find_config(KEY, tagged).record.type == "json"
    await center.writer.publish(KEY, b"beta", author=ALICE, gray=BETA, rule=beta)
    assert center.catalog.find_config(KEY, tagged).content == b"beta"
    assert center.catalog.find_config(KEY).content == b"formal"
    await center.writer.promote(KEY, BETA, author=ALICE)
    assert {center.catalog.find_config(KEY, one).content for one in (untagged, ConfigClient())} == {b"beta"}
    assert await center.writer.delete(KEY, author=ALICE)
    assert center.catalog.find_config(KEY, tagged) is None
    assert len(center.catalog) == 0


async def test_history_survives_deletion_and_restarts(tmp_path):
    """Apply random changes, and check after each change that every earlier version can be restored."""
    rng = random.Random(7)
    texts = {}
    lines = [f"key{n}: {rng.random()}" for n in range(50)]
    for _ in range(4):
        async with open_config_center(tmp_path) as center:
            for _ in range(15):
                choice = rng.random()
                if choice < 0.15:
                    await center.writer.delete(KEY, author=ALICE)
                elif choice < 0.3 and texts:
                    await center.writer.roll_back(KEY, rng.choice(list(texts)), author=ALICE)
                else:
                    lines[rng.randrange(len(lines))] = f"key: {rng.random()}"
                    await center.writer.publish(KEY, "\n".join(lines).encode(), author=ALICE)
                config = center.catalog.find_config(KEY)
                if config is not None:
                    texts[config.record.version] = config.content
                kept = {
                    version: center.catalog.restore_version(HistoryKey(KEY, "formal", version))
                    for version in texts
                }
                assert {version: config.content for version, config in kept.items()} == texts


async def test_history_is_bounded(tmp_path):
    now = 1e9
    async with open_config_center(tmp_path, wall=lambda: now) as center:
        for n in range(40):
            await center.writer.publish(KEY, b"%d" % n, author=ALICE)
        assert len(center.catalog.history(VersionKey(KEY))) == 39
        now += MIN_HISTORY_AGE + 1
        await center.writer.publish(KEY, b"last", author=ALICE)
        await center.writer.publish(KEY, b"really", author=ALICE)
        assert len(center.catalog.history(VersionKey(KEY))) == 31
        await center.writer.delete(KEY, author=ALICE)
        now += MIN_HISTORY_AGE + 1
        await center.writer.clean_up()
        assert center.catalog.history(VersionKey(KEY)) == []
        assert center.catalog.stored_bytes == 0


async def test_limit_error_mentions_the_flag(tmp_path):
    async with open_config_center(tmp_path, max_configs=1) as center:
        await center.writer.publish(KEY, b"1", author=ALICE)
        with pytest.raises(Problem, match="--max-configs"):
            await center.writer.publish(KEY._replace(data_id="other"), b"1", author=ALICE)


async def test_a_full_store_drops_the_histories_of_deleted_configurations_first(tmp_path):
    """Histories are evicted in order of deletion, and only if that frees enough space for the write."""
    keys = [KEY._replace(data_id=f"{n}.yaml") for n in range(4)]
    ticks = itertools.count(1e9)
    async with open_config_center(tmp_path, wall=lambda: next(ticks), max_config_bytes=20_000) as center:
        writer, history = center.writer, lambda n: center.catalog.history(VersionKey(keys[n]))
        for key in keys[:3]:
            await writer.publish(key, random.randbytes(2000).hex().encode(), author=ALICE)
        for key in (keys[1], keys[0]):
            await writer.delete(key, author=ALICE)
        with pytest.raises(Problem, match="--max-config-bytes"):
            await writer.publish(keys[3], b"x" * 18_000, author=ALICE)
        assert history(0)
        assert history(1)
        await writer.publish(keys[3], b"x" * 8000, author=ALICE)
        assert history(0)
        assert not history(1)
        assert center.catalog.find_config(keys[2])


@pytest.mark.parametrize("text", [None, b'{"text":5}'])
async def test_unreadable_content_fails_reads_but_can_be_replaced(center, text):
    """A newer registry may have stored the content in a format that this version cannot read."""
    first = await center.writer.publish(KEY, b"1", author=ALICE)
    store = center._record_service._store

    async def lose_text(version):
        record = msgspec.structs.replace(first.record, version=version, md5="f" * 32)
        await store.write_batch(
            [
                KeyChange(f"config/{KEY}/formal", msgspec.json.encode(record)),
                KeyChange(f"config-text/{KEY}/formal", text),
            ]
        )
        with pytest.raises(Problem) as refused:
            center.catalog.find_config(KEY)
        assert refused.value.code == "store_unavailable"

    await lose_text(2)
    assert (await center.writer.publish(KEY, b"3", author=ALICE)).record.version == 3
    assert center.catalog.find_config(KEY).content == b"3"
    await lose_text(4)
    assert await center.writer.delete(KEY, author=ALICE)
    assert center.catalog.find_config(KEY) is None


async def test_repr_never_reveals_content(center):
    await center.writer.publish(KEY, b"password: hunter2", author=ALICE)
    config = await center.writer.publish(KEY, b"password: hunter3", author=ALICE)
    (old,) = center.catalog.history(VersionKey(KEY))
    for each in (
        config,
        old,
        pack_content(config.content),
        ConfigTextChange(config.key, pack_content(b"hunter")),
        ConfigWrite(KEY, config.content),
        make_config_reply(config, ""),
    ):
        assert "hunter" not in repr(each) + pretty_repr(each)


async def test_record_without_content_is_unavailable_until_republished(center):
    """A partial import can leave a record without its content."""
    first = await center.writer.publish(KEY, b"1", author=ALICE)
    other = KEY._replace(data_id="other")
    await center._record_service.write_records(ConfigChange(VersionKey(other), first.record))
    with pytest.raises(Problem) as refused:
        await center.read_config(other)
    assert refused.value.code == "store_unavailable"
    # Publishing the same content again repairs the configuration.
    assert (await center.writer.publish(other, b"1", author=ALICE)).record.version == 2
    assert (await center.read_config(other)).content == b"1"


async def test_record_from_a_newer_registry_is_not_treated_as_missing(center):
    store = center._record_service._store
    value = b'{"format":2,"version":1,"md5":"later"}'
    await store.write_batch([KeyChange("config/public/DEFAULT_GROUP/app.yaml/formal", value)])
    for call in (
        center.read_config(KEY),
        center.writer.publish(KEY, b"1", author=ALICE),
        center.writer.delete(KEY, author=ALICE),
    ):
        with pytest.raises(Problem, match="was written by a newer version"):
            await call
    assert await store.read_value("config/public/DEFAULT_GROUP/app.yaml/formal") == value
    await store.write_batch([KeyChange("config/public/DEFAULT_GROUP/app.yaml/formal", None)])
    assert await center.read_config(KEY) is None


async def test_maximum_size_content_can_be_updated_with_a_maximum_size_schema(center):
    schema, rng = "\u4e2d" * 32_768, random.Random(2)
    for n in range(3):
        text = make_largest_content(rng)
        await center.writer.publish(KEY, text, author=ALICE, details=ConfigDetails(schema=f"{schema[1:]}{n}"))
        await center.writer.publish(KEY, b"x" + b"\x01" * 60_000, author=ALICE)
    assert center.catalog.restore_version(HistoryKey(KEY, "formal", 5)).content == text


async def test_listeners_receive_the_latest_change_even_if_one_listener_fails(center):
    class Failing(RecordingListener):
        def notify_config(self, key, config):
            raise RuntimeError("a bug")

    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    listeners = [Failing(), *(RecordingListener() for _ in range(600))]
    for listener in listeners:
        center.subscriptions.subscribe(listener, KEY, "")
    last = await center.writer.publish(KEY, b"0", author=ALICE)
    for n in range(1, 30):
        last = await center.writer.publish(KEY, b"%d" % n, author=ALICE)
    for _ in range(20):
        await asyncio.sleep(0)
    assert all(listener.notified[-1] == last for listener in listeners[1:])


async def test_history_is_trimmed_after_batch_writes(center, monkeypatch):
    monkeypatch.setattr(history_retention, "MAX_HISTORY_BYTES", 5000)
    keys = [KEY._replace(data_id=f"{n}") for n in range(MAX_WRITES)]
    for text in range(9):
        await center.writer.write_all([ConfigWrite(key, b"%d" % text) for key in keys], author=ALICE)
    assert {center.catalog.find_config(key).content for key in keys} == {b"8"}
    await center.writer.clean_up()
    assert {len(center.catalog.history(VersionKey(key))) for key in keys} == {4}
