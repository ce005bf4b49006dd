"""The CLI and the console show private instances, and point out a network that may be missing."""

import re

import pytest
from tests.support.nacos.grpc_client import connected
from tests.support.registry.catalog import ORDERS
from tests.support.timeouts import until

from rollbook_common.api.private_instances import MISSING_NETWORK_ADVICE

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("capture_logs")]

NETWORKS = tuple(f"{name}=10.0.0.0/8" for name in ("public", "staging", "typo", "ns-7", "used"))


@pytest.fixture
async def registry(start):
    return await start(shared_networks=NETWORKS, nacos_grpc=True, grpc_port=0, expiry_tick=0.01)


async def test_private_instances_are_shown_and_can_be_taken_offline(registry, run):
    async with (
        connected(registry.server.grpc_port, client_ip="192.0.2.9") as laptop,
        connected(registry.server.grpc_port, client_ip="192.0.2.8") as caller,
    ):
        await laptop.register(80, ip="192.0.2.1")
        for command in ("describe", "explain"):
            _, output = await run(command, "orders")
            assert "private to 192.0.2.1, 192.0.2.9" in output
            assert MISSING_NETWORK_ADVICE not in output
        assert "State:      no shared instances" in (await run("describe", "orders"))[1]
        await caller.subscribe()
        await until(lambda: registry.core.outages.may_lack_network(ORDERS))
        doctor = ("doctor", "--session-port", str(registry.server.session_port))
        for command in (("describe", "orders"), ("explain", "orders"), doctor):
            assert "a network may be missing" in " ".join((await run(*command))[1].split())
        page = await registry.text("/console/services/public/DEFAULT_GROUP/orders")
        assert MISSING_NETWORK_ADVICE in page
        assert "192.0.2.1, 192.0.2.9" in page
        assert "1 private" in await registry.text("/console/services")
        code, output = await run("offline", "orders", "192.0.2.1:80")
        assert code == 0, output
        assert "offline, private to" in (await run("describe", "orders"))[1]


@pytest.mark.parametrize(("ip", "is_unidentified"), [("172.20.0.55", True), ("172.20.1.55", False)])
async def test_an_instance_that_no_caller_receives_is_explained(registry, run, ip, is_unidentified):
    async with connected(registry.server.grpc_port, client_ip=ip) as laptop:
        await laptop.register(80, ip=ip)
        page = "/console/services/public/DEFAULT_GROUP/orders"
        texts = [await registry.text(page), await registry.text(f"{page}/instances/{ip}:80")]
        texts += [(await run(command, "orders"))[1] for command in ("describe", "explain")]
        for text in texts:
            words = " ".join(text.lower().split())
            assert ("no caller receives it" in words) == is_unidentified
            assert ("172.17.0.x to 172.31.0.x" in words) == is_unidentified


async def run_doctor(registry, run):
    return " ".join((await run("doctor", "--session-port", str(registry.server.session_port)))[1].split())


async def test_listing_the_wrong_network_is_visible_everywhere(registry, run):
    async with connected(registry.server.grpc_port, client_ip="192.0.2.1") as pod:
        await pod.register(80, ip="192.0.2.1")
        listing = (await run("get"))[1]
        assert re.search(r"PRIVATE\norders +0 +0 +1", listing)
        overview = await registry.text("/console")
        assert "All instances are private." in overview
        for text in (listing, overview, (await run("get", "orders"))[1]):
            assert "--shared-networks" in text
        assert 'rollbook_private_instances{namespace="public"} 1' in await registry.text("/metrics")


async def test_doctor_names_a_laptop_whose_home_network_is_listed(registry, run):
    async with connected(registry.server.grpc_port, client_ip="10.0.0.7") as laptop:
        await laptop.register(80, ip="10.0.0.7")
        assert "@@orders at 10.0.0.7 (from 127.0.0.1)" in await run_doctor(registry, run)


async def test_doctor_does_not_warn_about_a_gateway_on_the_same_laptop(registry, run):
    registry.core.complete_initial_sync()
    spring = {"preserved.register.source": "SPRING_CLOUD"}
    async with (
        connected(registry.server.grpc_port, client_ip="192.0.2.1") as provider,
        connected(registry.server.grpc_port, client_ip="192.0.2.1") as gateway,
    ):
        await provider.register(80, ip="192.0.2.1")
        await gateway.register(81, service="gateway", ip="192.0.2.1", metadata=spring)
        for service in ("orders", "gateway", "missing"):
            await gateway.about("SubscribeServiceRequest", service, subscribe=True, clusters="")
        await until(registry.core.outages.list_unregistered)
        output = await run_doctor(registry, run)
        assert "@@missing" in output
        assert "gateway" not in output
        assert "orders" not in output


async def test_doctor_warns_about_shared_networks_of_an_unknown_namespace(registry, run):
    await registry.request("PUT", "/namespaces/ns-7", json={"title": "Staging"})
    await registry.request(
        "POST", "/services/db/instances?namespace=used", json={"ip": "10.0.0.1", "port": 1}
    )
    _, output = await run("doctor", "--session-port", str(registry.server.session_port))
    output = " ".join(output.split())
    assert re.findall(r"namespace (\S+) does not exist and is unused", output) == ["staging", "typo"]
    assert re.findall(r"(\S+) is a title, so use the ID (\S+)", output) == [("staging", "ns-7")]


@pytest.mark.parametrize("address", ["192.0.2.1", "192.0.2.1:80"])
async def test_private_instances_go_offline_and_online_in_all_services(registry, run, address):
    async with connected(registry.server.grpc_port, client_ip="192.0.2.1") as laptop:
        for service, ip in [("orders", "192.0.2.1"), ("stock", "192.0.2.1"), ("other", "192.0.2.2")]:
            await laptop.register(80, service=service, ip=ip)
        registry.core.subscriptions.end_initial_sync()
        for command, state in [("offline", "offline"), ("online", "healthy")]:
            code, output = await run(command, "--all-services", address)
            assert code == 0, output
            assert "Warning" not in output
            for service, expected in [("orders", state), ("stock", state), ("other", "healthy")]:
                assert f"{expected}, private to" in (await run("describe", service))[1]
            page = await registry.text(
                "/console/services/public/DEFAULT_GROUP/orders/instances/192.0.2.1:80:DEFAULT"
            )
            assert page.count("is private to 192.0.2.1") == 1
