"""Instances outside a namespace's shared networks reach only the callers on their own machine."""

import contextlib
from types import SimpleNamespace

import msgspec
import pytest
from tests.support.nacos.grpc_client import connected, ports
from tests.support.nacos.http_client import Nacos
from tests.support.network.source_forwarder import forward_from
from tests.support.registry.catalog import ORDERS, an_entry
from tests.support.registry.replicas import replicas
from tests.support.registry.servers import ignore_stalls, starter
from tests.support.timeouts import until

from rollbook.errors import Problem
from rollbook.model.config_responses import ConfigClients
from rollbook_common.api.bridge_report import ORIGIN_KEY
from rollbook_common.kubernetes.pod_report_format import ReportedState, make_pod_report
from rollbook_common.nacos.messages import BRIDGE_USER_AGENT
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_common.rollouts.selection import list_candidates
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.naming.model.leases import make_entry_record
from rollbook_registry.naming.model.shared_networks import SharedNetworks

pytestmark = pytest.mark.slow

NETWORKS = ("public=10.0.0.0/8", "public=fd00::/16", "public=127.0.1.0/24")
SETTINGS = {"shared_networks": NETWORKS, "nacos_grpc": True, "grpc_port": 0, "expiry_tick": 0.01}
WIFI, VPN, OTHER, NAT, DOCKER = "192.168.1.5", "192.0.2.5", "192.0.2.6", "198.51.100.1", "172.17.0.1"
VIRTUAL_BOX, CONTAINER, SERVER = "192.168.56.1", "172.17.0.2", "127.0.1.5"
LAPTOP = {"serviceName": "orders", "ip": WIFI, "port": 2}
SHARED = {"serviceName": "orders", "ip": "10.0.0.1", "port": 1}


@pytest.fixture
async def registry(start):
    registry = await start(**SETTINGS)
    ignore_stalls(registry)
    await Nacos(registry).ok("POST", "/ns/instance", **SHARED)
    return registry


@pytest.fixture
async def join():
    async with contextlib.AsyncExitStack() as stack:

        async def join(registry, ip, source="", **fields):
            port = registry.server.grpc_port
            if source:
                port = await stack.enter_async_context(forward_from(source, port))
            return await stack.enter_async_context(connected(port, client_ip=ip, **fields))

        yield join


async def look_up(registry, ip, **query):
    return ports(
        await Nacos(registry).ok("GET", "/ns/instance/list", serviceName="orders", clientIP=ip, **query)
    )


async def query(client):
    return ports((await client.about("ServiceQueryRequest"))[1]["serviceInfo"])


@pytest.mark.parametrize(
    ("fields", "reported", "registrant", "expected"),
    [
        ({"ip": "10.1.1.1"}, VPN, NAT, None),
        ({"ip": "::ffff:10.1.1.1"}, VPN, NAT, None),
        ({"ip": "fd00::1"}, VPN, NAT, None),
        ({"ip": "fd01::1"}, "[fd01:0:0:0:0:0:0:1%en0]", NAT, ("fd01::1",)),
        ({"ip": WIFI}, VPN, NAT, (WIFI, VPN)),
        ({"ip": WIFI}, "", NAT, (WIFI,)),
        ({"ip": WIFI}, "127.0.1.1", f"ann {VPN}", (WIFI,)),
        ({"ip": WIFI}, DOCKER, "10.0.0.9", (WIFI,)),
        ({"ip": DOCKER}, "nonsense", "127.0.0.1", ()),
        ({"ip": "orders-0.orders"}, "10.1.1.1", NAT, None),
        ({"ip": "orders"}, CONTAINER, "10.0.0.9", None),
        ({"ip": "orders"}, CONTAINER, VPN, ()),
        ({"ip": DOCKER}, DOCKER, NAT, ()),
        ({"ip": "172.20.0.2"}, "", "172.20.0.2", ("172.20.0.2",)),
        ({"ip": VIRTUAL_BOX}, VIRTUAL_BOX, VPN, (VIRTUAL_BOX,)),
        *(({"ip": VIRTUAL_BOX}, WIFI, source, (WIFI,)) for source in ("127.0.0.1", "10.0.0.9", "8.8.8.8")),
        ({"ip": WIFI}, "192.168.122.1", NAT, (WIFI,)),
        ({"ip": WIFI}, VIRTUAL_BOX, WIFI, (WIFI, VIRTUAL_BOX)),
        ({"ip": "laptop.local"}, VPN, NAT, (VPN,)),
        ({"ip": WIFI}, VPN, f"pod:uid {WIFI}", None),
        ({"ip": WIFI, "metadata": {ORIGIN_KEY: "nacos"}}, VPN, NAT, None),
        ({"ip": WIFI, "namespace": "other"}, VPN, NAT, None),
    ],
)
def test_the_machine_of_a_registration(fields, reported, registrant, expected):
    assert (
        SharedNetworks(NETWORKS).find_private_addresses(an_entry(**fields), registrant, reported) == expected
    )


@pytest.mark.parametrize(
    "host",
    [
        *("localhost", "LocalHost.", "orders.localhost", "localhost.localdomain", "ip6-localhost"),
        *("host.docker.internal", "gateway.docker.internal", "docker.for.mac.host.internal"),
        *("host.containers.internal", "host.lima.internal", "host.minikube.internal"),
        *("127.0.0.1", "::1", "::ffff:127.0.0.1", "0.0.0.0", "::"),
    ],
)
def test_a_host_that_means_the_own_machine_is_private_even_through_a_listed_proxy(host):
    networks = SharedNetworks(NETWORKS)
    for reported, expected in {"": (), CONTAINER: (), "10.1.1.1": (), WIFI: (WIFI,)}.items():
        assert networks.find_private_addresses(an_entry(ip=host), "10.0.0.9", reported) == expected


@pytest.mark.parametrize("host", ["localhost.example.com", "notlocalhost", "host.corp.internal"])
def test_a_similar_host_name_is_shared_through_a_listed_proxy(host):
    assert SharedNetworks(NETWORKS).find_private_addresses(an_entry(ip=host), "10.0.0.9", "") is None


@pytest.mark.parametrize("host", ["localhost", "host.docker.internal"])
async def test_pods_do_not_receive_a_laptops_local_name(registry, join, host):
    laptop = await join(registry, CONTAINER, source=SERVER)
    await laptop.register(2, ip=host)
    assert await query(await join(registry, "10.0.0.2", source=SERVER)) == [1]


@pytest.mark.parametrize(
    "item",
    ["10.0.0.0/8", "test=", "=10.0.0.0/8", "a b=::/0", "test=10.0.0.1/8", "test=10.244.0.0", "test=fd00::"],
)
def test_an_invalid_setting_is_rejected(item):
    with pytest.raises(Problem, match=r"--shared-networks.*NAMESPACE=CIDR"):
        RegistrySettings(shared_networks=(item,))


@pytest.mark.parametrize("large_above", [0, 1000])
async def test_only_the_same_machine_receives_a_private_instance(registry, join, monkeypatch, large_above):
    monkeypatch.setattr("rollbook_registry.naming.model.services.LARGE_SERVICE_INSTANCES", large_above)
    provider = await join(registry, VPN)
    callers = [await join(registry, ip) for ip in (VPN, OTHER, WIFI, "10.0.0.2", "")]
    callers.append(await join(registry, VPN, clientVersion=BRIDGE_USER_AGENT))
    for caller in callers:
        await caller.subscribe()
    await provider.register(2, ip=WIFI)
    pushes = [await caller.pushed() for caller in (callers[0], callers[2])]
    assert list(map(ports, pushes)) == [[2], [2]]
    assert [await query(caller) for caller in callers] == [[2], [1], [2], [1], [1], [1]]
    assert [await look_up(registry, ip) for ip in (VPN, OTHER, "")] == [[2], [1], [1]]
    assert WIFI not in await registry.text("/services/orders") + await registry.text(
        "/services/orders/events"
    )
    await provider.close()
    restored = await callers[0].pushed()
    assert ports(restored) == [1]
    assert restored["lastRefTime"] > pushes[0]["lastRefTime"]
    assert not registry.catalog.groups.private_endpoints
    assert not registry.catalog.services.private_addresses
    # The other callers have received no push so far, because their lists have not changed.
    await (await join(registry, "10.0.0.3")).register(3, ip="10.0.0.3")
    assert [ports(await caller.pushed()) for caller in (callers[1], *callers[3:])] == [[1, 3]] * 4


@pytest.mark.parametrize(
    ("port", "fields"), [(2, {"healthy": False}), (2, {"enabled": False}), (2, {"weight": 0}), (0, {})]
)
async def test_a_private_instance_that_cannot_serve_leaves_the_shared_list(registry, join, port, fields):
    laptop = await join(registry, VPN)
    await laptop.register(port, ip=WIFI, **fields)
    assert registry.catalog.services.private_count == 1
    assert await query(laptop) == [1]


async def test_a_provider_known_only_by_its_vpn_address_needs_callers_to_report_it(registry):
    instance = LAPTOP | {"ip": VPN}
    await Nacos(registry).ok("POST", "/ns/instance", **instance)
    assert [await look_up(registry, ip) for ip in (WIFI, VPN)] == [[1], [2]]
    assert (await Nacos(registry).ok("GET", "/ns/instance", **instance))["ip"] == VPN


async def test_prometheus_discovery_omits_private_instances(registry):
    await Nacos(registry).ok("POST", "/ns/instance", **LAPTOP)
    registry.core.subscriptions.end_initial_sync()
    for path in ("/prometheus/sd", "/nacos/prometheus"):
        groups = msgspec.json.decode(await registry.text(path))
        assert [group["targets"] for group in groups] == [["10.0.0.1:1"]]


async def test_two_laptops_can_register_the_same_docker_address(registry, join):
    first, second, third = [await join(registry, ip) for ip in (VPN, OTHER, DOCKER)]
    await first.register(2, ip=DOCKER)
    await second.register(2, ip=DOCKER)
    assert [await query(each) for each in (first, second, third)] == [[2], [2], [1]]
    await first.deregister()
    assert [await query(each) for each in (first, second)] == [[1], [2]]


@pytest.mark.parametrize("address", [VIRTUAL_BOX, "10.255.255.254", WIFI])
async def test_laptops_with_the_same_address_are_told_apart_by_their_source(start, join, address):
    registry = await start(**SETTINGS | {"shared_networks": ("public=10.0.0.0/16",)})
    await Nacos(registry).ok("POST", "/ns/instance", **SHARED)
    provider, own, other = [await join(registry, address, f"127.0.0.{n}") for n in (2, 2, 3)]
    await provider.register(2, ip=address)
    assert [await query(own), await query(other)] == [[2], [1]]
    for source, expected in [("127.0.0.2", [2]), ("127.0.0.3", [1])]:
        async with forward_from(source, registry.server.http_port) as port:
            assert await look_up(SimpleNamespace(url=f"http://127.0.0.1:{port}"), address) == expected


@pytest.mark.parametrize(
    ("registered", "reported", "source"),
    [
        (WIFI, DOCKER, "127.0.0.2"),
        (WIFI, VIRTUAL_BOX, "127.0.0.2"),
        (CONTAINER, CONTAINER, "127.0.0.2"),
        (VIRTUAL_BOX, VIRTUAL_BOX, "127.0.0.1"),
        (VIRTUAL_BOX, VIRTUAL_BOX, SERVER),
    ],
)
async def test_a_common_source_and_a_common_address_identify_nobody(
    registry, join, registered, reported, source
):
    provider, colleague = [await join(registry, reported, source) for _ in range(2)]
    await provider.register(2, ip=registered)
    assert registry.catalog.services.private_count == 1
    assert await query(colleague) == [1]


@pytest.mark.parametrize(("address", "source"), [(CONTAINER, SERVER), (WIFI, "127.0.0.2")])
async def test_a_client_that_registers_a_shared_instance_receives_no_private_one(
    registry, join, address, source
):
    provider, gateway = await join(registry, address, "127.0.0.2"), await join(registry, address, source)
    await provider.register(2, ip=address)
    await gateway.subscribe()
    await gateway.register(3, service="gateway", ip="10.0.0.5")
    if address == WIFI:
        assert ports(await gateway.pushed()) == [1]
    await gateway.register(4, service="admin", ip=address)
    assert await query(gateway) == [1]


async def test_a_go_caller_stops_calling_a_service_whose_only_private_instance_is_offline(registry, join):
    provider, caller = (
        await join(registry, WIFI),
        await join(registry, WIFI, clientVersion="Nacos-Go-Client:v2"),
    )
    await provider.register(2, service="new", ip=WIFI, enabled=False)
    (host,) = (await caller.about("ServiceQueryRequest", "new"))[1]["serviceInfo"]["hosts"]
    assert (host["ip"], host["enabled"]) == ("127.0.0.1", True)


async def test_a_container_on_a_listed_server_can_register_its_host_name(registry, join):
    await (await join(registry, CONTAINER, SERVER)).register(2, ip="orders-host")
    assert await look_up(registry, "10.0.0.2") == [1, 2]


async def test_the_record_of_a_private_entry_keeps_the_source_of_a_user(registry):
    await Nacos(registry).ok("POST", "/ns/instance", **LAPTOP)
    (entry,) = [
        e for lease in registry.catalog.leases.by_id.values() for e in lease.entries.values() if e.private_to
    ]
    entry.registrant = f"ann {VPN}"
    assert make_entry_record(entry).registrant == f"ann {VPN}"


async def test_a_caller_is_also_recognized_by_the_address_that_it_registers(registry, join):
    provider, gateway = await join(registry, DOCKER), await join(registry, DOCKER)
    await provider.register(2, ip=WIFI)
    await gateway.subscribe()
    await gateway.register(3, service="gateway", ip=WIFI)
    assert ports(await gateway.pushed()) == [2]
    assert not registry.core.subscriptions.list_dependencies(ORDERS._replace(name="gateway"))


async def test_an_http_client_renews_updates_and_removes_its_private_instance(registry):
    nacos = Nacos(registry)
    await nacos.ok("POST", "/ns/instance", **LAPTOP, clusterName="home")
    assert (await nacos.ok("PUT", "/ns/instance/beat", **LAPTOP))["code"] == 10200
    assert await look_up(registry, WIFI, clusters="DEFAULT") == [1]
    assert ports(
        await Nacos(registry, "v2").ok("GET", "/ns/instance/list", serviceName="orders", ip=WIFI)
    ) == [2]
    for enabled, expected in [("false", [1]), ("true", [2])]:
        await nacos.ok("PUT", "/ns/instance", **LAPTOP, enabled=enabled)
        assert await look_up(registry, WIFI) == expected
    await nacos.ok("DELETE", "/ns/instance", **LAPTOP)
    assert await look_up(registry, WIFI) == [1]


async def test_native_persistent_and_pod_instances_are_shared(registry):
    await registry.request("POST", "/services/orders/instances", json={"ip": OTHER, "port": 3})
    await Nacos(registry).ok(
        "POST",
        "/ns/instance",
        serviceName="db",
        ip="127.0.0.1",
        port=registry.server.http_port,
        ephemeral="false",
    )
    await Nacos(registry).ok("POST", "/ns/instance", **LAPTOP)
    assert await look_up(registry, "") == [1, 3]
    operator = await registry.client(kind="operator", epoch=1)
    operator.put(make_pod_report("uid", WIFI, ReportedState.READY))
    await until(lambda: not registry.catalog.services.private_count)
    assert await look_up(registry, "") == [1, 2, 3]


async def test_private_instances_count_toward_quotas(start, join):
    registry = await start(**SETTINGS, max_instances=1)
    laptop = await join(registry, VPN)
    await laptop.register(2, ip=WIFI, metadata={"a": "b"})
    assert registry.catalog.services.totals.metadata > 0
    assert "quota exceeded" in (await laptop.register(3, service="stock", ip=WIFI))[1]["message"]
    await laptop.deregister()
    assert registry.catalog.services.totals.metadata == 0
    assert (await laptop.register(3, service="stock", ip=WIFI))[1]["resultCode"] == 200


async def test_a_sleeping_laptop_causes_no_outage_or_self_preservation(start):
    registry = await start(**SETTINGS, self_preservation_floor=0, self_preservation_share=0.0)
    core, catalog = registry.core, registry.catalog
    await Nacos(registry).ok("POST", "/ns/instance", **LAPTOP)
    core.apply(lambda c, now: finish_steps(c.clean_up_in_steps(now + 3600)))
    assert await look_up(registry, WIFI) == [2]
    core.apply(lambda _, now: list(core.expiry.expiry_steps(now + 100)))
    assert not catalog.services.private_count
    await Nacos(registry).ok("PUT", "/ns/instance", **LAPTOP, enabled="false")
    for _ in ("before the service is removed", "afterward"):
        core.outages.update_subscribers({ORDERS: 1}, replicas=(), settled=True)
        assert not core.outages.list_outages()
        core.apply(lambda c, now: finish_steps(c.clean_up_in_steps(now + 3600)))
    assert catalog.get_service(ORDERS) is None


async def test_a_private_instance_does_not_hide_an_outage(registry):
    await Nacos(registry).ok("POST", "/ns/instance", **LAPTOP)
    await Nacos(registry).ok("DELETE", "/ns/instance", **SHARED)
    registry.core.outages.update_subscribers({ORDERS: 1}, replicas=(), settled=True)
    assert registry.core.outages.find_outage(ORDERS).instances == ["10.0.0.1:1:DEFAULT"]


async def test_a_laptop_is_neither_part_of_a_service_nor_evidence_for_a_rollout(registry, join):
    await registry.exchange("PUT", "/configs/orders.yaml", data=b"a: 1")
    await (await join(registry, VPN)).register(2, ip=WIFI)
    watched = [{"dataId": "orders.yaml", "group": "DEFAULT_GROUP", "tenant": "", "md5": ""}]
    await (await join(registry, VPN)).ask(
        "ConfigBatchListenRequest", listen=True, configListenContexts=watched
    )
    found = msgspec.json.decode(await registry.text("/configs/orders.yaml/clients"), type=ConfigClients)
    assert [(client.services, client.health) for client in found.clients] == [([], "")]
    assert not list_candidates(found)


async def test_privacy_survives_a_restart_and_heartbeats_apply_a_new_setting(tmp_path):
    async with starter(tmp_path) as start:
        await Nacos(await start(**SETTINGS)).ok("POST", "/ns/instance", **LAPTOP)
    for networks, before, after in [(NETWORKS, [], []), ((), [], [2]), (NETWORKS, [2], [])]:
        async with starter(tmp_path) as start:
            registry = await start(shared_networks=networks)
            assert await look_up(registry, OTHER) == before
            await Nacos(registry).ok("PUT", "/ns/instance/beat", **LAPTOP)
            assert (await look_up(registry, OTHER), await look_up(registry, WIFI)) == (after, [2])


async def test_replicas_agree_even_if_one_restarts_without_the_setting(tmp_path, join):
    async with replicas(tmp_path, **SETTINGS) as group:
        first, second, third = await group.ready()
        await Nacos(first).ok("POST", "/ns/instance", **SHARED)
        await until(lambda: second.ports() == [1])
        provider, gateway = await join(first, VPN), await join(second, VPN)
        await gateway.subscribe()
        await provider.register(2, ip=WIFI)
        assert ports(await gateway.pushed()) == [2]
        await third.stop()
        (third,) = await group.ready(2, shared_networks=())
        await until(lambda: third.catalog.services.private_count == 1)
        await group.wait_for_convergence()
        assert await look_up(third, OTHER) == [1]
        await provider.deregister()
        assert ports(await gateway.pushed()) == [1]
        await provider.close()
        await gateway.close()


async def test_a_native_subscription_omits_private_instances(registry):
    await Nacos(registry).ok("POST", "/ns/instance", **LAPTOP)
    orders = await (await registry.client()).subscribe("orders")
    assert [each.port for each in orders.instances] == [1]
    await Nacos(registry).ok("POST", "/ns/instance", **LAPTOP | {"port": 3})
    await Nacos(registry).ok("POST", "/ns/instance", **SHARED | {"port": 4})
    await until(lambda: any(each.port == 4 for each in orders.instances))
    assert sorted(each.port for each in orders.instances) == [1, 4]
    assert registry.catalog.services.private_count == 2
