"""``rollbook wait`` with a real registry."""

import asyncio
import sys

import pytest
from tests.support.network.ports import free_port
from tests.support.registry.catalog import an_entry
from tests.support.timeouts import TIMEOUT

from rollbook.model import ServiceList
from rollbook_cli.connection.api_client import UnreachableError
from rollbook_cli.services.wait import Goal, _wait_for_service

pytestmark = pytest.mark.slow


async def start_waiting(*arguments):
    return await asyncio.create_subprocess_exec(
        sys.executable, "-m", "rollbook_cli", "wait", *arguments,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip


async def finish(process):
    try:
        async with asyncio.timeout(TIMEOUT):
            output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    return process.returncode, output.decode()


async def test_wait_exits_when_enough_instances_are_healthy(start):
    port = free_port()
    waiting = await start_waiting("orders", "--healthy", "2", "-l", "version=2", "--at", f"127.0.0.1:{port}")
    registry = await start(http_port=port)
    client = await registry.client()
    new = {"version": "2"}
    entries = [an_entry(port=n, metadata=new, alive=n != 3) for n in (1, 3)]
    async with client.register(*entries, an_entry(port=2)):
        client.put(an_entry(port=3, metadata=new))
        assert await finish(waiting) == (0, "orders has 2 healthy instances\n")


async def test_wait_reports_unmet_conditions_on_timeout(start):
    registry = await start(heartbeat_interval=0.5, unhealthy_after=4, remove_after=5)
    at = ("--at", registry.url)
    client = await registry.client()
    async with client.register(an_entry(), an_entry(port=1, enabled=False)):
        waiting = await start_waiting("orders", "stock", "--timeout", "0", "--healthy", "2", *at)
        assert await finish(waiting) == (
            1,
            "Error: orders has 1 of 2 healthy instances; stock has 0 of 2 healthy instances\n",
        )
        waiting = await start_waiting("orders", "--gone", *at)
    assert await finish(waiting) == (0, "orders has no instances\n")


class VanishingRegistry:
    """Responds to the first request and is unreachable afterward."""

    url = "http://registry"
    is_stale = False

    def __init__(self):
        self.requests = 0

    async def fetch_json(self, *_, **__):
        await asyncio.sleep(0)
        self.requests += 1
        if self.requests > 1:
            raise UnreachableError("gone")
        return ServiceList(
            namespace="public",
            group="DEFAULT_GROUP",
            service="orders",
            revision="1.1",
            settled=True,
            instances=[],
        )


async def test_wait_pauses_between_retries_if_the_registry_is_unreachable():
    registry, missing = VanishingRegistry(), {}
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await _wait_for_service(registry, "orders", Goal(1), {}, missing, looks_once=False)
    assert missing == {"orders": "gone"}
    assert registry.requests < 10
