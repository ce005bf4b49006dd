"""The warnings of ``rollbook split``, ``offline`` and ``apply``, and their counterparts in the console."""

import functools
import json

import pytest
from tests.support.nacos.grpc_client import connected
from tests.support.network.ports import free_port
from tests.support.registry.replicas import replicas
from tests.support.registry.servers import starter
from tests.support.timeouts import until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model.identifiers import make_service_key
from rollbook_registry.api.http.services import diagnostics

pytestmark = pytest.mark.slow

ORDERS = make_service_key("orders")
PAGE = "/console/services/public/DEFAULT_GROUP/orders"
HOLD_CANARY = ("split", "orders", "version=v2", "0%")


async def prepare(cli, registry):
    """Register two v1 instances on one host and a v2 instance on another, and return a CLI runner."""
    registry.core.complete_initial_sync()
    for ip, port, version in [("10.0.0.1", 1, "v1"), ("10.0.0.1", 2, "v1"), ("10.0.0.2", 1, "v2")]:
        body = {"ip": ip, "port": port, "metadata": {"version": version}}
        await registry.request("POST", "/services/orders/instances", json=body)
    return functools.partial(cli, "--at", registry.url)


@pytest.fixture
async def rollbook(cli, registry):
    return await prepare(cli, registry)


async def subscribe_without_announcement(registry):
    session = await registry.open_raw_session()
    await session.ask(protocol.Subscribe(id=1, service="orders"))
    return session


async def test_split_names_only_the_callers_that_may_not_follow_it(rollbook, registry):
    await (await registry.client()).subscribe("orders")
    await (await registry.client(follows_splits=False)).subscribe("stock")
    assert (await rollbook(*HOLD_CANARY)).stderr == ""

    await subscribe_without_announcement(registry)
    await (await registry.client(follows_splits=False)).subscribe("orders")
    operator = await registry.client(kind="operator", epoch=1)
    await operator.subscribe("orders")
    result = await rollbook("split", "orders", "-o", "json")
    assert json.loads(result.stdout)[0]["percent"] == 0
    heading, *lines = result.stderr.splitlines()
    assert heading == "Warning: 3 connected callers may not follow the split:"
    texts, shares = zip(*(line.split(" Expect it to send ") for line in lines), strict=True)
    assert texts == (
        "  127.0.0.1 ignores splits. If it is a bridge, the clients of its Nacos server also ignore them.",
        "  127.0.0.1 is the operator. Kubernetes Services skip subsets at 0% but ignore other percentages.",
        "  127.0.0.1 has not announced support for splits, so it may not follow them.",
    )
    assert shares == ("33.3% to version=v2.", "0% to version=v2.", "33.3% to version=v2.")
    assert (await rollbook("split", "orders", "--clear")).stderr == ""


@pytest.mark.parametrize("protocol", ["grpc", "udp"])
async def test_a_spring_caller_without_the_annotation_is_named_with_its_share(cli, tmp_path, protocol):
    spring = {"preserved.register.source": "SPRING_CLOUD"}
    async with starter(tmp_path) as start:
        registry = await start(nacos_grpc=True, grpc_port=0)
        rollbook = await prepare(cli, registry)
        async with connected(registry.server.grpc_port) as caller:
            if protocol == "grpc":
                await caller.subscribe()
            else:
                path = f"/nacos/v1/ns/instance/list?serviceName=orders&udpPort={free_port()}"
                await registry.request("GET", path, headers={"User-Agent": "Nacos-Java-Client:v1.4.2"})
            assert (await rollbook("split", "orders", "version=v2", "5%")).stderr == ""
            await caller.register(80, ip="127.0.0.1", service="gateway", metadata=spring)
            warning = (await rollbook("split", "orders")).stderr
            assert "127.0.0.1 is a Spring application" in warning
            assert "Expect it to send 33.3% to version=v2." in warning
            listed = (await registry.text(PAGE)).partition('id="split-callers"')[2].partition("</ul>")[0]
            assert "127.0.0.1" in listed
            assert "<code>version=v2</code> 33" in listed


async def test_split_counts_the_callers_that_it_does_not_list(rollbook, registry, monkeypatch):
    monkeypatch.setattr(diagnostics, "MAX_SPLIT_CALLERS", 1)
    for _ in range(3):
        await subscribe_without_announcement(registry)
    assert (await rollbook(*HOLD_CANARY)).stderr.endswith("  and 2 more\n")


async def test_split_succeeds_but_reports_that_it_cannot_check(rollbook, monkeypatch):
    async def reject(*_):
        raise Problem("forbidden", "no access")

    monkeypatch.setattr(diagnostics, "collect_reports", reject)
    result = await rollbook(*HOLD_CANARY)
    assert "version=v2" in result.stdout
    assert result.stderr.startswith("Warning: cannot check which callers follow the split: ")
    assert "no access" in result.stderr


async def test_callers_of_all_replicas_are_listed_or_reported_as_missing(tmp_path, monkeypatch):
    monkeypatch.setattr(diagnostics, "REPLICA_TIMEOUT", 10)

    async def summarize():
        report = (await first.request("GET", "/services/orders/split-callers"))[1]
        return report["total"], len(report["callers"]), report["missing_replicas"]

    async with replicas(tmp_path) as cluster:
        first, second, third = await cluster.ready()
        await until(lambda: len(first.replication.serving_replicas()) == 3)
        for replica in (first, second):
            await subscribe_without_announcement(replica)
        assert await summarize() == (2, 2, [])

        await third.stop()
        await until(lambda: len(first.replication.serving_replicas()) == 2)
        assert await summarize() == (2, 2, [2])


async def test_describe_reports_an_unreachable_replica_even_if_no_callers_are_listed(rollbook, monkeypatch):
    async def collect_nothing(*_):
        return {1: None}

    await rollbook("settings", "set", "orders", "--prefer-zone", "1")
    assert "Nacos callers" not in (await rollbook("describe", "orders")).stdout
    monkeypatch.setattr(diagnostics, "collect_reports", collect_nothing)
    assert "Nacos callers:\n  This list may be incomplete" in (await rollbook("describe", "orders")).stdout


async def test_offline_warns_about_the_last_instance_and_continues(rollbook):
    assert (await rollbook("offline", "orders", "10.0.0.2")).stderr == ""
    result = await rollbook("offline", "orders", "10.0.0.1")
    assert "without a healthy, enabled instance" in result.stderr
    assert result.stdout.count("marked offline") == 2
    assert (await rollbook("offline", "orders", "10.0.0.1")).stderr == ""


@pytest.mark.parametrize("percent", ["0%", "5%"])
async def test_offline_warns_when_the_canary_takes_over(rollbook, percent):
    await rollbook("split", "orders", "version=v2", percent)
    assert (await rollbook("offline", "orders", "10.0.0.2")).stderr == ""
    await rollbook("online", "orders", "10.0.0.2")
    assert (await rollbook("offline", "orders", "10.0.0.1:1")).stderr == ""
    warning = (await rollbook("offline", "orders", "10.0.0.1:2")).stderr
    assert f"version=v2 will receive 100% of the requests to service orders instead of {percent}" in warning
