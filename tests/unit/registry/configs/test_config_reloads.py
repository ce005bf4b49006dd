"""Tests for read consistency, memory use, and responsiveness while a replica reloads or catches up."""

import asyncio
import time

import pytest
from tests.support.configs.config_center import ALICE, KEY, RecordingListener, open_replica
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import TIMEOUT, until

from rollbook.errors import Problem
from rollbook.model.configs import compute_md5
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_common.program import pacing
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.configs.core.search import ConfigFilter
from rollbook_registry.configs.core.write_request import ConfigWrite
from rollbook_registry.storage.etcd import loader

pytestmark = pytest.mark.slow

RANGE = "/v3/kv/range"
KEYS = [KEY._replace(data_id=f"{number:02}.txt") for number in range(30)]


@pytest.fixture
async def etcd():
    async with serve_scripted_etcd() as served:
        yield served


async def record_state(url, directory, contents):
    """Publish ``contents`` through a temporary replica."""
    async with open_replica(directory, url) as center:
        await center.writer.write_all([ConfigWrite(*item) for item in contents.items()], author=ALICE)


async def make_other_history(directory, contents):
    async with serve_scripted_etcd() as (other, url):
        await record_state(url, directory, contents)
        return other.history


def restore(emulated, history):
    emulated.cluster, emulated.history, emulated.revision = "78", history, history[-1].revision
    emulated.cut_watches()


def read_contents(catalog):
    """Return the content of each configuration that can be read, or ``None`` if it is reported missing."""
    found = {}
    for key in (KEY, *KEYS):
        try:
            config = catalog.find_config(key)
        except Problem:
            continue
        found[key] = config and config.content
    return found


@pytest.mark.parametrize("buffered_bytes", [0, 10**6], ids=["streamed", "buffered"])
async def test_a_reload_never_mixes_revisions_or_holds_both(etcd, tmp_path, monkeypatch, buffered_bytes):
    monkeypatch.setattr(loader, "MAX_BUFFERED_BYTES", buffered_bytes)
    monkeypatch.setattr(pacing, "SLICE_SECONDS", 0)
    emulated, url = etcd
    # Configurations are created, grow, shrink, and are deleted, in the order that needs the most memory.
    old = {KEY: b"same"} | dict.fromkeys(KEYS[5:15], b"old") | dict.fromkeys(KEYS[15:], b"o" * 9000)
    new = {KEY: b"same"} | dict.fromkeys(KEYS[:15], b"n" * 9000) | dict.fromkeys(KEYS[15:25], b"new")
    history = await make_other_history(tmp_path / "other", new)
    await record_state(url, tmp_path / "first", old)
    revisions = [(dict.fromkeys(KEYS) | contents).items() for contents in (old, new)]
    async with open_replica(tmp_path / "replica", url) as center:
        catalog, size = center.catalog, center.catalog.stored_bytes
        listeners = {key: RecordingListener() for key in KEYS}
        for key, listener in listeners.items():
            center.subscriptions.subscribe(listener, key, compute_md5(old[key]) if key in old else "")
        restore(emulated, history)
        async with asyncio.timeout(TIMEOUT):
            while (visible := read_contents(catalog).items()) != revisions[1]:
                assert visible <= revisions[0]
                assert catalog.stored_bytes <= size
                await asyncio.sleep(0)
        await until(lambda: all(listener.notified for listener in listeners.values()))
        for key, listener in listeners.items():
            assert [config and config.content for config in listener.notified] == [new.get(key)]
        assert (len(catalog), catalog.stored_bytes) == (len(new), size)


async def test_an_interrupted_reload_serves_unchanged_configurations_and_resumes(etcd, tmp_path, monkeypatch):
    monkeypatch.setattr(loader, "MAX_BUFFERED_BYTES", 0)
    emulated, url = etcd
    await record_state(url, tmp_path / "first", dict.fromkeys((KEY, *KEYS), b"old"))
    original = list(emulated.history)
    history = await make_other_history(tmp_path / "other", dict.fromkeys(KEYS, b"new"))
    history += [one for one in original if b"/app.yaml/" in one.key]
    async with open_replica(tmp_path / "replica", url) as center:

        def fail_from_now_on(_):
            emulated.faults[RANGE] = [(503, 14, "etcdserver: no leader")] * 10_000

        center._record_service.outdated_listeners.append(fail_from_now_on)
        restore(emulated, history)
        await until(lambda: center._record_service._store.failure)
        assert read_contents(center.catalog) == {KEY: b"old"}
        with pytest.raises(Problem, match="being reloaded"):
            await center.search_configs(ConfigFilter(), UNRESTRICTED_CLIENT)
        # Namespaces stay listed, because the console's service pages and exports depend on that list.
        assert (await center.count_readable(UNRESTRICTED_CLIENT)).keys() == {"public"}
        # The values that were discarded must be loaded again, even though they have not changed after all.
        center._record_service.outdated_listeners.remove(fail_from_now_on)
        restore(emulated, original)
        emulated.faults.clear()
        await until(lambda: read_contents(center.catalog) == dict.fromkeys((KEY, *KEYS), b"old"))


@pytest.mark.parametrize("is_compacted", [False, True], ids=["backlog", "reload"])
async def test_compressed_content_is_applied_in_short_steps(etcd, tmp_path, is_compacted):
    """A small response from etcd can hold many megabytes of content, which is slow to decompress and hash."""
    emulated, url = etcd
    async with serve_scripted_etcd() as (other, other_url):
        await record_state(other_url, tmp_path / "other", {KEY: b"x" * MAX_CONFIG_BYTES})
    async with open_replica(tmp_path / "replica", url) as center:
        await emulated.watched()
        for number in range(150):
            emulated.commit({one.key.replace(b"app", b"%d" % number): one.value for one in other.history})
        if is_compacted:
            emulated.compact()
        steps = []
        async with asyncio.timeout(TIMEOUT):
            while len(center.catalog) < 150:
                started = time.thread_time()
                await asyncio.sleep(0)
                steps.append(time.thread_time() - started)
        busy = [step for step in steps if step > 0.002]
        assert max(busy) < sum(busy) / 3
