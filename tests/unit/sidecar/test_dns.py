"""Tests the DNS server with a real registry. `tests/interop` has the tests with real clients."""

import asyncio
import collections
import contextlib
import random
import socket
import subprocess
import sys

import dns.asyncquery
import dns.message
import pytest
import structlog.testing
from dns import flags, rcode
from tests.support.kubernetes.rollbook_processes import until as poll
from tests.support.nacos.migration_cli import Cli
from tests.support.network.ports import free_port
from tests.support.platforms.markers import requires_loopback_range
from tests.support.registry.catalog import an_entry
from tests.support.registry.logins import CHEAP
from tests.support.registry.servers import starter
from tests.support.timeouts import TIMEOUT

from rollbook_registry.api.sessions.core.message_handlers import RegistrySession
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.password_verification import PasswordHasher
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.dns import server
from rollbook_sidecar.dns.core.messages import Zone
from rollbook_sidecar.settings import SidecarSettings

pytestmark = pytest.mark.slow


class Scene:
    @contextlib.asynccontextmanager
    async def running(self, registry, **settings):
        self.registry, self.port = registry, free_port()
        ports = {"lookup_port": 0, "hooks_port": 0, "dns_port": self.port}
        settings = {"first_lookup_timeout": TIMEOUT} | settings
        self.sidecar = Sidecar(SidecarSettings(registry=(registry.address,), **ports, **settings))
        async with self.sidecar.running():
            yield self

    async def ask(self, name, type_="A", send=dns.asyncquery.udp, **options):
        query = dns.message.make_query(name if name.endswith(".") else f"{name}.rollbook", type_, **options)
        return await send(query, "127.0.0.1", port=self.port, timeout=TIMEOUT)

    async def resolve(self, name, type_="A"):
        return [str(record) for records in (await self.ask(name, type_)).answer for record in records]


async def open_provider(registry, **options):
    session = await registry.open_raw_session(**options)
    await session.attach()
    return session.register


@pytest.fixture
async def scene(tmp_path):
    async with starter(tmp_path) as start, Scene().running(await start(), max_services=3) as scene:
        scene.register = await open_provider(scene.registry)
        await scene.sidecar.client.wait_connected()
        assert (await scene.ask("unknown")).rcode() == rcode.SERVFAIL
        scene.registry.core.subscriptions.end_initial_sync()
        yield scene


async def test_names_match_without_case(scene):
    await scene.register(an_entry(service="Orders"), an_entry(service="orders.V2", ip="10.0.0.2"))
    assert (await scene.ask("orders.pay")).rcode() == rcode.NXDOMAIN
    await scene.register(an_entry(group="Pay", ip="10.0.0.3"), an_entry(namespace="Shop", ip="10.0.0.4"))
    names = {"oRDers": 1, "orders.default_group": 1, "orders.v2": 2, "orders.PAY": 3, "_orders._tcp.pay": 3}
    for name, number in (names | {"orders.pay.group": 3, "orders.shop.ns": 4, "ORDERS": 1}).items():
        assert str((await scene.ask(name)).answer[0]) == f"{name}.rollbook. 1 IN A 10.0.0.{number}"


async def test_services_that_differ_only_in_case_are_reported(scene):
    await scene.register(an_entry(), an_entry(service="Orders", ip="10.0.0.2"))
    with structlog.testing.capture_logs() as logged:
        assert await scene.resolve("Orders") == ["10.0.0.1"]
    assert [entry["hidden"] for entry in logged if "hidden" in entry] == ["public/DEFAULT_GROUP@@Orders"]


async def test_negative_responses_have_an_soa_and_other_domains_are_refused(scene):
    await scene.register(an_entry(), an_entry(service="down", alive=False))
    for name, code in {"orders": 0, "down": 0, "_tcp": 0, "10-0-0-1.addr": 0, "x": rcode.NXDOMAIN}.items():
        response = await scene.ask(name, "AAAA")
        assert (response.rcode(), response.answer, response.authority[0][0].minimum) == (code, [], 1)
    refused = await scene.ask("example.org.")
    assert (refused.rcode(), refused.flags & flags.RA) == (rcode.REFUSED, 0)
    assert (await scene.ask("orders", use_edns=1)).rcode() == rcode.BADVERS


async def test_ipv6_addresses_and_host_names(scene, monkeypatch):
    async def fail(*_):
        raise socket.gaierror

    monkeypatch.setattr(server, "lookup_host", fail)
    await scene.register(an_entry(ip="fd00::1"), an_entry(service="db", ip="db.invalid"))
    (srv,) = await scene.resolve("orders", "SRV")
    assert (
        await scene.resolve("orders", "AAAA") == await scene.resolve(srv.split()[-1], "AAAA") == ["fd00::1"]
    )
    assert await scene.resolve("db") == ["db.invalid."]
    assert await scene.resolve("db", "SRV") == ["0 65535 8080 db.invalid."]


async def test_responses_follow_eligibility_weights_and_splits(scene):
    kinds = [{"weight": 3}, {}, {"metadata": {"v": "2"}}, {"metadata": {"v": "3"}}]
    kinds += [{"alive": False}, {"enabled": False}, {"weight": 0}]
    await scene.register(*(an_entry(ip=f"10.0.1.{n}", **fields) for n, fields in enumerate(kinds)))
    assert len(await scene.resolve("orders")) == 4
    split = [{"selector": "v=2", "percent": 60}, {"selector": "v=3", "percent": 0}]
    status, body, _ = await scene.registry.request(
        "PUT", "/services/orders/settings", json={"balancing": {"split": split}}
    )
    assert status < 300, body
    await poll(lambda: scene.resolve("orders"), lambda seen: len(seen) < 3, "the split")
    responses = [await scene.resolve("orders") for _ in range(1000)]
    assert {tuple(sorted(ips)) for ips in responses} == {("10.0.1.0", "10.0.1.1"), ("10.0.1.2",)}
    first = collections.Counter(ips[0] for ips in responses)
    assert first == pytest.approx({"10.0.1.0": 300, "10.0.1.1": 100, "10.0.1.2": 600}, abs=90)
    weights = sorted(int(record.split()[1]) for record in await scene.resolve("orders", "SRV"))
    assert weights == pytest.approx([10922, 32768, 65535], abs=1)


@pytest.mark.parametrize(
    ("stable", "canary", "type_", "expected"),
    [
        pytest.param("10.0.0.1", "fd00::2", "A", {"10.0.0.1": 1}, marks=pytest.mark.thorough),
        ("10.0.0.1", "fd00::2", "AAAA", {"": 0.8, "fd00::2": 0.2}),
        ("localhost", "10.0.0.2", "A", {"127.0.0.1": 0.8, "10.0.0.2": 0.2}),
    ],
)
async def test_a_canary_with_another_kind_of_address_keeps_its_share(scene, stable, canary, type_, expected):
    body = {"balancing": {"split": [{"selector": "v=2", "percent": 20}]}}
    await scene.registry.request("PUT", "/services/orders/settings", json=body)
    await scene.register(an_entry(ip=stable), an_entry(ip=canary, metadata={"v": "2"}))
    last = collections.Counter([["", *await scene.resolve("orders", type_)][-1] for _ in range(400)])
    assert {ip: count / 400 for ip, count in last.items()} == pytest.approx(expected, abs=0.12)


async def test_a_name_above_a_service_exists(scene):
    async def codes(*names):
        return {(await scene.ask(name)).rcode() for name in names}

    parents = ("pay", "pay.shop.ns", "v2", "b.v2", "c.pay")
    assert await codes(*parents) == {rcode.NXDOMAIN}
    grouped = (an_entry(service="a.c", group="Pay"), an_entry(group="pay", namespace="shop"))
    await scene.register(*grouped, an_entry(service="a.b.V2"))
    assert await codes(*parents) == {rcode.NOERROR}
    assert await codes("a", "c", "b.pay", "pay.other.ns") == {rcode.NXDOMAIN}


@requires_loopback_range
@pytest.mark.parametrize("host", ["0.0.0.0", "::"])
async def test_a_wildcard_listener_responds_from_the_address_that_was_asked(tmp_path, host):
    async with starter(tmp_path) as start, Scene().running(await start(), dns_host=host) as scene:
        query = dns.message.make_query("rollbook", "NS")
        response = await dns.asyncquery.udp(query, "127.0.0.2", port=scene.port, timeout=TIMEOUT)
    assert str(response.answer[0]) == "rollbook. 1 IN NS 127-0-0-2.addr.rollbook."
    assert str(response.additional[0]) == "127-0-0-2.addr.rollbook. 1 IN A 127.0.0.2"


async def test_a_large_response_fills_the_datagram_and_is_complete_over_tcp(scene):
    await scene.register(*(an_entry(ip=f"10.0.1.{n}") for n in range(100)))
    for options, limit in (({}, 512), ({"payload": 4096}, 1232), ({"payload": 700}, 700)):
        response = await scene.ask("orders", **options)
        assert response.flags & flags.TC
        assert limit - 16 < len(response.wire) <= limit
    response = await scene.ask("orders", "SRV", dns.asyncquery.tcp)
    assert (len(response.answer[0]), len(response.additional), response.flags & flags.TC) == (100, 100, 0)


async def test_unknown_names_evict_nothing_and_share_requests(scene, monkeypatch):
    await scene.register(an_entry())
    await scene.resolve("orders")
    requests, handle = [], RegistrySession._handle_find
    monkeypatch.setattr(RegistrySession, "_handle_find", lambda *given: requests.append(1) or handle(*given))
    responses = await asyncio.gather(*(scene.ask(f"unknown-{n}") for n in range(150)))
    assert {response.rcode() for response in responses} == {rcode.NXDOMAIN}
    assert len(requests) < 50
    assert [snapshot.service.name for snapshot in scene.sidecar.cache.list_snapshots()] == ["orders"]


async def test_a_sidecar_that_restarts_during_an_outage_serves_its_cache(tmp_path):
    async with starter(tmp_path) as start, Scene().running(await start(), cache_dir=tmp_path) as scene:
        await (await open_provider(scene.registry))(an_entry(service="Orders"))
        await poll(lambda: scene.resolve("orders"), bool, "the address")
    async with scene.running(scene.registry, cache_dir=tmp_path, first_lookup_timeout=1.0):
        assert await scene.resolve("orders") == ["10.0.0.1"]
        assert (await scene.ask("other")).rcode() == rcode.SERVFAIL


async def test_responses_follow_the_roles_of_the_sidecar(tmp_path):
    (tmp_path / "token").write_text("ann:a-long-password")
    root = "root:a-long-password"
    async with starter(tmp_path) as start:
        registry = await start(auth="users", service_roles=True)
        registry.core.complete_initial_sync()
        registry.server.logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
        for name in ("root", "ann"):
            users = registry.server.logins.users
            await users.create_user(name, "a-long-password", by=UNRESTRICTED_CLIENT, admin=name == "root")
        (tmp_path / "root").write_text(root)
        cli = Cli(registry, f"--token-file={tmp_path / 'root'}")

        async def run(text):
            result = await cli.run(*text.split())
            assert result.exit_code == 0, result.output

        (await registry.client(token=lambda: root)).put(an_entry(), an_entry(service="secret"))
        await run("roles set vm --user ann --read-services public/*/orders")
        async with Scene().running(registry, token_file=tmp_path / "token") as scene:
            await poll(lambda: scene.resolve("orders"), bool, "the address")
            assert await scene.resolve("secret") == []
            await run("roles delete vm")
            await poll(lambda: scene.resolve("orders"), lambda seen: not seen, "the revocation")


@pytest.mark.parametrize("count", [600, pytest.param(3000, marks=pytest.mark.thorough)])
def test_a_damaged_query_is_ignored_or_receives_a_valid_response(count):
    rng, zone = random.Random(1), Zone("rollbook", "public")
    original = dns.message.make_query("_a._tcp.b.rollbook", "SRV", use_edns=0, id=1).to_wire()
    for _ in range(count):
        data = bytearray(original)
        for _ in range(2):
            data[rng.randrange(3, len(data))] = rng.randrange(256)
        data = bytes(data[: rng.randrange(200)])
        if query := zone.parse_query(data):
            response = zone.encode_response(data, query, query.code, query.records, is_tcp=False)
            assert dns.message.from_wire(response).id == 1


def test_dnspython_is_not_loaded_while_dns_is_off():
    code = "import sys, rollbook_sidecar.app, rollbook_sidecar.cli; sys.exit('dns' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
