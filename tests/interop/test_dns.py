"""Runs the DNS guide's examples with dig, CoreDNS and HAProxy."""

import asyncio
import collections
import subprocess

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from tests.interop.dns_site import PROGRAMS, Site
from tests.support import timeouts
from tests.support.kubernetes.rollbook_processes import Sidecar, until
from tests.support.network.ports import free_port

pytestmark = pytest.mark.skipif(not all(PROGRAMS.values()), reason="run make test-interop")


@pytest.fixture
async def site(tmp_path):
    async with Site() as site:
        yield await site.start(tmp_path)


@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_dig_resolves_a_large_service_and_its_srv_targets(site, is_forwarded):
    port = free_port() if is_forwarded else site.port
    if is_forwarded:
        site.run(
            "coredns", "-conf", site.read_example("forward").replace(":53 {", f":{port} {{\nbind 127.0.0.1")
        )

    async def dig(*arguments):
        command = ["dig", "@127.0.0.1", "-p", str(port), *arguments]
        return (await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)).stdout

    ips = {f"127.0.1.{number}" for number in range(100)}
    for ip in ips:
        await site.registry.request("POST", "/services/Orders/instances", json={"ip": ip, "port": 80})
    await until(
        lambda: dig("+short", "orders.rollbook"), lambda seen: {*seen.split()} == ips, "all addresses"
    )
    records = (await dig("+short", "_orders._tcp.rollbook", "SRV")).splitlines()
    assert len(records) == 100
    assert (await dig("+short", records[0].split()[-1])).strip() in ips
    negative = await dig("oRdErS.RollBook", "AAAA")
    assert all(part in negative for part in ("NOERROR", "ANSWER: 0", "SOA", ";oRdErS.RollBook."))


async def test_haproxy_follows_a_rolling_restart_without_a_failed_request(site):
    results, port = collections.Counter(), free_port()
    defaults = "defaults\n mode http\n retries 0\n timeout connect 9s\n timeout client 9s\n timeout server 9s"
    frontend = f"frontend web\n bind 127.0.0.1:{port}\n default_backend orders"
    site.run("haproxy", "-f", f"{defaults}\n{frontend}\n{site.read_example('resolvers')}")

    async def call():
        try:
            async with site.http.get(f"http://127.0.0.1:{port}") as response:
                result = await response.text() if response.ok else response.status
        except aiohttp.ClientError as error:
            result = type(error)
        results[result] += 1
        return result

    async def keep_calling():
        while True:
            await call()

    async def start_provider(name):
        async def respond(_):
            return web.Response(text=name)

        server, hooks = await site.enter_async_context(RawTestServer(respond)), free_port()
        variables = {
            "SERVICE": "orders",
            "IP": "127.0.0.1",
            "PORT": str(server.port),
            "HOOKS_PORT": str(hooks),
        }
        await site.enter_async_context(Sidecar(site.registry.address, site.http, **variables))
        await until(call, lambda _: results[name], f"{name} receives a request")
        return server, hooks

    providers = [await start_provider(f"old-{number}") for number in range(2)]
    results.clear()
    load = asyncio.create_task(keep_calling())
    site.callback(load.cancel)
    await timeouts.until(lambda: len(results) >= 2)
    for number, (server, hooks) in enumerate(providers):
        async with site.http.get(f"http://127.0.0.1:{hooks}/drain/wait") as drained:
            assert (await drained.json())["outcome"] == "acknowledged"
        await server.close()
        await start_provider(f"new-{number}")
    assert results.keys() == {"old-0", "old-1", "new-0", "new-1"}
