"""Removals through the Nacos APIs, especially of things that do not exist."""

import json

import pytest
import structlog
from tests.support.nacos.grpc_client import an_instance, connected
from tests.support.nacos.http_client import Nacos
from tests.support.registry.logins import SECRET, start_with_users
from yarl import URL

from rollbook_common.nacos.payload import Payload, encode_payload
from rollbook_registry.auth.core.role_records import RoleRecord

pytestmark = pytest.mark.slow

INSTANCE = {"serviceName": "orders", "ip": "127.0.0.1", "port": 8080}
CONFIG = {"dataId": "app.yaml", "group": "G", "groupName": "G"}
PERMISSION = {"role": "team", "resource": "shop:*:config/*", "action": "r"}
INSTANCE_PATHS = ("/v1/ns/instance", "/v2/ns/instance", "/v3/client/ns/instance", "/v3/admin/ns/instance")
NAMING_PREFIXES = ("/v1/ns", "/v2/ns", "/v3/admin/ns")


def v1_result(data, message=None, code=200):
    return {"code": code, "message": message, "data": data}


def envelope(data):
    return {"code": 0, "message": "success", "data": data}


def in_each_version(paths, variants, data):
    """Return the cases for routes that return ``data`` as it is in v1, and in an envelope otherwise."""
    return [
        (path, parameters, data if path.startswith("/v1") else envelope(data))
        for path in paths
        for parameters in variants
    ]


def in_auth_versions(resource, variants, text):
    return [
        (path, parameters, wrap(text.format(parameters.get("username", ""))))
        for path, wrap in ((f"/v1/auth/{resource}s", v1_result), (f"/v3/auth/{resource}", envelope))
        for parameters in variants
    ]


def batch_of(**fields):
    instances = json.dumps([{"ip": "127.0.0.1", "port": 8080, **fields}])
    return {"serviceName": "orders", "metadata": "a=1", "instances": instances}


NOTHING_TO_REMOVE = [
    *in_each_version(
        INSTANCE_PATHS,
        [
            INSTANCE | fields | {"ephemeral": ephemeral}
            for fields in ({}, {"clusterName": "A_B"}, {"ip": "127.0.0.1:8080"})
            for ephemeral in ("true", "false")
        ],
        "ok",
    ),
    *in_each_version(
        [f"{prefix}/instance/metadata/batch" for prefix in NAMING_PREFIXES],
        [batch_of(), batch_of(clusterName="A_B"), batch_of(ip="127.0.0.1:8080")],
        {"updated": []},
    ),
    *in_each_version(
        ["/v1/cs/configs", "/v2/cs/config", "/v3/admin/cs/config"],
        [CONFIG, CONFIG | {"tag": "blue"}],
        data=True,
    ),
    ("/v1/cs/configs", {"delType": "ids", "ids": "1,2"}, v1_result(data=True)),
    ("/v3/admin/cs/config/batch", {"ids": "1,2"}, envelope(data=True)),
    ("/v1/cs/configs", CONFIG | {"beta": "true"}, v1_result(False, "remove beta data error", 500)),
    ("/v3/admin/cs/config/beta", CONFIG, envelope(data=True)),
    *in_each_version(
        ["/v1/console/namespaces", "/v2/console/namespace", "/v3/admin/core/namespace"],
        [{"namespaceId": "shop"}],
        data=True,
    ),
    *in_auth_versions("user", [{"username": "bob"}, {"username": "张三"}], "delete user ok!"),
    *in_auth_versions(
        "role",
        [
            {"role": "team"},
            {"role": "运维"},
            {"role": "team", "username": "ann"},
            {"role": "empty", "username": "ann"},
            *({"role": "ROLE_ADMIN", "username": name} for name in ("ann", "bob", "张三")),
        ],
        "delete role of user {} ok!",
    ),
    *in_auth_versions(
        "permission",
        [PERMISSION | {"role": role} for role in ("team", "运维", "empty", "viewer")],
        "delete permission ok!",
    ),
]


@pytest.fixture
async def secured(start):
    """A registry that enforces all permissions. The user ``ann`` has none."""
    registry = await start_with_users(
        lambda **more: start(nacos_grpc=True, grpc_port=0, service_roles=True, **more)
    )
    logins = registry.server.logins
    registry.root, registry.ann = [
        (await logins.log_in(name, SECRET, peer="127.0.0.1")).access_token for name in ("root", "ann")
    ]
    await registry.request("PUT", "/roles/empty", json={}, token=registry.root)
    return registry


async def send(registry, method, path, **parameters):
    version, _, rest = path[1:].partition("/")
    return await Nacos(registry, version).ask(method, f"/{rest}", **parameters)


def take_results(logged):
    results = [event["result"] for event in logged if event["event"] == "audit"]
    logged.clear()
    return results


def make_live_address(registry):
    """Return an address for a persistent instance, which the registry checks by connecting to it."""
    return {"ip": "127.0.0.1", "port": URL(registry.url).port}


async def list_hosts(registry):
    return (await Nacos(registry).ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"]


async def test_removing_nothing_checks_permissions_and_changes_nothing(secured):
    with structlog.testing.capture_logs() as logged:
        for path, parameters, body in NOTHING_TO_REMOVE:
            answer = await send(secured, "DELETE", path, **parameters, accessToken=secured.ann)
            assert (answer.status, take_results(logged)) == (403, ["denied"]), (path, parameters)
            answer = await send(secured, "DELETE", path, **parameters, accessToken=secured.root)
            assert (answer.status, answer.body) == (200, body), (path, parameters)
            # Deregistrations are routine, so they are audited only if they remove another client's instance.
            results = [] if path in INSTANCE_PATHS else ["unchanged"]
            assert take_results(logged) == results, (path, parameters)
    assert secured.server.auth_records.roles == {"empty": RoleRecord()}


@pytest.mark.parametrize("prefix", NAMING_PREFIXES)
async def test_deleting_an_unknown_service_is_an_error_as_in_nacos(registry, prefix):
    answer = await send(registry, "DELETE", f"{prefix}/service", serviceName="orders")
    text = "service DEFAULT_GROUP@@orders not found!"
    body = text if prefix == "/v1/ns" else {"code": 21008, "message": "service not exist", "data": text}
    assert (answer.status, answer.body) == (400, body)


async def test_removing_nothing_over_grpc_succeeds(secured):
    deregistration = {"serviceName": "orders", "type": "deregisterInstance"}
    cases = [
        (kind, deregistration | {"instance": an_instance(**fields)}, results)
        for kind, results in (("InstanceRequest", []), ("PersistentInstanceRequest", ["unchanged"]))
        for fields in ({}, {"clusterName": "A_B"}, {"ip": "127.0.0.1:8080"})
    ]
    cases += [("ConfigRemoveRequest", CONFIG | {"tag": tag}, ["unchanged"]) for tag in ("", "blue")]

    async def ask(kind, body, token):
        message = Payload(kind, json.dumps(body).encode(), headers={"accessToken": token})
        return (await raw.send(encode_payload(message)))[1]["errorCode"]

    async with connected(secured.server.grpc_port) as raw:
        with structlog.testing.capture_logs() as logged:
            for kind, body, results in cases:
                # Removing the connection's own instances requires a login, but no role.
                token = "" if kind == "InstanceRequest" else secured.ann
                assert (await ask(kind, body, token), take_results(logged)) == (403, ["denied"]), body
                assert (await ask(kind, body, secured.root), take_results(logged)) == (0, results), body


@pytest.mark.parametrize("ephemeral", ["true", "false"])
async def test_deregistration_accepts_the_cluster_names_that_nacos_accepts(registry, ephemeral):
    instance = INSTANCE | make_live_address(registry) | {"ephemeral": ephemeral}
    for path in INSTANCE_PATHS:
        await Nacos(registry).ok("POST", "/ns/instance", **instance, clusterName="east")
        assert (await send(registry, "DELETE", path, **instance, clusterName="a.b")).status == 400
        assert len(await list_hosts(registry)) == 1
        assert (await send(registry, "DELETE", path, **instance, clusterName="DEFAULT_GROUP")).status == 200
        assert await list_hosts(registry) == []


async def test_persistent_deregistration_over_grpc_accepts_the_same_cluster_names(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    address = make_live_address(registry)
    await Nacos(registry).ok("POST", "/ns/instance", **INSTANCE | address, ephemeral="false")
    async with connected(registry.server.grpc_port) as raw:
        for cluster, code, remaining in (("a.b", 400, 1), ("DEFAULT_GROUP", 0, 0)):
            instance = an_instance(**address, clusterName=cluster)
            _, body = await raw.about(
                "PersistentInstanceRequest", type="deregisterInstance", instance=instance
            )
            assert (body["errorCode"], len(await list_hosts(registry))) == (code, remaining)


async def test_a_batch_that_names_only_invalid_instances_changes_no_others(registry):
    nacos = Nacos(registry)
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    await nacos.ok("PUT", "/ns/instance/metadata/batch", **batch_of())
    for batch in (batch_of(clusterName="A_B"), batch_of(ip="127.0.0.1:8080")):
        assert await nacos.ok("DELETE", "/ns/instance/metadata/batch", **batch) == {"updated": []}
    assert (await list_hosts(registry))[0]["metadata"] == {"a": "1"}


async def test_deregistration_rejects_a_service_name_with_a_slash(registry):
    answer = await Nacos(registry).ask("DELETE", "/ns/instance", **INSTANCE | {"serviceName": "a/b"})
    assert answer.status == 400


async def test_a_revocation_that_cannot_take_effect_is_rejected(secured):
    for method, path, parameters in (
        ("POST", "permissions", PERMISSION),  # Only a removal accepts an unknown role.
        ("DELETE", "permissions", PERMISSION | {"resource": "shop"}),
        ("DELETE", "permissions", PERMISSION | {"action": "read"}),
        ("DELETE", "permissions", PERMISSION | {"role": "ROLE_ADMIN"}),
        ("DELETE", "roles", {"role": "ROLE_ADMIN", "username": "root"}),
        ("DELETE", "users", {"username": "root"}),
    ):
        answer = await send(secured, method, f"/v1/auth/{path}", **parameters, accessToken=secured.root)
        assert answer.status == 400, (method, path, parameters)


async def test_revoking_all_resource_types_falls_back_to_the_configuration_permission(secured):
    nacos, token = Nacos(secured), secured.root
    await nacos.ok("POST", "/auth/permissions", **PERMISSION | {"role": "empty"}, accessToken=token)
    await nacos.ok(
        "DELETE", "/auth/permissions", role="empty", resource="shop:*:*", action="r", accessToken=token
    )
    assert secured.server.auth_records.roles == {}


@pytest.mark.parametrize("path", ["/v1/cs/configs", "/v2/cs/config", "/v3/admin/cs/config"])
async def test_deleting_a_configuration_also_deletes_its_beta(registry, path):
    nacos = Nacos(registry)
    await nacos.ok("POST", "/cs/configs", **CONFIG, content="a: 1")
    await nacos.ok("POST", "/cs/configs", **CONFIG, content="a: 2", headers={"betaIps": "127.0.0.1"})
    assert (await nacos.ok("GET", "/cs/configs", **CONFIG, beta="true"))["data"]["content"] == "a: 2"
    await send(registry, "DELETE", path, **CONFIG)
    assert (await nacos.ok("GET", "/cs/configs", **CONFIG, beta="true"))["data"] is None
    assert (await nacos.ask("GET", "/cs/configs", **CONFIG)).status == 404
