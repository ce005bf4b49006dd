"""Tests for UDP pushes to Nacos 1.x clients."""

import asyncio
import gzip
import json

import pytest
from tests.support.nacos.http_client import JAVA, Nacos
from tests.support.registry.catalog import ORDERS, an_entry
from tests.support.timeouts import until

from rollbook_registry.api.nacos.udp import MAX_ACK_BYTES, NacosUdpCodec, supports_udp_push

pytestmark = pytest.mark.slow

INSTANCE = {"serviceName": "orders", "ip": "10.0.0.1"}
FORMS = {"text": str, "number": int}


class UdpPushClient(asyncio.DatagramProtocol):
    """A client that records pushes and acknowledges them unless ``encode_token`` is None."""

    def __init__(self, encode_token):
        self.encode_token = encode_token
        self.raw = []
        self.received = asyncio.Event()

    def connection_made(self, transport):
        self.transport = transport
        self.port = transport.get_extra_info("sockname")[1]

    def datagram_received(self, data, addr):
        self.raw.append(data)
        self.received.set()
        if self.encode_token is not None:
            token = self.encode_token(self.read(data)["lastRefTime"])
            ack = json.dumps({"type": "push-ack", "lastRefTime": token, "data": ""})
            self.transport.sendto(ack.encode(), addr)

    @staticmethod
    def read(data):
        return json.loads(gzip.decompress(data) if data[:2] == b"\x1f\x8b" else data)

    @property
    def pushes(self):
        return [self.read(data) for data in self.raw]

    @property
    def ports(self):
        """The ports in the newest list."""
        return {h["port"] for h in json.loads(self.pushes[-1]["data"])["hosts"]} if self.raw else None


@pytest.fixture
async def listen():
    transports = []

    async def listen(encode_token=str):
        transport, client = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: UdpPushClient(encode_token), local_addr=("127.0.0.1", 0)
        )
        transports.append(transport)
        return client

    yield listen
    for transport in transports:
        transport.close()


async def subscribe(registry, client, *, agent=JAVA, **query):
    parameters = {"serviceName": "orders", "udpPort": client.port, "clientIP": "192.0.2.1", **query}
    return await Nacos(registry).ok("GET", "/ns/instance/list", **parameters, headers={"User-Agent": agent})


def count_pushes(registry, outcome):
    return registry.server.metrics.get_sample_value("rollbook_udp_pushes_total", {"outcome": outcome})


@pytest.mark.parametrize("form", FORMS)
async def test_client_with_udp_port_gets_pushes(start, listen, form):
    registry = await start(udp_retry=60.0)
    client = await listen(FORMS[form])
    first = await subscribe(registry, client, clusters="DEFAULT")
    await Nacos(registry).ok("POST", "/ns/instance", **INSTANCE, port=1, metadata="k=v")
    await until(lambda: client.ports == {1})
    await until(lambda: count_pushes(registry, "acknowledged") == 1)
    push = client.pushes[0]
    assert push.keys() == {"type", "data", "lastRefTime"}
    assert push["type"] == "dom"
    assert 1_700_000_000_000_000 < push["lastRefTime"] < 2**53
    info = json.loads(push["data"])
    # Clients build their cache key from these fields, so the push omits the group and echoes the clusters.
    assert (info["name"], "groupName" in info, info["clusters"]) == (
        "DEFAULT_GROUP@@orders",
        False,
        "DEFAULT",
    )
    assert info["lastRefTime"] > first["lastRefTime"]
    assert info["hosts"][0]["metadata"] == {"k": "v"}
    assert client.raw[0].startswith(b'{"type":"dom","data":"{')
    await Nacos(registry).ok("DELETE", "/ns/instance", **INSTANCE, port=1)
    await until(lambda: client.ports == set())


async def test_only_a_laptop_is_pushed_its_private_instance(start, listen):
    registry = await start(shared_networks=("public=10.0.0.0/8",))
    nacos, own, others = Nacos(registry), await listen(), [await listen() for _ in range(3)]
    laptop = {"serviceName": "orders", "ip": "192.0.2.1", "port": 2}
    await nacos.ok("POST", "/ns/instance", **INSTANCE, port=1)
    await subscribe(registry, own, clusters="DEFAULT")
    for client, ip in zip(others, ["192.0.2.2", "10.0.0.9", "127.0.1.1"], strict=True):
        await subscribe(registry, client, clientIP=ip)
    await nacos.ok("POST", "/ns/instance", **laptop)
    await until(lambda: own.ports == {2} and all(client.raw for client in others))
    assert [client.ports for client in others] == [{1}] * 3
    assert json.loads(own.pushes[-1]["data"])["clusters"] == "DEFAULT"
    await nacos.ok("DELETE", "/ns/instance", **laptop)
    await until(lambda: own.ports == {1})


async def test_a_go_client_receives_a_placeholder_for_its_last_offline_instance(registry, listen):
    nacos, go, java = Nacos(registry), await listen(), await listen()
    await nacos.ok(
        "POST",
        "/ns/instance",
        **INSTANCE,
        port=80,
        metadata="kind=http,gRPC_port=81,dubbo.metadata.revision=a1",
    )
    await subscribe(registry, java)
    query = {"serviceName": "orders", "udpPort": go.port, "headers": {"User-Agent": "Nacos-Go-Client:v1.0.1"}}
    await nacos.ok("GET", "/ns/instance/list", **query)
    await nacos.ok("PUT", "/ns/instance", **INSTANCE, port=80, enabled="false")
    await until(lambda: go.ports == {1} and java.raw and not java.ports)
    (host,) = (await nacos.ok("GET", "/ns/instance/list", **query))["hosts"]
    assert (host["ip"], host["metadata"]) == ("127.0.0.1", {"kind": "http", "dubbo.metadata.revision": "0"})
    assert (host["enabled"], host["healthy"], host["weight"]) == (True, True, 1)
    python = {"User-Agent": "Nacos-Python-Client:v1.0.0"}
    assert (await nacos.ok("GET", "/ns/instance/list", serviceName="orders", headers=python))["hosts"] == []


async def test_changing_only_the_traffic_split_causes_a_push(registry, listen):
    def pushed_weights():
        return client.raw and [host["weight"] for host in json.loads(client.pushes[-1]["data"])["hosts"]]

    client = await listen()
    for n in (1, 2):
        await Nacos(registry).ok("POST", "/ns/instance", **INSTANCE, port=n, metadata=f"version=v{n}")
    await subscribe(registry, client)
    for percent, weights in [(20, [4, 1]), (0, [1]), (None, [1, 1])]:
        split = [] if percent is None else [{"selector": "version=v2", "percent": percent}]
        await registry.request("PUT", "/services/orders/settings", json={"balancing": {"split": split}})
        await until(lambda weights=weights: pushed_weights() == weights)


async def test_subset_at_zero_percent_follows_changes_in_another_cluster(registry, listen):
    def pushed_weights():
        return client.raw and [host["weight"] for host in json.loads(client.pushes[-1]["data"])["hosts"]]

    client, nacos = await listen(), Nacos(registry)
    split = [{"selector": "version=v2", "percent": 0}]
    await registry.request("PUT", "/services/orders/settings", json={"balancing": {"split": split}})
    await nacos.ok("POST", "/ns/instance", **INSTANCE, port=2, clusterName="B", metadata="version=v2")
    await subscribe(registry, client, clusters="B")
    for method, weights in [("POST", [0]), ("DELETE", [1])]:
        await nacos.ok(method, "/ns/instance", **INSTANCE, port=1, clusterName="A")
        await until(lambda weights=weights: pushed_weights() == weights)


async def test_udp_clients_are_listed_as_subscribers(start, listen):
    registry = await start(udp_retry=60.0)
    client = await listen(None)
    await subscribe(registry, client, app="shop")
    subscriptions = registry.core.subscriptions
    (subscriber,) = subscriptions.describe_subscribers(ORDERS, 9).subscribers
    assert (subscriber.name, subscriber.transport, subscriber.has_current_list) == ("shop", "udp", True)
    await Nacos(registry).ok("POST", "/ns/instance", port=80, **INSTANCE)
    await until(lambda: client.raw)
    assert subscriptions.describe_subscribers(ORDERS, 9).current == 0
    (subscription,) = subscriptions.list_client_subscriptions("127.0.0.1", 9)
    assert subscription.service == ORDERS


async def test_long_lists_are_compressed(registry, listen):
    client = await listen()
    await subscribe(registry, client)
    for port in range(1, 6):
        await Nacos(registry).ok("POST", "/ns/instance", **INSTANCE, port=port)
    await until(lambda: client.ports == {1, 2, 3, 4, 5})
    sizes = {
        len(json.dumps(p, separators=(",", ":"))) >= 1024: d[:2]
        for p, d in zip(client.pushes, client.raw, strict=True)
    }
    assert sizes[True] == b"\x1f\x8b"


async def test_retried_push_contains_the_latest_list(start, listen):
    registry = await start(udp_retry=0.05, udp_tries=100)
    client = await listen(None)
    await subscribe(registry, client)
    await Nacos(registry).ok("POST", "/ns/instance", **INSTANCE, port=1)
    await until(lambda: client.raw)
    await Nacos(registry).ok("POST", "/ns/instance", **INSTANCE, port=2)
    await until(lambda: client.ports == {1, 2})
    seen = len(client.raw)
    await until(lambda: len(client.raw) > seen + 2)
    tokens = [p["lastRefTime"] for p in client.pushes]
    assert tokens == sorted(tokens)
    assert all(p == client.pushes[-1] for p in client.pushes[seen:])


async def test_unsupported_agent_or_invalid_udp_port_creates_no_subscription(registry, listen):
    for agent, query in [
        ("curl/8", {}),
        ("", {}),
        ("Nacos-Java-Client:v0.0.9", {}),
        (JAVA, {"udpPort": 0}),
        (JAVA, {"udpPort": 53}),
        (JAVA, {"udpPort": 70000}),
    ]:
        client = await listen()
        listed = await subscribe(registry, client, agent=agent, **query)
        assert listed["hosts"] == []
        found = await Nacos(registry).ok("GET", "/ns/service/subscribers", serviceName="orders")
        assert found == {"subscribers": [], "count": 0}


async def test_list_request_succeeds_when_the_subscription_limit_is_reached(start, listen):
    registry = await start(max_udp_subscriptions=1)
    for _ in range(2):
        await subscribe(registry, await listen())
    found = await Nacos(registry).ok("GET", "/ns/service/subscribers", serviceName="orders")
    assert found["count"] == 1
    value = registry.server.metrics.get_sample_value
    assert value("rollbook_refusals_total", {"code": "limit_reached"}) == 1


async def test_v2_request_with_a_client_version_header_subscribes(registry, listen):
    client = await listen()
    query = {"serviceName": "orders", "port": client.port, "ip": "192.0.2.1"}
    headers = {"User-Agent": "", "Client-Version": JAVA}
    await Nacos(registry, "v2").ok("GET", "/ns/instance/list", **query, headers=headers)
    await Nacos(registry).ok("POST", "/ns/instance", **INSTANCE, port=1)
    await until(lambda: client.ports == {1})


@pytest.mark.parametrize(
    ("agent", "expected"),
    [
        ("Nacos-Java-Client:v1.4.8", True),
        ("Nacos-Java-Client:v1.0.0", True),
        ("Nacos-Java-Client:v0.1.0", True),
        ("Nacos-Java-Client:v0.0.9", False),
        ("Nacos-Java-Client", False),
        ("Nacos-Go-Client:v2.2.7", True),
        ("Nacos-C-Client:v1.0.11", False),
        ("Nacos-C-Client:v1.0.12", True),
        ("Nacos-CSharp-Client:v0.10", True),
        ("Nacos-DNS:v0.4.3", True),
        ("Nacos-Python-Client:v1.0.0", False),
        ("Nacos-Java-Client:v99999999999999999999", True),
        ("", False),
        ("Mozilla/5.0 (X11)", False),
    ],
)
def test_udp_push_support_is_detected_from_the_user_agent(agent, expected):
    assert supports_udp_push(agent) is expected


async def test_decode_udp_ack(registry):
    for data, token in [
        (b'{"type":"push-ack","lastRefTime":"123","data":""}', 123),
        (b'{"type":"push-ack","lastRefTime":123}', 123),
        (b'{"type": "push-ack", "lastRefTime": "123"}', 123),
        (b'{"type":"dom","lastRefTime":123}', None),
        (b'{"type":"push-ack","lastRefTime":"x"}', None),
        (b'{"type":"push-ack","lastRefTime":"-1"}', None),
        (b'{"type":"push-ack","lastRefTime":"99999999999999999999999"}', None),
        (b'{"type":"push-ack","lastRefTime":1.5}', None),
        (b'{"type":"push-ack"}', None),
        (b"\x1f\x8b", None),
        (b"\xff", None),
        (b"", None),
        (b"[" * MAX_ACK_BYTES, None),
        (b'{"type":"push-ack","lastRefTime":1,"data":"%b"}' % (b"x" * MAX_ACK_BYTES), None),
    ]:
        assert NacosUdpCodec(registry.server.nacos_context).decode_udp_ack(data) == token


async def test_a_change_that_the_list_omits_is_not_pushed(start, listen):
    registry, client = await start(udp_retry=60.0), await listen()
    await subscribe(registry, client)
    session = await registry.open_raw_session()
    await session.attach()
    await session.register(an_entry(1))
    await until(lambda: count_pushes(registry, "acknowledged") == 1)
    await session.register(an_entry(2, alive=False))
    await session.register(an_entry(3))
    await until(lambda: client.ports == {1, 3})
    assert len(client.pushes) == 2
