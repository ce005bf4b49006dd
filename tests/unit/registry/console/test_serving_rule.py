"""The API, the CLI, and the console agree on whether a service can serve calls."""

import asyncio

import pytest
from click.testing import CliRunner
from tests.support.console.html_client import visitor
from tests.support.timeouts import until

from rollbook import Client
from rollbook.model import Instance
from rollbook.model.identifiers import ServiceKey
from rollbook.model.instances import can_serve_calls
from rollbook_cli.commands import main

pytestmark = pytest.mark.slow

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")
IDLE, OFFLINE, UNHEALTHY = {"weight": 0}, {"enabled": False}, {"alive": False}
V2 = {"metadata": {"version": "v2"}}
ALL_TO_V2 = {"balancing": {"split": [{"selector": "version=v2", "percent": 100}]}}

CASES = {
    "weight 0": ([IDLE], {}, False),
    "weight 0 and offline": ([IDLE, OFFLINE], {}, False),
    "weight 0 and unhealthy": ([IDLE, UNHEALTHY], {}, False),
    "offline and unhealthy": ([OFFLINE, UNHEALTHY], {}, False),
    "only unhealthy instances are called": ([IDLE, UNHEALTHY], {"protect_threshold": 0.5}, False),
    "one instance is left": ([IDLE, OFFLINE, UNHEALTHY, {}], {}, True),
    "a split falls back to a subset at 0%": ([IDLE | V2, {}], ALL_TO_V2, True),
    "a split has no fallback": ([IDLE | V2, OFFLINE], ALL_TO_V2, False),
}


@pytest.mark.parametrize(("instances", "settings", "can_serve"), CASES.values(), ids=CASES)
async def test_all_views_agree(start, instances, settings, can_serve):
    registry = await start(expiry_tick=0.02, unhealthy_after=300.0, remove_after=600.0)
    registry.server.registry.complete_initial_sync()
    await registry.request("PUT", "/services/orders/settings", json=settings)
    for port, fields in enumerate(instances, 1):
        await registry.request(
            "POST", "/services/orders/instances", json={"ip": "127.0.0.1", "port": port, **fields}
        )

    (count,) = (await registry.request("GET", "/services"))[1]["services"]
    assert count.get("cannot_serve", False) != can_serve
    for command in ("get services", "describe orders"):
        result = await asyncio.to_thread(CliRunner().invoke, main, [*command.split(), "--at", registry.url])
        assert ("cannot serve calls" in result.output) != can_serve, result.output
    async with visitor(registry) as ann:
        for path in ("", "/services", "/services?health=down", "/services/public/DEFAULT_GROUP/orders"):
            assert ("cannot serve calls" in await ann.open(f"/console{path}")) != can_serve, path

    outages = registry.server.registry.outages
    async with Client(registry.address) as caller:
        await caller.subscribe("orders")
        if not can_serve:
            await until(lambda: outages.find_outage(ORDERS))
            await registry.request(
                "POST", "/services/orders/instances", json={"ip": "127.0.0.1", "port": 8, **IDLE}
            )
            assert outages.find_outage(ORDERS).reason == "zero_weight"
        await registry.request("POST", "/services/orders/instances", json={"ip": "127.0.0.1", "port": 9})
        assert outages.find_outage(ORDERS) is None


@pytest.mark.parametrize(("ports", "can_serve"), [({0: 1}, True), ({0: 1, 80: 0}, False), ({}, False)])
def test_an_instance_without_a_port_counts_only_if_no_instance_has_one(ports, can_serve):
    instances = [Instance(key=str(port), ip="127.0.0.1", port=port, weight=w) for port, w in ports.items()]
    assert can_serve_calls(instances) == can_serve
