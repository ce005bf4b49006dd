"""Real Spring applications with real sidecars keep working while the registry restarts among a large fleet.

Set ``ROLLBOOK_FLEET_PODS`` to a multiple of 10 to change the number of simulated pods.
"""

import asyncio
import contextlib
import os

import pytest
from benchmarks.fleet import load
from benchmarks.fleet.installation import OPERATOR_ACCOUNT, open_installation
from benchmarks.fleet.restart import restart_server
from tests.support.kubernetes.rollbook_processes import Sidecar
from tests.support.timeouts import LONG_TIMEOUT

from rollbook import Client
from sdks import SdkError, until
from sdks.registry_process import free_port_pair

FLEET_SIZE = int(os.environ.get("ROLLBOOK_FLEET_PODS", "2000"))
PODS = {
    "provider": load.Pod("11111111-2222-3333-4444-555555555555", "127.2.0.1"),
    "caller": load.Pod("11111111-2222-3333-4444-666666666666", "127.2.0.2"),
}


async def start_application(name, installation, stack, clients, directory):
    """Start a sidecar, and a Spring application that reaches the registry through it."""
    pod, port = PODS[name], free_port_pair()
    token_file = directory / f"{name}-token"
    token_file.write_text(installation.issue_token(pod.uid))
    sidecar = Sidecar(
        installation.session_address, None, NACOS_PORT=str(port), TOKEN_FILE=str(token_file),
        REGISTRY_CA=installation.authority.pem, OWNER=pod.uid, IP=pod.ip,
    )  # fmt: skip
    await stack.enter_async_context(sidecar)
    await sidecar.wait_for_log_event("serving")
    properties = {
        "server.address": pod.ip,
        "spring.cloud.nacos.discovery.ip": pod.ip,
        "spring.cloud.nacos.discovery.namespace": load.NAMESPACE,
        "spring.cloud.nacos.config.namespace": load.NAMESPACE,
        # The load balancer's cache would hide a list that briefly lacks the provider.
        "spring.cloud.loadbalancer.cache.enabled": "false",
    }
    return await clients.start_client("spring", server=f"127.0.0.1:{port}", name=name, properties=properties)


async def call_provider(caller):
    """Return the provider's name, or the error that the call raised."""
    try:
        return await caller.do("call", service="provider")
    except SdkError as error:
        return str(error)


async def publish_greeting(installation, greeting):
    token = installation.issue_token("operator", OPERATOR_ACCOUNT)
    async with Client(
        installation.session_address,
        token=lambda: token,
        ssl=installation.authority.trusted(),
        http_port=installation.server.port,
    ) as client:
        for name in PODS:
            await client.publish_config(f"{name}.yaml", f"greeting: {greeting}\n", namespace=load.NAMESPACE)


@pytest.mark.thorough
@pytest.mark.timeout(900)
async def test_spring_applications_fail_no_call_while_the_registry_restarts_among_a_fleet(
    own_clients, tmp_path
):
    own_clients.require("spring", "go")
    await asyncio.to_thread(load.build_generator)
    async with contextlib.AsyncExitStack() as stack:
        installation = await stack.enter_async_context(open_installation("production"))
        await publish_greeting(installation, "before")
        fleet = await stack.enter_async_context(
            installation.run_fleet(FLEET_SIZE, other_pods=list(PODS.values()))
        )
        assert await fleet.wait_until_ready(LONG_TIMEOUT), fleet.last_error
        provider, caller = [
            await start_application(name, installation, stack, own_clients, tmp_path) for name in PODS
        ]

        async def read_greetings():
            return [await application.do("greeting") for application in (provider, caller)]

        await until(lambda: call_provider(caller), lambda response: response == "provider")
        assert await read_greetings() == ["before", "before"]

        responses = []
        async with asyncio.TaskGroup() as tasks:
            restarting = tasks.create_task(
                restart_server(installation, fleet, downtime=10, patience=LONG_TIMEOUT, watch=20)
            )
            while not restarting.done():
                responses.append(await call_provider(caller))
                await asyncio.sleep(0.05)

        assert set(responses) == {"provider"}
        assert len(responses) >= 100
        assert restarting.result().list_problems() == []

        await publish_greeting(installation, "after")
        await until(read_greetings, lambda greetings: greetings == ["after", "after"])
        assert await call_provider(caller) == "provider"
