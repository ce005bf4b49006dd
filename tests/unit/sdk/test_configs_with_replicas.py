"""Tests that a client receives configuration versions in order and stays current when replicas fail."""

import asyncio
import contextlib
import random

import pytest
from tests.support.configs.config_center import ALICE, KEY
from tests.support.registry.replicas import replicas
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import TIMEOUT

from rollbook import Client, events
from rollbook.errors import Problem


async def publish(server, text):
    """Publish the content, retrying because the registry fails immediately while etcd is unavailable."""
    while True:
        with contextlib.suppress(Problem):
            return await server.configs.writer.publish(KEY, text, author=ALICE)
        await server.record_store.wait_until_current()


@pytest.mark.slow
async def test_versions_stay_in_order_while_replicas_are_replaced(tmp_path):
    rng = random.Random(3)
    versions, published = [], 0

    def record(event):
        if isinstance(event, events.ConfigChanged):
            versions.append(event.new.version)

    async with (
        serve_scripted_etcd() as (etcd, url),
        replicas(tmp_path, 2, etcd_endpoints=(url,), etcd_look_interval=0.1) as cluster,
    ):
        await cluster.ready()
        addresses = [f"127.0.0.1:{port}" for port in cluster.session_ports]
        async with Client(*addresses) as client:
            client.listen(record)
            async with client.config("app.yaml") as config:
                assert not config.exists
                for n in range(6):
                    stopped = n % 2
                    await cluster.running.pop(stopped).stop()
                    (left,) = cluster.running.values()
                    for _ in range(rng.randrange(1, 5)):
                        published += 1
                        text = b"n: %d" % published
                        await publish(left.server, text)
                        if rng.random() < 0.3:
                            etcd.cut_watches()
                    client.hurry()
                    async with asyncio.timeout(TIMEOUT):
                        await config.wait_for(lambda present, text=text: present.content == text)
                    await cluster.ready(stopped)
    assert versions == sorted(set(versions))
    assert versions[-1] == published
