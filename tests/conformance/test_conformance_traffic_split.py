"""Tests which Java frameworks follow the weights that express a traffic split."""

from __future__ import annotations

import asyncio
import functools

import pytest
from tests.support.sidecar.proxy_peers import Backend, answer

from sdks import until
from sdks.frameworks import (
    APPLICATION_LEVEL,
    INTERFACE_LEVEL,
    INTERFACE_SERVICE,
    Applications,
    wait_for_providers,
)

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(900)]


async def set_split(registry, service, percent):
    body = {"balancing": {"split": [{"selector": "track=canary", "percent": percent}]}}
    assert (await registry.ask("PUT", f"/services/{service}/settings", body=body))[0] in {200, 201}


async def test_spring_needs_the_nacos_load_balancer_except_at_zero_percent(start_registry, tmp_path):
    registry, clients = await start_registry()
    clients.require("spring")

    async def measure_share(caller, times=100):
        return [await caller.do("call", service="stock") for _ in range(times)].count("canary") / times

    async with (
        Backend(answer(b"stable")) as stable,
        Backend(answer(b"canary")) as canary,
        Applications(registry.server, tmp_path) as applications,
    ):
        for track, backend in (("stable", stable), ("canary", canary)):
            instance = {"ip": "127.0.0.1", "port": backend.port, "metadata": f"track={track}"}
            instance["metadata"] += ",preserved.heart.beat.timeout=900000,preserved.ip.delete.timeout=900000"
            await registry.ask("POST", "/nacos/v1/ns/instance", serviceName="stock", **instance)
        await set_split(registry, "stock", 10)
        default, weighted = await asyncio.gather(
            applications.start("spring", "default"),
            applications.start(
                "spring", "weighted", properties={"spring.cloud.loadbalancer.nacos.enabled": "true"}
            ),
        )
        assert await measure_share(default) == pytest.approx(0.5, abs=0.02)
        assert await measure_share(weighted, 500) == pytest.approx(0.1, abs=0.07)
        await set_split(registry, "stock", 100)
        for caller in (weighted, default):
            await until(functools.partial(measure_share, caller), lambda share: share == 1, timeout=120)


async def test_dubbo_ignores_a_split_and_no_call_fails(start_registry, tmp_path):
    registry, clients = await start_registry()
    clients.require("dubbo")
    services = ("greeter", INTERFACE_SERVICE)
    async with Applications(registry.server, tmp_path) as applications:
        await applications.provider("canary")
        for service in services:
            await registry.wait_for_native_instances(service, bool)
            path = "/nacos/v1/ns/instance/metadata/batch"
            await registry.ask("PUT", path, serviceName=f"DEFAULT_GROUP@@{service}", metadata="track=canary")
            assert await registry.native_instances(service, selector="track=canary")
        _, *consumers = await asyncio.gather(
            applications.provider("stable"),
            applications.consumer(INTERFACE_LEVEL),
            applications.consumer(APPLICATION_LEVEL),
        )
        for consumer in consumers:
            await wait_for_providers(consumer, "stable", "canary")
            await consumer.do("keep_calling")
        for percent in (5, 0, 100):
            for service in services:
                await set_split(registry, service, percent)
            await asyncio.sleep(8)  # The push has no visible effect to wait for.
            for consumer in consumers:
                assert (await consumer.do("report"))["failures"] == {}
                calls = await consumer.do("call", times=200)
                assert calls["failures"] == {}
                assert calls["responses"].keys() == {"stable", "canary"}
                assert calls["responses"]["canary"] / sum(calls["responses"].values()) > 0.25
