"""Tests for draining a pod while the registry restarts, which happens when their shared node is drained."""

import asyncio
import contextlib

import pytest
from tests.support.network import ports
from tests.support.programs.processes import RegistryProcess

from rollbook import Client
from rollbook.balance import eligible

CALLERS = 5


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("hooks", "disk"),
    [pytest.param(("wait",), "kept", marks=pytest.mark.thorough), (("self", "wait"), "lost")],
)
async def test_application_stops_after_its_callers_are_notified(run, tmp_path, hooks, disk):
    """Stop the registry, terminate the pod, and restart the registry with or without its data."""
    port = ports.free_port()
    address = f"127.0.0.1:{port}"
    sidecar = {"service": "orders", "ports": "8080", "ip": "10.0.0.1", "drain_timeout": 60.0}
    async with contextlib.AsyncExitStack() as stack:
        first = await stack.enter_async_context(RegistryProcess(tmp_path, "--session-port", str(port)))
        caller = await stack.enter_async_context(run(address, **sidecar))
        callers = [await stack.enter_async_context(Client(address)) for _ in range(CALLERS)]
        lists = [await client.subscribe("orders") for client in callers]
        for listed in lists:
            await listed.wait_for(eligible)
        await first.end()
        drains = [asyncio.create_task(caller.get(f"/drain/{hook}", hooks=True)) for hook in hooks]
        directory = tmp_path if disk == "kept" else tmp_path / "new"
        await stack.enter_async_context(RegistryProcess(directory, "--session-port", str(port)))
        _, drained = await drains[-1]
        assert drained["outcome"] == "acknowledged"
        assert [eligible(listed.instances) for listed in lists] == [()] * CALLERS
