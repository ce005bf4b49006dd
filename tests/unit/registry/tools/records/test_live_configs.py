"""A restore changes neither the content that a ConfigMap owns nor the outcome of a rollout."""

import asyncio
from types import SimpleNamespace

import pytest
import structlog.testing
from tests.support.storage.backup_sites import BackupSite, alternate_stores, publish

from rollbook.model.configs import SOURCE_HEADER, STAGED_HEADER
from rollbook_registry.tools.records import importer, live_configs

pytestmark = pytest.mark.slow

OWNED = {SOURCE_HEADER: "configmap shop/app"}


@pytest.fixture(autouse=True)
def capture_logs():
    with structlog.testing.capture_logs():
        yield


async def put(registry, path, content, headers=None):
    status, body, _ = await registry.request("PUT", f"/configs/{path}", data=content, headers=headers)
    assert status < 300, body


@alternate_stores("mode", ["--replace", "--overwrite"])
async def test_a_restore_keeps_the_content_that_config_maps_own(site, mode):
    async with site.registry() as registry:
        await put(registry, "owned", b"old", OWNED)
        await publish(registry, "manual", "old")
    backup = await site.export()
    async with site.registry() as registry:
        for name in ("owned", "added"):
            await put(registry, name, b"new", OWNED)
        await publish(registry, "manual", "new")
    assert (
        "keeping the configurations that ConfigMaps own"
        in (await site.run("import", mode, given=backup)).stderr
    )
    async with site.registry() as registry:
        served = [await registry.text(f"/configs/{name}") for name in ("owned", "added", "manual")]
        assert served == ["new", "new", "old"]
        assert await registry.text("/configs/owned/history/1") == "old"


async def test_a_restore_repairs_damaged_content_that_a_config_map_owns(tmp_path):
    site = BackupSite(tmp_path)
    async with site.registry() as registry:
        await put(registry, "owned", b"old", OWNED)
    backup = await site.export()
    async with site.registry() as registry:
        await put(registry, "owned", b"new", OWNED)
    await site.write({"config-text/public/DEFAULT_GROUP/owned/formal": b"{"})
    await site.run("import", "--replace", given=backup)
    async with site.registry() as registry:
        assert await registry.text("/configs/owned") == "old"


@pytest.mark.parametrize("is_empty", [False, True])
async def test_a_restore_includes_manual_gray_releases_but_not_the_steps_of_rollouts(tmp_path, is_empty):
    site, releases = BackupSite(tmp_path), {"operator": OWNED, "cli": {STAGED_HEADER: "true"}, "manual": {}}
    async with site.registry() as registry:
        for name, headers in releases.items():
            await publish(registry, name, "good")
            await put(registry, f"{name}/gray/beta?ips=127.0.0.1", b"canary", headers)
    backup = await site.export()
    if is_empty:
        site.settings["data_dir"] /= "empty"
        site.settings["data_dir"].mkdir()
    await site.run("import", "--replace", given=backup)
    async with site.registry() as registry:
        assert [await registry.text(f"/configs/{name}") for name in releases] == ["good", "good", "canary"]


@pytest.mark.parametrize("site", ["etcd"], indirect=True)
@pytest.mark.parametrize("record", ["config/", "config-text/"])
async def test_the_operator_can_publish_just_before_a_restore_reads_a_record(site, monkeypatch, record):
    loop = asyncio.get_running_loop()

    async def find_kept_configs(wanted, target):
        async def read_value(key):
            if key.startswith(record) and "/owned/" in key:
                publishing = put(registry, "owned", b"newest", OWNED)
                await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(publishing, loop))
            return await target.store.read_value(key)

        store = SimpleNamespace(read_value=read_value)
        return await live_configs.find_kept_configs(wanted, target._replace(store=store))

    monkeypatch.setattr(importer, "find_kept_configs", find_kept_configs)
    async with site.registry() as registry:
        await put(registry, "owned", b"old", OWNED)
        await publish(registry, "manual", "old")
        backup = await site.export()
        await put(registry, "owned", b"new", OWNED)
        await publish(registry, "manual", "new")
        await site.run("import", "--replace", given=backup)
    async with site.registry() as registry:
        assert [await registry.text(f"/configs/{name}") for name in ("owned", "manual")] == ["newest", "old"]
