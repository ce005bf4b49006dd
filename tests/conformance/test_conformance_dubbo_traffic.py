"""``rollbook offline`` and ``rollbook split`` accurately describe the calls of real Dubbo consumers."""

import asyncio
import functools
import shlex
import sys

import pytest

from clusters.tools import run
from sdks import until
from sdks.frameworks import (
    APPLICATION_LEVEL,
    INTERFACE_LEVEL,
    INTERFACE_SERVICE,
    Applications,
    list_unexpected_failures,
    wait_for_providers,
)

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(900)]

CANARY = {"dubbo.labels": "track=canary"}


async def run_cli(registry, *arguments):
    """Run a command, and return its warnings."""
    command = [sys.executable, "-m", "rollbook_cli", "--at", registry.url, *arguments]
    return (await asyncio.to_thread(run, command)).stderr


async def find_address(registry, selector):
    (instance,) = await registry.native_instances("greeter", selector=selector)
    return f"{instance['ip']}:{instance['port']}"


async def wait_for_registrations(registry):
    for service in ("greeter", INTERFACE_SERVICE):
        await registry.wait_for_native_instances(service, lambda found: len(found) == 2)


@pytest.mark.parametrize(
    "discovery",
    [
        pytest.param({}, id="default"),
        pytest.param(APPLICATION_LEVEL, id="application"),
        pytest.param(INTERFACE_LEVEL, id="interface"),
    ],
)
async def test_provider_that_is_offline_in_all_services_receives_no_calls(
    start_registry, tmp_path, discovery
):
    registry, clients = await start_registry()
    clients.require("dubbo")
    rollbook = functools.partial(run_cli, registry)
    async with Applications(registry.server, tmp_path) as applications:
        await asyncio.gather(applications.provider("stable"), applications.provider("canary", CANARY))
        await wait_for_registrations(registry)
        consumer = await applications.consumer(discovery)
        await wait_for_providers(consumer, "stable", "canary")
        stable, canary = await find_address(registry, "!track"), await find_address(registry, "track")

        warning = await rollbook("offline", INTERFACE_SERVICE, canary)
        assert f"{canary} still receives traffic in 1 other service: greeter." in warning
        await rollbook(*shlex.split(warning.split("`")[1])[1:])
        await wait_for_providers(consumer, "stable")
        assert await consumer.do("call", times=200) == {"responses": {"stable": 200}, "failures": {}}

        assert "calls may fail" in await rollbook("offline", "--all-services", stable)
        await until(lambda: consumer.do("call", times=20), lambda calls: not calls["responses"])
        await rollbook("online", "--all-services", stable, canary)
        await wait_for_providers(consumer, "stable", "canary")

        warning = await rollbook("split", INTERFACE_SERVICE, "track=canary", "10%")
        assert "warming up 2 providers" in warning
        warning = await rollbook("split", INTERFACE_SERVICE, "track=canary", "0%")
        assert "\n  rollbook split greeter track=canary 0% --namespace " in warning
        assert "Dubbo" not in await rollbook("split", "greeter", "track=canary", "0%")
        await wait_for_providers(consumer, "stable")
        assert await consumer.do("call", times=200) == {"responses": {"stable": 200}, "failures": {}}

        await consumer.do("keep_calling")
        for service in ("greeter", INTERFACE_SERVICE):
            await rollbook("split", service, "--clear")
        assert list_unexpected_failures(await consumer.do("report")) == []
        await wait_for_providers(consumer, "stable", "canary")


@pytest.mark.parametrize("has_warm_up", [True, False])
async def test_split_warns_exactly_if_warm_up_distorts_the_shares(start_registry, tmp_path, has_warm_up):
    registry, clients = await start_registry()
    clients.require("dubbo")
    async with Applications(registry.server, tmp_path) as applications:
        await applications.provider("stable", {"dubbo.provider.warmup": "0"})
        await applications.provider(
            "canary", CANARY | ({} if has_warm_up else {"dubbo.provider.warmup": "0"})
        )
        await wait_for_registrations(registry)
        for service in ("greeter", INTERFACE_SERVICE):
            warning = await run_cli(registry, "split", service, "track=canary", "50%")
            assert ("warming up 1 provider," in warning) == has_warm_up
        consumer = await applications.consumer()
        share = (await consumer.do("call", times=1000))["responses"].get("canary", 0) / 1000
        assert share < 0.35 if has_warm_up else share == pytest.approx(0.5, abs=0.1)


@pytest.mark.parametrize(
    ("discovery", "service"),
    [
        pytest.param(APPLICATION_LEVEL, "greeter", id="application"),
        pytest.param(INTERFACE_LEVEL, INTERFACE_SERVICE, id="interface"),
    ],
)
async def test_consumer_notices_that_an_overridden_key_was_deleted(
    start_registry, tmp_path, discovery, service
):
    registry, clients = await start_registry()
    clients.require("dubbo")
    rollbook = functools.partial(run_cli, registry)
    async with Applications(registry.server, tmp_path) as applications:
        await asyncio.gather(applications.provider("stable"), applications.provider("canary", CANARY))
        await wait_for_registrations(registry)
        consumer = await applications.consumer(discovery)
        target = (service, await find_address(registry, "track"))

        async def tag_and_undo(*undo):
            # A provider that has a tag receives no untagged calls.
            await rollbook("override", "set", *target, "--metadata=dubbo.tag=debug", "--metadata=team=shop")
            await wait_for_providers(consumer, "stable")
            await rollbook("override", *undo)
            await wait_for_providers(consumer, "stable", "canary")

        await wait_for_providers(consumer, "stable", "canary")
        await tag_and_undo("delete", *target)
        await tag_and_undo("set", *target, "--metadata=dubbo.tag-")
        await rollbook("split", service, "track=canary", "50%")
        await tag_and_undo("delete", *target)
