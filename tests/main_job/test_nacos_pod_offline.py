"""A pod's port stays offline whether the operator, the sidecar, or the application registers it."""

import asyncio
import contextlib

import aiohttp
import msgspec
import pytest
from tests.support.nacos.relay_scene import CHART_DEFAULTS, UID, OwnInstance, Scene
from tests.support.platforms.markers import requires_loopback_range
from tests.support.timeouts import until

from rollbook.model import Entry
from rollbook.model.records import Override
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY
from rollbook_registry.auth.core.identity import make_user_identity
from rollbook_registry.console.framework.allowed_actions import Abilities
from rollbook_registry.naming.model.record_kinds import OverrideChange

pytestmark = [pytest.mark.slow, requires_loopback_range]

DECLARED = Entry(
    service="orders", namespace="shop", ip=OwnInstance.ip, port=8080, cluster="a", owner=UID, ready=True
)
KEYS = {"application": f"{OwnInstance.ip}:8080:DEFAULT", "operator": DECLARED.ref.key}


@pytest.fixture
async def own(launcher, tmp_path, request):
    settings = CHART_DEFAULTS | getattr(request, "param", {})
    async with contextlib.AsyncExitStack() as stack:
        scene = Scene(launcher, stack, tmp_path)
        scene.create_pod(OwnInstance.ip)
        await scene.start(variables={"IP": OwnInstance.ip}, is_reported=False, **settings)
        yield OwnInstance(scene)


async def administer(own, publisher, method, route, *body):
    path = f"/services/orders/instances/{KEYS[publisher]}/{route}?namespace=shop"
    return await own.scene.as_operator(method, path, *body)


async def hand_over(own, publisher):
    """Add or remove the operator's instance, as a change of `rollbook.io/register` does."""
    if publisher == "operator":
        own.scene.operator.put(DECLARED)
    else:
        own.scene.operator.remove(DECLARED.ref)
    await until(lambda: (UID in own.scene.registry.catalog.groups) == (publisher == "operator"))


@pytest.mark.parametrize(("first", "second"), [("operator", "application"), ("application", "operator")])
async def test_one_override_keeps_the_port_offline_under_both_keys(own, first, second):
    await own.scene.report_pod(own.ip)
    await own.register("grpc")
    for undo in (
        (first, "DELETE", "override"),
        (second, "DELETE", "override"),
        (first, "POST", "online"),
        (second, "POST", "online"),
        (second, "PUT", "override", b'{"enabled": true}'),
    ):
        await hand_over(own, first)
        await administer(own, first, "POST", "offline", b'{"reason": "leak"}')
        await hand_over(own, second)
        assert await own.relayed("PUT", enabled="true") == 403
        assert own.describe() == [(False, {})]
        (listed,) = (await own.scene.as_operator("GET", "/overrides?namespace=shop"))["overrides"]
        assert listed["present"]
        assert "leak" in str(await administer(own, second, "GET", "explain"))
        await administer(own, *undo)
        assert own.describe() == [(True, {})], undo
        assert len(own.scene.registry.catalog.durable_records.overrides_by_port) == ("PUT" in undo)


@pytest.mark.parametrize("is_reported", [True, False], ids=["reported", "operator down"])
@pytest.mark.parametrize("protocol", ["grpc", "http"])
async def test_application_that_registers_later_is_offline_but_the_next_pod_is_not(
    own, protocol, is_reported
):
    if is_reported:
        await own.scene.report_pod(own.ip)
    await administer(own, "operator", "POST", "offline")
    await own.register(protocol)
    await own.relayed("POST", port="81", metadata="port=other")
    assert own.describe() == [(False, {}), (True, {"port": "other"})]
    await own.replace_pod()
    if is_reported:
        await own.scene.report_pod(own.ip, uid="successor")
    await own.register(protocol)
    assert (True, {}) in own.describe()


async def test_offline_affects_both_instances_of_a_pod_that_the_operator_has_not_reported(own):
    sidecar = await own.scene.registry.client(token=own.scene.token_file.read_text)
    sidecar.put(Entry(service="orders", namespace="shop", ip=own.ip, port=8080, cluster="a", owner=UID))
    await until(own.scene.instances)
    await own.register("grpc")
    for publisher in KEYS:
        await administer(own, publisher, "POST", "offline")
        assert own.describe() == [(False, {})] * 2
        await administer(own, publisher, "POST", "online")
        assert own.describe() == [(True, {})] * 2


async def test_instances_that_an_application_registers_in_two_clusters_are_independent(own):
    await own.register("grpc")
    await own.relayed("POST", clusterName="east", metadata="in=east")
    await own.relayed("PUT", enabled="false")
    assert own.describe() == [(False, {}), (True, {"in": "east"})]


async def test_explanation_names_the_annotation_that_hides_the_instance_of_an_application(own):
    reason = "rollbook.io/register is not true"
    own.scene.operator.put(
        msgspec.structs.replace(DECLARED, enabled=False, metadata={NOT_LISTED_KEY: reason})
    )
    await own.scene.report_pod(own.ip)
    await own.register("grpc")
    explained = await administer(own, "application", "GET", "explain")
    assert explained["explanation"]["because"] == f"it is not listed: {reason}"


async def test_port_stays_offline_when_its_instance_cluster_changes(own):
    scene = own.scene
    await hand_over(own, "operator")
    await administer(own, "operator", "POST", "offline")
    await hand_over(own, "application")
    scene.operator.put(msgspec.structs.replace(DECLARED, cluster="east"))
    await until(scene.instances)
    assert own.describe() == [(False, {})]
    (key,) = scene.registry.catalog.get_service(DECLARED.service_key).instances
    await scene.as_operator("POST", f"/services/orders/instances/{key}/online?namespace=shop")
    assert own.describe() == [(True, {})]
    assert not scene.registry.catalog.durable_records.overrides


async def test_pod_cannot_replace_a_weight_that_an_administrator_set_under_another_key(own):
    await own.register("grpc")
    await administer(own, "operator", "PUT", "override", b'{"weight": 2, "metadata": {"a": "b"}}')
    for _ in range(2):
        assert await own.relayed("PUT", weight="3") == 403
        assert own.describe() == [(True, {"a": "b"})]
        await administer(own, "application", "POST", "offline")
        await administer(own, "application", "POST", "online")


@pytest.mark.parametrize("own", [{"nacos_auth": True, "service_roles": False}], indirect=True)
async def test_user_changes_the_shared_override_only_while_the_instance_has_no_owner(own):
    async def send_as_user(method, route):
        path = f"/services/orders/instances/{KEYS['application']}/{route}?namespace=shop"
        return (await own.scene.registry.request(method, path, headers=login))[0]

    def is_offered_in_console():
        can = Abilities(own.scene.registry.server.service_access, own.scene.registry.catalog)
        return can.take_offline(
            make_user_identity("ann", admin=False), DECLARED.service_key, KEYS["application"]
        )

    login = {"Authorization": aiohttp.encode_basic_auth("ann", "correct horse battery")}
    await own.scene.as_operator("PUT", "/users/ann", b'{"password": "correct horse battery"}')
    await own.scene.report_pod(own.ip)
    await own.register("grpc")
    await hand_over(own, "operator")
    await administer(own, "operator", "POST", "offline")
    assert [await send_as_user("POST", "online"), await send_as_user("DELETE", "override")] == [403, 404]
    assert not is_offered_in_console()
    await hand_over(own, "application")
    assert is_offered_in_console()
    assert own.describe() == [(False, {})]
    assert await send_as_user("POST", "online") == 204
    assert own.describe() == [(True, {})]


async def test_concurrent_writes_under_both_keys_keep_the_port_offline(own):
    await own.register("grpc")
    for _ in range(5):
        await asyncio.gather(*(administer(own, publisher, "POST", "offline") for publisher in KEYS))
        assert own.describe() == [(False, {})]


async def test_one_request_brings_back_a_port_that_is_offline_under_both_keys(own):
    await own.register("grpc")
    await administer(own, "application", "POST", "offline")
    await own.scene.registry.server.record_service.write_records(
        OverrideChange(DECLARED.ref, Override(enabled=False))
    )
    await administer(own, "operator", "POST", "online")
    assert own.describe() == [(True, {})]
    assert not own.scene.registry.catalog.durable_records.overrides


@pytest.mark.parametrize("author", ["relayed", "direct", "administrator"])
async def test_online_restores_the_update_that_enabled_an_instance(own, author):
    send = own.direct if author == "direct" else own.relayed
    await send("POST", enabled="false")
    if author == "administrator":
        await administer(own, "application", "PUT", "override", b'{"enabled": true, "reason": "warm"}')
    else:
        await send("PUT", enabled="true")
    before = (await administer(own, "application", "GET", "override"))["override"]
    for route in ("offline", "offline", "online", "online"):
        await administer(own, "application", "POST", route)
        assert own.describe() == [(route == "online", {})]
    after = (await administer(own, "application", "GET", "override"))["override"]
    assert after | {"at": 0} == before | {"at": 0}
    assert await send("PUT", enabled="false") == (403 if author == "administrator" else 200)


async def test_weight_that_an_administrator_sets_while_the_instance_is_offline_stays_protected(own):
    await own.relayed("POST", enabled="false")
    await own.relayed("PUT", enabled="true")
    await administer(own, "application", "POST", "offline")
    await administer(own, "application", "PUT", "override", b'{"enabled": false, "weight": 2}')
    await administer(own, "application", "POST", "online")
    assert own.describe() == [(True, {})]
    assert await own.relayed("PUT", weight="3") == 403


async def test_override_is_shared_between_the_addresses_of_a_dual_stack_pod(own):
    scene, declared = own.scene, msgspec.structs.replace(DECLARED, ip="fd00::7")
    for ip in (own.ip, declared.ip):
        await scene.report_pod(ip)
    await until(lambda: len(scene.registry.catalog.groups.nacos_pods.list_addresses(UID)) == 2)
    await own.register("grpc")
    await scene.as_operator("POST", f"/services/orders/instances/{declared.ref.key}/offline?namespace=shop")
    assert own.describe() == [(False, {})]
    await administer(own, "application", "POST", "online")
    assert own.describe() == [(True, {})]


@pytest.mark.parametrize("publisher", KEYS)
async def test_relayed_pod_goes_offline_in_all_services_but_its_successor_does_not(own, publisher):
    scene = own.scene
    await scene.report_pod(own.ip)
    await own.register("grpc")
    assert await own.relayed("POST", serviceName="providers:shop.Orders::") == 200
    await hand_over(own, publisher)

    async def list_memberships():
        found = await scene.as_operator("GET", "/memberships?name=orders-1&namespace=shop")
        return {(each["service"], each["key"]): each["enabled"] for each in found["instances"]}

    expected = [("orders", KEYS[publisher]), ("providers:shop.Orders::", KEYS["application"])]
    assert await list_memberships() == dict.fromkeys(expected, True)
    for service, key in expected:
        await scene.as_operator("POST", f"/services/{service}/instances/{key}/offline?namespace=shop")
    assert await list_memberships() == dict.fromkeys(expected, False)

    await hand_over(own, "application")
    await own.replace_pod()
    await scene.report_pod(own.ip, uid="successor", age=-1)
    await own.register("grpc")
    assert (await list_memberships())["orders", KEYS["application"]]
