"""Spring callers follow a traffic split with only the settings that the webhook gives them."""

import asyncio
import contextlib
import functools
import json
import re

import aiohttp
import pytest
from tests.support.kubernetes.rollbook_processes import Sidecar
from tests.support.network.ports import free_port
from tests.support.sidecar.proxy_peers import Backend, answer
from tests.support.timeouts import TIMEOUT

from rollbook_operator.webhook.core.spring_and_dubbo_variables import CACHE_VARIABLE, RIBBON_VARIABLE
from sdks import Sdk
from sdks.registry_process import free_port_pair

pytestmark = pytest.mark.timeout(900)

ENVIRONMENT = {variable["name"]: variable["value"] for variable in (CACHE_VARIABLE, RIBBON_VARIABLE)}
NACOS_WEIGHTS = {"spring.cloud.loadbalancer.nacos.enabled": "true"}
METADATA_WEIGHTS = {"spring.cloud.loadbalancer.configurations": "weighted"}
ROUTES = {"spring.cloud.gateway.routes": [{"id": "stock", "uri": "lb://stock", "predicates": ["Path=/who"]}]}


def thorough(*values, name):
    return pytest.param(*values, marks=pytest.mark.thorough, id=name)


@pytest.mark.parametrize(
    ("kind", "properties"),
    [
        pytest.param("gateway", {}, id="gateway"),
        thorough("spring-ribbon", {}, name="ribbon"),
        thorough("spring4", {}, name="newest"),
        thorough("spring", NACOS_WEIGHTS, name="nacos-weights"),
        thorough("spring", METADATA_WEIGHTS, name="metadata-weights"),
    ],
)
async def test_a_caller_follows_a_split_from_zero_to_everything(start_registry, tmp_path, kind, properties):
    async def call():
        if kind != "gateway":
            return await caller.do("call", service="stock")
        async with http.get(f"http://127.0.0.1:{port}/who", raise_for_status=True) as response:
            return await response.text()

    async def measure_share(times):
        return [await call() for _ in range(times)].count("canary") / times

    async def set_split(percent):
        split = [] if percent is None else [{"selector": "track=canary", "percent": percent}]
        body = {"balancing": {"split": split}}
        assert (await registry.ask("PUT", "/services/stock/settings", body=body))[0] in {200, 201}

    async def wait_for_share(expected, tolerance):
        """A failed call raises an exception, so every transition is also checked for failures."""
        async with asyncio.timeout(TIMEOUT):
            while await measure_share(200) != pytest.approx(expected, abs=tolerance):
                pass

    registry, clients = await start_registry()
    clients.require(kind)
    relay_port, port = free_port_pair(), free_port()
    async with contextlib.AsyncExitStack() as stack:
        http = await stack.enter_async_context(aiohttp.ClientSession())
        for track, weight in [("stable", 100)] * 3 + [("canary", 50)]:
            backend = await stack.enter_async_context(Backend(answer(track.encode())))
            lifetime = "preserved.heart.beat.timeout=900000,preserved.ip.delete.timeout=900000"
            instance = {"ip": "127.0.0.1", "port": backend.port, "metadata": f"track={track},{lifetime}"}
            instance["metadata"] += f",weight={weight}" if properties == METADATA_WEIGHTS else ""
            await registry.ask("POST", "/nacos/v1/ns/instance", serviceName="stock", **instance)
        await set_split(0)
        if kind == "gateway":
            await (await clients.client("go")).publish_config("caller.yaml", json.dumps(ROUTES))
        sidecar = Sidecar(registry.address, None, NACOS_PORT=str(relay_port), NACOS_SPRING="true")
        await (await stack.enter_async_context(sidecar)).wait_for_log_event("serving")
        start = functools.partial(
            Sdk, name="caller", port=port, properties=properties, environment=ENVIRONMENT
        )
        caller = await stack.enter_async_context(start(kind, f"127.0.0.1:{relay_port}", tmp_path / "caller"))
        assert await measure_share(200) == 0
        log_start = len(caller.log.read_text())

        await set_split(5)
        await wait_for_share(0.05, 0.04)
        share = await measure_share(3000 if properties == NACOS_WEIGHTS else 600)  # That balancer is random.
        print(f"{kind} sent {share:.2%} to the canary")
        assert 0.03 <= share <= 0.07
        assert (await registry.ask("GET", "/services/stock/split-callers"))[1]["total"] == 0
        for percent, expected, tolerance in ((50, 0.5, 0.1), (100, 1, 0), (None, 0.2, 0.1)):
            await set_split(percent)
            await wait_for_share(expected, tolerance)
        if properties != NACOS_WEIGHTS:  # That balancer logs a warning for every call, even without a split.
            assert re.findall(r".* (?:WARN|ERROR) .*", caller.log.read_text()[log_start:]) == []
