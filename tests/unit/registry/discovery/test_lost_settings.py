"""Tests for what subscribers are told about settings that the registry may have lost in a restart."""

import asyncio
import json

import pytest
from click.testing import CliRunner
from tests.support.registry.catalog import an_entry
from tests.support.registry.servers import starter
from tests.support.timeouts import until

from rollbook import protocol
from rollbook_cli.commands import main

pytestmark = pytest.mark.slow

SETTINGS = "/services/orders/settings"


async def subscribe(registry):
    session = await registry.open_raw_session()
    return session, await session.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)


async def is_unknown(registry):
    _, snapshot = await subscribe(registry)
    return snapshot.settings_unknown


async def register(registry):
    session = await registry.open_raw_session()
    await session.attach()
    await session.register(an_entry())


@pytest.fixture
async def registry(tmp_path):
    async with starter(tmp_path) as start:
        yield await start()


async def test_settings_are_unknown_until_the_initial_sync_ends(registry):
    await registry.request("PUT", "/services/stock/settings", json={"protect_threshold": 0.5})
    assert await is_unknown(registry)
    registry.core.complete_initial_sync()
    assert not await is_unknown(registry)


@pytest.mark.parametrize(("method", "body", "status"), [("PUT", {}, 200), ("DELETE", None, 404)])
async def test_a_write_is_pushed_even_if_it_leaves_the_defaults(registry, method, body, status):
    await register(registry)
    session, snapshot = await subscribe(registry)
    assert snapshot.settings_unknown
    await session.say(protocol.Ack(service="orders", revision=snapshot.revision))
    assert (await registry.request(method, SETTINGS, json=body))[0] == status
    assert not (await session.hear(protocol.Delta)).settings_unknown


async def test_deleted_settings_do_not_become_unknown_again(registry):
    await registry.request("PUT", SETTINGS, json={"protect_threshold": 0.5})
    await registry.request("DELETE", SETTINGS)
    assert not await is_unknown(registry)


async def test_deleting_the_settings_of_a_missing_service_applies_once_it_appears(registry):
    await registry.request("DELETE", SETTINGS)
    assert not registry.catalog.services
    await register(registry)
    assert not await is_unknown(registry)


async def test_a_dry_run_or_a_conditional_deletion_leaves_the_settings_unknown(registry):
    await registry.request("DELETE", f"{SETTINGS}?dry_run=true")
    await registry.request("DELETE", SETTINGS, headers={"If-Match": '"other"'})
    assert await is_unknown(registry)


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_registry_that_kept_its_data_knows_that_settings_are_missing(tmp_path, is_deleted):
    async with starter(tmp_path) as start:
        registry = await start()
        await registry.request("PUT", "/services/stock/settings", json={"protect_threshold": 0.5})
        if is_deleted:
            await registry.request("DELETE", "/services/stock/settings")
    async with starter(tmp_path) as start:
        assert not await is_unknown(await start())


async def test_settings_stay_unknown_if_an_empty_registry_restarts_with_its_instances(tmp_path):
    async with starter(tmp_path) as start:
        registry = await start()
        await registry.request("POST", "/services/orders/instances", json={"ip": "127.0.0.1", "port": 80})
    async with starter(tmp_path) as start:
        assert await is_unknown(await start())


@pytest.fixture
def saved_splits(tmp_path):
    path = tmp_path / "splits.json"
    settings = {"balancing": {"split": [{"selector": "version=v2", "percent": 0}]}}
    path.write_text(json.dumps([[["public", "DEFAULT_GROUP", "orders"], settings]]))
    return path


async def has_split(registry):
    _, snapshot = await subscribe(registry)
    return bool(snapshot.balancing.split)


@pytest.mark.parametrize(("method", "body"), [("PUT", {}), ("DELETE", None)])
async def test_a_saved_split_outlasts_the_initial_sync_but_not_a_write(tmp_path, saved_splits, method, body):
    async with starter(tmp_path) as start:
        registry = await start(saved_splits_file=saved_splits)
        await register(registry)
        registry.core.complete_initial_sync()
        assert await has_split(registry)
        await registry.request(method, SETTINGS, json=body)
        assert not await has_split(registry)


async def test_a_registry_that_kept_its_data_ignores_saved_splits(tmp_path, saved_splits):
    async with starter(tmp_path) as start:
        await (await start()).request("PUT", "/services/stock/settings", json={"protect_threshold": 0.5})
    async with starter(tmp_path) as start:
        assert not await has_split(await start(saved_splits_file=saved_splits))


@pytest.mark.parametrize("content", [None, b"{", b'[[["\xff"]]]', b"[1]"])
async def test_missing_or_damaged_saved_splits_do_not_stop_the_registry(tmp_path, content):
    path = tmp_path / "splits.json"
    if content:
        path.write_bytes(content)
    async with starter(tmp_path) as start:
        assert await is_unknown(await start(saved_splits_file=path))


async def test_the_cli_shows_and_clears_a_saved_split(tmp_path, saved_splits):
    async def run(*options):
        arguments = ["--at", registry.url, "split", "orders", *options]
        return (await asyncio.to_thread(CliRunner().invoke, main, arguments)).stdout

    async with starter(tmp_path) as start:
        registry = await start(saved_splits_file=saved_splits)
        await register(registry)
        registry.core.complete_initial_sync()
        assert "version=v2" in await run()
        assert "has no traffic split" in await run("--clear")
        assert not await has_split(registry)


async def test_a_saved_split_ends_when_the_file_omits_it(tmp_path, saved_splits, monkeypatch):
    monkeypatch.setattr("rollbook_registry.discovery.saved_splits.POLL_INTERVAL", 0.01)
    async with starter(tmp_path) as start:
        registry = await start(saved_splits_file=saved_splits)
        saved_splits.write_text("[]")
        await until(lambda: not registry.catalog.durable_records.saved_splits)
        assert not await has_split(registry)
