"""Fuzzy watches of services, as they appear on the wire."""

import json

import pytest
from tests.support.nacos.grpc_client import connected
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.registry.tables import for_each
from tests.support.timeouts import until

from rollbook_common.nacos.payload import Payload, encode_payload
from rollbook_registry.auth.core.role_records import RoleChange, RoleRecord, ServiceGrant

pytestmark = pytest.mark.slow

FINISHED = ("FINISH_FUZZY_WATCH_INIT_NOTIFY", set())
PREFIX = "public@@DEFAULT_GROUP@@"


@pytest.fixture
async def registry(start):
    return await start(nacos_grpc=True, grpc_port=0, max_patterns=2)


@pytest.fixture
async def client(registry):
    async with connected(registry.server.grpc_port) as client:
        yield client


async def watch(client, pattern="public>>*>>shop*", known=(), **body):
    request = {"watchType": "WATCH", "receivedGroupKeys": [PREFIX + n for n in known], "initializing": True}
    kind, response = await client.ask("NamingFuzzyWatchRequest", groupKeyPattern=pattern, **request | body)
    assert kind == "NamingFuzzyWatchResponse"
    return response


async def hear_names(client):
    kind, body = await client.hear()
    if kind == "NamingFuzzyWatchChangeNotifyRequest":
        return body["changedType"], {body["serviceKey"].removeprefix(PREFIX)}
    assert kind == "NamingFuzzyWatchSyncRequest"
    return body["syncType"], {context["serviceKey"].removeprefix(PREFIX) for context in body["contexts"]}


async def test_watch_reports_current_names_and_then_changes(registry, client):
    await client.register(1, service="shop-1")
    await watch(client)
    assert await hear_names(client) == ("FUZZY_WATCH_INIT_NOTIFY", {"shop-1"})
    assert await hear_names(client) == FINISHED
    for service in ("shop-1", "other", "shop-2"):
        await client.register(2, service=service)
    assert await hear_names(client) == ("ADD_SERVICE", {"shop-2"})
    await client.deregister(2, service="shop-2")
    await registry.exchange("DELETE", "/nacos/v3/admin/ns/service?serviceName=shop-2")
    assert await hear_names(client) == ("DELETE_SERVICE", {"shop-2"})
    await client.register(2, service="shop-2")
    assert await hear_names(client) == ("ADD_SERVICE", {"shop-2"})
    await watch(client, watchType="CANCEL_WATCH")
    await client.register(1, service="shop-3")
    await watch(client, "dev>>*>>*")
    assert await hear_names(client) == FINISHED


async def test_missing_service_is_not_reported_as_deleted_during_the_initial_sync(registry, client):
    await watch(client, known=["shop-late", "shop-gone"], initializing=False)
    assert await hear_names(client) == ("FUZZY_WATCH_DIFF_SYNC_NOTIFY", {"shop-late", "shop-gone"})
    await client.register(1, service="shop-late")
    registry.server.registry.complete_initial_sync()
    assert await hear_names(client) == ("DELETE_SERVICE", {"shop-gone"})
    await watch(client, known=["shop-late", "shop-older"], initializing=False)
    assert await hear_names(client) == ("DELETE_SERVICE", {"shop-older"})


async def test_roles_limit_the_names_in_watches_and_lists(start):
    registry = await start_with_users(
        lambda **settings: start(nacos_grpc=True, grpc_port=0, service_roles=True, **settings)
    )

    async def call(method, target):
        return (await registry.request(method, f"/nacos/v3/{target}"))[:2]

    async def grant(pattern):
        role = RoleRecord(users=("ann",), service_grants=(ServiceGrant(access="read", service=pattern),))
        await registry.server.record_service.write_records(RoleChange("readers", role))

    root, ann = [
        (await call("POST", f"auth/user/login?username={name}&password={SECRET}"))[1]["accessToken"]
        for name in ("root", "ann")
    ]
    register = "admin/ns/instance?ip=10.0.0.1&port=1&serviceName={}&accessToken={}".format
    for name in ("a1", "b1"):
        await call("POST", register(name, root))
    await grant("a*")
    assert (await call("POST", register("a1", ann)))[0] == 403
    assert (await call("GET", register("b1", ann)))[0] == 403
    _, page = await call("GET", f"admin/ns/service/list?accessToken={ann}")
    assert [item["name"] for item in page["data"]["pageItems"]] == ["a1"]
    async with connected(registry.server.grpc_port) as client:
        body = json.dumps({"groupKeyPattern": "public>>*>>*", "watchType": "WATCH"}).encode()
        await client.send(encode_payload(Payload("NamingFuzzyWatchRequest", body, {"accessToken": ann})))
        assert await hear_names(client) == ("FUZZY_WATCH_DIFF_SYNC_NOTIFY", {"a1"})
        for name in ("c1", "a2"):
            await call("POST", register(name, root))
        assert await hear_names(client) == ("ADD_SERVICE", {"a2"})
        await grant("*2")
        assert await hear_names(client) == ("DELETE_SERVICE", {"a1"})
        await grant("b*")
        changes = sorted([await hear_names(client), await hear_names(client)])
        assert changes == [("ADD_SERVICE", {"b1"}), ("DELETE_SERVICE", {"a2"})]


@for_each(
    ("body", "message"),
    [
        ({"pattern": "shop*"}, "NAMESPACE>>GROUP>>NAME"),
        ({"pattern": "public>>*>>" + "*" * 2000}, "at most 1024"),
        ({"pattern": "*>>*>>*"}, "namespace"),
        ({"watchType": "PEEK"}, "WATCH or CANCEL_WATCH"),
    ],
)
async def test_invalid_watch_is_rejected(client, body, message):
    response = await watch(client, **body)
    assert response["errorCode"] == 400
    assert message in response["message"]


async def test_watches_have_a_limit_and_end_with_the_connection(registry, client):
    for name in ("a", "b", "a"):
        assert (await watch(client, f"public>>*>>{name}"))["success"]
    response = await watch(client)
    assert (response["errorCode"], "--max-patterns" in response["message"]) == (50310, True)
    (connection,) = registry.server.nacos_grpc
    watchers = connection.service_watcher._watches._watchers
    assert len(watchers) == 1
    await client.close()
    await until(lambda: not watchers)
