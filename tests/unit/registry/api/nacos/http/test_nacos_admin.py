"""Edge cases of the Nacos 3 management API. The conformance tests cover it with the official client."""

import pytest
from tests.support.registry.logins import SECRET, start_with_users

CONFIG = "dataId=a&groupName=G"


async def call(registry, method, path):
    status, body = (await registry.request(method, f"/nacos/v3/admin/{path}"))[:2]
    return status, body["data"]


async def test_metadata_update_keeps_omitted_fields_and_clears_empty_ones(start):
    registry = await start()
    await call(registry, "POST", f"cs/config?{CONFIG}&content=a&desc=old&configTags=x&encryptedDataKey=k")
    for query, expected in (
        ("desc=new", ["new", "x"]),
        ("configTags=", ["new", None]),
        ("desc=", [None, None]),
    ):
        assert await call(registry, "PUT", f"cs/config/metadata?{CONFIG}&{query}&type=json") == (200, True)
        _, shown = await call(registry, "GET", f"cs/config?{CONFIG}")
        assert [shown["desc"], shown["configTags"]] == expected
        assert (shown["content"], shown["type"], shown["encryptedDataKey"]) == ("a", "text", "k")


@pytest.mark.parametrize(
    ("method", "path", "status", "message"),
    [
        ("GET", "cs/config", 501, "--configs false"),
        ("POST", "ai/mcp", 501, "no MCP"),
        ("GET", "ns/instance/list", 400, "serviceName"),
        ("GET", "ns/instance/list?serviceName=a", 404, "not found"),
        ("GET", "ns/instance?serviceName=a&ip=10.0.0.1", 400, "port"),
        ("GET", "core/namespace/check", 400, "namespaceId"),
    ],
)
async def test_errors_name_their_cause(start, method, path, status, message):
    found, text = await call(await start(configs=False), method, path)
    assert found == status
    assert message in text


async def test_user_without_roles_cannot_see_clients_nodes_or_configurations(start):
    registry = await start_with_users(start)
    _, login = (await registry.request("POST", f"/nacos/v3/auth/user/login?username=ann&password={SECRET}"))[
        :2
    ]
    for line in (
        "GET ns/client/list",
        "GET ns/client/service/publisher/list",
        "GET core/cluster/node/list",
        "GET cs/config/beta",
        "DELETE cs/config/beta",
        "PUT cs/config/metadata",
        "GET cs/config/listener",
    ):
        method, path = line.split()
        target = f"/nacos/v3/admin/{path}?{CONFIG}&accessToken={login['accessToken']}"
        assert (await registry.exchange(method, target))[0] == 403, line


async def test_instances_of_all_clusters_are_found_unless_a_cluster_is_named(start):
    registry = await start()
    await call(registry, "POST", "ns/instance?serviceName=a&ip=10.0.0.1&port=1&clusterName=zone-a")
    _, shown = await call(registry, "GET", "ns/instance?serviceName=a&ip=10.0.0.1&port=1")
    assert shown["clusterName"] == "zone-a"
    await call(registry, "POST", "ns/instance?serviceName=a&ip=10.0.0.1&port=2")
    for query, expected in (
        ("", [1, 2]),
        ("&clusterName=", [1, 2]),
        ("&clusterName=DEFAULT", [2]),
        ("&clusterName=zone-a", [1]),
    ):
        _, listed = await call(registry, "GET", f"ns/instance/list?serviceName=a{query}")
        assert sorted(instance["port"] for instance in listed) == expected
    assert (await call(registry, "GET", "ns/instance/list?serviceName=a&clusterName=zone-b"))[0] == 404
