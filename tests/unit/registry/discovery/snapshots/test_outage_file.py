"""Outages and their dismissals survive a restart of a standalone registry."""

import asyncio
import json
import threading
import time

import pytest
import structlog.testing
from tests.support.console.shop_data import lose_service
from tests.support.programs.processes import RegistryProcess
from tests.support.registry.catalog import ORDERS, an_entry
from tests.support.registry.replicas import replicas
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook.model.records import PersistentInstance
from rollbook_common.files.durable_files import ReplaceableFile
from rollbook_registry.discovery.outage_detection import RECONNECTION_GRACE
from rollbook_registry.discovery.outage_persistence import ENVELOPE
from rollbook_registry.naming.model.leases import http_lease_id

pytestmark = pytest.mark.slow

FAST = {"expiry_tick": 0.02, "check_type": "none"}
SHORT_LIVED = {"preserved.heart.beat.timeout": "100", "preserved.ip.delete.timeout": "200"}


@pytest.fixture(autouse=True)
def logs():
    with structlog.testing.capture_logs() as captured:
        yield captured


@pytest.fixture
def file(tmp_path):
    return tmp_path / "outages"


@pytest.fixture
async def saved(start, file):
    """The content of the file after a registry has stopped while the orders service was down."""
    registry = await start()
    lose_service(registry, "orders")
    await stop(registry)
    return file.read_bytes()


async def stop(registry):
    await registry.server.__aexit__(None, None, None)


def list_down(registry):
    return [outage.service for outage in registry.core.outages.list_outages()]


def count_events(logs, event):
    return sum(entry["event"] == event for entry in logs)


@pytest.mark.thorough
async def test_outages_and_dismissals_survive_a_kill_and_a_clean_restart(tmp_path):
    async def fetch_outages():
        return json.loads((await process.get("/outages"))[1])["outages"]

    body = {"ip": "10.0.0.1", "port": 80}
    async with RegistryProcess(tmp_path) as process:
        for service in ("payments", "retired"):
            await process.request("POST", f"/services/{service}/instances", body | {"metadata": SHORT_LIVED})
        await until(lambda: len(process.find_log_events("service_down")) == 2)
        expected = [outage for outage in await fetch_outages() if outage["service"] == "payments"]
        assert (await process.request("DELETE", "/outages/retired"))[0] == 204
        process.kill()
    async with RegistryProcess(tmp_path) as process:
        assert await fetch_outages() == expected
        assert await process.metric("rollbook_services_down") == 1
        assert len(process.find_log_events("service_down")) == 1
    async with RegistryProcess(tmp_path) as process:
        assert await fetch_outages() == expected
        await process.request("POST", "/services/payments/instances", body)
        assert await fetch_outages() == []


async def test_outages_and_dismissals_survive_a_clean_restart(start):
    registry, body = await start(**FAST), {"ip": "10.0.0.1", "port": 80}
    for service in ("payments", "retired"):
        await registry.request(
            "POST", f"/services/{service}/instances", json=body | {"metadata": SHORT_LIVED}
        )

    async def fetch_names():
        return {outage["service"] for outage in (await registry.request("GET", "/outages"))[1]["outages"]}

    await until(lambda: len(list_down(registry)) == 2)
    assert (await registry.request("DELETE", "/outages/retired"))[0] == 204
    await stop(registry)
    registry = await start(**FAST)
    assert await fetch_names() == {"payments"}
    await registry.request("POST", "/services/payments/instances", json=body)
    assert await fetch_names() == set()


async def test_a_recovery_is_saved_in_the_background(start, file, saved):
    registry, entry = await start(), an_entry()
    registry.core.register_http_instance(http_lease_id(entry), entry)
    registry.core.apply(
        lambda c, now: c.registrations.deregister_entries(http_lease_id(entry), [entry.ref], now)
    )
    await until(lambda: file.read_bytes() != saved)
    lose_service(registry, "payments")
    await until(lambda: b"payments" in file.read_bytes())
    assert b"orders" not in file.read_bytes()


@pytest.mark.parametrize("ephemeral", [True, False])
async def test_an_outdated_file_does_not_report_a_service_that_has_recovered(start, file, saved, ephemeral):
    first, entry = await start(**FAST), an_entry(ephemeral=ephemeral)
    if ephemeral:
        first.core.register_http_instance(http_lease_id(entry), entry)
    else:
        await first.server.record_writer.write_persistent_instance(PersistentInstance(entry=entry))
    await stop(first)
    file.write_bytes(saved)
    assert list_down(await start(**FAST)) == []


@pytest.mark.usefixtures("saved")
async def test_retention_includes_the_time_before_the_restart(start, file):
    registry = await start(**FAST, outage_retention=1e-6)
    assert list_down(registry) == []
    registry.core.outages.wall = lambda: time.time() + RECONNECTION_GRACE
    await until(lambda: b"orders" not in file.read_bytes())


@pytest.mark.parametrize("dismissed", [False, True])
async def test_an_outage_based_on_subscribers_resumes_when_they_reconnect(start, dismissed):
    async def subscribe(registry):
        registry.core.complete_initial_sync()
        await (await registry.open_raw_session()).ask(
            protocol.Subscribe(id=1, service="orders"), protocol.Snapshot
        )
        await until(lambda: registry.core.outages.export_state().subscribers)

    first, entry = await start(**FAST), an_entry()
    first.core.register_http_instance(http_lease_id(entry), entry)
    first.core.apply(
        lambda c, now: c.registrations.deregister_entries(http_lease_id(entry), [entry.ref], now)
    )
    await subscribe(first)
    if dismissed:
        await first.request("DELETE", "/outages/orders")
    before, records = first.core.outages.find_outage(ORDERS), first.core.outages.export_state().records
    assert (before is None, len(records)) == (dismissed, 1)
    await stop(first)
    second = await start(**FAST)
    await subscribe(second)
    assert second.core.outages.find_outage(ORDERS) == before
    assert second.core.outages.export_state().records == records


async def test_nothing_is_written_while_the_outages_are_unchanged(start, file):
    first = await start()
    await first.request("POST", "/services/mail/instances", json={"ip": "10.0.0.1", "port": 25})
    await stop(first)
    assert not file.exists()
    second = await start()
    lose_service(second, "orders")
    await stop(second)
    written = file.stat()
    await stop(await start())
    assert (file.stat().st_ino, file.stat().st_mtime_ns) == (written.st_ino, written.st_mtime_ns)


@pytest.mark.parametrize("damage", ["empty", "truncated", "altered", "newer", "not UTF-8", "directory"])
async def test_an_unusable_file_is_moved_aside(start, file, saved, logs, damage):
    file.unlink()
    if damage == "directory":
        file.mkdir()
    else:
        contents = {
            "empty": b"",
            "truncated": saved[:-1],
            "altered": saved.replace(b"orders", b"orderz"),
            "not UTF-8": ENVELOPE.wrap(bytes(ENVELOPE.unwrap(saved)).replace(b"orders", b"order\xff")),
            "newer": saved.replace(b"DOWN\0\1", b"DOWN\0\2"),
        }
        file.write_bytes(contents[damage])
    registry = await start()
    assert list_down(registry) == []
    assert count_events(logs, "outages_unreadable") == 1
    assert file.with_name("outages.damaged-1").exists()
    lose_service(registry, "payments")
    await until(file.is_file)


async def test_a_failed_write_is_logged_once_and_retried(start, file, logs):
    registry, obstacle = await start(), file.with_name("outages.tmp")
    obstacle.mkdir()
    for service in ("orders", "payments"):
        lose_service(registry, service)
    await until(lambda: count_events(logs, "outages_not_saved"))
    assert (await registry.request("DELETE", "/outages/orders"))[0] == 204
    assert (list_down(registry), registry.server.is_healthy()) == (["payments"], True)
    obstacle.rmdir()
    await until(file.exists)
    assert count_events(logs, "outages_not_saved") == 1


async def test_a_dismissal_waits_for_the_disk_only_until_the_timeout(start, monkeypatch):
    registry, disk_responds = await start(), threading.Event()
    monkeypatch.setattr(ReplaceableFile, "save_bytes", lambda *_: disk_responds.wait())
    registry.server.outage_file._timeout = 0.05
    try:
        lose_service(registry, "orders")
        async with asyncio.timeout(TIMEOUT):
            assert (await registry.request("DELETE", "/outages/orders"))[0] == 204
    finally:
        disk_responds.set()


async def test_a_replica_discards_the_outages_that_it_finds_on_disk(tmp_path, saved):
    file = tmp_path / "replica-0" / "outages"
    file.parent.mkdir()
    file.write_bytes(saved)
    async with replicas(tmp_path) as cluster:
        assert list_down(await cluster.start(0)) == []
        await until(lambda: b"orders" not in file.read_bytes())
