"""The bridge's service account can copy instances and selected configurations, and nothing else."""

import pytest
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.registry.tables import for_each

from rollbook import protocol
from rollbook.errors import Problem
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.api_server_client import ApiServerClient

pytestmark = pytest.mark.slow

INSTANCES = "/services/orders/instances"
ADDRESS = {"ip": "10.0.0.1", "port": 8080}


@pytest.fixture(scope="module")
def key():
    return Key("k1")


@pytest.fixture
def token(key):
    return key.token(uid="b", account="rollbook/bridge")


@pytest.fixture(params=[False, True], ids=["defaults", "logins-and-roles"])
async def registry(start, key, request):
    async with ApiServer(key).server as server:
        yield await start(
            ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own"),
            auth="kubernetes",
            operator_account="rollbook/operator",
            bridge_account="rollbook/bridge",
            bridge_config_namespaces=("shop",),
            kubernetes_namespaces=("shop=public/pay-*", "*=public/pay-open", "*=public/orders"),
            nacos_auth=request.param,
            service_roles=request.param,
        )


async def test_bridge_reads_services_and_registers_copies_in_unreserved_services(registry, token):
    assert (await registry.request("GET", "/services/pay-cards", token=token))[0] == 200
    bridge = await registry.open_raw_session(token=token)
    attached = await bridge.attach("b")
    await bridge.register(an_entry(), an_entry(service="pay-open"), an_entry(service="without-a-rule"))
    reserved = [an_entry(service="pay-cards")]
    for frame in (
        protocol.Register(id=1, entries=reserved),
        protocol.Beat(term=attached.term, entries=reserved),
    ):
        problem = await bridge.refused(frame)
        assert (problem.code, problem.field) == ("forbidden", "service")
        assert "*=public/pay-cards" in problem.accepted
    assert len(registry.catalog.get_lease("b").entries) == 3


async def test_bridge_cannot_change_instances_of_pods_or_other_clients(registry, key, token):
    pod = await registry.open_raw_session(token=key.token(uid="u", account="shop/default"))
    await pod.attach("a")
    await pod.register(an_entry(owner="u"))
    operator = key.token(uid="op", account="rollbook/operator")
    assert (await registry.request("POST", INSTANCES, json=ADDRESS | {"port": 81}, token=operator))[0] == 201
    before = dict(registry.catalog.get_service(ORDERS).instances)

    bridge = await registry.open_raw_session(token=token)
    assert (await bridge.refused(protocol.Attach(lease="a", term=1))).code == "forbidden"
    await bridge.attach("b")
    for frame in (
        protocol.Register(id=1, entries=[an_entry(owner="u")]),
        protocol.Register(id=1, entries=[an_entry(owner="b")]),
        protocol.Attach(lease="b", kind="operator"),
        protocol.Close(id=1, uids=["u"]),
        protocol.Fence(id=1, pods=[protocol.GonePod(uid="u")]),
    ):
        assert (await bridge.refused(frame)).code == "forbidden"
    await bridge.ask(protocol.Deregister(id=2, entries=[a_ref(owner="u"), a_ref(81)]), protocol.Done)
    for instance in (f"{INSTANCES}/10.0.0.1:8080:DEFAULT:u", f"{INSTANCES}/10.0.0.1:81:DEFAULT"):
        for method, path, body in (
            ("PATCH", instance, {"weight": 0}),
            ("DELETE", instance, None),
            ("DELETE", f"{instance}?force=true", None),
            ("PUT", f"{instance}/override", {"enabled": False}),
        ):
            assert (await registry.problem(method, path, json=body, token=token))["status"] == 403
    assert registry.catalog.get_service(ORDERS).instances == before


async def test_bridge_cannot_write_durable_records_users_or_roles(registry, token):
    for method, path, body in (
        ("POST", INSTANCES, ADDRESS | {"ephemeral": False}),
        ("PUT", "/services/orders/settings", {}),
        ("PUT", "/namespaces/shop", {}),
        ("GET", "/users", None),
        ("PUT", "/users/alice", {"password": "a-long-password"}),
        ("PUT", "/roles/viewer", {"users": ["alice"]}),
    ):
        assert (await registry.problem(method, path, json=body, token=token))["status"] == 403, path


@for_each(
    ("query", "statuses"),
    [("namespace=shop", (201, 200)), ("group=mapping", (201, 200)), ("namespace=public", (403, 403))],
)
async def test_bridge_accesses_only_its_config_namespaces_and_dubbo_mappings(
    registry, token, query, statuses
):
    path = f"/configs/shop.Greeter?{query}"
    written = await registry.request("PUT", path, data="{}", token=token)
    assert (written[0], (await registry.request("GET", path, token=token))[0]) == statuses


@pytest.mark.parametrize(
    ("setting", "flag"),
    [
        ({"bridge_account": "bridge"}, "--bridge-account"),
        ({"bridge_config_namespaces": ("*",)}, "--bridge-config-namespaces"),
    ],
)
def test_invalid_settings_name_the_flag(setting, flag):
    with pytest.raises(Problem) as rejected:
        RegistrySettings(**setting)
    assert rejected.value.field == flag
