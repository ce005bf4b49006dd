"""Tests that the console's advice is safe to follow, and that its service forms work as described."""

import time

import pytest_asyncio
from playwright.async_api import expect
from tests.support.console.chromium import register
from tests.support.console.incident import SETTINGS, put
from tests.support.console.page_checks import find_faults
from tests.support.registry.workloads import make_pod, report_pods

from rollbook import Client
from rollbook.model.configs import make_config_key
from rollbook_registry.configs.core.gray_release_matching import ANY_CLIENT

ORDERS = "/console/services/public/DEFAULT_GROUP/orders"


@pytest_asyncio.fixture(loop_scope="session")
async def registry(start):
    registry = await start(**SETTINGS, expiry_tick=0.02)
    registry.server.registry.complete_initial_sync()
    return registry


async def check(page, path):
    await page.screenshot(path=path)
    assert await find_faults(page) == []


async def test_versions_that_were_rolled_back_are_not_offered_again(registry, page, monkeypatch, tmp_path):
    async def publish(text, age):
        with monkeypatch.context() as patch:
            patch.setattr(registry.server.configs.writer._planner, "_wall", lambda: time.time() - age)
            await put(registry, "orders.yml", text)

    for n, pool in enumerate(["1", "0", "1", "-1", "1"]):
        await publish(f"pool: {pool}", 900 - 100 * n)
    async with report_pods(registry) as pods:
        await pods.run_pod("orders", services=["orders"], age=300)
        uid = await pods.run_pod("orders", services=["orders"], age=300, state="crashing")
        client = ANY_CLIENT._replace(id=f"pod:{uid}", started_at=1.0)
        await registry.server.configs.read_config(make_config_key("orders.yml", namespace="prod"), client)
        await page.goto(f"{registry.url}/console")
        await expect(page.locator(".suspects li")).to_contain_text("orders.yml")
        await expect(page.locator(".suspects .button")).to_have_count(0)
        await check(page, tmp_path / "recovered.png")

        await publish("pool: ten", 100)
        await page.reload()
        await expect(page.locator(".suspects .button")).to_have_text("Roll back to version 5")


async def test_a_release_that_exits_after_its_probe_is_blamed(registry, page, tmp_path):
    async with report_pods(registry) as pods:
        old = await pods.run_pod("orders", services=["orders"], age=600)
        await pods.run_pod("orders", "bbb", image="app:2", age=5)
        await pods.delete_pod(old)
        crashing = make_pod("orders", "bbb", image="app:2", age=5, state="crashing")
        await pods.report_pod(crashing, can_undo=True, stored_revisions="aaa bbb")
        await page.goto(f"{registry.url}/console")
        await expect(page.locator(".suspects .state")).to_have_text("untested")
        await expect(page.locator(".remedy")).to_contain_text("kubectl rollout undo")
        await expect(page.locator("#summary")).not_to_contain_text("cannot tell")

        await pods.report_pod(crashing, can_undo=True, stored_revisions="bbb")
        await page.reload()
        await expect(page.locator(".remedy")).to_contain_text("with your own tools")
        await check(page, tmp_path / "no-undo.png")


async def test_a_weight_of_zero_is_reported_and_can_be_changed(registry, page, tmp_path):
    key = await register(registry, "orders", ip="127.0.0.1")
    await registry.request("PUT", f"/services/orders/instances/{key}/override", json={"weight": 0})
    for name, path, verdict in (
        ("instance", f"{ORDERS}/instances/{key}", "its weight is 0"),
        ("service", ORDERS, "This service cannot serve calls"),
        ("overview", "/console", "1 service cannot serve calls."),
    ):
        await page.goto(registry.url + path)
        await expect(page.locator(".verdict")).to_contain_text(verdict)
        await check(page, tmp_path / f"{name}.png")
    async with Client(registry.address) as caller:
        await caller.subscribe("orders")
        await expect(page.locator("h1")).to_have_text("1 service is down.")
        await expect(page.locator("#summary")).not_to_contain_text("cannot tell")
        await check(page, tmp_path / "down.png")
        await page.get_by_role("link", name="Change weight").click()
        await page.get_by_label("Weight").fill("1")
        await page.get_by_role("button", name="Save override").click()
        await expect(page.locator(".verdict")).to_contain_text("This instance is healthy")
        await page.goto(f"{registry.url}/console")
        await expect(page.locator("h1")).to_have_text("All instances are healthy.")


async def test_a_deleted_service_disappears_and_can_be_created_again(registry, page):
    async def create():
        await page.goto(f"{registry.url}/console/new-service?service=orders")
        await page.get_by_role("button", name="Create service").click()
        await page.wait_for_url(f"**{ORDERS}/settings*")

    async def delete():
        await page.goto(f"{registry.url}{ORDERS}/settings/delete")
        await page.get_by_role("button", name="Delete settings").click()

    await create()
    await delete()
    await expect(page.locator("#services")).to_contain_text("No services")
    await create()

    # If the instance leaves last, the service stays listed for a while, but its name is free.
    key = await register(registry, "orders", ip="127.0.0.1")
    await delete()
    await expect(page.locator("h1")).to_have_text("orders")
    await registry.request("DELETE", f"/services/orders/instances/{key}")
    await create()


async def test_a_persistent_instance_can_be_edited(registry, page, tmp_path):
    async def read():
        (record,) = (await registry.request("GET", "/persistent-instances"))[1]["definitions"]
        return record

    kept = {"enabled": False, "instance_id": "db-1", "cluster": "east", "weight": 0, "ephemeral": False}
    options = {"ip": "127.0.0.1", "port": registry.server.http_port, "metadata": {"a": "1", "b": "2"}}
    key = await register(registry, "orders", check={"type": "tcp", "failures": 7}, **options, **kept)
    await page.goto(f"{registry.url}{ORDERS}/instances/{key}")
    await check(page, tmp_path / "persistent.png")
    await page.get_by_role("link", name="Edit").click()
    await page.get_by_label("Metadata").fill("b=2")
    await page.get_by_label("Health check", exact=True).select_option("http")
    await page.get_by_label("Health check path").fill("/healthz")
    await check(page, tmp_path / "edit.png")
    await page.get_by_role("button", name="Save instance").click()
    await page.get_by_role("link", name="Edit").click()
    record = await read()
    assert record["entry"]["metadata"] == {"b": "2"}
    assert record["check"] == {"type": "http", "path": "/healthz", "failures": 7}

    await page.get_by_label("Metadata").fill("")
    await page.get_by_label("Health check path").fill("")
    await page.get_by_label("Health check", exact=True).select_option("")
    await page.get_by_role("button", name="Save instance").click()
    await expect(page.get_by_role("link", name="Edit")).to_be_visible()
    record = await read()
    assert (record.get("check"), record["entry"].get("metadata")) == (None, None)
    assert {name: record["entry"][name] for name in kept} == kept

    ephemeral = await register(registry, "orders", ip="127.0.0.1")
    await page.goto(f"{registry.url}{ORDERS}/instances/{ephemeral}")
    await expect(page.get_by_role("link", name="Edit")).to_have_count(0)
