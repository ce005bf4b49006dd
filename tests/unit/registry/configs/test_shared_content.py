"""Readers share the encoded forms of a configuration, and take turns if it is large."""

import asyncio
import itertools
from collections import Counter

import aiohttp
import pytest
from tests.support.timeouts import until

from rollbook.model.configs import make_config_key
from rollbook_common.program.pausable_computations import LARGE_READS_PER_ITERATION
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.listener import ConfigListener
from rollbook_registry.configs.core.shared_encodings import (
    LARGE_CONTENT_BYTES,
    MAX_CACHED_BYTES,
    SharedEncodings,
)
from rollbook_registry.configs.core.write_request import Author

pytestmark = pytest.mark.slow

KEY = make_config_key("app.yaml", group="G")
LARGE = b"a" * (LARGE_CONTENT_BYTES + 1)


def test_the_least_recently_used_encodings_are_evicted():
    encodings, size = SharedEncodings(), 1024 * 1024
    popular, unpopular = StoredConfig(None, None, b"a"), StoredConfig(None, None, b"a")
    assert encodings.encode_once(popular, "form", lambda: b"popular") == b"popular"
    assert encodings.encode_once(unpopular, "form", lambda: b"unpopular" * size) == b"unpopular" * size
    for _ in range(MAX_CACHED_BYTES // size):
        encodings.encode_once(StoredConfig(None, None, bytes(size)), "form", lambda: bytes(size))
        assert encodings.encode_once(popular, "form", lambda: b"again") == b"popular"
        assert encodings.cached_bytes <= MAX_CACHED_BYTES
    assert encodings.encode_once(unpopular, "form", lambda: b"again") == b"again"


async def test_large_reads_take_turns_and_small_reads_do_not_wait(registry):
    center, small = registry.server.configs, make_config_key("small")
    await center.writer.publish(KEY, LARGE, author=Author("x"))
    await center.writer.publish(small, b"a", author=Author("x"))
    reads = [asyncio.create_task(center.read_config(key)) for key in [KEY] * 100 + [small]]
    finished_in = {}
    for iteration in itertools.count():
        await asyncio.sleep(0)
        finished_in = {read: finished_in.get(read, iteration) for read in reads if read.done()}
        if len(finished_in) == len(reads):
            break
    assert finished_in.pop(reads[-1]) == 0
    assert max(Counter(finished_in.values()).values()) <= LARGE_READS_PER_ITERATION


@pytest.mark.parametrize("path", ["v1/cs/configs", "v2/cs/config", "v3/client/cs/config"])
async def test_http_readers_receive_their_own_version(registry, path):
    url, key = f"{registry.url}/nacos", {"dataId": "app.yaml", "group": "G"}
    async with aiohttp.ClientSession() as http:

        async def publish(letter, **headers):
            await http.post(
                f"{url}/v1/cs/configs", data=key | {"content": letter * len(LARGE)}, headers=headers
            )

        async def read(ip):
            text = await (await http.get(f"{url}/{path}", params=key, headers={"X-Real-IP": ip})).text()
            return [letter for letter in "abc" if letter * len(LARGE) in text]

        await publish("a")
        await publish("b", betaIps="192.0.2.7")
        assert [await read(ip) for ip in ["192.0.2.7", "192.0.2.8"] * 2] == [["b"], ["a"]] * 2
        await http.delete(f"{url}/v1/cs/configs", params=key)
        assert await read("192.0.2.8") == []
        await publish("c")
        assert await read("192.0.2.8") == ["c"]


async def test_notifications_of_large_content_are_sent_in_short_steps(registry):
    center, steps = registry.server.configs, [0]
    loop = asyncio.get_running_loop()

    class Listener(ConfigListener):
        def notify_config(self, _key, _config):
            if not steps[-1]:
                loop.call_soon(steps.append, 0)
            steps[-1] += 1

    for _ in range(100):
        center.subscriptions.subscribe(Listener(), KEY, "")
    await center.writer.publish(KEY, b"a" * 1_000_000, author=Author("x"))
    await until(lambda: sum(steps) == 100)
    assert max(steps) < 10
