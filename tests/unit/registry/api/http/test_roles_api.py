"""Tests for managing roles through the native HTTP API and the Nacos API."""

import asyncio
import base64
from unittest.mock import ANY

import pytest
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.nacos.http_client import Nacos
from tests.support.registry.logins import start_with_users
from tests.support.registry.tables import for_each
from tests.support.storage.record_exports import encode_export, parse_export
from tests.support.timeouts import TIMEOUT, until

from rollbook.model.configs import make_config_key
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT, make_user_identity
from rollbook_registry.auth.core.role_records import Grant, RoleChange, RoleRecord
from rollbook_registry.configs.core.write_request import Author
from rollbook_registry.record_kinds import RECORD_CODEC

pytestmark = pytest.mark.slow

PASSWORD = "correct horse"
ANN = make_user_identity("ann", admin=False)
READERS = {"users": ["ann"], "grants": [{"access": "read", "namespace": "shop", "data_id": "orders-*"}]}
ORDERS = make_config_key("orders-db.yaml", namespace="shop")


@pytest.fixture
async def registry(start):
    return await start_with_users(lambda **more: start(service_roles=False, **more))


def login(name="root", **headers):
    return {"Authorization": f"Basic {base64.b64encode(f'{name}:{PASSWORD}'.encode()).decode()}", **headers}


def ann_can(registry, access, key=ORDERS):
    return registry.server.configs.access.can_access(ANN, key, access)


async def test_creating_and_deleting_a_role_take_effect_immediately(registry):
    assert not ann_can(registry, "read")
    status, role, headers = await registry.request("PUT", "/roles/readers", json=READERS, headers=login())
    expected = {
        "role": "readers",
        "description": "",
        "users": ["ann"],
        "service_accounts": [],
        "kubernetes_namespaces": [],
        "anonymous": False,
        "grants": [{"access": "read", "namespace": "shop", "group": "*", "data_id": "orders-*"}],
    }
    assert (status, role) == (200, expected)
    assert ann_can(registry, "read")
    assert not ann_can(registry, "write")
    found = await registry.request("GET", "/roles/readers", headers=login())
    assert (found[1], found[2]["ETag"]) == (expected, headers["ETag"])
    listed = (await registry.request("GET", "/roles", headers=login()))[1]["roles"]
    assert listed == [expected | {"etag": headers["ETag"]}]

    assert (await registry.request("DELETE", "/roles/readers", headers=login()))[0] == 204
    assert not ann_can(registry, "read")
    for method in ("GET", "DELETE"):
        assert (await registry.problem(method, "/roles/readers", headers=login()))["code"] == "not_found"


async def test_role_write_with_a_stale_etag_is_rejected(registry):
    _, _, headers = await registry.request("PUT", "/roles/a", json=READERS, headers=login())
    mine = login(**{"If-Match": headers["ETag"]})
    changed = await registry.request("PUT", "/roles/a", json={"description": "x"}, headers=mine)
    assert changed[0] == 200
    for method, path in (("PUT", "/roles/a"), ("DELETE", "/roles/a"), ("PUT", "/roles/new")):
        body = {"json": READERS} if method == "PUT" else {}
        problem = await registry.problem(method, path, headers=mine, **body)
        assert (problem["code"], problem["field"]) == ("precondition_failed", "If-Match")


@for_each(
    ("role", "field"),
    [
        ({"users": ["a b"]}, "users[0]"),
        ({"grants": [{}]}, "grants[0].access"),
        ({"grants": [{"access": "all"}]}, "grants[0].access"),
        ({"grants": [{"access": "read", "data_id": "a/b"}]}, "grants[0].data_id"),
        ({"grants": [{"access": "read", "group": ""}]}, "grants[0].group"),
        ({"grants": [{"access": "read"}] * 201}, "grants"),
        ({"groups": []}, "groups"),
    ],
)
async def test_errors_name_the_field(registry, role, field):
    problem = await registry.problem("PUT", "/roles/a", json=role, headers=login())
    assert (problem["code"], problem["field"]) == ("bad_value", field)
    assert problem["accepted"]
    assert not registry.server.auth_records.roles


@pytest.mark.parametrize(
    ("role", "field"),
    [
        ({"users": ["nobody"]}, "users[0]"),
        ({"service_accounts": ["shop/orders"]}, "service_accounts"),
        ({"kubernetes_namespaces": ["shop"]}, "kubernetes_namespaces"),
    ],
)
async def test_role_whose_members_cannot_authenticate_is_rejected(registry, role, field):
    problem = await registry.problem("PUT", "/roles/a", json=role, headers=login())
    assert (problem["code"], problem["field"]) == ("conflict", field)
    assert not registry.server.auth_records.roles


async def test_only_administrators_see_and_change_roles(registry):
    await registry.request("PUT", "/roles/a", json=READERS, headers=login())
    for method, path in (
        ("GET", "/roles"),
        ("GET", "/roles/a"),
        ("PUT", "/roles/a"),
        ("DELETE", "/roles/a"),
        ("GET", "/permissions?client=root"),
    ):
        assert (await registry.problem(method, path, headers=login("ann")))["code"] == "forbidden"
        assert (await registry.problem(method, path))["code"] == "unauthenticated"


async def test_client_can_list_its_own_permissions(registry):
    await registry.request("PUT", "/roles/a", json=READERS, headers=login())
    expected = {
        "client": "ann",
        "client_type": "user",
        "configs": [
            {"access": "read", "namespace": "shop", "group": "*", "data_id": "orders-*", "source": "role a"}
        ],
        "services": [],
        "services_enforced": False,
        "warning": ANY,
    }
    assert (await registry.request("GET", "/permissions", headers=login("ann")))[1] == expected
    assert (await registry.request("GET", "/permissions?client=ann", headers=login()))[1] == expected
    _, mine, _ = await registry.request("GET", "/permissions", headers=login())
    assert [(c["access"], c["namespace"], c["source"]) for c in mine["configs"]] == [
        ("write", "*", "administrator")
    ]
    assert (await registry.problem("GET", "/permissions?client=x", headers=login()))["code"] == "not_found"


async def test_a_new_user_does_not_inherit_the_roles_of_a_deleted_one(registry):
    await registry.request("PUT", "/roles/a", json=READERS, headers=login())
    await registry.server.logins.users.delete_user("ann", by=UNRESTRICTED_CLIENT)
    assert not ann_can(registry, "read")
    await registry.server.logins.users.create_user("ann", PASSWORD, by=UNRESTRICTED_CLIENT)
    assert not ann_can(registry, "read")


@pytest.mark.usefixtures("endless_long_polls")
async def test_role_change_applies_to_new_requests_and_pending_long_polls(registry):
    url = "/configs/orders-db.yaml?namespace=shop"
    ann, role = login("ann"), {**READERS, "grants": [{"access": "write", "namespace": "shop"}]}
    for method in ("GET", "PUT", "DELETE"):
        assert (await registry.problem(method, url, headers=ann, data=b"a: 1"))["code"] == "forbidden"
    await registry.request("PUT", "/roles/a", json=role, headers=login())
    assert (await registry.request("PUT", url, headers=ann, data=b"1"))[0] == 201
    _, text, headers = await registry.request("GET", url, headers=ann)
    assert text == 1
    waiting = {**ann, "If-None-Match": headers["ETag"]}
    poll = asyncio.create_task(registry.problem("GET", f"{url}&wait=60s", headers=waiting))
    subscriptions = registry.server.configs.subscriptions
    await until(lambda: subscriptions.count)
    await registry.request("DELETE", "/roles/a", headers=login())
    async with asyncio.timeout(TIMEOUT):
        assert (await poll)["code"] == "forbidden"
    assert (await registry.problem("GET", url, headers=ann))["code"] == "forbidden"


async def test_sdk_receives_config_updates_only_while_it_has_read_access(registry, monkeypatch):
    """Without access, the SDK keeps the last content and reports the error. It catches up afterward."""
    monkeypatch.setattr("rollbook.timeouts.REFUSAL_RETRY_INTERVAL", 0.2)

    async def publish(text):
        key = make_config_key("orders-db.yaml", namespace="shop")
        await registry.server.configs.writer.publish(key, text, author=Author("root"))

    await registry.request("PUT", "/roles/a", json=READERS, headers=login())
    await publish(b"a: 1")
    client = await registry.client(token=lambda: f"ann:{PASSWORD}")
    async with client.config("orders-db.yaml", namespace="shop") as config:
        assert config.value == {"a": 1}
        await registry.request("DELETE", "/roles/a", headers=login())
        await until(lambda: config.problem is not None)
        assert config.problem.code == "forbidden"
        await publish(b"a: 2")
        assert config.value == {"a": 1}
        await registry.request("PUT", "/roles/a", json=READERS, headers=login())
        await until(lambda: config.value == {"a": 2})
        assert config.problem is None


async def test_permissions_of_pods_and_service_accounts_list_their_sources(start):
    key = Key("k1")
    async with ApiServer(key).server as server:
        api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
        registry = await start(
            api,
            auth="kubernetes",
            operator_account="rollbook/operator",
            administrator_accounts=("ops/admin",),
        )
        admin, pod = key.token(account="ops/admin"), key.token(account="shop/orders")

        async def list_sources(query="", token=admin):
            _, found, _ = await registry.request("GET", f"/permissions{query}", token=token)
            return [(c["access"], c["namespace"], c["source"]) for c in found["configs"]]

        role = {"service_accounts": ["shop/orders"], "grants": [{"access": "write", "namespace": "."}]}
        assert (await registry.request("PUT", "/roles/team", json=role, token=admin))[0] == 200
        expected = [
            ("read", "public", "default of pods"),
            ("read", "shop", "default of pods"),
            ("write", "shop", "role team"),
        ]
        assert await list_sources(token=pod) == expected
        assert await list_sources("?client=shop/orders") == expected
        assert await list_sources("?client=shop/other") == expected[:2]
        assert await list_sources("?client=ops/admin") == [("write", "*", "administrator")]
        assert await list_sources("?client=rollbook/operator") == [("write", "*", "operator")]
        problem = await registry.problem("PUT", "/roles/a", json={"users": ["ann"]}, token=admin)
        assert problem["field"] == "users[0]", "roles can list users, but this user does not exist"
        assert (await registry.problem("GET", "/roles", token=pod))["code"] == "forbidden"


@pytest.mark.parametrize(
    ("settings", "code"),
    [({"auth": "none"}, "conflict"), ({"auth": "none", "nacos_auth": True}, "unauthenticated")],
)
async def test_roles_cannot_be_managed_without_authentication(start, settings, code):
    registry = await start(**settings)
    for method, path, body in (("GET", "/roles", None), ("PUT", "/roles/a", {"anonymous": True})):
        assert (await registry.problem(method, path, json=body))["code"] == code


def test_roles_are_exported_and_imported():
    role = RoleRecord(users=("ann",), grants=(Grant(access="read", namespace="shop"),))
    change = RECORD_CODEC.encode_record(RoleChange("readers", role))
    assert change == ("role/readers", b'{"users":["ann"],"grants":[{"access":"read","namespace":"shop"}]}')
    lines = b"".join(encode_export({change.key: change.value}))
    assert parse_export(lines) == ({change.key: change.value}, [])
    wrong = b'{"key":"role/a","value":{"grants":[{"access":"read","data_id":"a b"}]}}'
    with pytest.raises(Exception, match=r"invalid grants\[0\].data_id 'a b'"):
        parse_export(wrong)


# --- Nacos API -------------------------------------------------------------------------------------------


@pytest.fixture
async def nacos(registry):
    """Return a function that calls the Nacos API as an administrator."""
    client = Nacos(registry)
    form = {"username": "root", "password": PASSWORD}
    token = (await client.ok("POST", "/auth/users/login", form=form))["accessToken"]

    async def call(method, path, *, version="v1", status=200, **parameters):
        answer = await Nacos(registry, version).ask(method, path, accessToken=token, **parameters)
        assert answer.status == status, answer.body
        return answer.body

    return call


def make_page(*items, total=None):
    return {
        "totalCount": len(items) if total is None else total,
        "pageNumber": 1,
        "pagesAvailable": 1,
        "pageItems": list(items),
    }


async def test_nacos_users_get_roles_with_permissions(registry, nacos):
    made = await nacos("POST", "/auth/roles", role="dev", username="ann")
    assert made == {"code": 200, "message": None, "data": "add role ok!"}
    assert "already bound" in await nacos("POST", "/auth/roles", status=400, role="dev", username="ann")
    assert "user x does not exist" in await nacos("POST", "/auth/roles", status=400, role="dev", username="x")
    permission = {"role": "dev", "resource": "shop:*:config/orders-*", "action": "r"}
    assert (await nacos("POST", "/auth/permissions", **permission))["data"] == "add permission ok!"
    assert ann_can(registry, "read")
    assert not ann_can(registry, "write")
    page = {"pageNo": 1, "pageSize": 9}
    assert await nacos("GET", "/auth/permissions", search="accurate", **page) == make_page(permission)
    assert await nacos("GET", "/auth/permissions", search="accurate", role="d", **page) == {
        **make_page(),
        "pagesAvailable": 0,
    }
    assert await nacos("GET", "/auth/permissions", search="blur", role="d*", **page) == make_page(permission)
    assert (await nacos("GET", "/auth/permissions", **permission))["data"] is True
    assert (await nacos("GET", "/auth/permissions", **permission | {"action": "w"}))["data"] is False
    roles = [{"role": "ROLE_ADMIN", "username": "root"}, {"role": "dev", "username": "ann"}]
    assert await nacos("GET", "/auth/roles", search="accurate", **page) == make_page(*roles)
    assert await nacos("GET", "/auth/roles", search="blur", username="a*", **page) == make_page(roles[1])
    assert await nacos("GET", "/auth/roles/search", role="e") == ["dev"]

    await nacos("POST", "/auth/permissions", **permission | {"action": "w"})
    assert ann_can(registry, "write")
    for action in ("r", "w"):
        await nacos("DELETE", "/auth/permissions", **permission | {"action": action})
    assert not ann_can(registry, "read")
    await nacos("DELETE", "/auth/roles", role="dev", username="ann")
    assert not registry.server.auth_records.roles


async def test_nacos_v3_role_endpoints_wrap_responses_in_an_envelope(registry, nacos):
    ok = {"code": 0, "message": "success"}
    made = await nacos("POST", "/auth/role", version="v3", role="dev", username="ann")
    assert made == {**ok, "data": "add role ok!"}
    permission = {"role": "dev", "resource": "shop:*:*", "action": "rw"}
    await nacos("POST", "/auth/permission", version="v3", **permission)
    assert ann_can(registry, "write")
    assert await nacos("GET", "/auth/permission", version="v3", **permission) == {**ok, "data": True}
    page = {"pageNo": 1, "pageSize": 9}
    found = await nacos("GET", "/auth/permission/list", version="v3", **page)
    assert found == {**ok, "data": make_page(permission)}
    found = await nacos("GET", "/auth/role/list", version="v3", role="dev", **page)
    assert found == {**ok, "data": make_page({"role": "dev", "username": "ann"})}
    await nacos("DELETE", "/auth/role", version="v3", role="dev")
    assert not ann_can(registry, "read")


@pytest.mark.parametrize(
    ("resource", "namespace", "group", "data_id"),
    [
        ("shop:web:config/a.yaml", "shop", "web", "a.yaml"),
        (":*:config/a:b", "public", "*", "a:b"),
        (":*:*", "public", "*", "*"),
        ("shop:*", "shop", "*", "*"),
        ("*:web:*", "*", "web", "*"),
    ],
)
async def test_nacos_resource_is_converted_to_a_grant(registry, nacos, resource, namespace, group, data_id):
    await nacos("POST", "/auth/roles", role="dev", username="ann")
    await nacos("POST", "/auth/permissions", role="dev", resource=resource, action="rw")
    (grant,) = registry.server.auth_records.roles["dev"].grants
    assert (grant.access, grant.namespace, grant.group, grant.data_id) == ("write", namespace, group, data_id)
    await nacos("DELETE", "/auth/permissions", role="dev", resource=resource, action="rw")
    assert not registry.server.auth_records.roles["dev"].grants


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"resource": "shop:*:naming/a b"}, "invalid service"),
        ({"resource": "console/users"}, "must be of the form"),
        ({"resource": "shop:*:config/a b"}, "data_id"),
        ({"action": "x"}, "must be one of r, w, rw"),
        ({"role": "ROLE_ADMIN"}, "no effect"),
        ({"role": "unknown"}, "not found"),
    ],
)
async def test_permissions_without_effect_are_rejected(registry, nacos, change, reason):
    await nacos("POST", "/auth/roles", role="dev", username="ann")
    permission = {"role": "dev", "resource": "shop:*:config/*", "action": "r"} | change
    assert reason in await nacos("POST", "/auth/permissions", status=400, **permission)
    assert not registry.server.auth_records.roles["dev"].grants


async def test_role_admin_maps_to_the_administrator_flag(registry, nacos):
    users = registry.server.auth_records.users
    await nacos("POST", "/auth/roles", role="ROLE_ADMIN", username="ann")
    assert users["ann"].admin
    await nacos("DELETE", "/auth/roles", status=400, role="ROLE_ADMIN")
    await nacos("DELETE", "/auth/roles", role="ROLE_ADMIN", username="ann")
    assert not users["ann"].admin
    assert "last administrator" in await nacos(
        "DELETE", "/auth/roles", status=400, role="ROLE_ADMIN", username="root"
    )


async def test_regular_user_cannot_access_roles_through_the_nacos_api(registry, nacos):
    await nacos("POST", "/auth/roles", role="dev", username="ann")
    ann = {"username": "ann", "password": PASSWORD}
    token = (await Nacos(registry).ok("POST", "/auth/users/login", form=ann))["accessToken"]
    permission = {"role": "dev", "resource": "shop:*:*", "action": "r"}
    for method, path, parameters in (
        ("GET", "/auth/roles", {}),
        ("GET", "/auth/roles/search", {"role": "d"}),
        ("POST", "/auth/roles", {"role": "ROLE_ADMIN", "username": "ann"}),
        ("DELETE", "/auth/roles", {"role": "dev"}),
        ("GET", "/auth/permissions", {}),
        ("POST", "/auth/permissions", permission),
        ("DELETE", "/auth/permissions", permission),
    ):
        answer = await Nacos(registry).ask(method, path, accessToken=token, **parameters)
        assert (answer.status, answer.body) == (403, "authorization failed!"), (method, path)
