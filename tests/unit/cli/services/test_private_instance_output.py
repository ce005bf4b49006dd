"""The CLI and the console show private instances, and point out a network that may be missing."""

from __future__ import annotations

import pytest
from tests.support.nacos.grpc_client import connected
from tests.support.registry.catalog import ORDERS
from tests.support.timeouts import until

from rollbook_common.api.private_instances import MISSING_NETWORK_ADVICE

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("capture_logs")]


@pytest.fixture
async def registry(start):
    return await start(shared_networks=("public=10.0.0.0/8",), nacos_grpc=True, grpc_port=0, expiry_tick=0.01)


async def test_private_instances_are_shown_and_can_be_taken_offline(registry, run):
    async with connected(registry.server.grpc_port, client_ip="192.0.2.9") as laptop:
        await laptop.register(80, ip="192.0.2.1")
        for command in ("describe", "explain"):
            _, output = await run(command, "orders")
            assert "private to 192.0.2.1, 192.0.2.9" in output
            assert MISSING_NETWORK_ADVICE not in output
        await laptop.subscribe()
        await until(lambda: registry.core.outages.may_lack_network(ORDERS))
        doctor = ("doctor", "--session-port", str(registry.server.session_port))
        for command in (("describe", "orders"), ("explain", "orders"), doctor):
            assert "a network may be missing" in " ".join((await run(*command))[1].split())
        page = await registry.text("/console/services/public/DEFAULT_GROUP/orders")
        assert MISSING_NETWORK_ADVICE in page
        assert "192.0.2.1, 192.0.2.9" in page
        assert "1 private" in await registry.text("/console/services")
        code, output = await run("offline", "orders", "192.0.2.1:80")
        assert code == 0, output
        assert "offline, private to" in (await run("describe", "orders"))[1]
