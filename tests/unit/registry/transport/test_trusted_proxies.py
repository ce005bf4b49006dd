"""A trusted proxy can name its client on every API, and nobody else can."""

import asyncio
import contextlib
import socket

import aiohttp
import grpc
import pytest
import structlog
from tests.support.console.html_client import visitor
from tests.support.nacos.grpc_client import RawGrpcClient, encode_nacos_message
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.registry.servers import RawSessionClient
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.transport.core.trusted_proxies import MAX_HOPS, TrustedProxies

pytestmark = pytest.mark.slow

PROXY, ANN, EVE = "10.0.8.1", "192.0.2.7", "198.51.100.9"
HERE, ELSEWHERE = ("127.0.0.1",), ("10.0.8.0/24",)
APP = "/configs/app.yaml"
NACOS_APP = "/nacos/v1/cs/configs?dataId=app.yaml&group=DEFAULT_GROUP"


def forwarded(address):
    return {"X-Forwarded-For": address}


@pytest.fixture
def audited():
    """A function that returns the audit events since its last call, as (action, address)."""
    with structlog.testing.capture_logs() as logged:

        def take():
            events = [(e["action"], e["address"]) for e in logged if e["event"] == "audit"]
            logged.clear()
            return events

        yield take


# --- the rule --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([], PROXY),
        ([""], PROXY),
        ([ANN], ANN),
        ([f"{EVE}, {ANN}"], ANN),
        ([f"{EVE},{ANN},\t10.0.8.2 , fd00::2"], ANN),
        ([EVE, ANN, "10.0.8.2"], ANN),
        ([f"127.0.0.1, 10.0.8.3, {ANN}"], ANN),
        (["10.0.8.3, 10.0.8.2"], "10.0.8.3"),
        ([f"{ANN}:443, 10.0.8.2:80"], ANN),
        (["2001:DB8:0::1"], "2001:db8::1"),
        (["[2001:db8::1]"], "2001:db8::1"),
        (["[2001:db8::1]:443"], "2001:db8::1"),
        ([f"::ffff:{ANN}, ::FFFF:a00:802"], ANN),
        (["[fe80::1%<b>]:80"], "fe80::1"),
        ([f"{EVE}, unknown"], PROXY),
        ([f"{EVE}, unknown, 10.0.8.2"], "10.0.8.2"),
        ([f"{EVE},"], PROXY),
        ([f"garbage, {ANN}"], ANN),
        (["x" * 100_000 + "," * 100_000 + ANN], ANN),
        ([EVE + ",10.0.8.2" * MAX_HOPS], "10.0.8.2"),
        *(
            ([text], PROXY)
            for text in ("localhost", "010.0.0.1", "1.2.3", "1.2.3.4:", "[::1", "\udcff", "::1%" + "x" * 200)
        ),
    ],
    ids=lambda value: ascii(value)[:50],
)
def test_the_client_is_the_nearest_address_that_is_not_a_trusted_proxy(values, expected):
    proxies = TrustedProxies(["10.0.8.0/24", "fd00::2"])
    assert proxies.resolve_client_address(PROXY, values) == expected
    assert proxies.resolve_client_address("10.0.9.1", values) == "10.0.9.1"
    assert TrustedProxies().resolve_client_address(PROXY, values) == PROXY


@pytest.mark.parametrize("network", ["10.0.8.0/24", "::ffff:10.0.8.0/120", PROXY])
@pytest.mark.parametrize("peer", [PROXY, f"::ffff:{PROXY}"])
def test_ipv4_mapped_addresses_are_equivalent_to_ipv4(network, peer):
    assert TrustedProxies([network]).resolve_client_address(peer, [ANN]) == ANN


@pytest.mark.parametrize("text", ["ingress", "10.0.8.1/24", "*", "0.0.0.0/0", "::/0", "::ffff:0:0/96"])
def test_an_invalid_or_unlimited_network_is_rejected(text):
    with pytest.raises(Problem, match="--trusted-proxies"):
        RegistrySettings(trusted_proxies=(text,))


# --- HTTP ------------------------------------------------------------------------------------------------


async def log_in(registry, api, address, password):
    """Return whether the administrator can log in from an address."""
    headers = forwarded(address)
    if api == "console":
        async with visitor(registry) as browser:
            browser.http.headers.update(headers)
            await browser.log_in("root", password)
            return browser.path != "/console/login"
    if api == "native":
        headers["Authorization"] = aiohttp.encode_basic_auth("root", password)
        return (await registry.exchange("GET", "/users", headers=headers))[0] == 200
    form = {"username": "root", "password": password}
    return (await registry.exchange("POST", "/nacos/v1/auth/login", data=form, headers=headers))[0] == 200


@pytest.mark.parametrize("api", ["console", "native", "nacos"])
@pytest.mark.parametrize("proxies", [HERE, ELSEWHERE, ()])
async def test_wrong_passwords_lock_out_only_the_visitor_who_sent_them(start, audited, api, proxies):
    registry = await start_with_users(lambda **settings: start(trusted_proxies=proxies, **settings))
    audited()
    for number in range(10):
        assert not await log_in(registry, api, f"203.0.113.{number}, {EVE}", f"wrong {number}")
    assert set(audited()) == {("login", EVE if proxies == HERE else "127.0.0.1")}
    assert not await log_in(registry, api, f"{ANN}, {EVE}", SECRET)
    assert await log_in(registry, api, ANN, SECRET) is (proxies == HERE)


async def test_each_request_on_a_shared_connection_has_its_own_address(start, connect, audited):
    registry = await start(trusted_proxies=HERE)
    raw = await connect(registry.server.http_port)
    cases = [
        (f"X-Forwarded-For: {ANN}\r\n", ANN),
        (f"x-forwarded-for: {EVE}\r\n", EVE),
        ("", "127.0.0.1"),
        (f"X-Real-IP: {EVE}\r\n", "127.0.0.1"),
        # The fast path leaves the remaining requests to aiohttp.
        (f"X-Forwarded-For: {EVE}\r\nX-Forwarded-For: {ANN}\r\n", ANN),
        (f"X-Forwarded-For: {EVE}\r\n", EVE),
        (f"Forwarded: for={EVE}\r\nX-Real-IP: {EVE}\r\n", "127.0.0.1"),
        (f"X-Forwarded-For: \xff{',' * 5000}{ANN}\r\n", ANN),
    ]
    connection = await until(lambda: next(iter(registry.server.connection_monitor.limiter), None))
    for number, (headers, expected) in enumerate(cases):
        head = f"PUT {APP} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: 4\r\n\r\n"
        await raw.say(f"{head}a: {number}".encode("latin-1"))
        assert (await raw.answer())[0] in {200, 201}
        assert audited() == [("config.publish", expected)]
        assert (connection.aiohttp_protocol is None) is (number < 4)
    assert expected in await registry.text(f"{APP}/history")


async def test_a_trailer_cannot_replace_the_forwarded_address(start, connect, audited):
    registry = await start(trusted_proxies=HERE)
    raw = await connect(registry.server.http_port)
    await raw.say(
        f"PUT {APP} HTTP/1.1\r\nHost: localhost\r\nX-Forwarded-For: {ANN}\r\n"
        f"Transfer-Encoding: chunked\r\n\r\n4\r\na: 1\r\n0\r\nX-Forwarded-For: {EVE}\r\n\r\n".encode()
    )
    await raw.answer()
    assert audited() == [("config.publish", ANN)]


async def test_malformed_http_from_a_proxy_is_still_rejected(start, connect):
    registry = await start(trusted_proxies=HERE)
    raw = await connect(registry.server.http_port)
    await raw.say(b"GET / HTTP/1.1\r\nnot a header\r\n\r\n")
    assert (await raw.answer())[0] == 400


async def test_a_change_in_the_console_names_the_visitor(start, audited):
    registry = await start(trusted_proxies=HERE)
    async with visitor(registry) as browser:
        browser.http.headers.update(forwarded(ANN))
        await browser.open("/console/new-namespace")
        await browser.submit(namespace="shop")
    assert audited() == [("namespace.write", ANN)]


async def start_with_beta(start, **settings):
    registry = await start(**settings)
    await registry.exchange("PUT", APP, data=b"regular")
    await registry.exchange("PUT", f"{APP}/gray/beta?ips={ANN}", data=b"beta")
    return registry


@pytest.mark.parametrize(
    ("proxies", "headers", "native", "nacos"),
    [
        (HERE, forwarded(ANN), b"beta", b"beta"),
        (HERE, forwarded(f"{ANN}, {EVE}"), b"regular", b"regular"),
        (HERE, {"X-Real-IP": ANN}, b"regular", b"regular"),
        (ELSEWHERE, forwarded(ANN), b"regular", b"regular"),
        ((), forwarded(ANN), b"regular", b"beta"),  # as in Nacos
    ],
)
async def test_gray_releases_match_the_resolved_address(start, proxies, headers, native, nacos):
    registry = await start_with_beta(start, trusted_proxies=proxies)
    assert (await registry.exchange("GET", APP, headers=headers))[1] == native
    assert (await registry.exchange("GET", NACOS_APP, headers=headers))[1] == nacos


async def test_udp_pushes_go_to_the_client_instead_of_the_proxy(start):
    registry = await start(trusted_proxies=HERE)
    with socket.socket(type=socket.SOCK_DGRAM) as receiver:
        receiver.bind(("127.0.0.2", 0))
        receiver.setblocking(False)
        path = f"/nacos/v1/ns/instance/list?serviceName=orders&udpPort={receiver.getsockname()[1]}"
        headers = {**forwarded("127.0.0.2"), "User-Agent": "Nacos-Java-Client:v1.4.8"}
        await registry.exchange("GET", path, headers=headers)
        await registry.exchange("POST", "/nacos/v1/ns/instance?serviceName=orders&ip=127.0.0.1&port=80")
        assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(receiver, 65536), TIMEOUT)


# --- sessions --------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def open_session(registry, address):
    url = f"{registry.url.rpartition(':')[0]}:{registry.server.session_port}/session"
    options = {"protocols": [protocol.MSGPACK_SUBPROTOCOL], "headers": forwarded(address)}
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(url, ssl=registry.tls or True, **options) as ws,
    ):
        yield RawSessionClient(ws, protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL))


@pytest.mark.parametrize(("proxies", "gray"), [(HERE, "beta"), (ELSEWHERE, "")])
async def test_a_session_has_the_address_of_its_handshake(start, proxies, gray):
    registry = await start_with_beta(start, trusted_proxies=proxies)
    async with open_session(registry, ANN) as session:
        config = await session.ask(protocol.SubscribeConfig(id=1, data_id="app.yaml"), protocol.Config)
    assert config.gray == gray


async def test_the_connection_limit_applies_to_each_visitor_instead_of_the_proxy(start):
    registry = await start(trusted_proxies=HERE, max_connections_per_address=1)
    counts = registry.server.connection_monitor.limiter._by_address
    async with open_session(registry, EVE), open_session(registry, ANN):
        with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
            async with open_session(registry, EVE):
                pass
        problem = await registry.problem("GET", "/namespaces", headers=forwarded(EVE))
        assert f"address {EVE} has reached its limit" in problem["detail"]
        # An idle connection in the proxy's pool does not count for the visitor who used it last.
        assert (await registry.exchange("GET", "/namespaces", headers=forwarded(PROXY)))[0] == 200
        assert counts == {EVE: 1, ANN: 1}
    await until(lambda: not counts)


# --- Nacos gRPC ------------------------------------------------------------------------------------------


class ForwardedGrpcClient(RawGrpcClient):
    """A client whose calls have the metadata that an HTTP/2 proxy would add."""

    def __init__(self, registry, address):
        super().__init__(registry.server.grpc_port)
        self.address = address
        request, streams = self._request, self._streams
        self._request = lambda data, **options: request(data, metadata=self._make_metadata(), **options)
        self._streams = lambda: streams(metadata=self._make_metadata())

    def _make_metadata(self):
        return [("x-forwarded-for", "203.0.113.1"), ("x-forwarded-for", self.address)]


@contextlib.asynccontextmanager
async def connect_grpc(registry, address, reported_ip=""):
    client = ForwardedGrpcClient(registry, address)
    try:
        client.call = await client.stream()
        await client.call.write(encode_nacos_message("ConnectionSetupRequest", reported_ip, abilityTable={}))
        await client.hear()
        yield client
    finally:
        await client.close()


GRPC = {"nacos_grpc": True, "grpc_port": 0}
KEY = {"dataId": "app.yaml", "group": "DEFAULT_GROUP"}


@pytest.mark.parametrize(
    ("proxies", "address", "reported", "content"),
    [
        (HERE, ANN, EVE, "beta"),
        (HERE, EVE, ANN, "regular"),
        (ELSEWHERE, ANN, "", "regular"),
        (ELSEWHERE, EVE, ANN, "beta"),  # as behind a TCP proxy
    ],
)
async def test_grpc_uses_the_forwarded_address(start, audited, proxies, address, reported, content):
    registry = await start_with_beta(start, trusted_proxies=proxies, **GRPC)
    audited()
    async with connect_grpc(registry, address, reported) as client:
        assert (await client.ask("ConfigQueryRequest", **KEY))[1]["content"] == content
        await client.ask("ConfigPublishRequest", content="new", **KEY)
    assert audited() == [("config.publish", address if proxies == HERE else "127.0.0.1")]


async def test_a_grpc_call_cannot_act_under_the_address_of_another_visitor(start, audited):
    registry = await start(trusted_proxies=HERE, **GRPC)
    async with connect_grpc(registry, ANN) as client:
        client.address = EVE
        _, body = await client.ask("ConfigPublishRequest", content="new", **KEY)
    assert "another client is already using this connection" in body["message"]
    assert audited() == []


async def test_the_grpc_connection_limit_applies_to_each_visitor(start):
    registry = await start(trusted_proxies=HERE, max_connections_per_address=1, **GRPC)
    async with connect_grpc(registry, EVE), connect_grpc(registry, ANN):
        second = ForwardedGrpcClient(registry, EVE)
        try:
            call = second._streams()
            assert await asyncio.wait_for(call.code(), TIMEOUT) == grpc.StatusCode.UNAVAILABLE
            assert f"address {EVE} has reached its limit" in await call.details()
        finally:
            await second.close()
