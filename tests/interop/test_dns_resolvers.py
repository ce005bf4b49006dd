"""Resolves names as programs do: with glibc through a forwarder, with nginx, and through a BIND stub zone."""

import asyncio
import collections
import contextlib
import json
import os
import subprocess
import sys

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from tests.interop.dns_site import PROGRAMS, Site
from tests.support.kubernetes.rollbook_processes import until
from tests.support.network.ports import free_port

pytestmark = pytest.mark.skipif(not all(PROGRAMS.values()) or os.geteuid(), reason="run make test-interop")

# glibc and stub zones use only port 53, so each server needs a loopback address of its own.
FORWARDER, SIDECAR = "127.0.53.1", "127.0.53.2"
STABLE, NEAREST = ("127.200.0.1", "127.200.0.2"), "127.0.0.2"

RESOLVE = """
import json, socket, sys
def resolve(name):
    try:
        return [found[4][0] for found in socket.getaddrinfo(name, 80, type=socket.SOCK_STREAM)]
    except socket.gaierror:
        return []
print(json.dumps([resolve(name) for name in sys.argv[1:]]))
"""


async def getaddrinfo(site, *names):
    """Return the addresses of each name, in a process whose only name server is the forwarder."""
    (site.directory / "resolv.conf").write_text(f"nameserver {FORWARDER}\n")
    script = f'mount --bind {site.directory}/resolv.conf /etc/resolv.conf && exec "$@"'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", sys.executable, "-c", RESOLVE, *names]
    return json.loads(await asyncio.to_thread(subprocess.check_output, command))


async def register(site, service, ip, query="", port=80, **fields):
    path = f"/services/{service}/instances?{query}"
    assert (await site.registry.request("POST", path, json={"ip": ip, "port": port, **fields}))[0] < 300


async def set_split(site, percent):
    body = {"balancing": {"split": [{"selector": "track=canary", "percent": percent}]}}
    assert (await site.registry.request("PUT", "/services/orders/settings", json=body))[0] < 300


def forward(site):
    site.run("coredns", "-conf", site.read_example("forward").replace(":53 {", f":53 {{\nbind {FORWARDER}"))


async def test_getaddrinfo_resolves_every_kind_of_name_and_instance(tmp_path):
    async with Site() as site:
        await site.start(tmp_path)
        site.registry.core.complete_initial_sync()
        forward(site)
        await register(site, "Orders", "127.0.1.1")
        await register(site, "orders", "127.0.1.2", "group=pay")
        await register(site, "stock.pay", "127.0.1.3")
        await register(site, "orders", "127.0.1.4", "namespace=shop")
        await register(site, "orders", "127.0.1.5", "namespace=shop&group=pay")
        await register(site, "six", "::1")
        await register(site, "database", "localhost")
        for number in range(100):
            await register(site, "large", f"127.0.2.{number}")
        await until(lambda: getaddrinfo(site, "orders.rollbook"), any, "the forwarder runs")
        expected = {
            "oRders": "127.0.1.1",
            "_orders._tcp": "127.0.1.1",
            "orders.pay": "127.0.1.2",
            "stock.pay": "127.0.1.3",
            "orders.shop.ns": "127.0.1.4",
            "orders.pay.shop.ns": "127.0.1.5",
            "127-0-1-9.addr": "127.0.1.9",
            "six": "::1",
        }
        found = await getaddrinfo(site, *(f"{name}.rollbook" for name in expected))
        assert found == [[ip] for ip in expected.values()]
        by_name, large, unknown = await getaddrinfo(site, "database.rollbook", "large.rollbook", "x.rollbook")
        assert ("127.0.0.1" in by_name, len(large), unknown) == (True, 100, [])


@pytest.mark.parametrize("limit", ["0", "1"])
async def test_glibc_follows_a_split_although_it_sorts_the_addresses(tmp_path, limit):
    async with Site() as site:
        await site.start(tmp_path, DNS_MAX_ADDRESSES=limit)
        forward(site)
        for ip in STABLE:
            await register(site, "orders", ip)
        await register(site, "orders", NEAREST, metadata={"track": "canary"})
        await set_split(site, 5)
        await until(lambda: getaddrinfo(site, "orders.rollbook"), any, "the forwarder runs")
        first = collections.Counter(ips[0] for ips in await getaddrinfo(site, *["orders.rollbook"] * 3000))
    print(first)
    assert 0.03 <= first[NEAREST] / 3000 <= 0.07
    assert limit == "0" or min(first[ip] for ip in STABLE) > 1200


async def test_nginx_follows_a_split_over_time(tmp_path):
    """Each location has a resolver with its own cache, which stands for one second of a single resolver."""

    async def respond(request):
        return web.Response(text=request.transport.get_extra_info("sockname")[0])

    async def call(number):
        with contextlib.suppress(aiohttp.ClientConnectorError):
            async with site.http.get(f"http://127.0.0.1:{port}/{number}") as response:
                return await response.text()

    async with Site() as site:
        await site.start(tmp_path)
        port, backend_port = free_port(), free_port()
        for ip, track in ((STABLE[0], "stable"), (NEAREST, "canary")):
            await site.enter_async_context(RawTestServer(respond, host=ip, port=backend_port))
            await register(site, "orders", ip, port=backend_port, metadata={"track": track})
        await set_split(site, 5)
        example = site.read_example("proxy_pass").replace(":8080", f":{backend_port}")
        locations = "".join(example.replace("location /", f"location = /{n}") for n in range(2000))
        server = f"server {{ listen 127.0.0.1:{port}; {locations} }}"
        main = f"daemon off; master_process off; pid {tmp_path}/pid; error_log stderr;"
        site.run(
            "nginx", "-c", f"{main} events {{ worker_connections 8192; }} http {{ access_log off; {server} }}"
        )
        await until(lambda: call(0), bool, "nginx runs")
        served = collections.Counter([await call(number) for number in range(2000)])
    print(served)
    assert served.keys() == {STABLE[0], NEAREST}
    assert 0.03 <= served[NEAREST] / 2000 <= 0.07


async def test_bind_accepts_a_stub_zone_and_minimizes_its_queries(tmp_path):
    async with Site() as site:
        await site.start(tmp_path, DNS_HOST=SIDECAR, DNS_PORT="53")
        site.registry.core.complete_initial_sync()
        await register(site, "orders", "127.0.1.2", "group=pay")
        # These hints keep BIND from contacting the real root servers.
        (tmp_path / "hints").write_text(f". 3600 NS root.\nroot. 3600 A {SIDECAR}\n")
        port = free_port()
        configuration = f"""
            options {{
                directory "{tmp_path}"; pid-file none; session-keyfile none; dnssec-validation no;
                listen-on port {port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }}; qname-minimization strict;
            }};
            controls {{ }};
            zone "rollbook" {{ type stub; primaries {{ {SIDECAR}; }}; }};
            zone "." {{ type hint; file "hints"; }};
        """
        site.run("named", "-gc", configuration)

        async def dig():
            command = ["dig", "@127.0.0.1", "-p", str(port), "+short", "orders.pay.rollbook"]
            return (await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)).stdout

        await until(dig, "127.0.1.2\n".__eq__, "BIND resolves the name")
