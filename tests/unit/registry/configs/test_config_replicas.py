"""Tests that replicas sharing an etcd cluster never lose an update or revert to older content."""

import asyncio
import contextlib
import random

import pytest
from tests.support.configs.config_center import ALICE, KEY, RecordingListener, open_replica
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import TIMEOUT

from rollbook.errors import Problem
from rollbook.model.configs import compute_md5
from rollbook_registry.auth.core.config_access import WRITE
from rollbook_registry.auth.core.identity import make_user_identity
from rollbook_registry.auth.core.role_records import Grant, RoleChange, RoleRecord
from rollbook_registry.configs.core.records import FORMAL, HistoryKey, VersionKey
from rollbook_registry.configs.core.write_preconditions import require_md5
from rollbook_registry.storage.etcd import store, watcher

pytestmark = pytest.mark.slow

TXN = "/v3/kv/txn"


@pytest.fixture
async def etcd():
    async with serve_scripted_etcd() as served:
        yield served


@pytest.fixture
async def replicas(etcd, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield [await stack.enter_async_context(open_replica(tmp_path / name, etcd[1])) for name in "ab"]


async def until_current(center):
    async with asyncio.timeout(TIMEOUT):
        while not await center.confirm_current():
            await asyncio.sleep(0.05)


async def test_write_is_immediately_visible_on_other_replicas(replicas):
    one, other = replicas
    for n in range(10):
        first = await one.writer.publish(KEY, b"a%d" % n, author=ALICE)
        assert await other.read_config(KEY) == first
        second = await one.writer.publish(KEY, b"b%d" % n, author=ALICE)
        # The other replica may still have this content cached, but must not treat the write as a no-op.
        third = await other.writer.publish(KEY, b"a%d" % n, author=ALICE)
        assert third.record.version == second.record.version + 1
        assert await one.writer.delete(KEY, author=ALICE)
        assert not await other.writer.delete(KEY, author=ALICE)


async def test_concurrent_publishes_each_return_their_own_version(replicas):
    """Returning another writer's MD5 would let the caller overwrite content that it has never read."""

    async def publish(center, text):
        assert (await center.writer.publish(KEY, text, author=ALICE)).content == text

    await asyncio.gather(*(publish(center, b"%d" % n) for n in range(20) for center in replicas))


async def test_updates_are_not_lost_and_reads_are_monotonic_under_faults(etcd, replicas, tmp_path):
    """Writers append numbers through both replicas while commit responses are lost and watches fail."""
    emulated, url = etcd
    rng = random.Random(5)
    newest = 0
    acknowledged, uncertain = [0], []
    await replicas[0].writer.publish(KEY, b"0\n", author=ALICE)
    writing = True

    async def write(center, number):
        while True:
            with contextlib.suppress(Problem):
                config = await center.read_config(KEY)
                text = config.content + b"%d\n" % number
                condition = require_md5(config.record.md5)
                try:
                    await center.writer.publish(KEY, text, author=ALICE, condition=condition)
                except Problem as problem:
                    if "not acknowledged" in problem.detail:
                        uncertain.append(number)
                        return
                    raise
                acknowledged.append(number)
                return

    async def read(center):
        nonlocal newest
        while writing:
            before = newest
            if await center.confirm_current():
                version = center.catalog.find_config(KEY).record.version
                assert version >= before
                newest = max(newest, version)
            await asyncio.sleep(0.001)

    async def inject_faults():
        while writing:
            await asyncio.sleep(0.05)
            match rng.randrange(3):
                case 0:
                    emulated.faults[TXN] = [rng.choice(["lose", "cut"])]
                case 1:
                    emulated.cut_watches()
                case 2:
                    emulated.compact()
                    emulated.cut_watches()

    listeners = [RecordingListener() for _ in replicas]
    for center, listener in zip(replicas, listeners, strict=True):
        center.subscriptions.subscribe(listener, KEY, "")
    others = [asyncio.create_task(read(center)) for center in replicas] + [
        asyncio.create_task(inject_faults())
    ]
    await asyncio.gather(*(write(rng.choice(replicas), number) for number in range(1, 30)))
    writing = False
    await asyncio.gather(*others)

    final = await replicas[0].read_config(KEY)
    numbers = [int(line) for line in final.content.split()]
    assert len(numbers) == len(set(numbers))
    assert set(acknowledged) <= set(numbers) <= {*acknowledged, *uncertain}
    assert len(numbers) > 10
    async with open_replica(tmp_path / "new", url) as new:
        for center in (*replicas, new):
            assert await center.read_config(KEY) == final
            assert center.catalog.stored_bytes == new.catalog.stored_bytes
            versions = [entry.version for entry in center.catalog.history(VersionKey(KEY))]
            assert versions == list(range(final.record.version - 1, 0, -1))
            for version in versions:
                config = center.catalog.restore_version(HistoryKey(KEY, FORMAL, version))
                assert config.content == b"".join(b"%d\n" % number for number in numbers[:version])
    for listener in listeners:
        versions = [config.record.version for config in listener.notified]
        assert versions == sorted(versions)
        assert listener.notified[-1] == final


async def test_listener_that_switches_replicas_never_receives_older_content(etcd, replicas):
    """While etcd is unavailable, the replica's content may be older than the client's."""
    emulated, _ = etcd
    one, other = replicas
    await one.writer.publish(KEY, b"old", author=ALICE)
    assert (await other.read_config(KEY)).content == b"old"
    emulated.watches_stalled = True
    await one.writer.publish(KEY, b"new", author=ALICE)
    listener, missing = RecordingListener(), KEY._replace(data_id="other")
    emulated.faults["/v3/kv/range"] = ["hang"] * 20
    assert not await other.confirm_current()
    other.subscriptions.subscribe(listener, KEY, compute_md5(b"new"))
    with pytest.raises(Problem, match="cannot confirm the current version"):
        await other.read_config(missing)
    emulated.watches_stalled = False
    emulated.faults.clear()
    emulated.wake_watches()
    for replica in replicas:
        await until_current(replica)
    last = await one.writer.publish(KEY, b"newest", author=ALICE)
    assert await other.read_config(KEY) == last
    await asyncio.sleep(0)
    assert listener.notified == [last]


async def test_outdated_client_receives_the_current_content_after_an_outage(etcd, replicas):
    emulated, _ = etcd
    config = await replicas[0].writer.publish(KEY, b"new", author=ALICE)
    assert await replicas[1].read_config(KEY) == config
    emulated.faults["/v3/kv/range"] = ["hang"] * 20
    assert not await replicas[1].confirm_current()
    listener = RecordingListener()
    replicas[1].subscriptions.subscribe(listener, KEY, compute_md5(b"old"))
    emulated.faults.clear()
    async with asyncio.timeout(TIMEOUT):
        while not listener.notified:
            await asyncio.sleep(0.01)
    assert listener.notified == [config]


async def test_role_change_applies_to_the_next_request_on_every_replica(etcd, tmp_path):
    user = make_user_identity("alice", admin=False)
    role = RoleRecord(users=("alice",), grants=(Grant(access="write"),))
    async with (
        open_replica(tmp_path / "a", etcd[1], auth="users") as one,
        open_replica(tmp_path / "b", etcd[1], auth="users") as other,
    ):
        await one.writer.publish(KEY, b"a: 1", author=ALICE)
        for _ in range(10):
            await one.writer._record_service.write_records(RoleChange("writers", role))
            assert (await other.read_config(KEY, identity=user)).content == b"a: 1"
            await other.authorize(user, KEY, WRITE)
            await one.writer._record_service.write_records(RoleChange("writers", None))
            with pytest.raises(Problem, match="alice is not allowed to read"):
                await other.read_config(KEY, identity=user)
            with pytest.raises(Problem, match="alice is not allowed to write"):
                await other.authorize(user, KEY, WRITE)


async def test_a_replica_that_knows_it_is_behind_does_not_serve_old_content(etcd, replicas, monkeypatch):
    one, other = replicas
    await one.writer.publish(KEY, b"old", author=ALICE)
    await until_current(other)
    etcd[0].watches_stalled = True
    await one.writer.publish(KEY, b"new", author=ALICE)
    monkeypatch.setattr(store, "MAX_CONFIRMATION_TIME", 0.5)
    with pytest.raises(Problem, match="cannot confirm the current version"):
        await other.read_config(KEY)


async def test_unrelated_etcd_writes_do_not_fail_reads_when_etcd_hangs(etcd, tmp_path, monkeypatch):
    emulated, url = etcd
    async with open_replica(tmp_path, url) as center:
        published = await center.writer.publish(KEY, b"text", author=ALICE)
        await until_current(center)
        monkeypatch.setattr(store, "MAX_CONFIRMATION_TIME", 0.3)
        monkeypatch.setattr(watcher, "CATCH_UP_TIMEOUT", 0.1)
        emulated.commit({b"/another-application": b""})
        # etcd reports the new revision, then hangs before the replica can find out which keys changed.
        emulated.faults["/v3/kv/range"] = [None, *["hang"] * 1000]
        for _ in range(2):
            assert await center.read_config(KEY) == published
