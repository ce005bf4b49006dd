"""Tests for what Nacos clients see while the instances register with a registry that has lost its data."""

import asyncio
import json

import pytest
from tests.support.nacos.grpc_client import connected, ports
from tests.support.registry.servers import starter, until

from rollbook.model.identifiers import ServiceKey
from rollbook_registry.api.nacos.grpc import delayed_requests
from rollbook_registry.api.nacos.grpc.client_state import NacosConnection
from rollbook_registry.discovery import withheld_lists

pytestmark = pytest.mark.slow

JAVA, OLD_JAVA, GO = "Nacos-Java-Client:v2.5.1", "Nacos-Java-Client:v2.4.3", "Nacos-Go-Client:v2.2.7"
ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")
STABLE, CANARY = 1, 2


class Delays:
    """Takes over the timeouts of delayed requests, so that a test decides when they expire."""

    def __init__(self):
        self.started = asyncio.Queue()

    def __getattr__(self, name):
        return getattr(asyncio, name)

    async def wait(self, futures, *, timeout):
        if timeout > 0:
            expired = asyncio.get_running_loop().create_future()
            self.started.put_nowait(lambda: expired.set_result(None))
            await asyncio.wait([*futures, expired], return_when=asyncio.FIRST_COMPLETED)

    async def hold(self, request):
        """Start a request, and return its task and a function that makes its delay expire."""
        task = asyncio.create_task(request)
        return task, await asyncio.wait_for(self.started.get(), 60)


@pytest.fixture
def delays(monkeypatch):
    delays = Delays()
    for module in (withheld_lists, delayed_requests):
        monkeypatch.setattr(module, "asyncio", delays)
    monkeypatch.setattr(withheld_lists, "RECONNECT_PERIOD", 600)
    monkeypatch.setattr(NacosConnection, "age", 0)
    return delays


@pytest.fixture
async def registry(tmp_path, delays):
    path = tmp_path / "splits.json"
    path.write_text(
        json.dumps([[ORDERS, {"balancing": {"split": [{"selector": "version=v2", "percent": 0}]}}]])
    )
    async with starter(tmp_path) as start:
        yield await start(
            saved_splits_file=path,
            nacos_grpc=True,
            grpc_port=0,
            unhealthy_after=300,
            remove_after=600,
            max_subscriptions=2,
        )


def connect(registry, agent):
    return connected(registry.server.grpc_port, clientVersion=agent)


async def register(registry, port):
    instance = {"ip": "127.0.0.1", "port": port, "metadata": {"version": f"v{port}"}}
    assert (await registry.request("POST", "/services/orders/instances", json=instance))[0] < 300


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize("api", ["v1", "v2", "v3/client", "query", OLD_JAVA, GO])
async def test_a_lookup_waits_for_the_stable_version_but_never_fails(registry, delays, api, returns):
    async def look_up():
        if api.startswith("v"):
            _, body, _ = await registry.request("GET", f"/nacos/{api}/ns/instance/list?serviceName=orders")
            return {"hosts": body["data"]} if api == "v3/client" else body.get("data", body)
        async with connect(registry, api) as caller:
            request = caller.about("ServiceQueryRequest") if api == "query" else caller.subscribe(first=False)
            return (await request)[1]["serviceInfo"]

    await register(registry, CANARY)
    lookup, expire = await delays.hold(look_up())
    if returns:
        await register(registry, STABLE)
    else:
        expire()
    assert ports(await lookup) == [STABLE if returns else CANARY]


@pytest.mark.parametrize("limit", ["RECONNECT_PERIOD", "MAX_WITHHELD_LISTS"])
async def test_lookups_do_not_wait_beyond_the_limits(registry, monkeypatch, limit):
    monkeypatch.setattr(withheld_lists, limit, 0)
    assert ports((await registry.request("GET", "/nacos/v1/ns/instance/list?serviceName=orders"))[1]) == []


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize("agent", [OLD_JAVA, GO])
async def test_pushes_wait_for_the_stable_version_during_the_initial_sync(registry, agent, returns):
    async with connect(registry, agent) as caller:
        await caller.subscribe(first=False)
        await register(registry, CANARY)
        if returns:
            await register(registry, STABLE)
        else:
            registry.core.complete_initial_sync()
        assert ports(await caller.pushed()) == [STABLE if returns else CANARY]


async def test_only_java_clients_keep_waiting_after_the_reconnect_period(registry, monkeypatch):
    monkeypatch.setattr(withheld_lists, "RECONNECT_PERIOD", 0)
    await register(registry, CANARY)
    async with connect(registry, OLD_JAVA) as java, connect(registry, GO) as go:
        await java.subscribe(first=False)
        await go.subscribe(first=False)
        assert ports(await go.pushed()) == [CANARY]
        await register(registry, STABLE)
        assert ports(await java.pushed()) == [STABLE]


async def test_only_a_new_connection_waits_when_it_queries_an_empty_service(registry, monkeypatch):
    monkeypatch.setattr(NacosConnection, "age", 2.5)
    async with connect(registry, JAVA) as caller:
        assert ports((await caller.about("ServiceQueryRequest"))[1]["serviceInfo"]) == []


async def test_a_service_without_a_split_waits_for_its_first_instance(registry):
    async with connect(registry, OLD_JAVA) as caller:
        await caller.subscribe("stock", first=False)
        await caller.register(STABLE, service="stock")
        assert ports(await caller.pushed()) == [STABLE]


async def test_a_running_java_client_is_sent_to_its_cache(registry, delays):
    async with connect(registry, JAVA) as caller:
        lookup, expire = await delays.hold(caller.subscribe(first=False))
        await caller.register(9, service="caller")
        assert (await caller.subscribe(first=False))[1]["serviceInfo"] == {"hosts": []}
        expire()
        kind, body = await lookup
        assert (kind, body["success"]) == ("SubscribeServiceResponse", False)
        await register(registry, STABLE)
        assert ports(await caller.pushed()) == [STABLE]


async def test_a_busy_java_client_has_only_two_lookups_delayed(registry, delays):
    async with connect(registry, JAVA) as caller:
        held = [await delays.hold(caller.subscribe(first=False)) for _ in range(2)]
        kind, body = await caller.subscribe(first=False)
        assert (kind, body["success"]) == ("SubscribeServiceResponse", False)
        await register(registry, STABLE)
        assert [ports((await lookup)[1]["serviceInfo"]) for lookup, _ in held] == [[STABLE], [STABLE]]


async def test_a_new_java_client_retries_once_and_then_receives_what_is_known(registry, delays, monkeypatch):
    await register(registry, CANARY)
    async with connect(registry, JAVA) as caller:
        lookup, expire = await delays.hold(caller.subscribe(first=False))
        expire()
        assert (await lookup)[0] == "ErrorResponse"
        monkeypatch.setattr(NacosConnection, "age", 2)
        lookup, expire = await delays.hold(caller.subscribe(first=False))
        expire()
        info = (await lookup)[1]["serviceInfo"]
        assert (list(info), ports(info)) == (["hosts"], [CANARY])


async def test_deferred_subscriptions_count_toward_the_limit_until_they_are_canceled(registry):
    async with connect(registry, GO) as caller:
        for service in ("a", "b", "b"):
            assert (await caller.subscribe(service, first=False))[1]["success"]
        assert "at most 2 subscriptions" in (await caller.subscribe(first=False))[1]["message"]
        await caller.subscribe("a", "unknown", subscribe=False)
        await caller.subscribe(first=False)
        await caller.register(9, service="a")
        await register(registry, STABLE)
        assert ports(await caller.pushed()) == [STABLE]


async def test_a_deferred_subscription_resumes_when_its_permission_returns(registry, monkeypatch):
    readable, checked = set(), []
    subscribe = NacosConnection.subscribe_to_service

    def can_read(key):
        checked.append(key)
        return key in readable

    monkeypatch.setattr(
        NacosConnection, "subscribe_to_service", lambda self, key, *_: subscribe(self, key, "", can_read)
    )
    async with connect(registry, GO) as caller:
        await caller.subscribe(first=False)
        await register(registry, STABLE)
        await until(lambda: checked)
        await register(registry, 3)
        readable.add(ORDERS)
        registry.core.subscriptions.recheck_access()
        assert ports(await caller.pushed()) == [STABLE, 3]
