"""Tests which Java frameworks follow the weights that express a traffic split."""

import asyncio
import functools

import pytest
from tests.support.registry.replaceable_registry import replaceable_registry
from tests.support.sidecar.proxy_peers import Backend, answer

from sdks import SdkError, entry, until
from sdks.frameworks import (
    APPLICATION_LEVEL,
    INTERFACE_LEVEL,
    INTERFACE_SERVICE,
    Applications,
    wait_for_providers,
)
from sdks.registry_process import GRPC_PORT_OFFSET

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(900)]


async def set_split(registry, service, percent):
    body = {"balancing": {"split": [{"selector": "track=canary", "percent": percent}]}}
    assert (await registry.ask("PUT", f"/services/{service}/settings", body=body))[0] in {200, 201}


async def test_java_sdk_follows_the_weights_in_every_instance_cluster(start_registry):
    registry, clients = await start_registry()
    java = await clients.client("java")

    async def pick(*clusters):
        return (await java.do("select_one", service="stock", group="DEFAULT_GROUP", clusters=clusters))[
            "port"
        ]

    async def wait_for_weights(*weights):
        await java.sees("stock", lambda seen: sorted(h["weight"] for h in seen.hosts) == sorted(weights))

    stable = [entry(port, cluster="A") for port in (1, 2, 3)]
    canary = entry(4, cluster="B", metadata={"track": "canary"})
    await java.batch("stock", *stable, canary)
    await java.subscribe("stock")
    await set_split(registry, "stock", 5)
    await wait_for_weights(19, 19, 19, 3)
    assert [await pick() for _ in range(2000)].count(4) / 2000 == pytest.approx(0.05, abs=0.025)

    await set_split(registry, "stock", 0)
    await wait_for_weights(1, 1, 1)
    assert {await pick() for _ in range(200)} == {1, 2, 3}
    assert [host["weight"] for host in await java.list("stock", "B")] == [0]
    assert await java.select("stock", "B") == []
    with pytest.raises(SdkError):
        await pick("B")

    await java.batch("stock", canary)
    await wait_for_weights(1)
    assert await pick("B") == 4


async def test_dubbo_follows_a_split_in_both_discovery_modes(start_registry, tmp_path):
    registry, clients = await start_registry()
    clients.require("dubbo")
    services = ("greeter", INTERFACE_SERVICE)

    async def set_splits(percent):
        for service in services:
            await set_split(registry, service, percent)

    async def list_reached(consumer):
        calls = await consumer.do("call", times=500)
        assert calls["failures"] == {}
        return list(calls["responses"])

    async def wait_for_only(provider, consumers, *, percent):
        await set_splits(percent)
        for consumer in consumers:
            await until(functools.partial(list_reached, consumer), lambda reached: reached == [provider])

    async def retry_without(stable, consumers, *, timeout_ms):
        stable.stop()
        # The provider can still respond until the signal has stopped all its threads.
        calls = [functools.partial(c.do, "call_with_retries", timeout_ms=timeout_ms) for c in consumers]
        reports = await asyncio.gather(*(until(c, lambda r: "stable" not in r["responses"]) for c in calls))
        stable.resume_process()
        return reports

    async with Applications(registry.server, tmp_path) as applications:
        await set_splits(0)
        # Both providers are still warming up during the test. They start together, so that Dubbo scales their
        # weights down by about the same factor.
        stable, _ = await asyncio.gather(
            applications.provider("stable"),
            applications.provider("canary", {"dubbo.labels": "track=canary"}),
        )
        for service in services:
            await registry.wait_for_native_instances(service, lambda found: len(found) == 2)
            assert len(await registry.native_instances(service, selector="track=canary")) == 1
        consumers = await asyncio.gather(
            applications.consumer(INTERFACE_LEVEL), applications.consumer(APPLICATION_LEVEL)
        )
        for consumer in consumers:
            assert await consumer.do("call", times=500) == {"responses": {"stable": 500}, "failures": {}}

        await set_splits(5)
        for consumer in consumers:
            await wait_for_providers(consumer, "stable", "canary")
            calls = await consumer.do("call", times=2000)
            assert calls["failures"] == {}
            assert calls["responses"]["canary"] / 2000 == pytest.approx(0.05, abs=0.035)

        # A retry reaches the canary at 5%, but not after a rollback.
        for calls in await retry_without(stable, consumers, timeout_ms=2000):
            assert calls["responses"] == {"canary": 1}
        await wait_for_only("stable", consumers, percent=0)
        for calls in await retry_without(stable, consumers, timeout_ms=500):
            assert calls["responses"] == {}
            assert "Tried 3 times" in str(calls["failures"])

        for consumer in consumers:
            await consumer.do("keep_calling")
        await wait_for_only("canary", consumers, percent=100)
        await wait_for_only("stable", consumers, percent=0)


async def test_no_caller_notices_a_replacement_that_restores_the_snapshot(start_registry, tmp_path):
    """The stable version never registers again, so every result comes from the restored list."""

    async def check_callers():
        for client in clients:
            picked = await client.do("select_one", service="stock", group="DEFAULT_GROUP", clusters=[])
            assert picked["port"] == stable.port
        assert await spring.do("call", service="stock") == "stable"

    registry, pool = await start_registry()
    await registry.stop()  # An in-process registry takes over its ports.
    port, kinds = registry.http_port, ("java1", "java", "java3")
    async with (
        Backend(answer(b"stable")) as stable,
        Backend(answer(b"canary")) as canary,
        replaceable_registry(tmp_path, "stock", http_port=port, grpc_port=port + GRPC_PORT_OFFSET) as pods,
        Applications(registry.server, tmp_path) as applications,
    ):
        pool.require("spring")
        await pods.register(stable.port)
        clients = [await pool.start_client(kind) for kind in kinds]
        spring = await applications.start(
            "spring", "caller", properties={"spring.cloud.loadbalancer.cache.enabled": "false"}
        )
        await check_callers()
        for client in clients:
            await client.subscribe("marker")

        await pods.replace()
        await pods.register(canary.port, version="v2")
        await pods.register(stable.port, service="marker")
        while not all(any(seen.hosts for seen in client.seen("marker")) for client in clients):
            await check_callers()
        clients += [await pool.start_client(kind) for kind in kinds]
        await check_callers()
