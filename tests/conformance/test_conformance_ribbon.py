"""Tests the variable with which the webhook shortens Ribbon's refresh interval of 30 seconds."""

import pytest
from tests.support.sidecar.proxy_peers import Backend, answer

from rollbook_operator.webhook.core.spring_and_dubbo_variables import RIBBON_VARIABLE
from sdks import Sdk, entry, until

pytestmark = pytest.mark.thorough

BEFORE_DEFAULT_REFRESH = 15
"""The seconds to wait for a change. This must stay well below Ribbon's default interval of 30 seconds."""


async def test_ribbon_follows_each_change_well_within_its_default_interval(start_registry, tmp_path):
    registry, clients = await start_registry()
    clients.require("spring-ribbon")
    environment = {RIBBON_VARIABLE["name"]: RIBBON_VARIABLE["value"]}
    async with (
        Backend(answer(b"blue")) as blue,
        Backend(answer(b"green")) as green,
        Sdk("spring-ribbon", registry.server, tmp_path, name="caller", environment=environment) as caller,
    ):
        provider = await clients.client("go")
        for name, backend in [("blue", blue), ("green", green)] * 2:
            await provider.register("stock", entry(backend.port, ip="127.0.0.1"))
            await until(
                lambda: caller.do("call", service="stock"), name.__eq__, timeout=BEFORE_DEFAULT_REFRESH
            )
