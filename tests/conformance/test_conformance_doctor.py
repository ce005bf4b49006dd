"""``rollbook doctor`` reports only the services that a real application is missing."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from rollbook_cli.commands import main
from sdks import until
from sdks.frameworks import INTERFACE, Applications, wait_for_providers

CONSUMER_PROPERTIES = {
    "dubbo.consumer.check": "false",
    # Dubbo 3.3.7 subscribes to the legacy name only on request, whereas older releases do so by default.
    "dubbo.registry.parameters": "[{nacos.subscribe.legacy-name:true}]",
}


@pytest.mark.thorough
@pytest.mark.parametrize(("version", "group"), [("", ""), ("1.0", ""), ("", "eu"), ("1.0", "eu")])
async def test_doctor_reports_a_dubbo_interface_once_and_only_while_it_is_missing(
    start_registry, tmp_path, version, group
):
    registry, clients = await start_registry()
    clients.require("dubbo")
    properties = {
        f"dubbo.{role}.{name}": value
        for role in ("provider", "consumer")
        for name, value in (("version", version), ("group", group))
        if value
    }

    async def list_warnings():
        result = await asyncio.to_thread(
            CliRunner().invoke, main, ["doctor", "--at", registry.url, "-o", "json"]
        )
        return [found["detail"] for found in json.loads(result.stdout) if found["subject"] == "subscriptions"]

    async with Applications(registry.server, tmp_path) as applications:
        consumer = await applications.consumer(properties | CONSUMER_PROPERTIES)
        await consumer.do("call")
        _, found = await registry.ask("GET", "/nacos/v1/ns/service/subscribers", serviceName=INTERFACE)
        assert found["count"] == (1 if version and group else 2)
        missing = f"public/DEFAULT_GROUP@@providers:{INTERFACE}:{version}:{group}"
        assert await until(list_warnings, bool) == [f"subscribed to but not registered: {missing}"]
        await applications.provider(properties=properties)
        await wait_for_providers(consumer, "greeter")
        await until(list_warnings, lambda warnings: not warnings)
