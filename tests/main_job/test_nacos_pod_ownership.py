"""An instance that a pod registers through its relay belongs to that pod, even with the chart's defaults.

The sidecar connects from loopback, which simulates a registry in a mesh. An unreported pod simulates a pod
that started while the operator was down.
"""

import asyncio
import contextlib
import json
import time

import pytest
from structlog.testing import capture_logs
from tests.support.nacos.grpc_client import connected
from tests.support.nacos.relay_scene import (
    CHART_DEFAULTS,
    INSTANCE_PATH,
    ORDERS,
    UID,
    OwnInstance,
    Scene,
    register,
)
from tests.support.platforms.markers import requires_loopback_range
from tests.support.registry.replicas import replicas
from tests.support.registry.servers import starter
from tests.support.timeouts import until

from rollbook.model import Entry, EntryRef
from rollbook.model.records import NACOS_OVERRIDE_REASON, Override
from rollbook.protocol import GonePod
from rollbook_common.kubernetes.pod_report_format import ReportedState
from rollbook_registry.api.nacos.http import instance_overrides
from rollbook_registry.naming.model.leases import http_lease_id
from rollbook_registry.naming.model.record_kinds import OverrideChange
from rollbook_registry.naming.state.pod_ownership import find_relayed_pod

pytestmark = [pytest.mark.slow, requires_loopback_range]

OUTSIDER = "127.0.0.8"
REF = EntryRef(service="orders", namespace="shop", ip="127.0.0.7", port=8080)
NATIVE_PATH = f"/services/orders/instances/{REF.key}"

each_protocol = pytest.mark.parametrize("protocol", ["grpc", "http"])


@pytest.fixture
async def scene(launcher, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield Scene(launcher, stack, tmp_path)


@pytest.fixture
async def own(scene):
    scene.create_pod(OwnInstance.ip)
    await scene.start(variables={"IP": OwnInstance.ip}, is_reported=False, **CHART_DEFAULTS)
    return OwnInstance(scene)


async def send_as_outsider(scene, request_type, **fields):
    outsider = await scene.stack.enter_async_context(
        connected(scene.registry.server.grpc_port, scene.authority)
    )
    instance = {"ip": REF.ip, "port": REF.port, **fields}
    _, body = await outsider.about("InstanceRequest", namespace="shop", type=request_type, instance=instance)
    assert body["errorCode"] == 0
    return outsider


async def test_unreported_pod_registers_only_the_addresses_that_kubernetes_confirms(scene, own):
    scene.create_pod()
    connecting = asyncio.create_task(scene.connect())
    await until(lambda: scene.kube.pod_reads)
    scene.create_pod(own.ip, "fd00::7")
    client = await connecting
    assert [await register(client, ip=ip) for ip in (own.ip, "fd00::7", OUTSIDER, "127.0.0.1")] == [
        0,
        0,
        403,
        403,
    ]


async def test_connections_of_a_pod_share_one_request_to_the_api_server(scene, own):
    assert await asyncio.gather(*(own.relayed("POST") for _ in range(5))) == [200] * 5
    assert scene.kube.pod_reads == 1


@pytest.mark.parametrize("obstacle", ["deleted", "replaced", "finished", "other address", "no response"])
async def test_address_that_kubernetes_does_not_confirm_needs_a_report(scene, own, obstacle):
    await scene.as_operator("GET", "/client-problems")  # loads the keys while the API server responds
    match obstacle:
        case "deleted":
            scene.kube.pods.clear()
        case "replaced":
            scene.create_pod(own.ip, uid="successor")
        case "finished":
            scene.create_pod(own.ip, phase="Succeeded")
        case "other address":
            scene.create_pod("127.0.0.9")
        case "no response":
            scene.kube.silent = True
    client = await scene.connect()
    assert await register(client, ip=own.ip) == 403
    assert [await own.relayed("DELETE", ip=ip) for ip in (own.ip, "127.0.0.1")] == [403, 403]
    await scene.report_pod(own.ip)
    assert await register(client, ip=own.ip) == 0


@pytest.mark.parametrize("is_reported", [True, False], ids=["reported", "operator down"])
@each_protocol
async def test_only_the_pod_itself_changes_its_instance_without_a_login(scene, own, protocol, is_reported):
    if is_reported:
        await scene.report_pod(own.ip)
    await own.register(protocol)
    for method in ("PUT", "PATCH", "DELETE"):
        assert await own.direct(method, source=OUTSIDER, enabled="false") == 403, method
    for method in ("PUT", "DELETE"):
        assert await own.direct(method, source=OUTSIDER, clusterName="other") == 403, method
    # Beside a gRPC instance, an HTTP registration has its own lease. It is accepted but stays hidden.
    for request in (("POST",), ("PUT", "/beat")):
        assert await own.direct(*request, source=OUTSIDER, enabled="false") == (
            403 if protocol == "http" else 200
        )
    await send_as_outsider(scene, "registerInstance", enabled=False)
    await own.direct("PUT", "/metadata/batch", source=OUTSIDER, metadata="a=b")
    assert own.describe() == [(True, {})]
    # The pod can alternate between the two routes, for example in its postStart and preStop scripts.
    for call, enabled in ((own.relayed, False), (own.direct, True), (own.relayed, False)):
        assert await call("PUT", enabled=str(enabled)) == 200
        assert own.describe() == [(enabled, {})]


@pytest.mark.parametrize("protocol", ["grpc", "http"])
async def test_every_replica_protects_the_instance_even_after_a_restart(scene, protocol):
    await scene.stack.enter_async_context(scene.kube.server)
    own = OwnInstance(scene)
    scene.create_pod(own.ip)
    async with replicas(scene.directory, auth="kubernetes", nacos_grpc=True, grpc_port=0) as cluster:
        cluster.make_kube_api = scene.make_kube_api
        scene.registry, second, third = await cluster.ready()
        await scene.start_sidecar(IP=own.ip, REGISTRY_CA="")
        await own.register(protocol)
        await third.stop()
        for replica in (second, *await cluster.ready(2)):
            scene.registry = replica
            await until(scene.instances)
            assert [await own.direct(method, source=OUTSIDER) for method in ("PUT", "DELETE")] == [403, 403]
        assert await own.direct("DELETE") == 200
        assert scene.instances() == []
        # If the lease were marked as having lost entries, the gRPC connection would restore the instance.
        assert not any(each.has_lost_entries for each in cluster.running[0].catalog.leases.by_id.values())


@each_protocol
async def test_instance_is_protected_after_a_restart_before_its_pod_reconnects(scene, protocol):
    await scene.stack.enter_async_context(scene.kube.server)
    own = OwnInstance(scene)
    scene.create_pod(own.ip)
    for has_restarted in (False, True):
        async with starter(scene.directory / "data", scene.authority) as start:
            scene.registry = await start(
                scene.make_kube_api(), auth="kubernetes", nacos_grpc=True, grpc_port=0
            )
            if not has_restarted:
                await scene.start_sidecar(IP=own.ip)
                await own.register(protocol)
                assert await own.relayed("PUT", metadata="a=b") == 200
                await scene.sidecar.end()
            assert await own.direct("DELETE", source=OUTSIDER) == 403
            assert own.describe() == [(True, {"a": "b"})]


@pytest.mark.parametrize("is_outsider_first", [True, False])
async def test_outsider_cannot_displace_a_pod_whose_sidecar_is_down(scene, own, is_outsider_first):
    await scene.sidecar.end()
    await scene.start_sidecar(as_process=True, IP=own.ip)
    await own.register("grpc")
    if is_outsider_first:
        await send_as_outsider(scene, "registerInstance", enabled=False)
    scene.sidecar.process.kill()
    leases = scene.registry.catalog.leases.by_id.values()
    await until(lambda: any(each.kind == "connection" and each.holder is None for each in leases))
    await send_as_outsider(scene, "deregisterInstance")
    await send_as_outsider(scene, "registerInstance", enabled=False)
    await own.direct("POST", source=OUTSIDER, enabled="false")
    assert own.describe() == [(True, {})]


@pytest.mark.parametrize("cluster", ["DEFAULT", "other"])
async def test_heartbeats_of_a_pod_do_not_renew_the_registration_of_an_outsider(scene, own, cluster):
    await scene.report_pod(own.ip)
    assert await own.direct("POST", source=OUTSIDER, enabled="false", clusterName=cluster) == 200
    _, text = await scene.http("PUT", INSTANCE_PATH + "/beat", **own.parameters)
    assert json.loads(text)["code"] == 20404, "the client must register again"
    assert await own.relayed("PUT", "/beat", beat=json.dumps({"ip": own.ip, "port": 8080})) == 200
    assert scene.registry.catalog.get_service(ORDERS).instances[REF.key].enabled
    assert await own.direct("POST", source=OUTSIDER) == 403


async def test_heartbeat_does_not_claim_an_instance_at_another_address(scene, own):
    entry = Entry(service="orders", namespace="shop", ip=OUTSIDER, port=8080)
    scene.registry.server.registry.register_http_instance(http_lease_id(entry), entry, "")
    assert await own.relayed("PUT", "/beat", ip=OUTSIDER) == 403
    await own.direct("PUT", "/beat", ip=OUTSIDER, accessToken=scene.token_file.read_text())
    assert not find_relayed_pod(scene.registry.catalog.groups, entry.ref)


async def test_outsider_cannot_disable_the_instance_that_the_operator_registered(scene, own):
    scene.operator.put(Entry(service="orders", namespace="shop", ip=own.ip, port=8080, owner=UID, ready=True))
    await scene.report_pod(own.ip)
    await send_as_outsider(scene, "registerInstance", enabled=False)
    assert own.describe() == [(True, {})]
    await own.relayed("POST", metadata="a=b", enabled="false")
    await send_as_outsider(scene, "registerInstance", metadata={"a": "c"})
    assert own.describe() == [(False, {"a": "b"})]


async def test_pod_that_bypasses_its_relay_through_a_proxy_controls_its_instance(scene, own):
    proxy = "127.0.0.9"
    await own.direct("POST", source=proxy)
    await own.direct("PUT", source=proxy, enabled="false")
    await scene.report_pod(own.ip)
    assert await own.direct("POST", source=proxy, metadata="v=2") == 200
    assert own.describe() == [(False, {"v": "2"})]
    assert await own.direct("PUT", source=proxy, enabled="true") == 200
    assert own.describe() == [(True, {"v": "2"})]
    assert [await own.direct(method, source=OUTSIDER) for method in ("POST", "PUT", "DELETE")] == [403] * 3
    assert (await own.direct("POST"), await own.relayed("POST")) == (200, 200)
    assert await own.direct("POST", source=proxy) == 403


async def test_pod_updates_only_its_own_metadata_in_a_batch(scene, own):
    await scene.report_pod(own.ip)
    await own.relayed("POST")
    await own.direct("POST", source=OUTSIDER, ip=OUTSIDER)
    for targets in ({}, {"instances": '[{"ip":"127.0.0.8","port":8080}]'}):
        assert await own.relayed("PUT", "/metadata/batch", metadata="a=b", **targets) == 200
    assert own.describe() == [(True, {"a": "b"})]
    assert [ref.ip for ref in scene.registry.catalog.durable_records.overrides] == [own.ip]
    assert await own.relayed("DELETE", "/metadata/batch", metadata="a=b") == 200
    assert own.describe() == [(True, {})]


@pytest.mark.parametrize("protocol", ["grpc", "http", "direct"])
async def test_outsider_cannot_take_a_pod_offline_before_it_registers(scene, own, protocol, monkeypatch):
    await own.direct("POST", source=OUTSIDER, ip=OUTSIDER)
    assert await own.direct("PUT", source=OUTSIDER, enabled="false") == 200
    if protocol == "direct":
        await own.direct("POST")
        await scene.report_pod(own.ip, age=3600)
    else:
        await own.register(protocol)
    assert own.describe() == [(True, {})]
    monkeypatch.setattr(instance_overrides, "ABSENT_OVERRIDE_TTL", 0.0)
    cleanup = instance_overrides.InstanceOverrides(scene.registry.server.nacos_context, max_overrides=1)
    await cleanup.remove_stale_overrides()
    assert not scene.registry.catalog.durable_records.overrides


async def test_outsider_cannot_undo_the_update_of_a_pod_whose_application_is_restarting(scene, own):
    await scene.report_pod(own.ip)
    await own.register("http")
    await own.relayed("PUT", enabled="false")
    await own.relayed("DELETE")
    await own.direct("POST", source=OUTSIDER)
    assert await own.direct("PUT", source=OUTSIDER, enabled="true") == 403
    await own.register("http")
    assert own.describe() == [(False, {})]


@pytest.mark.parametrize("author", ["relayed", "direct", "administrator"])
@each_protocol
async def test_next_pod_at_an_address_does_not_inherit_an_override(scene, own, protocol, author):
    await scene.report_pod(own.ip)
    await own.register(protocol)
    if author == "administrator":
        await scene.as_operator("POST", f"{NATIVE_PATH}/offline?namespace=shop")
    else:
        await getattr(own, author)("PUT", enabled="false")
    assert own.describe() == [(False, {})]
    await scene.report_pod(own.ip, state=ReportedState.STOPPED)
    await until(lambda: scene.registry.catalog.groups.nacos_pods.find_pod(UID).is_stopping)
    await own.replace_pod()
    await own.register(protocol)
    assert own.describe() == [(True, {})]
    shown = await scene.as_operator("GET", f"{NATIVE_PATH}/override?namespace=shop")
    assert "enabled" not in shown["override"], "`rollbook override set` would write it back"
    (listed,) = (await scene.as_operator("GET", "/overrides?namespace=shop"))["overrides"]
    assert not listed["present"]
    assert await own.relayed("PATCH", metadata="a=b") == 200
    assert own.describe() == [(True, {"a": "b"})]


async def test_deleting_a_pod_deletes_only_its_own_overrides(scene, own):
    overrides = scene.registry.catalog.durable_records.overrides
    await scene.report_pod(own.ip)
    await own.register("http")
    await own.relayed("PUT", port="81", enabled="false")
    await own.replace_pod()
    await own.relayed("PUT", enabled="false")
    scene.operator.fence_pods(GonePod(uid=UID))
    await until(lambda: len(overrides) < 2)
    assert list(overrides) == [REF]


async def test_override_that_names_no_pod_still_applies(scene, own):
    override = Override(enabled=False, reason=NACOS_OVERRIDE_REASON, at=time.time())
    await scene.registry.server.record_service.write_records(OverrideChange(REF, override))
    await scene.report_pod(own.ip, age=3600)
    await own.register("http")
    assert own.describe() == [(False, {})]


@pytest.mark.parametrize("route", ["relayed", "direct"])
async def test_pod_keeps_an_update_that_it_sent_before_it_registered(scene, own, route):
    await own.direct("POST", source=OUTSIDER, ip=OUTSIDER)
    await getattr(own, route)("PUT", enabled="false")
    await scene.report_pod(own.ip)
    await own.register("grpc")
    assert own.describe() == [(False, {})]


@pytest.mark.parametrize("route", ["relayed", "direct"])
async def test_pod_deregisters_its_grpc_instance_over_http(own, route, monkeypatch):
    monkeypatch.setattr("rollbook_registry.api.nacos.grpc.client_state.MIN_RENEWAL_INTERVAL", 0.0)
    await own.register("grpc")
    assert await getattr(own, route)("DELETE", clusterName="other") == 200
    await own.client.ask("HealthCheckRequest")
    assert own.describe() == []
    assert await register(own.client, ip=own.ip) == 0
    assert own.describe() == [(True, {})]


async def test_http_deregistration_of_an_unrelayed_grpc_instance_is_ignored_and_logged(scene, own):
    await send_as_outsider(scene, "registerInstance")
    with capture_logs() as logs:
        assert await own.direct("DELETE") == 200
    assert own.describe() == [(True, {})]
    assert "deregistration_ignored" in [event["event"] for event in logs]


@each_protocol
async def test_instance_still_belongs_to_the_pod_after_a_direct_registration(own, protocol):
    await own.register(protocol)
    assert await own.direct("POST") == 200
    assert await own.direct("PUT", source=OUTSIDER, enabled="false") == 403
    assert await own.relayed("DELETE") == 200
    assert own.describe() == []


async def test_direct_update_does_not_adopt_the_values_of_an_outsider(scene, own):
    await scene.report_pod(own.ip)
    await own.direct("POST", source=OUTSIDER)
    await own.direct("PUT", source=OUTSIDER, enabled="false")
    assert await own.direct("PATCH", metadata="a=b") == 200
    await own.register("grpc")
    assert own.describe() == [(True, {"a": "b"})]


async def test_override_is_for_the_reported_pod_even_if_its_predecessor_is_still_registered(scene, own):
    await own.register("http")
    await own.replace_pod()
    await scene.report_pod(own.ip, uid="successor")
    await scene.as_operator("POST", f"{NATIVE_PATH}/offline?namespace=shop")
    await own.register("http")
    assert own.describe() == [(False, {})]


async def test_pod_deregisters_only_the_instance_in_the_cluster_that_it_names(scene, own):
    await own.register("grpc")
    await own.direct("POST", clusterName="other")
    await own.relayed("DELETE", clusterName="other")
    assert list(scene.registry.catalog.get_service(ORDERS).instances) == [REF.key]


@pytest.mark.parametrize("author", ["pod", "administrator"])
async def test_unannotated_pod_does_not_inherit_an_override(scene, own, author):
    await own.register("http")
    if author == "pod":
        await own.relayed("PUT", enabled="false")
    else:
        await scene.as_operator("POST", f"{NATIVE_PATH}/offline?namespace=shop")
    await own.relayed("DELETE")
    await own.direct("POST")
    assert own.describe() == [(True, {})]
    assert await own.direct("PATCH", source=OUTSIDER, metadata="a=b") == 200
    assert own.describe() == [(True, {"a": "b"})]


@pytest.mark.parametrize("state", [None, ReportedState.READY])
async def test_relayed_update_applies_to_an_instance_that_the_pod_registered_directly(scene, own, state):
    if state:
        await scene.report_pod(own.ip, state=state)
    await own.direct("POST")
    await own.relayed("PUT", enabled="false")
    assert own.describe() == [(False, {})]


async def test_pod_can_update_its_instance_again_after_an_administrator_brings_it_back_online(scene, own):
    async def take_offline_and_back():
        await scene.as_operator("POST", f"{NATIVE_PATH}/offline?namespace=shop")
        assert await own.relayed("PUT", enabled="true") == 403
        await scene.as_operator("POST", f"{NATIVE_PATH}/online?namespace=shop")

    await own.register("grpc")
    await own.relayed("PUT", metadata="a=b")
    await take_offline_and_back()
    assert await own.relayed("PATCH", enabled="false") == 200
    assert own.describe() == [(False, {"a": "b"})]
    await scene.as_operator("PUT", f"{NATIVE_PATH}/override?namespace=shop", b'{"weight": 0.5}')
    await take_offline_and_back()
    assert await own.relayed("PUT", weight="2") == 403


@pytest.mark.parametrize("is_reported", [True, False], ids=["reported", "operator down"])
async def test_script_cannot_change_an_instance_that_the_sidecar_also_registered(scene, own, is_reported):
    sidecar = await scene.registry.client(token=scene.token_file.read_text)
    sidecar.put(Entry(service="orders", namespace="shop", ip=own.ip, port=8080, owner=UID))
    await until(scene.instances)
    if is_reported:
        await scene.report_pod(own.ip)
    await own.register("grpc")
    assert [await own.relayed(method) for method in ("PUT", "DELETE")] == [403, 403]
