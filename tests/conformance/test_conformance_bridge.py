"""Dubbo applications call each other across a bridge, with a second Rollbook as the remote registry."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
import pytest_asyncio
from tests.support.nacos.bridged_registries import BridgeProcess

from sdks import RestartableRegistry
from sdks.frameworks import APPLICATION_LEVEL, INTERFACE, Applications, wait_for_providers
from sdks.registry_process import until

pytestmark = pytest.mark.thorough


@pytest_asyncio.fixture(loop_scope="session")
async def sides(start_registry, tmp_path):
    """Two registries, their applications, and two bridge replicas with the default settings."""
    # A bridge waits for the registry's initial sync, which lasts as long as --remove-after.
    # An idle Java client can be silent for 10 seconds, so it must not be much shorter than this.
    local, clients = await start_registry("--remove-after=15s")
    clients.require("dubbo")
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        remote = await enter(RestartableRegistry(tmp_path / "remote"))
        flags = f"--registry={local.address}", f"--registry-http-port={local.http_port}"

        async def start_bridge():
            bridge = await enter(BridgeProcess(*flags, f"--remote={remote.server}", "--name=east"))
            await bridge.wait_ready()
            return bridge

        yield SimpleNamespace(
            registries=(local, remote),
            local=await enter(Applications(local.server, tmp_path)),
            remote=await enter(Applications(remote.server, tmp_path)),
            bridges=await asyncio.gather(start_bridge(), start_bridge()),
            start_bridge=start_bridge,
        )


async def wait_for_mapping(sides, *applications):
    """Wait until both registries map the interface to these applications."""
    for registry in sides.registries:
        await until(
            lambda registry=registry: registry.ask("GET", f"/configs/{INTERFACE}", group="mapping"),
            lambda response: sorted(str(response[1]).split(",")) == sorted(applications),
        )


@pytest.mark.parametrize(
    ("providing", "consuming", "replicas", "protocol"),
    [
        ("local", "remote", 1, "dubbo"),
        ("remote", "local", 1, "dubbo"),
        ("local", "remote", 2, "tri"),
        ("remote", "local", 2, "tri"),
    ],
)
async def test_no_call_fails_during_rolling_updates_of_the_providers_and_the_bridge(
    sides, providing, consuming, replicas, protocol
):
    def start_provider(name):
        return getattr(sides, providing).provider(name, {"dubbo.protocol.name": protocol})

    providers = {f"old-{n}": await start_provider(f"old-{n}") for n in range(replicas)}
    await wait_for_mapping(sides, "greeter")
    consumer = await getattr(sides, consuming).consumer(APPLICATION_LEVEL)
    await wait_for_providers(consumer, *providers)
    await consumer.do("keep_calling")

    async def list_responders():
        """Make 30 calls and return the providers that have responded since the previous report.

        Fail the test if any call has failed, including the calls made in the background.
        """
        calls = await consumer.do("call", times=30)
        assert calls["failures"] == {}
        return set(calls["responses"])

    async def wait_for_current_providers():
        await until(list_responders, lambda names: names == set(providers))

    async def stop_provider(name):
        provider = providers.pop(name)
        if protocol == "tri":
            # When a Triple provider is stopped, it deregisters and immediately shuts down. A call that
            # arrives at that moment never receives a response. To imitate a pod being drained,
            # deregister the provider first and wait until the consumer stops calling it.
            await provider.do("deregister")
            await wait_for_current_providers()
        await provider.close()

    async def replace_bridge():
        sides.bridges.append(await sides.start_bridge())
        await sides.bridges.pop(0).end()

    for n in range(replicas):
        providers[f"new-{n}"], _ = await asyncio.gather(start_provider(f"new-{n}"), replace_bridge())
        await wait_for_current_providers()
        await asyncio.gather(stop_provider(f"old-{n}"), replace_bridge())
    for registry in sides.registries:
        await registry.wait_for_native_instances("greeter", lambda instances: len(instances) == replicas)
    await wait_for_current_providers()


async def test_consumers_find_an_interface_that_different_applications_provide_on_each_side(sides):
    await sides.local.provider()
    await sides.remote.start("dubbo", "legacy-greeter", role="provider", properties={})
    await wait_for_mapping(sides, "greeter", "legacy-greeter")
    for applications in (sides.local, sides.remote):
        await wait_for_providers(await applications.consumer(APPLICATION_LEVEL), "greeter", "legacy-greeter")
