"""Configuration reads stay linearizable while one member of a real etcd cluster is frozen."""

import contextlib

import pytest
from tests.support.configs.config_center import ALICE, KEY, open_config_center

from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess
from rollbook_registry.storage.etcd.store import EtcdStore


@pytest.mark.parametrize("first_read", ["after the write", "before the write"])
async def test_reads_return_the_latest_content_while_the_watched_follower_is_frozen(
    start_etcd, tmp_path, first_read
):
    etcd = await start_etcd(3)
    leader = await etcd.leader()
    follower = next(member for member in etcd.members if member is not leader)
    async with contextlib.AsyncExitStack() as stack:
        centers = []
        for preferred in (leader, follower):
            store = EtcdStore(EtcdAccess(endpoints=etcd.urls), prefix="/rollbook/", directory=None)
            store._client.endpoints.mark_endpoint_available(preferred.url)
            centers.append(await stack.enter_async_context(open_config_center(tmp_path, store=store)))
        writer, reader = centers
        published = await writer.writer.publish(KEY, b"old", author=ALICE)
        assert await reader.read_config(KEY) == published
        follower.freeze()
        stack.callback(follower.thaw)
        if first_read == "before the write":
            assert await reader.read_config(KEY) == published
        for n in range(50):
            published = await writer.writer.publish(KEY, b"%d" % n, author=ALICE)
            assert await reader.read_config(KEY) == published
