"""Tests that content which no longer parses is reported, or rejected with ``--reject-broken-configs``."""

import asyncio
import json
import threading

import pytest
from tests.support.configs.config_center import ALICE, KEY, open_config_center, open_replica
from tests.support.configs.zip_files import make_zip, upload_zip
from tests.support.nacos.grpc_client import RawGrpcClient
from tests.support.registry.logins import start_with_users
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import TIMEOUT

from rollbook.errors import Problem
from rollbook.model.configs import BRIDGE_SOURCE_PREFIX, make_config_key
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT, make_user_identity
from rollbook_registry.configs import broken_content
from rollbook_registry.configs.core import history_retention
from rollbook_registry.configs.core.records import GrayRule, VersionKey
from rollbook_registry.configs.core.write_request import ConfigDetails

pytestmark = pytest.mark.slow

GOOD, BAD, WORSE = b"a: 1\n", b"a:\n\tb: hunter2\n", b"a: [\n"
GRAY = {"gray": "tag_blue", "rule": GrayRule(tag="blue")}


@pytest.fixture
async def center(tmp_path):
    async with open_config_center(tmp_path) as center:
        yield center


@pytest.fixture
async def strict(tmp_path):
    async with open_config_center(tmp_path, reject_broken_configs=True) as center:
        yield center


async def publish(center, *contents, key=KEY, author=ALICE, **options):
    for content in contents:
        await center.writer.publish(key, content, author=author, **options)


async def check(center):
    """Run the pending checks, and return each broken version's name, number, and last valid version."""
    async with asyncio.timeout(TIMEOUT), asyncio.TaskGroup() as tasks:
        task = tasks.create_task(center.broken.run_checks())
        await center.broken.is_idle.wait()
        task.cancel()
    return [
        (c.gray, c.version, c.last_valid_version) for c in center.list_broken_configs(UNRESTRICTED_CLIENT)
    ]


async def test_a_configuration_is_broken_until_it_is_fixed_even_across_restarts(tmp_path):
    async with open_config_center(tmp_path) as center:
        await publish(center, GOOD, BAD, details=ConfigDetails(type="text"))
        assert await check(center) == [("formal", 2, 1)]
        await publish(center, WORSE)
        assert await check(center) == [("formal", 3, 1)]
    async with open_config_center(tmp_path) as center:
        assert await check(center) == [("formal", 3, 1)]
        await center.writer.roll_back(KEY, 1, author=ALICE)
        assert await check(center) == []
    async with open_config_center(tmp_path) as center:
        assert await check(center) == []
        key = VersionKey(KEY)
        assert [r.version for r in center.catalog.history(key) if center.find_syntax_error(key, r)] == [3, 2]


async def test_every_replica_reports_and_rejects(tmp_path):
    async with (
        serve_scripted_etcd() as (_, url),
        open_replica(tmp_path / "a", url) as one,
        open_replica(tmp_path / "b", url, reject_broken_configs=True) as other,
    ):
        await publish(one, GOOD, BAD)
        with pytest.raises(Problem, match="does not parse"):
            await publish(other, WORSE)
        assert await check(one) == await check(other) == [("formal", 2, 1)]


async def test_a_configuration_stays_broken_after_its_valid_version_expires(center, monkeypatch):
    monkeypatch.setattr(history_retention, "MAX_HISTORY_BYTES", 0)
    await publish(center, GOOD)
    for n in range(6):
        await publish(center, BAD + b"#" * n)
        await check(center)
    assert await check(center) == [("formal", 7, 0)]


async def test_gray_releases_are_reported_until_they_stop_and_proposals_are_not(center):
    await publish(center, GOOD)
    await publish(center, BAD, **GRAY)
    await center.writer.propose(KEY, BAD, author=ALICE)
    assert await check(center) == [("tag_blue", 1, 1)]
    await center.writer.delete(KEY, author=ALICE, gray="tag_blue")
    assert await check(center) == []


async def test_templates_and_encrypted_content_are_left_alone(strict):
    await publish(strict, BAD, WORSE, GOOD)
    await strict.writer.delete(KEY, author=ALICE)
    await publish(strict, WORSE + b"[", GOOD)
    await publish(strict, WORSE + b"{", details=ConfigDetails(encrypted_data_key="a2V5"))
    for name in ("cipher-app.yaml", "notes"):
        await publish(strict, GOOD, BAD, key=make_config_key(name))
    assert await check(strict) == []


async def test_rollbacks_and_the_bridge_are_exempt(strict):
    # The first version does not parse, so it is treated as a template. Publishing it again is a rollback,
    # which is allowed even after a valid version.
    await publish(strict, WORSE, GOOD, WORSE, GOOD)
    await publish(strict, BAD, author=ALICE._replace(is_import=True))
    await publish(strict, BAD, GOOD, details=ConfigDetails(description="only the metadata changes"))
    with pytest.raises(Problem, match="does not parse"):
        await publish(strict, BAD)
    assert (await strict.writer.roll_back(KEY, 5, author=ALICE)).content == BAD
    bridge = ALICE._replace(source=f"{BRIDGE_SOURCE_PREFIX}old")
    await publish(strict, GOOD, BAD, key=make_config_key("copy.yaml"), author=bridge)


async def test_a_broken_gray_release_cannot_be_promoted(strict):
    await publish(strict, GOOD)
    await publish(strict, BAD, author=ALICE._replace(is_import=True), **GRAY)
    with pytest.raises(Problem, match="does not parse"):
        await strict.writer.promote(KEY, "tag_blue", author=ALICE)


async def test_parsing_large_content_does_not_hold_up_other_publishes(strict, monkeypatch):
    loop, started, finish = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def parse(content, _):
        if content != GOOD:
            loop.call_soon_threadsafe(started.set)
            assert finish.wait(TIMEOUT)
        return ""

    await publish(strict, GOOD)
    monkeypatch.setattr(broken_content, "find_parse_error", parse)
    large = asyncio.create_task(publish(strict, GOOD * 100_000))
    await started.wait()
    await publish(strict, GOOD, key=make_config_key("other.yaml"))
    finish.set()
    await large


async def test_only_readers_see_a_broken_configuration_and_the_metric_counts_it(start):
    registry = await start_with_users(start)
    center = registry.server.configs
    await publish(center, GOOD, BAD)
    await center.broken.is_idle.wait()
    assert "rollbook_configs_broken 1" in await registry.text("/metrics")
    assert center.list_broken_configs(UNRESTRICTED_CLIENT, "other") == []
    assert center.list_broken_configs(make_user_identity("ann", admin=False)) == []


async def test_every_api_rejects_broken_content(start):
    registry = await start(reject_broken_configs=True, nacos_grpc=True, grpc_port=0)
    await publish(registry.server.configs, GOOD)
    form = {"dataId": KEY.data_id, "group": KEY.group, "content": BAD.decode()}
    batch = json.dumps({"configs": [{"data_id": KEY.data_id, "text": BAD.decode()}]})
    for method, path, data in [
        ("PUT", "/configs/app.yaml", BAD),
        ("PUT", "/configs/app.yaml/gray/tag_blue", BAD),
        ("PUT", "/configs/app.yaml/proposal", BAD),
        ("POST", "/configs", batch),
        ("POST", "/nacos/v1/cs/configs", form),
        ("POST", "/nacos/v2/cs/config", form | {"type": "text"}),
        ("POST", "/nacos/v3/admin/cs/config", form | {"groupName": KEY.group}),
    ]:
        status, body, _ = await registry.exchange(method, path, data=data)
        assert (status, b"line 2, column 1" in body, b"hunter2" in body) == (400, True, False), (path, body)
    client = RawGrpcClient(registry.server.grpc_port)
    try:
        await client.set_up()
        assert "line 2, column 1" in (await client.ask("ConfigPublishRequest", **form))[1]["message"]
    finally:
        await client.close()
    assert await registry.text("/configs/app.yaml") == GOOD.decode()
    assert (await registry.exchange("POST", "/configs?import=true", data=batch))[0] == 200
    assert (await registry.exchange("PUT", "/configs/app.yaml?import=true", data=WORSE))[0] == 200
    archive = make_zip({"DEFAULT_GROUP/app.yaml": BAD})
    await upload_zip(registry, archive, "/v1/cs/configs?import=true&policy=OVERWRITE")
    assert await registry.text("/configs/app.yaml") == BAD.decode()
