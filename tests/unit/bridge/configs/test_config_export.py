"""Tests that synchronizing configurations does not damage the data in Nacos."""

import asyncio
import os

import msgspec
import pytest
from tests.support.kubernetes.rollbook_processes import until
from tests.support.nacos.driver import NacosDriver
from tests.unit.bridge.configs.test_config_sync import (
    SOURCE,
    history,
    put,
    send,
    wait_for_skipped,
    wait_for_text,
)

from rollbook_bridge.configs.core.versions_and_steps import CLOCK_MARGIN
from rollbook_bridge.configs.core.write_limit import MAX_WRITES
from rollbook_cli.diagnose.doctor.bridge import check_bridge
from rollbook_common.api.bridge_report import BridgeReport

pytestmark = pytest.mark.slow


@pytest.fixture
async def sides(make_sides):
    async with make_sides(with_remote=False) as started:
        yield started


@pytest.fixture
async def encrypting_nacos(real_nacos_address, fake_nacos):
    """The real server if ``NACOS_CIPHER`` names the algorithm of its encryption plugin, or else the fake."""
    fake_nacos.encrypts = True
    address = real_nacos_address if "NACOS_CIPHER" in os.environ else None
    async with NacosDriver(address or fake_nacos.address) as driver:
        yield driver


async def start_bridge(sides, nacos, direction):
    remote = f"--remote={nacos.address}", f"--namespaces=public={nacos.namespace}"
    return await sides.bridge("--direction=none", f"--configs=public={direction}", *remote)


async def wait_for_content(nacos, key, text):
    await until(lambda: nacos.content(key), lambda seen: seen == text, f"{key} is {text}")


async def read_warnings(bridge):
    """Return the warnings that ``rollbook doctor`` prints about a bridge."""
    findings = check_bridge("bridge", msgspec.convert(await bridge.status(), BridgeReport))
    return "\n".join(detail for level, _, detail, _ in findings if level == "warning")


async def test_a_reversal_writes_nothing_and_an_export_preserves_all_attributes(sides, nacos):
    key = nacos.config("app")
    attributes = {"desc": "Orders", "appName": "shop", "type": "yaml"}
    if nacos.version == 2:  # Nacos 3 has no API that returns these
        attributes |= {"use": "checkout", "effect": "restart", "schema": "{}"}
    await nacos.publish(key, "a: 1", config_tags="a,b,c,d,e", **attributes)
    await wait_for_content(nacos, key, "a: 1")
    await (await start_bridge(sides, nacos, "import")).end()

    await start_bridge(sides, nacos, "export")
    await until(lambda: history(sides.local, "app"), lambda seen: not seen[0]["source"], "it is detached")
    await asyncio.sleep(2)  # An unwanted metadata update would arrive within a second.
    assert len(await nacos.history(key)) == 1

    await put(sides.local, "app", "a: 2")
    await wait_for_content(nacos, key, "a: 2")
    details = await nacos.details(key)
    assert {name: details[name] for name in attributes} == attributes
    assert sorted(details["configTags"].split(",")) == list("abcde")
    assert len(await nacos.history(key)) == 2

    await send(sides.local, "DELETE", "app")
    await wait_for_content(nacos, key, None)


@pytest.mark.thorough
async def test_changes_in_nacos_after_the_reversal_are_kept_and_reported(sides, nacos):
    texts = {"fixed": "hotfix", "reverted": "1", "created": "new"}
    for name in ("fixed", "reverted"):
        await put(sides.local, name, "1")
        await put(sides.local, name, "2")
    first = await start_bridge(sides, nacos, "export")
    await asyncio.sleep(CLOCK_MARGIN + 1)  # a rollback is recognized by its time
    for name, text in texts.items():
        await nacos.publish(nacos.config(name), text)

    expected = {"fixed": "conflict", "reverted": "conflict", "created": "remote_only"}
    await wait_for_skipped(first, **expected)
    await put(sides.local, "fixed", "unrelated")
    second = await start_bridge(sides, nacos, "export")
    await wait_for_skipped(second, **expected)
    warnings = await read_warnings(second)
    assert all(f"/{name} ({reason})" in warnings for name, reason in expected.items())
    assert {name: await nacos.content(nacos.config(name)) for name in texts} == texts

    for name, text in texts.items():
        await put(sides.local, name, text)
    for bridge in (first, second):
        await wait_for_skipped(bridge)
    for name in texts:
        await put(sides.local, name, "3")
        await wait_for_content(nacos, nacos.config(name), "3")


async def test_a_configuration_that_nacos_encrypts_is_written_once_per_change(sides, encrypting_nacos):
    nacos = encrypting_nacos
    key = nacos.config(f"cipher-{os.environ.get('NACOS_CIPHER', 'aes')}-app")
    await put(sides.local, key.data_id, "secret")
    first = await start_bridge(sides, nacos, "export")
    await wait_for_skipped(first, **{key.data_id: "not_converging"})
    await put(sides.local, key.data_id, "rotated")
    await until(lambda: nacos.details(key), lambda seen: seen["content"] == "rotated", "it is exported")
    await first.end()

    second = await start_bridge(sides, nacos, "export")
    await wait_for_skipped(second, **{key.data_id: "not_converging"})
    assert "encrypted" in await read_warnings(second)
    assert len(await nacos.history(key)) == 2
    await second.end()

    await start_bridge(sides, nacos, "import")
    _, text, headers = await send(sides.local, "GET", key.data_id)
    assert text == await nacos.content(key) != "rotated"
    assert headers["Encrypted-Data-Key"]


@pytest.mark.parametrize(
    "alter", [str.upper, pytest.param(lambda _: None, marks=pytest.mark.thorough)], ids=["altered", "ignored"]
)
async def test_an_export_that_does_not_converge_stops_until_the_source_changes(sides, fake_nacos, alter):
    fake_nacos.alter = alter
    await put(sides.local, "app", "a")
    flags = "--direction=none", "--configs=public=export", f"--remote={fake_nacos.address}"
    bridges = await asyncio.gather(sides.bridge(*flags), sides.bridge(*flags))
    for bridge in bridges:
        await wait_for_skipped(bridge, app="not_converging")
        assert "/app (not_converging)" in await read_warnings(bridge)
    writes = fake_nacos.requests["ConfigPublishRequest"]
    assert all(len(bridge.find_log_events("config_copied")) <= MAX_WRITES for bridge in bridges)

    reads = fake_nacos.requests["ConfigQueryRequest"]
    fake_nacos.disconnect()

    async def count_reads():
        return fake_nacos.requests["ConfigQueryRequest"]

    await until(count_reads, lambda seen: seen >= reads + 2, "both replicas have compared it again")
    await asyncio.sleep(1.5)  # An unwanted write would arrive within a second.
    assert fake_nacos.requests["ConfigPublishRequest"] == writes

    fake_nacos.alter = str
    await put(sides.local, "app", "b")
    for bridge in bridges:
        await wait_for_skipped(bridge)

    async def read_contents():
        return list(fake_nacos.configs.values())

    await until(read_contents, lambda seen: seen == ["b"], "the change is exported")


@pytest.mark.thorough
async def test_an_import_that_keeps_being_undone_stops_until_the_source_changes(sides, nacos):
    key = nacos.config("app")
    await nacos.publish(key, "1")
    await wait_for_content(nacos, key, "1")
    bridge = await start_bridge(sides, nacos, "import")
    for _ in range(MAX_WRITES):
        await wait_for_text(sides.local, "app", "1")
        await send(sides.local, "DELETE", "app", headers={"Rollbook-Source": SOURCE})

    await wait_for_skipped(bridge, app="not_converging")
    await nacos.publish(key, "2")
    await wait_for_text(sides.local, "app", "2")
    await wait_for_skipped(bridge)


async def test_a_description_that_was_edited_in_nacos_is_kept_and_a_cleared_one_is_exported(sides, nacos):
    key = nacos.config("app")
    await put(sides.local, "app", "1", description="original")
    bridge = await start_bridge(sides, nacos, "export")
    await wait_for_content(nacos, key, "1")
    await nacos.publish(key, "1", desc="edited")
    await wait_for_skipped(bridge, app="conflict")

    await put(sides.local, "app", "2")
    await wait_for_content(nacos, key, "2")
    await wait_for_skipped(bridge, app="conflict")
    assert (await nacos.details(key))["desc"] == "edited"

    await put(sides.local, "app", "2", description="edited")
    await wait_for_skipped(bridge)
    await put(sides.local, "app", "2", description="")
    await until(lambda: nacos.details(key), lambda seen: not seen["desc"], "the description is cleared")
